"""Compares maps and locks with publishes, in the default isolation. `python -m benchmarks.state`.

Three nodes without handlers run in processes of their own, and this process uses the leader. Figures are medians of rounds in which all
calls take turns.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

from benchmarks import common
from benchmarks.maps import KEYS, VALUE, drive
from benchmarks.node import until
from benchmarks.rows import Row, info, ratio, report
from coterie import AsyncCluster, Cluster

ROUNDS = 5
SINGLE, MANY, IN_FLIGHT = 300, 10_000, 256  # calls in a round, one at a time and from asyncio
TARGETS = {"put": (1.1, 0.8), "lock and unlock": (2.2, 0.25)}  # against a publish: time of a single call, and rate


def start(stack: ExitStack, directory: str) -> Cluster:
    """Start three voters, and return the leader."""
    ports: dict[str, Any] = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr", "grpc_addr"), "127.0.0.1:0")
    leader = stack.enter_context(Cluster(node_id="n1", data_dir=f"{directory}/n1", bootstrap=True, auto_join=True, **ports))
    seed = leader.ref.addresses()["gossip"]
    for name in ("n2", "n3"):
        stack.enter_context(Cluster(node_id=name, data_dir=f"{directory}/{name}", seeds_csv=seed, auto_join=True, **ports))
    until(lambda: sum(member.suffrage == "voter" for member in leader.status().members) == 3, "three voters", 60)
    return leader


def single_calls(cluster: Cluster) -> dict[str, Callable[[], object]]:
    texts, lock = cluster.map("benchmark", str), cluster.lock("benchmark")

    def lock_and_unlock() -> None:
        with lock:
            pass

    return {
        "publish": lambda: cluster.publish("benchmark", VALUE),
        "put": lambda: texts.put("key", VALUE),
        "lock and unlock": lock_and_unlock,
    }


async def rates(cluster: Cluster, count: int) -> dict[str, float]:
    """Return the calls per second from asyncio."""
    async with AsyncCluster(cluster.config) as concurrent:
        texts = concurrent.map("benchmark", str)

        async def lock_and_unlock(number: int) -> None:
            async with concurrent.lock(str(number)):
                pass

        calls = {
            "publish": lambda number: concurrent.publish("benchmark", VALUE),
            "put": lambda number: texts.put(str(number % KEYS), VALUE),
            "lock and unlock": lock_and_unlock,
        }
        return {what: (await drive(call, IN_FLIGHT, count))["rate"] for what, call in calls.items()}


def rows(scale: float) -> Iterator[Row]:
    times: dict[str, list[float]] = defaultdict(list)
    speeds: dict[str, list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="coterie-state-") as directory, ExitStack() as stack:
        cluster = start(stack, directory)
        for _ in range(max(1, round(ROUNDS * scale))):
            for what, call in single_calls(cluster).items():
                times[what].append(common.one_by_one(call, max(20, int(SINGLE * min(scale, 1))))["p50_ms"])
            for what, rate in asyncio.run(rates(cluster, max(IN_FLIGHT, int(MANY * min(scale, 1))))).items():
                speeds[what].append(rate)
    time, speed = ({what: statistics.median(each) for what, each in figures.items()} for figures in (times, speeds))
    yield info("a single publish, p50", time["publish"], "ms")
    for what, (slowest, least) in TARGETS.items():
        yield ratio(f"a single {what}, p50", time[what], "ms", "publish", time["publish"], slowest, at_least=False)
        yield ratio(f"{what}, {IN_FLIGHT} in flight", speed[what], "/s", "publish", speed["publish"], least)


def main() -> None:
    report(list(rows(common.arguments().scale)))


if __name__ == "__main__":
    main()
