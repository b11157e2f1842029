"""TLS for sockets that one thread reads while other threads write.

Two threads must not use an `ssl.SSLSocket` at the same time, and `SSLSocket` does not support MSG_DONTWAIT. So `TlsSession` encrypts and
decrypts in memory, and the socket itself remains a plain socket. A lock protects the session. No thread waits for the socket while it holds
this lock.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Callable
from typing import Final

from coterie.transport.errors import TlsError
from coterie.transport.limits import seconds_left
from coterie.transport.stream import OutStream
from coterie.transport.tls import HANDSHAKE_TIMEOUT, Tls, explain

READ_BYTES: Final = 64 << 10
RECORD_BYTES: Final = 16 << 10
_FIRST: Final = (20, 21, 22)  # valid types of the first TLS record: change cipher, alert, handshake


def has_first_record(data: bytes) -> bool:
    """Return whether a handshake can begin with these bytes, or fail at once."""
    if data[0] != 0x16:  # the type of a handshake record; `accept_tls` explains any other
        return True
    return len(data) >= 5 and len(data) >= 5 + min(int.from_bytes(data[3:5]), 1 << 14)


def accept_tls(sock: socket.socket, tls: Tls, timeout: float = HANDSHAKE_TIMEOUT) -> TlsSession:
    """Do the TLS handshake as a server.

    Blocks for up to `timeout` seconds, and leaves the socket in blocking mode. Raises TlsError.
    """
    return _shake_hands(sock, TlsSession(tls.server(), True, explain=tls.explain), timeout)


def dial_tls(sock: socket.socket, tls: Tls, host: str, timeout: float = HANDSHAKE_TIMEOUT, grpc: bool = False) -> TlsSession:
    """Do the TLS handshake as a client. Raises TlsError.

    In TLS 1.3, a server refuses our certificate only after the handshake. In that case, the first read from `TlsReader` raises the error.

    Args:
        host: The host in the server's address. The certificate must be valid for this host, unless `tls_server_name` is set.
        grpc: Whether to announce HTTP/2, which gRPC servers require.
    """
    context = tls.client_of_grpc() if grpc else tls.client()
    return _shake_hands(sock, TlsSession(context, False, tls.name_of(host), tls.explain), timeout)


def dial_node(
    sock: socket.socket, tls: Tls, host: str, node_id: str | None, timeout: float = HANDSHAKE_TIMEOUT, grpc: bool = False
) -> TlsSession:
    """Do the TLS handshake as a client of another node.

    The certificate must contain the node's id, not its address, because nodes can move.

    Args:
        node_id: The id of the node that must answer, or None for any node.
    """
    if not tls.verifies_ids or tls.settings.skip_verify:
        return dial_tls(sock, tls, host, timeout, grpc)
    session = _shake_hands(sock, TlsSession(tls.client_of_nodes(), False, host or None, tls.explain), timeout)
    check_node(session.certificate, tls, node_id)
    return session


def check_node(certificate: bytes, tls: Tls, node_id: str | None) -> None:
    """Raise TlsError if a server's certificate is not valid for `node_id`.

    None means any node.
    """
    if tls.verifies_ids and not tls.settings.skip_verify and (refusal := tls.refusal(certificate, node_id)):
        raise TlsError("certificates of other nodes", refusal)


def _shake_hands(sock: socket.socket, session: TlsSession, timeout: float) -> TlsSession:
    try:
        session.handshake(sock, time.monotonic() + timeout)
        sock.settimeout(None)
    except (OSError, ValueError) as error:  # ValueError: the server name is not valid
        raise session.explain(error) from error
    return session


class TlsSession:
    """A TLS session, without its socket."""

    def __init__(
        self,
        context: ssl.SSLContext,
        server_side: bool,
        server_name: str | None = None,
        explain: Callable[[BaseException], TlsError] = explain,
    ) -> None:
        self.explain = explain
        self._lock = threading.Lock()
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._object = context.wrap_bio(self._incoming, self._outgoing, server_side, server_name)
        self.ended = False  # whether the peer has ended the session

    @property
    def certificate(self) -> bytes:
        """The peer's certificate in DER, or b"" if the peer has none."""
        return self._object.getpeercert(True) or b""

    def handshake(self, sock: socket.socket, deadline: float) -> None:
        """Do the handshake on a socket.

        Raises ssl.SSLError, TlsError, TimeoutError, OSError.
        """
        first = True
        while True:
            try:
                self._object.do_handshake()
                done = True
            except ssl.SSLWantReadError:
                done = False
            except ssl.SSLError:
                with contextlib.suppress(OSError):  # send the TLS alert, which tells the peer the reason
                    sock.sendall(self._outgoing.read())
                raise
            sock.settimeout(seconds_left(deadline))
            sock.sendall(self._outgoing.read())
            if done:
                return
            sock.settimeout(seconds_left(deadline))
            data = sock.recv(READ_BYTES)
            if not data:
                raise ssl.SSLEOFError
            if first and data[0] not in _FIRST:
                raise TlsError(
                    "plain connections refused", "the other side does not use TLS: set tls_enable to the same value on both sides"
                )
            first = False
            self._incoming.write(data)

    def seal(self, data: bytes | memoryview) -> bytes:
        """Encrypt `data`. Raises ssl.SSLError.

        The result starts with any pending TLS messages, such as alerts. Encrypted bytes must be sent in the order in which they were
        created. So only this method returns them, and `OutStream.send` calls it under a lock.
        """
        with self._lock:
            written = 0
            while written < len(data):
                written += self._object.write(memoryview(data)[written:] if written else data)
            return self._outgoing.read()

    def open(self, data: bytes | None) -> tuple[bytes, bool]:
        """Decrypt received bytes. Raises ssl.SSLError.

        Args:
            data: The received bytes, or b"" at the end of the connection. None decrypts the bytes that arrived together with the handshake.

        Returns:
            The plaintext, and whether there are TLS messages that the next `seal` must send.
        """
        with self._lock:
            if data:
                self._incoming.write(data)
            elif data is not None:
                self._incoming.write_eof()
            text: list[bytes] = []
            try:
                while chunk := self._object.read(RECORD_BYTES):
                    text.append(chunk)
                    if data and not self._incoming.pending:  # a read takes a whole record, so the next one would raise, which is slow
                        break
                else:
                    self.ended = True
            except ssl.SSLWantReadError:
                pass
            except ssl.SSLZeroReturnError, ssl.SSLEOFError:
                # An end without a close message is harmless, because the decoders notice incomplete messages.
                self.ended = True
            return text[0] if len(text) == 1 else b"".join(text), self._outgoing.pending > 0


class TlsReader:
    """Reads from a TLS connection.

    Has the method `recv` of a socket. The constructor also makes `out`, the sending half, encrypt its data.
    """

    def __init__(self, sock: socket.socket, session: TlsSession, out: OutStream) -> None:
        self._sock, self._session, self._out = sock, session, out
        self._begun = False
        out.secure(session.seal)

    def recv(self, size: int) -> bytes:
        """Return the next bytes, or b"" at the end.

        Ignores `size`, which exists only for compatibility. Raises TlsError, and the errors of `socket.recv`.
        """
        session, text = self._session, b""
        while not text and not session.ended:
            data = self._sock.recv(READ_BYTES) if self._begun else None
            self._begun = True
            try:
                text, pending = session.open(data)
            except ssl.SSLError as error:
                self._out.send(b"")  # send the TLS alert
                raise session.explain(error) from error
            if pending:
                self._out.send(b"")
        return text
