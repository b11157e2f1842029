"""Keeps large arguments in rows of their own, from the enqueue to the end.

So a task can move between tables, be listed, or stay in memory across commits, and its arguments are neither read nor written again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from coterie.state.table_kinds import REBUILT, Kind, Scope
from coterie.state.tables import Tables
from coterie.state.tasks.commands import TaskRecord

MAX_INLINE: Final = 4096  # bytes of arguments in the row of their task
HEAD_BYTES: Final = 300  # of larger ones in that row. Reports find the function of an old task of Django there
# By the id of their task
ARGUMENTS: Final = Kind[bytes](b"a", bytes, bytes, ordered=False, scope=Scope.OTHER, salvage=REBUILT)


class Unread:
    """Stands for large arguments in a record. No encoder takes it for the bytes."""

    __slots__ = ("_head", "_length")

    def __init__(self, head: bytes, length: int) -> None:
        self._head = head
        self._length = length

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, part: slice) -> bytes:
        assert part.stop <= HEAD_BYTES
        return self._head[part]


def _is_unread(arguments: object) -> bool:
    return isinstance(arguments, Unread)


class Arguments:
    """The large arguments of all tasks."""

    def __init__(self, tables: Tables) -> None:
        self._table = tables.open(ARGUMENTS)

    def add(self, task: TaskRecord) -> None:
        if len(task.arguments) > MAX_INLINE:
            self._table.add(task.id.encode(), task.arguments)

    def remove(self, task: TaskRecord) -> None:
        if len(task.arguments) > MAX_INLINE:
            self._table.remove(task.id.encode())

    def read(self, task: TaskRecord) -> TaskRecord:
        """Return a task with its whole arguments."""
        return replace(task, arguments=self._table[task.id.encode()]) if _is_unread(task.arguments) else task

    def read_for_snapshot(self, tasks: Iterable[TaskRecord]) -> Iterator[TaskRecord]:
        """Like `read` for each task. See `Table.items_for_snapshot`."""
        rows = self._table.values_for_snapshot()
        return (replace(task, arguments=rows(task.id.encode())) if _is_unread(task.arguments) else task for task in tasks)

    @staticmethod
    def omit(task: TaskRecord) -> TaskRecord:
        """Return a task without large arguments. `restore` finds them again."""
        return replace(task, arguments=b"") if len(task.arguments) > MAX_INLINE else task

    def restore(self, task: TaskRecord) -> TaskRecord:
        return task if task.arguments else replace(task, arguments=self._table.get(task.id.encode()) or b"")
