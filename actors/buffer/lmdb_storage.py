"""The rows of the shared state in the buffer's LMDB environment.

Two tables take turns. The head of the stored state names the one that belongs to it. The other one is empty, is being filled, or has
replaced rows that are still open. So a small transaction can replace any number of rows.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

import lmdb

from coterie.actors.buffer.contract import NewState, StaleStorage
from coterie.actors.buffer.copied_keys import CopiedRows
from coterie.actors.buffer.format import KEY_SHARED, KEY_TABLES, ROW_TABLES, RowsHead, pack_state_with_rows, unpack_rows_head
from coterie.actors.buffer.page_filling import put_rows
from coterie.actors.buffer.storage import Row
from coterie.actors.disk import lmdb_search
from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.actors.disk.lmdb_format import DATA_FILE, META, seal
from coterie.actors.disk.lmdb_meta import Headers
from coterie.actors.errors import DiskFull, Overloaded, StorageError
from coterie.proto.formats import FORMAT_8, FORMAT_9, FORMAT_10, FORMAT_13

if TYPE_CHECKING:
    from coterie.actors.disk.lmdb_env import Transaction

T = TypeVar("T")

FILL_BYTES: Final = 2 << 20  # `fill` writes about this many bytes in one transaction.
SWEEP_ROWS: Final = 2048  # One transaction deletes this many rows. Dropping a whole table reads it, which would stop all other writes.
COPY_ROWS: Final = 2048  # One transaction copies the keys of this many rows of an earlier format.
SWEEP_PAUSE: Final = 0.001  # A sweep pauses for this many seconds between transactions, so that other writes get the lock.
ROW_OVERHEAD: Final = 100  # A row counts this many bytes for its Python objects, besides its key and value.


class RowTables:
    """Decides which table is current, and empties a table that nobody needs."""

    def __init__(self, environment: LmdbEnvironment) -> None:
        self._environment = environment
        self._lock = threading.RLock()  # This lock is held while a table changes its role, and during a commit.
        self.current: str | None = None
        self.has_uncopied = False  # This is true while the current table has rows whose keys `copy_earlier` should copy.
        self.on_uncopied: Callable[[], object] = lambda: None  # This callback runs after each commit that leaves rows with uncopied keys.
        self._sweeping = threading.Lock()  # The thread that `sweep_soon` starts holds this lock.
        self._yielding: LmdbStorage | None = None
        self._index = 0  # This is the index of the last command in the stored state.
        self._open: set[LmdbStorage] = set()
        self._used: dict[str, LmdbStorage | None] = {}  # This maps each table that may have rows to the storage that opened it last.
        # Up to 0.10.0, a large commit that was cut off left a head that names no table. These tables may have the rows of that state, so
        # they stay for `coterie recover` until `new` needs their place.
        self._unnamed: set[str] = set()

    def load(self, transaction: Transaction, index: int) -> None:
        """Read the roles of the tables. `index` is that of the stored state."""
        head = self.head(transaction)
        self.current = head.table if head is not None else None
        self._index = index
        if not self._environment.read_only:
            if head is not None and head.rows != self._count(transaction, head.table):
                raise self._environment.damaged("the table with the rows of the shared state")
            present = set(ROW_TABLES).intersection(self._environment.layout.all_databases)
            self._used = {table: None for table in present if self._count(transaction, table)}
            self._unnamed = set(self._used) if head is None and index else set()

    def head(self, transaction: Transaction) -> RowsHead | None:
        value = lmdb_search.find(self._environment, transaction, self._environment.database(META), KEY_SHARED)
        return None if value is None else self._environment.unpack("the head of the shared state", KEY_SHARED, value, unpack_rows_head)

    def number(self, transaction: Transaction, head: RowsHead) -> int:
        """Return how many rows a snapshot of a state has."""
        rows = CopiedRows(self._environment, head.table, transaction)
        return rows.count() if rows.is_complete else head.rows

    def rows(self, transaction: Transaction, head: RowsHead) -> Iterator[Row]:
        """Yield all rows of a state."""
        count = 0
        for row in CopiedRows(self._environment, head.table, transaction).all():
            count += 1
            yield row
        if count != (number := self.number(transaction, head)):
            raise self._environment.damaged(f"the shared state has {count} of {number} rows, so it")

    def open(self, index: int) -> LmdbStorage | None:
        with self._lock:
            return self._opened(self.current) if self.current is not None and index == self._index else None

    def new(self, yields: bool) -> LmdbStorage:
        while True:
            with self._lock:
                if not yields and self._yielding is not None and not self._yielding.current:
                    self._yielding.close()
                if any(not storage.current for storage in self._open.copy()):
                    raise Overloaded("a second copy of the shared state is still in use; try again")
                self._unnamed = set()
                if not self._unused():
                    storage = self._opened(next(table for table in ROW_TABLES if table != self.current))
                    self._yielding = storage if yields else None
                    return storage
            self.sweep()

    def _opened(self, table: str) -> LmdbStorage:
        storage = LmdbStorage(self._environment, self, table)
        self._open.add(storage)
        self._used[table] = storage
        return storage

    def closed(self, storage: LmdbStorage) -> None:
        self._open.discard(storage)
        self.sweep_soon()

    def sweep_soon(self) -> None:
        """Let another thread delete the unused rows."""
        if self._unused() and self._sweeping.acquire(blocking=False):
            with suppress(RuntimeError):  # No thread can start while Python is exiting.
                threading.Thread(target=self._sweep_quietly, name="delete replaced rows", daemon=True).start()

    @contextmanager
    def committing(self, new: NewState) -> Iterator[None]:
        """Enclose the transaction that calls `put`. Raises StaleStorage."""
        storage = new.storage
        assert storage is None or isinstance(storage, LmdbStorage)
        with self._lock:
            # An actor that stops may close its storage before the writer gets to its last state.
            if storage is not None and storage not in self._open and self._used.get(storage.table) is not storage:
                raise StaleStorage(f"state={new.head}: its storage is closed")
            began = time.monotonic()
            yield
            if storage is not None:
                storage.burst = self._environment.longest_burst(began)
            self.current = storage.table if storage is not None else None
            self._index = new.head.index
        if self.has_uncopied:
            self.on_uncopied()

    def put(self, transaction: Transaction, new: NewState) -> None:
        """Write the changed rows of a state, and name their table in its head."""
        meta = self._environment.database(META)
        if not isinstance(new.storage, LmdbStorage):
            return
        table = new.storage.table
        copied = CopiedRows(self._environment, table, transaction)
        for key, value in new.changes:
            if value is None:
                copied.delete(key)
        rows = [(key, value) for key, value in new.changes if value is not None]
        put_rows(transaction.cursor(db=self._environment.database(table)), rows)
        form = self._format_of(transaction, table)
        copied.copy(((key, seal(key, value)) for key, value in rows), form)
        self.has_uncopied = copied.uncopied() is not None
        head = pack_state_with_rows(new.head, RowsHead(table, self._count(transaction, table)))
        transaction.put(KEY_SHARED, seal(KEY_SHARED, head), db=meta)
        self._environment.raise_format(transaction, form)

    def copy_appended(self, transaction: Transaction, table: str, sealed: Iterable[Row]) -> None:
        """Copy the keys of rows that fill a new table."""
        if (form := self._format_of(transaction, table)) >= FORMAT_13:
            self._environment.raise_format(transaction, form)
        CopiedRows(self._environment, table, transaction).copy(sealed, form, append=True)

    def uncopied(self) -> tuple[int, int] | None:
        """See `CopiedRows.uncopied`."""
        with self._lock, self._environment.read() as transaction:
            left = None if self.current is None else CopiedRows(self._environment, self.current, transaction).uncopied()
            self.has_uncopied = left is not None
            return left

    def copy_earlier(self) -> None:
        """Copy some keys that an earlier format has stored. Raises DiskFull."""
        with self._lock:
            if (table := self.current) is not None and self.uncopied() is not None:
                self._environment.write(lambda transaction: CopiedRows(self._environment, table, transaction).copy_earlier(COPY_ROWS))

    def check_pages(self) -> None:
        """Raise Damaged unless the pages of the current table are sound and in use."""
        environment = self._environment
        with ExitStack() as pinned:
            with self._lock, environment.paused():
                table = self.current or ""
                transaction = pinned.enter_context(environment.read())
                headers = Headers(environment.path / DATA_FILE, transaction.stat()["psize"], transaction.id())
            if problem := headers.problem(table.encode()):
                raise environment.damaged(f"the table with the rows of the shared state ({problem})")

    def _format_of(self, transaction: Transaction, table: str) -> int:
        """Return the format that the rows need. Their lowest keys tell it."""
        cursor = transaction.cursor(db=self._environment.database(table))
        letter = bytes(cursor.key()[:1]) if cursor.first() else b""
        if letter != b"A":  # The table with the prefix "A" has one row for each format from 10 on.
            return FORMAT_9 if letter.isupper() else FORMAT_8  # Only the tables of actors have capital letters as prefixes.
        form = FORMAT_10
        while cursor.next() and cursor.key()[:1] == b"A":
            form += 1
        return form

    def sweep(self) -> None:
        """Delete the rows that are neither current nor open. Raises DiskFull."""
        while self._unused():
            with self._lock:
                for table in self._unused():
                    self._used[table] = None  # From here on, the table's last storage can't become current.
                    if not self._environment.write(partial(self._delete_some, table)):
                        del self._used[table]
            time.sleep(SWEEP_PAUSE)

    def _sweep_quietly(self) -> None:
        with suppress(DiskFull, StorageError):  # The buffer's next write tries again, or reports the failure.
            self.sweep()
        self._sweeping.release()

    def _unused(self) -> set[str]:
        return set(self._used) - self._unnamed - {self.current, *(storage.table for storage in self._open.copy())}

    def _delete_some(self, table: str, transaction: Transaction) -> int:
        """Delete the first rows of a table. Returns how many are left."""
        # The copies of the keys are deleted first, because no copy may outlast its row.
        first = KEY_TABLES[table] if self._count(transaction, KEY_TABLES[table]) else table
        cursor = transaction.cursor(self._environment.database(first))
        cursor.first()
        for _ in range(min(SWEEP_ROWS, self._count(transaction, first))):
            cursor.delete()
        return self._count(transaction, table)

    def _count(self, transaction: Transaction, table: str) -> int:
        return transaction.stat(self._environment.database(table))["entries"]


class _Read:
    """A read transaction that another thread can end between two uses.

    Each has its own lock. So a thread that waits to begin the next one doesn't block the writer that ends this one.
    """

    def __init__(self, environment: LmdbEnvironment) -> None:
        self.lock = threading.Lock()
        self.rows: CopiedRows | None = None  # The first use of this read sets `rows`.
        self.transaction: Transaction | None = None  # A writer may call `end` although the read has failed to begin.
        self._context = environment.read(self.end)  # Each pass of commands begins a read, and an `ExitStack` would double its cost.
        with self.lock:
            self.transaction = self._context.__enter__()

    def end(self) -> None:
        with self.lock:
            if self.transaction is not None:
                self.transaction = None
                self._context.__exit__(None, None, None)


class LmdbStorage:
    """A `Storage` in one of the two tables."""

    def __init__(self, environment: LmdbEnvironment, tables: RowTables, table: str) -> None:
        self._environment = environment
        self._tables = tables
        self.table = table
        self.burst = 0.0
        self._database = environment.database(table)
        self._read: _Read | None = None
        self._filled = 0  # This counts the bytes that `fill` has stored.
        self._closed = False

    @property
    def current(self) -> bool:
        return self._tables.current == self.table

    def get(self, key: bytes) -> bytes | None:
        return self._reading(lambda rows: rows.get(key))

    def range(self, low: bytes, high: bytes, most: int, reverse: bool = False) -> list[Row]:
        return self._reading(lambda rows: rows.range(low, high, most, reverse)) if low < high else []

    def _reading(self, work: Callable[[CopiedRows], T]) -> T:
        while True:
            read = self._read
            if read is not None:
                with read.lock:
                    if read.transaction is not None:
                        try:
                            read.rows = read.rows or CopiedRows(self._environment, self.table, read.transaction)
                            return work(read.rows)
                        except lmdb.Error as error:
                            raise self._environment.failure("reading failed", error) from error
            self._check_open()
            self._read = _Read(self._environment)

    def release(self) -> None:
        if self._read is not None:
            self._read.end()
            self._read = None

    def fill(self, rows: Iterable[Row]) -> None:
        self.release()
        step: list[Row] = []
        size = 0
        for key, value in rows:
            step.append((key, seal(key, value)))
            size += len(key) + len(value) + ROW_OVERHEAD
            if size >= FILL_BYTES:
                self._append(step, size)
                step = []
                size = 0
        if step:
            self._append(step, size)

    def _append(self, sealed: list[Row], size: int) -> None:
        self._environment.require_room(size, self._filled)
        self._filled += size
        self._environment.write(partial(self._put, sealed))

    def _put(self, sealed: list[Row], transaction: Transaction) -> None:
        self._check_open()  # The check runs under the write lock, since the table of a closed storage may have a new owner.
        _, added = transaction.cursor(self._database).putmulti(sealed, append=True)
        if added != len(sealed):
            raise ValueError("the keys of the rows don't rise")
        self._tables.copy_appended(transaction, self.table, sealed)

    def close(self) -> None:
        self._closed = True
        self.release()
        self._tables.closed(self)

    def _check_open(self) -> None:
        if self._closed:
            raise StorageError("the storage of the shared state is closed")
