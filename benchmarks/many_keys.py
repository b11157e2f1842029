"""Measures one node with a million keys, beside one with a tenth of them. `python -m benchmarks.many_keys`.

Each key has a state and a timer. Both nodes are filled first, and then take turns.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import signal
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from benchmarks.common import TIMEOUT
from benchmarks.full_node import restart
from benchmarks.key_app import Device
from benchmarks.keys import MESSAGES, ROUNDS, THREADS, start_worker
from benchmarks.rows import Row, absolute, info, ratio, report
from coterie import Cluster
from coterie.actors.service.actors.encoding.methods import MethodCall, encode_content
from coterie.actors.state.actors.commands import KEYS as WORKER_LOCKS
from coterie.actors.state.actors.commands import MAX_MAIL, KeyCommit, KeyCommits, Mail, SendMail, TimerChange
from coterie.actors.state.commands import Done, decode_result, encode
from coterie.actors.state.messages import request_encoded
from coterie.proto.record_batch import KEY_HEADER
from tests.chaos.filling import DAY, Server, anonymous_mebibytes
from tests.chaos.full import addresses, repeating

KEYS = 1_000_000

ALARM = encode_content(Device, MethodCall(Device.report, (os.devnull,), {}))


def key_of(number: int) -> str:
    return f"device-{number * 2654435761 % (1 << 32):08x}"  # not in the order of their rows


def step_of(number: int) -> KeyCommit:
    timer = TimerChange("alarm", *ALARM, after=int(1000 * (DAY + number % 5000)))
    return KeyCommit(key_of(number), grant=number + 1, number=1, handled=1, state=b"1", replies={}, outputs=[], timers=(timer,))


def execute(cluster: Cluster, *commands: SendMail | KeyCommits) -> None:
    for outcome in cluster.ref.ask(request_encoded([encode(each) for each in commands], TIMEOUT)).outcomes:
        if not (isinstance(outcome, bytes) and isinstance(decode_result(outcome), Done)):
            raise RuntimeError(f"the node has refused a command: {outcome!r}")


class Fleet:
    """A node whose keys are numbered below `count`."""

    def __init__(self, directory: Path, count: int) -> None:
        self.server = Server(directory, "--id", "n1", "--bootstrap", *addresses())
        self.count = count
        self.memory = 0.0
        self.figures: dict[str, list[float]] = {"warm": [], "cold": [], "restart": []}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        self.server.start()
        try:
            self.server.connect().stop()
            with repeating(self._watch):
                yield
        finally:
            self.server.stop(signal.SIGTERM)

    def _watch(self) -> None:
        self.memory = max(self.memory, anonymous_mebibytes(self.server.process.pid))

    @contextlib.contextmanager
    def _served(self) -> Iterator[Cluster]:
        with contextlib.ExitStack() as stack:
            worker = start_worker({"data_dir": str(self.server.directory), "node_id": "n1"}, stack)
            stack.callback(worker.end)
            yield stack.enter_context(self.server.connect())

    def fill(self) -> None:
        """Store what `Device.schedule` would. Sending a worker's commands takes a third of the time."""
        with self.running():
            with self._served() as cluster:
                cluster.actor_named("device", Device, key=key_of(0)).ask(Device.count, 0)
            with self.server.connect() as cluster, cluster.lock(f"{WORKER_LOCKS}filler", ttl=60) as lock:
                offer = KeyCommits("device", lock.name, lock.token, MAX_MAIL, [], "letters")
                execute(cluster, offer)
                for first in range(0, self.count, MAX_MAIL):
                    numbers = range(first, min(first + MAX_MAIL, self.count))
                    mail = [Mail(b"0", {KEY_HEADER: key_of(number)}) for number in numbers]
                    execute(cluster, SendMail("device", mail), offer._replace(commits=[step_of(number) for number in numbers]))

    def rate(self, messages: int) -> float:
        """Return the answers per second of random keys."""
        keys = [key_of(number) for number in random.choices(range(self.count), k=messages)]
        with self._served() as cluster, ThreadPoolExecutor(THREADS) as pool:
            cluster.actor_named("device", Device, key=keys[0]).ask(Device.count, 0)
            began = time.perf_counter()
            counts = list(pool.map(lambda key: cluster.actor_named("device", Device, key=key).ask(Device.count, 1), keys))
            seconds = time.perf_counter() - began
        if min(counts) < 2:
            raise RuntimeError("a key has lost its state")
        return messages / seconds

    def measure(self, messages: int) -> None:
        with self.running():
            self.figures["warm"].append(self.rate(messages))
            self.figures["restart"].append(restart(self.server, signal.SIGTERM))

    def measure_cold(self, messages: int) -> None:
        for path in self._files():
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        with self.running():
            self.figures["cold"].append(self.rate(messages))

    def _files(self) -> list[Path]:
        return [path for path in self.server.directory.rglob("*") if path.is_file()]

    @property
    def disk(self) -> float:
        return sum(path.stat().st_blocks for path in self._files()) / 2048


def rows(few: Fleet, many: Fleet) -> Iterator[Row]:
    ours, theirs = ({name: median(values) for name, values in fleet.figures.items()} for fleet in (many, few))
    beside = f"{few.count:,} keys"
    yield absolute("many keys: peak memory", many.memory, "MiB", 250.0, at_least=False)._replace(beside=beside, baseline=few.memory)
    yield ratio(f"many keys: asks of {THREADS} threads", ours["warm"], "/s", beside, theirs["warm"], 0.75)
    yield ratio("many keys: restart", ours["restart"], "s", beside, theirs["restart"], 1.25, at_least=False)
    yield info("many keys: asks with a cold page cache", ours["cold"], "/s")._replace(beside=beside, baseline=theirs["cold"])
    yield info("many keys: disk", many.disk, "MiB")._replace(beside=beside, baseline=few.disk)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0)
    scale = parser.parse_args().scale
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no node is left
    count = int(KEYS * scale)
    messages = max(THREADS, int(MESSAGES * scale))
    with tempfile.TemporaryDirectory(prefix="keys-") as name:
        fleets = Fleet(Path(name, "few"), count // 10), Fleet(Path(name, "many"), count)
        for fleet in fleets:
            fleet.fill()
        for _ in range(ROUNDS if scale >= 1 else 1):
            for fleet in fleets:
                fleet.measure(messages)
        for fleet in fleets:
            fleet.measure_cold(messages)
        report(list(rows(*fleets)))


if __name__ == "__main__":
    main()
