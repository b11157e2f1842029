"""Reads around damaged rows of the actors' histories, which a node may lose.

Such a row stays in the file, where `coterie check` finds it. Each read that meets it reports the damage, and continues without it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING, Final

from coterie.actors.buffer.storage import DISPENSABLE, Row
from coterie.actors.disk.lmdb_env import LmdbEnvironment, unseal
from coterie.proto.packing import pack

if TYPE_CHECKING:
    from lmdb import Cursor

    from coterie.actors.disk.lmdb_env import Database, Transaction

WHAT: Final = "a row of an actor's history (its checksum does not match)"
LETTERS: Final = 2  # This many bytes of a key say whether its row is dispensable.
LONGEST_KEY: Final = 74  # No dispensable row has a key with more bytes.
PAGE_ROWS: Final = 2048  # No page of LMDB holds more dispensable rows.
_PLACE: Final = struct.Struct(">QQ")


def is_dispensable(key: bytes, sealed: bytes) -> bool:
    """Return whether a damaged row belongs to a history."""
    return _original_key(key, sealed, LETTERS).startswith(DISPENSABLE)


def _original_key(key: bytes, sealed: bytes, length: int) -> bytes:
    """Undo a flipped bit in the first bytes of a key, if the checksum proves it."""
    for bit in range(8 * min(length, len(key))):
        other = bytearray(key)
        other[bit // 8] ^= 1 << bit % 8
        if unseal(bytes(other), sealed) is not None:
            return bytes(other)
    return key


def stand_in(key: bytes, sealed: bytes) -> Row:
    """Return a valid row for a snapshot, whose counts include the damaged row."""
    key = _original_key(key, sealed, LONGEST_KEY)
    if (body := unseal(key, sealed)) is not None:
        return key, body
    # These are the emptiest values that the tables in `history_tables` decode.
    if key.startswith(b"yi"):
        return key, pack(0)
    if key.startswith(b"yd"):
        return key, pack([])
    return key, pack([*_PLACE.unpack(key[-_PLACE.size :].rjust(_PLACE.size, b"\0")), "", "", "unknown"])


def intact_rows(environment: LmdbEnvironment, cursor: Cursor[bytes], low: bytes, high: bytes, reverse: bool) -> Iterator[Row]:
    """Yield the intact rows of a range. A damaged key can hide its neighbours."""
    found = cursor.set_range(high if reverse else low)
    if reverse:
        found = found or cursor.last()
    if not found:
        return
    for key, sealed in cursor.iterprev() if reverse else cursor.iternext():
        if (body := unseal(key, sealed)) is None:
            environment.damaged(WHAT if is_dispensable(key, sealed) else "a row (its checksum does not match)")
        elif key < low if reverse else key >= high:
            return
        elif low <= key < high:
            yield key, body
            if reverse:
                high = key
            else:
                low = key + b"\0"


def delete(transaction: Transaction, table: Database, key: bytes) -> None:
    """Delete a row, even if a damaged key in its page misleads the search."""
    if transaction.delete(key, db=table):
        return
    cursor = transaction.cursor(table)
    for walk in (cursor.iterprev, cursor.iternext):
        if (cursor.set_range(key) or cursor.last()) and key in islice(walk(values=False), PAGE_ROWS):
            cursor.delete()
            return
