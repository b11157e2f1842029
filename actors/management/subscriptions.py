"""Sends records to subscribers that are not coterie nodes.

These are go-cluster nodes, scripts and other services, which call `cluster.v1.Replication/Subscribe` on the leader. `Tail` serves
`coterie subscribe`. A slow subscriber never delays publishes, because we read its records from the buffer.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

import attrs

from coterie.actors.buffer.contract import BufferState, Gap, ReplicationBuffer
from coterie.actors.buffer.held import INTERNAL
from coterie.actors.buffer.messages import Stored
from coterie.actors.buffer.reader import READ_BYTES, Reader, StoredRecord
from coterie.actors.errors import AlreadyMember, CoterieError, InvalidRequest, NotLeader, Overloaded, Unreachable
from coterie.actors.management.grpc_api import RequestCodec, is_forwarded, refuse_errors
from coterie.actors.management.node_api import Refusal, refuse
from coterie.actors.management.requests import check_id, check_topic
from coterie.actors.replication.messages import Topology
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.proto.command import STATE_TOPIC
from coterie.proto.generated import cluster_pb2 as cluster
from coterie.transport.grpc_server import Call, CallRefused, Method
from coterie.transport.tokens import Role

REPLICATION: Final = "cluster.v1.Replication"
PAUSE: Final = 1.0  # The node checks at this interval, in seconds, that the client of an idle stream is still connected.
READ_BATCHES: Final = 64  # A read takes fewer batches than a reader's default, because a subscriber's window often ends earlier.
STALLED: Final = 30  # A stream ends after this many redeliveries without an acknowledgement.
SHOWN: Final = 60.0  # The metrics still show a subscriber for this many seconds after its stream has ended.
MAX_KNOWN: Final = 1024  # The node remembers this many subscribers. Beyond that, it forgets the one that disconnected first.
MAX_TOPICS: Final = 4096  # The node remembers this many topics for each subscriber.


class SentRecord(NamedTuple):
    topic: str
    data: bytes
    seq: int


@attrs.define(eq=False)
class _Subscriber:
    """The position of a named subscriber."""

    gone: float  # The subscriber's last stream ended at this time.
    # This maps a topic to the seq up to which the subscriber has acknowledged all records.
    acked: dict[str, int] = attrs.field(factory=dict)
    stream: Subscription | None = None
    shown: bool = False  # This is true while the metrics contain the subscriber.


class Subscriptions:
    """The subscribers of a node. Any thread may call the methods.

    A known subscriber continues after its last acknowledgement, and a new one starts with the oldest retained record. A subscriber without
    a name receives only new records. Positions are not on disk. The leader sends them to the other nodes (`take_moved`), so that the next
    leader can continue from there.

    One lock protects all positions. No thread holds the lock while it reads the buffer or sends records.

    Args:
        window: How many records of a topic may be sent to a subscriber before it acknowledges them.
        retry: Seconds after which records without an acknowledgement are sent again.
    """

    def __init__(
        self,
        buffer: ReplicationBuffer,
        state: BufferState,
        *,
        window: int = 1024,
        retry: float = 1.5,
        metrics: ReplicationMetrics | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.lock = threading.Lock()
        self.window, self.retry, self.clock, self.buffer = window, retry, clock, buffer
        self.ends = {topic: stored.next_seq for topic, stored in state.topics.items() if stored.next_seq and topic != STATE_TOPIC}
        # This maps each topic to the seq of its first retained record.
        self._firsts = {topic: state.topics[topic].first_seq for topic in self.ends}
        self._metrics = metrics or ReplicationMetrics()
        self._known: dict[str, _Subscriber] = {}
        self._streams: set[Subscription] = set()
        self._tails: set[Tail] = set()
        self._moved: dict[tuple[str, str], int] = {}  # This maps (subscriber, topic) to a seq that must be sent to the other nodes.
        self._unrepeated: list[tuple[str, str]] = []  # The positions of these (subscriber, topic) pairs must be sent again.
        self._topology = Topology()
        self._stopped = False
        self._counters = {"records sent again": 0, "records passed by retention": 0, "streams stalled": 0, "acks not understood": 0}

    # -- streams --------------------------------------------------------------------------------------------------------------

    def open(self, node_id: str) -> Subscription:
        """Open a stream for a subscriber. Raises NotLeader, Overloaded.

        Args:
            node_id: The subscriber's name, or "" if it has none. If the name already has a stream, the older stream ends.
        """
        with self.lock:
            if self._stopped or not self._topology.leads:
                raise self._topology.not_leader()
            known = self._remember(node_id) if node_id else None
            if known is not None and known.stream is not None:
                known.stream.end(AlreadyMember(f"another stream of {node_id!r} has replaced this stream"))
            stream = Subscription(self, node_id, known.acked if known is not None else None)
            self._streams.add(stream)
            if known is not None:
                known.stream = stream
                self._show(node_id, known)
            self._count_streams()
        return stream

    def tail(self, pattern: str, first: int | None) -> Tail:
        """Open a stream of records for an operator. Raises Unreachable, InvalidRequest.

        Any node can serve it, even without a quorum.
        """
        if pattern == STATE_TOPIC:
            raise InvalidRequest(f"topic={pattern!r} has no records of your application; see `coterie map`, `locks` and `jobs`")
        with self.lock:
            if self._stopped:
                raise Unreachable("this node is stopping; ask another node")
            tail = Tail(self, pattern, first)
            self._tails.add(tail)
        return tail

    @property
    def streaming(self) -> bool:
        return bool(self._streams or self._tails)

    def tail_closed(self, tail: Tail) -> None:
        with self.lock:
            self._tails.discard(tail)

    def closed(self, stream: Subscription) -> None:
        """Remove a stream whose client has disconnected. The caller must hold the lock."""
        if stream in self._streams:
            self._streams.discard(stream)
            known = self._known.get(stream.node_id)
            if known is not None and known.stream is stream:
                known.stream, known.gone = None, self.clock()
            self._count_streams()

    def stored(self, message: Stored) -> None:
        """Wake the streams after the buffer has stored new records."""
        with self.lock:
            topics = [topic for topic in message.topics if topic != STATE_TOPIC]  # Subscribers can't read the shared state.
            for topic in topics:
                self._firsts[topic], self.ends[topic] = message.topics[topic]
            for node_id, known in self._known.items():
                if known.shown:
                    for topic in topics:
                        self._metrics.lag(node_id, topic, self._lag(known, topic))
            for stream in self._streams:
                stream.wake()
            for tail in self._tails:
                tail.stored(topics)

    def set_topology(self, topology: Topology) -> None:
        """Set the topology. If this node has stepped down, ends all streams."""
        with self.lock:
            led, self._topology = self._topology.leads, topology
            if led and not topology.leads:
                for stream in list(self._streams):
                    stream.end(self._topology.not_leader())
                for known in self._known.values():
                    known.shown = False  # The metrics drop all subscribers when the node steps down.

    def stop(self) -> None:
        with self.lock:
            self._stopped = True
            for stream in list(self._streams):
                stream.end(NotLeader())
            for tail in self._tails:
                tail.end()

    # -- acknowledgements -----------------------------------------------------------------------------------------------------

    def ack(self, node_id: str, topic: str, seq: int) -> None:
        """Record that `node_id` has received every record of `topic` up to `seq`.

        A `seq` after the end of the topic counts as the last record. An acknowledgement without a name, or for an unknown topic, only
        increases a counter. Raises NotLeader, Overloaded.
        """
        with self.lock:
            if not self._topology.leads:
                raise self._topology.not_leader()
            end = self.ends.get(topic)
            if not node_id or end is None or not seq:
                self._counters["acks not understood"] += 1
                return
            known, seq = self._remember(node_id), min(seq, end - 1)
            before = known.acked.get(topic, 0)
            if seq > before:
                known.acked[topic] = self._moved[node_id, topic] = seq
                if known.stream is not None:
                    known.stream.acknowledged(topic)
            self._show(node_id, known)
            self._metrics.acked(node_id, topic, max(0, seq - before), max(seq, before))
            self._metrics.lag(node_id, topic, self._lag(known, topic))

    def heard(self, node_id: str, topic: str, seq: int) -> None:
        """Store a subscriber's position that the leader has sent to this node."""
        with self.lock:
            known = self._remember(node_id)
            if len(known.acked) < MAX_TOPICS or topic in known.acked:
                known.acked[topic] = max(seq, known.acked.get(topic, 0))

    def take_moved(self) -> list[tuple[str, str, int]]:
        """Return the positions that changed since the last call, for the other nodes.

        Each is (subscriber, topic, seq).
        """
        with self.lock:
            moved, self._moved = self._moved, {}
        return [(node_id, topic, seq) for (node_id, topic), seq in moved.items()]

    def take_repeated(self, most: int) -> list[tuple[str, str, int]]:
        """Return the next `most` positions in rotation, whether or not they changed.

        The leader sends them again, because a node forgets them when it restarts.
        """
        with self.lock:
            if not most or not self._topology.leads:
                return []
            if not self._unrepeated:
                self._unrepeated = [(node_id, topic) for node_id, known in self._known.items() for topic in known.acked]
            taken, self._unrepeated = self._unrepeated[:most], self._unrepeated[most:]
            return [(node_id, topic, self._known[node_id].acked.get(topic, 0)) for node_id, topic in taken if node_id in self._known]

    # -- metrics and memory ---------------------------------------------------------------------------------------------------

    def tidy(self) -> None:
        """Remove subscribers from the metrics `SHOWN` seconds after they disconnected.

        Must be called every few seconds.
        """
        now = self.clock()
        with self.lock:
            for node_id, known in self._known.items():
                if known.shown and known.stream is None and now - known.gone >= SHOWN:
                    known.shown = False
                    self._metrics.peer_gone(node_id)

    def counters(self) -> dict[str, int]:
        with self.lock:
            return dict(self._counters)

    def count(self, what: str, n: int) -> None:
        """Increase a counter. The caller must hold the lock."""
        self._counters[what] += n

    def _remember(self, node_id: str) -> _Subscriber:
        known = self._known.get(node_id)
        if known is None:
            if len(self._known) >= MAX_KNOWN:
                gone = [(k.gone, name) for name, k in self._known.items() if k.stream is None]
                if not gone:
                    raise Overloaded(f"{MAX_KNOWN} subscribers are connected, which is the limit; subscribe to another node")
                if self._known.pop(min(gone)[1]).shown:
                    self._metrics.peer_gone(min(gone)[1])
            known = self._known[node_id] = _Subscriber(self.clock())
        elif known.stream is None:
            known.gone = self.clock()
        return known

    def _show(self, node_id: str, known: _Subscriber) -> None:
        if not known.shown:
            known.shown = True
            for topic, end in self.ends.items():
                acked = min(known.acked.get(topic, 0), end - 1)
                if acked:
                    self._metrics.acked(node_id, topic, 0, acked)
                self._metrics.lag(node_id, topic, self._lag(known, topic))

    def _lag(self, known: _Subscriber, topic: str) -> int:
        """Return how many retained records of a topic a subscriber has not acknowledged.

        Removed records don't count, because it can never acknowledge them.
        """
        return max(0, self.ends[topic] - max(known.acked.get(topic, 0) + 1, self._firsts[topic]))

    def _count_streams(self) -> None:
        self._metrics.foreign_subscribers(len(self._streams))


