"""The server of the Raft transport, compatible with hashicorp/raft.

Each connection has a thread that decodes requests and calls `on_request`. Any thread may answer, and the server sends the answers in the
order of the requests. The server closes a connection if its input is invalid, or if its TLS certificate does not belong to the sender.
All memory is limited. If a connection has too many unanswered requests, the server stops reading from it (back-pressure).
A connection may instead carry a direct stream (`direct_stream`).
"""

from __future__ import annotations

import socket
import threading
from collections import deque
from collections.abc import Callable, Iterable
from itertools import count
from typing import Final, NamedTuple

from coterie.proto.direct_stream import BEGIN, Greeting, MessageDecoder, decode_greeting, encode_message
from coterie.proto.errors import Stranger, WireError
from coterie.proto.raft_codec import encode_response
from coterie.proto.raft_messages import Header, Request, Response, RpcError, SnapshotRequest
from coterie.proto.raft_stream import RequestDecoder, SnapshotData
from coterie.transport.addresses import Address, host_of, parse_address
from coterie.transport.budget import Budget, Meter
from coterie.transport.connection_limit import Accepted, ConnectionThreads, allowed_connections
from coterie.transport.errors import TlsError
from coterie.transport.limits import LOG, Complaints, Counters
from coterie.transport.listener import Listener, bind_socket
from coterie.transport.local_users import admits
from coterie.transport.stream import BACKLOG_BYTES, OutStream, tune
from coterie.transport.tls import HANDSHAKE_TIMEOUT, Tls
from coterie.transport.tls_stream import TlsReader, accept_tls

__all__ = ["RaftServer", "ReplyHandle", "StreamSession", "reply_all"]

MAX_CONNECTIONS: Final = 256  # each connection has a thread; if a thousand threads ended at once, they would block all others for seconds
MAX_MESSAGE: Final = 64 << 20
MAX_UNANSWERED: Final = 1024  # maximum number of unanswered requests of a connection
MAX_UNANSWERED_BYTES: Final = 64 << 20
HALF_BYTES: Final = 128 << 20  # total size of the incomplete requests of all connections
NEWCOMERS: Final = 0.25  # connections without a complete request so far can use this share of HALF_BYTES
LEAVING: Final = 64  # evicted connections whose threads have not ended yet
READ_FIRST: Final = 16 << 10
READ_MOST: Final = 256 << 10


class StreamSession(NamedTuple):
    """Takes the messages of a direct stream, and then its end. Must not block."""

    on_message: Callable[[bytes], object]
    on_closed: Callable[[], object]


AcceptStream = Callable[[Greeting, Callable[[bytes], bool]], StreamSession]


