"""Packs publishes into log entries, applies committed ones, and answers callers.

    caller ─Publish─► queue ─► entry ─Propose─► Raft ─Committed─► state machine ─► answer to the caller
                        └─ on a follower: to the leader's publisher        └─► delivery, and the buffer's writer

Every caller gets an answer by the deadline of its publish. NoQuorum and Overloaded mean that the publish was not carried out. Indeterminate
means that the outcome is unknown. NotDelivered means that the record is committed, but that not all members are known to have delivered it.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar, Final, get_args

from coterie.actors.buffer.held import Verdict
from coterie.actors.buffer.messages import Stored
from coterie.actors.buffer.snapshots import StateTransfer
from coterie.actors.errors import CoterieError, Indeterminate, NoQuorum, NotLeader
from coterie.actors.messages import Publish, PublishMany
from coterie.actors.raft.messages import (
    AnnounceCommit,
    Appended,
    Committed,
    ProposalsFailed,
)
from coterie.actors.replication import spans
from coterie.actors.replication.ack_window import AckReports, AllAcks, Window
from coterie.actors.replication.administration import Administration, AdminMessage, PublisherPart, Report
from coterie.actors.replication.applier import (
    Applier,
    Collaborators,
)
from coterie.actors.replication.chunks import BatchPosition, ForwardedChunk, answer_batch
from coterie.actors.replication.conflicts import letter_of
from coterie.actors.replication.entries import EntryReader
from coterie.actors.replication.forwarding import Forwarding, Reception
from coterie.actors.replication.messages import (
    PROMPT_ACKS,
    AcksWanted,
    AwaitHorizon,
    CommandsUpTo,
    ForwardedBatch,
    ForwardReply,
    LinkClosed,
    OwnPublish,
    PeerAcks,
    ProposeCommands,
    ProposeEntry,
    SessionClosed,
    StreamedBatches,
    Topology,
)
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.replication.proposer import Proposal, Proposer, behind_others
from coterie.actors.replication.publish_queue import Limits, PublishQueue
from coterie.actors.replication.publish_run import PublishRun, RunReply
from coterie.actors.replication.publish_statistics import PublishStatistics
from coterie.actors.replication.snapshots import SnapshotMessage, Snapshots
from coterie.actors.replication.state_machine import StateMachine
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture
from coterie.actors.tracing import TRACING
from coterie.proto.command import STATE_TOPIC
from coterie.proto.formats import FORMAT_15
from coterie.proto.forwarding import is_question

TICK: Final = 0.05  # At this interval in seconds, the publisher checks deadlines, metrics and everything else that no caller waits for.


PublisherMessage = (
    Publish
    | PublishMany
    | PublishRun
    | ProposeCommands
    | ProposeEntry
    | OwnPublish
    | Committed
    | Appended
    | ProposalsFailed
    | PeerAcks
    | Stored
    | ForwardedBatch
    | ForwardReply
    | LinkClosed
    | SessionClosed
    | Topology
    | StreamedBatches
    | CommandsUpTo
    | AwaitHorizon
    | SnapshotMessage
    | AdminMessage
)


class Publisher(Actor[PublisherMessage]):
    """Handles one node's publishes, and is the state machine of its Raft server.

    `Proposer` takes publishes into the log, `Forwarding` to another leader, and `Applier` takes records out of it. They are parts of this
    actor and not actors of their own, because each further mailbox would cost a publish a thread switch. `Snapshots` and
    `Administration` take their own messages, but share the mailbox, because they must see all entries that were applied before.

    Args:
        machine: The state machine, as of the log entry after which Raft continues.
        known: The next sequence number of each topic in the buffer.
        dead_letters: The name of the dead-letter topic.
        verdict: See `PublishQueue`.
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
        verdict: Verdict | None = None,
        metrics: ReplicationMetrics | None = None,
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self._machine, self._limits = machine, limits or Limits()
        self._neighbours, self._subscribers = neighbours, neighbours.subscribers
        self._metrics = metrics or ReplicationMetrics()
        self._topology = Topology()
        self._dead_letters = dead_letters

        # These components carry publishes from the callers to the log.
        self._statistics = PublishStatistics(self._metrics, self.log)
        self._all_acks = AllAcks(node, self._limits.waiting_records)
        self._queue = PublishQueue(
            self._limits, self._statistics, dead_letters, self._all_acks.check_room, machine.check_id_room, verdict, self._may_repeat
        )
        self._window = Window(self._limits.window, machine.last_seq)
        self._proposer = Proposer(node, neighbours.raft, self._queue, self._window, machine, self._limits, neighbours.skip)
        self._forwarding = Forwarding(node, self._queue, self._limits, neighbours.leaders, self.ref.run, self._all_acks)
        self._reception = Reception(self._queue)
        self._reports = AckReports(self._window.acked)
        self._want_acks_at = 0.0  # `AcksWanted` is repeated at this time if publishes still wait.

        # These components carry entries from the log to delivery and the buffer.
        self._reader = EntryReader(self._statistics.count, self.log)
        self._applier = Applier(machine, neighbours, self._reader, self._metrics, known if known is not None else {})
        self._tick_at: float | None = None

        # These components serve rare requests.
        self._snapshots = Snapshots(transfer, neighbours.writer, machine, self._applier, self._committed, self.when_done)
        self._administration = Administration(neighbours.raft, machine, self._limits.request_timeout, report, self._part)
        self._handlers: dict[type, Callable[[Any], Any]] = {
            PublishMany: self._publish_many,
            PublishRun: self._publish_run,
            Committed: self._committed,
            Appended: self._proposer.appended,
            ProposalsFailed: self._proposals_failed,
            PeerAcks: self._acknowledged,
            Stored: self._applier.stored,
            ForwardedBatch: self._forwarded,
            ForwardReply: self._replied,
            LinkClosed: lambda m: self._forwarding.closed(m.link_id, time.monotonic()),
            SessionClosed: self._session_closed,
            Topology: self._set_topology,
            StreamedBatches: self._snapshots.streamed,
            ProposeCommands: self._propose_commands,
            ProposeEntry: self._proposer.propose_entry,
            OwnPublish: lambda m: self._later(self._queue.add_own, m.publish),
            CommandsUpTo: partial(self._later, self._applier.count_commands),
            AwaitHorizon: partial(self._later, self._applier.await_horizon),
            **dict.fromkeys(get_args(SnapshotMessage), partial(self._later, self._snapshots.receive)),
            **dict.fromkeys(get_args(AdminMessage), partial(self._later, self._administration.receive)),
        }

    @property
    def last_committed(self) -> int:
        """The last log entry that is known to be committed. Any thread may read this.

        A follower answers a publish before it applies the entry.
        """
        return max(self._machine.applied[0], self._forwarding.committed)

    # -- from the caller to Raft ----------------------------------------------------------------------------------------------

    def on_receive(self, message: PublisherMessage) -> Any:
        if type(message) is Publish:
            try:
                self._queue.add(message, self.reply_to)
            except CoterieError as error:
                self._refuse(1, error)
            return LATER
        if self._applier.applied.entries:
            self._pass_on()  # Other messages may refer to these entries.
        handler = self._handlers.get(message.__class__)
        if handler is not None:
            return handler(message)
        self.log.warning("unexpected message: a %s", type(message).__name__)
        return None

    def _may_repeat(self, topic: str, message_id: str) -> bool:
        # A member outside the quorum applies no log, so it knows no ids.
        return not self._topology.in_quorum or self._machine.remembers(topic, message_id)

    def _later(self, receive: Callable[[Any, LightFuture], object], message: object) -> object:
        """Pass a request to a part that resolves the caller's future itself."""
        receive(message, self.reply_to or LightFuture())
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
        for number, publish in message.each():
            reply = run.of(number)
            try:
                self._queue.add(publish, reply)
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
        window_full, gathers_until = False, None
        if self._queue.active:
            # A former leader may still refuse records. Wait for their outcome, so that later records do not overtake them.
            if not self._topology.leads:
                if not self._proposer.proposals:
                    self._forwarding.forward(time.monotonic())
            elif self._forwarding.drained_by is None:
                window_full = self._proposer.propose(self._topology.term, not self.actor_inbox.qsize())  # type: ignore[attr-defined]
                gathers_until = self._proposer.wake_at
        if self._topology.leads and (window_full or self._all_acks.records or self._reports.count):
            self._want_acks(time.monotonic())
        if self._all_acks.records and not self._topology.leads:
            self._all_acks.ask(self._forwarding.ask, time.monotonic())
        if self._applier.applied.entries:
            self._pass_on()
        if self._tick_at is None and self._needs_tick():
            self._tick_at = time.monotonic() + TICK
        self.wake_at(gathers_until or self._tick_at)

    # -- from Raft to the caller ----------------------------------------------------------------------------------------------

    def _committed(self, message: Committed) -> None:
        """Apply committed entries, and answer the callers. `flush` passes the records on."""
        if self._snapshots.holds(message):
            return
        machine, applied = self._machine, self._applier.applied
        for entry, context in message.entries:
            applied.add(entry)
            own = context.__class__ is Proposal
            if entry.index <= machine.applied[0]:
                self._proposer.skipped(context)
                continue
            if entry.extensions is not None and TRACING.on and (span := spans.apply(self.node, entry)) is not None:
                applied.spans[entry.index] = span
            if own:  # The batches of this node's own proposal need no decoding.
                placed = machine.apply(entry.index, entry.term, context.batches, None, context.log_time, None, context.keeps_digests)
                self._proposer.ended(context)
                if context.awaited_on_followers:
                    self._neighbours.raft.send(AnnounceCommit())
                for batch, chunks, (first_seq, duplicates) in zip(context.batches, context.chunks, placed, strict=True):
                    place = BatchPosition(batch.topic, entry.index, first_seq, len(batch.records), duplicates)
                    answer_batch(chunks, place, self._all_acks.hold)
                self._metrics.commit_seconds(time.monotonic() - context.began)
            else:
                machine.apply(entry.index, entry.term, *self._reader.read(entry))
        if machine.unheard_conflicts:
            self._write_letters()

    def _write_letters(self) -> None:
        """Publish the dead letters of conflicts. Each node does, since any may fail now."""
        conflicts, self._machine.unheard_conflicts = self._machine.unheard_conflicts, []
        for conflict in conflicts:
            try:
                self._queue.add_own(letter_of(conflict, self._dead_letters, self.node), None)
            except CoterieError as error:
                self._statistics.unheard(1, error)

    def _pass_on(self) -> None:
        changed = self._applier.pass_on()
        if self._all_acks.records and self._topology.leads:
            self._all_acks.look(self._window.acked, changed)

    def _proposals_failed(self, message: ProposalsFailed) -> None:
        for proposal in message.contexts:
            if proposal.__class__ is not Proposal:
                continue
            if isinstance(message.error, NotLeader):  # The entry is not in the log, so its publishes go to the next leader.
                self._proposer.ended(proposal, message.error)
                chunks = proposal.all_chunks()
                self._queue.put_back(chunk for chunk in chunks if chunk.ticket is None)
                self._reception.refuse([chunk for chunk in chunks if chunk.ticket is not None], message.error)
            else:
                error = message.error
                self._proposer.fail(
                    proposal, error if isinstance(error, CoterieError) else Indeterminate(f"the outcome is unknown: {error}")
                )

    # -- acknowledgements -----------------------------------------------------------------------------------------------------

    def _want_acks(self, now: float) -> None:
        """Let all members acknowledge at once for a while. Otherwise they rarely do."""
        if now >= self._want_acks_at:
            self._want_acks_at = now + PROMPT_ACKS / 2
            self._neighbours.delivery.send(AcksWanted())
            self._neighbours.want_acks()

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
            self._show_subscribers()

    def _show_subscribers(self) -> None:
        self._metrics.subscribers(len(self._window.heard() - {self.node}) if self._topology.leads else 0)

    # -- other nodes ----------------------------------------------------------------------------------------------------------

    def _set_topology(self, topology: Topology) -> None:
        before, self._topology = self._topology, topology
        self._snapshots.foreign, self._administration.topology = topology.foreign, topology
        self._proposer.alone = len(topology.servers) == 1
        self._proposer.all_read_digests = not topology.lacking(FORMAT_15) and topology.unknown_servers <= {self.node}
        self._forwarding.may_force_records = self._proposer.all_read_digests
        self._forwarding.outdated |= topology.in_quorum != before.in_quorum
        self._subscribers.set_topology(topology)
        self._window.keep(self._subscribers.refs)
        self._window.set_silent(topology.silent)
        self._all_acks.set_live((topology.live - topology.foreign) | {self.node})
        self._show_subscribers()
        if before.leads and not topology.leads:
            self._reports.refuse(self._topology.not_leader())
            self._reception.refuse(self._queue.remove(lambda chunk: chunk.ticket is not None), self._topology.not_leader())
        self._forwarding.follow(self._other_leader(), time.monotonic())
        self._forwarding.detection_time = topology.detection_time
        if before.quorum_state != topology.quorum_state:
            self._forwarding.quorum_since = self._forwarding.drained_by or time.monotonic()
        for receiver in self._applier.receivers:
            receiver.send(topology)

    def _other_leader(self) -> str:
        leader = self._topology.leader_id
        return leader if leader != self.node else ""

    def _forwarded(self, message: ForwardedBatch) -> None:
        """Process a follower's batch, or its question about acknowledgements."""
        refusal = None if self._topology.leads else self._topology.not_leader()
        if is_question(message.data):
            self._neighbours.raft.send(AnnounceCommit())
            self._reports.asked(message, refusal, time.monotonic())
        else:
            self._reception.receive(message, refusal, time.monotonic())

    def _session_closed(self, message: SessionClosed) -> None:
        self._reception.closed(message.session)
        self._reports.closed(message.session)

    def _replied(self, message: ForwardReply) -> None:
        self._forwarding.replied(message.link_id, message.forward_id, message.payload, message.error, time.monotonic())

    # -- every tick -----------------------------------------------------------------------------------------------------------

    def _needs_tick(self) -> bool:
        return bool(
            self._queue.active
            or self._proposer.proposals
            or self._applier.moved
            or self._forwarding.busy
            or self._all_acks.records
            or self._reports.count
        )

    def on_start(self) -> None:
        self.flush()

    def on_wake(self, now: float) -> None:
        if self._tick_at is None or now < self._tick_at:
            return
        self._tick_at = None
        if self._applier.applied.entries:
            self._pass_on()
        self._queue.end_burst()
        self._forwarding.follow(self._other_leader(), now)
        self._expire(now)
        self._applier.show_moved()

    def _expire(self, now: float) -> None:
        for chunk in self._queue.remove(lambda chunk: chunk.deadline <= now):
            error = self._why_waiting(chunk.topic)
            if isinstance(chunk, ForwardedChunk):
                self._reception.refuse([chunk], error)
            else:
                chunk.expire(error, self._forwarding.quorum_since, self._topology.detection_time)
        self._proposer.expire(now)
        self._forwarding.expire(now)
        if self._all_acks.records and self._topology.leads:
            self._all_acks.look(self._window.acked)  # The acknowledgements may have arrived before the commit.
        self._all_acks.expire(now)
        self._reports.expire(now)

    def _why_waiting(self, topic: str) -> CoterieError:
        """Return the error for a publish that was still queued at its deadline."""
        if self._topology.leads and self._topology.has_quorum:
            return self._proposer.why_waiting(topic)
        if self._topology.leads:
            return NoQuorum("no quorum answers this leader; the publish was not carried out", reason="no_leader")
        refusal = self._forwarding.refusal(topic)
        if self._topology.has_quorum and self._forwarding.reaches_leader and not isinstance(refusal, NotLeader | NoQuorum):
            return refusal or behind_others()
        leader = self._topology.leader_id
        if self._topology.foreign_leader:
            return NoQuorum(
                f"the leader {leader} is a go-cluster node, which can't store publishes in the Raft log. No coterie node took over within the deadline "
                "(see take_over_from_go); the publish was not carried out",
                reason="go_leader",
            )
        outcome = f"the publish was not carried out{self._topology.full_disks}"
        if leader:
            return NoQuorum(
                f"the leader {leader} could not be reached or did not accept the publish within the deadline; {outcome}",
                reason="leader_unreachable",
            )
        return NoQuorum(f"no leader was found within the deadline{self._topology.in_no_quorum}; {outcome}", reason="no_leader")

    # -- rare requests --------------------------------------------------------------------------------------------------------

    def _propose_commands(self, message: ProposeCommands) -> None:
        for records, timeout, forced, reply in message.requests:
            if message.channel == STATE_TOPIC:
                self._queue.add_state(records, timeout, forced, reply)
                continue
            try:
                self._queue.add_command(message.channel, records[0], timeout, reply)
            except CoterieError as error:
                reply.fail(error)

    def _part(self) -> PublisherPart:
        part = PublisherPart(self._applier.known, self._queue.records, dict(self._statistics.counters))
        if not self._topology.leads:
            return part
        return part._replace(acked=self._window.acked, subscribers=tuple(self._subscribers.refs.values()))

    # -- the end --------------------------------------------------------------------------------------------------------------

    def on_stop(self) -> None:
        if self._applier.applied.entries:
            self._pass_on()
        self._snapshots.stop()
        self._queue.end_burst()
        not_done = NoQuorum("the node is stopping; the publish was not carried out", reason="stopping")
        unknown = Indeterminate("the node stopped before the outcome was known: the publish may or may not take effect")
        for proposal in list(self._proposer.proposals):
            self._proposer.fail(proposal, unknown)  # The proposals fail first, because their tells return to the queue.
        for chunk in self._queue.remove(lambda _: True):
            chunk.fail(not_done if chunk.ticket is None else self._topology.not_leader())
        for chunk in self._forwarding.stop():
            chunk.fail(unknown)
        self._all_acks.stop()
        self._applier.stop()

    def on_restart(self) -> None:
        raise RuntimeError(
            "the publisher lost its position in the log; the node stops, because it might number records differently from the other nodes"
        )
