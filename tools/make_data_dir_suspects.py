"""Make tests/data/suspects: the tasks of `make_data_dir_tasks`, and those that only format 6 has. Every later version must open them.

    python -m tools.make_data_dir_suspects DIRECTORY

Version 0.3.0 wrote the files in the repository. Keep them as they are. tests/features/compatibility/test_stored_tasks.py checks the content.
In that version, a task whose process had died twice was a suspect, and ran alone in a process.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from coterie import Cluster, current_run
from tools import make_data_dir_tasks
from tools.make_data_dir_tasks import ANYWHERE, CENTURY, PARTS, Order, enqueue, step

HERE = make_data_dir_tasks.HERE.with_name("suspects")
NAMES = ("overdue", "reports", *(f"{part} suspect" for part in PARTS))  # of its functions. Only "overdue" has a retry
STATES = {  # of the further tasks in each part
    "suspect alone": "running",
    "suspect that waits": "waiting",
    "behind the suspect": "waiting",
    "overdue": "running",
    "half done": "running",
    "urgent": "waiting",
    "expired": "cancelled",
}
workers: list[subprocess.Popen[bytes]] = []


def hang(label: str, order: Order, *tags: str, copy_to: str | None = "nobody", **more: int) -> str:
    run = current_run()
    if label.endswith("half done"):
        run.report(1, 2)
    Path(f"{label} {run.attempt}").touch()
    threading.Event().wait()
    return ""


def wait(condition: Callable[[], object]) -> None:
    until = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < until, "a task has not reached its state"
        time.sleep(0.05)


def work(directory: str, name: str) -> None:
    cluster = Cluster(node_id="n1", data_dir=directory, bootstrap=True, command_snapshot_every=60, **ANYWHERE)
    cluster.task(hang, name=name, retries=0, concurrency=2, keep=CENTURY, ttl=3)
    cluster.start()
    threading.Event().wait()


def add_suspects(producer: Cluster, part: str) -> None:
    """Kill the process of two tasks twice. One of them then runs alone in the next process, and the other one waits."""
    name = f"{part} suspect"
    task = producer.task(step, name=name)
    alone = enqueue(task, f"{part} suspect alone", key=name)
    other = enqueue(task, f"{part} suspect that waits")
    enqueue(task, f"{part} behind the suspect", key=name)
    for attempt, running in enumerate(([alone, other], [alone, other], [alone]), 1):
        workers.append(subprocess.Popen([sys.executable, "-m", __spec__.name, str(producer.config.data_dir), name]))
        wait(lambda: all(Path(f"{each.id} {attempt}").exists() for each in running))  # noqa: B023 - it is called at once
        time.sleep(1)
        if attempt < 3:
            workers.pop().kill()
    assert next(queue for queue in producer.status().tasks if queue.name == name).suspects == 2


def add(cluster: Cluster, producer: Cluster, tasks: dict[str, Any], part: str) -> None:
    if part == PARTS[0]:
        tasks["hangs"] = cluster.task(hang, name="overdue", retries=1, backoff=0.01, keep=CENTURY, ttl=3)
        tasks["reports"] = cluster.task(hang, name="reports", retries=0, keep=CENTURY, ttl=3)
    add_suspects(producer, part)
    enqueue(tasks["hangs"], f"{part} overdue", key=f"{part} overdue", timeout=2)
    reports = enqueue(tasks["reports"], f"{part} half done")
    enqueue(tasks["paused"], f"{part} urgent", priority=5, expires=CENTURY)
    enqueue(tasks["paused"], f"{part} expired", expires=0.1)
    wait(reports.progress)
    wait(lambda: next(queue for queue in cluster.status().tasks if queue.name == "overdue").overdue == PARTS.index(part) + 1)
    for label, state in STATES.items():
        assert cluster.task_result(f"{part} {label}").status() == state, label


if __name__ == "__main__":
    if len(sys.argv) == 3:
        work(*sys.argv[1:])
    try:
        make_data_dir_tasks.make(Path(sys.argv[1]).absolute(), add, workers)
    finally:
        for worker in workers:
            worker.kill()
    os._exit(0)
