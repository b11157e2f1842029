"""Lets the writes with which a task goes on wait until the cluster takes them.

Celery drops a retry, the next step of a chain or a chord's callback if it can't send it. Its messages don't say why they are sent,
and it has no hook for that. So this module looks at the callers of a write.
"""

from __future__ import annotations

import contextlib
import enum
import logging
import math
import os
import sys
import time
from collections.abc import Callable
from types import FrameType
from typing import Final

from celery import current_app, signals

from coterie.actors import sender
from coterie.actors.errors import describe
from coterie.actors.host_process.frame_names import expect
from coterie.celery import stopping, time_limits
from coterie.celery.process import UNAVAILABLE
from coterie.proto.call_digests import ATTEMPT
from coterie.sdk.accepted import awaiting_outcomes
from coterie.state import work_origin

LOG: Final = logging.getLogger("coterie.celery")
FIRST_PAUSE: Final = 0.05  # seconds before the second attempt. The pause then doubles
LONGEST_PAUSE: Final = 1.0
WARN_EVERY: Final = 30.0  # seconds


class _Occasion(enum.Enum):
    """The reason for a write that accepted work needs."""

    PROGRESS = enum.auto()  # the task's function goes on afterwards, so its time limits apply
    START = enum.auto()  # the function has not begun
    OUTCOME = enum.auto()  # the function has ended
    LOST_TASK = enum.auto()  # the worker reports a task that it has lost, killed or discarded


_OUTSIDE_FUNCTION: Final = _Occasion.START, _Occasion.OUTCOME  # so no time limit applies
# By (module, qualified name).
_OCCASIONS: Final = {
    ("celery.app.task", "Task.retry"): _Occasion.OUTCOME,
    ("celery.app.task", "Task.replace"): _Occasion.OUTCOME,
    ("celery.app.task", "Task.add_to_chord"): _Occasion.PROGRESS,
    ("celery.app.builtins", "add_unlock_chord_task.<locals>.unlock_chord"): _Occasion.OUTCOME,
    ("celery.worker.request", "Request.on_failure"): _Occasion.LOST_TASK,
    ("celery.worker.request", "Request.on_timeout"): _Occasion.LOST_TASK,
    ("celery.worker.request", "Request._announce_revoked"): _Occasion.LOST_TASK,
}
_CALLERS: Final = {(module, name.rpartition(".")[2]): occasion for (module, name), occasion in _OCCASIONS.items()}
_TRACER: Final = "celery.app.trace", "trace_task"
_FUNCTIONS: Final = frozenset(function for _, function in (*_CALLERS, _TRACER))
# Celery's tracer calls these functions to store a task's state and to send its next steps.
_TRACER_USES: Final = "apply_async|_dispatch_callbacks_and_chain store_result mark_as_done on_error"
_STEPS: Final = frozenset(_TRACER_USES.replace("|", " ").split())


def _check_names(**_: object) -> None:
    """Warn if this version of Celery lacks a name that `_occasion` looks for."""
    consequence = "an outage or a full cluster can lose a task's retry, its result or its next step"
    for module, function in _OCCASIONS:
        expect(module, function, consequence)
    expect("celery.app.trace", "build_tracer.<locals>.trace_task", consequence, uses=_TRACER_USES)
    expect("celery.backends.base", "Backend.store_result", consequence)
    expect("celery.backends.base", "Backend.mark_as_done", consequence, uses="on_chord_part_return")


signals.worker_ready.connect(_check_names)


def _has_worker() -> bool:
    return "celery.worker.consumer" in sys.modules or "celery.concurrency.prefork" in sys.modules  # a spawned child has only this


def in_task() -> bool:
    """Return whether the caller is a task that a worker runs, or reports for one."""
    if not _has_worker():
        return False
    return work_origin.continues() or current_app.current_worker_task is not None


