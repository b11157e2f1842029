"""Recorders and misbehaving sockets for the tests of the transports."""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
from collections.abc import Iterator

from coterie.transport.addresses import Address
from coterie.transport.stream import OutStream, dial
from coterie.transport.tls import Tls
from coterie.transport.tls_stream import TlsReader, accept_tls, dial_tls

DEADLINE = 10.0


class Recorder:
    """Collects the arguments of callbacks, and waits for them."""

    def __init__(self) -> None:
        self.seen: list = []
        self._more = threading.Condition()

    def __call__(self, *what) -> None:
        with self._more:
            self.seen.append(what[0] if len(what) == 1 else what)
            self._more.notify_all()

    def wait(self, number: int, deadline: float = DEADLINE) -> list:
        """Wait for the first `number` calls, and return them."""
        with self._more:
            assert self._more.wait_for(lambda: len(self.seen) >= number, deadline), f"{len(self.seen)} of {number} came: {self.seen[-5:]}"
            return self.seen[:number]


@contextlib.contextmanager
def connected(port: int) -> Iterator[socket.socket]:
    """Connect a plain client socket to a local port."""
    with socket.create_connection(("127.0.0.1", port), timeout=DEADLINE) as sock:
        yield sock


def read_to_end(sock: socket.socket) -> bytes:
    """Read until the other side closes or resets the connection."""
    sock.settimeout(DEADLINE)
    out = bytearray()
    with contextlib.suppress(ConnectionError):
        while data := sock.recv(65536):
            out += data
    return bytes(out)


def reset(sock: socket.socket) -> None:
    """Close with RST, like the kernel does for a killed process."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()


def read_exactly(source: socket.socket | TlsReader, size: int) -> bytes:
    """Read `size` bytes."""
    out = bytearray()
    while len(out) < size:
        data = source.recv(1 << 16)
        assert data, "the stream ended early"
        out += data
    return bytes(out)


@contextlib.contextmanager
def tls_pair(client_tls: Tls, server_tls: Tls, **options: int) -> Iterator[list[tuple[OutStream, TlsReader]]]:
    """Yield both ends of a connection, each as (sender, reader)."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        near = dial(Address(*listener.getsockname()), 5.0)
        far, _ = listener.accept()
    sessions = []
    thread = threading.Thread(target=lambda: sessions.append(accept_tls(far, server_tls)))
    thread.start()
    near_session = dial_tls(near, client_tls, "127.0.0.1")
    thread.join()
    ends = []
    for sock, session in ((near, near_session), (far, sessions[0])):
        out = OutStream(sock, "t", **options)
        ends.append((out, TlsReader(sock, session, out)))
    try:
        yield ends
    finally:
        for out, _ in ends:
            out.close()
        near.close()
        far.close()


@contextlib.contextmanager
def silent_listener() -> Iterator[tuple[int, Recorder]]:
    """Accept connections without ever responding, like a paused process.

    Yields the port and the accepted sockets.
    """
    accepted = Recorder()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(0.02)
        done = threading.Event()

        def accept() -> None:
            while not done.is_set():
                with contextlib.suppress(TimeoutError):
                    accepted(listener.accept()[0])

        thread = threading.Thread(target=accept)
        thread.start()
        try:
            yield listener.getsockname()[1], accepted
        finally:
            done.set()
            thread.join()
            for sock in accepted.seen:
                sock.close()
