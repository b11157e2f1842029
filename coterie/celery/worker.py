"""What the broker does inside a worker of Celery, and in no other consumer."""

from __future__ import annotations

import contextlib
import logging
import sys
from typing import Any, Final

from celery import current_app, signals
from celery.app.task import Context
from celery.exceptions import WorkerLostError
from kombu.exceptions import KombuError
from kombu.serialization import prepare_accept_content

from coterie.celery.envelope import Incoming
from coterie.celery.revokes import Revokes

LOG: Final = logging.getLogger("coterie.celery")


def runs_here() -> bool:
    """Return whether this process has a worker."""
    return "celery.worker.consumer" in sys.modules


def note_revoked(message: Incoming, enqueued: float, revokes: Revokes) -> None:
    """Tell the worker if a message is revoked, so that it discards it."""
    task_id = message.headers.get("id") or message.properties.get("correlation_id")  # the second is for protocol 1
    if task_id and revokes.covers(str(task_id), message.headers.get("stamps"), enqueued):
        sys.modules["celery.worker.state"].revoked.add(task_id)


def store_failure(message: Incoming, reason: str) -> None:
    """End a task that no worker will get again, so that nobody waits for it.

    Raises the errors of the result backend.
    """
    request = _request_of(message)
    if not request.id:
        return
    app = current_app
    task = app.tasks.get(name := getattr(request, "task", None))
    error = WorkerLostError(f"the task was given up: {reason}")
    LOG.error("the task %s[%s] has failed: %s", name, request.id, reason)
    stores = not request.ignore_result or task is None or task.store_errors_even_if_ignored
    (task or app).backend.mark_as_failure(request.id, error, request=request, store_result=stores)
    if task is not None:
        details = {"args": request.args, "kwargs": request.kwargs, "traceback": None, "einfo": None}
        signals.task_failure.send(sender=task, task_id=request.id, exception=error, **details)
    with app.events.default_dispatcher() as dispatcher:
        dispatcher.send("task-failed", uuid=request.id, exception=repr(error))


def _request_of(message: Incoming) -> Any:
    """Return what the backend needs to continue a chord, and to call errbacks."""
    fields = {name: message.properties.get(name) for name in ("correlation_id", "reply_to", "delivery_info")}
    message.accept = prepare_accept_content(current_app.conf.accept_content)
    with contextlib.suppress(KombuError, TypeError, ValueError):  # the headers are enough for the state
        if isinstance(body := message.decode(), dict):  # protocol 1
            fields |= body
        else:
            args, kwargs, embedded = body
            fields |= {"args": args, "kwargs": kwargs, **embedded}
    return Context(fields | message.headers)
