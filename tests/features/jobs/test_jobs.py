"""Jobs: how runs begin and end, and what the status shows."""

from __future__ import annotations

import asyncio
import itertools
import json
import subprocess
import sys
import threading
import time
import types
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from coterie import Cluster, InvalidRequest, JobStatus, Run, RunLost
from coterie.service import runner as runner_module
from coterie.state.jobs.commands import ChangeJob
from coterie.state.messages import request
from coterie.taskqueue.jobs import runs as jobs_module
from coterie.testing import LocalCluster, in_memory
from tests.support.processes.commands import clusterctl
from tests.support.waiting import eventually


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster(node_id="n1")
    with in_memory(cluster), cluster:
        yield cluster


def job_of(cluster: Any, name: str) -> JobStatus:
    return next((job for job in cluster.status().jobs if job.name == name), JobStatus(name))


@pytest.mark.smoke
def test_a_run_says_when_it_was_due(cluster: Cluster) -> None:
    runs: list[Run] = []
    cluster.job(every="1s")(runs.append)
    run = eventually(lambda: runs)[0]
    assert run.due.tzinfo is UTC and run.due.microsecond == 0 and abs(datetime.now(UTC) - run.due).total_seconds() < 20
    assert run.id == f"append@{run.due:%Y-%m-%dT%H:%M:%S}Z" and run.attempt == 1 and run.token > 0
    run.check()
    eventually(lambda: len(runs) >= 3)
    assert sorted({run.due for run in runs}) == [run.due for run in runs]


def test_a_run_that_raises_is_recorded_and_not_repeated(cluster: Cluster) -> None:
    runs: list[Run] = []

    @cluster.job(every="1s")
    def report(run: Run) -> None:
        runs.append(run)
        raise KeyError("customer")

    eventually(lambda: len(runs) >= 2)
    failed = eventually(lambda: [run for run in job_of(cluster, "report").runs if run.outcome == "failed"])
    assert failed[-1].text == "KeyError: 'customer'" and job_of(cluster, "report").last_success is None
    assert len({run.id for run in runs}) == len(runs)


def test_a_run_that_would_overlap_is_skipped_and_recorded(cluster: Cluster) -> None:
    runs: list[Run] = []

    @cluster.job(every="1s")
    def report(run: Run) -> None:
        runs.append(run)
        run.stopping.wait()

    eventually(lambda: "skipped" in {run.outcome for run in job_of(cluster, "report").runs})
    assert len(runs) == 1 and "running" in {run.outcome for run in job_of(cluster, "report").runs}


def test_a_job_without_schedule_always_runs_in_one_process_and_restarts_after_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    delays = itertools.cycle([0.0, 0.1, 0.2, 0.3])  # one process asks just after the run of the other one has ended
    monkeypatch.setattr(runner_module, "random", types.SimpleNamespace(Random=lambda: types.SimpleNamespace(random=lambda: next(delays))))
    running, most, began = set[str](), 0, []
    with LocalCluster(nodes=2) as cluster:

        @cluster.job()
        def collect(run: Run) -> None:
            nonlocal most
            running.add(run.id)
            most = max(most, len(running))
            began.append(time.monotonic())
            if len(began) > 2:
                run.stopping.wait()
            running.remove(run.id)
            if len(began) == 1:
                raise ValueError("no connection")

        eventually(lambda: len(began) == 3)
        pauses = [later - earlier for earlier, later in itertools.pairwise(began)]
        assert pauses[0] > 0.9 and pauses[1] > 1.9  # the second pause is longer
        assert job_of(cluster["n1"], "collect").last_outcome == "running"
    assert most == 1


