"""Sends held tasks and tells when their transactions commit.

Each is one of Django's `on_commit` callbacks, so Django drops it on a rollback, also of a savepoint.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable
from typing import Any, Final

from django.db.backends.base.base import BaseDatabaseWrapper

from coterie.actors.errors import BatchFailed, Indeterminate, describe
from coterie.actors.host_process.patches import patching
from coterie.durable.caller import deferred_tells
from coterie.durable.caller.deferred_tells import HeldTell
from coterie.taskqueue.tasks import deferred
from coterie.taskqueue.tasks.deferred import Deferred
from coterie.transport.escaping import escaped, escaping_logger

# Not a `Log`, which may drop a line or write it after a short command has ended.
LOG: Final = escaping_logger("coterie.django")


class _Send:
    """The callback of one task or tell in the transaction of one database."""

    def __init__(self, task: Deferred | HeldTell, connection: Any) -> None:
        self.task, self.connection, self.committed, self.released = task, connection, False, False
        self.__qualname__ = f"enqueue of {task.name}" if isinstance(task, Deferred) else f"tell to {task.name}"  # Django logs it

    def __call__(self) -> None:
        _send([self])

    def is_wanted(self) -> bool:
        """Return False after a rollback, of which Django gives no notice."""
        # `committed` again, because another thread may commit meanwhile.
        return self.committed or any(entry[1] is self for entry in reversed(self.connection.run_on_commit)) or self.committed


@functools.cache
@patching("BaseDatabaseWrapper.run_and_clear_commit_hooks", "an on_commit callback that raises drops the tasks after it")
def _watch_commits() -> None:
    BaseDatabaseWrapper.run_and_clear_commit_hooks = _sending_all(BaseDatabaseWrapper.run_and_clear_commit_hooks)


def hold(waited: list[Any], task: Deferred | HeldTell) -> None:
    """Send a task or a tell once all these connections have committed."""
    _watch_commits()
    callbacks = [_Send(task, connection) for connection in waited]
    task.wanted = lambda: all(each.is_wanted() for each in callbacks)
    for _ in callbacks[1:]:  # the task comes with one hold
        task.hold()
    for each in callbacks:
        each.connection.on_commit(each)


def _sending_all(run_callbacks: Callable[[Any], None]) -> Callable[[Any], None]:
    """Wrap the method that runs a connection's callbacks after its commit.

    Django forgets the remaining callbacks when one raises, although the data is committed. It would also send one task at a time.
    """

    @functools.wraps(run_callbacks)
    def run(connection: Any) -> None:
        ours = [entry[1] for entry in connection.run_on_commit if isinstance(entry[1], _Send)]
        if not ours:
            return run_callbacks(connection)
        connection.validate_no_atomic_block()
        for each in ours:
            each.committed = True
        entries: list[Any] = []
        for is_ours, neighbours in itertools.groupby(connection.run_on_commit, lambda entry: isinstance(entry[1], _Send)):
            group = list(neighbours)
            entries += [(set(), functools.partial(_send, [entry[1] for entry in group]), False)] if is_ours else group
        connection.run_on_commit = entries
        try:
            return run_callbacks(connection)
        finally:
            _send(ours)

    return run


def _send(callbacks: list[_Send]) -> None:
    """Send what committed callbacks hold, and log each one that is lost.

    An exception would tell the caller that its transaction has failed, and skip the other callbacks.
    """
    for each in callbacks:
        each.committed = True
    for _, neighbours in itertools.groupby(callbacks, lambda each: type(each.task)):
        group = [each for each in neighbours if not each.released and each.task.held]
        for each in group:
            each.released = True
        if tells := [each.task for each in group if isinstance(each.task, HeldTell)]:
            _send_tells(tells)
        if tasks := [each.task for each in group if isinstance(each.task, Deferred)]:
            _send_tasks(tasks)


def _loss(error: BaseException | None, interruption: str, verb: str) -> str:
    """Describe a failed send for the log. Without an error, it was interrupted."""
    cause = f"its transaction has committed, but sending it failed with {escaped(interruption if error is None else describe(error))}"
    if error is None or isinstance(error, Indeterminate):
        return f"may be lost: {cause}. It may still arrive, so repeat it only if it is missing once all nodes are healthy"
    return f"is lost: {cause}. {verb} it again; an outbox table avoids such losses"


def _send_tells(tells: list[HeldTell]) -> None:
    try:
        deferred_tells.release(tells)
    finally:  # see `_send_tasks`
        for tell in tells:
            if not tell.held and not tell.stored:
                LOG.error(
                    "a tell%s%s to the actor %r%s %s",
                    f" of {tell.label!r}" if tell.label else "",
                    "" if tell.message_id is None else f" with the id {str(tell.message_id)!r}",
                    tell.name,
                    f" with the key {tell.key!r}" if tell.key else "",
                    _loss(tell.error, "an interruption", "Send"),
                )


def _send_tasks(tasks: list[Deferred]) -> None:
    try:
        deferred.release(tasks)
    except BaseException as raised:  # also the SystemExit with which gunicorn ends a worker that waits too long
        for task in tasks:
            if not task.held and not task.stored:
                LOG.error("the task %s (%s) %s", escaped(task.name), escaped(task.id), _loss(task.error, describe(raised), "Enqueue"))
        if not isinstance(raised, BatchFailed):
            raise
