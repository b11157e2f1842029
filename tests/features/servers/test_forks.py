"""A web server that forks its workers after it has loaded the application.

Each worker starts its own node.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

WORKERS = """
import os, sys
from coterie import Cluster, Config, HandlerActor

ANY = "127.0.0.1:0"

class Handler(HandlerActor):
    def handle_write(self, op, request):
        return request

def node(name):
    return Cluster(Config(node_id=name, in_memory=True, bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY), Handler.start())

parent = node("parent") if sys.argv[1] == "runs" else None
if parent is not None:
    parent.publish("t", b"before")
workers = []
for name in ("w1", "w2"):
    worker = os.fork()
    if worker == 0:
        code = 1
        try:
            if parent is not None:
                try:
                    parent.publish("t", b"from a worker")
                except RuntimeError as error:
                    assert "before this process forked" in str(error), error
            with node(name) as cluster:
                assert cluster.publish("t", b"1").seq == 1
                assert cluster.write("w", b"2") == b"2"
                assert cluster.status().leader_id == name
            code = 0
        finally:
            os._exit(code)
    workers.append(worker)
assert [os.waitstatus_to_exitcode(os.waitpid(worker, 0)[1]) for worker in workers] == [0, 0]
if parent is not None:
    assert parent.publish("t", b"after").seq == 2
    parent.stop()
print("passed")
"""


def workers_of(parent: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", WORKERS, parent], capture_output=True, text=True, timeout=60, check=False)


def test_forked_workers_can_start_their_own_nodes() -> None:
    done = workers_of("loaded it")
    assert done.stdout == "passed\n", done.stderr


def test_a_node_started_before_the_fork_belongs_to_the_parent_process_only() -> None:
    done = workers_of("runs")
    assert done.stdout == "passed\n", done.stderr


ASYNC_WORKER = """
import asyncio, os, sys
from coterie import AsyncCluster

ANY = "127.0.0.1:0"
cluster = AsyncCluster(node_id="n1", bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=sys.argv[1])
asyncio.run(cluster.start())

async def work():
    ran, loop = asyncio.Event(), asyncio.get_running_loop()

    @cluster.job(every="1s")
    async def tick():
        assert asyncio.get_running_loop() is loop
        ran.set()

    async with cluster:
        await asyncio.wait_for(ran.wait(), 30)
        try:
            await cluster.start()
        except RuntimeError:
            print("passed", flush=True)

if (worker := os.fork()) == 0:
    asyncio.run(work())
else:
    os.waitpid(worker, 0)
    asyncio.run(cluster.stop())
"""


def test_a_forked_worker_starts_an_async_cluster_to_run_its_jobs(tmp_path: Path) -> None:
    command = [sys.executable, "-c", ASYNC_WORKER, str(tmp_path / "n1")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.stdout == "passed\n", done.stderr


FIRST_USE = """
import os, signal, sys, threading
from coterie import Cluster

cluster, importing = Cluster(node_id="n1"), threading.Event()
sys.addaudithook(lambda event, arguments: event == "import" and arguments[0].startswith("coterie.") and importing.set())
threading.Thread(target=eval, args=(sys.argv[1], globals())).start()
importing.wait()
if (worker := os.fork()) == 0:
    signal.alarm(20)
    eval(sys.argv[1])
    os._exit(0)
assert os.waitpid(worker, 0)[1] == 0, "the worker hangs"
"""


@pytest.mark.parametrize("use", ["cluster.map('flags')", "cluster.lock('billing')", "cluster.on('orders')", "cluster.job()"])
def test_a_worker_can_use_a_feature_that_a_thread_of_its_parent_was_just_importing(use: str) -> None:
    done = subprocess.run([sys.executable, "-c", FIRST_USE, use], capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr


EARLY_IN_CHILD = """
import os, sys
from coterie import Cluster

ANY = "127.0.0.1:0"
with Cluster(node_id="n1", bootstrap=True, data_dir=sys.argv[1], raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, grpc_addr=ANY) as cluster:
    os.register_at_fork(after_in_child=lambda: os._exit(0 if held.lost.is_set() else 1))  # runs just after the child's handlers start
    with cluster.lock("billing") as held:
        if (worker := os.fork()) != 0:
            assert os.waitpid(worker, 0)[1] == 0, "the child believes that it holds the lock"
"""


def test_a_child_has_lost_the_locks_of_its_parent_before_its_handlers_start(tmp_path: Path) -> None:
    command = [sys.executable, "-c", EARLY_IN_CHILD, str(tmp_path / "n1")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