def _attempt() -> tuple[str, bytes] | None:
    """Name the running task, so that its retry may repeat an id with other arguments."""
    task = current_app.current_worker_task if _has_worker() else None
    if task is None:
        return None
    # Each attempt has a new request.
    return f"task {task.request.id}", vars(task.request).setdefault("_coterie_attempt", os.urandom(ATTEMPT))


work_origin.IN_TASK.append(in_task)
sender.OTHER_ATTEMPTS.append(_attempt)


def _occasion() -> _Occasion | None:
    """Return why accepted work needs the caller's write, or None for new work."""
    callee: FrameType = sys._getframe()
    while (frame := callee.f_back) is not None:
        if (function := frame.f_code.co_name) in _FUNCTIONS:
            caller = _module(frame), function
            if caller == _TRACER:
                return _Occasion.OUTCOME if _is_step(callee) else None
            if caller in _CALLERS:
                return _CALLERS[caller]
        callee = frame
    return None


def _is_step(frame: FrameType) -> bool:
    """Tell a step of the tracer from a task's function, which may have the same name."""
    if frame.f_code.co_name not in _STEPS:
        return False
    if _module(frame).startswith(("celery.", "coterie.celery.")):
        return True
    return hasattr(frame.f_locals.get("self"), "on_chord_part_return")  # a backend of the application


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def call[T](write: Callable[[], T], otherwise: Callable[[Callable[[], T]], T] | None = None, *, of_state: bool = False) -> T:
    """Call `write`. If accepted work needs it, repeat it until the cluster takes it.

    Args:
        write: It is called again after a refusal. Inside it, a write to a queue or a store waits until its outcome is known.
        otherwise: Calls `write` if it is new work. The default calls it once.
        of_state: It changes the result backend. A running task needs every such write.
    """
    occasion = _occasion() if _has_worker() else None
    if occasion is None and of_state and in_task():
        occasion = _Occasion.PROGRESS
    if occasion is None:
        return write() if otherwise is None else otherwise(write)
    return _continue(write, occasion)


def before_task[T](write: Callable[[], T]) -> T:
    """Like `call`, for a write without which a task's function can't begin.

    Once the worker stops, it raises the error of the next attempt that fails.
    """
    return _continue(write, _Occasion.START)


def is_outside_function() -> bool:
    """Return whether the caller writes before or after a task's function."""
    return _has_worker() and _occasion() is _Occasion.OUTCOME


def _continue[T](write: Callable[[], T], occasion: _Occasion) -> T:
    shields = occasion in _OUTSIDE_FUNCTION and not work_origin.continues()  # a chord's callback is sent inside another write
    with (
        time_limits.suspended() if shields else contextlib.nullcontext(),
        work_origin.continuing(),
        awaiting_outcomes(lambda attempt: _until_taken(attempt, occasion)),
    ):
        return _until_taken(write, occasion)


def _until_taken[T](write: Callable[[], T], occasion: _Occasion) -> T:
    passing: tuple[type[BaseException], ...] = (*UNAVAILABLE, *time_limits.errors()) if occasion in _OUTSIDE_FUNCTION else UNAVAILABLE
    pause = 0.0
    warned_at = -math.inf
    while True:
        try:
            if pause:
                time.sleep(pause)  # inside `try`, because a time limit may arrive now
            return write()
        except passing as error:
            if _must_stop(occasion):
                raise
            pause = min(2 * pause or FIRST_PAUSE, LONGEST_PAUSE)
            if time.monotonic() >= warned_at + WARN_EVERY:
                warned_at = time.monotonic()
                LOG.warning("a task waits until the cluster takes its state or its next step: %s", describe(error))


def _must_stop(occasion: _Occasion) -> bool:
    """Return whether a shutdown ends the wait. A warm one waits for running tasks."""
    if occasion is _Occasion.START:
        return stopping.affects_tasks()
    state = sys.modules["celery.worker.state"]
    exit_codes = (state.should_terminate, state.should_stop) if occasion is _Occasion.LOST_TASK else (state.should_terminate,)
    return any(code is not None and code is not False for code in exit_codes)
