"""Limits the log of the application's failures, so that no bug hides another one.

Errors are the same *bug* if they have the same classes and have passed the same lines. Their texts don't count, since those quote data.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable, Iterator
from traceback import format_tb, walk_tb
from typing import Final, NamedTuple

from coterie.transport.limits import FAILURES_EVERY

MAX_BUGS: Final = 100  # in one period. Further ones count as one
REMOTE_FRAMES: Final = "_coterie_frames"  # the attribute in which an error from another process has its frames as text


def bug_of(error: BaseException) -> int:
    """Return a number that stands for the bug, and keeps no frame alive."""
    marks: set[Hashable] = set()  # so the depth of a recursion and the size of a group don't count
    for each in _with_causes(error):
        lines = frozenset((frame.f_code.co_filename, line) for frame, line in walk_tb(each.__traceback__))
        marks.add((type(each).__qualname__, lines, vars(each).get(REMOTE_FRAMES)))
    return hash(frozenset(marks))


def remote_frames(error: BaseException, most: int) -> str:
    """Return up to `most` characters of frames, which differ for each bug."""
    _, *causes = _with_causes(error)
    parts = {f"Caused by {type(each).__name__}:\n{''.join(format_tb(each.__traceback__))}" for each in causes}
    text = "".join([*format_tb(error.__traceback__), *sorted(parts)])
    if len(text) <= most:
        return text
    heading = f"(only the end of the traceback {abs(bug_of(error)):x})\n"
    return heading + text[len(heading) - most :]


def _with_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error, and then its causes and the members of its groups."""
    seen: set[int] = set()
    pending: list[BaseException | None] = [error]
    while pending:
        if (each := pending.pop()) is None or id(each) in seen:
            continue
        seen.add(id(each))
        yield each
        pending.append(each.__cause__ if each.__suppress_context__ else each.__context__)
        if isinstance(each, BaseExceptionGroup):
            pending += each.exceptions


class Line(NamedTuple):
    """The permission to log a failure."""

    held: int  # in the first line: the failures that got none in the bug's previous period
    is_first: bool  # of this bug in its period
    is_last: bool


class _Period:
    def __init__(self, ends: float, held_before: int) -> None:
        self.ends = ends
        self.held_before = held_before
        self.held = 0
        self.subjects: set[int] = set()  # hashes, since a key can be long


class BugLimiter:
    """Gives a bug one line for each subject, such as a key, in each period.

    Any thread may use it.

    Args:
        most: The subjects of one bug that get a line in one period.
    """

    def __init__(self, most: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._most = most
        self._clock = clock
        self._lock = threading.Lock()
        self._periods: dict[Hashable, _Period] = {}

    def admit(self, bug: Hashable, subject: str) -> Line | None:
        """Count a failure. Returns None if it must not be logged."""
        now = self._clock()
        with self._lock:
            period = self._period_of(bug, now)
            if hash(subject) in period.subjects or len(period.subjects) == self._most:
                period.held += 1
                return None
            period.subjects.add(hash(subject))
            is_first = len(period.subjects) == 1
            return Line(period.held_before if is_first else 0, is_first, len(period.subjects) == self._most)

    def _period_of(self, bug: Hashable, now: float) -> _Period:
        if bug not in self._periods and len(self._periods) >= MAX_BUGS:
            self._periods = {each: period for each, period in self._periods.items() if now < period.ends}
            bug = bug if len(self._periods) < MAX_BUGS else None
        period = self._periods.get(bug)
        if period is None or now >= period.ends:
            period = self._periods[bug] = _Period(now + FAILURES_EVERY, period.held if period else 0)
        return period
