"""Keeps new connections without threads, until their first message is complete.

A real peer sends that message at once, so it passes in milliseconds. A flood of silent or slow connections only evicts its own oldest ones.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from coterie.transport.background import NodeThread
from coterie.transport.limits import Complaints

PAUSE: Final = 0.002  # least seconds between two checks of a connection
BACK_OFF: Final = 0.25  # of its age: how long a connection waits for its next check
PEEK_BYTES: Final = 1 << 15  # more than a TLS record


class _Waiting(NamedTuple):
    peer: str
    since: float
    check_at: float


class Lobby:
    """The connections of a port that have not sent their first message yet.

    It leaves the bytes unread. A poll would report half a message again and again, so it checks each connection at growing intervals.

    Args:
        most: The number of connections. A further one evicts the oldest.
        patience: Seconds after which it closes a connection.
        complete: Whether these first bytes are enough. Raises ValueError for garbage.
        admit: Gets the socket and the peer's address. It must not block, and must close the socket.
    """

    def __init__(
        self,
        name: str,
        most: int,
        patience: float,
        complete: Callable[[bytes], bool],
        admit: Callable[[socket.socket, str], None],
        complain: Complaints,
    ) -> None:
        self._most, self._patience, self._complete, self._admit, self._complain = most, patience, complete, admit, complain
        self._changed = threading.Condition()
        self._waiting: dict[socket.socket, _Waiting] = {}  # oldest first
        self._closed = False
        self._thread = NodeThread(self._run, name)
        self._thread.start()

    def add(self, sock: socket.socket, peer: str) -> None:
        """Take over a new connection. Never blocks."""
        if self._settled(sock, peer):
            return
        now = time.monotonic()
        with self._changed:
            if len(self._waiting) >= self._most:
                oldest = next(iter(self._waiting))
                if not self._settled(oldest, evicted := self._waiting.pop(oldest).peer):
                    self._complain("too many new connections", evicted, f"{self._most} have not sent their first message")
                    oldest.close()
            self._waiting[sock] = _Waiting(peer, now, now + PAUSE)
            self._changed.notify()

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify()
        self._thread.join()
        for sock in self._waiting:
            sock.close()

    def _run(self) -> None:
        while True:
            with self._changed:
                if self._closed:
                    return
                check_at = self._check(time.monotonic())
                self._changed.wait(None if check_at is None else check_at - time.monotonic())
            time.sleep(PAUSE)  # so that a flood causes no pass for each connection

    def _check(self, now: float) -> float | None:
        """Check the connections that are due. Returns when the next one is."""
        for sock, (peer, since, _) in [item for item in self._waiting.items() if item[1].check_at <= now]:
            if self._settled(sock, peer):
                del self._waiting[sock]
            elif now >= since + self._patience:
                del self._waiting[sock]
                sock.close()
            else:
                self._waiting[sock] = _Waiting(peer, since, min(now + (now - since) * BACK_OFF, since + self._patience))
        return min((each.check_at for each in self._waiting.values()), default=None)

    def _settled(self, sock: socket.socket, peer: str) -> bool:
        """Admit or close a connection if its bytes allow a decision."""
        try:
            sock.setblocking(False)
            data = sock.recv(PEEK_BYTES, socket.MSG_PEEK)
            if data and not self._complete(data):
                return False
            sock.setblocking(True)
        except BlockingIOError:
            return False
        except OSError:
            data = b""
        except ValueError as error:
            self._complain("garbage", peer, error)
            data = b""
        if data:
            self._admit(sock, peer)
        else:
            sock.close()
        return True
