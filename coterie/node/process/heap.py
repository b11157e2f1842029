"""Tunes the allocator of a node's own process."""

from __future__ import annotations

import contextlib
import os
import sys
from typing import Final

_M_ARENA_MAX: Final = -8  # This is a parameter of glibc's `mallopt`.


def share_one_heap() -> None:
    """Let all threads reuse each other's free memory. Call it before they start.

    glibc gives threads their own arenas, and each stays near its own peak. Threads that share the GIL gain little speed from that.
    """
    if sys.platform != "linux" or "MALLOC_ARENA_MAX" in os.environ or "arena_max" in os.environ.get("GLIBC_TUNABLES", ""):
        return
    with contextlib.suppress(ImportError, OSError, AttributeError):  # Some C libraries, such as musl, have no `mallopt`.
        import ctypes

        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)
