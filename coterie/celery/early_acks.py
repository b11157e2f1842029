"""Starts a task without `acks_late` only after its acknowledgement commits.

The child or thread that runs the task sends the acknowledgement, and waits for it. So the worker's loop goes on, and Celery treats the
task as running: neither a reconnect nor a warm shutdown discards it.
"""

from __future__ import annotations

import enum
import logging
import math
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from coterie.actors.errors import CoterieError, describe
from coterie.actors.state.messages import random_id
from coterie.celery import continuing, process
from coterie.queues import Message

LOG: Final = logging.getLogger("coterie.celery")


class Skipped(enum.Enum):
    """The result of a task that has not started. The value is the reason."""

    LOST = "its message has returned to the queue"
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

    @classmethod
    def of(cls, message: Message, time_limit: float) -> Ticket:
        held = message._held
        patience = max(time_limit / 10, min(time_limit / 2, 1.0))
        data = message.data if time_limit < math.inf else b""
        return cls(message.queue, message.id, held.token, message.label, held.task.priority, patience, data)


def run(ticket: Ticket, target: Callable[..., object], /, *args: Any, **kwargs: Any) -> object:
    """Acknowledge a message, and then return the result of `target`, or `Skipped`."""
    try:
        skipped = _acknowledge(ticket)
    except process.UNAVAILABLE:  # only a cold shutdown ends the wait
        skipped = Skipped.STOPPED
    except CoterieError as error:
        LOG.warning("the task %s starts without a confirmed acknowledgement, so it may run twice: %s", ticket.label, describe(error))
        skipped = None
    return skipped or target(*args, **kwargs)


def _acknowledge(ticket: Ticket) -> Skipped | None:
    began = time.monotonic()
    queue = process.cluster().queue(ticket.queue)
    if not continuing.before_task(queue._claim(ticket.id, ticket.token).attempt):
        return Skipped.LOST
    if time.monotonic() - began <= ticket.patience:
        return None
    # No pool can restart a time limit.
    new_id = f"{ticket.id.partition('.')[0]}.{random_id(8)}"
    continuing.before_task(partial(queue.put, ticket.data, id=new_id, label=ticket.label, priority=ticket.priority))
    return Skipped.LATE