def test_a_planned_stop_gives_the_run_to_another_process() -> None:
    runs: list[tuple[Run, str]] = []
    with LocalCluster(nodes=3) as cluster:

        @cluster.job(every="1000h", grace="100ms")  # a next run could begin during a handover, ahead of the repeat
        def report(run: Run) -> None:
            runs.append((run, threading.current_thread().name.split("/")[0]))
            (run.stopping if run.attempt < 4 else threading.Event()).wait(30)
            if run.attempt < 4:
                raise ConnectionError("closed")  # an application that stops closes its connections

        eventually(lambda: (job := job_of(cluster["n1"], "report")) and job.processes == 3)
        cluster["n1"].ref.ask(request(ChangeJob("report", "run", int(time.time() * 1000))))
        for attempt in (1, 2, 3):  # a planned stop doesn't use up the repeat
            run, node = eventually(lambda attempt=attempt: len(runs) == attempt and runs[-1])  # type: ignore[misc]
            assert (run.id, run.attempt) == (runs[0][0].id, attempt)
            if attempt < 3:
                cluster.stop(node)
                cluster.restart(node)


def test_an_async_function_that_always_runs_never_overlaps_with_its_successor() -> None:
    running, most = set[str](), list[int]()
    with LocalCluster(nodes=3) as cluster:

        @cluster.job()
        async def collect(run: Run) -> None:
            running.add(run.id)
            most.append(len(running))
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0.3)  # it closes its connections
                running.remove(run.id)

        eventually(lambda: running)
        cluster.stop(eventually(lambda: [run.node for run in job_of(cluster["n1"], "collect").runs])[0])
        eventually(lambda: len(most) == 2)
    assert most == [1, 1]


def test_a_cluster_stops_although_the_event_loop_of_a_run_is_closed(cluster: Cluster) -> None:
    cluster.stop()
    loop, began = asyncio.new_event_loop(), threading.Event()

    @cluster.job(grace="100ms")
    async def collect() -> None:
        began.set()
        await asyncio.Event().wait()

    async def main() -> None:
        cluster.start()
        await asyncio.to_thread(began.wait)

    loop.run_until_complete(main())
    loop.close()
    cluster.stop()


def test_a_job_continues_when_a_wrong_clock_is_set_back(monkeypatch: pytest.MonkeyPatch) -> None:
    ahead = 3600.0
    monkeypatch.setattr(runner_module, "time", types.SimpleNamespace(time=lambda: time.time() + ahead))
    monkeypatch.setattr(jobs_module, "CLOCK_CHECK", 0.1)
    with LocalCluster(nodes=1) as cluster:
        runs: list[Run] = []
        cluster.job(every="1s")(runs.append)
        early = eventually(lambda: runs)[0]
        ahead = 0.0
        eventually(lambda: len([run for run in runs if run.due < early.due]) == 2)
        assert len({run.id for run in runs}) == len(runs)


def test_a_run_is_lost_with_the_cluster() -> None:
    lost: list[Exception] = []
    with LocalCluster(nodes=3) as cluster:

        @cluster.job(ttl="2s")
        def collect(run: Run) -> None:
            run.lost.wait()
            try:
                run.check()
            except RunLost as error:
                lost.append(error)

        eventually(lambda: job_of(cluster["n1"], "collect").last_outcome == "running")
        (node,) = {run.node for run in job_of(cluster["n1"], "collect").runs}
        for other in set(cluster.names) - {node}:
            cluster.kill(other)
        eventually(lambda: lost)


def test_processes_that_disagree_about_a_schedule_cause_a_warning_that_names_both() -> None:
    with LocalCluster(nodes=3) as cluster:
        cluster["n1"].job(every="1h", name="report")(print)
        eventually(lambda: job_of(cluster["n1"], "report").processes == 1)
        cluster["n2"].job(every="2h", name="report")(print)
        eventually(lambda: job_of(cluster["n1"], "report").schedule == "every 2h")
        for node in cluster.nodes.values():
            (warning,) = eventually(lambda node=node: [text for text in node.status().warnings if "report" in text])  # type: ignore[misc]
            assert "'every 1h'" in warning and "'every 2h'" in warning and "n1" in warning
        cluster.stop("n1")
        eventually(lambda: not [text for text in cluster["n2"].status(local=True).warnings if "report" in text])


