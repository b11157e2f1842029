"""Runs the coroutines of `async` jobs, tasks and topic functions.

A service without such functions never imports this module, or asyncio.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import os
import threading
import time
import types
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Generator
from concurrent.futures import CancelledError, Future, InvalidStateError
from functools import partial
from operator import attrgetter
from typing import Any, Final, TypeVar, cast

from coterie.actors.errors import describe
from coterie.actors.host_process import forks
from coterie.sdk.calls import exits
from coterie.sdk.calls.green_loops import private_loop
from coterie.sdk.calls.interruptions import OURS, Began, LoopEnded

# A call checks at this interval, in seconds, that its event loop still runs. A loop that stays stopped this long has ended.
LOOP_CHECK: Final = 1.0
LOOP_POLL: Final = 0.02  # A stopped event loop is checked at this interval, in seconds.


T = TypeVar("T")
Call = Callable[[], Awaitable[object]]

# This variable holds the witness task of the current call. See `Running`.
_WITNESS: Final = contextvars.ContextVar["asyncio.Task[None] | None"]("coterie_witness", default=None)


class _Wrapped(Coroutine[object, object, T]):
    """Passes each step on to another coroutine."""

    # These are properties, because a method would add a frame.
    # A signal handler could raise in that frame, and end the task without the coroutine's cleanup.
    send: Any = property(attrgetter("_inner.send"))
    throw: Any = property(attrgetter("_inner.throw"))

    def __init__(self, inner: Coroutine[object, object, T]) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> object:  # Debuggers and anyio read attributes such as `cr_frame`.
        return getattr(self._inner, name)

    def __await__(self) -> Generator[object, object, T]:
        return self._inner.__await__()

    def close(self) -> None:
        self._inner.close()


class _Contained(_Wrapped[object]):
    """The coroutine of an asyncio task that a function has created.

    asyncio raises a SystemExit or KeyboardInterrupt of a task out of the loop, which ends the server. So they become ordinary errors.
    """

    def send(self, value: object) -> object:
        return self._step(self._inner.send, value)

    def throw(self, *error: object) -> object:
        return self._step(self._inner.throw, *error)

    def _step(self, step: Callable[..., object], *args: object) -> object:
        try:
            return step(*args)
        except (SystemExit, KeyboardInterrupt) as error:
            raise RuntimeError(f"an asyncio task raised {describe(error)}") from error


class TaskFactory:
    """Contains the tasks of our functions, and leaves those of the application alone."""

    def __init__(self, earlier: Callable[..., object] | None) -> None:
        self._earlier = earlier

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        if OURS.get() and inspect.iscoroutine(coroutine):
            coroutine = _Contained(coroutine)
        return asyncio.Task(coroutine, loop=loop, **options) if self._earlier is None else self._earlier(loop, coroutine, **options)

    @classmethod
    def install(cls, loop: asyncio.AbstractEventLoop) -> None:
        earlier = loop.get_task_factory()
        # asyncio's eager factory stays in place, because anyio must recognize it.
        if not isinstance(earlier, cls) and getattr(earlier, "__module__", "") != "asyncio.tasks":
            loop.set_task_factory(cls(earlier))


class Running:
    """A call on an event loop.

    An application that ends cancels all tasks of its loop. The call then ends with LoopEnded, however its function reacts.
    An idle task is the witness of that, since nobody else has a reason to cancel it.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, borrowed: bool, call: Call, began: Began) -> None:
        self.loop = loop
        self.ended = Future[object]()  # If the loop ends before the call, this future stays unresolved until `abandon` is called.
        self._borrowed = borrowed  # A borrowed loop belongs to the application, which may end it.
        self._task: asyncio.Task[None] | None = None
        self._witness: asyncio.Task[None] | None = None
        # The loop needs no waking while one of its tasks runs. With gevent, the running loop alone doesn't prove that.
        is_awake = asyncio._get_running_loop() is loop and asyncio.current_task() is not None
        self._beginning = (loop.call_soon if is_awake else loop.call_soon_threadsafe)(self._begin, call, began)

    def _begin(self, call: Call, began: Began) -> None:
        TaskFactory.install(self.loop)
        task = self._task = self.loop.create_task(_begun(self._await(call)))
        task.add_done_callback(self._cancelled)
        if self._borrowed:
            # The witness bypasses the task factory, which may trace each task.
            self._witness = asyncio.Task(_begun(_outlast(task)), loop=self.loop)
            self._witness._log_destroy_pending = False  # type: ignore[attr-defined]
            exits.guard(task, self._witness)
        began(partial(self.loop.call_soon_threadsafe, task.cancel))

    async def _await(self, call: Call) -> None:
        await _pause()  # `_begun` requires this first line.
        if self._task is None:  # An eager task factory has come here before `_begin` has guarded the task.
            await _pause()
        if self.ended.done():  # The call was abandoned, and the application now runs the loop again.
            return
        OURS.set(True)
        _WITNESS.set(self._witness)
        with contextlib.suppress(InvalidStateError):  # The call may have been abandoned meanwhile.
            try:
                if exits.is_exiting():  # The loop runs on for the program's cleanup, which new work would delay.
                    await asyncio.sleep(exits.PATIENCE)  # Without a pause, the call would be repeated at once.
                    raise LoopEnded
                result = await call()
            except asyncio.CancelledError, GeneratorExit:
                raise
            except BaseException as error:  # noqa: BLE001 - asyncio would raise a SystemExit out of the loop, and end the server.
                self.ended.set_exception(LoopEnded() if _all_cancelled(self._task, self._witness) else error)
            else:
                if _all_cancelled(self._task, self._witness):
                    self.ended.set_exception(LoopEnded())
                else:
                    self.ended.set_result(result)

    def _cancelled(self, task: asyncio.Future[None]) -> None:
        with contextlib.suppress(InvalidStateError):  # The call may already have its result.
            if _all_cancelled(self._task, self._witness):
                self.ended.set_exception(LoopEnded())
            elif task.cancelled():
                self.ended.cancel()
            elif (error := task.exception()) is not None:
                self.ended.set_exception(error)

    def abandon(self) -> None:
        """Fail the call, because its event loop has ended."""
        self._beginning.cancel()  # The application may run the loop again, after the next call has begun.
        if self._task is not None:
            # The call is repeated, so asyncio need not report the pending task as an error.
            self._task._log_destroy_pending = False  # type: ignore[attr-defined]
            with contextlib.suppress(RuntimeError):  # The loop may be closed.
                self.loop.call_soon_threadsafe(self._task.cancel)
        with contextlib.suppress(InvalidStateError):
            self.ended.set_exception(LoopEnded())


