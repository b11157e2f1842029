"""Tasks, through the public interface."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

from coterie import (
    AsyncCluster,
    IdConflict,
    InvalidRequest,
    PayloadTooLarge,
    RejectRecord,
    Retry,
    RunLost,
    TaskCancelled,
    TaskFailed,
    TaskTimeout,
    UndecodablePayload,
    UnknownTask,
    current_run,
)
from coterie.testing import FREE_PORT, LocalCluster, run_delayed_tasks, wait_for_tasks
from tests.support.waiting import PATIENT, eventually

PORTS = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT)


@dataclass
class Order:
    number: int


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(**PATIENT) as cluster:
        yield cluster


def test_arguments_and_result_arrive_with_their_types(cluster):
    @cluster.task
    def receipt(order: Order, tag: str = "none", *more: Order, copy_to: str = "", **rest: bytes) -> tuple[Order, str]:
        return Order(order.number + sum(each.number for each in more)), f"{tag} {copy_to} {rest}"

    task = receipt.enqueue(Order(1), "a", Order(2), copy_to="b", raw=b"\xff")
    assert task.result(30) == cluster["n3"].task_result(task.id).result(30) == (Order(3), "a b {'raw': b'\\xff'}")
    assert receipt.enqueue(Order(1), copy_to="c").result(30) == receipt(Order(1), copy_to="c") == (Order(1), "none c {}")
    assert task.status() == "succeeded"


def test_wrong_arguments_raise_in_enqueue(cluster):
    @cluster.task
    def picky(order: Order, anything=None) -> None: ...

    with pytest.raises(TypeError, match="task 'picky': missing a required argument: 'order'"):
        picky.enqueue()
    with pytest.raises(InvalidRequest, match="argument 'order'"):
        picky.enqueue("42")
    with pytest.raises(InvalidRequest, match=r"argument 'anything'.*annotate its type"):
        picky.enqueue(Order(1), Order(2))
    with pytest.raises(PayloadTooLarge, match="pass its id"):
        picky.enqueue(Order(1), "x" * (1 << 20))
    with pytest.raises(InvalidRequest, match="time zone"):
        picky.using(run_after=datetime(2030, 1, 1))
    with pytest.raises(InvalidRequest, match="concurrency=0"):
        cluster.task(concurrency=0)(print)
    with pytest.raises(UnknownTask):
        cluster.task_result("never enqueued").result(30)


def test_a_result_that_can_not_be_stored_does_not_repeat_the_work(cluster):
    calls = []

    @cluster.task
    def careless():
        return calls.append(1) or object()

    with pytest.raises(UndecodablePayload, match="has succeeded, but its result was not stored"):
        careless.enqueue().result(30)
    assert calls == [1]


def test_a_task_that_raises_is_retried_with_its_id_and_then_kept(cluster):
    runs = []

    @cluster.task(retries=2, backoff="10ms")
    def flaky() -> None:
        runs.append(current_run())
        raise ValueError("no")

    task = flaky.using(id="flaky-1").enqueue()
    with pytest.raises(TaskFailed, match="attempt 3: ValueError: no"):
        task.result(30)
    assert [(run.id, run.attempt) for run in runs] == [("flaky-1", 1), ("flaky-1", 2), ("flaky-1", 3)]
    assert runs[0].token < runs[1].token < runs[2].token
    assert flaky.using(id="flaky-1").enqueue().status() == "failed"


def test_the_function_decides_about_retries(cluster):
    @cluster.task(retries=0)
    def patient() -> int:
        if current_run().attempt < 3:
            raise Retry(after="1h")
        return current_run().attempt

    @cluster.task(retries=5)
    def hopeless() -> None:
        raise RejectRecord("no such order")

    task = patient.enqueue()
    wait_for_tasks(cluster, delayed=True)
    assert task.result(30) == 3
    with pytest.raises(TaskFailed, match="attempt 1: RejectRecord: no such order"):
        hopeless.enqueue().result(30)


def test_a_delayed_task_waits_and_can_be_cancelled(cluster):
    @cluster.task
    def later() -> float:
        return time.time()

    began = time.time()
    assert later.using(delay=0.2).enqueue().result(30) >= began + 0.199
    cancelled, hastened = later.using(delay="24h").enqueue(), later.using(run_after=datetime.now(UTC) + timedelta(days=30)).enqueue()
    with pytest.raises(TaskTimeout, match="still delayed"):
        cancelled.result(0)
    assert cancelled.cancel() and not cancelled.cancel()
    with pytest.raises(TaskCancelled):
        cancelled.result(30)
    assert run_delayed_tasks(cluster) == 1 and hastened.result(30)


def test_a_running_task_is_asked_to_stop(cluster):
    began = threading.Event()

    @cluster.task
    async def endless() -> None:
        began.set()
        await asyncio.Event().wait()

    task = endless.enqueue()
    assert began.wait(30) and not task.cancel()
    with pytest.raises(TaskCancelled):
        task.result(30)


def test_keys_keep_their_order_and_the_limit_holds(cluster):
    seen, running, most, lock = {key: [] for key in "abcde"}, set(), [0], threading.Lock()

    @cluster.task(concurrency=4, limit=3)
    def step(key: str, number: int) -> None:
        with lock:
            assert key not in running
            running.add(key)
            most[0] = max(most[0], len(running))
        time.sleep(0.002)  # the work
        seen[key].append(number)
        running.remove(key)

    for number in range(10):
        for key in seen:
            step.using(key=key).enqueue(key, number)
    wait_for_tasks(cluster)
    assert seen == {key: list(range(10)) for key in "abcde"} and most[0] <= 3


def test_a_rate_lets_one_task_start_and_holds_back_the_next(cluster):
    @cluster.task(rate="1/d")
    def daily() -> str:
        return "ran"

    first, second = daily.enqueue(), daily.enqueue()
    assert first.result(30) == "ran"
    assert second.cancel()


def test_tasks_with_a_rate_all_run(cluster):
    @cluster.task(rate="100/s", limit=2)
    def paced(number: int) -> int:
        return number

    assert [each.result(30) for each in [paced.enqueue(number) for number in range(10)]] == list(range(10))


@pytest.mark.parametrize("rate", [20, "20", "0/s", "-1/s", "1.5/s", "20/w", ""])
def test_a_wrong_rate_is_refused(cluster, rate):
    with pytest.raises(InvalidRequest, match=r"rate=.*20/s"):
        cluster.task(name="wrong", rate=rate)(print)


def test_an_attempt_that_takes_too_long_is_lost_and_retried(cluster):
    checked = []

    @cluster.task(timeout=1, backoff=0)
    def slow() -> int:
        run = current_run()
        if run.attempt == 1:
            run.lost.wait(30)
            with pytest.raises(RunLost, match="timeout=1 s"):
                run.check()
            checked.append(run.attempt)
        return run.attempt

    assert slow.enqueue().result(30) == 2 and eventually(lambda: checked) == [1]


def test_current_run_outside_of_a_task_says_so():
    with pytest.raises(RuntimeError, match="only inside a task or a job"):
        current_run()


def test_coroutines_run_on_the_loop_of_the_application():
    async def main():
        cluster = AsyncCluster(node_id="n1", in_memory=True, bootstrap=True, **PORTS)

        @cluster.task(concurrency=8)
        async def double(number: int) -> int:
            assert asyncio.get_running_loop() is loop and current_run().attempt == 1
            return 2 * number

        loop = asyncio.get_running_loop()
        async with cluster:
            tasks = await asyncio.gather(*map(double.aenqueue, range(200)))
            assert await asyncio.gather(*(task.aresult(30) for task in tasks)) == list(range(0, 400, 2))
            assert await double(4) == 8
            later = await double.using(delay="1h").aenqueue(1)
            assert (await later.acancel(), await later.astatus()) == (True, "cancelled")

    asyncio.run(main())


TRACED = """
@cluster.task(backoff=0)
def flaky() -> int:
    assert current_run().attempt == 2
    return trace.get_current_span().get_span_context().trace_id

