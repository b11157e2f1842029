"""The asks and steps for which a call waits, and the reads of their outcomes.

Pure code.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable
from enum import Enum, IntEnum, auto
from functools import partial
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple, Protocol

from coterie.actors.errors import AlreadyApplied, DeadlineExceeded, Deadlock, InvalidRequest
from coterie.actors.runtime import LightFuture
from coterie.durable.encoding.failures import error_of
from coterie.moved import pickled_as_in_0_10
from coterie.proto.packing import pack
from coterie.sdk.holder import HolderPorts
from coterie.state.durable.commands import (
    CHANGED,
    DEADLOCK,
    DEADLOCK_AFTER_SENDING,
    ENDED_AT,
    MAX_MAIL,
    NO_OUTCOME,
    REFUSED,
    Ask,
    Identity,
    Mail,
    NodeWait,
    Output,
    PathEvent,
    Step,
    decode_outcomes,
    label_in,
    size_of,
)
from coterie.state.messages import StateRead

if TYPE_CHECKING:
    import asyncio

READ_WAIT: Final = 5.0  # A read of outcomes waits in the node for at most this many seconds.
RETRY_PAUSE: Final = 0.2  # A read that the cluster could not answer is repeated after this many seconds.
RUN: Final = Output("ask", "", b"")  # A step's beginning gets this outcome if no result is stored yet, so its function must run.
_STEP_BYTES: Final = size_of(Mail(b""))  # For the size limits, a step counts as many bytes as an empty message.


@pickled_as_in_0_10
class Aborted(BaseException):
    """Ends a call that neither succeeds nor fails. The next turn repeats its message."""


class Abandoned(Aborted):
    """Ends a call that waits, because its turn is over or its process is stopping."""


@pickled_as_in_0_10
class AttemptEnded(BaseException):
    """Ends a call with `finish`, in place of a callee's unexpected error.

    The attempt fails with that error, however the call ends.
    """


class WaitPhase(Enum):
    """Where a wait stands. It may skip phases, and never reopens once it is HELD."""

    NEW = auto()  # No turn has accepted the wait yet. A wait that a turn refuses gets an error, and stays NEW.
    # The journal has asks to this method that the retry has not made yet, but with other arguments. So this ask has no id and is not sent.
    # It can go on if other tasks of the call make those stored asks.
    UNMATCHED = auto()
    # An earlier attempt has cancelled this wait. The wait does nothing until the call cancels it again, or the time for that has passed.
    POSTPONED = auto()
    PENDING = auto()  # The wait has an id, and lacks its outcome.
    EARLY = auto()  # The wait has its outcome, but the call must get other outcomes first. Only coroutines have this phase.
    HELD = auto()  # The outcome is due, but the call may need a free slot or permission to continue. No timeout replaces the outcome now.
    ENDED = auto()  # The call has got the outcome, or an error.


_OPEN: Final = (WaitPhase.UNMATCHED, WaitPhase.POSTPONED, WaitPhase.PENDING, WaitPhase.EARLY)


class WaitOwner(Protocol):
    """The part of `Waits` to which its waits report."""

    def answered(self, wait: Wait, outcome: Output) -> None: ...
    def has_woken(self, wait: Wait) -> None: ...


class OutcomeGate(Protocol):
    """Delays the outcomes of a coroutine while its tasks react, or read rows."""

    @property
    def is_busy(self) -> bool: ...
    @property
    def busy_time(self) -> float: ...
    async def admit_outcome(self) -> None: ...


class BranchWork(IntEnum):
    """Whether the tasks or threads of a call do work outside its waits."""

    NONE = 0
    MAYBE = 1
    SOME = 2


class Branches(Protocol):
    """The tasks of a strict coroutine. Any thread may call these methods."""

    def inspect(self, period: int) -> None:
        """Make the call report `Inspected`."""

    def suspend_timeout(self, is_suspended: bool) -> None:
        """Stop or restart the clock of the class's `timeout`."""

    def cancel(self) -> None:
        """Cancel all tasks, before any of them gets a further outcome."""


