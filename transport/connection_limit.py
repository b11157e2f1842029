"""Limits the connections to a port, so that idle ones cannot lock out real peers.

A new connection is *unproven* until it has sent a complete, valid request. At the limit, a new connection evicts the oldest unproven one,
unless that is less than `GRACE` seconds old. Proven connections are never evicted. Legitimate peers reconnect after an eviction.
This does not protect against attackers who send valid requests on every connection. Against them, use TLS with a CA.
"""

from __future__ import annotations

import contextlib
import resource
import threading
import time
from collections.abc import Callable
from typing import Final, Protocol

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
