"""Maps: settings, flags and other small state that all nodes share.

`get`, `put` and `delete` ask the cluster. `view` and `watch` read this process's copy.
One actor keeps all copies up to date, each with one stream of changes from the node.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar, overload

import msgpack

from coterie.actors.errors import InvalidRequest, RevisionConflict, UndecodablePayload
from coterie.actors.host_process.forks import ProcessLock, reset_after_fork
from coterie.actors.messages import to_seconds
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.arguments import if_valid, plain, whole
from coterie.actors.runtime.durations import Duration, seconds
from coterie.proto.packing import pack
from coterie.sdk.calls import shutdown
from coterie.sdk.futures import AsyncStream, resolved
from coterie.sdk.link import first_call, reserve
from coterie.sdk.link.batching import Batcher
from coterie.sdk.payloads import encoder
from coterie.sdk.payloads.numbering import numbering_at
from coterie.sdk.payloads.renames import decoder
from coterie.sdk.shared.map_copy import PATIENCE, Load, MapCopies, MapCopy, undecodable
from coterie.sdk.shared.number_checks import Numbers
from coterie.sdk.shared.views import Change, Deleted, Entry, Expired, Put, Snapshot, Values, View, Watch
from coterie.state import checks, codec, commands
from coterie.state.messages import StateRead, request

__all__ = ["AsyncMap", "Change", "Deleted", "Entry", "Expired", "Map", "Maps", "Put", "Snapshot", "Values", "View", "Watch"]

T = TypeVar("T")
D = TypeVar("D")


def _revision_of(given: Any) -> int | None:
    """Convert a revision, which may come from a web form as text."""
    return None if given is None else if_valid(whole, given)


class _Requests[T]:
    """The base class of `Map` and `AsyncMap`: messages, answers, and the copy."""

    def __init__(self, node: Callable[[], Any], name: str, kind: Any, same: dict[Any, Any], copies: Callable[[], MapCopies]) -> None:
        checks.check(commands.Delete(name, "key"))
        self.name = plain(name)
        self._node, self._kind, self._same, self._copies = node, kind, same, copies
        self._encode, self._decode = encoder(kind), decoder(kind)
        self._view: View[T] = View(self._load)
        self._copy: MapCopy | None = None
        self._found_numbers: Numbers | None = None
        self._starting = ProcessLock()
        _maps.add(self)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"

    @property
    def _numbers(self) -> Numbers:
        if self._found_numbers is None:  # The type may name classes that are defined after the map.
            self._found_numbers = Numbers("map", self.name, numbering_at("value", self._kind))
        return self._found_numbers

    # -- messages and answers -------------------------------------------------------------------------------------------------

    def _put(self, key: str, value: T, if_revision: int | None, ttl: Any) -> commands.PutKey:
        if isinstance(value, (bytes, bytearray, memoryview)) != (self._kind is bytes):
            remedy = "this map has the type bytes" if self._kind is bytes else "use `cluster.map(name, bytes)` for bytes"
            raise InvalidRequest(f"map {self.name!r}, key {key!r}: got {type(value).__name__}; {remedy}")
        try:
            data = self._encode(value)
        except InvalidRequest as error:
            raise InvalidRequest(f"map {self.name!r}, key {key!r}: {error}") from None
        try:
            lives = None if ttl is None else seconds(ttl)
        except ValueError as error:
            raise InvalidRequest(f"ttl={ttl!r}: {error}") from None
        return commands.PutKey(self.name, plain(key), data, _revision_of(if_revision), lives)

    def _delete(self, key: str, if_revision: int | None) -> commands.Delete:
        return commands.Delete(self.name, plain(key), _revision_of(if_revision))

    def _read(self, op: str, text: str, timeout: Duration | None) -> StateRead:
        if not isinstance(text, str):
            raise InvalidRequest(f"map {self.name!r}: {text!r:.80} is not a string; keys are strings")
        checks.utf8("key", text)
        return StateRead(op, pack((self.name, text)), timeout)

    def _revision(self, key: str, encoded: bytes) -> int:
        result = codec.decode_result(encoded)
        if isinstance(result, commands.Done):
            return result.revision
        if isinstance(result, commands.Conflict):
            now = f"has revision {result.revision}" if result.revision else "is absent"
            raise RevisionConflict(f"map {self.name!r}: the key {key!r} {now}; read it again, and repeat the change", result.revision)
        assert isinstance(result, commands.Refused)
        raise InvalidRequest(result.text)

    def _entry(self, key: str, answer: bytes) -> Entry[T] | None:
        found = msgpack.unpackb(answer)
        return None if found is None else Entry(self._value(key, found[0]), found[1], found[2])

    def _items(self, answer: bytes) -> list[tuple[str, T]]:
        return [(key, self._value(key, entry[0])) for key, entry in msgpack.unpackb(answer)]

    def _value(self, key: str, data: bytes) -> T:
        try:
            value: T = self._decode(data)
        except UndecodablePayload as error:
            raise undecodable(self.name, key, error) from None
        return value

    # -- the copy -------------------------------------------------------------------------------------------------------------

    def _copied(self) -> MapCopy:
        """Return the copy. A fork or a restart of the cluster needs a new one."""
        with self._starting():
            copy = self._copy
            if copy is None or copy.started_before_fork or not copy.is_alive():
                copy = self._copy = MapCopy(self._copies(), self.name, self._decode, self._view)
        return copy

    def _load(self) -> None:
        self._numbers.check_briefly(self._node)
        self._copied().ask(Load())

    def _behind(self, revision: int, timeout: Duration | None) -> list[LightFuture]:
        """Return futures that resolve when this process's views have reached a revision."""
        return [
            copy.reach(revision, time.monotonic() + (to_seconds(timeout) or PATIENCE))
            for each in tuple(self._same.values())
            # Also wait for a view that is still loading, because its snapshot may be older than the change.
            if (copy := each._copy) is not None and each._view._revision < revision and not copy.started_before_fork
        ]