class RaftServer:
    """Listens on `bind`, and receives Raft requests.

    Args:
        on_request(handle, request): Called in the connection's thread, in the order of the requests. Must not block.
        on_snapshot_data(handle, data): Called for each part of the snapshot after a SnapshotRequest. `data` is None if the connection
            ends early. May block, which delays only that connection. Without this callback, the data is dropped.
        on_stream(greeting, send): Accepts a direct stream, or raises WireError. Any thread may call `send`, which never blocks.
        owner_only: Whether to refuse the other users of this machine.

    Raises:
        AddressError, BindError.
    """

    def __init__(
        self,
        bind: str | Address,
        on_request: Callable[[ReplyHandle, Request], object],
        *,
        name: str = "raft",
        setting: str = "raft_addr",
        on_snapshot_data: Callable[[ReplyHandle, SnapshotData | None], None] | None = None,
        on_stream: AcceptStream | None = None,
        max_connections: int | None = None,
        max_message: int = MAX_MESSAGE,
        max_unanswered: int = MAX_UNANSWERED,
        max_half_bytes: int = HALF_BYTES,
        backlog_bytes: int = BACKLOG_BYTES,
        tls: Tls | None = None,
        handshake_timeout: float = HANDSHAKE_TIMEOUT,
        owner_only: bool = False,
    ) -> None:
        self.tls, self._owner_only = tls, owner_only
        self.handshake_timeout = handshake_timeout
        self.bind = parse_address(bind) if isinstance(bind, str) else bind
        self.on_request = on_request
        self.on_snapshot_data = on_snapshot_data
        self.on_stream = on_stream
        self.max_message = max_message
        self.max_unanswered = max_unanswered
        self.backlog_bytes = backlog_bytes
        self._name = name
        self._max_half_bytes = max_half_bytes
        self._half_bytes = self._newcomers_bytes = 0
        self._lock = threading.Lock()
        self._numbers = count(1)
        self.counts = Counters()
        self.complain = Complaints(f"{name}/raft-server", self.counts)
        most = allowed_connections(MAX_CONNECTIONS) if max_connections is None else max_connections
        self.limit = ConnectionThreads(most, LEAVING, "connections", self.counts, self.complain)
        self.budget = Budget(self.complain, unlimited=tls is not None and tls.mutual)
        sock = bind_socket(self.bind, socket.SOCK_STREAM, setting)
        self.port: int = sock.getsockname()[1]
        self._listener = Listener(sock, self._adopt, f"{name}/raft-accept", self.complain)

    def counters(self) -> dict[str, int]:
        """Return the counters.

        Also returns the number of connections, and of bytes in incomplete requests, as `connections now` and `half bytes now`.
        """
        return self.counts.snapshot() | {"connections now": len(self.limit.threads), "half bytes now": self._half_bytes}

    def close(self) -> None:
        """Stop listening, end all connections and wait for their threads.

        Does not wait for the thread that calls this.
        """
        self._listener.close()
        self.limit.close()

    def hold(self, more: int, newcomer: bool = False) -> bool:
        """Reserve `more` bytes for an incomplete request.

        If `more` is negative, releases bytes. Returns False if the limit is exceeded.
        """
        with self._lock:
            self._half_bytes += more
            if newcomer:
                self._newcomers_bytes += more
                if more > 0 and self._newcomers_bytes > NEWCOMERS * self._max_half_bytes:
                    return False
            return more <= 0 or self._half_bytes <= self._max_half_bytes

    def _adopt(self, sock: socket.socket, peer: str) -> None:
        if self._owner_only and not admits(sock, peer, self.complain):
            sock.close()
            return
        connection = _Connection(self, sock, peer, next(self._numbers), self._name)
        self.limit.start(connection, connection.run, f"{self._name}/raft-conn")


class _Connection(Accepted):
    """A connection. Reads from the socket, and passes the bytes to a `Serving`."""

    def __init__(self, server: RaftServer, sock: socket.socket, peer: str, number: int, name: str) -> None:
        super().__init__(sock, peer)
        self._server = server
        self._out = OutStream(sock, f"{name}/raft-conn", server.backlog_bytes)
        self._serving = Serving(self._out.send, server.on_request, server.on_snapshot_data, server.counts, peer, number, server.max_message)
        self._stream: _Stream | None = None  # if the connection carries a direct stream instead of requests
        self._held = 0
        self._known = False

    def run(self) -> None:
        try:
            tune(self.sock)
            self._read(self.sock.recv if self._server.tls is None else self._secured(self._server.tls))
        except TlsError as error:
            self._server.complain.tls(error, self.peer)
        except OSError:
            self._server.counts.add("connections reset")
        except WireError as error:
            self._server.complain(error.reason if isinstance(error, Stranger) else "garbage", self.peer, error)
        except Exception:  # noqa: BLE001  # a callback failed, perhaps because the node is stopping: end the connection
            self._server.counts.add("callbacks failed")
            LOG.exception("callback for a request from %s failed", self.peer)
        finally:
            self._finish()

    def evict(self) -> None:
        self._serving.end()
        super().evict()

    def _secured(self, tls: Tls) -> Callable[[int], bytes]:
        session = accept_tls(self.sock, tls, self._server.handshake_timeout)
        certificate = session.certificate
        self._serving.refusal = lambda node_id: tls.refusal(certificate, node_id)
        return TlsReader(self.sock, session, self._out).recv

    def _read(self, recv: Callable[[int], bytes]) -> None:
        serving: Serving | _Stream = self._serving
        size = READ_FIRST
        meter = Meter(self._server.budget, host_of(self.peer))
        data = recv(size)
        if data.startswith(BEGIN) and self._server.on_stream is not None:
            serving = self._stream = _Stream(self._out.send, self._server.on_stream, self._serving.refusal)
        while data:
            if len(data) == size:
                size = min(size * 4, READ_MOST)
            serving.feed(data)
            if not self._hold(serving.half):
                self._server.complain("half messages refused", self.peer, "the incomplete requests of all connections exceed the limit")
                return
            meter.read(len(data))
            if self._stream is None:
                self._serving.wait_for_room(self._server.max_unanswered, MAX_UNANSWERED_BYTES)
            data = recv(size)
        if serving.half:
            self._server.complain("cut off", self.peer, f"the connection ended after {serving.half} bytes of a request")

    def _hold(self, half: int) -> bool:
        if not self._known and (self._serving.header if self._stream is None else self._stream.session) is not None:
            self._server.hold(-self._held, newcomer=True)
            self._held, self._known = 0, True
            self._server.limit.prove(self)
        more = half - self._held
        self._held = half
        return not more or self._server.hold(more, not self._known)

    def _finish(self) -> None:
        self._serving.end()
        self._serving.cut_off()
        self._hold(0)
        if self._out.overflowed:
            self._server.complain("answers unread", self.peer, "closed the connection because the peer does not read")
        self._out.close()
        self.sock.close()
        try:
            if self._stream is not None and self._stream.session is not None:
                self._stream.session.on_closed()
        except Exception:  # noqa: BLE001  # continue, because the connection must still be removed
            self._server.counts.add("callbacks failed")
            LOG.exception("callback for the end of the connection from %s failed", self.peer)
        self._server.limit.remove(self)


