"""Changes the shared state of a stopped node, in a way that no check of its files notices."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from coterie.actors.buffer.contract import BufferWrite, NewState
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import DataDir
from coterie.proto.command import STATE_TOPIC
from coterie.proto.command_state import chunk_blocks
from coterie.state.commits import stored_state
from coterie.state.stores.entries import VALUE_ROWS
from coterie.state.table_kinds import Scope


def plant_value(path: Path, node: str, key: str, value: bytes) -> None:
    """Give a key of a store another value of the same length."""
    with closing(DataDir.open(path, node)) as directory, closing(LmdbBuffer.open(directory.buffer_path(), directory.identity)) as buffer:
        head = buffer.state_head(STATE_TOPIC)
        assert head is not None
        _, state, sessions = stored_state(buffer)
        with closing(state.tables):
            tables = [table for table in state.tables.with_rows(Scope.OTHER) if table.kind is VALUE_ROWS]
            [(table, place, row)] = [(table, place, row) for table in tables for place, row in table.items() if row.key == key]
            assert len(row.value) == len(value)
            table.replace(place, row._replace(value=value))
            chunks, changes = state.begin_commit()
            blocks = [*sessions.blocks(), *chunk_blocks(chunks)]
            new = NewState(head._replace(blocks=len(blocks), size=sum(map(len, blocks))), blocks, state.tables.storage, list(changes))
            state.tables.release()
            buffer.write(BufferWrite(states={STATE_TOPIC: new}))
            buffer.sync()
