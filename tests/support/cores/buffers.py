"""Fill replication buffers, copy them through snapshots, and read them back."""

from __future__ import annotations

import io

from coterie.actors.buffer.contract import BufferWrite, KnownMessageId, ReplicationBuffer, StoredBatch
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.snapshots import check, dump, restore, restore_arriving
from coterie.actors.buffer.storage import AFTER_ALL, rows_between
from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.replication.state_machine import recovered
from coterie.proto.record_batch import encode_batch
from coterie.proto.roster import RosterRow, encode_document

ME = Identity("n1", "a" * 32)
MUCH = 1 << 40
ROSTER = encode_document([RosterRow("n1", "10.0.0.1:7946", {})])


def batch(topic: str, first_seq: int, count: int, index: int) -> StoredBatch:
    records = [f"{topic}{seq}".encode() for seq in range(first_seq, first_seq + count)]
    return StoredBatch(topic, first_seq, count, index, encode_batch(topic, 7, records).data)


def full(buffer: ReplicationBuffer, trim: int = 0) -> ReplicationBuffer:
    """Store two topics of four batches, ids and a roster, up to entry 9."""
    batches = [batch(topic, 1 + 3 * n, 3, 2 + 2 * n) for n in range(4) for topic in ("a", "b/ü")]
    ids = [KnownMessageId(b"id%d" % n, "a", n + 1, 2) for n in range(1500)]
    trims = [("a", trim)] if trim else []
    buffer.write(BufferWrite(batches, {}, {"a": 5}, (9, 3), ids, (), None, trims, ROSTER))
    return buffer


def snapshot_of(buffer: ReplicationBuffer) -> io.BytesIO:
    out = io.BytesIO()
    dump(buffer, out)
    out.seek(0)
    return out


def all_batches(buffer: ReplicationBuffer, topic: str) -> list[StoredBatch]:
    state = buffer.load().topics[topic]
    return buffer.read(topic, state.first_seq, MUCH, 1000) if state.batches else []


def later() -> ReplicationBuffer:
    """Return a later state of `full`.

    Both topics have new records, and fewer old ones.
    """
    buffer = full(MemoryBuffer())
    buffer.write(BufferWrite([batch(topic, 13 + 3 * n, 3, 10 + 2 * n) for n in range(4) for topic in ("a", "b/ü")], applied=(17, 3)))
    buffer.write(BufferWrite([batch("new", 1, 3, 18)], applied=(19, 4), trim=[("a", 7), ("b/ü", 19)]))
    return buffer


def state_of(buffer: ReplicationBuffer) -> tuple[object, ...]:
    """Return the state that a node recovers from this buffer."""
    machine, _ = recovered(buffer)
    return (
        machine.applied,
        {topic: machine.last_seq(topic) for topic in ("a", "b/ü", "new")},
        machine.roster.document(),
        len(buffer.load().dedupe),
    )


def install(buffer: ReplicationBuffer, source: ReplicationBuffer, arriving: bool) -> None:
    stream = snapshot_of(source)
    if arriving:
        restore_arriving(buffer, stream, source.applied, b"m", lambda: True)
    else:
        restore(buffer, stream, check(stream, buffer), b"m")


def everything(storage):
    storage.release()
    return list(rows_between(storage, b"", AFTER_ALL))
