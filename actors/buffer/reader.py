"""Reads one topic from the buffer, in order.

Handlers, members outside the quorum and subscribers all read with a `Reader`. Retention may remove records before a reader gets to them.
The reader then continues with the oldest retained record, and reports the gap.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from coterie.actors.buffer.contract import UNBOUNDED, Gap, ReplicationBuffer, StoredBatch
from coterie.actors.buffer.messages import NewBatch
from coterie.actors.disk.remedies import REPLACE
from coterie.actors.errors import StorageError
from coterie.proto.errors import WireError
from coterie.proto.record_batch import content_of, decode_batch, visible

READ_BYTES: Final = 1 << 20  # A read ends with the batch that brings it to this many bytes.
READ_BATCHES: Final = 256


class StoredRecord(NamedTuple):
    """A record in the buffer. `time` is its publish time, in seconds since the epoch."""

    topic: str
    seq: int
    time: float
    headers: dict[str, str] | None
    data: bytes


class Shortfall(NamedTuple):
    """What a buffer lacks from some cursors on.

    Attributes:
        missing: The number of removed records.
        unreadable: Whether one of the next batches is damaged.
    """

    missing: int
    unreadable: bool

    def beats(self, other: Shortfall) -> bool:
        """Return whether a reader is better off here than with `other`."""
        return not self.unreadable and self < other


class Reader:
    """A cursor in one topic. Each read moves it past what the read returns.

    A read returns nothing if the buffer has not stored the record at the cursor yet. All methods raise StorageError.

    Args:
        cursor: The sequence number of the next record.
        on_gap: Called before the cursor skips removed records. If it raises, the cursor stays.
    """

    __slots__ = ("_buffer", "_on_gap", "cursor", "topic")

    def __init__(self, buffer: ReplicationBuffer, topic: str, cursor: int, on_gap: Callable[[Gap], object] | None = None) -> None:
        self._buffer, self.topic, self.cursor, self._on_gap = buffer, topic, cursor, on_gap

    def stored(self, most: int = READ_BATCHES) -> list[StoredBatch]:
        """Return up to `most` encoded batches. The first may begin before the cursor."""
        found = self._read(most)
        if found:
            self.cursor = found[-1].first_seq + found[-1].count
        return found

    def batches(self, most: int = READ_BATCHES) -> list[NewBatch]:
        """Like `stored`, but decode the batches."""
        return [decoded(stored) for stored in self.stored(most)]

    def records(self, last: int = UNBOUNDED, most: int = READ_BATCHES) -> list[StoredRecord]:
        """Return the records of up to `most` batches, from the cursor up to `last`."""
        found = []
        for stored in self._read(most):
            if stored.first_seq > last:
                break
            batch = decoded(stored)
            for seq in range(max(self.cursor, batch.first_seq), min(last, batch.last_seq) + 1):
                data, headers = content_of(batch.records[seq - batch.first_seq])
                found.append(StoredRecord(self.topic, seq, batch.time, visible(headers), data))
        if found:
            self.cursor = found[-1].seq + 1
        return found

    def _read(self, most: int) -> list[StoredBatch]:
        while True:  # Retention may remove more records between two attempts.
            try:
                return self._buffer.read(self.topic, self.cursor, READ_BYTES, most)
            except Gap as gap:
                if self._on_gap is not None:
                    self._on_gap(gap.with_traceback(None))  # The traceback's frames would hold one of LMDB's 126 slots for readers.
                self.cursor = gap.first_retained


def shortfall(buffer: ReplicationBuffer, cursors: Mapping[str, int]) -> Shortfall:
    """Return what a buffer lacks, given {topic: next record}."""
    gaps: list[Gap] = []
    unreadable = False
    for topic, cursor in cursors.items():
        try:
            Reader(buffer, topic, cursor, gaps.append).stored(1)
        except StorageError:
            unreadable = True
    return Shortfall(sum(gap.first_retained - gap.seq for gap in gaps), unreadable)


def refuse_gap(gap: Gap) -> None:
    """Raise `gap`. The `on_gap` of a reader that needs every record."""
    raise gap


def decoded(stored: StoredBatch) -> NewBatch:
    """Decode a batch from the buffer. Raises StorageError."""
    try:
        batch = decode_batch(stored.data)
    except WireError as error:  # The batch was valid when it was stored, so the storage is damaged.
        raise StorageError(f"the buffer's batch {stored.topic!r} seq {stored.first_seq} is damaged: {error}. {REPLACE}") from None
    return NewBatch(stored.topic, stored.first_seq, stored.index, batch.time / 1000, batch.records, len(stored.data))
