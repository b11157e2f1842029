"""Signals' handlers behave as without coterie while our calls run on the main thread's event loop."""

import asyncio
import signal
import sys

import pytest

from coterie.sdk.calls import exits
from coterie.sdk.calls.coroutines import CoroutineRunner
from coterie.sdk.calls.interruptions import LoopEnded
from coterie.sdk.calls.signals import SIGNALS

NUMBER = signal.SIGUSR2


def leave(*_):
    sys.exit(7)


@pytest.fixture(autouse=True)
def handler(monkeypatch):
    monkeypatch.setattr(exits, "_guard", None)
    monkeypatch.setattr(exits.ExitGuard, "_insist", lambda *_: None)  # No signal is repeated while pytest runs other tests.
    before = {number: signal.getsignal(number) for number in SIGNALS}
    signal.signal(NUMBER, leave)
    yield
    for number, earlier in before.items():
        if earlier is not None and signal.getsignal(number) is not earlier:
            signal.signal(number, earlier)


def run(function, calls, factory=None):
    """Call a function as coterie does, on the loop of an application. Add its call to `calls`."""

    async def main():
        asyncio.get_running_loop().set_task_factory(factory)
        runner = CoroutineRunner()
        runner.use_running()
        calls.append(runner.start(function, lambda cancel: None))
        ended = asyncio.Event()
        calls[-1].ended.add_done_callback(lambda _: ended.set())
        await ended.wait()

    asyncio.run(main())


@pytest.mark.parametrize("factory", [None, asyncio.eager_task_factory])
def test_an_exit_in_the_first_step_of_a_call_ends_the_loop(factory):
    async def function():
        signal.raise_signal(NUMBER)
        await asyncio.Event().wait()

    with pytest.raises(SystemExit, match="7"):
        run(function, calls := [], factory)
    assert isinstance(calls[0].ended.exception(0), LoopEnded)


def test_a_handler_that_calls_the_earlier_one_gets_its_exit():
    seen = []

    async def function():
        def chained(number, frame):
            try:
                earlier(number, frame)
                seen.append("the earlier handler has returned")
            except SystemExit:
                sys.exit(8)

        earlier = signal.signal(NUMBER, chained)
        CoroutineRunner.call_begins()
        signal.raise_signal(NUMBER)
        await asyncio.Event().wait()

    with pytest.raises(SystemExit) as raised:
        run(function, [])
    assert (raised.value.code, seen) == (8, [])


def test_the_handler_looks_the_same_during_a_call_and_is_the_same_afterwards():
    async def function():
        return signal.getsignal(NUMBER) == leave, signal.getsignal(NUMBER).__name__

    run(function, calls := [])
    assert calls[0].ended.result() == (True, "leave")
    assert signal.getsignal(NUMBER) is leave


def test_the_applications_own_task_gets_the_exit_at_once():
    seen = []

    async def main():
        runner = CoroutineRunner()
        runner.use_running()
        began = asyncio.Event()

        async def function():
            began.set()
            await asyncio.Event().wait()

        runner.start(function, lambda cancel: None)
        await began.wait()
        try:
            signal.raise_signal(NUMBER)
        except SystemExit as error:
            seen.append(error.code)

    asyncio.run(main())
    assert seen == [7]


def test_a_handler_of_the_loop_is_left_alone():
    async def function():
        loop, called = asyncio.get_running_loop(), asyncio.Event()
        loop.add_signal_handler(NUMBER, called.set)
        before = signal.getsignal(NUMBER)
        CoroutineRunner.call_begins()
        signal.raise_signal(NUMBER)
        await called.wait()
        return signal.getsignal(NUMBER) is before

    run(function, calls := [])
    assert calls[0].ended.result() is True


def test_a_functions_own_exit_fails_only_its_call():
    async def function():
        sys.exit(3)

    run(function, calls := [])
    assert calls[0].ended.exception().code == 3


def test_ctrl_c_is_as_before_after_a_loop_that_has_cut_off_a_call():
    signal.signal(signal.SIGINT, signal.default_int_handler)

    async def main():
        runner = CoroutineRunner()
        runner.use_running()
        began = asyncio.Event()

        async def function():
            began.set()
            await asyncio.Event().wait()

        runner.start(function, lambda cancel: None)
        await began.wait()

    asyncio.run(main())
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_no_call_begins_while_the_program_cleans_up_after_an_exit(monkeypatch):
    monkeypatch.setattr(exits, "PATIENCE", 0)
    monkeypatch.setattr(exits, "AFTERMATH", 3600)
    calls, begun = [], []

    async def function():
        begun.append(True)
        signal.raise_signal(NUMBER)
        await asyncio.Event().wait()

    async def main():
        runner = CoroutineRunner()
        runner.use_running()
        runner.start(function, lambda cancel: None)
        try:
            await asyncio.Event().wait()
        finally:
            ended = asyncio.Event()
            calls.append(runner.start(function, lambda cancel: None))
            calls[0].ended.add_done_callback(lambda _: ended.set())
            await ended.wait()

    with pytest.raises(SystemExit, match="7"):
        asyncio.run(main())
    assert (begun, type(calls[0].ended.exception(0))) == ([True], LoopEnded)
