"""Keeps the parts of groups, and frees those of closed groups in steps."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import count
from typing import Any, Final

from coterie.state.table_kinds import REBUILT, Kind, Scope
from coterie.state.tables import END, ROW_WEIGHT, Tables, number_key, text_key

# Each key is the id of a group, one of the three letters below, and more.
PARTS: Final = Kind[tuple[str, Any]](b"p", scope=Scope.OTHER, salvage=REBUILT)
CONTENT: Final = b"c"  # {number in the order of arrival: (part, content)}
NAME: Final = b"n"  # {part: ("", None)}
REASON: Final = b"r"  # {reason: (reason, expected parts)}
ID_BYTES: Final = len(text_key())


class Parts:
    """The parts and the expected counts of all groups."""

    def __init__(self, tables: Tables) -> None:
        self._table = tables.open(PARTS)
        self.closed: list[bytes] = []  # the ids of closed groups that still have rows

    def new_id(self, store: str, key: str) -> bytes:
        ids = (text_key(store, key, str(number)) for number in count())
        return next(each for each in ids if each not in self.closed)

    def has(self, group: bytes, part: str) -> bool:
        return self._table.get(group + NAME + text_key(part)) is not None

    def add(self, group: bytes, number: int, part: str, content: bytes) -> None:
        self._table.add(group + CONTENT + number_key(number), (part, content))
        self._table.add(group + NAME + text_key(part), ("", None))

    def read(self, group: bytes, first: int) -> Iterator[tuple[str, bytes]]:
        """Yield the name and the content of each part, from number `first` on."""
        return (part for _, part in self._table.items(group + CONTENT + number_key(first), group + CONTENT + END))

    def expected(self, group: bytes, reason: str) -> int | None:
        row = self._table.get(group + REASON + text_key(reason))
        return None if row is None else int(row[1])

    def expect(self, group: bytes, reason: str, parts: int) -> None:
        store = self._table.add if self.expected(group, reason) is None else self._table.replace
        store(group + REASON + text_key(reason), (reason, parts))

    def free(self, group: bytes, most: int) -> None:
        """Remove about `most` bytes of a closed group. If more remain, it joins `closed`."""
        keys = []
        for key, (_, content) in self._table.items(group, group + END):
            if most <= 0:
                self.closed.append(group)
                break
            keys.append(key)
            most -= ROW_WEIGHT + (len(content) if isinstance(content, bytes) else 0)
        for key in keys:
            self._table.remove(key)

    def for_snapshot(self) -> Iterator[tuple[bytes, tuple[str, Any]]]:
        """Return the rows for `by_group`."""
        return self._table.items_for_snapshot()


def by_group(rows: Iterable[tuple[bytes, tuple[str, Any]]]) -> dict[bytes, dict[str, Any]]:
    """Return {id of a group and letter: {part or reason: content or count}}."""
    found: dict[bytes, dict[str, Any]] = {}
    for key, (name, value) in rows:
        found.setdefault(key[: ID_BYTES + 1], {})[name] = value
    return found
