"""The outcomes of a salvage: what it loses, or why it is impossible."""

from __future__ import annotations

from typing import NamedTuple

from coterie.actors.errors import StorageError


class Loss(NamedTuple):
    """Data that the new files lack, or that may be wrong in them."""

    table: str
    name: str  # This is the name of the queue, store, map, actor or topic, or "" if it is unknown.
    id: str  # This is an id, a key or a number, or "" if it is unknown or not needed.
    what: str


class Unsalvageable(StorageError):
    """Only a backup helps."""