class Wait:
    """One wait of a call: an `Asked`, a `StepStart` or a `StepResult`.

    Attributes:
        outcome: It has one from the phase EARLY on.
        blocks: False if the call is a coroutine.
        reply: Gives the call the `Output`, or the error to raise.
        woken: A coroutine awaits this in place of `reply`.
        task: The name of the task that waits, if the call is a coroutine.
        mark_id, error: Those of the stored failure with which it ends, if any.
        gate: That of its call, if that is a coroutine. A strict message has one only with rows.
    """

    gate: OutcomeGate | None = None
    # The seconds for which the call had been reading rows (`gate.busy_time`) when `take_read_time` last ran.
    _read_time = 0.0
    # The total seconds for which `DeferredErrors` had held errors back when its `take_time` last ran for this wait.
    deferred_time = 0.0
    mark_id = b""
    error: BaseException | None = None

    def __init__(self) -> None:
        self.phase = WaitPhase.NEW
        self.outcome: Output | BaseException | None = None
        self.blocks = True
        self.reply: LightFuture[Output] = LightFuture()
        self.woken: asyncio.Future[None] | None = None
        self.task = ""
        self._owner: WaitOwner | None = None

    @property
    def id(self) -> bytes:
        """The id of the outcome for which it waits."""
        return self.mark_id or self.entry_id

    @property
    def entry_id(self) -> bytes:
        """The same in each attempt at its message. Empty until `Replay` identifies it."""
        raise NotImplementedError

    @property
    def size(self) -> int:
        """The bytes that it counts towards limits while it is open."""
        return _STEP_BYTES

    @property
    def is_open(self) -> bool:
        """Whether it is UNMATCHED, POSTPONED, PENDING or EARLY."""
        return self.phase in _OPEN

    def belongs_to(self, owner: WaitOwner) -> bool:
        return self._owner is owner

    def join(self, owner: WaitOwner) -> None:
        self._owner = owner

    def answer(self, outcome: Output) -> None:
        """Take the cluster's answer, unless the call no longer needs one."""
        if self._owner is not None and self.is_open:
            self._owner.answered(self, outcome)

    def arrival(self, gate: OutcomeGate | None = None) -> Callable[[], Awaitable[None]]:
        """Return how a coroutine waits. Call it first, so that tasks wake in order."""
        import asyncio

        from coterie.actors.runtime.wakeups import waker

        self.blocks = False
        self.gate = gate
        self.take_read_time()
        self.task = task.get_name() if (task := asyncio.current_task()) else ""
        self.woken, wake = waker()
        self.reply.on_done(wake)
        return partial(self._wait, self.woken)

    def take_read_time(self) -> float:
        """Return for how many seconds its call has read rows since the last such query."""
        before = self._read_time
        if self.gate is not None:
            self._read_time = self.gate.busy_time
        return self._read_time - before

    async def _wait(self, woken: Awaitable[None]) -> None:
        await woken
        if self.gate is not None and self.outcome is not RUN:
            await self.gate.admit_outcome()
        if self._owner is not None:
            self._owner.has_woken(self)

    def resolve(self, outcome: Output | BaseException) -> None:
        """Let the call continue with an outcome, or raise an error in it."""
        if self.error is not None and isinstance(outcome, Output):
            outcome = self.error
        self.reply.fail(outcome) if isinstance(outcome, BaseException) else self.reply.set(outcome)


class _Beginning(Wait):
    """A wait that adds an entry to a journal. Its attributes serve `finish`.

    Attributes:
        give_up_after: In seconds.
        handled: The error that its task was handling when it began.
        is_unwinding: Whether that is the cancellation of the task, which has yet to reach its cause.
        on_postponed: A coroutine must report `Uncancelled` after so many seconds.
        on_held_back: The class's timeout must leave out so many seconds, for which a replay may hold its outcome back.
        request_calm: Makes a coroutine report `Calm`. None once its task has left this wait.
        reports: Whether its turn wants each `WaitEvent`.
        is_cancelled: Whether the turn has got `Cancelled`.
        attempts: The number of unexpected errors after which a step of a strict message gives up.
        is_strict: Whether the turn has accepted the wait under the strict rules.
        settle: Makes a coroutine report `Settled`. Any thread may call it.
        abort: Cancels the whole call of a coroutine soon, unless it has ended by then. Any thread may call it.
        report: Sends an event of a coroutine to the turn.
        branches: The tasks of its call, if that is a coroutine of a strict class.
        is_aside: Whether another thread than the call's own has begun the wait.
    """

    is_ask: ClassVar[bool] = False
    attempts: int | None = None
    is_strict = False
    branches: Branches | None = None
    is_aside = False
    settle: Callable[[], object] | None = None
    abort: Callable[[], object] | None = None
    report: Callable[[WaitEvent], object] | None = None
    give_up_after: float | None = None
    handled: BaseException | None = None
    is_unwinding = False
    on_postponed: Callable[[float], object] | None = None
    on_held_back: Callable[[float], object] | None = None
    request_calm: Callable[[], object] | None = None
    reports = False
    is_cancelled = False


