"""Lets a worker stop while it waits for the cluster.

Celery's signal handler only sets a flag. So another thread makes the call, and the caller watches the flag.
The children of the prefork pool get no signal, and read an entry of the `pool_file` instead.
"""

from __future__ import annotations

import contextlib
import contextvars
import signal
import sys
from collections.abc import Callable
from functools import partial
from typing import Final

import pykka
from celery import signals

from coterie.actors.errors import Unreachable
from coterie.actors.runtime import LightFuture, run_in_thread
from coterie.celery import pool_file

PATIENCE: Final = 1.0  # seconds between two checks. So a call that begins during the shutdown has that long


def in_worker() -> bool:
    """Return whether this is the main process of a worker that has begun to run."""
    return "celery.apps.worker" in sys.modules and getattr(signal.getsignal(signal.SIGTERM), "__module__", "") == "celery.apps.worker"


def has_begun() -> bool:
    """Return whether a signal has asked this process's worker to stop."""
    state = sys.modules.get("celery.worker.state")
    return state is not None and any(code is not None and code is not False for code in (state.should_stop, state.should_terminate))


def is_warm() -> bool:
    """Return whether the worker of this prefork pool waits for its tasks to end."""
    return bool(pool_file.read(pool_file.POOL))


def affects_tasks() -> bool:
    """Return whether the worker that runs the calling task stops, in any pool."""
    return has_begun() or is_warm()


def _on_signal(how: str = "", **_: object) -> None:
    pool_file.write(pool_file.POOL, how == "Warm")


signals.worker_shutting_down.connect(_on_signal)


def call[T](function: Callable[[], T]) -> T:
    """Return the function's result. Raises Unreachable if the worker stops first."""
    outcome: LightFuture[T] = run_in_thread("coterie/celery", partial(contextvars.copy_context().run, function))
    while True:
        with contextlib.suppress(pykka.Timeout):
            outcome.get(timeout=PATIENCE)
        if outcome.done:
            return outcome.get()
        if has_begun():
            raise Unreachable("the worker stops, and the cluster has not answered")
