"""Counts the outcomes of publishes, and logs failures that no caller sees."""

from __future__ import annotations

import time
from typing import Final

from coterie.actors.errors import (
    CoterieError,
    DiskFull,
    Indeterminate,
    InvalidRequest,
    NotDelivered,
    NotLeader,
    PayloadTooLarge,
    loggable,
)
from coterie.actors.replication.message_ids import MIN_REMEMBERED_MS
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.transport.logs import Log

LOG_EVERY: Final = 5.0  # Log lines about failures that no caller waits for are this many seconds apart.
REASONS: Final = {InvalidRequest: "invalid_request", PayloadTooLarge: "payload_too_large", NotLeader: "no_leader"}


class PublishStatistics:
    """Counts the outcomes of publishes, and logs failures that no caller waits for.

    It logs at most one line every `LOG_EVERY` seconds.
    """

    def __init__(self, metrics: ReplicationMetrics, log: Log) -> None:
        self.counters: dict[str, int] = {}
        self._metrics, self._log = metrics, log
        self._logged_at = self._repeat_logged_at = 0.0

    def count(self, reason: str, n: int) -> None:
        if n:
            self.counters[reason] = self.counters.get(reason, 0) + n
            self._metrics.dropped(reason, n)

    def ended(self, n: int, seconds: float, error: CoterieError | None = None) -> None:
        """Count `n` publishes that were answered `seconds` after this node accepted them."""
        if error is None:
            self._metrics.publish_ended("published", seconds, n)
        elif isinstance(error, Indeterminate):
            self._metrics.publish_ended("unknown", seconds, n)
        elif isinstance(error, NotDelivered):
            self._metrics.publish_ended("not_delivered", seconds, n)
        else:
            self._metrics.publish_ended("refused", seconds, n)
            reason = "disk_full" if isinstance(error, DiskFull) else error.reason
            self._metrics.publish_refused(reason or REASONS.get(type(error), "other"), n)

    def repeated(self, topic: str, queued_at: float) -> None:
        """Warn if a second attempt was stored after its ids may have expired."""
        now = time.monotonic()
        if now - queued_at > MIN_REMEMBERED_MS / 1000 and now - self._repeat_logged_at >= LOG_EVERY:
            self._repeat_logged_at = now
            self._log.warning("publishes were sent again after %.0f s without an answer, so %r may have them twice", now - queued_at, topic)

    def unheard(self, n: int, error: CoterieError) -> None:
        """Count `n` failed publishes whose callers used `tell` and so get no answer."""
        if not n:
            return
        self.count(f"told_{type(error).__name__}", n)
        now = time.monotonic()
        if now - self._logged_at >= LOG_EVERY:
            self._logged_at = now
            extra = {"error": type(error).__name__}
            self._log.warning(
                "%d publishes sent with tell failed (later failures may only be counted): %s", n, loggable(error), extra=extra
            )
