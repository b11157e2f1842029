"""Maps: settings, flags and other small state that all nodes share.

`get`, `put` and `delete` ask the cluster. `view` and `watch` read this process's copy.
An actor keeps the copy up to date with one stream of changes from the node.
"""

from __future__ import annotations

import math
import threading
import time
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, ItemsView, Iterator, Mapping, ValuesView
from typing import Any, Final, Generic, Self, TypeVar

import attrs
import msgpack
import pykka

from coterie.actors.errors import CoterieError, DeadlineExceeded, InvalidRequest, RevisionConflict, UndecodablePayload
from coterie.actors.runtime import LATER, Actor, LightFuture, Ref
from coterie.actors.runtime.durations import seconds
from coterie.actors.runtime.imports import reset_after_fork
from coterie.actors.service.batching import Batcher
from coterie.actors.service.futures import AsyncStream, resolved
from coterie.actors.service.payloads import decoder, encode
from coterie.actors.state import commands
from coterie.actors.state.messages import MapChanges, StateRead, WatchMap, request
from coterie.proto.packing import pack
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged

T = TypeVar("T")

FIRST_PATIENCE: Final = 2.0  # seconds to wait for a quorum before the copy begins with what is on this node's disk
RETRY_PAUSE: Final = 0.5  # seconds before the copy asks again whether the node has caught up
ASK_INTERVAL: Final = 1.0  # minimum seconds between the probes that `View.age` sends to the node
SILENCE: Final = 0.5  # seconds without an answer to a probe after which the view counts as stale
PATIENCE: Final = 10.0  # seconds for the view to get a change, if the request has no timeout, and to get the first data on a new node
MAX_WAITING: Final = 10_000  # changes that may wait for the reader of a watch, before it gets a Snapshot instead


# -- values and changes -----------------------------------------------------------------------------------------------------------


class Values(Mapping[str, T]):
    """The keys and values of a map, read-only.

    A value that doesn't fit the map's type, for example from `clusterctl map put`, doesn't affect the other keys.
    `get` returns the default for it, and `items` and `values` leave it out. Only `values[key]` raises UndecodablePayload.
    A view also logs a warning that says how to correct the value.
    """

    __slots__ = ("__weakref__", "_values")

    def __init__(self, values: dict[str, Any]) -> None:
        self._values = values

    def __getitem__(self, key: str) -> T:
        value: T = _checked(self._values[key])
        return value

    def get(self, key: str, default: Any = None) -> T | Any:
        """Return the value of a key, or `default` if it is absent or has the wrong type."""
        try:
            return self[key]
        except (KeyError, UndecodablePayload):
            return default

    def items(self) -> ItemsView[str, T]:
        return self._fitting().items()

    def values(self) -> ValuesView[T]:
        return self._fitting().values()

    def _fitting(self) -> dict[str, T]:
        return {key: value for key, value in self._values.items() if value.__class__ is not UndecodablePayload}

    def __iter__(self) -> Iterator[str]:
        return iter(tuple(self._values))

    def __len__(self) -> int:
        return len(self._values)

    def __contains__(self, key: object) -> bool:
        return key in self._values

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._values!r})"


def _checked(value: Any) -> Any:
    if value.__class__ is UndecodablePayload:
        raise value.with_traceback(None)
    return value


@attrs.frozen
class Snapshot(Generic[T]):
    """The whole map.

    A watch begins with a snapshot, and yields another one if it has missed changes.
    """

    values: Values[T]
    revision: int


@attrs.frozen(match_args=False, repr=False)
class Put(Generic[T]):
    """A key was set.

    Reading `value` raises UndecodablePayload if it doesn't fit the map's type.
    """

    __match_args__ = ("key", "value", "revision")

    key: str
    _value: T
    revision: int

    @property
    def value(self) -> T:
        value: T = _checked(self._value)
        return value

    def __repr__(self) -> str:
        return f"Put(key={self.key!r}, value={self._value!r}, revision={self.revision})"


@attrs.frozen
class Deleted:
    """A key was deleted."""

    key: str
    revision: int


@attrs.frozen
class Expired:
    """The time to live of a key has ended."""

    key: str
    revision: int


Change = Snapshot[T] | Put[T] | Deleted | Expired


@attrs.frozen
class Entry(Generic[T]):
    """A value with its revision, for `put(..., if_revision=...)`.

    Attributes:
        ttl: Seconds that the key lives after a `put`, or None.
    """

    value: T
    revision: int
    ttl: float | None = None


