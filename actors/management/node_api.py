"""The gRPC service `coterie.v1.Node`.

Nodes call it to forward requests, to send acknowledgements, and to read each other's records and state. Each open stream occupies a thread
of the server until the peer disconnects.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple, NoReturn, Protocol

import attrs
from google.protobuf.message import Message

from coterie.actors.errors import CoterieError, InvalidRequest, NotLeader
from coterie.actors.management.failures import to_failure
from coterie.actors.management.grpc_api import carry_out, decode, describe, refuse_errors, sendable, wait_for
from coterie.actors.management.requests import check_id, check_op, to_message
from coterie.actors.management.service import ClusterService
from coterie.actors.messages import DeleteTopics, Read, Retention, SetRetention
from coterie.actors.replication.messages import MOST_TROUBLES, HandlerTrouble
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.durations import known_seconds
from coterie.actors.runtime.futures import refused
from coterie.proto.command import COMMANDS_TOPIC
from coterie.proto.errors import WireError
from coterie.proto.generated import node_pb2 as node
from coterie.proto.record_batch import is_name
from coterie.proto.status_warnings import Facts, StatusWarning
from coterie.proto.topic_command import NO_SETTINGS, StoredSettings, TopicCommand, decode_topics, encode_topics
from coterie.transport.grpc_server import Call, CallRefused, Method
from coterie.transport.quota import Quota
from coterie.transport.tokens import Role

READ_PATIENCE: Final = 10.0  # A read waits this many seconds if the caller has set no deadline.
STATE_PATIENCE: Final = 600.0  # The node waits this many seconds for a snapshot of the whole state.
PIECE: Final = 256 << 10  # One message carries this many bytes of a snapshot.
MAX_UNSENT: Final = 1 << 16  # A Forward stream may have this many replies that its peer has not read.
MAX_UNSENT_BYTES: Final = 64 << 20
PAUSE: Final = 1.0  # The node checks at this interval, in seconds, that the peer of an idle stream is still connected.

Refusal = Callable[[bytes, str | None], str]  # This is the type of `Tls.refusal`.
Reply = Callable[[int, bytes | None, Exception | None], None]
# A state is a head (command index, Raft index, number of blocks, bytes) and the blocks.
State = tuple[tuple[int, int, int, int], Iterator[bytes]]
Batch = tuple[str, int, int, int, bytes]  # A batch is (topic, first seq, count, Raft index, data).


class StoredPosition(NamedTuple):
    """The position of a node's handler, as another node has stored it.

    Attributes:
        cursors: {topic: next record}
        known: Whether a position is stored. If not, `cursors` contains the ends of the topics if the request asked for them.
    """

    cursors: dict[str, int]
    known: bool


def encode_cursors(cursors: Mapping[str, int]) -> list[node.TopicCursor]:
    return [node.TopicCursor(topic=topic, next_seq=seq) for topic, seq in cursors.items()]


def decode_cursors(cursors: Iterable[node.TopicCursor]) -> dict[str, int]:
    return {cursor.topic: cursor.next_seq for cursor in cursors}


class FollowSource(Protocol):
    """Provides the batches for one follower."""

    horizon: int  # `take` has returned all batches up to this Raft index.

    def take(self, timeout: float) -> Sequence[Batch] | None:
        """Return the next batches, in order.

        Returns an empty sequence after `timeout` seconds without a batch, and None at the end of the stream.
        """

    def close(self) -> None:
        """End the stream after the follower has disconnected.

        Wakes the thread that waits in `take`.
        """


def refuse(*request: object) -> NoReturn:
    raise NotLeader


@attrs.define(frozen=True)
class NodePorts:
    """The functions that do the work of the service.

    The server's threads call them, so they must not block. By default, the node serves nothing.

    Attributes:
        forwarded(session, forward_id, batch, reply, trace): Publishes a batch that a follower has forwarded. It must then call
            `reply(forward_id, payload, error)` exactly once, from any thread. `trace` is the context of the follower's span, as text.
        session_closed(session): Called when the follower's stream has ended. Later replies to the session can be dropped.
        acks(node_id, {topic: seq}, announce, reads, troubles): Handles a member's acknowledgements. `announce` says whether they include
            all topics. `reads` is the newest log format that the member reads. `troubles` lists its handler's problems, or is None if
            nothing has changed.
        follow(node_id, {topic: next seq}): Returns the batches for that member. Raises a CoterieError if this node cannot serve the member.
        read_from(lease, channel): Returns a future of ReadFrom, which tells another node when its handler for a command channel may answer
            a read.
        renew(node_id, processes): Renews those leases. Returns a future of the number of commands that the member must have applied before the
            renewal counts.
        outcomes(question): Returns a future of the answer to `ChannelPorts.ask_outcomes`.
        compare(question): Returns this replica's digests. See `Comparison.answer`.
        state(at_least, channel): Returns the stored snapshot of a handler's state, or None if it does not contain the command `at_least`.
            The blocks end early if a newer snapshot replaces the stored one.
        reach(): Returns a future of StateReach.
        whole(): Returns a future of WholeState.
        keep_positions(node_id, {topic: next record}): Stores the position of that member's handler. Returns whether none was stored before.
        positions(node_id, ends): Returns the stored position as `StoredPosition`. If there is none and `ends` is set, returns the ends of the topics.
        shortfall({topic: next record}): Returns how many of those records are removed here, and whether one is unreadable. It reads the disk.
        store_settings(settings): Returns the future of a `StoreSettings`.
        stored_settings: Returns an index of the log, and the stored settings, which are at least as new.
        warnings(node_id, texts, failed): Replaces that member's warnings.
        call_back(node_id, raft_addr, grpc_addr): Connects to that member, and returns the fields of `CallBackReply`. It blocks.
    """

    forwarded: Callable[[Hashable, int, bytes, Reply, str], object] = lambda _, forward_id, batch, reply, trace: reply(
        forward_id, None, NotLeader()
    )
    session_closed: Callable[[Hashable], object] = lambda session: None
    store_settings: Callable[[StoredSettings], LightFuture] = attrs.field(default=lambda settings: refused(NotLeader()), kw_only=True)
    stored_settings: Callable[[], tuple[int, StoredSettings]] = attrs.field(default=lambda: (0, NO_SETTINGS), kw_only=True)
    acks: Callable[[str, dict[str, int], bool, int, list[HandlerTrouble] | None], object] = lambda *acks: None
    follow: Callable[[str, dict[str, int]], FollowSource] = refuse
    read_from: Callable[[bool, str], LightFuture] = lambda lease, channel: refused(NotLeader())
    renew: Callable[[str, tuple[str, ...]], LightFuture] = lambda node_id, processes: refused(NotLeader())
    outcomes: Callable[[bytes], LightFuture] = lambda question: refused(NotLeader())
    compare: Callable[[bytes], bytes] = refuse
    state: Callable[[int, str], State | None] = lambda at_least, channel: None
    reach: Callable[[], LightFuture] = lambda: refused(NotLeader())
    whole: Callable[[], LightFuture] = lambda: refused(NotLeader())
    keep_positions: Callable[[str, dict[str, int]], bool] = lambda node_id, cursors: False
    positions: Callable[[str, bool], StoredPosition] = lambda node_id, ends: StoredPosition({}, known=False)
    shortfall: Callable[[dict[str, int]], tuple[int, bool]] = refuse
    warnings: Callable[[str, Sequence[StatusWarning], bool], object] = lambda node_id, texts, failed: None
    call_back: Callable[[str, str, str], tuple[Sequence[str], bool]] = refuse


def encode_reply(forward_id: int, payload: bytes | None, error: Exception | None) -> bytes:
    """Encode a message of the stream `Forward`."""
    if error is None:
        return node.ForwardReply(id=forward_id, ok=True, payload=payload or b"").SerializeToString()
    return node.ForwardReply(id=forward_id, failure=to_failure(error)).SerializeToString()


def take_acks(ports: NodePorts, batch: node.AckBatch) -> None:
    """Pass on a message of the stream `Acks`. Raises InvalidRequest."""
    troubles = None
    if batch.HasField("handler"):
        troubles = [HandlerTrouble(t.topic, t.errors, t.error[:100], t.stuck) for t in batch.handler.troubles[: 2 * MOST_TROUBLES]]
    ports.acks(check_id(batch.node_id), {ack.topic: ack.seq for ack in batch.acks}, batch.announce, batch.reads, troubles)


class ForwardSession:
    """An open Forward stream.

    `answers` holds the encoded replies until the stream's thread sends them. The session ends if the peer leaves too many of them unread.
    """

    def __init__(self, peer: str) -> None:
        self.peer = peer
        self.answers: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._unsent = Quota(MAX_UNSENT, MAX_UNSENT_BYTES)
        self._ended = False

    def __repr__(self) -> str:
        return f"<session of {self.peer}>"

    def reply(self, forward_id: int, payload: bytes | None, error: Exception | None) -> None:
        """Queue a reply. Never blocks. After the end of the session, the reply is lost."""
        answer = encode_reply(forward_id, payload, error)
        if not self._ended and self._unsent.take(len(answer)):
            self.answers.put(answer)
        elif not self._ended:
            self.end()

    def replies(self) -> Iterator[bytes]:
        """Yield the encoded replies until the session ends."""
        while (answer := self.answers.get()) is not None:
            self._unsent.release(len(answer))
            yield answer

    def end(self) -> None:
        self._ended = True
        self.answers.put(None)


def node_service(service: ClusterService, ports: NodePorts, refusal: Refusal | None = None) -> Mapping[str, Mapping[str, Method]]:
    """Return the methods of `coterie.v1.Node`, for `GrpcServer`.

    Args:
        refusal: `Tls.refusal`, or None if TLS is off. With TLS, only nodes may call the methods with the role `node`, each only under its
            own id.
    """
    api = _Node(service, ports, refusal)
    methods = {
        "Read": Method("work", _unary(node.ReadRequest, node.ReadReply, api.read), role=Role.NODE),
        # This method does not use the "work" pool. While many clients wait there for a slow handler, the node would miss its renewals and
        # lose all its locks.
        "ReadIndex": Method("control", _unary(node.ReadIndexRequest, node.ReadIndexReply, api.read_index), role=Role.NODE),
        "Outcomes": Method("work", _unary(node.ReadRequest, node.ReadReply, api.outcomes), role=Role.NODE),
        "Compare": Method("control", _unary(node.ReadRequest, node.ReadReply, api.compare), role=Role.NODE),
        "Transfer": Method("work", _unary(node.TransferRequest, node.TransferReply, api.transfer), role=Role.ADMIN),
        "ChangeTopics": Method("work", _unary(node.ChangeTopicsRequest, node.ChangeTopicsReply, api.change_topics), role=Role.ADMIN),
        "KeepPositions": Method("work", api.keep_positions, role=Role.NODE),
        "Positions": Method("work", api.positions, role=Role.NODE),
        "Shortfall": Method("work", api.shortfall, role=Role.NODE),
        "Clock": Method("control", lambda body, call: node.ClockReply(time=time.time()).SerializeToString(), role=Role.NODE),
        "CallBack": Method("work", api.call_back, role=Role.NODE),
        "ReportWarnings": Method("control", api.report_warnings, role=Role.NODE),
        "Forward": Method("bidi", api.forward, between_nodes=True, role=Role.NODE),
        "Acks": Method("client_stream", api.acks, between_nodes=True, role=Role.NODE),
        "Follow": Method("server_stream", api.follow, between_nodes=True, role=Role.NODE),
        "HandlerState": Method("server_stream", api.handler_state, between_nodes=True, role=Role.NODE),
        "State": Method("server_stream", api.state, between_nodes=True, role=Role.NODE),
    }
    return {"coterie.v1.Node": {name: api.for_nodes(method) if method.role is Role.NODE else method for name, method in methods.items()}}


def _unary[M: Message](
    request: type[M], reply: Callable[..., Message], work: Callable[[M, Call], Message]
) -> Callable[[bytes, Call], bytes]:
    """Return a gRPC method that calls `work`.

    If `work` raises an exception, the reply contains it as a `Failure`.
    """

    def serve(body: bytes, call: Call) -> bytes:
        try:
            return sendable(work(decode(request, body), call).SerializeToString())
        except Exception as error:  # noqa: BLE001
            # Every error is sent to the caller.
            return reply(failure=to_failure(error)).SerializeToString()

    return serve


class _Node:
    def __init__(self, service: ClusterService, ports: NodePorts, refusal: Refusal | None) -> None:
        self._service = service
        self._ports = ports
        self._refusal = refusal

    def for_nodes(self, method: Method) -> Method:
        """Return the method with a check that the caller has the certificate of a node."""
        if self._refusal is None:
            return method

        def serve(request: Any, call: Call) -> Any:
            self._check_caller(call, None)
            return method.serve(request, call)

        return method._replace(serve=serve)

    def _check_caller(self, call: Call, node_id: str | None) -> None:
        """Raise Refused unless the caller's certificate belongs to `node_id`.

        A `node_id` of None accepts any node.
        """
        if self._refusal is not None and (refusal := self._refusal(call.certificate, node_id)):
            raise CallRefused("PERMISSION_DENIED", f"{self._service.node_id} refuses the call: {refusal}")

    def read(self, request: node.ReadRequest, call: Call) -> Message:
        return node.ReadReply(data=carry_out(self._service, Read(check_op(request.op), request.data), call))

    def outcomes(self, request: node.ReadRequest, call: Call) -> node.ReadReply:
        return node.ReadReply(data=wait_for(self._ports.outcomes(request.data), call, READ_PATIENCE))

    def compare(self, request: node.ReadRequest, call: Call) -> node.ReadReply:
        return node.ReadReply(data=self._ports.compare(request.data))

    def read_index(self, request: node.ReadIndexRequest, call: Call) -> Message:
        remaining = call.remaining()
        patience = READ_PATIENCE if remaining is None else remaining
        if request.renews:
            self._check_caller(call, request.renews)
            revision = wait_for(self._ports.renew(request.renews, tuple(request.processes)), call, patience)
            return node.ReadIndexReply(commands=revision, topic=request.topic, renews_clients=True)
        point = wait_for(self._ports.read_from(request.lease, request.topic or COMMANDS_TOPIC), call, patience)
        return node.ReadIndexReply(commands=point.commands, by_lease=point.by_lease, topic=request.topic)

    def transfer(self, request: node.TransferRequest, call: Call) -> Message:
        carry_out(self._service, attrs.evolve(to_message(request), by=describe(call)), call)
        return node.TransferReply()

    def change_topics(self, request: node.ChangeTopicsRequest, call: Call) -> Message:
        if request.HasField("settings"):
            try:
                settings = decode_topics(request.settings).settings or NO_SETTINGS
            except WireError as error:
                raise InvalidRequest(str(error)) from None
            if settings == NO_SETTINGS:
                applied, stored = self._ports.stored_settings()
                return node.ChangeTopicsReply(settings=encode_topics(TopicCommand(settings=stored)), applied=applied)
            wait_for(self._ports.store_settings(settings), call, READ_PATIENCE)
            return node.ChangeTopicsReply()
        records, size, age = [getattr(request, name) if request.HasField(name) else None for name in ("records", "bytes", "age")]
        rule = SetRetention(Retention(request.pattern, records, size, known_seconds(age)))
        carry_out(self._service, DeleteTopics(tuple(request.delete)) if request.delete else rule, call)
        return node.ChangeTopicsReply()

    def keep_positions(self, body: bytes, call: Call) -> bytes:
        with refuse_errors():
            request = decode(node.HandlerPositions, body)
            self._check_caller(call, request.node_id)
            first = self._ports.keep_positions(check_id(request.node_id), decode_cursors(request.cursors))
        return node.PositionsKept(first=first).SerializeToString()

    def positions(self, body: bytes, call: Call) -> bytes:
        with refuse_errors():
            request = decode(node.PositionsRequest, body)
            self._check_caller(call, request.node_id)
            kept = self._ports.positions(check_id(request.node_id), request.ends)
        return node.HandlerPositions(node_id=request.node_id, cursors=encode_cursors(kept.cursors), known=kept.known).SerializeToString()

    def shortfall(self, body: bytes, call: Call) -> bytes:
        with refuse_errors():
            cursors = decode_cursors(decode(node.ShortfallRequest, body).cursors)
            if not all(is_name(topic) and 0 < seq < 1 << 53 for topic, seq in cursors.items()):
                raise InvalidRequest("a cursor is not valid; give the name of a topic, and a sequence number from 1 on")
            missing, unreadable = self._ports.shortfall(cursors)
        return node.ShortfallReply(missing=missing, unreadable=unreadable).SerializeToString()

    def call_back(self, body: bytes, call: Call) -> bytes:
        with refuse_errors():
            request = decode(node.CallBackRequest, body)
            self._check_caller(call, request.node_id)
            closed, suspect = self._ports.call_back(check_id(request.node_id), request.raft_addr, request.grpc_addr)
        return node.CallBackReply(closed=closed, suspect=suspect).SerializeToString()

    def report_warnings(self, body: bytes, call: Call) -> bytes:
        with refuse_errors():
            request = decode(node.WarningReport, body)
            self._check_caller(call, request.node_id)
            facts = [Facts(*(getattr(record, name) for name in Facts._fields)) for record in request.records]
            self._ports.warnings(check_id(request.node_id), list(map(StatusWarning, request.warnings, facts, strict=False)), request.failed)
        return node.WarningsTaken().SerializeToString()

    def forward(self, requests: Iterator[bytes], call: Call) -> Iterator[bytes]:
        session = ForwardSession(call.peer)
        call.on_end(session.end)
        threading.Thread(
            target=self._take_forwarded, args=(session, requests), name=f"{self._service.node_id}/forward-session", daemon=True
        ).start()
        yield from session.replies()

    def _take_forwarded(self, session: ForwardSession, requests: Iterator[bytes]) -> None:
        try:
            for body in requests:
                request = decode(node.ForwardRequest, body)
                self._ports.forwarded(session, request.id, request.batch, session.reply, request.trace)
        except CoterieError as error:  # Without this request, the later requests would be out of order, so the session ends.
            session.reply(0, None, error)
        finally:
            session.end()
            self._ports.session_closed(session)

    def acks(self, requests: Iterator[bytes], call: Call) -> bytes:
        with refuse_errors():
            for body in requests:
                batch = decode(node.AckBatch, body)
                self._check_caller(call, batch.node_id)
                take_acks(self._ports, batch)
        return node.AcksDone().SerializeToString()

    def follow(self, body: bytes, call: Call) -> Iterator[bytes]:
        with refuse_errors():
            request = decode(node.FollowRequest, body)
            self._check_caller(call, request.node_id)
            source = self._ports.follow(check_id(request.node_id), decode_cursors(request.cursors))
        call.on_end(source.close)
        horizon = 0
        try:
            while not call.over and (batches := source.take(PAUSE)) is not None:
                if batches or source.horizon > horizon:
                    horizon = source.horizon
                    yield node.FollowBatches(
                        horizon=horizon,
                        batches=[
                            node.FollowBatch(topic=topic, first_seq=first_seq, count=count, index=index, data=data)
                            for topic, first_seq, count, index, data in batches
                        ],
                    ).SerializeToString()
        finally:
            source.close()

    def handler_state(self, body: bytes, call: Call) -> Iterator[bytes]:
        with refuse_errors():
            request = decode(node.HandlerStateRequest, body)
            found = self._ports.state(request.at_least, request.topic or COMMANDS_TOPIC)
        if found is None:
            return
        (index, log_index, count, size), blocks = found
        yield node.HandlerStatePart(index=index, log_index=log_index, blocks=count, size=size, topic=request.topic).SerializeToString()
        with refuse_errors():
            for block in blocks:
                if call.over:
                    return
                yield node.HandlerStatePart(block=block, topic=request.topic).SerializeToString()

    def state(self, body: bytes, call: Call) -> Iterator[bytes]:
        with refuse_errors():
            request = decode(node.StateRequest, body)
            self._check_caller(call, request.node_id)
            reach = wait_for(self._ports.reach(), call, READ_PATIENCE)
        yield node.StatePart(reach=node.StateReach(applied=reach.applied, empty=reach.empty)).SerializeToString()
        if reach.applied < request.at_least:
            return
        with refuse_errors():
            whole = wait_for(self._ports.whole(), call, STATE_PATIENCE)
        snapshot = whole.snapshot
        with snapshot.content:
            end = node.StateEnd(
                index=snapshot.index,
                term=snapshot.term,
                configuration_index=whole.configuration_index,
                configuration=whole.configuration,
                size=snapshot.size,
            )
            yield node.StatePart(end=end).SerializeToString()
            while not call.over and (piece := snapshot.content.read(PIECE)):
                yield node.StatePart(piece=piece).SerializeToString()
