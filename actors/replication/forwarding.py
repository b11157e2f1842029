"""Forwards publishes from a follower to the leader.

`Forwarding` is the follower's end of one ordered connection, and `Reception` is the leader's end.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable
from typing import Final, Protocol

from opentelemetry.trace import Span

from coterie.actors.errors import CoterieError, Indeterminate, InvalidRequest, NoQuorum, NotLeader, Overloaded
from coterie.actors.replication import spans
from coterie.actors.replication.ack_window import AllAcks
from coterie.actors.replication.chunks import BatchPosition, Chunk, Ticket, answer_batch
from coterie.actors.replication.message_ids import MIN_REMEMBERED_MS
from coterie.actors.replication.messages import ForwardedBatch, ForwardReply, LinkClosed
from coterie.actors.replication.publish_queue import Backlog, Limits, PublishQueue
from coterie.actors.tracing import TRACING
from coterie.proto.command import STATE_TOPIC
from coterie.proto.errors import WireError
from coterie.proto.forwarding import decode_answer, decode_forward, encode_forward
from coterie.proto.record_batch import MAX_RECORDS, encode_batch

MOST_BYTES: Final = 8 << 20  # Unanswered batches may have this many bytes in total.
MOST_BATCHES: Final = 4  # One topic may have this many unanswered batches. Later records wait, and form larger batches.
PAUSE: Final = 0.05  # The follower waits this many seconds after a refusal or a lost connection.
HOLD: Final = 0.75  # A batch may wait on the leader for this share of its remaining time. The rest is for the answer.
LAST_TRY: Final = 1.0  # A chunk that an overloaded leader refused is not sent again if fewer than this many seconds are left.

# After a change of leadership, the follower waits for the former leader's answers before it sends anything to the new leader.
# Otherwise later records could overtake a refused batch.
DRAIN: Final = 1.0  # That wait ends this many seconds after the former leader's last answer.
LAST_CHANCE: Final = 0.25  # The wait lasts at least this many seconds, even if the leader has already been silent for `DRAIN`.

REFUSALS: Final = (NotLeader, Overloaded, NoQuorum)


class Link(Protocol):
    """An ordered connection to a leader."""

    def send(self, forward_id: int, batch: bytes, trace: str = "") -> bool:
        """Queue an encoded batch or question (see proto.forwarding) without blocking.

        Returns:
            False if the connection is lost. The batch is then certainly not sent.
        """
        ...

    def close(self) -> None: ...


class LeaderLink(Protocol):
    """Opens connections to leaders.

    Any thread may call the callbacks. `on_closed` is called once, after all other callbacks.
    """

    def open(
        self,
        leader_id: str,
        on_reply: Callable[[int, bytes | None, Exception | None], object],
        on_closed: Callable[[Exception | None], object],
    ) -> Link | None:
        """Open a connection without blocking. Return None if the leader is unreachable."""
        ...


class _Topic:
    """The state of a topic on the connection.

    Attributes:
        out: The number of batches without an answer.
        returned: Chunks to send again once all batches are answered.
        refusal: Why the leader refused the last batch. None if it did not.
    """

    __slots__ = ("epoch", "out", "refusal", "returned", "wait_until")

    def __init__(self) -> None:
        self.epoch = 1
        self.out = 0
        self.returned: list[Chunk] = []
        self.refusal: CoterieError | None = None
        self.wait_until = 0.0


class _Sent:
    """A batch without an answer."""

    __slots__ = ("chunks", "size", "span", "topic")

    def __init__(self, topic: str, chunks: list[Chunk], size: int, span: Span | None) -> None:
        self.topic, self.chunks, self.size, self.span = topic, chunks, size, span


class Forwarding:
    """The follower's end of the connection.

    Each batch contains records of one topic, and has one of these outcomes:

    - Positions: the batch is in the log, and the callers get their answers.
    - NotLeader, Overloaded or NoQuorum: the batch is certainly not in the log. The follower sends it again until its deadline.
    - Another error: the callers get that error.
    - The connection ends: the outcome is unknown. The follower sends a chunk again if all its records have message ids. Otherwise the
      callers get Indeterminate.

    Records stay in order. After the leader has refused a batch, it also refuses all later batches of the same session, topic and epoch. The
    follower waits until all batches of the topic are answered, and then sends the refused ones again in the next epoch. Other topics are
    not affected.

    Args:
        tell: Sends a message to this node's publisher.
        all_acks: Receives publishes with acks="all" once they are committed. Its questions use the same connection.
    """

    def __init__(
        self,
        node: str,
        queue: PublishQueue,
        limits: Limits,
        leaders: LeaderLink,
        tell: Callable[[ForwardReply | LinkClosed], object],
        all_acks: AllAcks,
    ) -> None:
        self._node, self._queue, self._limits, self._leaders, self._tell, self._all_acks = node, queue, limits, leaders, tell, all_acks
        self._link: Link | None = None
        self.link_id = 0
        self.committed = 0  # This is the last index that the leader has reported as committed on this connection.
        self._linked_to = ""
        self._leader_id = ""
        self._unreachable = ""  # This names the leader whose connection has failed, until that leader answers again.
        self.outdated = False  # If this is true, the connection is replaced once it is idle, since a voter gets a faster one.
        # The wait for a former leader's answers ends at this time. Until then, this node proposes nothing.
        self.drained_by: float | None = None
        self.quorum_since = 0.0  # The latest change of leadership, including that wait, ends at this time.
        self.detection_time = 0.0  # A lost quorum may go unnoticed for this many seconds (see `Topology`).
        self._heard = 0.0  # At this time, the leader last answered, or a batch was sent while no other was unanswered.
        self._open_after = 0.0
        self._next_id = 0
        self._out_bytes = 0
        self._sent: dict[int, _Sent] = {}
        self._topics: dict[str, _Topic] = {}
        # This is true once all members read format 15. An earlier leader rejects records that ask for the disk's reserve.
        self.may_force_records = False

    @property
    def busy(self) -> bool:
        return bool(self._sent) or self.drained_by is not None

    @property
    def reaches_leader(self) -> bool:
        return self._leader_id not in ("", self._unreachable)

    def follow(self, leader_id: str, now: float) -> None:
        """Set the leader on another node, "" if there is none or it is unknown."""
        self._leader_id = leader_id
        if self._link is not None and self._linked_to != leader_id and self.drained_by is None:
            self.drained_by = max(now + LAST_CHANCE, self._heard + DRAIN)
        self._finish_drain(now)

    def forward(self, now: float) -> None:
        """Send the waiting publishes to the leader, within the limits."""
        if self.outdated and self._link is not None and not self._sent:
            self.drained_by = now
        self._finish_drain(now)
        if not self._queue.active or not self._connected(now):
            return
        for backlog in list(self._queue.active.values()):
            topic = self._topics.get(backlog.topic)
            if topic is None:
                topic = self._topics[backlog.topic] = _Topic()
            window = self._limits.window if backlog.topic != STATE_TOPIC else MAX_RECORDS
            while backlog.chunks and self._may_send(topic, backlog, now):
                chunks, size = self._queue.take(backlog, min(window, MAX_RECORDS), window, self._limits.entry_bytes, one_level=True)
                if not self._send(backlog.topic, topic, chunks, size, now):
                    self._queue.put_back(chunks)
                    self.closed(self.link_id, now)
                    return

    def ask(self, question: bytes, now: float) -> int:
        """Send an `AllAcks` question. Return its number, 0 if the leader is unreachable."""
        self._finish_drain(now)
        if not self._connected(now) or self._link is None:
            return 0
        self._next_id += 1
        if self._link.send(self._next_id, question):
            return self._next_id
        self.closed(self.link_id, now)
        return 0

    def replied(self, link_id: int, forward_id: int, payload: bytes | None, error: Exception | None, now: float) -> None:
        """Process the leader's answer to a batch or a question."""
        sent = self._sent.pop(forward_id, None) if link_id == self.link_id else None
        if sent is None:  # The answer is for a question, or for a batch of an earlier connection.
            self._all_acks.answered(forward_id, payload, error, self._linked_to, now)
            return
        if sent.span is not None:
            TRACING.finish(sent.span, error)
        self._heard = now
        self._unreachable = ""
        topic = self._topics[sent.topic]
        topic.out -= 1
        self._out_bytes -= sent.size
        if isinstance(error, REFUSALS):
            for chunk in sent.chunks:
                chunk.refused = True
            topic.returned += sent.chunks
            topic.refusal = error
        elif error is not None:
            failure = error if isinstance(error, CoterieError) else Indeterminate(f"the leader {self._linked_to} failed: {error}")
            for chunk in sent.chunks:
                if chunk.told and isinstance(failure, Indeterminate):
                    topic.returned.append(chunk.again())
                else:
                    chunk.fail(failure)
        else:
            topic.refusal = None
            self._answer(sent, payload or b"")
        self._settle_topic(topic, now)
        self._finish_drain(now)

    def closed(self, link_id: int, now: float) -> None:
        """Close the connection, and end its unanswered batches.

        Their callers get Indeterminate, unless the records can safely be sent again.
        """
        if link_id != self.link_id or self._link is None:
            return
        if self.drained_by is None:
            self._unreachable = self._linked_to
        link, self._link, self.drained_by = self._link, None, None
        self.quorum_since = min(self.quorum_since, now)  # The wait for a former leader may end early.
        link.close()
        self.committed = 0  # After a restore, the next leader has another log.
        self._all_acks.link_lost()
        self._open_after = now + PAUSE
        unknown = Indeterminate(
            f"the connection to the leader {self._linked_to} ended before its answer: the publish may or may not take effect"
        )
        for sent in self._sent.values():
            if sent.span is not None:
                TRACING.finish(sent.span, unknown)
            for chunk in sent.chunks:
                if chunk.told:
                    self._topics[sent.topic].returned.append(chunk.again())
                elif chunk.repeatable:
                    chunk.maybe_logged = True
                    # After this time, the leader may have forgotten the message ids.
                    chunk.deadline = min(chunk.deadline, chunk.sent_at + MIN_REMEMBERED_MS / 1000)
                    self._topics[sent.topic].returned.append(chunk)
                else:
                    chunk.fail(unknown)
        self._sent.clear()
        self._out_bytes = 0
        for topic in self._topics.values():
            topic.out = 0
            self._settle_topic(topic, now)

    def expire(self, now: float) -> None:
        """Fail publishes past their deadline. Their batches still wait for an answer."""
        late = Indeterminate(f"the leader {self._linked_to} did not answer within the deadline: the publish may or may not take effect")
        for sent in self._sent.values():
            _fail_late(sent.chunks, now, late, self.quorum_since, self.detection_time)
        for topic in self._topics.values():
            _fail_late(topic.returned, now, topic.refusal or late, self.quorum_since, self.detection_time)

    def refusal(self, topic: str) -> CoterieError | None:
        """Return why the leader refused the last batch of this topic. None if it did not."""
        state = self._topics.get(topic)
        return state.refusal if state is not None else None

    def stop(self) -> list[Chunk]:
        """Close the connection. Returns the chunks without an answer."""
        chunks = [chunk for sent in self._sent.values() for chunk in sent.chunks]
        chunks += [chunk for topic in self._topics.values() for chunk in topic.returned]
        if self._link is not None:
            self._link.close()
        self._link = None
        self._sent.clear()
        return chunks

    def _may_send(self, topic: _Topic, backlog: Backlog, now: float) -> bool:
        first = backlog.chunks[0]
        if topic.returned or now < topic.wait_until:
            return False
        if topic.out >= MOST_BATCHES and not self._hides_told(backlog):
            return False
        # The shared state is exempt, since the leader may hold those bytes for a stuck topic.
        if self._out_bytes >= MOST_BYTES and first.topic != STATE_TOPIC:
            return False
        return not (first.refused and isinstance(topic.refusal, Overloaded) and first.deadline - now < LAST_TRY)

    def _hides_told(self, backlog: Backlog) -> bool:
        """Return whether a handler waits for this topic, and the leader can't know it."""
        return backlog.has_told and not any(
            chunk.told for sent in self._sent.values() if sent.topic == backlog.topic for chunk in sent.chunks
        )

    def _send(self, name: str, topic: _Topic, chunks: list[Chunk], size: int, now: float) -> bool:
        records = chunks[0].records if len(chunks) == 1 else [record for chunk in chunks for record in chunk.records]
        wait = HOLD * (min(chunk.deadline for chunk in chunks) - now)
        told = any(chunk.told for chunk in chunks)
        if told:  # The deadline of tells is far away, and a refusal keeps their order.
            wait = min(wait, self._limits.request_timeout)
        batch = encode_batch(name, int(time.time() * 1000), records).data
        data = encode_forward(
            batch,
            chunks[0].acks == "leader",
            topic.epoch,
            wait,
            name == STATE_TOPIC,
            chunks[0].forced and (name == STATE_TOPIC or self.may_force_records),
            told,
        )
        self._next_id += 1
        span = spans.forward(self._node, self._linked_to, name, chunks) if TRACING.on else None
        if self._link is None or not self._link.send(self._next_id, data, spans.text_of(span)):
            return False
        if not self._sent:
            self._heard = now
        self._sent[self._next_id] = _Sent(name, chunks, size, span)
        for chunk in chunks:
            chunk.sent_at = chunk.sent_at or now
        topic.out += 1
        self._out_bytes += size
        return True

    def _connected(self, now: float) -> bool:
        """Connect to the current leader if needed. Return whether batches can be sent."""
        if not self._leader_id or self.drained_by is not None:
            return False
        if self._link is None and now >= self._open_after:
            self.link_id = link_id = self.link_id + 1
            self._linked_to, self.outdated = self._leader_id, False
            self._link = self._leaders.open(
                self._leader_id,
                lambda forward_id, payload, error: self._tell(ForwardReply(link_id, forward_id, payload, error)),
                lambda error: self._tell(LinkClosed(link_id, error)),
            )
            if self._link is None:
                self._unreachable = self._leader_id
                self._open_after = now + PAUSE
        return self._link is not None

    def _answer(self, sent: _Sent, payload: bytes) -> None:
        try:
            index, first_seq, duplicates = decode_answer(payload)
        except WireError as error:
            for chunk in sent.chunks:
                chunk.fail(Indeterminate(f"the answer of the leader {self._linked_to} cannot be read: {error}"))
            return
        if first_seq:
            self.committed = max(self.committed, index)  # The index must be updated before the callers continue.
            count = sum(len(chunk.records) for chunk in sent.chunks)
            answer_batch(sent.chunks, BatchPosition(sent.topic, index, first_seq, count, duplicates or None), self._all_acks.hold)
            return
        for chunk in sent.chunks:
            if not chunk.settled:
                chunk.answer_early(index)

    def _settle_topic(self, topic: _Topic, now: float) -> None:
        """Requeue a topic's refused batches in a new epoch, once all are answered."""
        if topic.out == 0 and topic.returned:
            returned, topic.returned = topic.returned, []
            topic.epoch += 1
            topic.wait_until = now + PAUSE
            self._queue.put_back(returned)

    def _finish_drain(self, now: float) -> None:
        if self.drained_by is not None and (not self._sent or now >= self.drained_by):
            self.closed(self.link_id, now)
            self.drained_by = None
            self._open_after = now


