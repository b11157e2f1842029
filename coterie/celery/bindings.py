"""The bindings of queues to exchanges, in a map that all processes share."""

from __future__ import annotations

import contextlib
import json
from typing import NamedTuple

from coterie.celery import worker
from coterie.cluster import Cluster
from coterie.state import work_origin


class Binding(NamedTuple):
    """A binding. Its JSON is a key of the map, with the exchange's type as value."""

    exchange: str
    routing_key: str
    queue: str


class Bindings:
    """The bindings of one application.

    Each call asks the cluster, so it sees those that other processes have just declared.
    """

    def __init__(self, cluster: Cluster, prefix: str) -> None:
        self._map = cluster.map(f"{prefix}bindings", str)

    def add(self, binding: Binding, exchange_type: str) -> None:
        key = json.dumps(binding)
        if self._map.get(key) != exchange_type:  # each connection declares its queues again
            # A worker that can't declare one of its queues would drain none of them.
            with work_origin.continuing() if worker.runs_here() else contextlib.nullcontext():
                self._map.put(key, exchange_type)

    def remove(self, binding: Binding) -> None:
        self._map.delete(json.dumps(binding))

    def of_exchange(self, exchange: str) -> dict[Binding, str]:
        """Return {binding: the type of the exchange}."""
        return {Binding(*json.loads(key)): kind for key, kind in self._map.items(f"[{json.dumps(exchange)},")}

    def all(self) -> list[Binding]:
        return [Binding(*json.loads(key)) for key in self._map.keys()]  # noqa: SIM118 - a `Map` is no dict
