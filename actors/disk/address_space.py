"""Fits LMDB's memory maps into a limited address space, as under `ulimit -v`."""

from __future__ import annotations

import mmap
import resource
from functools import cache
from typing import Final

from coterie.transport.logs import Log

LOG: Final = Log("coterie.disk")
LOW: Final = 4 << 30  # An address space limit below this many bytes is low, since glibc reserves up to 72 MiB for each thread.
STEP: Final = 64 << 20  # Under a limit, a map exceeds its data by only this many bytes, since threads need addresses too.


def limit() -> int | None:
    """Return the bytes that this process may map. None: it has no limit."""
    size = resource.getrlimit(resource.RLIMIT_AS)[0]
    return None if size == resource.RLIM_INFINITY else size


@cache
def warn_if_low() -> None:
    """Name a low limit once, since the errors of threads and libraries don't."""
    size = limit()
    if size is not None and size < LOW:
        LOG.warning("threads may fail to start. %s", remedy())


def has_room(size: int) -> bool:
    """Return whether this process can map `size` more bytes."""
    try:
        mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ).close()  # Read-only pages don't count as used memory.
    except OSError, OverflowError:
        return False
    return True


def remedy() -> str:
    """Return what to do about a map or an allocation that the system has refused."""
    size = limit()
    if size is None:
        return "The process lacks memory or address space. Give it more, and try again"
    return (
        f"The address space of this process is limited to {size >> 20} MiB, and the node's files count towards it. "
        "Raise or remove that limit (ulimit -v, or LimitAS of systemd)"
    )
