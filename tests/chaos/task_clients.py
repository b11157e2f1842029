"""Tasks in a worker's process: the function, the clients that enqueue it, and the notes that both write.

Each note is a line of JSON in one unbuffered write, so it survives SIGKILL. Times are from CLOCK_MONOTONIC, which all processes share.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import threading
import time
import traceback
from pathlib import Path
from typing import Any, Final

import msgpack

import coterie
from coterie import Indeterminate, RunLost
from coterie.state import messages
from tests.chaos.clients import REFUSED
from tests.support.waiting import eventually

TTL: Final = 3.0  # seconds; shorter than many faults, so that leases end
KEYS: Final = 60  # all clients share them
CLIENTS: Final = 4  # of each worker


class PlannedFailure(Exception):
    pass


class TaskClients:
    """Runs tasks, and enqueues as many as `allow` says.

    A task has only the retry that its planned error needs, since no fault may use one. The earlier rules need `spare_retries`.
    """

    def __init__(self, cluster: Any, path: Path, spare_retries: int, ttl: float | None) -> None:
        ttl = ttl or TTL
        self.cluster, self.worker = cluster, path.stem
        self.file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self.task = cluster.task(self.step, name="step", concurrency=8, retries=spare_retries, backoff=0.1, ttl=ttl)
        self.failing = cluster.task(self.step, name="failing", concurrency=2, retries=spare_retries + 1, backoff=0.1, ttl=ttl)
        self.changed = threading.Condition()
        self.left, self.open, self.pause = 0, 0, 0.0
        for number in range(CLIENTS):
            threading.Thread(target=self.produce, args=(f"{self.worker}.{os.getpid()}.{number}",), daemon=True).start()

    def note(self, kind: str, label: str, *more: object) -> None:
        os.write(self.file, (json.dumps([kind, label, time.monotonic(), *more]) + "\n").encode())

    def step(self, label: str, seconds: float, failure: str) -> int:
        """Work for a while, and note each moment at which the lease was certainly valid."""
        run = coterie.current_run()
        self.note("start", label, run.token, run.attempt)
        try:
            for pause in (0.0, seconds):
                time.sleep(pause)
                before = time.monotonic()
                run.check()
                self.note("valid", label, run.token, before)
        except RunLost:
            self.note("end", label, run.token, "lost")
            if run.token % 2:
                return -run.token  # as the error asks; this must never become the result
            raise
        if failure and run.attempt == 1:
            self.note("end", label, run.token, "raised")
            raise PlannedFailure(label) if failure == "error" else coterie.Retry(after=0.2)
        self.note("end", label, run.token, "returned")
        return run.token

    def allow(self, count: int, seconds: float) -> None:
        """Enqueue `count` tasks within about that time, in place of an earlier allowance."""
        with self.changed:
            self.left, self.pause = count, CLIENTS * seconds / max(1, count)
            self.changed.notify_all()

    def wait_idle(self) -> None:
        with self.changed:
            self.changed.wait_for(lambda: not self.left and not self.open)

    def wait_ended(self, within: float) -> None:
        """Wait until no task of the cluster is delayed, waits or runs. Unlike `wait_for_tasks`, this lets delays take their time."""

        def ended() -> bool:
            counts = msgpack.unpackb(self.cluster.ref.ask(messages.StateRead("task_counts", msgpack.packb(()))))
            return all(states.keys().isdisjoint({"delayed", "waiting", "running"}) for states in counts.values())

        eventually(ended, "all tasks have ended", within=within)

    def produce(self, name: str) -> None:
        rng = random.Random(name)
        for number in itertools.count():
            with self.changed:
                self.changed.wait_for(lambda: self.left)
                self.left, self.open = self.left - 1, self.open + 1
            began = time.monotonic()
            try:
                self.enqueue(f"{name}.{number}", rng)
            except Exception:  # noqa: BLE001 - the check reports it
                self.note("unexpected", f"{name}.{number}", traceback.format_exc())
            with self.changed:
                self.open -= 1
                self.changed.notify_all()
            time.sleep(max(0.0, began + self.pause - time.monotonic()))

    def enqueue(self, label: str, rng: random.Random) -> None:
        key = f"key-{rng.randrange(KEYS)}" if rng.random() < 0.4 else None
        delay = rng.uniform(0.1, 3.0) if rng.random() < 0.1 else None
        named = rng.random() < 0.3
        failure = rng.choice(("error", "retry")) if rng.random() < 0.04 else ""
        task = (self.failing if failure == "error" else self.task).using(id=label if named else None, key=key, delay=delay)
        seconds = rng.uniform(0.0, 0.2)
        self.note("enqueue", label, key, delay)
        wanted = 2 if named else 1  # an id makes it safe to repeat, whatever the outcome was
        while wanted:
            try:
                self.note("acknowledged", label, task.enqueue(label, seconds, failure).id)
                wanted -= 1
            except (Indeterminate, *REFUSED) as error:
                if not named:
                    self.note("unknown" if isinstance(error, Indeterminate) else "refused", label)
                    return
                time.sleep(0.05)

    def results(self, ids: list[str]) -> dict[str, int | str]:
        """Return the result of each task, or its error."""
        found: dict[str, int | str] = {}
        left = iter(ids)

        async def one_by_one() -> None:
            for each in left:
                try:
                    found[each] = await self.cluster.task_result(each).aresult(timeout=5)
                except coterie.CoterieError as error:
                    found[each] = repr(error)

        async def together() -> None:
            await asyncio.gather(*(one_by_one() for _ in range(128)))

        asyncio.run(together())
        return found
