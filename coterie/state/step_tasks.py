"""Gives the steps of actors their access to the table of tasks. Pure code."""

from __future__ import annotations

from collections.abc import Callable

from coterie.actors.errors import InvalidRequest
from coterie.proto.command import UnknownCommand
from coterie.state.codec import decode
from coterie.state.durable.grants import Clock
from coterie.state.tasks.commands import ChangeTasks, Enqueue, modules_match
from coterie.state.tasks.table import TaskTable


class StepTasks:
    """See `task_steps.Tasks`. `enqueue` takes an encoded command, and the id for it."""

    def __init__(self, table: TaskTable, clock: Clock, enqueue: Callable[[bytes, str], str]) -> None:
        self._table = table
        self._clock = clock
        self._enqueue = enqueue

    def start(self, task_id: str, command: bytes) -> str:
        # After a requeue, the run that the letter has asked to stop may still go on. Its outcome then counts for this try.
        return "" if self._table.records.find(task_id) is not None else self._enqueue(command, task_id)

    def stop(self, task_id: str) -> None:
        self._table.change(ChangeTasks("cancel", task_id, time=self._clock.milliseconds), self._clock.revision)

    def is_delayed(self, task_id: str) -> bool:
        return (task := self._table.records.find(task_id)) is not None and task.state == "delayed"

    def has_moved(self, task_id: str, command: bytes) -> bool:
        if (task := self._table.records.find(task_id)) is None or task.run is not None:
            return False
        try:
            wanted = decode("enqueue", command)
        except InvalidRequest, UnknownCommand:
            return False
        assert isinstance(wanted, Enqueue)
        return wanted.task != task.name or not modules_match(wanted.module, task.module)

    def has_worker(self, task_id: str) -> bool | None:
        if (task := self._table.records.find(task_id)) is None:
            return None
        return task.run is not None or any(modules_match(task.module, each.module) for each in self._table.queues[task.name].living)
