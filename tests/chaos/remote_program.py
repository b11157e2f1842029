"""The processes of the campaign with clients: `node NAME`, or `client NAME HISTORY`.

Both take their settings from the environment. A client appends what it does and sees to its history, as JSON arrays. The times are monotonic,
so those of all processes of one machine are comparable.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import logging
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from coterie import Cluster, Record, current_run
from coterie.actors.errors import CoterieError, LockLost, LockTimeout, NoQuorum
from coterie.maps import Put, Snapshot

TTL: Final = 10.0  # the default
SHORT_TTL: Final = 2.0  # ends during most faults
STEP: Final = 0.1  # seconds between two checks, samples and writes


class Work:
    """The application of one client."""

    def __init__(self, name: str, path: str) -> None:
        self.name, self.cluster = name, Cluster.from_env()
        self.history = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self.counters, self.numbers = self.cluster.map("counters"), itertools.count(1)
        self.quiet = threading.Event()
        self.has_sampled = False

        @self.cluster.task(retries=100, concurrency=2)
        def square(number: int, seconds: float) -> int:
            run = current_run()
            self.hold(f"task {run.id}", run, seconds)
            return number * number

        @self.cluster.job(ttl=TTL)
        def always(run: Any) -> None:
            self.hold("job", run, 3.0)

        @self.cluster.on("records", each="process")
        def here(data: bytes, record: Record) -> None:
            self.note("process", record.seq)

        @self.cluster.on("records", each="cluster", start="oldest", name="once on records")
        def once(data: bytes, record: Record) -> None:
            self.note("cluster", record.seq)

        self.square = square

    def note(self, kind: str, *values: Any) -> None:
        os.write(self.history, json.dumps([kind, self.name, *values]).encode() + b"\n")

    def hold(self, item: str, held: Any, seconds: float) -> None:
        """Note when an item was granted, and when each successful check began."""
        self.note("granted", item, held.token, time.monotonic())
        until = time.monotonic() + seconds
        while (now := time.monotonic()) < until and not self.quiet.is_set():
            held.check()
            self.note("checked", item, held.token, now)
            time.sleep(STEP)

    def lock(self, name: str, ttl: float, seconds: float) -> None:
        try:
            with self.cluster.lock(name, wait=5, ttl=ttl) as held:
                self.hold(f"lock {name}", held, seconds)
        except LockLost:
            self.note("lost", name, time.monotonic())
        except LockTimeout:
            pass

    def write(self) -> None:
        number = next(self.numbers)
        with contextlib.suppress(CoterieError):
            revision = self.counters.put(f"{self.name}.{number % 20}", number)
            self.note("put", revision, time.monotonic())
            assert self.counters.view.revision >= revision, "the view lacks a change of its own process"
        with contextlib.suppress(CoterieError):
            self.note("published", self.cluster.publish("records", b"", message_id=f"{self.name}-{number}").seq)

    def enqueue(self) -> None:
        number = next(self.numbers)
        with contextlib.suppress(CoterieError):
            task = self.square.using(id=f"{self.name}-{number}").enqueue(number, random.choice([0.0] * 30 + [0.3] * 3 + [4.0]))
            self.note("enqueued", task.id, number)
        time.sleep(STEP)

    def sample(self) -> None:
        view, now = self.counters.view, time.monotonic()
        try:
            age = view.age  # before the revision, which can only grow
        except NoQuorum:  # The clients start together with the nodes, which may not have formed their cluster yet.
            assert not self.has_sampled, "a view that had content raises NoQuorum"
            return
        self.has_sampled = True
        self.note("view", now, min(age, 1e9), view.revision)

    def report(self) -> None:
        with contextlib.suppress(CoterieError):
            status = self.cluster.status(local=True)
            self.note("node", status.answered_by, status.leader_id, time.monotonic())
        time.sleep(0.3)

    def watch(self) -> None:
        for change in self.counters.watch():
            assert isinstance(change, Snapshot | Put)
            self.note("watched", change.revision, isinstance(change, Snapshot))

    def repeat(self, step: Callable[[], object]) -> None:
        while not self.quiet.wait(STEP):
            step()

    def run(self) -> None:
        """Work until SIGUSR1, and end with SIGTERM."""
        with self.cluster:
            steps = [self.write, self.enqueue, self.sample, self.report]
            steps += [lambda: self.lock("shared", TTL, random.uniform(0, 1.5)), lambda: self.lock("short", SHORT_TTL, random.uniform(0, 3))]
            steps.append(lambda: self.lock(f"own {self.name}", TTL, 1e9))
            threads = [threading.Thread(target=self.repeat, args=(step,)) for step in steps]
            for thread in (*threads, threading.Thread(target=self.watch)):
                thread.start()
            signal.sigwait({signal.SIGUSR1})
            self.quiet.set()
            for thread in threads:
                thread.join()
            self.note("quiet")
            signal.sigwait({signal.SIGTERM})


def results(path: str) -> None:
    """Print the result of each task whose id is in a file."""
    with Cluster.from_env() as cluster, open(path) as ids:  # noqa: PTH123
        found = {}
        for task in json.load(ids):
            try:
                found[task] = cluster.task_result(task).result(timeout=60)
            except Exception as error:  # noqa: BLE001 - the campaign reports it
                found[task] = repr(error)
                break
        print(json.dumps(found))


def main(role: str, name: str, *more: str) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1, signal.SIGTERM})  # before any thread starts
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    if role == "client":
        Work(name, *more).run()
    elif role == "results":
        results(*more)
    else:
        with Cluster.from_env(node_id=name, isolation="thread"):
            signal.sigwait({signal.SIGTERM})


if __name__ == "__main__":
    main(*sys.argv[1:])
