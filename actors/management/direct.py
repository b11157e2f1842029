"""Carries `Forward`, `Acks` and `ReadIndex` over direct streams.

Voters use them in place of gRPC, with the same messages. On `Acks`, the leader also sends an empty message when somebody waits for
acknowledgements. `ReadIndex` has the messages of `Forward`, with a question as the batch and its answer as the payload.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable
from functools import partial

from coterie.actors.errors import CoterieError, NotLeader, Unreachable
from coterie.actors.management.client import AckStream, ForwardLink, OnClosed, OnReply, take_reply
from coterie.actors.management.node_api import NodePorts, encode_reply, take_acks
from coterie.actors.replication.messages import ReadFrom
from coterie.actors.runtime import LightFuture
from coterie.proto.direct_stream import Greeting
from coterie.proto.errors import WireError
from coterie.proto.generated import node_pb2 as node
from coterie.proto.untrusted import parse_protobuf
from coterie.transport.direct_stream import DirectStream
from coterie.transport.grpc_client import JOIN_TIMEOUT
from coterie.transport.raft_server import StreamSession
from coterie.transport.tls import Tls

FORWARD, ACKS, READ_INDEX = "Forward", "Acks", "ReadIndex"

Send = Callable[[bytes], bool]


class Questions:
    """The follower's end of `ReadIndex`. Thread-safe.

    Attributes:
        ended: Whether further questions need a new stream.
    """

    def __init__(self, open_link: Callable[[OnReply, OnClosed], ForwardLink]) -> None:
        self._numbers, self.ended = itertools.count(), False
        self._open: dict[int, LightFuture] = {}
        self._link = open_link(self._replied, self._closed)

    def ask(self, lease: bool, channel: str) -> LightFuture:
        """Return the future of a ReadFrom."""
        number = next(self._numbers)
        answer = self._open[number] = LightFuture()
        if not self._link.send(number, node.ReadIndexRequest(lease=lease, topic=channel).SerializeToString()) or self.ended:
            self.close()
        return answer

    def close(self) -> None:
        self._link.close()
        self._closed(None)

    def _replied(self, number: int, payload: bytes | None, error: Exception | None) -> None:
        if (answer := self._open.pop(number, None)) is None:
            return
        if error is not None:
            answer.fail(error)
        else:
            reply = node.ReadIndexReply.FromString(payload or b"")
            answer.set(ReadFrom(reply.commands, reply.by_lease))

    def _closed(self, error: Exception | None) -> None:
        self.ended = True
        for number in tuple(self._open):
            self._replied(number, None, error or NotLeader())


class DirectClient:
    """Opens direct streams to leaders, like `NodeClient`. Thread-safe.

    Args:
        on_refused: Called with the id of a leader that has not accepted a stream, before the stream's `on_closed`.
    """

    def __init__(self, node_id: str, tls: Tls | None, on_refused: Callable[[str], object], owner_only: bool = False) -> None:
        self._owner_only = owner_only
        self._node_id, self._tls, self._on_refused = node_id, tls, on_refused
        self._lock = threading.Lock()
        self._streams: list[DirectStream] = []

    def close(self) -> None:
        """End all streams, and wait for their threads."""
        for stream in self._streams:
            stream.close()
            stream.join(JOIN_TIMEOUT)

    def open_link(self, address: str, leader_id: str, on_reply: OnReply, on_closed: OnClosed, method: str = FORWARD) -> ForwardLink:
        def refuse(body: bytes) -> None:  # A refused batch is certainly not in the log, so it may be sent again.
            on_reply(node.ForwardRequest.FromString(body).id, None, NotLeader())

        return ForwardLink(self._open(address, method, leader_id, partial(take_reply, on_reply), on_closed, refuse))

    def open_questions(self, address: str, leader_id: str) -> Questions:
        return Questions(partial(self.open_link, address, leader_id, method=READ_INDEX))

    def open_acks(self, address: str, leader_id: str, on_wanted: Callable[[], object], on_closed: OnClosed) -> AckStream:
        return AckStream(self._open(address, ACKS, leader_id, lambda _: on_wanted(), on_closed, lambda _: None), self._node_id)

    def _open(
        self,
        address: str,
        method: str,
        leader_id: str,
        on_message: Callable[[bytes], object],
        on_closed: OnClosed,
        on_unsent: Callable[[bytes], object],
    ) -> DirectStream:
        def closed(unsent: list[bytes] | None) -> None:
            if unsent is not None:
                self._on_refused(leader_id)
                for body in unsent:
                    on_unsent(body)
            on_closed(Unreachable(f"the stream to {address} has ended"))

        stream = DirectStream(address, Greeting(method, self._node_id, leader_id), on_message, closed, self._tls, self._owner_only)
        with self._lock:
            self._streams = [stream, *(other for other in self._streams if other.running)]
        return stream


class DirectService:
    """Serves direct streams. Any thread may call the methods."""

    def __init__(self, node_id: str, ports: NodePorts) -> None:
        self._node_id, self._ports = node_id, ports
        self._acknowledging: set[Send] = set()

    def accept(self, greeting: Greeting, send: Send) -> StreamSession:
        """Begin a session with a node that has proved its id. Raises WireError."""
        if greeting.callee != self._node_id:
            raise WireError(f"a direct stream is meant for {greeting.callee!r}, but this is {self._node_id!r}")
        if greeting.method == FORWARD:
            session = object()
            return StreamSession(partial(self._forwarded, session, partial(_reply, send)), partial(self._ports.session_closed, session))
        if greeting.method == ACKS:
            self._acknowledging.add(send)
            return StreamSession(partial(self._acknowledged, greeting.caller), partial(self._acknowledging.discard, send))
        if greeting.method == READ_INDEX:
            return StreamSession(partial(self._asked, send), lambda: None)
        raise WireError(f"the method {greeting.method!r} of a direct stream is unknown")

    def want_acks(self) -> None:
        """Tell the members with a direct stream that somebody waits for acknowledgements."""
        for send in tuple(self._acknowledging):
            send(b"")

    def _forwarded(self, session: object, reply: OnReply, body: bytes) -> None:
        request = parse_protobuf(node.ForwardRequest, body)
        self._ports.forwarded(session, request.id, request.batch, reply, request.trace)

    def _asked(self, send: Send, body: bytes) -> None:
        message = parse_protobuf(node.ForwardRequest, body)
        request = parse_protobuf(node.ReadIndexRequest, message.batch)
        point = self._ports.read_from(request.lease, request.topic)

        def answer() -> None:
            if point.error is not None:
                _reply(send, message.id, None, point.error if isinstance(point.error, CoterieError) else NotLeader())
            else:
                found: ReadFrom = point.get()
                _reply(send, message.id, node.ReadIndexReply(commands=found.commands, by_lease=found.by_lease).SerializeToString(), None)

        point.on_done(answer)

    def _acknowledged(self, caller: str, body: bytes) -> None:
        batch = parse_protobuf(node.AckBatch, body)
        if batch.node_id != caller:
            raise WireError(f"{caller!r} sends the acknowledgements of {batch.node_id[:100]!r}")
        try:
            take_acks(self._ports, batch)
        except CoterieError as error:
            raise WireError(str(error)) from None


def _reply(send: Send, forward_id: int, payload: bytes | None, error: Exception | None) -> None:
    send(encode_reply(forward_id, payload, error))
