"""The records of the replication buffer on disk. See docs/internals/formats.md.

The writer adds a checksum to each record (`lmdb_format.seal`). Numbers are big-endian, so that keys sort like numbers.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import msgpack

from coterie.actors.buffer.contract import ID_BYTES, IdBlock, KnownMessageId, StateHead, StoredBatch, TopicState

_VERSION: Final = 1
ID_VERSION: Final = 2  # A block of message ids has this version. In version 1, a record contains a single message id.

_TOPIC = struct.Struct(">BIQQQQQ")  # A topic's row holds the version, topic id, next_seq, first_seq, cursor, batches and size.
_BATCH_KEY = struct.Struct(">IQ")  # A batch's key holds the topic id and first_seq.
_BATCH = struct.Struct(">BIQ")  # A batch's value holds the version, the record count and the Raft index, followed by the data.
_SEALED_BATCH = struct.Struct(">IBIQ")  # A sealed batch has its checksum before the fields of `_BATCH`.
_CRC = struct.Struct(">I")
_ORDER = struct.Struct(">Q")  # This key holds the position of a message id, in the order in which the ids were added.
_REMEMBERED = struct.Struct(">BIQQ")  # A message id's row holds the version, topic id, seq and Raft index, followed by the id.
_ID_BLOCK = struct.Struct(">BQQQ")  # A block of ids holds the version, generation, since and until, followed by the rows.
# A state's head holds the version, the last command's index, the Raft index, and its size in blocks and in bytes.
_STATE = struct.Struct(">BQQIQ")
_ROWS = struct.Struct(">BQ")  # If a state has rows, its table's position in `ROW_TABLES` and its row count follow `_STATE`.
_BLOCK_KEY = struct.Struct(">QI")  # A block's key holds the index of the last command and the block's number.
_APPLIED = struct.Struct(">BQQ")  # The row of the applied entry holds the version, the Raft index and the term.
_REACHED = struct.Struct(">QB")  # Each entry holds a topic's next seq and the length of its name, followed by the name.


KEY_APPLIED: Final = b"applied"
KEY_ROSTER: Final = b"roster"
KEY_RETENTION: Final = b"retention"
KEY_DELETING: Final = b"deleting"
KEY_MARK: Final = b"installed"
KEY_STATE: Final = b"state"
KEY_SHARED: Final = b"shared state"
KEY_REACHED: Final = b"reached"

ROW_TABLES: Final = ("rows 0", "rows 1")
# Each table of rows has a table with copies of its keys (see `copied_keys`).
KEY_TABLES: Final = {"rows 0": "copied keys 0", "rows 1": "copied keys 1"}

batch_key = _BATCH_KEY.pack
order_key = _ORDER.pack
block_key = _BLOCK_KEY.pack
result_key = _ORDER.pack


def _check(version: int) -> None:
    if version != _VERSION:
        raise ValueError(f"record version {version} is not known")


def pack_topic(topic_id: int, state: TopicState) -> bytes:
    return _TOPIC.pack(_VERSION, topic_id, *state)


def unpack_topic(body: bytes) -> tuple[int, TopicState]:
    version, topic_id, *state = _TOPIC.unpack(body)
    _check(version)
    return topic_id, TopicState(*state)


def unpack_batch_key(key: bytes) -> tuple[int, int]:
    """Return (topic id, first_seq)."""
    topic_id, first_seq = _BATCH_KEY.unpack(key)
    return topic_id, first_seq


def unpack_batch(topic: str, first_seq: int, body: bytes) -> StoredBatch:
    version, count, index = _BATCH.unpack_from(body)
    _check(version)
    return StoredBatch(topic, first_seq, count, index, body[_BATCH.size :])


# A snapshot reads and writes millions of batches. So the next two functions pack and unpack key, body and `seal` without calls.


def sealed_batches(topic_id: int, batches: Iterable[StoredBatch]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key and the sealed value of each batch of a topic."""
    head, checksum, crc32 = _BATCH.pack, _CRC.pack, zlib.crc32
    for _, first_seq, count, index, data in batches:
        key, body = batch_key(topic_id, first_seq), head(_VERSION, count, index) + data
        yield key, checksum(crc32(body, crc32(key))) + body


def unsealed_batches(topic: str, topic_id: int, rows: Iterable[tuple[bytes, bytes]]) -> Iterator[StoredBatch]:
    """Yield the batches in these rows, until one is damaged or has another topic."""
    place, head, crc32, new = _BATCH_KEY.unpack, _SEALED_BATCH.unpack_from, zlib.crc32, tuple.__new__
    start = _SEALED_BATCH.size
    for key, value in rows:
        try:
            found_id, first_seq = place(key)
            crc, version, count, index = head(value)
        except struct.error:
            return
        if found_id != topic_id or version != _VERSION or crc != crc32(value[4:], crc32(key)):
            return
        yield new(StoredBatch, (topic, first_seq, count, index, value[start:]))


