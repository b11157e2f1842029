"""When a process claims runs of its jobs. The tests control the answers of its node, and the clock."""

from __future__ import annotations

import threading
import time
import types
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any

import msgpack
import pytest

from coterie.actors.errors import Indeterminate
from coterie.actors.runtime import clock
from coterie.jobs import Job, Run
from coterie.sdk.calls.loop import EventLoop
from coterie.service.runner import Add, HandOver, RunnerActor
from coterie.state.codec import encode
from coterie.state.commands import Claim, EndProcess, Finish, RegisterJob, UnregisterJob
from coterie.state.state import SharedState
from coterie.taskqueue.jobs import runs as jobs
from tests.support.cores.scripted_node import Node, node
from tests.support.waiting import eventually

__all__ = ["node"]


def run_jobs(node: Node, definitions: list[Job]) -> Any:
    runner = RunnerActor.start("n1", node, EventLoop())
    runner.tell(Add(definitions))
    return runner


@pytest.fixture
def start(node: Node) -> Iterator[Callable[..., None]]:
    """Run a function as a job of this process."""
    runners = []

    def start(function: Any, every: str, ttl: float = 60.0) -> None:
        runners.append(run_jobs(node, [Job.of(function, every, None, "UTC", "job", True, 0.1, ttl)]))

    yield start
    for runner in runners:
        runner.stop()


class Clock:
    """A wall clock that the test can set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._ahead = 0.0
        monkeypatch.setattr("coterie.service.runner.time", types.SimpleNamespace(time=self.time))
        monkeypatch.setattr(jobs, "CLOCK_CHECK", 0.05)

    def time(self) -> float:
        return time.time() + self._ahead

    def set(self, hour: int, minute: int = 0) -> None:
        self._ahead = datetime(2026, 5, 4, hour, minute, tzinfo=UTC).timestamp() - time.time()


def test_after_a_time_without_a_quorum_only_the_latest_missed_run_is_made_up(
    node: Node, start: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jobs, "RETRY", 0.05)
    wall, runs = Clock(monkeypatch), list[Run]()
    wall.set(3, 30)
    start(runs.append, "1h")
    eventually(lambda: node.applied)
    node.has_quorum = False
    for hour in (4, 6):
        wall.set(hour)
        eventually(lambda hour=hour: [each for each in node.refused if isinstance(each, Claim) and each.due / 3_600_000 % 24 == hour])  # type: ignore[misc]
    node.has_quorum = True
    assert eventually(lambda: runs)[0].due.hour == 6


def test_a_claim_without_an_answer_does_not_cost_the_latest_missed_run(
    node: Node, start: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process must retry that claim, because the cluster may have granted it."""
    monkeypatch.setattr(jobs, "RETRY", 0.05)
    wall, runs = Clock(monkeypatch), list[Run]()

    def work(run: Run) -> None:
        runs.append(run)
        time.sleep(0.3)  # long enough to overlap with a claim of the next run

    wall.set(3, 30)
    start(work, "1h")
    eventually(lambda: node.applied)
    node.has_quorum, node.error = False, Indeterminate
    wall.set(4)
    eventually(lambda: node.refused)
    wall.set(6, 30)
    refused = len(node.refused)
    eventually(lambda: len(node.refused) > refused)
    node.has_quorum = True
    eventually(lambda: len(runs) == 2, within=10)
    assert [run.due.hour for run in runs] == [4, 6]


def test_a_process_that_outlives_a_restore_loses_its_runs_and_continues_its_jobs(node: Node, start: Callable[..., None]) -> None:
    """The backup is from a time when no process had registered the job."""
    runs: list[Run] = []

    def work(run: Run) -> None:
        runs.append(run)
        if len(runs) == 1:
            run.stopping.wait()

    start(work, "1s")
    eventually(lambda: runs)
    backup = SharedState()
    backup.apply(1, *encode(RegisterJob("job", "n1", "earlier", "every 1s", 10.0)))
    backup.apply(2, *encode(UnregisterJob("job", "n1", "earlier")))
    node.restore(backup)
    eventually(lambda: runs[0].lost)
    eventually(lambda: len(runs) > 1)


def test_a_finished_run_that_a_restore_brings_back_does_not_block_the_job(node: Node, start: Callable[..., None]) -> None:
    backups: list[SharedState] = []
    runs: list[Run] = []

    def work(run: Run) -> None:
        with node._driven._lock:
            backups.append(SharedState.restored(node._driven.state.snapshot()))
        runs.append(run)

    start(work, "1s")
    eventually(lambda: any(isinstance(each, Finish) for each in node.applied))
    node.restore(backups[0])
    eventually(lambda: [run for run in runs[1:] if run.id == runs[0].id and run.attempt == 2])


def test_a_run_that_is_lost_before_it_can_begin_never_begins(
    node: Node, start: Callable[..., None], caplog: pytest.LogCaptureFixture
) -> None:
    """The answer to its claim comes so late that the process must first ask its node for the lease."""
    began, ttl = threading.Event(), 0.1
    node.slow = {"claim", "held"}
    start(began.set, "1s", ttl)
    ((claimed, granted),) = eventually(lambda: node.late["claim"])
    time.sleep(ttl)
    claimed.set(granted)
    ((lease, _),) = eventually(lambda: node.late["held"])
    node.apply(EndProcess("n1", node.process))
    eventually(lambda: "is lost" in caplog.text)
    lease.set(msgpack.packb(60.0))
    assert not began.wait(0.5)


