"""Starts a task without `acks_late` only after its acknowledgement commits.

The child or thread that runs the task sends the acknowledgement, and waits for it. So the worker's loop goes on, and Celery treats the
task as running: neither a reconnect nor a warm shutdown discards it. A shutdown ends the wait, and a repeat then beats a loss.
"""

from __future__ import annotations

import contextlib
import enum
import logging
import math
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from coterie.actors.errors import CoterieError, describe
from coterie.celery import continuing, process, stopping, time_limits
from coterie.queues import Message
from coterie.state.messages import random_id
from coterie.taskqueue.tasks.queues.claim import Claim

LOG: Final = logging.getLogger("coterie.celery")
SLOW: Final = 1.0  # seconds in which a healthy cluster or parent answers
AGAIN: Final = ".again-"  # in the id of a message that was `Skipped.LATE`


class Skipped(enum.Enum):
    """The result of a task that has not started. The value is the reason."""

    LOST = "its message has returned to the queue, or this host's node can't apply the log"
    LATE = "its time limit ran while it waited for the cluster, so it is enqueued again"
    STOPPED = "the worker stops"


class Ticket(NamedTuple):
    """The facts about a message that a child of the pool needs."""

    queue: str
    id: str
    token: int
    label: str
    priority: int
    patience: float  # seconds of its time limit that the wait may use
    data: bytes  # empty without a time limit
    restarts: bool  # the child begins its limits anew after the wait
    soft_limit: float

    @classmethod
    def of(cls, message: Message, hard_limit: float, soft_limit: float) -> Ticket:
        held = message._held
        limit = min(hard_limit, soft_limit)
        is_again = AGAIN in message.id  # a slow cluster must not enqueue a task for ever
        restarts = time_limits.can_restart() and (limit < 2 * SLOW or (is_again and limit < math.inf))
        if restarts:
            patience = math.inf if is_again else SLOW
        else:
            patience = max(limit / 10, SLOW if is_again else min(limit / 2, SLOW))
        data = message.data if limit < math.inf else b""
        return cls(message.queue, message.id, held.token, message.label, held.task.priority, patience, data, restarts, soft_limit)


class Unconfirmed(NamedTuple):
    """The result of a task that has run, although its message may still exist."""

    result: object


def run(ticket: Ticket, target: Callable[..., object], /, *args: Any, **kwargs: Any) -> object:
    """Acknowledge a message, and then return the result of `target`.

    Returns `Skipped` or `Unconfirmed` unless the cluster has confirmed it in time.
    """
    with time_limits.soft_limit_ignored() if ticket.restarts else contextlib.nullcontext():
        verdict = _verdict(ticket)
        if isinstance(verdict, Skipped):
            return verdict
        restarts = ticket.restarts or (not verdict and time_limits.can_restart())  # it is too late to enqueue the task again
        with time_limits.restarted(ticket.soft_limit) if restarts else contextlib.nullcontext():
            result = target(*args, **kwargs)
    return result if verdict else Unconfirmed(result)


def _verdict(ticket: Ticket) -> Skipped | bool:
    """Return why a task must not begin, or whether its message is certainly gone."""
    if stopping.affects_tasks():
        return Skipped.STOPPED
    start = _Start(ticket)
    endings: tuple[type[BaseException], ...] = (CoterieError, *process.UNAVAILABLE, SystemExit, *time_limits.errors())
    try:
        return start.decide() or True
    except endings as error:
        if isinstance(error, SystemExit) and not _whole_worker_stops():
            raise
        if stopping.affects_tasks() and not start.may_be_acknowledged:
            return Skipped.STOPPED
        LOG.warning("the task %s starts without a confirmed acknowledgement, so it may run twice: %s", ticket.label, describe(error))
        return False


def store_started(write: Callable[[], object]) -> None:
    """Store the state STARTED of an acknowledged task, unless its worker stops.

    The task's function waits for this write, and its message is gone.
    """
    if stopping.affects_tasks():
        return
    endings: tuple[type[BaseException], ...] = (*process.UNAVAILABLE, SystemExit, *time_limits.errors())
    try:
        continuing.before_task(write)
    except endings as error:
        if isinstance(error, SystemExit) and not _whole_worker_stops():
            raise
        LOG.warning("a task begins without the state STARTED, because its worker stops: %s", describe(error))
    time_limits.restart_hard()


class _Start:
    """The writes before one task."""

    def __init__(self, ticket: Ticket) -> None:
        self._ticket = ticket
        self._began = time.monotonic()
        self._claim: Claim | None = None
        self._is_acknowledged = False

    @property
    def may_be_acknowledged(self) -> bool:
        return self._is_acknowledged or (self._claim is not None and self._claim.in_doubt)

    def decide(self) -> Skipped | None:
        """Return why the task must not begin. Raises the error that ends the wait."""
        ticket = self._ticket
        if not continuing.before_task(self._acknowledge):
            return Skipped.LOST
        if time.monotonic() - self._began <= ticket.patience:
            return None
        # The pool's time limits have run since it accepted the task.
        new_id = ticket.id.partition(".")[0] + AGAIN + random_id(8)
        queue = process.cluster().queue(ticket.queue)
        continuing.before_task(partial(queue.put, ticket.data, id=new_id, label=ticket.label, priority=ticket.priority))
        return Skipped.LATE

    def _acknowledge(self) -> bool:
        if self._claim is None:
            self._claim = process.cluster().queue(self._ticket.queue)._claim(self._ticket.id, self._ticket.token)
        self._is_acknowledged = self._is_acknowledged or self._claim.attempt()
        return self._is_acknowledged


def _whole_worker_stops() -> bool:
    """Return whether the parent has got this child's SIGTERM too, as from systemd.

    Otherwise the parent has sent it, to end this task.
    """
    until = time.monotonic() + SLOW
    while not stopping.is_warm() and time.monotonic() < until:
        time.sleep(0.01)
    return stopping.is_warm()
