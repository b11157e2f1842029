"""The values, changes, views and watches of a map, as the application sees them."""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from os import getpid
from typing import Any, Final, Self, TypeVar, overload

import attrs

from coterie.actors.errors import UndecodablePayload
from coterie.actors.host_process import forks
from coterie.actors.messages import to_seconds
from coterie.actors.runtime import clock
from coterie.actors.runtime.durations import Duration

T = TypeVar("T")
D = TypeVar("D")

RESOLUTION: Final = 1.0  # Below this many seconds, `View.age` is 0. The node confirms its copy twice in this time.
MAX_WAITING: Final = 10_000  # If more changes than this wait for the reader of a watch, the reader gets a Snapshot instead.
MAX_WAITING_BYTES: Final = 64 << 20  # The encoded values of the waiting changes may total this many bytes.


class Values(Mapping[str, T]):
    """The keys and values of a map, read-only.

    A value that doesn't fit the map's type, for example from `coterie map put`, doesn't affect the other keys.
    Reading it raises UndecodablePayload, also with `get` and a default. So does a loop over `items` or `values` that reaches it.
    A view also logs a warning that says how to correct the value.
    """

    __slots__ = ("__weakref__", "_values")

    def __init__(self, values: dict[str, Any]) -> None:
        self._values = values

    def __getitem__(self, key: str) -> T:
        value: T = _checked(self._values[key])
        return value

    @overload
    def get(self, key: str) -> T | None: ...

    @overload
    def get(self, key: str, default: D) -> T | D: ...

    def get(self, key: str, default: Any = None) -> Any:
        """Return the value of a key, or `default` if it is absent."""
        try:
            return self[key]
        except KeyError:
            return default

    def __iter__(self) -> Iterator[str]:
        return iter(tuple(self._values))

    def __len__(self) -> int:
        return len(self._values)

    def __contains__(self, key: object) -> bool:
        return key in self._values

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._values!r})"


def _checked(value: object) -> Any:
    if value.__class__ is UndecodablePayload:
        raise value.with_traceback(None)
    return value


@attrs.frozen
class Snapshot[T]:
    """The whole map.

    A watch begins with a snapshot, and yields another one if it has missed changes.
    """

    values: Values[T]
    revision: int


@attrs.frozen(match_args=False, repr=False)
class Put[T]:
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
class Entry[T]:
    """A value with its revision, for `put(..., if_revision=...)`.

    Attributes:
        ttl: Seconds that the key lives after a `put`, or None.
    """

    value: T
    revision: int
    ttl: float | None = None


class View(Values[T]):
    """This process's copy of a map. Reading it needs no I/O, except the first time.

    Treat the values as read-only, because all readers in this process get the same objects.

    Raises:
        UndecodablePayload: The value that is read doesn't fit the map's type. A default doesn't replace it.
        NoQuorum: This node has never had the cluster's maps, and can't get them now. The next read tries again.
    """

    __slots__ = ("_confirmed_at", "_live", "_load", "_loaded", "_revision")

    def __init__(self, load: Callable[[], object]) -> None:
        """Create an empty view. `load` blocks until the copy is loaded."""
        super().__init__({})
        self._load = load
        self._forget()

    @property
    def revision(self) -> int:
        """The copy has all changes up to this revision."""
        self._current()
        return self._revision

    @property
    def age(self) -> float:
        """Seconds since this copy was last known to have all that a quorum had committed.

        It is infinite if that was never so. It is 0.0 while it is below one second and the node follows a leader.
        """
        self._current()
        age = clock.now() - self._confirmed_at
        return 0.0 if age < RESOLUTION and self._live else age

    def __getitem__(self, key: str) -> T:
        if forks.pid != getpid():  # This comparison is faster than calling `forks.notice` each time.
            forks.notice()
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
        forks.notice()
        if not self._loaded:
            self._load()
        return self._values

    def _forget(self) -> None:
        """Discard the copy after a fork or a stop, so that the next use loads it again."""
        self._loaded, self._values, self._revision = False, {}, 0
        self._confirmed_at, self._live = -math.inf, False


class Watch[T](Iterator[Change[T]]):
    """The changes of a map, as an iterator that blocks until the next one.

    It yields a Snapshot, and then every Put, Deleted and Expired, once and in order. If the reader is too slow or the node is unavailable
    for a long time, another Snapshot replaces the missed changes.

    The iterator ends when it is closed or the cluster stops. Close it at the end, or use `with`.
    """

    def __init__(self, copy: Any) -> None:
        self._copy = copy
        self._changed = threading.Condition()
        self._waiting: deque[tuple[Change[T], int]] = deque()  # Each change is stored with the size of its value in bytes.
        self._size = 0
        self._behind = self._closed = False
        self._begun = False  # This is true once the reader has got its first Snapshot.
        self._error: BaseException | None = None
        self._wake: Callable[[], object] = lambda: None
        self._follow()

    def _follow(self) -> None:
        """Subscribe to the copy. Ends the watch if the copy stops before it answers."""
        asked = self._copy.ask(Follow(self), block=False)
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

    def get(self, timeout: Duration | None = None) -> Change[T] | None:
        """Return the next change.

        Returns None if no change arrives within `timeout` seconds, or if the watch is closed and has no changes left.

        Raises:
            Overloaded: This client has too many views and watches.
            AccessDenied: This client's role may not see this map.
        """
        if self._copy.started_before_fork:
            raise RuntimeError("this watch belongs to the parent process; open another one after the fork")
        with self._changed:
            if not self._waiting and self._behind:
                self._behind = False
                self._follow()
            self._changed.wait_for(lambda: self._waiting or self._closed, to_seconds(timeout))
            if not self._waiting and self._error is not None:
                raise self._error.with_traceback(None)
            if not self._waiting:
                return None
            change, size = self._waiting.popleft()
            self._size -= size
            self._begun = True
            return change

    @property
    def _ended(self) -> bool:
        """Whether it is closed, or belongs to the parent process."""
        return self._closed or bool(self._copy.started_before_fork)

    def _drain(self) -> Iterator[Change[T]]:
        """Yield all changes that the copy has. It waits only for a Snapshot."""
        while (change := self.get(None if self._behind or not self._begun else 0)) is not None:
            yield change

    def offer(self, change: Change[T], size: int = 0) -> bool:
        """Add a change. Returns False if the watch is full or closed.

        The copy calls this, so it must not block.
        """
        with self._changed:
            self._behind = len(self._waiting) >= MAX_WAITING or self._size >= MAX_WAITING_BYTES
            if self._behind or self._closed:
                return False
            self._waiting.append((change, size))
            self._size += size
            self._changed.notify()
        self._wake()
        return True

    def _interrupt(self, error: BaseException) -> None:
        if not self._ended:
            self._refuse(error)

    def _refuse(self, error: BaseException) -> None:
        """End the watch with an error for its reader."""
        self._error = error
        self.close()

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


@attrs.frozen(eq=False)
class Follow:
    """Send the map and its changes to a watch."""

    watch: Watch[Any]
