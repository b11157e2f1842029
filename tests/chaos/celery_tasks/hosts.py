"""Hosts that each have a web process, a `celery worker`, and the node that both share."""

from __future__ import annotations

import itertools
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from tests.chaos.celery_tasks.app import SETTINGS
from tests.chaos.celery_tasks.checks import NOTES, read_notes
from tests.chaos.cluster import STARTING, ChaosCluster
from tests.chaos.hosts import Host, Worker
from tests.support.waiting import eventually

POOLS: Final = ("prefork", "threads", "gevent")  # one for each host
CONCURRENCY: Final = 4
CHILD_WAIT: Final = 30.0  # seconds that a child of prefork sometimes waits in billiard's `_ensure_messages_consumed`, on Redis too
WEB: Final = 0  # the places in `Host.workers`
CELERY: Final = 1


class WebWorker(Worker):
    program = "tests.chaos.celery_tasks.web"

    def stop(self, deadline: float = 20) -> None:
        self.ask("send-end", wait=deadline)
        super().stop(deadline)


class CeleryWorker(Worker):
    """A `celery worker`. Signals reach its whole pool, and it answers no requests."""

    def __init__(self, host: Host, pool: str, kills: dict[int, float]) -> None:
        super().__init__(host, CELERY)
        self.pool = pool
        self.kills = kills
        self.pids: list[int] = []  # of all its starts

    def start(self, deadline: float = 60) -> CeleryWorker:
        """Start the process, without waiting until it consumes."""
        command = f"-m celery -A tests.chaos.celery_tasks.app worker -n {self.name}@chaos -P {self.pool} -c {CONCURRENCY}"
        variables = os.environ | {SETTINGS: json.dumps(self.config), "C_FORCE_ROOT": "1"}
        with (self.directory / f"{self.name}.stderr").open("a") as log:
            self.process = subprocess.Popen(
                [sys.executable, *command.split()], cwd=self.source, env=variables, stdout=log, stderr=log, start_new_session=True
            )
        self.pids.append(self.process.pid)
        return self

    def signal(self, number: signal.Signals) -> None:
        if number == signal.SIGKILL:
            self.kills.setdefault(self.process.pid, time.monotonic())
        os.killpg(self.process.pid, number)

    def stop(self, deadline: float = 20) -> None:
        """Ask for a warm shutdown."""
        self.process.terminate()
        code = self.process.wait(deadline + (CHILD_WAIT if self.pool == "prefork" else 0))
        assert code == 0, f"the Celery worker of {self.name} has ended with the code {code}"


class CeleryCluster(ChaosCluster):
    """Its clients send `rate` tasks in a second together.

    Attributes:
        kills: The time at which each Celery worker was killed, by its process id.
    """

    def __init__(self, directory: Path, seed: int, rate: float) -> None:
        # A short log and frequent snapshots, so that a node that was down gets its messages and results from a snapshot.
        super().__init__(directory, len(POOLS), None, 0.0, trailing_entries=300, command_snapshot_every=1000)
        self.seeds = (f"{seed}/{number}" for number in itertools.count())
        self.rate = rate
        self.kills: dict[int, float] = {}
        self.notes = directory / NOTES
        self.notes.touch()
        for host in self.nodes:
            host.workers = [WebWorker(host, WEB)]

    def start(self) -> CeleryCluster:
        super().start()
        for host, pool in zip(self.nodes, POOLS, strict=True):
            host.workers.append(CeleryWorker(host, pool, self.kills).start())
        self.begin_clients(self.workers())
        return self

    def workers(self, hosts: list[Host] | None = None) -> list[Worker]:
        """Return the web processes."""
        return [worker for worker in super().workers(hosts) if not isinstance(worker, CeleryWorker)]

    def begin_clients(self, workers: list[Worker], **options: bool) -> None:
        for worker in workers:
            worker.ask("send-begin", seed=next(self.seeds), rate=self.rate / len(self.nodes))

    def pids_of(self, pool: str) -> list[int]:
        """Return the ids of all Celery workers that have had this pool."""
        return self.nodes[POOLS.index(pool)].workers[CELERY].pids

    def accepted(self) -> int:
        return self.notes.read_text().count('["accepted",')

    def wait_progress(self) -> float:
        """Also wait until each Celery worker has finished one more task."""
        took = super().wait_progress()
        since = self.notes.stat().st_size

        def idle() -> list[str]:
            busy = {note.worker for note in read_notes(self.notes, since) if note.kind == "committed"}
            return [host.name for host in self.nodes if host.workers[CELERY].process.pid not in busy]

        try:
            eventually(lambda: not idle(), within=STARTING)
        except AssertionError:
            raise AssertionError(f"the Celery workers of {idle()} have finished no task for {STARTING:g} s") from None
        return took