def test_clusterctl_shows_jobs_also_when_no_process_registers_them(monkeypatch: pytest.MonkeyPatch) -> None:
    def show(node: Any, *more: str, what: str = "jobs") -> str:
        address = node.ref.addresses()["http"]
        done = clusterctl(what, "--addr", address, *more)
        assert done.returncode == 0 or what != "jobs", done.stderr
        return done.stdout

    monkeypatch.setenv("COLUMNS", "200")

    with LocalCluster(nodes=3) as cluster:
        assert json.loads(show(cluster["n1"])) == {"Jobs": []}
        done = threading.Event()
        cluster["n2"].job(every="1s", name="report")(lambda run: done.set())
        done.wait(30)
        eventually(lambda: job_of(cluster["n1"], "report").last_success)
        (job,) = json.loads(show(cluster["n1"]))["Jobs"]
        assert (job["Name"], job["Schedule"], job["Processes"]) == ("report", "every 1s", 1)
        assert job["Next"] > job["LastSuccess"] > 0 and job["Runs"][0]["Node"] == "n2"
        assert "succeeded on n2" in show(cluster["n1"], "--output", "table")
        assert "report" in show(cluster["n1"], "--output", "table", what="status")
        cluster.stop("n2")
        eventually(lambda: job_of(cluster["n1"], "report").processes == 0)
        assert "no process runs it" in show(cluster["n1"], "--output", "table")
        assert job_of(cluster["n1"], "report").next is None


def test_a_cluster_that_starts_again_after_a_failure_runs_its_jobs_once(cluster: Cluster) -> None:
    runs: list[Run] = []
    cluster.job(every="1s")(runs.append)
    eventually(lambda: runs)
    cluster.ref.stop()  # as after a full disk
    cluster.start()
    before = len(runs)
    eventually(lambda: len(runs) > before)
    assert [thread.name for thread in threading.enumerate()].count("n1/runner") == 1


POOL = """
import multiprocessing, sys, threading
from coterie import Cluster

ANY = "127.0.0.1:0"
cluster = Cluster(node_id="n1", bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=sys.argv[1])
ticks = threading.Semaphore(0)
cluster.job(every="1s", name="tick")(lambda run: ticks.release())
with cluster:
    ticks.acquire()
    with multiprocessing.get_context("fork").Pool(2) as pool:
        pool.map(abs, [1, 2])
        for _ in range(2):
            ticks.acquire()
        print(cluster.status().jobs[0].processes)
"""


def test_a_process_pool_runs_no_jobs(tmp_path: Path) -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", POOL, str(tmp_path / "n1")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout == "1\n", done.stdout + done.stderr


def test_a_function_that_could_not_run_is_refused() -> None:
    cluster = Cluster(node_id="n1")
    with pytest.raises(InvalidRequest, match="the function gets only a Run"):
        cluster.job(every="1h")(lambda run, database: None)
    with pytest.raises(InvalidRequest, match="must not be a generator"):

        @cluster.job(every="1h")
        def produce() -> Iterator[None]:
            yield


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"every": "1h", "cron": "0 3 * * *"}, "use one of them"),
        ({"every": "1h", "tz": "Europe/Berlin"}, "without cron"),
        ({"cron": "0 3 * *"}, "has 4 fields"),
        ({"cron": "0 3 * * *", "tz": "Berlin"}, "not a time zone"),
        ({"every": "soon"}, "every='soon'"),
        ({"every": "1h", "grace": "soon"}, "grace='soon'"),
        ({"every": "1h", "ttl": 0}, "ttl must be more than 0"),
    ],
)
def test_a_wrong_job_is_refused_when_it_is_defined(arguments: dict[str, Any], text: str) -> None:
    decorate: Callable[[Any], Any] = Cluster(node_id="n1").job
    with pytest.raises(InvalidRequest, match=text):
        decorate(**arguments)(print)