def order_of(key: bytes) -> int:
    order: int = _ORDER.unpack(key)[0]
    return order


def pack_remembered(topic_id: int, remembered: KnownMessageId) -> bytes:
    return _REMEMBERED.pack(_VERSION, topic_id, remembered.seq, remembered.index) + remembered.message_id


def unpack_remembered(body: bytes) -> tuple[int, int, int, bytes]:
    """Return (topic id, seq, Raft index, message id)."""
    version, topic_id, seq, index = _REMEMBERED.unpack_from(body)
    _check(version)
    return topic_id, seq, index, body[_REMEMBERED.size :]


def pack_id_block(block: IdBlock) -> bytes:
    return _ID_BLOCK.pack(ID_VERSION, block.generation, block.since, block.until) + block.rows


def unpack_id_block(body: bytes) -> IdBlock | None:
    """Return a block of message ids, or None for a single id (record version 1)."""
    if body[:1] != bytes((ID_VERSION,)):
        return None
    _, generation, since, until = _ID_BLOCK.unpack_from(body)
    rows = body[_ID_BLOCK.size :]
    if not rows or len(rows) % ID_BYTES or since > until:
        raise ValueError(f"{len(rows)} bytes of message ids, from {since} to {until}")
    return IdBlock(generation, since, until, rows)


def pack_applied(applied: tuple[int, int]) -> bytes:
    return _APPLIED.pack(_VERSION, *applied)


def unpack_applied(body: bytes) -> tuple[int, int]:
    version, index, term = _APPLIED.unpack(body)
    _check(version)
    return index, term


def pack_state(head: StateHead) -> bytes:
    return _STATE.pack(_VERSION, *head)


def unpack_state(body: bytes) -> StateHead:
    version, *values = _STATE.unpack(body[: _STATE.size] if len(body) == _STATE.size + _ROWS.size else body)
    _check(version)
    return StateHead(*values)


class RowsHead(NamedTuple):
    """The table that has the rows of the stored shared state, and their number."""

    table: str
    rows: int


def pack_state_with_rows(head: StateHead, rows: RowsHead) -> bytes:
    return pack_state(head) + _ROWS.pack(ROW_TABLES.index(rows.table), rows.rows)


def unpack_rows_head(body: bytes) -> RowsHead | None:
    """Return what the head of a state says about its rows. None if it has no storage."""
    if len(body) == _STATE.size:
        return None
    table, rows = _ROWS.unpack(body[_STATE.size :])
    if table >= len(ROW_TABLES):
        raise ValueError(f"table {table} is not known")
    return RowsHead(ROW_TABLES[table], rows)


def unpack_block_key(key: bytes) -> tuple[int, int]:
    """Return (index of the last command, number)."""
    index, number = _BLOCK_KEY.unpack(key)
    return index, number


def pack_deleting(topics: Mapping[str, int]) -> bytes:
    return pack_document(msgpack.packb(dict(topics)))


def unpack_deleting(body: bytes) -> dict[str, int]:
    topics = msgpack.unpackb(unpack_document(body), max_map_len=1 << 20)
    if topics.__class__ is not dict or not all(name.__class__ is str and seq.__class__ is int for name, seq in topics.items()):
        raise ValueError("no map of topics")
    return dict(topics)


def pack_document(document: bytes) -> bytes:
    """Pack bytes that the buffer does not interpret, such as the roster."""
    return bytes((_VERSION,)) + document


def unpack_document(body: bytes) -> bytes:
    if not body:
        raise ValueError("an empty record")
    _check(body[0])
    return body[1:]


def pack_reached(index: int, reached: Mapping[str, int]) -> bytes:
    """Pack the next seq of each topic as of the applied index."""
    named = ((topic.encode(), seq) for topic, seq in reached.items())
    return _APPLIED.pack(_VERSION, index, len(reached)) + b"".join(_REACHED.pack(seq, len(name)) + name for name, seq in named)


def unpack_reached(body: bytes) -> tuple[int, dict[str, int]]:
    version, index, count = _APPLIED.unpack_from(body)
    _check(version)
    reached: dict[str, int] = {}
    at = _APPLIED.size
    for _ in range(count):
        seq, length = _REACHED.unpack_from(body, at)
        at += _REACHED.size + length
        reached[body[at - length : at].decode()] = seq
    if at != len(body):
        raise ValueError(f"{len(body)} bytes for {count} topics")
    return index, reached
