"""Tables that may be larger than memory: rows in a `Storage`, behind an overlay.

The Raft log makes a change durable, so it only enters the overlay here. Another thread commits the overlay now and then. Before the first
commit, the overlay has all rows. No answer depends on where a row is, so the rules can't tell either.
"""

from __future__ import annotations

import heapq
import struct
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from hashlib import blake2b
from itertools import chain, islice
from typing import Any, Final, NamedTuple, Protocol, TypeVar
from zlib import crc32

import msgspec
from sortedcontainers import SortedList

from coterie.actors.buffer.dispensable import DISPENSABLE
from coterie.actors.buffer.storage import Row, RowChange, Storage, rows_between
from coterie.actors.errors import StorageError
from coterie.state.table_kinds import DIGEST_BYTES, KINDS, Kind, Scope, kind_at, table_name

V = TypeVar("V")

END: Final = b"\xff" * 40  # above every key of a table
ROW_WEIGHT: Final = 400  # bytes that a changed row counts besides its value, for its objects and its share of a rewritten page
MAX_WINDOW: Final = 256  # rows that a table reads ahead
SORTED: Final = 10_000  # items to sort in one call, during which no other thread can run

pack: Final = msgspec.msgpack.encode
unpack: Final = msgspec.msgpack.decode
number_key: Final = struct.Struct(">Q").pack


def time_key(time: int) -> bytes:
    """Return a key that sorts like a time from a command, which may be negative."""
    return (time + (1 << 71)).to_bytes(9)


def text_key(*texts: str) -> bytes:
    """Return 16 bytes that stand for these texts, which may be too long for a key."""
    return blake2b(pack(texts), digest_size=DIGEST_BYTES).digest()


def sorted_in_parts(items: Iterable[Any]) -> Iterator[Any]:
    """Like `sorted`, but let other threads run meanwhile."""
    rest = iter(items)
    parts = list(iter(lambda: sorted(islice(rest, SORTED)), []))
    return iter(parts[0] if len(parts) == 1 else heapq.merge(*parts))


class BrokenReference(StorageError):
    """A row is missing to which another row or a count refers: damage, or a bug."""


class Deferred(Protocol):
    """Changes that a rule keeps in a cheaper form until somebody needs their rows."""

    def write(self) -> None: ...


