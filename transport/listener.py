"""Binds server sockets, and accepts connections in a thread."""

from __future__ import annotations

import errno
import select
import socket
import threading
from collections.abc import Callable
from typing import Final

from coterie.transport.addresses import Address, format_address, plain_ip
from coterie.transport.background import NodeThread
from coterie.transport.errors import BindError
from coterie.transport.limits import Complaints

BACKLOG: Final = 256
EXHAUSTED: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
EXHAUSTED_WAIT: Final = 0.05  # seconds to wait if there are no free file descriptors; the connection stays in the kernel's queue

_REMEDIES: Final = {
    errno.EADDRINUSE: "another process, or another node in this process, uses the port: stop it, choose another port, or use port 0 for a free one",
    errno.EADDRNOTAVAIL: "no interface of this host has that address: bind an address of this host, or :PORT for all interfaces",
    errno.EACCES: "this process may not bind that port: choose a port above 1023",
}


def bind_socket(address: Address, kind: socket.SocketKind, setting: str) -> socket.socket:
    """Return a listening TCP socket or a bound UDP socket.

    Raises BindError with `setting` and the remedy in its message.
    """
    try:
        found = socket.getaddrinfo(address.host or "0.0.0.0", address.port, type=kind)
    except (OSError, UnicodeError) as error:
        raise BindError(f"{setting} {str(address)!r}: the host does not resolve: {error}; bind an IP address of this host") from error
    found.sort(key=lambda info: info[0] != socket.AF_INET)
    family, _, protocol, _, target = found[0]
    sock = socket.socket(family, kind, protocol)
    try:
        if family == socket.AF_INET6 and address.everywhere:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        if kind == socket.SOCK_STREAM:  # not for UDP, where this option would let two sockets share a port
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(target)
        if kind == socket.SOCK_STREAM:
            sock.listen(BACKLOG)
    except OSError as error:
        sock.close()
        remedy = _REMEDIES.get(error.errno or 0, "bind another address")
        raise BindError(error.errno, f"{setting} {str(address)!r} cannot be bound: {error.strerror}; {remedy}") from error
    return sock


def peer_text(source: tuple[object, ...]) -> str:
    """Convert a peer's address from `accept` or `recvfrom` to `host:port`."""
    return format_address(plain_ip(str(source[0])), int(str(source[1])))


class Listener:
    """Accepts connections in its own thread, and passes each socket to `on_socket`.

    That callback must not block, and must close the socket.
    """

    def __init__(self, sock: socket.socket, on_socket: Callable[[socket.socket, str], None], name: str, complain: Complaints) -> None:
        self._sock = sock
        self._on_socket = on_socket
        self._complain = complain
        self._closing = threading.Event()
        self._waker, self._wake = socket.socketpair()  # closing one end wakes the thread, on all platforms
        self._thread = NodeThread(self._accept, name)
        sock.setblocking(False)
        self._thread.start()

    def close(self) -> None:
        if self._closing.is_set():
            return
        self._closing.set()
        self._wake.close()
        self._thread.join()
        self._waker.close()
        self._sock.close()

    def _accept(self) -> None:
        poll = select.poll()
        poll.register(self._sock, select.POLLIN)
        poll.register(self._waker, select.POLLIN)
        while True:
            poll.poll()
            if self._closing.is_set():
                return
            try:
                sock, source = self._sock.accept()
            except BlockingIOError:
                continue  # the peer reset the connection before we accepted it
            except OSError as error:
                self._complain("accept failed", "the listener", error)
                if error.errno in EXHAUSTED:
                    self._closing.wait(EXHAUSTED_WAIT)
                continue
            sock.setblocking(True)
            self._on_socket(sock, peer_text(source) if source else "this machine")
