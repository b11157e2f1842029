"""Decides how many keys a worker takes beyond its concurrency. Pure code.

A slot is free again only after a commit. The reserve keeps the worker busy meanwhile, but other workers can't have those keys.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

AHEAD_COMMITS: Final = 3  # The reserve holds enough keys to keep the worker busy for this many commits.
MIN_AHEAD_TIME: Final = 0.1  # The reserve covers a time between MIN_AHEAD_TIME and MAX_AHEAD_TIME, both in seconds.
MAX_AHEAD_TIME: Final = 2.0
MAX_AHEAD: Final = 2048  # The reserve holds at most this many keys.
# The reserve holds at most this many keys for each second that it covers, because an ask waits for the commits of the keys before it.
MAX_RATE: Final = 5120
GROWTH: Final = 8  # The reserve holds at most this many keys for each turn that has just ended.
RETURN_AFTER: Final = 0.25  # A key waits at least this many seconds for a slot before it goes back to the cluster.
# The commit time is the fastest of this many recent commits, so a single slow commit changes nothing.
SAMPLES: Final = 3
# Only a command with at most this many keys can raise the measured commit time. A larger command may be slow because of its size, which a
# larger reserve would only increase.
SMALL_COMMAND: Final = 32


class Reserve:
    """Measures the commits and the calls of one worker."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._commits = deque([0.0], maxlen=SAMPLES)  # The durations of the latest measured commits, in seconds.
        self._commit_time = 0.0  # The seconds that `AHEAD_COMMITS` commits take.
        # The share of the latest command's time that doesn't depend on its size. Larger commands save only this part.
        self._fixed_share = 1.0
        # Each recent turn has a pair here: the time of its end, and the value of `_busy` when the previous turn ended.
        self._ended: deque[tuple[float, float]] = deque(maxlen=MAX_AHEAD)
        self._busy = 0.0  # The total seconds in which any call ran, up to `_busy_since`.
        self._busy_since: float | None = None
        self._busy_at_end = 0.0

    @property
    def patience(self) -> float:
        """The seconds for which a key may wait for a slot."""
        return max(RETURN_AFTER, 1.5 * self._commit_time)

    def committed(self, seconds: float, keys: int) -> None:
        """Note how long a command with so many keys has taken."""
        if keys <= SMALL_COMMAND or seconds < min(self._commits):
            self._commits.append(seconds)
            self._commit_time = min(MAX_AHEAD_TIME, AHEAD_COMMITS * min(self._commits))
        self._fixed_share = min(self._commits) / seconds if seconds > 0 else 1.0

    def set_busy(self, is_busy: bool) -> None:
        """Note whether any call runs from now on."""
        if self._busy_since is None:
            self._busy_since = self._now() if is_busy else None
        elif not is_busy:
            self._busy += self._now() - self._busy_since
            self._busy_since = None

    def turn_ended(self) -> None:
        now = self._now()
        if self._busy_since is not None:
            self._busy += now - self._busy_since
            self._busy_since = now
        self._ended.append((now, self._busy_at_end))
        self._busy_at_end = self._busy

    def forget_turns(self) -> None:
        """Begin again without a reserve, because the calls have become slower."""
        self._ended.clear()

    def size(self) -> int:
        """Return the keys that the worker would finish in `AHEAD_COMMITS`.

        If commits are fast, these are the keys that it has finished in the last `MIN_AHEAD_TIME`.
        """
        ended = self._ended
        ahead_time = max(MIN_AHEAD_TIME, self._commit_time)
        since = self._now() - ahead_time
        while ended and ended[0][0] < since:
            ended.popleft()
        if not ended:
            return 0
        # Idle time doesn't count. Otherwise a worker that lacks keys would look slow, and would take too few keys.
        busy = max(self._busy_at_end - ended[0][1], 1e-6)
        seconds = max(min(busy, MIN_AHEAD_TIME), self._commit_time)
        growth = max(1.0, GROWTH * self._fixed_share)
        return int(min(MAX_AHEAD, MAX_RATE * ahead_time, len(ended) * min(growth, seconds / busy)))
