"""The rows of all keys of one class, in one table. Pure code.

A key's head has a `Shelf` for each name, and the shelf's *space* begins the keys of its rows in that table. So a `clear` or a deletion
only retires the space, however many rows it has. Later commands sweep them in steps.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from coterie.state.durable.row_values import RowChanges, Shelf
from coterie.state.table_kinds import REBUILT, Kind, Scope
from coterie.state.tables import Tables, number_key, pack, text_key

NUMBER: Final = b"i"  # The stored form of a numeric id begins with this byte.
TEXT: Final = b"s"
TOP: Final = b"\xff"  # This byte sorts after every id.
SPACE_BYTES: Final = 16
ROW_OVERHEAD: Final = 64  # A row counts this many bytes besides its id and its value.
SWEEP_BYTES: Final = 4096  # When deleted rows are swept, this many bytes of a value count as much work as a further row.
STAGED_FOR: Final = 600_000  # An import of a key counts as abandoned after this many milliseconds without a further row.
STAGED_STEP: Final = 256  # One command checks at most this many staged shelves for abandoned imports.


class Owner(NamedTuple):
    key: str
    name: str


class Staged(NamedTuple):
    """A shelf that an import is filling. See `row_imports`."""

    shelf: Shelf
    stamp: str  # The stamp that identifies the import.
    at: int  # The Unix time in milliseconds at which the import last sent rows for this key.


# This table holds the application's rows, each under its shelf's space (a prefix) plus its id.
ROWS: Final = Kind[bytes](b"ur", scope=Scope.ACTOR, salvage=REBUILT)
# This table maps each space to the key and the name that own it. Retired and staged spaces have no owner.
OWNERS: Final = Kind[Owner](b"uo", pack, msgspec.msgpack.Decoder(Owner).decode, scope=Scope.ACTOR, salvage=REBUILT)
# This table lists the spaces whose rows await removal, each with the id at which its sweep continues.
RETIRED: Final = Kind[bytes](b"ux", scope=Scope.ACTOR, salvage=REBUILT)
# This table holds the shelves that imports are filling, by space.
STAGED: Final = Kind[Staged](b"us", pack, msgspec.msgpack.Decoder(Staged).decode, scope=Scope.ACTOR, salvage=REBUILT)


def number_id(number: int) -> bytes:
    """Return an id that sorts like a signed number of 64 bits."""
    return NUMBER + number_key(number + (1 << 63))


def read_id(row: bytes) -> int | str:
    return int.from_bytes(row[1:]) - (1 << 63) if row[:1] == NUMBER else row[1:].decode()


def is_valid(changes: RowChanges) -> bool:
    """Return whether all ids have the type that the changes state."""
    if changes.is_text:
        return all(row[:1] == TEXT and row.decode(errors="replace").encode() == row for row in changes.rows)
    highest = number_id(changes.last)
    return all(len(row) == len(highest) and NUMBER <= row <= highest for row in changes.rows)


def size_of_row(row: bytes, data: bytes | None) -> int:
    return 0 if data is None else ROW_OVERHEAD + len(row) + len(data)


def spaces_of(key: str) -> bytes:
    """Return the beginning of all spaces of a key, by which an erasure finds them."""
    return text_key(key)[: SPACE_BYTES // 2]


def space_for(owner: Owner, stamp: str) -> bytes:
    return (spaces_of(owner.key) + text_key(*owner, stamp))[:SPACE_BYTES]


class UserRows:
    """The rows of one class. The caller stores the shelves that these methods return."""

    def __init__(self, tables: Tables, name: bytes) -> None:
        self.rows = tables.open(ROWS, name)
        self.owners = tables.open(OWNERS, name)
        self.retired = tables.open(RETIRED, name)
        self.staged = tables.open(STAGED, name)

    def open_shelf(self, owner: Owner, stamp: str) -> Shelf:
        """Return an empty shelf. The stamp must be new for this owner."""
        space = space_for(owner, stamp)
        self.owners.add(space, owner)
        return Shelf(space)

    def change(self, shelf: Shelf, changes: RowChanges) -> Shelf:
        """Put and delete rows."""
        highest = number_id(shelf.last)
        count = shelf.rows
        size = shelf.size
        is_gap_checked = False
        for row, data in changes.rows.items():
            is_new = not shelf.rows or (not changes.is_text and row > highest)
            # New rows need no look-up, except for the first: its look-up checks the stored keys before and after it for disk damage, and
            # all new rows go between those two keys. A damaged key there would misplace the write, and later look-ups would miss that key's
            # row.
            old = None if is_new and is_gap_checked else self.rows.get(shelf.space + row)
            is_gap_checked |= is_new
            if data is not None:
                store = self.rows.add if old is None else self.rows.replace
                store(shelf.space + row, data)
            elif old is not None:
                self.rows.remove(shelf.space + row)
            count += (data is not None) - (old is not None)
            size += size_of_row(row, data) - size_of_row(row, old)
        edits = shelf.edits + any(changes.is_text or row <= highest for row in changes.rows)
        return shelf._replace(last=max(shelf.last, changes.last), rows=count, size=size, is_text=changes.is_text, edits=edits)

    def between(self, space: bytes, low: bytes = b"", high: bytes = TOP, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the ids with `low <= id < high`, and their values."""
        for row, data in self.rows.items(space + low, space + high, reverse):
            yield row[SPACE_BYTES:], data

    def retire(self, space: bytes) -> None:
        self.owners.remove(space)
        self.retired.add(space, b"")

    def staged_for(self, key: str) -> list[Staged]:
        prefix = spaces_of(key)
        return [staged for _, staged in self.staged.items(prefix, prefix + TOP * SPACE_BYTES)] if self.staged else []

    def abandoned(self, milliseconds: float) -> list[Staged]:
        """Return some shelves whose import has stopped. The clock may have stepped."""
        return [each for each in islice(self.staged, STAGED_STEP) if abs(milliseconds - each.at) > STAGED_FOR] if self.staged else []

    def discard(self, staged: Staged) -> None:
        self.staged.remove(staged.shelf.space)
        self.retired.add(staged.shelf.space, b"")

    def has_remains(self, key: str) -> bool:
        """Return whether a key has staged or retired spaces."""
        prefix = spaces_of(key)
        return bool(self.staged_for(key)) or any(self.retired.items(prefix, prefix + TOP * SPACE_BYTES))

    def sweep(self, most: int, prefix: bytes = b"") -> int:
        """Remove rows of the retired spaces with a prefix.

        Returns how much of `most` is left. Unless that is 0, no such space remains.
        """
        low = prefix
        while most and (first := next(self.retired.items(low, prefix + TOP * (SPACE_BYTES + 1)), None)) is not None:
            low, start = first
            most = self._sweep_space(low, start, most)
        return most

    def _sweep_space(self, space: bytes, start: bytes, most: int) -> int:
        found = []
        for row, data in self.between(space, start):
            found.append(row)
            most -= 1 + len(data) // SWEEP_BYTES
            if most <= 0:
                break
        for row in found:
            self.rows.remove(space + row)
        if most > 0:
            self.retired.remove(space)
        else:
            # We note where to continue, because the storage keeps removed rows until its next commit, and the next step must not scan them
            # again.
            self.retired.replace(space, found[-1])
        return max(0, most - 1)
