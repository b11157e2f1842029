"""Holders of a lock that are killed, paused and cut off, and the resource that the lock protects.

The resource belongs to the process of the test, which no fault hits. It accepts a write only if its token is not lower than the highest one so far.
"""

from __future__ import annotations

import socket
import socketserver
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Any, Final

from coterie import LockLost, LockTimeout
from coterie.actors.state.leases import MARGIN
from coterie.locks import Lock, Locks
from tests.chaos.clients import Client, History
from tests.waiting import eventually

SOCKET: Final = "resource.sock"
TTL: Final = 3.0  # seconds; shorter than most faults, so that leases end


class Resource:
    """Checks the tokens of all writes."""

    def __init__(self, directory: Path) -> None:
        self._lock = threading.Lock()
        self._highest = 0
        self._holders: dict[int, str] = {}
        self._outcomes: Counter[str] = Counter()
        self._wrong: list[str] = []
        resource = self

        class Writes(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                for line in self.rfile:
                    token, holder = line.decode().split()
                    self.wfile.write(b"accepted\n" if resource.write(int(token), holder) else b"refused\n")

        self._server = socketserver.ThreadingUnixStreamServer(str(directory / SOCKET), Writes)
        self._server.daemon_threads = True
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def write(self, token: int, holder: str) -> bool:
        with self._lock:
            if self._holders.setdefault(token, holder) != holder:
                self._wrong.append(f"{self._holders[token]} and {holder} both got the token {token}")
            accepted = token >= self._highest
            self._highest = max(token, self._highest)
            self._outcomes["accepted" if accepted else "refused"] += 1
            return accepted

    def wait_holders(self, count: int) -> None:
        """Wait until `count` more holders have written."""
        wanted = len(self._holders) + count
        eventually(lambda: len(self._holders) >= wanted, f"the lock is granted {count} more times")

    def check(self) -> Counter[str]:
        """Return the outcomes of all writes. Raises AssertionError if two holders had the same token."""
        with self._lock:
            assert not self._wrong, self._wrong
            return self._outcomes + Counter({"holders": len(self._holders)})

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


class LockClient(Client):
    """Takes the lock, and writes to the resource while `held.check()` raises nothing."""

    kind = "l"

    def __init__(self, cluster: Any, history: History, node: str, number: int, pause: float, path: Path) -> None:
        super().__init__(cluster, history, node, number, pause)
        self.lock = Lock(Locks(lambda: cluster, node), "resource", 2.0, TTL)
        self.path = path

    def once(self, operation: str) -> None:
        self.attempt(lambda: self._work(operation))

    def _work(self, operation: str) -> None:
        try:
            with self.lock as held, socket.socket(socket.AF_UNIX) as sock:
                sock.connect(str(self.path))
                answers = sock.makefile("rb")
                for _ in range(self.random.randint(1, 20)):
                    began = time.monotonic()
                    held.check()
                    sock.sendall(f"{held.token} {operation}\n".encode())
                    accepted = answers.readline() == b"accepted\n"
                    took = time.monotonic() - began
                    # After a pause, another process may have the lock. Otherwise, `check` must have noticed the loss in time.
                    assert accepted or took > TTL * MARGIN / 2, f"refused {took:.3f} s after the check, with the token {held.token}"
                    time.sleep(self.pause)
        except (LockTimeout, LockLost):
            pass
