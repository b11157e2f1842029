"""Keeps a data directory for the next node of `coterie run`.

During a restart, a new process of the application would otherwise start a node in its own unit, and take it down with that unit.
A killed node can't note its end, so a running one renews the time of a file. Nothing raises, because the disk may be full.
"""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path
from typing import Final

FILE: Final = "reserved"
RENEW_INTERVAL: Final = 1.0  # A reservation is renewed at this interval, in seconds.
DURATION: Final = 60.0 + RENEW_INTERVAL  # A reservation lasts this many seconds from its last renewal.


def make(directory: Path) -> None:
    """Reserve the directory."""
    with contextlib.suppress(OSError):
        os.close(os.open(directory / FILE, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600))
    renew(directory)


def renew(directory: Path) -> None:
    """Let the reservation begin again, if there is one."""
    with contextlib.suppress(OSError):
        os.utime(directory / FILE)


def holds(directory: Path) -> bool:
    """Return whether only `coterie run` may start a node in the directory."""
    try:
        return abs(time.time() - (directory / FILE).stat().st_mtime) < DURATION  # The difference is negative if the clock was set back.
    except OSError:
        return False
