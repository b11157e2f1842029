"""The protocol of a Raft connection, without sockets.

Converts received bytes to callbacks, and answers to bytes. `Serving` is the server's side, and `Calling` the client's side. Requests have
no ids, so the server must send answers in the order of the requests.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable

from coterie.proto.errors import Stranger
from coterie.proto.raft_codec import encode_response
from coterie.proto.raft_messages import Header, Request, Response, RpcError, SnapshotRequest
from coterie.proto.raft_stream import RequestDecoder, ResponseDecoder, SnapshotData
from coterie.transport.limits import Counters

__all__ = ["Calling", "ReplyHandle", "Serving", "reply_all"]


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

    Only one thread may call `feed`. Any thread may answer requests.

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


class Calling:
    """The client's side of a connection.

    Returns the token of each request exactly once, either with the answer or from `open_tokens`.

    Any thread may call `asked`, but only in the order in which the requests are sent. Only the connection's thread may call other methods.
    """

    __slots__ = ("_asked", "_decoder", "_on_response", "_waiting", "answered")

    def __init__(self, on_response: Callable[[object, Response | RpcError | None], None]) -> None:
        self.answered = False  # whether the peer has answered any request
        self._on_response = on_response
        self._decoder = ResponseDecoder()
        self._waiting: deque[tuple[object, float]] = deque()
        self._asked: deque[type[Request]] = deque()

    def asked(self, request_type: type[Request], token: object, deadline: float) -> None:
        """Record a request. Must be called before the request is sent."""
        self._asked.append(request_type)
        self._waiting.append((token, deadline))

    def feed(self, data: bytes) -> None:
        """Decode received bytes and call `on_response` for each complete answer.

        Raises WireError, and errors of the callback.
        """
        # Only this thread may use the decoder. `asked` runs before a request is sent, so each request is queued here before its answer.
        while self._asked:
            self._decoder.expect(self._asked.popleft())
        for response in self._decoder.feed(data):
            self.answered = True
            self._on_response(self._waiting.popleft()[0], response)

    def overdue(self, now: float) -> bool:
        """Return whether the deadline of the oldest unanswered request has passed."""
        return bool(self._waiting) and self._waiting[0][1] < now

    def open_tokens(self) -> list[object]:
        """Return the tokens of all unanswered requests, oldest first, and forget them.

        Call this after the end of the connection.
        """
        tokens = [token for token, _ in self._waiting]
        self._waiting.clear()
        return tokens