class _Position:
    """The position of a stream in one topic.

    Attributes:
        next: The sequence number of the next record to send.
        floor: The sequence number of the last record that retention has removed. It counts as acknowledged.
        since: When the oldest unacknowledged record was last sent.
        stuck: How often the oldest unacknowledged record was sent again.
    """

    __slots__ = ("floor", "next", "since", "stuck")

    def __init__(self, following: int) -> None:
        self.next, self.floor = following, following - 1
        self.since: float | None = None
        self.stuck = 0


class Subscription:
    """An open stream of records.

    The thread that sends them calls `take`. Any thread may call `close`.

    Attributes:
        reason: Why the node ended the stream.
    """

    def __init__(self, subscriptions: Subscriptions, node_id: str, acked: dict[str, int] | None) -> None:
        """Open the stream. The caller must hold the lock of `subscriptions`.

        Args:
            acked: The subscriber's positions, which `subscriptions` keeps up to date. None for a subscriber without a name.
        """
        self.node_id = node_id
        self.reason: CoterieError | None = None
        self._subscriptions, self._acked = subscriptions, acked
        self._changed = threading.Condition(subscriptions.lock)
        self._closed = False
        self._turn = 0
        self._positions = {topic: self._first_position(topic, end) for topic, end in subscriptions.ends.items()}

    def take(self, timeout: float) -> list[SentRecord] | None:
        """Return the next records, in order within each topic.

        Returns an empty list after `timeout` seconds without a record. Returns None when the stream has ended, and then `reason` says why.
        """
        until = self._subscriptions.clock() + timeout
        while True:
            with self._changed:
                if self._closed:
                    return None
                now = self._subscriptions.clock()
                due = self._go_back(now)
                if self.reason is not None:
                    return None
                wanted = self._wanted()
                if not wanted:
                    if now >= until:
                        return []
                    self._changed.wait(max(0.001, min(until, due) - now))
                    continue
            found = self._read(wanted)
            if found:
                return found

    def close(self) -> None:
        with self._changed:
            self._close()

    # -- the caller must hold the lock ----------------------------------------------------------------------------------------

    def end(self, reason: CoterieError) -> None:
        self.reason = reason
        self._close()

    def wake(self) -> None:
        self._changed.notify_all()

    def acknowledged(self, topic: str) -> None:
        position = self._positions.get(topic)
        if position is not None:
            position.since, position.stuck = self._subscriptions.clock(), 0
        self._changed.notify_all()

    def _close(self) -> None:
        self._closed = True
        self._subscriptions.closed(self)
        self._changed.notify_all()

    def _first_position(self, topic: str, end: int) -> _Position:
        if self._acked is None:
            return _Position(end)
        return _Position(min(self._acked.get(topic, 0) + 1, end))

    def _had(self, topic: str, position: _Position) -> int:
        """Return the last record of the topic that never needs to be sent again."""
        return position.next - 1 if self._acked is None else max(position.floor, self._acked.get(topic, 0))

    def _go_back(self, now: float) -> float:
        """Go back to the first unacknowledged record of each topic that is overdue.

        Returns when to check again.
        """
        due = float("inf")
        for topic, position in self._positions.items():
            had = self._had(topic, position)
            if position.next <= had + 1:
                position.next, position.since = had + 1, None
                continue
            if position.since is None:
                position.since = now
            if now - position.since >= self._subscriptions.retry:
                position.stuck += 1
                if position.stuck > STALLED:
                    self._subscriptions.count("streams stalled", 1)
                    self.end(
                        Overloaded(
                            f"{self.node_id!r} has not acknowledged {topic!r} after seq {had}, although the records were sent {STALLED} times; subscribe again and "
                            "call cluster.v1.Replication/Ack, or subscribe without a nodeId, which needs no acknowledgements"
                        )
                    )
                    return due
                self._subscriptions.count("records sent again", position.next - 1 - had)
                position.next, position.since = had + 1, now
            due = min(due, position.since + self._subscriptions.retry)
        return due

    def _wanted(self) -> list[tuple[str, int, int]]:
        """Return the ranges (topic, first, last) that may be sent now.

        Each call starts with a different topic, so that all topics progress.
        """
        wanted = []
        for topic, end in self._subscriptions.ends.items():
            position = self._positions.get(topic)
            if position is None:
                position = self._positions[topic] = _Position(self._acked.get(topic, 0) + 1 if self._acked is not None else 1)
            last = min(end - 1, self._had(topic, position) + self._subscriptions.window) if self._acked is not None else end - 1
            if position.next <= last:
                wanted.append((topic, position.next, last))
        self._turn += 1
        at = self._turn % len(wanted) if wanted else 0
        return wanted[at:] + wanted[:at]

    # -- the caller must not hold the lock ------------------------------------------------------------------------------------

    def _read(self, wanted: list[tuple[str, int, int]]) -> list[SentRecord]:
        found: list[SentRecord] = []
        size = 0
        for topic, first, last in wanted:
            if size >= READ_BYTES:
                break
            reader = Reader(self._subscriptions.buffer, topic, first, self._passed_by)
            records = [SentRecord(topic, record.data, record.seq) for record in reader.records(last, READ_BATCHES)]
            size += sum(len(record.data) for record in records)
            found += records
            with self._changed:
                self._positions[topic].next = reader.cursor
        return found

    def _passed_by(self, gap: Gap) -> None:
        """Note that retention has removed records before the stream has sent them.

        They count as missed only if the subscriber has already received records of the topic.
        """
        with self._changed:
            position = self._positions[gap.topic]
            if self._had(gap.topic, position) or position.next > 1:
                self._subscriptions.count("records passed by retention", gap.first_retained - gap.seq)
            position.floor = gap.first_retained - 1


