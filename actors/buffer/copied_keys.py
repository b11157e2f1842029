"""Reads a table of rows, and compares it with a second tree of copied keys.

LMDB's pages have no checksums, so a damaged header can hide rows whose neighbours are intact. A copy without its row shows that.
A damaged pointer can also lead to an outdated page, whose rows are intact. So each copy has the checksum of its row's latest value.
From format 14 on, every table gets copies, whatever its declaration says. Until they are complete, reads check the neighbours too.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import zip_longest
from typing import TYPE_CHECKING, Final

from coterie.actors.buffer.dispensable import AFTER_DISPENSABLE, DISPENSABLE, REWRITTEN, stand_in
from coterie.actors.buffer.format import KEY_TABLES
from coterie.actors.buffer.storage import AFTER_ALL, Row, first_rows
from coterie.actors.disk import lmdb_search
from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.actors.disk.lmdb_format import Damaged, seal, unseal
from coterie.proto.formats import FORMAT_13, FORMAT_14

if TYPE_CHECKING:
    from coterie.actors.disk.lmdb_env import Database, Transaction

ALWAYS_COPIED: Final = (b"u",)  # The keys of users' rows begin with this letter, and have had copies from their first version on.
COPIED_IN_13: Final = (b"H", *ALWAYS_COPIED)  # Format 13 adds the heads that it writes.
CHECKSUM_BYTES: Final = 4
# From format 14 on, the tree of copies has this key too. Its value is the first key that may lack a copy, or `AFTER_ALL`.
KEY_PROGRESS: Final = b"!"
COMPLETE: Final = seal(KEY_PROGRESS, AFTER_ALL)
FIRST_KEY: Final = b"A"  # No key of a row sorts before this one.


def is_outdated(key: bytes, sealed: bytes, copy: bytes | None, is_complete: bool) -> bool:
    """Return whether a copy, or its absence, says that a row was replaced or deleted."""
    if copy is None:
        return is_complete or key.startswith(ALWAYS_COPIED)
    return copy[CHECKSUM_BYTES:] != sealed[:CHECKSUM_BYTES]


class CopiedRows:
    """One table of rows with its copies, in one transaction.

    All methods raise Damaged instead of giving a wrong answer.

    Attributes:
        is_complete: Every row has a copy.
    """

    def __init__(self, environment: LmdbEnvironment, table: str, transaction: Transaction) -> None:
        self._environment = environment
        self._transaction = transaction
        self._rows = environment.database(table)
        self._copies = environment.optional_database(KEY_TABLES[table])  # A read-only file of an earlier version has no table of copies.
        self.is_complete = self._copy_of(KEY_PROGRESS) == COMPLETE

    # -- reads ------------------------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        body = self._intact(key)
        if body is None and key.startswith(REWRITTEN) and unseal(key, self._copy_of(key) or b"") is not None:
            return stand_in(key)
        return body

    def _intact(self, key: bytes) -> bytes | None:
        """Return None for a row that is absent, or damaged but dispensable."""
        if self.is_complete:
            sealed = self._transaction.get(key, None, self._rows)
        else:
            sealed = lmdb_search.find(self._environment, self._transaction, self._rows, key)
        copy = self._copy_of(key)
        if sealed is None and copy is None:
            return None
        try:
            return self._body(key, sealed, copy)
        except Damaged:
            if self._may_lose(key):
                return None
            raise

    def range(self, low: bytes, high: bytes, most: int, reverse: bool) -> list[Row]:
        """See `Storage.range`."""
        if not self.is_complete:
            return self._searched_range(low, high, most, reverse)
        try:
            return first_rows(self._compared(low, high, reverse), most)
        except Damaged:
            if not (self._may_lose(low) and self._may_lose(high)):
                raise
        listed = (key for key, _ in self._walk(self._copies, low, high, reverse))
        return first_rows(((key, body) for key in listed if low <= key < high and (body := self._intact(key)) is not None), most)

    def all(self) -> Iterator[Row]:
        """Yield all rows for a snapshot."""
        if not self.is_complete:
            for key, sealed in self._transaction.cursor(self._rows):
                yield key, self._body(key, sealed, self._copy_of(key))
            return
        yield from self._compared(FIRST_KEY, DISPENSABLE, False)
        for key, copy in self._walk(self._copies, DISPENSABLE, AFTER_DISPENSABLE, False):
            self._environment.unpack("a copied key of the shared state", key, copy, len)
            yield key, stand_in(key) if (body := self.get(key)) is None else body
        yield from self._compared(AFTER_DISPENSABLE, AFTER_ALL, False)

    def count(self) -> int:
        """Return the number of copies. A damaged row of a history can outlast its own."""
        return self._count(self._copies) - 1

    def _may_lose(self, key: bytes) -> bool:
        return self.is_complete and key.startswith(DISPENSABLE)

    def _copy_of(self, key: bytes) -> bytes | None:
        return None if self._copies is None else self._transaction.get(key, None, self._copies)

    def _body(self, key: bytes, sealed: bytes | None, copy: bytes | None) -> bytes:
        if sealed is None:
            raise self._hidden()
        if (body := unseal(key, sealed)) is None:
            raise self._environment.damaged("a row of the shared state (its checksum does not match)")
        if is_outdated(key, sealed, copy, self.is_complete):
            raise self._environment.damaged("the shared state may have an outdated row, so one of its pages")
        return body

    def _hidden(self) -> Damaged:
        return self._environment.damaged("the shared state lacks a row, so one of its pages")

    def _compared(self, low: bytes, high: bytes, reverse: bool) -> Iterator[Row]:
        """Yield the rows of a range. Damage in either tree makes the two walks differ."""
        walks = (self._walk(tree, max(low, FIRST_KEY), high, reverse) for tree in (self._rows, self._copies))
        for (key, sealed), (copied_key, copy) in zip_longest(*walks, fillvalue=(b"", None)):
            if key != copied_key:
                is_missing = not key or (bool(copied_key) and (copied_key < key) != reverse)
                self._body(key, None if is_missing else sealed, None)
            yield key, self._body(key, sealed, copy)

    def _walk(self, tree: Database | None, low: bytes, high: bytes, reverse: bool) -> Iterator[Row]:
        """Yield the entries of a range, and each damaged one that might end it early."""
        if tree is None:
            return
        cursor = self._transaction.cursor(tree)
        if reverse:
            entries = cursor.iterprev() if (cursor.prev() if cursor.set_range(high) else cursor.last()) else ()
        else:
            entries = cursor.iternext() if cursor.set_range(low) else ()
        for key, value in entries:
            if not low <= key < high and (not self._may_lose(low) or unseal(key, value) is not None):
                return
            yield key, value

    def _searched_range(self, low: bytes, high: bytes, most: int, reverse: bool) -> list[Row]:
        rows = first_rows(self._searched(low, high, reverse), most)
        if rows and reverse:  # The answer says nothing about the keys beyond its last row.
            low = rows[-1][0]
        elif rows:
            high = rows[-1][0]
        keys = {key for key, _ in rows}
        if any(key not in keys for key, _ in self._walk(self._copies, max(low, FIRST_KEY), high, False)):
            raise self._hidden()
        return rows

    def _searched(self, low: bytes, high: bytes, reverse: bool) -> Iterator[Row]:
        """Yield the rows of a range, and check the rows on both of its sides."""
        cursor = self._transaction.cursor(self._rows)
        found = lmdb_search.seek_below(self._environment, cursor, high) if reverse else lmdb_search.seek(self._environment, cursor, low)
        if not found:
            return
        previous = high if reverse else b""
        for key, sealed in cursor.iterprev() if reverse else cursor.iternext():
            if not low <= key < high and unseal(key, sealed) is not None and (key < low) == reverse:
                return
            body = self._body(key, sealed, self._copy_of(key))
            if key >= previous if reverse else key <= previous:
                raise self._environment.damaged("the order of its keys")
            previous = key
            yield key, body

    # -- writes -----------------------------------------------------------------------------------------------------------------

    def delete(self, key: bytes) -> None:
        """Delete a row and its copy, if there is one."""
        had_copy = self._transaction.delete(key, db=self._copies)
        if not self.is_complete:
            lmdb_search.delete(self._environment, self._transaction, self._rows, key)
        elif self._transaction.delete(key, db=self._rows) != had_copy:
            error = self._hidden()
            if not self._may_lose(key):
                raise error

    def copy(self, sealed: Iterable[Row], form: int, append: bool = False) -> None:
        """Copy the keys of rows that were just stored, in a table of this format.

        An earlier version changes rows without their copies, so each format copies only the keys that all its readers know.
        """
        has_begun = self._copy_of(KEY_PROGRESS) is not None
        if form < FORMAT_14 and not has_begun:
            copied = COPIED_IN_13 if form >= FORMAT_13 else ALWAYS_COPIED
            self._put((row for row in sealed if row[0].startswith(copied)), append)
            return
        self._put(sealed, append)
        if not has_begun:
            self._note_progress(AFTER_ALL if self._count(self._copies) == self._count(self._rows) else FIRST_KEY)

    def copy_earlier(self, most: int) -> None:
        """Copy the next keys that an earlier format has stored. Call it if `uncopied`."""
        start = self._environment.unpack("the progress of the copied keys", KEY_PROGRESS, self._copy_of(KEY_PROGRESS), bytes)
        keys = [key for key, _ in first_rows(self._searched(start, AFTER_ALL, False), most)]
        self._put([(key, self._transaction.get(key, b"", self._rows)) for key in keys if self._copy_of(key) is None], append=False)
        if not keys and self.count() != self._count(self._rows):
            raise self._hidden()
        self._note_progress(keys[-1] + b"\0" if keys else AFTER_ALL)

    def uncopied(self) -> tuple[int, int] | None:
        """Return how many rows lack a copy, and of how many. None: there is no work."""
        if self._copy_of(KEY_PROGRESS) in (None, COMPLETE):
            return None
        rows = self._count(self._rows)
        return rows - self.count(), rows

    def _note_progress(self, start: bytes) -> None:
        self._transaction.put(KEY_PROGRESS, seal(KEY_PROGRESS, start), db=self._copies)

    def _put(self, sealed: Iterable[Row], append: bool) -> None:
        copies = ((key, seal(key, value[:CHECKSUM_BYTES])) for key, value in sealed)
        self._transaction.cursor(self._copies).putmulti(copies, append=append)

    def _count(self, tree: Database | None) -> int:
        assert tree is not None
        return self._transaction.stat(tree)["entries"]
