"""Keeps large files and copies out of `Config.disk_reserve`.

A running node registers its directories here. Any other directory has no reserve.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Final

SHARE: Final = 8  # The reserve is at most 1/8 of the file system, and a small state has at most 1/8 of the reserve.

_wanted: dict[Path, int] = {}


def keep_free(directory: Path, size: int) -> None:
    """Set the reserve of a directory, in bytes. 0 removes it."""
    if size:
        _wanted[directory] = size
    else:
        _wanted.pop(directory, None)


def reserve_of(directory: Path) -> int:
    """Return the bytes that must stay free. Raises OSError."""
    system = os.statvfs(directory)
    return min(_wanted.get(directory, 0), system.f_frsize * system.f_blocks // SHARE)


def spare(directory: Path) -> int:
    """Return the free bytes beyond the reserve, possibly negative. Raises OSError."""
    system = os.statvfs(directory)
    return system.f_frsize * system.f_bavail - reserve_of(directory)


def is_small(directory: Path, size: int) -> bool:
    """Return whether a state of this size may use the reserve. Raises OSError.

    A node must be able to store one on a nearly full disk, because only then can it remove the commands before it.
    """
    return size <= reserve_of(directory) // SHARE


def dispensable_limit(directory: Path) -> int | None:
    """Return how many bytes of dispensable data to keep. None: the disk has room.

    The limit begins at twice the reserve, so that such data is gone before the node refuses writes.
    """
    try:
        reserve = reserve_of(directory)
        return reserve // SHARE if spare(directory) < reserve else None
    except OSError:  # The directory is gone, which the supervisor reports.
        return None


def require_spare(directory: Path | None, written: int, more: int) -> None:
    """Raise OSError unless a state's file may grow from `written` by `more` bytes."""
    if directory is not None and directory in _wanted and spare(directory) < more and not is_small(directory, written + more):
        raise OSError(errno.ENOSPC, "the snapshot would use the space that disk_reserve keeps free; free space on the disk")
