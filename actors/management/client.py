"""Sends requests to other nodes over gRPC, and opens streams to them.

A request never blocks. It returns a `LightFuture` with the result, or with the error that `failures.from_answer` derives from the answer.
An acknowledgement that cannot be sent is dropped, since every later acknowledgement covers the same records.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError, Message
from opentelemetry.trace import SpanContext

from coterie.actors.buffer.contract import StoredBatch
from coterie.actors.buffer.messages import SettingsKnown
from coterie.actors.buffer.reader import Shortfall
from coterie.actors.errors import CoterieError, Indeterminate, NotLeader, Unreachable
from coterie.actors.management.access import ON_BEHALF_OF
from coterie.actors.management.failures import from_answer, from_failure
from coterie.actors.management.grpc_api import FORWARDED
from coterie.actors.management.messages import StateEnd, StateReach
from coterie.actors.management.node_api import StoredPosition, decode_cursors, encode_cursors
from coterie.actors.management.requests import parse_status
from coterie.actors.messages import Applied, Joined, Left, Published, Retention
from coterie.actors.replication.messages import HandlerTrouble, ReadFrom
from coterie.actors.runtime import LightFuture
from coterie.actors.tracing import headers_of
from coterie.proto import cluster_json
from coterie.proto.command import COMMANDS_TOPIC, STATE_TOPIC
from coterie.proto.errors import WireError
from coterie.proto.formats import NEWEST_FORMAT
from coterie.proto.generated import client_pb2 as client
from coterie.proto.generated import cluster_pb2 as cluster
from coterie.proto.generated import node_pb2 as node
from coterie.proto.status_warnings import StatusWarning
from coterie.proto.topic_command import NO_SETTINGS, StoredSettings, TopicCommand, decode_topics, encode_topics
from coterie.transport.direct_stream import DirectStream
from coterie.transport.grpc_client import CallResult, ChannelPool, ClientStream, Metadata
from coterie.transport.sites import headers_for

_MANAGEMENT: Final = "/cluster.v1.Management/"
_REPLICATION: Final = "/cluster.v1.Replication/"
_CLIENT: Final = "/coterie.v1.Client/"
_NODE: Final = "/coterie.v1.Node/"
# A session remembers this many batches that never reached the leader. The outcome of earlier ones counts as unknown.
MAX_REFUSED: Final = 1024

M = TypeVar("M", bound=Message)
OnReply = Callable[[int, bytes | None, Exception | None], None]
OnClosed = Callable[[Exception | None], None]


class NodeClient:
    """Sends requests to other nodes.

    In all methods, `address` is the host:port of the other node's gRPC server.

    Args:
        forwarded: Whether to mark requests as forwarded, so that the other node does not forward them again. Only nodes set this.
        as_json: Whether to send the messages of `cluster.proto` and `client.proto` as JSON, which nodes of go-cluster also understand.
        token: The token to send with every call. Nodes need no token, since they have a certificate.
        data_dir: The data directory that the other node must have, or "" for any.
    """

    def __init__(
        self, pool: ChannelPool, node_id: str = "", forwarded: bool = True, as_json: bool = False, token: str = "", data_dir: str = ""
    ) -> None:
        self._json = as_json
        self._pool = pool
        self._node_id = node_id
        self._metadata = (*([FORWARDED] if forwarded else []), *([("authorization", f"Bearer {token}")] if token else []))
        self._metadata += tuple(headers_for(data_dir).items())

    # -- requests -------------------------------------------------------------------------------------------------------------

    def write(self, address: str, op: str, data: bytes, timeout: float, trace: SpanContext | None = None) -> LightFuture:
        """Send a write to the leader's handler. Returns the result as bytes."""
        request = cluster.AppWriteRequest(op=op, data=data)
        return self._call(address, _MANAGEMENT + "AppWrite", request, timeout, cluster.AppWriteResponse, lambda r: r.data, trace=trace)

    def publish(self, address: str, topic: str, data: bytes, timeout: float) -> LightFuture:
        """Publish with the gRPC method that go-cluster has too.

        Returns Published. Its seq and index are 0, because the answer does not contain them.
        """
        request = cluster.AppSyncRequest(topic=topic, data=data)
        return self._call(address, _MANAGEMENT + "AppSync", request, timeout, cluster.AppSyncResponse, lambda _: Published(topic, 0, 0))

    def publish_at(
        self,
        address: str,
        topic: str,
        data: bytes,
        timeout: float,
        message_id: str = "",
        headers: dict[str, str] | None = None,
        acks: str = "",
    ) -> LightFuture:
        """Publish a record.

        Returns Published. Fails with VersionMismatch, and publishes nothing, if the other node runs go-cluster.
        """
        request = client.PublishRequest(topic=topic, data=data, message_id=message_id, headers=headers, acks=acks)
        return self._call(address, _CLIENT + "Publish", request, timeout, client.PublishReply, lambda r: Published(r.topic, r.seq, r.index))

    def apply(self, address: str, op: str, data: bytes, session: str | None, number: int | None, timeout: float) -> LightFuture:
        """Send a command to the handler. Returns Applied."""
        request = client.ApplyRequest(op=op, data=data, session=session, number=number)
        return self._call(address, _CLIENT + "Apply", request, timeout, client.ApplyReply, lambda r: Applied(r.index, r.result))

    def read_at(self, address: str, op: str, data: bytes, consistency: str, timeout: float) -> LightFuture:
        """Read from the handler. Returns the answer as bytes.

        Args:
            consistency: As in `Read`, or "" to read from the leader's handler.
        """
        request = client.ClientReadRequest(op=op, data=data, consistency=consistency)
        return self._call(address, _CLIENT + "Read", request, timeout, client.ClientReadReply, lambda r: r.data, repeatable=True)

    def read(self, address: str, op: str, data: bytes, timeout: float, trace: SpanContext | None = None) -> LightFuture:
        """Read from the leader's handler. Returns the answer as bytes."""
        request = node.ReadRequest(op=op, data=data)
        return self._call(address, _NODE + "Read", request, timeout, node.ReadReply, lambda r: r.data, repeatable=True, trace=trace)

    def outcomes(self, address: str, question: bytes, timeout: float) -> LightFuture:
        """Ask what became of a request for the shared state. Returns the answer as bytes."""
        request = node.ReadRequest(data=question)
        return self._call(address, _NODE + "Outcomes", request, timeout, node.ReadReply, lambda r: r.data, repeatable=True)

    def compare(self, address: str, question: bytes, timeout: float) -> LightFuture:
        """Ask another replica for its digests. Returns the answer as bytes."""
        request = node.ReadRequest(data=question)
        return self._call(address, _NODE + "Compare", request, timeout, node.ReadReply, lambda r: r.data, repeatable=True)

    def read_index(self, address: str, lease: bool, timeout: float, channel: str = COMMANDS_TOPIC) -> LightFuture:
        """Ask the leader when a handler may answer a read.

        Returns ReadFrom, with the number of commands of the channel that the handler must have processed.
        """
        topic = "" if channel == COMMANDS_TOPIC else channel

        def result(reply: node.ReadIndexReply) -> ReadFrom:
            return ReadFrom(reply.commands, reply.by_lease)

        request = node.ReadIndexRequest(lease=lease, topic=topic)
        return self._call(address, _NODE + "ReadIndex", request, timeout, node.ReadIndexReply, result, repeatable=True)

    def renew_lease(self, address: str, processes: Sequence[str], timeout: float) -> LightFuture:
        """Renew the leases of this node's processes, or clients, at the leader.

        Returns the number of shared-state commands that this node must have applied before the renewal counts.
        """
        request = node.ReadIndexRequest(topic=STATE_TOPIC, renews=self._node_id, processes=processes)
        return self._call(address, _NODE + "ReadIndex", request, timeout, node.ReadIndexReply, lambda r: r.commands, repeatable=True)

    def join(self, address: str, member_id: str, raft_addr: str, timeout: float) -> LightFuture:
        """Ask the leader to add a member. Returns Joined."""
        request = cluster.JoinRequest(id=member_id, raft_addr=raft_addr)
        return self._call(address, _MANAGEMENT + "Join", request, timeout, cluster.JoinResponse, lambda _: Joined(member_id, raft_addr))

    def leave(self, address: str, member_id: str, timeout: float, by: str = "") -> LightFuture:
        """Ask the leader to remove a member. Returns Left.

        Args:
            by: A description of the original caller, which the other node logs.
        """
        more = ((ON_BEHALF_OF, by.encode()),) if by else ()
        request = cluster.LeaveRequest(id=member_id)
        return self._call(address, _MANAGEMENT + "Leave", request, timeout, cluster.LeaveResponse, lambda _: Left(member_id), metadata=more)

    def transfer(self, address: str, member_id: str | None, timeout: float) -> LightFuture:
        """Ask the leader to transfer leadership. Returns True when another node leads.

        Args:
            member_id: The next leader, or None for the most up-to-date voter.
        """
        request = node.TransferRequest(id=member_id or "")
        return self._call(address, _NODE + "Transfer", request, timeout, node.TransferReply, lambda _: True)

    def change_topics(self, address: str, delete: Sequence[str], rule: Retention, timeout: float) -> LightFuture:
        """Delete the topics in `delete`, or if there are none, set the retention rule.

        Returns True.
        """
        request = node.ChangeTopicsRequest(delete=delete, pattern=rule.pattern, records=rule.records, bytes=rule.size, age=rule.age)
        return self._call(address, _NODE + "ChangeTopics", request, timeout, node.ChangeTopicsReply, lambda _: True)

    def store_settings(self, address: str, settings: StoredSettings, timeout: float) -> LightFuture:
        """Ask the leader to store settings. Returns True."""
        request = node.ChangeTopicsRequest(settings=encode_topics(TopicCommand(settings=settings)))
        return self._call(address, _NODE + "ChangeTopics", request, timeout, node.ChangeTopicsReply, lambda _: True)

    def stored_settings(self, address: str, timeout: float) -> LightFuture:
        """Ask the leader for the stored settings. Returns a SettingsKnown."""

        def known(reply: node.ChangeTopicsReply) -> SettingsKnown:
            return SettingsKnown(decode_topics(reply.settings).settings or NO_SETTINGS, reply.applied)

        request = node.ChangeTopicsRequest(settings=encode_topics(TopicCommand(settings=NO_SETTINGS)))
        return self._call(address, _NODE + "ChangeTopics", request, timeout, node.ChangeTopicsReply, known, repeatable=True)

    def status(self, address: str, timeout: float) -> LightFuture:
        """Ask a node for its status. Returns a ClusterStatus.

        If this client marks requests as `forwarded`, the status is the other node's own view.
        """
        return self._call(
            address,
            _MANAGEMENT + "GetStatus",
            cluster.GetStatusRequest(),
            timeout,
            cluster.GetStatusResponse,
            lambda r: parse_status(json.loads(r.data)),
            repeatable=True,
        )

    def ack(self, address: str, subscriber: str, topic: str, seq: int, timeout: float) -> LightFuture:
        """Tell another node which records a subscriber has acknowledged. Returns True."""
        request = cluster.AckRequest(topic=topic, seq=seq, node_id=subscriber)
        return self._call(address, _REPLICATION + "Ack", request, timeout, cluster.AckResponse, lambda _: True, repeatable=True)

    def keep_positions(self, address: str, cursors: dict[str, int], timeout: float) -> LightFuture:
        """Store the position of this node's handler on another node.

        Args:
            cursors: {topic: next record}

        Returns:
            A future with True if that node had no position stored before.
        """
        request = node.HandlerPositions(node_id=self._node_id, cursors=encode_cursors(cursors))
        return self._call(address, _NODE + "KeepPositions", request, timeout, node.PositionsKept, lambda r: r.first, repeatable=True)

    def positions(self, address: str, ends: bool, timeout: float) -> LightFuture:
        """Ask another node for the stored position of this node's handler. Returns Kept.

        Args:
            ends: Whether to return the ends of the topics if no position is stored.
        """
        request = node.PositionsRequest(node_id=self._node_id, ends=ends)

        def result(reply: node.HandlerPositions) -> StoredPosition:
            return StoredPosition(decode_cursors(reply.cursors), reply.known)

        return self._call(address, _NODE + "Positions", request, timeout, node.HandlerPositions, result, repeatable=True)

    def shortfall(self, address: str, cursors: Mapping[str, int], timeout: float) -> LightFuture:
        """Ask another node what it lacks, given {topic: next record}. Returns Shortfall."""
        request = node.ShortfallRequest(cursors=encode_cursors(cursors))
        return self._call(
            address,
            _NODE + "Shortfall",
            request,
            timeout,
            node.ShortfallReply,
            lambda r: Shortfall(r.missing, r.unreadable),
            repeatable=True,
        )

    def clock(self, address: str, timeout: float) -> LightFuture:
        """Ask another node for its wall clock. Returns seconds since the epoch."""
        return self._call(address, _NODE + "Clock", node.ClockRequest(), timeout, node.ClockReply, lambda r: r.time, repeatable=True)

    def call_back(self, address: str, raft_addr: str, grpc_addr: str, timeout: float) -> LightFuture:
        """Ask another node to connect to this one. Returns the fields of the reply."""
        request = node.CallBackRequest(node_id=self._node_id, raft_addr=raft_addr, grpc_addr=grpc_addr)

        def result(reply: node.CallBackReply) -> tuple[tuple[str, ...], bool]:
            return tuple(own for own in (raft_addr, grpc_addr) if own in reply.closed), reply.suspect

        return self._call(address, _NODE + "CallBack", request, timeout, node.CallBackReply, result, repeatable=True)

    def ping(self, address: str, timeout: float) -> LightFuture:
        """Check that a node's gRPC port answers. Returns True."""
        return self._call(address, "/grpc.health.v1.Health/Check", Empty(), timeout, Empty, lambda _: True, repeatable=True)

    def report_warnings(self, address: str, warnings: Sequence[StatusWarning], failed: bool, timeout: float) -> LightFuture:
        """Replace this node's warnings in the status of another node. Returns True."""
        records = [node.WarningRecord(**warning.facts._asdict()) for warning in warnings]
        request = node.WarningReport(node_id=self._node_id, warnings=warnings, failed=failed, records=records)
        return self._call(address, _NODE + "ReportWarnings", request, timeout, node.WarningsTaken, lambda _: True, repeatable=True)

    def _call(
        self,
        address: str,
        method: str,
        request: Message,
        timeout: float,
        reply: type[M],
        result: Callable[[M], Any],
        repeatable: bool = False,
        trace: SpanContext | None = None,
        metadata: Metadata = (),
    ) -> LightFuture:
        """Call a gRPC method.

        Args:
            result: Converts the decoded reply to the result of the future.
            repeatable: As in `from_answer`.
        """
        future = LightFuture()

        def done(answer: CallResult) -> None:
            error = from_answer(answer, address, repeatable)
            if error is not None:
                future.fail(error)
                return
            try:
                future.set(result(_decode(reply, answer.body or b"")))
            except CoterieError as failure:
                future.fail(failure)
            except (DecodeError, WireError, ValueError) as invalid:
                future.fail(Indeterminate(f"{address}: the answer to {method} cannot be read: {invalid}"))

        body = cluster_json.write(request, self._json and not method.startswith(_NODE))
        context = headers_of(trace).items() if trace is not None else ()
        self._pool.call(address, method, body, max(0.001, timeout), done, (*self._metadata, *metadata, *context))
        return future

    # -- streams --------------------------------------------------------------------------------------------------------------
    # `on_closed` is called once, with None or the error that ended the stream. Opening one raises Unreachable if this node is stopping.

    def open_link(self, address: str, on_reply: OnReply, on_closed: OnClosed) -> ForwardLink:
        """Open a session for forwarded publishes.

        If the session ends before a batch has its reply, the batch may or may not have been published. But if the session never
        reached the leader, each batch gets the reply NotLeader.

        Args:
            on_reply: Called once for each batch, with (forward_id, payload, error).
        """
        sent: deque[int] = deque(maxlen=MAX_REFUSED)

        def refuse() -> None:
            while sent:
                on_reply(sent.popleft(), None, NotLeader())

        return ForwardLink(self._open(address, "Forward", partial(take_reply, on_reply), on_closed, on_unsent=refuse), sent.append)

    def open_acks(self, address: str, on_closed: OnClosed) -> AckStream:
        """Open a stream for this node's acknowledgements to the leader."""
        return AckStream(self._open(address, "Acks", lambda body: None, on_closed), self._node_id)

    def follow(
        self, address: str, cursors: dict[str, int], on_batches: Callable[[list[StoredBatch], int], None], on_closed: OnClosed
    ) -> ClientStream:
        """Receive the batches of all topics, starting at `cursors` ({topic: next seq}).

        `on_batches` also gets the horizon of the stream.
        """

        def on_message(body: bytes) -> None:
            message = node.FollowBatches.FromString(body)
            on_batches([StoredBatch(b.topic, b.first_seq, b.count, b.index, b.data) for b in message.batches], message.horizon)

        return self._open(
            address, "Follow", on_message, on_closed, node.FollowRequest(node_id=self._node_id, cursors=encode_cursors(cursors))
        )

    def handler_state(
        self,
        address: str,
        at_least: int,
        channel: str,
        on_part: Callable[[tuple[int, int, int, int], bytes], None],
        on_closed: OnClosed,
    ) -> ClientStream:
        """Receive the stored snapshot of another node's handler for a command channel.

        Calls on_part(head, b"") first, then on_part((0, 0, 0, 0), block) for each block.
        """

        def on_message(body: bytes) -> None:
            part = node.HandlerStatePart.FromString(body)
            on_part((part.index, part.log_index, part.blocks, part.size), part.block)

        topic = "" if channel == COMMANDS_TOPIC else channel
        return self._open(address, "HandlerState", on_message, on_closed, node.HandlerStateRequest(at_least=at_least, topic=topic))

    def state(
        self, address: str, at_least: int, on_part: Callable[[StateReach | StateEnd | bytes], None], on_closed: OnClosed
    ) -> ClientStream:
        """Receive another node's whole state.

        `on_part` gets the StateReach first. If the state reaches `at_least`, the StateEnd follows, and then each piece of the state.
        """

        def on_message(body: bytes) -> None:
            part = node.StatePart.FromString(body)
            if part.HasField("reach"):
                on_part(StateReach(part.reach.applied, part.reach.empty))
            elif part.HasField("end"):
                end = part.end
                on_part(StateEnd(end.index, end.term, end.configuration_index, end.configuration, end.size))
            else:
                on_part(part.piece)

        return self._open(address, "State", on_message, on_closed, node.StateRequest(node_id=self._node_id, at_least=at_least))

    def _open(
        self,
        address: str,
        method: str,
        on_message: Callable[[bytes], None],
        on_closed: OnClosed,
        request: Message | None = None,
        on_unsent: Callable[[], object] = lambda: None,
    ) -> ClientStream:
        first = None if request is None else request.SerializeToString()

        def closed(answer: CallResult) -> None:
            if not answer.sent:
                on_unsent()
            on_closed(from_answer(answer, address, repeatable=True))

        stream = self._pool.stream(address, _NODE + method, on_message, closed, first, self._metadata)
        if stream is None:
            raise Unreachable("cannot open the stream: this node is stopping, or has no connection to that address")
        return stream


