"""The connection between a node and a client on another machine.

It carries the frames of the local socket over TCP, with or without TLS. Both sides send heartbeats, because a connection to a machine that
has vanished stays open. docs/internals/formats.md, "Clients", describes the protocol.
"""

from __future__ import annotations

import io
import math
import socket
import ssl
from collections.abc import Callable
from typing import IO, Any, Final

from coterie.actors.runtime import LightFuture, clock
from coterie.node.ipc.connection import BATCH_BYTES, Connection, Unanswered
from coterie.transport.errors import TlsError
from coterie.transport.tls_stream import TlsSession

PROTOCOL: Final = 1
HEARTBEAT: Final = 1.0  # Each side sends a heartbeat at this interval, in seconds.
# After this many seconds of silence, a client looks for another node, and a node no longer renews the client's leases.
OVERDUE: Final = 2.0
SILENCE: Final = 6.0  # Each side closes the connection after this many seconds of silence.
READ_BYTES: Final = 1 << 16
# A client's frame has at most this many bytes, as with gRPC. That is enough for the largest `max_payload`.
MAX_CLIENT_FRAME: Final = 32 << 20


class RemoteConnection(Connection):
    """A `Connection` over TCP.

    Args:
        session: The TLS session after its handshake, or None.
        silence: Seconds of silence after which to read nothing more. After a pause of a node, the requests in its socket are stale, because
            their client has sent them to another node.

    Attributes:
        heard_at: When bytes last arrived, by `runtime.clock`.
        error: Why TLS has ended the connection, if it has.
    """

    local = False

    def __init__(
        self,
        sock: socket.socket,
        session: TlsSession | None,
        name: str,
        respond: Callable[[Any, LightFuture], Any],
        closed: Callable[[Connection, Unanswered], object],
        on_garbage: Callable[[], object] = lambda: None,
        silence: float = math.inf,
    ) -> None:
        super().__init__(sock, name, respond, closed, on_garbage)
        self.session, self._silence = session, silence
        self.heard_at = clock.now()
        self.error: TlsError | None = None
        self._begun = False

    @property
    def max_item(self) -> int:
        return MAX_CLIENT_FRAME - BATCH_BYTES

    def send_encoded(self, item: bytes) -> None:
        """Send an item from this thread if possible. b"" is a frame without items."""
        self._send(item, at_once=True)

    def _seal(self, frames: bytes) -> bytes:
        try:
            return frames if self.session is None else self.session.seal(frames)
        except ssl.SSLError:  # The TLS session has ended.
            self.close()
            return b""

    def _open_stream(self) -> IO[bytes]:
        return io.BufferedReader(_Incoming(self._receive), READ_BYTES)

    def _receive(self) -> bytes:
        """Return the next plain bytes, or b"" at the end."""
        session, text = self.session, b""
        if session is None:
            return self._receive_raw()
        while not text and not session.ended:
            # The first call passes None, so that the session returns the data that came with the handshake.
            data, self._begun = self._receive_raw() if self._begun else None, True
            try:
                text, _ = session.open(data)  # The next heartbeat takes along any bytes that TLS itself has to send.
            except ssl.SSLError as error:
                self.error = session.explain(error)
                return b""
        return text

    def _receive_raw(self) -> bytes:
        data, now = self._sock.recv(READ_BYTES), clock.now()
        if now > self.heard_at + self._silence:
            return b""
        self.heard_at = now
        return data


class _Incoming(io.RawIOBase):
    """Makes a file of a function that returns the next bytes."""

    def __init__(self, receive: Callable[[], bytes]) -> None:
        self._receive, self._rest = receive, memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        rest = self._rest or memoryview(self._receive())
        size = min(len(rest), len(buffer))
        buffer[:size], self._rest = rest[:size], rest[size:]
        return size
