"""Lets quick attempts of one name follow each other in one slot. Pure code.

The runner starts the first attempt of a lane. Whoever has performed an attempt takes the next one, without a word to the runner.
So the runner must close a lane before it does anything to its attempts. The one that runs then continues like any other.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from coterie.sdk.calls.core import Ending, Execution
from coterie.state.tasks.commands import Outcome

LANE_TIME: Final = 0.005  # A lane closes after this many seconds, so a function that turns slow delays its followers no longer.
QUICK: Final = 0.0002  # A function that takes more than this many seconds gains from further slots.
WAKE_UP: Final = 0.001  # A thread or an event loop may need this many seconds to get to the first attempt.
SHORTEST_PAUSE, LONGEST_PAUSE = 0.01, 1.0  # After slow lanes, the attempts of their name start one by one for this many seconds.


class Lane[A: Execution]:
    """An attempt, and those that follow it while each one succeeds undisturbed.

    Once it is closed, only the runner uses it.
    """

    def __init__(self, first: A, followers: Iterable[A], since: float, now: Callable[[], float]) -> None:
        self._now = now
        self._lock = threading.Lock()
        self.first = first
        self.done: list[tuple[A, Ending]] = []
        self.current: A | None = first  # This attempt has begun, and is not in `done`.
        self.waiting = deque(followers)
        self.size = 1 + len(self.waiting)
        self.since = since
        self.moved_at = self.since  # The latest attempt of `done` ended at this time.
        self.until = self.since + LANE_TIME
        self._is_open = self.size > 1

    def advance(self, ending: Ending) -> A | None:
        """Note the ending of `current`, in any thread. Returns the next attempt.

        After None, give the same ending to `TaskRuns.ended`.
        """
        with self._lock:
            attempt = self.current
            if not self._is_open or attempt is None:
                return None
            if ending.outcome is not Outcome.SUCCEEDED or not attempt.is_calm or attempt.judge(ending) is not None:
                return None
            attempt.over = True
            self.done.append((attempt, ending))
            self.moved_at = self._now()
            self.current = self.waiting.popleft() if self.waiting and self.moved_at < self.until else None
            return self.current

    def close(self) -> None:
        with self._lock:
            self._is_open = False

    @property
    def was_quick(self) -> bool:
        """Whether the closed lane was at least as good as separate slots."""
        seconds = self.moved_at - self.since if self.current is None else LANE_TIME
        return seconds <= WAKE_UP + QUICK * len(self.done)


class LanePause:
    """Keeps the attempts of a name apart after slow lanes, each time twice as long."""

    def __init__(self) -> None:
        self.until = -math.inf
        self._seconds = 0.0  # The first slow lane causes no pause, because a busy machine delays any lane now and then.

    def note(self, was_quick: bool, now: float) -> None:
        if was_quick:
            self._seconds = 0.0
        else:
            self.until = now + self._seconds
            self._seconds = min(max(SHORTEST_PAUSE, 2 * self._seconds), LONGEST_PAUSE)
