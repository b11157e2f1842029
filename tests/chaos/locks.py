"""Holders of a lock and runs of a job that are killed, paused and cut off, and the resources that they write to.

A resource belongs to the process of the test, which no fault hits. It accepts a write only if its token is not lower than the highest one so far.
"""

from __future__ import annotations

import contextlib
import socket
import socketserver
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Any, Final

from coterie import LockLost, LockTimeout, Run, RunLost
from tests.chaos.clients import Client, History
from tests.support.waiting import eventually

LOCK_SOCKET: Final = "lock.sock"
JOB_SOCKET: Final = "job.sock"
TTL: Final = 3.0  # seconds; shorter than most faults, so that leases end
WARNING: Final = TTL / 20  # seconds; a holder learns of the loss at least so long before another one can write
LONGEST_PAUSE: Final = 0.06  # seconds between the writes of a holder, so that every worker gets its turn under a light load too


class Resource:
    """Checks the tokens of all writes."""

    def __init__(self, path: Path) -> None:
        self._lock = threading.Lock()
        self._highest = 0
        self._holders: dict[int, str] = {}
        self._outcomes: Counter[str] = Counter()
        self._wrong: list[str] = []
        resource = self

        class Writes(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                with contextlib.suppress(ConnectionError):  # the holder was killed
                    for line in self.rfile:
                        token, holder = line.decode().split()
                        self.wfile.write(b"accepted\n" if resource.write(int(token), holder) else b"refused\n")

        self._server = socketserver.ThreadingUnixStreamServer(str(path), Writes)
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

    def holders(self) -> list[str]:
        """Return the holders so far. The name of each begins with that of its worker."""
        with self._lock:
            return list(self._holders.values())

    def wait_holders(self, count: int, worker: str = "") -> None:
        """Wait until `count` more holders have written, in any worker or in this one."""
        before = len(self.holders())
        eventually(
            lambda: sum(holder.startswith(worker) for holder in self.holders()[before:]) >= count,
            f"{count} more holders write to {self._server.server_address} from {worker or 'any worker'}",
        )

    def check(self) -> Counter[str]:
        """Return the outcomes of all writes. Raises AssertionError if two holders had the same token, or a run began twice."""
        with self._lock:
            assert not self._wrong, self._wrong
            runs = Counter(holder.rpartition("@")[2] for holder in self._holders.values())
            assert max(runs.values(), default=1) == 1, f"the same attempt for the same due time began twice: {runs.most_common(3)}"
            return self._outcomes + Counter({"holders": len(self._holders)})

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


class Holder(Client):
    """Writes to a resource while `check()` raises nothing."""

    def __init__(self, cluster: Any, history: History, node: str, number: int, pause: float, path: Path) -> None:
        super().__init__(cluster, history, node, number, pause)
        self.path = path

    def write(self, held: Any, holder: str, times: int) -> None:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.connect(str(self.path))
            with sock.makefile("rb") as answers:
                for _ in range(times):
                    began = time.monotonic()
                    held.check()
                    sock.sendall(f"{held.token} {holder}\n".encode())
                    if answers.readline() != b"accepted\n":
                        # After a pause, another process may be the holder. Otherwise, `check` must have noticed the loss in time.
                        took = time.monotonic() - began
                        assert took > WARNING, (
                            f"two holders: {holder} was refused {took:.3f} s after the check, with the token {held.token}"
                        )
                        held.check()
                        raise AssertionError(f"two holders: {holder} was refused with the token {held.token}, and its check still passes")
                    time.sleep(min(self.pause, LONGEST_PAUSE))


class LockClient(Holder):
    """Takes the lock again and again."""

    kind = "l"

    def once(self, operation: str) -> None:
        self.attempt(lambda: self._work(operation))

    def _work(self, operation: str) -> None:
        with contextlib.suppress(LockTimeout, LockLost), self.cluster.lock("resource", wait=2.0, ttl=TTL) as held:
            self.write(held, operation, self.random.randint(1, 10))


class JobClient(Holder):
    """Registers a job. It needs no thread, and works until its process ends."""

    kind = "j"

    def register(self) -> None:
        self.cluster.job(every="1s", name="tick", ttl=TTL)(self._run)

    def _run(self, run: Run) -> None:
        self.attempt(lambda: self._work(run))

    def _work(self, run: Run) -> None:
        with contextlib.suppress(RunLost):
            self.write(run, f"{self.name}@{run.due.timestamp():.0f}.{run.attempt}", 5)
