"""Judges from the durations of its commits whether a disk stays slow. Pure code.

Actors and the leadership move only from `SLOW` to `FAST`. A disk stays `UNCLEAR` for a while between the two. So nothing moves if all
disks are alike, even if their nodes notice a change at different times.
"""

from __future__ import annotations

from collections import deque
from enum import Enum
from typing import Final, NamedTuple

FAST_BELOW: Final = 0.05  # A disk is fast if its commits take less than this many seconds.
SLOW_FROM: Final = 0.2
WINDOW: Final = 10.0  # The median of the commits in this many recent seconds decides the pace.
LEAST_COMMITS: Final = 5  # Older commits fill the window up to this number, so that one long commit decides nothing.
SETTLING: Final = 10.0  # A disk stays `UNCLEAR` for this many seconds.


class Pace(Enum):
    """The values appear in gossip."""

    FAST = ""
    UNCLEAR = "unclear"
    SLOW = "slow"


class Commit(NamedTuple):
    ended: float
    seconds: float


class PaceMeter:
    """Call `look` a few times a second.

    Attributes:
        seconds: The usual duration of a commit.
    """

    def __init__(self) -> None:
        self.pace = Pace.FAST
        self.seconds = 0.0
        self._commits = deque([Commit(0.0, 0.0)] * LEAST_COMMITS)
        self._changed_at = 0.0

    def look(self, latest: Commit | None, now: float) -> None:
        commits = self._commits
        if latest is not None and latest != commits[-1]:
            commits.append(latest)
            while len(commits) > LEAST_COMMITS and commits[0].ended < latest.ended - WINDOW:
                commits.popleft()
            self.seconds = sorted(each.seconds for each in commits)[len(commits) // 2]
        if (pace := self._next(now)) is not self.pace:
            self.pace = pace
            self._changed_at = now

    def _next(self, now: float) -> Pace:
        if self.pace is Pace.FAST:
            return Pace.FAST if self.seconds < FAST_BELOW else Pace.UNCLEAR
        if self.pace is Pace.SLOW:
            return Pace.SLOW if self.seconds >= SLOW_FROM / 2 else Pace.UNCLEAR
        if now < self._changed_at + SETTLING or FAST_BELOW <= self.seconds < SLOW_FROM:
            return Pace.UNCLEAR
        if self.seconds < FAST_BELOW:
            return Pace.FAST
        latest = self._commits[-1]  # On a quiet node, the other commits may be from a stall long ago.
        is_still_slow = latest.seconds >= SLOW_FROM and latest.ended >= self._changed_at + SETTLING
        return Pace.SLOW if is_still_slow else Pace.UNCLEAR
