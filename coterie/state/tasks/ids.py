"""Keeps a chosen id for its call, also after the task's result has gone.

While a task has a record, that record holds its id. Afterwards, only the id's hash and the digest of the call stay in `RememberedIds`.
"""

from __future__ import annotations

from typing import Final
from zlib import crc32

from coterie.proto import call_digests
from coterie.state import remembered_ids
from coterie.state.remembered_ids import Remembered, RememberedIds
from coterie.state.tables import Tables, text_key
from coterie.state.tasks.commands import Enqueue, TaskRecord, modules_match

SLACK: Final = 60_000  # The leader removes an expired id this many milliseconds late, so that one command removes many.
GONE: Final = "its result is no longer kept"


def is_repeat(command: Enqueue, task: TaskRecord) -> bool:
    """Return whether a command makes the call of the task that has its id."""
    return _is_repeat(command, task.call, task.name == command.task and modules_match(task.module, command.module))


def _is_repeat(command: Enqueue, call: bytes, is_same_function: bool) -> bool:
    if is_same_function:
        return not call_digests.conflicts(call, command.call)
    return call_digests.is_another_attempt(call, command.call)


def _function(name: str, module: str) -> tuple[int, ...]:
    """Return a short form of a function, whose parts match as in `modules_match`."""
    parts = [name, *reversed(module.split("."))] if module else [name]
    return tuple(crc32(part.encode()) for part in parts)


class TaskIds:
    """The ids of succeeded tasks without a record. Times are Unix milliseconds."""

    def __init__(self, tables: Tables) -> None:
        self.remembered = RememberedIds(tables, remembered_ids.TASKS)

    def keep(self, task: TaskRecord, time: int, at_least_until: int = 0) -> None:
        """Remember the id of a task whose record has gone, unless its time is over."""
        if task.call and task.state == "succeeded":
            first_use = min(task.enqueued, time)  # The caller's clock may be ahead.
            if (until := max(first_use + task.id_lifetime, at_least_until)) > time:
                self.remembered.remember(text_key(task.id), Remembered(until, task.call, _function(task.name, task.module)))

    def compare(self, command: Enqueue) -> bool | None:
        """Return whether a command is a repeat, or None if its id is free."""
        row = self.remembered.get(text_key(command.id), command.time)
        if row is None:
            return None
        parts = zip(row.notes, _function(command.task, command.module), strict=False)
        return _is_repeat(command, row.call, all(first == second for first, second in parts))

    def free(self, task_id: str) -> bool:
        """Forget an id. Returns whether it was remembered."""
        before = len(self.remembered)
        self.remembered.forget(text_key(task_id))
        return len(self.remembered) < before

    def record(self, task_id: str, time: int) -> TaskRecord | None:
        """Return what a read shows of a remembered id. See `TaskRecord.is_gone`."""
        if not self.remembered or self.remembered.get(text_key(task_id), time) is None:
            return None
        return TaskRecord(0, task_id, "", b"", "succeeded", 0, 0, error=GONE)

    @property
    def trim_at(self) -> float:
        """The time at which the leader must call `trim`."""
        if len(self.remembered) > remembered_ids.MAX_IDS:
            return 0
        return self.remembered.first_end + SLACK

    def trim(self, time: int, most: int) -> int:
        """Remove up to `most` ids that are expired or beyond the budget, and count them."""
        before = len(self.remembered)
        self.remembered.trim(time, most, remembered_ids.MAX_IDS)
        return before - len(self.remembered)
