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
from coterie.proto.command import STATE_TOPIC
from coterie.proto.command_state import chunk_blocks
from coterie.state.core import StateCore
from coterie.state.state import SharedState

# These bound `Tables.weight`, and with it the memory, and the commands that a start replays.
COMMIT_WEIGHT: Final = 8 << 20  # a commit begins at the latest
REFUSE_WEIGHT: Final = 128 << 20  # if commits fail, the node refuses new work
RETRY_SHARE: Final = 5  # the pause after a failed commit is this many times as long as the attempt, and at least a second

FIRST_WEIGHT: Final = 512 << 10  # a commit begins while the speed of the disk is unknown
LEAST_WEIGHT: Final = 256 << 10  # smaller commits would mostly rewrite the upper pages of LMDB's tree
PAUSE_SHARE: Final = 1.5  # with so many times the weight of a commit, further commands wait for the one that is under way
COMMAND_WEIGHT: Final = 4 << 10  # a usual command adds less
BURST: Final = 0.1  # seconds for which a commit should occupy the disk. A leader waits 0.5 s for a follower's two syncs


class CommitSize:
    """Adapts the size of commits to the disk, so that the Raft log waits less.

    Each row with a random key rewrites a page somewhere in the file. A disk with few operations a second needs seconds for thousands of
    those. The log's writes queue behind them on all nodes at once, and the leader loses its quorum.

    Attributes:
        weight: A commit begins at this `SharedState.weight`.
    """

    def __init__(self) -> None:
        self.weight = FIRST_WEIGHT

    @property
    def pause_weight(self) -> float:
        return PAUSE_SHARE * self.weight

    @property
    def commands(self) -> int:
        """How many to apply between two looks at the weight."""
        return self.weight // COMMAND_WEIGHT

    def learn(self, weight: int, rest: int, burst: float) -> None:
        """Note how long a commit has occupied the disk. See `Commit` and `Storage`."""
        if burst > BURST:
            factor = max(BURST / burst, 0.25)  # another program may have caused a single stall
        elif weight >= self.weight:
            factor = 1.5 - 0.5 * burst / BURST
        else:
            return  # a small commit says nothing about a larger one
        least = max(LEAST_WEIGHT, rest // 4)  # the rest is cheaper than rows, but more commits would write it more often
        self.weight = min(max(int(self.weight * factor), least), COMMIT_WEIGHT)


class Commit:
    """The state as of now. Create it in the turn of the state actor.

    Args:
        log_index: The Raft index of the last applied command.

    Attributes:
        weight: That of its changed rows.
        rest: The bytes besides rows, which each commit writes whole. `write` sets it.
    """

    def __init__(self, core: StateCore, log_index: int) -> None:
        self._index = core.progress.applied
        self._log_index = log_index
        self._storage = core.state.tables.storage
        self.weight = core.state.weight
        self.rest = 0
        # `write` runs in another thread, while the state actor applies further commands. If it read the sessions or the rows only then,
        # they would include commands after `_index`. A restart replays those commands, so it would apply them to a state that has their
        # effects already. So we capture the index, the sessions and the changes together, between two commands.
        self._sessions = list(core.sessions.blocks())
        self._chunks, self._changes = core.state.begin_commit()

    def write(self, buffer: ReplicationBuffer, writer: Ref[KeepState]) -> Storage | None:
        """Store it, and wait. Returns its storage, or None if a newer state is stored.

        Raises:
            DiskFull, Overloaded, StorageError: Nothing was stored.
        """
        blocks = [*self._sessions, *chunk_blocks(self._chunks)]
        self.rest = sum(map(len, blocks))
        head = StateHead(self._index, self._log_index, len(blocks), self.rest)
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