def test_the_runner_is_idle_while_a_stopping_process_waits_for_a_run(node: Node) -> None:
    began, may_end = threading.Event(), threading.Event()

    def work(run: Run) -> None:
        began.set()
        may_end.wait()

    runner = run_jobs(node, [Job.of(work, "1s", None, "UTC", "job", True, 30.0, 60.0)])
    used = time.pthread_getcpuclockid(runner.actor._thread.ident)
    assert began.wait(10)
    left = runner.ask(HandOver(), block=False)
    try:
        eventually(lambda: any(isinstance(command, UnregisterJob) for command in node.applied))
        before = time.clock_gettime(used)
        time.sleep(0.5)  # the time in which we measure
        assert time.clock_gettime(used) - before < 0.05
    finally:
        may_end.set()
        left.get(timeout=10)
        runner.stop()


def test_each_run_has_the_grace_period_of_its_own_job(node: Node) -> None:
    runs, may_end, over = dict[str, Run](), threading.Event(), threading.Event()

    def stuck(run: Run) -> None:
        runs["stuck"] = run
        over.wait()

    def patient(run: Run) -> None:
        runs["patient"] = run
        may_end.wait()

    both = [Job.of(function, "1s", None, "UTC", None, True, grace, 600.0) for function, grace in ((stuck, 0.1), (patient, 600.0))]
    runner = run_jobs(node, both)
    try:
        eventually(lambda: len(runs) == 2)
        left = runner.ask(HandOver(), block=False)
        assert runs["stuck"].lost.wait(10) and not runs["patient"].lost
        may_end.set()
        left.get(timeout=20)
    finally:
        may_end.set()
        over.set()
        runner.stop()
    ends = [(each.job, each.outcome) for each in node.applied if isinstance(each, Finish)]
    assert ends == [("patient", "succeeded"), ("stuck", "stopped")], "no process may repeat a run while this one lingers with it"


def test_a_run_is_lost_although_its_node_never_answers(node: Node, start: Callable[..., None]) -> None:
    """The node's process is frozen, so another host repeats the run after `ttl`."""
    runs: list[Run] = []

    def work(run: Run) -> None:
        runs.append(run)
        run.stopping.wait()

    node.slow = {"held"}
    start(work, "1s", 2.0)
    assert eventually(lambda: runs)[0].lost.wait(10)


def test_a_run_that_notices_its_loss_first_is_repeated(node: Node, start: Callable[..., None], monkeypatch: pytest.MonkeyPatch) -> None:
    """The machine was suspended, so `run.check()` raises before the timer of the runner fires."""
    runs, suspended, now = list[Run](), [0.0], clock.now
    monkeypatch.setattr(clock, "now", lambda: now() + suspended[0])

    def work(run: Run) -> None:
        runs.append(run)
        if len(runs) == 1:
            node.slow, suspended[0] = {"held"}, 60
            run.check()

    start(work, "1s", 60.0)
    ((question, _),) = eventually(lambda: node.late["held"])
    question.set(msgpack.packb(None))
    eventually(lambda: len(runs) > 1)
    assert (runs[1].id, runs[1].attempt, runs[0].lost.is_set()) == (runs[0].id, 2, True)


def test_a_run_takes_two_requests(node: Node, start: Callable[..., None]) -> None:
    start(lambda: None, "1s")
    eventually(lambda: node.requests.count("finish") >= 2)
    first = node.requests.index("claim")
    assert node.requests[first : first + 4] == ["claim", "finish"] * 2


def test_a_run_without_repeat_begins_if_it_is_granted_while_its_process_stops(node: Node) -> None:
    """No other process may get this due time."""
    runs: list[Run] = []
    node.slow = {"claim"}
    runner = run_jobs(node, [Job.of(runs.append, "1s", None, "UTC", "job", False, 60.0, 60.0)])
    try:
        ((claimed, granted),) = eventually(lambda: node.late["claim"])
        left = runner.ask(HandOver(), block=False)
        claimed.set(granted)
        left.get(timeout=20)
    finally:
        runner.stop()
    assert (len(runs), [each.outcome for each in node.applied if isinstance(each, Finish)]) == (1, ["succeeded"])


@pytest.mark.parametrize("held", [False, 60.0])
def test_lost_agrees_with_check_before_the_runner_notices_a_pause(
    node: Node, start: Callable[..., None], monkeypatch: pytest.MonkeyPatch, held: object
) -> None:
    seen, suspended, now = list[bool](), [0.0], clock.now
    monkeypatch.setattr(clock, "now", lambda: now() + suspended[0])

    def work(run: Run) -> None:
        if not suspended[0]:
            node.slow, suspended[0] = {"held"}, 60
            seen.append(run.lost.is_set())

    start(work, "1s", 60.0)
    ((question, _),) = eventually(lambda: node.late["held"])
    node.slow = set()
    question.set(msgpack.packb(held))
    ends = eventually(lambda: [each.outcome for each in node.applied if isinstance(each, Finish)])
    assert (seen, ends[0]) == (([False], "succeeded") if held else ([True], "stopped"))


def test_another_function_under_the_name_of_a_job_gets_one_warning(
    node: Node, start: Callable[..., None], caplog: pytest.LogCaptureFixture
) -> None:
    for process, function in (("old", ""), ("other", "billing.cleanup()")):
        node.apply(RegisterJob("job", "n2", process, "every 1s", 600.0, function=function))
    start(lambda: None, "1s")
    eventually(lambda: node.requests.count("finish") >= 2)
    (warning,) = eventually(lambda: [line for line in caplog.messages if "pass name=" in line])
    assert "'billing.cleanup()' in a process on node n2" in warning and "test_job_runner" in warning
