"""Lets a node prove that a process has died, even before the node's own start.

Each process locks a file in the data directory, and the kernel frees that lock when the process ends.
A missing file proves nothing: the process may have found the disk full.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import os
import zlib
from collections.abc import Container
from pathlib import Path
from typing import Final

from coterie.actors.host_process.forks import reset_after_fork

FOLDER: Final = "processes"
# In `note_begun` and `has_begun`, this value replaces an attempt, and means that the process has begun to stop gracefully.
STOP: Final = ("", 0)
MARKS: Final = 256  # A file remembers this many attempts. An attempt that outlasts so many starts has recorded its start in the log.

_held: Final[dict[str, int]] = {}  # This maps each process to the descriptor of its file.
_positions: Final = itertools.cycle(range(1, MARKS + 1))  # Position 0 is reserved for `STOP`.


def announce(directory: Path, process: str) -> None:
    """Lock the file of this process, until it ends or calls `withdraw`."""
    path = directory / FOLDER / process
    with contextlib.suppress(OSError):  # Without the file, the items of this process end with their time to live.
        if process in _held and path.exists():
            return
        withdraw(process)
        path.parent.mkdir(mode=0o700, exist_ok=True)
        fresh = path.with_name(f".{process}")  # The file begins under a hidden name, because nobody may find it before it is locked.
        _held[process] = os.open(fresh, os.O_CREAT | os.O_RDWR, 0o600)
        fcntl.flock(_held[process], fcntl.LOCK_EX | fcntl.LOCK_NB)
        fresh.rename(path)


def withdraw(process: str) -> None:
    """Declare that this process relies on none of its items."""
    if (descriptor := _held.pop(process, None)) is not None:
        os.close(descriptor)


def has_ended(directory: Path | None, process: str) -> bool:
    """Return True if the file of a process exists, and nobody has locked it."""
    if directory is None or Path(process).name != process:
        return False
    try:
        with (directory / FOLDER / process).open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError, ValueError:
        return False
    return True


def _mark(task_id: str, token: int) -> bytes:
    return b"%020d %08x\n" % (token, zlib.crc32(task_id.encode()))


def note_begun(process: str, task_id: str, token: int) -> None:
    """Leave proof that this process begins an attempt."""
    if (descriptor := _held.get(process)) is not None:
        mark = _mark(task_id, token)
        with contextlib.suppress(OSError):  # Without the proof, the death of this process costs the task nothing.
            if (task_id, token) == STOP:
                os.pwrite(descriptor, mark, 0)
                os.ftruncate(descriptor, len(mark))  # The stop replaces all other marks.
            else:
                os.pwrite(descriptor, mark, next(_positions) * len(mark))


def has_begun(directory: Path | None, process: str, task_id: str, token: int) -> bool:
    """Return True if a process has noted this attempt."""
    if directory is None or Path(process).name != process:
        return False
    try:
        return _mark(task_id, token) in (directory / FOLDER / process).read_bytes()
    except OSError, ValueError:
        return False


def tidy(directory: Path | None, keep: Container[str]) -> None:
    """Remove the files of ended processes, except those in `keep`."""
    if directory is not None:
        with contextlib.suppress(OSError):
            for path in (directory / FOLDER).iterdir():
                if path.name not in keep and has_ended(directory, path.name):
                    path.unlink()


def _forget_parent() -> None:
    for process in tuple(_held):  # A child's copy of the descriptor would keep the lock after its parent has died.
        withdraw(process)


reset_after_fork(_forget_parent)
