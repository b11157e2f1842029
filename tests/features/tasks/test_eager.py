"""The eager mode runs a task inside its `enqueue`, without a node."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, date, datetime

import pytest

from coterie import Cluster, IdConflict, InvalidRequest, RejectRecord, Retry, TaskCancelled, TaskFailed, current_run
from coterie.testing import eager, in_memory

tenant = ContextVar("tenant", default="")
user = ContextVar("user", default="")


@dataclass
class Order:
    days: list[date]


@pytest.fixture
def cluster():
    cluster = Cluster(node_id="n1")
    with eager(cluster):
        yield cluster
    assert cluster._ref is None, "no node has started"


def test_a_task_runs_in_the_callers_thread_on_a_copy_of_its_arguments(cluster):
    @cluster.task(process=True)
    def extend(order: Order) -> tuple[Order, int]:
        order.days.append(date(2030, 1, 2))
        current_run().report(1, 2)
        return order, threading.get_ident()

    order = Order([date(2030, 1, 1)])
    with cluster.batch():
        task = extend.using(delay="1h", key="k").enqueue(order)
        assert task.status() == "succeeded"
    assert cluster.task_result(task.id).result() == (Order([date(2030, 1, 1), date(2030, 1, 2)]), threading.get_ident())
    assert (len(order.days), task.progress().total, task.cancel()) == (1, 2, False)
    with pytest.raises(InvalidRequest):
        extend.enqueue(object())


def test_only_hooks_carry_the_callers_context(cluster):
    cluster.before_enqueue(lambda headers: headers.update(tenant=tenant.get()))

    @cluster.around_task
    @contextlib.contextmanager
    def scope(run):
        tenant.set(run.headers["tenant"].upper())
        yield

    @cluster.task
    def plain() -> str:
        return f"{tenant.get()}/{user.get()}"

    @cluster.task
    async def awaiting() -> str:
        await asyncio.sleep(0)
        return f"{await (await plain.aenqueue()).aresult()}/{user.get()}"

    async def request():
        tenant.set("acme")
        user.set("ann")
        tasks = plain.enqueue(), awaiting.enqueue(), await plain.aenqueue(), await awaiting.aenqueue()
        return [await task.aresult() for task in tasks], tenant.get()

    assert asyncio.run(request()) == (["ACME/", "ACME//"] * 2, "acme")
    assert awaiting.enqueue().result() == "//"


def test_retries_follow_at_once_and_then_the_hook(cluster):
    attempts, failures = [], []

    @cluster.on_task_failed
    def alert(failure):
        failures.append(failure)

    @cluster.task(retries=2, backoff="1h")
    def charge(number: int) -> None:
        attempts.append(current_run().attempt)
        raise Retry(after="1h") if len(attempts) == 1 else KeyError(number)

    with pytest.raises(TaskFailed, match="attempt 4: KeyError: 7"):
        charge.enqueue(7).result()
    (failure,) = failures
    assert (attempts, failure.arguments(), failure.exception_type) == ([1, 2, 3, 4], ((7,), {}), "builtins.KeyError")
    with eager(cluster, propagate=True), pytest.raises(KeyError, match="8"):
        charge.enqueue(8)
    assert len(failures) == 2


@pytest.mark.parametrize(("error", "text"), [(RejectRecord("no"), "attempt 1: RejectRecord: no"), (Retry(), "has raised Retry 100 times")])
def test_a_task_that_can_not_succeed_ends(cluster, error, text):
    @cluster.task
    def hopeless() -> None:
        raise error

    with pytest.raises(TaskFailed, match=text):
        hopeless.enqueue().result()


def test_a_failure_advises_no_command_that_can_not_reach_the_task(cluster):
    @cluster.task(retries=0)
    def broken() -> None:
        raise ValueError("no")

    with pytest.raises(TaskFailed, match=r"failed in attempt 1: ValueError: no$"):
        broken.enqueue().result()


def test_ids_and_expiry_hold(cluster):
    calls = []

    @cluster.task
    def note(number: int) -> None:
        calls.append(number)

    note.using(id="once").enqueue(1)
    note.using(id="once").enqueue(number=1)
    with pytest.raises(IdConflict, match="other arguments"):
        note.using(id="once").enqueue(2)
    with pytest.raises(TaskCancelled, match="expired"):
        note.using(expires=datetime(2020, 1, 1, tzinfo=UTC)).enqueue(3).result()
    with pytest.raises(IdConflict, match="belongs to a task of 'note'"):
        cluster.task(name="other")(lambda: None).using(id="once").enqueue()
    assert calls == [1]


def test_the_mode_ends_with_its_block():
    cluster = Cluster(node_id="n1")

    @cluster.task
    def thread() -> int:
        return threading.get_ident()

    with in_memory(cluster):
        with eager(cluster):
            early = thread.enqueue()
            with eager(cluster, False):
                assert thread.enqueue().result(60) != threading.get_ident()
        assert thread.enqueue().result(60) != early.result() == threading.get_ident()
