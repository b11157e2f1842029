"""Stores: results and other values that are written once and needed for a while.

A store is as durable as a map, but no process has a copy. With a budget, a full store drops its oldest values instead of refusing new ones.
A caller that waits for keys has requests open, which its node answers as soon as it has applied a put.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import math
import queue
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar, cast

import msgpack
import pykka

from coterie.actors.errors import (
    CoterieError,
    Indeterminate,
    InvalidRequest,
    NoQuorum,
    NoQuorumOrOverloaded,
    NotLeader,
    Overloaded,
    StorageError,
    UndecodablePayload,
    Unreachable,
)
from coterie.actors.host_process import green
from coterie.actors.runtime import LightFuture, arguments
from coterie.actors.runtime.arguments import plain
from coterie.actors.runtime.durations import Duration, seconds
from coterie.actors.sender import current_sender
from coterie.proto.packing import pack
from coterie.sdk.accepted import Write
from coterie.sdk.calls import shutdown
from coterie.sdk.futures import resolved, waker
from coterie.sdk.link import Link, first_call, reserve
from coterie.sdk.payloads import encoder
from coterie.sdk.payloads.numbering import numbering_at
from coterie.sdk.payloads.renames import decoder
from coterie.sdk.shared.number_checks import Numbers
from coterie.state import checks, codec, commands, work_origin
from coterie.state.limits import UNLIMITED
from coterie.state.messages import MAX_BATCH_BYTES, AppliedBatch, StateRead, request, request_encoded
from coterie.state.stores.commands import (
    EXPLICIT,
    GROUP_LOCK,
    UNSET,
    AddPart,
    DeleteStored,
    ExpectParts,
    IncrStored,
    PutStored,
    TouchStored,
)

__all__ = ["AsyncGroup", "AsyncStore", "AsyncStoreWatch", "Group", "OpenGroup", "Store", "StoreWatch"]

T = TypeVar("T")

MAX_BUDGET: Final = UNLIMITED // 2  # values and open groups may each take the budget
EARLIER_BUDGET: Final = 64 << 20  # Formats before 15 need a budget in each command, and use this one if the caller gives none.
KEYS_AT_ONCE: Final = 200  # in one request, so that one new value costs the same however many keys a caller waits for
LONGEST_WAIT: Final = 5.0  # seconds that the node holds one request
LEADER_PATIENCE: Final = 2.0  # seconds that a read may take besides
PAUSE: Final = 0.1  # seconds before a read that has failed is repeated
_COMPLETE: Final = commands.Counted(0)  # no part of a group is missing
# The errors of a request while nodes start, stop, hang or elect a leader.
_PASSING: Final = (NoQuorum, NotLeader, Indeterminate, Overloaded, Unreachable, StorageError)


class _Unanswered(NoQuorum, TimeoutError):
    """A wait has ended while the cluster did not answer."""


class _Busy(Overloaded, TimeoutError):
    """A wait has ended while the cluster was too busy to answer."""


class _UnansweredOrBusy(NoQuorumOrOverloaded, TimeoutError):
    """A wait has ended before the node could tell why it had no answer."""


class OpenGroup(NamedTuple):
    """A group that is not closed, as `Store.open_groups` lists it.

    Attributes:
        parts: How many have arrived.
        missing: How many more it needs. At least 1 until `expect` has set their number.
        size: Its bytes, as the budget counts them.
        changed: The time of its last `expect` or `add`, on the caller's clock.
    """

    key: str
    parts: int
    missing: int
    size: int
    changed: datetime


class _Requests[T]:
    """The base class of `Store` and `AsyncStore`: messages and answers."""

    def __init__(self, node: Callable[[], Link], name: str, kind: Any, budget: int | str | None) -> None:
        self.name = plain(name)
        checks.check(DeleteStored(self.name, "key"))
        self.budget: int | None = None if budget is None else _parsed("budget", arguments.size, budget)
        self._source = UNSET if budget is None else EXPLICIT
        if self.budget is not None and not 0 < self.budget <= MAX_BUDGET:
            raise InvalidRequest(f"budget must be from 1 to {MAX_BUDGET} bytes, got {budget!r}")
        self._node = node
        self._kind = kind
        self._encode: Callable[[T], bytes] = encoder(kind)
        self._decode: Callable[[bytes], T] = decoder(kind)
        self._found_numbers: Numbers | None = None

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"

    @property
    def _numbers(self) -> Numbers:
        if self._found_numbers is None:  # The type may name classes that are defined after the store.
            self._found_numbers = Numbers("store", self.name, numbering_at("value", self._kind))
        return self._found_numbers

    def _checked(self, keys: Iterable[str]) -> list[str]:
        if isinstance(keys, str):
            raise InvalidRequest(f"keys={keys!r:.80}: give a list of keys")
        checked = [plain(key) for key in keys]
        for key in checked:
            checks.check(DeleteStored(self.name, key))
        return checked

    def _content(self, value: T) -> bytes:
        if isinstance(value, (bytes, bytearray, memoryview)) != (self._kind is bytes):
            remedy = "this store has the type bytes" if self._kind is bytes else "use `cluster.store(name, bytes)` for bytes"
            raise InvalidRequest(f"store {self.name!r}: got {type(value).__name__}; {remedy}")
        return self._encode(value)

    @property
    def _sent_budget(self) -> int:
        return self.budget or EARLIER_BUDGET

    def _origin(self) -> tuple[int, bool]:
        """Return the fields `source` and `accepted` of a command."""
        return self._source, self.budget is None and (work_origin.of_caller() != work_origin.NEW or bool(current_sender()))

    def _incr(self, key: str) -> IncrStored:
        return IncrStored(self.name, plain(key), self._sent_budget, *self._origin())

    def _put(self, key: str, value: T, ttl: Duration | None, final: bool) -> PutStored:
        return PutStored(self.name, plain(key), self._content(value), self._sent_budget, _ttl(ttl), bool(final), *self._origin())

    def _read(self, op: str, *fields: object, timeout: Duration | None = None) -> StateRead:
        return StateRead(op, pack((self.name, *fields)), timeout)

    def _read_values(self, keys: list[str], timeout: Duration | None) -> StateRead:
        return self._read("stored", dict.fromkeys(keys, 0), 0.0, False, timeout=timeout)

    def _take_values(self, answer: bytes, wanted: list[str], found: dict[str, T]) -> list[str]:
        """Add the values of an answer to `found`. Returns the keys to ask for again."""
        rows, more = msgpack.unpackb(answer)
        for key, content, _ in rows:
            found.update(self._decoded(key, content))
        answered = {row[0] for row in rows}
        return [key for key in wanted if key not in answered] if more else []

    def _decoded(self, key: str, content: bytes) -> list[tuple[str, T]]:
        """Return the key with its value, or nothing for a closed group."""
        try:
            return [(key, self._decode(content))]
        except UndecodablePayload:
            if content:
                raise
            return []

    @contextlib.contextmanager
    def _in_time(self, key: str, timeout: Duration | None) -> Iterator[None]:
        try:
            yield
        except NoQuorumOrOverloaded as error:
            raise _UnansweredOrBusy(f"{self._timed_out(key, timeout)}. The cluster did not answer: {error}") from error
        except (NoQuorum, Indeterminate) as error:
            raise _Unanswered(f"{self._timed_out(key, timeout)}. The cluster did not answer: {error}") from error
        except Overloaded as error:
            raise _Busy(f"{self._timed_out(key, timeout)}. The cluster did not answer: {error}") from error

    def _timed_out(self, key: str, timeout: Duration | None) -> TimeoutError:
        return TimeoutError(f"store {self.name!r}: the key {key!r} had no value within {timeout}; wait longer")


class Store(_Requests[T]):
    """Shared values that no process copies. Create it with `cluster.store(name)`.

    ```python
    exports = cluster.store("exports", bytes, budget="256MiB")
    exports.put("order-42", document, ttl="1h")
    exports.wait("order-42", timeout=30)  # in any process
    ```

    The methods ask the cluster, and see every earlier change. Their errors are those of `Map`.

    Attributes:
        budget: The bytes that the values may take, or None if this object leaves the store's budget as it is. Each value also counts its
            key and 128 bytes. Open groups may take as much again.
    """

    def __init__(
        self,
        node: Callable[[], Link],
        lock: Callable[[str], AbstractContextManager[object]],
        name: str,
        kind: Any,
        budget: int | str | None,
    ) -> None:
        super().__init__(node, name, kind, budget)
        self._lock = lock

    def put(self, key: str, value: T, ttl: Duration | None = None, *, final: bool = False) -> bool:
        """Set a key. Returns False, and changes nothing, if the key has a final value.

        If the values then exceed the budget, the oldest are dropped, and the status has a warning.
        A store without a budget raises InvalidRequest beyond 1 GiB, except in an actor, a task or a topic function.

        Args:
            value: Up to 16 MiB.
            ttl: Remove the key after this time.
            final: Keep this value until it is deleted, expires or is dropped.
        """
        self._numbers.check(self._node)
        return self._apply(self._put(key, value, ttl, final)) != commands.NOTHING

    def get(self, key: str) -> T | None:
        """Return the value of a key, or None."""
        return self.get_many([key]).get(key)

    def get_many(self, keys: Iterable[str], *, timeout: Duration | None = None) -> dict[str, T]:
        """Return {key: value} for those of the keys that have a value."""
        self._numbers.check(self._node, timeout)
        found: dict[str, T] = {}
        for wanted in _slices(self._checked(keys)):
            while wanted:
                wanted = self._take_values(first_call.within(timeout, self._node).ask(self._read_values(wanted, timeout)), wanted, found)
        return found

    def delete(self, key: str) -> bool:
        """Delete a value or a group. Returns whether there was one."""
        return self._apply(DeleteStored(self.name, plain(key))) != commands.NOTHING

    def touch(self, key: str, ttl: Duration | None) -> bool:
        """Give a value a new `ttl`, even a final one. Returns whether there is one."""
        return self._apply(TouchStored(self.name, plain(key), _ttl(ttl))) != commands.NOTHING

    def incr(self, key: str) -> int:
        """Add 1 to a whole number, and return the sum. An absent key counts as 0.

        The value keeps its expiry and its age, so a watch doesn't report the change.
        """
        return _count(self._apply(self._incr(key)))

    def wait(self, key: str, timeout: Duration | None = None) -> T:
        """Return the value of a key as soon as it has one, even after elections.

        Raises:
            TimeoutError: The key had no value within `timeout`. None waits without a limit.
        """
        if found := shutdown.end_with_server(StoreWatch(self, [key], every=False), is_wait=True).get(timeout):
            return found[-1][1]
        with self._in_time(key, timeout):
            if late := self.get_many([key], timeout=LEADER_PATIENCE):  # a short timeout may end before the first answer
                return late[key]
        raise self._timed_out(key, timeout)

    def watch(self, keys: Iterable[str] = (), *, every: bool = False) -> StoreWatch[T]:
        """Follow the values of some keys. See `StoreWatch`.

        Args:
            every: Also report values that a later put has replaced, if the node still remembers them.
        """
        return shutdown.end_with_server(StoreWatch(self, keys, every))

    def group(self, key: str, ttl: Duration | None = None, *, closed_ttl: Duration | None = None) -> Group[T]:
        """Return the group that collects parts under a key. See `Group`.

        Args:
            ttl: Remove the group when it has not changed for this time.
            closed_ttl: The same once it is closed. The default is `ttl`.
        """
        return Group(self, plain(key), _ttl(ttl), _ttl(ttl if closed_ttl is None else closed_ttl))

    def open_groups(self) -> list[OpenGroup]:
        """Return up to 1,000 open groups, beginning with the one that is idle longest."""
        return _open_groups(self._node().ask(self._read("groups")))

    def _apply(self, command: commands.Command) -> commands.Result:
        return _result(Write(self._node, request(command)).answer().result)


class AsyncStore(_Requests[T]):
    """A store for asyncio, with the methods of `Store` as coroutines.

    Create it with `cluster.store(name)`.
    """

    def __init__(
        self,
        node: Callable[[], Link],
        lock: Callable[[str], AbstractAsyncContextManager[object]],
        name: str,
        kind: Any,
        budget: int | str | None,
    ) -> None:
        super().__init__(node, name, kind, budget)
        self._lock = lock

    async def put(self, key: str, value: T, ttl: Duration | None = None, *, final: bool = False) -> bool:
        """Set a key, unless it has a final value. See `Store.put`."""
        await self._numbers.acheck(self._node)
        return await self._apply(self._put(key, value, ttl, final)) != commands.NOTHING

    async def get(self, key: str) -> T | None:
        """Return the value of a key, or None."""
        return (await self.get_many([key])).get(key)

    async def get_many(self, keys: Iterable[str], *, timeout: Duration | None = None) -> dict[str, T]:
        """Return {key: value} for those of the keys that have a value."""
        await self._numbers.acheck(self._node, timeout)
        found: dict[str, T] = {}
        for wanted in _slices(self._checked(keys)):
            while wanted:
                wanted = self._take_values(await self._ask(self._read_values(wanted, timeout)), wanted, found)
        return found

    async def delete(self, key: str) -> bool:
        """Delete a value or a group. Returns whether there was one."""
        return await self._apply(DeleteStored(self.name, plain(key))) != commands.NOTHING

    async def touch(self, key: str, ttl: Duration | None) -> bool:
        """Give a value a new `ttl`, even a final one. Returns whether there is one."""
        return await self._apply(TouchStored(self.name, plain(key), _ttl(ttl))) != commands.NOTHING

    async def incr(self, key: str) -> int:
        """Add 1 to a whole number, and return the sum. See `Store.incr`."""
        return _count(await self._apply(self._incr(key)))

    async def wait(self, key: str, timeout: Duration | None = None) -> T:
        """Return the value of a key as soon as it has one. See `Store.wait`."""
        watch = AsyncStoreWatch(self, [key], every=False)
        shutdown.end_with_server(watch._watch, is_wait=True)
        if found := await watch.get(timeout):
            return found[-1][1]
        with self._in_time(key, timeout):
            if late := await self.get_many([key], timeout=LEADER_PATIENCE):
                return late[key]
        raise self._timed_out(key, timeout)

    def watch(self, keys: Iterable[str] = (), *, every: bool = False) -> AsyncStoreWatch[T]:
        """Follow the values of some keys. See `Store.watch`."""
        watch = AsyncStoreWatch(self, keys, every)
        shutdown.end_with_server(watch._watch)
        return watch

    def group(self, key: str, ttl: Duration | None = None, *, closed_ttl: Duration | None = None) -> AsyncGroup[T]:
        """Return the group that collects parts under a key. See `Store.group`."""
        return AsyncGroup(self, plain(key), _ttl(ttl), _ttl(ttl if closed_ttl is None else closed_ttl))

    async def open_groups(self) -> list[OpenGroup]:
        """Return up to 1,000 open groups, beginning with the one that is idle longest."""
        return _open_groups(await self._ask(self._read("groups")))

    async def _ask(self, read: StateRead) -> bytes:
        return await resolved(self._node().ask(read, block=False))

    async def _apply(self, command: commands.Command) -> commands.Result:
        applied = await resolved(reserve.submit(self._node(), request(command), work_origin.is_of_record()))
        return _result(applied.result)


class StoreWatch[T]:
    """Follows keys of a store. Create it with `store.watch(keys)`.

    One thread calls `get`, and any thread may call `add` and `discard`. A watch needs no closing.
    """

    def __init__(self, store: _Requests[T], keys: Iterable[str], every: bool) -> None:
        self._store, self._every = store, every
        self._seen: dict[str, int] = {}  # {key: the revision of its last reported value}
        # Each key is in one entry of this queue, or in one open request that becomes an entry. None stands for keys to ask about.
        self._events: queue.SimpleQueue[tuple[list[str], LightFuture | None]] = green.new_queue()
        self._ask_at = -math.inf
        self._unasked: list[str] = []
        self._interruption: CoterieError | None = None  # The next `get` raises this once.
        self._bell = green.Bell()
        self._wake: Callable[[], object] = self._bell.ring  # an event loop that waits for `_events` replaces it
        self.add(keys)

    def add(self, keys: Iterable[str]) -> None:
        """Follow these keys too."""
        checked = self._store._checked(keys)
        new = [key for key in checked if key not in self._seen]
        self._seen.update(dict.fromkeys(new, 0))
        self._notify(new, None)

    def discard(self, key: str) -> None:
        """Stop following a key."""
        self._seen.pop(key, None)

    def get(self, timeout: Duration | None = None) -> list[tuple[str, T]]:
        """Wait for values that are new to this watch, and return (key, value) of each.

        The first are those that the keys have already. Returns an empty list after `timeout`, also while the cluster doesn't answer.
        """
        until = _deadline(timeout)
        while True:
            found = self._take(self._prepare(until))
            if found or self._is_over(until):
                return found

    def _interrupt(self, error: CoterieError) -> None:
        self._interruption = error
        self._wake()

    def _notify(self, keys: list[str], answer: LightFuture | None) -> None:
        self._events.put((keys, answer))
        self._wake()

    def _prepare(self, until: float) -> float:
        """Send the requests that are due. Returns the seconds to wait for an event."""
        if (error := self._interruption) is not None:
            self._interruption = None
            raise error
        now = time.monotonic()
        if self._unasked and now >= self._ask_at and self._events.empty():
            first_call.within_wait(until - now, self._ask)
            now = time.monotonic()
        wake_at = min(until, self._ask_at if self._unasked else now + LONGEST_WAIT)
        return max(0.0, wake_at - now)

    def _take(self, patience: float) -> list[tuple[str, T]]:
        """Return the new values of the next event."""
        if patience and self._events.empty():
            self._bell.wait(patience)
        try:
            keys, answer = self._events.get_nowait()
        except queue.Empty:
            return []
        self._unasked += keys
        return [] if answer is None else self._news(answer)

    def _is_over(self, until: float) -> bool:
        return time.monotonic() >= until and self._events.empty()

    def _ask(self) -> None:
        unasked, self._unasked = self._unasked, []
        wanted = {key: revision for key in unasked if (revision := self._seen.get(key)) is not None}
        for keys in _slices(list(wanted)):
            question = pack((self._store.name, {key: wanted[key] for key in keys}, LONGEST_WAIT, self._every))
            answer = self._store._node().ask(StateRead("stored", question, LONGEST_WAIT + LEADER_PATIENCE), block=False)
            answer.on_done(partial(self._notify, keys, answer))

    def _news(self, answer: LightFuture) -> list[tuple[str, T]]:
        node_ended = isinstance(answer.error, pykka.ActorDeadError) and self._store._node().is_alive()
        if isinstance(answer.error, _PASSING) or node_ended:
            self._ask_at = time.monotonic() + PAUSE
            return []
        self._store._numbers.check_briefly(self._store._node)
        found = []
        for key, content, revision in msgpack.unpackb(answer.get())[0]:
            if revision > self._seen.get(key, math.inf):
                self._seen[key] = revision
                found += self._store._decoded(key, content)
        return found


class AsyncStoreWatch[T]:
    """A `StoreWatch` for asyncio. Only one task may call `get`."""

    def __init__(self, store: AsyncStore[T], keys: Iterable[str], every: bool) -> None:
        self._watch = StoreWatch(store, keys, every)

    def add(self, keys: Iterable[str]) -> None:
        """Follow these keys too."""
        self._watch.add(keys)

    def discard(self, key: str) -> None:
        """Stop following a key."""
        self._watch.discard(key)

    async def get(self, timeout: Duration | None = None) -> list[tuple[str, T]]:
        """Wait for new values. A cancelled call loses none. See `StoreWatch.get`."""
        watch = self._watch
        until = _deadline(timeout)
        while True:
            patience = watch._prepare(until)
            woken, watch._wake = waker()  # before the check, so that no event goes unnoticed
            if watch._events.empty():
                await asyncio.wait([woken], timeout=patience)
            if not watch._events.empty():  # The check in `_take` then doesn't block the event loop.
                await watch._store._numbers.acheck_briefly(watch._store._node)
            found = watch._take(0)
            if found or watch._is_over(until):
                return found


class _GroupRequests[T](NamedTuple):
    """The messages of `Group` and `AsyncGroup`."""

    store: _Requests[T]
    key: str
    ttl: float | None
    closed_ttl: float | None

    @property
    def lock(self) -> str:
        return GROUP_LOCK + hashlib.sha256(pack((self.store.name, self.key))).hexdigest()[:32]

    def expect(self, parts: int, reason: str) -> ExpectParts:
        store = self.store
        return ExpectParts(store.name, self.key, plain(reason), parts, store._sent_budget, self.ttl, _milliseconds(), *store._origin())

    def add(self, name: str, value: T) -> AddPart:
        store = self.store
        content = store._content(value)
        return AddPart(store.name, self.key, plain(name), content, store._sent_budget, self.ttl, _milliseconds(), *store._origin())

    def close(self) -> PutStored:
        return PutStored(self.store.name, self.key, b"", self.store._sent_budget, self.closed_ttl, False, *self.store._origin())

    def parts(self, first: int) -> StateRead:
        return self.store._read("parts", self.key, first)


class Group[T]:
    """Collects parts from many processes, and gives them to one when all are there.

    ```python
    pages = cluster.store("exports").group("report-7", ttl="1d")
    pages.expect(40)
    if pages.add("page-3", text):  # in each of 40 tasks
        with pages.claim() as parts:
            if parts is not None:
                send(parts)
    ```

    A full store never drops an open group. `expect` and `add` raise InvalidRequest if the open groups would exceed the budget.
    You can safely repeat both. A closed group keeps its key, so that late calls change nothing.
    Reads skip that key, but a store of bytes returns b"". To use the key for a new group, `delete` it from the store.
    """

    def __init__(self, store: Store[T], key: str, ttl: float | None, closed_ttl: float | None) -> None:
        self._store = store
        self._requests = _GroupRequests(store, key, ttl, closed_ttl)

    def expect(self, parts: int, *, reason: str = "") -> bool:
        """Set the number of parts, before or after they arrive. Returns like `add`.

        Args:
            reason: Expect these parts in addition. Each reason counts once.
        """
        return self._store._apply(self._requests.expect(parts, reason)) == _COMPLETE

    def add(self, name: str, value: T) -> bool:
        """Add a part. Returns whether the group is complete and not yet closed.

        If the group has a part with this name, it keeps that one.
        """
        self._store._numbers.check(self._store._node)
        return self._store._apply(self._requests.add(name, value)) == _COMPLETE

    def add_and_put(self, name: str, part: T, key: str, value: T, ttl: Duration | None = None) -> bool:
        """Put a final value into the store, and then `add` a part.

        Small values share one commit. If the part is refused, the value may be stored.
        """
        store = self._store
        store._numbers.check(store._node)
        put = store._put(key, value, ttl, final=True)
        if len(put.content) > MAX_BATCH_BYTES:
            store._apply(put)
            return self.add(name, part)
        both = request_encoded([codec.encode(put), codec.encode(self._requests.add(name, part))], None)
        both.continues = work_origin.continues()
        for outcome in cast(AppliedBatch, Write(store._node, both).answer()).results():
            result = _result(outcome)
        return result == _COMPLETE

    @contextlib.contextmanager
    def claim(self) -> Iterator[dict[str, T] | None]:
        """Give {name: value} of a complete group to one caller, and None to all others.

        The end of the block closes the group. If the block raises or its process dies, the next caller gets the parts instead.
        """
        self._store._numbers.check(self._store._node)
        with self._store._lock(self._requests.lock):
            parts = self._parts()
            yield parts
            if parts is not None:
                self.close()

    def close(self) -> None:
        """Drop the parts, and ignore those that come later."""
        self._store._apply(self._requests.close())

    def _parts(self) -> dict[str, T] | None:
        parts: dict[str, T] = {}
        more = True
        while more:
            page = msgpack.unpackb(self._store._node().ask(self._requests.parts(len(parts))))
            if page is None:
                return None
            rows, more = page
            parts.update((name, self._store._decode(content)) for name, content in rows)
        return parts


class AsyncGroup[T]:
    """A group for asyncio, with the methods of `Group` as coroutines."""

    def __init__(self, store: AsyncStore[T], key: str, ttl: float | None, closed_ttl: float | None) -> None:
        self._store = store
        self._requests = _GroupRequests(store, key, ttl, closed_ttl)

    async def expect(self, parts: int, *, reason: str = "") -> bool:
        """Set the number of parts. See `Group.expect`."""
        return await self._store._apply(self._requests.expect(parts, reason)) == _COMPLETE

    async def add(self, name: str, value: T) -> bool:
        """Add a part. Returns whether the group is complete and not yet closed."""
        await self._store._numbers.acheck(self._store._node)
        return await self._store._apply(self._requests.add(name, value)) == _COMPLETE

    @contextlib.asynccontextmanager
    async def claim(self) -> AsyncIterator[dict[str, T] | None]:
        """Give the parts of a complete group to one caller, and None to all others.

        Use it as `async with group.claim() as parts`. See `Group.claim`.
        """
        await self._store._numbers.acheck(self._store._node)
        async with self._store._lock(self._requests.lock):
            parts = await self._parts()
            yield parts
            if parts is not None:
                await self.close()

    async def close(self) -> None:
        """Drop the parts, and ignore those that come later."""
        await self._store._apply(self._requests.close())

    async def _parts(self) -> dict[str, T] | None:
        parts: dict[str, T] = {}
        more = True
        while more:
            page = msgpack.unpackb(await self._store._ask(self._requests.parts(len(parts))))
            if page is None:
                return None
            rows, more = page
            parts.update((name, self._store._decode(content)) for name, content in rows)
        return parts


def _result(encoded: bytes) -> commands.Result:
    result = codec.decode_result(encoded)
    if isinstance(result, commands.Refused):
        raise InvalidRequest(result.text)
    return result


def _count(result: commands.Result) -> int:
    assert isinstance(result, commands.Counted)
    return result.count


def _open_groups(answer: bytes) -> list[OpenGroup]:
    rows = msgpack.unpackb(answer)
    return [OpenGroup(key, parts, missing, size, datetime.fromtimestamp(at / 1000, UTC)) for key, parts, missing, size, at in rows]


def _deadline(timeout: Duration | None) -> float:
    return math.inf if timeout is None else time.monotonic() + _parsed("timeout", seconds, timeout)


def _milliseconds() -> int:
    return int(time.time() * 1000)


def _slices(keys: list[str]) -> list[list[str]]:
    return [keys[first : first + KEYS_AT_ONCE] for first in range(0, len(keys), KEYS_AT_ONCE)]


def _ttl(ttl: Duration | None) -> float | None:
    return None if ttl is None else _parsed("ttl", seconds, ttl)


def _parsed[T](name: str, parse: Callable[[Any], T], value: object) -> T:
    try:
        return parse(value)
    except ValueError as error:
        raise InvalidRequest(f"{name}={value!r:.80}: {error}") from None
