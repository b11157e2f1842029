"""Delivers the committed records of each topic to the handler, in order.

Each topic has a cursor, and at most one `Deliver` of a topic is at the handler. Therefore a topic whose records fail does not delay the
others. After `attempts` failures, a record becomes a dead letter. Without a handler the cursor stays, but the node acknowledges the records
that it stores, so that it does not block publishers.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Mapping
from fnmatch import fnmatchcase
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, ClassVar, Final, Protocol

import attrs
import pykka

from coterie.actors.buffer.contract import BufferState, Gap, ReplicationBuffer
from coterie.actors.buffer.messages import CursorsMoved, HandlerPresent, NewBatch, Stored
from coterie.actors.delivery.ack_sender import AckSender, SendAcks
from coterie.actors.delivery.dead_letters import Letters, read_letter
from coterie.actors.delivery.topic_queue import TopicQueue
from coterie.actors.errors import RejectRecord, describe
from coterie.actors.handler import ALL_TOPICS, Deliver, Delivered, SetHandler
from coterie.actors.messages import Publish, ReplicationGap
from coterie.actors.replication.messages import (
    MOST_TROUBLES,
    AcksArrived,
    DeliveryView,
    GetDeliveryView,
    HandlerTrouble,
    NewBatches,
    Recalled,
    Restored,
    Topology,
)
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.replication.publish_queue import Limits
from coterie.actors.runtime import Actor, Crash, LightFuture, Ref
from coterie.proto.command import CHANNELS
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged

MAX_RECORDS: Final = 1024  # records in one `Deliver`
FAR_BEHIND: Final = 32  # if this many records wait after a batch, one `Deliver` takes several batches
MAX_IDLE_TOPICS: Final = 1024  # number of idle topics that stay in memory; the others are created again at the next publish
STOP_TIMEOUT: Final = 2.0  # seconds to wait for the handler when the node stops
REPORT_INTERVAL: Final = 1.0  # seconds; if the disk is lost, the handler gets the records since the last report again
RECALL_PAUSE: Final = 0.5  # seconds before the node asks the other nodes again for its handler's position
RECALL_TIMEOUT: Final = 10.0  # seconds after which delivery starts without an answer


@attrs.define(frozen=True, kw_only=True)
class DeliverySettings:
    """Settings of the actors that deliver to the application's handler.

    Times are in seconds, sizes in bytes. The defaults are those of `Config`.

    Attributes:
        limits: The publisher's limits. A handler call longer than `slow_member_timeout` is reported to the leader.
        retry: Pause before the node retries a record that the handler failed to handle.
        attempts: Number of failures after which a record becomes a dead letter. 0: never.
        deliver_from: See `Config`.
        memory: Bytes of records that may wait for the handler in the memory of each actor.
        directory: Directory for temporary files. None: the system's temporary directory.
        snapshot_every: Number of commands after which the next snapshot of the handler's state is due.
        snapshot_bytes: The same limit, in bytes of commands.
    """

    limits: Limits = attrs.field(factory=Limits)
    retry: float = 1.5
    attempts: int = 10
    dead_letter_topic: str = "dead-letters"
    deliver_from: str = "resume"
    memory: int = 64 << 20
    directory: Path | None = None
    snapshot_every: int = 10_000
    snapshot_bytes: int = 64 << 20


@attrs.define(eq=False)
class CommandsMoved:
    """Reports the progress of `Commands` to `Delivery`."""

    channel: str  # the topic of the commands
    acked: int  # index of the last command that this node acknowledges
    delivered: int  # index of the last command that its handler has applied
    warnings: tuple[str, ...]
    counters: dict[str, int]


@attrs.define(eq=False)
class FollowRecords:
    """Subscribes an `AdditionalDelivery` to the main `Delivery`'s record messages."""

    delivery: Ref[Any]
    topics: str  # a pattern; the messages omit other topics
    acked: dict[str, int] | None  # {topic: last record that the handler acknowledged}; None if the leader need not wait for it


@attrs.define(eq=False)
class Followed:
    """The answer to `FollowRecords`."""

    ends: dict[str, int]  # {topic: last record so far}
    topology: Topology


