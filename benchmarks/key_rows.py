"""Measures the rows of keys on one node. `python -m benchmarks.key_rows`.

log        the bytes in the Raft log for an ask that brings a row of 100 bytes and appends it
size       an append and a `get` among a million rows, against ten rows, in alternating bursts
cold       the slowest ask of another key, while those rows are read after a restart without the page cache
delete     the same, while they are cleared and swept
followers  the rate of a key with 1,000 followers in four processes, against one in each. A burst ends when all have its rows

It needs Linux.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import lmdb

from benchmarks import bursts, rows, sites
from benchmarks.common import TIMEOUT, Process
from coterie import AsyncCluster, Cluster, ClusterActor, Config, Rows
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

PARTS = ["log", "size", "cold", "delete", "followers"]
COUNT = 1_000_000
TEXT = "x" * 98  # 100 bytes of JSON
BURST = 200  # asks
ROUNDS = 7
PROCESSES = 4
FOLLOWERS = 1000
ANY = "127.0.0.1:0"


class Journal(ClusterActor[int]):
    lines = Rows[int, str]()

    def add(self, text: str) -> int:
        return self.lines.append(text)

    def fill(self, count: int) -> None:
        for _ in range(count):
            self.lines.append(TEXT)

    def has(self, number: int) -> bool:
        return self.lines.get(number) is not None

    def clear(self) -> None:
        self.lines.clear()

    def count(self) -> None:
        self.state += 1


def config_of(home: Path) -> Config:
    return Config(node_id="n1", bootstrap=True, data_dir=home, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, request_timeout=TIMEOUT)


@contextlib.contextmanager
def running(home: Path) -> Iterator[Cluster]:
    with Cluster(config_of(home)) as cluster:
        cluster.register(Journal, name="journal", each="key")
        cluster.actor_named("journal", Journal, key="other").ask(Journal.count)
        yield cluster
    eventually(lambda: not node_of(home), "the end of the node")


def compared(what: str, unit: str, trials: dict[str, Callable[[], float]], bound: float, at_least: bool) -> rows.Row:
    """Compare the first of two trials with the second."""
    (_, ours), (beside, theirs) = bursts.take_turns(trials, ROUNDS).items()
    text = f"{what}, by round {bursts.ratios(ours, theirs)}"
    return rows.ratio(text, statistics.median(ours), unit, beside, statistics.median(theirs), bound, at_least)


def log_bytes(home: Path) -> rows.Row:
    with running(home) as cluster:
        first = cluster.status().commit_index
        for _ in range(BURST):
            cluster.actor_named("journal", Journal, key="log").ask(Journal.add, TEXT)
        last = cluster.status().commit_index
    with lmdb.open(str(home / "raft"), readonly=True, max_dbs=8) as store, store.begin(store.open_db(b"log", create=False)) as log:
        size = sum(len(log.get(index.to_bytes(8))) for index in range(first + 1, last + 1))
    return rows.absolute("log bytes for a row of 100 bytes", size / BURST, "B", 800, at_least=False)


def fill(cluster: Cluster, key: str, count: int) -> None:
    for done in range(0, count, 5000):
        cluster.actor_named("journal", Journal, key=key).ask(Journal.fill, min(5000, count - done))


def sizes(cluster: Cluster, count: int) -> list[rows.Row]:
    rng = random.Random(1)

    def milliseconds(what: str, size: int) -> float:
        key = "large" if size == count else f"small {rng.random()}"
        if key != "large":
            fill(cluster, key, size)
        ask = cluster.actor_named("journal", Journal, key=key).ask
        began = time.perf_counter()
        for _ in range(BURST):
            number = rng.randint(1, size)
            if what == "append":
                ask(Journal.add, TEXT)
            elif ask(Journal.has, number if what == "get" else -number) != (what == "get"):
                raise RuntimeError("a read has a wrong answer")
        return (time.perf_counter() - began) * 1000 / BURST

    def compare(what: str) -> rows.Row:
        trials = {"many": partial(milliseconds, what, count), "among ten": partial(milliseconds, what, 10)}
        return compared(f"{what} among {count:,} rows", "ms", trials, 1.5, at_least=False)

    return [compare(what) for what in ("append", "get", "get that misses")]


def slowest_ask(cluster: Cluster, what: str, work: Callable[[], object]) -> list[rows.Row]:
    def seconds() -> float:
        began = time.perf_counter()
        cluster.actor_named("journal", Journal, key="other").ask(Journal.count)
        return time.perf_counter() - began

    before = max(seconds() for _ in range(5 * BURST))
    with ThreadPoolExecutor(1) as thread:
        working = thread.submit(work)
        times = [seconds()]
        while not working.done():
            times.append(seconds())
        working.result()
    slowest = rows.absolute(f"the slowest other ask during {what}", max(times), "s", 0.25, at_least=False)
    return [slowest._replace(beside="before it", baseline=before), rows.info(f"the time of {what}", sum(times), "s")]


def read_all(cluster: Cluster, count: int) -> None:
    lines = cluster.actor_named("journal", Journal, key="large").rows(Journal.lines)
    starts = list(range(0, count, 1000))
    random.Random(1).shuffle(starts)  # so that reading ahead helps little
    if sum(len(lines.items(after=start, limit=1000)) for start in starts) < count:
        raise RuntimeError("rows are missing")


def drop_cache(home: Path) -> None:
    for path in home.rglob("data.mdb"):
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def delete_all(cluster: Cluster) -> None:
    cluster.actor_named("journal", Journal, key="large").ask(Journal.clear)
    cluster.actor_operator("journal").delete(key="large", erase=True)  # it waits for the sweep


async def serve_followers(home: Path) -> None:
    """Start followers for each line of input. Answer when they wait, and at their end."""

    async def follow(key: str, ready: asyncio.Barrier) -> None:
        expected = 1
        async for row in cluster.actor_named("journal", Journal, key=key).rows(Journal.lines).follow():
            if row.id != expected:
                raise RuntimeError(f"a follower has got the row {row.id} in place of {expected}")
            if expected == 1:
                await ready.wait()
            if expected > BURST:
                return
            expected += 1

    async with AsyncCluster(config_of(home)) as cluster:
        while line := await asyncio.to_thread(sys.stdin.readline):
            key, count = json.loads(line)
            ready = asyncio.Barrier(count + 1)
            async with asyncio.TaskGroup() as group:
                for _ in range(count):
                    group.create_task(follow(key, ready))
                await ready.wait()
                print("ready", flush=True)
            print("done", flush=True)


def followers(cluster: Cluster, home: Path) -> rows.Row:
    def rate(count: int) -> float:
        address = cluster.actor_named("journal", Journal, key=f"followed {time.monotonic()}")
        address.ask(Journal.add, TEXT)
        for process in processes:
            process.ask(json.dumps([address.key, count]))
        began = time.perf_counter()
        for _ in range(BURST):
            address.ask(Journal.add, TEXT)
        for process in processes:
            process.receive()
        return BURST / (time.perf_counter() - began)

    command = [sys.executable, "-m", "benchmarks.key_rows", "--follow", str(home)]
    processes = [Process("followers", command) for _ in range(PROCESSES)]
    try:
        trials = {"many": partial(rate, FOLLOWERS // PROCESSES), "one in each": partial(rate, 1)}
        return compared(f"a key with {FOLLOWERS:,} followers", "asks/s", trials, 0.7, at_least=True)
    finally:
        for process in processes:
            process.kill()


def measure(home: Path, parts: list[str], count: int) -> Iterator[rows.Row]:
    if "log" in parts:
        yield log_bytes(home)
    with running(home) as cluster:
        if "followers" in parts:
            yield followers(cluster, home)
        if not {"size", "cold", "delete"}.isdisjoint(parts):
            fill(cluster, "large", count)
        if "size" in parts:
            yield from sizes(cluster, count)
    if "cold" in parts:
        drop_cache(home)
        with running(home) as cluster:
            yield from slowest_ask(cluster, "a cold read", partial(read_all, cluster, count))
    if "delete" in parts:
        with running(home) as cluster:
            yield from slowest_ask(cluster, "the deletion", partial(delete_all, cluster))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", type=sites.choice_of(PARTS), default=PARTS, help=f"some of {','.join(PARTS)}")
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("--json", action="store_true", help="print the figures for `python -m benchmarks`")
    parser.add_argument("--follow", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.follow:
        asyncio.run(serve_followers(options.follow))
        return
    with tempfile.TemporaryDirectory(prefix="rows-") as home:
        sites.show(options, list(measure(Path(home), options.only, max(1000, int(COUNT * options.scale)))))


if __name__ == "__main__":
    main()
