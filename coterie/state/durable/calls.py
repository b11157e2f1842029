"""Sums the calls that the processes of an actor report, and lists their methods.

Pure code, from format 11 on. Only the status and the metrics read these values, so a lost report harms no message.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta

from coterie.proto.formats import FORMAT_11
from coterie.state.declarations import Effect, declare
from coterie.state.durable.messages import Name, Number
from coterie.transport.tokens import Role

# These values are part of the protocol.
OUTCOMES: Final = ("succeeded", "refused", "failed", "failed_again")
SUCCEEDED, REFUSED, FAILED, FAILED_AGAIN = range(len(OUTCOMES))
# These are the upper bounds, in seconds, of the buckets for call durations. A last bucket counts all longer calls.
BOUNDS: Final = (0.001, 0.005, 0.025, 0.1, 0.5, 2.5, 10.0, 60.0, 600.0)
MAX_COUNTED: Final = 128  # At most this many methods of one actor have their own totals.
MAX_LISTED: Final = 1024  # One process can list at most this many methods.
MAX_METHOD: Final = 200  # The name of a method has at most this many characters.
OTHERS: Final = "(other)"

MethodName = Annotated[str, Meta(max_length=MAX_METHOD)]


class Tally(msgspec.Struct, array_like=True):
    """Some calls of one method, by `OUTCOMES` and by `BOUNDS`."""

    outcomes: Annotated[list[Number], Meta(min_length=len(OUTCOMES), max_length=len(OUTCOMES))]
    buckets: Annotated[list[Number], Meta(min_length=len(BOUNDS) + 1, max_length=len(BOUNDS) + 1)]
    seconds: Annotated[float, Meta(ge=0, le=1 << 62)] = 0.0

    @classmethod
    def empty(cls) -> Tally:
        return cls([0] * len(OUTCOMES), [0] * (len(BOUNDS) + 1))

    def plus(self, other: Tally) -> Tally:
        seconds = min(self.seconds + other.seconds, 2.0**62)
        return Tally(_sums(self.outcomes, other.outcomes), _sums(self.buckets, other.buckets), seconds)


def _sums(left: list[int], right: list[int]) -> list[int]:
    return [min(a + b, 1 << 62) for a, b in zip(left, right, strict=True)]


@declare("report_calls", since=FORMAT_11, role=Role.OPERATE, effect=Effect.MAINTAINS)
class ReportCalls(NamedTuple):
    """Add the calls that a process has ended since its previous report."""

    actor: Name
    lock: Name
    token: Number  # The fencing token with which the process holds `lock`.
    tallies: Annotated[dict[MethodName, Tally], Meta(max_length=MAX_LISTED + 2)]
    # All methods of the process's class, or None if the list is unchanged.
    methods: Annotated[list[MethodName], Meta(max_length=MAX_LISTED)] | None = None


class Listed(NamedTuple):
    """The methods of the process that has held a lock with this token."""

    token: int
    methods: list[str]


class Calls(msgspec.Struct, array_like=True):
    """All reports about one actor."""

    # This maps each method to its totals. A `Tally` is replaced and never changed in place, because other threads read it.
    tallies: dict[str, Tally] = {}
    listed: dict[str, Listed] = {}  # This maps each lock to the methods that its holder has reported.

    def add(self, report: ReportCalls, token_at: Callable[[str], int | None]) -> None:
        """Take a report. `token_at` returns the token of a lock's holder."""
        if report.methods is not None and token_at(report.lock) == report.token:
            self.listed = {lock: each for lock, each in self.listed.items() if token_at(lock) == each.token}
            self.listed[report.lock] = Listed(report.token, report.methods)
            # Each method starts with empty totals, because Prometheus misses the first calls unless a series begins at 0.
            for method in report.methods:
                if len(self.tallies) < MAX_COUNTED // 2:
                    self.tallies.setdefault(method, Tally.empty())
        for method, tally in report.tallies.items():
            label = method if method in self.tallies or len(self.tallies) < MAX_COUNTED else OTHERS
            self.tallies[label] = tally.plus(self.tallies.get(label) or Tally.empty())

    def all_lack(self, method: str, tokens: Mapping[str, int | None]) -> bool:
        """Return whether these locks' holders all lack a method. 0.7.0 lists none."""
        for lock, token in tokens.items():
            listed = self.listed.get(lock)
            if listed is None or listed.token != token or method in listed.methods:
                return False
        return bool(tokens)