class Map(_Requests[T]):
    """A map that all nodes share. Create it with `cluster.map(name)`.

    ```python
    flags = cluster.map("flags")
    flags.put("checkout", {"on": True})
    flags.view["checkout"]
    ```

    The methods ask the cluster, and see every earlier change.

    Attributes:
        view: This process's copy of the map, read-only and without I/O. It has a change as soon as the `put` of the same process returns.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.view: View[T] = self._view

    @overload
    def get(self, key: str, *, timeout: Duration | None = None) -> T | None: ...

    @overload
    def get(self, key: str, default: D, *, timeout: Duration | None = None) -> T | D: ...

    def get(self, key: str, default: Any = None, *, timeout: Duration | None = None) -> Any:
        """Return the value of a key, or `default`.

        Raises:
            UndecodablePayload: The value doesn't fit the type of the map.
            NoQuorum, Overloaded: The cluster has no quorum, or was too busy to answer in time. `view` still answers.
        """
        entry = self.entry(key, timeout=timeout)
        return default if entry is None else entry.value

    def entry(self, key: str, *, timeout: Duration | None = None) -> Entry[T] | None:
        """Return the value of a key with its revision, or None."""
        self._numbers.check(self._node, timeout)
        return self._entry(key, first_call.within(timeout, self._node).ask(self._read("get", key, timeout)))

    def put(self, key: str, value: T, if_revision: int | None = None, ttl: Any = None, *, timeout: Duration | None = None) -> int:
        """Set a key, and return the new revision.

        Args:
            value: Up to 1 MiB of JSON. All maps together can have 64 MiB.
            if_revision: Only if the key has this revision. 0: only if it is absent.
            ttl: Remove the key after this time, in seconds or as text such as "5m".

        Raises:
            RevisionConflict: The key has another revision. Nothing was changed.
            InvalidRequest: The value wouldn't come back equal, or exceeds a limit. Nothing was changed.
            NoQuorum, Overloaded: Nothing was changed.
            Indeterminate: The change may or may not take effect.
        """
        command = self._put(key, value, if_revision, ttl)
        self._numbers.check(self._node, timeout)
        return self._change(command, timeout)

    def delete(self, key: str, if_revision: int | None = None, *, timeout: Duration | None = None) -> bool:
        """Delete a key. Returns whether it existed. The errors are those of `put`."""
        return self._change(self._delete(key, if_revision), timeout) > 0

    def keys(self, prefix: str = "", *, timeout: Duration | None = None) -> list[str]:
        """Return all keys that begin with `prefix`, sorted."""
        found: list[str] = msgpack.unpackb(first_call.within(timeout, self._node).ask(self._read("keys", prefix, timeout)))
        return found

    def items(self, prefix: str = "", *, timeout: Duration | None = None) -> list[tuple[str, T]]:
        """Return (key, value) for all keys that begin with `prefix`, sorted."""
        self._numbers.check(self._node, timeout)
        return self._items(first_call.within(timeout, self._node).ask(self._read("items", prefix, timeout)))

    def watch(self) -> Watch[T]:
        """Return the map and then its changes, as an iterator. See `Watch`."""
        self._numbers.check_briefly(self._node)
        return shutdown.end_with_server(Watch(self._copied()))

    def _change(self, command: commands.PutKey | commands.Delete, timeout: Duration | None) -> int:
        applied = reserve.ask(first_call.within(timeout, self._node), request(command, to_seconds(timeout)))
        revision = self._revision(command.key, applied.result)
        for seen in self._behind(revision, timeout):
            seen.get()
        return revision


class AsyncMap(_Requests[T]):
    """A map for asyncio, with the methods of `Map` as coroutines.

    Create it with `cluster.map(name)`.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._batcher = Batcher(self._node)

    async def view(self) -> View[T]:
        """Return this process's copy of the map.

        Only the first call waits. See `Map.view`.
        """
        if not self._view._loaded:
            await self._numbers.acheck_briefly(self._node)
            await resolved(self._copied().ask(Load(), block=False))
        return self._view

    @overload
    async def get(self, key: str, *, timeout: Duration | None = None) -> T | None: ...

    @overload
    async def get(self, key: str, default: D, *, timeout: Duration | None = None) -> T | D: ...

    async def get(self, key: str, default: Any = None, *, timeout: Duration | None = None) -> Any:
        """Return the value of a key, or `default`. See `Map.get`."""
        entry = await self.entry(key, timeout=timeout)
        return default if entry is None else entry.value

    async def entry(self, key: str, *, timeout: Duration | None = None) -> Entry[T] | None:
        """Return the value of a key with its revision, or None."""
        await self._numbers.acheck(self._node, timeout)
        return self._entry(key, await self._ask(self._read("get", key, timeout)))

    async def put(self, key: str, value: T, if_revision: int | None = None, ttl: Any = None, *, timeout: Duration | None = None) -> int:
        """Set a key, and return the new revision. See `Map.put`."""
        command = self._put(key, value, if_revision, ttl)
        await self._numbers.acheck(self._node, timeout)
        revision = self._revision(key, await self._batcher.apply(command, to_seconds(timeout)))
        for seen in self._behind(revision, timeout):
            await resolved(seen)
        return revision

    async def delete(self, key: str, if_revision: int | None = None, *, timeout: Duration | None = None) -> bool:
        """Delete a key. Returns whether it existed. See `Map.delete`."""
        revision = self._revision(key, await self._batcher.apply(self._delete(key, if_revision), to_seconds(timeout)))
        for seen in self._behind(revision, timeout):
            await resolved(seen)
        return revision > 0

    async def keys(self, prefix: str = "", *, timeout: Duration | None = None) -> list[str]:
        """Return all keys that begin with `prefix`, sorted."""
        found: list[str] = msgpack.unpackb(await self._ask(self._read("keys", prefix, timeout)))
        return found

    async def items(self, prefix: str = "", *, timeout: Duration | None = None) -> list[tuple[str, T]]:
        """Return (key, value) for all keys that begin with `prefix`, sorted."""
        await self._numbers.acheck(self._node, timeout)
        return self._items(await self._ask(self._read("items", prefix, timeout)))

    def watch(self) -> AsyncStream[Change[T]]:
        """Return the map and then its changes, as an async iterator.

        Use it as `async for change in flags.watch()`. See `Watch`.
        """

        async def opened() -> Watch[T]:
            await self._numbers.acheck_briefly(self._node)
            return shutdown.end_with_server(Watch(self._copied()))

        return AsyncStream(opened)

    def _ask(self, message: Any) -> Awaitable[Any]:
        return resolved(self._node().ask(message, block=False))


