"""Splits the bytes of a Raft connection into messages.

Servers decode requests, and clients decode answers.

Both decoders accept chunks of any size. They store at most one incomplete message, which has up to `max_message` bytes.
After a WireError, a decoder cannot find the next message, so the connection must be closed.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from typing import Final, NamedTuple

from coterie.proto.errors import TLS_AT_PLAIN_PORT, TLS_RECORD, Stranger, WireError
from coterie.proto.gomsgpack import Frames
from coterie.proto.raft_codec import (
    NO_ERROR,
    SMALL,
    decode_error,
    decode_request,
    decode_response,
    empty_response,
    usual_append_request,
    usual_append_response,
)
from coterie.proto.raft_messages import AppendRequest, Request, Response, RpcError, SnapshotRequest

MAX_MESSAGE: Final = 64 << 20
_LAST_RPC: Final = 4


class SnapshotData(NamedTuple):
    """A part of the snapshot that follows a SnapshotRequest.

    Attributes:
        last: Whether the snapshot is complete. The last chunk may be empty.
    """

    chunk: bytes
    last: bool


class _Decoder[Item](ABC):
    def __init__(self, max_message: int, what: str) -> None:
        self._frames = Frames(max_message, what)
        self._small = min(SMALL, max_message)
        self._fault: WireError | None = None

    def feed(self, data: bytes) -> list[Item]:
        """Add received bytes.

        Returns the messages that these bytes complete, in order. Raises WireError.
        """
        found: list[Item] = []
        if self._fault is not None:
            raise self._fault.again()
        if len(data) <= self._small and not len(self._frames):
            usual = self._usual(data)
            if usual is not None:
                return [usual]
        try:
            for piece in Frames.pieces(data):
                self._frames.feed(piece)
                while (item := self._next()) is not None:
                    found.append(item)
        except WireError as error:
            self._fault = error.again()  # its traceback would keep this decoder and its buffers in a cycle
            raise
        return found

    @abstractmethod
    def _usual(self, data: bytes) -> Item | None:
        """Decode `data` if it is exactly one message of the most frequent kind.

        Returns None otherwise. This fast path exists because a single publish waits for it.
        """

    @abstractmethod
    def _next(self) -> Item | None:
        """Return the next complete message, or None if there is none."""


class RequestDecoder(_Decoder[Request | SnapshotData]):
    """Decodes the requests that a server receives, and the snapshots between them.

    Raises WireError for all data after which a Go server closes the connection, and for a nil entry, which would crash a Go server.
    """

    def __init__(self, max_message: int = MAX_MESSAGE) -> None:
        super().__init__(max_message, "request")
        self._rpc: int | None = None
        self._snapshot_left: int | None = None

    def _usual(self, data: bytes) -> Request | None:
        if self._rpc is None and self._snapshot_left is None and data[:1] == b"\x00":
            return usual_append_request(data[1:])
        return None

    def _next(self) -> Request | SnapshotData | None:
        if self._snapshot_left is not None:
            return self._snapshot_data(self._snapshot_left)
        if self._rpc is None:
            if not len(self._frames):
                return None
            self._rpc = self._frames.raw(1)[0]
            if self._rpc == TLS_RECORD:
                raise Stranger(
                    TLS_AT_PLAIN_PORT, "the peer uses TLS, and this node does not: set tls_enable to the same value on both nodes"
                )
            if self._rpc > _LAST_RPC:
                raise WireError(f"RPC byte {self._rpc} is unknown; valid bytes are 0 to {_LAST_RPC}")
        body = self._frames.value()
        if body is None:
            return None
        request = decode_request(self._rpc, body)
        self._rpc = None
        if isinstance(request, SnapshotRequest):
            self._snapshot_left = request.size
        return request

    def _snapshot_data(self, left: int) -> SnapshotData | None:
        chunk = self._frames.raw(left)
        if not chunk and left:
            return None
        left -= len(chunk)
        self._snapshot_left = left or None
        return SnapshotData(chunk, last=not left)


class ResponseDecoder(_Decoder[Response | RpcError]):
    """Decodes the answers that a client receives.

    An answer does not contain its type, so the client must call `expect` before it sends each request. Any thread may call `expect`.
    Raises WireError for an answer that was not expected.
    """

    def __init__(self, max_message: int = MAX_MESSAGE) -> None:
        super().__init__(max_message, "answer")
        self._expected: deque[type[Request]] = deque()
        self._error: str | None = None

    def expect(self, request_type: type[Request]) -> None:
        """Set the type of the next request. Must be called before the request is sent."""
        self._expected.append(request_type)

    def _usual(self, data: bytes) -> Response | None:
        if self._error is None and data[:1] == NO_ERROR and self._expected and self._expected[0] is AppendRequest:
            response = usual_append_response(data[1:])
            if response is not None:
                self._expected.popleft()
            return response
        return None

    def _next(self) -> Response | RpcError | None:
        if len(self._frames) and not self._expected:
            raise WireError(f"received {len(self._frames)} bytes of an answer without a request")
        if self._error is None:
            text = self._frames.value()
            if text is None:
                return None
            self._error = decode_error(text)
        body = self._frames.value()
        if body is None:
            return None
        request_type, error = self._expected.popleft(), self._error
        self._error = None
        response = decode_response(request_type, body)
        if error:
            return RpcError(error, response)
        return empty_response(request_type) if response is None else response