# -- this process's copy ----------------------------------------------------------------------------------------------------------


class View(Values[T]):
    """This process's copy of a map. Reading it needs no I/O, except the first time.

    Treat the values as read-only, because all readers in this process get the same objects. If a stored value doesn't fit the map's type,
    `get` returns the default, `items` and `values` leave it out, and `view[key]` raises UndecodablePayload.
    """

    __slots__ = ("_ask", "_ask_at", "_asked", "_load", "_loaded", "_revision", "_stale_since")

    def __init__(self, load: Callable[[], object], ask: Callable[[], LightFuture]) -> None:
        """Create an empty view.

        Args:
            load: Blocks until the copy is loaded.
            ask: Sends a probe to the node, and returns the future of its answer.
        """
        super().__init__({})
        self._load, self._ask = load, ask
        self._ask_at = 0.0  # when to probe the node again
        self._asked: float | None = None  # when the first unanswered probe was sent
        self._loaded = False
        self._stale_since: float | None = None
        self._revision = 0

    @property
    def revision(self) -> int:
        """The copy has all changes up to this revision."""
        self._current()
        return self._revision

    @property
    def age(self) -> float:
        """Seconds for which this process has had no contact with a quorum.

        The copy may be stale by that long. 0.0 means that it is up to date.

        The node needs about `heartbeat_timeout` to notice that it has lost contact.
        If the node itself hangs, the first read of `age` only probes it, and later reads show the delay.
        """
        self._current()
        since, now = self._stale_since, time.monotonic()
        if since is None:
            if now >= self._ask_at:
                self._ask_at, self._asked = now + ASK_INTERVAL, self._asked or now
                answer = self._ask()
                answer.on_done(lambda: self._answered(answer))
            if self._asked is not None and now - self._asked > SILENCE:
                since = self._asked
        return 0.0 if since is None else now - since

    def _answered(self, answer: LightFuture) -> None:
        if answer.error is None:
            self._asked = None

    def __getitem__(self, key: str) -> T:
        try:
            value: T = self._values[key]
        except KeyError:
            if self._loaded:
                raise
            value = self._current()[key]
        if value.__class__ is UndecodablePayload:
            _checked(value)
        return value

    def __iter__(self) -> Iterator[str]:
        return iter(tuple(self._current()))

    def __len__(self) -> int:
        return len(self._current())

    def __contains__(self, key: object) -> bool:
        return key in self._current()

    def copy(self) -> Values[T]:
        """Return a copy of the current values, which later changes don't affect."""
        return Values(dict(self._current()))

    def items(self) -> ItemsView[str, T]:
        return self.copy().items()

    def values(self) -> ValuesView[T]:
        return self.copy().values()

    def _current(self) -> dict[str, Any]:
        if not self._loaded:
            self._load()
        return self._values

    def _forget(self) -> None:
        """Discard the copy after a fork or a stop, so that the next use loads it again."""
        self._loaded, self._values, self._stale_since, self._revision, self._asked = False, {}, None, 0, None


