"""A cluster, with Celery's producer in this process and its workers in others."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import kombu.pools

from coterie import Cluster
from coterie.celery import process
from tests.support.celery import orders, shop
from tests.support.lines import complete_lines
from tests.support.processes.nodes import node_of, pause_process
from tests.support.processes.services import ALONE
from tests.support.waiting import TIMEOUT, eventually

ROOT = Path(__file__).parents[3]


@contextlib.contextmanager
def celery_cluster(home: Path, **settings: object):
    """Run one node, which Celery uses in this process."""
    with Cluster(**ALONE, data_dir=home / "node", **settings) as cluster:
        process.use(cluster)
        yield cluster
        process.use(None)
        kombu.pools.reset()


class Shop:
    """One application, whose workers use the node of `cluster`."""

    module = shop

    def __init__(self, cluster: Cluster, home: Path, name: str, **options: object) -> None:
        self.cluster = cluster
        self.home = home
        self.name = name
        self.app = self.module.create(home, name, **options)
        self.tasks = self.app.tasks
        self.env = {key: value for key, value in os.environ.items() if not key.startswith(("COTERIE_", "CELERY_"))}
        self.env |= {"COTERIE_DATA": str(cluster.config.data_dir), "COTERIE_WORKER": "false"}
        self.env["PYTHONPATH"] = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
        self.env |= {"SHOP": name, "SHOP_OPTIONS": json.dumps(options), "C_FORCE_ROOT": "1"}
        self._workers: list[subprocess.Popen[bytes]] = []

    def command(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "celery", "-A", self.module.__name__, *arguments]

    def worker(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start a worker. It is named after the application."""
        command = self.command("worker", "--without-mingle", "-n", f"{self.name}@test", "-l", "info", *arguments)
        with (self.home / f"{self.name}.log").open("a") as log:
            self._workers.append(subprocess.Popen(command, cwd=self.home, env=self.env, stdout=log, stderr=log, start_new_session=True))
        return self._workers[-1]

    def ask(self, command: str, **arguments: object):
        """Return the worker's answer to a command of remote control."""
        (reply,) = self.app.control.broadcast(command, arguments, reply=True, limit=1, timeout=TIMEOUT)
        return reply[f"{self.name}@test"]

    def await_worker(self) -> None:
        eventually(lambda: self.app.control.ping(limit=1, timeout=0.2), "the worker answers")

    def notes(self) -> list:
        return [json.loads(line) for line in complete_lines(self.home / f"{self.name}.notes")]

    def await_note(self, note: object) -> None:
        eventually(lambda: note in self.notes(), f"the note {note!r}")

    def row(self, queue: str = "celery"):
        """Return a queue's part of the status. Raises KeyError."""
        return {each.name: each for each in self.cluster.status().tasks}[f"celery:{self.name}/{queue}"]

    def counts(self, queue: str = "celery") -> dict[str, int]:
        """Return the open and failed messages of a queue, as the status shows them."""
        row = self.row(queue)
        return {state: count for state in ("delayed", "waiting", "running", "failed") if (count := getattr(row, state))}

    def log(self) -> str:
        return (self.home / f"{self.name}.log").read_text()

    def close(self) -> None:
        for worker in self._workers:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)
            worker.wait()
        if self._workers:
            print(self.log())
        self.app.pool.force_close_all()
        self.app.close()


class Orders(Shop):
    """The application `orders`. Its options are settings of Celery."""

    module = orders

    def done(self, gate: str) -> list[str]:
        """Return the way of each workflow that has finished, sorted."""
        return sorted(note[2] for note in self.notes() if note[:2] == ["done", gate])


@contextlib.contextmanager
def paused(shop):
    node = node_of(shop.home / "node")
    pause_process(node)
    try:
        yield lambda: os.kill(node, signal.SIGCONT)
    finally:
        os.kill(node, signal.SIGCONT)
