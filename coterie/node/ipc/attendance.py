"""Tells a node without processes whether its service is about to return."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path


class Attendance:
    """The reasons to keep a node, although its last process has stopped it."""

    def __init__(self) -> None:
        self._reloaders: set[int] = set()
        self._until = 0.0

    def expect_until(self, when: float) -> None:
        """Note that a process of the service has vanished, and may be restarted."""
        self._until = when

    def add_reloader(self, pid: int) -> None:
        """Note a process that replaces the processes of the service."""
        if pid > 0:
            self._reloaders.add(pid)

    def remove_reloader(self, pid: int) -> None:
        self._reloaders.discard(pid)

    def server_stops(self, master: int) -> None:
        """Note that a server replaces no worker, not even one that has vanished."""
        self.remove_reloader(master)
        self._until = 0.0

    def expects_service(self, now: float) -> bool:
        self._reloaders = set(filter(_runs, self._reloaders))
        return bool(self._reloaders) or now < self._until


def own_unit() -> str:
    """Return a name of the container or systemd unit of this process, or "".

    A platform ends the processes of a unit together. A process id means nothing in another unit.
    """
    with contextlib.suppress(OSError):
        return f"{Path('/proc/self/ns/pid').readlink()} {Path('/proc/self/cgroup').read_text(errors='replace')}"
    return ""


def _runs(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except PermissionError:  # The process exists. A web server's master often runs as root, and its workers don't.
        return True
    except OSError:
        return False
    return True
