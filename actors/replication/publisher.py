"""Packs publishes into log entries, applies committed ones, and answers callers.

    caller ─Publish─► queue ─► entry ─Propose─► Raft ─Committed─► state machine ─► answer to the caller
                        └─ on a follower: to the leader's publisher        └─► delivery, and the buffer's writer

Every caller gets an answer by the deadline of its publish. NoQuorum and Overloaded mean that the publish was not carried out. Indeterminate
means that the outcome is unknown. NotDelivered means that the record is committed, but that not all members are known to have delivered it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from itertools import islice
from typing import Any, ClassVar, Final, NamedTuple

from opentelemetry.trace import Span

from coterie.actors.buffer.messages import Changes, MakeSafe, NewBatch, Restore, RestoreRoster
from coterie.actors.buffer.snapshot_check import Content
from coterie.actors.buffer.snapshots import Installed, StateTransfer
from coterie.actors.errors import CoterieError, Indeterminate, InvalidRequest, NoQuorum, NotLeader, Overloaded
from coterie.actors.messages import DeleteTopics, Publish, PublishMany, SetRetention
from coterie.actors.raft.actor import SMALL
from coterie.actors.raft.log import FORCED_TERMS
from coterie.actors.raft.messages import (
    Appended,
    Committed,
    EntriesApplied,
    InstallRoster,
    InstallSnapshot,
    MakeDurable,
    ProposalsFailed,
    Propose,
    StateMachineMessage,
    TakeSnapshot,
)
from coterie.actors.replication import spans
from coterie.actors.replication.ack_window import AckReports, AllAcks, Window
from coterie.actors.replication.administration import PublisherPart, Report, TopicCommands
from coterie.actors.replication.entries import EntryReader
from coterie.actors.replication.formats import Formats
from coterie.actors.replication.forwarding import Forwarding, LeaderLink, Reception
from coterie.actors.replication.messages import (
    CommandsUpTo,
    ForwardedBatch,
    ForwardReply,
    GetDeliveryView,
    GetReplicationView,
    LinkClosed,
    NewBatches,
    OwnPublish,
    PeerAcks,
    ProposeCommands,
    ProposeState,
    Restored,
    SessionClosed,
    Stored,
    StreamedBatches,
    TopicsMoved,
    Topology,
)
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.replication.publish_queue import Chunk, ForwardedChunk, Limits, Place, PublishQueue, PublishStatistics, answer_batch
from coterie.actors.replication.publish_run import PublishRun, RunReply
from coterie.actors.replication.spans import EntrySpans
from coterie.actors.replication.state_machine import StateMachine
from coterie.actors.replication.subscriber import Subscribers
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture, Ref
from coterie.actors.tracing import TRACING
from coterie.proto.command import COMMANDS_TOPIC, STATE_TOPIC
from coterie.proto.forwarding import is_question
from coterie.proto.raft_messages import Entry
from coterie.proto.record_batch import BULK, MAX_RECORDS, Batch, encode_batch, encode_entry

TICK: Final = 0.05  # seconds between two checks of deadlines, metrics and everything else that no caller waits for
FORWARD_PATIENCE: Final = 30.0  # extra seconds for the commit of a forwarded batch, since its follower watches the callers' deadlines
MOST_BATCHES: Final = 1024  # in one log entry
MOST_MOVED: Final = 1000  # topics whose metrics are updated in one tick

# The Raft actor delivers a limited number of entries before it waits for an `EntriesApplied`. The publisher sends that message long
# before this limit, unless the buffer writer is far behind. So a slow disk slows the cluster down instead of filling this node's memory.
TELL_ENTRIES: Final = 1024
TELL_BYTES: Final = 4 << 20
MOST_UNSTORED: Final = 256 << 20  # bytes of batches that the buffer writer has not stored yet
MOST_UNSTORED_BATCHES: Final = 8192  # small batches cost several times their bytes


class Collaborators(NamedTuple):
    """The actors that a publisher works with, and its connections to remote leaders."""

    raft: Ref[Propose | EntriesApplied]
    writer: Ref[Changes | MakeSafe | Restore | RestoreRoster]
    delivery: Ref[NewBatches | Restored | Topology | GetDeliveryView]
    commands: Mapping[str, Ref[NewBatches | Restored | Topology]]  # by the topic of their commands
    subscribers: Subscribers
    leaders: LeaderLink
    skip: Callable[[int, float], bytes] | None = None  # `state.commands.skip_command`


class Proposal:
    """A log entry that the Raft actor is replicating, with its waiting callers.

    It is the context of the `Propose` message, and comes back with the outcome.

    Attributes:
        batches: One batch for each topic.
        chunks: The chunks that each batch was made of.
        log_time: None in format 1 of the log.
        spans: The trace spans of the entry. None if it is not traced.
    """

    __slots__ = ("batches", "began", "chunks", "log_time", "spans")

    def __init__(self, began: float) -> None:
        self.began = began
        self.batches: list[Batch] = []
        self.chunks: list[list[Chunk]] = []
        self.log_time: int | None = None
        self.spans: EntrySpans | None = None

    def all_chunks(self) -> list[Chunk]:
        return [chunk for chunks in self.chunks for chunk in chunks]


class AppliedEntries:
    """Log entries that were applied, but whose records were not passed on yet.

    Attributes:
        index: The last of them.
        entries, size: Their number, and their size in bytes.
        answered: Whether callers got answers.
        spans: The apply spans of traced entries, by index.
    """

    __slots__ = ("answered", "entries", "index", "size", "spans")

    def __init__(self) -> None:
        self.index = self.entries = self.size = 0
        self.answered = False
        self.spans: dict[int, Span] = {}

    def add(self, entry: Entry) -> None:
        self.index = entry.index
        self.entries += 1
        self.size += len(entry.data or b"")


PublisherMessage = (
    Publish
    | PublishMany
    | PublishRun
    | ProposeCommands
    | ProposeState
    | OwnPublish
    | StateMachineMessage
    | PeerAcks
    | Stored
    | Installed
    | ForwardedBatch
    | ForwardReply
    | LinkClosed
    | SessionClosed
    | Topology
    | StreamedBatches
    | CommandsUpTo
    | GetReplicationView
    | DeleteTopics
    | SetRetention
)


class Publisher(Actor[PublisherMessage]):
    """Handles one node's publishes, and is the state machine of its Raft server.

    Args:
        machine: The state machine, as of the log entry after which Raft continues.
        known: The next sequence number of each topic in the buffer.
        dead_letters: The name of the dead-letter topic.
    """

    concern: ClassVar[str] = "publisher"

    def __init__(
        self,
        node: str,
        machine: StateMachine,
        neighbours: Collaborators,
        transfer: StateTransfer,
        report: Report,
        *,
        known: dict[str, int] | None = None,
        limits: Limits | None = None,
        dead_letters: str = "",
        metrics: ReplicationMetrics | None = None,
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self._machine, self._limits = machine, limits or Limits()
        self._raft, self._writer, self._delivery, self._commands, self._subscribers, leaders, self._skip = neighbours
        self._receivers: list[Ref[Restored | Topology]] = [self._delivery, *self._commands.values()]
        self._metrics = metrics or ReplicationMetrics()
        self._topology = Topology()

        # From the callers to the log.
        self._statistics = PublishStatistics(self._metrics, self.log)
        self._all_acks = AllAcks(node, self._limits.waiting_records)
        self._queue = PublishQueue(self._limits, self._statistics, dead_letters, self._all_acks.check_room, machine.check_id_room)
        self._window = Window(self._limits.window, machine.last_seq)
        self._formats = Formats(node, machine)
        self._proposals: dict[Proposal, None] = {}  # without an outcome
        self._in_flight: dict[str, int] = {}  # number of records in `_proposals`, by topic
        self._term = 0  # the term in which `_proposals` were proposed
        self._skipped_in = 0  # the last term in which this node has begun with a `SkipTo`
        self._forwarding = Forwarding(node, self._queue, self._limits, leaders, self.ref.run, self._all_acks)
        self._reception = Reception(self._queue)
        self._reports = AckReports(self._window.acked)

        # From the log to delivery and the buffer.
        self._reader = EntryReader(self._statistics.count, self.log)
        self._applied = AppliedEntries()
        self._known = known if known is not None else {}  # next seq of each topic, from the log and from a leader's stream
        self._untold_entries = self._untold_bytes = 0
        self._unstored_bytes = self._unstored_batches = 0
        self._held_applied: int | None = None
        self._moved = dict.fromkeys(self._known, 0)  # topics that changed since the last tick, and how many records were committed
        self._counting: list[tuple[CommandsUpTo, LightFuture]] = []  # without an answer
        self._tick_at: float | None = None

        # Rare requests.
        self._topic_commands = TopicCommands(self._raft, machine, self._formats, self._limits.request_timeout)
        self._transfer, self._report = transfer, report
        self._handlers: dict[type, Callable[[Any], Any]] = {
            PublishMany: self._publish_many,
            PublishRun: self._publish_run,
            Committed: self._committed,
            Appended: self._appended,
            ProposalsFailed: self._proposals_failed,
            PeerAcks: self._acknowledged,
            Stored: self._stored,
            ForwardedBatch: self._forwarded,
            ForwardReply: self._replied,
            LinkClosed: lambda m: self._forwarding.closed(m.link_id, time.monotonic()),
            SessionClosed: self._session_closed,
            Topology: self._set_topology,
            StreamedBatches: self._streamed,
            ProposeCommands: self._propose_commands,
            ProposeState: self._propose_state,
            Installed: self._installed,
        }
        self._requests: dict[type, Callable[[Any, LightFuture], object]] = {  # these get the caller's future, and resolve it later
            OwnPublish: lambda m, reply: self._queue.add_own(m.publish, reply),
            CommandsUpTo: self._count_commands,
            GetReplicationView: self._view,
            DeleteTopics: self._change_topics,
            SetRetention: self._change_topics,
            TakeSnapshot: lambda m, reply: transfer.take((m.peer in self._topology.foreign) is not m.other, reply),
            MakeDurable: lambda _, reply: transfer.make_durable(reply),
            InstallSnapshot: lambda m, reply: transfer.install(m, machine.applied[0], reply, self.ref.send),
            InstallRoster: lambda m, reply: transfer.install_roster(m, machine.applied[0], reply, self.ref.send),
        }

    # -- from the caller to Raft ----------------------------------------------------------------------------------------------

    def on_receive(self, message: Any) -> Any:
        if message.__class__ is Publish:
            try:
                self._queue.add(message, self.reply_to)
            except CoterieError as error:
                self._refuse(1, error)
            return LATER
        if self._applied.entries:
            self._pass_on()  # other messages may refer to these entries
        handler = self._handlers.get(message.__class__)
        if handler is not None:
            return handler(message)
        request = self._requests.get(message.__class__)
        if request is None:
            self.log.warning("unexpected message: a %s", type(message).__name__)
            return None
        request(message, self.reply_to or LightFuture())
        return LATER

    def _publish_many(self, message: PublishMany) -> Any:
        try:
            self._queue.add_many(message, self.reply_to)
        except CoterieError as error:
            self._refuse(len(message.data) if isinstance(message.data, list) else 1, error)
        return LATER

    def _publish_run(self, message: PublishRun) -> Any:
        run = self.reply_to
        assert isinstance(run, RunReply)
        try:
            if self._queue.add_run(message, run):
                return LATER
        except CoterieError as error:
            self._refuse(len(message.data), error)
        for number, data in zip(message.numbers, message.data, strict=True):
            reply = run.of(number)
            try:
                self._queue.add(Publish(message.topic, data), reply)
            except CoterieError as error:
                self._statistics.ended(1, 0.0, error)
                reply.fail(error)
        return LATER

    def _refuse(self, n: int, error: CoterieError) -> None:
        self._statistics.ended(n, 0.0, error)
        if self.reply_to is not None:
            raise error
        self._statistics.unheard(n, error)

    def flush(self) -> None:
        """Propose or forward the queued publishes, then pass on committed records."""
        self._queue.end_burst()
        if self._queue.active:
            # A former leader may still refuse records. Wait for their outcome, so that later records do not overtake them.
            if not self._topology.leads:
                if not self._proposals:
                    self._forwarding.forward(time.monotonic())
            elif self._forwarding.drained_by is None:
                self._propose()
        if self._all_acks.records and not self._topology.leads:
            self._all_acks.ask(self._forwarding.ask, time.monotonic())
        if self._applied.entries and (self.in_own_thread or not self._applied.answered):
            self._pass_on()
        if self._tick_at is None and self._needs_tick():
            self._tick_at = time.monotonic() + TICK
        # If this thread has just answered callers, leave the rest to the actor's own thread.
        # Otherwise the callers would wait for the interpreter lock.
        self.wake_at(0.0 if self._applied.entries else self._tick_at)

    def _propose(self) -> None:
        """Pack the waiting publishes into entries.

        Only `Limits.entries` entries wait for their commit at a time. Later publishes join the next entry, so entries grow with the load,
        and a single publish does not wait for others.
        """
        term = self._topology.term
        if self._proposals and self._term != term:
            return
        self._term = term
        while self._queue.active and len(self._proposals) < self._limits.entries:
            proposal = self._packed()
            if not proposal.batches:
                return
            self._proposals[proposal] = None
            if not all(batch.plain for batch in proposal.batches):
                proposal.log_time = self._formats.log_time(proposal.began, term)
            shared = any(batch.topic == STATE_TOPIC for batch in proposal.batches)
            data = encode_entry([batch.data for batch in proposal.batches], proposal.log_time, shared)
            wants_append, extensions = any(chunk.acks == "leader" for chunks in proposal.chunks for chunk in chunks), None
            if TRACING.on:
                proposal.spans = spans.entry(self.node, proposal.batches, proposal.chunks, term)
                if proposal.spans is not None:
                    wants_append, extensions = True, proposal.spans.extensions
            entry = Propose(data, proposal, wants_append, term, extensions, needs_room=not proposal.chunks[0][0].forced)
            # If nothing else is on its way, this thread sends the entry to the followers, and Raft's own thread writes it to the disk.
            # Under load, this would divide the publishes into more requests and transactions.
            alone = len(self._proposals) == 1 and not self.actor_inbox.qsize()  # type: ignore[attr-defined]
            if alone and len(data) < SMALL:
                self._raft.run(entry, may_block=False)
            else:
                self._raft.send(entry)

    def _packed(self) -> Proposal:
        """Create the next entry, with one batch for each topic whose window has room."""
        proposal, budget, milliseconds = Proposal(time.monotonic()), self._limits.entry_bytes, int(time.time() * 1000)
        backlogs = list(self._queue.active.values())
        if (state := self._queue.active.get(STATE_TOPIC)) is not None:  # first, so that many busy topics don't delay it
            backlogs.remove(state)
            backlogs[:0] = [state] if self._shares_state() else []
        for backlog in backlogs:
            topic = backlog.topic
            in_flight = self._in_flight.get(topic, 0)
            # The shared state waits for no member. One that falls behind reads the buffer, or gets a snapshot.
            room = MAX_RECORDS if backlog is state else min(self._window.room(topic, in_flight), MAX_RECORDS)
            if room == 0:
                continue
            chunks, size = self._queue.take(backlog, room, room if backlog is state else self._limits.window, budget)
            if not chunks:
                continue
            records = chunks[0].records if len(chunks) == 1 else [record for chunk in chunks for record in chunk.records]
            proposal.chunks.append(chunks)
            proposal.batches.append(encode_batch(topic, milliseconds, records))
            self._in_flight[topic] = in_flight + len(records)
            budget -= size
            if budget <= 0 or len(proposal.batches) == MOST_BATCHES or chunks[0].forced:
                break
        return proposal

    def _shares_state(self) -> bool:
        """Return whether the log may get commands of the shared state.

        Fails the waiting commands if a member runs an earlier version.
        """
        refusal = self._formats.refusal_to_share()
        if isinstance(refusal, InvalidRequest):
            for chunk in self._queue.remove(lambda chunk: chunk.topic == STATE_TOPIC):
                chunk.fail(refusal)
        term = self._topology.term
        if refusal is None and self._skip is not None and term >= FORCED_TERMS and term != self._skipped_in:
            # This cluster was restored or recovered, so its tokens must first pass those of its predecessors.
            if not self._formats.heard_all():
                return False
            self._skipped_in = term
            if self._formats.all_read(BULK, also_absent=False):
                self._queue.add_state([self._skip(term // FORCED_TERMS, time.time())], self._limits.request_timeout, True, None, first=True)
        return refusal is None

    # -- from Raft to the caller ----------------------------------------------------------------------------------------------

    def _appended(self, message: Appended) -> None:
        """Answer the acks="leader" publishes in entries that are on this leader's disk."""
        for proposal, index in message.items:
            if proposal.__class__ is Proposal:
                if proposal.spans is not None:
                    proposal.spans.appended(index)
                for chunk in proposal.all_chunks():
                    if chunk.acks == "leader" and not chunk.settled:
                        chunk.answer_early(index)

    def _committed(self, message: Committed) -> None:
        """Apply committed entries, and answer the callers. `flush` passes the records on."""
        if self._transfer.installing:
            self._transfer.held.append(message)
            return
        machine, applied = self._machine, self._applied
        for entry, context in message.entries:
            applied.add(entry)
            own = context.__class__ is Proposal
            if entry.index <= machine.applied[0]:
                self._skipped(context)
                continue
            if entry.extensions is not None and TRACING.on and (span := spans.apply(self.node, entry)) is not None:
                applied.spans[entry.index] = span
            if own:  # the batches need no decoding
                applied.answered |= context.batches[-1].topic != STATE_TOPIC  # its callers wait until it is passed on
                placed = machine.apply(entry.index, entry.term, context.batches, None, context.log_time)
                self._ended(context)
                for batch, chunks, (first_seq, duplicates) in zip(context.batches, context.chunks, placed, strict=True):
                    place = Place(batch.topic, entry.index, first_seq, len(batch.records), duplicates)
                    answer_batch(chunks, place, self._all_acks.hold)
                self._metrics.commit_seconds(time.monotonic() - context.began, sum(len(batch.records) for batch in context.batches))
            else:
                machine.apply(entry.index, entry.term, *self._reader.read(entry))

    def _pass_on(self) -> None:
        """Pass the changes of the applied entries to delivery and to the buffer writer."""
        applied, self._applied = self._applied, AppliedEntries()
        changes = self._machine.take_changes()
        fresh = spans.marked(changes.fresh, applied.spans) if applied.spans else changes.fresh
        if fresh:
            self._deliver(fresh)
            for batch in fresh:
                self._unstored_bytes += batch.size
                self._moved[batch.topic] = self._moved.get(batch.topic, 0) + len(batch.records)
            self._unstored_batches += len(fresh)
            for topic, next_seq in changes.next_seqs.items():
                self._known[topic] = max(next_seq, self._known.get(topic, 0))
        changes.fresh = []  # the writer does not need the decoded records, and may be far behind
        self._writer.send(changes)
        self._answer_counting()
        if self._all_acks.records and self._topology.leads:
            self._all_acks.look(self._window.acked, changes.next_seqs)
        self._report_applied(applied)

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

    def _stored(self, message: Stored) -> None:
        self._unstored_bytes = max(0, self._unstored_bytes - message.size)
        self._unstored_batches = max(0, self._unstored_batches - message.batches)
        if self._held_applied is not None and not self._writer_is_behind():
            self._tell_applied(self._held_applied)

    def _skipped(self, context: Any) -> None:
        """Skip an entry whose effects a snapshot contained.

        If this node proposed it, the publishes took effect, but their sequence numbers are unknown.
        """
        if context.__class__ is Proposal:
            self._fail(
                context,
                Indeterminate("the publish took effect, but its sequence number is unknown, since this node got the record in a snapshot"),
            )

    def _proposals_failed(self, message: ProposalsFailed) -> None:
        for proposal in message.contexts:
            if proposal.__class__ is not Proposal:
                continue
            if isinstance(message.error, NotLeader):  # the entry is not in the log, so its publishes go to the next leader
                self._ended(proposal, message.error)
                chunks = proposal.all_chunks()
                self._queue.put_back(chunk for chunk in chunks if chunk.ticket is None)
                self._reception.refuse([chunk for chunk in chunks if chunk.ticket is not None], message.error)
            else:
                error = message.error
                self._fail(proposal, error if isinstance(error, CoterieError) else Indeterminate(f"the outcome is unknown: {error}"))

    def _fail(self, proposal: Proposal, error: CoterieError) -> None:
        self._ended(proposal, error)
        for chunk in proposal.all_chunks():
            chunk.fail(error)

    def _ended(self, proposal: Proposal, error: Exception | None = None) -> None:
        """Remove a proposal whose outcome is known, or whose callers have all timed out."""
        if proposal not in self._proposals:
            return
        del self._proposals[proposal]
        if proposal.spans is not None:
            proposal.spans.ended(error)
        for batch in proposal.batches:
            left = self._in_flight[batch.topic] - len(batch.records)
            if left:
                self._in_flight[batch.topic] = left
            else:
                del self._in_flight[batch.topic]

    # -- acknowledgements -----------------------------------------------------------------------------------------------------

    def _acknowledged(self, message: PeerAcks) -> None:
        """Process a member's acknowledgements.

        They may make room in windows, and complete publishes with acks="all".
        """
        if message.node_id not in self._subscribers.refs:
            return
        if not self._window.update(message.node_id, message.acks, message.announce, message.stalled):
            return
        if self._all_acks.records and self._topology.leads:
            self._all_acks.look(self._window.acked, message.acks)
        if self._reports.count:
            self._reports.heard(message.acks)
        if message.announce:
            self._formats.heard(message.node_id, message.reads)
            self._show_subscribers()

    def _show_subscribers(self) -> None:
        self._metrics.subscribers(len(self._window.heard() - {self.node}) if self._topology.leads else 0)

    def reads_log(self, node: str) -> bool:
        """See `Formats.reads_log`. Any thread may call this."""
        return self._formats.reads_log(node)

    def all_read(self, form: int) -> bool:
        """See `Formats.all_read`. Any thread may call this."""
        return self._formats.all_read(form)

    # -- other nodes ----------------------------------------------------------------------------------------------------------

    def _set_topology(self, topology: Topology) -> None:
        before, self._topology = self._topology, topology
        if topology.leader_id not in (self.node, before.leader_id):
            self._formats.new_leadership()
        self._formats.set_topology(topology)
        self._subscribers.set_topology(topology)
        self._window.keep(self._subscribers.refs)
        self._window.set_silent(topology.silent)
        self._all_acks.set_live((topology.live - topology.foreign) | {self.node})
        self._show_subscribers()
        if before.leads and not topology.leads:
            self._reports.refuse(self._not_leader())
            self._reception.refuse(self._queue.remove(lambda chunk: chunk.ticket is not None), self._not_leader())
        self._forwarding.follow(self._other_leader(), time.monotonic())
        for receiver in self._receivers:
            receiver.send(topology)

    def _other_leader(self) -> str:
        leader = self._topology.leader_id
        return leader if leader != self.node else ""

    def _not_leader(self) -> NotLeader:
        leader = self._topology.leader_id
        return NotLeader(leader, self._topology.mgmt_addr.get(leader, ""))

    def _forwarded(self, message: ForwardedBatch) -> None:
        """Process a follower's batch, or its question about acknowledgements."""
        receive = self._reports.asked if is_question(message.data) else self._reception.receive
        receive(message, None if self._topology.leads else self._not_leader(), time.monotonic())

    def _session_closed(self, message: SessionClosed) -> None:
        self._reception.closed(message.session)
        self._reports.closed(message.session)

    def _replied(self, message: ForwardReply) -> None:
        self._forwarding.replied(message.link_id, message.forward_id, message.payload, message.error, time.monotonic())

    def _streamed(self, message: StreamedBatches) -> None:
        """Pass records from the leader's stream to delivery and to the buffer writer.

        A node outside the quorum receives them. They do not change its state machine.
        """
        changes = Changes(*self._reader.streamed(message.batches, self._known))
        if changes.batches:
            self._unstored_bytes += sum(len(batch.data) for batch in changes.batches)
            self._unstored_batches += len(changes.batches)
            for batch in changes.batches:
                self._moved.setdefault(batch.topic, 0)
            self._deliver(changes.fresh)
            changes.fresh = []
            self._writer.send(changes)

    # -- every tick -----------------------------------------------------------------------------------------------------------

    def _needs_tick(self) -> bool:
        return bool(
            self._queue.active
            or self._proposals
            or self._moved
            or self._forwarding.busy
            or self._all_acks.records
            or self._reports.count
            or self._topic_commands.waiting
        )

    def on_start(self) -> None:
        self.flush()

    def on_wake(self, now: float) -> None:
        if self._tick_at is None or now < self._tick_at:
            return
        self._tick_at = None
        if self._applied.entries:
            self._pass_on()
        self._queue.end_burst()
        self._forwarding.follow(self._other_leader(), now)
        self._expire(now)
        self._topic_commands.retry(self._topology, self._known, now)
        self._show_moved()

    def _expire(self, now: float) -> None:
        for chunk in self._queue.remove(lambda chunk: chunk.deadline <= now):
            error = self._why_waiting(chunk.topic)
            if isinstance(chunk, ForwardedChunk):
                self._reception.refuse([chunk], error)
            else:
                chunk.fail(error)
        unknown = Indeterminate(
            "no quorum confirmed the publish within the deadline. It is in this leader's log, and may or may not take effect"
        )
        for proposal in list(self._proposals):
            chunks = proposal.all_chunks()
            late = [chunk for chunk in chunks if chunk.deadline + (FORWARD_PATIENCE if chunk.ticket is not None else 0.0) <= now]
            for chunk in late:
                chunk.fail(unknown)
            if len(late) == len(chunks):
                self._ended(proposal, unknown)  # later publishes must not wait for an entry that Raft may have dropped
        self._forwarding.expire(now)
        if self._all_acks.records and self._topology.leads:
            self._all_acks.look(self._window.acked)  # the acknowledgements may have arrived before the commit
        self._all_acks.expire(now)
        self._reports.expire(now)

    def _why_waiting(self, topic: str) -> CoterieError:
        """Return the error for a publish that was still queued at its deadline."""
        if self._topology.leads:
            if topic == STATE_TOPIC and (unknown := self._formats.refusal_to_share()) is not None:
                return unknown
            if topic == STATE_TOPIC or self._window.room(topic, self._in_flight.get(topic, 0)) > 0:
                return NoQuorum(
                    "no quorum confirmed this leader's entries within the deadline; the publish was not carried out", reason="no_commit"
                )
            return self._window_full(topic)
        refusal = self._forwarding.refusal(topic)
        if isinstance(refusal, Overloaded):
            return refusal
        leader = self._topology.leader_id
        if self._topology.foreign_leader:
            return NoQuorum(
                f"the leader {leader} is a go-cluster node, which can't store publishes in the Raft log. No coterie node took over within the deadline "
                "(see take_over_from_go); the publish was not carried out",
                reason="go_leader",
            )
        if leader:
            return NoQuorum(
                f"the leader {leader} could not be reached or did not accept the publish within the deadline; the publish was not carried out",
                reason="leader_unreachable",
            )
        return NoQuorum(
            f"no leader was found within the deadline{self._topology.in_no_quorum}; the publish was not carried out", reason="no_leader"
        )

    def _window_full(self, topic: str) -> Overloaded:
        slowest = self._window.slowest(topic)
        least = "no member has acknowledged anything yet"
        if slowest is not None:
            least = f"the slowest member, {slowest[0]}, has acknowledged up to seq {slowest[1]}"
        return Overloaded(
            f"topic {topic!r}: repl_window={self._limits.window} records wait for acknowledgements; {least}. The publish was not carried out. "
            "The handler of that member is slow, fails, or itself waits for a publish (inside handle_sync, publish with tell). "
            f"After {self._limits.slow_member_timeout:g} s without progress (slow_member_timeout), publishing continues without that member",
            reason="window_full",
        )

    def _show_moved(self) -> None:
        """Report the topics changed since the last tick to metrics and subscribers."""
        moved = list(islice(self._moved, MOST_MOVED))
        for topic in moved:
            if count := self._moved.pop(topic):
                self._metrics.published(topic, count)
            self._metrics.seq(topic, self._known[topic] - 1)
        if moved:
            self._subscribers.tell(TopicsMoved(tuple(moved)))

    # -- rare requests --------------------------------------------------------------------------------------------------------

    def _propose_commands(self, message: ProposeCommands) -> None:
        for record, timeout, reply in message.commands:
            try:
                self._queue.add_command(message.channel, record, timeout, reply)
            except CoterieError as error:
                if reply is not None:
                    reply.fail(error)
                else:
                    self._statistics.unheard(1, error)

    def _propose_state(self, message: ProposeState) -> None:
        for records, timeout, forced, reply in message.requests:
            self._queue.add_state(records, timeout, forced, reply)

    def _count_commands(self, message: CommandsUpTo, reply: LightFuture) -> None:
        if message.index <= self._machine.applied[0]:
            reply.set(self._machine.last_seq(message.channel))
        else:
            self._counting.append((message, reply))

    def _answer_counting(self) -> None:
        if self._counting:
            waiting, self._counting = self._counting, []
            for message, reply in waiting:
                self._count_commands(message, reply)

    def _change_topics(self, message: DeleteTopics | SetRetention, reply: LightFuture) -> None:
        self._topic_commands.add(message, reply, self._topology, self._known, time.monotonic())

    def _view(self, message: GetReplicationView, reply: LightFuture) -> None:
        part = PublisherPart(self._known, self._queue.records, dict(self._statistics.counters))
        if self._topology.leads:
            part = part._replace(
                acked=self._window.acked, warnings=self._formats.warnings(), subscribers=tuple(self._subscribers.refs.values())
            )
        self._report.answer(reply, message.most, part)

    def _installed(self, message: Installed) -> None:
        """Continue after a snapshot installation, with the entries committed meanwhile."""
        held = self._transfer.finish()
        if message.content is not None:
            self._become(message.content, message.unknown)
        for committed in held:
            self._committed(committed)
        if message.error is None:
            message.reply.set(True)
        else:
            message.reply.fail(message.error if isinstance(message.error, CoterieError) else InvalidRequest(str(message.error)))

    def _become(self, content: Content, unknown: tuple[int, int] | None) -> None:
        next_seqs = {topic: next_seq for topic, (next_seq, _) in content.topics.items()}
        self._machine.become(next_seqs, content.applied, content.ids, content.roster, content.id_blocks, content.retention)
        for topic, next_seq in next_seqs.items():
            self._known[topic] = max(next_seq, self._known.get(topic, 0))
            self._moved.setdefault(topic, 0)
        for receiver in self._receivers:
            receiver.send(Restored(next_seqs, unknown))
        self._answer_counting()

    # -- the end --------------------------------------------------------------------------------------------------------------

    def on_stop(self) -> None:
        if self._applied.entries:
            self._pass_on()
        self._transfer.stop()
        self._topic_commands.stop()
        self._queue.end_burst()
        not_done = NoQuorum("the node is stopping; the publish was not carried out", reason="stopping")
        unknown = Indeterminate("the node stopped before the outcome was known: the publish may or may not take effect")
        for chunk in self._queue.remove(lambda _: True):
            chunk.fail(not_done if chunk.ticket is None else self._not_leader())
        for proposal in list(self._proposals):
            self._fail(proposal, unknown)
        for chunk in self._forwarding.stop():
            chunk.fail(unknown)
        self._all_acks.stop()
        for _, reply in self._counting:
            reply.fail(NotLeader())  # the caller tries another node

    def on_restart(self) -> None:
        raise RuntimeError(
            "the publisher lost its position in the log; the node stops, because it might number records differently from the other nodes"
        )
