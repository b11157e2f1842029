"""Adds up the waits of a process, so that an outage costs it one timeout.

The cache and Celery both report here. After a wait in vain, they first send a read, which is safe to cut short.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

HURRY_EVERY: Final = 0.2  # least seconds between two attempts to connect that calls cause
RECENT: Final = 10.0  # seconds after which a failure may belong to an earlier outage
FRESH_LOOK: Final = 3.0  # seconds that a call then gets, which bridge an election


class Downtime:
    """The waits in vain since the cluster's last answer. Times are those of `clock`.

    Threads use it without a lock, because a race only changes the length of a wait.

    Attributes:
        waited: Their seconds. Waits that overlap count once.
        cause: The latest failure.
        long_wait_at: The end of the latest wait that was longer than `FRESH_LOOK`.
    """

    def __init__(self, reconnect: Callable[[], object] = lambda: None) -> None:
        self._reconnect = reconnect
        self._counted_until = self._hurried_at = -math.inf
        self.waited = 0.0
        self.cause = ""
        self.long_wait_at = -math.inf

    def add(self, began: float, now: float, cause: str) -> None:
        """Count a wait that has failed."""
        seconds = max(0.0, now - max(began, self._counted_until))
        self._counted_until = now
        self.cause = cause
        self.waited += seconds
        if now - began > FRESH_LOOK:
            self.long_wait_at = now

    def end(self, now: float) -> None:
        """Note an answer, so that the next outage gets a full wait."""
        self._counted_until = now
        self.waited = 0.0
        self.long_wait_at = -math.inf

    def left(self, timeout: float, now: float) -> float:
        """Return the part of a timeout for which a call should still wait."""
        least = 0.0 if now < self._counted_until + RECENT else min(timeout, FRESH_LOOK)
        return max(least, timeout - self.waited)

    def hurry(self, now: float) -> None:
        """In an outage, look for the node now, so that a short wait can find it."""
        if self.waited and now >= self._hurried_at + HURRY_EVERY:
            self._hurried_at = now
            self._reconnect()
