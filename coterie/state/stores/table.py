"""The rules of stores: values within a budget, and groups of parts.

Pure code. A full store drops its oldest values if it has a budget, and otherwise refuses new ones. It never drops an open group.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from coterie.state.commands import NOTHING, Counted, Done, Refused, Result
from coterie.state.limits import BEFORE_FORMAT_8
from coterie.state.maps import KeyChanged, deadline_of, is_overdue
from coterie.state.stores.commands import (
    DOUBLED,
    EXPLICIT,
    UNSET,
    AddPart,
    DeleteStored,
    ExpectParts,
    ExpireStored,
    IncrStored,
    PutStored,
    TouchStored,
)
from coterie.state.stores.entries import BUDGETS, GROUPS, VALUES, Entries, Entry, Group, Store, Value, kind_of, size_of
from coterie.state.tables import Tables, text_key

NUMBER: Final = re.compile(rb"-?[0-9]{1,18}")  # its successor has at most 64 bits
SPARE: Final = 100  # a full store frees this part of its budget at once, up to `SetLimits.step_bytes`


class StoreChanged(NamedTuple):
    """An entry of a store was set or removed."""

    entry: KeyChanged
    replaced: Value | None = None  # the value that the key had before it was set


class StoreTable(Entries):
    """All stores, with their commands.

    Args:
        now: Returns the time of the command's log entry, or 0 before format 15.
        keeps_budgets: Returns whether format 15 has begun.
    """

    def __init__(
        self, changed: Callable[[StoreChanged], object], tables: Tables, now: Callable[[], float], keeps_budgets: Callable[[], bool]
    ) -> None:
        super().__init__(tables)
        self._changed = changed
        self._now = now
        self._keeps_budgets = keeps_budgets
        self._budgets = tables.open(BUDGETS)
        self.limits = BEFORE_FORMAT_8

    def _budgeted(self, name: str) -> Store:
        """Return a store. One that was empty has its earlier budget."""
        store = self._store(name)
        if name not in self and self._budgets:
            store.budget = self._budgets.get(text_key(name)) or 0
        return store

    def _keep_budget(self, store: Store) -> None:
        """Remember the budget of a store that has lost its last entry."""
        key = text_key(store.name)
        before = self._budgets.get(key)
        if before is None:
            self._budgets.add(key, store.budget)
        elif before != store.budget:
            self._budgets.replace(key, store.budget)

    def _expire_overdue(self, name: str, key: str, index: int) -> Entry | None:
        """Remove a value if it is overdue, and otherwise return the key's entry."""
        entry = self.entry(name, key)
        if not isinstance(entry, Value) or not is_overdue(entry.deadline, self._now()):
            return entry
        self._delete(self[name], entry, index)
        return None

    # -- values -----------------------------------------------------------------------------------------------------------------

    def put(self, command: PutStored, index: int) -> Result:
        name, key, content, given, ttl, final, source, accepted = command
        if given > self.limits.stored_bytes:
            return self._too_large(given)
        before = self._expire_overdue(name, key, index)
        replaced = before if isinstance(before, Value) else None
        if replaced is not None and replaced.final:
            return NOTHING
        size = size_of(key, content)
        store = self._budgeted(name)
        budget = given if source == EXPLICIT else store.budget or _first_budget(command)
        if 0 < budget < size:
            return Refused(f"the value takes {size} bytes, and the budget of the store {name!r} is {budget}; raise the budget")
        closes_group = isinstance(before, Group)
        added = size - (replaced.size if replaced is not None else 0)
        if not (budget or accepted or closes_group) and added > 0 and store.value_bytes + added > store.limit:
            return Refused(
                f"the store {name!r} has {store.value_bytes:,} bytes, and refuses values beyond {store.limit:,}; "
                "delete values, give them a ttl, or set a budget, beyond which the store drops its oldest values"
            )
        grows = min(size, budget - store.value_bytes)
        if grows > 0 and self.size + grows > self.limits.stored_bytes and not closes_group:
            return self._all_full()
        if replaced is not None:
            self._remove(store, replaced)
        elif before is not None:
            self._delete(store, before, index)
        store.budget = budget
        # The mark of a closed group counts only running time, as the group did.
        deadline = None if closes_group else deadline_of(ttl, self._now())
        self._add(store, Value(key, index, ttl, content, final, deadline))
        self._changed(StoreChanged(KeyChanged(VALUES + name, key, content, index, ttl), replaced))
        if 0 < budget < store.value_bytes:
            after_step = store.value_bytes - size - self.limits.step_bytes  # so a much lower budget takes several puts
            self._drop_oldest(store, max(size, budget - budget // SPARE, after_step), index)
        return Done(index)

    def delete(self, command: DeleteStored, index: int) -> Result:
        if (entry := self._expire_overdue(command.store, command.key, index)) is None:
            return NOTHING
        self._delete(self[command.store], entry, index)
        return Done(index)

    def touch(self, command: TouchStored, index: int) -> Result:
        name, key, ttl = command
        if not isinstance(before := self._expire_overdue(name, key, index), Value):
            return NOTHING
        self._replace(self[name], before, before._replace(revision=index, ttl=ttl, deadline=deadline_of(ttl, self._now())))
        self._changed(StoreChanged(KeyChanged(VALUES + name, key, before.value, index, ttl)))
        return Done(index)

    def incr(self, command: IncrStored, index: int) -> Result:
        name, key, budget, source, accepted = command
        if (before := self._expire_overdue(name, key, index)) is None:
            result = self.put(PutStored(name, key, b"1", budget, source=source, accepted=accepted), index)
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
        if store.budget and store.name not in self and self._keeps_budgets():
            self._keep_budget(store)
        if isinstance(entry, Group):
            self.parts.free(entry.id, self.limits.step_bytes)
        self._changed(StoreChanged(KeyChanged(kind_of(entry) + store.name, entry.key, None, index)))

    # -- groups -----------------------------------------------------------------------------------------------------------------

    def expect(self, command: ExpectParts, index: int) -> Result:
        if not isinstance(group := self._open(command, index), Group):
            return group
        before = self.parts.expected(group.id, command.reason)
        changed = group._replace(needed=group.needed + command.parts - (before or 0), announced=group.announced or not command.reason)
        result = self._renew(command, changed, size_of(command.reason) if before is None else 0, index)
        if not isinstance(result, Refused):
            self.parts.expect(group.id, command.reason, command.parts)
        return result

    def add_part(self, command: AddPart, index: int) -> Result:
        if not isinstance(group := self._open(command, index), Group):
            return group
        if self.parts.has(group.id, command.part):
            return self._renew(command, group, 0, index)
        result = self._renew(command, group._replace(parts=group.parts + 1), size_of(command.part, command.content), index)
        if not isinstance(result, Refused):
            self.parts.add(group.id, group.parts, command.part, command.content)
        return result

    def _open(self, command: ExpectParts | AddPart, index: int) -> Group | Result:
        """Return the group of a command, or else its result. A new group has revision 0."""
        if command.budget > self.limits.stored_bytes:
            return self._too_large(command.budget)
        entry = self._expire_overdue(command.store, command.key, index)
        if entry is None:
            return Group(command.key, 0, None, self.parts.new_id(command.store, command.key))
        return entry if isinstance(entry, Group) else NOTHING

    def _renew(self, command: ExpectParts | AddPart, group: Group, size: int, index: int) -> Counted | Refused:
        """Store a group with `size` more bytes, and renew its expiry."""
        store = self._budgeted(command.store)
        budget = store.budget or _first_budget(command)
        limit = command.budget if command.source == EXPLICIT else budget or store.limit
        if command.source == DOUBLED:
            limit *= 2
        if not group.revision:
            size += size_of(group.key)
        if size and store.group_bytes + size > limit and (budget or not command.accepted):
            return Refused(
                f"the open groups of the store {store.name!r} have {store.group_bytes} bytes, and {size} more would exceed its budget of "
                f"{limit}; raise the budget, or store smaller parts"
            )
        if size and self.size + size > self.limits.stored_bytes:
            return self._all_full()
        if group.revision:
            self._remove(store, group)
        store.budget = budget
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


def _first_budget(command: PutStored | ExpectParts | AddPart) -> int:
    """Return the budget that a command gives a store without one, or 0."""
    if command.source == UNSET:
        return 0
    return command.budget // 2 if command.source == DOUBLED else command.budget
