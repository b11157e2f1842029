"""Commits the shared state from format 8 on, and loads the stored one.

One transaction of the buffer gets the changed rows, the sessions, the part of the state that is in memory, and the index of the last
command. So after any crash, the stored state matches its index. The first commit has all rows, and fills a new storage in steps.
"""

from __future__ import annotations

from typing import Final

from coterie.actors.buffer.contract import NewState, ReplicationBuffer, StateHead
from coterie.actors.buffer.messages import KeepState
from coterie.actors.buffer.storage import Storage
from coterie.actors.commands.sessions import Sessions
from coterie.actors.commands.snapshots import Replaced, Snapshots
from coterie.actors.runtime import Ref
from coterie.actors.state.core import StateCore
from coterie.actors.state.state import SharedState
from coterie.proto.command import STATE_TOPIC
from coterie.proto.command_state import chunk_blocks

# These bound `Tables.weight`, and with it the memory, and the commands that a start replays.
COMMIT_WEIGHT: Final = 8 << 20  # a commit begins
PAUSE_WEIGHT: Final = 12 << 20  # further commands wait for the commit that is under way
REFUSE_WEIGHT: Final = 128 << 20  # if commits fail, the node refuses new work
RETRY_SHARE: Final = 5  # the pause after a failed commit is this many times as long as the attempt, and at least a second


class Commit:
    """The state as of now. Create it in the turn of the state actor.

    Args:
        log_index: The Raft index of the last applied command.
    """

    def __init__(self, core: StateCore, log_index: int) -> None:
        self._index = core.progress.applied
        self._log_index = log_index
        self._storage = core.state.tables.storage
        self._sessions = list(core.sessions.blocks())
        self._chunks, self._changes = core.state.begin_commit()

    def write(self, buffer: ReplicationBuffer, writer: Ref[KeepState]) -> Storage | None:
        """Store it, and wait. Returns its storage, or None if a newer state is stored.

        Raises:
            DiskFull, Overloaded, StorageError: Nothing was stored.
        """
        blocks = [*self._sessions, *chunk_blocks(self._chunks)]
        head = StateHead(self._index, self._log_index, len(blocks), sum(map(len, blocks)))
        if self._storage is not None:
            kept = writer.ask(KeepState(NewState(head, blocks, self._storage, list(self._changes)), STATE_TOPIC))
            return self._storage if kept else None
        storage = buffer.new_storage()
        kept = False
        try:
            storage.fill((key, value) for key, value in self._changes if value is not None)
            kept = writer.ask(KeepState(NewState(head, blocks, storage), STATE_TOPIC))
        finally:
            if not kept:
                storage.close()
        return storage if kept else None


def stored_state(buffer: ReplicationBuffer) -> tuple[int, SharedState, Sessions]:
    """Load the stored state of any format, after the index of its last command.

    The caller must close its tables.

    Raises:
        Replaced: A newer state was stored meanwhile.
        UnknownCommand, StorageError: See `SharedState.restored`.
    """
    snapshots = Snapshots(buffer, STATE_TOPIC, 0, 0)
    index, sessions, chunks = snapshots.read()
    storage = buffer.open_storage(index)
    try:
        return index, SharedState.restored(chunks, storage), sessions
    except BaseException as error:
        if storage is not None:
            storage.close()
        snapshots.refresh()
        if snapshots.index != index:
            raise Replaced(f"the state as of command {index} was replaced while it was read") from error
        raise
