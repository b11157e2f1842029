"""Fills a new storage with the rows of a snapshot, or of a fetched state."""

from __future__ import annotations

from coterie.actors.buffer.contract import ReplicationBuffer
from coterie.actors.buffer.storage import Storage
from coterie.proto.state_rows import RowsDecoder


class ArrivingRows:
    """Takes the blocks of `proto.state_rows`. The stored state stays as it is.

    Args:
        after: Rows are only stored if their state is as of a later command.
        yields: See `new_storage`. A new server may be fetching the state when the leader's snapshot arrives, which it needs anyway.

    Attributes:
        storage: None unless such a state has begun to arrive.
    """

    def __init__(self, buffer: ReplicationBuffer, after: int = 0, yields: bool = False) -> None:
        self._buffer = buffer
        self._after = after
        self._yields = yields
        self.decoder = RowsDecoder()
        self.storage: Storage | None = None

    def take(self, block: bytes) -> None:
        """Store the next block. Raises WireError, DiskFull, Overloaded and StorageError."""
        rows = self.decoder.take(block)
        head = self.decoder.head
        if self.storage is not None:
            self.storage.fill(rows)
        elif head is not None and head.command > self._after:
            # The new storage comes before the check for room, since it frees the pages of an earlier copy.
            self.storage = self._buffer.new_storage(self._yields)
            self._buffer.require_room(head.size)

    def close(self) -> None:
        if self.storage is not None:
            self.storage.close()
