"""Removes data from a store whose disk may be full.

LMDB lists the pages that a transaction frees in one value, which needs free pages in a row: 32 of them for 64 MiB. A file that can't grow may
have many free pages, but no such row. Then a large removal fails for ever, while a small one succeeds and makes the row for the next.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coterie.actors.errors import DiskFull

SHRINK: Final = 16  # Each attempt removes this many times fewer items than the last. A failed attempt costs two commits.


def remove_what_fits[T](remove: Callable[[int], T], count: int) -> T:
    """Call `remove(count)`, and then with smaller counts while the disk is full.

    Raises:
        DiskFull: Not even one item could be removed.
    """
    while count > 1:
        try:
            return remove(count)
        except DiskFull:
            count = max(1, count // SHRINK)
    return remove(count)
