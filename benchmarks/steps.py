"""Measures an order of three steps with `strict=True`, beside `finish=True`.

Run it with `python -m benchmarks.steps`. It needs Linux. The classes share one node and one process, and take bursts in turn.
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


def spread(figures: dict[str, list[float]]) -> str:
    """Return the median and the range of the ratio of strict to finish."""
    ratios = [strict / finish for strict, finish in zip(figures["strict"], figures["finish"], strict=True)]
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def compare(cluster: Cluster, node: int, cls: Any, options: argparse.Namespace) -> None:
    names = {rules: f"{cls.__name__}-{rules}" for rules in ("finish", "strict")}
    rates: dict[str, list[float]] = {rules: [] for rules in names}
    costs: dict[str, list[float]] = {rules: [] for rules in names}
    for rules, name in names.items():
        cluster.register(cls, name=name, each="key", **{rules: True})
        burst(cluster, name, cls, LONE_ORDERS, options.in_flight)
    for number in range(options.rounds):
        for rules in reversed(names) if number % 2 else names:
            used = processor_time(node)
            began = time.monotonic()
            burst(cluster, names[rules], cls, options.orders, options.in_flight)
            rates[rules].append(options.orders / (time.monotonic() - began))
            costs[rules].append((processor_time(node) - used) / options.orders * 1000)
    for rules, name in names.items():
        before = cluster.status().commit_index
        burst(cluster, name, cls, LONE_ORDERS, in_flight=1)
        commits = (cluster.status().commit_index - before) / LONE_ORDERS
        rate = statistics.median(rates[rules])
        print(f"{name}: {rate:,.0f} orders/s, {statistics.median(costs[rules]):.2f} ms of CPU, {commits:.2f} commits for a lone order")
    print(f"{cls.__name__}, strict against finish: rate {spread(rates)}, CPU {spread(costs)}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.steps", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--orders", type=int, default=600, help="in each burst")
    parser.add_argument("--in-flight", type=int, default=32)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as data_dir, connect(data_dir) as cluster:
        for cls in (Order, AsyncOrder):
            compare(cluster, node_of(Path(data_dir)), cls, options)


if __name__ == "__main__":
    main()
