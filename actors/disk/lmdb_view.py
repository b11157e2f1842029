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

from coterie.actors.disk.lmdb_env import DATA_FILE, READ_ONLY, Layout, missing_bytes, open_engine, unpack_sealed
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
        self._transaction = cleanup.enter_context(engine.begin())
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
        with self._readable(table):
            return self._transaction.get(key, db=self._databases[table])

    def rows(self, table: str) -> Iterator[tuple[bytes, bytes]]:
        """Yield all keys and values, ordered by key."""
        if table not in self._databases:
            return
        with self._readable(table), self._transaction.cursor(db=self._databases[table]) as cursor:
            yield from cursor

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
            raise StorageError(f"the table {table!r} cannot be read any further: {error}") from error

    def close(self) -> None:
        self._cleanup.close()


def _open(path: Path, layout: Layout, cleanup: contextlib.ExitStack) -> lmdb.Environment:
    engine = open_engine(path, layout, 0, **READ_ONLY)
    cleanup.callback(engine.close)
    return engine
