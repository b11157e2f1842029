"""The rules of stores: values within a budget, and groups of parts.

Pure code. A full store drops its oldest values. It never drops an open group, and refuses parts instead.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from coterie.state.commands import NOTHING, Counted, Done, Refused, Result
from coterie.state.limits import BEFORE_FORMAT_8
from coterie.state.maps import KeyChanged
from coterie.state.stores.commands import AddPart, DeleteStored, ExpectParts, ExpireStored, IncrStored, PutStored, TouchStored
from coterie.state.stores.entries import GROUPS, VALUES, Entries, Entry, Group, Store, Value, kind_of, size_of
from coterie.state.tables import Tables

NUMBER: Final = re.compile(rb"-?[0-9]{1,18}")  # its successor has at most 64 bits
SPARE: Final = 100  # a full store frees this part of its budget at once, up to `SetLimits.step_bytes`


class StoreChanged(NamedTuple):
    """An entry of a store was set or removed."""

    entry: KeyChanged
    replaced: Value | None = None  # the value that the key had before it was set


class StoreTable(Entries):
    """All stores, with their commands."""

    def __init__(self, changed: Callable[[StoreChanged], object], tables: Tables) -> None:
        super().__init__(tables)
        self._changed = changed
        self.limits = BEFORE_FORMAT_8

    # -- values -----------------------------------------------------------------------------------------------------------------

    def put(self, command: PutStored, index: int) -> Result:
        name, key, content, budget, ttl, final = command
        if budget > self.limits.stored_bytes:
            return self._too_large(budget)
        before = self.entry(name, key)
        replaced = before if isinstance(before, Value) else None
        if replaced is not None and replaced.final:
            return NOTHING
        size = size_of(key, content)
        if size > budget:
            return Refused(f"the value takes {size} bytes, and the budget of the store {name!r} is {budget}; raise the budget")
        store = self._store(name)
        grows = min(size, budget - store.value_bytes)
        if grows > 0 and self.size + grows > self.limits.stored_bytes and not isinstance(before, Group):
            return self._all_full()
        if replaced is not None:
            self._remove(store, replaced)
        elif before is not None:
            self._delete(store, before, index)
        store.budget = budget
        self._add(store, Value(key, index, ttl, content, final))
        self._changed(StoreChanged(KeyChanged(VALUES + name, key, content, index, ttl), replaced))
        if store.value_bytes > budget:
            after_step = store.value_bytes - size - self.limits.step_bytes  # so a much lower budget takes several puts
            self._drop_oldest(store, max(size, budget - budget // SPARE, after_step), index)
        return Done(index)

    def delete(self, command: DeleteStored, index: int) -> Result:
        if (entry := self.entry(command.store, command.key)) is None:
            return NOTHING
        self._delete(self[command.store], entry, index)
        return Done(index)

    def touch(self, command: TouchStored, index: int) -> Result:
        name, key, ttl = command
        if (before := self.value(name, key)) is None:
            return NOTHING
        self._replace(self[name], before, before._replace(revision=index, ttl=ttl))
        self._changed(StoreChanged(KeyChanged(VALUES + name, key, before.value, index, ttl)))
        return Done(index)

    def incr(self, command: IncrStored, index: int) -> Result:
        name, key, budget = command
        if (before := self.entry(name, key)) is None:
            result = self.put(PutStored(name, key, b"1", budget), index)
            return result if isinstance(result, Refused) else Counted(1)
        if isinstance(before, Group) or before.final or not NUMBER.fullmatch(before.value):
            return Refused(f"the key {key!r} of the store {name!r} is final, or has no whole number of up to 18 digits; use another key")
        count = int(before.value) + 1
        self._replace(self[name], before, before._replace(value=b"%d" % count))  # the revision stays, since `ttl` counts from it
        return Counted(count)

    def _replace(self, store: Store, before: Value, after: Value) -> None:
        self._remove(store, before)
        self._add(store, after)

    def expire(self, command: ExpireStored, index: int) -> Result:
        if self.parts.closed:
            self.parts.free(self.parts.closed.pop(), self.limits.step_bytes)
        result = NOTHING
        for name, key, revision in command.keys:
            entry = self.entry(name[1:], key)
            if entry is not None and entry.revision == revision and kind_of(entry) == name[0]:
                self._delete(self[name[1:]], entry, index)
                result = Done(index)
        return result

    def _drop_oldest(self, store: Store, most: int, index: int) -> None:
        while store.value_bytes > most and (oldest := store.values.first()) is not None:
            self._delete(store, oldest, index)
            store.dropped += 1

    def _delete(self, store: Store, entry: Entry, index: int) -> None:
        self._remove(store, entry)
        if isinstance(entry, Group):
            self.parts.free(entry.id, self.limits.step_bytes)
        self._changed(StoreChanged(KeyChanged(kind_of(entry) + store.name, entry.key, None, index)))

    # -- groups -----------------------------------------------------------------------------------------------------------------

    def expect(self, command: ExpectParts, index: int) -> Result:
        if not isinstance(group := self._open(command), Group):
            return group
        before = self.parts.expected(group.id, command.reason)
        changed = group._replace(needed=group.needed + command.parts - (before or 0), announced=group.announced or not command.reason)
        result = self._renew(command, changed, size_of(command.reason) if before is None else 0, index)
        if not isinstance(result, Refused):
            self.parts.expect(group.id, command.reason, command.parts)
        return result

    def add_part(self, command: AddPart, index: int) -> Result:
        if not isinstance(group := self._open(command), Group):
            return group
        if self.parts.has(group.id, command.part):
            return self._renew(command, group, 0, index)
        result = self._renew(command, group._replace(parts=group.parts + 1), size_of(command.part, command.content), index)
        if not isinstance(result, Refused):
            self.parts.add(group.id, group.parts, command.part, command.content)
        return result

    def _open(self, command: ExpectParts | AddPart) -> Group | Result:
        """Return the group of a command, or else its result. A new group has revision 0."""
        if command.budget > self.limits.stored_bytes:
            return self._too_large(command.budget)
        entry = self.entry(command.store, command.key)
        if entry is None:
            return Group(command.key, 0, None, self.parts.new_id(command.store, command.key))
        return entry if isinstance(entry, Group) else NOTHING

    def _renew(self, command: ExpectParts | AddPart, group: Group, size: int, index: int) -> Counted | Refused:
        """Store a group with `size` more bytes, and renew its expiry."""
        store = self._store(command.store)
        if not group.revision:
            size += size_of(group.key)
        if size and store.group_bytes + size > command.budget:
            return Refused(
                f"the open groups of the store {store.name!r} have {store.group_bytes} bytes, and {size} more would exceed its budget of "
                f"{command.budget}; raise the budget, or store smaller parts"
            )
        if size and self.size + size > self.limits.stored_bytes:
            return self._all_full()
        if group.revision:
            self._remove(store, group)
        store.budget = store.budget or command.budget
        self._add(store, group._replace(revision=index, ttl=command.ttl, size=group.size + size, changed=command.time))
        self._changed(StoreChanged(KeyChanged(GROUPS + store.name, group.key, b"", index, command.ttl)))
        return Counted(group.missing)

    # -- limits that only earlier formats reach ---------------------------------------------------------------------------------

    def _too_large(self, budget: int) -> Refused:
        return Refused(f"budget must be from 1 to {self.limits.stored_bytes} bytes, got {budget}; for more, upgrade all nodes first")

    def _all_full(self) -> Refused:
        return Refused(
            f"the stores have {self.size} bytes, and the limit for all together is {self.limits.stored_bytes}; lower their budgets"
        )
