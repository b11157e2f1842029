"""A snapshot with a single record."""

from __future__ import annotations

import io

from coterie.actors.buffer.contract import BufferWrite, StoredBatch
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.snapshots import dump
from coterie.actors.raft.messages import InstallSnapshot
from coterie.proto.record_batch import encode_batch
from coterie.proto.roster import encode_document


def snapshot_of(index, topic="t", first=5, data=b"five", roster=None, term=1):
    """Return a snapshot with one record and the log up to `index`."""
    source = MemoryBuffer()
    batches = [StoredBatch(topic, first, 1, index, encode_batch(topic, 0, [data]).data)]
    source.write(BufferWrite(batches, applied=(index, term), roster=encode_document(()) if roster is None else roster))
    out = io.BytesIO()
    dump(source, out)
    out.seek(0)
    return InstallSnapshot(out, index, term, b"mark")
