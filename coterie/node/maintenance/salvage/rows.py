"""Salvages the rows of one class's keys, so that no lost one looks absent.

A shelf counts its rows, and an owner repeats its shelf's name. A shelf that lacks a row, or that was lost with its head, is marked before
the later commands run. They keep that mark, unless they replace all of its rows.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from typing import Final

from coterie.node.maintenance.salvage.losses import Loss, Unsalvageable
from coterie.node.maintenance.salvage.part import Remains
from coterie.state.durable.commands import SendMail
from coterie.state.durable.key_tables import Head
from coterie.state.durable.row_values import Shelf
from coterie.state.durable.user_rows import (
    OWNERS,
    RETIRED,
    ROWS,
    SPACE_BYTES,
    STAGED,
    TEXT,
    TOP,
    Owner,
    read_id,
    size_of_row,
    spaces_of,
)
from coterie.state.state import SharedState
from coterie.state.tables import END

NAMELESS: Final = "coterie.lost"  # A shelf whose own name is lost gets a name with this prefix.
ROWS_ARE_LOST: Final = "damage on a disk has destroyed some of its rows, or their count; export and import this key, or delete it"


class OldRows:
    """Call `add` for each intact head, and then `load_rest`."""

    def __init__(self, old: Remains, state: SharedState, name: str) -> None:
        self._old = old
        self._state = state
        self._name = name
        self._keys = state.actors.keyed[name].rows
        self._new = self._keys.user
        counters = self._keys.counters
        self._unclaimed = counters.row_count  # This many rows belong to shelves that are still unknown.
        self._lost_bytes = counters.row_bytes  # This is the stored size of all rows in bytes, less that of the shelves copied so far.
        self._nameless_bytes = 0
        counters.row_count = counters.row_bytes = 0
        self._damaged: set[str] = set()  # These keys have a damaged shelf.
        self._lacking: dict[bytes, int] = {}  # This dict maps a space to the number of rows that it has lost, if that is known.

    def owners(self) -> Iterator[tuple[bytes, Owner]]:
        return ((space, OWNERS.decode(body)) for space, body in self._old.rows(self._new.owners.prefix))

    def count_headless(self) -> int:
        """Return how many keys own rows, and have no head yet."""
        return len({owner.key for _, owner in self.owners() if self._keys.find(owner.key) is None})

    def add(self, head: Head) -> Iterator[None]:
        """Copy an intact head's rows, and correct its shelves. The caller saves it."""
        for name, stored in tuple(head.shelves.items()):
            found = yield from self._copy(stored.space)
            self._unclaimed -= stored.rows
            self._new.owners.add(stored.space, Owner(head.key, name))
            shelf = stored._replace(rows=found.rows, size=found.size, last=max(stored.last, found.last))
            if found.rows < stored.rows:
                self._lacking[stored.space] = stored.rows - found.rows
            self._shelve(head, name, shelf._replace(is_damaged=stored.is_damaged or shelf != stored))

    def _copy(self, space: bytes) -> Generator[None, None, Shelf]:
        """Copy the intact rows of a space. Returns a shelf that describes them."""
        count = size = 0
        row = b""
        for row, body in self._old.rows(self._new.rows.prefix + space):
            data = ROWS.decode(body)
            self._new.rows.add(space + row, data)
            count += 1
            size += size_of_row(row, data)
            yield
        last = read_id(row)
        return Shelf(space, row.startswith(TEXT), max(0, last) if isinstance(last, int) else 0, count, size)

    def _shelve(self, head: Head, name: str, shelf: Shelf) -> None:
        head.shelves[name] = shelf
        self._keys.counters.row_count += shelf.rows
        self._keys.counters.row_bytes += shelf.size
        self._lost_bytes -= shelf.size
        if name.startswith(NAMELESS):
            self._nameless_bytes += shelf.size
        if shelf.is_damaged:
            self._damaged.add(head.key)

    # -- spaces that no intact head has -----------------------------------------------------------------------------------------

    def load_rest(self, headless: Sequence[str], unnamed: int) -> Iterator[None]:
        """Copy all other rows.

        Args:
            headless: The keys that may have had a state, and whose heads were built again.
            unnamed: How many further keys with a state may be lost.
        """
        new = self._new
        by_prefix = {spaces_of(key): key for key in headless}
        for space, owner in self.owners():
            if spaces_of(owner.key) in by_prefix:
                yield from self._adopt(space, owner)
        lacks_names = len(new.owners) < self._old.counts.get(new.owners.prefix, 0)
        if lacks_names and unnamed > 0:  # A key whose name is lost would start afresh, and treat its rows as absent.
            raise Unsalvageable(f"a key of the actor {self._name!r} may have had rows, but all copies of its name are damaged")
        yield from self._load_staged()
        yield from self._load_retired()
        for space in self._unknown_spaces():
            key = by_prefix.get(space[: SPACE_BYTES // 2]) if lacks_names else None
            if key is not None and sum(1 for _ in self._old.rows(new.rows.prefix + space)) <= self._unclaimed:
                yield from self._adopt(space, Owner(key, f"{NAMELESS}.{space[SPACE_BYTES // 2 :].hex()}"))
            else:  # No shelf can have owned this space.
                new.retired.add(space, b"")
                yield from self._copy(space)
        if len(new.owners) < self._old.counts.get(new.owners.prefix, 0) or (lacks_names and self._unclaimed > 0):
            for key in headless:  # Any of these keys may have had a shelf of which nothing is left.
                head = self._keys.head(key)
                if NAMELESS not in head.shelves:
                    self._shelve(head, NAMELESS, new.open_shelf(Owner(key, NAMELESS), str(self._state.revision))._replace(is_damaged=True))
                    self._keys.save(head)
        if new.retired:
            self._state.actors.unreviewed.add(self._name)

    def _adopt(self, space: bytes, owner: Owner) -> Iterator[None]:
        """Build a lost shelf. Only its head knew its count and its last number."""
        shelf = yield from self._copy(space)
        self._unclaimed -= shelf.rows
        self._new.owners.add(space, owner)
        head = self._keys.head(owner.key)
        self._shelve(head, owner.name, shelf._replace(is_damaged=True))
        self._keys.save(head)

    def _load_staged(self) -> Iterator[None]:
        """Discard an unfinished import that lacks a row. Its last command then fails."""
        new = self._new
        for space, body in self._old.rows(new.staged.prefix):
            if not self._is_known(space):
                staged = STAGED.decode(body)
                found = yield from self._copy(space)
                new.staged.add(space, staged)
                if (found.rows, found.size) != (staged.shelf.rows, staged.shelf.size):
                    new.discard(staged)

    def _is_known(self, space: bytes) -> bool:
        return any(table.get(space) is not None for table in (self._new.owners, self._new.staged, self._new.retired))

    def _load_retired(self) -> Iterator[None]:
        """Copy deleted rows too, so that later sweeps take the steps that they took."""
        new = self._new
        for space, body in self._old.rows(new.retired.prefix):
            if not self._is_known(space):
                first, _ = next(self._old.rows(new.rows.prefix + space), (TOP, b""))
                new.retired.add(space, min(first, RETIRED.decode(body)))
                yield from self._copy(space)
            yield

    def _unknown_spaces(self) -> Iterator[bytes]:
        new = self._new
        low = prefix = new.rows.prefix
        while found := self._old.storage.range(low, prefix + END, 1):
            space = found[0][0][len(prefix) :][:SPACE_BYTES]
            if not self._is_known(space):
                yield space
            low = prefix + space + TOP

    # -- later commands ---------------------------------------------------------------------------------------------------------

    def screen(self, command: SendMail) -> None:
        """Refuse if lost rows may have decided whether the budget took a tell."""
        counters = self._keys.counters
        margin = abs(self._lost_bytes) + self._nameless_bytes
        is_near = max(0, counters.row_bytes - margin) < counters.row_budget <= counters.row_bytes + margin
        if is_near and not all(mail.asks for mail in command.mail):
            raise Unsalvageable(f"the actor {self._name!r} has lost rows near its budget, so it is unknown which later tells it accepted")

    def finish(self) -> Iterator[Loss]:
        for head in filter(None, map(self._keys.find, sorted(self._damaged))):
            if any(name.startswith(NAMELESS) and shelf.is_damaged for name, shelf in head.shelves.items()):
                # A later commit may have begun a new shelf under the lost name.
                head.shelves = {name: shelf._replace(is_damaged=True) for name, shelf in head.shelves.items()}
            if losses := [self._describe(name, shelf) for name, shelf in head.shelves.items() if shelf.is_damaged]:
                # A new version keeps clients from continuing with an idle instance.
                head.version = head.version and self._state.revision + 1
                self._keys.set_error(head, ROWS_ARE_LOST)
                self._keys.save(head)
                remedy = "Its messages wait until you export and import this key, or delete it"
                yield Loss("rows", self._name, head.key, f"{'; '.join(losses)}. {remedy}")

    def _describe(self, name: str, shelf: Shelf) -> str:
        if name == NAMELESS:
            return "all rows of an unknown name may be lost"
        if name.startswith(NAMELESS):
            return f"{name!r} has rows whose name is lost, and which may be deleted ones or part of an unfinished import"
        if shelf.space in self._lacking:
            return f"{name!r} has lost {self._lacking[shelf.space]} of its rows"
        return f"{name!r} may have lost rows"