class Asked(_Beginning):
    """The wait for the reply of another actor.

    Args:
        meaning: Recognizes the arguments of the ask after a deploy.
    """

    description: Final = "an actor's ask"
    is_ask = True
    timeout: float | None = None  # The ask's timeout in seconds. The call enforces it, not the turn.
    # This function returns the error of that timeout. The turn needs it for an ask that has begun in an earlier attempt.
    late: Callable[[], BaseException] = DeadlineExceeded

    def __init__(self, ask: Ask, meaning: bytes = b"") -> None:
        super().__init__()
        self.ask = ask
        self.meaning = meaning

    @property
    def entry_id(self) -> bytes:
        return self.ask.id

    @property
    def name(self) -> str:
        return label_in(self.ask.mail.headers)

    @property
    def size(self) -> int:
        return size_of(self.ask.mail)

    def belong_to(self, message: Identity) -> None:
        self.ask = self.ask._replace(topic=message.topic, seq=message.seq)

    def resolve(self, outcome: Output | BaseException) -> None:
        if isinstance(outcome, Output) and outcome.kind == "error" and not self.mark_id:
            outcome = error_for(self.ask, outcome)
        super().resolve(outcome)


class StepStart(_Beginning):
    """The first wait of a step. Its outcome is `RUN`, or an earlier attempt's result."""

    description: ClassVar[str] = "a step"

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name
        self.step = Step(b"", "", 0, name)  # The turn fills in the step's id, and the topic and `seq` of its message.

    @property
    def entry_id(self) -> bytes:
        return self.step.id

    def belong_to(self, message: Identity) -> None:
        self.step = self.step._replace(topic=message.topic, seq=message.seq)


class Guard(StepStart):
    """The wait of `refuse_cancel`. It always ends with a mark."""

    def __init__(self) -> None:
        super().__init__("self.node.refuse_cancel()")


class NodeWaitStart(StepStart):
    """A sleep, a `wait_for`, or an actor's signal or cancel, which the node ends.

    Attributes:
        problem: Why the call has dropped the value of the wait that this one continues, unless that has been reported.
        origin: The time of its message, in Unix milliseconds.
        due_after: The milliseconds from `origin` until its due time, if the method has given a moment.
        seconds_left: Roughly how far that moment is from the present.
        ended_after: The milliseconds from `origin` until a sleep or a `wait_for` has ended.
        was_used: Whether an earlier attempt has gone on with its value.
    """

    description = "a wait"

    def __init__(self, wanted: NodeWait, problem: str = "") -> None:
        super().__init__(wanted.name)
        self.wanted = wanted
        self.problem = problem
        self.origin = 0
        self.due_after: int | None = None
        self.seconds_left = math.inf
        self.ended_after = 0
        self.was_used = False

    @property
    def size(self) -> int:
        target = self.wanted.target
        return _STEP_BYTES + (0 if target is None else len(target.data) + len(target.key))

    @property
    def is_timed(self) -> bool:
        """Whether it is a sleep or a `wait_for`, which has no effect."""
        return self.wanted.target is None

    @property
    def event(self) -> PathEvent:
        target = self.wanted.target
        return PathEvent(self.wanted.kind, self.entry_id, label=self.name, callee="" if target is None else target.actor)

    @property
    def stored_form(self) -> NodeWait:
        return self.wanted._replace(id=self.step.id, topic=self.step.topic, seq=self.step.seq)

    def start_from(self, origin: int) -> None:
        """Take the time of its message. Only a test's clock differs from the node's."""
        self.origin = origin
        if self.due_after is not None:
            self.wanted = self.wanted._replace(at=max(1, origin + self.due_after))

    def note_end(self, outcome: Output) -> None:
        """Take the time of its end from its outcome, or from its mark."""
        self.ended_after = int((outcome.headers or {}).get(ENDED_AT, self.origin)) - self.origin


class StepResult(Wait):
    """The second wait of a step that has run. It lasts until the result is stored."""

    def __init__(self, start: StepStart) -> None:
        super().__init__()
        self.start = start

    @property
    def entry_id(self) -> bytes:
        return self.start.entry_id


Beginning = Asked | StepStart


def beginning_of(wait: Wait) -> Beginning:
    start = wait.start if isinstance(wait, StepResult) else wait
    assert isinstance(start, Asked | StepStart)
    return start


class StepFailed(NamedTuple):
    """The function of a step has raised. `wait` gets the error for the call."""

    wait: StepResult
    error: BaseException
    text: str
    outcome: Output | None  # The encoded error if the step has raised it deliberately, or None if the error is unexpected.


