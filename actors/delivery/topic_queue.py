"""The records of one topic that wait for the handler, in memory and on disk.

        cursor          tail                last
          | b | b | b | b |  . . . . . . . . |
          `-- in memory --'`- only on disk --'

New batches stay in memory while there is space. After that the topic is *behind*: once the batches in memory are delivered, the next ones
are read from the buffer.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from itertools import pairwise

import attrs

from coterie.actors.buffer.contract import Gap, ReplicationBuffer
from coterie.actors.buffer.messages import NewBatch
from coterie.actors.buffer.reader import READ_BATCHES, READ_BYTES, Reader, refuse_gap
from coterie.actors.runtime import LightFuture
from coterie.proto.record_batch import Record


@attrs.define(eq=False)
class TopicQueue:
    """The waiting records of one topic, and the handler's progress in the topic."""

    topic: str
    cursor: int  # This is the sequence number of the next record to deliver.
    last: int  # This is the sequence number of the last record that is known to exist.
    batches: deque[NewBatch] | tuple[()] = ()  # An idle topic has a tuple here, since an empty deque would be most of its memory.
    held: int = 0  # The batches in memory have this many bytes.

    # The remaining fields describe the `Deliver` that the handler is working on, and the handler's failures. Only `Delivery` uses them.
    outstanding: LightFuture | None = None  # This future yields the answer to the current `Deliver`.
    started: float = 0.0  # The current `Deliver` was sent at this time, in monotonic seconds.
    attempt: int = 1
    error: BaseException | None = None  # The handler last raised this exception for the record at the cursor.
    failures: int = 0  # The current handler has failed this many times on the record at the cursor.
    errors: int = 0  # This counts the failures since the handler last succeeded in this topic.
    deaths: int = 0  # The handler's process or actor has ended this many times while it had the record at the cursor.
    lone_deaths: int = 0  # In this many of those deaths, the record was a suspect, and the process had no other record.
    singly_until: int = 0  # One of the records before this one may kill its process, so each of them is delivered alone.
    is_stuck: bool = False  # This is true if the record at the cursor has failed so often that publishers don't wait for it.
    raised: str = ""  # This text names the type of the last exception.
    failing_since: float = 0.0  # The handler first failed on the record at the cursor at this time, in monotonic seconds.
    # The handler first got the record at the cursor at this time, in monotonic seconds. It is 0.0 if the record is older than the handler.
    since: float = math.inf

    @property
    def tail(self) -> int:
        """The sequence number after the last record in memory."""
        return self.batches[-1].last_seq + 1 if self.batches else self.cursor

    @property
    def idle(self) -> bool:
        """Whether all records are handled, so that `cursor` is the topic's whole state."""
        return self.cursor > self.last and self.outstanding is None and self.attempt == 1 and not self.errors

    @property
    def is_suspect(self) -> bool:
        """Whether the record at the cursor may be one that kills its process."""
        return self.deaths > 0 and self.cursor < self.singly_until

    @property
    def behind(self) -> bool:
        """Whether records exist that are not in memory."""
        return self.tail <= self.last

    def arrived(self, batch: NewBatch, keep: bool) -> bool:
        """Add a committed batch. Return False if the batch is already known.

        Args:
            keep: Whether there is space in memory.
        """
        last_seq = batch.last_seq
        if last_seq <= self.last:
            return False
        if keep and not self.behind and last_seq >= self.cursor:
            self._append(batch)
        self.last = last_seq
        return True

    def refill(self, buffer: ReplicationBuffer, on_gap: Callable[[Gap], object] = refuse_gap, most: int = READ_BATCHES) -> None:
        """Read the next batches that the buffer has stored. Raises StorageError.

        Args:
            on_gap: See `Reader`. The default raises Gap.
        """
        for batch in Reader(buffer, self.topic, self.cursor, on_gap).batches(most):
            self.refilled(batch)

    def refilled(self, batch: NewBatch) -> None:
        """Add a batch that was read from the buffer."""
        if batch.last_seq >= self.tail:
            self._append(batch)
            self.last = max(self.last, batch.last_seq)

    def forget(self) -> None:
        """Remove all batches from memory. They remain in the buffer."""
        self.batches = ()
        self.held = 0

    def hole(self) -> tuple[int, int] | None:
        """Return the (first, last) seq missing before the batches in memory, or None."""
        if self.batches and self.batches[0].first_seq > self.cursor:
            return self.cursor, self.batches[0].first_seq - 1
        return None

    def front(self, limit: int) -> tuple[NewBatch, list[Record]] | None:
        """Return the next batch and up to `limit` of its records from the cursor on.

        Returns None if no batch is in memory.
        """
        if not self.batches:
            return None
        batch = self.batches[0]
        skip = self.cursor - batch.first_seq
        records = batch.records[skip : skip + limit] if skip or limit < len(batch.records) else batch.records
        return batch, records

    def after_front(self, limit: int) -> list[tuple[list[Record], int, float]]:
        """Return the batches after the first one, for `Deliver.later`.

        They end before a gap or a traced batch, and within `limit` records from the cursor.
        """
        found, size = [], 0
        for before, batch in pairwise(self.batches):
            size += batch.size
            if batch.first_seq != before.last_seq + 1 or batch.trace is not None:
                break
            if batch.last_seq >= self.cursor + limit or size > READ_BYTES:
                break
            found.append((batch.records, batch.index, batch.time))
        return found

    def advance(self, count: int) -> None:
        self.cursor += count
        while self.batches and self.batches[0].last_seq < self.cursor:
            self.held -= self.batches.popleft().size
        if not self.batches:
            self.batches = ()

    def _append(self, batch: NewBatch) -> None:
        if not self.batches:
            self.batches = deque()
        self.batches.append(batch)
        self.held += batch.size
