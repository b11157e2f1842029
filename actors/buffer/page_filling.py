"""Writes rows with rising keys so that they fill LMDB's pages.

`append=True` does that only at the end of a database, but the tables of the shared state grow in its middle. So we steer LMDB's splits
with placeholders. Each has the key of a row that replaces it in the same transaction, so no reader ever sees one.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterator
from itertools import groupby
from typing import TYPE_CHECKING, Final

from coterie.actors.buffer.storage import Row
from coterie.actors.disk.lmdb_format import seal

if TYPE_CHECKING:
    from lmdb import Cursor

# Two to five rows fit into a page if their size in bytes is in this range.
FEW_PER_PAGE: Final = range(mmap.PAGESIZE // 6, mmap.PAGESIZE // 2)
HALF_PAGE: Final = mmap.PAGESIZE // 2 - 20  # Two rows of this many bytes fill a page, together with their headers.
LONG_RUN: Final = 16 * mmap.PAGESIZE  # A run with this many bytes of small rows is worth the page that `_end_page` may waste.
NUMBER_BYTES: Final = 8  # The keys of a run differ only in this many final bytes.


def put_rows(cursor: Cursor[bytes], rows: list[Row]) -> None:
    """Store rows whose keys rise, each with its checksum."""
    done = end = 0
    for _, group in groupby(rows, key=lambda row: row[0][:-NUMBER_BYTES]):
        run = list(group)
        end += len(run)
        if len(run) > 2 and _small_bytes(run) >= LONG_RUN:
            start = end - len(run) + 1  # `_end_page` needs a row before its own.
            cursor.putmulti(_with_next_keys(rows[done:start]))
            _end_page(cursor, run[-2][0], run[-1][0])
            done = start
    cursor.putmulti(_with_next_keys(rows[done:]))


def _end_page(cursor: Cursor[bytes], first: bytes, second: bytes) -> None:
    """Make a page end between two keys that will be written later.

    LMDB splits a page in its middle unless the new row is its last one. So the rows of the next table would keep a run's pages half empty.
    Two large rows can't share a page with the row before them, and the boundary stays when the first one goes.
    """
    for key in (first, second):
        cursor.put(key, bytes(HALF_PAGE - len(key)))
    cursor.set_key(first)
    cursor.delete()


def _with_next_keys(rows: list[Row]) -> Iterator[Row]:
    """Yield the sealed rows. Before a large one, the next key gets an empty value.

    If a row doesn't fit at the end of a page, LMDB moves the row before it to the new page too, and that gap stays. It doesn't if a small
    row follows the new one.
    """
    for position, (key, value) in enumerate(rows, 1):
        if position < len(rows) and len(key) + len(value) in FEW_PER_PAGE:
            yield rows[position][0], b""
        yield key, seal(key, value)


def _small_bytes(rows: list[Row]) -> int:
    return sum([size for key, value in rows if (size := len(key) + len(value)) < FEW_PER_PAGE.start])