def _begun(coroutine: Coroutine[object, object, None]) -> Coroutine[object, object, None]:
    """Run the first line of a coroutine, which must be `await _pause()`.

    A loop may end before the first step of a task, and Python warns about a coroutine that has never begun.
    """
    coroutine.send(None)
    return _Wrapped(coroutine)  # A task factory can't await a bare coroutine that has already begun.


@types.coroutine
def _pause() -> Generator[None]:
    """Act like `asyncio.sleep(0)`, which an application's tests may replace."""
    yield


def _discard(awaitable: Awaitable[object]) -> None:
    """Close a coroutine that has never begun, about which Python would warn."""
    if inspect.iscoroutine(awaitable) and inspect.getcoroutinestate(awaitable) == inspect.CORO_CREATED:
        awaitable.close()


async def _outlast(task: asyncio.Task[None]) -> None:
    await _pause()  # `_begun` requires this first line.
    if not task.done():
        await asyncio.wait((task,))


def _all_cancelled(task: asyncio.Task[object] | None, witness: asyncio.Task[None] | None) -> bool:
    return task is not None and witness is not None and task.cancelling() > 0 and witness.cancelling() > 0


class CoroutineRunner:
    """Runs coroutines on the application's event loop, or else on one in a thread."""

    def __init__(self) -> None:
        self._given: asyncio.AbstractEventLoop | None = None  # This is the application's loop, if it has provided one.
        self._own: asyncio.AbstractEventLoop | None = None
        self._process = 0
        self._end_own: Callable[[], object] = lambda: None

    def end_thread(self) -> None:
        """End our own event loop. The next call starts another one."""
        self._end_own()
        self._own = None

    def use_running(self) -> None:
        """Use the event loop of the caller from now on, if there is one."""
        try:
            self._given, self._own, self._process = asyncio.get_running_loop(), None, os.getpid()
        except RuntimeError:
            return

    def start(self, call: Call, began: Began) -> Running:
        """Await `call()` in the caller's context. The caller must watch the result.

        See `loop.EventLoop.call` for `began`.
        """
        loop = self._current()
        return Running(loop, loop is self._given, call, began)

    @staticmethod
    def current_task() -> object:
        """Return the asyncio task that runs in this thread, or None."""
        with contextlib.suppress(RuntimeError):
            return asyncio.current_task()
        return None

    @staticmethod
    def call_begins() -> None:
        """Note that a task that serves many calls begins the next one."""
        exits.guard()

    @staticmethod
    def is_closing() -> bool:
        """Return whether the application has cancelled this call with all other tasks.

        `asyncio.run` does that at its end.
        """
        return _all_cancelled(asyncio.current_task(), _WITNESS.get())

    def run(self, awaitable: Awaitable[T], began: Began, around: Callable[[Awaitable[T]], Awaitable[T]] = lambda bare: bare) -> T:
        """Wait until `around(awaitable)` has finished, and return its result."""
        try:
            running = self.start(partial(around, awaitable), began)
        except Exception:  # The loop has just closed, or the system refused a thread for a new one.
            _discard(awaitable)
            raise
        while not running.ended.done():
            with contextlib.suppress(TimeoutError, CancelledError):
                running.ended.exception(LOOP_CHECK)
            if not running.ended.done() and has_ended(running.loop):
                running.abandon()
        _discard(awaitable)
        if (error := running.ended.exception()) is not None:  # `Future.result` would overlook an exception whose truth value is false.
            raise error
        return cast(T, running.ended.result())

    def _current(self) -> asyncio.AbstractEventLoop:
        with _starting():
            if self._process != os.getpid():  # The threads of the event loops don't survive a fork.
                self._given, self._own, self._process = None, None, os.getpid()
            if self._given is not None and (self._given.is_running() or (self._own is None and not has_ended(self._given))):
                return self._given
            if self._own is None or self._own.is_closed():
                self._own, running, unused = asyncio.new_event_loop(), threading.Event(), threading.Event()
                self._own.call_soon(running.set)
                forks.own_thread("coterie/async-functions", partial(_run, self._own, unused)).start()
                self._end_own = end = weakref.finalize(self, _end, self._own, unused)
                end.atexit = False
                running.wait()
            return self._own


def has_ended(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether an event loop is closed or stays stopped.

    Between two calls of `run_until_complete`, it is stopped only for a moment.
    """
    until = time.monotonic() + LOOP_CHECK
    while not loop.is_running() and not loop.is_closed() and time.monotonic() < until:
        time.sleep(LOOP_POLL)
    return not loop.is_running()


def _run(loop: asyncio.AbstractEventLoop, unused: threading.Event) -> None:
    with contextlib.closing(loop), private_loop():
        while not unused.is_set():  # The loop restarts if a function stops it or a callback exits, so that the other functions continue.
            with contextlib.suppress(SystemExit, KeyboardInterrupt):
                loop.run_forever()


def _end(loop: asyncio.AbstractEventLoop, unused: threading.Event) -> None:
    unused.set()
    with contextlib.suppress(RuntimeError):  # The loop may be closed.
        loop.call_soon_threadsafe(loop.stop)


_starting: Final = forks.ProcessLock()
