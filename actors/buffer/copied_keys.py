"""A second copy of some keys of the shared state, in a tree of its own.

LMDB's pages have no checksums, so a damaged header can hide rows whose neighbours are intact. A copy without its row shows that.
A damaged pointer can also lead to an outdated page, whose rows are intact. So each copy has the checksum of its row's latest value.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from coterie.actors.buffer.format import KEY_TABLES
from coterie.actors.buffer.storage import Row
from coterie.actors.disk.lmdb_env import Damaged, LmdbEnvironment, seal

if TYPE_CHECKING:
    from coterie.actors.disk.lmdb_env import Transaction

ALWAYS_COPIED: Final = (b"u",)  # begins the keys of the tables for users' rows
COPIED: Final = (b"H", *ALWAYS_COPIED)  # a head from before format 13 has no copy
CHECKSUM_BYTES: Final = 4


def is_outdated(key: bytes, sealed: bytes, copy: bytes | None) -> bool:
    """Return whether a copy says that this row was replaced or deleted."""
    return key.startswith(ALWAYS_COPIED) if copy is None else copy[CHECKSUM_BYTES:] != sealed[:CHECKSUM_BYTES]


class CopiedKeys:
    """The copies for one table of rows. They change in the transactions of the rows."""

    def __init__(self, environment: LmdbEnvironment, table: str) -> None:
        self._environment = environment
        self._database = environment.optional_database(KEY_TABLES[table])  # a read-only file of an earlier version has none

    def add(self, transaction: Transaction, sealed: Iterable[Row], append: bool = False) -> None:
        assert self._database is not None
        copies = ((key, seal(key, value[:CHECKSUM_BYTES])) for key, value in sealed)
        transaction.cursor(self._database).putmulti(copies, append=append)

    def remove(self, transaction: Transaction, key: bytes) -> None:
        if self._has_copies(key):
            transaction.delete(key, db=self._database)

    def check_found(self, transaction: Transaction, key: bytes, sealed: bytes) -> None:
        """Raise Damaged if an intact row contradicts its copy."""
        if self._has_copies(key) and is_outdated(key, sealed, transaction.get(key, None, self._database)):
            raise self._environment.damaged("the shared state may have an outdated row, so one of its pages")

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
