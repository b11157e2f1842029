"""The attempts of one run, as the method and the outside services have seen them."""

from __future__ import annotations

from dataclasses import dataclass, field

from coterie import PathChanged


@dataclass(eq=False)
class Span:
    """A wait, or a block around waits. Its times count the events of the run."""

    kind: str  # "step", "ask", "guard", "patch", "sleep", "wait_for" or "block"
    name: str
    occurrence: int  # of that name in its attempt
    began: int
    ended: int | None = None  # None: the method has got no outcome
    service: str = ""
    result: object = None
    error: BaseException | None = None
    has_worked: bool = False  # this attempt has called the step's function, or has sent the ask to its callee
    attempts: int = 0  # The option of a step, or 0 without it.
    failures: int = 0  # The unexpected errors of a step's function in this attempt.
    began_at: float = 0.0  # The seconds from the start of the run until its beginning.
    now: int = 0  # `self.node.now()` at its end, in Unix milliseconds. Only the programs that sleep or wait for signals read it.

    @property
    def place(self) -> tuple[str, str, int]:
        return self.kind, self.name, self.occurrence

    @property
    def outcome(self) -> str:
        if self.ended is None:
            return "nothing"
        return repr(self.result) if self.error is None else type(self.error).__name__

    def __str__(self) -> str:
        return f"{self.kind} {self.name!r}"


@dataclass(eq=False)
class Attempt:
    spans: list[Span] = field(default_factory=list)
    error: BaseException | None = None
    ending: str = "interrupted"  # as the cluster has stored it. The others are "retry", "letter" and "done"
    alerts: list[str] = field(default_factory=list)
    cancelled_at: int | None = None  # when the cluster has accepted a `cancel`
    # Each call of a step's function and each ask that has reached the node, with its time.
    work: list[tuple[int, Span]] = field(default_factory=list)

    @property
    def has_departed(self) -> bool:
        return isinstance(self.error, PathChanged)

    @property
    def waits(self) -> list[Span]:
        return [span for span in self.spans if span.kind != "block"]

    def __str__(self) -> str:
        spans = sorted(self.spans, key=lambda span: span.ended or span.began)
        seen = ", ".join(f"{span}{' runs and' * span.has_worked} gives {span.outcome}" for span in spans)
        return f"{seen}: {self.ending}" + (f" with {self.error!r:.80}" if self.error else "") + " (reported)" * bool(self.alerts)
