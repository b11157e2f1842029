"""Keeps in memory the entries that a full disk takes from the log.

So the log makes room without waiting for the archive, and the archive still gets those entries.
"""

from __future__ import annotations

import contextlib
from typing import Final, NamedTuple

from coterie.actors.raft.log import LogReader
from coterie.proto.raft_messages import LogEntry

KEPT_ENTRIES: Final = 65_536
KEPT_BYTES: Final = 32 << 20


class _Kept(NamedTuple):
    """Committed entries, which follow the entry `after` of the term `term`."""

    after: int
    term: int
    entries: tuple[LogEntry, ...] = ()
    size: int = 0

    @property
    def last(self) -> int:
        return self.after + len(self.entries)

    def extended(self, more: list[LogEntry]) -> _Kept:
        """Add entries, and drop the oldest ones beyond the limits."""
        entries = (*self.entries, *more)
        size = self.size + sum(len(entry.data or b"") for entry in more)
        surplus = 0
        while size > KEPT_BYTES or len(entries) - surplus > KEPT_ENTRIES:
            size -= len(entries[surplus].data or b"")
            surplus += 1
        return _Kept(self.after + surplus, entries[surplus - 1].term if surplus else self.term, entries[surplus:], size)


class LongerLog:
    """A `LogReader` that also has the entries of `keep`. Any thread may read it."""

    def __init__(self, log: LogReader) -> None:
        self._log = log
        self._kept = _Kept(0, 0)  # `keep` replaces the whole value, so readers need no lock.

    def keep(self, index: int) -> None:
        """Copy the entries up to `index`, which the log will drop next.

        Only the thread that changes the log may call this.
        """
        log, kept = self._log, self._kept
        after = max(log.first_index - 1, index - KEPT_ENTRIES)
        if kept.last < after:
            kept = _Kept(after, log.term(after))
        while kept.last < index:
            kept = kept.extended(log.entries(kept.last + 1, index, KEPT_BYTES // 8))
        self._kept = kept

    @property
    def first_index(self) -> int:
        first = self._log.first_index  # This comes first, because `keep` runs before the log drops anything.
        kept = self._kept
        return min(first, kept.after + 1) if kept.last + 1 >= first else first

    @property
    def last_index(self) -> int:
        return self._log.last_index

    def term(self, index: int) -> int:
        with contextlib.suppress(KeyError):
            return self._log.term(index)
        kept = self._kept
        return kept.term if index == kept.after else self.entries(index, index, 1)[0].term

    def entries(self, first: int, last: int, max_bytes: int) -> list[LogEntry]:
        try:
            return self._log.entries(first, last, max_bytes)
        except KeyError:
            kept = self._kept
            if not kept.after < first <= min(last, kept.last):
                raise
        found = []
        for entry in kept.entries[first - 1 - kept.after : last - kept.after]:
            found.append(entry)
            max_bytes -= len(entry.data or b"")
            if max_bytes <= 0:
                return found
        return found + self.entries(kept.last + 1, last, max_bytes) if last > kept.last else found
