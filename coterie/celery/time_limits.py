"""Keeps Celery's time limits from ending a task that only waits for the cluster.

The prefork pool kills a child at the hard limit. So while a child stores an outcome, it locks the byte with its process id in a file that
it shares with its parent. The kernel frees that lock if the child dies.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import os
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from typing import IO, Any, Final

from celery import signals
from celery.exceptions import SoftTimeLimitExceeded

from coterie.actors.runtime.patches import patching, replace

LOG: Final = logging.getLogger("coterie.celery")

_files: Final[list[IO[bytes]]] = []  # one in a worker with the prefork pool, and otherwise none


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


def _lock(operation: int, pid: int) -> bool:
    """Change the lock of a child. Returns False if another process holds it."""
    try:
        for file in _files:
            fcntl.lockf(file, operation, 1, pid)
    except OSError as error:  # a file system without locks only lets the limit apply
        return not isinstance(error, (BlockingIOError, PermissionError))
    return True


def _on_hard_timeout(pool: Any, job: int) -> None:
    from kombu.asynchronous import get_event_loop  # a process that only sends never needs it

    result = pool._cache.get(job)
    if result is not None and (pid := result._worker_pid):
        if not _lock(fcntl.LOCK_EX | fcntl.LOCK_NB, pid):
            LOG.warning("the task in process %d waits for the cluster, so its hard time limit begins again", pid)
            get_event_loop().call_later(result._timeout, _on_hard_timeout, pool, job)
            return
        _lock(fcntl.LOCK_UN, pid)
    type(pool)._on_hard_timeout(pool, job)


@patching("celery.AsynPool._on_hard_timeout", "a hard time limit may end a task that waits for the cluster")
def _before_fork(sender: Any, **_: Any) -> None:
    replace(sender, "_on_hard_timeout", partial(_on_hard_timeout, sender))
    if not _files:
        # A container may have no folder for temporary files.
        _files.append(os.fdopen(os.memfd_create("coterie"), "wb") if hasattr(os, "memfd_create") else tempfile.TemporaryFile())  # noqa: SIM115


signals.worker_before_create_process.connect(_before_fork)
