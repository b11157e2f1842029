"""Lets asyncio wait for futures of actors, without blocking the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, Protocol, TypeVar

from coterie.actors.runtime.long_waits import LONG_WAIT, Notify, notifier

T_co = TypeVar("T_co", covariant=True)


class _Wakeups:
    """Wakes the tasks of an event loop in batches.

    Each call into the loop costs a system call, so one call wakes all tasks whose answers have arrived by then.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = weakref.ref(loop)
        self._waiters: deque[asyncio.Future[None]] = deque()
        self._called = False

    def wake(self, waiter: asyncio.Future[None]) -> None:
        """Wake the task that awaits `waiter`. Any thread may call this."""
        self._waiters.append(waiter)
        if _held.loops is None:
            self.call_loop()
        else:
            _held.loops.add(self)

    def call_loop(self) -> None:
        if not self._called:
            self._called = True
            loop = self._loop()
            if loop is None:
                return
            # Only a signal handler can run in the loop's thread while the loop sleeps, and it is in no task.
            if asyncio._get_running_loop() is loop and asyncio.current_task() is not None:
                loop.call_soon(self._wake_all)
            else:
                with contextlib.suppress(RuntimeError):  # The loop may be closed.
                    loop.call_soon_threadsafe(self._wake_all)

    def _wake_all(self) -> None:
        self._called = False  # The flag is cleared first, so that a waiter that arrives from now on calls the loop again.
        while self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)


_wakeups: Final[weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Wakeups]] = weakref.WeakKeyDictionary()


class _Held(threading.local):
    loops: set[_Wakeups] | None = None  # This is a set only inside `waking_together`.


_held: Final = _Held()


@contextlib.contextmanager
def waking_together() -> Iterator[None]:
    """Call each loop once, at the end of the block.

    Each call releases the GIL. So a loop could take its tasks one by one, and this thread would wait for the GIL after each.
    """
    loops = _held.loops = set[_Wakeups]()
    try:
        yield
    finally:
        _held.loops = None
        for wakeups in loops:
            wakeups.call_loop()


def waker() -> tuple[asyncio.Future[None], Callable[[], None]]:
    """Return a future of this loop, and a thread-safe function that resolves it."""
    loop = asyncio.get_running_loop()
    wakeups = _wakeups.get(loop)
    if wakeups is None:
        wakeups = _wakeups[loop] = _Wakeups(loop)
    waiter = loop.create_future()
    if (notify := notifier()) is not None:
        loop.call_later(LONG_WAIT, _report_wait, waiter, notify)
    return waiter, partial(wakeups.wake, waiter)


def _report_wait(waiter: asyncio.Future[None], notify: Notify) -> None:
    if not waiter.done() and notify():
        waiter.get_loop().call_later(LONG_WAIT, _report_wait, waiter, notify)


class _Resolvable(Protocol[T_co]):
    """A `LightFuture`, whose module imports this one."""

    def on_done(self, callback: Callable[[], object]) -> None: ...
    def get(self, *, timeout: float | None = None) -> T_co: ...


async def resolved[T](future: _Resolvable[T]) -> T:
    """Await a `LightFuture`, and return its result.

    If the caller is cancelled, the request may still take effect.
    """
    waiter, wake = waker()
    future.on_done(wake)
    await waiter
    return future.get(timeout=0)
