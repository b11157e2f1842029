"""Ends our threads in uWSGI's master, once it has loaded the application.

By default, uWSGI forks without the GIL. If another thread has the GIL at that moment, the worker waits for it forever.
No hook precedes the fork. But it never comes while the main thread runs Python, so a trace function awaits the outermost frame's return.
"""

from __future__ import annotations

import functools
import logging
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

from coterie.transport import background

LOG: Final = logging.getLogger("coterie.process")  # This logger is not a `Log`, which would start a thread.
PATIENCE: Final = 3.0  # The threads have this many seconds to end.

_pid: Final = os.getpid()
_pauses: Final[list[Callable[[], object]]] = []
_threads: Final[weakref.WeakSet[threading.Thread]] = weakref.WeakSet()
_loading = False  # This is true if the pauses will run before the next fork.


def in_master() -> bool:
    """Return whether uWSGI will fork this process without Python's hooks."""
    uwsgi: Any = sys.modules.get("uwsgi")
    if not hasattr(uwsgi, "worker_id") or uwsgi.worker_id() != 0 or os.getpid() != _pid:
        return False
    if uwsgi.opt.get("py-call-uwsgi-fork-hooks", b"0") not in (b"0", b"false", b"no", b"off"):
        return False
    # The worker id can't identify the master, since mules have none either. Without a master, the first worker forks the others.
    master = uwsgi.masterpid()
    return bool(master == _pid if master else uwsgi.numproc > 1)


def in_worker() -> bool:
    """Return whether this is a worker of uWSGI, and not a mule or the spooler."""
    return bool(getattr(sys.modules.get("uwsgi"), "worker_id", int)())


def pause_before_fork(pause: Callable[[], object]) -> None:
    """Call `pause` whenever the master's code has started threads, and returns."""
    if in_master() and pause not in _pauses:
        _pauses.append(pause)


def note_thread(thread: threading.Thread) -> None:
    """Make sure that a new thread ends before the master forks, or warn."""
    # The flag is global, because it describes the whole process.
    global _loading  # noqa: PLW0603
    if not in_master():
        return
    _threads.add(thread)
    if _loading or not threading.main_thread().is_alive():
        return
    if threading.current_thread() is not threading.main_thread():
        _warn("a thread uses the cluster")
    elif sys.gettrace() is not None:
        _warn("a debugger or a coverage tool keeps coterie from ending its threads")
    else:
        frame = sys._getframe()
        while frame.f_back is not None:
            frame = frame.f_back
        _loading = True
        frame.f_trace = _trace_outermost
        sys.settrace(_trace_nothing)  # Python calls `f_trace` only while the thread has a trace function.


def check_in_worker() -> None:
    """Warn if the master has missed the end of its loading."""
    if _loading:
        _warn("a debugger or a coverage tool keeps coterie from ending its threads")


def _trace_nothing(frame: FrameType, event: str, argument: object) -> None:
    return None


def _trace_outermost(frame: FrameType, event: str, argument: object) -> None:
    # The flag is global, because it describes the whole process.
    global _loading  # noqa: PLW0603
    if event != "return":
        return
    if sys.gettrace() is _trace_nothing:
        sys.settrace(None)
    try:
        _end_threads()
    except Exception:  # An exception here would fail the import of the application.
        LOG.exception("the cluster has not paused")
        _warn("the cluster still runs")
    finally:
        _loading = False


def _end_threads() -> None:
    for pause in tuple(_pauses):
        pause()
    until = time.monotonic() + PATIENCE
    for thread in filter(threading.Thread.is_alive, tuple(_threads)):
        thread.join(max(0.0, until - time.monotonic()))
    writers = background.pause_all(PATIENCE)  # The background writers pause last, because the other threads log.
    if names := sorted({thread.name for thread in (*_threads, *writers) if thread.is_alive()}):
        _warn(f"threads of the cluster still run ({', '.join(map(repr, names[:5]))})")


@functools.cache
def _warn(cause: str) -> None:
    LOG.warning("%s in uWSGI's master, so a worker can hang at its fork; set lazy-apps or py-call-uwsgi-fork-hooks", cause)
