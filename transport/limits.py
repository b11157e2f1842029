"""Counts what a transport refuses or drops, and logs it at a limited rate.

For each reason, we log at most one line per period, with the number of suppressed lines. So a peer that keeps sending garbage cannot fill
the disk.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from coterie.transport.errors import BROKEN_OFF, TlsError
from coterie.transport.logs import Log

LOG = Log("coterie.transport")

COMPLAIN_EVERY: Final = 10.0
FAILURES_EVERY: Final = 300.0  # seconds between two lines about the failures of a topic's handler
MAX_KEYS: Final = 100


class Counters:
    """Named counters that only increase. Any thread may call the methods."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: Counter[str] = Counter()

    def add(self, name: str, amount: int = 1) -> None:
        with self._lock:
            self._counts[name] += amount

    def snapshot(self) -> dict[str, int]:
        with self._lock:
            return dict(self._counts)


class Repeats:
    """Decides when to log a repeated event.

    Logs it the first time, and then at most once every `every` seconds. Any thread may call the methods.

    Each kind of event has a key. If there are more than `most` keys, further events share one key.
    """

    def __init__(self, every: float, most: int = MAX_KEYS, clock: Callable[[], float] = time.monotonic) -> None:
        self._every, self._most, self._clock = every, most, clock
        self._lock = threading.Lock()
        self._seen: dict[Any, tuple[float, int]] = {}  # {key: (when the event was last logged, number of events suppressed since then)}

    def held_back(self, key: Any) -> int | None:
        """Return how many events were suppressed since the last line.

        Returns None if the current event must not be logged.
        """
        now = self._clock()
        with self._lock:
            if key not in self._seen and len(self._seen) >= self._most:
                self._seen = {old: seen for old, seen in self._seen.items() if old is None or now - seen[0] < self._every}
                key = key if len(self._seen) < self._most else None
            last, held = self._seen.get(key, (None, 0))
            if last is not None and now - last < self._every:
                self._seen[key] = last, held + 1
                return None
            self._seen[key] = now, 0
            return held


def not_logged(held: int) -> str:
    """Return the end of a log line, with the number of suppressed similar lines.

    Returns "" if `held` is 0.
    """
    return f" (similar lines suppressed: {held})" if held else ""


class Complaints:
    """Counts refusals by reason. Logs each reason at most once every `every` seconds."""

    def __init__(self, name: str, counters: Counters, every: float = COMPLAIN_EVERY, clock: Callable[[], float] = time.monotonic) -> None:
        self._name = name
        self._counters = counters
        self._repeats = Repeats(every, clock=clock)

    def count(self, reason: str) -> None:
        """Count a refusal that needs no line in the log."""
        self._counters.add(reason)

    def tls(self, error: TlsError, peer: object, prefix: str = "TLS: ") -> None:
        """Count a failure of TLS, and log it unless the peer has only hung up.

        Every peer that stops may do that. A peer that refuses our certificate or secret sends an alert, which has another reason.
        """
        if error.reason == BROKEN_OFF:
            self.count(prefix + error.reason)
        else:
            self(prefix + error.reason, peer, error)

    def __call__(self, reason: str, peer: object, detail: object = "") -> None:
        self.count(reason)
        held = self._repeats.held_back(reason)
        if held is None:
            return
        LOG.warning(
            "%s: %s from %s: %s%s",
            *(self._name, reason, peer, detail, not_logged(held)),
            extra={"reason": reason, "peer": str(peer), "held_back": held},
        )


def seconds_left(deadline: float) -> float:
    """Return the seconds until a monotonic deadline. Raises TimeoutError after it."""
    left = deadline - time.monotonic()
    if left <= 0:
        raise TimeoutError
    return left
