"""The core's view of the log: stored entries and those not stored yet.

Recent entries stay in memory, so that sending and committing them reads nothing from the disk. If they need too much memory, stored entries
are evicted.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

from coterie.actors.raft.log import LogReader
from coterie.proto.raft_messages import Entry

ENTRY_OVERHEAD: Final = 64  # bytes added to the size of each entry's data, roughly its overhead on the wire


class LogCache:
    """The server's log, for use by one thread.

    Indexes start at 1, and index 0 has term 0.

    Attributes:
        stored_index: The last entry that is durable.
        generation: Changes with each truncation (see `stored`).
    """

    def __init__(self, reader: LogReader, max_bytes: int) -> None:
        self._reader = reader
        self._max_bytes = max_bytes
        self.last_index = reader.last_index
        self.last_term = reader.term(self.last_index) if self.last_index else 0
        self.stored_index = self.last_index
        self._first = self.last_index + 1
        self._entries: list[Entry] = []
        self._ends: list[int] = []  # total bytes up to and including each entry, so that one subtraction gives the size of a range
        self._total_before = 0
        self._unsaved_from = self.last_index + 1
        self._truncate_from: int | None = None
        self.generation = 0
        self._base = (0, 0)  # (index, term) of the last snapshot that replaced the log since the start

    @property
    def first_index(self) -> int:
        return max(self._reader.first_index, self._base[0] + 1)

    @property
    def first_in_memory(self) -> int:
        """The first entry that can be read without the disk."""
        return self._first

    @property
    def total_bytes(self) -> int:
        """Total size of the entries appended since the start, except truncated ones."""
        return self._ends[-1] if self._ends else self._total_before

    @property
    def cached_bytes(self) -> int:
        return self._ends[-1] - self._total_before if self._ends else 0

    def term(self, index: int) -> int:
        """Return the term at `index`. Raises KeyError if the log lacks that entry."""
        if index == self.last_index:
            return self.last_term
        if index >= self._first:
            if index > self.last_index:
                raise KeyError(index)
            return self._entries[index - self._first].term
        if index == 0:
            return 0
        return self._base[1] if index == self._base[0] else self._reader.term(index)

    def matches(self, index: int, term: int) -> bool:
        """Return whether the entry at `index` is of `term` (Raft paper, 5.3)."""
        if index > self.last_index or (index and index < self.first_index - 1):
            return False
        return self.term(index) == term

    def first_of_term(self, index: int) -> int:
        """Return the first index with the same term as entry `index`.

        A binary search works because terms never decrease along a log.
        """
        term, low, high = self.term(index), max(self.first_index, 1), index
        while low < high:
            middle = (low + high) // 2
            if self.term(middle) < term:
                low = middle + 1
            else:
                high = middle
        return low

    def last_not_above(self, index: int, term: int) -> int:
        """Return the highest index <= `index` with a term <= `term`, or first_index - 1."""
        low, high = self.first_index - 1, index
        while low < high:
            middle = (low + high + 1) // 2
            if self.term(middle) <= term:
                low = middle
            else:
                high = middle - 1
        return low

    def entries(self, first: int, last: int, max_bytes: int) -> list[Entry]:
        """Return at least one entry, beginning with `first`.

        The result ends at `last`, at the byte limit, or at the last entry that is only on disk.
        """
        if first < self._first:
            return self._reader.entries(first, min(last, self._first - 1), max_bytes)
        start, stop = first - self._first, last - self._first + 1
        before = self._ends[start - 1] if start else self._total_before
        if self._ends[stop - 1] - before > max_bytes:
            stop = min(stop, bisect_left(self._ends, before + max_bytes, start, stop) + 1)
        return self._entries[start:stop]

    def size(self, entries: Sequence[Entry]) -> int:
        """Return the total size of entries that `entries()` returned."""
        if not entries:
            return 0
        start, stop = entries[0].index - self._first, entries[-1].index - self._first
        if start < 0:
            return sum(len(entry.data or b"") + ENTRY_OVERHEAD for entry in entries)
        return self._ends[stop] - (self._ends[start - 1] if start else self._total_before)

    def append(self, entries: Sequence[Entry]) -> None:
        """Append consecutive entries."""
        total = self._ends[-1] if self._ends else self._total_before
        sizes = [len(entry[3]) + ENTRY_OVERHEAD if entry[3] else ENTRY_OVERHEAD for entry in entries]
        sizes[0] += total
        self._ends.extend(accumulate(sizes))
        self._entries.extend(entries)
        self.last_index, self.last_term = entries[-1].index, entries[-1].term

    def truncate(self, index: int) -> None:
        """Remove all entries from `index` on."""
        last_term = self.term(index - 1)
        if index >= self._first:
            keep = index - self._first
            del self._entries[keep:], self._ends[keep:]
        else:
            self._entries.clear()
            self._ends.clear()
            self._first = index
        self.last_index, self.last_term = index - 1, last_term
        if index < self._unsaved_from:
            self._unsaved_from = index
            self._truncate_from = index if self._truncate_from is None else min(index, self._truncate_from)
            self.generation += 1
        self.stored_index = min(self.stored_index, self.last_index)

    def reset(self, index: int, term: int) -> None:
        """Replace the whole log, stored or not, with a snapshot that ends at this entry."""
        self._total_before = self.total_bytes
        self._entries.clear()
        self._ends.clear()
        self._base = (index, term)
        self.last_index, self.last_term = index, term
        self.stored_index = 0
        self._first = self._unsaved_from = index + 1
        self._truncate_from = None
        self.generation += 1

    @property
    def has_unsaved(self) -> bool:
        return self._unsaved_from <= self.last_index or self._truncate_from is not None

    def take_unsaved(self) -> tuple[int | None, list[Entry]]:
        """Return `truncate_from` and the entries to store, each change only once."""
        truncate_from, self._truncate_from = self._truncate_from, None
        entries = self._entries[self._unsaved_from - self._first :] if self._unsaved_from <= self.last_index else []
        self._unsaved_from = self.last_index + 1
        return truncate_from, entries

    def stored(self, index: int, generation: int) -> None:
        """Record that all entries up to `index` were durable in `generation`.

        This has no effect if the log was truncated since then. The same index may have been truncated and appended again, and the new entry
        may not be stored yet.
        """
        if generation == self.generation and index > self.stored_index:
            self.stored_index = index
            if self.cached_bytes > self._max_bytes:
                self._evict()

    def _evict(self) -> None:
        """Evict stored entries until the cache has three quarters of its maximum size.

        Evicting many at once avoids frequent copying of the list.
        """
        target = self._ends[-1] - self._max_bytes * 3 // 4
        count = min(bisect_left(self._ends, target) + 1, self.stored_index - self._first + 1)
        if count > 0:
            self._total_before = self._ends[count - 1]
            del self._entries[:count], self._ends[:count]
            self._first += count
