"""Lets a program use its cluster after the main thread has ended."""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
from typing import Final

from coterie.actors.host_process.patches import patching

# These versions refuse new threads as soon as the main thread ends. The others do so only after `atexit`.
REFUSES_THREADS: Final = sys.implementation.name == "cpython" and (3, 12) <= sys.version_info[:3] < (3, 12, 3)


@functools.cache
def prepare() -> None:
    """Let threads that outlive the main one start others, which may use a cluster."""
    if REFUSES_THREADS:
        allow_if_ended()
        consequence = "no thread can start after the main thread has ended"
        with patching("threading._register_atexit", consequence), contextlib.suppress(RuntimeError):  # Python is past that point
            threading._register_atexit(_allow_if_continuing)  # type: ignore[attr-defined]


def _allow_if_continuing() -> None:
    if any(not thread.daemon and thread is not threading.main_thread() for thread in threading.enumerate()):
        allow()


def allow_if_ended() -> None:
    """Call `allow` if Python has begun to exit."""
    if REFUSES_THREADS and getattr(threading, "_SHUTTING_DOWN", False):
        allow()


def allow() -> None:
    """Let Python 3.12.0 to 3.12.2 start threads at its end, as all others do.

    They offer no hook before they set the flag that refuses threads, and nothing else reads that flag. These versions no longer change,
    so its place in the interpreter's state is fixed.
    """
    if not REFUSES_THREADS:
        return
    with patching("PyInterpreterState.finalizing", "no thread can start after the main thread has ended"):
        import ctypes

        class State(ctypes.Structure):  # the beginning of `struct _is`
            _fields_ = (
                ("next", ctypes.c_void_p),
                ("id", ctypes.c_int64),
                ("id_refcount", ctypes.c_int64),
                ("requires_idref", ctypes.c_int),
                ("id_mutex", ctypes.c_void_p),
                ("initialized", ctypes.c_int),
                ("finalizing", ctypes.c_int),
            )

        state = State.from_address(ctypes.PYFUNCTYPE(ctypes.c_void_p)(("PyInterpreterState_Get", ctypes.pythonapi))())
        if (state.id, state.initialized, state.finalizing) == (0, 1, 1):
            state.finalizing = 0
