"""Passes the records of applied entries on to delivery and to the buffer writer.

This is the part of the publisher that every node uses for every record. It runs in the publisher's turn.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import islice
from typing import Final, NamedTuple

from opentelemetry.trace import Span

from coterie.actors.buffer.messages import Changes, MakeSafe, NewBatch, Restore, RestoreRoster, Stored
from coterie.actors.buffer.snapshot_check import Content
from coterie.actors.errors import NoQuorum, NotLeader
from coterie.actors.raft.messages import (
    AnnounceCommit,
    EntriesApplied,
    Propose,
)
from coterie.actors.replication import spans
from coterie.actors.replication.entries import EntryReader
from coterie.actors.replication.forwarding import LeaderLink
from coterie.actors.replication.messages import (
    AcksWanted,
    AwaitHorizon,
    CommandsUpTo,
    GetDeliveryView,
    NewBatches,
    Restored,
    StreamedBatches,
    TopicsMoved,
    Topology,
)
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.replication.state_machine import StateMachine
from coterie.actors.replication.subscriber import Subscribers
from coterie.actors.runtime import LightFuture, Ref
from coterie.proto.command import COMMANDS_TOPIC
from coterie.proto.raft_messages import LogEntry

MOST_MOVED: Final = 1000  # One tick updates the metrics of at most this many topics.


# The Raft actor delivers a limited number of entries before it waits for an `EntriesApplied`. The publisher sends that message long
# before this limit, unless the buffer writer is far behind. So a slow disk slows the cluster down instead of filling this node's memory.
TELL_ENTRIES: Final = 1024
TELL_BYTES: Final = 4 << 20
MOST_UNSTORED: Final = 256 << 20  # At most this many bytes of batches may wait for the buffer writer to store them.
MOST_UNSTORED_BATCHES: Final = 8192  # The number of waiting batches is limited too, since small batches cost several times their bytes.


class Collaborators(NamedTuple):
    """The actors that a publisher works with, and its connections to remote leaders."""

    raft: Ref[Propose | AnnounceCommit | EntriesApplied]
    writer: Ref[Changes | MakeSafe | Restore | RestoreRoster]
    delivery: Ref[NewBatches | Restored | Topology | GetDeliveryView | AcksWanted]
    commands: Mapping[str, Ref[NewBatches | Restored | Topology]]  # The key is the topic of an actor's commands.
    subscribers: Subscribers
    leaders: LeaderLink
    skip: Callable[[int, float], bytes] | None = None  # The node passes `state.codec.skip_command` here.
    want_acks: Callable[[], object] = lambda: None  # This callback sends `AcksWanted` to other members.


class AppliedEntries:
    """Log entries that were applied, but whose records were not passed on yet.

    Attributes:
        index: The last of them.
        entries, size: Their number, and their size in bytes.
        spans: The apply spans of traced entries, by index.
    """

    __slots__ = ("entries", "index", "size", "spans")

    def __init__(self) -> None:
        self.index = self.entries = self.size = 0
        self.spans: dict[int, Span] = {}

    def add(self, entry: LogEntry) -> None:
        self.index = entry.index
        self.entries += 1
        self.size += len(entry.data or b"")


class Applier:
    """Passes on what the state machine has applied, and what the leader streams.

    Attributes:
        applied: The entries that the publisher has applied since the last `pass_on`.
        receivers: The actors that get records or commands.
    """

    def __init__(
        self, machine: StateMachine, neighbours: Collaborators, reader: EntryReader, metrics: ReplicationMetrics, known: dict[str, int]
    ) -> None:
        self._machine, self._reader, self._metrics = machine, reader, metrics
        self._raft, self._writer, self._subscribers = neighbours.raft, neighbours.writer, neighbours.subscribers
        self._delivery, self._commands = neighbours.delivery, neighbours.commands
        self.receivers: list[Ref[Restored | Topology]] = [self._delivery, *self._commands.values()]
        self.applied = AppliedEntries()
        self.known = known  # This maps each topic to its next seq, as known from the log and from a leader's stream.
        self._untold_entries = self._untold_bytes = 0
        self._unstored_bytes = self._unstored_batches = 0
        self._held_applied: int | None = None
        # This maps each topic that changed since the last tick to its number of newly committed records.
        self.moved = dict.fromkeys(self.known, 0)
        self._counting: list[tuple[CommandsUpTo, LightFuture]] = []  # These requests have no answer yet.
        self._horizon = machine.applied[0]  # `AwaitHorizon` explains the horizon.
        self._awaiting: list[tuple[AwaitHorizon, LightFuture]] = []

    def pass_on(self) -> dict[str, int]:
        """Pass the changes of the applied entries to delivery and to the buffer writer.

        Returns the next sequence number of each changed topic.
        """
        applied, self.applied = self.applied, AppliedEntries()
        changes = self._machine.take_changes()
        fresh = spans.marked(changes.fresh, applied.spans) if applied.spans else changes.fresh
        if fresh:
            self._deliver(fresh)
            for batch in fresh:
                self._unstored_bytes += batch.size
                self.moved[batch.topic] = self.moved.get(batch.topic, 0) + len(batch.records)
            self._unstored_batches += len(fresh)
            for topic, next_seq in changes.next_seqs.items():
                self.known[topic] = max(next_seq, self.known.get(topic, 0))
        changes.fresh = []  # The writer does not need the decoded records, and may be far behind.
        # The writer must get all changes in order, even those without a new record. The state machine hands out each change only once.
        # Suppose that we skipped the changes of an entry that only raises the retention. The next changes would store a later applied
        # index, so no restart would apply that entry again. This node would go on removing records that the cluster has promised to
        # keep.
        self._writer.send(changes)
        self._answer_counting()
        self._advance(self._machine.applied[0])
        self._report_applied(applied)
        return changes.next_seqs

    def _deliver(self, batches: list[NewBatch]) -> None:
        receivers, records = self._commands, list[NewBatch]()
        commands: dict[str, list[NewBatch]] = {}
        for batch in batches:
            if batch.topic in receivers:
                commands.setdefault(batch.topic, []).append(batch)
            else:
                records.append(batch)
        for channel, found in commands.items():
            if channel == COMMANDS_TOPIC:
                receivers[channel].send(NewBatches(found))
            else:
                receivers[channel].run(NewBatches(found), may_block=False)
        if records:
            self._delivery.run(NewBatches(records), may_block=False)

    def _report_applied(self, applied: AppliedEntries) -> None:
        self._untold_entries += applied.entries
        self._untold_bytes += applied.size
        if self._writer_is_behind():
            self._held_applied = applied.index
        elif self._untold_entries >= TELL_ENTRIES or self._untold_bytes >= TELL_BYTES:
            self._tell_applied(applied.index)

    def _tell_applied(self, index: int) -> None:
        self._held_applied = None
        self._untold_entries = self._untold_bytes = 0
        self._raft.send(EntriesApplied(index))

    def _writer_is_behind(self) -> bool:
        return self._unstored_bytes > MOST_UNSTORED or self._unstored_batches > MOST_UNSTORED_BATCHES

    def stored(self, message: Stored) -> None:
        self._unstored_bytes = max(0, self._unstored_bytes - message.size)
        self._unstored_batches = max(0, self._unstored_batches - message.batches)
        if self._held_applied is not None and not self._writer_is_behind():
            self._tell_applied(self._held_applied)

    def streamed(self, message: StreamedBatches) -> None:
        """Pass records from the leader's stream to delivery and to the buffer writer.

        A node outside the quorum receives them. They do not change its state machine.
        """
        changes = Changes(*self._reader.streamed(message.batches, self.known))
        if changes.batches:
            self._unstored_bytes += sum(len(batch.data) for batch in changes.batches)
            self._unstored_batches += len(changes.batches)
            for batch in changes.batches:
                self.moved.setdefault(batch.topic, 0)
            self._deliver(changes.fresh)
            changes.fresh = []
            self._writer.send(changes)
        self._advance(message.horizon)

    def become(self, content: Content, unknown: tuple[int, int] | None) -> None:
        next_seqs = {topic: next_seq for topic, (next_seq, _) in content.topics.items()}
        self._machine.become(next_seqs, content.applied, content.ids, content.roster, content.id_blocks, content.retention)
        for topic, next_seq in next_seqs.items():
            self.known[topic] = max(next_seq, self.known.get(topic, 0))
            self.moved.setdefault(topic, 0)
        for receiver in self.receivers:
            receiver.send(Restored(next_seqs, unknown))
        self._answer_counting()
        self._advance(self._machine.applied[0])

    def show_moved(self) -> None:
        """Report the topics changed since the last tick to metrics and subscribers."""
        moved = list(islice(self.moved, MOST_MOVED))
        for topic in moved:
            if count := self.moved.pop(topic):
                self._metrics.published(topic, count)
            self._metrics.seq(topic, self.known[topic] - 1)
        if moved:
            self._subscribers.tell(TopicsMoved(tuple(moved)))

    def count_commands(self, message: CommandsUpTo, reply: LightFuture) -> None:
        if message.index <= self._machine.applied[0]:
            reply.set(self._machine.last_seq(message.channel))
        else:
            self._counting.append((message, reply))

    def _answer_counting(self) -> None:
        if self._counting:
            waiting, self._counting = self._counting, []
            for message, reply in waiting:
                self.count_commands(message, reply)

    def await_horizon(self, message: AwaitHorizon, reply: LightFuture) -> None:
        if message.index <= self._horizon:
            reply.set(self._horizon)
        else:
            self._awaiting.append((message, reply))

    def _advance(self, horizon: int) -> None:
        if horizon <= self._horizon:  # A new leader's stream, or the log after a stream, may begin further back.
            return
        self._horizon = horizon
        if self._awaiting:
            waiting, self._awaiting = self._awaiting, []
            for message, reply in waiting:
                self.await_horizon(message, reply)

    def stop(self) -> None:
        for _, reply in self._awaiting:
            reply.fail(NoQuorum("the node is stopping; nothing was read", reason="stopping"))
        for _, reply in self._counting:
            reply.fail(NotLeader())  # This error makes the caller try another node.
