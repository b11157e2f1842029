"""Packs waiting publishes into log entries, and follows their outcome.

This is the part of the publisher that only a leader uses. It runs in the publisher's turn.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from itertools import islice
from typing import Any, Final

from coterie.actors.errors import IF_BUSY, CoterieError, Indeterminate, Overloaded
from coterie.actors.raft.actor import SMALL
from coterie.actors.raft.log import FORCED_TERMS
from coterie.actors.raft.messages import (
    Appended,
    Propose,
)
from coterie.actors.replication import spans
from coterie.actors.replication.ack_window import Window
from coterie.actors.replication.chunks import Chunk
from coterie.actors.replication.message_ids import LogClock
from coterie.actors.replication.messages import ProposeEntry
from coterie.actors.replication.publish_queue import Backlog, Limits, PublishQueue
from coterie.actors.replication.spans import EntrySpans
from coterie.actors.replication.state_machine import StateMachine
from coterie.actors.runtime import Ref
from coterie.actors.tracing import TRACING
from coterie.proto.command import CHANNELS, STATE_TOPIC, count_commands
from coterie.proto.record_batch import MAX_RECORDS, Batch, encode_batch, encode_entry, has_digests

# A forwarded batch gets this many extra seconds to commit, since its follower watches the callers' deadlines.
FORWARD_PATIENCE: Final = 30.0
FEW_COMMANDS: Final = 64  # `Proposer._gathers_state` may wait for more state commands while it has fewer than this many.
COMPANY: Final = 8  # After an entry with at least this many state commands, the proposer expects 3/4 as many, up to FEW_COMMANDS.
COMPANY_TIME: Final = 0.01  # For this many seconds after that entry's commit, a smaller number of commands waits for the rest.
COMPANY_TIME_ALONE: Final = 0.002  # The only server waits just this many seconds, since its entries cost no follower anything.
TOLD_PATIENCE: Final = 0.2  # The tells of a handler wait this many seconds for a window that stands still.
MOST_BATCHES: Final = 1024  # One log entry has at most this many batches.


class Proposal:
    """A log entry that the Raft actor is replicating, with its waiting callers.

    It is the context of the `Propose` message, and comes back with the outcome.

    Attributes:
        batches: One batch for each topic.
        chunks: The chunks that each batch was made of.
        log_time: None if no record has a message id or headers.
        keeps_digests: Whether the entry has format 15.
        spans: The trace spans of the entry. None if it is not traced.
    """

    __slots__ = ("batches", "began", "chunks", "keeps_digests", "log_time", "spans")

    def __init__(self, began: float) -> None:
        self.began = began
        self.batches: list[Batch] = []
        self.chunks: list[list[Chunk]] = []
        self.log_time: int | None = None
        self.keeps_digests = False
        self.spans: EntrySpans | None = None

    def all_chunks(self) -> list[Chunk]:
        return [chunk for chunks in self.chunks for chunk in chunks]

    @property
    def awaited_on_followers(self) -> bool:
        """Whether a caller gets its answer only when a follower has applied the entry."""
        return any(chunk.acks == "all" or (chunk.ticket is not None and chunk.topic in CHANNELS) for chunk in self.all_chunks())


def behind_others() -> Overloaded:
    """Return the error for a publish that has waited for earlier ones."""
    return Overloaded(f"earlier writes took until the deadline, and this one was not carried out; {IF_BUSY}", reason="no_commit")


class Proposer:
    """Proposes the publishes in `queue` while this node leads.

    Args:
        skip: See `Collaborators`.

    Attributes:
        proposals: The entries without an outcome, oldest first.
        wake_at: When to call `propose` again at the latest.
        alone: Whether this node is the only server of its cluster.
        all_read_digests: Whether all members are known to read format 15.
    """

    def __init__(
        self,
        node: str,
        raft: Ref[Propose],
        queue: PublishQueue,
        window: Window,
        machine: StateMachine,
        limits: Limits,
        skip: Callable[[int, float], bytes] | None,
    ) -> None:
        self._node, self._raft, self._queue, self._window, self._machine, self._limits = node, raft, queue, window, machine, limits
        self._clock = LogClock()
        self._skip = skip
        self.proposals: dict[Proposal, None] = {}
        self._in_flight: dict[str, int] = {}  # This maps each topic to its number of records in `proposals`.
        self._term = 0  # `proposals` were proposed in this term.
        self._expected, self._expected_until = 0, 0.0  # `_gathers_state` waits for this many state commands, until this time.
        self.wake_at: float | None = None
        self.alone = False
        self.all_read_digests = False
        self._skipped_in = 0  # This is the last term that this node has begun with a `SkipTo`.

    def propose(self, term: int, idle: bool) -> bool:
        """Pack the waiting publishes into entries.

        Only `Limits.entries` entries wait for their commit at a time. Later publishes join the next entry, so entries grow with the load,
        and a single publish does not wait for others.

        Args:
            idle: Whether the publisher's inbox is empty.

        Returns:
            Whether publishes wait because their windows are full.
        """
        self.wake_at = None
        if self.proposals and self._term != term:
            return False
        self._term = term
        while self._queue.active and len(self.proposals) < self._limits.entries and not self._gathers_state():
            proposal = self._packed()
            if not proposal.batches:
                return True
            self.proposals[proposal] = None
            if not all(batch.plain for batch in proposal.batches):
                proposal.log_time = self._log_time(proposal.began, term)
                proposal.keeps_digests = self._keeps_digests(proposal.batches)
            shared = any(batch.topic == STATE_TOPIC for batch in proposal.batches)
            data = encode_entry([batch.data for batch in proposal.batches], proposal.log_time, shared, proposal.keeps_digests)
            wants_append, extensions = any(chunk.acks == "leader" for chunks in proposal.chunks for chunk in chunks), None
            if TRACING.on:
                proposal.spans = spans.entry(self._node, proposal.batches, proposal.chunks, term)
                if proposal.spans is not None:
                    wants_append, extensions = True, proposal.spans.extensions
            entry = Propose(data, proposal, wants_append, term, extensions, needs_room=not proposal.chunks[0][0].forced)
            # If nothing else is on its way, this thread sends the entry to the followers, and Raft's own thread writes it to the disk.
            # Under load, this would divide the publishes into more requests and transactions.
            alone = len(self.proposals) == 1 and idle
            if alone and len(data) < SMALL:
                self._raft.run(entry, may_block=False)
            else:
                self._raft.send(entry)
        return False

    def propose_entry(self, message: ProposeEntry) -> None:
        """Pass an entry to Raft. Its sender learns the outcome from the log."""
        batches = [encode_batch(topic, int(time.time() * 1000), records) for topic, records in message.records.items()]
        log_time = self._log_time(time.monotonic(), message.term)
        data = encode_entry([batch.data for batch in batches], log_time, shared=True, digests=self._keeps_digests(batches))
        self._raft.send(Propose(data, message, term=message.term))

    def _keeps_digests(self, batches: list[Batch]) -> bool:
        """Return whether an entry needs format 15, and may have it."""
        return (self.all_read_digests or self._machine.ids.has_digests) and any(map(has_digests, batches))

    def _gathers_state(self) -> bool:
        """Return whether only a few state commands wait, and more are likely to follow.

        An entry costs every node more than dozens of commands, and their many senders would get one each. So commands wait for the commit
        of earlier ones. After an entry with many, they also wait a moment for what those senders do next.
        """
        active = self._queue.active
        if len(active) > 1 or STATE_TOPIC not in active:
            return False
        if STATE_TOPIC in self._in_flight:
            enough = FEW_COMMANDS
        elif time.monotonic() < self._expected_until:
            enough, self.wake_at = self._expected, self._expected_until
        else:
            return False
        return sum(count_commands(chunk.records) for chunk in islice(active[STATE_TOPIC].chunks, enough)) < enough

    def _packed(self) -> Proposal:
        """Create the next entry, with one batch for each topic whose window has room."""
        proposal, budget, milliseconds = Proposal(time.monotonic()), self._limits.entry_bytes, int(time.time() * 1000)
        backlogs = list(self._queue.active.values())
        # The shared state goes first, so that many busy topics don't delay it.
        if (state := self._queue.active.get(STATE_TOPIC)) is not None:
            backlogs.remove(state)
            backlogs.insert(0, state)
            self._skip_after_restore()
        for backlog in backlogs:
            topic = backlog.topic
            in_flight = self._in_flight.get(topic, 0)
            # The shared state waits for no member. One that falls behind reads the buffer, or gets a snapshot.
            room = MAX_RECORDS if backlog is state else min(self._window.room(topic, in_flight), MAX_RECORDS)
            if backlog.has_told and self._stands_still(backlog, proposal.began):
                room = min(max(room, backlog.records_through_told()), MAX_RECORDS)
            # The first chunk decides whether an entry may use the disk's reserve, so a forced one waits for the next entry.
            if room == 0 or (proposal.chunks and backlog.chunks[0].forced):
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

    def _stands_still(self, backlog: Backlog, now: float) -> bool:
        """Return whether the slowest member has acknowledged nothing for a while.

        Its handler may be waiting for the publishes of this backlog, by itself or through a cycle of handlers.
        """
        slowest = self._window.slowest(backlog.topic)
        if backlog.slowest is None or backlog.slowest[0] != slowest:
            backlog.slowest = slowest, now
        return now - backlog.slowest[1] >= TOLD_PATIENCE

    def _skip_after_restore(self) -> None:
        """Put a `SkipTo` first, if this cluster was restored or recovered.

        Its tokens must pass those of its predecessors before it applies another command.
        """
        term = self._term
        if self._skip is not None and term >= FORCED_TERMS and term != self._skipped_in:
            self._skipped_in = term
            self._queue.add_state([self._skip(term // FORCED_TERMS, time.time())], self._limits.request_timeout, True, None, first=True)

    def _log_time(self, now: float, term: int) -> int:
        return self._clock.read(now, term, self._machine.ids.time)

    def appended(self, message: Appended) -> None:
        """Answer the acks="leader" publishes in entries that are on this leader's disk."""
        for proposal, index in message.items:
            if proposal.__class__ is Proposal:
                if proposal.spans is not None:
                    proposal.spans.appended(index)
                for chunk in proposal.all_chunks():
                    if chunk.acks == "leader" and not chunk.settled:
                        chunk.answer_early(index)

    def skipped(self, context: Any) -> None:
        """Skip an entry whose effects a snapshot contained.

        If this node proposed it, the publishes took effect, but their sequence numbers are unknown.
        """
        if context.__class__ is Proposal:
            self.fail(
                context,
                Indeterminate("the publish took effect, but its sequence number is unknown, since this node got the record in a snapshot"),
            )

    def fail(self, proposal: Proposal, error: CoterieError) -> None:
        self.ended(proposal, error)
        self._give_up(proposal.all_chunks(), error)

    def _give_up(self, chunks: list[Chunk], error: CoterieError) -> None:
        """Fail chunks. Tells with an unknown outcome go again, before any later ones."""
        if isinstance(error, Indeterminate):
            self._queue.put_back([chunk.again() for chunk in chunks if chunk.told and chunk.ticket is None])
        for chunk in chunks:
            chunk.fail(error)

    def ended(self, proposal: Proposal, error: Exception | None = None) -> None:
        """Remove a proposal whose outcome is known, or whose callers have all timed out."""
        if proposal not in self.proposals:
            return
        del self.proposals[proposal]
        if proposal.spans is not None:
            proposal.spans.ended(error)
        for batch in proposal.batches:
            if batch.topic == STATE_TOPIC and (commands := count_commands(batch.records)) >= COMPANY:
                self._expected = min(commands * 3 // 4, FEW_COMMANDS)
                self._expected_until = time.monotonic() + (COMPANY_TIME_ALONE if self.alone else COMPANY_TIME)
            left = self._in_flight[batch.topic] - len(batch.records)
            if left:
                self._in_flight[batch.topic] = left
            else:
                del self._in_flight[batch.topic]

    def expire(self, now: float) -> None:
        """Fail the publishes whose entry was not committed within their deadline."""
        unknown = Indeterminate(
            "no quorum confirmed the publish within the deadline. It is in this leader's log, and may or may not take effect"
        )
        for proposal in list(self.proposals):
            chunks = proposal.all_chunks()
            late = [chunk for chunk in chunks if self._deadline(chunk, proposal) <= now]
            self._give_up(late, unknown)
            if len(late) == len(chunks):
                self.ended(proposal, unknown)  # Later publishes must not wait for an entry that Raft may have dropped.

    def _deadline(self, chunk: Chunk, proposal: Proposal) -> float:
        if chunk.ticket is not None:
            return chunk.deadline + FORWARD_PATIENCE
        return proposal.began + self._limits.request_timeout if chunk.told else chunk.deadline

    def why_waiting(self, topic: str) -> CoterieError:
        """Return the error for a publish that this leader has not proposed in time."""
        if topic == STATE_TOPIC or self._window.room(topic, self._in_flight.get(topic, 0)) > 0:
            return behind_others()
        return self._window_full(topic)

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
