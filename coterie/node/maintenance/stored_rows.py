"""Reads the decoded rows of the shared state for a check, within a limit of time."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import TypeVar

import msgspec

from coterie.actors.disk.lmdb_format import unseal
from coterie.actors.disk.lmdb_view import LmdbView
from coterie.state.table_kinds import Kind

V = TypeVar("V")


class NoVerdict(Exception):
    """A comparison takes too long, or needs a damaged row, which the scan reports."""


class StoredRows:
    """The rows of one transaction. All scans together may take `seconds`."""

    def __init__(self, view: LmdbView, table: str, seconds: float) -> None:
        self._view = view
        self._table = table
        self._end = time.monotonic() + seconds

    def get(self, kind: Kind[V], key: bytes) -> V | None:
        sealed = self._view.get(self._table, kind.letter + key)
        return None if sealed is None else _decoded(kind, kind.letter + key, sealed)

    def scan(self, kind: Kind[V], start: bytes) -> Iterator[tuple[bytes, V]]:
        """Yield the rows whose keys begin with `start`, which they then lack."""
        prefix = kind.letter + start
        for key, sealed in self._view.rows(self._table, prefix):
            if not key.startswith(prefix):
                return
            if time.monotonic() > self._end:
                raise NoVerdict
            yield key[len(prefix) :], _decoded(kind, key, sealed)


def _decoded[V](kind: Kind[V], key: bytes, sealed: bytes) -> V:
    try:
        return kind.decode(unseal(key, sealed) or b"")
    except msgspec.DecodeError:
        raise NoVerdict from None
