"""Adapts to gevent and eventlet, which replace threads with greenlets.

Greenlets share one thread, so a call that blocks without their library stops all of them. Neither library is imported here.
"""

from __future__ import annotations

import _queue
import _thread
import contextlib
import queue
import select
import socket
import sys
import threading
from collections.abc import Callable
from typing import Any

from coterie.actors.host_process.patches import patching


def patcher() -> str:
    """Return "gevent" or "eventlet" if it has patched threads, and otherwise ""."""
    if _asks("gevent.monkey", "is_module_patched", "threading"):
        return "gevent"
    return "eventlet" if _asks("eventlet.patcher", "is_monkey_patched", "thread") else ""


def _asks(module: str, function: str, argument: str) -> bool:
    ask = getattr(sys.modules.get(module), function, None)  # The function may be missing while another thread imports the module.
    return ask is not None and bool(ask(argument))


def expected() -> bool:
    """Return whether the server patches its workers only after it has forked them."""
    options = getattr(sys.modules.get("uwsgi"), "opt", {})
    workers = {"gunicorn.workers.ggevent", "gunicorn.workers.geventlet"}
    return not patcher() and ("gevent-monkey-patch" in options or any(name in sys.modules for name in workers))


def in_blocking_master() -> bool:
    """Return whether this is a patched gunicorn master that runs no greenlets.

    Recent versions wait on a queue that they create before the application can patch.
    """
    frames, frame = [], sys._getframe(1) if patcher() else None
    while frame is not None:
        if frame.f_globals.get("__name__") == "gunicorn.arbiter":
            frames.append(frame)
        frame = frame.f_back
    if not frames or any(each.f_code.co_name == "spawn_worker" for each in frames):
        return False
    return isinstance(getattr(frames[0].f_locals.get("self"), "SIG_QUEUE", None), _queue.SimpleQueue)


def soon(work: Callable[[], object]) -> None:
    """Run `work` in a new greenlet, when the current one waits for the next time."""
    sys.modules[patcher()].spawn(work)


def after_patching(work: Callable[[], object]) -> None:
    """Call `work` when gevent has patched this process. eventlet doesn't report that."""
    events = sys.modules.get("gevent.events")
    if events is None and "gevent" in sys.modules:
        events = __import__("gevent.events").events
    if events is not None:
        patched = events.GeventDidPatchAllEvent
        events.subscribers.append(lambda event: work() if isinstance(event, patched) and patcher() else None)


def current() -> Any:
    """Return the greenlet that runs."""
    return sys.modules["greenlet"].getcurrent()


def hub() -> Any:
    """Return the greenlet that schedules the others in this thread."""
    return sys.modules["gevent"].get_hub() if patcher() == "gevent" else sys.modules["eventlet.hubs"].get_hub().greenlet


def kill(greenlet: Any, *error: BaseException) -> None:
    """Raise GreenletExit or `error` in a greenlet, when the current one next waits."""
    if patcher() == "gevent":
        sys.modules["gevent"].get_hub().loop.run_callback(greenlet.throw, *error)
    else:
        sys.modules["eventlet.hubs"].get_hub().schedule_call_global(0, greenlet.throw, *error)


def raise_in_main(error: BaseException) -> None:
    """Raise an error in the main greenlet, when the current one next waits."""
    main = current()
    while main.parent is not None:
        main = main.parent
    kill(main, error)


def may_end(thread: threading.Thread) -> None:
    """Let the current thread end quietly after a fork or after patching.

    Both can leave it out of the table of threads, and its end would print a KeyError.
    """
    with patching("threading._active", "a thread may print a KeyError when it ends"):
        threading._active.setdefault(threading.get_ident(), thread)  # type: ignore[attr-defined]


def new_queue() -> queue.SimpleQueue[Any]:
    """Return a queue for this process's threads, whether they are real or green."""
    patched_by = patcher()
    if patched_by == "eventlet":  # eventlet leaves the C queue alone, but patches the locks of the Python queue.
        return queue._PySimpleQueue()  # type: ignore[attr-defined, no-any-return]
    return queue.SimpleQueue() if patched_by else _queue.SimpleQueue()


class Bell:
    """Wakes one waiting thread. Any thread or signal handler may ring it."""

    def __init__(self) -> None:
        self._lock = _thread.allocate_lock()  # The lock is free from a `ring` until the waiter notices it.
        self._lock.acquire()

    def ring(self) -> None:
        with contextlib.suppress(RuntimeError):  # The lock is already free if an earlier `ring` is still pending.
            self._lock.release()

    def wait(self, timeout: float) -> None:
        """Wait for a ring since the previous wait, or until the timeout."""
        self._lock.acquire(timeout=timeout)


def only_in_main_thread(module: str) -> bool:
    """Return whether gevent has patched a module, but not threads."""
    return not patcher() and _asks("gevent.monkey", "is_module_patched", module)


def unix_socket() -> socket.socket:
    """Return a socket for this process's threads, whether they are real or green."""
    create = sys.modules["gevent.monkey"].get_original("socket", "socket") if only_in_main_thread("socket") else socket.socket
    sock: socket.socket = create(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.settimeout(None)  # The application may have called `socket.setdefaulttimeout`.
    return sock


def wait_readable(descriptor: int) -> None:
    """Let other greenlets, if there are any, run until a pipe has data."""
    if patcher():
        select.select([descriptor], [], [])
