"""Sends held tasks and tells when their transactions commit.

Each is one of Django's `on_commit` callbacks, so Django drops it on a rollback, also of a savepoint.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from django.db.backends.base.base import BaseDatabaseWrapper

from coterie.actors.errors import BatchFailed, CoterieError, IdConflict, Indeterminate, batch_failure, describe
from coterie.actors.host_process.patches import patching
from coterie.durable.caller import deferred_tells
from coterie.durable.caller.deferred_tells import HeldTell
from coterie.taskqueue.tasks import deferred
from coterie.taskqueue.tasks.deferred import Deferred
from coterie.transport.escaping import escaped, escaping_logger

# Not a `Log`, which may drop a line or write it after a short command has ended.
LOG: Final = escaping_logger("coterie.django")
NAMED: Final = 3  # The text of an error names this many failed sends.


class _Send:
    """The callback of one task or tell in the transaction of one database."""

    def __init__(self, task: Deferred | HeldTell, connection: Any) -> None:
        self.task, self.connection, self.committed, self.released = task, connection, False, False
        self.__qualname__ = f"enqueue of {task.name}" if isinstance(task, Deferred) else f"tell to {task.name}"  # Django logs it

    def __call__(self) -> None:
        sends = _Sends()
        with sends.reporting():
            sends.send([self])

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
    # A `TestCase` never commits, so a question about the task must send it there.
    if isinstance(task, Deferred) and not any(block._from_testcase for each in waited for block in each.atomic_blocks):
        task.awaits_commit = lambda: task.wanted() and not all(each.committed for each in callbacks)
    for _ in callbacks[1:]:  # the task comes with one hold
        task.hold()
    for each in callbacks:
        each.connection.on_commit(each)


def _sending_all(run_callbacks: Callable[[Any], None]) -> Callable[[Any], None]:
    """Wrap the method that runs a connection's callbacks after its commit.

    Django forgets the remaining callbacks when one raises, although the data is committed. It would also send one task at a time.
    So a failed send raises only after all callbacks have run.
    """

    @functools.wraps(run_callbacks)
    def run(connection: Any) -> None:
        ours = [entry[1] for entry in connection.run_on_commit if isinstance(entry[1], _Send)]
        if not ours:
            return run_callbacks(connection)
        connection.validate_no_atomic_block()
        for each in ours:
            each.committed = True
        sends = _Sends()
        entries: list[Any] = []
        for is_ours, neighbours in itertools.groupby(connection.run_on_commit, lambda entry: isinstance(entry[1], _Send)):
            group = list(neighbours)
            entries += [(set(), functools.partial(sends.send, [entry[1] for entry in group]), False)] if is_ours else group
        connection.run_on_commit = entries
        with sends.reporting():
            try:
                return run_callbacks(connection)
            finally:
                sends.send(ours)

    return run


class _Loss(NamedTuple):
    """A task or a tell that was not stored after its commit, or may not be."""

    id: str  # This is "" for a tell without a `message_id`.
    text: str
    error: BaseException | None  # This is None if the send was interrupted.

    @property
    def is_uncertain(self) -> bool:
        return self.error is None or isinstance(self.error, Indeterminate)


class _Sends:
    """Sends what one commit releases, and collects the failures."""

    def __init__(self) -> None:
        self._stored: list[str] = []
        self._losses: list[_Loss] = []

    def send(self, callbacks: list[_Send]) -> None:
        """Send what these callbacks hold. Raises only if the caller is interrupted."""
        for each in callbacks:
            each.committed = True
        for _, neighbours in itertools.groupby(callbacks, lambda each: type(each.task)):
            group = [each for each in neighbours if not each.released and each.task.held]
            for each in group:
                each.released = True
            if tells := [each.task for each in group if isinstance(each.task, HeldTell)]:
                self._send_tells(tells)
            if tasks := [each.task for each in group if isinstance(each.task, Deferred)]:
                self._send_tasks(tasks)

    @contextlib.contextmanager
    def reporting(self) -> Iterator[None]:
        """Raise the failures after the block. If it raises itself, log them instead."""
        try:
            yield
        except BaseException:  # This includes the SystemExit with which gunicorn ends a worker that waits too long.
            for loss in self._losses:
                LOG.error("%s", loss.text)
            raise
        if self._losses:
            raise self._error() from self._losses[0].error

    def _error(self) -> CoterieError:
        losses = self._losses
        text = "; ".join(loss.text for loss in losses[:NAMED])
        if len(losses) > NAMED:
            text += f"; {len(losses) - NAMED} more have failed too"
        uncertain = [loss.id for loss in losses if loss.id and loss.is_uncertain]
        not_stored = [loss.id for loss in losses if loss.id and not loss.is_uncertain]
        return batch_failure(loss.error for loss in losses)(text, self._stored, uncertain, not_stored)

    def _send_tells(self, tells: list[HeldTell]) -> None:
        try:
            deferred_tells.release(tells)
        finally:
            for tell in tells:
                if tell.held:
                    continue
                message_id = "" if tell.message_id is None else str(tell.message_id)
                parts = (("of", tell.label), ("with the id", message_id), ("to the actor", tell.name), ("with the key", tell.key))
                subject = " ".join(["a tell", *(f"{words} {value!r}" for words, value in parts if value)])
                self._note(message_id, subject, tell.stored, tell.error)

    def _send_tasks(self, tasks: list[Deferred]) -> None:
        try:
            with contextlib.suppress(BatchFailed):  # Each task has its own error.
                deferred.release(tasks)
        finally:
            for task in tasks:
                if not task.held and task.wanted():
                    self._note(task.id, f"the task {task.name} ({task.id})", task.stored, task.error)

    def _note(self, given_id: str, subject: str, is_stored: bool, error: BaseException | None) -> None:
        if is_stored:
            if given_id:
                self._stored.append(given_id)
            return
        cause = f"its transaction has committed, but sending it failed with {'an interruption' if error is None else describe(error)}"
        if error is None or isinstance(error, Indeterminate):
            text = f"{subject} may be lost: {cause}. It may still arrive, so repeat it only if it is missing once all nodes are healthy"
        elif isinstance(error, IdConflict):
            text = f"{subject} was refused: {cause}"
        else:
            text = f"{subject} is lost: {cause}. Send it again, but don't repeat the transaction. An outbox table avoids such losses"
        self._losses.append(_Loss(given_id, escaped(text), error))
