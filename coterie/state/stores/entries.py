"""Stores the values and open groups of all stores, with their indexes.

It decides nothing. Entries lie in the order of their revisions, so the oldest is first. Only a small index has random keys.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Any, Final, NamedTuple

from coterie.state.commands import KEY_OVERHEAD
from coterie.state.stores.parts import CONTENT, REASON, Parts, by_group
from coterie.state.table_kinds import DIGEST_BYTES, REBUILT, Copied, Kind, Scope
from coterie.state.tables import Table, Tables, number_key, pack, text_key, unpack

# Commands and changes put one of these before the name of a store. A key has a value or a group, never both.
VALUES: Final = "v"
GROUPS: Final = "g"
STORE_ROWS: Final = frozenset({"store", "stored", "group", "part", "store_tables"})  # of a snapshot


class Value(NamedTuple):
    key: str
    revision: int
    ttl: float | None
    value: bytes
    final: bool  # no put changes it
    deadline: float | None = None  # This is the same as in `maps.StoredValue`.

    def row(self) -> tuple[Any, ...]:
        """Return the fields to store. Earlier formats have no deadline."""
        return self[:5] if self.deadline is None else self

    @property
    def size(self) -> int:
        return size_of(self.key, self.value)


class Group(NamedTuple):
    """An open group. `Parts` has its content."""

    key: str
    revision: int
    ttl: float | None
    id: bytes
    parts: int = 0  # that have arrived
    needed: int = 0  # for all reasons together. See `ExpectParts`
    announced: bool = False  # it has a count for the reason ""
    size: int = 0  # bytes, as the budget counts them
    changed: int = 0  # the `time` of its latest command

    @property
    def missing(self) -> int:
        return max(self.needed - self.parts, 0 if self.announced else 1)


Entry = Value | Group

# {revision: value}, for each store
VALUE_ROWS: Final = Kind[Value](
    VALUES.encode(),
    lambda value: pack(value.row()),
    lambda data: Value(*unpack(data)),
    scope=Scope.OTHER,
    salvage=REBUILT,
    name_bytes=DIGEST_BYTES,
)
# {revision: group}, for each store
GROUP_ROWS: Final = Kind[Group](
    GROUPS.encode(), pack, lambda data: Group(*unpack(data)), scope=Scope.OTHER, salvage=REBUILT, name_bytes=DIGEST_BYTES
)
# {store and key: (whether it has a value, revision)}
PLACES: Final = Kind[tuple[bool, int]](b"s", ordered=False, scope=Scope.OTHER, salvage=REBUILT, index_of=(VALUE_ROWS, GROUP_ROWS))
# {revision: (kind and store, key, ttl, size, and the deadline if it has one)}, for each `ttl_class`
EXPIRING: Final = Kind[tuple[Any, ...]](b"x", scope=Scope.OTHER, salvage=REBUILT, name_bytes=2)
# {store: its budget when it was last empty}, from format 15 on
BUDGETS: Final = Kind[int](b"jb", scope=Scope.ALL_ACTORS, salvage=Copied("budgets of empty stores"))

# A store without a budget refuses new work beyond this many bytes. This limit is part of the protocol.
UNBUDGETED_BYTES: Final = 1 << 30


def size_of(key: str, content: bytes = b"") -> int:
    return len(key.encode()) + len(content) + KEY_OVERHEAD


def kind_of(entry: Entry) -> str:
    return VALUES if isinstance(entry, Value) else GROUPS


def ttl_class(ttl: float) -> int:
    """Return a number that is the same for times to live within 1.6 % of each other.

    Entries of one class expire in the order of their revisions. So the leader needs one timer for each class, and classes are few.
    """
    return int.from_bytes(struct.pack(">f", ttl + 1)) >> 17  # the exponent, and six bits of the fraction


class Store:
    """One store. It exists while it has entries."""

    def __init__(self, tables: Tables, name: str) -> None:
        self.name = name
        self.values = tables.open(VALUE_ROWS, text_key(name))
        self.groups = tables.open(GROUP_ROWS, text_key(name))
        # The budget applies to values and to groups separately. It is 0 if the store has none, which is possible from format 15 on.
        self.budget = 0
        self.dropped = 0  # values, for lack of room
        self.value_bytes = 0
        self.group_bytes = 0

    @property
    def limit(self) -> int:
        """The bytes beyond which it drops values or, without a budget, refuses them."""
        return self.budget or UNBUDGETED_BYTES


class Entries(dict[str, Store]):
    """{name: store}"""

    def __init__(self, tables: Tables) -> None:
        super().__init__()
        self._tables = tables
        self._places = tables.open(PLACES)
        self._loading: dict[tuple[str, str], Group] = {}  # the groups of a snapshot, until they have all their parts
        self.parts = Parts(tables)
        self.expiring: dict[int, Table[tuple[Any, ...]]] = {}  # by `ttl_class`. None is empty
        self.size = 0  # bytes in all stores

    def entry(self, name: str, key: str) -> Entry | None:
        if name not in self or (place := self._places.get(text_key(name, key))) is None:
            return None
        is_value, revision = place
        return self[name].values[number_key(revision)] if is_value else self[name].groups[number_key(revision)]

    def value(self, name: str, key: str) -> Value | None:
        entry = self.entry(name, key)
        return entry if isinstance(entry, Value) else None

    def group(self, name: str, key: str) -> Group | None:
        entry = self.entry(name, key)
        return entry if isinstance(entry, Group) else None

    def _store(self, name: str) -> Store:
        """Return a store. A new one exists only once `_add` has given it an entry."""
        return self.get(name) or Store(self._tables, name)

    def _add(self, store: Store, entry: Entry) -> None:
        self[store.name] = store
        revision = number_key(entry.revision)
        self._count(store, entry, entry.size).add(revision, entry)
        self._places.add(text_key(store.name, entry.key), (isinstance(entry, Value), entry.revision))
        if entry.ttl is not None:
            deadline = entry.row()[5:] if isinstance(entry, Value) else ()
            self._open_class(ttl_class(entry.ttl)).add(revision, (kind_of(entry) + store.name, entry.key, entry.ttl, entry.size, *deadline))

    def _remove(self, store: Store, entry: Entry) -> None:
        """Remove an entry. The parts of a group stay."""
        revision = number_key(entry.revision)
        self._count(store, entry, -entry.size).remove(revision)
        self._places.remove(text_key(store.name, entry.key))
        if entry.ttl is not None:
            number = ttl_class(entry.ttl)
            self.expiring[number].remove(revision)
            if not self.expiring[number]:
                del self.expiring[number]
        if not store.values and not store.groups:
            del self[store.name]

    def _count(self, store: Store, entry: Entry, size: int) -> Table[Any]:
        """Count the bytes of an entry, and return its table."""
        self.size += size
        if isinstance(entry, Value):
            store.value_bytes += size
            return store.values
        store.group_bytes += size
        return store.groups

    def _open_class(self, number: int) -> Table[tuple[Any, ...]]:
        if number not in self.expiring:
            self.expiring[number] = self._tables.open(EXPIRING, number.to_bytes(2))
        return self.expiring[number]

    # -- snapshots --------------------------------------------------------------------------------------------------------------

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Return the rows of all stores. See `SharedState.snapshot`."""
        stores = sorted(self.values(), key=attrgetter("name"))
        copies = [
            (each.name, each.budget, each.dropped, each.values.items_for_snapshot(), each.groups.items_for_snapshot()) for each in stores
        ]
        return _rows(copies, self.parts.for_snapshot())

    def row_beside_tables(self) -> tuple[Any, ...]:
        """Return the row of all that the tables lack."""
        stores = sorted((each.name, each.budget, each.dropped, each.value_bytes, each.group_bytes) for each in self.values())
        return "store_tables", stores, sorted(self.expiring), list(self.parts.closed)

    def load(self, kind: str, row: list[Any]) -> None:
        """Add a row of a snapshot. Call `loaded` after the last one."""
        if kind == "store_tables":
            self._load_counts(*row[:3])
        elif kind == "store":
            store = self[row[0]] = self._store(row[0])
            store.budget, store.dropped = row[1:3]
        elif kind == "stored":
            name, key, final, content, revision, ttl, *later = row
            self._add(self[name], Value(key, revision, ttl, content, final, *later[:1]))
        elif kind == "group":
            name, key, counts, changed, _, revision, ttl, *_ = row
            size = sum(map(size_of, [key, *counts]))
            group = Group(key, revision, ttl, self.parts.new_id(name, key), 0, sum(counts.values()), "" in counts, size, changed)
            self._loading[name, key] = group
            for reason, parts in counts.items():
                self.parts.expect(group.id, reason, parts)
        else:
            name, key, part, content, *_ = row
            group = self._loading[name, key]
            self.parts.add(group.id, group.parts, part, content)
            self._loading[name, key] = group._replace(parts=group.parts + 1, size=group.size + size_of(part, content))

    def _load_counts(self, stores: list[Any], classes: list[int], closed: list[bytes]) -> None:
        for name, *numbers in stores:
            store = self[name] = self._store(name)
            store.budget, store.dropped, store.value_bytes, store.group_bytes = numbers[:4]
            self.size += store.value_bytes + store.group_bytes
        for number in classes:
            self._open_class(number)
        self.parts.closed = closed

    def loaded(self) -> None:
        for (name, _), group in self._loading.items():
            self._add(self[name], group)
        self._loading = {}


def _rows(stores: Iterable[tuple[Any, ...]], parts: Iterable[tuple[bytes, tuple[str, Any]]]) -> Iterator[tuple[Any, ...]]:
    content = by_group(parts)
    for name, budget, dropped, values, groups in stores:
        yield "store", name, budget, dropped
        for _, value in values:
            yield "stored", name, value.key, value.final, value.value, value.revision, value.ttl, *value.row()[5:]
        for _, group in groups:
            yield "group", name, group.key, content.get(group.id + REASON, {}), group.changed, b"", group.revision, group.ttl
            for part in content.get(group.id + CONTENT, {}).items():
                yield "part", name, group.key, *part
