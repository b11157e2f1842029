"""Searches an LMDB table so that a damaged key can't hide a row.

A search that a damaged key misleads ends next to that key, whose checksum is wrong. One that a damaged branch page misleads ends between
rows that don't enclose the sought key. So checking both neighbours proves that a key is absent.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from coterie.actors.disk.lmdb_env import LmdbEnvironment, unseal

if TYPE_CHECKING:
    from lmdb import Cursor

    from coterie.actors.disk.lmdb_env import Database, Transaction


# This takes the key and the sealed value of a damaged row. If it returns True, a search reports that row and checks the next one instead.
MayLose = Callable[[bytes, bytes], bool] | None


def find(environment: LmdbEnvironment, transaction: Transaction, table: Database, key: bytes, may_lose: MayLose = None) -> bytes | None:
    """Return a sealed value, or None if its key is absent. Raises Damaged."""
    cursor = transaction.cursor(table)
    found = cursor.set_range(key)
    if found and cursor.key() == key:
        return cursor.value()
    _step_back(environment, cursor, key, found, may_lose)
    return None


def delete(environment: LmdbEnvironment, transaction: Transaction, table: Database, key: bytes, may_lose: MayLose = None) -> None:
    """Delete a key, or prove that it is absent. Raises Damaged."""
    if not transaction.delete(key, db=table):
        find(environment, transaction, table, key, may_lose)


def seek_below(environment: LmdbEnvironment, cursor: Cursor[bytes], key: bytes, may_lose: MayLose = None) -> bool:
    """Move to the last row below `key`, if there is one. Raises Damaged."""
    return _step_back(environment, cursor, key, cursor.set_range(key), may_lose)


def seek(environment: LmdbEnvironment, cursor: Cursor[bytes], key: bytes, may_lose: MayLose = None) -> bool:
    """Move to the first row from `key` on, if there is one. Raises Damaged."""
    return cursor.next() if seek_below(environment, cursor, key, may_lose) else cursor.first()


def _step_back(environment: LmdbEnvironment, cursor: Cursor[bytes], key: bytes, found: bool, may_lose: MayLose) -> bool:
    """Check the rows on both sides of a search, and stay on the lower one."""
    while found and not _check(environment, cursor, key, may_lose, below=False):
        found = cursor.next()
    has_previous = cursor.prev() if found else cursor.last()
    while has_previous and not _check(environment, cursor, key, may_lose, below=True):
        has_previous = cursor.prev()
    return has_previous


def _check(environment: LmdbEnvironment, cursor: Cursor[bytes], sought: bytes, may_lose: MayLose, below: bool) -> bool:
    """Return whether a row is intact. Raises Damaged unless it may be lost."""
    key, value = cursor.item()
    if unseal(key, value) is None:
        error = environment.damaged("a row (its checksum does not match)")
        if may_lose is None or not may_lose(key, value):
            raise error
        return False
    if (key < sought) != below:
        raise environment.damaged("the order of its keys")
    return True
