"""Notices forks, and drops what a child has inherited from its parent.

Python reports most forks. uWSGI forks from C, so call `notice` before you use a connection, an actor or a copy of shared state.
Register the work for a child with `reset_after_fork` and `start_after_fork`, and never with `os.register_at_fork`.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import weakref
from collections.abc import Callable
from os import getpid
from typing import Any, Final

from coterie.actors.host_process import green, preloading
from coterie.transport import logs

LOG: Final = logs.Log("coterie.process")

# This counts the forks since this module was imported. An actor belongs to the process that had the same count at the actor's start.
count = 0
pid = getpid()  # In a child, this value differs from `getpid()` until the child's resets have run.

_real_threads: Final[weakref.WeakSet[threading.Thread]] = weakref.WeakSet()  # This set holds our threads from before monkey-patching.
_resets: Final[list[Callable[[], object]]] = [logs.forget_parent, _real_threads.clear]
_starts: Final[list[Callable[[], object]]] = []
_noticing: Final[dict[int, threading.RLock]] = {}  # Each process id has its own lock, because a child may inherit a lock that is held.
_resetting = 0  # This is the id of the process that has begun its resets.
_greenlets: Final[set[Any]] = set()  # This set holds our threads if they are green.
_inherited: Final[set[Any]] = set()  # This set holds the greenlets of a parent process until they have ended.


def reset_after_fork(reset: Callable[[], object]) -> None:
    """Call `reset` in each forked child, before it uses the cluster. Must not block."""
    _resets.append(reset)


def start_after_fork(start: Callable[[], object]) -> None:
    """Call `start` in each forked child, after the resets, once it may start threads."""
    _starts.append(start)


def notice() -> None:
    """Run the resets if this process is a new child. Other threads wait for them."""
    # Module variables are the fastest to read.
    global count, pid, _resetting  # noqa: PLW0603
    if pid == (now := getpid()):
        return
    with _noticing.setdefault(now, threading.RLock()):
        if _resetting == now:  # Another thread was first, or a reset has called this function.
            return
        _resetting, count = now, count + 1
        try:
            for reset in _resets:
                reset()
        finally:
            pid = now
    _noticing.clear()
    if green.patcher():
        _end_greenlets()
        green.soon(_start)  # The start is deferred, because `subprocess` forks too, and its child must not switch to other greenlets.
    elif green.expected():
        green.after_patching(lambda: green.soon(_start))
    else:
        _start()


def _start() -> None:
    for start in _starts:
        start()


class ProcessLock:
    """A long-held lock that may be created before forks or monkey-patching.

    Use it as `with lock():`. A child gets a new lock, since a thread of its parent may have held the old one.
    So does a process that gevent or eventlet has patched, where a greenlet that waits for the old one would stop its holder.
    """

    def __init__(self) -> None:
        self._locks: dict[tuple[int, object], threading.Lock] = {}

    def __call__(self) -> threading.Lock:
        notice()
        return self._locks.setdefault((count, threading.Lock), threading.Lock())


def own_thread(name: str, work: Callable[[], object], daemon: bool = True) -> threading.Thread:
    """Return a thread that runs only in this process. The caller starts it.

    Green threads survive a fork, so a child would repeat its parent's work. There, `work` gets a GreenletExit.
    """
    end_if_inherited()
    forks = count

    def run() -> None:
        _greenlets.add(me := green.current())
        thread = threading.current_thread()
        try:
            if forks == count:
                work()
        except BaseException:
            if forks == count:
                raise
        finally:
            _greenlets.discard(me)
            _inherited.discard(me)
            green.may_end(thread)

    if not (library := green.patcher()):
        _real_threads.add(real := threading.Thread(target=work, name=name, daemon=daemon))
        preloading.note_thread(real)
        return real
    if any(real.is_alive() for real in tuple(_real_threads)):
        logging.getLogger("coterie.process").error(  # This message bypasses `LOG`, whose thread may never run.
            "%s has patched this process after the cluster started, so maps, locks and jobs may hang; "
            "start the cluster after patching, and under gunicorn in post_worker_init instead of post_fork",
            library,
        )
    _real_threads.clear()
    return threading.Thread(target=run, name=name, daemon=daemon)


def in_own_greenlet() -> bool:
    """Return whether the caller runs in a green thread from `own_thread`."""
    return bool(_greenlets) and green.current() in _greenlets


def end_if_inherited() -> None:
    """Raise GreenletExit if this green thread belongs to a parent process.

    Call it before users' code. A thread that was about to wake at the fork runs once more before its GreenletExit arrives.
    """
    if _inherited and green.current() in _inherited:
        raise sys.modules["greenlet"].GreenletExit


def _end_greenlets() -> None:
    for greenlet in _greenlets - {green.current()}:
        _inherited.add(greenlet)
        green.kill(greenlet)
    _greenlets.clear()


# -- uWSGI ------------------------------------------------------------------------------------------------------------------------


def prepare_uwsgi() -> None:
    """Let uWSGI's workers start their handlers at once, and warn of unsafe options.

    Call this when a cluster starts. Does nothing under other servers.
    """
    uwsgi: Any = sys.modules.get("uwsgi")
    if not hasattr(uwsgi, "worker_id"):
        return
    if not getattr(uwsgi, "has_threads", True):
        LOG.warning("uWSGI runs without threads, so handlers, jobs and locks stop between requests; set enable-threads")
    if uwsgi.worker_id() != 0:
        return
    _hook_uwsgi()
    preloading.pause_before_fork(_hook_uwsgi)  # The hook is set again before the fork, because the application may replace it.


def _hook_uwsgi() -> None:
    uwsgi: Any = sys.modules["uwsgi"]
    earlier = getattr(uwsgi, "post_fork_hook", lambda: None)
    paused = getpid() if preloading.in_master() else 0

    def after_fork() -> None:
        notice()
        preloading.check_in_worker()
        if paused == getpid():  # Without a master, this process has become the first worker.
            _start()
        earlier()

    uwsgi.post_fork_hook = after_fork  # If the application replaces the hook, the first use of the cluster notices the fork.


os.register_at_fork(after_in_child=notice)
