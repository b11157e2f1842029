"""The stores of the shared state: values within a budget, and groups of parts.

Pure code. A full store drops its oldest values. It never drops an open group, and refuses parts instead.
The entries are in a `MapTable` of their own, so `expiry` times them like the keys of maps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, Final, NamedTuple

import attrs

from coterie.actors.state.commands import KEY_OVERHEAD, NOTHING, Counted, Delete, Done, PutKey, Refused, Result, of_row
from coterie.actors.state.maps import KeyChanged, MapTable, StoredValue
from coterie.actors.state.stores.commands import MAX_STORED, AddPart, DeleteStored, ExpectParts, ExpireStored, PutStored

# Each store has two maps, whose names begin with these. A key is in at most one of them.
VALUES: Final = "v"  # oldest first
GROUPS: Final = "g"  # empty values, which have the revision and the time to live of each open group
STORE_ROWS: Final = frozenset({"store", "stored", "group", "part"})  # of a snapshot
# A full store frees this part of its budget at once. Finding the first key of a dict takes long after many were removed.
SPARE: Final = 100


class StoreChanged(NamedTuple):
    """An entry of a store was set or removed.

    Attributes:
        replaced: The value that the key had before it was set.
    """

    entry: KeyChanged
    replaced: StoredValue | None = None


@attrs.define
class Group:
    """The parts that have arrived, in this order, and how many are needed.

    Attributes:
        counts: {reason: number of parts}. See `ExpectParts`.
        needed: Their sum.
        size: Bytes, as the budget counts them.
        changed: The `time` of its latest command.
    """

    parts: dict[str, bytes] = attrs.Factory(dict)
    counts: dict[str, int] = attrs.Factory(dict)
    needed: int = 0
    size: int = 0
    changed: int = 0

    @property
    def missing(self) -> int:
        return max(self.needed - len(self.parts), 0 if "" in self.counts else 1)


@attrs.define
class Store:
    """All that a store has besides its entries. It exists while it has any.

    Attributes:
        budget: That of the latest put, or of the first group.
        dropped: How many values it has dropped for lack of room.
        value_bytes, group_bytes: The budget applies to each of these.
        final: The keys whose values no put changes.
    """

    budget: int = 0
    dropped: int = 0
    value_bytes: int = 0
    group_bytes: int = 0
    final: set[str] = attrs.Factory(set)
    groups: dict[str, Group] = attrs.Factory(dict)


class StoreTable(dict[str, Store]):
    """{name: store}

    Attributes:
        size: Bytes in all stores, as `MAX_STORED` limits them.
    """

    def __init__(self, changed: Callable[[StoreChanged], object]) -> None:
        super().__init__()
        self._changed = changed
        self.entries = MapTable(lambda change: None)
        self.size = 0

    def value(self, name: str, key: str) -> StoredValue | None:
        return self.entries.entry(VALUES + name, key)

    def group(self, name: str, key: str) -> Group | None:
        return self[name].groups.get(key) if name in self else None

    # -- values -----------------------------------------------------------------------------------------------------------------

    def put(self, command: PutStored, index: int) -> Result:
        name, key, content, budget, ttl, final = command
        if name in self and key in self[name].final:
            return NOTHING
        size = _size(key, content)
        if size > budget:
            return Refused(f"the value takes {size} bytes, and the budget of the store {name!r} is {budget}; raise the budget")
        store = self.get(name) or Store()
        grows = min(size, budget - store.value_bytes)
        if grows > 0 and self.size + grows > MAX_STORED and key not in store.groups:
            return self._all_full()
        replaced = self.value(name, key)
        self._remove(name, key, index, reported=replaced is None)
        self[name] = store
        store.budget = budget
        self._set(VALUES + name, key, content, ttl, index, replaced)
        self._count_value(store, key, content, final)
        if store.value_bytes > budget:
            self._drop_oldest(name, max(size, budget - budget // SPARE), index)
        return Done(index)

    def delete(self, command: DeleteStored, index: int) -> Result:
        return Done(index) if self._remove(command.store, command.key, index) else NOTHING

    def expire(self, command: ExpireStored, index: int) -> Result:
        result = NOTHING
        for name, key, revision in command.keys:
            entry = self.entries.entry(name, key)
            if entry is not None and entry.revision == revision:
                self._remove(name[1:], key, index)
                result = Done(index)
        return result

    def _drop_oldest(self, name: str, most: int, index: int) -> None:
        store = self[name]
        excess = store.value_bytes - most
        oldest = []
        for key, entry in self.entries[VALUES + name].items():
            if excess <= 0:
                break
            oldest.append(key)
            excess -= _size(key, entry.value)
        for key in oldest:
            self._remove(name, key, index)
        store.dropped += len(oldest)

    def _count_value(self, store: Store, key: str, content: bytes, final: bool) -> None:
        size = _size(key, content)
        store.value_bytes += size
        self.size += size
        if final:
            store.final.add(key)

    # -- groups -----------------------------------------------------------------------------------------------------------------

    def expect(self, command: ExpectParts, index: int) -> Result:
        if self.value(command.store, command.key) is not None:
            return NOTHING
        group = self.group(command.store, command.key)
        size = 0 if group is not None and command.reason in group.counts else _size(command.reason)
        opened = self._grow(command, size, index)
        if isinstance(opened, Refused):
            return opened
        opened.needed += command.parts - opened.counts.get(command.reason, 0)
        opened.counts[command.reason] = command.parts
        return Counted(opened.missing)

    def add_part(self, command: AddPart, index: int) -> Result:
        if self.value(command.store, command.key) is not None:
            return NOTHING
        group = self.group(command.store, command.key)
        size = 0 if group is not None and command.part in group.parts else _size(command.part, command.content)
        opened = self._grow(command, size, index)
        if isinstance(opened, Refused):
            return opened
        opened.parts.setdefault(command.part, command.content)
        return Counted(opened.missing)

    def _grow(self, command: ExpectParts | AddPart, size: int, index: int) -> Group | Refused:
        """Open a group if necessary, count `size` more bytes, and renew its expiry."""
        name, key = command.store, command.key
        store = self.get(name) or Store()
        is_new = key not in store.groups
        if is_new:
            size += _size(key)
        if size and store.group_bytes + size > command.budget:
            return Refused(
                f"the open groups of the store {name!r} have {store.group_bytes} bytes, and {size} more would exceed its budget of "
                f"{command.budget}; raise the budget, or store smaller parts"
            )
        if size and self.size + size > MAX_STORED:
            return self._all_full()
        if is_new:
            self[name] = store
            store.groups[key] = Group()
            store.budget = store.budget or command.budget
        store.groups[key].changed = command.time
        self._set(GROUPS + name, key, b"", command.ttl, index)
        self._count_in_group(store, key, size)
        return store.groups[key]

    def _count_in_group(self, store: Store, key: str, size: int) -> None:
        store.groups[key].size += size
        store.group_bytes += size
        self.size += size

    # -- both -------------------------------------------------------------------------------------------------------------------

    def _set(self, name: str, key: str, content: bytes, ttl: float | None, index: int, replaced: StoredValue | None = None) -> None:
        self.entries.put(PutKey(name, key, content, None, ttl), index, limited=False)
        self._changed(StoreChanged(KeyChanged(name, key, content, index, ttl), replaced))

    def _remove(self, name: str, key: str, index: int, reported: bool = True) -> bool:
        """Remove a value or a group. Returns whether there was one."""
        if (entry := self.value(name, key)) is not None:
            kind, size = VALUES, _size(key, entry.value)
            self[name].value_bytes -= size
            self[name].final.discard(key)
        elif (group := self.group(name, key)) is not None:
            kind, size = GROUPS, group.size
            self[name].group_bytes -= size
            del self[name].groups[key]
        else:
            return False
        self.size -= size
        self.entries.delete(Delete(kind + name, key), index)
        if not self[name].value_bytes and not self[name].groups:
            del self[name]
        if reported:
            self._changed(StoreChanged(KeyChanged(kind + name, key, None, index)))
        return True

    def _all_full(self) -> Refused:
        return Refused(f"the stores have {self.size} bytes, and the limit for all together is {MAX_STORED}; lower their budgets")

    # -- snapshots --------------------------------------------------------------------------------------------------------------

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Return the rows of a snapshot. The call only copies containers."""
        return chain.from_iterable([self._rows_of(name, store) for name, store in self.items()])

    def _rows_of(self, name: str, store: Store) -> Iterator[tuple[Any, ...]]:
        values = self.entries.get(VALUES + name, {}).copy()
        final = store.final.copy()
        heads = self.entries.get(GROUPS + name, {})
        groups = [("group", name, key, group.counts.copy(), group.changed, *heads[key]) for key, group in store.groups.items()]
        parts = [(key, group.parts.copy()) for key, group in store.groups.items()]
        return chain(
            [("store", name, store.budget, store.dropped)],
            (("stored", name, key, key in final, *entry) for key, entry in values.items()),
            groups,
            (("part", name, key, *part) for key, each in parts for part in each.items()),
        )

    def load(self, kind: str, row: list[Any]) -> None:
        """Add a row of a snapshot."""
        if kind == "store":
            name, budget, dropped, *_ = row
            self[name] = Store(budget, dropped)
        elif kind == "stored":
            name, key, final, *entry = row
            self.entries.load(VALUES + name, key, of_row(StoredValue, entry))
            self._count_value(self[name], key, entry[0], final)
        elif kind == "group":
            name, key, counts, changed, *entry = row
            self.entries.load(GROUPS + name, key, of_row(StoredValue, entry))
            self[name].groups[key] = Group(counts=counts, needed=sum(counts.values()), changed=changed)
            self._count_in_group(self[name], key, sum(map(_size, [key, *counts])))
        else:
            name, key, part, content, *_ = row
            self[name].groups[key].parts[part] = content
            self._count_in_group(self[name], key, _size(part, content))


def _size(key: str, content: bytes = b"") -> int:
    return len(key.encode()) + len(content) + KEY_OVERHEAD
