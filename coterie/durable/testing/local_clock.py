"""The clock of `LocalActor` and `LocalActors`, in milliseconds since the epoch.

Only `advance` moves the node's time. Actors see that plus a shift, which follows a frozen clock.
The *wall clock* is that of `datetime.now`, frozen or not. An actor may read it, although `advance` doesn't move it.
"""

from __future__ import annotations

import math
from datetime import datetime
from typing import Final, NamedTuple

from coterie.actors.host_process import frozen_time
from coterie.durable.turns.calendar import shift_in, shifted, time_of
from coterie.proto.record_batch import TIMER_HEADER
from coterie.state.durable.messages import Message, TimerChange

JITTER: Final = 20  # Two measurements of the same shift of a frozen clock may differ by this many milliseconds.


class Origin(NamedTuple):
    """How a timer's time depends on the wall clock."""

    wall: int  # The call that set the timer has not read the wall clock before this time, in milliseconds since the epoch.
    # The wall clock had run on by this many milliseconds when the timer was set, so the timer may fire that much early. Without this slack,
    # `advance("1d")` would just miss `at=datetime.now() + one_day`.
    slack: int = 0
    # This field detects an endless loop of timers. It counts the ticks in a row that have set a timer which the test's clock fires at once,
    # although a real cluster would have waited for it.
    stalls: int = 0


class LocalClock:
    def __init__(self) -> None:
        self._shift = self._wall_shift = round(frozen_time.shift() * 1000)
        self._wall_began = self._wall_seen = _wall()
        self.began = self._wall_began - self._shift
        self.now = self.began  # This field holds the node's time, in milliseconds since the epoch.
        self._is_read = False  # This flag says whether an actor has asked this clock for the time.
        # These `at` times of timers may stem from the wall clock. The set is cleared with each message of the test.
        self._from_wall: set[int] = set()
        # While a timer's message is handled, this field says how that timer's due time depends on the wall clock. Otherwise it is None.
        self._ringing: Origin | None = None
        self._ringing_due = 0
        self._step_began = self._wall_began

    def begin_message(self) -> None:
        """Follow the wall clock if the test has frozen or moved it."""
        wall = _wall()
        wall_shift = round(frozen_time.shift() * 1000)
        # The test has moved the wall clock only if both values have changed: a frozen clock keeps its time, and a running clock keeps its
        # shift.
        if wall != self._wall_seen and abs(wall_shift - self._wall_shift) > JITTER:
            # If the test has called `advance("1h")` and then moves the wall clock by an hour too, it means the same hour. The wall clock
            # has then only caught up, so the hour must not be added again.
            has_caught_up = self._wall_seen < wall <= self.now + self._shift
            self._shift = self._shift if has_caught_up else wall - self.now
            self._wall_began = wall
        self._wall_seen = wall
        self._wall_shift = wall_shift
        # The message may carry a time that the test has read from the wall clock earlier, so the earliest possible reading counts.
        self._step_began = self._wall_began
        self._from_wall.clear()
        self._ringing = None

    def begin_ring(self, origin: Origin, due: int) -> None:
        self._step_began = _wall()
        self._ringing = origin
        self._ringing_due = max(due, self.now)

    def begin_wake(self) -> None:
        """Note that a sleep or a timeout ends."""
        self._step_began = _wall()
        self._ringing = None

    @property
    def shift(self) -> int:
        """The milliseconds by which the time that actors see is ahead of `now`."""
        return self._shift

    def time_of(self, message: Message | None) -> int:
        self._is_read = True
        if message is None:
            return self.now + self._shift
        is_tick = TIMER_HEADER in (message.headers or ())
        return time_of(message) + (max(self._shift, shift_in(message.headers)) if is_tick else self._shift)

    def place(self, change: TimerChange, at: datetime | None) -> TimerChange:
        change = shifted(change, self._shift) if self._shift else change
        # A time may stem from the wall clock if no actor has read `self.node.now()`, or if it is finer than that method's whole
        # milliseconds.
        if at is not None and (at.microsecond % 1000 or not self._is_read):
            self._from_wall.add(change.at)
        return change

    def origin_of(self, change: TimerChange) -> Origin:
        """Describe a timer that the current call commits."""
        if change.period or change.data is None:
            return Origin(self._step_began)
        wall = _wall()
        is_from_wall = change.at in self._from_wall
        slack = max(0, wall - self._wall_began) if is_from_wall else 0
        if (cause := self._ringing) is None:
            return Origin(self._step_began, slack)
        # A timer without `at` counts from the node's time. It inherits the slack of the timer that set it, less the time by which that
        # timer fired early.
        if not change.at:
            return Origin(self._step_began, max(0, cause.slack - (self._ringing_due - self.now)), 0 if change.after else cause.stalls)
        # A real cluster also fires a timer at once if its time is past by the wall clock, so it doesn't count towards `Origin.stalls`.
        if change.at + self._shift <= wall:
            return Origin(self._step_began)
        progress = change.at - self._ringing_due
        # The real time that the test has taken (`drift`) matters only if the timer's time may come from the wall clock. A time computed
        # from `self.node.now()` is progress even if it is only slightly later, however slow the machine is.
        drift = max(0, wall - cause.wall) if is_from_wall or cause.slack else 0
        stalls = cause.stalls + 1 if progress <= drift else 0
        return Origin(self._step_began, max(slack, cause.slack), stalls)


def _wall() -> int:
    return math.ceil(round(frozen_time.now() * 1e6) / 1000)
