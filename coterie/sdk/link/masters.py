"""Finds out whether a web server replaces this process when it ends.

A server's master doesn't load the application, and exits as soon as its workers have. So the last worker must stop the node, and no server
tells a worker why it ends. This module infers that from the worker's state, and from what /proc shows of the master.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

from coterie.actors.host_process import forks, frame_names, preloading
from coterie.actors.host_process.frames import frames_of, variables_of

MASTER_PATIENCE: Final = 3.0  # A master has this many seconds to react to a signal.
POLL: Final = 0.02  # The master's sockets are checked at this interval, in seconds.
# These init programs end when their only child ends.
INITS: Final = frozenset({"tini", "docker-init", "dumb-init", "catatonit", "podman-init"})


class _Gunicorn(NamedTuple):
    """The objects of gunicorn in this process.

    Attributes:
        worker: None in the master.
        listeners: The worker's sockets, as /proc names them. It may have closed them by its end.
    """

    arbiter: Any
    worker: Any
    listeners: frozenset[str]


_gunicorn: _Gunicorn | None = None
_uvicorn: Any = None  # This is uvicorn's server, once it has shut down.


def notice() -> None:
    """Remember gunicorn's objects, which are not on the stack when the process ends."""
    global _gunicorn  # noqa: PLW0603 - The value belongs to the whole process.
    if _gunicorn is not None and _gunicorn.worker is not None:
        return
    if "gunicorn.arbiter" not in sys.modules:
        frame_names.expect_module("gunicorn.arbiter")
        return
    # `green.in_blocking_master` relies on this check too.
    frame_names.expect("gunicorn.arbiter", "Arbiter.spawn_worker", "coterie takes a worker for its master", uses="self worker")
    for frame in frames_of("gunicorn.arbiter"):
        variables = variables_of(frame)
        worker = variables.get("worker") if frame.f_code.co_name == "spawn_worker" else None
        listeners: frozenset[str] = frozenset()
        with contextlib.suppress(OSError):
            if worker is not None and not worker.cfg.reuse_port:  # With `reuse_port`, the master has no listening sockets.
                listeners = frozenset(f"socket:[{os.fstat(sock.fileno()).st_ino}]" for sock in worker.sockets)
        _gunicorn = _Gunicorn(variables.get("self"), worker, listeners)
        if worker is not None:
            return


def uvicorn_has_stopped(server: object) -> None:
    """Remember the server, which knows whether a signal has stopped it."""
    global _uvicorn  # noqa: PLW0603 - The value belongs to the whole process.
    _uvicorn = server


def in_server() -> bool:
    """Return whether this is gunicorn, or one of several workers of uvicorn."""
    notice()
    return _gunicorn is not None or bool(master())


def master() -> int:
    """Return the id of this process's master in gunicorn or uvicorn, or 0.

    gunicorn's master gets its own id, if it has loaded the application.
    """
    if _gunicorn is not None:
        pid = getattr(_gunicorn.arbiter, "pid", 0)
        return pid if pid == (os.getpid() if _gunicorn.worker is None else os.getppid()) else 0
    frame_names.expect_module("uvicorn._subprocess")
    if (spawner := _spawner()) and (_uvicorn is not None or any(frames_of("uvicorn._subprocess"))):
        return spawner
    return 0


def reloader(development: bool) -> int:
    """Return the id of the process that starts the next one after this one, or 0."""
    if pid := master():
        return pid
    if preloading.in_master():  # A preloading master disconnects before its workers connect.
        return os.getpid()
    if development and (pid := _spawner()):  # This branch covers hypercorn and granian.
        return pid
    return os.getppid() if _is_reloaded() and os.getppid() > 1 else 0  # Process 1 doesn't count, because it may have adopted this process.


def _is_reloaded() -> bool:
    """Return whether the reloader of Flask or Django has started this process."""
    return "true" in (os.environ.get("WERKZEUG_RUN_MAIN"), os.environ.get("RUN_MAIN"))


def may_return(lingers: bool) -> bool:
    """Return whether the node should wait for the successor of a single process.

    Args:
        lingers: The user wants the node to outlive scripts.
    """
    return _is_reloaded() or (lingers and _uvicorn is None)


def master_stops(pid: int) -> bool:
    """Return whether the master `pid` is known to end after this worker.

    An older worker may miss that. The youngest one notices it for all.
    """
    if pid == os.getpid():
        return True
    listeners = _gunicorn.listeners if _gunicorn is not None else frozenset()
    if _still_listens(pid, listeners) is False:  # This check works even if the signal came while this worker was being recycled.
        return True
    if _ends_by_itself() or _has_younger_sibling(pid):  # A younger sibling indicates a reload, which starts the new workers first.
        return False
    # Either the master has got the same signal just now, or only this worker has: after a timeout, or from an operator.
    until = time.monotonic() + MASTER_PATIENCE
    while (listens := _still_listens(pid, listeners)) and time.monotonic() < until:
        time.sleep(POLL)
    return not listens


def ends_container(pid: int) -> bool:
    """Return whether the end of a process kills all others of its container."""
    with contextlib.suppress(OSError):
        return pid == 1 or (_stat(pid).parent == 1 and Path("/proc/1/comm").read_text().strip() in INITS)
    return False


def _spawner() -> int:
    multiprocessing = sys.modules.get("multiprocessing")
    parent = multiprocessing.parent_process() if multiprocessing is not None else None
    return int(parent.pid) if parent is not None else 0


def _ends_by_itself() -> bool:
    """Return whether this worker ends after too many requests, or after an edit."""
    if _uvicorn is not None and (_uvicorn.config.should_reload or not getattr(_uvicorn, "_captured_signals", True)):
        return True
    if _gunicorn is None:
        return False
    worker = _gunicorn.worker
    return bool(worker.cfg.reload or worker.nr >= worker.max_requests)


def _still_listens(pid: int, listeners: frozenset[str]) -> bool | None:
    """Return whether gunicorn's master has its sockets, or None if that is unknown.

    Closing them is the first step of its stop.
    """
    if not listeners:
        return None
    held = set()
    try:
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # The descriptor may have just been closed.
                held.add(str(descriptor.readlink()))
    except OSError:  # The master belongs to another user, or the system is not Linux.
        return None
    return bool(listeners & held)


class _Stat(NamedTuple):
    state: str
    parent: int
    session: int
    birth: tuple[int, int]


def _stat(pid: int) -> _Stat:
    fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    return _Stat(fields[0].decode(), int(fields[1]), int(fields[3]), (int(fields[19]), pid))


def _has_younger_sibling(parent: int) -> bool:
    try:
        own = _stat(os.getpid())
    except OSError:
        return False
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, IndexError):  # The process may have just ended.
            other = _stat(int(entry.name))
            # As process 1, the master adopts the node, which has a session of its own.
            if (other.parent, other.session) == (parent, own.session) and other.state != "Z" and other.birth > own.birth:
                return True
    return False


def _after_fork() -> None:
    if _gunicorn is not None:
        notice()


forks.reset_after_fork(_after_fork)
