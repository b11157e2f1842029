"""Lets a worker stop while it waits for the cluster.

Celery's signal handler only sets a flag. So another thread makes the call, and the caller watches the flag.
"""

from __future__ import annotations

import contextlib
import contextvars
import signal
import sys
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

import pykka

from coterie.actors.errors import Unreachable
from coterie.actors.runtime import LightFuture, run_in_thread

T = TypeVar("T")

PATIENCE: Final = 1.0  # seconds between two checks. So a call that begins during the shutdown has that long


def in_worker() -> bool:
    """Return whether this is the main process of a worker that has begun to run."""
    return "celery.apps.worker" in sys.modules and getattr(signal.getsignal(signal.SIGTERM), "__module__", "") == "celery.apps.worker"


def has_begun() -> bool:
    """Return whether a signal has asked this process's worker to stop."""
    state = sys.modules.get("celery.worker.state")
    return state is not None and any(code is not None and code is not False for code in (state.should_stop, state.should_terminate))


def call(function: Callable[[], T]) -> T:
    """Return the function's result. Raises Unreachable if the worker stops first."""
    outcome: LightFuture[T] = run_in_thread("coterie/celery", partial(contextvars.copy_context().run, function))
    while True:
        with contextlib.suppress(pykka.Timeout):
            outcome.get(timeout=PATIENCE)
        if outcome.done:
            return outcome.get()
        if has_begun():
            raise Unreachable("the worker stops, and the cluster has not answered")
