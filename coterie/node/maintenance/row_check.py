"""Compares the rows of keys with their shelves, owners and counters.

It keeps nothing for a key or a row. Each comparison stays within one transaction, so it also serves the steps of a running node's check.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from coterie.node.maintenance.findings import Reporter
from coterie.node.maintenance.stored_rows import NoVerdict, StoredRows
from coterie.state.durable.key_tables import HEADS, Counters, Head, row_key
from coterie.state.durable.row_values import Shelf
from coterie.state.durable.user_rows import (
    NUMBER,
    OWNERS,
    RETIRED,
    ROWS,
    SPACE_BYTES,
    STAGED,
    TEXT,
    TOP,
    Owner,
    number_id,
    size_of_row,
)
from coterie.state.table_kinds import Kind

CHECKED: Final = frozenset((HEADS, OWNERS, ROWS, RETIRED, STAGED))


class RowCheck:
    """`actor` is always the digest of a class's name."""

    def __init__(self, rows: StoredRows, report: Reporter) -> None:
        self._rows = rows
        self._report = report
        self._space = b""  # This is the space of the latest row, prefixed with its actor.

    def check_row(self, kind: Kind[Any], key: bytes, row: Any) -> None:
        """Check a decoded row of one of the tables in `CHECKED`."""
        actor = kind.actor_in(key)
        rest = key[kind.prefix_bytes :]
        with suppress(NoVerdict):
            if kind is HEADS:
                self._check_head(actor, row)
            elif kind is OWNERS:
                self._check_owner(actor, rest, row)
            elif kind is ROWS:
                self._check_space(actor, rest[:SPACE_BYTES], rest[SPACE_BYTES:])
            elif kind is STAGED:
                self._check_shelf(actor, row.shelf, "an unfinished import")
            elif self._is_in_use(actor + rest):
                self._report.damage("reference", "rows of a key are both in use and deleted")

    def _is_in_use(self, space: bytes) -> bool:
        return self._rows.get(OWNERS, space) is not None or self._rows.get(STAGED, space) is not None

    def _check_head(self, actor: bytes, head: Head) -> None:
        for name, shelf in head.shelves.items():
            if self._rows.get(OWNERS, actor + shelf.space) != Owner(head.key, name):
                self._report.damage("reference", f"the rows {name!r} of a key have no owner, or another one")

    def _check_owner(self, actor: bytes, space: bytes, owner: Owner) -> None:
        head = self._rows.get(HEADS, actor + row_key(owner.key))
        shelf = None if head is None else head.shelves.get(owner.name)
        if shelf is None or shelf.space != space:
            self._report.damage("reference", f"the rows {owner.name!r} belong to a key that doesn't have them")
        elif self._rows.get(STAGED, actor + space) is not None:
            self._report.damage("reference", f"the rows {owner.name!r} belong both to a key and to an unfinished import")
        else:
            self._check_shelf(actor, shelf, f"a key's {owner.name!r}")

    def _check_shelf(self, actor: bytes, shelf: Shelf, whose: str) -> None:
        lowest, highest = (TEXT, TEXT + TOP) if shelf.is_text else (NUMBER, number_id(shelf.last))
        count = size = strays = 0
        for row, data in self._rows.scan(ROWS, actor + shelf.space):
            count += 1
            size += size_of_row(row, data)
            strays += not lowest <= row <= highest
        if strays:  # An append would overwrite a row whose id is out of range.
            self._report.damage("reference", f"{whose} has ids of another type, or above its last number")
        self._compare(whose, (count, size), (shelf.rows, shelf.size))

    def _check_space(self, actor: bytes, space: bytes, row: bytes) -> None:
        if actor + space == self._space:
            return
        self._space = actor + space
        if not self._is_in_use(actor + space):
            start = self._rows.get(RETIRED, actor + space)
            if start is None or row < start:
                self._report.damage("reference", "some rows belong to no key, and no sweep would remove them")

    def check_counters(self, actor: bytes, counters: Counters) -> None:
        """Compare the counters of a class with the sums of its shelves."""
        count = size = 0
        with suppress(NoVerdict):
            has_rows = any(self._rows.scan(OWNERS, actor))  # A class without rows is spared a second scan of its heads.
            for _, head in self._rows.scan(HEADS, actor) if has_rows else ():
                count += sum(shelf.rows for shelf in head.shelves.values())
                size += sum(shelf.size for shelf in head.shelves.values())
            self._compare("a class", (count, size), (counters.row_count, counters.row_bytes))

    def _compare(self, whose: str, found: tuple[int, int], counted: tuple[int, int]) -> None:
        if found != counted:
            self._report.damage("count", f"{whose} has {found[0]} rows of {found[1]} bytes, but has counted {counted[0]} of {counted[1]}")
