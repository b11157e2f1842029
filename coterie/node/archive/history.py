"""Tells whether two runs of log entries belong to the same history.

An index and a term don't prove that, because the copy of a cluster reuses both. But a command's entry has its leader's time in nanoseconds.
So the digest of that entry, and of the entries without a time that follow it, identifies a history. We call that digest a mark.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from coterie.actors.raft.log import LogReader
from coterie.proto.gomsgpack import unix_milliseconds
from coterie.proto.packing import pack
from coterie.proto.raft_messages import LogEntry

UNKNOWN: Final = b""  # A position has this mark if its entries were compacted.
FARTHEST: Final = 1000  # We look at this many entries to find one with a time.


class Position(NamedTuple):
    """The end of an entry in one history."""

    entry: int
    term: int
    mark: bytes

    def differs_from(self, other: Position) -> bool:
        """Return whether the two positions of one index belong to different histories."""
        return self.term != other.term or (UNKNOWN not in (self.mark, other.mark) and self.mark != other.mark)


def time_of(entry: LogEntry) -> int:
    """Return an entry's time in milliseconds since 1970, or 0 if it has none."""
    return unix_milliseconds(entry.appended_at)


def _mark(backwards: Iterable[LogEntry], before: bytes) -> bytes:
    """Return the mark after some entries.

    They come last first, and follow the mark `before`.
    """
    needed = []
    mark = before
    for entry in backwards:
        needed.append(entry)
        if time_of(entry):
            mark = entry.appended_at
            break
    if mark == UNKNOWN:
        return UNKNOWN
    for entry in reversed(needed):
        mark = hashlib.sha256(mark + pack([entry.index, entry.term, entry.kind, entry.data or b""])).digest()[:16]
    return mark


def position_in(log: LogReader, index: int) -> Position:
    """Return the position of a committed entry. Raises KeyError if it is compacted."""

    def backwards() -> Iterator[LogEntry]:
        for each in range(index, max(log.first_index - 1, index - FARTHEST), -1):
            yield log.entries(each, each, 1)[0]

    return Position(index, log.term(index), _mark(backwards(), UNKNOWN))


def oldest_time(log: LogReader) -> int:
    """Return the time of the log's first entry that has one, or 0."""
    while True:
        with contextlib.suppress(KeyError):  # The log was compacted meanwhile.
            first = log.first_index
            times = (time_of(log.entries(each, each, 1)[0]) for each in range(first, min(log.last_index + 1, first + FARTHEST)))
            return next(filter(None, times), 0)


class Segment(NamedTuple):
    """Consecutive committed entries.

    Attributes:
        before: The position that the first entry follows.
        follows_gap: Whether the entries before it were compacted before anybody could upload them.
    """

    before: Position
    follows_gap: bool
    entries: list[LogEntry]

    @property
    def last(self) -> int:
        return self.before.entry + len(self.entries)

    def position(self, index: int) -> Position:
        """Return the position of one of its entries, or of the one before them."""
        count = index - self.before.entry
        if not count:
            return self.before
        backwards = (self.entries[each] for each in reversed(range(count)))
        return Position(index, self.entries[count - 1].term, _mark(backwards, self.before.mark))

    def contradicts(self, position: Position) -> bool:
        """Return whether this segment reaches that position in another history."""
        return self.before.entry <= position.entry <= self.last and self.position(position.entry).differs_from(position)

    def forks_from(self, other: Segment) -> bool:
        """Return whether two touching segments belong to different histories."""
        return self.contradicts(other.position(other.last)) or other.contradicts(self.position(self.last))
