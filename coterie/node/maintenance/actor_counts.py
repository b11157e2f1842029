"""Counts the actors of a backup or a stopped node.

The stored rows lag behind the log, so the later commands are applied in memory first.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Any

from coterie.actors.buffer.contract import BufferWrite, NewState, ReplicationBuffer, StoredBatch
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.snapshot_check import BatchRun
from coterie.actors.buffer.storage import Row
from coterie.actors.disk.lmdb_format import Identity
from coterie.node.maintenance.backup import Verified
from coterie.node.maintenance.pending import ActorCounts, count_actors, replayed
from coterie.node.maintenance.stopped import stopped_node
from coterie.node.maintenance.stores import read_entries
from coterie.proto import snapshot
from coterie.proto.command import STATE_TOPIC
from coterie.proto.raft_messages import LogEntry
from coterie.proto.state_rows import RowsDecoder
from coterie.state.durable.table import NAMED_STATES


def in_directory(directory: Path, buffer_path: Path | None) -> ActorCounts | None:
    """Count in a directory that `check_directory` has found sound."""
    with stopped_node(directory, buffer_path) as node:
        return _after(node.buffer, read_entries(node.log, node.applied[0] + 1, node.last[0]))


def in_backup(verified: Verified) -> ActorCounts | None:
    """Count in a temporary copy of the backup's shared state."""
    if not _may_have_actors(verified):  # Without this check, a large backlog of tasks would be copied for nothing.
        return None
    content = verified.content
    with tempfile.TemporaryDirectory() as scratch, closing(LmdbBuffer.open(Path(scratch), Identity("scratch", "scratch"))) as buffer:
        head = content.states.get(STATE_TOPIC)
        next_seq, _ = content.topics.get(STATE_TOPIC, (1, 1))
        later = [batch for batch in _commands(verified) if head is None or batch.first_seq + batch.count > head.index + 1]
        buffer.write(BufferWrite(restart={STATE_TOPIC: later[0].first_seq if later else next_seq}, batches=later, applied=content.applied))
        if head is not None:
            blocks = [values[0] for values in _frames(verified, snapshot.SHARED_BLOCK)]
            with closing(buffer.new_storage()) as storage:
                storage.fill(_rows(verified))
                buffer.write(BufferWrite(states={STATE_TOPIC: NewState(head, blocks, None if content.rows is None else storage)}))
        return _after(buffer, verified.source.entries())


def _after(buffer: ReplicationBuffer, entries: Iterable[LogEntry]) -> ActorCounts | None:
    state = replayed(buffer, entries)
    with closing(state.tables):
        return count_actors(state, int(time.time() * 1000))


def _may_have_actors(verified: Verified) -> bool:
    if any(key.startswith(NAMED_STATES.letter) for key, _ in _rows(verified)):
        return True
    op = b"register_actor"
    return any(op in batch.data for batch in _commands(verified)) or any(op in (entry.data or b"") for entry in verified.source.entries())


def _frames(verified: Verified, wanted: int) -> Iterator[tuple[Any, ...]]:
    return (values for kind, values in snapshot.read_runs(verified.source.snapshot()) if kind == wanted)


def _rows(verified: Verified) -> Iterator[Row]:
    decoder = RowsDecoder()
    return chain.from_iterable(decoder.take(values[0]) for values in _frames(verified, snapshot.SHARED_ROWS))


def _commands(verified: Verified) -> Iterator[StoredBatch]:
    runs = (BatchRun(*values) for values in _frames(verified, snapshot.BATCH))
    return chain.from_iterable(run.batches(0) for run in runs if run.topic == STATE_TOPIC)
