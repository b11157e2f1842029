"""Turns the status of the archive into metrics for a scrape."""

from __future__ import annotations

from collections.abc import Iterable

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from coterie.actors.messages import ArchiveStatus


class ArchiveMetrics(Collector):
    """The metrics of the archive. Any thread may call the methods."""

    def __init__(self) -> None:
        self.show(False, None)

    def show(self, is_configured: bool, status: ArchiveStatus | None) -> None:
        """Set whether this node has an archive, and its status if this node uploads."""
        self._latest = is_configured, status

    def collect(self) -> Iterable[Metric]:
        is_configured, status = self._latest
        yield GaugeMetricFamily("coterie_archive_configured", "1 if this node has the setting archive", int(is_configured))
        behind = GaugeMetricFamily("coterie_archive_behind_seconds", "How far the archive is behind; only the node that uploads has it")
        if status is not None:
            behind.add_metric([], status.behind)
        yield behind
