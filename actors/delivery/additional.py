"""Delivers records to the handlers of a node besides the main one.

Each handler has its own `Delivery` actor and its own positions. When that actor begins, the main `Delivery` tells it where the topics end,
and then passes on all later messages about records. So both see the same records in the same order.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Mapping
from typing import Any, Protocol

import attrs

from coterie.actors.buffer.contract import BufferState, ReplicationBuffer
from coterie.actors.buffer.messages import CursorsMoved, HandlerPresent
from coterie.actors.delivery.actor import Delivery, DeliverySettings, Followed, FollowRecords, OldRecords, OthersAcknowledged
from coterie.actors.delivery.topic_queue import TopicQueue
from coterie.actors.errors import StorageError
from coterie.actors.handler import ALL_TOPICS, OF_PROCESS, BeginRecords
from coterie.actors.messages import DeadLettered, Publish, RegisterHandler
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.runtime import Crash, LightFuture, Ref


class HandlerCursors(Protocol):
    """Stores the next record of each topic for each handler, by the handler's name."""

    def keep(self, name: str, cursors: Mapping[str, int]) -> bool: ...

    def of(self, name: str) -> dict[str, int] | None: ...


class AdditionalDelivery(Delivery):
    """Delivers to one additional handler.

    Args:
        handler: Its registration, with all fields set. With `each="node"`, the node stores its positions, and the leader waits for it as
            for the main handler. With `each="process"`, neither happens, and this actor ends with the handler.
        old: None if not known yet. It then arrives as a message, and a handler that begins `now` waits for it.
        main: The main `Delivery`.
        cursors: Stores the positions. Only used for `each="node"`.
        metrics: The metrics of this handler alone.
    """

    def __init__(
        self,
        node: str,
        buffer: ReplicationBuffer,
        handler: RegisterHandler,
        main: Ref[FollowRecords | OthersAcknowledged],
        writer: Ref[CursorsMoved | HandlerPresent],
        cursors: HandlerCursors,
        emit: Callable[[Any], object],
        publish: Callable[[Publish], LightFuture],
        settings: DeliverySettings,
        old: OldRecords | None,
        metrics: ReplicationMetrics,
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        name = handler.name or ""
        self._old, self._skips_old = old, False
        self._new = True  # whether the handler has no earlier position
        self._registration, self._main, self._cursors = handler, main, cursors
        self._counts = handler.each == "node"
        self._begun = False  # whether the main `Delivery` has answered
        self._first_cursors: dict[str, int] = {}  # where the handler begins
        super().__init__(
            node,
            buffer,
            BufferState({}, (0, 0), ()),
            writer if handler.each == "node" else _Nowhere(),  # type: ignore[arg-type]
            lambda acks: self._acknowledged(acks.acks, acks.announce, acks.troubles),
            lambda leader, acks, announce, troubles: self._acknowledged(acks, announce, troubles),
            lambda event: None if isinstance(event, DeadLettered) else emit(event),  # the main handler's actor reports these
            publish,
            settings,
            _StoredPositions(name, cursors) if self._counts else None,
            handler=name.partition(OF_PROCESS)[0],  # all processes share their dead letters
            pattern=handler.topics or ALL_TOPICS,
            metrics=metrics,
            on_crash=on_crash,
        )
        # Sent by the caller's thread, so that the handler gets all records that are published after its registration.
        self._main.send(FollowRecords(self.ref, self._pattern, self._acks.acked if self._counts else None))

    def on_stop(self) -> None:
        super().on_stop()
        for topic in {*self._acks.acked, *self._topics}:  # otherwise the lag of a process would outlive it
            self._metrics.position(topic, None)

    def on_receive(self, message: Any) -> Any:
        if isinstance(message, Followed):
            return self._begin(message)
        if isinstance(message, OldRecords):
            self._old = message
            if self._skips_old and self._resuming:
                self._resuming, self._ready = False, dict.fromkeys(self._topics)
                self._report_at = time.monotonic() if self._counts else None
                if not self._counts:
                    self._registration.ref.send(BeginRecords(self._first_cursors))
            return None
        return super().on_receive(message)

    def _begin(self, message: Followed) -> None:
        known = self._cursors.of(self._name) if self._counts else self._registration.seen
        self._new = known is None
        first = 1 if known is not None else None  # of topics that are new since the positions were stored
        oldest = self._registration.start_at == "oldest"
        cursors: dict[str, int] = {}
        for topic, last in message.ends.items():
            cursors[topic] = cursor = min((known or {}).get(topic) or first or (1 if oldest else last + 1), last + 1)
            self._acks.acked[topic] = last
            if cursor <= last:
                self._topics[topic] = TopicQueue(topic, cursor, last)
        self._first_cursors, self._skips_old = cursors, known is None and not oldest
        self._begun, self._resuming = True, self._skips_old and self._old is None
        if self._counts:
            self._moved = cursors
        elif not self._resuming:  # until then, the handler must count as new for the next node, which would not skip the old records
            self._registration.ref.send(BeginRecords(cursors))
        self._set_topology(message.topology)
        self._set_handler(self._registration.ref)

    def _deliver(self, topic: TopicQueue) -> None:
        if self._skips_old and self._old is not None:
            cursor = topic.cursor
            self._skip_old(topic, self._old)
            if topic.cursor > cursor and not self._counts:  # the process tells the next node where to continue
                self._registration.ref.send(BeginRecords({topic.topic: topic.cursor}))
            if not topic.batches:
                return  # the buffer has not stored the next records yet, and they may be old, too
        super()._deliver(topic)

    def _skip_old(self, topic: TopicQueue, old: OldRecords) -> None:
        last = min(old.seqs.get(topic.topic, 0), topic.last)
        if topic.cursor <= last:
            self._move(topic, last + 1)
        while True:
            if not topic.batches and topic.behind:
                self._refill(topic)
            front = topic.front(1)
            if front is None or front[0].index > old.index:
                return
            self._move(topic, front[0].last_seq + 1)

    def _skip_missing(self, topic: TopicQueue, first: int, last: int) -> None:
        super()._skip_missing(topic, first, last)
        if self._new and first == 1:  # it begins at the oldest record that the node still has, so it has missed nothing
            self._counters["gaps"] -= 1
        self._acks.troubles_changed = True

    def _move(self, topic: TopicQueue, cursor: int) -> None:
        self._acks.troubles_changed |= topic.error is not None  # otherwise the main `Delivery` would keep the warning about this record
        super()._move(topic, cursor)

    def _set_handler(self, ref: Any, died: bool = False) -> None:
        if not self._begun:
            self._registration = attrs.evolve(self._registration, ref=ref)  # for `_begin`
        elif ref is None and not self._counts:
            self.stop()
        else:
            super()._set_handler(ref, died)

    def _acknowledged(self, topics: Collection[str], announce: bool, troubles: object) -> bool:
        """Report progress and failures to the main `Delivery`.

        The main `Delivery` acknowledges only the records that all handlers have handled.
        """
        view = self._view(()) if troubles is not None else None
        if view is not None:
            self._counters["gaps"] = 0  # the main `Delivery` adds them to its own
        counted = tuple(topics) if self._counts else ()
        return self._main.send(OthersAcknowledged(self.actor_urn, counted, announce and self._counts, view))


class _Nowhere:
    """Replaces the buffer writer, which keeps no records for a single process."""

    def send(self, message: object) -> bool:
        return True


class _StoredPositions:
    """The `HandlerPositions` of one additional handler, in the data directory."""

    def __init__(self, name: str, cursors: HandlerCursors) -> None:
        self._name, self._cursors = name, cursors
        self._moved: dict[str, int] = {}
        self._known = False  # whether the handler has an entry; without one, it would count as new after a restart

    def report(self, moved: Mapping[str, int], everything: Callable[[], Mapping[str, int]]) -> None:
        self._moved.update(moved)
        if self._moved or not self._known:
            with contextlib.suppress(StorageError):  # the disk may be full; the next report comes in a second
                self._cursors.keep(self._name, self._moved)
                self._moved, self._known = {}, True

    def recall(self, ends: bool, done: Callable[[dict[str, int] | None], object]) -> None:
        """Not needed: `AdditionalDelivery` begins with the stored positions."""
