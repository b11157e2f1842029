"""Runs a node with `coterie run`, and fills it as a day of use would."""

from __future__ import annotations

import contextlib
import hashlib
import os
import signal
import subprocess
import sys
import uuid
from collections import deque
from pathlib import Path

from coterie import Cluster, CoterieError
from coterie.state.codec import decode_result, encode
from coterie.state.commands import Done
from coterie.state.messages import MAX_BATCH, request_encoded
from coterie.state.stores.commands import PutStored
from tests.support.waiting import eventually

ROOT = Path(__file__).parents[2]
DAY = 86_400.0
BUDGET = 1 << 30
RESULT_BYTES = 150  # this and the next are the smallest of Celery
MESSAGE_BYTES = 900
PATIENCE = 300.0


class Server:
    """A node in a process of its own. `source` is the directory of its code."""

    def __init__(self, directory: Path, *flags: str, source: Path = ROOT, **settings: str) -> None:
        self.directory = directory
        self.log = directory.with_suffix(".log")
        self.source = source
        self._flags = flags
        self._variables = {f"COTERIE_{name.upper()}": value for name, value in settings.items()}
        self.process: subprocess.Popen[bytes]

    def start(self) -> None:
        command = [sys.executable, "-m", "coterie", "run", "--data", str(self.directory), *self._flags]
        environment = os.environ | self._variables | {"PYTHONPATH": str(self.source)}
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(command, cwd=self.source, env=environment, stdout=log, stderr=log)

    def stop(self, how: int = signal.SIGKILL) -> None:
        self.process.send_signal(how)
        self.process.wait()

    def connect(self) -> Cluster:
        """Return a started cluster object, as soon as the node takes a write."""

        def attempt() -> Cluster | None:
            assert self.process.poll() is None, self.log.read_text()[-3000:]
            cluster = Cluster(data_dir=str(self.directory), worker=False, request_timeout=120)  # this never starts a node
            with contextlib.suppress(CoterieError):
                cluster.start()
                cluster.queue("other").put(b"x")
                return cluster
            cluster.stop()
            return None

        return eventually(attempt, "the node takes a write", within=PATIENCE, longest_pause=0.05)


def anonymous_mebibytes(pid: int) -> float:
    """Return the memory of a process without the pages of its files, which the system can drop. 0 if it has ended."""
    with contextlib.suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0]) / 1024
    return 0.0


def content(number: int, size: int) -> bytes:
    return number.to_bytes(4) + hashlib.shake_128(b"%d" % number).digest(size - 4)


def id_of(number: int) -> str:
    return str(uuid.UUID(bytes=content(number, 20)[4:]))


def key_of(number: int) -> str:
    return f"celery-task-meta-{id_of(number)}"


def add_results(cluster: Cluster, numbers: range, budget: int = BUDGET) -> None:
    """Store results in batches, as the puts of many workers would arrive."""
    answers = deque()
    for first in range(0, len(numbers), MAX_BATCH):
        some = numbers[first : first + MAX_BATCH]
        puts = [encode(PutStored("results", key_of(each), content(each, RESULT_BYTES), budget, DAY, True)) for each in some]
        answers.append(cluster.ref.ask(request_encoded(puts, 120.0), block=False))
        while len(answers) > (3 if some.stop < numbers.stop else 0):
            for outcome in answers.popleft().get().outcomes:
                assert isinstance(outcome, bytes) and isinstance(decode_result(outcome), Done), outcome


def add_messages(cluster: Cluster, numbers: range) -> None:
    queue = cluster.queue("backlog")
    for first in range(0, len(numbers), 500):
        with cluster.batch():
            for number in numbers[first : first + 500]:
                queue.put(content(number, MESSAGE_BYTES), id=id_of(number))


def check_results(cluster: Cluster, numbers: range) -> None:
    store = cluster.store("results", bytes, budget=BUDGET)
    for first in range(0, len(numbers), 1000):
        expected = {key_of(number): content(number, RESULT_BYTES) for number in numbers[first : first + 1000]}
        assert store.get_many(expected) == expected, f"a result from number {numbers[first]} on is lost"


def drain(cluster: Cluster, count: int, keep_up: Cluster | None = None) -> None:
    """Acknowledge the messages below this number, each of which must come once.

    Args:
        keep_up: Its node must not fall far behind. Writes don't wait for a slower node, so the drain does, with a current read.
    """
    seen = bytearray(count)
    with cluster.consumer(prefetch=1000, ttl=60) as consumer:
        consumer.add("backlog")
        for taken in range(count):
            if keep_up is not None and taken % 5000 == 0:
                keep_up.queue("backlog").length()
            message = consumer.get(timeout=60)
            assert message is not None, f"{seen.count(0)} messages are lost, from number {seen.index(0)} on"
            number = int.from_bytes(message.data[:4])
            assert message.data == content(number, MESSAGE_BYTES) and not seen[number], f"message {number} is wrong or repeated"
            seen[number] = 1
            message.ack()
    eventually(lambda: not cluster.queue("backlog").length("waiting", "running"), "the queue is empty")