@attrs.define(eq=False)
class OldRecords:
    """Marks the records that existed when this node first found the leader.

    These records can still arrive. Handlers that begin `now` don't get them.
    """

    index: int  # of the last log entry
    seqs: Mapping[str, int]  # {topic: last record}; a node outside the quorum uses this instead of `index`


@attrs.define(eq=False)
class OthersAcknowledged:
    """Another handler of this node has made progress, or has failed."""

    delivery: str  # the urn of its actor
    topics: tuple[str, ...]  # topics in which it has acknowledged records
    announce: bool  # whether it has taken acknowledgements back
    view: DeliveryView | None  # its failures, and the gaps since the last view; None if nothing has changed


class HandlerPositions(Protocol):
    """Stores the handler's position on other nodes. The methods must not block."""

    def report(self, moved: Mapping[str, int], everything: Callable[[], Mapping[str, int]]) -> None:
        """Send positions to the other nodes.

        Args:
            moved: {topic: sequence number of the next record}, for topics whose position has changed.
            everything: Returns the same for all topics, for nodes that have no positions yet. Called only before this method returns.
        """

    def recall(self, ends: bool, done: Callable[[dict[str, int] | None], object]) -> None:
        """Ask the other nodes for the positions of this node's handler.

        Args:
            ends: If the other nodes don't know this node, ask for the ends of the topics instead.
            done: Called in any thread, with the content of a `Recalled`.
        """


DeliveryMessage = (
    NewBatches | Stored | Restored | SetHandler | Topology | CommandsMoved | Recalled | GetDeliveryView | FollowRecords | OthersAcknowledged
)
_SHARED: Final = frozenset({NewBatches, Stored, Restored, Topology})  # messages for all handlers


def _about(message: Any, topics: str) -> Any:
    """Filter a `_SHARED` message by a topic pattern. Return None if nothing is left."""
    if topics == ALL_TOPICS or message.__class__ is Topology:
        return message
    if message.__class__ is NewBatches:
        batches = [batch for batch in message.batches if fnmatchcase(batch.topic, topics)]
        return NewBatches(batches) if batches else None
    if message.__class__ is Restored:
        return Restored({name: seq for name, seq in message.next_seqs.items() if fnmatchcase(name, topics)}, message.unknown)
    changed = {name: bounds for name, bounds in message.topics.items() if fnmatchcase(name, topics)}
    return Stored(message.applied, changed, message.size, message.batches) if changed else None


