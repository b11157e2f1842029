"""The rows of a key as plain dictionaries."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any, Final

from coterie.durable.encoding.rows import RowCodec

ACTOR: Final = "account"
ACCOUNTS: Final = ("ada", "bob")
ENTRIES: Final = "entries"
CODECS: Final = {name: RowCodec(name, name != ENTRIES, int, lambda stored: stored) for name in (ENTRIES, "names")}


@dataclass
class Book:
    """The rows after one call. That call stores its number as the state, which so names the book."""

    rows: dict[str, dict[Any, int]] = field(default_factory=lambda: {name: {} for name in CODECS})
    last: int = 0  # the highest id that its entries have had
    era: int = 0  # the call that has created the key, or cleared its entries

    def copy_for(self, call: int) -> Book:
        return replace(self, rows={name: dict(rows) for name, rows in self.rows.items()}, era=self.era or call)

    def items(self, name: str, after: Any = None, before: Any = None, reverse: bool = False) -> list[tuple[Any, int]]:
        rows = sorted(self.rows[name].items(), reverse=reverse)
        return [(row, value) for row, value in rows if (after is None or row > after) and (before is None or row < before)]
