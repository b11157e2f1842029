"""Runs the calls of `Caller` over a link, in a thread or on an event loop.

Keys and values are bytes here. `coterie.caches` and the backend for Django encode them.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Final, TypeVar

import pykka

from coterie.actors.errors import (
    CoterieError,
    DeadlineExceeded,
    Indeterminate,
    InvalidRequest,
    NoQuorum,
    Overloaded,
    PayloadTooLarge,
    Unreachable,
)
from coterie.actors.host_process import forks, green
from coterie.actors.runtime import clock
from coterie.mesh.cache import calls as cache_calls
from coterie.mesh.cache import messages as wire
from coterie.mesh.cache.calls import Caller, Steps, batches
from coterie.mesh.cache.commands import Command
from coterie.mesh.cache.messages import Operation
from coterie.sdk.futures import resolved
from coterie.sdk.link import Link, innermost
from coterie.sdk.link.connector import Connector, in_task

T = TypeVar("T")

SHOWN_KEY: Final = 32  # An error shows at most this many characters of a key.

_optional_timeout: Final[ContextVar[float | None]] = ContextVar("coterie_optional_timeout", default=None)


class _Refused(Exception):
    """A value is too large. The text gives its size and the limit."""


class CacheClient:
    """The way of one `Cluster` to all caches. Thread-safe.

    Args:
        link: Returns the link, and may start the node.
        timeout: Returns the default timeout of a change.
        connector: Returns the connector of a cluster object that connects at its first call.
    """

    _latest: Link  # Each call sets this link before its first request.

    def __init__(self, link: Callable[[], Link], timeout: Callable[[], float], connector: Callable[[], Connector] | None = None) -> None:
        self._link = link
        self._usual_timeout = timeout
        self._connector = connector
        self._own: tuple[int, Link, Caller] | None = None

    def _timeout(self) -> float:
        return _optional_timeout.get() or self._usual_timeout()

    def _caller(self, timeout: float | None = None) -> Caller:
        """Return the caller. A forked child needs its own, and so does a new start."""
        forks.notice()
        if self._connector is not None and not (connector := self._connector()).has_link:
            connector.connect_for_change(timeout or self._timeout())
        own = self._own
        link = self._latest = self._link()
        if own is None or own[0] != forks.count or own[1] is not link:
            mirrored = getattr(innermost(link), "read_mirror", None)  # A node in a thread has no mirror.
            name = random.SystemRandom().getrandbits(63)
            caller = Caller(name, clock.now, link.restarts_until, in_task, link.outage, link.reconnect, mirrored)
            own = self._own = forks.count, link, caller
        return own[2]

    def _can_read(self, timeout: float | None) -> bool:
        return self._connector is None or self._connector().connects_for_read(timeout, cache_calls.READ_TIMEOUT)

    # -- calls ----------------------------------------------------------------------------------------------------------------

    def get(self, cache: str, keys: list[bytes], timeout: float | None = None) -> Steps[list[bytes | None]]:
        if not self._can_read(timeout):
            return _misses(len(keys))
        return self._caller().get(cache, keys, timeout)

    def ttl(self, cache: str, key: bytes, timeout: float | None = None) -> Steps[float | None]:
        if not self._can_read(timeout):
            return None
        return (yield from self._caller().ttl(cache, key, timeout))

    def await_leader(self, cache: str) -> Steps[None]:
        """Let a call that bypasses the cache share its one wait in an outage."""
        return self._caller().await_leader(Operation(wire.TOUCH, cache, []), self._timeout())

    def scan(self, cache: str, beginning: bytes, cursor: bytes) -> Steps[tuple[list[bytes], bytes]]:
        return self._caller().scan(cache, beginning, cursor, self._timeout())

    def execute(self, cache: str, commands: Sequence[Command]) -> Steps[list[Any]]:
        return self._caller().execute(cache, commands, self._timeout())

    def put(self, cache: str, items: Mapping[bytes, bytes], ttl: float | None, timeout: float | None = None) -> Steps[None]:
        """Like `put_fitting`, but then raises PayloadTooLarge for a deleted key."""
        for key, reason in (yield from self.put_fitting(cache, items, ttl, timeout)).items():
            raise too_large(cache, key, reason, "the key is now absent")

    def put_fitting(
        self, cache: str, items: Mapping[bytes, bytes], ttl: float | None, timeout: float | None = None
    ) -> Steps[dict[bytes, str]]:
        """Store values. Deletes the keys of too large ones, and returns {key: reason}."""
        small = {key: value for key, value in items.items() if len(value) <= wire.SMALL_VALUE}
        refused: dict[bytes, str] = {}
        for key, value in items.items():
            if key not in small:
                try:
                    yield from self._store_large(Operation(wire.PUT, cache, [key], [value], ttl), timeout)
                except _Refused as error:
                    refused[key] = str(error)
                    yield from self.delete(cache, [key], timeout)
        for keys, values in batches([*small], [*small.values()]):
            yield from self._caller(timeout).change(Operation(wire.PUT, cache, keys, values, ttl), timeout or self._timeout())
        return refused

    def add(self, cache: str, key: bytes, value: bytes, ttl: float | None, timeout: float | None = None) -> Steps[bool]:
        operation = Operation(wire.ADD, cache, [key], [value], ttl)
        try:
            if len(value) > wire.SMALL_VALUE:
                return bool((yield from self._store_large(operation, timeout)))
        except _Refused as error:
            raise too_large(cache, key, str(error), "nothing was added") from None
        return bool((yield from self._caller(timeout).change(operation, timeout or self._timeout())))

    def _store_large(self, operation: Operation, timeout: float | None) -> Steps[object]:
        """Send one value that a node may refuse for its size. Raises _Refused."""
        size = sum(map(len, operation.values or ()))
        if size > wire.MAX_VALUE:
            raise _Refused(f"the value has {size:,} bytes, and the limit is {wire.MAX_VALUE:,}")
        caller = self._caller(timeout)
        try:
            return (yield from caller.change(operation, timeout or self._timeout()))
        except InvalidRequest as error:  # The rest of the request is already checked, so this error is about the size.
            raise _Refused(f"the value has {size:,} bytes, and {wire.NO_ROOM}{str(error).rpartition(wire.NO_ROOM)[2]}") from None

    def touch(self, cache: str, key: bytes, ttl: float | None, timeout: float | None = None) -> Steps[bool]:
        return self._caller(timeout).change(Operation(wire.TOUCH, cache, [key], None, ttl), timeout or self._timeout())

    def delete(self, cache: str, keys: list[bytes], timeout: float | None = None) -> Steps[int]:
        deleted = 0
        for part, _ in batches(keys):
            deleted += yield from self._caller(timeout).change(Operation(wire.DELETE, cache, part), timeout or self._timeout())
        return deleted

    def clear(self, cache: str, timeout: float | None = None) -> Steps[None]:
        return self._caller(timeout).change(Operation(wire.CLEAR, cache, []), timeout or self._timeout())

    def incr(self, cache: str, key: bytes, by: int, ttl: float | None, timeout: float | None = None) -> Steps[int]:
        return self._caller(timeout).change(Operation(wire.INCR, cache, [key], None, ttl, _checked(by)), timeout or self._timeout())

    def incr_existing(self, cache: str, key: bytes, by: int) -> Steps[int | None]:
        return self._caller().change(Operation(wire.INCR_EXISTING, cache, [key], None, None, _checked(by)), self._timeout())

    # -- running them ---------------------------------------------------------------------------------------------------------

    def run(self, steps: Steps[T]) -> T:
        """Run a call in this thread."""
        answer: bytes | Exception | None = None
        step = None
        try:
            while True:
                step, answer = steps.send(answer), None
                if isinstance(step, float):
                    time.sleep(step)
                    continue
                link = self._latest
                try:
                    answer = link.ask(step, timeout=step.timeout)
                except (CoterieError, pykka.ActorDeadError) as error:
                    answer = _explained(error, link)
        except StopIteration as end:
            result: T = end.value
        finally:
            steps.close()  # The steps are closed at once, so that the next change knows that this call was interrupted.
        if step is None and green.patcher():  # A loop of hits in the mirror must not starve other greenlets.
            time.sleep(0)
        return result

    def run_optional(self, change: Callable[[CacheClient], Steps[T]]) -> T:
        """Run a change whose errors the application ignores. See `Outage`."""
        assert self._connector is not None
        connector = self._connector()
        usual = self._usual_timeout()
        timeout = connector.outage.optional_timeout(usual, clock.now())
        token = _optional_timeout.set(timeout if timeout < usual else None)
        try:
            result = self.run(change(self))
        except NoQuorum, Unreachable, Indeterminate, Overloaded:
            connector.outage.optional_ended(clock.now(), succeeded=False)
            raise
        finally:
            _optional_timeout.reset(token)
        connector.outage.optional_ended(clock.now(), succeeded=True)
        return result

    async def run_async(self, steps: Steps[T]) -> T:
        """Run a call on the running event loop."""
        answer: bytes | Exception | None = None
        step = None
        try:
            while True:
                step, answer = steps.send(answer), None
                if isinstance(step, float):
                    await asyncio.sleep(step)
                    continue
                link = self._latest
                asked = link.ask(step, block=False)
                try:
                    try:
                        async with asyncio.timeout(step.timeout):
                            answer = await resolved(asked)
                    except TimeoutError:  # The time may have run out only because the loop was blocked.
                        answer = asked.get() if asked.done else DeadlineExceeded("the node did not answer")
                except (CoterieError, pykka.ActorDeadError) as error:
                    answer = _explained(error, link)
        except StopIteration as end:
            result: T = end.value
        finally:
            steps.close()
        if step is None:  # A loop of hits in the mirror must not starve other tasks.
            await asyncio.sleep(0)
        return result


def _misses(count: int) -> Steps[list[bytes | None]]:
    yield from ()
    return [None] * count


def _explained(error: Exception, link: Link) -> Exception:
    if isinstance(error, pykka.ActorDeadError) and link.is_alive():
        return NoQuorum("the node is stopping")
    return error


def _checked(by: int) -> int:
    if not isinstance(by, int):
        raise InvalidRequest(f"an increment must be a whole number, got {type(by).__name__}; use int()")
    if int(by) not in wire.COUNTS:
        shown = int(by) if by.bit_length() <= 128 else f"a number of {by.bit_length():,} bits"  # `str` refuses very long numbers.
        raise InvalidRequest(f"an increment must be between -2**63 and 2**63 - 1, got {shown}; count in larger units")
    return int(by)


def too_large(cache: str, key: bytes, reason: str, effect: str) -> PayloadTooLarge:
    # The error shows only the beginning of the key, because the rest may be the id of a session.
    shown = key.decode(errors="replace")
    shown = shown if len(shown) <= SHOWN_KEY else shown[:SHOWN_KEY] + "…"
    return PayloadTooLarge(f"cache {cache!r}, key {shown!r}: {reason}, so {effect}; compress or split the value")
