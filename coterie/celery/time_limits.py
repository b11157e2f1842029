"""Keeps Celery's time limits from ending a task that only waits for the cluster.

The prefork pool kills a child at the hard limit. So while a child stores an outcome, it locks the byte with its process id in the
`pool_file`. The kernel frees that lock if the child dies. The child's entry has the start of its task, by the monotonic clock.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from functools import partial
from types import FrameType
from typing import Any, Final

from celery import signals
from celery.exceptions import SoftTimeLimitExceeded

from coterie.actors.host_process.patches import patching, replace
from coterie.celery import pool_file

LOG: Final = logging.getLogger("coterie.celery")
_CONSEQUENCE: Final = "a hard time limit may end a task that waits for the cluster"
_REPEAT: Final = 0.05  # seconds until a soft limit that Python has discarded strikes again


def errors() -> list[type[BaseException]]:
    """Return the exceptions with which a time limit interrupts a task."""
    green = [sys.modules.get(name) for name in ("gevent.timeout", "eventlet.timeout")]
    return [SoftTimeLimitExceeded, *(module.Timeout for module in green if module is not None)]


@contextlib.contextmanager
def suspended() -> Iterator[None]:
    """Let a hard limit that ends during the block begin again."""
    try:
        _lock(fcntl.LOCK_EX, os.getpid())
        yield
    finally:
        _lock(fcntl.LOCK_UN, os.getpid())


def can_restart() -> bool:
    """Return whether this worker's pool supports `restarted`."""
    return bool(pool_file.FILES)


def restart_hard() -> None:
    """Let the hard limit of a child's task count from now."""
    pool_file.write(os.getpid(), time.monotonic())


@contextlib.contextmanager
def restarted(soft: float) -> Iterator[None]:
    """Let the limits of a child's task count from now. `soft` may be infinite."""
    restart_hard()
    if soft == math.inf:
        yield
        return
    due = [time.monotonic() + soft]  # empty once the limit has struck

    def on_signal(number: int, frame: FrameType | None) -> None:
        if due and time.monotonic() >= due[0]:
            due.clear()
            raise SoftTimeLimitExceeded

    def on_unraisable(unraisable: sys.UnraisableHookArgs) -> None:
        # Python discards the errors of finalizers, and a signal that arrives during a garbage collection is handled in the first of them.
        if unraisable.exc_type is SoftTimeLimitExceeded:
            due.append(time.monotonic() + _REPEAT)
        else:
            earlier_hook(unraisable)

    def send_signals(thread: int) -> None:
        pause = soft
        while not ended.wait(pause):
            if due:
                signal.pthread_kill(thread, signal.SIGUSR1)
            pause = _REPEAT

    ended = threading.Event()
    earlier_hook = sys.unraisablehook
    before = signal.signal(signal.SIGUSR1, on_signal)
    timer = threading.Thread(target=send_signals, args=[threading.get_ident()], name="coterie/soft-limit", daemon=True)
    try:
        sys.unraisablehook = on_unraisable
        timer.start()
        yield
    finally:
        due.clear()
        ended.set()
        if sys.unraisablehook is on_unraisable:
            sys.unraisablehook = earlier_hook
        if timer.is_alive():
            timer.join()
        del timer  # a traceback may keep this frame, and the thread's finalizer would then run in a later task
        signal.signal(signal.SIGUSR1, before)


@contextlib.contextmanager
def soft_limit_ignored() -> Iterator[None]:
    """Ignore the signal with which the pool announces the soft limit."""
    before = signal.signal(signal.SIGUSR1, lambda number, frame: None)
    try:
        yield
    finally:
        signal.signal(signal.SIGUSR1, before)


def _lock(operation: int, pid: int) -> bool:
    """Change the lock of a child. Returns False if another process holds it."""
    try:
        for file in pool_file.FILES:
            fcntl.lockf(file, operation, 1, pid)
    except OSError as error:  # a file system without locks only lets the limit apply
        return not isinstance(error, (BlockingIOError, PermissionError))
    return True


def _seconds_left(result: Any) -> float:
    """Return the rest of a hard limit that has ended by the pool's count."""
    if not (pid := result._worker_pid):
        return 0.0
    waits = not _lock(fcntl.LOCK_EX | fcntl.LOCK_NB, pid)
    if not waits:
        _lock(fcntl.LOCK_UN, pid)
    left = max(0.0, pool_file.read(pid) + float(result._timeout) - time.monotonic())
    if left or not waits:
        return left
    LOG.warning("the task in process %d waits for the cluster, so its hard time limit begins again", pid)
    pool_file.write(pid, time.monotonic())
    return float(result._timeout)


def _on_hard_timeout(pool: Any, job: int) -> None:
    from kombu.asynchronous import get_event_loop  # a process that only sends never needs it

    if (result := pool._cache.get(job)) is not None and (left := _seconds_left(result)):
        get_event_loop().call_later(left, _on_hard_timeout, pool, job)
    else:
        type(pool)._on_hard_timeout(pool, job)


@patching("celery.AsynPool._on_hard_timeout", _CONSEQUENCE)
def _before_fork(sender: Any, **_: Any) -> None:
    replace(sender, "_on_hard_timeout", partial(_on_hard_timeout, sender))


@patching("celery.AsynPool._on_hard_timeout", _CONSEQUENCE)
def _on_ready(sender: Any, **_: Any) -> None:
    """Add the same check to the object that polls the limits while the pool stops."""
    module = sys.modules.get("celery.concurrency.asynpool")
    if module is not None and isinstance(pool := getattr(sender.pool, "_pool", None), module.AsynPool):
        kill = pool._timeout_handler.on_hard_timeout
        pool._timeout_handler.on_hard_timeout = lambda result: None if _seconds_left(result) else kill(result)


signals.worker_before_create_process.connect(_before_fork)
signals.worker_ready.connect(_on_ready)
