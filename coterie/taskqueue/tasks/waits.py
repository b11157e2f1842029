"""Tells the runner when a task waits for another one, so that it frees its share.

A thread works for the task whose context it has. Without one, it works for the only task of its child process, or for the task that has
made the `TaskResult`.
"""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Callable
from typing import Final, Self

from coterie.sdk.calls.run import CURRENT, Run
from coterie.state.tasks.commands import ENDED, TaskRecord

IN_CHILD: Final[list[Run]] = []  # In a child process, this list holds the run of the current function.
# Each runner of this process adds a callback here.
# The callback gets the waits of threads that work for no known task, and whether such a wait is stuck.
ON_FOREIGN_WAIT: Final[list[Callable[[object, bool], object]]] = []


def waiter(maker: Run | None) -> Run | None:
    """Return the run for which this thread works, if that is known."""
    run = CURRENT.get(None) or next(iter(IN_CHILD), maker)
    return None if run is None or run._item.over else run


def wants(run: Run | None, task_id: str) -> None:
    """Note a task that a function may need, and so may lend its slot to."""
    if run is not None and run._on_wait is not None:
        with contextlib.suppress(ValueError):
            run._wanted.remove(task_id)
        run._wanted.append(task_id)


def polled(run: Run | None, task: TaskRecord) -> None:
    """Note that a function has looked at a task.

    From its second look at an unfinished task, it waits until it sees the end. `django.tasks` has no other way to wait.
    """
    if run is None or run._on_wait is None or task.id == run.id:
        return
    if task.state in ENDED:
        if run._polled.pop(task.id, False):
            run._on_wait("")
    elif task.id not in run._polled:
        run._polled[task.id] = False
    elif not run._polled[task.id]:
        run._polled[task.id] = True
        wants(run, task.id)
        run._on_wait(task.name)
    elif task.id not in run._wanted:  # Later tasks have pushed this id out of `_wanted`.
        wants(run, task.id)


class Wait:
    """One call of `result`, as a context manager."""

    def __init__(self, run: Run | None, blocks: bool) -> None:
        self._run = run
        self._on_wait = None if run is None else run._on_wait
        # A caller that `blocks` its thread may work for a task although `run` is None.
        self._foreign = blocks and run is None and threading.current_thread() is not threading.main_thread()
        self._begun = False

    def __enter__(self) -> Self:
        return self

    def limit(self, until: float) -> float:
        """Return until when to wait now. A task first looks whether it must wait."""
        return until if self._on_wait is None or self._begun else -math.inf

    def goes_on(self, task: TaskRecord) -> None:
        wants(self._run, task.id)
        if self._on_wait is not None and not self._begun:
            self._begun = True
            self._on_wait(task.name)
        elif self._foreign and task.state == "waiting":
            self._begun = True
            for report in tuple(ON_FOREIGN_WAIT):
                report(self, True)

    def __exit__(self, *_: object) -> None:
        if self._begun and self._on_wait is not None:
            self._on_wait("")
        elif self._begun:
            for report in tuple(ON_FOREIGN_WAIT):
                report(self, False)
