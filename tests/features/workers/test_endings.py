"""Each call of a task, job or topic function has one true ending, whatever the function does."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass

import pytest

from coterie import (
    AsyncCluster,
    Cluster,
    InvalidRequest,
    RejectRecord,
    Retry,
    RunLost,
    TaskCancelled,
    TaskFailed,
    UndecodablePayload,
    current_run,
)
from coterie.actors.runtime import run_in_thread
from coterie.sdk.calls import signals
from coterie.taskqueue.tasks import attempts
from coterie.testing import FREE_PORT
from tests.support.processes.nodes import node_of
from tests.support.processes.services import kill_node
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")


@pytest.fixture(scope="module")
def settings(tmp_path_factory, forked_nodes):
    directory = tmp_path_factory.mktemp("endings") / "data"
    ports = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT)
    settings = {"node_id": "n1", "bootstrap": True, "data_dir": str(directory), "request_timeout": 30, "repl_attempts": 1, **ports}
    with Cluster(**settings):
        yield settings
    if node_of(directory):
        kill_node(directory)


@pytest.fixture
def cluster(settings):
    with Cluster(**settings) as cluster:
        yield cluster


def outcomes(cluster, name):
    return [run.outcome for job in cluster.status().jobs if job.name == name for run in job.runs]


# -- a function that obeys has not done its work --------------------------------------------------------------------------------------


def by_check(run):
    with contextlib.suppress(RunLost):
        while True:
            run.check()
            threading.Event().wait(0.01)


def by_rejecting(run):
    by_check(run)
    raise RejectRecord("like every error that it doesn't know")


WAYS_TO_NOTICE = {
    "check": by_check,
    "rejecting": by_rejecting,
    "lost": lambda run: run.lost.wait(),
    "stopping": lambda run: run.stopping.wait(),
}


@pytest.mark.parametrize("way", WAYS_TO_NOTICE)
def test_a_task_that_returns_because_it_is_lost_runs_again(settings, way):
    began, slow, may_end = threading.Event(), threading.Event(), threading.Event()

    def migrate() -> str:
        if began.is_set():
            return "all"
        began.set()
        WAYS_TO_NOTICE[way](current_run())
        return "half"

    with Cluster(**settings) as old, Cluster(**settings) as new:
        old.task(name=f"slow-{way}", grace=60)(lambda: slow.set() or may_end.wait(60)).enqueue()
        task = old.task(name=f"migrate-{way}", retries=0, grace=0)(migrate).enqueue()
        eventually(lambda: began.is_set() and slow.is_set())
        new.task(name=f"migrate-{way}", retries=0)(migrate)
        stopped = run_in_thread("stop", old.stop)  # its slow task keeps the runner alive, so the return is reported
        try:
            assert new.task_result(task.id).result(30) == "all"
        finally:
            may_end.set()
            stopped.get(timeout=60)


def test_a_coroutine_that_swallows_its_cancellation_has_not_succeeded(cluster):
    began = threading.Event()

    @cluster.task
    async def stubborn() -> str:
        began.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return "half"

    task = stubborn.enqueue()
    assert began.wait(30)
    task.cancel()
    with pytest.raises(TaskCancelled):
        task.result(30)


def test_a_task_that_finishes_without_noticing_its_cancellation_has_succeeded(cluster):
    runs, may_end = [], threading.Event()

    @cluster.task
    def unaware() -> str:
        runs.append(current_run())
        may_end.wait()
        return "all"

    task = unaware.enqueue()
    eventually(lambda: runs)
    task.cancel()
    may_end.set()
    assert task.result(30) == "all"


@pytest.mark.parametrize(("incident", "seen", "status"), [("timeout", RunLost, "failed"), ("cancel", Retry, "cancelled")])
def test_hooks_see_the_ending_that_the_status_has(cluster, incident, seen, status):
    began, errors = threading.Event(), []

    @cluster.around_task
    def watch(run):
        try:
            yield
        except Exception as error:
            errors.append(type(error))
            raise
        errors.append(None)

    @cluster.task(name=f"hooked-{incident}", retries=0, timeout=0.2 if incident == "timeout" else None)
    def returns() -> None:
        began.set()
        current_run().stopping.wait(60)

    task = returns.enqueue()
    assert began.wait(30)
    if incident == "cancel":
        task.cancel()
    with pytest.raises(TaskFailed):
        task.result(30)
    assert (eventually(lambda: errors), task.status()) == ([seen], status)


# -- whatever it raises or returns ----------------------------------------------------------------------------------------------------


class Unprintable(Exception):
    def __str__(self):
        raise SystemExit


class Empty(Exception):
    def __len__(self):
        return 0


def chained():
    error = RuntimeError("the upload failed")
    error.__cause__ = ConnectionResetError("by peer")
    return error


ERRORS = {
    "SystemExit: 3": lambda: SystemExit(3),
    "KeyboardInterrupt": KeyboardInterrupt,
    "GeneratorExit": GeneratorExit,
    "CancelledError": asyncio.CancelledError,
    "Unprintable": Unprintable,
    "Empty": Empty,
    "the upload failed .caused by ConnectionResetError: by peer": chained,
    "KeyError: 'a'; ExceptionGroup: inner .*ValueError: b": lambda: ExceptionGroup(
        "outer", [KeyError("a"), ExceptionGroup("inner", [ValueError("b")])]
    ),
}


def test_each_exception_fails_its_task_with_its_cause(cluster):
    @cluster.task(retries=0)
    def plain(text: str) -> None:
        raise ERRORS[text]()

    @cluster.task(retries=0)
    async def coroutine(text: str) -> None:
        raise ERRORS[text]()

    for text, task in [(text, function.enqueue(text)) for text in ERRORS for function in (plain, coroutine)]:
        with pytest.raises(TaskFailed, match=text):
            task.result(30)


def test_retry_and_rejection_count_inside_a_task_group(cluster):
    async def step():
        raise Retry(after=0) if current_run().attempt == 1 else RejectRecord("no such order")

    @cluster.task(retries=5, backoff="1h")
    async def grouped() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(step())

    with pytest.raises(TaskFailed, match="attempt 2: RejectRecord: no such order"):
        grouped.enqueue().result(30)


def test_a_result_whose_methods_raise_frees_its_slot(cluster):
    @dataclass
    class Touchy:
        number: int
        __hash__ = None

        def __eq__(self, other):
            raise SystemExit

    create = cluster.task(name="create", concurrency=1)(lambda: Touchy(1))
    for task in [create.enqueue(), create.enqueue()]:
        with pytest.raises(UndecodablePayload, match="has succeeded, but its result was not stored"):
            task.result(30)


def test_sys_exit_in_a_coroutine_leaves_the_applications_loop_running(settings):
    async def parse():
        argparse.ArgumentParser().parse_args(["--unknown"])

    async def main():
        async with AsyncCluster(**settings) as cluster:

            @cluster.task(retries=0)
            async def exits(nested: bool) -> None:
                await (asyncio.gather(parse()) if nested else parse())

            @cluster.job(every="1s")
            async def exiting_job():
                await parse()

            @cluster.on("exits", each="node", name="exiting_function on exits", strict=False)
            async def exiting_function(data: bytes):
                await asyncio.create_task(parse()) if data == b"nested" else await parse()

            for nested in (False, True):
                await cluster.publish("exits", b"nested" if nested else b"")
                with pytest.raises(TaskFailed, match="SystemExit: 2"):
                    await (await exits.aenqueue(nested)).aresult(30)
            with Cluster(**settings) as other:
                await asyncio.to_thread(eventually, lambda: "failed" in outcomes(other, "exiting_job"))
                await asyncio.to_thread(eventually, lambda: len(other.dead_letters("exits").letters) == 2)

    asyncio.run(main())


def test_a_task_whose_event_loop_ends_uses_no_retry(settings):
    cluster, began = Cluster(**settings), threading.Event()

    @cluster.task(retries=0)
    async def outlasts() -> str:
        if not began.is_set():
            began.set()
            await asyncio.Event().wait()
        return "done"

    async def main():
        task = await outlasts.aenqueue()  # starts the cluster on this loop
        await asyncio.to_thread(began.wait, 30)
        return task

    try:
        assert asyncio.run(main()).result(30) == "done"
    finally:
        cluster.stop()


@pytest.mark.parametrize("reaction", ["cleans_up", "returns", "raises", "wrapped"])
def test_a_task_that_the_application_cancels_with_all_others_runs_again_at_no_cost(settings, reaction):
    began = threading.Event()

    async def upload() -> str:
        if began.is_set():
            return "all"
        began.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            await asyncio.create_task(asyncio.sleep(0))
            if reaction == "raises":
                raise ConnectionError("the upload was aborted") from None
            if reaction != "returns":
                raise
        return "half"

    async def main():
        async with AsyncCluster(**settings) as cluster:
            before = asyncio.all_tasks()
            function = (lambda: upload()) if reaction == "wrapped" else upload  # noqa: PLW0108 - a plain wrapper, as of a decorator
            task = await cluster.task(name=f"upload-{reaction}", retries=0)(function).aenqueue()
            await asyncio.to_thread(began.wait, 30)
            for other in asyncio.all_tasks() - before:  # as many handlers of SIGTERM do
                other.cancel()
            return await task.aresult(30)

    assert asyncio.run(main()) == "all"


def test_a_task_that_stops_the_event_loop_fails_no_other(cluster):
    began, may_end = threading.Event(), threading.Event()

    @cluster.task(retries=0)
    async def innocent() -> str:
        began.set()
        await asyncio.to_thread(may_end.wait, 30)
        return "all"

    @cluster.task(retries=0)
    async def stops() -> None:
        asyncio.get_running_loop().stop()

    task = innocent.enqueue()
    assert began.wait(30)
    stops.enqueue().result(30)
    may_end.set()
    assert task.result(30) == "all"


def test_a_coroutine_whose_timeout_passes_before_its_call_uses_no_retry(cluster):
    began, may_end, calls = threading.Event(), threading.Event(), []

    @cluster.task
    async def blocks() -> None:
        began.set()
        may_end.wait(60)

    @cluster.task(retries=0, timeout=1)
    async def behind() -> int:
        calls.append(current_run().attempt)
        return len(calls)

    blocks.enqueue()
    assert began.wait(30)
    task = behind.enqueue()
    try:
        first = eventually(lambda: task._record().run).token
        eventually(lambda: (run := task._record().run) is None or run.token != first)
    finally:
        may_end.set()
    assert (task.result(30), calls) == (1, [1])


def test_a_task_for_which_the_system_refuses_a_thread_uses_no_retry(cluster, monkeypatch):
    start, refused = threading.Thread.start, []

    def refuse_once(thread):
        if thread.name.endswith("/task") and not refused:
            refused.append(thread)
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", refuse_once)
    assert cluster.task(name="no-thread", retries=0)(lambda: "all").enqueue().result(30) == "all"
    assert refused


# -- whatever the plain function could --------------------------------------------------------------------------------------------------


def test_a_task_can_run_loops_and_processes(cluster):
    async def echo(text):
        process = await asyncio.create_subprocess_exec("echo", text, stdout=subprocess.PIPE)
        return (await process.communicate())[0].decode().strip()

    @cluster.task(retries=0)
    def busy() -> list[str]:
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            return [
                asyncio.run(echo("a")),
                subprocess.check_output([sys.executable, "-c", "print(end='b')"], text=True),
                pool.submit(str, 3).result(),
            ]

    assert busy.enqueue().result(60) == ["a", "b", "3"]
    assert cluster.task(retries=0)(echo).enqueue("c").result(60) == "c"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_sys_exit_ends_a_child_that_a_task_has_forked(cluster):
    @cluster.task(retries=0)
    def forking() -> int:
        if (child := os.fork()) == 0:
            sys.exit(7)
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

    assert forking.enqueue().result(30) == 7


def test_a_report_of_progress_is_checked(cluster):
    @cluster.task
    def counts(done) -> None:
        current_run().report(done=done, total=10)

    counts(3)
    for wrong in (-1, float("nan"), float("inf"), "3", None):
        with pytest.raises(InvalidRequest, match="give a finite number"):
            counts(wrong)


# -- a stop -----------------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["plain", "async"])
def test_a_task_whose_subprocess_dies_just_before_a_stop_uses_no_retry(settings, monkeypatch, kind):
    monkeypatch.setattr(signals, "SIGNAL_PATIENCE", 3.0)  # a busy machine may need more than a second for the next steps
    died = threading.Event()

    def convert() -> None:
        try:
            subprocess.run(["sh", "-c", "kill $$"], check=True)
        finally:
            died.set()

    async def aconvert() -> None:
        await asyncio.to_thread(convert)

    with Cluster(**settings) as old, Cluster(**settings) as other:
        task = old.task(name=f"convert-{kind}", retries=0, grace=0)(convert if kind == "plain" else aconvert).enqueue()
        assert died.wait(30)
        other.map("barrier").put("key", 1)  # a failure that counted at once would be in the log before this
        old.stop()
        assert other.task_result(task.id).status() == "waiting"


@pytest.mark.parametrize("server", [{"alive": False}, {"should_exit": True}], ids=["gunicorn", "uvicorn"])
def test_a_failure_uses_no_retry_while_the_server_finishes_its_requests(cluster, monkeypatch, server):
    monkeypatch.setattr(attempts, "POSTPONED", attempts.POSTPONED._replace(after=0.0))
    stopping = type("Server", (), {**server, "handle_exit": lambda *_: None})()

    @cluster.task(name=f"fails-{min(server)}", retries=0)
    def fails_once() -> int:
        assert current_run().attempt > 1
        return current_run().attempt

    before = signal.signal(signal.SIGTERM, stopping.handle_exit)
    try:
        assert fails_once.enqueue().result(30) == 2
    finally:
        signal.signal(signal.SIGTERM, before)


def test_a_task_that_ends_after_its_grace_period_is_repeated_whatever_its_neighbours_do(settings, caplog):
    late_may_end, may_end, began = threading.Event(), threading.Event(), threading.Barrier(3)

    def work(until: threading.Event) -> bool:
        began.wait(60)
        return until.wait(60)

    with Cluster(**settings) as old, Cluster(**settings) as other:
        late = other.task_result(old.task(name="late", grace=0)(lambda: work(late_may_end)).enqueue().id)
        patient = other.task_result(old.task(name="patient", grace=60)(lambda: work(may_end)).enqueue().id)
        began.wait(60)
        stopped = run_in_thread("stop", old.stop)
        try:
            eventually(lambda: f"late ({late.id}) is cut off" in caplog.text)
            late_may_end.set()
            eventually(lambda: late.status() == "waiting")
        finally:
            may_end.set()
            stopped.get(timeout=60)
        assert patient.result(0) is True


@pytest.mark.parametrize("short", ["job", "task"])
def test_nothing_is_handed_over_while_its_process_waits_for_another_function(settings, short, caplog):
    runs, may_end, over = {}, threading.Event(), threading.Event()

    def work(kind):
        runs[kind] = current_run()
        (over if kind == short else may_end).wait()

    grace = {kind: 0 if kind == short else 60 for kind in ("job", "task")}
    with Cluster(**settings) as old, Cluster(**settings) as other:
        old.job(every="1s", name=f"job-{short}", grace=grace["job"])(lambda: work("job"))
        task = other.task_result(old.task(name=f"task-{short}", grace=grace["task"])(lambda: work("task")).enqueue().id)
        eventually(lambda: len(runs) == 2)
        stopped = run_in_thread("stop", old.stop)
        try:
            assert runs[short].lost.wait(30)
            old.map("barrier").put("key", 1)  # a wrong hand-over would be in the log before this
            assert task.status() == "running" and "running" in outcomes(other, f"job-{short}")
        finally:
            may_end.set()
            stopped.get(timeout=60)
            over.set()
        assert task.status() == ("waiting" if short == "task" else "succeeded")
        assert ("interrupted" if short == "job" else "succeeded") in outcomes(other, f"job-{short}")
    eventually(lambda: [line for line in caplog.messages if runs[short].id in line and "is cut off" in line and "grace=0 s" in line])
