"""Remembers how far each term reached, after the log has dropped it.

A copy of a cluster begins a new term, while its original continues the old one. So entries beyond a term's end belong to another history.
"""

from __future__ import annotations

import contextlib
import json
from bisect import bisect_right
from pathlib import Path
from typing import Final

from coterie.actors.disk.data_dir import write_durably
from coterie.actors.errors import StorageError
from coterie.actors.raft.log import LogReader

KEPT: Final = 1000  # The file remembers this many terms.
SAVE_PAUSE: Final = 10.0  # Within a term, the file changes at most once in so many seconds.


class Terms:
    """The terms that this node has taken part in while it had an archive.

    One thread may change them.
    A lost or outdated file only makes a leader begin a lineage where it could have continued one.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._ends: dict[int, int] = {}  # This dict maps a term to its last entry that is known to be committed.
        with contextlib.suppress(OSError, ValueError, TypeError):
            self._ends = {int(term): int(end) for term, end in json.loads(path.read_bytes())}
        self._saved = dict(self._ends)
        self._save_at = 0.0

    def reached(self, term: int, index: int) -> bool:
        return index <= self._ends.get(term, -1)

    def note(self, log: LogReader, term: int, commit: int, now: float) -> None:
        """Take the node's current term, and the last committed entry on its disk."""
        latest = max(self._ends, default=term)
        with contextlib.suppress(KeyError):  # The log was compacted meanwhile.
            indexes = range(log.first_index - 1, commit + 1)
            for each in {latest, term}:
                count = bisect_right(indexes, each, key=log.term)
                if count and log.term(indexes[count - 1]) == each:
                    self._ends[each] = max(indexes[count - 1], self._ends.get(each, 0))
        if len(self._ends) > KEPT:
            del self._ends[min(self._ends)]
        if self._ends != self._saved and (now >= self._save_at or self._ends.keys() != self._saved.keys()):
            self._save_at = now + SAVE_PAUSE
            self._saved = dict(self._ends)
            with contextlib.suppress(OSError, StorageError):
                write_durably(self._path, json.dumps(sorted(self._ends.items())).encode())
