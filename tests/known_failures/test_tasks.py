"""Bugs of other task queues, with real worker processes."""

from __future__ import annotations

import os
import signal

import pytest

from coterie.proto.command import STATE_TOPIC
from coterie.testing import LocalCluster, wait_for_tasks
from tests.support.lines import complete_lines
from tests.support.processes.fixtures import directory, forked_nodes, services
from tests.support.processes.services import kill_node
from tests.support.waiting import eventually

__all__ = ["directory", "forked_nodes", "services"]
pytestmark = pytest.mark.usefixtures("forked_nodes")

TASKS = """
def note(what):
    with open(sys.argv[1] + ".started", "a") as file:
        file.write(f"{what} {current_run().attempt} {os.getpid()}\\n")

@cluster.task(concurrency=1, ttl=3600, retries=1, grace=0.1)
def work(name: str, hangs: int = 0) -> int:
    note(name)
    if current_run().attempt <= hangs:
        current_run().stopping.wait(600)
        raise RuntimeError("interrupted")
    return os.getpid()

@cluster.task(retries=1, ttl=3600)
def exhaust() -> None:
    note("exhaust")
    os.kill(os.getpid(), signal.SIGKILL)

@cluster.task(retries=2, backoff=0)
def flaky() -> str:
    assert flaky.using(id=current_run().id).enqueue().status() == "running"
    assert current_run().attempt == 2
    return current_run().id

@cluster.task(timeout=0.5, concurrency=1)
def timed() -> int:
    note("timed")
    if os.path.getsize(sys.argv[1] + ".started") < 20:  # the first start
        signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)
        current_run().stopping.wait(600)
    return os.getpid()

cluster.start()
"""


def start(services, **settings):
    process = services(**settings)
    assert process(f"exec({TASKS!r}, globals())") is None
    return process


def started(directory):
    file = directory.with_name(directory.name + ".started")
    return [(name, int(attempt), int(pid)) for name, attempt, pid in map(str.split, complete_lines(file))]


def test_a_delayed_task_runs_once_although_workers_and_node_restart(directory, services):
    client, first = start(services, worker=False), start(services)
    client("work.using(id='d', delay='24h').enqueue('d').id")
    first.kill()
    kill_node(directory)
    workers = [start(services) for _ in range(2)]
    assert client("cluster.task_result('d').status()") == "delayed"
    assert client("__import__('coterie.testing').testing.run_delayed_tasks(cluster)") == 1
    assert client("cluster.task_result('d').result(60)") in [worker.process.pid for worker in workers]
    assert [row[:2] for row in started(directory)] == [("d", 1)]


def test_a_task_runs_again_at_once_when_its_worker_is_killed(directory, services):
    first = start(services)
    first("work.using(id='a').enqueue('a', hangs=1).id")
    eventually(lambda: started(directory))
    second = start(services)
    first.kill()
    assert second("cluster.task_result('a').result(60)") == second.process.pid, "long before its ttl"


def test_a_task_that_kills_its_workers_fails_and_is_kept(directory, services):
    client = start(services, worker=False)
    client("exhaust.using(id='poison').enqueue().id")
    for _ in range(10):
        worker = services()
        worker.post(f"exec({TASKS!r}, globals())")
        worker.process.wait(60)
    error = client("cluster.task_result('poison').result(60)")
    assert "TaskFailed" in error and "10 times in a row" in error and "process=True" in error
    assert [attempt for _, attempt, _ in started(directory)] == list(range(1, 11))


def test_no_task_waits_behind_a_slow_one_while_a_worker_is_idle(directory, services):
    slow = start(services)
    slow("[work.using(id=str(number)).enqueue(str(number), hangs=1 - min(number, 1)).id for number in range(10)]")
    eventually(lambda: started(directory))
    idle = start(services)
    assert idle("{cluster.task_result(str(number)).result(60) for number in range(1, 10)}") == {idle.process.pid}


def test_a_retry_does_not_collide_with_its_own_id(services):
    assert start(services)("flaky.using(id='only').enqueue().result(60)") == "only"


def test_a_planned_stop_is_no_attempt(directory, services):
    client = start(services, worker=False)
    client("work.using(id='a').enqueue('a', hangs=2).id")
    for count in (1, 2):
        worker = start(services)
        eventually(lambda count=count: len(started(directory)) == count)
        worker("cluster.stop()")
    last = start(services)
    assert client("cluster.task_result('a').result(60)") == last.process.pid, "it has only one retry"


def test_a_timeout_of_a_paused_worker_is_retried_only_when_that_answers(directory, services):
    paused = start(services)
    paused.post("timed.using(id='t').enqueue().id")
    eventually(lambda: started(directory))
    other = start(services)
    eventually(lambda: other("{each.name: each.workers for each in cluster.status().tasks}")["work"] == 1)
    assert (other("cluster.task_result('t').status()"), len(started(directory))) == ("running", 1)
    os.kill(paused.process.pid, signal.SIGCONT)
    assert other("cluster.task_result('t').result(60)") == other.process.pid
    other("cluster.stop()")
    assert (paused.answer(), paused("timed.get_result('t').result(60)")) == ("t", other.process.pid)


def test_waiting_tasks_do_not_keep_the_log_from_being_compacted(tmp_path):
    with LocalCluster(1, directory=tmp_path, trailing_entries=5, command_snapshot_every=10, retain_records=5, worker=False) as cluster:
        task = cluster.task(name="double")(double)
        results = [task.enqueue(number) for number in range(200)]
        node = cluster["n1"].ref.actor._components
        eventually(lambda: node.replication._buffer.state(STATE_TOPIC).first_seq > 100)
        eventually(lambda: node.raft.actor.core.log.first_index > 1)
    with LocalCluster(1, directory=tmp_path) as cluster:
        task = cluster.task(name="double")(double)
        wait_for_tasks(cluster)
        assert [task.get_result(each.id).result(60) for each in results] == list(range(0, 400, 2))


def double(number: int) -> int:
    return 2 * number