class _Stream:
    """The server's side of a direct stream. Only one thread may call `feed`.

    Args:
        send, refusal: As for `Serving`.
    """

    def __init__(self, send: Callable[[bytes], bool], accept: AcceptStream, refusal: Callable[[str], str]) -> None:
        self.session: StreamSession | None = None
        self._send, self._accept, self._refusal = send, accept, refusal
        self._decoder = MessageDecoder()
        self._skip = len(BEGIN)
        self._accepting = threading.Lock()  # held until the peer has the acceptance, which no message may precede

    @property
    def half(self) -> int:
        return len(self._decoder)

    def feed(self, data: bytes) -> None:
        """Pass on the complete messages. Raises WireError, and errors of the callbacks."""
        data, self._skip = data[self._skip :], 0
        for message in self._decoder.feed(data):
            if self.session is None:
                self._greeted(decode_greeting(message))
            else:
                self.session.on_message(message)

    def _greeted(self, greeting: Greeting) -> None:
        if refusal := self._refusal(greeting.caller):
            raise Stranger("certificates of other nodes", f"the peer opens a stream as {greeting.caller!r}, but {refusal}")
        with self._accepting:
            self.session = self._accept(greeting, self._send_message)
            self._send(encode_message(b""))

    def _send_message(self, message: bytes) -> bool:
        with self._accepting:
            return self._send(encode_message(message))


class ReplyHandle:
    """A received request. Its methods answer the request.

    Attributes:
        bytes: The number of bytes that arrived together with the request. 0 if they were already counted for an earlier request.
        alone: Whether this request arrived without other requests in the same read.
    """

    __slots__ = ("_serving", "alone", "answer", "bytes", "waiting_for_data")

    def __init__(self, serving: Serving, size: int, alone: bool, waiting_for_data: bool) -> None:
        self._serving, self.bytes, self.alone = serving, size, alone
        self.answer: bytes | None = None
        self.waiting_for_data = waiting_for_data

    @property
    def peer(self) -> str:
        """The `host:port` from which the client sent the request.

        No server listens on this port.
        """
        return self._serving.peer

    @property
    def connection(self) -> int:
        """The number of the connection, which is unique in this server.

        Requests with the same number arrive in the order in which they were sent.
        """
        return self._serving.number

    def reply(self, response: Response | RpcError) -> None:
        """Answer the request. Never blocks. Any thread may call this.

        A second reply, or a reply after the end of the connection, only increases a counter.
        """
        self._serving.deliver(((self, encode_response(response)),))


def reply_all(replies: Iterable[tuple[ReplyHandle, Response | RpcError]]) -> None:
    """Answer many requests, with only one `send` for each connection."""
    grouped: dict[Serving, list[tuple[ReplyHandle, bytes]]] = {}
    for handle, response in replies:
        grouped.setdefault(handle._serving, []).append((handle, encode_response(response)))
    for serving, answers in grouped.items():
        serving.deliver(answers)


