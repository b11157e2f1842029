"""Hooks of tasks, and the context that a task gets from its caller."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import queue
import signal
import threading
from contextvars import ContextVar

import pytest
from opentelemetry import baggage, context

from coterie import Cluster, HookFailed, InvalidRequest, PayloadTooLarge, RejectRecord, TaskFailed, current_run
from coterie.testing import FREE_PORT, LocalCluster, wait_for_tasks
from coterie.transport import logs
from tests.support.waiting import PATIENT, eventually

PORTS = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT)
tenant = ContextVar("tenant", default="")
seen = queue.SimpleQueue()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Cluster(node_id="n1", bootstrap=True, data_dir=tmp_path_factory.mktemp("n1"), **PORTS, **PATIENT)

    @cluster.before_enqueue
    def stamp(headers):
        if tenant.get() == "unknown":
            raise LookupError("no such tenant")
        headers["tenant"] = {"number": 1, "huge": "x" * 20_000}.get(tenant.get(), tenant.get())

    @cluster.around_task
    @contextlib.contextmanager
    def scope(run):
        if run.headers["tenant"] == "closed":
            raise PermissionError("the tenant is closed")
        token = tenant.set(run.headers["tenant"])
        try:
            with contextlib.suppress(ZeroDivisionError):
                yield
        finally:
            tenant.reset(token)

    with cluster:
        yield cluster


@contextlib.contextmanager
def acting_as(name):
    token = tenant.set(name)
    try:
        yield
    finally:
        tenant.reset(token)


def test_headers_and_baggage_reach_threads_and_coroutines(cluster):
    @cluster.task
    def plain():
        return [tenant.get(), current_run().name, baggage.get_baggage("plan")]

    @cluster.task
    async def awaiting():
        return [tenant.get(), current_run().name, baggage.get_baggage("plan")]

    with cluster.batch():
        token = context.attach(baggage.set_baggage("plan", "gold"))
        with acting_as("acme"):
            tasks = [plain.enqueue(), awaiting.enqueue()]
        context.detach(token)
        tasks.append(plain.enqueue())
    assert [task.result(30) for task in tasks] == [["acme", "plain", "gold"], ["acme", "awaiting", "gold"], ["", "plain", None]]


def test_a_hook_that_raises_fails_its_call_and_is_named(cluster):
    calls = []

    @cluster.task(retries=0)
    def guarded() -> None:
        calls.append(1)

    for name, error, text in (
        ("unknown", HookFailed, r"before_enqueue hook .*stamp raised LookupError: no such tenant"),
        ("number", HookFailed, "stamp has set the header 'tenant' to a int"),
        ("huge", PayloadTooLarge, "stamp has left 1 headers of 20006 bytes"),
    ):
        with acting_as(name), pytest.raises(error, match=text):
            guarded.enqueue()
    with acting_as("closed"), pytest.raises(TaskFailed, match=r"around_task hook .*scope raised PermissionError: the tenant is closed"):
        guarded.enqueue().result(30)
    assert calls == []


def test_a_hook_that_fails_after_its_function_uses_no_retry_while_the_worker_stops(cluster):
    """For example, it commits to a database that the same signal has stopped."""
    worker, returned = Cluster(cluster.config), threading.Event()

    @worker.around_task
    def commit(run):
        yield
        returned.set()
        eventually(lambda: not any(each.workers for each in cluster.status().tasks if each.name == "saving"))
        raise ConnectionError

    def saving() -> int:
        return current_run().attempt

    with worker:
        task_id = worker.task(retries=0)(saving).enqueue().id
        returned.wait()
    with Cluster(cluster.config) as successor:
        assert successor.task(retries=0)(saving).get_result(task_id).result(30) == 2


def test_a_failure_is_not_hidden_by_a_hook_and_is_logged_in_its_context(cluster):
    @cluster.task(retries=0)
    def dividing() -> float:
        return 1 / 0

    class Tenants(logging.Handler):
        def emit(self, record):
            if "dividing" in record.getMessage():
                seen.put(tenant.get())

    logging.getLogger("coterie").addHandler(handler := Tenants(logging.ERROR))
    try:
        for name in ("acme", "zeta"):
            with acting_as(name), pytest.raises(TaskFailed, match="attempt 1: ZeroDivisionError"):
                dividing.enqueue().result(30)
            assert seen.get(timeout=30) == name
    finally:
        logs.backlog.drain(30)
        logging.getLogger("coterie").removeHandler(handler)


def test_a_task_group_keeps_the_meaning_of_its_error(cluster):
    async def reject():
        raise RejectRecord("hopeless")

    @cluster.task(retries=5)
    async def grouped() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(reject())

    with pytest.raises(TaskFailed, match="attempt 1: RejectRecord: hopeless"):
        grouped.enqueue().result(30)


def test_a_failure_hook_gets_each_task_that_fails_for_good(cluster):
    failures = []

    @cluster.on_task_failed
    async def alert(failure):
        if current_run().attempt == 1:
            raise ConnectionError("the pager is down")
        failures.append(failure)

    @cluster.task(retries=1, backoff="1ms")
    def doomed(number: int, *, note: str) -> None:
        raise ValueError("no")

    with acting_as("acme"), pytest.raises(TaskFailed):
        doomed.using(id="doomed-1", key="k").enqueue(7, note="a").result(30)
    wait_for_tasks(cluster, delayed=True)
    (failure,) = failures
    assert (failure.id, failure.name, failure.error, failure.attempt, failure.key) == ("doomed-1", "doomed", "ValueError: no", 2, "k")
    assert (failure.headers, failure.arguments()) == ({"tenant": "acme"}, ((7,), {"note": "a"}))
    assert failure.exception_type == "builtins.ValueError"
    assert failure.traceback.endswith("""in doomed\n    raise ValueError("no")\nValueError: no\n""")


def test_a_failure_hook_gets_no_traceback_of_an_earlier_attempt(cluster):
    failures = queue.SimpleQueue()

    @cluster.on_task_failed
    def report(failure):
        failures.put(failure)

    @cluster.task(retries=1, backoff=0, timeout=0.5)
    def slow() -> None:
        assert current_run().attempt > 1
        current_run().stopping.wait()

    with acting_as("acme"):
        slow.enqueue()
    failure = failures.get(timeout=60)
    assert "timeout" in failure.error and (failure.exception_type, failure.traceback) == ("", "")


def test_a_hook_that_can_not_work_is_refused():
    cluster = Cluster(node_id="n1")

    async def waiting(headers): ...

    with pytest.raises(InvalidRequest, match="waiting must not be `async`"):
        cluster.before_enqueue(waiting)
    for register in (cluster.before_enqueue, cluster.around_task, cluster.on_task_failed):
        with pytest.raises(InvalidRequest, match="must take one argument"):
            register(lambda: None)


def test_a_failure_hook_gets_a_task_whose_process_was_killed():
    with LocalCluster(1, processes=1, **PATIENT) as nodes:
        nodes.on_task_failed(note_failure)
        task = nodes.task(process=True, retries=0)(kill_own_process).enqueue()
        failure = seen.get(timeout=60)
    assert failure.id == task.id
    assert "SIGKILL" in failure.error


def note_failure(failure):
    seen.put(failure)


def kill_own_process() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def test_a_topic_function_on_a_method_is_refused_with_the_remedy():
    cluster = Cluster(node_id="n1")

    class Shop:
        def book(self, order: int) -> None: ...

    with pytest.raises(InvalidRequest, match=r"book is a method, .* cluster\.on\('orders', …\)\(obj\.book\)"):
        cluster.on("orders", each="node", name="book on orders")(Shop.book)
    cluster.on("orders", each="node", name="book on orders")(Shop().book)
    cluster.stop()
