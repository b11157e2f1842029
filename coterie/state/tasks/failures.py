"""The budget of failed tasks, which is as large as the backlog's.

A failed task stays until somebody retries or deletes it. A full budget refuses only new work of the function that has most in it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from coterie.state.tasks.commands import DJANGO, TaskRecord
from coterie.state.tasks.queue import TaskQueue


class Share(NamedTuple):
    """The bytes of one function's failed tasks."""

    size: int
    name: str
    function: str

    def describe(self) -> str:
        if self.name.startswith(DJANGO) and self.function:
            return repr(self.function)
        return f"{self.name!r} of {self.function}" if self.function else repr(self.name)


def function_of(task: TaskRecord) -> str:
    """Return what tells a task's function from the others of its name."""
    return task.label if task.name.startswith(DJANGO) else task.module


def largest_share(queues: Iterable[TaskQueue]) -> Share:
    """Return the function that has most. Some function must have failed tasks."""
    return max(Share(size, queue.name, function) for queue in queues for function, size in queue.budgeted.items())
