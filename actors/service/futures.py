"""Lets asyncio wait for the actors of a node, without blocking the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import weakref
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator
from functools import partial
from typing import Final, Generic, Protocol, Self, TypeVar

from coterie.actors.runtime import LightFuture

T = TypeVar("T")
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
            if loop is not None:
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(self._wake_all)

    def _wake_all(self) -> None:
        self._called = False  # first, so that a waiter that arrives from now on calls again
        while self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)


_wakeups: Final[weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Wakeups]] = weakref.WeakKeyDictionary()


class _Held(threading.local):
    loops: set[_Wakeups] | None = None  # inside `waking_together`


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
    return waiter, partial(wakeups.wake, waiter)


async def resolved(future: LightFuture[T]) -> T:
    """Await a `LightFuture`, and return its result.

    If the caller is cancelled, the request may still take effect.
    """
    waiter, wake = waker()
    future.on_done(wake)
    await waiter
    return future.get(timeout=0)


class Stream(Protocol[T_co]):
    """The interface that `AsyncStream` wraps. `EventStream` is an example."""

    @property
    def closed(self) -> bool: ...

    def get(self, timeout: float | None = None) -> T_co | None: ...

    def on_change(self, wake: Callable[[], object]) -> None: ...

    def close(self) -> None: ...


class AsyncStream(AsyncIterator[T], Generic[T]):
    """A stream as an async iterator.

    It opens when you request the first item, or when you `await` it. At the end, call `close()`, or use `async with`.
    Only one task may use the iterator.
    """

    def __init__(self, subscribe: Callable[[], Awaitable[Stream[T]]]) -> None:
        self._subscribe = subscribe
        self._stream: Stream[T] | None = None
        self._changed = asyncio.Event()
        self._closing = threading.Event()

    def __await__(self) -> Generator[object, None, Self]:
        return self._opened().__await__()

    async def _opened(self) -> Self:
        if self._stream is None and not self._closing.is_set():
            loop = asyncio.get_running_loop()
            self._stream = stream = await self._subscribe()
            if self._closing.is_set():  # `close` was called while we waited
                stream.close()

            def wake() -> None:
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(self._changed.set)

            stream.on_change(wake)
        return self

    async def __anext__(self) -> T:
        await self._opened()
        while (stream := self._stream) is not None:
            self._changed.clear()
            closed = stream.closed
            item = stream.get(timeout=0)
            if item is not None:
                return item
            if closed:
                break
            await self._changed.wait()
        raise StopAsyncIteration

    def close(self) -> None:
        """End the stream, and any loop over it."""
        self._closing.set()
        if self._stream is not None:
            self._stream.close()

    async def __aenter__(self) -> Self:
        return await self._opened()

    async def __aexit__(self, *_: object) -> None:
        self.close()
