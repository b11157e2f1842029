"""Tells a node without processes whether its service is about to return."""

from __future__ import annotations

import os


class Attendance:
    """The reasons to keep a node, although its last process has stopped it."""

    def __init__(self) -> None:
        self._reloaders: set[int] = set()
        self._until = 0.0

    def expect_until(self, when: float) -> None:
        """Note that a process of the service has vanished, and may be restarted."""
        self._until = when

    def add_reloader(self, pid: int) -> None:
        """Note a process that starts the service again after each edit."""
        if pid > 0:
            self._reloaders.add(pid)

    def expects_service(self, now: float) -> bool:
        self._reloaders = set(filter(_runs, self._reloaders))
        return bool(self._reloaders) or now < self._until


def _runs(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError:  # also if the id now belongs to another user
        return False
    return True
