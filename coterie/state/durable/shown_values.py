"""Keeps what each key shows, and an index of its labels. Pure code.

These tables exist from format 15 on. A named actor has the key "", which the index leaves out.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

import msgspec

from coterie.state.durable.followed import Followed
from coterie.state.durable.key_tables import row_key, rows_of_keys
from coterie.state.durable.shown import Shown
from coterie.state.table_kinds import DIGEST_BYTES, REBUILT, Copied, Kind, Scope
from coterie.state.tables import Table, Tables, pack, text_key

SEARCH_STEPS: Final = 2000  # One read passes at most this many keys of the index, whether they match or not.
NEAR: Final = 2  # A search reads this many further rows of a label before it leaps, which costs a new look-up.


class ShownRow(NamedTuple):
    key: str
    shown: Shown


# This table holds what each key shows, under the key's `text_key`.
SHOWN: Final = Kind[ShownRow](b"uv", pack, msgspec.msgpack.Decoder(ShownRow).decode, scope=Scope.ACTOR, salvage=Copied("shown values"))
# This table lists the keys of each label, under the `text_key` of the label's name and value, plus the key's `row_key`.
LABELS: Final = Kind[str](b"ul", scope=Scope.ACTOR, salvage=REBUILT)


def label_rows(key: str, labels: Mapping[str, str]) -> set[bytes]:
    """Return the places of a key's labels in the index."""
    return {text_key(*label) + row_key(key) for label in labels.items()} if key else set()


class ShownValues:
    """The shown values of one actor. The caller keeps `Head.shows` in step."""

    def __init__(self, tables: Tables, actor: str, followed: Followed) -> None:
        self._actor = actor
        self._followed = followed
        self.rows = tables.open(SHOWN, text_key(actor))
        self.index = tables.open(LABELS, text_key(actor))

    def get(self, key: str) -> Shown | None:
        row = self.rows.get(text_key(key)) if self.rows else None
        return None if row is None else row.shown

    def put(self, key: str, shown: Shown) -> None:
        """Replace a key's value and labels. An empty `Shown` removes them."""
        before = self.get(key)
        if shown == before or (before is None and shown.is_empty):
            return
        old = label_rows(key, {} if before is None else before.labels)
        new = label_rows(key, shown.labels)
        for row in sorted(old - new):
            self.index.remove(row)
        for row in sorted(new - old):
            self.index.add(row, key)
        if shown.is_empty:
            self.rows.remove(text_key(key))
        else:
            store = self.rows.add if before is None else self.rows.replace
            store(text_key(key), ShownRow(key, shown))
        self._followed.note_change(self._actor, key)

    def has_labels(self, key: str, labels: Mapping[str, str]) -> bool:
        return all(self.index.get(row) is not None for row in label_rows(key, labels))

    def find(self, labels: Mapping[str, str], prefix: str, after: str, most: int) -> tuple[list[str], str]:
        """Return keys with all these labels, and the `after` of the next page, or "".

        A page may be empty although a further one follows.
        """
        low, high = rows_of_keys(prefix, after)
        ranges = [_Range(self.index, text_key(*label), low, high) for label in labels.items()]
        found = []
        steps = 0
        # The range that is furthest behind leaps to the one that is furthest ahead. So the rarest label bounds the work.
        while all(each.key for each in ranges):
            behind = min(ranges, key=lambda each: each.row)
            ahead = max(each.row for each in ranges)
            key = behind.key
            is_match = behind.row == ahead
            if is_match and key.startswith(prefix):
                found.append(key)
            steps += 1
            if len(found) == most or steps == SEARCH_STEPS:
                return found, key
            behind.move_to(ahead + b"\0" if is_match else ahead)
        return found, ""


class _Range:
    """A position among the keys of one label.

    Attributes:
        key: The key at that position, or "" behind the last one.
        row: Its `row_key`.
    """

    def __init__(self, index: Table[str], label: bytes, low: bytes, high: bytes) -> None:
        self._index = index
        self._label = label
        self._high = high
        self._leap(low)

    def _leap(self, low: bytes) -> None:
        self._rest: Iterator[tuple[bytes, str]] = self._index.items(self._label + low, self._label + self._high)
        self._step()

    def _step(self) -> None:
        row, self.key = next(self._rest, (b"", ""))
        self.row = row[DIGEST_BYTES:]

    def move_to(self, low: bytes) -> None:
        """Move to the first key whose row is at least `low`."""
        for _ in range(NEAR):
            self._step()
            if not self.key or self.row >= low:
                return
        self._leap(low)
