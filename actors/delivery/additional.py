"""Delivers records to an additional handler, and decides where a new one begins.

A handler that begins `now` must get every record that is published after its registration. While the node catches up, older records still
arrive. The handler skips one only if the node can show that it is older: see `AddHandler.committed` and `OldRecords`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from typing import Any, Final, Protocol

import attrs

from coterie.actors.buffer.contract import Gap
from coterie.actors.buffer.messages import NewBatch
from coterie.actors.delivery.ack_sender import Acks, AckSender
from coterie.actors.delivery.consumer import Consumer, DeliveryContext
from coterie.actors.delivery.topic_queue import TopicQueue
from coterie.actors.handler_messages import ALL_TOPICS, OF_PROCESS, BeginRecords
from coterie.actors.messages import RegisterHandler
from coterie.actors.replication.metrics import ReplicationMetrics

# Stored positions have the time of the registration under this key, in milliseconds since the epoch. No topic has this name.
SINCE: Final = ""
# This value replaces the time under `SINCE` once the node has found the cluster, so that a wrong clock can't cause skips later. Positions
# only ever grow.
SETTLED: Final = 1 << 53
ROUNDING: Final = 0.001  # Rounding can make the time of a batch too early by this many seconds.


class HandlerCursors(Protocol):
    """Stores the next record of each topic for each handler, by the handler's name.

    The methods raise StorageError.
    """

    def keep(self, name: str, cursors: Mapping[str, int], /) -> bool: ...

    def everything(self) -> dict[str, dict[str, int]]: ...


@attrs.define(eq=False)
class AddHandler:
    """Deliver to an additional handler.

    Attributes:
        handler: Its registration, with all fields set.
        committed: A log entry that was committed before the registration. Its records may still be on their way to the actor.
        accepted: When the node accepted it, in seconds since the epoch. `start()` may return before the actor gets this message.
    """

    handler: RegisterHandler
    committed: int
    accepted: float = attrs.field(factory=time.time)


@attrs.define(eq=False)
class OldRecords:
    """Marks the records that existed when this node first found the leader.

    Some of them may be newer than a handler, because the node starts before it finds the leader. Their time decides that.

    Attributes:
        index: The last log entry.
        seqs: {topic: last record}. A node outside the quorum uses this instead of `index`.
        clock: No member's clock shows less than `time.monotonic() + clock`. Minus infinity if that is unknown, so that no record is old.
    """

    index: int
    seqs: Mapping[str, int]
    clock: float = -math.inf


def place_of(handler: RegisterHandler) -> tuple[str, str]:
    """Return the key of a consumer. Only `each="process"` has one per process."""
    name = handler.name or ""
    return name if handler.each == "process" else name.partition(OF_PROCESS)[0], handler.each or ""


class AdditionalConsumer(Consumer):
    """The consumer of an additional handler.

    Args:
        metrics: The metrics of this handler alone.

    Attributes:
        durable: With `each="node"` or "cluster", the node stores the positions, and the leader waits for the handler as for the main one. With
            `each="process"`, neither happens, and this consumer ends with the handler.
    """

    def __init__(self, context: DeliveryContext, handler: RegisterHandler, sender: AckSender, metrics: ReplicationMetrics) -> None:
        self.durable, self._sender = handler.each != "process", sender
        super().__init__(context, handler.name or "", Acks(sender if self.durable else None), metrics)
        self.place = place_of(handler)  # A new handler replaces the handler that has the same place.
        self._dormant: dict[str, int] = {}  # This maps each topic that the handler had earlier to its cursor.
        self._new = False  # This is true if the handler has no earlier position.
        # Records from before this time are old, in seconds since the epoch. None means that no record is old.
        self._since: float | None = None
        # This is `_since` on the monotonic clock, because the wall clock may be set before the node finds the leader.
        self._since_monotonic = 0.0
        # Batches up to this Raft index are old (see `AddHandler`). It is 0 unless the handler begins with this registration.
        self.committed = 0
        self._old: OldRecords | None = None
        # This maps each topic to its last record at a late registration. Those records may be old, too.
        self._present: Mapping[str, int] = {}
        self._reached: set[str] = set()  # In these topics, the handler has got past the old records.

    @property
    def troubled(self) -> bool:
        """Whether the handler fails or has ended."""
        return bool(self._failing) or self.handler_died or self.letters.pending

    def flush(self) -> None:
        super().flush()
        if self._acks.troubles_changed:
            self._acks.troubles_changed = False
            self._sender.troubles_changed |= self.durable

    def begin(self, added: AddHandler, known: Mapping[str, int] | None, ends: Mapping[str, int], old: OldRecords | None) -> None:
        """Start to deliver.

        Args:
            known: The handler's stored positions. None if it is new.
            ends: {topic: last record so far}.
        """
        handler = added.handler
        self._new, self._old, now = known is None, old, time.time()
        if known is not None:
            cursors, self._dormant = dict(known), {name: cursor for name, cursor in known.items() if name not in ends}
            self._since = known[SINCE] / 1000 if known.get(SINCE, SETTLED) < SETTLED else None
        elif handler.start_at == "oldest":
            cursors = {}
        elif handler.since is not None:  # The node may already have some of the handler's records.
            cursors, self._since, self._present = {}, min(handler.since, added.accepted), ends
        else:
            cursors, self._since = {name: last + 1 for name, last in ends.items()}, added.accepted
            self.committed = added.committed
        positions = self._add_topics(ends, cursors)
        if self._since is not None:
            self._since_monotonic = time.monotonic() - max(0.0, now - self._since)
            positions[SINCE] = int(self._since * 1000) if old is None else SETTLED
        self._use(handler, positions)

    def replace(self, handler: RegisterHandler, ends: Mapping[str, int]) -> None:
        """Continue with another handler of the same name, which may have other topics."""
        positions = {}
        if handler.topics != self.pattern:
            before = self.cursors() | {name: topic.cursor for name, topic in self.topics.items()}
            for name in before.keys() - ends.keys():
                self._dormant[name] = before[name]
                self._drop(name)
            positions = self._add_topics({name: last for name, last in ends.items() if name not in before}, self._dormant)
        self._use(handler, positions)

    def close(self) -> None:
        """End a consumer that is not `durable`."""
        self.closed, self.handler = True, None
        for name in self._acks.acked.keys() | self.topics.keys():
            self._drop(name)

    def set_handler(self, ref: Any, died: bool = False) -> None:
        if ref is None and not self.durable:
            self.close()
        else:
            super().set_handler(ref, died)

    def _use(self, handler: RegisterHandler, positions: dict[str, int]) -> None:
        self.pattern, self.handler = handler.topics or ALL_TOPICS, handler.ref
        self.keeps_order = handler.keeps_order
        self._note(positions)
        if self.durable:
            self._sender.others.set(self._acks, self.pattern)
        # The cursors are stored before the buffer writer learns of the handler, since the writer would keep all records.
        self._store_cursors()
        self.set_handler(handler.ref)

    def _add_topics(self, ends: Mapping[str, int], cursors: Mapping[str, int]) -> dict[str, int]:
        """Begin these topics at `cursors`, or else at their start. Return the cursors."""
        positions = {}
        for name, last in ends.items():
            positions[name] = cursor = min(cursors.get(name) or 1, last + 1)
            self._acks.acked[name] = last  # `set_handler` lowers this position to what the handler has really handled.
            if cursor <= last:
                self.topics[name] = TopicQueue(name, cursor, last)
        return positions

    def _drop(self, name: str) -> None:
        if (topic := self.topics.pop(name, None)) is not None:
            self._forget(topic)
            self._trials.leave(topic)
        self._acks.acked.pop(name, None)
        self._failing.pop(name, None)
        self._retries.pop(name, None)
        self.letters.drop(name)
        self._metrics.position(name, None)  # Without this, the lag metric of a process would outlive the process.

    # -- positions ------------------------------------------------------------------------------------------------------------

    def _note(self, positions: dict[str, int]) -> None:
        """Store positions that the handler has reached without handling records."""
        if self.durable:
            self._moved.update(positions)
        else:  # The handler's process keeps the positions, and tells the next node where to continue.
            self.handler.send(BeginRecords(positions))

    def _store_cursors(self) -> None:
        if self.durable:
            super()._store_cursors()
        else:
            self._moved = {}

    def _keep_records(self, present: bool) -> None:
        if self.durable:
            super()._keep_records(present)

    # -- old records ----------------------------------------------------------------------------------------------------------

    def set_old(self, old: OldRecords) -> None:
        """Continue in the topics that wait to learn which records are old."""
        self._old = old
        if self._since is not None and not self.closed:
            self._note({SINCE: SETTLED})
            self.resume({})

    def _deliver(self, topic: TopicQueue) -> None:
        if self._since is None or topic.topic in self._reached or self._skip_old(topic, self._since):
            super()._deliver(topic)

    def _skip_old(self, topic: TopicQueue, since: float) -> bool:
        """Skip the old batches in memory. Return whether the next batch is new."""
        old, cursor = self._old, topic.cursor
        if old is not None:
            since = min(since, self._since_monotonic + old.clock)  # The member that has set a batch's time may have a slow clock.
        while topic.batches and 0 < topic.batches[0].index <= self.committed:
            self._move(topic, topic.batches[0].last_seq + 1)
        undecided = False
        while topic.batches and self._may_be_old(batch := topic.batches[0]):
            if batch.time + ROUNDING >= since:
                self._reached.add(topic.topic)  # Times in a topic can decrease, and the handler must not see a hole.
                break
            if old is None:
                undecided = True
                break
            self._move(topic, batch.last_seq + 1)  # Removed records before this batch are old, too.
        if topic.cursor > cursor:
            self._note({topic.topic: topic.cursor})
            if not topic.batches:  # The read continues in the next turn, after the other handlers.
                self._ready[topic.topic] = self._context.due[self] = None
        return bool(topic.batches) and not undecided

    def _may_be_old(self, batch: NewBatch) -> bool:
        old, name = self._old, batch.topic
        return old is None or batch.index <= old.index or batch.last_seq <= max(old.seqs.get(name, 0), self._present.get(name, 0))

    def _removed(self, topic: TopicQueue, gaps: list[Gap]) -> None:
        # In the other case, the removed records may be old. If they are not, `_deliver` finds the hole.
        if self._since is None or not topic.batches:
            super()._removed(topic, gaps)

    def _skip_missing(self, topic: TopicQueue, first: int, last: int) -> None:
        super()._skip_missing(topic, first, last)
        if self._new and first == 1:  # A new handler begins at the oldest record that the node still has, so it has missed nothing.
            self._context.gaps -= 1
