"""Lets asyncio wait for the actors of a node, without blocking the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Generator
from typing import Protocol, Self, TypeVar

from coterie.actors.runtime.wakeups import resolved as resolved
from coterie.actors.runtime.wakeups import waker as waker
from coterie.actors.runtime.wakeups import waking_together as waking_together

T_co = TypeVar("T_co", covariant=True)


class Stream(Protocol[T_co]):
    """The interface that `AsyncStream` wraps. `EventStream` is an example."""

    @property
    def closed(self) -> bool: ...

    def get(self, timeout: float | None = None) -> T_co | None: ...

    def on_change(self, wake: Callable[[], object]) -> None: ...

    def close(self) -> None: ...


class AsyncStream[T](AsyncIterator[T]):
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
            if self._closing.is_set():  # `close` was called during the wait for the subscription.
                stream.close()

            def wake() -> None:
                with contextlib.suppress(RuntimeError):  # The loop may be closed.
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
