"""Connects TCP sockets, and sends data without blocking.

Sockets stay in blocking mode, because readers block in `recv`. Senders use MSG_DONTWAIT instead, and `limit_sends`.
We don't use an event loop, because it would add another thread between each actor and its peers.
"""

from __future__ import annotations

import contextlib
import select
import socket
import struct
import threading
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Final

from coterie.transport.addresses import Address
from coterie.transport.errors import DialError, OtherUser
from coterie.transport.local_users import check_server

BACKLOG_BYTES: Final = 64 << 20
_GATHER: Final = 64
_KEEPALIVE: Final = (("TCP_KEEPIDLE", 30), ("TCP_KEEPALIVE", 30), ("TCP_KEEPINTVL", 10), ("TCP_KEEPCNT", 3))  # the second is macOS's first


def tune(sock: socket.socket) -> None:
    """Turn on TCP_NODELAY and keep-alive.

    Keep-alive ends idle connections if the other host has disappeared.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _KEEPALIVE:
        if hasattr(socket, option):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)


def limit_sends(sock: socket.socket) -> None:
    """Let each send on a blocking socket give up at once if the buffer is full.

    macOS ignores MSG_DONTWAIT in sends, so a peer that doesn't read would block the sender. `sendall` is of no use afterwards.
    """
    with contextlib.suppress(OSError):  # macOS refuses options after the peer has closed the connection
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", 0, 1))  # a microsecond, since 0 means forever


def send_all(sock: socket.socket, data: bytes, flags: int = 0) -> None:
    """Like `sendall`, for a socket after `limit_sends`."""
    rest = memoryview(data)
    while rest:
        try:
            rest = rest[sock.send(rest, flags) :]
        except BlockingIOError:
            writable = select.poll()
            writable.register(sock, select.POLLOUT)
            writable.poll()


def hang_up(sock: socket.socket) -> None:
    """Shut the connection down in both directions.

    This wakes all threads that wait on the socket. Does not close the socket.
    """
    with contextlib.suppress(OSError):  # the socket is not connected, so no thread waits on it
        sock.shutdown(socket.SHUT_RDWR)


def dial(
    address: Address, timeout: float, dialling: Callable[[socket.socket], None] = lambda sock: None, *, owner_only: bool = False
) -> socket.socket:
    """Return a connected TCP socket in blocking mode. Raises DialError.

    Args:
        timeout: Maximum seconds for each IP address of the host.
        dialling: Called with the socket before it connects, so that another thread can shut it down.
        owner_only: Whether to raise OtherUser for a server of another local user.
    """
    failure: OSError | None = None
    try:
        found = socket.getaddrinfo(address.host or "127.0.0.1", address.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise DialError(f"{address}: the host does not resolve: {error}; check the name, or give the IP address") from error
    for family, kind, protocol, _, target in found:
        sock = socket.socket(family, kind, protocol)
        try:
            sock.settimeout(timeout)
            dialling(sock)
            sock.connect(target)
            # A socket that connects to a free local port can connect to itself (TCP simultaneous open). It would then occupy that port.
            if sock.getsockname() == sock.getpeername():
                raise ConnectionRefusedError("no server listens on this port")
            if owner_only:
                check_server(sock)
            sock.settimeout(None)
            tune(sock)
        except OSError as error:
            sock.close()
            failure = failure if isinstance(failure, OtherUser) else error
        else:
            return sock
    if isinstance(failure, OtherUser):
        raise OtherUser(f"{address}: {failure}")
    raise DialError(f"{address} cannot be reached: {failure}; is the node up, and is this the address that it advertises?") from failure


class OutStream:
    """The sending half of a connection. The caller must close it before the socket.

    `send` writes to the socket in the caller's thread, which avoids a thread switch. A writer thread sends the data that the kernel does
    not accept immediately. If more than `bound` bytes are queued, the stream closes the connection. The peer has then not read for so long
    that the data is stale.
    """

    def __init__(self, sock: socket.socket, name: str, bound: int = BACKLOG_BYTES) -> None:
        limit_sends(sock)
        self._sock = sock
        self._seal: Callable[[bytes], bytes] | None = None
        self._name = name
        self._bound = bound
        self._lock = threading.Lock()
        self._more = threading.Condition(self._lock)
        self._queue: deque[memoryview] = deque()
        self._queued = 0
        self._closed = False
        self._overflowed = False
        self._writer: threading.Thread | None = None

    @property
    def overflowed(self) -> bool:
        """Whether the stream was closed because more than `bound` bytes were queued."""
        return self._overflowed

    @property
    def queued(self) -> int:
        """The number of bytes that the kernel has not accepted yet."""
        return self._queued

    def secure(self, seal: Callable[[bytes], bytes]) -> None:
        """Encrypt all data with `seal`. Must be called before the first `send`.

        Args:
            seal: Returns the encrypted data. Raises OSError if the TLS session has ended.
        """
        self._seal = seal

    def send(self, data: bytes) -> bool:
        """Send or queue `data`.

        Never blocks. If `data` is b"", sends only pending TLS messages.

        Returns False if the stream is closed. This call may itself close the stream because the peer does not read.
        """
        with self._lock:
            if self._closed:
                return False
            if self._seal is not None:
                try:
                    data = self._seal(data)
                except OSError:  # the TLS session has ended
                    self._end()
                    return False
            rest = memoryview(data)
            if not self._queued:
                try:
                    rest = rest[self._sock.send(rest, socket.MSG_DONTWAIT) :]
                except BlockingIOError, InterruptedError:
                    pass
                except OSError:
                    self._end()
                    return False
                if not rest:
                    return True
            if self._queued + len(rest) > self._bound:
                self._overflowed = True
                self._end()
                return False
            self._queue.append(rest)
            self._queued += len(rest)
            if self._writer is None:
                self._writer = threading.Thread(target=self._write, name=f"{self._name}-writer", daemon=True)
                self._writer.start()
            self._more.notify()
            return True

    def close(self) -> None:
        """Shut the connection down and wait for the writer thread. Discards queued data."""
        with self._lock:
            self._end()
        if self._writer is not None:
            self._writer.join()

    def _end(self) -> None:
        self._closed = True
        self._queue.clear()
        self._queued = 0
        hang_up(self._sock)
        self._more.notify()

    def _write(self) -> None:
        writable = select.poll()
        writable.register(self._sock.fileno(), select.POLLOUT)
        while True:
            with self._lock:
                while not self._queued and not self._closed:
                    self._more.wait()
                if self._closed:
                    return
            writable.poll()
            with self._lock:
                self._push()

    def _push(self) -> None:
        if self._closed:
            return
        try:
            taken = self._sock.sendmsg(islice(self._queue, _GATHER), (), socket.MSG_DONTWAIT)
        except BlockingIOError, InterruptedError:
            return
        except OSError:
            self._end()
            return
        self._queued -= taken
        while taken:
            first = self._queue[0]
            if taken < len(first):
                self._queue[0] = first[taken:]
                return
            taken -= len(first)
            self._queue.popleft()
