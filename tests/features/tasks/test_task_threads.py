"""Plain tasks share the threads of their process."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import sys
import threading
import types
from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie import Cluster, Retry, TaskFailed, TaskTimeout, current_run
from coterie.sdk.calls import hogs, places
from coterie.service import runner as actor
from coterie.taskqueue.tasks import task_results
from coterie.testing import FREE_PORT
from tests.support.processes.nodes import node_of
from tests.support.processes.services import kill_node
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")


@pytest.fixture(scope="module")
def settings(tmp_path_factory, forked_nodes):
    """Those of one node for all tests. Each test has its own names of tasks."""
    directory = tmp_path_factory.mktemp("threads") / "data"
    ports = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT)
    settings = {"node_id": "n1", "bootstrap": True, "data_dir": str(directory), "request_timeout": 30, "task_threads": 3, **ports}
    with Cluster(**settings):
        yield settings
    if node_of(directory):
        kill_node(directory)


@pytest.fixture
def cluster(settings):
    with Cluster(**settings) as cluster:
        yield cluster


class Gate:
    """A function that counts how many calls are inside it, until it opens."""

    def __init__(self):
        self.inside, self.most, self.open, self._lock = 0, 0, threading.Event(), threading.Lock()

    def __call__(self) -> None:
        with self._lock:
            self.inside += 1
            self.most = max(self.most, self.inside)
        self.open.wait()
        with self._lock:
            self.inside -= 1


def test_functions_share_the_limit_unless_they_have_their_own_concurrency(cluster, monkeypatch):
    monkeypatch.setattr(places, "IDLE_TIME", 0.1)
    shared, own = Gate(), Gate()
    tasks = [cluster.task(name=f"shared-{number}")(shared).enqueue() for number in range(10)]
    separate = cluster.task(name="own", concurrency=5)(own)
    tasks += [separate.enqueue() for _ in range(5)]
    eventually(lambda: (shared.inside, own.inside) == (3, 5))
    threads = {thread for thread in threading.enumerate() if thread.name == "n1/task"}
    shared.open.set()
    own.open.set()
    assert [task.result(30) for task in tasks] == [None] * 15
    assert shared.most == 3
    eventually(lambda: not any(thread.is_alive() for thread in threads))


@pytest.mark.parametrize("long_wait", [3600, -1], ids=["waking in turn", "waking together"])
def test_no_task_waits_behind_a_slow_one_while_a_slot_is_free(cluster, monkeypatch, long_wait):
    monkeypatch.setattr(places, "LONG_WAIT", long_wait)
    gate = Gate()
    mixed = cluster.task(name="mixed", concurrency=12)(lambda slow: gate() if slow else None)
    for _ in range(3):  # with new threads, and then with idle ones
        gate.open.clear()
        with cluster.batch():
            tasks = [mixed.enqueue(number % 2 == 0) for number in range(12)]
        eventually(lambda: gate.inside == 6)
        assert [task.result(30) for task in tasks[1::2]] == [None] * 6
        gate.open.set()
        assert [task.result(30) for task in tasks] == [None] * 12


def test_tasks_that_get_no_thread_do_not_wait_behind_the_one_that_has(cluster, monkeypatch, caplog):
    gate, start, allowed = Gate(), threading.Thread.start, [True]

    def start_only_one(thread):
        if thread.name == "n1/task" and not (allowed and allowed.pop()):
            raise RuntimeError("can't start new thread")
        start(thread)

    scarce = cluster.task(name="scarce", concurrency=4, retries=0)(gate)
    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", start_only_one)
        with cluster.batch():
            tasks = [scarce.enqueue() for _ in range(4)]
        eventually(lambda: sum(any(f"{task.id}) is handed back" in text for text in caplog.messages) for task in tasks) == 3)
    eventually(lambda: gate.inside == 4)
    gate.open.set()
    assert [task.result(30) for task in tasks] == [None] * 4


def test_a_stop_amid_short_tasks_repeats_none_and_ends_the_threads(settings, monkeypatch):
    monkeypatch.setattr(places, "IDLE_TIME", 3600)
    calls, threads = [], set()

    def note(number: int) -> None:
        calls.append(number)
        threads.add(threading.current_thread())

    with Cluster(**settings) as first:
        short = first.task(name="short", concurrency=8)(note)
        with first.batch():
            for number in range(400):
                short.enqueue(number)
        eventually(lambda: len(calls) >= 50)
    eventually(lambda: not any(thread.is_alive() for thread in threads))
    with Cluster(**settings) as second:
        short = second.task(name="short", concurrency=8)(note)
        eventually(lambda: len(set(calls)) == 400)
        short.enqueue(400).result(30)
    assert sorted(calls) == list(range(401))


def test_parents_that_wait_leave_their_threads_to_their_children(cluster):
    @cluster.task
    def leaf(number: int) -> int:
        return number

    @cluster.task
    def parent(number: int) -> int:
        child = leaf.enqueue(number)
        return child.result() if number % 2 else asyncio.run(child.aresult())

    @cluster.task
    def countdown(number: int) -> int:
        return countdown.enqueue(number - 1).result() + 1 if number else 0

    assert [task.result(60) for task in [parent.enqueue(number) for number in range(12)]] == list(range(12))
    assert countdown.enqueue(7).result(60) == 7


@pytest.mark.parametrize("concurrency", [None, 100])
def test_functions_may_wait_for_each_other(cluster, concurrency):
    @cluster.task
    def ping(depth: int) -> int:
        return pong.enqueue(depth - 1).result() + 1 if depth else 0

    @cluster.task(concurrency=concurrency)
    def pong(depth: int) -> int:
        return ping.enqueue(depth - 1).result() + 1 if depth else 0

    with cluster.batch():
        tasks = [ping.enqueue(3) for _ in range(6)]
    assert [task.result(30) for task in tasks] == [3] * 6


def by_result(enqueue):
    return enqueue().result()


def by_status(enqueue):
    task = enqueue()
    eventually(lambda: task.status() == "succeeded")
    return task.result()


def by_timeouts(enqueue):
    task = enqueue()
    while True:
        with contextlib.suppress(TaskTimeout):
            return task.result(0)


def in_another_thread(enqueue):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(enqueue().result, 40).result()


def by_status_in_another_thread(enqueue):
    task = enqueue()
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(by_status, lambda: task).result()


def in_a_thread_that_enqueues(enqueue):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(lambda: enqueue().result(40)).result()


@pytest.mark.parametrize("wait", [by_status, by_timeouts, in_another_thread, by_status_in_another_thread, in_a_thread_that_enqueues])
def test_parents_may_wait_in_other_ways(cluster, monkeypatch, wait):
    monkeypatch.setattr(actor, "STALL", 0.1 if wait is in_a_thread_that_enqueues else 3600)
    monkeypatch.setattr(task_results, "LONGEST_WAIT", 0.2)
    together = threading.Barrier(3)

    @cluster.task(name=f"leaf-{wait.__name__}")
    def leaf(number: int) -> int:
        return number

    @cluster.task(name=wait.__name__, retries=0, grace=0)
    def parent(number: int) -> int:
        together.wait()
        return wait(lambda: leaf.enqueue(number))

    assert [task.result(30) for task in [parent.enqueue(number) for number in range(3)]] == [0, 1, 2]


@pytest.mark.parametrize("wait", [by_result, by_status])
def test_a_backlog_of_tasks_that_wait_for_their_own_function_stays_bounded(cluster, wait):
    """All functions in a queue of Django share one name, so this is usual there."""
    parents, counts = set(), []

    @cluster.task(name=f"one-queue-{wait.__name__}")
    def queue(number: int, is_parent: bool) -> int:
        if not is_parent:
            return number
        parents.add(number)
        counts.append(len(parents))
        total = wait(lambda: queue.enqueue(number, False)) + wait(lambda: queue.enqueue(1, False))
        parents.remove(number)
        return total

    with cluster.batch():
        tasks = [queue.enqueue(number, True) for number in range(12)]
    assert [task.result(60) for task in tasks] == list(range(1, 13))
    assert max(counts) <= 4


def test_a_waiting_task_lends_its_slot_to_tasks_that_it_needs_only_through_another(cluster):
    done = set()

    @cluster.task
    def gather(number: int, role: str) -> None:
        if role == "parent":
            gather.enqueue(number, "part")
            gather.enqueue(number, "collector").result()
        elif role == "part":
            done.add(number)
        elif number not in done:
            raise Retry(after=0.05)

    with cluster.batch():
        tasks = [gather.enqueue(number, "parent") for number in range(8)]
    assert [task.result(60) for task in tasks] == [None] * 8


def test_a_parent_continues_although_all_places_wait_for_it(cluster):
    others, child_may_end = Gate(), threading.Event()

    @cluster.task(concurrency=1)
    def child() -> None:
        child_may_end.wait()

    @cluster.task(name="holder")
    def parent() -> None:  # as if it held a lock that the others need
        child.enqueue().result()
        others.open.set()

    tasks = [parent.enqueue()] + [cluster.task(name=f"other-{number}", grace=0)(others).enqueue() for number in range(3)]
    eventually(lambda: others.inside == 3)
    child_may_end.set()
    assert [task.result(30) for task in tasks] == [None] * 4


def test_the_cluster_gets_the_latest_of_many_reports(cluster):
    may_end = threading.Event()

    @cluster.task
    def counts() -> None:
        for number in range(20_001):
            current_run().report(done=number, total=20_000, text="pages")
        may_end.wait()

    before = cluster.map("clock").put("key", 0)
    task = counts.enqueue()
    try:
        eventually(lambda: task.progress() == (20_000, 20_000, "pages"))
        assert cluster.map("clock").put("key", 1) - before < 200
    finally:
        may_end.set()


@pytest.mark.long
def test_a_task_that_computes_in_a_web_worker_gets_a_warning(cluster, monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "waitress.server", types.ModuleType("server"))
    monkeypatch.setattr(hogs, "WINDOW", 0.5)
    over = threading.Event()
    cluster.task(name="sleeps")(lambda: over.wait(120)).enqueue()

    @cluster.task
    def thumbnails() -> None:
        while not over.is_set():
            pass

    thumbnails.enqueue()
    try:
        (warning,) = eventually(lambda: [line for line in caplog.messages if "web worker" in line])
    finally:
        over.set()
    assert warning.startswith("the task thumbnails computes") and "process=True" in warning


@pytest.mark.parametrize(
    ("waits", "used", "total", "warns"),
    [
        pytest.param([0.005] * 50, 2.9, 3.0, True, id="a loop in Python"),
        pytest.param([0.0, 0.0, 4.0], 4.0, 4.1, True, id="one call that keeps the interpreter"),
        pytest.param([0.0001] * 50, 2.9, 3.0, False, id="a library that releases it"),
        pytest.param([0.005] * 50, 0.2, 3.0, False, id="the requests compute"),
        pytest.param([0.0, 0.0, 30.0], 0.02, 0.03, False, id="the process was paused"),
    ],
)
def test_only_tasks_that_hold_the_interpreter_are_blamed(waits, used, total, warns):
    assert ("the task resize computes" in hogs.complaint(waits, {"resize": used, "mail": 0.001}, total)) == warns


@pytest.mark.parametrize("kind", ["plain", "async"])
def test_each_task_of_a_quick_stream_keeps_its_own_context_and_ending(cluster, kind):
    """Most of these tasks follow each other in lanes. No task may notice that."""
    earlier = contextvars.ContextVar("earlier", default=None)
    calls = []
    blocks = threading.Event()

    def work(number: int) -> str:
        run = current_run()
        calls.append(number)
        assert earlier.get() is None
        earlier.set(number)
        if number % 100 == 40:
            raise ValueError(number)
        if number % 100 == 80:
            run.report(number)
        return run.id

    def plain(number: int) -> str:
        if number == 310:
            blocks.set()
            current_run().stopping.wait()
        return work(number)

    async def coroutine(number: int) -> str:
        if number == 310:
            blocks.set()
            await asyncio.Event().wait()
        return work(number)

    task = cluster.task(name=f"stream-{kind}", concurrency=2, retries=0)(plain if kind == "plain" else coroutine)
    with cluster.batch():
        results = [task.enqueue(number) for number in range(500)]
    blocked = results[310]
    others = {number: result for number, result in enumerate(results) if result is not blocked}
    for number, result in others.items():
        if number % 100 == 40:
            with pytest.raises(TaskFailed, match=f"ValueError: {number}"):
                result.result(30)
        else:
            assert result.result(30) == result.id
    assert sorted(calls) == list(others)
    assert blocks.wait(30)
    blocked.cancel()
    eventually(lambda: blocked.status() == "cancelled")
