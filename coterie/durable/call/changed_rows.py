"""Indexes the changes of one collection of rows, for reads of a range. Pure code.

A change hides the node's row with the same id until the call ends. So a range in which all of the node's rows are hidden stays so.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from msgspec.structs import replace
from sortedcontainers import SortedDict

from coterie.state.durable.row_queries import RowPage, RowRange
from coterie.state.durable.row_values import RowChanges

Row = tuple[bytes, bytes]  # An encoded id and its value.


class ChangedRows:
    """The changes of a call and of its turn, in the order of their ids.

    Attributes:
        ids: Those of all changed rows, including the deleted ones.
    """

    def __init__(self, layers: Iterable[RowChanges]) -> None:
        changes: dict[bytes, bytes | None] = {}
        for each in layers:
            changes = dict(each.rows) if each.clears else changes | each.rows
        self.ids = set(changes)
        self._values = SortedDict({row: data for row, data in changes.items() if data is not None})
        # This maps `low` to `high` for each range in which the node has only hidden rows. No two ranges overlap or touch.
        self._hidden = SortedDict()

    def note(self, row: bytes, data: bytes | None) -> None:
        """Add a change. None deletes the row."""
        self.ids.add(row)
        if data is None:
            self._values.pop(row, None)
        else:
            self._values[row] = data

    def first(self, wanted: RowRange, limit: int) -> list[Row]:
        """Return the first rows of a range that the changes have put."""
        ids = self._values.irange(wanted.low, wanted.high, (True, False), wanted.reverse)
        return [(row, self._values[row]) for row in islice(ids, limit)]

    def skip_hidden(self, wanted: RowRange) -> RowRange | None:
        """Return a range without the hidden rows at its start, or None if it is empty."""
        start = wanted.high if wanted.reverse else wanted.low
        low = next(self._hidden.irange(None, start, (True, not wanted.reverse), reverse=True), None)
        if low is not None and self._hidden[low] >= start:
            wanted = replace(wanted, high=low) if wanted.reverse else replace(wanted, low=self._hidden[low])
        return wanted if wanted.low < wanted.high else None

    def sift(self, wanted: RowRange, page: RowPage) -> list[Row]:
        """Return the visible rows of the node's page, and remember where the others are."""
        ids = sorted(row for row, _ in page.rows)
        low = ids[0] if page.more and wanted.reverse else wanted.low
        end = ids[-1] + b"\0" if page.more and not wanted.reverse else wanted.high
        has_hidden = False
        for row in ids:
            if row in self.ids:
                has_hidden = True
                continue
            if has_hidden:
                self._hide(low, row)
            has_hidden = False
            low = row + b"\0"
        if has_hidden:
            self._hide(low, end)
        return [each for each in page.rows if each[0] not in self.ids]

    def _hide(self, low: bytes, high: bytes) -> None:
        while (start := next(self._hidden.irange(None, high, reverse=True), None)) is not None and self._hidden[start] >= low:
            low = min(low, start)
            high = max(high, self._hidden.pop(start))
        self._hidden[low] = high
