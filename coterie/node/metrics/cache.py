"""Turns the latest status of the cache into metrics for a scrape.

Only the leader has keys, and each node counts what it did while it led. So sum the values over the nodes.
"""

from __future__ import annotations

from collections.abc import Iterable

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from coterie.actors.messages import CacheStatus


class CacheMetrics(Collector):
    """The metrics of the cache. Any thread may call the methods."""

    def __init__(self) -> None:
        self._status = CacheStatus()

    def show(self, status: CacheStatus) -> None:
        self._status = status

    def collect(self) -> Iterable[Metric]:
        status = self._status
        yield GaugeMetricFamily("coterie_cache_keys", "Keys in the caches on this node", status.keys)
        yield GaugeMetricFamily("coterie_cache_bytes", "Memory that the caches use on this node", status.used)
        yield GaugeMetricFamily("coterie_cache_limit_bytes", "The setting cache_size", status.limit)
        yield CounterMetricFamily("coterie_cache_hits", "Keys that reads have found", status.hits)
        yield CounterMetricFamily("coterie_cache_misses", "Keys that reads have not found", status.misses)
        yield CounterMetricFamily("coterie_cache_evictions", "Keys that were removed for lack of space", status.evictions)
        yield CounterMetricFamily("coterie_cache_expired", "Keys that were removed by their ttl", status.expired)
