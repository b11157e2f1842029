"""Limits the connections to a port, so that idle ones cannot lock out real peers.

A new connection is *unproven* until it has sent a complete, valid request. At the limit, a new connection evicts the oldest unproven one,
unless that is less than `GRACE` seconds old. Proven connections are never evicted. Legitimate peers reconnect after an eviction.
This does not protect against attackers who send valid requests on every connection. Against them, use TLS with a CA.
"""

from __future__ import annotations

import contextlib
import resource
import socket
import threading
import time
from collections.abc import Callable
from typing import Final, Protocol, cast

from coterie.transport.limits import Complaints, Counters
from coterie.transport.stream import hang_up

GRACE: Final = 0.25  # seconds before a new connection can be evicted
# A port uses at most 1/SHARE of the file descriptors, which leaves enough for files, outgoing connections and the application.
SHARE: Final = 8
LEAST: Final = 64  # a port may always have this many connections
ENOUGH: Final = 1 << 16  # open files that a node needs at most
MAC_FILES: Final = 10240  # macOS reports no hard limit, but may refuse more than this


class Evictable(Protocol):
    def evict(self) -> None:
        """Close the connection.

        Must not block. The connection may call `ConnectionLimit.remove` later.
        """


class Accepted:
    """An incoming connection from the address `peer`."""

    def __init__(self, sock: socket.socket, peer: str) -> None:
        self.sock, self.peer = sock, peer

    def evict(self) -> None:
        hang_up(self.sock)


class ConnectionLimit:
    """The open connections of a port, of which there are at most `most`.

    Any thread may call the methods.
    """

    def __init__(self, most: int, grace: float = GRACE, clock: Callable[[], float] = time.monotonic) -> None:
        self.most = most
        self._grace, self._clock = grace, clock
        self._lock = threading.Lock()
        self._unproven: dict[Evictable, float] = {}  # {connection: when it was added}, oldest first
        self._proven: set[Evictable] = set()

    def __len__(self) -> int:
        return len(self._unproven) + len(self._proven)

    def add(self, connection: Evictable) -> tuple[bool, Evictable | None]:
        """Add a connection.

        Returns whether the connection was accepted, and which other connection was evicted for it, if any.
        """
        now = self._clock()
        with self._lock:
            evicted = None
            if len(self) >= self.most:
                evicted, since = next(iter(self._unproven.items()), (None, now))
                if evicted is None or now - since < self._grace:
                    return False, None
                del self._unproven[evicted]
            self._unproven[connection] = now
        if evicted is not None:
            evicted.evict()
        return True, evicted

    def prove(self, connection: Evictable) -> None:
        """Record that the connection has sent a valid request.

        It can no longer be evicted.
        """
        with self._lock:
            if self._unproven.pop(connection, None) is not None:
                self._proven.add(connection)

    def remove(self, connection: Evictable) -> None:
        with self._lock:
            self._unproven.pop(connection, None)
            self._proven.discard(connection)


class ConnectionThreads(ConnectionLimit):
    """Gives each connection a thread, which must call `remove` at its end.

    Args:
        leaving: How many evicted connections may still have a thread, since that takes a moment to end.
        noun: What the counters call the connections.
    """

    def __init__(self, most: int, leaving: int, noun: str, counts: Counters, complain: Complaints) -> None:
        super().__init__(most)
        self._leaving, self._noun, self._counts, self._complain = leaving, noun, counts, complain
        self.threads: dict[Evictable, threading.Thread] = {}

    def start(self, connection: Accepted, serve: Callable[[], object], name: str) -> None:
        """Call `serve` in a new thread, or else close the connection."""
        full = f"the limit of {self.most} {self._noun} is reached"
        entered, evicted = self.add(connection) if len(self.threads) < self.most + self._leaving else (False, None)
        if evicted is not None:
            self._complain(f"idle {self._noun} evicted", cast(Accepted, evicted).peer, full)
        if not entered:
            self._refuse(connection, full)
            return
        thread = self.threads[connection] = threading.Thread(target=serve, name=name, daemon=True)
        self._counts.add(self._noun)
        try:
            thread.start()
        except RuntimeError as error:
            self._refuse(connection, error)

    def _refuse(self, connection: Accepted, why: object) -> None:
        self.remove(connection)
        self._complain(f"{self._noun} refused", connection.peer, why)
        connection.sock.close()

    def remove(self, connection: Evictable) -> None:
        super().remove(connection)
        self.threads.pop(connection, None)

    def close(self) -> None:
        """End all connections, and wait for all threads but the current one."""
        threads = self.threads.copy()
        for connection in threads:
            connection.evict()
        for thread in threads.values():
            if thread is not threading.current_thread():
                thread.join()


def allowed_connections(wanted: int) -> int:
    """Return how many connections a port may have.

    This is `wanted`, or less if the process has few file descriptors.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return wanted if soft == resource.RLIM_INFINITY else min(wanted, max(LEAST, soft // SHARE))


def raise_file_limit() -> int:
    """Raise the limit on open files as far as the system allows, up to `ENOUGH`.

    Returns the new limit.

    Call this only in a process that runs nothing but a node. An application that embeds a node sets its own limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = ENOUGH if hard == resource.RLIM_INFINITY else min(hard, ENOUGH)
    for limit in (wanted, min(wanted, MAC_FILES)):
        if soft != resource.RLIM_INFINITY and soft < limit:
            with contextlib.suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
                return limit
    return soft
