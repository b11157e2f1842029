"""Measures an order of three steps, in threads and in coroutines.

Run it with `python -m benchmarks.steps`. It needs Linux. The classes share one node and one process.
Each order is a new key, and its steps do nothing.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import tempfile
import time
from collections import deque
from pathlib import Path
from typing import Any, Final

from benchmarks.history import processor_time
from benchmarks.large_keys import connect
from coterie import AsyncClusterActor, Cluster, ClusterActor
from tests.support.processes.nodes import node_of

STEPS: Final = ("reserve", "charge", "ship")
LONE_ORDERS: Final = 100
_numbers: Final = itertools.count()


def work() -> int:
    return 1


async def work_async() -> int:
    return 1


class Order(ClusterActor[int]):
    def place(self) -> None:
        self.state = sum(self.node.step(name, work) for name in STEPS)


class AsyncOrder(AsyncClusterActor[int]):
    async def place(self) -> None:
        self.state = sum([await self.node.step(name, work_async) for name in STEPS])


def burst(cluster: Cluster, name: str, cls: Any, orders: int, in_flight: int) -> None:
    pending: deque[Any] = deque()
    for _ in range(orders):
        if len(pending) == in_flight:
            pending.popleft().get()
        pending.append(cluster.actor_named(name, cls, key=next(_numbers)).submit(cls.place))
    for reply in pending:
        reply.get()


def measure(cluster: Cluster, node: int, cls: Any, options: argparse.Namespace) -> None:
    name = cls.__name__
    rates = []
    costs = []
    cluster.register(cls, name=name, each="key")
    burst(cluster, name, cls, LONE_ORDERS, options.in_flight)
    for _ in range(options.rounds):
        used = processor_time(node)
        began = time.monotonic()
        burst(cluster, name, cls, options.orders, options.in_flight)
        rates.append(options.orders / (time.monotonic() - began))
        costs.append((processor_time(node) - used) / options.orders * 1000)
    before = cluster.status().commit_index
    burst(cluster, name, cls, LONE_ORDERS, in_flight=1)
    commits = (cluster.status().commit_index - before) / LONE_ORDERS
    rate = f"{statistics.median(rates):,.0f} orders/s ({min(rates):,.0f} to {max(rates):,.0f})"
    print(f"{name}: {rate}, {statistics.median(costs):.2f} ms of CPU, {commits:.2f} commits for a lone order", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.steps", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--orders", type=int, default=600, help="in each burst")
    parser.add_argument("--in-flight", type=int, default=32)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as data_dir, connect(data_dir) as cluster:
        for cls in (Order, AsyncOrder):
            measure(cluster, node_of(Path(data_dir)), cls, options)


if __name__ == "__main__":
    main()
