"""Measures what a history costs: the rate of asks, commits, and the disk.

Run it with `python -m benchmarks.history`. It needs Linux. Two classes on one node take bursts in turn, and only one has a history.
With `--plain`, only the other class runs, so this file can measure an earlier version too.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import tempfile
import time
from collections import deque
from pathlib import Path
from typing import Any, Final

from benchmarks.large_keys import connect
from coterie import Cluster, ClusterActor
from tests.support.processes.nodes import node_of

KEYS: Final = 1000
IN_FLIGHT: Final = 256
SINGLE_ASKS: Final = 200


class Counter(ClusterActor[int]):
    def add(self, amount: int) -> int:
        self.state += amount
        return self.state


def burst(cluster: Cluster, name: str, asks: int, in_flight: int = IN_FLIGHT) -> None:
    addresses = [cluster.actor_named(name, Counter, key=key) for key in range(min(KEYS, asks))]
    pending: deque[Any] = deque()
    for address in itertools.islice(itertools.cycle(addresses), asks):
        if len(pending) == in_flight:
            pending.popleft().get()
        pending.append(address.submit(Counter.add, 1))
    for reply in pending:
        reply.get()


def processor_time(node: int) -> float:
    """Return the seconds that this process and its node have used."""
    user, system = Path(f"/proc/{node}/stat").read_text().rpartition(")")[2].split()[11:13]
    return time.process_time() + (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def compare(cluster: Cluster, node: int, names: list[str], rounds: int, asks: int) -> None:
    rates: dict[str, list[float]] = {name: [] for name in names}
    costs: dict[str, list[float]] = {name: [] for name in names}
    for name in names:
        burst(cluster, name, KEYS)
    for number in range(rounds):
        for name in reversed(names) if number % 2 else names:
            used = processor_time(node)
            began = time.monotonic()
            burst(cluster, name, asks)
            rates[name].append(asks / (time.monotonic() - began))
            costs[name].append((processor_time(node) - used) / asks * 1e6)
    for name in names:
        before = cluster.status().commit_index
        burst(cluster, name, SINGLE_ASKS, in_flight=1)
        commits = (cluster.status().commit_index - before) / SINGLE_ASKS
        rate = statistics.median(rates[name])
        share = f"{rate / statistics.median(rates['plain']):.0%} of plain"
        print(f"{name}: {rate:,.0f} asks/s ({share}), {statistics.median(costs[name]):.0f} µs of CPU, {commits:.2f} commits for a lone ask")


def watch_disk(cluster: Cluster, data_dir: Path, seconds: float) -> None:
    """Print ten samples of the sizes under a steady load."""
    began = time.monotonic()
    for sample in range(1, 11):
        while time.monotonic() < began + seconds * sample / 10:
            burst(cluster, "recorded", KEYS)
        history = cluster.actor_operator("recorded").history(limit=1)["bytes"]
        files = sum(path.stat().st_blocks * 512 for path in data_dir.rglob("*.mdb"))
        print(f"{time.monotonic() - began:.0f} s: history {history / 2**20:.1f} MiB, files {files / 2**20:.0f} MiB", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.history", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--asks", type=int, default=20_000, help="in each burst")
    parser.add_argument("--budget", default="8MiB", help="the default is soon full, so the rates include the removal of records")
    parser.add_argument("--steady", type=float, default=240, help="seconds of steady load. Tickets level off after two minutes")
    parser.add_argument("--plain", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as data_dir, connect(data_dir) as cluster:
        cluster.register(Counter, name="plain", each="key")
        if not options.plain:
            cluster.register(Counter, name="recorded", each="key", history="7d", history_budget=options.budget)
        compare(cluster, node_of(Path(data_dir)), ["plain"] if options.plain else ["plain", "recorded"], options.rounds, options.asks)
        if options.steady and not options.plain:
            watch_disk(cluster, Path(data_dir), options.steady)


if __name__ == "__main__":
    main()
