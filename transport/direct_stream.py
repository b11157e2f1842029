"""Opens a direct stream to a Raft port, for messages in both directions.

The sender's own thread writes to the socket, and one thread reads it. A message of a gRPC stream passes through several threads on each
side, which costs more than the publish that it carries. `RaftServer` has the other end.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from typing import Final

from coterie.proto.direct_stream import Greeting, MessageDecoder, encode_greeting, encode_message
from coterie.proto.errors import WireError
from coterie.transport.addresses import parse_address
from coterie.transport.errors import AddressError
from coterie.transport.limits import LOG
from coterie.transport.raft_client import DIAL_TIMEOUT, READ_BYTES, give_up_after, set_receive_timeout
from coterie.transport.stream import BACKLOG_BYTES, OutStream, dial, hang_up
from coterie.transport.tls import Tls
from coterie.transport.tls_stream import TlsReader, dial_node

ACCEPT_TIMEOUT: Final = 2.0  # seconds for the peer to accept the greeting
UNACKNOWLEDGED: Final = 2.0  # seconds without a TCP acknowledgement after which the stream ends, as for gRPC


class DirectStream:
    """The caller's end of a stream. Thread-safe, and only `join` blocks.

    Args:
        on_message: Called with each message, in the thread of the stream.
        on_closed: Called once after the last message, but not if `close` ended the stream. If the peer never accepted the stream, it gets
            all messages that `send` has taken, since the peer has none of them. Otherwise it gets None.
    """

    def __init__(
        self,
        address: str,
        greeting: Greeting,
        on_message: Callable[[bytes], object],
        on_closed: Callable[[list[bytes] | None], object],
        tls: Tls | None = None,
        owner_only: bool = False,
    ) -> None:
        self._owner_only = owner_only
        self._address, self._greeting, self._on_message, self._on_closed, self._tls = address, greeting, on_message, on_closed, tls
        self._name = f"{greeting.caller}/direct"
        self._lock = threading.Lock()
        self._sock: socket.socket | None = None
        self._out: OutStream | None = None  # once the peer has accepted the stream
        self._early: list[bytes] = []  # the messages from before that
        self._early_bytes = 0
        self._closed = self._ended = False
        self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
        self._thread.start()

    def send(self, message: bytes) -> bool:
        """Send or queue a message. Returns False if the stream has ended, or has no room."""
        with self._lock:
            if self._closed or self._ended:
                return False
            if self._out is not None:
                return self._out.send(encode_message(message))
            if self._early_bytes + len(message) > BACKLOG_BYTES:
                self._hang_up()  # so that no later message follows the gap
                return False
            self._early.append(message)
            self._early_bytes += len(message)
        return True

    def close(self) -> None:
        """End the stream at once. Does not wait for its thread."""
        with self._lock:
            self._closed = True
            self._hang_up()

    @property
    def running(self) -> bool:
        return self._thread.is_alive()

    def join(self, timeout: float) -> None:
        """Wait until the thread has ended. A name lookup can delay that after `close`."""
        self._thread.join(timeout)

    def _hang_up(self) -> None:
        self._ended = True
        if self._sock is not None:
            hang_up(self._sock)

    def _run(self) -> None:
        try:
            with dial(parse_address(self._address), DIAL_TIMEOUT, self._dialling, owner_only=self._owner_only) as sock:
                out = OutStream(sock, self._name)
                try:
                    self._read(sock, out)
                finally:
                    with self._lock:
                        self._sock = None  # its number may soon belong to another socket
                    out.close()
        except (OSError, AddressError, WireError) as error:
            LOG.debug("%s: the stream to %s has ended: %s", self._name, self._address, error)
        finally:
            with self._lock:
                self._ended, closed = True, self._closed
            if not closed:
                self._on_closed(self._early if self._out is None else None)

    def _dialling(self, sock: socket.socket) -> None:
        with self._lock:
            self._sock = sock

    def _read(self, sock: socket.socket, out: OutStream) -> None:
        if self._ended:
            return
        give_up_after(sock, UNACKNOWLEDGED)
        recv: Callable[[int], bytes] = sock.recv
        if self._tls is not None:
            recv = TlsReader(sock, dial_node(sock, self._tls, parse_address(self._address).host, self._greeting.callee), out).recv
        set_receive_timeout(sock, ACCEPT_TIMEOUT)
        out.send(encode_greeting(self._greeting))
        decoder = MessageDecoder()
        while not self._ended and (data := recv(READ_BYTES)):
            for message in decoder.feed(data):
                if self._out is None:
                    self._accepted(sock, out)
                elif not self._closed:
                    self._on_message(message)

    def _accepted(self, sock: socket.socket, out: OutStream) -> None:
        set_receive_timeout(sock, None)
        with self._lock:
            self._out, early, self._early = out, self._early, []
            if early:
                out.send(b"".join(map(encode_message, early)))
