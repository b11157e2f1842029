"""Turns the counters of this node's broadcasts into metrics for a scrape."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector


class BroadcastMetrics(Collector):
    """The metrics of broadcasts. Any thread may call the methods."""

    def __init__(self) -> None:
        self.show(0, 0, 0, {})

    def show(self, listeners: int, sent: int, delivered: int, dropped: Mapping[str, int]) -> None:
        self._latest = listeners, sent, delivered, dict(dropped)

    def collect(self) -> Iterable[Metric]:
        listeners, sent, delivered, dropped = self._latest
        yield GaugeMetricFamily("coterie_broadcast_listeners", "Pairs of a process of this node and a name that it listens to", listeners)
        yield CounterMetricFamily("coterie_broadcast_sent", "Messages from the processes of this node", sent)
        yield CounterMetricFamily("coterie_broadcast_delivered", "Copies for the processes of this node", delivered)
        drops = CounterMetricFamily("coterie_broadcast_dropped", "Copies that were dropped, by what they waited for", labels=["reason"])
        for reason, count in dropped.items():
            drops.add_metric([reason], count)
        yield drops
