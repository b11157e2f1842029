"""Ports that stay reserved for a test while nothing listens on them."""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import os
import random
import socket
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final


def _locks() -> Path:
    directory = Path(tempfile.gettempdir()) / f"coterie-test-ports-{os.getuid()}"
    directory.mkdir(exist_ok=True)
    return directory


class _Ports:
    """Ports that no other test process on this machine uses.

    Port 0 gives a port that another process may get as soon as its owner is down. These ports lie below the range for
    outgoing connections and for port 0. Each process locks blocks of them through files until it ends.
    """

    FIRST: Final = 20_000
    BLOCK: Final = 100
    BLOCKS: Final = 120
    MOST: Final = 8  # blocks of one process; after them it reuses its oldest ports, whose tests have ended

    def __init__(self) -> None:
        self._locks: list[int] = []
        self._ports = self._all()
        self._turn = threading.Lock()  # Only one thread at a time may run the generator.

    def pair(self) -> int:
        """Return a port that is free for TCP and UDP, and whose next port is free, too."""
        with self._turn:
            for port in itertools.islice(self._ports, self.MOST * self.BLOCK):
                with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
                    stack.enter_context(socket.socket()).bind(("127.0.0.1", port))
                    stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)).bind(("127.0.0.1", port))
                    stack.enter_context(socket.socket()).bind(("127.0.0.1", port + 1))
                    return port
        raise AssertionError("all ports of this test process are in use")

    def _all(self) -> Iterator[int]:
        ports: list[int] = []
        while len(self._locks) < self.MOST and (block := self._block()):
            ports += block
            yield from block
        assert ports, "other test processes use all ports"
        yield from itertools.cycle(ports)

    def _block(self) -> list[int]:
        """Lock a block, and return its ports. Return none if other processes have locked all blocks."""
        directory = _locks()
        for block in random.SystemRandom().sample(range(self.BLOCKS), self.BLOCKS):
            lock = os.open(directory / str(block), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                os.close(lock)
                continue
            self._locks.append(lock)
            first = self.FIRST + block * self.BLOCK
            return list(range(first, first + self.BLOCK, 2))
        return []


_ports = _Ports()


def free_port() -> int:
    """Return a free port whose next port is free, too.

    The second management server uses it.
    """
    return _ports.pair()


def free_entry() -> str:
    """Return an entry for `hosts` on loopback, whose five ports are free."""
    ports = [free_port() for _ in range(3)]
    while ports[-3:] != [ports[-1] - 4, ports[-1] - 2, ports[-1]]:
        ports.append(free_port())
    return f"127.0.0.1:{ports[-3]}"


def free_address() -> str:
    """Return a loopback address with a port from `free_port`, for a server that restarts there or starts later."""
    return f"127.0.0.1:{free_port()}"


@contextlib.contextmanager
def documented_ports() -> Iterator[None]:
    """Keep other test processes from running nodes with the ports and directories of the documentation."""
    with (_locks() / "documented").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
