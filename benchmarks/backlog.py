"""Measures three nodes with 50,000 and with 500,000 waiting tasks of 200 bytes. `python -m benchmarks.backlog`.

At each size, it enqueues some more tasks into the paused queue, and lets three workers run as many. The baseline is the same with an empty
queue. Then it kills the node of a follower, and waits until a worker there can read the latest task.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgpack

from benchmarks import common, hosts
from benchmarks.rows import Row, absolute, info, ratio, report
from coterie import Cluster, NoQuorum, Overloaded
from coterie.state.messages import StateRead, request
from coterie.state.tasks.commands import ChangeTasks
from tests.support.processes.nodes import node_of

SIZES = (50_000, 500_000)
BATCH = 10_000  # tasks that one cycle enqueues and runs
CYCLES = 2
IN_FLIGHT = 512
SLOTS = 32  # of each worker
TEXT = "x" * 200


def work(text: str) -> None:
    pass


def worker(config: dict[str, Any]) -> None:
    """Run tasks. Answer each line with the state of the task of that id, as soon as the node can tell it."""
    cluster = Cluster(**config)
    cluster.task(work, concurrency=SLOTS)
    with cluster:
        print("ready")
        for line in sys.stdin:
            state, until = "", time.monotonic() + common.TIMEOUT
            while not state and time.monotonic() < until:
                with contextlib.suppress(NoQuorum, Overloaded):
                    state = cluster.task_result(line.strip()).status()
            print(state)


class Producer:
    """A process without slots on the first host."""

    def __init__(self, config: dict[str, Any]) -> None:
        self.cluster = Cluster(**config, worker=False)
        self.task = self.cluster.task(work)
        self.loop = asyncio.new_event_loop()
        self.latest = ""

    def change(self, action: str) -> None:
        self.cluster._task_node().ask(request(ChangeTasks(action)))

    def waiting(self) -> int:
        counts = msgpack.unpackb(self.cluster._task_node().ask(StateRead("task_counts", msgpack.packb(()))))
        return sum(counts.get("work", {}).get(state, 0) for state in ("waiting", "running"))

    def enqueue(self, count: int) -> float:
        """Return the seconds that it took."""
        numbers = iter(range(count))

        async def one_by_one() -> None:
            for _ in numbers:
                self.latest = (await self.task.aenqueue(TEXT)).id

        async def together() -> None:
            await asyncio.gather(*(one_by_one() for _ in range(IN_FLIGHT)))

        began = time.monotonic()
        self.loop.run_until_complete(together())
        return time.monotonic() - began

    def drain(self, down_to: int) -> tuple[int, float]:
        """Return how many tasks have run, and in how many seconds."""
        before, began = self.waiting(), time.monotonic()
        self.change("resume")
        while (left := self.waiting()) > down_to:
            if time.monotonic() > began + common.TIMEOUT:
                raise TimeoutError(f"{left - down_to} tasks have not run")
            time.sleep(0.05)
        took = time.monotonic() - began
        self.change("pause")
        return before - left, took

    def rates(self, size: int, batch: int) -> tuple[float, float]:
        """Return the tasks per second of enqueueing and of draining, above `size` waiting ones."""
        cycles = [(self.enqueue(batch), *self.drain(size)) for _ in range(CYCLES)]
        enqueueing, ran, draining = map(sum, zip(*cycles, strict=True))
        return CYCLES * batch / enqueueing, ran / draining


@contextlib.contextmanager
def peaks(directories: list[Path]) -> Iterator[dict[str, float]]:
    """Sample the memory of the nodes. RssAnon leaves out the pages of LMDB's files, which the system can drop at any time."""
    found, done = {"RssAnon": 0.0, "VmHWM": 0.0}, threading.Event()

    def sample() -> None:
        pids = [0] * len(directories)
        while not done.wait(0.05):
            for place, directory in enumerate(directories):
                try:
                    found.update({field: max(most, hosts.mebibytes(pids[place], field)) for field, most in found.items()})
                except OSError, IndexError:  # the node restarts
                    pids[place] = node_of(directory)

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        yield found
    finally:
        done.set()
        sampler.join()


def measure(producer: Producer, workers: dict[str, common.Child], home: Path, sizes: list[int], scale: float) -> Iterator[Row]:
    batch = max(IN_FLIGHT, int(BATCH * scale))
    producer.enqueue(IN_FLIGHT)
    producer.drain(0)
    empty = producer.rates(0, batch)
    for size in (int(size * scale) for size in sizes):
        term, what = producer.cluster.status().term, f"{size:,} waiting tasks"
        with peaks([home / name for name in workers]) as memory:
            missing = size - producer.waiting()
            filling = missing / producer.enqueue(missing)
            yield ratio(f"{what}: enqueue up to that size", filling, "/s", "empty queue", empty[0], 0.7)
            enqueueing, draining = producer.rates(size, batch)
            yield ratio(f"{what}: enqueue", enqueueing, "/s", "empty queue", empty[0], 0.7)
            yield ratio(f"{what}: drain", draining, "/s", "empty queue", empty[1], 0.7)
            leader = producer.cluster.status().leader_id
            follower = next(name for name in reversed(workers) if name != leader)
            began = time.monotonic()
            hosts.kill_node(home / follower)
            if not workers[follower].ask(producer.latest):
                raise TimeoutError(f"{follower} does not answer after its restart")
            restart = time.monotonic() - began
        yield absolute(f"{what}: a node's peak memory", memory["RssAnon"], "MiB", 512, at_least=False)
        yield info(f"{what}: the same with mapped files", memory["VmHWM"], "MiB")
        yield absolute(f"{what}: restart after SIGKILL", restart, "s", 10, at_least=False)
        yield absolute(f"{what}: elections", producer.cluster.status().term - term, "", 0, at_least=False)


def main() -> None:
    parser = common.parser()
    parser.add_argument("--sizes", type=lambda text: sorted(map(int, text.split(","))), default=SIZES)
    options = parser.parse_args()
    if options.follower:
        worker(json.loads(options.directory))
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no node is left
    with tempfile.TemporaryDirectory(prefix="backlog-") as name, contextlib.ExitStack() as stack:
        configs, workers = hosts.three_hosts(Path(name)), {}
        for config in configs:
            stack.callback(hosts.kill_node, Path(config["data_dir"]))
            child = workers[config["node_id"]] = common.Child("benchmarks.backlog", config["node_id"], "--directory", json.dumps(config))
            stack.callback(child.kill)
        for child in workers.values():
            child.receive()
        producer = Producer(configs[0])
        stack.callback(producer.loop.close)
        with producer.cluster:
            found = []
            for row in measure(producer, workers, Path(name), options.sizes, options.scale):
                print(f"{row.what}: {row.figure:.1f} {row.unit}" + (f" ({row.value:.2f})" if row.baseline else ""), file=sys.stderr)
                found.append(row)
    report(found)


if __name__ == "__main__":
    main()
