"""Reads a possibly damaged LMDB environment without changing its directory.

Damaged LMDB pages can crash the process that reads them, so `coterie check` uses a child process.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import lmdb

from coterie.actors.disk.lmdb_format import DATA_FILE, Damaged, Layout, unpack_sealed
from coterie.actors.disk.lmdb_meta import Headers
from coterie.actors.disk.lmdb_opening import READ_ONLY, missing_bytes, open_engine
from coterie.actors.errors import StorageError

if TYPE_CHECKING:
    from coterie.actors.disk.lmdb_env import Database

T = TypeVar("T")


class LmdbView:
    """The tables of a possibly damaged environment, all from the same transaction.

    A missing table is treated as empty. All methods that read raise StorageError if the rest of the file can't be read.
    """

    def __init__(self, path: Path, layout: Layout, cleanup: contextlib.ExitStack, engine: lmdb.Environment) -> None:
        self.path, self.layout = path, layout
        self._cleanup = cleanup
        self._engine = engine
        self._transaction = cleanup.enter_context(engine.begin())
        self._headers = Headers(path / DATA_FILE, engine.stat()["psize"], self._transaction.id())
        self._databases: dict[str, Database] = {}
        for name in layout.all_databases:
            with contextlib.suppress(lmdb.NotFoundError):
                self._databases[name] = engine.open_db(name.encode(), txn=self._transaction, create=False)

    @classmethod
    def open(cls, path: Path, layout: Layout) -> LmdbView:
        """Open the environment in the directory `path`.

        Raises:
            StorageError: The file is missing, or LMDB can't read its beginning.
        """
        file = path / DATA_FILE
        cleanup = contextlib.ExitStack()
        try:
            engine = _open(path, layout, cleanup)
            # Reading beyond the end of the file would kill the process, so read a copy that is padded with zeros.
            if missing := missing_bytes(file, engine):
                copy = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="coterie-check-")))
                shutil.copyfile(file, copy / DATA_FILE)
                os.truncate(copy / DATA_FILE, file.stat().st_size + missing)
                engine = _open(copy, layout, cleanup)
            return cls(path, layout, cleanup, engine)
        except (lmdb.Error, OSError) as error:
            cleanup.close()
            raise StorageError(f"{layout.kind} in {path}: cannot be opened: {error}") from error
        except StorageError:
            cleanup.close()
            raise

    def tables(self) -> frozenset[str]:
        return frozenset(self._databases)

    def count(self, table: str) -> int:
        if table not in self._databases:
            return 0
        with self._readable(table):
            entries: int = self._transaction.stat(self._databases[table])["entries"]
            return entries

    def get(self, table: str, key: bytes) -> bytes | None:
        if table not in self._databases:
            return None
        try:  # The `_readable` context would take longer than the look-up itself.
            return self._transaction.get(key, None, self._databases[table])
        except lmdb.Error as error:
            raise _unreadable(table, error) from error

    def rows(self, table: str, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys from `start` on and their values, ordered by key."""
        if table not in self._databases:
            return
        with self._readable(table), self._transaction.cursor(db=self._databases[table]) as cursor:
            if cursor.set_range(start) if start else cursor.first():
                yield from cursor

    def keys(self, table: str) -> Iterator[bytes]:
        if table in self._databases:
            with self._readable(table):
                yield from self._transaction.cursor(db=self._databases[table]).iternext(values=False)

    def last_key(self, table: str, prefix: bytes) -> bytes:
        """Return the highest key that has this prefix or is below it, or b""."""
        with self._readable(table), self._transaction.cursor(db=self._databases[table]) as cursor:
            found = cursor.prev() if cursor.set_range(prefix.ljust(self._engine.max_key_size(), b"\xff")) else cursor.last()
            return cursor.key() if found else b""

    def names(self) -> list[bytes]:
        """Return the names of all tables in the file, including unknown ones."""
        with self._readable("of tables"):
            return list(self._transaction.cursor().iternext(values=False))

    def has_sound_pages(self, table: str) -> bool:
        """Return whether a table's pages have intact headers, and none is free."""
        return not self._headers.problem(table.encode())

    def count_pages(self) -> None:
        """Check the headers of all pages, and that used and free pages add up."""
        if problem := self._headers.problem():
            raise Damaged(self.path, f"its used and free pages cannot be accounted for: {problem}")
        try:
            # With the system's LMDB, py-lmdb refuses `txn`.
            with Path(os.devnull).open("wb") as nowhere, contextlib.suppress(TypeError):
                self._engine.copyfd(nowhere.fileno(), compact=True, txn=self._transaction)
        except lmdb.Error as error:
            raise StorageError(f"its used and free pages cannot be accounted for: {error}") from error

    def records(self, table: str, unpack: Callable[[bytes, bytes], T]) -> Iterator[tuple[bytes, T | ValueError]]:
        """Yield each key with its unpacked value, or with the reason for its damage.

        Args:
            unpack: Called with (key, body). Raises ValueError, struct.error or WireError if the body is damaged.
        """
        for key, value in self.rows(table):
            try:
                yield key, unpack_sealed(key, value, partial(unpack, key))
            except ValueError as error:
                yield key, error

    @contextlib.contextmanager
    def _readable(self, table: str) -> Iterator[None]:
        try:
            yield
        except lmdb.Error as error:
            raise _unreadable(table, error) from error

    def close(self) -> None:
        self._cleanup.close()


def _unreadable(table: str, error: Exception) -> StorageError:
    return StorageError(f"the table {table!r} cannot be read any further: {error}")


def _open(path: Path, layout: Layout, cleanup: contextlib.ExitStack) -> lmdb.Environment:
    engine = open_engine(path, layout, 0, **READ_ONLY)
    cleanup.callback(engine.close)
    return engine