class Tail:
    """The records of all topics that match a pattern, in the order of each topic.

    Needs no acknowledgements. If retention removes records before they are read, the stream continues with the oldest retained one.

    Args:
        pattern: The name of a topic, with the wildcards `*`, `?` and `[…]`. A wildcard at the beginning doesn't match coterie's own topics.
        first: The first record of each topic. Negative: counted from the end. None: only new records.
    """

    def __init__(self, subscriptions: Subscriptions, pattern: str, first: int | None) -> None:
        """Open the stream. The caller must hold the lock of `subscriptions`."""
        self.closed = False
        self._subscriptions, self._pattern = subscriptions, pattern
        self._wake: Callable[[], object] = lambda: None
        self._next = {
            topic: end if first is None else max(1, first if first >= 0 else end + first)
            for topic, end in subscriptions.ends.items()
            if self._matches(topic)
        }
        self._first = max(1, first or 1)  # Topics that don't exist yet begin at this seq.
        self._behind = dict.fromkeys(self._next)  # These topics may have records to read. They get their turns in this order.

    def on_change(self, wake: Callable[[], object]) -> None:
        """Set the callback for new records and for the end of the stream.

        `wake()` runs in another thread and must not block.
        """
        self._wake = wake

    def take(self) -> list[StoredRecord]:
        """Return about `READ_BYTES` of records at most, without waiting for new ones.

        Raises StorageError.
        """
        while True:
            with self._subscriptions.lock:
                topic = next(iter(self._behind), None)
                if topic is None or self.closed:
                    return []
                del self._behind[topic]
            if records := self._read(topic):
                with self._subscriptions.lock:
                    self._behind[topic] = None
                return records

    def close(self) -> None:
        self.end()
        self._subscriptions.tail_closed(self)

    def end(self) -> None:
        self.closed = True
        self._wake()

    def stored(self, topics: Iterable[str]) -> None:
        """Wake the reader if the buffer has new records of a matching topic.

        The caller must hold the lock of `subscriptions`.
        """
        if matching := [topic for topic in topics if self._matches(topic)]:
            self._behind.update(dict.fromkeys(matching))
            self._wake()

    def _matches(self, topic: str) -> bool:
        if topic.startswith(INTERNAL) and not self._pattern.startswith(INTERNAL):
            return False
        return topic == self._pattern or fnmatchcase(topic, self._pattern)

    def _read(self, topic: str) -> list[StoredRecord]:
        reader = Reader(self._subscriptions.buffer, topic, self._next.get(topic, self._first))
        records = reader.records(most=READ_BATCHES)
        self._next[topic] = reader.cursor
        return records


