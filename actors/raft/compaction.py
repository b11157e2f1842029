"""Plans how much of the log to remove, in steps.

After a restart only the entries that the state machine lacks are necessary. We keep more of them, so that a follower that was offline needs
no snapshot. There are limits for the number, the size and optionally the age of the kept entries. The strictest limit applies.
"""

from __future__ import annotations

from collections import deque
from typing import Final

STEP: Final = 4096  # One transaction removes at most this many entries.
SURPLUS: Final = 4  # Compaction is expensive, so it starts only when the log has a quarter more than it should keep.
MARK_BYTES: Final = 1 << 20
MARKS_OF_AGE: Final = 32  # The age of an entry is known to 1/32 of the age limit.


class Compaction:
    """Decides which entries to remove.

    It does not read the log, so it knows the sizes and ages only of entries that were appended after the start.

    Attributes:
        until: Entries up to this index may be removed now.
        squeezed: Whether the disk lacks space. If so, each compaction keeps only half of the applied entries.
    """

    def __init__(self, entries: int, size: int, first: int, last: int, age: float = 0.0) -> None:
        """Start with the limits and the current extent of the log.

        Args:
            entries: How many applied entries to keep.
            size: How many bytes to keep.
            first, last: The first and last index of the log.
            age: How long to keep an entry, in seconds. 0.0 means no limit.
        """
        self._entries, self._size, self._age = entries, size, age
        self._now = 0.0
        self._came: deque[tuple[int, float]] = deque()  # Each item is (index, a time when the log ended there), in ascending order.
        self._first = first
        # Each mark is (index, bytes of the log up to that index). There is about one mark per MARK_BYTES.
        self._marks: deque[tuple[int, int]] = deque([(last, 0)])
        self._bytes = 0
        self.until = 0
        self.squeezed = False

    def appended(self, last: int, total: int, now: float = 0.0) -> None:
        """Record that the log now ends at index `last`.

        Args:
            total: `LogCache.total_bytes`.
            now: Monotonic seconds. Only used with an age limit.
        """
        if self._age:
            self._now = now
            self._note_time(last, now)
        self._bytes = total
        while self._marks and self._marks[-1][0] > last:
            self._marks.pop()
        if not self._marks or self._bytes - self._marks[-1][1] >= MARK_BYTES:
            self._marks.append((last, self._bytes))

    def wanted(self, applied: int) -> bool:
        """Return whether there are enough entries to remove.

        If so, the caller must ask the state machine which entries are durable, and call `allowed`.
        """
        keep_from = self._keep_from(applied)
        return self.until < self._first and keep_from - self._first >= max(1, (applied + 1 - keep_from) // SURPLUS)

    def allowed(self, durable: int, applied: int) -> None:
        """Allow removing entries up to `durable`, which the state machine has on disk."""
        self.until = min(durable, self._keep_from(applied) - 1)

    def keeps(self, index: int, applied: int) -> bool:
        """Return whether this entry is within the limits."""
        return index >= self._keep_from(applied)

    def step(self) -> int | None:
        """Return the index up to which to compact now, or None if there is nothing to do."""
        if self.until < self._first:
            return None
        return min(self.until, self._first + STEP - 1)

    def replaced(self, first: int, total: int) -> None:
        """Start again after a snapshot has emptied the log, which now begins at `first`."""
        self._first, self.until, self._bytes = first, 0, total
        self._came.clear()
        self._marks = deque([(first - 1, total)])

    def compacted(self, first: int) -> None:
        self._first = first
        while len(self._marks) > 1 and self._marks[1][0] < first:
            self._marks.popleft()

    def _note_time(self, last: int, now: float) -> None:
        came, expired = self._came, now - self._age
        while came and came[-1][0] > last:
            came.pop()
        if not came or now - came[-1][1] >= self._age / MARKS_OF_AGE:
            came.append((last, now))
        while len(came) > 1 and came[1][1] <= expired:
            came.popleft()

    def _keep_from(self, applied: int) -> int:
        """Return the first entry to keep."""
        keep = applied + 1 - self._entries
        surplus = self._bytes - self._size
        for index, size in self._marks:
            if size > surplus:
                break
            keep = max(keep, index + 1)
        if self._came and self._came[0][1] <= self._now - self._age:
            keep = max(keep, self._came[0][0] + 1)
        if self.squeezed:
            keep = max(keep, (self._first + applied + 1) // 2)
        return min(keep, applied + 1)
