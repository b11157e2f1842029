"""Measures a search by labels among few and many keys, and what `show` costs.

Run it with `python -m benchmarks.labels`. This process is a worker with its node. All figures come from alternating rounds.
"""

from __future__ import annotations

import argparse
import itertools
import json
import logging
import statistics
import tempfile
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from benchmarks.large_keys import connect
from coterie import Cluster, ClusterActor

RARE: Final = 200  # So many keys have the rare label, however many keys there are.
PAGE: Final = 100
SEARCH: Final = {"status": "open", "customer": "ada"}
SEARCHES: Final = 20  # in each round
IN_FLIGHT: Final = 64
STEPS: Final = ("reserve", "card", "ship")
_keys: Final = itertools.count()


@dataclass
class View:
    status: str
    cents: int


def work() -> int:
    return 1


class Order(ClusterActor[int]):
    def place(self, shows: bool) -> None:
        for name in STEPS:
            if shows:
                self.node.show(View(name, 500), labels={"status": name, "customer": f"customer-{self.key}"})
            self.state += self.node.step(name, work)


def lines(count: int) -> Iterator[str]:
    """Yield keys of which half are open. Half of the rare customer's keys are open."""
    rare = {place * count // RARE // 2 * 2 + place % 2 for place in range(RARE)}
    for number in range(count):
        labels = {"status": "closed" if number % 2 else "open", "customer": "ada" if number in rare else f"customer-{number}"}
        yield json.dumps({"key": f"{number:09}", "shown": {"value": number}, "labels": labels})


def search(cluster: Cluster, name: str) -> float:
    """Return the median seconds until the first keys with both labels have arrived."""
    times = []
    for _ in range(SEARCHES):
        began = time.perf_counter()
        found = list(itertools.islice(cluster.actor_keys(name, labels=SEARCH), PAGE))
        times.append(time.perf_counter() - began)
        assert len(found) == PAGE, len(found)
    return statistics.median(times)


def place(cluster: Cluster, shows: bool, count: int, in_flight: int) -> tuple[float, float]:
    """Return the orders in a second, and the entries of the log for each order."""
    pending: deque[Any] = deque()
    entries = cluster.status().commit_index
    began = time.perf_counter()
    for _ in range(count):
        if len(pending) == in_flight:
            pending.popleft().get()
        pending.append(cluster.actor_named("order", Order, key=next(_keys)).submit(Order.place, shows))
    for reply in pending:
        reply.get()
    return count / (time.perf_counter() - began), (cluster.status().commit_index - entries) / count


def report(what: str, pairs: list[tuple[float, float]], unit: str) -> None:
    ratios = [figure / baseline for figure, baseline in pairs]
    figure, baseline = map(statistics.median, zip(*pairs, strict=True))
    spread = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    print(f"{what}: {spread}, {figure:.2f} against {baseline:.2f} {unit}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.labels", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--few", type=int, default=20_000, help=f"the keys of the small class, at least {2 * RARE}")
    parser.add_argument("--many", type=int, default=200_000, help="the keys of the large class")
    parser.add_argument("--orders", type=int, default=1000, help="the orders of each kind in each round")
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    logging.getLogger("coterie.n1.audit").setLevel(logging.ERROR)  # Each step of an import would write a line.
    rounds = range(options.rounds)
    with tempfile.TemporaryDirectory() as data_dir, connect(data_dir) as cluster:
        cluster.register(Order, name="order", each="key")
        for name, count in (("few", options.few), ("many", options.many)):
            cluster.actor_operator(name).import_keys(lines(count))
        times = [(search(cluster, "many") * 1000, search(cluster, "few") * 1000) for _ in rounds]
        report(f"the first {PAGE} keys by two labels, among {options.many:,} keys against {options.few:,}", times, "ms")

        place(cluster, True, IN_FLIGHT, IN_FLIGHT)  # This warms the worker up.
        rates = [(place(cluster, True, options.orders, IN_FLIGHT)[0], place(cluster, False, options.orders, IN_FLIGHT)[0]) for _ in rounds]
        report("orders of three steps with a show before each, against without", rates, "orders/s")
        # Concurrent orders share entries, so these run one after the other.
        entries = [(place(cluster, True, 20, 1)[1], place(cluster, False, 20, 1)[1]) for _ in rounds]
        report("the commits of such an order, against without", entries, "entries of the log")


if __name__ == "__main__":
    main()
