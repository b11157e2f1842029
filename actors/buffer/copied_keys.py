"""A second copy of some keys of the shared state, in a tree of its own.

LMDB's pages have no checksums, so a damaged header can hide rows whose neighbours are intact. A copy without its row shows that.
A row without a copy proves nothing, since it may be older than format 13.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from coterie.actors.buffer.format import KEY_TABLES
from coterie.actors.buffer.storage import Row
from coterie.actors.disk.lmdb_env import Damaged, LmdbEnvironment, seal

if TYPE_CHECKING:
    from coterie.actors.disk.lmdb_env import Transaction

COPIED: Final = (b"H", b"u")  # begin the keys of heads, and of the tables for users' rows


class CopiedKeys:
    """The copies for one table of rows. They change in the transactions of the rows."""

    def __init__(self, environment: LmdbEnvironment, table: str) -> None:
        self._environment = environment
        self._database = environment.optional_database(KEY_TABLES[table])  # a read-only file of an earlier version has none

    def add(self, transaction: Transaction, rows: Iterable[Row], append: bool = False) -> None:
        assert self._database is not None
        copies = ((key, seal(key, b"")) for key, _ in rows if key.startswith(COPIED))
        transaction.cursor(self._database).putmulti(copies, overwrite=False, append=append)  # an existing copy dirties no page

    def remove(self, transaction: Transaction, key: bytes) -> None:
        if self._has_copies(key):
            transaction.delete(key, db=self._database)

    def check_absent(self, transaction: Transaction, key: bytes) -> None:
        """Raise Damaged if a key that a look-up has missed should exist."""
        if self._has_copies(key) and transaction.get(key, db=self._database) is not None:
            raise self._hidden()

    def check_range(self, transaction: Transaction, low: bytes, high: bytes, found: Iterable[Row]) -> None:
        """Raise Damaged unless `found` has each row with `low <= key < high`."""
        if not self._has_copies(low) or not (cursor := transaction.cursor(self._database)).set_range(low):
            return
        keys = {key for key, _ in found}
        for key in cursor.iternext(values=False):
            if key >= high:
                return
            if key not in keys:
                raise self._hidden()

    def _has_copies(self, key: bytes) -> bool:
        return self._database is not None and key.startswith(COPIED)

    def _hidden(self) -> Damaged:
        return self._environment.damaged("the shared state lacks a row, so one of its pages")
