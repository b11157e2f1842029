"""Copies the maps into the storage, so that a commit writes only changed keys.

The maps themselves stay in memory. A node reads these rows only when it loads its state.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from coterie.actors.buffer.storage import AFTER_ALL, RowChange, Storage, rows_between
from coterie.state.codec import of_row
from coterie.state.maps import MapTable, StoredValue
from coterie.state.table_kinds import REBUILT, Kind, Scope
from coterie.state.tables import pack, sorted_in_parts, text_key, unpack

LETTER: Final = b"z"  # after those of all tables
# No `Table` has these rows, so the stored state doesn't count them.
MAP_ROWS: Final = Kind[bytes](LETTER, bytes, bytes, scope=Scope.OTHER, salvage=REBUILT)
SORTING_BYTES: Final = 64  # of the name and the key that begin a row's key, so that similar keys share pages


class MapRows:
    """Finds the changes for each commit. See `Tables` for the steps of a commit."""

    def __init__(self, maps: MapTable) -> None:
        self._maps = maps
        self._committing: set[tuple[str, str]] | None = None

    def load(self, storage: Storage) -> None:
        for _, data in rows_between(storage, LETTER, AFTER_ALL):
            name, key, *values = unpack(data)
            self._maps.load(name, key, of_row(StoredValue, values))
        self._maps.unsaved = set()

    def begin_commit(self) -> Iterator[RowChange]:
        maps = self._maps
        self._committing = maps.unsaved
        maps.unsaved = set()
        if self._committing is None:
            return _changes({name: entries.copy() for name, entries in maps.items()})
        changed: dict[str, dict[str, StoredValue | None]] = {}
        for name, key in self._committing:
            changed.setdefault(name, {})[key] = maps.entry(name, key)
        return _changes(changed)

    def abort_commit(self) -> None:
        self._maps.unsaved = None if self._committing is None else self._committing.union(self._maps.unsaved or ())


def _changes(maps: Mapping[str, Mapping[str, StoredValue | None]]) -> Iterator[RowChange]:
    yield from sorted_in_parts(_change(name, key, entry) for name, entries in maps.items() for key, entry in entries.items())


def _change(name: str, key: str, entry: StoredValue | None) -> RowChange:
    row_key = LETTER + f"{name}\0{key}\0".encode()[:SORTING_BYTES] + text_key(name, key)
    return row_key, None if entry is None else pack((name, key, *entry.row()))
