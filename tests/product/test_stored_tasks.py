"""A data directory and a backup of version 0.2.0 open with their tasks in every state.

`tools/make_data_dir_tasks.py` wrote tests/data/tasks on a little-endian 64-bit machine. Never regenerate it to make this test pass.
"""

from __future__ import annotations

import shutil
import struct
import sys
from pathlib import Path

import pytest

from coterie import Cluster, TaskCancelled, TaskFailed
from coterie.testing import wait_for_tasks
from tests.ports import free_address
from tests.product.test_stored_shared_state import answer
from tools.make_data_dir_tasks import ANYWHERE, HERE, PARTS, STATES, Order, enqueue, expected, step

pytestmark = pytest.mark.usefixtures("forked_nodes")


@pytest.mark.parametrize("source", ["data directory", "backup"])
def test_tasks_of_the_second_release_open_whole_and_run(directory: Path, source: str) -> None:
    address = free_address()
    if source == "backup":
        answer("restore", str(HERE / "n1.backup"), str(directory), "--id", "n1", "--raft-addr", address)
    elif sys.byteorder != "little" or struct.calcsize("P") != 8:
        pytest.skip("the LMDB files need a little-endian 64-bit machine")
    else:
        shutil.copytree(HERE / "n1", directory)
    assert answer("check", str(directory))["sound"]
    cluster = Cluster(node_id="n1", data_dir=str(directory), request_timeout=30.0, **ANYWHERE | {"raft_addr": address})
    calls: list[str] = []

    def noted(label: str, order: Order, *tags: str, copy_to: str | None = "nobody", **more: int) -> str:
        calls.append(label)
        return step(label, order, *tags, copy_to=copy_to, **more)

    with cluster:
        for part in PARTS:
            found = {label: cluster.task_result(f"{part} {label}").status() for label in STATES}
            assert found.pop("running") in ("running", "waiting", "delayed"), "its process has ended"
            assert found == {label: state for label, state in STATES.items() if label != "running"}
            with pytest.raises(TaskFailed, match=r"attempt 2: .*no such customer"):
                cluster.task_result(f"{part} failed").result(timeout=30)
            with pytest.raises(TaskCancelled):
                cluster.task_result(f"{part} cancelled").result(timeout=30)
        assert [queue.name for queue in cluster.status().tasks if queue.paused] == ["paused"]

        task = cluster.task(noted, name="step", keep="24h")
        assert enqueue(task, "logged succeeded").result(timeout=30) == expected("logged succeeded"), "its id is still taken"
        for name in ("paused", "unknown"):
            cluster.task(noted, name=name)
        answer("tasks", "resume", "paused", "--data", str(directory))
        answer("tasks", "retry", "--all", "--data", str(directory))
        wait_for_tasks(cluster, timeout=60, delayed=True)

    assert sorted(calls) == sorted(f"{part} {label}" for part in PARTS for label in STATES if label not in ("succeeded", "cancelled"))
    for part in PARTS:
        line = [f"{part} {label}" for label in ("running", "second of its key", "third of its key")]
        assert [label for label in calls if label in line] == line
    with cluster:  # from what this version has stored
        for label in calls:
            assert cluster.task_result(label).result(timeout=30) == expected(label)