with cluster, trace.get_tracer("app").start_as_current_span("request") as request:
    same_trace = flaky.enqueue().result(60) == request.get_span_context().trace_id

def tree():
    names = {span.context.span_id: span.name for span in spans.get_finished_spans()}
    return sorted((names.get(span.parent.span_id), span.name) for span in spans.get_finished_spans() if "flaky" in span.name)
"""


@pytest.mark.usefixtures("forked_nodes")
def test_a_trace_leads_from_enqueue_to_every_attempt(services):
    service = services()
    assert service(f"exec(TELEMETRY + {TRACED!r}, globals()) or same_trace") is True
    eventually(lambda: service("tree()") == [("enqueue flaky", "run flaky")] * 2 + [("request", "enqueue flaky")])


def test_threads_that_enqueue_together_each_get_their_own_outcome(cluster):
    @cluster.task(concurrency=8)
    def doubled(number: int) -> int:
        return 2 * number

    @cluster.task
    def other() -> None: ...

    def enqueue(number):
        try:
            return doubled.using(id=f"together-{number}").enqueue(number)
        except IdConflict as error:
            return str(error)

    for number in range(0, 200, 10):
        other.using(id=f"together-{number}").enqueue()
    with ThreadPoolExecutor(16) as pool:
        outcomes = list(pool.map(enqueue, range(200)))
    for number, outcome in enumerate(outcomes):
        assert outcome.result(30) == 2 * number if number % 10 else f"'together-{number}' belongs to a task of 'other'" in outcome
