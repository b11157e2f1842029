"""Remembers the ids that callers have chosen, after their work has gone.

A feature hands an id over when it drops the message or task, so the budget never shortens the time for which that feature keeps it.
Only the id's hash and the digest of its call stay, in tables on disk. Pure code. Write to these tables only from format 15 on.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from coterie.state.table_kinds import Copied, Kind, Scope
from coterie.state.tables import Tables, pack, time_key

MAX_IDS: Final = 5_000_000  # The budget. Messages and tasks can each have this many remembered ids.
# Each user of the tables has its own name, and so its own rows and its own budget.
MESSAGES: Final = b"m"
TASKS: Final = b"t"


class Remembered(NamedTuple):
    """What stays of a call."""

    until: int  # The id is free from this Unix time on, in milliseconds.
    call: bytes = b""  # The digest that `call_digests` compares. An empty one matches every call.
    notes: tuple[int, ...] = ()  # Only the feature that has stored these numbers reads them.


# This table maps the 16 bytes of an id's `text_key` to its row. Tasks use the scope too, since it puts the rows into snapshots.
IDS: Final = Kind[Remembered](
    b"mi", pack, msgspec.msgpack.Decoder(Remembered).decode, scope=Scope.ALL_ACTORS, salvage=Copied("ids"), name_bytes=1
)
# This table lists each id with its `until`, earliest first.
ENDS: Final = Kind[tuple[int, bytes]](
    b"me", pack, msgspec.msgpack.Decoder(tuple[int, bytes]).decode, scope=Scope.ALL_ACTORS, salvage=Copied("ids"), name_bytes=1
)


class RememberedIds:
    """The ids of one feature. Times are Unix milliseconds from the log.

    Args:
        name: `MESSAGES` or `TASKS`.
        on_forgotten: Gets each row that is removed or replaced.
    """

    def __init__(self, tables: Tables, name: bytes, on_forgotten: Callable[[Remembered], object] = lambda row: None) -> None:
        self._rows = tables.open(IDS, name)
        self._ends = tables.open(ENDS, name)
        self._on_forgotten = on_forgotten

    def __len__(self) -> int:
        return len(self._rows)

    def get(self, key: bytes, now: int) -> Remembered | None:
        """Return the row of an id, unless its time is over."""
        row = self._rows.get(key)
        return row if row is not None and now < row.until else None

    def remember(self, key: bytes, row: Remembered) -> None:
        """Store an id, in place of any earlier row. Only `trim` enforces the budget."""
        self.forget(key)
        self._rows.add(key, row)
        self._ends.add(time_key(row.until) + key, (row.until, key))

    def forget(self, key: bytes) -> None:
        """Free an id, if it is stored."""
        if (row := self._rows.get(key)) is not None:
            self._rows.remove(key)
            self._ends.remove(time_key(row.until) + key)
            self._on_forgotten(row)

    @property
    def first_end(self) -> float:
        """The time at which the next id expires, or infinity."""
        first = self._ends.first()
        return math.inf if first is None else first[0]

    def is_due(self, now: int, budget: int = MAX_IDS) -> bool:
        """Return whether `trim` would remove an id."""
        first = self._ends.first()
        return first is not None and (first[0] <= now or len(self) > budget)

    def trim(self, now: int, most: int, budget: int = MAX_IDS, true_end: Callable[[Remembered], int] = lambda row: row.until) -> int:
        """Remove the expired ids, and the oldest beyond the budget.

        Returns how many ids it has handled, which is at most `most`.

        Args:
            true_end: Returns a later time for an expired row that must stay until then.
        """
        for count in range(most):
            first = self._ends.first()
            if first is None or (now < first[0] and len(self) <= budget):
                return count
            end, key = first
            row = self._rows[key]
            if end <= now < (later := true_end(row)):
                self.remember(key, row._replace(until=later))
                continue
            self._rows.remove(key)
            self._ends.remove(time_key(end) + key)
            self._on_forgotten(row)
        return most

    def is_nearly_full(self, budget: int = MAX_IDS) -> bool:
        """Return whether the status should warn."""
        return 5 * len(self) >= 4 * budget

    def mend(self, key: bytes, until: int) -> None:
        """Restore either lost row of an id. Only `coterie recover` calls this."""
        if self._rows.get(key) is None:
            self._rows.add(key, Remembered(until))
        if self._ends.get(time_key(until) + key) is None:
            self._ends.add(time_key(until) + key, (until, key))
