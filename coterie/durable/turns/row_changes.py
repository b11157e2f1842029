"""Changes of rows that the node may lack: of a call, batch or turn. Pure code."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from coterie.state.durable.messages import OVERHEAD
from coterie.state.durable.row_values import RowChanges, Shelf


def merge(into: dict[str, RowChanges], later: Iterable[RowChanges]) -> None:
    """Add later changes, without sharing their objects."""
    for each in later:
        if each.clears or each.name not in into:
            into[each.name] = RowChanges(each.name, each.is_text, dict(each.rows), each.last, each.clears)
        else:
            into[each.name].rows.update(each.rows)
            into[each.name].last = each.last


def count_of(changes: Iterable[RowChanges]) -> int:
    return sum([len(each.rows) for each in changes])


def size_of_change(row: bytes, data: bytes | None) -> int:
    """Return the bytes that a change counts in a command."""
    return OVERHEAD + len(row) + len(data or b"")


def size_of_changes(changes: Iterable[RowChanges]) -> int:
    return sum(size_of_change(row, data) for each in changes for row, data in each.rows.items())


def freed_by(changes: RowChanges, shelves: Mapping[str, Shelf]) -> int:
    """Estimate the bytes to credit, so that a call can delete rows on a full disk."""
    shelf = shelves.get(changes.name) or Shelf(b"")
    deleted = [row for row, data in changes.rows.items() if data is None]
    stored = shelf.size if changes.clears else min(len(deleted), shelf.rows) * shelf.size // max(1, shelf.rows)
    return stored + sum(size_of_change(row, None) for row in deleted)
