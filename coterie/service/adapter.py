"""Tasks for the adapter of another framework, such as Django's backend.

An adapter makes each of its queues one task, whose argument says what to run. It touches no private field, only this module does.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Self

from coterie.actors.errors import FINAL_FOR_TASKS, Retry, meaning
from coterie.sdk.calls.core import TaskOptions
from coterie.state.tasks.commands import MAX_SHORT, TaskRecord
from coterie.taskqueue.tasks.task import AnyTask

if TYPE_CHECKING:
    from coterie.sdk.calls.hooks import Arguments
    from coterie.sdk.calls.run import Run
    from coterie.service.decorators import Decorators
    from coterie.taskqueue.tasks.task_results import TaskResult


class QueueTask(AnyTask):
    """The task that stands for a queue of another framework.

    The cluster's hooks apply to it at once. This process runs it only after `serve`.
    """

    def __init__(self, function: Callable[..., object], options: TaskOptions, cluster: Decorators, on_commit: bool | None) -> None:
        super().__init__(function, options, cluster._task_node, {}, on_commit)
        self._functions = cluster._functions
        self._functions.adopt(self)

    def was_made_with(self, options: TaskOptions, on_commit: bool | None) -> bool:
        return self._given == options and self._on_commit == on_commit

    def serve(self) -> None:
        """Let this process run the queue, in place of an earlier one of its name."""
        self._functions.add_task(self)

    def withdraw(self) -> None:
        """Undo `serve`. Call this before the process works."""
        self._functions.tasks.pop(self.name, None)

    def for_call(self, label: str, on_commit: bool | None = None) -> Self:
        """Return this task with the name that lists, logs, spans and hooks show."""
        other = self._with(self._using._replace(label=label[:MAX_SHORT]))
        if on_commit is not None:  # otherwise that of the whole queue applies
            other._on_commit = on_commit
        return other

    @property
    def is_eager(self) -> bool:
        """Whether `enqueue` runs the task before it returns."""
        return self._eager() is not None

    # -- for subclasses, like `around` ------------------------------------------------------------------------------------------

    def arguments_of(self, data: bytes) -> Arguments:
        """Return the arguments that `TaskFailure` shows."""
        return super()._arguments(data)

    def notes(self, record: TaskRecord, error: BaseException) -> bytes:
        """Return what the task keeps of an attempt that has raised. See `notes`."""
        return super()._notes(record, error)

    def failed_outside(self, record: TaskRecord, error: str) -> None:
        """Learn that a timeout or a crash has failed a task for good. Must not block."""

    def _arguments(self, data: bytes) -> Arguments:
        return self.arguments_of(data)

    def _notes(self, record: TaskRecord, error: BaseException) -> bytes:
        return self.notes(record, error)

    def _failed_outside(self, record: TaskRecord, error: str) -> None:
        self.failed_outside(record, error)


class QueueAttempt:
    """The attempt of a `QueueTask`, in the thread of its function."""

    def __init__(self, run: Run) -> None:
        call = run._call
        assert call is not None and call.task is not None and call.options is not None
        self.record = call.task  # as at the start of the attempt
        self._retries = call.options.retries
        self._run = run

    def succeeds(self) -> bool:
        """Return whether the task has succeeded, now that its function has returned.

        It has not if the attempt has timed out or is lost, for example.
        """
        return self._run._conclude(raised=False)

    def fails_for_good(self, error: BaseException) -> bool:
        """Return whether the task has failed for good with this error of its function."""
        error = meaning(error)
        if isinstance(error, Retry):
            return False
        is_last = isinstance(error, FINAL_FOR_TASKS) or self.record.failures >= self._retries
        return is_last and self._run._conclude(raised=True)


def record_of(task: TaskResult[object]) -> TaskRecord:
    """Return the current state of a task. Raises UnknownTask."""
    return task._record()


def is_held(task: TaskResult[object]) -> bool:
    """Return whether `enqueue` has left a task to a batch or a transaction."""
    return task._deferred is not None


def when_stored(task: TaskResult[object], callback: Callable[[], object]) -> None:
    """Call a function, which must not raise, once a held task is stored."""
    assert task._deferred is not None
    task._deferred.when_stored.append(callback)