class Serving:
    """The server's side of a connection.

    Requests have no ids, so the answers must leave in the order of the requests. Only one thread may call `feed`. Any thread may answer.

    Args:
        send: Sends or queues all bytes, or ends the connection and returns False. Must not block or call this object, which holds a lock.
    """

    def __init__(
        self,
        send: Callable[[bytes], bool],
        on_request: Callable[[ReplyHandle, Request], object],
        on_snapshot_data: Callable[[ReplyHandle, SnapshotData | None], None] | None,
        counts: Counters,
        peer: str,
        number: int,
        max_message: int,
    ) -> None:
        self.peer = peer
        self.number = number
        self.header: Header | None = None  # the header of the last request
        self.refusal: Callable[[str], str] = lambda node_id: ""  # returns why the peer may not send requests as `node_id`, or "" if it may
        self._send = send
        self._on_request = on_request
        self._on_snapshot_data = on_snapshot_data
        self._counts = counts
        self._decoder = RequestDecoder(max_message)
        self._lock = threading.Lock()
        self._room = threading.Condition(self._lock)
        self._unanswered: deque[ReplyHandle] = deque()
        self._unanswered_bytes = 0
        self._ended = False
        self._half = 0
        self._snapshot: ReplyHandle | None = None

    @property
    def half(self) -> int:
        """The number of bytes received of an incomplete request."""
        return self._half

    def feed(self, data: bytes) -> None:
        """Decode received bytes and call `on_request` for each complete request.

        Raises WireError, and errors of the callbacks.
        """
        items = self._decoder.feed(data)
        if not items:
            self._half += len(data)
            return
        size, self._half = self._half + len(data), 0
        for item in items:
            if isinstance(item, SnapshotData):
                self._take_data(item)
            else:
                self._take(item, size, len(items) == 1)
                size = 0  # count the received bytes only once, for the first of the requests

    def deliver(self, answers: Iterable[tuple[ReplyHandle, bytes]]) -> None:
        """Store encoded answers, and send those whose turn it is.

        An answer must wait until all earlier requests have been answered.
        """
        with self._lock:
            for handle, answer in answers:
                if self._ended:
                    self._counts.add("replies too late")
                elif handle.answer is not None:
                    self._counts.add("replies repeated")
                else:
                    handle.answer = answer
            self._send_ready()

    def wait_for_room(self, most: int, most_bytes: int) -> None:
        """Block while too many requests are unanswered.

        We don't read meanwhile, which is back-pressure for the peer.

        Args:
            most, most_bytes: The limits for the number of requests and their size.
        """
        with self._lock:
            while not self._ended and (len(self._unanswered) >= most or self._unanswered_bytes > most_bytes):
                self._room.wait()

    def end(self) -> None:
        """Discard all later answers, and wake the thread that waits in `wait_for_room`."""
        with self._lock:
            self._ended = True
            self._half = 0
            self._unanswered.clear()
            self._room.notify_all()

    def cut_off(self) -> None:
        """Report an incomplete snapshot, if there is one.

        Must be called in the thread of `feed`, after the last received bytes.
        """
        handle, self._snapshot = self._snapshot, None
        if handle is not None and self._on_snapshot_data is not None:
            self._on_snapshot_data(handle, None)

    def _take(self, request: Request, size: int, alone: bool) -> None:
        known = self.header is not None and self.header.id == request.header.id
        if not known and (refusal := self.refusal(request.header.id)):
            raise Stranger("certificates of other nodes", f"the peer sends requests as {request.header.id!r}, but {refusal}")
        self.header = request.header
        handle = ReplyHandle(self, size, alone, isinstance(request, SnapshotRequest) and request.size > 0)
        if handle.waiting_for_data:
            self._snapshot = handle
        with self._lock:
            if self._ended:
                return
            self._unanswered.append(handle)
            self._unanswered_bytes += size
        self._counts.add("requests")
        self._on_request(handle, request)

    def _take_data(self, data: SnapshotData) -> None:
        handle = self._snapshot
        if handle is None:
            return  # the snapshot is empty
        if self._on_snapshot_data is not None:
            self._on_snapshot_data(handle, data)
        else:
            self._counts.add("snapshot bytes dropped", len(data.chunk))
        if data.last:
            self._snapshot = None
            with self._lock:
                handle.waiting_for_data = False
                self._send_ready()

    def _send_ready(self) -> None:
        ready: list[bytes] = []
        while self._unanswered:
            first = self._unanswered[0]
            if first.answer is None or first.waiting_for_data:
                break
            ready.append(first.answer)
            self._unanswered_bytes -= first.bytes
            self._unanswered.popleft()
        if ready:
            self._room.notify_all()
            if not self._send(ready[0] if len(ready) == 1 else b"".join(ready)):
                self._ended = True
