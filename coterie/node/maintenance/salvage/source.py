"""Reads a damaged file from beginning to end.

A damaged key misleads LMDB's search, so nothing here looks a key up.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from coterie.actors.buffer.storage import Row
from coterie.actors.disk.lmdb_format import KEY_FORMAT, KEY_INCARNATION, KEY_NODE, META, Identity, Layout, unpack_format, unseal
from coterie.actors.disk.lmdb_view import LmdbView
from coterie.actors.disk.os_errors import Inaccessible
from coterie.actors.errors import StorageError
from coterie.node.maintenance.salvage.losses import Unsalvageable

KEPT_BYTES: Final = 2048  # This many bytes of a damaged value are kept, since they may still show whose value it was.


class Source:
    """A damaged LMDB environment. All methods raise Unsalvageable.

    Args:
        dispensable: The keys of `meta` that may be damaged.
    """

    def __init__(self, path: Path, layout: Layout, identity: Identity, dispensable: Container[bytes]) -> None:
        self.path = path
        self.damaged: dict[str, list[Row]] = {}  # This dict holds the damaged rows of each table, as of that table's last complete read.
        try:
            self._view = LmdbView.open(path, layout)
        except Inaccessible:
            raise
        except StorageError as error:
            raise Unsalvageable(str(error)) from error
        if missing := {META, *layout.databases, *layout.later} - self._view.tables():
            raise Unsalvageable(f"{path} lacks its table {min(missing)!r}")
        self.meta = dict(self.rows(META))
        for key, _ in self.damaged[META]:
            if key not in dispensable and key not in (KEY_NODE, KEY_INCARNATION):
                raise Unsalvageable(f"the record {key[:40].decode(errors='replace')!r} of {path} is damaged")
        for key, wanted in zip((KEY_NODE, KEY_INCARNATION), identity, strict=True):
            if self.meta.get(key) not in (None, wanted.encode()):
                raise Unsalvageable(f"{path} belongs to another data directory")
        if KEY_FORMAT not in self.meta or unpack_format(self.meta[KEY_FORMAT])[1] > layout.known:
            raise Unsalvageable(f"this version of coterie doesn't know the format of {path}")

    def count(self, table: str) -> int:
        with self._reading():
            return self._view.count(table)

    def rows(self, table: str) -> Iterator[Row]:
        """Yield the key and the body of each intact row."""
        damaged = []
        count = 0
        last = b""
        expected = self.count(table)
        with self._reading():
            for key, value in self._view.rows(table):
                count += 1
                if count > expected:
                    break
                if (body := unseal(key, value)) is None:
                    damaged.append((key, value[:KEPT_BYTES]))
                    continue
                if key <= last:
                    raise StorageError(f"the pages of the table {table!r} are out of order")
                last = key
                yield key, body
        if count != expected:  # LMDB may have followed a pointer to an outdated page, whose rows have valid checksums.
            raise Unsalvageable(f"{self.path}: the pages of the table {table!r} don't have its {expected} rows")
        self.damaged[table] = damaged

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Surround each read, since any other StorageError counts as a failed write."""
        try:
            yield
        except Unsalvageable:
            raise
        except StorageError as error:
            raise Unsalvageable(f"{self.path}: {error}") from error

    def close(self) -> None:
        self._view.close()