class Watch(Iterator[Change[T]], Generic[T]):
    """The changes of a map, as an iterator that blocks until the next one.

    It yields a Snapshot, and then every Put, Deleted and Expired, once and in order. If the reader is too slow or the node is unavailable
    for a long time, another Snapshot replaces the missed changes.

    The iterator ends when it is closed or the cluster stops. Close it at the end, or use `with`.
    """

    def __init__(self, copy: Ref[Any]) -> None:
        self._copy = copy
        self._changed = threading.Condition()
        self._waiting: deque[Change[T]] = deque()
        self._behind = self._closed = False
        self._wake: Callable[[], object] = lambda: None
        self._follow()

    def _follow(self) -> None:
        """Subscribe to the copy. Ends the watch if the copy stops before it answers."""
        asked = self._copy.ask(_Follow(self), block=False)
        asked.on_done(lambda: None if asked.error is None else self.close())

    @property
    def closed(self) -> bool:
        """Whether the watch has ended. Waiting changes can still be read."""
        return self._closed

    def on_change(self, wake: Callable[[], object]) -> None:
        """Call `wake()` for each change, and at the end.

        Another thread calls it, so it must not block.
        """
        self._wake = wake
        wake()

    def __next__(self) -> Change[T]:
        change = self.get()
        if change is None:
            raise StopIteration
        return change

    def get(self, timeout: float | None = None) -> Change[T] | None:
        """Return the next change.

        Returns None if no change arrives within `timeout` seconds, or if the watch is closed and has no changes left.
        """
        if self._copy.started_before_fork:
            raise RuntimeError("this watch belongs to the parent process; open another one after the fork")
        with self._changed:
            if not self._waiting and self._behind:
                self._behind = False
                self._follow()
            self._changed.wait_for(lambda: self._waiting or self._closed, timeout)
            return self._waiting.popleft() if self._waiting else None

    def offer(self, change: Change[T]) -> bool:
        """Add a change. Returns False if the watch is full or closed.

        The copy calls this, so it must not block.
        """
        with self._changed:
            self._behind = len(self._waiting) >= MAX_WAITING
            if self._behind or self._closed:
                return False
            self._waiting.append(change)
            self._changed.notify()
        self._wake()
        return True

    def close(self) -> None:
        """End the watch, and any loop over it."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._wake()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


@attrs.frozen
class _Load:
    """Returns when the copy is loaded."""


@attrs.frozen
class _Reach:
    """Returns when the copy has this revision, or fails at `until` (monotonic)."""

    revision: int
    until: float


@attrs.frozen(eq=False)
class _Follow:
    """Send the map and its changes to a watch."""

    watch: Watch[Any]


@attrs.frozen(eq=False)
class _Received:
    stream: _Stream
    changes: MapChanges


class _Stream:
    """Passes changes from the node to the copy, until `end` is called."""

    def __init__(self, copy: Ref[_Received]) -> None:
        self._copy, self._ended = copy, False

    def ask(self, message: MapChanges, block: bool = False) -> LightFuture:
        answer = LightFuture()
        self.ask_for(message, answer)
        return answer

    def ask_for(self, message: MapChanges, reply: LightFuture) -> None:
        if self._ended:  # so that the node stops sending
            reply.fail(pykka.ActorDeadError(f"{self._copy} has opened another stream"))
        else:
            self._copy.ask_for(_Received(self, message), reply)

    def is_alive(self) -> bool:
        return not self._ended and self._copy.is_alive()

    def end(self) -> None:
        self._ended = True


class _Copy(Actor[_Load | _Reach | _Follow | _Received]):
    """Keeps a `View` up to date, and passes the changes to watches.

    A node that has just started may not have all changes yet, so its copy could be older than ours.
    We therefore trust a stream only after a linearizable read.
    """

    concern = "map"

    def __init__(self, node: Any, name: str, decode: Callable[[bytes], Any], view: View[Any]) -> None:
        super().__init__()
        self._node, self._name, self._decode, self._view = node, name, decode, view
        self._stream: _Stream | None = None
        self._retry_at = math.inf  # when to open a stream again
        self._confirmed = False  # whether the node had caught up when it opened the stream
        self._patient_until = time.monotonic() + PATIENCE  # until then, a node without any data may only be new
        self._watches: list[Watch[Any]] = []
        self._loading: list[LightFuture] = []
        self._reaching: list[tuple[_Reach, LightFuture]] = []
        self._repeats = Repeats(FAILURES_EVERY)

    def on_start(self) -> None:
        self._catch_up()

    def on_restart(self) -> None:
        self._catch_up()

    def on_stop(self) -> None:
        self._end_stream()
        self._view._forget()
        for watch in self._watches:
            watch.close()
        for answer in (*self._loading, *(answer for _, answer in self._reaching)):
            answer.fail(CoterieError(f"map {self._name!r}: the cluster was stopped"))

    def _catch_up(self) -> None:
        """Wait until the node has all acknowledged changes, then open a stream."""
        self._end_stream()
        caught_up = self._node.ask(StateRead("get", pack((self._name, "")), FIRST_PATIENCE), block=False)
        self.when_done(caught_up, self._open)

    def _end_stream(self) -> None:
        if self._stream is not None:
            self._stream.end()
        self._stream = None

    def _open(self, caught_up: LightFuture) -> None:
        if isinstance(caught_up.error, pykka.ActorDeadError) and not self._node.is_alive():  # the cluster was stopped
            self.ref.stop(block=False)
            return
        self._confirmed = caught_up.error is None
        if self._confirmed or not self._view._loaded:
            self._stream = _Stream(self.ref)
            self.when_done(self._node.ask(WatchMap(self._name, self._stream), block=False), self._opened)
        else:
            self._retry_at = time.monotonic() + RETRY_PAUSE

    def _opened(self, opened: LightFuture) -> None:
        if opened.error is not None:
            for answer in self._loading:
                answer.fail(opened.error)
            self._loading, self._retry_at = [], time.monotonic() + RETRY_PAUSE

    def on_receive(self, message: Any) -> Any:
        if isinstance(message, _Received):
            if message.stream is self._stream:
                self._receive(message.changes)
            return None
        if isinstance(message, _Follow):
            self._follow(message.watch)
            return None
        assert self.reply_to is not None
        if isinstance(message, _Load):
            if self._view._loaded:
                return None
            self._loading.append(self.reply_to)
        elif message.revision <= self._view._revision:
            return None
        else:
            self._reaching.append((message, self.reply_to))
        return LATER

    def flush(self) -> None:
        when = min([self._retry_at, *(reach.until for reach, _ in self._reaching)])
        self.wake_at(when if when < math.inf else None)

    def on_wake(self, now: float) -> None:
        if self._retry_at <= now:
            self._retry_at = math.inf
            self._catch_up()
        for reach, answer in self._reaching:
            if reach.until <= now:
                answer.fail(
                    DeadlineExceeded(
                        f"map {self._name!r}: the change is stored, but the view of this process does not have it yet; read it with `get`"
                    )
                )
        self._reaching = [each for each in self._reaching if each[0].until > now]

    # -- changes --------------------------------------------------------------------------------------------------------------

    def _receive(self, message: MapChanges) -> None:
        view = self._view
        if not message.live:
            self._confirmed = False  # the node may have ended, and the next one may not have caught up
            view._stale_since = view._stale_since or time.monotonic()
        if message.snapshot:
            if message.revision < view._revision and not self._confirmed:
                self._catch_up()  # the node has restarted, and lacks the latest changes
                return
            if message.revision == 0 and not (self._confirmed or view._loaded) and time.monotonic() < self._patient_until:
                self._end_stream()  # the node is new, and may have no data yet
                self._retry_at = time.monotonic() + RETRY_PAUSE
                return
        if message.live:  # only now, because the copy gets no changes after it has refused a snapshot
            view._stale_since = None
        if message.snapshot:
            self._confirmed = False
            view._values = {key: self._value(key, value) for key, value, _, _ in message.changes}
            view._revision = message.revision
            self._tell(self._snapshot())
        else:
            for key, value, revision, expired in message.changes:
                self._change(key, value, revision, expired)
            view._revision = max(view._revision, message.revision)
        if message.snapshot and not view._loaded:
            view._loaded = True
            self._answer(self._loading)
            self._loading = []
        reached = [answer for reach, answer in self._reaching if reach.revision <= view._revision]
        self._reaching = [each for each in self._reaching if each[0].revision > view._revision]
        self._answer(reached)

    def _change(self, key: str, data: bytes | None, revision: int, expired: bool) -> None:
        if data is None:
            self._view._values.pop(key, None)
            self._tell(Expired(key, revision) if expired else Deleted(key, revision))
        else:
            value = self._view._values[key] = self._value(key, data)
            self._tell(Put(key, value, revision))

    def _value(self, key: str, data: bytes | None) -> Any:
        try:
            return self._decode(data or b"")
        except UndecodablePayload as error:
            unfitting = _undecodable(self._name, key, error)
            if (held := self._repeats.held_back(key)) is not None:
                self.log.warning("%s%s", unfitting, not_logged(held))
            return unfitting

    def _snapshot(self) -> Snapshot[Any]:
        return Snapshot(Values(dict(self._view._values)), self._view._revision)

    def _follow(self, watch: Watch[Any]) -> None:
        self._watches = [other for other in self._watches if not other.closed]  # otherwise they stay until the next change
        self._watches.append(watch)
        if self._view._loaded:
            watch.offer(self._snapshot())

    def _tell(self, change: Change[Any]) -> None:
        self._watches = [watch for watch in self._watches if watch.offer(change)]

    @staticmethod
    def _answer(waiting: list[LightFuture]) -> None:
        for answer in waiting:
            answer.set(None)


def _undecodable(name: str, key: str, error: UndecodablePayload) -> UndecodablePayload:
    return UndecodablePayload(
        f"map {name!r}, key {key!r}: {error}; correct it with `clusterctl map put`, or delete it with `clusterctl map delete`"
    )


# -- the map ----------------------------------------------------------------------------------------------------------------------


class _Requests(Generic[T]):
    """The base class of `Map` and `AsyncMap`: messages, answers, and the copy."""

    def __init__(self, node: Callable[[], Any], name: str, kind: Any, same: dict[Any, Any]) -> None:
        commands.check(commands.Delete(name, "key"))
        self.name = name
        self._node, self._kind, self._same = node, kind, same
        self._decode = decoder(kind)
        self._view: View[T] = View(self._load, lambda: self._node().ask(StateRead("age", pack(()), consistency="local"), block=False))
        self._copy: Ref[Any] | None = None
        self._starting = threading.Lock()
        _maps.add(self)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"

    # -- messages and answers -------------------------------------------------------------------------------------------------

    def _put(self, key: str, value: T, if_revision: int | None, ttl: Any) -> commands.Put:
        if isinstance(value, (bytes, bytearray, memoryview)) != (self._kind is bytes):
            remedy = "this map has the type bytes" if self._kind is bytes else "use `cluster.map(name, bytes)` for bytes"
            raise InvalidRequest(f"map {self.name!r}, key {key!r}: got {type(value).__name__}; {remedy}")
        data = encode(value)
        try:
            self._decode(data)
        except UndecodablePayload as error:
            raise InvalidRequest(f"map {self.name!r}, key {key!r}: the value doesn't fit the type of the map: {error}") from None
        try:
            lives = None if ttl is None else seconds(ttl)
        except ValueError as error:
            raise InvalidRequest(f"ttl={ttl!r}: {error}") from None
        return commands.Put(self.name, key, data, if_revision, lives)

    def _read(self, op: str, text: str, timeout: float | None) -> StateRead:
        if not isinstance(text, str):
            raise InvalidRequest(f"map {self.name!r}: {text!r:.80} is not a string; keys are strings")
        commands.utf8("key", text)
        return StateRead(op, pack((self.name, text)), timeout)

    def _revision(self, key: str, encoded: bytes) -> int:
        result = commands.decode_result(encoded)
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
            raise _undecodable(self.name, key, error) from None
        return value

    # -- the copy -------------------------------------------------------------------------------------------------------------

    def _copied(self) -> Ref[Any]:
        """Return the actor that keeps the copy.

        Starts the actor on first use, and again after a fork or a restart of the cluster.
        """
        with self._starting:
            copy = self._copy
            if copy is None or copy.started_before_fork or not copy.is_alive():
                copy = self._copy = _Copy.start(self._node(), self.name, self._decode, self._view)
        return copy

    def _load(self) -> None:
        self._copied().ask(_Load())

    def _behind(self, revision: int, timeout: float | None) -> list[LightFuture]:
        """Return futures that resolve when this process's views have reached a revision."""
        return [
            copy.ask(_Reach(revision, time.monotonic() + (timeout or PATIENCE)), block=False)
            for each in tuple(self._same.values())
            # Also wait for a view that is still loading, because its snapshot may be older than the change.
            if (copy := each._copy) is not None and each._view._revision < revision and not copy.started_before_fork and copy.is_alive()
        ]

    def _close(self) -> None:
        copy, self._copy = self._copy, None
        if copy is not None and not copy.started_before_fork:
            copy.stop()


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

    def get(self, key: str, default: Any = None, *, timeout: float | None = None) -> T | Any:
        """Return the value of a key, or `default`.

        Raises:
            UndecodablePayload: The value doesn't fit the type of the map.
            NoQuorum: No quorum answered. `view` still does.
        """
        entry = self.entry(key, timeout=timeout)
        return default if entry is None else entry.value

    def entry(self, key: str, *, timeout: float | None = None) -> Entry[T] | None:
        """Return the value of a key with its revision, or None."""
        return self._entry(key, self._node().ask(self._read("get", key, timeout)))

    def put(self, key: str, value: T, if_revision: int | None = None, ttl: Any = None, *, timeout: float | None = None) -> int:
        """Set a key, and return the new revision.

        Args:
            value: Up to 1 MiB of JSON. All maps together can have 64 MiB.
            if_revision: Only if the key has this revision. 0: only if it is absent.
            ttl: Remove the key after this time, in seconds or as text such as "5m".

        Raises:
            RevisionConflict: The key has another revision. Nothing was changed.
            InvalidRequest: The value doesn't fit the type of the map, or exceeds a limit. Nothing was changed.
            NoQuorum, Overloaded: Nothing was changed.
            Indeterminate: The change may or may not take effect.
        """
        return self._change(self._put(key, value, if_revision, ttl), timeout)

    def delete(self, key: str, if_revision: int | None = None, *, timeout: float | None = None) -> bool:
        """Delete a key. Returns whether it existed. The errors are those of `put`."""
        return self._change(commands.Delete(self.name, key, if_revision), timeout) > 0

    def keys(self, prefix: str = "", *, timeout: float | None = None) -> list[str]:
        """Return all keys that begin with `prefix`, sorted."""
        found: list[str] = msgpack.unpackb(self._node().ask(self._read("keys", prefix, timeout)))
        return found

    def items(self, prefix: str = "", *, timeout: float | None = None) -> list[tuple[str, T]]:
        """Return (key, value) for all keys that begin with `prefix`, sorted."""
        return self._items(self._node().ask(self._read("items", prefix, timeout)))

    def watch(self) -> Watch[T]:
        """Return the map and then its changes, as an iterator. See `Watch`."""
        return Watch(self._copied())

    def _change(self, command: commands.Put | commands.Delete, timeout: float | None) -> int:
        revision = self._revision(command.key, self._node().ask(request(command, timeout)).result)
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
            await resolved(self._copied().ask(_Load(), block=False))
        return self._view

    async def get(self, key: str, default: Any = None, *, timeout: float | None = None) -> T | Any:
        """Return the value of a key, or `default`. See `Map.get`."""
        entry = await self.entry(key, timeout=timeout)
        return default if entry is None else entry.value

    async def entry(self, key: str, *, timeout: float | None = None) -> Entry[T] | None:
        """Return the value of a key with its revision, or None."""
        return self._entry(key, await self._ask(self._read("get", key, timeout)))

    async def put(self, key: str, value: T, if_revision: int | None = None, ttl: Any = None, *, timeout: float | None = None) -> int:
        """Set a key, and return the new revision. See `Map.put`."""
        revision = self._revision(key, await self._batcher.apply(self._put(key, value, if_revision, ttl), timeout))
        for seen in self._behind(revision, timeout):
            await resolved(seen)
        return revision

    async def delete(self, key: str, if_revision: int | None = None, *, timeout: float | None = None) -> bool:
        """Delete a key. Returns whether it existed. See `Map.delete`."""
        revision = self._revision(key, await self._batcher.apply(commands.Delete(self.name, key, if_revision), timeout))
        for seen in self._behind(revision, timeout):
            await resolved(seen)
        return revision > 0

    async def keys(self, prefix: str = "", *, timeout: float | None = None) -> list[str]:
        """Return all keys that begin with `prefix`, sorted."""
        found: list[str] = msgpack.unpackb(await self._ask(self._read("keys", prefix, timeout)))
        return found

    async def items(self, prefix: str = "", *, timeout: float | None = None) -> list[tuple[str, T]]:
        """Return (key, value) for all keys that begin with `prefix`, sorted."""
        return self._items(await self._ask(self._read("items", prefix, timeout)))

    def watch(self) -> AsyncStream[Change[T]]:
        """Return the map and then its changes, as an async iterator.

        Use it as `async for change in flags.watch()`. See `Watch`.
        """

        async def opened() -> Watch[T]:
            return Watch(self._copied())

        return AsyncStream(opened)

    def _ask(self, message: Any) -> Awaitable[Any]:
        return resolved(self._node().ask(message, block=False))


M = TypeVar("M", bound=_Requests[Any])


class Maps(Generic[M]):
    """The maps of a `Cluster`. Each exists once, so that all users share its copy."""

    def __init__(self, node: Callable[[], Any], made: Callable[..., M]) -> None:
        self._node, self._made = node, made
        self._by_name: dict[str, dict[Any, M]] = {}

    def get(self, name: str, kind: Any) -> M:
        same = self._by_name.setdefault(name, {})
        if kind not in same:
            same.setdefault(kind, self._made(self._node, name, kind, same))
        return same[kind]

    def close(self) -> None:
        """Stop the copies, and end all watches."""
        for same in tuple(self._by_name.values()):
            for each in tuple(same.values()):
                each._close()


_maps: Final[weakref.WeakSet[_Requests[Any]]] = weakref.WeakSet()


def _after_fork() -> None:
    for each in _maps:
        each._starting = threading.Lock()  # another thread of the parent may have held it
        each._view._forget()


reset_after_fork(_after_fork)
