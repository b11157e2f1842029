"""Thousands of tasks in children on three hosts, while some misbehave and their workers are killed."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from benchmarks.hosts import kill_node, three_hosts
from coterie import Cluster, TaskFailed
from tests.chaos import child_shop
from tests.support.waiting import PATIENT, eventually

ROOT = Path(__file__).parents[2]
TASKS, KILLS, PATIENCE = 5000, 6, 400
BAD = {0: "leaks", 50: "abandons", 100: "spins", 150: "leaks", 200: "segfaults", 250: "leaks"}  # in each 300
CAUSES = {"spins": "the attempt took longer than timeout=1 s", "segfaults": "was killed by SIGSEGV"}


def descendants(mark: str) -> dict[int, bytes]:
    """Return the command lines of all processes that have inherited a variable, except nodes."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if mark.encode() in (process / "environ").read_bytes() and b"coterie node" not in (line := (process / "cmdline").read_bytes()):
                found[int(process.name)] = line
    return found


@pytest.mark.long
@pytest.mark.timeout(2 * PATIENCE)
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_each_task_ends_for_its_own_reason_and_no_process_is_left(tmp_path: Path) -> None:
    hosts, mark = [host | PATIENT for host in three_hosts(tmp_path)], f"marked by {tmp_path}"
    flags = ("--processes", "2", "--max-tasks", "400", "--max-memory", "110MB")

    def start(host: int) -> subprocess.Popen[bytes]:
        environment = os.environ | {"SETTINGS": json.dumps(hosts[host] | {"linger": "10m"}), "MARK": mark}
        with (tmp_path / "log").open("ab") as log:
            command = [sys.executable, "-m", "coterie.cli", "worker", "tests.chaos.child_shop:cluster", *flags]
            return subprocess.Popen(command, cwd=ROOT, env=environment, stdout=log, stderr=log)

    workers = [start(host) for host in range(3)]
    try:
        eventually(lambda: (tmp_path / "log").read_text().count(" is running (tasks") == 3, within=PATIENCE)
        with Cluster(data_dir=hosts[0]["data_dir"], worker=False, request_timeout=60) as cluster:
            names = [BAD.get(number % 300, "healthy") for number in range(TASKS)]
            functions = {name: cluster.task(getattr(child_shop, name)) for name in set(names)}
            tasks = []
            for kill in range(KILLS + 1):  # each kill comes when the workers are in the middle of a portion
                first, end = len(tasks), TASKS * (kill + 1) // (KILLS + 1)
                with cluster.batch():
                    tasks += [functions[names[number]].enqueue(number) for number in range(first, end)]
                tasks[names.index("healthy", (first + end) // 2)].result(PATIENCE)
                if kill < KILLS:
                    workers[kill % 3].kill()
                    workers[kill % 3].wait()
                    workers[kill % 3] = start(kill % 3)
            outcomes: Counter[str] = Counter()
            for number, (name, task) in enumerate(zip(names, tasks, strict=True)):
                if name in CAUSES:
                    with pytest.raises(TaskFailed, match=CAUSES[name]):
                        task.result(PATIENCE)
                elif name == "healthy":
                    assert task.result(PATIENCE) == number * number
                elif name == "leaks":
                    assert task.result(PATIENCE) <= 120  # a child with more than max_memory took no further task
                else:
                    assert task.result(PATIENCE) > 0
                outcomes[f"{name} {task.status()}"] += 1
        print(dict(outcomes))
        assert any(b"coterie child" in line for line in descendants(mark).values())
        workers[0].terminate()
        for worker in workers[1:]:
            worker.kill()
        assert [worker.wait(PATIENCE) for worker in workers] == [0, -signal.SIGKILL, -signal.SIGKILL]
        eventually(lambda: not descendants(mark), "the end of all children and subprocesses")
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
        for host in hosts:
            kill_node(Path(host["data_dir"]))
