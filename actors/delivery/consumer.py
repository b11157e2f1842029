"""Delivers the committed records of each topic to one handler, in order.

Each topic has a cursor, and at most one `Deliver` of a topic is at the handler. Therefore a topic whose records fail does not delay the
others. A failing record keeps its place, unless its handler is not strict. Without a handler the cursor stays, but the node acknowledges
the records that it stores, so that it does not block publishers. All methods run as part of the `Delivery` actor.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Any, Final
from weakref import WeakValueDictionary

import attrs
import pykka

from coterie.actors.buffer.contract import Gap, ReplicationBuffer
from coterie.actors.buffer.messages import CursorsMoved, HandlerPresent, NewBatch
from coterie.actors.buffer.writer import HANDLER_PATIENCE
from coterie.actors.deliberate import is_deliberate
from coterie.actors.delivery.ack_sender import Acks
from coterie.actors.delivery.dead_letters import Letters
from coterie.actors.delivery.settings import DeliverySettings
from coterie.actors.delivery.skips import Skips
from coterie.actors.delivery.topic_queue import TopicQueue
from coterie.actors.delivery.trials import Trials
from coterie.actors.disk.lmdb_format import Damaged
from coterie.actors.errors import HandlerFailed, RejectRecord, describe
from coterie.actors.handler_messages import ALL_TOPICS, OF_PROCESS, Deliver, Delivered
from coterie.actors.management.shown_letters import read_letter
from coterie.actors.messages import Failing, Publish, ReplicationGap
from coterie.actors.replication.messages import MOST_TROUBLES, HandlerTrouble
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.runtime import Actor, LightFuture, Ref
from coterie.proto.command import CHANNELS
from coterie.proto.status_warnings import StatusWarning
from coterie.transport.bugs import BugLimiter, bug_of
from coterie.transport.limits import FAILURES_EVERY, MAX_KEYS, Repeats, not_logged

MAX_RECORDS: Final = 1024  # One `Deliver` has at most this many records.
FAR_BEHIND: Final = 32  # If this many records wait after a batch, one `Deliver` takes several batches.
MAX_PAUSE: Final = 30.0  # The pauses before a record's retries grow to this many seconds.
STUCK_AFTER: Final = 3  # After this many failures of a record, publishers no longer wait for it. Fewer would end the back-pressure.
MAX_IDLE_TOPICS: Final = 1024  # This many idle topics stay in memory. The others are created again at their next publish.


@attrs.define(eq=False)
class DeliveryContext:
    """What the consumers of one `Delivery` actor share."""

    actor: Actor[Any]
    buffer: ReplicationBuffer
    writer: Ref[CursorsMoved | HandlerPresent]
    emit: Callable[[Any], object]
    publish: Callable[[Publish], LightFuture]
    settings: DeliverySettings
    skips: Skips = attrs.field(factory=Skips)
    term: int = 0
    held: int = 0  # All consumers together hold this many bytes of records in memory.
    gaps: int = 0  # This counts the gaps that all consumers together have skipped.
    forgotten: int = 0  # This counts the named handlers that have ended and have not returned in time.
    # These consumers need a `flush`. The actor visits no others, so idle handlers cost nothing.
    due: dict[Consumer, None] = attrs.field(factory=dict)
    trials: WeakValueDictionary[object, Trials] = attrs.field(factory=WeakValueDictionary)  # Each key is a result of `_process_of`.


def _process_of(handler: Any) -> Any:
    """Return the other process in which a handler runs, or else the handler itself."""
    return getattr(handler, "process", handler)


class Consumer:
    """The positions of one handler, and the records that wait for it.

    Args:
        name: Name of the handler. "" for the main one.

    Attributes:
        topics: Topics without an entry are idle: the handler has handled all acknowledged records.
        keeps_order: Whether a failing record keeps its place. Otherwise it becomes a dead letter after `attempts` failures.
        paused: Whether delivery waits, because the handler's position is not known yet.
        unreported: {topic: cursor}, for the cursors that have moved since the actor last stored them.
        timer: When the actor calls `on_wake` next. Only the actor uses this.
    """

    def __init__(self, context: DeliveryContext, name: str, acks: Acks, metrics: ReplicationMetrics) -> None:
        self._context, self._acks, self._metrics = context, acks, metrics
        self._settings = settings = context.settings
        self.node, self.log = context.actor.node, context.actor.log
        # The name omits the process, so that all processes of a handler share their dead letters.
        self.name, self.pattern = name.partition(OF_PROCESS)[0], ALL_TOPICS
        self.topics: dict[str, TopicQueue] = {}
        self.paused = self.closed = self.keeps_order = False
        self.unreported: dict[str, int] = {}
        self.timer: float | None = None
        self.counters = Counter(delivery_errors=0, redelivered=0, dead_letters=0, dead_letters_skipped=0)
        self.letters = Letters(
            self.node,
            self.name,
            settings.attempts,
            settings.dead_letter_topic,
            settings.retry,
            context.publish,
            self._when_done,
            self._letter_written,
        )
        self._repeats = Repeats(FAILURES_EVERY)
        self._bugs = BugLimiter(MAX_KEYS)
        self._held = 0  # This consumer holds this many bytes of records in memory.
        self._ready: dict[str, None] = {}  # These topics may have records for the handler.
        self._unread: OrderedDict[str, None] = OrderedDict()  # These topics wait for a read of the buffer, which needs room in memory.
        self._retries: dict[str, float] = {}  # This maps a topic to the time when the handler gets its failed record again.
        self._failing: dict[str, TopicQueue] = {}  # In these topics, the handler has not succeeded since its last failure.
        self._moved: dict[str, int] = {}  # This maps topics to cursors that the buffer writer has not been sent yet.
        self._unknown: list[tuple[int, int]] = []  # Each item is an unreported range (first, last) of log entries whose records are lost.
        self.handler: Any = None
        self._trials = Trials()  # The consumers whose handlers are in one process share this object.
        self.handler_died = False  # A dead handler needs a warning, unlike a node that never had a handler.
        self._end_logged = False
        self._expire_at: float | None = None  # At this monotonic time, the node stops keeping records for a named handler that has ended.
        self._handler_since = 0.0  # The handler was registered at this time, in monotonic seconds.
        self._give_up_at: float | None = None  # At this time, the new handler gets the batches that the replaced handler has not finished.

    def flush(self) -> None:
        if self._unknown and self.handler is not None:
            self._report_unknown()
        if (self._ready or self._unread) and not self.paused:
            self._deliver_ready()
        if self._moved:
            self._store_cursors()

    def next_time(self) -> float | None:
        """Return when to call `on_wake`."""
        times = (*self._retries.values(), self.letters.next_time(), self._give_up_at, self._expire_at)
        return min((when for when in times if when is not None), default=None)

    def on_wake(self, now: float) -> None:
        for name in [name for name, when in self._retries.items() if when <= now]:
            del self._retries[name]
            self._ready[name] = None
        if self._give_up_at is not None and self._give_up_at <= now:
            self._give_up_at = None
            for topic in self.topics.values():
                if topic.outstanding is not None and topic.started < self._handler_since:
                    topic.outstanding = None
                    topic.attempt += 1
                    self._ready[topic.topic] = None
        if self._expire_at is not None and self._expire_at <= now:
            self._expire()
        self.letters.resend(now)
        self._context.due[self] = None

    def finish(self, until: float) -> None:
        """Wait up to the monotonic time `until` for the handler to finish its records."""
        for topic in self.topics.values():
            if topic.outstanding is not None:
                with contextlib.suppress(Exception):  # If the handler raised an error, died, or does not return, its progress is unknown.
                    topic.outstanding.get(timeout=max(0.0, until - time.monotonic()))
                    self._advance(topic, Delivered.of(topic.outstanding).count)
        if self._moved:
            self._store_cursors()

    def _when_done(self, future: LightFuture, then: Callable[[LightFuture], object]) -> None:
        self._context.actor.when_done(future, partial(self._continue, then))

    def _continue(self, then: Callable[[LightFuture], object], future: LightFuture) -> None:
        if not self.closed:
            self._context.due[self] = None
            then(future)

    # -- new records ----------------------------------------------------------------------------------------------------------

    def _topic(self, name: str) -> TopicQueue:
        topic = self.topics.get(name)
        if topic is None:
            acked = self._acks.acked.get(name, 0)
            topic = self.topics[name] = TopicQueue(name, acked + 1, acked)
            self._show_position(name, acked)
        return topic

    def arrived(self, batch: NewBatch) -> bool:
        """Take a committed batch. Return False if the batch is already known."""
        topic = self._topic(batch.topic)
        before = topic.held
        if not topic.arrived(batch, self.handler is not None and self._has_room()):
            return False
        self._count_memory(topic.held - before)
        self._ready[batch.topic] = self._context.due[self] = None
        if self.handler is None:
            self._acks.acknowledge(batch.topic, batch.last_seq)
        return True

    def restored(self, name: str, next_seq: int) -> None:
        """Continue in a topic after the node has installed a snapshot.

        The snapshot's records are in the buffer. Missing records are reported as a gap.
        """
        topic = self._topic(name)
        topic.last = max(topic.last, next_seq - 1)
        self._ready[name] = self._context.due[self] = None
        if self.handler is None:
            self._acks.acknowledge(name, topic.last)

    def lacks_entries(self, entries: tuple[int, int]) -> None:
        """Note the (first, last) log entries whose records this node will never have."""
        self._unknown.append(entries)
        self._context.due[self] = None

    def _report_unknown(self) -> None:
        """Report log entries whose records are lost.

        Their topics are unknown, so no cursor moves.
        """
        unknown, self._unknown = self._unknown, []
        for first, last in unknown:
            self._context.gaps += 1
            self._context.emit(ReplicationGap(time=time.time(), term=self._context.term, first_index=first, last_index=last))

    def stored(self, name: str, first: int) -> None:
        """Continue after the buffer has changed a topic, which now begins at `first`."""
        topic = self.topics.get(name)
        if topic is None or self.handler is None or topic.cursor > topic.last:
            return
        self._ready[name] = self._context.due[self] = None
        if topic.cursor < first:
            # The record at the cursor was deleted: drop the topic's records from memory, so that the gap is reported.
            self._forget(topic)
            self._retries.pop(name, None)

    # -- memory ---------------------------------------------------------------------------------------------------------------

    def _has_room(self) -> bool:
        """Return whether more records may wait in memory.

        A handler without any always has room, so that handlers that hang don't delay the others.
        """
        limit = self._settings.memory
        return self._held < limit and (not self._held or self._context.held < 2 * limit)

    def _count_memory(self, size: int) -> None:
        self._held += size
        self._context.held += size

    def _forget(self, topic: TopicQueue) -> None:
        self._count_memory(-topic.held)
        topic.forget()

    def _make_room(self) -> bool:
        """Return whether there is room for a read of the buffer.

        Topics with a failing record give up their memory first, because they may never get further.
        """
        if self._held and not self._has_room():
            for topic in self._failing.values():
                if topic.outstanding is None:
                    self._forget(topic)
        return not self._held or self._has_room()

    def _refill(self, topic: TopicQueue) -> None:
        """Read the next batches from the buffer.

        If the buffer has not stored them yet, the buffer writer sends `Stored` later.
        """
        before, gaps = topic.held, list[Gap]()
        try:
            topic.refill(self._context.buffer, gaps.append)
        except Damaged:
            self._met_damage(topic)
        self._count_memory(topic.held - before)
        self._removed(topic, gaps)

    def _met_damage(self, topic: TopicQueue) -> None:
        """Let only this topic wait for the repair. The buffer has reported the damage."""

    def _removed(self, topic: TopicQueue, gaps: list[Gap]) -> None:
        """Skip the records that a read has found removed."""
        for gap in gaps:  # A read can find several gaps, because the writer removes records until it knows of the handler.
            self._skip_missing(topic, topic.cursor, gap.first_retained - 1)

    # -- the handler ----------------------------------------------------------------------------------------------------------

    def set_handler(self, ref: Any, died: bool = False) -> None:
        """Deliver to `ref` from now on. None: keep the records for the next handler."""
        self._context.due[self] = None
        self.handler, self.handler_died, self._handler_since = ref, died, time.monotonic()
        # A new version of the service may have removed a named handler. Without its main handler, a node is never complete.
        self._expire_at, self._end_logged = self._handler_since + HANDLER_PATIENCE if died and self.name else None, False
        self.letters.withdraw()
        self._keep_records(ref is not None)
        before, self._trials = self._trials, Trials() if ref is None else self._context.trials.setdefault(_process_of(ref), Trials())
        for topic in self.topics.values():
            before.leave(topic)
            if ref is None:
                self._forget(topic)
                self._acks.acknowledge(topic.topic, topic.last)
            elif self._acks.acked.get(topic.topic, 0) >= topic.cursor:
                # These records were stored and acknowledged without a handler, but not delivered yet.
                self._acks.withdraw(topic.topic, topic.cursor - 1)
                topic.since = 0.0
            topic.failures = topic.errors = 0
            if not self.letters.holds(topic.topic):
                topic.error = None
            self._ready[topic.topic] = None
        for name, seq in (self._acks.acked | {name: topic.cursor - 1 for name, topic in self.topics.items()}).items():
            if name not in CHANNELS:
                self._show_position(name, seq)
        self._retries.clear()
        self._failing.clear()
        for topic in self.topics.values():
            self._suspect(topic)
        self._acks.troubles_changed = True
        if ref is not None and any(topic.outstanding is not None for topic in self.topics.values()):
            self._give_up_at = self._handler_since + self._settings.retry

    def _expire(self) -> None:
        """Stop warning of a handler that has ended. From now on, its budget applies.

        Its positions stay, so it continues with the retained records if it returns.
        """
        self._expire_at, self.handler_died = None, False
        self._context.forgotten += 1
        for name in self._acks.acked.keys() | self.topics.keys():
            self._metrics.position(name, None)
        self.log.warning(
            "the handler %r has not returned for %g s; its records wait within position_budget, until you forget its position",
            self.name,
            HANDLER_PATIENCE,
        )

    def _keep_records(self, present: bool) -> None:
        self._context.writer.send(HandlerPresent(present, self.name, self.pattern))

    def _deliver_ready(self) -> None:
        ready, self._ready = self._ready, {}
        if self.handler is None:
            self._unread.clear()
            return
        for name in ready:
            topic = self._deliverable(name)
            if topic is not None and not topic.batches and topic.behind:
                self._unread[name] = None
            elif topic is not None:
                self._deliver(topic)
                if topic.idle and len(self.topics) > MAX_IDLE_TOPICS:
                    del self.topics[name]
        while self._unread and self._make_room():  # If there is no room, the reads continue after the handler's next answer.
            if not self._context.actor.may_block:
                self._context.due[self] = None
                self._context.actor.finish_later()
                return
            topic = self._deliverable(self._unread.popitem(last=False)[0])
            if topic is not None:
                if not topic.batches and topic.behind:
                    self._refill(topic)
                self._deliver(topic)

    def _deliverable(self, name: str) -> TopicQueue | None:
        """Return a topic, unless it waits for the handler, a retry or a dead letter."""
        topic = self.topics.get(name)
        return None if topic is None or topic.outstanding is not None or name in self._retries or self.letters.holds(name) else topic

    def _deliver(self, topic: TopicQueue) -> None:
        hole = topic.hole()
        if hole is not None:
            self._skip_missing(topic, *hole)
        if not topic.batches:
            return
        skips = self._context.skips
        if topic.batches[0].time < skips.doubtful_until:
            skips.load()
            return
        skipped = skips.first_from(self.name, topic.topic, topic.cursor)
        if skipped == topic.cursor:
            self._skip(topic)
            return
        if topic.lone_deaths and topic.error is not None and self._is_spent(topic):
            self._set_aside(topic, topic.error)
            return
        # A record that keeps its place needs no trial, which would delay the other topics at each of its attempts.
        is_tried = topic.is_suspect and not self.keeps_order and self.letters.limit > 0
        trials = self._trials
        if (is_tried or trials.has_suspects) and trials.must_wait(topic, is_tried, time.monotonic(), partial(self._end_pause, topic.topic)):
            self._retries[topic.topic] = trials.until
            return
        most = 1 if topic.cursor < topic.singly_until else MAX_RECORDS
        if skipped is not None:
            most = min(most, skipped - topic.cursor)
        front = topic.front(most)
        if front is None:
            return
        batch, records = front
        if topic.attempt > 1:
            self.counters["redelivered"] += 1
            self._metrics.redelivered(topic.topic, 1)
        letters = None
        if topic.topic == self.letters.topic:
            letters = [read_letter(seq, batch.time, record) for seq, record in enumerate(records, topic.cursor)]
        message = Deliver(topic.topic, topic.cursor, records, batch.index, batch.time, topic.attempt, self.node, batch.trace, letters)
        # A round trip to a busy process takes several milliseconds, so send several batches when far behind.
        # With few records, prefer exact positions, so that a crash repeats fewer records.
        if topic.last - batch.last_seq >= FAR_BEHIND and letters is None and topic.attempt == 1:
            message.later = topic.after_front(most)
        topic.started = time.monotonic()
        if not topic.errors and topic.since:
            topic.since = topic.started
        # A process that has ended already never gets the record.
        may_count = topic.is_suspect and self.handler.is_alive() and _process_of(self.handler).is_alive()
        topic.outstanding = future = self._send(message)
        trials.sent(future)
        self._context.actor.when_done(future, partial(self._answered, topic, message, trials, may_count), at_once=True)

    def _send(self, message: Deliver) -> LightFuture:
        answer: LightFuture = self.handler.ask(message, block=False)
        return answer

    def _answered(self, topic: TopicQueue, message: Deliver, trials: Trials, may_count: bool, future: LightFuture) -> None:
        was_alone = trials.answered(topic, future)  # The other consumers of the process need this even if this one is closed.
        if self.closed:
            return
        self._context.due[self] = None
        self._done(message.topic, future)
        if isinstance(future.error, pykka.ActorDeadError) and self.topics.get(message.topic) is topic and topic.cursor == message.first_seq:
            topic.lone_deaths += may_count and was_alone
            self._died(topic, sum(len(batch.records) for batch in message.batches()))

    def _done(self, name: str, future: LightFuture) -> None:
        topic = self.topics.get(name)
        if topic is None or topic.outstanding is not future:
            return  # The handler was replaced, and the new handler gets the batch.
        topic.outstanding = None
        self._ready[name] = None
        if isinstance(future.error, pykka.ActorDeadError):
            if self.handler is not None and self.handler.actor_stopped.is_set():
                # The level is only info, because this also happens at each normal stop, and the status has a warning.
                self.log.info("the handler actor has stopped; records wait for a new one")
                self.set_handler(None, died=True)
            return
        result = Delivered.of(future)
        self._metrics.delivery_seconds(time.monotonic() - topic.started)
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
        self.counters["delivery_errors"] += 1
        topic.attempt += 1
        topic.errors += 1
        topic.failures += by_handler
        self._note_error(topic, error)
        name, seq, text = topic.topic, topic.cursor, describe(error)
        # A topic function with `unfit="letter"` rejects an unfit record, which is no deliberate error.
        rejected = by_handler and (is_deliberate(error) or isinstance(error, RejectRecord))
        pause = self._pause(topic.failures)
        if not rejected and (line := self._bugs.admit(bug_of(error), name)) is not None:
            self.log.warning(
                "handler failed on %r seq %d, retrying %s %g s: %s%s",
                *(name, seq, "in" if self.keeps_order else "every", pause, text, not_logged(line.held)),
                exc_info=error,
            )
        if rejected or (by_handler and self._is_spent(topic)):
            self._set_aside(topic, error)
        else:
            self._retries[name] = time.monotonic() + pause

    def _died(self, topic: TopicQueue, count: int) -> None:
        """Note that the handler has ended while it had `count` records."""
        topic.deaths += 1
        if topic.deaths > 1:  # A single death proves nothing, because each normal stop looks the same.
            topic.singly_until = max(topic.singly_until, topic.cursor + count)
        self._suspect(topic)

    def _suspect(self, topic: TopicQueue) -> None:
        """Treat a record as failing if its handlers keep ending while they have it."""
        if not topic.is_suspect:
            return
        # Failures can make a dead letter, unless the record keeps its place. So a death that another record may have caused is no failure.
        topic.failures = max(topic.failures, topic.deaths if self.keeps_order else topic.lone_deaths)
        company = " alone" if topic.lone_deaths else ", but another record may be the cause"
        self._note_error(topic, HandlerFailed(f"its process or its actor has ended while it had this record{company}"))
        # The pause begins when a handler is there, so that the other topics get their turn. Jitter parts the topics that died together.
        self._retries[topic.topic] = time.monotonic() + self._pause(topic.deaths) * random.uniform(0.5, 1.0)

    def _note_error(self, topic: TopicQueue, error: BaseException) -> None:
        if topic.error is None:
            topic.failing_since = time.monotonic()
        topic.error, topic.raised = error, type(error).__name__
        topic.is_stuck |= max(topic.failures, topic.deaths) >= STUCK_AFTER
        # The latest failure comes last, so that reports of a limited size reach every topic in turn.
        self._failing.pop(topic.topic, None)
        self._failing[topic.topic] = topic
        self._acks.troubles_changed = True

    def _pause(self, failures: int) -> float:
        """Return the seconds until the next attempt."""
        first = self._settings.retry
        return min(first * (1 << min(max(failures - 1, 0), 16)), max(first, MAX_PAUSE)) if self.keeps_order else first

    def _is_spent(self, topic: TopicQueue) -> bool:
        """Return whether the record at the cursor has had all its attempts."""
        return not self.keeps_order and 0 < self.letters.limit <= topic.failures

    def _set_aside(self, topic: TopicQueue, error: BaseException) -> None:
        """Make the record at the cursor a dead letter. A letter itself is only skipped."""
        name = topic.topic
        if name == self.letters.topic:
            self.counters["dead_letters_skipped"] += 1
            text = f"skipped {name!r} seq {topic.cursor} after {topic.failures} failures: {describe(error)}"
            self._log_seldom(("skipped", name), self.log.error, text)
            self._pass_record(topic)
        elif not self.letters.write(topic, error):
            self._retries[name] = time.monotonic() + self._settings.retry

    def _pass_record(self, topic: TopicQueue) -> None:
        """Continue after the record at the cursor, which the handler has not handled."""
        self._advance(topic, 1)
        self._ready[topic.topic] = self._context.due[self] = None

    def _letter_written(self, name: str, letter: int) -> None:
        topic = self._topic(name)
        self.counters["dead_letters"] += 1
        self._metrics.dead_letter(name)
        text = describe(topic.error) if topic.error is not None else ""
        self._log_seldom(("letter", name), self.log.error, f"{name!r} seq {topic.cursor} became dead letter {letter}: {text}")
        self._pass_record(topic)

    def _log_seldom(self, key: Hashable, log: Callable[..., None], text: str) -> None:
        """Log a failure, unless one with the same key was logged recently."""
        held = self._repeats.held_back(key)
        if held is not None:
            log("%s%s", text, not_logged(held))

    # -- the operator's orders ------------------------------------------------------------------------------------------------

    def end_pauses(self, topic: str | None) -> None:
        """Retry the failing record of a topic now. None: those of all topics."""
        for name in [name for name in self._retries if topic in (None, name)]:
            self._end_pause(name)

    def _end_pause(self, name: str) -> None:
        self._retries.pop(name, None)
        self._ready[name] = self._context.due[self] = None

    def look_again(self) -> None:
        """Continue in the topics that have waited for the skips."""
        self._ready |= dict.fromkeys(self.topics)
        self._context.due[self] = None

    def _skip(self, topic: TopicQueue) -> None:
        """Pass the record at the cursor, whose letter the operator's request has written."""
        self.log.info("%r seq %d is skipped, as an operator has ordered", topic.topic, topic.cursor)
        topic.errors = 0
        self._acks.troubles_changed |= self._failing.pop(topic.topic, None) is not None
        self._pass_record(topic)

    # -- cursors --------------------------------------------------------------------------------------------------------------

    def _advance(self, topic: TopicQueue, count: int) -> None:
        """Move the cursor past `count` handled, skipped or dead-lettered records."""
        self._move(topic, topic.cursor + count)
        self._metrics.delivered(topic.topic, count)

    def _move(self, topic: TopicQueue, cursor: int) -> None:
        before = topic.held
        if cursor != topic.cursor:
            topic.deaths = topic.lone_deaths = 0
            topic.is_stuck = False
            if self._trials.has_suspects:
                self._trials.leave(topic)
            self._retries.pop(topic.topic, None)
        topic.advance(cursor - topic.cursor)
        self._count_memory(topic.held - before)
        topic.attempt, topic.failures, topic.error = 1, 0, None
        self._moved[topic.topic] = cursor
        self._acks.acknowledge(topic.topic, cursor - 1)
        self._show_position(topic.topic, cursor - 1)

    def _skip_missing(self, topic: TopicQueue, first: int, last: int) -> None:
        self._context.gaps += 1
        where = {"topic": topic.topic, "first_missing": first, "last_missing": last}
        self.log.warning("records %d to %d of %r were removed before this node delivered them", first, last, topic.topic, extra=where)
        self._move(topic, last + 1)
        self._context.emit(
            ReplicationGap(time=time.time(), term=self._context.term, topic=topic.topic, first_missing=first, last_missing=last)
        )

    def _show_position(self, topic: str, seq: int) -> None:
        """Update the position in the metrics.

        A node that never had a handler has no position, but a node whose handler died has one.
        """
        self._metrics.position(topic, seq if self.handler is not None or self.handler_died else None)

    def _store_cursors(self) -> None:
        moved, self._moved = self._moved, {}
        self._context.writer.send(CursorsMoved(moved, self.name))
        self.unreported |= moved

    def resume(self, cursors: Mapping[str, int]) -> int:
        """End the pause, and skip ahead to `cursors`. Return the number of these topics."""
        ahead = {name: cursor for name, cursor in cursors.items() if name not in CHANNELS and cursor > 1}
        for name, cursor in ahead.items():
            topic = self._topic(name)
            self._move(topic, max(cursor, topic.cursor))
        self.paused, self._ready = False, dict.fromkeys(self.topics)
        self._context.due[self] = None
        return len(ahead)

    def cursors(self) -> dict[str, int]:
        """Return {topic: next seq} for the topics in which the handler has progressed."""
        idle = {name: acked + 1 for name, acked in self._acks.acked.items() if name not in self.topics and name not in CHANNELS}
        return idle | {name: topic.cursor for name, topic in self.topics.items() if topic.cursor > 1}

    # -- reports --------------------------------------------------------------------------------------------------------------

    def troubles(self, announce: bool) -> list[HandlerTrouble]:
        """Return the topics in which the handler fails.

        An announcement also includes the topics in which the handler doesn't return. The current leader notices such topics itself, but a
        new leader doesn't know them yet.
        """
        late = time.monotonic() - self._settings.limits.slow_member_timeout
        found = [topic for topic in self.topics.values() if topic.outstanding is not None and topic.since < late] if announce else []
        topics = {topic.topic: topic for topic in islice((*reversed(self._failing.values()), *found), MOST_TROUBLES)}.values()
        return [HandlerTrouble(topic.topic, topic.errors, topic.raised, topic.is_stuck or topic.since < late) for topic in topics]

    def stuck(self) -> Iterator[HandlerTrouble]:
        """Yield the topics for which publishers must not wait, the latest failure first."""
        return (
            HandlerTrouble(topic.topic, topic.errors, topic.raised, True) for topic in reversed(self._failing.values()) if topic.is_stuck
        )

    def failing(self) -> tuple[Failing, ...]:
        """Return the failing records, each of which blocks its topic."""
        return self.letters.failing(self.topics.values())

    def warning(self, row: Failing) -> StatusWarning:
        return self.letters.warning(row, 0 if self.keeps_order else self.letters.limit)

    def end_warning(self) -> str:
        """Return a warning if records wait for a handler that has ended, else "".

        Logs it once. The end itself is no warning, because it is part of each normal stop.
        """
        if not self.handler_died or all(topic.cursor > topic.last for topic in self.topics.values()):
            return ""
        if self.name:
            remedy = "register it again; if you have removed it, forget its position with `coterie topics forget`"
            text = f"the handler {self.name!r} has ended on {self.node}, and its records wait; {remedy}"
        else:
            text = f"the handler actor is dead on {self.node}; records are kept until a new handler is registered"
        if not self._end_logged:
            self._end_logged = True
            self.log.warning("%s", text)
        return text
