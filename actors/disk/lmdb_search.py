"""Searches an LMDB table so that a damaged key can't hide a row.

A search that a damaged key misleads ends next to that key, whose checksum is wrong. One that a damaged branch page misleads ends between
rows that don't enclose the sought key. So checking both neighbours proves that a key is absent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.actors.disk.lmdb_format import unseal

if TYPE_CHECKING:
    from lmdb import Cursor

    from coterie.actors.disk.lmdb_env import Database, Transaction


def find(environment: LmdbEnvironment, transaction: Transaction, table: Database, key: bytes) -> bytes | None:
    """Return a sealed value, or None if its key is absent. Raises Damaged."""
    cursor = transaction.cursor(table)
    found = cursor.set_range(key)
    if found and cursor.key() == key:
        return cursor.value()
    _step_back(environment, cursor, key, found)
    return None


def delete(environment: LmdbEnvironment, transaction: Transaction, table: Database, key: bytes) -> None:
    """Delete a key, or prove that it is absent. Raises Damaged."""
    if not transaction.delete(key, db=table):
        find(environment, transaction, table, key)


def seek_below(environment: LmdbEnvironment, cursor: Cursor[bytes], key: bytes) -> bool:
    """Move to the last row below `key`, if there is one. Raises Damaged."""
    return _step_back(environment, cursor, key, cursor.set_range(key))


def seek(environment: LmdbEnvironment, cursor: Cursor[bytes], key: bytes) -> bool:
    """Move to the first row from `key` on, if there is one. Raises Damaged."""
    return cursor.next() if seek_below(environment, cursor, key) else cursor.first()


def _step_back(environment: LmdbEnvironment, cursor: Cursor[bytes], key: bytes, found: bool) -> bool:
    """Check the rows on both sides of a search, and stay on the lower one."""
    if found:
        _check(environment, cursor, key, below=False)
    has_previous = cursor.prev() if found else cursor.last()
    if has_previous:
        _check(environment, cursor, key, below=True)
    return has_previous


def _check(environment: LmdbEnvironment, cursor: Cursor[bytes], sought: bytes, below: bool) -> None:
    key, value = cursor.item()
    if unseal(key, value) is None:
        raise environment.damaged("a row (its checksum does not match)")
    if (key < sought) != below:
        raise environment.damaged("the order of its keys")
