"""Tracks and reads the snapshot of a command channel in the buffer."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, Final

from coterie.actors.buffer.contract import NewState, ReplicationBuffer, StateHead
from coterie.actors.buffer.messages import KeepState
from coterie.actors.buffer.storage import Storage
from coterie.actors.commands.sessions import Row, Sessions, StateSessions
from coterie.actors.errors import DiskFull, StorageError, describe
from coterie.actors.runtime import LightFuture, Ref
from coterie.actors.state_file import StateFile
from coterie.proto import warning_kinds
from coterie.proto.command import COMMANDS_TOPIC
from coterie.proto.command_state import ROWS, decode_block
from coterie.proto.errors import WireError
from coterie.proto.status_warnings import NO_WARNING, StatusWarning

COMMAND_BYTES: Final = 16  # The next snapshot of the shared state waits for one command per this many bytes of the last snapshot.
LONGEST_WAIT: Final = 10  # A snapshot of the shared state waits for at most this multiple of `snapshot_every` commands.
FETCH_PAUSE: Final = 5.0  # The node waits this many seconds before it asks the other nodes again for a snapshot.

# This function takes the lowest acceptable index of a snapshot's last command. Its future yields (StateHead, StateFile), or None if no node
# has such a snapshot.
FetchState = Callable[[int], LightFuture]


class Replaced(Exception):
    """A newer snapshot has replaced the one that is being read."""


class Snapshots:
    """Tracks the handler's snapshot in the buffer, and when the next one is due.

    The handler writes its state into a file, in its own thread. Then the buffer writer replaces the old snapshot in one transaction. After
    that it may remove the commands that the new snapshot contains.

    Args:
        every, most_bytes: The commands, or their bytes, after which the next snapshot is due.

    Attributes:
        error: Why the latest attempt failed.
    """

    def __init__(self, buffer: ReplicationBuffer, channel: str, every: int, most_bytes: int) -> None:
        self._buffer, self._channel, self._every, self._most_bytes = buffer, channel, every, most_bytes
        self.sessions: type[Sessions] = Sessions if channel == COMMANDS_TOPIC else StateSessions
        self._head = buffer.state_head(channel)
        self.error = NO_WARNING
        self.storing = False
        self._tried = 0  # This is the index of the last command at the latest attempt to take a snapshot.
        self._bytes = 0  # This counts the bytes of commands since that attempt.
        self._packed = 0  # Since then, this many commands have had no index of their own.

    @property
    def index(self) -> int:
        """Index of the last command in the snapshot. 0 if there is no snapshot."""
        return self._head.index if self._head is not None else 0

    def refresh(self) -> None:
        head = self._buffer.state_head(self._channel)
        if head is not None and head.index >= self.index:
            self._head = head

    def applied(self, size: int, packed: int = 0) -> None:
        """Count the bytes of applied commands, and those commands that share a record.

        Args:
            packed: The number of commands, minus that of their records.
        """
        self._bytes += size
        self._packed += packed

    def due(self, position: int) -> bool:
        """Return whether to take a snapshot as of the command `position` now."""
        commands, every = position - max(self.index, self._tried), self._every
        # A large state takes longer to write than its commands take to apply.
        if self._channel != COMMANDS_TOPIC and self._head is not None:
            every = min(max(every, self._head.size // COMMAND_BYTES), LONGEST_WAIT * every)
        if self.storing or commands <= 0 or (commands + self._packed < every and self._bytes < self._most_bytes):
            return False
        self.begun(position)
        return True

    def begun(self, position: int) -> None:
        """Count the commands for the next snapshot from `position` on."""
        self._tried = position
        self._bytes = self._packed = 0

    def saves_commands(self, position: int) -> bool:
        """Return whether restoring is cheaper than applying commands after `position`."""
        return self.index - position >= self._every

    def failed(self, method: str, error: BaseException, private: bool = True) -> StatusWarning:
        """Record an error, and return the warning for the status.

        Args:
            private: Whether the application's code has raised the error.
        """
        text = f"{method} fails, so all commands after number {self.index} are kept: "
        self.error = (
            warning_kinds.SNAPSHOT_FAILS(text, detail=describe(error)) if private else warning_kinds.SNAPSHOT_FAILS(text + describe(error))
        )
        return self.error

    def store(self, writer: Ref[KeepState], head: StateHead, file: StateFile, storage: Storage | None = None) -> LightFuture:
        """Replace the snapshot, and close its parts. Pass the outcome to `stored`."""
        self.storing = True
        stored: LightFuture = writer.ask(KeepState(NewState(head, file, storage), self._channel), block=False)
        stored.on_done(file.close)
        if storage is not None:
            stored.on_done(storage.close)
        return stored

    def stored(self, error: BaseException | None) -> None:
        self.storing = False
        if error is None:
            self.error = NO_WARNING
        elif isinstance(error, DiskFull):
            self.error = warning_kinds.SNAPSHOT_FAILS(
                f"the disk has no space for the handler's snapshot, so all commands after number {self.index} are kept"
            )

    def read(self) -> tuple[int, Sessions, Iterator[bytes]]:
        """Read the snapshot in the buffer.

        Returns:
            The index of its last command, the sessions at that point, and the chunks of `handle_snapshot`. The iterator reads the chunks
                one by one, and raises `Replaced` if a newer snapshot has replaced them.

        Raises:
            StorageError: The snapshot is damaged.
        """
        while True:
            index, blocks = self.index, self._blocks(self._head)
            rows: list[Row] = []
            try:
                for kind, items in blocks:
                    if kind != ROWS:
                        return index, self.sessions(rows, index), chain(items, (chunk for _, chunks in blocks for chunk in chunks))
                    rows += map(Row.unpack, items)
            except Replaced:  # The writer has already stored a newer snapshot, but its answer has not arrived yet.
                self.refresh()
            else:
                return index, self.sessions(rows, index), iter(())

    def _blocks(self, head: StateHead | None) -> Iterator[tuple[int, list[Any]]]:
        for number in range(head.blocks if head is not None else 0):
            assert head is not None
            block = self._buffer.block(head.index, number, self._channel)
            if block is None:
                raise Replaced(f"the snapshot as of command {head.index} was replaced while it was read")
            try:
                yield decode_block(block)
            except WireError as error:  # The block was valid when it was stored, so the storage is damaged.
                raise StorageError(f"block {number} of the handler's state in the buffer is damaged: {error}") from None
