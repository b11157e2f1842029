"""The messages to and from the buffer writer."""

from __future__ import annotations

from typing import IO, Any, NamedTuple

import attrs

from coterie.actors.buffer.contract import IdBlock, KnownMessageId, NewState, StoredBatch
from coterie.proto.command import COMMANDS_TOPIC
from coterie.proto.record_batch import Record
from coterie.proto.topic_command import NO_SETTINGS, StoredSettings


class NewBatch(NamedTuple):
    """A committed batch, whose records begin at `first_seq`.

    Attributes:
        time: When the leader created the batch, in seconds since the epoch.
        size: The stored bytes.
        trace: The context of its trace, None if it is not traced.
        place: Sorts the batches of one entry. The buffer doesn't store it.
    """

    topic: str
    first_seq: int
    # This field holds the Raft index. It hides `tuple.index()`, which no caller needs.
    index: int  # type: ignore[assignment]
    time: float
    records: list[Record]
    size: int
    trace: Any = None
    place: int = 0

    @property
    def last_seq(self) -> int:
        return self.first_seq + len(self.records) - 1


class MakeSafe:
    """Ask the buffer writer to write and sync its data.

    Returns the last applied log entry that would survive a power failure.
    """

    __slots__ = ()


@attrs.define(eq=False)
class Restore:
    """Ask the buffer writer to replace the buffer with the snapshot in `content`.

    The snapshot must end with the entry `applied` (index, term).

    Returns:
        The `snapshots.Content`.

    Raises:
        InvalidRequest: The snapshot is invalid. The buffer is unchanged, unless `content` is not seekable (see `restore_arriving`).
        DiskFull, Overloaded: A second copy of the state is not possible now. The node keeps its old state.
        StorageError: The disk failed, or the snapshot contradicts the records in the buffer.
    """

    content: IO[bytes]
    applied: tuple[int, int]
    mark: bytes


@attrs.define(eq=False)
class RestoreRoster:
    """Ask the buffer writer to replace only the roster with `document`.

    `document` is the snapshot of a go-cluster node, and ends with the entry `applied` (index, term). Returns and raises the same as
    `Restore`.
    """

    document: bytes
    applied: tuple[int, int]
    mark: bytes


@attrs.define(eq=False)
class KeepState:
    """Ask the buffer writer to store a channel's state, unless its own is newer.

    Returns whether it stored the state. If not, the rows of its storage are unchanged too.
    """

    new: NewState
    channel: str = COMMANDS_TOPIC


class CommandsDone:
    """From `Commands` to the buffer writer: the progress of the handler.

    Attributes:
        channel: The topic of the commands.
        cursor: The next command for the handler.
        hold: The first command that must be kept. None: only the retention limits apply.
        rows: Changed rows of the sessions, by index. None means that the row is removed.
        anew: Remove all earlier rows first.
    """

    __slots__ = ("anew", "channel", "cursor", "hold", "rows")

    def __init__(self, channel: str, cursor: int, hold: int | None, rows: dict[int, bytes | None], anew: bool) -> None:
        self.channel, self.cursor, self.hold, self.rows, self.anew = channel, cursor, hold, rows, anew


@attrs.define(eq=False)
class CursorsMoved:
    """From delivery to the buffer writer: the next seq to deliver, by topic.

    `handler` is the name of the handler, "" for the main one.
    """

    cursors: dict[str, int]
    handler: str = ""


@attrs.define(eq=False)
class SettingsKnown:
    """Tells the buffer writer that it now has the cluster's stored settings.

    Attributes:
        settings, applied: A node without the log has got these settings from the leader. They count until it has a later entry.
    """

    settings: StoredSettings = NO_SETTINGS
    applied: int = -1


@attrs.define(frozen=True)
class HandlerPresent:
    """From delivery to the buffer writer: whether a handler is registered.

    If so, the buffer writer keeps the records that the handler has not handled.

    Attributes:
        handler: Name of the handler. "" for the main one.
        topics: The pattern of its topics.
    """

    present: bool
    handler: str = ""
    topics: str = "*"


@attrs.define(eq=False)
class HandlerHolds:
    """From delivery to the buffer writer: what a handler holds after its end.

    `handler` is "" for the main one. `topics` is a pattern, or None if the handler holds nothing.
    """

    handler: str
    topics: str | None


@attrs.define(eq=False)
class ServersAway:
    """To the buffer writer: whether a server of the quorum is away."""

    is_away: bool


class Need(NamedTuple):
    """The records that an actor or a function with `each="cluster"` needs.

    Attributes:
        topics: Its pattern. "": unknown, so only the topics with a cursor count.
        cursors: {topic: next record}, for the topics that have changed.
        anew: `cursors` replaces all earlier ones.
        present: Whether any process in the cluster has it.
        holds: Whether it needs its records even without a process, and on a full disk.
    """

    topics: str
    cursors: dict[str, int]
    anew: bool
    present: bool
    holds: bool = False


@attrs.define(eq=False)
class NeedsChanged:
    """From the shared state to the buffer writer, before its `CommandsDone`.

    `needs` has None for a name that no longer needs records.
    """

    needs: dict[str, Need | None]


class Stored:
    """From the buffer writer: a transaction is committed.

    Attributes:
        topics: {changed topic: (first retained seq, next seq)}.
        size, batches: The number of bytes and batches written.
    """

    __slots__ = ("applied", "batches", "size", "topics")

    def __init__(self, applied: int, topics: dict[str, tuple[int, int]], size: int, batches: int = 0) -> None:
        self.applied, self.topics, self.size, self.batches = applied, topics, size, batches


class Changes:
    """The changes of some log entries, for the buffer writer and for delivery.

    Attributes:
        applied: The (index, term) of the last of these entries. None for batches from a leader's stream.
        batches: Batches to store, in order.
        fresh: The same batches, decoded for delivery.
        next_seqs: The next sequence number of each changed topic.
        ids: Message ids of format 1 in order: (key, KnownMessageId) if they are new, (key, None) if they are forgotten.
        id_blocks, first_generation: Changed message ids of format 2. See `BufferWrite`.
        roster, retention: The new document. None if it has not changed.
        deleted: {topic: seq}: the records of the topic below this sequence number are deleted.
    """

    __slots__ = ("applied", "batches", "deleted", "first_generation", "fresh", "id_blocks", "ids", "next_seqs", "retention", "roster")

    def __init__(self, batches: list[StoredBatch] | None = None, fresh: list[NewBatch] | None = None) -> None:
        self.applied: tuple[int, int] | None = None
        self.batches, self.fresh = batches or [], fresh or []
        self.next_seqs: dict[str, int] = {}
        self.ids: list[tuple[bytes, KnownMessageId | None]] = []
        self.id_blocks: list[IdBlock] = []
        self.first_generation = 0
        self.roster: bytes | None = None
        self.retention: bytes | None = None
        self.deleted: dict[str, int] = {}


class StoreNow:
    """Asks the buffer writer to write its collected changes, without a sync."""


class FindBacklog:
    """Asks for a topic with records that only stay for a handler. "": there is none."""
