"""Turns the latest status of the stores into metrics for a scrape."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from coterie.actors.messages import StoreStatus
from coterie.node.metrics.views import counter_family, gauge_family
from coterie.state.stores.reports import MOST_STORES


class StoreMetrics(Collector):
    """The metrics of stores. Any thread may call the methods."""

    def __init__(self) -> None:
        self._stores: tuple[StoreStatus, ...] = ()

    def show(self, stores: tuple[StoreStatus, ...]) -> None:
        self._stores = stores

    def collect(self) -> Iterable[Metric]:
        stores = self._stores

        def gauge(name: str, text: str, value: Callable[[StoreStatus], int]) -> Metric:
            return gauge_family(f"coterie_store_{name}", text, ["store"], {store.name: value(store) for store in stores})

        yield gauge("keys", "Keys of a store that have a value", lambda store: store.keys)
        yield gauge("bytes", "Size of the values of a store, as its budget counts it", lambda store: store.used)
        yield gauge("budget_bytes", "Limit for the values of a store, and again for its open groups", lambda store: store.budget)
        yield gauge("groups", "Open groups of a store", lambda store: store.groups)
        yield gauge("groups_bytes", "Size of the open groups of a store", lambda store: store.groups_used)
        # The sum of the other stores falls when one of them gets its own series, so it is no counter.
        dropped = {store.name: store.dropped for store in stores[:MOST_STORES]}
        yield counter_family("coterie_store_dropped", "Values that a store has dropped for lack of room", ["store"], dropped)
