"""The iterators that `follow` and `watch` return. A `Position` decides for them.

A follower reads only when its caller wants an item. It keeps an unfinished read, so a timeout or a cancellation loses nothing.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from typing import Generic, Self

import pykka

from coterie.actors.errors import CoterieError, InvalidRequest
from coterie.actors.host_process import forks
from coterie.actors.runtime import LightFuture, clock
from coterie.actors.runtime.durations import LONGEST, Duration, seconds
from coterie.durable.caller.sending import is_known
from coterie.durable.following import reading
from coterie.durable.following.positions import Position, T_co
from coterie.durable.following.shared_reads import Outcome, resolve
from coterie.sdk.calls import shutdown
from coterie.sdk.link import Link, first_call
from coterie.sdk.shared.number_checks import UNNUMBERED, Numbers


class _Follower(Generic[T_co]):
    def __init__(self, connect: Callable[[], Link], position: Position[T_co], numbers: Numbers = UNNUMBERED) -> None:
        self._connect = connect
        self._unchecked = numbers
        self._position = position
        self._link: Link | None = None  # The follower keeps this link to the node until the link ends.
        self._read: LightFuture[Outcome] | None = None
        self._asked_at = 0.0
        self._forks = forks.count  # This field holds the process's count of forks from when `_read` began.
        self._is_closed = False
        self._interruption: CoterieError | None = None  # The next read raises this once.
        shutdown.end_with_server(self, position.party.actor)

    def close(self) -> None:
        """End any loop over this follower, even one that waits. Any thread may call this."""
        self._is_closed = True
        if (read := self._read) is not None:
            resolve(read, None)

    def _interrupt(self, error: CoterieError) -> None:
        read = self._read
        self._interruption = error
        if read is not None:
            resolve(read, error)

    def _may_pop(self) -> bool:
        return self._position.has_item and self._interruption is None

    def _advance(self) -> LightFuture[Outcome] | LightFuture[None] | None:
        """Return what to wait for, or None once it has an item or is closed."""
        forks.notice()
        if (error := self._interruption) is not None and not self._is_closed:
            self._interruption = self._read = None
            raise error
        while not (self._position.has_item or self._is_closed):
            if (check := self._unchecked.pending(self._connect, self._position.timeout)) is not None:
                return check
            self._unchecked = UNNUMBERED
            if self._link is None:
                self._link = first_call.within(self._position.timeout, self._connect)
            read = self._read
            # A forked child begins a new read, since only the parent gets the answer to an inherited read.
            if read is None or self._forks != forks.count:
                self._forks = forks.count
                self._asked_at = clock.now()
                self._read = reading.begin(self._link, self._position.next_read())
            elif read.done:
                self._read = None
                self._take(self._link, read.get())
            else:
                return read
        return None

    def _take(self, link: Link, outcome: Outcome) -> None:
        if outcome is None:
            self._is_closed = self._is_closed or not self._replace_link(link)
        elif isinstance(outcome, BaseException):
            self._position.failed(outcome, self._asked_at, clock.now())
        else:
            self._position.take(outcome, bool(outcome.refusal) and is_known(link, self._position.party.actor))

    def _replace_link(self, ended: Link) -> bool:
        """Return whether it can continue, as with another node of a `LocalCluster`."""
        if ended.ended.done and (failure := ended.ended.get()) is not None:
            raise failure
        with contextlib.suppress(RuntimeError):  # `_connect` raises `RuntimeError` if no node is running.
            self._link = self._connect()
        return self._link is not ended

    def _item(self) -> T_co:
        if self._is_closed:
            raise InvalidRequest("this follower is closed, or its cluster has stopped; call follow or watch again")
        return self._position.pop()


def _seconds(timeout: Duration | None) -> float | None:
    try:
        return None if timeout is None else min(seconds(timeout), LONGEST)
    except ValueError as error:
        raise InvalidRequest(f"timeout={timeout!r:.80}: {error}") from None


def _timed_out(timeout: Duration | None) -> TimeoutError:
    return TimeoutError(f"nothing new has come within timeout={timeout!r}; the follower continues")


class Follower(_Follower[T_co]):
    """The rows of `follow`, or the states of `watch`: `for item in follower`.

    One thread at a time may read it. The loop ends after `close()` or `Cluster.stop()`. A follower that you drop needs no `close()`.
    """

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T_co:
        while not self._may_pop() and (read := self._advance()) is not None:
            read.get()
        if self._is_closed:
            raise StopIteration
        return self._position.pop()

    def get(self, timeout: Duration | None = None) -> T_co:
        """Return the next item.

        Args:
            timeout: Maximum seconds to wait. None: forever.

        Raises:
            TimeoutError: Nothing has come. The follower continues.
            InvalidRequest: The follower is closed.
        """
        limit = _seconds(timeout)
        began_at = time.monotonic()
        while (read := self._advance()) is not None:
            try:
                read.get(timeout=None if limit is None else began_at + limit - time.monotonic())
            except pykka.Timeout:
                read.drop_callbacks()  # The callbacks of the expired wait are dropped, or a caller that polls would pile them up.
                raise _timed_out(timeout) from None
        return self._item()


class AsyncFollower(_Follower[T_co]):
    """A `Follower` for `async for`. A cancelled wait loses no item."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        self.close()

    async def aclose(self) -> None:
        """Like `close`, for `contextlib.aclosing`."""
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T_co:
        while not self._may_pop() and (read := self._advance()) is not None:
            await read
        if self._is_closed:
            raise StopAsyncIteration
        return self._position.pop()

    async def get(self, timeout: Duration | None = None) -> T_co:
        """Return the next item. See `Follower.get`."""
        import asyncio

        try:
            async with asyncio.timeout(_seconds(timeout)):
                while (read := self._advance()) is not None:
                    await read
        except TimeoutError:
            raise _timed_out(timeout) from None
        return self._item()
