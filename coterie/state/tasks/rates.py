"""Spaces the starts of a name that has a `rate`.

Each start needs a permit. Only the leader's `AdvanceTasks` gives permits, since other commands carry their sender's time. It gives them
only while tasks wait and no earlier permit is left, so nothing saves up a burst. All times here are microseconds.
"""

from __future__ import annotations

import math
from typing import Final

import attrs

# The leader's commands come late, and one after the other. A permit may count as up to this much older, or the rate would fall short.
CATCH_UP: Final = 50_000
SHORT_INTERVAL: Final = 40_000  # Below this interval, one command may give several permits.


@attrs.define
class Rate:
    """The permits of one name. Snapshots contain the fields in this order."""

    interval: int  # The time between two starts.
    given_at: int = 0  # The latest permit counts as given at this time of the leader.
    given_in: int = 0  # The revision of the command that gave it.
    permits: int = 0  # A permit stays until a slot is free, since a function that shares its slots would otherwise never get one.
    # A later command has used a permit, at a time that the leader doesn't know. The next interval begins with its next command.
    is_untimed: bool = False

    def use(self, index: int) -> None:
        """Take a permit for a start in the command with this revision."""
        self.permits -= 1
        self.is_untimed = index != self.given_in

    def advance_at(self, waiting: int) -> float:
        """Return when the leader must call `advance`, in milliseconds since 1970."""
        if self.permits:
            return math.inf
        if self.is_untimed:
            return 0
        return -(-(self.given_at + self.interval) // 1000) if waiting else math.inf

    def advance(self, milliseconds: int, index: int, waiting: int) -> bool:
        """Give the permits that are due. Returns whether there were any."""
        time = milliseconds * 1000
        self.given_at = min(self.given_at, time)  # An earlier leader's clock may have been ahead.
        if self.permits:
            return False
        earliest = time - (CATCH_UP if self.interval < SHORT_INTERVAL else min(CATCH_UP, self.interval // 4))
        if self.is_untimed:
            self.given_at = max(self.given_at, earliest)
            self.is_untimed = False
        first = max(self.given_at + self.interval, earliest)
        if first > time or not waiting:
            return False
        self.permits = min(waiting, (time - first) // self.interval + 1)
        self.given_at = first + (self.permits - 1) * self.interval
        self.given_in = index
        return True


def with_interval(rate: Rate | None, interval: int) -> Rate | None:
    """Return the rate for the newest worker's interval. An interval of 0 gives None."""
    if rate is not None and rate.interval == interval:
        return rate
    if not interval:
        return None
    return Rate(interval) if rate is None else attrs.evolve(rate, interval=interval, permits=0)
