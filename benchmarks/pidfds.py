"""Linux's descriptors of processes, which some builds of Python lack."""

from __future__ import annotations

import ctypes
import os
from typing import Final

# These system calls have the same numbers on all architectures.
_SEND_SIGNAL: Final = 424
_OPEN: Final = 434
_libc: Final = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Like `os.pidfd_open`."""
    return _call(_OPEN, pid, 0)


def pidfd_send_signal(descriptor: int, number: int) -> None:
    """Like `signal.pidfd_send_signal`."""
    _call(_SEND_SIGNAL, descriptor, number, 0, 0)


def _call(*arguments: int) -> int:
    result: int = _libc.syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
