"""The handlers' positions and the age of the data, for a backup's header.

Earlier versions of coterie ignore it.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import attrs

from coterie.actors.buffer.contract import Gap, ReplicationBuffer
from coterie.actors.delivery.positions import KeptPositions
from coterie.proto import backup
from coterie.proto.command import COMMANDS_TOPIC
from coterie.proto.command_state import ROWS, decode_block, row_blocks, unpack_row
from coterie.proto.errors import WireError
from coterie.proto.packing import pack
from coterie.proto.record_batch import time_of


def newest_write(buffer: ReplicationBuffer) -> float | None:
    """Return the time of the newest record or command, in seconds since the epoch.

    Returns None if the buffer retains none. Raises StorageError.
    """
    newest, after = 0, ""
    while topics := buffer.topics(after, 1024):
        for name, topic in topics:
            with suppress(Gap):  # Retention may have just removed the batch.
                last = buffer.read(name, topic.next_seq - 1, 1, 1) if topic.batches else []
                newest = max([newest, *(time_of(batch.data) for batch in last)])
        after = topics[-1][0]
    return newest / 1000 if newest else None


@attrs.define(frozen=True)
class BackupPositions:
    """The positions of the handlers, except the main one's position in the topics.

    Attributes:
        positions: {name: {topic: next record}}, for the handlers with names.
        next_command: The next command for a handler that stores its own state. 0 if there is none.
        sessions: The sessions of commands, including at least all commands before `next_command`. They are blocks of rows. The rows
            omit the results, which could be too large.
    """

    positions: dict[str, dict[str, int]] = attrs.field(factory=dict)
    next_command: int = 0
    sessions: list[bytes] = attrs.field(factory=list)

    @classmethod
    def of(cls, positions: KeptPositions, buffer: ReplicationBuffer) -> BackupPositions:
        """Read the positions of a node. Raises StorageError."""
        next_command = buffer.state(COMMANDS_TOPIC).cursor  # The cursor is read before the rows, because rows of later commands do no harm.
        rows = [unpack_row(data) for _, data in buffer.results()]
        blocks = list(row_blocks([index, session, number, None, dropped] for index, session, number, _, dropped in rows)) if rows else []
        return cls(positions.everything(), next_command if rows else 0, blocks)

    @classmethod
    def read(cls, header: backup.BackupHeader) -> BackupPositions:
        """Read the handlers from a backup's header. Raises WireError."""
        try:
            handlers = cls(**header.handlers)
            numbers = [handlers.next_command, *(seq for cursors in handlers.positions.values() for seq in cursors.values())]
            sound = all(number.__class__ is int for number in numbers) and all(
                decode_block(block)[0] == ROWS for block in handlers.sessions
            )
        except TypeError, AttributeError:
            sound = False
        if not sound:
            raise WireError("backup: the positions of the handlers in the header are malformed")
        return handlers

    def results(self) -> Mapping[int, bytes]:
        """Return the rows of the sessions as the buffer stores them."""
        return {row[0]: pack(row) for block in self.sessions for row in decode_block(block)[1]}
