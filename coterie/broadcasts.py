"""Listeners for broadcasts: `cluster.listen(name)` returns one."""

from __future__ import annotations

import time
import weakref
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from typing import Any, Final, Self, TypeVar

import pykka

from coterie.actors.errors import CoterieError, InvalidRequest, UndecodablePayload
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.arguments import whole
from coterie.actors.runtime.durations import LONGEST, Duration, seconds
from coterie.sdk.actor_call import warn_of_bypass
from coterie.sdk.calls import shutdown
from coterie.sdk.futures import resolved
from coterie.sdk.link import first_call
from coterie.sdk.payloads.renames import decoder
from coterie.sdk.shared.broadcast_checks import check_broadcast_name, encode_broadcast
from coterie.sdk.shared.listeners import Hubs, Inbox, positive
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged
from coterie.transport.logs import Log

__all__ = ["AsyncListener", "Listener"]

T = TypeVar("T")

_LOG: Final = Log("coterie.broadcasts")


class Broadcasts(Hubs):
    """The broadcasts of one cluster object."""

    def send(self, name: str, value: object, timeout: Duration | None) -> LightFuture[bool]:
        """Check a broadcast, and begin it. Raises InvalidRequest, PayloadTooLarge."""
        warn_of_bypass("the cluster's own broadcast", "self.node.broadcast(…), with on_commit=False if it must leave at once")
        name = check_broadcast_name(name)
        data = encode_broadcast(value)
        limit = None if timeout is None else positive("timeout", timeout, seconds)
        return first_call.within(limit, self.current).broadcast(name, data, limit)

    def listen(self, name: str, kind: Any, capacity: int, max_age: Duration) -> Listener[Any]:
        return Listener(self, name, kind, capacity, max_age)


class _ListenerBase[T]:
    def __init__(self, hubs: Hubs, name: str, kind: Any, capacity: int, max_age: Duration) -> None:
        self.name = check_broadcast_name(name)
        self._decode: Callable[[bytes], T] = decoder(kind, is_lenient=True)  # A broadcast carries no class.
        limits = positive("capacity", capacity, whole), positive("max_age", max_age, seconds)
        self._inbox = Inbox(hubs.current(), *limits)
        self._registered: LightFuture[None] | None = None
        self._failures = Repeats(FAILURES_EVERY)
        self._finalizer = weakref.finalize(self, self._inbox.hub.abandoned.append, (self.name, self._inbox))
        shutdown.end_with_server(self)

    @property
    def missed(self) -> int:
        """The number of messages that this listener has missed so far.

        Nobody knows what an interruption has cost, such as the restart of a node. So its start and its end count as one each.
        """
        self._inbox.expire()
        return self._inbox.missed

    @property
    def closed(self) -> bool:
        """Whether no further message will come."""
        return self._inbox.ended

    def close(self) -> None:
        """Stop listening, and end any loop over the messages. Any thread may call this."""
        self._finalizer.detach()
        self._inbox.close(self.name)

    def _interrupt(self, error: CoterieError) -> None:
        self._inbox.end(error)

    def _register(self) -> LightFuture[None]:
        if self._registered is None:
            self._registered = self._inbox.hub.add(self.name, self._inbox)
            if self._inbox.ended:
                self.close()
        return self._registered

    def _decoded(self, data: bytes) -> tuple[T] | None:
        """Decode a message, or skip it. One bad sender must not end the loop."""
        try:
            return (self._decode(data),)
        except UndecodablePayload as error:
            self._inbox.drop(1)
            if (held := self._failures.held_back("undecodable")) is not None:
                _LOG.warning("a listener of %r skips a message that doesn't fit its type: %s%s", self.name, error, not_logged(held))
            return None

    def _deadline(self, timeout: Duration | None) -> float | None:
        try:
            return None if timeout is None else time.monotonic() + min(seconds(timeout), LONGEST)
        except ValueError as error:
            raise InvalidRequest(f"timeout={timeout!r:.80}: {error}") from None

    def _timed_out(self, timeout: Duration | None) -> TimeoutError:
        return TimeoutError(f"no message for {self.name!r} within timeout={timeout!r}")

    def _is_closed(self) -> InvalidRequest:
        return InvalidRequest(f"the listener of {self.name!r} is closed; listen again")


class Listener(_ListenerBase[T], Iterator[T]):
    """The messages of one name, from now on: `for message in listener`.

    At the end, call `close()`, or use `with`. The loop ends after `close()` or `Cluster.stop()`.
    If the listener ends for any other reason, the loop raises a `CoterieError`.
    """

    def __init__(self, hubs: Hubs, name: str, kind: Any, capacity: int, max_age: Duration) -> None:
        super().__init__(hubs, name, kind, capacity, max_age)
        try:
            self._register().get()
        except BaseException:
            self.close()
            raise

    def get(self, timeout: Duration | None = None) -> T:
        """Return the next message.

        Args:
            timeout: Maximum seconds to wait. None: forever.

        Raises:
            TimeoutError: No message has come. The listener continues.
            InvalidRequest: The listener is closed.
        """
        if (found := self._wait(timeout)) is None:
            raise self._is_closed()
        return found[0]

    def _wait(self, timeout: Duration | None) -> tuple[T] | None:
        until = self._deadline(timeout)
        try:
            while (data := self._inbox.get(until)) is not None:
                if found := self._decoded(data):
                    return found
        except pykka.Timeout:
            raise self._timed_out(timeout) from None
        return None

    def __next__(self) -> T:
        if (found := self._wait(None)) is None:
            raise StopIteration
        return found[0]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncListener(_ListenerBase[T], AsyncIterator[T]):
    """A `Listener` for asyncio: `async for message in listener`.

    It begins to listen with `async with`, with `await`, or when you request the first message. Cancelling a read loses no message.
    """

    def __await__(self) -> Generator[object, None, Self]:
        return self.__aenter__().__await__()

    async def get(self, timeout: Duration | None = None) -> T:
        """Return the next message. See `Listener.get`."""
        import asyncio

        until = self._deadline(timeout)
        await self._opened()
        try:
            async with asyncio.timeout(None if until is None else until - time.monotonic()):
                return await anext(self)
        except TimeoutError:
            raise self._timed_out(timeout) from None
        except StopAsyncIteration:
            raise self._is_closed() from None

    async def _opened(self) -> None:
        registered = self._register()
        if not self.closed and (not registered.done or registered.error is not None):
            try:
                await resolved(registered)
            except Exception:
                self.close()
                raise

    async def __anext__(self) -> T:
        await self._opened()
        while (data := await self._inbox.next()) is not None:
            if found := self._decoded(data):
                return found[0]
        raise StopAsyncIteration

    async def __aenter__(self) -> Self:
        try:
            await self._opened()
        except BaseException:  # also if it is cancelled, since `__aexit__` won't run
            self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
