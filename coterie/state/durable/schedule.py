"""Says when the timers of all actors are due, and notices a wrong clock.

Pure code. A clock that was ahead has planned ticks and retries too late. A *review* then walks through all timers, and brings those forward.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from coterie.state.durable.grants import Clock
from coterie.state.durable.timers import NEVER, Due, Timers
from coterie.state.tables import pack

# If the clock goes back by more than this many milliseconds, all timers are checked for times that a wrong clock has planned. Smaller steps
# are normal when the leader changes.
CLOCK_SLACK: Final = 1000
# Once the disks take signals again, their senders have this many milliseconds to repeat them before any timeout counts.
SIGNAL_GRACE: Final = 10_000


class _Row(NamedTuple):
    planned_at: int
    unreviewed: dict[str, bytes]
    held_until: int = 0


class Schedule:
    """Times are milliseconds since the epoch."""

    def __init__(self, timers: dict[str, Timers], clock: Clock) -> None:
        self._timers = timers
        self._clock = clock
        self.none_before = 0  # No timer is due before this time. It is only a hint for the leader, and no rule reads it.
        # The next two fields are used from format 11 on.
        self._planned_at = 0  # The latest time at which a tick or a retry was planned, since the last review began.
        # This maps each actor under review to the row of `Timers.due` at which its review continues.
        self.unreviewed: dict[str, bytes] = {}
        # From format 15 on, no `wait_for` times out before this time. It is `NEVER` while the disks refuse signals.
        self.held_until = 0

    def hold_timeouts(self) -> None:
        self.held_until = NEVER
        self.none_before = 0

    def release_timeouts(self) -> None:
        """Note that the disks take signals."""
        self.held_until = min(self.held_until, self._clock.milliseconds + SIGNAL_GRACE)

    def expect(self, due: int, fired_at: float = 0.0) -> None:
        """Note that the current command has planned something, for `due` or later.

        A tick is planned from the previous one, so the Unix seconds at which that has fired count too.
        """
        self.none_before = min(self.none_before, due)
        self._planned_at = max(self._planned_at, self._clock.milliseconds, Clock(time=fired_at).milliseconds)

    def find_next(self) -> int:
        """Return the earliest time under which a timer is filed. It may read the disk."""
        # While timeouts are held, the leader keeps proposing `FireTimers`, to learn when the disks have room again.
        due = min((timers.next_due for timers in self._timers.values()), default=NEVER)
        self.none_before = 0 if self.held_until == NEVER else due
        return self.none_before

    def take_due(self, most: int) -> Iterator[tuple[str, Due]]:
        """Remove what is due, and yield each with its actor."""
        now = self._clock.milliseconds
        names = sorted(name for name, timers in self._timers.items() if timers.next_due <= now)
        for name in names:
            # Each actor gets an equal share, so that no actor's timers wait for those of another actor.
            for _ in range(max(1, most // len(names))):
                if (due := self._timers[name].take(now)) is None:
                    break
                yield name, due

    def has_gone_back(self, now: float) -> bool:
        return now < self._planned_at - CLOCK_SLACK

    def begin_review(self) -> None:
        self._planned_at = self._clock.milliseconds
        self.unreviewed = {name: b"" for name in sorted(self._timers) if self._timers[name].due}

    def take_unreviewed(self, most: int) -> list[tuple[str, Due]]:
        """Return the next rows to review, each with its actor."""
        # A running review is never restarted. A command carries the time of its own node, and each review must reach its end even if one
        # node's clock stays ahead.
        if not self.unreviewed and self.has_gone_back(self._clock.milliseconds):
            self.begin_review()
        found: list[tuple[str, Due]] = []
        starts, self.unreviewed = self.unreviewed, {}
        for name, start in starts.items():
            share = max(1, most // len(starts))
            rows = list(islice(self._timers[name].due.items(start), share + 1))
            if len(rows) > share:
                self.unreviewed[name] = rows.pop()[0]
            found += ((name, due) for _, due in rows)
        return found

    def row(self) -> bytes:
        return pack((self._planned_at, self.unreviewed, *([self.held_until] if self.held_until else [])))

    def load(self, row: bytes) -> None:
        self._planned_at, self.unreviewed, self.held_until = msgspec.msgpack.decode(row, type=_Row)