def _fail_late(chunks: list[Chunk], now: float, error: CoterieError, quorum_since: float, detection_time: float) -> None:
    for chunk in chunks:
        if chunk.deadline <= now:
            chunk.expire(error, quorum_since, detection_time)


class Reception:
    """The leader's end of the connections.

    For each session, it remembers the refused epoch of each topic.
    """

    def __init__(self, queue: PublishQueue) -> None:
        self._queue = queue
        self._refused: dict[Hashable, dict[str, tuple[int, CoterieError]]] = {}

    def receive(self, message: ForwardedBatch, refusal: CoterieError | None, now: float) -> None:
        """Queue or refuse a batch. `refusal` is the error if this node does not lead."""
        try:
            forward = decode_forward(message.data)
        except WireError as error:
            message.reply(message.forward_id, None, InvalidRequest(f"forwarded batch: {error}"))
            return
        topic = forward.batch.topic
        ticket = Ticket(message.session, message.forward_id, forward.epoch, message.reply, message.trace)
        epoch, earlier = self._refused.setdefault(message.session, {}).get(topic, (0, None))
        if earlier is not None and forward.epoch <= epoch:
            refusal = earlier
        if refusal is None:
            try:
                self._queue.add_forwarded(
                    topic, forward.batch.records, now + forward.wait, forward.early, ticket, forward.forced, forward.told
                )
            except Overloaded as error:
                refusal = error
        if refusal is not None:
            self._mark(ticket, topic, refusal)
            message.reply(message.forward_id, None, refusal)

    def refuse(self, chunks: list[Chunk], error: CoterieError) -> None:
        """Refuse batches that are not in the log, and waiting ones of the same epochs."""
        for chunk in chunks:
            if chunk.ticket is not None and not chunk.settled:
                self._mark(chunk.ticket, chunk.topic, error)
                chunk.fail(error)
        if chunks:
            for chunk in self._queue.remove(self._is_refused):
                chunk.fail(error)

    def closed(self, session: Hashable) -> None:
        """Drop the waiting batches of a session that has ended."""
        self._refused.pop(session, None)
        self._queue.remove(lambda chunk: chunk.ticket is not None and chunk.ticket.session == session)

    def _mark(self, ticket: Ticket, topic: str, error: CoterieError) -> None:
        topics = self._refused.get(ticket.session)
        if topics is not None:
            topics[topic] = (max(topics.get(topic, (0, None))[0], ticket.epoch), error)

    def _is_refused(self, chunk: Chunk) -> bool:
        ticket = chunk.ticket
        return ticket is not None and ticket.epoch <= self._refused.get(ticket.session, {}).get(chunk.topic, (0, None))[0]
