"""The contract for the shared state's rows, and its implementation in memory.

From format 8 on, a stored shared state has a `Storage` besides its blocks. One transaction of the buffer changes both, and the index of
their last command (`contract.NewState`). `state.tables` gives the rows their meaning.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from typing import Final, Protocol

from sortedcontainers import SortedDict

MAX_ROW_KEY: Final = 511  # A key has at most this many bytes, as in LMDB.
RANGE_BYTES: Final = 256 << 10  # A range ends with the value that brings it to this many bytes.
AFTER_ALL: Final = b"\xff"  # No key begins with this byte.

Row = tuple[bytes, bytes]  # A row is a key and its value. The value may be empty.
RowChange = tuple[bytes, bytes | None]  # A value of None deletes the key, which may be absent.


class Storage(Protocol):
    """Rows in the order of their keys. One thread at a time may use this object.

    The rows stay readable until `close`, even if a snapshot replaces them in the buffer. All methods may raise StorageError.
    """

    burst: float  # The last commit occupied the disk for this many seconds.

    @property
    def current(self) -> bool:
        """Whether these rows belong to the stored state. This reads no disk."""

    def get(self, key: bytes) -> bytes | None: ...

    def range(self, low: bytes, high: bytes, most: int, reverse: bool = False) -> list[Row]:
        """Return the first rows with `low <= key < high`, or the last ones in reverse.

        It returns up to `most` rows and about `RANGE_BYTES`. So only an empty list shows that none is left.
        """

    def release(self) -> None:
        """End a series of reads. Only reads after this are sure to see later commits."""

    def fill(self, rows: Iterable[Row]) -> None:
        """Append rows to a new storage, in bounded memory. Their keys must rise.

        Raises:
            DiskFull: They would use the disk's reserve.
        """

    def close(self) -> None:
        """End the use of this object, without waiting for the disk.

        The buffer then deletes the rows, unless they are `current`.
        """


def first_rows(rows: Iterable[Row], most: int) -> list[Row]:
    """Return as many of these rows as one `Storage.range` may have."""
    found = []
    size = 0
    for row in rows:
        found.append(row)
        size += len(row[1])
        if len(found) >= most or size >= RANGE_BYTES:
            break
    return found


def rows_between(storage: Storage, low: bytes, high: bytes, reverse: bool = False) -> Iterator[Row]:
    """Yield the rows of a range. It reads few at first, since many callers want one."""
    most = 2
    while rows := storage.range(low, high, most, reverse):
        yield from rows
        most = min(4 * most, 512)
        if reverse:
            high = rows[-1][0]
        else:
            low = rows[-1][0] + b"\0"


class MemoryStorage:
    """A `Storage` for nodes without a data directory, and for the simulator."""

    def __init__(self) -> None:
        self.current = False
        self.burst = 0.0
        self._rows: SortedDict[bytes, bytes] = SortedDict()
        self._lock = threading.Lock()

    def get(self, key: bytes) -> bytes | None:
        value: bytes | None = self._rows.get(key)
        return value

    def range(self, low: bytes, high: bytes, most: int, reverse: bool = False) -> list[Row]:
        with self._lock:
            keys = self._rows.irange(low, high, (True, False), reverse)
            return first_rows(((key, self._rows[key]) for key in keys), most)

    def release(self) -> None:
        """Nothing to do."""

    def fill(self, rows: Iterable[Row]) -> None:
        self.change(rows)

    def copy(self) -> list[Row]:
        """Return all rows."""
        with self._lock:
            return list(self._rows.items())

    def change(self, changes: Iterable[RowChange]) -> None:
        """Commit changes."""
        with self._lock:
            for key, value in changes:
                if value is None:
                    self._rows.pop(key, None)
                else:
                    self._rows[key] = value

    def close(self) -> None:
        """Nothing to do."""
