"""Derives the next sequence numbers at a log entry from the stored records."""

from __future__ import annotations

from coterie.actors.buffer.contract import BufferState, ReplicationBuffer, TopicState
from coterie.actors.disk.remedies import REPLACE
from coterie.actors.errors import StorageError


def reached(buffer: ReplicationBuffer, state: BufferState) -> dict[str, int]:
    """Return the next seq of each topic after the applied entry.

    Raises:
        StorageError: The retained records no longer show it.
    """
    if state.reached is not None:
        return dict(state.reached)
    if not state.applied[0]:
        return {}
    topics = state.topics.items()
    return {topic: next_seq_at(buffer, topic, stored, state.applied[0]) for topic, stored in topics if stored.next_seq > 1}


def next_seq_at(buffer: ReplicationBuffer, topic: str, stored: TopicState, index: int) -> int:
    """Return the next seq of a topic after the entry `index`.

    Raises:
        StorageError: The retained records do not show it.
    """
    if stored.batches == 0:
        return stored.next_seq
    last = buffer.read(topic, stored.next_seq - 1, 1, 1)[0]
    if last.index <= index:
        return stored.next_seq
    seq, passed = stored.first_seq, stored.first_seq == 1
    while seq < stored.next_seq:
        for batch in buffer.read(topic, seq, 1 << 20, 256):
            if batch.index > index:
                if passed:
                    return batch.first_seq
                raise StorageError(
                    f"the replication buffer contains {topic!r} only from seq {batch.first_seq} (Raft index {batch.index}) on, beyond its applied index {index}, "
                    f"so the next sequence number in the log is unknown. {REPLACE}"
                )
            passed, seq = True, batch.first_seq + batch.count
    return stored.next_seq
