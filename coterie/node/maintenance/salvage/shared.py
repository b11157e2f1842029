"""Salvages the shared state, and applies the commands that follow the stored one.

The rows enter an empty state through the code that loads a snapshot, which builds all indexes and counts. The node must not replay the
later commands itself, since it can't tell a lost row from one that never existed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

import msgpack

from coterie.actors.buffer.contract import BufferWrite, NewState, StateHead
from coterie.actors.buffer.format import KEY_SHARED, ROW_TABLES, RowsHead, block_key, unpack_document, unpack_rows_head, unpack_state
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.storage import Storage
from coterie.actors.commands.sessions import Result, Row, StateSessions
from coterie.actors.errors import InvalidRequest, StorageError, describe
from coterie.node.maintenance.pending import commands_from, commands_in
from coterie.node.maintenance.salvage.actors import Actors
from coterie.node.maintenance.salvage.copies import Copies, declared_rows
from coterie.node.maintenance.salvage.log import OldLog
from coterie.node.maintenance.salvage.losses import Loss, Unsalvageable
from coterie.node.maintenance.salvage.part import Part, Remains
from coterie.node.maintenance.salvage.records import OldBuffer
from coterie.node.maintenance.salvage.tasks import Tasks
from coterie.node.maintenance.salvage.values import Maps, Stores
from coterie.proto.command import STATE_TOPIC, UnknownCommand, decode_command
from coterie.proto.command_state import ROWS, chunk_blocks, decode_block
from coterie.proto.errors import WireError
from coterie.proto.formats import FORMAT_8
from coterie.state.codec import decode, encode
from coterie.state.commands import ACTOR_OPS
from coterie.state.commits import COMMIT_WEIGHT
from coterie.state.durable.wire import encode_for_actor
from coterie.state.map_tables import LETTER
from coterie.state.messages import format_of
from coterie.state.state import SharedState
from coterie.state.table_kinds import prefix_of


def copy_shared_state(old: OldBuffer, log: OldLog, buffer: LmdbBuffer, scratch: Storage) -> list[Loss]:
    """Give a new buffer its shared state. `scratch` is empty, and in another file."""
    empty = StateHead(0, 0, 0, 0)
    head = unpack_state(old.meta[KEY_SHARED]) if KEY_SHARED in old.meta else empty
    retained = buffer.state(STATE_TOPIC)
    unapplied = log.after(old.applied[0])
    # If all commands are left, no row is needed.
    if retained.first_seq <= 1 and head.index < max(1, retained.next_seq):
        return _Builder(buffer, empty, SharedState(), StateSessions()).run([], commands_from(buffer, 1, unapplied))
    if log.first == 1 and log.is_whole:
        return _Builder(buffer, empty, SharedState(), StateSessions()).run([], commands_in(log.after(0)))
    if head == empty:
        raise Unsalvageable("the head of the shared state is damaged")
    keys = {block_key(head.index, number) for number in range(head.blocks)}
    blocks = [unpack_document(body) for key, body in old.rows("shared") if key in keys]
    if len(blocks) != head.blocks:
        raise Unsalvageable("the block of the shared state with its locks, jobs, queues and actors is damaged")
    state, sessions, beside = _without_tables(blocks)
    if not beside["tables"]:  # Before format 8, the blocks hold the whole state.
        buffer.write(BufferWrite(states={STATE_TOPIC: NewState(head, blocks)}))
        return []
    counts = dict(beside["tables"][0][0])
    losses = []
    if (table := unpack_rows_head(old.meta[KEY_SHARED])) is None:
        table = _table_with(counts, old)
        if not counts:
            losses.append(Loss("maps", "", "", "keys may be lost, since the stored state doesn't say how many it had"))
    scratch.fill(declared_rows(old.latest_rows(table.table)))
    counts[LETTER] = table.rows - sum(counts.values())
    remains = Remains(scratch, old.damaged[table.table], counts, beside)
    parts = [Copies(remains, state), Maps(remains, state), Tasks(remains, state), Stores(remains, state), Actors(remains, state)]
    commands = commands_from(buffer, head.index + 1, unapplied)
    return losses + _Builder(buffer, head, state, StateSessions(sessions, head.index)).run(parts, commands)


def _table_with(counts: dict[bytes, int], old: OldBuffer) -> RowsHead:
    """Find the rows of a state whose head has lost their table, as in 0.10.0.

    That version then began to delete them in the order of their keys. The maps come last, so they are complete if any other table is.
    """
    matching = []
    for table in ROW_TABLES:
        found = Counter(prefix_of(key) for key, _ in old.rows(table))
        found.update(prefix_of(key) for key, _ in old.damaged[table])
        del found[LETTER]
        if found == Counter(counts) and old.count(table):
            matching.append(RowsHead(table, old.count(table)))
    if len(matching) != 1:
        raise Unsalvageable(f"the head of the shared state names no rows, and {len(matching)} tables have the rows that the state counts")
    return matching[0]


def _without_tables(blocks: list[bytes]) -> tuple[SharedState, list[Row], dict[str, list[Any]]]:
    """Return a state with empty tables, its sessions, and `Remains.beside`."""
    sessions: list[Row] = []
    unpacker = msgpack.Unpacker(max_buffer_size=0)
    for kind, items in map(decode_block, blocks):
        if kind == ROWS:
            sessions += map(Row.unpack, items)
        else:
            unpacker.feed(b"".join(items))
    beside: dict[str, list[Any]] = {"tables": [], "task_tables": [], "tasks_in_memory": [], "store_tables": []}
    others = []
    for row in unpacker:
        if row[0] in beside:
            beside[row[0]].append(row[1:])
        else:
            others.append(msgpack.packb(row))
    return SharedState.restored(others), sessions, beside


class _Builder:
    """Fills a state, and commits it as often as a node does, which bounds the memory."""

    def __init__(self, buffer: LmdbBuffer, head: StateHead, state: SharedState, sessions: StateSessions) -> None:
        self._buffer = buffer
        self._index = head.index
        self._entry = head.log_index
        self._state = state
        self._sessions = sessions
        self._losses: list[Loss] = []

    def run(self, parts: Sequence[Part], commands: Iterable[tuple[bytes, int, float]]) -> list[Loss]:
        state = self._state
        for part in parts:
            for _ in part.load():
                self._commit(COMMIT_WEIGHT)
        for record, entry, time in commands:
            self._index += 1
            self._entry = state.actors.clock.entry = entry
            state.actors.clock.time = time
            self._apply(record, parts)
            state.changes.clear()
            self._commit(COMMIT_WEIGHT)
        for part in parts:
            self._losses += part.finish()
        self._commit(None)
        state.tables.close()
        return self._losses

    def _apply(self, record: bytes, parts: Sequence[Part]) -> None:
        try:
            command = decode_command(record)
        except UnknownCommand:
            raise
        except WireError:  # Every node skips a command that it can't decode.
            return
        items = [command.data, *command.more]
        if command.session is None:
            self._results(command.op, items, parts)
            return
        verdict = self._sessions.decide(self._index, command.session, command.number, len(command.more))
        if verdict.row is not None and not verdict.again:
            for row, result in zip([verdict.row, *verdict.more], self._results(command.op, items, parts), strict=False):
                row.settle(result)

    def _results(self, op: str, items: Sequence[bytes], parts: Sequence[Part]) -> list[Result]:
        state = self._state
        kept = [data for data in (self._screened(op, each, parts) for each in items) if data is not None]
        if len(kept) < len(items):  # No part drops a command of tasks, and only those share records.
            state.applied(self._index)
            return [(False, f"{op} failed: damage on a disk has destroyed its key".encode())] * len(items)
        try:
            return [(True, result) for result in state.apply_all(self._index, op, kept)]
        except UnknownCommand, StorageError:
            raise
        except Exception as error:  # noqa: BLE001
            # A running node also continues after a command has failed.
            state.applied(self._index)
            self._losses.append(Loss("commands", op, str(self._index), f"it has failed: {describe(error)}"))
            return [(False, f"{op} failed: {describe(error)}".encode(errors="replace"))] * len(items)

    def _screened(self, op: str, data: bytes, parts: Sequence[Part]) -> bytes | None:
        """Return a command as the parts have changed it, or None if one has dropped it."""
        with suppress(InvalidRequest):  # `apply_all` refuses an invalid command.
            command = decode(op, data, self._state.format)
            for part in parts:
                if (screened := part.screen(command)) is None:
                    return None
                if screened is not command:
                    # The command keeps its format, since a later one would change the rules for the rest of the log.
                    data = encode_for_actor(screened, format_of(data)) if op in ACTOR_OPS else encode(screened)[1]
        return data

    def _commit(self, least: int | None) -> None:
        """Store the state, unless its changes weigh less than `least`."""
        state = self._state
        if state.format < FORMAT_8 or (least is not None and state.tables.weight < least):
            return
        storage = state.tables.storage or self._buffer.new_storage()
        storage.release()
        chunks, changes = state.begin_commit()
        blocks = [*self._sessions.blocks(), *chunk_blocks(chunks)]
        head = StateHead(self._index, self._entry, len(blocks), sum(map(len, blocks)))
        self._buffer.write(BufferWrite(states={STATE_TOPIC: NewState(head, blocks, storage, list(changes))}))
        state.end_commit(storage)
