"""Futures for the replies of actors."""

from __future__ import annotations

import _thread
import queue
import sys
import threading
import time
from collections.abc import Callable, Generator, Sequence
from typing import Any, TypeVar

import pykka

from coterie.actors.host_process import forks
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.runtime.long_waits import LONG_WAIT, notifier
from coterie.transport.interruptions import is_interruption, raise_if_interrupted
from coterie.transport.logs import Log

T = TypeVar("T", default=Any)

LOG = Log("coterie.future")

WhenDone = Callable[["LightFuture", Callable[["LightFuture"], object]], None]  # This is the type of `Actor.when_done`.

_waiting = threading.Lock()  # This lock guards the waiter lists of all futures. It is held for only a few instructions.


def _after_fork() -> None:
    # A thread of the parent process may have held the lock.
    global _waiting  # noqa: PLW0603
    _waiting = threading.Lock()


forks.reset_after_fork(_after_fork)


class LightFuture(pykka.Future[T]):
    """A faster `pykka.Future` with callbacks."""

    __slots__ = ("_done", "_error", "_value", "_waiters")

    # pykka keeps its get-hook in instance attributes. As class attributes, they need no memory in futures without a hook.
    _get_hook: Callable[[float | None], Any] | None = None
    _get_hook_result: Any = None

    def __init__(self) -> None:
        self._done = False
        self._value: T = None  # type: ignore[assignment]
        self._error: BaseException | None = None
        self._waiters: tuple[Callable[[], Any], ...] = ()

    @property
    def done(self) -> bool:
        return self._done

    def set(self, value: Any = None) -> None:
        """Resolve the future with a value.

        Raises:
            queue.Full: The future is already resolved, as in pykka.
        """
        if self._done or self._get_hook is not None:
            raise queue.Full
        self._value = value
        self._done = True
        if self._waiters:
            self._wake()

    def fail(self, error: BaseException) -> None:
        """Resolve the future with an error, which `get` then raises."""
        if self._done or self._get_hook is not None:
            raise queue.Full
        self._error = error
        self._done = True
        if self._waiters:
            self._wake()

    def settle(self, work: Callable[[], object]) -> None:
        """Resolve the future with what `work` returns or raises."""
        try:
            value = work()
        except Exception as error:  # noqa: BLE001
            # The error is raised where the future is read.
            self.fail(error)
            raise_if_interrupted(error)
        else:
            self.set(value)

    def set_exception(self, exc_info: Any = None) -> None:
        error = (exc_info or sys.exc_info())[1]
        self.fail(error if error is not None else RuntimeError("set_exception was called without an exception"))

    def set_get_hook(self, func: Any) -> None:
        if self._done:
            raise queue.Full
        self._hook_lock = threading.RLock()
        self._get_hook = func

    def _run_hook(self, hook: Callable[[float | None], T], timeout: float | None) -> T:
        """Get the value from the hook, which runs once for all threads unless it raises."""
        began = time.monotonic()
        if not self._hook_lock.acquire(blocking=False):
            if not self._hook_lock.acquire(timeout=-1 if timeout is None else max(0.0, timeout)):
                raise pykka.Timeout(f"{timeout} seconds")
            timeout = None if timeout is None else max(0.0, timeout - (time.monotonic() - began))
        try:
            if not self._done:
                self._value = hook(timeout)
                self._done = True
            return self._value
        finally:
            self._hook_lock.release()

    def on_done(self, callback: Callable[[], Any]) -> None:
        """Call `callback()` when the future is resolved, or now if it already is.

        The callback usually runs in the thread that resolves the future. It must not block or raise.
        """
        with _waiting:
            self._waiters = (*self._waiters, callback)
        if self._done:
            self._wake()

    def drop_callbacks(self) -> None:
        """Forget the callbacks of a future that nobody will resolve."""
        self._waiters = ()

    def pass_to(self, other: LightFuture | None) -> None:
        """Pass this future's value or error on to `other`, unless that is resolved."""

        def passed() -> None:
            if other is not None and not other.done:
                if self._error is not None:
                    other.fail(self._error)
                else:
                    other.set(self._value)

        self.on_done(passed)

    def get(self, *, timeout: float | None = None) -> T:
        """Return the value or raise the error.

        Raises:
            pykka.Timeout: The future was not resolved within `timeout` seconds.
        """
        if not self._done:
            if self._get_hook is not None:
                return self._run_hook(self._get_hook, timeout)
            lock = _thread.allocate_lock()
            lock.acquire()
            self.on_done(lock.release)
            left = timeout
            notify = notifier()
            while notify is not None and (left is None or left > LONG_WAIT) and not lock.acquire(timeout=LONG_WAIT):
                left = None if left is None else left - LONG_WAIT
                if not notify():  # `notify` returns True if it wants a further notice.
                    break
            if not (self._done or lock.acquire(timeout=-1 if left is None else max(0.0, left))):
                raise pykka.Timeout(f"{timeout} seconds")
        if self._error is not None:
            try:
                raise self._error.with_traceback(None)
            finally:
                # The traceback would otherwise keep this future and the callers' variables in memory.
                self = None  # type: ignore[assignment]  # noqa: PLW0642
        return self._value

    def __await__(self) -> Generator[Any, None, T]:
        """Wait without blocking asyncio's event loop, which pykka's futures do."""
        asyncio = sys.modules.get("asyncio")
        if asyncio is None or (loop := asyncio._get_running_loop()) is None:
            return (yield from super().__await__())
        if self._get_hook is not None and not self._done:
            return (yield from loop.run_in_executor(None, self.get))  # type: ignore[no-any-return]
        with IMPORTING:
            from coterie.actors.runtime.wakeups import resolved
        return (yield from resolved(self).__await__())

    __iter__ = __await__

    @property
    def error(self) -> BaseException | None:
        """The error, or None if the future has a value or is not resolved yet."""
        return self._error

    def _wake(self) -> None:
        with _waiting:
            waiters, self._waiters = self._waiters, ()
        interruption = None
        for waiter in waiters:
            try:
                waiter()
            except Exception as error:
                if is_interruption(error):
                    interruption = error  # The interruption is raised later, since other threads may wait for the remaining callbacks.
                else:
                    LOG.exception("a callback of a future failed")
        if interruption is not None:
            raise_if_interrupted(interruption)


