"""Make tests/data/tasks: a data directory and a backup with tasks in every state. Every later version must open them.

    python tools/make_data_dir_tasks.py DIRECTORY

Version 0.2.0 wrote the files in the repository. Keep them as they are. tests/features/compatibility/test_stored_tasks.py checks the content.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from coterie import Cluster, Retry, current_run

HERE = Path(__file__).resolve().parent.parent / "tests" / "data" / "tasks"
ANYWHERE: dict[str, Any] = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
CENTURY = 100 * 365 * 86_400
PARTS = ("stored", "logged")  # the tasks of the first part are in the stored state, and those of the second only in the log
STATES = {
    "succeeded": "succeeded",
    "failed": "failed",
    "cancelled": "cancelled",
    "delayed": "delayed",
    "postponed": "delayed",
    "running": "running",
    "second of its key": "waiting",
    "third of its key": "waiting",
    "paused": "waiting",
    "unknown": "waiting",
}


@dataclass
class Order:
    number: int
    note: str = "سفارش"


def step(label: str, order: Order, *tags: str, copy_to: str | None = "nobody", **more: int) -> str:
    """Return a description of the call."""
    return f"{label}: {order} {tags} {copy_to} {more}"


def enqueue(task: Any, label: str, **options: Any) -> Any:
    return task.using(id=label, **options).enqueue(label, Order(7), "a", "b", copy_to=None, extra=1)


def expected(label: str) -> str:
    return step(label, Order(7), "a", "b", copy_to=None, extra=1)


def misbehave(label: str, order: Order, *tags: str, copy_to: str | None = "nobody", **more: int) -> str:
    if label.endswith("failed"):
        raise ValueError("no such customer")
    if label.endswith("postponed"):
        raise Retry(after=CENTURY)
    if label.endswith("running"):
        Path(current_run().id).touch()
        threading.Event().wait()
    return step(label, order, *tags, copy_to=copy_to, **more)


def make(
    target: Path, add: Callable[..., object] | None = None, workers: Sequence[subprocess.Popen[bytes]] = (), snapshot_every: int = 60
) -> None:
    """Write the files. `add` may add tasks to each part, and the processes that run them to `workers`."""
    directory = target / "n1"

    def command(*words: str) -> None:
        subprocess.run([sys.executable, "-m", "coterie.cli", *words, "--data", str(directory)], check=True)

    cluster = Cluster(node_id="n1", data_dir=str(directory), bootstrap=True, command_snapshot_every=snapshot_every, **ANYWHERE)
    task = cluster.task(misbehave, name="step", retries=1, backoff=0.01, keep=CENTURY, ttl=3)
    paused = cluster.task(step, name="paused", keep=CENTURY, ttl=3)
    cluster.start()
    producer = Cluster(cluster.config, worker=False)
    unknown = producer.task(step, name="unknown")
    tasks = {"paused": paused, "unknown": unknown}
    enqueue(paused, "first").result(timeout=20)
    command("tasks", "pause", "paused")
    for part in PARTS:
        for label in STATES:
            options = (
                {"key": part} if "key" in label or label == "running" else {"delay": CENTURY} if label in ("delayed", "cancelled") else {}
            )
            handle = enqueue(tasks.get(label, task), f"{part} {label}", **options)
            if label == "cancelled":
                assert handle.cancel()
            while handle.status() != STATES[label] or (label == "running" and not Path(handle.id).exists()):
                time.sleep(0.05)
        if add is not None:
            add(cluster, producer, tasks, part)
        for number in range(snapshot_every - 10 if part == "stored" else 0):  # so that the node stores its state
            cluster.map("numbers", int).put("last", number)
        time.sleep(1)
    command("backup", str(target / "n1.backup"))
    for worker in workers:  # they would start another node
        worker.send_signal(signal.SIGSTOP)
    os.kill(int((directory / "LOCK").read_text()), signal.SIGKILL)  # a node that stops would hand the running tasks back
    for name in ("LOCK", "node.sock", "node.log", "members.json", "raft/lock.mdb", "buffer/lock.mdb"):
        (directory / name).unlink(missing_ok=True)


if __name__ == "__main__":
    make(Path(sys.argv[1]).absolute())
    os._exit(0)
