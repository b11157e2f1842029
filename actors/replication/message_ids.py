"""Remembers message ids for a span of log time, to recognise retries.

This is part of the state machine: all nodes must forget the same ids at the same entry.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final, NamedTuple

from coterie.actors.buffer.contract import DIGEST_SIZE_AT, ID_BYTES, IdBlock
from coterie.actors.errors import Overloaded
from coterie.proto.call_digests import UNKNOWN

DEDUPE_WINDOW: Final = 65_536  # Format 1 remembers this many message ids.


def dedupe_key(topic: str, message_id: str) -> bytes:
    """Return the key of a message id: the topic's length, the topic, and the id.

    Different pairs have different keys.
    """
    name = topic.encode()
    return bytes((len(name),)) + name + message_id.encode()


# Message ids are remembered for at least this time, in milliseconds of log time, and at least this many of them.
MIN_REMEMBERED_MS: Final = 60_000
MIN_REMEMBERED_IDS: Final = 65_536
MAX_REMEMBERED_IDS: Final = 1 << 23  # Above this number of remembered ids, which take 320 to 640 MB, publishes with an id are refused.
GENERATIONS_PER_WINDOW: Final = 4  # Each generation spans at least a quarter of MIN_REMEMBERED_MS and of MIN_REMEMBERED_IDS.
CHUNKS: Final = 1 << 14  # The hash table of a generation has this many buckets.


_ROW = struct.Struct(">16sQQ")  # A row holds the digest of topic and id, the seq, and the Raft index.
# The row of a call's digest follows that of its id. It begins with the same two bytes, so both get into one bucket, in this order.
# It counts as no id, so digests never change which ids are remembered.
_CALL_ROW = struct.Struct(">2s22sB7x")
ROW_BYTES: Final = ID_BYTES
_PLACE = struct.Struct(">QQ")


def digest_of(key: bytes) -> bytes:
    """Return the digest of a `dedupe_key`."""
    return blake2b(key, digest_size=16).digest()


class FirstUse(NamedTuple):
    """The record that has first used a message id."""

    seq: int
    # This field holds the Raft index. It hides `tuple.index()`, which no caller needs.
    index: int  # type: ignore[assignment]
    call: bytes = UNKNOWN  # This is the digest of the publish. See `call_digests`.


class _Generation:
    """A group of message ids that are forgotten together.

    Attributes:
        since, until: The log time of the first and the last id.
    """

    __slots__ = ("chunks", "count", "number", "since", "until")

    def __init__(self, number: int, since: int) -> None:
        self.number, self.since, self.until = number, since, since
        self.count = 0
        self.chunks = [b""] * CHUNKS

    def add(self, block: IdBlock) -> None:
        chunks = self.chunks
        rows = block.rows
        for at in range(0, len(rows), ROW_BYTES):
            chunks[(rows[at] << 8 | rows[at + 1]) % CHUNKS] += rows[at : at + ROW_BYTES]
        self.count += block.ids
        self.until = block.until


class MessageIds:
    """Remembers the message ids of format 2.

    It keeps each id for at least `MIN_REMEMBERED_MS` of log time, and keeps at least the last `MIN_REMEMBERED_IDS`.

    Args:
        blocks: The blocks that `remember` and `take_over` have returned, in order, without the forgotten generations.
    """

    min_ms, min_ids, max_ids = MIN_REMEMBERED_MS, MIN_REMEMBERED_IDS, MAX_REMEMBERED_IDS

    def __init__(self, blocks: Iterable[IdBlock] = ()) -> None:
        self._generations: deque[_Generation] = deque()
        self.count = 0
        self.has_digests = False  # This is true once a digest has been remembered, which proves that format 15 has begun.
        for block in blocks:
            if not self._generations or self._generations[-1].number != block.generation:
                self._generations.append(_Generation(block.generation, block.since))
            self._generations[-1].add(block)
            self.count += block.ids
            self.has_digests |= block.has_digests

    @property
    def time(self) -> int:
        """The log time of the latest ids, 0 if there are none."""
        return self._generations[-1].until if self._generations else 0

    @property
    def first_generation(self) -> int:
        """The number of the oldest remembered generation, 0 if there is none."""
        return self._generations[0].number if self._generations else 0

    def check_room(self, spare: int = 0) -> None:
        """Raise Overloaded if the limit of remembered ids is reached.

        Args:
            spare: Ids allowed beyond the limit, for publishes that another node has already accepted.
        """
        if self.count >= self.max_ids + spare:
            raise Overloaded(
                f"the node remembers {self.count} message ids of the last {self.min_ms // 1000} s, which is the limit: publish more slowly, or without message_id",
                reason="too_many_message_ids",
            )

    def find(self, digest: bytes) -> FirstUse | None:
        """Return the record with this id, or None if unknown."""
        at = (digest[0] << 8 | digest[1]) % CHUNKS
        for generation in reversed(self._generations):
            chunk = generation.chunks[at]
            found = chunk.find(digest)
            while found > 0 and found % ROW_BYTES:
                found = chunk.find(digest, found + 1)  # This match spans two fields, so the search continues.
            if found >= 0:
                seq, index = _PLACE.unpack_from(chunk, found + 16)
                following = chunk[found + ROW_BYTES : found + 2 * ROW_BYTES]
                return FirstUse(seq, index, following[2 : 2 + following[DIGEST_SIZE_AT]] if following else UNKNOWN)
        return None

    def remember(self, time: int, fresh: Iterable[tuple[bytes, FirstUse]]) -> IdBlock:
        """Remember new ids, and return the block to store.

        Args:
            fresh: At least one digest of an id, with its record.
        """
        rows = []
        for digest, (seq, index, call) in fresh:
            rows.append(_ROW.pack(digest, seq, index))
            if call:
                rows.append(_CALL_ROW.pack(digest[:2], call, len(call)))
                self.has_digests = True
        return self._add(time, b"".join(rows))

    def take_over(self, time: int, window: Iterable[tuple[bytes, tuple[int, int]]]) -> IdBlock:
        """Remember the ids of format 1, and return the block to store.

        Args:
            window: At least one (key, (seq, Raft index)).
        """
        return self._add(time, b"".join([_ROW.pack(digest_of(key), *place) for key, place in window]))

    def _add(self, time: int, rows: bytes) -> IdBlock:
        generations = self._generations
        time = max(time, self.time)
        last = generations[-1] if generations else None
        if last is None or (
            time - last.since >= self.min_ms // GENERATIONS_PER_WINDOW and last.count >= self.min_ids // GENERATIONS_PER_WINDOW
        ):
            last = _Generation(last.number + 1 if last is not None else 1, time)
            generations.append(last)
        block = IdBlock(last.number, time, time, rows)
        last.add(block)
        self.count += block.ids
        while time - generations[0].until > self.min_ms and self.count - generations[0].count >= self.min_ids:
            self.count -= generations.popleft().count
        return block


class LogClock:
    """Calculates the log time on a leader, in milliseconds.

    The log time continues from the latest time in the log, at the speed of this node's monotonic clock. So it never runs faster than real
    time, even if the leader changes or wall clocks jump.
    """

    def __init__(self) -> None:
        self._term, self._offset = -1, 0

    def read(self, now: float, term: int, reached: int) -> int:
        """Return the log time.

        Args:
            now: The monotonic time in seconds.
            term: The term of this leadership.
            reached: The log time of the last applied ids.
        """
        milliseconds = int(now * 1000)
        if term != self._term or milliseconds + self._offset < reached:
            self._term, self._offset = term, reached - milliseconds
        return milliseconds + self._offset
