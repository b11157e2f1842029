"""Passes the records of a go-cluster leader to this node's handler.

No quorum stores these records, and each leader restarts their sequence numbers, so we don't write them to the buffer. The handler gets them
with `seq` and `index` 0, and with their origin in the header `FROM`. We detect duplicates only until this node restarts or the leader
changes.
A node outside the quorum can't learn the leader from Raft, so it also asks the go-cluster nodes which node leads.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from typing import Any, ClassVar, Final

import attrs
import pykka

from coterie.actors.errors import describe
from coterie.actors.handler_messages import Deliver, Delivered, SetHandler
from coterie.actors.replication.messages import LinkClosed, Topology
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.runtime import Actor, Crash, LightFuture
from coterie.node.gocluster.client import ForeignClient
from coterie.transport.bugs import bug_of
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged

FROM: Final = "go-cluster"  # A record from a go-cluster leader has this header, with the value "<leader> <term> <seq>".
# This many bytes may wait for the handler. Above this limit the stream is closed, and the leader sends the records again later.
MOST_HELD: Final = 64 << 20
MOST_RECORDS: Final = 256  # One call of the handler actor takes at most this many records.
REMEMBERED: Final = 8192  # The follower remembers this many sequence numbers per topic, which is more than go-cluster's window.
RETRY_PAUSE: Final = 0.5  # A stream or an acknowledgement is retried after this many seconds.
ASK_EVERY: Final = 2.0  # The follower asks who leads at this interval, in seconds.
PATIENCE: Final = 2.0  # The follower waits this many seconds for an answer.

LeaderReported = Callable[[int, str], object]  # The arguments are the term and the leader's id, which is "" if there is no leader.
_NOBODY: Final = ("", 0)


class ReceivedSeqs:
    """Remembers the received sequence numbers of one topic.

    Numbers far below the highest one count as received, because they arrive roughly in order.

    Attributes:
        handled: The highest number that the handler has handled. This number may be acknowledged.
    """

    __slots__ = ("_seen", "handled", "highest")

    def __init__(self) -> None:
        self.highest = self.handled = 0
        self._seen: set[int] = set()

    def add(self, seq: int) -> bool:
        """Add a number. Returns False for a duplicate."""
        if seq in self._seen or seq <= self.highest - REMEMBERED:
            return False
        self._seen.add(seq)
        self.highest = max(self.highest, seq)
        if len(self._seen) > 2 * REMEMBERED:
            self._seen = {s for s in self._seen if s > self.highest - REMEMBERED}
        return True

    def forget(self, seq: int) -> None:
        """Forget the number of an unhandled record, so that we accept the record again."""
        self._seen.discard(seq)


@attrs.define(eq=False)
class _Record:
    stream: int
    topic: str
    data: bytes
    seq: int
    taken: ReceivedSeqs | None = None

    def forget(self) -> None:
        if self.taken is not None:
            self.taken.forget(self.seq)

    def handled(self) -> None:
        if self.taken is not None:
            self.taken.handled = max(self.seq, self.taken.handled)


ForeignFollowerMessage = Topology | SetHandler | LinkClosed | _Record


class ForeignFollower(Actor[ForeignFollowerMessage]):
    """Subscribes to a go-cluster leader and passes its records to the handler.

    Args:
        reported: Called with the term and the leader's id when a go-cluster node names its leader.
    """

    concern: ClassVar[str] = "foreign"

    def __init__(
        self,
        node: str,
        link: ForeignClient,
        reported: LeaderReported,
        *,
        retry: float = 1.5,
        metrics: ReplicationMetrics | None = None,
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self._link, self._reported, self._retry = link, reported, retry
        self._metrics = metrics or ReplicationMetrics()
        self._topology = Topology()
        self._handler: Any = None
        self._following = _NOBODY
        self._complained = _NOBODY  # The last log line about a lost stream named this leader.
        self._leadership = _NOBODY  # `_taken` belongs to this leader and term.
        self._taken: dict[str, ReceivedSeqs] = {}  # This dict maps a topic to the sequence numbers received so far.
        self._stream: Any = None
        self._stream_id = 0
        self._open_at: float | None = None
        self._waiting: deque[_Record] = deque()
        self._held = 0
        self._outstanding: LightFuture | None = None
        self._delivering: list[_Record] = []
        self._attempt = 1
        self._retry_at: float | None = None
        self._repeats = Repeats(FAILURES_EVERY)
        self._acks: dict[str, int] = {}
        self._acking = False
        self._ack_at: float | None = None
        self._ask_at: float | None = None
        self._asked = 0
        self.counters = {
            "foreign records": 0,
            "foreign records again": 0,
            "foreign records not understood": 0,
            "foreign handler errors": 0,
            "foreign streams ended": 0,
        }

    def on_receive(self, message: ForeignFollowerMessage) -> Any:
        if type(message) is _Record:
            self._received(message)
        elif type(message) is Topology:
            self._set_topology(message)
        elif type(message) is SetHandler:
            self._handler = message.ref
            self._follow()
        elif type(message) is LinkClosed:
            if message.link_id == self._stream_id:
                self._lost(message.error)
        else:
            self.log.warning("unexpected message: %r", message)

    def flush(self) -> None:
        if self._waiting and self._outstanding is None and self._retry_at is None and self._handler is not None:
            self._deliver()
        if self._acks and not self._acking and self._ack_at is None:
            self._acknowledge()
        times = (self._open_at, self._retry_at, self._ack_at, self._ask_at)
        self.wake_at(min((when for when in times if when is not None), default=None))

    def on_wake(self, now: float) -> None:
        if self._retry_at is not None and self._retry_at <= now:
            self._retry_at = None
        if self._ack_at is not None and self._ack_at <= now:
            self._ack_at = None
        if self._open_at is not None and self._open_at <= now:
            self._open_at = None
            self._open()
        if self._ask_at is not None and self._ask_at <= now:
            self._ask(now)

    def on_start(self) -> None:
        """Open the stream again after a crash of this actor."""
        if self._following != _NOBODY:
            self._open_at = time.monotonic()
        self.flush()

    def on_stop(self) -> None:
        self._drop_stream()

    # -- the leader -----------------------------------------------------------------------------------------------------------

    def _set_topology(self, topology: Topology) -> None:
        before, self._topology = self._topology, topology
        alone = not topology.in_quorum and bool(topology.foreign) and (not topology.leader_id or bool(topology.foreign_leader))
        if not alone:
            self._ask_at = None
        elif self._ask_at is None:
            self._ask_at = time.monotonic()
        if (before.foreign_leader, before.leader_id, before.term) != (topology.foreign_leader, topology.leader_id, topology.term):
            self._follow()

    def _follow(self) -> None:
        """Subscribe if a go-cluster node leads and this node has a handler.

        Without a handler we don't subscribe, because we must not acknowledge unhandled records.
        """
        topology = self._topology
        wanted = (topology.leader_id, topology.term) if topology.foreign_leader and self._handler is not None else _NOBODY
        if wanted == self._following:
            return
        self._following = wanted
        self._drop_stream()
        self._open_at = None
        if wanted != _NOBODY:
            if wanted != self._leadership:
                self._leadership, self._taken = wanted, {}
            self._open()

    def _open(self) -> None:
        address = self._topology.foreign_leader
        if not address or self._handler is None or self._stream is not None:
            return
        self._stream_id += 1
        me, stream_id = self.ref, self._stream_id
        self._stream = self._link.subscribe(
            address,
            lambda topic, data, seq: me.send(_Record(stream_id, topic, data, seq)),
            lambda error: me.send(LinkClosed(stream_id, error)),
        )
        if self._stream is None:
            self._open_at = time.monotonic() + RETRY_PAUSE

    def _lost(self, error: Exception | None) -> None:
        """Schedule a new stream, and log the error once per leader and term.

        A leader whose management API uses HTTP has no such stream, and only this warning reveals that.
        """
        if error is not None:
            self.counters["foreign streams ended"] += 1
            if self._complained != self._following:
                self._complained = self._following
                self.log.warning(
                    "the stream with the records of the Go leader %s ended and is opened again: %s (go-cluster has this stream only if its management API "
                    'uses gRPC; set MgmtProto to "grpc")',
                    self._following[0],
                    error,
                )
        self._drop_stream()
        self._open_at = time.monotonic() + RETRY_PAUSE

    def _drop_stream(self) -> None:
        """Close the stream. Records that were not handled will be accepted again."""
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.close()
        self._stream_id += 1
        for record in self._waiting:
            if record not in self._delivering:
                record.forget()
        self._waiting.clear()
        self._held = 0
        self._acks.clear()

    def _ask(self, now: float) -> None:
        self._ask_at = now + ASK_EVERY
        topology = self._topology
        members = sorted(topology.foreign)
        address = topology.mgmt_addr.get(members[self._asked % len(members)], "") if members else ""
        self._asked += 1
        if address:
            asked = self._link.status(address, PATIENCE)
            self.when_done(asked, self._answered)

    def _answered(self, asked: LightFuture) -> None:
        if asked.error is None:
            status = asked.get(timeout=0)
            self._reported(status.term, status.leader_id)

    # -- delivery to the handler ----------------------------------------------------------------------------------------------

    def _received(self, record: _Record) -> None:
        if record.stream != self._stream_id:
            return
        if not record.topic or not record.seq:
            self.counters["foreign records not understood"] += 1
            return
        taken = record.taken = self._taken.setdefault(record.topic, ReceivedSeqs())
        if not taken.add(record.seq):
            self.counters["foreign records again"] += 1
            if taken.handled and not self._waiting and self._outstanding is None:
                self._acks[record.topic] = taken.handled  # The leader repeats the record, so it did not receive the acknowledgement.
            return
        self._waiting.append(record)
        self._held += len(record.data)
        if self._held > MOST_HELD:
            self.log.warning(
                "%d bytes from the Go leader wait for the handler, which is the limit; the stream is closed and opened again later",
                self._held,
            )
            self._drop_stream()
            self._open_at = time.monotonic() + self._retry

    def _deliver(self) -> None:
        first = self._waiting[0]
        batch: list[_Record] = []
        for record in self._waiting:
            if record.topic != first.topic or len(batch) == MOST_RECORDS:
                break
            batch.append(record)
        leader, term = self._leadership
        records = [[r.data, None, {FROM: f"{leader} {term} {r.seq}"}] for r in batch]
        future = self._handler.ask(Deliver(first.topic, 0, records, 0, time.time(), self._attempt), block=False)
        self._delivering, self._outstanding = batch, future
        self.when_done(future, self._done)

    def _done(self, future: LightFuture) -> None:
        if future is not self._outstanding:
            return
        batch, self._outstanding, self._delivering = self._delivering, None, []
        if isinstance(future.error, pykka.ActorDeadError):
            self._handler = None
            for record in batch:
                record.forget()
            self._follow()
            return
        result = Delivered.of(future)
        handled = batch[: result.count]
        for record in handled:
            record.handled()
        self.counters["foreign records"] += len(handled)
        if handled:
            self._attempt = 1
            self._metrics.delivered(handled[0].topic, len(handled))
        if not self._waiting or self._waiting[0] is not batch[0]:  # The stream has ended, so the leader sends the other records again.
            for record in batch[len(handled) :]:
                record.forget()
            self._attempt = 1
            return
        for record in handled:
            self._waiting.popleft()
            self._held -= len(record.data)
            self._acks[record.topic] = max(record.seq, self._acks.get(record.topic, 0))
        if result.error is not None:
            self.counters["foreign handler errors"] += 1
            held = self._repeats.held_back((batch[0].topic, bug_of(result.error)))
            if held is not None:
                self.log.warning(
                    "handler failed on a record of %r from the leader, retrying every %g s: %s%s",
                    *(batch[0].topic, self._retry, describe(result.error), not_logged(held)),
                    exc_info=None if held else result.error,
                )
            self._attempt += 1
            self._retry_at = time.monotonic() + self._retry

    # -- acknowledgements -----------------------------------------------------------------------------------------------------

    def _acknowledge(self) -> None:
        """Send the acknowledgement for one topic.

        Only one may be in flight, because go-cluster crashes if two arrive at once.
        """
        address = self._topology.foreign_leader
        if not address:
            self._acks.clear()
            return
        topic, seq = self._acks.popitem()
        self._acking = True
        stream = self._stream_id
        asked = self._link.ack(address, self.node, topic, seq, PATIENCE)
        self.when_done(asked, lambda asked: self._acknowledged(stream, topic, seq, asked.error))

    def _acknowledged(self, stream: int, topic: str, seq: int, error: BaseException | None) -> None:
        self._acking = False
        if error is not None and stream == self._stream_id:
            self._acks[topic] = max(seq, self._acks.get(topic, 0))
            self._ack_at = time.monotonic() + RETRY_PAUSE
