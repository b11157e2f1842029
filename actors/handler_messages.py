"""The messages between a node and its handlers, and their constants."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, Protocol

import attrs
from opentelemetry.trace import SpanContext

from coterie.actors.messages import DeadLetter
from coterie.actors.runtime import LightFuture
from coterie.proto import dead_letter, record_batch

ALL_TOPICS: Final = "*"
REQUEUED: Final = dead_letter.REQUEUED
FOR_HANDLER: Final = dead_letter.FOR_HANDLER
LOST_RECORD: Final = dead_letter.LOST_RECORD
# This character separates the name of a per-process handler from its process, if several processes share the node.
OF_PROCESS: Final = "\0"


@attrs.define(eq=False)
class BeginRecords:
    """Tell a per-process handler where it begins.

    A shared node doesn't store this position, but its processes do. The node sends it again after it has skipped old records.

    Attributes:
        cursors: {topic: next record}.
    """

    cursors: dict[str, int]


@attrs.define(eq=False)
class GetTurn:
    """Ask the handler of a function with `each="cluster"` for its token, or 0."""


@attrs.define(eq=False)
class Deliver:
    """Ask a handler actor to handle a topic's records in order. Returns Delivered.

    Attributes:
        first_seq: The sequence number of the first record. 0: unknown.
        index: Raft index of the log entry with the records.
        time: When the leader wrote the batch, in seconds since the epoch.
        attempt: Number of the attempt to handle the first record, from 1.
        node: The node that sends this message.
        trace: The span context in which the node applied the log entry. None without tracing.
        letters: Only for the dead-letter topic: each record as a DeadLetter, or None for a record that is not a dead letter.
        later: (records, index, time) of the following batches.
        token: For a function with `each="cluster"`: the token with which the process must hold the function's lock.
    """

    topic: str
    first_seq: int
    records: list[record_batch.Record]
    index: int
    time: float
    attempt: int = 1
    node: str = ""
    trace: SpanContext | None = None
    letters: list[DeadLetter | None] | None = None
    later: Sequence[tuple[list[record_batch.Record], int, float]] = ()
    token: int = 0

    def batches(self) -> Iterator[Deliver]:
        """Yield this batch, and then each of `later`."""
        yield self
        seq = self.first_seq + len(self.records)
        for records, index, written in self.later:
            yield Deliver(self.topic, seq, records, index, written, node=self.node)
            seq += len(records)


@attrs.define(eq=False)
class Delivered:
    """The reply to `Deliver`.

    Attributes:
        count: Number of records that the handler has handled.
        error: The exception that the handler raised for the next record, if any.
    """

    count: int
    error: BaseException | None = None

    @classmethod
    def of(cls, answer: LightFuture) -> Delivered:
        """Return the result of a `Deliver`.

        If the handler actor itself failed, that counts as an error for the first record.
        """
        if answer.error is not None:
            return cls(0, answer.error)
        result = answer.get()
        if isinstance(result, cls):
            return result
        return cls(0, TypeError(f"the handler actor answered {type(result).__name__}; is it a HandlerActor?"))


class LeadershipCheck(Protocol):
    """Confirms that the node which sent a request still leads."""

    def confirm(self) -> int:
        """Return the term in which the node leads. Raises NotLeader.

        May block for a round trip to a quorum.
        """
        ...


@attrs.define(frozen=True)
class HandleRead:
    """Ask a handler actor to answer a read. Returns bytes.

    Attributes:
        trace: The span context of the request. None if it is not traced.
        node: The node that sends this message.
        leadership: Checks whether the node still leads. The handler actor calls this just before the application's code, because the
            message may have waited in the inbox. None: no check.
    """

    op: str
    data: bytes
    trace: SpanContext | None = None
    node: str = ""
    leadership: LeadershipCheck | None = None


@attrs.define(frozen=True)
class HandleWrite(HandleRead):
    """Ask a handler actor to answer a write. Returns bytes."""


@attrs.define(eq=False)
class HandleReads:
    """Ask a handler actor to answer several reads.

    Returns a list with the bytes or the HandlerFailed of each read.

    Attributes:
        reads: [(op, data, span context)].
    """

    reads: list[tuple[str, bytes, SpanContext | None]]
    node: str


@attrs.define(frozen=True)
class CommandSupport:
    """Which of the methods for commands a handler overrides.

    Attributes:
        applies: `handle_apply`.
        snapshots: `handle_snapshot`.
        restores: `handle_restore`.
        keeps: `applied_index`.
    """

    applies: bool = False
    snapshots: bool = False
    restores: bool = False
    keeps: bool = False


@attrs.define(frozen=True)
class SetHandler:
    """Tell an actor which handler is registered now. `ref` is None if none is."""

    ref: Any
    commands: CommandSupport = attrs.field(factory=CommandSupport)
    keeps_order: bool = False  # This is true if a record on which the handler fails keeps its place.


@attrs.define(frozen=True)
class AwaitCommands:
    """Wait until this node's handler has applied the first `commands` commands.

    Returns True, immediately if the handler doesn't support commands.

    Raises:
        HandlerFailed: The handler can't continue.
    """

    commands: int


@attrs.define(frozen=True)
class BeginCommands:
    """Ask a handler actor which command of `node` it has applied last.

    Returns the command's index, or 0 if there is none.
    """

    node: str


@attrs.define(eq=False)
class ApplyCommands:
    """Ask a handler actor to apply commands of `node`, in order.

    Returns [(succeeded, result)]. The result is what `handle_apply` returned, or the text of its exception. If the commands take longer
    than `MAX_BATCH_TIME`, the handler stops early, and the list has results for the first commands only.

    Attributes:
        commands: [(index, op, data)].
        trace: See `Deliver`.
    """

    node: str
    commands: list[tuple[int, str, bytes]]
    trace: SpanContext | None = None


@attrs.define(frozen=True)
class SnapshotCommands:
    """Ask a handler actor for a snapshot of its state as of the last command.

    Returns a StateFile. Raises OSError, ValueError, and the errors of `handle_snapshot`.

    Attributes:
        directory: Where to create the file. None: the system's temporary directory.
        first: The blocks with which the file begins.
        named: See `StateFile`.
    """

    directory: Path | None
    first: Iterable[bytes] = ()
    named: bool = False


@attrs.define(frozen=True)
class RestoreCommands:
    """Ask a handler actor to replace its state with a snapshot. Returns True.

    The snapshot contains the state after command `index` of `node`.
    """

    node: str
    index: int
    chunks: Iterable[bytes]


HandlerMessage = BeginRecords | Deliver | HandleRead | HandleReads | BeginCommands | ApplyCommands | SnapshotCommands | RestoreCommands
