"""`@cluster.actor` runs a class in the processes that run tasks, and in no others."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

from coterie import Cluster, ClusterActor
from coterie.testing import LocalCluster, in_memory
from tests.support.processes.programs import PATIENCE, SETTINGS, running
from tests.support.waiting import eventually

APPLICATION = f"""
import os, pathlib
from coterie import Cluster, ClusterActor, Config

cluster = Cluster(Config(data_dir="data", worker=False, {SETTINGS}))

@cluster.actor(name="where")
class Where(ClusterActor[None]):
    def on_start(self) -> None:
        pathlib.Path(f"ran-{{os.getpid()}}").touch()

    def pid(self) -> int:
        return os.getpid()

@cluster.task(process=True)
def from_child() -> tuple[int, int]:
    pid = cluster.actor_named("where", Where).ask(Where.pid)
    return pid, next(each.processes for each in cluster.status().actors)
"""
CALLER = """
from app import Where, cluster, from_child
with cluster:
    print("answers", cluster.actor_named("where", Where).ask(Where.pid), *from_child.enqueue().result(timeout=50))
"""


def test_only_the_worker_runs_it_and_neither_a_caller_nor_a_child(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(APPLICATION)
    with running(tmp_path, sys.executable, "-m", "coterie", "worker", "app:cluster") as worker:
        caller = subprocess.run(
            [sys.executable, "-c", CALLER], check=False, cwd=tmp_path, capture_output=True, text=True, timeout=2 * PATIENCE
        )
        assert caller.stdout == f"answers {worker.pid} {worker.pid} 1\n", caller.stderr
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(PATIENCE) == 0
    assert [path.name for path in tmp_path.glob("ran-*")] == [f"ran-{worker.pid}"]


class Sum(ClusterActor[int]):
    def add(self, amount: int) -> int:
        self.state += amount
        return self.state


def test_a_local_cluster_runs_it_on_every_node_also_after_a_restart() -> None:
    with LocalCluster(3) as nodes:
        nodes.actor(name="sum")(Sum)
        assert nodes.actor_named("sum", Sum).ask(Sum.add, 2) == 2
        nodes.stop("n2")
        node = nodes.restart("n2")
        eventually(lambda: [each.processes for each in node.status().actors or ()] == [3])
        assert node.actor_named("sum", Sum).ask(Sum.add, 3) == 5


def test_each_cluster_in_memory_begins_with_a_new_state() -> None:
    cluster = Cluster(node_id="n1")
    cluster.actor(name="sum")(Sum)
    for _ in range(2):
        with in_memory(cluster), cluster:
            assert cluster.actor_named("sum", Sum).ask(Sum.add, 2) == 2