@attrs.define(frozen=True)
class ReplicationPorts:
    """The functions that do the work of the service.

    By default, they refuse every request. `subscribe` and `ack` raise a CoterieError if this node cannot serve the request.

    Attributes:
        subscribe(node_id): Returns the records for a subscriber. "" means a subscriber without a name.
        ack(node_id, topic, seq, forwarded): Acknowledges all records up to `seq`. `forwarded` means that the leader sent this about one of
            its subscribers.
        is_member(node_id): Returns whether a node of the cluster has this id.
        tail(pattern, first): Returns the records for an operator, see `Tail`.
    """

    subscribe: Callable[[str], Subscription] = refuse
    ack: Callable[[str, str, int, bool], object] = refuse
    is_member: Callable[[str], bool] = lambda node_id: False
    tail: Callable[[str, int | None], Tail] = refuse


def replication_service(ports: ReplicationPorts, refusal_of: Refusal | None = None) -> Mapping[str, Mapping[str, Method]]:
    """Return the methods of `cluster.v1.Replication`, for `GrpcServer`.

    Args:
        refusal_of: `Tls.refusal`, or None if TLS is off. With TLS, only a member itself may subscribe and acknowledge under its id.
    """

    def check_caller(call: Call, node_id: str, forwarded: bool = False) -> None:
        if refusal_of is None or not (forwarded or ports.is_member(node_id)):
            return
        if why := refusal_of(call.certificate, None if forwarded else node_id):
            raise CallRefused("PERMISSION_DENIED", f"nodeId={node_id!r}: {why}")

    def subscribe(body: bytes, call: Call) -> Iterator[bytes]:
        codec = RequestCodec(body)
        with refuse_errors():
            node_id = codec.decode(cluster.SubscribeRequest).node_id
            if node_id:
                check_caller(call, check_id(node_id))
            source = ports.subscribe(node_id)
        call.on_end(source.close)
        call.accept()
        try:
            while not call.over and (records := source.take(PAUSE)) is not None:
                for topic, data, seq in records:
                    yield codec.encode(cluster.SubscribeMessage(topic=topic, data=data, seq=seq))
        finally:
            source.close()
        if source.reason is not None:
            with refuse_errors():
                raise source.reason

    def ack(body: bytes, call: Call) -> bytes:
        codec = RequestCodec(body)
        with refuse_errors():
            request = codec.decode(cluster.AckRequest)
            if request.node_id:  # A subscriber without a name has nothing to acknowledge.
                check_caller(call, check_id(request.node_id), is_forwarded(call))
                ports.ack(request.node_id, check_topic(request.topic), request.seq, is_forwarded(call))
        return codec.encode(cluster.AckResponse())

    return {
        REPLICATION: {"Subscribe": Method("server_stream", subscribe, role=Role.OPERATE), "Ack": Method("control", ack, role=Role.OPERATE)}
    }
