"""How an `async` call begins and ends on an event loop that belongs to the application."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import sys
import threading
from functools import partial
from unittest import mock

import django.conf  # noqa: F401 - with Django, a second coroutine surrounds that of the function
import pytest

from coterie import Cluster, TaskFailed
from coterie.sdk.calls.coroutines import CoroutineRunner, Running
from coterie.testing import in_memory
from tests.support.waiting import eventually


class Loop(asyncio.SelectorEventLoop):
    def __init__(self):
        super().__init__()
        self.has_call = threading.Event()

    def call_soon_threadsafe(self, callback, *args, **options):
        handle = super().call_soon_threadsafe(callback, *args, **options)
        if isinstance(getattr(callback, "__self__", None), Running):
            self.has_call.set()
        return handle


@pytest.mark.parametrize("afterwards", ["closed", "stopped", "resumed"])
@pytest.mark.parametrize("passes", [0, 1])  # The first pass of the loop creates the call's asyncio task, and the second would begin it.
@pytest.mark.parametrize("kind", ["topic", "task"])
def test_a_call_whose_event_loop_ends_before_its_first_step_runs_once_without_a_warning(kind, passes, afterwards, recwarn, caplog):
    gc.collect()  # asyncio may log about the garbage of earlier tests
    caplog.clear()
    loops = run_until_repeated(kind, passes, afterwards)
    gc.collect()
    assert loops == ["another"]
    assert [str(warning.message) for warning in recwarn] == []
    assert [record.getMessage() for record in caplog.records if record.name == "asyncio"] == []


def run_until_repeated(kind, passes, afterwards):
    """Return the loop of each call. The cluster is local, so that the caller can collect it."""
    cluster, loops = Cluster(node_id="n1", repl_retry=0.05), []

    async def work(data: bytes) -> None:
        loops.append("first" if isinstance(asyncio.get_running_loop(), Loop) else "another")

    registered = cluster.task(retries=0)(work) if kind == "task" else cluster.on("t", each="node", name="work on t")(work)

    def main():
        cluster.start()
        registered.enqueue(b"x") if kind == "task" else cluster.publish("t", b"x")
        loop.has_call.wait(30)
        loop.call_soon(loop.stop) if passes else loop.stop()

    with in_memory(cluster), contextlib.closing(Loop()) as loop:
        loop.call_soon(main)
        loop.run_forever()
        assert loop.has_call.is_set()
        if afterwards == "closed":
            loop.close()
        with cluster:
            eventually(lambda: loops)
            if afterwards == "resumed":
                loop.run_until_complete(asyncio.sleep(0))  # its first pass runs what was left
    return loops


def test_an_async_task_runs_in_an_asyncio_task_while_a_test_patches_sleep():
    cluster, sleep, real_sleep, thread = Cluster(node_id="n1"), mock.AsyncMock(), asyncio.sleep, threading.current_thread()

    def sleep_in_this_thread(*args, **options):  # servers of other tests may run in other threads
        return (sleep if threading.current_thread() is thread else real_sleep)(*args, **options)

    @cluster.task(retries=0)
    async def work() -> int:
        await asyncio.sleep(30)
        return await asyncio.to_thread(int, "7")

    async def main():
        with cluster:
            return await asyncio.to_thread(work.enqueue().result, 30)

    with in_memory(cluster), mock.patch("asyncio.sleep", sleep_in_this_thread):
        assert asyncio.run(main()) == 7
    assert sleep.call_args_list == [mock.call(30)]


def test_an_exit_leaves_the_loop_if_its_signal_arrives_as_a_call_ends():
    async def main():
        runner = CoroutineRunner()
        runner.use_running()
        running = runner.start(partial(asyncio.sleep, 0), lambda cancel: None)
        running.ended.add_done_callback(lambda _: sys.exit(3))  # as a handler of SIGTERM would
        while not running.ended.done():
            await asyncio.sleep(0)

    with pytest.raises(SystemExit, match="3"):
        asyncio.run(main())


def test_a_function_cleans_up_on_its_loop_if_an_exit_arrives_in_one_of_its_steps():
    cluster, cleaned = Cluster(node_id="n1"), []

    @cluster.task(retries=0)
    async def work() -> None:
        task, steps = asyncio.current_task(), []

        def signal_arrives(frame, event, _):
            """Exit at the first place of the next step where Python would run a signal's handler."""
            if asyncio.current_task() is not task:
                steps.append("between")
            elif steps and event == "call" and not frame.f_code.co_flags & (inspect.CO_COROUTINE | inspect.CO_GENERATOR):
                sys.exit(3)

        try:
            sys.setprofile(signal_arrives)
            await asyncio.sleep(0)
            (lambda: None)()
        finally:
            await asyncio.sleep(0)
            cleaned.append(asyncio.current_task() is task)

    with in_memory(cluster), cluster, pytest.raises(TaskFailed, match="SystemExit"):
        work.enqueue().result(30)
    assert cleaned == [True]
