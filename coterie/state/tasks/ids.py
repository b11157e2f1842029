"""Keeps a chosen id for its call, also after the task's result has gone.

While a task has a record, that record holds its id. Afterwards, only the id's hash and the digest of the call stay in `RememberedIds`.
By default, an id lasts 20 hours from its first use by the wall clock, and an hour from the task's end by the running time.
"""

from __future__ import annotations

from typing import Final
from zlib import crc32

from coterie.proto import call_digests
from coterie.state import remembered_ids
from coterie.state.remembered_ids import Remembered, RememberedIds
from coterie.state.tables import Tables, text_key
from coterie.state.tasks.commands import Enqueue, TaskRecord, modules_match
from coterie.state.tasks.queue import TaskQueue

SLACK: Final = 60_000  # The leader removes an expired id this many milliseconds late, so that one command removes many.
AFTER_END: Final = 3_600_000  # Without a `keep`, an id outlasts its task by this many milliseconds of running time.
KEPT: Final = -1  # The id of a function with a `keep` has this note, and follows only the wall clock.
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


def _ended(row: Remembered) -> int:
    return row.notes[0] if row.notes else KEPT  # Damage may have taken the notes.


class TaskIds:
    """The ids of succeeded tasks without a record. Times are Unix milliseconds.

    The first note of a row is the running time at which its task has ended, or `KEPT`. The other notes are its `_function`.
    """

    def __init__(self, tables: Tables) -> None:
        self.remembered = RememberedIds(tables, remembered_ids.TASKS)
        self.running = 0  # The cluster has had a leader for at least this many milliseconds. Only `AdvanceTasks` moves it.

    def keep(self, task: TaskRecord, time: int, at_least_until: int = 0, ended: int | None = None) -> None:
        """Remember the id of a task whose record has gone, unless its time is over.

        Args:
            ended: The running time at the task's end. None: it has just ended.
        """
        if task.call and task.state == "succeeded":
            first_use = min(task.enqueued, time)  # The caller's clock may be ahead.
            note = KEPT if not task.id_lifetime else self.running if ended is None else ended
            row = Remembered(max(first_use + task.id_lifetime, at_least_until), task.call, (note, *_function(task.name, task.module)))
            if (until := self._until(row, time)) > time:
                self.remembered.remember(text_key(task.id), row._replace(until=until))

    def _until(self, row: Remembered, time: int) -> int:
        """Return the end of an id if no downtime follows `time`."""
        ended = _ended(row)
        left = 0 if ended == KEPT else ended + AFTER_END - self.running
        return max(row.until, time + left) if left > 0 else row.until

    def _get(self, task_id: str, time: int) -> Remembered | None:
        row = self.remembered.get(text_key(task_id), 0)
        return row if row is not None and time < self._until(row, time) else None

    def compare(self, command: Enqueue, queue: TaskQueue | None, clock: int) -> bool | None:
        """Return whether a command is a repeat, or None if its id is free.

        Args:
            queue: That of the command's name, if it has one.
            clock: The time at which `running` has last moved.
        """
        row = self._get(command.id, command.time)
        if row is None:
            return None
        parts = zip(row.notes[1:], _function(command.task, command.module), strict=False)
        is_same_function = all(first == second for first, second in parts)
        # A deploy that adds `keep` also frees the ids that have got the default time, or that remedy would take 20 hours.
        has_got_keep = is_same_function and not command.id_lifetime and _ended(row) != KEPT
        if has_got_keep and queue is not None and _ended(row) + queue.keep <= self.running + command.time - clock:
            return None
        return _is_repeat(command, row.call, is_same_function)

    def free(self, task_id: str) -> bool:
        """Forget an id. Returns whether it was remembered."""
        before = len(self.remembered)
        self.remembered.forget(text_key(task_id))
        return len(self.remembered) < before

    def record(self, task_id: str, time: int) -> TaskRecord | None:
        """Return what a read shows of a remembered id. See `TaskRecord.is_gone`."""
        if not self.remembered or self._get(task_id, time) is None:
            return None
        return TaskRecord(0, task_id, "", b"", "succeeded", 0, 0, error=GONE)

    def trim_at(self, clock: int) -> float:
        """Return when the leader must call `trim`, if `running` last moved at `clock`."""
        if len(self.remembered) > remembered_ids.MAX_IDS:
            return 0
        end = self.remembered.first_end
        # An id that ends soon may wait for running time, and the time after a leader's last command never counts.
        return (min(end, clock) if end <= clock + AFTER_END else end) + SLACK

    def trim(self, time: int, most: int) -> int:
        """Handle up to `most` ids that are expired or beyond the budget, and count them."""
        return self.remembered.trim(time, most, remembered_ids.MAX_IDS, lambda row: self._until(row, time))
