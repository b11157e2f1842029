"""Counters, gauges and histograms whose values stay in this process.

With PROMETHEUS_MULTIPROC_DIR, the classes of prometheus-client write to files there, whatever their registry.
The application would then serve the node's series as its own, and the nodes of one process would share values.
"""

from __future__ import annotations

import time
from typing import Any

import prometheus_client
from prometheus_client.values import MutexValue


def _value() -> Any:
    return MutexValue("", "", "", (), (), "")  # type: ignore[no-untyped-call]


class Counter(prometheus_client.Counter):
    def _metric_init(self) -> None:
        self._value, self._created = _value(), time.time()


class Gauge(prometheus_client.Gauge):
    def _metric_init(self) -> None:
        self._value = _value()


class Histogram(prometheus_client.Histogram):
    def _metric_init(self) -> None:
        self._sum, self._created = _value(), time.time()
        self._buckets = [_value() for _ in self._upper_bounds]
