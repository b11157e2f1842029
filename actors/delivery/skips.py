"""The records that an operator has skipped, as far as this node knows them.

The shared state stores the skips, and `node.delivery.orders` copies them here. A skip is never taken back.
"""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections.abc import Callable


class Skips:
    """The skipped records of all handlers.

    Attributes:
        doubtful_until: A record from before this time, in seconds since the epoch, may have a skip that this node has yet to learn.
        load: Begins to fetch the missing skips, and then resets `doubtful_until`.
    """

    def __init__(self) -> None:
        self.doubtful_until = -math.inf
        self.load: Callable[[], object] = lambda: None
        self._seqs: dict[tuple[str, str], list[int]] = {}  # This maps (handler's name, topic) to its skipped records, in order.

    def add(self, name: str, topic: str, seq: int) -> None:
        if self.first_from(name, topic, seq) != seq:
            insort(self._seqs.setdefault((name, topic), []), seq)

    def first_from(self, name: str, topic: str, seq: int) -> int | None:
        """Return the handler's first skipped record from `seq` on, or None."""
        seqs = self._seqs.get((name, topic), ())
        at = bisect_left(seqs, seq)
        return seqs[at] if at < len(seqs) else None