class Table[V]:
    """Values in the order of their keys.

    The caller knows whether a key is present, so a change reads no disk. Don't change a table while you iterate over it.

    Attributes:
        deferred: {group: {name: changes}}, without an empty group. A group has the keys that begin with one `text_key`. The table
            writes a group's changes before any use of such a key. The tables in which the changes have rows share this dictionary.
    """

    def __init__(self, tables: Tables, kind: Kind[V], prefix: bytes, stored: int) -> None:
        self.kind = kind
        self.prefix = prefix
        self.deferred: dict[bytes, dict[bytes, Any]] = {}  # Each value of a group is a `Deferred`.
        self._tables = tables
        self._encode = kind.encode
        self._decode = kind.decode
        self._count = stored
        self._seed = crc32(prefix) if kind.compared else None
        self._rows: dict[bytes, bytes] = {}  # the uncommitted rows, and a window of the first stored ones
        self._is_ordered = kind.ordered
        # The storage leaves out the damaged rows of such a table, so `_count` may differ from the rows that a read finds.
        self.is_dispensable = prefix.startswith(DISPENSABLE)
        self._keys: SortedList | None = None  # of `_rows`. Most tables get from one commit to the next without a read that needs them
        # The storage is outdated for the keys of these two. The value says whether the key was present before its first change.
        self._changed: dict[bytes, bool] = {}
        self._committing: dict[bytes, bool] = {}
        self._reset_window(stored)

    def _reset_window(self, stored: int) -> None:
        self._complete = b"" if stored else END  # `_rows` has all rows below this key
        self._window = 1  # rows to read next. It grows only while rows are taken, so an idle table keeps one
        self._first: tuple[bytes, V] | None = None  # the last answer of `first`, encoded and decoded
        self._last: bytes | None = END  # no key above it is valid in the storage. None: no key at all

    def _sort(self) -> SortedList:
        """Return the keys in memory, and keep them sorted until the next commit."""
        assert self._is_ordered
        if self._keys is None:
            self._keys = SortedList(self._rows)
        return self._keys

    def __len__(self) -> int:
        if self.deferred:
            self.write_deferred()
        return self._count

    def __bool__(self) -> bool:
        """Return whether the table has rows, or deferred changes that may give it some."""
        return bool(self._count or self.deferred)

    def count_readable(self) -> int:
        """Like `len`, but return 0 if only damaged dispensable rows are left."""
        return 0 if self.is_dispensable and self.first() is None else len(self)

    def __iter__(self) -> Iterator[V]:
        return (value for _, value in self.items())

    # -- changes ----------------------------------------------------------------------------------------------------------------

    def add(self, key: bytes, value: V) -> None:
        """Add a key that is absent."""
        if self.deferred and key[:DIGEST_BYTES] in self.deferred:
            self._write_group(key[:DIGEST_BYTES])
        data = self._rows[key] = self._encode(value)
        if self._keys is not None:
            self._keys.add(key)
        elif len(self._rows) >= SORTED and self._is_ordered:  # sorting more at once would stop the other threads
            self._sort()
        self._count += 1
        self._changed.setdefault(key, False)
        tables = self._tables
        tables.changed[self.prefix] = self
        tables.weight += ROW_WEIGHT + len(data)
        if self._seed is not None:
            tables.written += crc32(data, crc32(key, self._seed))

    def remove(self, key: bytes) -> None:
        """Remove a key that is present."""
        if self.deferred and key[:DIGEST_BYTES] in self.deferred:
            self._write_group(key[:DIGEST_BYTES])
        data = self._rows.pop(key, None)
        if data is not None and self._keys is not None:
            self._keys.remove(key)
        if self._count or not self.is_dispensable:
            self._count -= 1
        tables = self._tables
        if self._seed is not None:
            tables.written += crc32(key, self._seed) << 32
        if (was_present := self._changed.get(key)) is None:
            self._changed[key] = True
            tables.changed[self.prefix] = self
            tables.weight += ROW_WEIGHT
            return
        tables.weight -= ROW_WEIGHT + len(data or b"")
        if not was_present:  # it came and went between two commits, so the storage never sees it
            del self._changed[key]

    def remove_first(self) -> int:
        """Remove the lowest key of a table that has rows. Returns its value's size."""
        key = self._first_key()
        size = len(self._rows[key])
        self.remove(key)
        return size

    def replace(self, key: bytes, value: V) -> None:
        """Change the value of a key that is present."""
        if self.deferred and key[:DIGEST_BYTES] in self.deferred:
            self._write_group(key[:DIGEST_BYTES])
        if key in self._changed:
            data = self._encode(value)
            self._tables.weight += len(data) - len(self._rows[key])
            self._rows[key] = data
            if self._seed is not None:  # the same as in the other branch, since replicas commit at different times
                of_key = crc32(key, self._seed)
                self._tables.written += (of_key << 32) + crc32(data, of_key)
        else:
            self.remove(key)
            self.add(key, value)

    def write_deferred(self) -> None:
        for group in list(self.deferred):
            self._write_group(group)

    def _write_group(self, group: bytes) -> None:
        changes: dict[bytes, Deferred] = self.deferred.pop(group, {})
        for each in changes.values():
            each.write()

    def note_removed(self, keys: Iterable[bytes]) -> None:
        """Count deferred rows in the digest as if they had been written and removed."""
        if (seed := self._seed) is not None:
            self._tables.written += sum([crc32(key, seed) for key in keys]) << 32

    # -- reads ------------------------------------------------------------------------------------------------------------------

    def get(self, key: bytes, writes_deferred: bool = True) -> V | None:
        if self.deferred and writes_deferred and key[:DIGEST_BYTES] in self.deferred:
            self._write_group(key[:DIGEST_BYTES])
        data = self._rows.get(key)
        if data is None and key >= self._complete and not self._is_outdated(key):
            data = self._storage.get(self.prefix + key)
        return None if data is None else self._decode(data)

    def __getitem__(self, key: bytes) -> V:
        """Return the value of a key to which another row refers."""
        if (value := self.get(key)) is None:
            raise self._damaged()
        return value

    def first(self) -> V | None:
        """Return the value of the lowest key. Don't change it, since it is cached."""
        if self.deferred:
            self.write_deferred()
        if not self._count:
            return None
        try:
            data = self._rows[self._first_key()]
        except BrokenReference:
            if self.is_dispensable:
                return None
            raise
        if self._first is None or self._first[0] is not data:
            self._first = data, self._decode(data)
        return self._first[1]

    def from_first(self) -> Iterator[V]:
        """Yield the values in order, and keep their rows in memory as `first` does."""
        keys = self._sort()
        for place in range(len(self)):
            while place >= len(self._rows) or (key := keys[place]) >= self._complete:
                self._extend_window()
            yield self._decode(self._rows[key])

    def _first_key(self) -> bytes:
        if self.deferred:
            self.write_deferred()
        keys = self._sort()
        key: bytes
        while not self._rows or (key := keys[0]) >= self._complete:
            self._extend_window()
        return key

    def last_key(self) -> bytes:
        """Return the highest key, or b"" if the table is empty."""
        if self.deferred:
            self.write_deferred()
        if self._last is not None and (self._last == END or self._is_outdated(self._last)):
            self._last = next((key for key, _ in self._stored(b"", self._last, reverse=True)), None)
        return max(self._last or b"", self._sort()[-1] if self._rows else b"")

    def items(self, low: bytes = b"", high: bytes = END, reverse: bool = False) -> Iterator[tuple[bytes, V]]:
        """Yield the keys with `low <= key < high`, and their values."""
        if self.deferred:
            self._write_range(low, high)
        keys = self._sort().irange(low, high, (True, False), reverse)
        # A read of another group may write that group's rows during the iteration, which would disturb `keys`.
        in_memory = ((key, self._rows[key]) for key in (list(keys) if self.deferred else keys))
        for key, data in heapq.merge(in_memory, self._stored(low, high, reverse), reverse=reverse):
            yield key, self._decode(data)

    def _write_range(self, low: bytes, high: bytes) -> None:
        if low[:DIGEST_BYTES] == high[:DIGEST_BYTES]:
            self._write_group(low[:DIGEST_BYTES])
        else:
            self.write_deferred()

    def values_in(self, low: bytes, high: bytes, count: int) -> list[V]:
        """Return the values of a short range that is known to have `count` rows."""
        if self.deferred:
            self._write_range(low, high)
        if low >= self._complete:
            # If the storage has that many valid rows, the overlay has none. Asking for one more shows a count that is too low.
            rows = self._storage.range(self.prefix + low, self.prefix + high, count + 1)
            if len(rows) == count and len(values := [self._decode(data) for _, data in self._valid(rows)]) == count:
                return values
        return [value for _, value in self.items(low, high)]

    def items_for_snapshot(self) -> Iterator[tuple[bytes, V]]:
        """Like `items`. Without a storage, it reads a copy, in any thread."""
        self.write_deferred()
        if self._tables.storage is not None:
            return self.items()
        rows = self._rows.copy()
        return ((key, self._decode(rows[key])) for key in list(self._sort() if self._is_ordered else ()))

    def values_for_snapshot(self) -> Callable[[bytes], V]:
        """Return a function that gives the value of a key, on the same terms."""
        self.write_deferred()
        if self._tables.storage is not None:
            return self.__getitem__
        rows = self._rows.copy()
        return lambda key: self._decode(rows[key])

    @property
    def _storage(self) -> Storage:
        assert self._tables.storage is not None  # otherwise all rows are below `_complete`
        return self._tables.storage

    def _is_outdated(self, key: bytes) -> bool:
        # A removed row is absent from `_rows`, but the storage has it until a commit has written the removal. That commit runs in
        # another thread, and `_changed` starts empty when it begins. Without `_committing`, a read in the meantime would find the old
        # row in the storage. A handled message would be back in its mailbox, and only on the nodes whose commit is under way.
        return key in self._changed or key in self._committing

    def _valid(self, rows: Iterable[Row]) -> Iterator[Row]:
        """Yield these stored rows without their prefix, unless they have changed."""
        start = len(self.prefix)
        return ((key, data) for full, data in rows if not self._is_outdated(key := full[start:]))

    def _stored(self, low: bytes, high: bytes, reverse: bool) -> Iterator[Row]:
        """Yield the rows of a range that only the storage has."""
        low = max(low, self._complete)
        if low < high and (self._count > len(self._rows) or self.is_dispensable):
            yield from self._valid(rows_between(self._storage, self.prefix + low, self.prefix + high, reverse))

    def _extend_window(self) -> None:
        if self._complete == END:
            raise self._damaged()
        rows = self._storage.range(self.prefix + self._complete, self.prefix + END, self._window)
        self._window = min(4 * self._window, MAX_WINDOW)
        self._complete = rows[-1][0][len(self.prefix) :] + b"\0" if rows else END
        valid = dict(self._valid(rows))
        self._sort().update(valid)
        self._rows.update(valid)

    def _damaged(self) -> BrokenReference:
        return BrokenReference(
            f"{table_name(self.prefix)} of the shared state lacks a row; see `coterie status`, or stop the node and run coterie check"
        )

    # -- commits, for `Tables` --------------------------------------------------------------------------------------------------

    def _begin_commit(self) -> Iterator[RowChange]:
        self._committing = self._changed
        self._changed = {}
        return _changes(self.prefix, self._committing, self._rows.copy())

    def _end_commit(self, stored: int) -> None:
        self._committing = {}
        self._rows = {key: self._rows[key] for key in self._changed if key in self._rows}
        self._keys = None
        self._reset_window(stored)

    def _abort_commit(self) -> None:
        # The next commit must write these keys too, or it would store a later index without their changes. For a key in both, the older
        # value must win, because it says whether the storage has the key. Suppose that a stored row is removed, and added again during
        # the commit that fails. With the newer value, a further `remove` would assume that the storage never saw the row, and the old
        # row would come back.
        self._changed |= self._committing
        self._committing = {}