class ForwardLink:
    """The client side of a session in which a follower forwards publishes.

    Args:
        on_send: Called with the id of each batch, before it is sent.
    """

    def __init__(self, stream: ClientStream | DirectStream, on_send: Callable[[int], object] = lambda forward_id: None) -> None:
        self._stream, self._on_send = stream, on_send

    def send(self, forward_id: int, batch: bytes, trace: str = "") -> bool:
        """Send a batch. Never blocks. Returns False if the session has ended."""
        self._on_send(forward_id)
        return self._stream.send(node.ForwardRequest(id=forward_id, batch=batch, trace=trace).SerializeToString())

    def close(self) -> None:
        """End the session, without calling `on_closed`."""
        self._stream.close()


class AckStream:
    """The client side of the stream in which a member sends its acknowledgements."""

    def __init__(self, stream: ClientStream | DirectStream, node_id: str) -> None:
        self._stream = stream
        self._node_id = node_id

    def send(self, acks: Iterable[tuple[str, int]], announce: bool = False, troubles: Iterable[HandlerTrouble] | None = None) -> bool:
        """Send acknowledgements (topic, seq). Returns False if the stream has ended.

        Never blocks. `announce` and `troubles` are as in `NodePorts.acks`.
        """
        report = None if troubles is None else node.HandlerReport(troubles=[node.HandlerTrouble(**one._asdict()) for one in troubles])
        batch = node.AckBatch(
            node_id=self._node_id,
            announce=announce,
            acks=[node.TopicAck(topic=topic, seq=seq) for topic, seq in acks],
            reads=NEWEST_FORMAT if announce else 0,
            handler=report,
        )
        return self._stream.send(batch.SerializeToString())

    def close(self) -> None:
        self._stream.close()


def take_reply(on_reply: OnReply, body: bytes) -> None:
    """Pass on a message of the stream `Forward`."""
    reply = node.ForwardReply.FromString(body)
    on_reply(reply.id, reply.payload if reply.ok else None, None if reply.ok else from_failure(reply.failure))


def _decode[M: Message](kind: type[M], body: bytes) -> M:
    """Decode a reply.

    Raises the error that the reply contains, or WireError if it is invalid.
    """
    reply: Any = cluster_json.read(kind, body)
    if hasattr(reply, "failure") and reply.HasField("failure"):
        raise from_failure(reply.failure)
    # Only go-cluster's errors get here. Our nodes also send the error in the metadata, which `from_answer` has checked.
    if error := getattr(reply, "error", ""):
        raise NotLeader("", getattr(reply, "leader", "")) if error == "not leader" else CoterieError(error)
    return reply  # type: ignore[no-any-return]
