"""The file that a worker with the prefork pool shares with its children.

Each process id has an entry and a lock in it. No child has the id 0, so that entry belongs to the whole pool.
"""

from __future__ import annotations

import contextlib
import os
import struct
import tempfile
from typing import IO, Final

import billiard
from celery import signals

POOL: Final = 0
_ENTRY: Final = struct.Struct("d")
_VARIABLE: Final = "_COTERIE_POOL_FILE"  # "pid:path", since a spawned child inherits no file

FILES: Final[list[IO[bytes]]] = []  # one in such a worker and in its children, and otherwise none


def read(index: int) -> float:
    """Return an entry, or 0."""
    data = os.pread(FILES[0].fileno(), _ENTRY.size, index * _ENTRY.size) if FILES else b""
    return float(_ENTRY.unpack(data)[0]) if len(data) == _ENTRY.size else 0.0


def write(index: int, value: float) -> None:
    """Change an entry, unless there is no room for it."""
    for file in FILES:
        with contextlib.suppress(OSError):
            os.pwrite(file.fileno(), _ENTRY.pack(value), index * _ENTRY.size)


def _create(**_: object) -> None:
    if FILES:
        return
    is_spawned = billiard.get_start_method() != "fork"
    if hasattr(os, "memfd_create"):  # a container may have no folder for temporary files
        FILES.append(os.fdopen(os.memfd_create("coterie"), "wb"))
        path = f"/proc/{os.getpid()}/fd/{FILES[0].fileno()}"
    else:
        FILES.append(tempfile.NamedTemporaryFile() if is_spawned else tempfile.TemporaryFile())  # noqa: SIM115
        path = FILES[0].name
    write(POOL, 0)  # now, because the disk may be full later
    if is_spawned:
        os.environ[_VARIABLE] = f"{os.getpid()}:{path}"


def _open_parents() -> None:
    parent, _, path = os.environ.get(_VARIABLE, "").partition(":")
    if parent == str(os.getppid()):
        with contextlib.suppress(OSError):  # the child then knows of no shutdown, and Celery's time limits apply unchanged
            FILES.append(os.fdopen(os.open(path, os.O_RDWR), "wb"))


_open_parents()
signals.worker_before_create_process.connect(_create)
