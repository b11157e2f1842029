"""What operators see of jobs, and how they act on them."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie import Cluster, JobStatus, Run, RunLost, cli
from coterie.state.commands import RegisterJob, UnregisterJob
from coterie.state.messages import request
from tests.support.ports import free_address
from tests.support.waiting import eventually

YEARLY = "0 0 1 1 *"


def new_cluster(**more: Any) -> Cluster:
    addresses = {name: free_address() for name in ("raft_addr", "mem_bind", "mgmt_addr", "grpc_addr")}
    return Cluster(**{"node_id": "n1", "in_memory": True, "bootstrap": True, **addresses, **more})


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with new_cluster() as cluster:
        yield cluster


@pytest.fixture
def run_cli(capsys: pytest.CaptureFixture[str]) -> Callable[..., tuple[Any, str]]:
    def run(*arguments: object) -> tuple[Any, str]:
        with pytest.raises(SystemExit) as end:
            cli.main([*map(str, arguments)])
        return end.value.code, "".join(capsys.readouterr())

    return run


@pytest.fixture
def jobs(cluster: Cluster, run_cli: Callable[..., tuple[Any, str]]) -> Callable[..., tuple[Any, str]]:
    return lambda *arguments: run_cli("jobs", *arguments, "--addr", cluster.config.mgmt_addr, "--output", "table")


def job_of(cluster: Cluster, name: str) -> JobStatus:
    return next((job for job in cluster.status().jobs if job.name == name), JobStatus(name))


def define(cluster: Cluster, name: str, function: Callable[..., object]) -> None:
    cluster.job(cron=YEARLY, name=name, grace=0.1)(function)
    eventually(lambda: job_of(cluster, name).processes)


def warnings_of(cluster: Cluster, name: str) -> list[str]:
    return [text for text in cluster.status().warnings if repr(name) in text]


def test_a_failure_is_a_warning_until_a_run_succeeds(cluster: Cluster, jobs: Any, caplog: pytest.LogCaptureFixture) -> None:
    errors = [KeyError("a customer's data")]

    def report() -> None:
        if errors:
            raise errors.pop()

    define(cluster, "report", report)
    assert jobs("run", "report") == (0, "report: a run is requested\n")
    (warning,) = eventually(lambda: warnings_of(cluster, "report"))
    assert warning.startswith("the last run of the job 'report' failed") and "customer" not in warning
    assert job_of(cluster, "report").runs[0].pid == os.getpid()
    shown = " ".join(jobs()[1].split())
    assert f"{time.strftime('%Z')} failed on n1, process {os.getpid()}" in shown
    eventually(lambda: "run-job job='report' change='run', asked by 127.0.0.1:" in caplog.text)
    jobs("run", "report")
    eventually(lambda: job_of(cluster, "report").outcomes == {"failed": 1, "succeeded": 1})
    assert not warnings_of(cluster, "report")


def test_a_paused_job_runs_only_on_request(cluster: Cluster, jobs: Any) -> None:
    runs: list[Run] = []
    define(cluster, "sync", runs.append)
    assert [jobs("pause", "sync"), jobs("pause", "sync")] == [(0, "sync: paused\n"), (0, "sync: already paused\n")]
    assert (job_of(cluster, "sync").paused, job_of(cluster, "sync").next) == (True, None)
    jobs("run", "sync")
    assert eventually(lambda: runs)[0].attempt == 1
    assert jobs("resume", "sync") == (0, "sync: resumed\n") and job_of(cluster, "sync").next > time.time()


def test_cancel_ends_an_async_function(cluster: Cluster, jobs: Any) -> None:
    began = threading.Event()

    async def wait() -> None:
        began.set()
        await asyncio.Event().wait()

    define(cluster, "waits", wait)
    assert jobs("cancel", "waits")[0] == 1
    jobs("run", "waits")
    assert began.wait(30) and jobs("cancel", "waits")[0] == 0
    eventually(lambda: job_of(cluster, "waits").outcomes == {"cancelled": 1})
    assert len(job_of(cluster, "waits").runs) == 1 and not warnings_of(cluster, "waits")


def test_only_force_takes_a_run_from_a_function_that_hangs(cluster: Cluster, jobs: Any) -> None:
    runs, release = list[Run](), threading.Event()
    define(cluster, "hangs", lambda run: (runs.append(run), release.wait(60)))
    try:
        jobs("run", "hangs")
        (run,) = eventually(lambda: runs)
        jobs("cancel", "hangs")
        assert run.stopping.wait(30) and job_of(cluster, "hangs").last_outcome == "running"
        run.check()
        jobs("cancel", "hangs", "--force")
        assert run.lost.wait(30) and job_of(cluster, "hangs").last_outcome == "cancelled"
        with pytest.raises(RunLost, match="an operator has cancelled it"):
            run.check()
        jobs("run", "hangs")
        eventually(lambda: len(runs) == 2)
        assert runs[1].token > run.token and runs[1].id != run.id
    finally:
        release.set()


def test_only_a_job_without_processes_can_be_removed(cluster: Cluster, jobs: Any) -> None:
    cluster.ref.ask(request(RegisterJob("old", "n1", cluster.ref.process, "every 1h", 600.0)))
    code, text = jobs("remove", "old")
    assert code != 0 and "still runs the job 'old'" in text
    cluster.ref.ask(request(UnregisterJob("old", "n1", cluster.ref.process)))
    assert warnings_of(cluster, "old")[0].startswith("no process runs the job 'old'")
    assert "no process runs the job 'old'" in jobs("run", "old")[1]
    assert jobs("remove", "old") == (0, "old: removed\n")
    assert "old" not in [job.name for job in cluster.status().jobs] and not warnings_of(cluster, "old")
    code, text = jobs("pause", "old")
    assert code != 0 and "there is no job 'old'" in text


def test_an_address_before_the_action_is_not_ignored(jobs: Any, cluster: Cluster) -> None:
    assert jobs("--addr", cluster.config.mgmt_addr, "pause", "report") == (
        2,
        "coterie: --addr must come after `jobs pause`; nothing was done\n",
    )


@pytest.mark.parametrize("skip", [False, True])
def test_restore_lists_what_happens_again(tmp_path: Path, run_cli: Any, skip: bool) -> None:
    data, backup, runs = tmp_path / "data", tmp_path / "backup", list[Run]()
    with new_cluster(data_dir=str(data), isolation="thread", command_snapshot_every=2) as old:
        old.ref.ask(request(RegisterJob("payout", "n1", old.ref.process, "every 1000h", 600.0, time=1)))  # it has missed a run
        old.task(name="mail")(lambda: None).using(delay="24h").enqueue()
        assert run_cli("backup", "--addr", old.config.mgmt_addr, backup)[0] == 0
    shutil.rmtree(data)
    restore = ("restore", backup, "--id", "n1", "--raft-addr", old.config.raft_addr, *(["--skip-missed-runs"] if skip else []))
    answer = json.loads(run_cli(*restore, data)[1])
    (listed,) = answer["runs"]
    assert (listed["job"], listed["reason"], listed["skipped"]) == ("payout", "missed", skip)
    assert answer["tasks"] == {"mail": {"running": 0, "waiting": 0, "delayed": 1}}
    text = run_cli(*restore, tmp_path / "other", "--output", "table")[1]
    assert "UTC (missed)" in text and "mail: 1 delayed" in text and ("these runs are skipped" in text) == skip

    new = new_cluster(data_dir=str(data), isolation="thread", bootstrap=False, raft_addr=old.config.raft_addr)
    new.job(every="1000h", name="payout")(runs.append)
    with new:
        if skip:  # a missed run would come before this one
            eventually(lambda: job_of(new, "payout").processes)
            assert run_cli("jobs", "run", "payout", "--addr", new.config.mgmt_addr)[0] == 0
        eventually(lambda: job_of(new, "payout").last_success)
        assert (runs[0].due.isoformat() == listed["due"]) != skip and len(runs) == 1
