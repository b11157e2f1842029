"""Translates the errors of an outage into those that kombu and Celery expect.

The link decides how long a call waits. See docs/reference/outages.md.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from kombu.exceptions import OperationalError

from coterie.actors.runtime import LightFuture
from coterie.celery import policies, process, stopping, worker
from coterie.cluster import connector_of
from coterie.queues import Queues
from coterie.sdk.link import Link
from coterie.sdk.link.connector import Writer, in_task
from coterie.state.tasks.commands import CELERY

LOG: Final = logging.getLogger("coterie.celery")


class GivenUp(OperationalError):
    """A broken connection for a worker, and an error that kombu doesn't retry."""


def _probe(link: Link) -> None:
    Queues(lambda: link).queue(CELERY + "celery").length()


def _report(cause: str, over: LightFuture[None]) -> None:
    LOG.warning("Celery's calls outside tasks fail at once until the cluster answers again: %s", cause)
    over.on_done(partial(LOG.info, "Celery's calls go to the cluster again"))


_WRITER: Final = Writer(_probe, _report)


def fails_fast() -> bool:
    """Return whether the caller's requests fail at once."""
    return connector_of(process.cluster()).fails_fast()


def start(wait: float | None = None) -> None:
    """Reach the node, unless this process has done so before. See `call`."""
    connector_of(process.cluster()).connect_for_write(_WRITER, wait)


def call[T](function: Callable[[], T]) -> T:
    """Call a function that needs the cluster. In an outage, raise NoQuorum instead."""
    return connector_of(process.cluster()).write(function, _WRITER)


def send[T](function: Callable[[], T]) -> T:
    """Like `call`, as one of kombu's attempts."""
    return _attempt(partial(call, function))


def prepare[T](function: Callable[[], T]) -> T:
    """Like `send`, for a step of a worker's start. A worker waits until it must stop."""
    if not stopping.in_worker() or in_task():
        return send(function)
    policy = policies.of_caller()
    return _attempt(partial(stopping.call, partial(call, function) if policy is not None and policy.publishes else function))


def connect[T](function: Callable[[], T]) -> T:
    """Like `prepare`. Once the link exists, it succeeds in an outage, as events need."""
    if stopping.in_worker():
        return prepare(function)
    _attempt(start)
    return function()


@contextlib.contextmanager
def raising(kind: type[Exception] = OperationalError) -> Iterator[None]:
    """Let a step of a send fail with the error that senders expect of kombu."""
    try:
        yield
    except process.UNAVAILABLE as error:
        raise kind(str(error)) from error


def _attempt[T](function: Callable[[], T]) -> T:
    """After a failure, end the default retries in an outage, or else make the pause."""
    try:
        return function()
    except process.UNAVAILABLE as error:
        if (policy := policies.of_caller()) is not None:
            if policy.is_default and (fails_fast() or (stopping.has_begun() and not in_task())):
                kind = GivenUp if worker.runs_here() else OperationalError
                raise kind(str(error)) from error
            time.sleep(policy.pause)
        raise