class Cancelled(NamedTuple):
    """The call has cancelled the task that waits."""

    error: BaseException
    # This function returns False if the task has caught the cancellation, or has turned it into a timeout.
    has_ended_task: Callable[[], bool]
    is_followed: bool = False  # Whether an ask or a step has begun while the coroutine of this step was cleaning up.


class Uncancelled(NamedTuple):
    """The time of a POSTPONED wait, or of a strict PACED one, has passed."""


class Calm(NamedTuple):
    """The call's tasks have had time to react to the outcomes before the request."""


class Interruptible(NamedTuple):
    """A step awaits its coroutine. Any thread may interrupt that."""

    interrupt: Callable[[], object]


class Woken(NamedTuple):
    """A task of a strict message continues with its outcome."""


class Settled(NamedTuple):
    """The event loop has made enough passes since `settle` for all tasks to react."""


class Overtime(NamedTuple):
    """The `timeout` of the class has cancelled a strict message's task."""


class MethodEnded(NamedTuple):
    """The coroutine of a strict message has raised, and waits only for running steps."""


class Inspected(NamedTuple):
    """The answer to `Branches.inspect`."""

    period: int
    work: BranchWork


class SignalUsed(NamedTuple):
    """The value of a `wait_for` fits its type, so the method gets it."""


WaitEvent = StepFailed | Cancelled | Uncancelled | Calm | Interruptible | Woken | Settled | Overtime | MethodEnded | Inspected | SignalUsed


class Answers:
    """Reads the outcomes of one actor's stored asks and steps.

    Call `flush` at `wake_at`.
    """

    def __init__(self, actor: str, ports: HolderPorts) -> None:
        self._actor = actor
        self._ports = ports
        self._new: list[tuple[str, Beginning]] = []  # The waits whose outcomes must be read next, each with its caller's key.
        # The failed reads, each with the time at which to repeat it.
        self._failed: deque[tuple[float, list[tuple[str, Beginning]]]] = deque()

    @property
    def wake_at(self) -> float:
        return -math.inf if self._new else self._failed[0][0] if self._failed else math.inf

    def expect(self, key: str, wait: Beginning) -> None:
        self._new.append((key, wait))

    def flush(self) -> None:
        while self._failed and self._failed[0][0] <= self._ports.now():
            self._new += self._failed.popleft()[1]
        if not self._new:
            return
        new = [(key, wait) for key, wait in self._new if wait.is_open]
        self._new = []
        for start in range(0, len(new), MAX_MAIL):
            part = new[start : start + MAX_MAIL]
            wanted = [(key, wait.id, wait.ask.digest if isinstance(wait, Asked) and not wait.mark_id else b"") for key, wait in part]
            query = pack((self._actor, wanted, READ_WAIT))
            self._ports.when_done(self._ports.ask(StateRead("answers", query, 2 * READ_WAIT, "local")), partial(self._read, part))

    def _read(self, part: list[tuple[str, Beginning]], read: LightFuture) -> None:
        if read.error is not None:
            self._failed.append((self._ports.now() + RETRY_PAUSE, part))
            return
        answers = decode_outcomes(read.get())
        for key, wait in part:
            if (answer := answers.get(wait.id)) is None:
                self.expect(key, wait)
            else:
                wait.answer(answer)


def error_for(ask: Ask, answer: Output) -> BaseException:
    """Return the error that an ask raises for an answer of the kind "error"."""
    text = answer.data.decode(errors="replace")
    if answer.target == DEADLOCK:
        return Deadlock(f"{text}. This deadlock is avoided, and nothing was sent; let one of them use tell")
    if answer.target == DEADLOCK_AFTER_SENDING:
        return Deadlock(
            f"{text}. This deadlock is avoided, but the message was sent earlier, and will be handled; let one use tell", sent=True
        )
    if answer.target == REFUSED:
        return InvalidRequest(text)
    if answer.target == CHANGED:
        return InvalidRequest(
            f"this message runs again, and asks the actor {ask.actor!r} for {label_in(ask.mail.headers) or 'a value'} with other arguments than before, "
            "so nothing was sent; make the earlier asks first, with their arguments: loop over sorted(…) in place of a set, "
            "and take ids from self.node.uuid and other changing values from a step"
        )
    if answer.target == NO_OUTCOME:
        return AlreadyApplied(
            f"the actor {ask.actor!r} has handled a message with this message_id, but there is no reply: "
            "it was first sent with tell, or the reply has expired"
        )
    return error_of(ask.actor, answer)