class Maps[M: _Requests[Any]]:
    """The maps of a `Cluster`. Each exists once, so that all users share its copy."""

    def __init__(self, node: Callable[[], Any], made: Callable[..., M]) -> None:
        self._node, self._made = node, made
        self._by_name: dict[str, dict[Any, M]] = {}
        self._actor: MapCopies | None = None
        self._starting = ProcessLock()

    def get(self, name: str, kind: Any) -> M:
        same = self._by_name.setdefault(name, {})
        if kind not in same:
            same.setdefault(kind, self._made(self._node, name, kind, same, self._copies))
        return same[kind]

    def _copies(self) -> MapCopies:
        """Return the actor that keeps the copies, which the first use starts."""
        with self._starting():
            actor = self._actor
            if actor is not None and not actor.ref.started_before_fork:
                if actor.ref.is_alive():
                    return actor
                actor.ended.get()  # or it would empty a view that the next actor has loaded
            started: MapCopies = MapCopies.start(self._node()).actor
            self._actor = started
            return started

    def close(self) -> None:
        """Stop the copies, and end all watches."""
        if (actor := self._actor) is not None and not actor.ref.started_before_fork:
            actor.ref.stop()


_maps: Final[weakref.WeakSet[_Requests[Any]]] = weakref.WeakSet()


def _after_fork() -> None:
    for each in _maps:
        each._view._forget()


reset_after_fork(_after_fork)