class Delivery(Actor[DeliveryMessage]):
    """The actor that delivers records to the handler.

    Args:
        writer: The buffer writer's reference.
        to_subscriber, send_acks: See `AckSender`.
        publish: Sends a `Publish` to this node's publisher.
        positions: Stores the handler's position on other nodes. None: they don't store it.
        handler: Name of the handler. "" for the main one.
        pattern: Its topics.
    """

    concern: ClassVar[str] = "delivery"

    def __init__(
        self,
        node: str,
        buffer: ReplicationBuffer,
        state: BufferState,
        writer: Ref[CursorsMoved | HandlerPresent],
        to_subscriber: Callable[[AcksArrived], object],
        send_acks: SendAcks,
        emit: Callable[[Any], object],
        publish: Callable[[Publish], LightFuture],
        settings: DeliverySettings,
        positions: HandlerPositions | None,
        *,
        handler: str = "",
        pattern: str = ALL_TOPICS,
        metrics: ReplicationMetrics,
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self._name, self._pattern = handler, pattern
        self._others: dict[str, FollowRecords] = {}  # further handlers, by the urn of their actor
        self._other_views: dict[str, DeliveryView] = {}  # with the failures of further handlers, by urn
        self._buffer, self._writer, self._emit, self._settings, self._metrics = buffer, writer, emit, settings, metrics
        self._counters = {"delivery_errors": 0, "redelivered": 0, "gaps": 0, "dead_letters": 0, "dead_letters_skipped": 0}
        self._repeats = Repeats(FAILURES_EVERY)
        self._topology = Topology()
        self._commands = {channel: CommandsMoved(channel, 0, 0, (), {}) for channel in CHANNELS}
        # Without a handler, acknowledge all stored records. On a new disk, the cursor may be ahead of the stored records.
        acked = {name: last for name, stored in state.topics.items() if (last := max(stored.next_seq, stored.cursor) - 1) > 0}
        batch = max(1, settings.limits.window // 8)
        self._acks = AckSender(node, acked, settings.retry, batch, to_subscriber, send_acks, self._troubles)
        # `Commands` delivers the commands and reports their position.
        topics = {name: stored for name, stored in state.topics.items() if name not in CHANNELS}
        # Topics without an entry are idle: the handler has handled all acknowledged records.
        self._topics = {
            name: TopicQueue(name, cursor, stored.next_seq - 1)
            for name, stored in topics.items()
            if (cursor := max(1, stored.cursor)) < stored.next_seq
        }
        self._held = 0  # bytes of records in memory
        self._ready: dict[str, None] = {}  # topics that may have records for the handler
        self._retries: dict[str, float] = {}  # {topic: when the handler gets the failed record again}
        self._failing: dict[str, TopicQueue] = {}  # topics in which the handler has not succeeded since its last failure
        self._letters = Letters(
            node,
            handler,
            settings.attempts,
            settings.dead_letter_topic,
            settings.retry,
            publish,
            self.when_done,
            self._letter_written,
        )
        self._moved: dict[str, int] = {}  # {topic: cursor}, not sent to the buffer writer yet
        self._unknown: list[tuple[int, int]] = []  # ranges (first, last) of log entries whose records are lost, not reported yet
        # The handler.
        self._handler: Any = None
        self._handler_died = False  # a dead handler needs a warning, unlike a node that never had one
        self._handler_since = 0.0  # when the handler was registered, in monotonic seconds
        self._give_up_at: float | None = None  # when the new handler gets the batches that the replaced one has not finished
        # The handler's position on other nodes.
        self._positions = positions
        self._resuming = positions is not None and settings.deliver_from != "start" and not any(stored.cursor for stored in topics.values())
        # Skip old records only on an empty disk. If this node has stored records, the handler must get them.
        self._from_end = settings.deliver_from == "end" and not state.topics and not state.applied[0]
        self._recall_at: float | None = None
        self._recall_until: float | None = None
        self._unreported: dict[str, int] = {}
        self._report_at: float | None = None

    def on_receive(self, message: Any) -> Any:
        kind = message.__class__
        if kind is NewBatches:
            self._arrived(message.batches)
        elif kind is Stored:
            self._stored(message.topics)
        elif kind is Restored:
            self._restored(message)
        elif kind is SetHandler:
            self._set_handler(message.ref)
        elif kind is Topology:
            self._set_topology(message)
        elif kind is CommandsMoved:
            self._commands[message.channel] = message
            self._acks.acknowledge(message.channel, message.acked)
        elif kind is Recalled:
            self._recalled(message.cursors)
        elif kind is GetDeliveryView:
            return self._view(message.topics)
        elif kind is FollowRecords:
            self._follow(message)
        elif kind is OthersAcknowledged:
            self._acks.others_changed(message.topics, message.announce)
            if message.view is not None:
                self._other_views = {urn: view for urn, view in self._other_views.items() if urn in self._others}
                self._other_views[message.delivery] = message.view
                self._counters["gaps"] += message.view.counters["gaps"]
        else:
            self.log.warning("unexpected message: a %s", type(message).__name__)
        if self._others and kind in _SHARED:
            self._pass_on(message)
        return None

    def _pass_on(self, message: Any) -> None:
        """Send a message to the actors of further handlers."""
        for urn, other in tuple(self._others.items()):
            part = _about(message, other.topics)
            if part is not None and not other.delivery.send(part):
                del self._others[urn]

    def _follow(self, message: FollowRecords) -> None:
        ends = self._acks.acked | {name: topic.last for name, topic in self._topics.items()}
        ends = {name: last for name, last in ends.items() if name not in CHANNELS and fnmatchcase(name, message.topics)}
        if message.acked is not None:
            message.acked.update(ends)  # until that handler begins, the leader must not conclude that it has lost all records
        self._others = {urn: other for urn, other in self._others.items() if other.delivery.is_alive()}
        self._others[message.delivery.actor_urn] = message
        self._acks.others = [(other.topics, other.acked) for other in self._others.values() if other.acked is not None]
        message.delivery.send(Followed(ends, self._topology))

    def flush(self) -> None:
        if self._unknown and self._handler is not None:
            self._report_unknown()
        if self._ready and not self._resuming:
            self._deliver_ready()
        if self._moved:
            self._store_cursors()
        self._acks.flush()
        times = (
            *self._retries.values(),
            *self._acks.next_times(),
            self._letters.next_time(),
            self._give_up_at,
            self._recall_at,
            self._report_at,
        )
        self.wake_at(min((when for when in times if when is not None), default=None))

    def on_wake(self, now: float) -> None:
        for name in [name for name, when in self._retries.items() if when <= now]:
            del self._retries[name]
            self._ready[name] = None
        if self._give_up_at is not None and self._give_up_at <= now:
            self._give_up_at = None
            for topic in self._topics.values():
                if topic.outstanding is not None and topic.started < self._handler_since:
                    topic.outstanding = None
                    topic.attempt += 1
                    self._ready[topic.topic] = None
        self._letters.resend(now)
        if self._recall_at is not None and self._recall_at <= now:
            self._recall(now)
        if self._report_at is not None and self._report_at <= now:
            self._report(now)
        self._acks.on_wake(now)

    def on_stop(self) -> None:
        """Wait up to `STOP_TIMEOUT` for the handler to finish its records.

        The node delivers unfinished records again after its next start.
        """
        until = time.monotonic() + STOP_TIMEOUT
        for topic in self._topics.values():
            if topic.outstanding is not None:
                with contextlib.suppress(Exception):  # the handler raised an error, died, or does not return, so its progress is unknown
                    topic.outstanding.get(timeout=max(0.0, until - time.monotonic()))
                    self._advance(topic, Delivered.of(topic.outstanding).count)
        if self._moved:
            self._store_cursors()
        if self._unreported and self._positions is not None and not self._resuming:
            self._report(time.monotonic())

    def on_restart(self) -> None:
        raise RuntimeError("delivery lost its position; the node stops, since records must stay in order")

    # -- new records ----------------------------------------------------------------------------------------------------------

    def _topic(self, name: str) -> TopicQueue:
        topic = self._topics.get(name)
        if topic is None:
            acked = self._acks.acked.get(name, 0)
            topic = self._topics[name] = TopicQueue(name, acked + 1, acked)
            self._show_position(name, acked)
        return topic

    def _arrived(self, batches: list[NewBatch]) -> None:
        for batch in batches:
            topic = self._topic(batch.topic)
            before = topic.held
            if topic.arrived(batch, self._handler is not None and self._held < self._settings.memory):
                if batch.topic == self._letters.topic:
                    for event in self._letters.arrived(batch, self._topology.term):
                        self._emit(event)
                self._held += topic.held - before
                self._ready[batch.topic] = None
                if self._handler is None:
                    self._acks.acknowledge(batch.topic, batch.last_seq)

    def _restored(self, message: Restored) -> None:
        """Continue after the node has installed a snapshot.

        The snapshot's records are in the buffer. Missing records are reported as a gap.
        """
        for name, next_seq in message.next_seqs.items():
            if name in CHANNELS:
                continue
            topic = self._topic(name)
            topic.last = max(topic.last, next_seq - 1)
            self._ready[name] = None
            if self._handler is None:
                self._acks.acknowledge(name, topic.last)
        if message.unknown is not None:
            self._unknown.append(message.unknown)
            self.log.warning("this node lacks the records in log entries %d to %d, and does not deliver them", *message.unknown)

    def _report_unknown(self) -> None:
        """Report log entries whose records are lost.

        Their topics are unknown, so no cursor moves.
        """
        unknown, self._unknown = self._unknown, []
        for first, last in unknown:
            self._counters["gaps"] += 1
            self._emit(ReplicationGap(time=time.time(), term=self._topology.term, first_index=first, last_index=last))

    def _stored(self, topics: dict[str, tuple[int, int]]) -> None:
        """Process a change in the buffer: {topic: (first retained seq, next seq)}."""
        self._ready.update(dict.fromkeys(topics))
        for name, (first, _) in topics.items():
            topic = self._topics.get(name)
            if topic is not None and self._handler is not None and topic.cursor < first:
                # The record at the cursor was deleted: drop the topic's records from memory, so that the gap is reported.
                self._forget(topic)
                self._retries.pop(name, None)

    def _refill(self, topic: TopicQueue) -> None:
        """Read the next batches from the buffer.

        If the buffer has not stored them yet, the buffer writer sends `Stored` later.
        """
        before = topic.held
        while True:
            try:
                topic.refill(self._buffer)
                break
            except Gap as gap:  # can happen repeatedly until the writer knows of the handler and stops removing records
                self._skip_missing(topic, topic.cursor, gap.first_retained - 1)
        self._held += topic.held - before

    def _forget(self, topic: TopicQueue) -> None:
        self._held -= topic.held
        topic.forget()

    # -- the handler ----------------------------------------------------------------------------------------------------------

    def _set_handler(self, ref: Any, died: bool = False) -> None:
        self._handler, self._handler_died, self._handler_since = ref, died, time.monotonic()
        self._letters.withdraw()
        self._writer.send(HandlerPresent(ref is not None, self._name, self._pattern))
        for topic in self._topics.values():
            if ref is None:
                self._forget(topic)
                self._acks.acknowledge(topic.topic, topic.last)
            elif self._acks.acked.get(topic.topic, 0) >= topic.cursor:
                # These records were stored and acknowledged without a handler, but not delivered yet.
                self._acks.withdraw(topic.topic, topic.cursor - 1)
                topic.since = 0.0
            topic.failures = topic.errors = 0
            if not self._letters.holds(topic.topic):
                topic.error = None
            self._ready[topic.topic] = None
        for name, seq in (self._acks.acked | {name: topic.cursor - 1 for name, topic in self._topics.items()}).items():
            if name not in CHANNELS:
                self._show_position(name, seq)
        self._retries.clear()
        self._failing.clear()
        self._acks.troubles_changed = True
        if ref is not None and any(topic.outstanding is not None for topic in self._topics.values()):
            self._give_up_at = self._handler_since + self._settings.retry

    def _deliver_ready(self) -> None:
        ready, self._ready = self._ready, {}
        if self._handler is None:
            return
        for name in ready:
            topic = self._topics.get(name)
            if topic is not None and topic.outstanding is None and name not in self._retries and not self._letters.holds(name):
                self._deliver(topic)
                if topic.idle and len(self._topics) > MAX_IDLE_TOPICS:
                    del self._topics[name]

    def _deliver(self, topic: TopicQueue) -> None:
        if not topic.batches and topic.behind:
            if not self.may_block:
                self._ready[topic.topic] = None
                self.finish_later()
                return
            self._refill(topic)
        hole = topic.hole()
        if hole is not None:
            self._skip_missing(topic, *hole)
        front = topic.front(MAX_RECORDS)
        if front is None:
            return
        batch, records = front
        if topic.attempt > 1:
            self._counters["redelivered"] += 1
            self._metrics.redelivered(topic.topic, 1)
        letters = None
        if topic.topic == self._letters.topic:
            letters = [read_letter(seq, batch.time, record) for seq, record in enumerate(records, topic.cursor)]
        message = Deliver(topic.topic, topic.cursor, records, batch.index, batch.time, topic.attempt, self.node, batch.trace, letters)
        # A round trip to a busy process takes several milliseconds, so send several batches when far behind.
        # With few records, prefer exact positions, so that a crash repeats fewer records.
        if topic.last - batch.last_seq >= FAR_BEHIND and letters is None and topic.attempt == 1:
            message.later = topic.after_front(MAX_RECORDS)
        topic.started = time.monotonic()
        if not topic.errors and topic.since:
            topic.since = topic.started
        topic.outstanding = future = self._handler.ask(message, block=False)
        self.when_done(future, partial(self._done, topic.topic), at_once=True)

    def _done(self, name: str, future: LightFuture) -> None:
        topic = self._topics.get(name)
        if topic is None or topic.outstanding is not future:
            return  # the handler was replaced, and the new handler gets the batch
        topic.outstanding = None
        self._ready[name] = None
        if isinstance(future.error, pykka.ActorDeadError):
            if self._handler is not None and self._handler.actor_stopped.is_set():
                # Only info: this also happens at each normal stop, and the status has a warning.
                self.log.info("the handler actor has stopped; records wait for a new one")
                self._set_handler(None, died=True)
            return
        result = Delivered.of(future)
        self._metrics.delivery_seconds(time.monotonic() - topic.started, result.count)
        if result.count:
            self._advance(topic, result.count)
            topic.errors, topic.since = 0, time.monotonic()
            self._acks.troubles_changed |= self._failing.pop(name, None) is not None
        if result.error is not None:
            self._failed(topic, result.error, by_handler=future.error is None and future.get() is result)

    def _failed(self, topic: TopicQueue, error: BaseException, by_handler: bool) -> None:
        """Retry the record later, or write a dead letter.

        Args:
            by_handler: Whether the handler itself raised the error. Only these failures count towards a dead letter.
        """
        self._counters["delivery_errors"] += 1
        topic.attempt += 1
        topic.errors += 1
        topic.failures += by_handler
        if topic.error is None:
            topic.failing_since = time.monotonic()
        topic.error, topic.raised = error, type(error).__name__
        self._failing[topic.topic] = topic
        self._acks.troubles_changed = True
        name, seq, limit, text = topic.topic, topic.cursor, self._letters.limit, describe(error)
        rejected = by_handler and isinstance(error, RejectRecord)
        if not rejected:
            self._log_seldom(
                name, self.log.warning, f"handler failed on {name!r} seq {seq}, retrying every {self._settings.retry:g} s: {text}", error
            )
        if not rejected and (not by_handler or not limit or topic.failures < limit):
            self._retries[name] = time.monotonic() + self._settings.retry
        elif name == self._letters.topic:
            self._counters["dead_letters_skipped"] += 1
            self._log_seldom(("skipped", name), self.log.error, f"skipped {name!r} seq {seq} after {topic.failures} failures: {text}")
            self._advance(topic, 1)
        elif not self._letters.write(topic, error):
            self._retries[name] = time.monotonic() + self._settings.retry

    def _letter_written(self, name: str, letter: int) -> None:
        topic = self._topic(name)
        self._counters["dead_letters"] += 1
        self._metrics.dead_letter(name)
        text = describe(topic.error) if topic.error is not None else ""
        self._log_seldom(("letter", name), self.log.error, f"{name!r} seq {topic.cursor} became dead letter {letter}: {text}")
        self._advance(topic, 1)
        self._ready[name] = None

    def _log_seldom(self, key: Hashable, log: Callable[..., None], text: str, error: BaseException | None = None) -> None:
        """Log a failure, unless one with the same key was logged recently.

        The first log line contains the traceback of `error`.
        """
        held = self._repeats.held_back(key)
        if held is not None:
            log("%s%s", text, not_logged(held), exc_info=None if held else error)

    # -- cursors --------------------------------------------------------------------------------------------------------------

    def _advance(self, topic: TopicQueue, count: int) -> None:
        """Move the cursor past `count` handled, skipped or dead-lettered records."""
        self._move(topic, topic.cursor + count)
        self._metrics.delivered(topic.topic, count)

    def _move(self, topic: TopicQueue, cursor: int) -> None:
        before = topic.held
        topic.advance(cursor - topic.cursor)
        self._held += topic.held - before
        topic.attempt, topic.failures, topic.error = 1, 0, None
        self._moved[topic.topic] = cursor
        self._acks.acknowledge(topic.topic, cursor - 1)
        self._show_position(topic.topic, cursor - 1)

    def _skip_missing(self, topic: TopicQueue, first: int, last: int) -> None:
        self._counters["gaps"] += 1
        where = {"topic": topic.topic, "first_missing": first, "last_missing": last}
        self.log.warning("records %d to %d of %r were removed before this node delivered them", first, last, topic.topic, extra=where)
        self._move(topic, last + 1)
        self._emit(ReplicationGap(time=time.time(), term=self._topology.term, topic=topic.topic, first_missing=first, last_missing=last))

    def _show_position(self, topic: str, seq: int) -> None:
        """Update the position in the metrics.

        A node that never had a handler has no position, but a node whose handler died has one.
        """
        self._metrics.position(topic, seq if self._handler is not None or self._handler_died else None)

    def _store_cursors(self) -> None:
        moved, self._moved = self._moved, {}
        self._writer.send(CursorsMoved(moved, self._name))
        self._unreported |= moved

    # -- the handler's position on other nodes --------------------------------------------------------------------------------

    def _set_topology(self, topology: Topology) -> None:
        self._topology = topology
        if topology.leader_id and self._positions is not None:
            if not self._resuming:
                self._report_at = self._report_at or time.monotonic()
            elif self._recall_until is None:
                self._recall(time.monotonic())
        self._acks.set_leader(topology.leader_id, topology.term)

    def _recall(self, now: float) -> None:
        """Ask the other nodes for the handler's position, which a new disk lacks."""
        assert self._positions is not None
        self._recall_at, self._recall_until = None, self._recall_until or now + RECALL_TIMEOUT
        self._positions.recall(self._from_end, lambda cursors: self.ref.send(Recalled(cursors)))

    def _recalled(self, cursors: dict[str, int] | None) -> None:
        now = time.monotonic()
        if cursors is None and now < (self._recall_until or now):
            self._recall_at = now + RECALL_PAUSE
            return
        if cursors is None:
            self.log.warning("no other node knows the position of this node's handler, so the handler gets all retained records")
        for name, cursor in (cursors or {}).items():
            if name not in CHANNELS and cursor > 1:
                topic = self._topic(name)
                self._move(topic, max(cursor, topic.cursor))
        if self._moved:
            self.log.info(
                "this node has a new disk; its handler continues in %d topics at the positions that other nodes have stored",
                len(self._moved),
            )
        self._resuming, self._report_at = False, now + REPORT_INTERVAL
        self._ready = dict.fromkeys(self._topics)

    def _report(self, now: float) -> None:
        assert self._positions is not None
        moved, self._unreported = self._unreported, {}
        self._positions.report(moved, self._all_cursors)
        self._report_at = now + REPORT_INTERVAL

    def _all_cursors(self) -> dict[str, int]:
        """Return {topic: next seq} for the topics in which the handler has progressed."""
        idle = {name: acked + 1 for name, acked in self._acks.acked.items() if name not in self._topics and name not in CHANNELS}
        return idle | {name: topic.cursor for name, topic in self._topics.items() if topic.cursor > 1}

    # -- reports --------------------------------------------------------------------------------------------------------------

    def _troubles(self, announce: bool) -> list[HandlerTrouble]:
        """Return the topics in which the handler fails.

        An announcement also includes the topics in which the handler doesn't return. The current leader notices such topics itself, but a
        new leader doesn't know them yet.
        """
        late = time.monotonic() - self._settings.limits.slow_member_timeout
        found = [topic for topic in self._topics.values() if topic.outstanding is not None and topic.since < late] if announce else []
        topics = {topic.topic: topic for topic in islice((*self._failing.values(), *found), MOST_TROUBLES)}.values()
        return [HandlerTrouble(topic.topic, topic.errors, topic.raised, topic.since < late) for topic in topics]

    def _view(self, wanted: Collection[str]) -> DeliveryView:
        letters, acked = self._letters, self._acks.acked
        failing = letters.failing(self._topics.values())
        warnings = [*map(letters.warning, failing), *(text for commands in self._commands.values() for text in commands.warnings)]
        for view in (view for urn, view in self._other_views.items() if urn in self._others):
            failing += view.failing
            warnings += view.warnings
        if self._handler_died and any(topic.cursor <= topic.last for topic in self._topics.values()):
            if self._name:
                remedy = "register it again, or restart the node if you have removed it"
                warnings.append(f"the handler {self._name!r} has ended on {self.node}, and its records wait; {remedy}")
            else:
                warnings.append(f"the handler actor is dead on {self.node}; records are kept until a new handler is registered")
        if self._acks.others and self._handler is None and not self._handler_died:  # only functions get records
            delivered = {name: self._acks.by_all(name, acked.get(name, 0)) for name in wanted}
        else:
            delivered = {name: topic.cursor - 1 if (topic := self._topics.get(name)) else acked.get(name, 0) for name in wanted}
        counters = Counter(self._counters)
        for channel, commands in self._commands.items():
            delivered[channel] = commands.delivered
            counters.update(commands.counters)
        return DeliveryView(delivered, dict(counters), tuple(warnings), failing, dict(letters.seen))
