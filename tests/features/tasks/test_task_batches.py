"""Tasks that are sent later: in batches, and at the commit of a transaction."""

from __future__ import annotations

import asyncio
import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie import AsyncCluster, BatchFailed, Cluster, InvalidRequest, NoQuorum, TaskCancelled, TaskFailed, TaskTimeout, UnknownTask
from coterie.taskqueue.tasks import deferred
from coterie.testing import FREE_PORT, LocalCluster, wait_for_tasks
from tests.support.waiting import PATIENT

PORTS = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(node_id="n1", bootstrap=True, data_dir=tmp_path_factory.mktemp("n1"), **PORTS, **PATIENT) as cluster:
        yield cluster


@pytest.fixture
def calls():
    return []


@pytest.fixture
def note(cluster, calls, request):
    @cluster.task(name=request.node.name[:60])
    def note(number: int) -> int:
        calls.append(number)
        return number

    return note


def test_a_batch_sends_its_tasks_at_the_end_and_in_order(cluster, note, calls):
    with cluster.batch():
        tasks = [note.using(key="a" if number % 20 == 0 else None).enqueue(number) for number in range(300)]
        with pytest.raises(InvalidRequest, match="argument 'number'"):
            note.enqueue("wrong")
        with pytest.raises(InvalidRequest, match="255 bytes"):
            note.using(id="x" * 300).enqueue(1)
    assert [task.result(60) for task in tasks] == sorted(calls) == list(range(300))
    assert [number for number in calls if number % 20 == 0] == list(range(0, 300, 20))


def test_a_batch_that_raises_sends_nothing(cluster, note, calls):
    with cluster.batch():
        note.enqueue(1)
        with pytest.raises(KeyError), cluster.batch():
            inner = note.enqueue(2)
            raise KeyError
    with pytest.raises(KeyError), cluster.batch():
        with cluster.batch():
            note.enqueue(3)
        raise KeyError
    wait_for_tasks(cluster)
    assert calls == [1]
    with pytest.raises(UnknownTask, match="never sent, because its batch raised KeyError"):
        inner.result(30)


def test_a_dropped_coroutine_leaves_the_batch_of_its_finalizer_alone(cluster, note):
    @cluster.task
    async def waits() -> None:
        async with cluster.batch():
            await asyncio.sleep(0)

    dropped = waits()
    contextvars.Context().run(dropped.send, None)
    with pytest.raises(KeyError), cluster.batch():
        dropped.close()  # as the garbage collector does
        task = note.enqueue(1)
        raise KeyError
    with pytest.raises(UnknownTask, match="its batch raised KeyError"):
        task.result(30)


def test_asking_about_a_task_sends_it_with_its_predecessors_in_the_key(cluster, note, calls):
    with pytest.raises(KeyError), cluster.batch():
        note.enqueue(0)
        note.using(key="k").enqueue(1)
        assert note.using(key="k").enqueue(2).result(30) == 2
        assert cluster.task_result(note.enqueue(3).id).result(30) == 3
        unwanted = note.enqueue(4)
        assert unwanted.cancel()
        with pytest.raises(TaskCancelled):
            unwanted.result(30)
        raise KeyError
    with cluster.batch():
        note.enqueue(5)
        wait_for_tasks(cluster)
        assert calls == [1, 2, 3, 5]
    wait_for_tasks(cluster)
    assert calls == [1, 2, 3, 5]


def test_a_task_is_sent_if_its_batch_ends_during_the_enqueue_of_a_thread(cluster, note, monkeypatch):
    inside, ended, check = threading.Event(), threading.Event(), deferred.checks.check

    def slow_check(command):
        inside.set()
        ended.wait()
        check(command)

    monkeypatch.setattr(deferred.checks, "check", slow_check)
    with ThreadPoolExecutor(1) as pool:
        with cluster.batch():
            enqueued = pool.submit(contextvars.copy_context().run, note.using(id="late").enqueue, 1)  # as `asyncio.to_thread` does
            inside.wait()
        ended.set()
        enqueued.result()
    del enqueued  # asking through the handle would send a task that is still held
    assert cluster.task_result("late").result(60) == 1


def test_a_coroutine_sends_no_task_of_another_ones_batch(cluster, note, calls):
    async def main():
        held, asked = asyncio.Event(), asyncio.Event()

        async def fails():
            async with cluster.batch():
                await note.using(id="dropped", key="shared").aenqueue(1)
                held.set()
                await asked.wait()
                raise KeyError

        failing = asyncio.create_task(fails())
        await held.wait()
        with pytest.raises(UnknownTask):
            await cluster.task_result("dropped").astatus()
        async with cluster.batch():
            assert await (await note.using(key="shared").aenqueue(2)).aresult(60) == 2
        asked.set()
        with pytest.raises(KeyError):
            await failing

    asyncio.run(main())
    assert calls == [2]


