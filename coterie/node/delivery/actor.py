"""The actor that delivers records to all handlers of a node.

Each handler has a `Consumer` with its own positions, and needs no thread. The actor passes a record only to the consumers whose pattern
matches its topic. It acknowledges to the leader what the slowest of them has handled.
"""

from __future__ import annotations

import heapq
import itertools
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from fnmatch import fnmatchcase
from typing import Any, ClassVar, Final, Protocol

import attrs

from coterie.actors.buffer.contract import BufferState, ReplicationBuffer
from coterie.actors.buffer.messages import CursorsMoved, HandlerHolds, HandlerPresent, NewBatch, Stored
from coterie.actors.buffer.patterns import PatternIndex, is_literal
from coterie.actors.delivery.ack_sender import AckSender, SendAcks
from coterie.actors.delivery.additional import AddHandler, AdditionalConsumer, HandlerCursors, OldRecords, place_of
from coterie.actors.delivery.consumer import Consumer, DeliveryContext
from coterie.actors.delivery.messages import CommandsMoved, FindHandlers, ForgetHandler, FoundHandler
from coterie.actors.delivery.settings import DeliverySettings
from coterie.actors.delivery.topic_queue import TopicQueue
from coterie.actors.errors import InvalidRequest, NoQuorum, StorageError, describe
from coterie.actors.handler_messages import ALL_TOPICS, SetHandler
from coterie.actors.messages import Publish
from coterie.actors.replication.messages import (
    MOST_TROUBLES,
    AcksArrived,
    AcksWanted,
    DeliveryView,
    GetDeliveryView,
    HandlerTrouble,
    NewBatches,
    Recalled,
    Restored,
    Topology,
)
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture, Ref
from coterie.node.delivery.cluster_wide import ClusterConsumer, ClusterLinks, PositionsChanged
from coterie.node.delivery.feed import Feed
from coterie.node.delivery.holders import HOLDERS, Holders
from coterie.node.delivery.orders import Orders, OrdersChanged
from coterie.proto import warning_kinds
from coterie.proto.command import CHANNELS
from coterie.state.messages import DeliveryRules, FetchMessages, GetDeliveryRules

STOP_TIMEOUT: Final = 2.0  # A stopping node waits this many seconds for the handler.
# The node reports its handler's position at this interval, in seconds. If the disk is lost, the handler gets the records since the last
# report again.
REPORT_INTERVAL: Final = 1.0
RECALL_PAUSE: Final = 0.5  # The node waits this many seconds before it asks the other nodes again for its handler's position.
RECALL_TIMEOUT: Final = 10.0  # Delivery starts after this many seconds, even if no node has reported the position.
MAX_FLUSHED_ELSEWHERE: Final = 4  # Another actor's thread serves at most this many consumers, because it may be Raft's thread.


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
    NewBatches
    | Stored
    | Restored
    | SetHandler
    | AddHandler
    | OldRecords
    | Topology
    | CommandsMoved
    | Recalled
    | AcksWanted
    | GetDeliveryView
    | PositionsChanged
    | OrdersChanged
    | FindHandlers
    | FetchMessages
    | GetDeliveryRules
    | ForgetHandler
)


