"""Tasks and jobs with `process=True`: their ends, and the life of their children."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie import Cluster, InvalidRequest, TaskCancelled, TaskFailed
from coterie.testing import LocalCluster
from tests.support.processes import child_functions as functions
from tests.support.processes.child_functions import noted, runs
from tests.support.waiting import PATIENT, eventually

WAIT = 60


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(1, processes=1, **PATIENT) as started:
        started.task(process=True)(functions.pid)
        yield started


def child_of(cluster: LocalCluster) -> int:
    """Return the id of the child that runs the next task."""
    return cluster.task(process=True)(functions.pid).enqueue().result(WAIT)


@pytest.mark.smoke
def test_one_child_runs_plain_and_async_functions(cluster: LocalCluster) -> None:
    child = child_of(cluster)
    assert child != os.getpid()
    assert cluster.task(process=True)(functions.apid).enqueue().result(WAIT) == child
    large = os.urandom(600_000)
    assert cluster.task(process=True)(functions.echo).enqueue(large).result(WAIT) == large
    task = cluster.task(process=True)(functions.describe_run).enqueue()
    assert task.result(WAIT) == [task.id, "1", "False", "False"]
    assert child_of(cluster) == child


def test_errors_and_log_records_reach_the_worker(cluster: LocalCluster, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(TaskFailed, match="in attempt 1: RejectRecord: no such order"):
        cluster.task(process=True)(functions.reject).enqueue().result(WAIT)
    (record,) = [each for each in caplog.records if each.name == "shop.orders"]
    assert (record.getMessage(), vars(record)["order"], record.process) == ("order 7 is odd", 7, child_of(cluster))
    assert 'raise RejectRecord("no such order")' in caplog.text


@pytest.mark.parametrize(
    ("how", "error"), [("segfault", "was killed by SIGSEGV"), ("exit", "ended with exit code 3"), ("sys.exit", "SystemExit")]
)
def test_a_crash_fails_only_its_own_attempt(cluster: LocalCluster, how: str, error: str) -> None:
    crash = cluster.task(process=True, retries=0)(functions.crash).enqueue(how)
    following = cluster.task(process=True, retries=0)(functions.describe_run).enqueue()
    with pytest.raises(TaskFailed, match=error):
        crash.result(WAIT)
    assert following.result(WAIT)[1] == "1"


def test_a_task_ends_although_alarms_interrupt_its_logging(cluster: LocalCluster, caplog: pytest.LogCaptureFixture) -> None:
    assert cluster.task(process=True, retries=0)(functions.log_until_alarms).enqueue(60).result(WAIT) == 60
    assert "is lost" not in caplog.text


def test_a_timeout_kills_the_child_and_its_subprocesses(cluster: LocalCluster, tmp_path: Path) -> None:
    child_of(cluster)
    stuck = cluster.task(process=True, retries=0, timeout=2, grace=0.1)(functions.spin).enqueue(str(notes := tmp_path / "notes"))
    with pytest.raises(TaskFailed, match="longer than timeout=2 s"):
        stuck.result(WAIT)
    assert [runs(each) for each in noted(notes)] == [False] * 3
    assert str(child_of(cluster)) not in noted(notes)


def test_a_forced_cancel_kills_what_a_plain_one_leaves(cluster: LocalCluster, tmp_path: Path) -> None:
    stuck = cluster.task(name="spins", process=True, grace=0)(functions.spin).enqueue(str(notes := tmp_path / "notes"))
    eventually(lambda: noted(notes))
    assert not stuck.cancel()
    assert stuck.status() == "running"
    assert [runs(each) for each in noted(notes)] == [True] * 3
    stuck.cancel(force=True)
    with pytest.raises(TaskCancelled):
        stuck.result(WAIT)
    assert [runs(each) for each in noted(notes)] == [False] * 3


def test_a_child_with_a_deadline_gets_no_further_task(cluster: LocalCluster, tmp_path: Path) -> None:
    task = cluster.task(process=True, grace="1h")(functions.obey).enqueue(str(notes := tmp_path / "notes"))
    (child,) = eventually(lambda: noted(notes))
    task.cancel(force=True)
    assert str(child_of(cluster)) != child
    assert noted(notes) == [child, "stopping"]


def test_a_function_learns_of_its_timeout_before_the_kill(cluster: LocalCluster, tmp_path: Path) -> None:
    child_of(cluster)
    task = cluster.task(name="obeys", process=True, retries=0, timeout=1, grace="1h")(functions.obey).enqueue(str(tmp_path / "notes"))
    with pytest.raises(TaskFailed, match="longer than timeout=1 s"):
        task.result(WAIT)
    assert noted(tmp_path / "notes")[1:] == ["lost"]


def test_a_cancel_cancels_a_coroutine_and_keeps_its_child(cluster: LocalCluster, tmp_path: Path) -> None:
    task = cluster.task(process=True)(functions.await_cancellation).enqueue(str(notes := tmp_path / "notes"))
    (child,) = eventually(lambda: noted(notes))
    task.cancel()
    assert str(child_of(cluster)) == child
    assert noted(notes) == [child, "cancelled"]


def test_the_last_report_of_progress_arrives(cluster: LocalCluster) -> None:
    task = cluster.task(process=True)(functions.report).enqueue(10_000)
    eventually(lambda: task.progress() == (10_000, 10_000, "pages"))
    task.cancel()


def test_the_death_of_an_idle_child_costs_no_attempt(cluster: LocalCluster) -> None:
    child = child_of(cluster)
    os.kill(child, signal.SIGSTOP)  # so that it gets the task, but can't begin it
    task = cluster.task(name="once", process=True, retries=0)(functions.pid).enqueue()
    eventually(lambda: task.status() == "running")
    os.kill(child, signal.SIGKILL)
    assert task.result(WAIT) != child


def test_a_signalled_child_finishes_its_task_first(cluster: LocalCluster, tmp_path: Path) -> None:
    task = cluster.task(process=True, grace="1h")(functions.obey).enqueue(str(notes := tmp_path / "notes"))
    (child,) = eventually(lambda: noted(notes))
    os.kill(int(child), signal.SIGTERM)
    task.cancel()
    assert str(child_of(cluster)) != child
    assert noted(notes) == [child, "stopping"]


def test_children_are_replaced_between_tasks_and_end_with_the_cluster() -> None:
    with LocalCluster(1, processes=1, max_tasks=3, max_memory="150MB", **PATIENT) as cluster:
        leak = cluster.task(process=True, retries=0)(functions.leak)
        a, b, c, d, e, f = (task.result(WAIT) for task in [leak.using(key="k").enqueue(size) for size in (0, 0, 0, 0, 150, 0)])
    assert a == b == c != d == e != f
    assert not any(map(runs, (a, d, f)))


def test_a_job_has_a_child_of_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NOTES", str(notes := tmp_path / "notes"))
    with LocalCluster(1, processes=1, **PATIENT) as cluster:
        cluster.job(process=True)(functions.nightly)
        child, _ = eventually(lambda: noted(notes))
        assert int(child) not in (os.getpid(), child_of(cluster))
        cluster.stop("n1")
    assert noted(notes) == [child, "UTC", "stopping"]
    assert not runs(child)


def test_a_function_that_no_child_can_import_is_refused(cluster: LocalCluster) -> None:
    def local() -> None: ...

    unstarted = Cluster(node_id="n9")
    unstarted.task(process=True)(local)
    with pytest.raises(InvalidRequest, match=r"can't import the task .*local.*: it is defined inside another function"):
        unstarted.start()
    with pytest.raises(InvalidRequest, match="it is a lambda"):
        cluster.task(name="lambda", process=True)(lambda: None)
    with pytest.raises(InvalidRequest, match="can't import the job"):
        cluster.job(process=True)(local)
    assert child_of(cluster)