def test_the_error_of_a_batch_says_which_tasks_are_stored(cluster, note):
    @cluster.task
    def other() -> None: ...

    other.using(id="taken").enqueue()
    with pytest.raises(BatchFailed, match=r"2 of 3 tasks are stored.*number 2.*belongs to a task of 'other'") as caught, cluster.batch():
        first, _, last = note.enqueue(1), note.using(id="taken").enqueue(2), note.enqueue(3)
    assert (caught.value.stored, caught.value.uncertain, caught.value.not_stored) == ([first.id, last.id], [], ["taken"])
    assert last.result(30) == 3


def test_a_task_waits_for_both_its_batch_and_its_transaction(cluster, note, calls, monkeypatch):
    transaction = []
    monkeypatch.setattr(deferred.TRANSACTIONS, "begin", lambda on_commit: transaction.append)
    with cluster.batch():
        kept, rolled_back = note.enqueue(1), note.enqueue(2)
    assert [task.held for task in transaction] == [True, True]
    transaction[1].wanted = lambda: False
    deferred.release(transaction[:1])
    assert not transaction[0].held
    with pytest.raises(UnknownTask, match="rolled back"):
        rolled_back.status()
    assert [kept.result(30)] == calls == [1]


def test_a_batch_in_asyncio_leaves_other_coroutines_alone():
    cluster = AsyncCluster(node_id="n1", in_memory=True, bootstrap=True, **PORTS, **PATIENT)
    calls = []

    @cluster.task
    async def note(number: int) -> None:
        calls.append(number)

    async def after(event, number):
        await event.wait()
        return await note.aenqueue(number)

    async def main():
        async with cluster:
            during, later = asyncio.Event(), asyncio.Event()
            neighbour = asyncio.create_task(after(during, 1))
            with pytest.raises(KeyError):
                async with cluster.batch():
                    await note.aenqueue(0)
                    survivor = asyncio.create_task(after(later, 2))
                    during.set()
                    await neighbour
                    raise KeyError
            later.set()
            await survivor
            async with cluster.batch():
                tasks = await asyncio.gather(note.aenqueue(3), note.aenqueue(4))
            await tasks[0].aresult(30)
            await asyncio.to_thread(wait_for_tasks, cluster)

    asyncio.run(main())
    assert sorted(calls) == [1, 2, 3, 4]


def test_without_a_quorum_a_batch_stops_and_a_result_times_out():
    with LocalCluster(**PATIENT | {"request_timeout": 1.0}) as cluster:

        @cluster.task
        def idle() -> None: ...

        cluster.stop("n2")
        cluster.stop("n3")
        with pytest.raises(BatchFailed) as caught, cluster.batch():
            tasks = [idle.using(key="k").enqueue() for _ in range(1000)]
        assert caught.value.stored == []
        assert caught.value.uncertain + caught.value.not_stored == [task.id for task in tasks]
        assert len(caught.value.not_stored) >= 1000 - 128
        with pytest.raises(TaskTimeout, match="unknown") as unanswered:
            cluster.task_result("any").result(0.1)
        assert isinstance(unanswered.value, NoQuorum)


@pytest.mark.parametrize("way", ["plain", "async", "batch"])
def test_an_enqueue_warns_if_its_id_belongs_to_a_failed_task_or_to_the_caller(cluster, caplog, way):
    def enqueue(ending):
        task = index.using(id=f"{way}-{ending}")
        if way == "batch":
            with cluster.batch():
                return task.enqueue(ending)
        return asyncio.run(task.aenqueue(ending)) if way == "async" else task.enqueue(ending)

    @cluster.task(name=f"index-{way}", retries=0)
    def index(ending: str) -> None:
        if ending == "fails":
            raise ConnectionError("the index is down")
        if ending == "repeats":
            enqueue(ending)

    for _ in range(3):
        enqueue("succeeds").result(60)
        enqueue("repeats").result(60)
        with pytest.raises(TaskFailed):
            enqueue("fails").result(60)
    own, failed = [line for line in caplog.messages if "enqueue did nothing" in line]
    assert f"id='{way}-repeats' belongs to the calling task" in own
    assert f"id='{way}-fails' belongs to a failed task" in failed