def succeeded(value: object = None) -> LightFuture:
    """Return a future that already has `value`."""
    future = LightFuture()
    future.set(value)
    return future


def refused(error: BaseException) -> LightFuture:
    """Return a future that has already failed with `error`."""
    future = LightFuture()
    future.fail(error)
    return future


def then(future: LightFuture, convert: Callable[[Any], Any]) -> LightFuture:
    """Return a future with `convert` of the result of `future`, or with the error."""
    converted = LightFuture()
    future.on_done(lambda: converted.settle(lambda: convert(future.get(timeout=0))))
    return converted


def gather(futures: Sequence[LightFuture]) -> LightFuture:
    """Return a future that yields None once all `futures` have a value or an error."""
    gathered = LightFuture()
    if not futures:
        gathered.set(None)
    countdown = iter(range(len(futures) - 1, -1, -1))  # `next()` is atomic, so exactly one callback sees 0.

    def one_more() -> None:
        if next(countdown) == 0:
            gathered.set(None)

    for future in futures:
        future.on_done(one_more)
    return gathered


def run_in_thread(name: str, work: Callable[[], Any]) -> LightFuture:
    """Run `work` in a new thread. Returns the future of its result."""
    future = LightFuture()

    def run() -> None:
        try:
            future.set(work())
        except BaseException as error:  # noqa: BLE001
            # The error is raised where the future is read.
            future.fail(error)

    forks.own_thread(name, run).start()
    return future