class Delivery(Actor[DeliveryMessage]):
    """Delivers records to the main handler and to the additional ones.

    Args:
        writer: The buffer writer's reference.
        to_subscriber, send_acks, leader_asks: See `AckSender`.
        publish: Sends a `Publish` to this node's publisher.
        positions: Stores the main handler's position on other nodes. None: they don't store it.
        cursors: Stores the positions of the additional handlers with `each="node"`.
        links: For functions with `each="cluster"`.
    """

    concern: ClassVar[str] = "delivery"

    def __init__(
        self,
        node: str,
        buffer: ReplicationBuffer,
        state: BufferState,
        writer: Ref[CursorsMoved | HandlerPresent | HandlerHolds],
        to_subscriber: Callable[[AcksArrived], object],
        send_acks: SendAcks,
        leader_asks: Callable[[], bool],
        emit: Callable[[Any], object],
        publish: Callable[[Publish], LightFuture],
        settings: DeliverySettings,
        positions: HandlerPositions | None,
        cursors: HandlerCursors,
        links: ClusterLinks,
        *,
        metrics: ReplicationMetrics,
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self._context, self._metrics = DeliveryContext(self, buffer, writer, emit, publish, settings), metrics
        self._commands = {channel: CommandsMoved(channel, 0, 0, (), {}) for channel in CHANNELS}
        # Without a handler, acknowledge all stored records. On a new disk, the cursor may be ahead of the stored records.
        acked = {name: last for name, stored in state.topics.items() if (last := max(stored.next_seq, stored.cursor) - 1) > 0}
        batch = max(1, settings.limits.window // 8)
        self._acks = AckSender(node, acked, settings.retry, batch, to_subscriber, send_acks, leader_asks, self._troubles)
        self._main = Consumer(self._context, "", self._acks, metrics)
        # `Commands` delivers the commands and reports their position.
        topics = {name: stored for name, stored in state.topics.items() if name not in CHANNELS}
        for name, stored in topics.items():
            if (cursor := max(1, stored.cursor)) < stored.next_seq:
                self._main.topics[name] = TopicQueue(name, cursor, stored.next_seq - 1)
        # The timers form a heap. An entry counts only if it matches its consumer's `timer`.
        self._timers: list[tuple[float, int, Consumer]] = []
        self._timer_numbers = itertools.count()
        # The next fields belong to the additional handlers.
        self._others: dict[tuple[str, str], AdditionalConsumer] = {}  # The key is a handler's `name` and its `each`.
        self._by_topic: PatternIndex[AdditionalConsumer] = PatternIndex()
        self._feeds: dict[Consumer, Feed] = {}  # Each actor that has had the turn on this node has a feed.
        self._old: OldRecords | None = None
        # Outside the quorum, an index proves nothing: the node may follow a restored cluster, which uses it again for a new record.
        self._in_quorum = False
        self._cursors, self._links = cursors, links
        self._orders = Orders(self._context, links.state, lambda: (self._main, *self._others.values()))
        # These are the stored positions of the handlers that are not registered yet. The buffer keeps their records meanwhile.
        self._unregistered = cursors.everything()
        self._holders = Holders(cursors, self._unregistered.pop(HOLDERS, {}), writer)
        for name, known in self._unregistered.items():
            writer.send(CursorsMoved(known, name))
            writer.send(HandlerPresent(False, name))
        self._unstored: dict[Consumer, None] = {}  # These consumers have `unreported` positions that are not stored yet.
        self._store_at: float | None = None
        self._sweep_from = 1  # The actor next looks for ended handlers when it has this many handlers.
        # The next fields keep the main handler's position on other nodes.
        self._positions = positions
        self._main.paused = (
            positions is not None and settings.deliver_from != "start" and not any(stored.cursor for stored in topics.values())
        )
        # Skip old records only on an empty disk. If this node has stored records, the handler must get them.
        self._from_end = settings.deliver_from == "end" and not state.topics and not state.applied[0]
        self._recall_at: float | None = None
        self._recall_until: float | None = None
        self._report_at: float | None = None

    def on_receive(self, message: DeliveryMessage) -> Any:
        if isinstance(message, NewBatches):
            self._arrived(message.batches)
        elif isinstance(message, Stored):
            for name, (first, _) in message.topics.items():
                for consumer in (self._main, *self._by_topic.matching(name)):
                    consumer.stored(name, first)
        elif isinstance(message, CommandsMoved):
            self._commands[message.channel] = message
            self._acks.acknowledge(message.channel, message.acked)
        elif isinstance(message, AcksWanted):
            self._acks.wanted()
        elif isinstance(message, Restored):
            self._restored(message)
        elif isinstance(message, SetHandler):
            self._orders.follow()
            self._main.keeps_order = message.keeps_order
            self._set_main(message)
        elif isinstance(message, AddHandler):
            self._orders.follow()
            self._add_handler(message)
        elif isinstance(message, PositionsChanged):
            message.consumer.changed(message.changes)
        elif isinstance(message, OldRecords):
            self._set_old(message)
        elif isinstance(message, Topology):
            self._set_topology(message)
        elif isinstance(message, Recalled):
            self._recalled(message.cursors)
        else:
            return self._answer(message)
        return None

    def _answer(self, message: GetDeliveryView | GetDeliveryRules | FetchMessages | FindHandlers | OrdersChanged | ForgetHandler) -> object:
        if isinstance(message, OrdersChanged):
            self._orders.changed(message.changes)
            return None
        if isinstance(message, FindHandlers):
            return self._find_handlers(message)
        if isinstance(message, ForgetHandler):
            return self._forget(message.name)
        if isinstance(message, GetDeliveryView):
            return self._view(message.topics)
        if isinstance(message, GetDeliveryRules):
            settings = self._context.settings
            return DeliveryRules(settings.retry, settings.attempts, settings.dead_letter_topic, settings.limits.max_payload)
        consumer = self._others.get((message.actor, "cluster"))
        if not isinstance(consumer, ClusterConsumer):
            raise NoQuorum(f"the actor {message.actor!r:.80} is not registered with {self.node} yet; try again")
        feed = self._feeds.setdefault(consumer, Feed(self._context, consumer, self._links))
        feed.fetch(message, self.reply_to or LightFuture())
        return LATER

    def flush(self) -> None:
        context = self._context
        if not self.may_block and len(context.due) > MAX_FLUSHED_ELSEWHERE:
            self.finish_later()
            return
        due, context.due = context.due, {}
        for consumer in due:
            if isinstance(consumer, AdditionalConsumer) and consumer.closed:
                self._remove(consumer)
                continue
            consumer.flush()
            if consumer in self._feeds:
                self._feeds[consumer].flush()
            when = consumer.next_time()
            if when is not None and (consumer.timer is None or when < consumer.timer):
                consumer.timer = when
                heapq.heappush(self._timers, (when, next(self._timer_numbers), consumer))
            if consumer.unreported and consumer is not self._main:
                self._unstored[consumer] = None
                self._store_at = self._store_at or time.monotonic() + REPORT_INTERVAL
        if self._holders.unstored:
            self._store_at = self._store_at or time.monotonic() + REPORT_INTERVAL
        self._acks.flush()
        first = 0.0 if context.due else self._timers[0][0] if self._timers else None
        times = (first, *self._acks.next_times(), self._recall_at, self._report_at, self._store_at)
        self.wake_at(min((when for when in times if when is not None), default=None))

    def on_wake(self, now: float) -> None:
        while self._timers and self._timers[0][0] <= now:
            when, _, consumer = heapq.heappop(self._timers)
            if when == consumer.timer and not consumer.closed:
                consumer.timer = None
                consumer.on_wake(now)
        if self._recall_at is not None and self._recall_at <= now:
            self._recall(now)
        if self._report_at is not None and self._report_at <= now:
            self._report(now)
        # Only the actor's own thread stores positions, because no other thread may wait for that file.
        if self._store_at is not None and self._store_at <= now and self.in_own_thread:
            self._store_positions()
        self._acks.on_wake(now)

    def on_stop(self) -> None:
        """Wait up to `STOP_TIMEOUT` for the handlers to finish their records.

        The node delivers unfinished records again after its next start.
        """
        for feed in self._feeds.values():
            feed.answer([])
        until = time.monotonic() + STOP_TIMEOUT
        for consumer in (self._main, *self._others.values()):
            consumer.finish(until)
        self._unstored.update((other, None) for other in self._others.values() if other.unreported)
        self._store_positions()
        if self._main.unreported and self._positions is not None and not self._main.paused:
            self._report(time.monotonic())

    def on_restart(self) -> None:
        raise RuntimeError("delivery lost its position; the node stops, since records must stay in order")

    # -- new records ----------------------------------------------------------------------------------------------------------

    def _arrived(self, batches: list[NewBatch]) -> None:
        main = self._main
        for batch in batches:
            if main.arrived(batch) and batch.topic == main.letters.topic:
                self._links.letters(batch)
                for event in main.letters.arrived(batch, self._context.term):
                    self._context.emit(event)
            for other in self._by_topic.matching(batch.topic):
                other.arrived(batch)

    def _restored(self, message: Restored) -> None:
        for name, next_seq in message.next_seqs.items():
            if name not in CHANNELS:
                for consumer in (self._main, *self._by_topic.matching(name)):
                    consumer.restored(name, next_seq)
        if message.unknown is not None:
            self.log.warning("this node lacks the records in log entries %d to %d, and does not deliver them", *message.unknown)
            for consumer in (self._main, *self._others.values()):
                consumer.lacks_entries(message.unknown)

    # -- handlers that hold their records -------------------------------------------------------------------------------------

    def _set_main(self, message: SetHandler) -> None:
        self._main.set_handler(message.ref)
        if message.ref is not None:
            self._holders.set("", ALL_TOPICS)

    def _forget(self, name: str) -> bool:
        if name not in self._holders:
            return False
        consumer = self._others.get((name, "node")) if name else self._main
        if consumer is not None and consumer.handler is not None:
            if consumer.handler.is_alive():
                raise InvalidRequest(
                    f"a process on {self.node!r} has {name or 'the main handler'!r}; stop it, and then forget the position"
                )
            consumer.set_handler(None, died=True)
        self._holders.set(name, None)
        return True

    # -- the additional handlers ----------------------------------------------------------------------------------------------

    def _add_handler(self, message: AddHandler) -> None:
        handler = message.handler
        place, ends = place_of(handler), self._ends(handler.topics or ALL_TOPICS)
        consumer = self._others.get(place)
        if isinstance(consumer, ClusterConsumer):
            consumer.offer(handler)
        elif consumer is not None and consumer.durable:
            consumer.replace(handler, ends)
        else:
            if consumer is not None:
                self._remove(consumer)
            self._sweep()
            known = self._unregistered.pop(place[0], None) if handler.each != "process" else handler.seen
            parts = self._context, handler, self._acks, self._metrics.additional_handler()
            consumer = self._others[place] = (
                ClusterConsumer(*parts, self._links, self._by_topic, self._ends) if place[1] == "cluster" else AdditionalConsumer(*parts)
            )
            consumer.begin(message if self._in_quorum else attrs.evolve(message, committed=0), known, ends, self._old)
            # A new durable handler is stored at once. Otherwise it would count as new after a crash, and miss the records in between.
            if known is None and consumer.durable:
                self._store(consumer)
        self._by_topic.set(consumer, consumer.pattern)
        if consumer.durable:  # With `each="cluster"`, the position in the shared state holds the records.
            self._holders.set(consumer.name, consumer.pattern if handler.holds and handler.each == "node" else None)

    def _set_old(self, old: OldRecords) -> None:
        self._old = old
        for other in self._others.values():
            other.set_old(old)

    def _ends(self, pattern: str) -> dict[str, int]:
        """Return {topic: last record so far} for the topics that match a pattern."""
        acked, topics = self._acks.acked, self._main.topics
        if is_literal(pattern):
            names = [pattern] if pattern in acked or pattern in topics else []
        else:
            names = [name for name in acked.keys() | topics.keys() if fnmatchcase(name, pattern)]
        return {name: topics[name].last if name in topics else acked[name] for name in names if name not in CHANNELS}

    def _sweep(self) -> None:
        """Remove the consumers of processes that have ended.

        Without a new record, a consumer doesn't notice that. This runs when the number of consumers has doubled.
        """
        if len(self._others) >= self._sweep_from:
            for other in tuple(self._others.values()):
                if not other.durable and (other.closed or not other.handler.is_alive()):
                    self._remove(other)
            self._sweep_from = 2 * len(self._others)

    def _remove(self, consumer: AdditionalConsumer) -> None:
        if self._others.get(consumer.place) is consumer:
            del self._others[consumer.place]
        consumer.close()
        self._by_topic.discard(consumer)

    def _store_positions(self) -> None:
        unstored, self._unstored, self._store_at = self._unstored, {}, None
        self._holders.store()
        for consumer in unstored:
            self._store(consumer)

    def _store(self, consumer: Consumer) -> None:
        try:
            self._cursors.keep(consumer.name, consumer.unreported)
        except StorageError:  # The disk may be full, so the actor tries again later.
            self._unstored[consumer] = None
            self._store_at = time.monotonic() + REPORT_INTERVAL
        else:
            consumer.unreported = {}

    # -- the main handler's position on other nodes ---------------------------------------------------------------------------

    def _set_topology(self, topology: Topology) -> None:
        self._context.term = topology.term
        self._in_quorum = topology.in_quorum
        if not self._in_quorum:
            for other in self._others.values():
                other.committed = 0
        if topology.leader_id and self._positions is not None:
            if not self._main.paused:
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
        if topics := self._main.resume(cursors or {}):
            self.log.info(
                "this node has a new disk; its handler continues in %d topics at the positions that other nodes have stored", topics
            )
        self._report_at = now + REPORT_INTERVAL

    def _report(self, now: float) -> None:
        assert self._positions is not None
        moved, self._main.unreported = self._main.unreported, {}
        self._positions.report(moved, self._main.cursors)
        self._report_at = now + REPORT_INTERVAL

    # -- the status -----------------------------------------------------------------------------------------------------------

    def _find_handlers(self, message: FindHandlers) -> dict[str, FoundHandler]:
        main = self._main
        found = {name: FoundHandler() for name in self._unregistered}
        has_main = main.handler is not None or main.handler_died or self._context.buffer.state(message.topic).cursor > 0
        for consumer in (*self._by_topic.matching(message.topic), *([main] if has_main else [])):
            found.setdefault(consumer.name, FoundHandler())
            topic = consumer.topics.get(message.topic)
            if topic is not None and topic.cursor == message.seq and topic.error is not None:
                found[consumer.name] = FoundHandler(topic.failures, describe(topic.error))
        return found

    def _troubles(self, announce: bool) -> list[HandlerTrouble]:
        others = (trouble for other in self._others.values() if other.durable for trouble in other.stuck())
        return [*self._main.troubles(announce), *itertools.islice(others, MOST_TROUBLES)]

    def _view(self, wanted: Collection[str]) -> DeliveryView:
        main, acked = self._main, self._acks.acked
        failing = main.failing()
        warnings = [*map(main.warning, failing), *(text for commands in self._commands.values() for text in commands.warnings)]
        for other in self._others.values():
            if other.troubled:
                rows = other.failing()
                failing += rows
                warnings += map(other.warning, rows)
        ended = [warning_kinds.HANDLER_ENDED(text) for consumer in (*self._others.values(), main) if (text := consumer.end_warning())]
        warnings += ended
        # Without a main handler, only the subscribed functions get records.
        if self._acks.others and main.handler is None and not main.handler_died:
            delivered = {name: self._acks.by_all(name, acked.get(name, 0)) for name in wanted}
        else:
            delivered = {name: topic.cursor - 1 if (topic := main.topics.get(name)) else acked.get(name, 0) for name in wanted}
        counters = Counter({**main.counters, "gaps": self._context.gaps})
        counters.update({"handlers_forgotten": self._context.forgotten, "ended handlers now": len(ended)})
        for channel, commands in self._commands.items():
            delivered[channel] = commands.delivered
            counters.update(commands.counters)
        return DeliveryView(delivered, dict(counters), tuple(warnings), failing, dict(main.letters.seen))
