"""Makes every other node take the salvaged state.

A salvage changes the state outside the log. A learner or a member that continued from its own copy would silently diverge. So the new
files stand at a later entry and command than any node has, and retain no earlier ones. All others then need a snapshot.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Final

from coterie.actors.buffer.contract import BufferWrite, NewState, StateHead
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.messages import Changes
from coterie.actors.disk.data_dir import read_node
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.raft.log_format import pack_mark
from coterie.actors.replication.entries import EntryReader
from coterie.actors.replication.state_machine import recovered
from coterie.node.maintenance.salvage.log import ENTRY_BYTES, STEP_BYTES, OldLog
from coterie.node.maintenance.stores import read_entries
from coterie.proto.command import STATE_TOPIC
from coterie.proto.command_state import chunk_blocks
from coterie.proto.formats import FORMAT_8
from coterie.proto.raft_messages import LogEntry
from coterie.state.commits import stored_state
from coterie.transport.logs import Log

# The fence skips this many indexes, since a learner may have uncommitted entries that never reached the leader's disk.
SKIPPED_ENTRIES: Final = 1 << 20


def fence(directory: Path) -> None:
    """Advance a directory from `build`, whose state has all commands of its log."""
    identity, _ = read_node(directory)
    with closing(OldLog(directory / "raft", identity)) as source:
        index = source.last + SKIPPED_ENTRIES
    with closing(LmdbLog.open(directory / "raft", identity)) as log, closing(LmdbBuffer.open(directory / "buffer", identity)) as buffer:
        command = _skip_command(buffer, index)
        if command is None:
            return
        _apply_entries(log, buffer, identity.node_id)
        mark = source.mark(index, log.term(log.last_index))
        # With the mark, the old log continues this buffer too, as after an interrupted installation of a snapshot.
        buffer.write(BufferWrite(restart={STATE_TOPIC: command + 1}, applied=(mark.index, mark.term), mark=pack_mark(mark)))
        log.reset(mark)


def _skip_command(buffer: LmdbBuffer, entry: int) -> int | None:
    """Store the state as of one more command, and return that command's index.

    Returns None for a state without rows, which a salvage never changes.
    """
    if buffer.state_head(STATE_TOPIC) is None:
        return None
    index, state, sessions = stored_state(buffer)
    with closing(state.tables):
        storage = state.tables.storage
        if state.format < FORMAT_8 or storage is None:
            return None
        state.applied(index + 1)
        chunks, changes = state.begin_commit()
        blocks = [*sessions.blocks(), *chunk_blocks(chunks)]
        head = StateHead(index + 1, entry, len(blocks), sum(map(len, blocks)))
        storage.release()
        buffer.write(BufferWrite(states={STATE_TOPIC: NewState(head, blocks, storage, list(changes))}))
        state.end_commit(storage)
    return head.index


def _apply_entries(log: LmdbLog, buffer: LmdbBuffer, node: str) -> None:
    def past(index: int) -> Iterable[LogEntry]:
        return read_entries(log, log.first_index, index)

    machine, stored = recovered(buffer, past)
    reader = EntryReader(lambda reason, count: None, Log(f"coterie.{node}.buffer", node, "buffer"))
    deleting = dict(stored.deleting)
    size = 0
    for entry in read_entries(log, stored.applied[0] + 1, log.last_index):
        machine.apply(entry.index, entry.term, *reader.read(entry))
        size += ENTRY_BYTES + len(entry.data or b"")
        if size >= STEP_BYTES or entry.index == log.last_index:
            changes = machine.take_changes()
            deleting |= changes.deleted
            _store(buffer, changes, deleting)
            size = 0


def _store(buffer: LmdbBuffer, changes: Changes, deleting: dict[str, int]) -> None:
    topics = buffer.states(set(changes.next_seqs))
    write = BufferWrite(
        batches=[batch for batch in changes.batches if batch.first_seq >= topics[batch.topic].next_seq],
        applied=changes.applied,
        roster=changes.roster,
        retention=changes.retention,
        deleting=deleting or None,
        dedupe_drop=[key for key, known in changes.ids if known is None],
        dedupe_add=[known for known in dict(changes.ids).values() if known is not None],
        id_blocks=changes.id_blocks,
        first_generation=changes.first_generation,
    )
    buffer.write(write)
