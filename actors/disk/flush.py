"""Flushes files to the drive itself.

On macOS, `fsync` only hands data to the drive, which may keep it in a cache that a power failure empties.
"""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path
from typing import Final

SYNC_BYTES: Final = 16 << 20  # A large file is synced in steps of this many bytes, so that no sync of the Raft log waits for all of it.
# These errors mean that the file system lacks the call, as network file systems may.
_UNSUPPORTED: Final = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY})


def flush(descriptor: int) -> None:
    """Make a file or directory durable. Raises OSError."""
    if (full := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(descriptor, full)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
    os.fsync(descriptor)


def flush_drive(path: Path) -> None:
    """Make a file durable that a library has synced in the usual way. Raises OSError."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        with path.open("rb", buffering=0) as file:
            flush(file.fileno())


def sync_directory(path: Path) -> None:
    """Make the names in a directory durable.

    Otherwise a power failure could remove a file whose content was synced.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        flush(descriptor)
    finally:
        os.close(descriptor)