def _changes(prefix: bytes, keys: Iterable[bytes], rows: Mapping[bytes, bytes]) -> Iterator[RowChange]:
    for key in sorted_in_parts(keys):
        yield prefix + key, rows.get(key)


class _Commit(NamedTuple):
    tables: dict[bytes, Table[Any]]
    counts: dict[bytes, int]
    weight: int


class Tables:
    """All tables of one state. At most one commit is under way."""

    def __init__(self) -> None:
        self.storage: Storage | None = None  # None until the first commit
        self.weight = 0  # about the bytes of the changes since the last commit began
        self.written = 0  # a sum of the checksums of all changes. See `SharedState.take_written`
        self.changed: dict[bytes, Table[Any]] = {}  # the tables with such changes, by prefix
        self._open: weakref.WeakValueDictionary[bytes, Table[Any]] = weakref.WeakValueDictionary()
        self._counts: dict[bytes, int] = {}  # the rows that the storage has, by prefix
        self._commit: _Commit | None = None

    def open(self, kind: Kind[V], name: bytes = b"") -> Table[V]:
        """Return a table. Raises ValueError unless a declaration describes it."""
        prefix = kind.letter + name
        if (table := self._open.get(prefix)) is None:
            if KINDS.get(kind.letter) is not kind or len(prefix) != kind.prefix_bytes:
                raise ValueError(f"no table {kind.letter!r} with a name of {len(name)} bytes is declared; correct its `Kind`")
            table = self._open[prefix] = Table(self, kind, prefix, self._counts.get(prefix, 0))
        return table

    def at(self, prefix: bytes) -> Table[Any]:
        """Return the table with a stored prefix. Raises StorageError if it is unknown."""
        if (kind := kind_at(prefix)) is None:
            raise StorageError(f"the shared state has {table_name(prefix)}; use the version of coterie that wrote it")
        return self.open(kind, prefix[len(kind.letter) :])

    def with_rows(self, *scopes: Scope) -> list[Table[Any]]:
        """Return the tables of these scopes that have rows, sorted by their prefixes."""
        self._write_deferred()
        prefixes = sorted({*self._counts, *self._open})  # a table stays open until its changes are committed
        tables = (self.at(prefix) for prefix in prefixes if (kind := kind_at(prefix)) is not None and kind.scope in scopes)
        return [table for table in tables if table]

    def _write_deferred(self) -> None:
        for table in [table for table in self._open.values() if table.deferred]:
            table.write_deferred()

    def attach(self, storage: Storage, counts: Iterable[tuple[bytes, int]]) -> None:
        """Continue from a commit. All tables must still be empty."""
        self.storage = storage
        self._counts = dict(counts)
        for prefix, table in self._open.items():
            table._count = self._counts.get(prefix, 0)
            table._reset_window(table._count)

    def begin_commit(self) -> tuple[list[tuple[bytes, int]], Iterator[RowChange]]:
        """Return the counts for `attach`, and the changes, which any thread may read.

        Call `end_commit` or `abort_commit` next. The tables stay usable meanwhile.
        """
        assert self._commit is None
        self._write_deferred()
        counts = self._counts | {prefix: len(table) for prefix, table in self.changed.items()}
        commit = self._commit = _Commit(self.changed, {prefix: count for prefix, count in counts.items() if count}, self.weight)
        self.changed = {}
        self.weight = 0
        changes = [commit.tables[prefix]._begin_commit() for prefix in sorted(commit.tables)]
        return sorted(commit.counts.items()), chain.from_iterable(changes)

    def end_commit(self, storage: Storage) -> None:
        """Forget the changes, because `storage` now has them."""
        assert self._commit is not None
        storage.release()
        self.storage = storage
        self._counts = self._commit.counts
        for prefix, table in self._commit.tables.items():
            table._end_commit(self._counts.get(prefix, 0))
        self._commit = None

    def abort_commit(self) -> None:
        """Keep the changes for the next commit."""
        assert self._commit is not None
        for table in self._commit.tables.values():
            table._abort_commit()
        self.changed |= self._commit.tables
        self.weight += self._commit.weight
        self._commit = None

    def release(self) -> None:
        """End a series of reads. See `Storage.release`."""
        if self.storage is not None:
            self.storage.release()

    def close(self) -> None:
        if self.storage is not None:
            self.storage.close()
