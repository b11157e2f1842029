"""The common ground of the salvage of tasks, stores, maps and actors."""

from __future__ import annotations

import abc
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import msgpack

from coterie.actors.buffer.storage import Row, Storage, rows_between
from coterie.node.maintenance.salvage.losses import Loss
from coterie.state.commands import Command
from coterie.state.state import SharedState
from coterie.state.tables import END


class Remains(NamedTuple):
    """The intact part of a stored state. See docs/internals/formats.md."""

    storage: Storage  # The storage is a copy of the intact rows, so a search in it is safe.
    damaged: list[Row]
    counts: dict[bytes, int]  # This dict holds the number of rows that each table should have.
    beside: dict[str, list[Any]]  # This dict holds the snapshot's rows that depend on the tables, by kind.

    def get(self, key: bytes) -> bytes | None:
        return self.storage.get(key)

    def rows(self, prefix: bytes) -> Iterator[Row]:
        """Yield the rows with this prefix, which their keys then lack."""
        return ((key[len(prefix) :], body) for key, body in rows_between(self.storage, prefix, prefix + END))

    def missing(self, table: bytes) -> int:
        return self.counts.get(table, 0) - sum(1 for _ in self.rows(table))


def first_texts(row: Row, count: int) -> tuple[str, ...]:
    """Return the texts that seem to begin a damaged value. They may be wrong."""
    unpacker = msgpack.Unpacker()
    is_long = row[1][4:5] == b"\xdc"  # This byte begins a list of 16 or more items, such as a head with shelves.
    unpacker.feed(row[1][7 if is_long else 5 :])  # The texts follow the checksum and the list's header.
    with suppress(ValueError, TypeError, msgpack.UnpackException):
        return tuple(str(unpacker.unpack()) for _ in range(count))
    return ()


class Part(abc.ABC):
    """Moves one part of the remains into a new state."""

    def __init__(self, old: Remains, state: SharedState) -> None:
        self._old = old
        self._state = state

    @abc.abstractmethod
    def load(self) -> Iterator[None]:
        """Add the rows, with new indexes and counts. Yields when the caller may commit."""

    @abc.abstractmethod
    def screen(self, command: Command) -> Command | None:
        """Return what to apply for a later command, which may depend on a lost row."""

    @abc.abstractmethod
    def finish(self) -> Iterator[Loss]:
        """Remove the placeholders, and yield what is still lost after the last command."""
