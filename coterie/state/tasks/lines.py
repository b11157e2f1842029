"""Keeps the due tasks of each key in a line. Only the first one may run."""

from __future__ import annotations

from typing import Final

from coterie.state.table_kinds import REBUILT, Kind, Scope
from coterie.state.tables import Tables, number_key, text_key
from coterie.state.tasks.commands import TaskRecord

# A line is a linked list of `TaskRecord.turn`, so no step depends on its length. 0 ends it.
# {key: (first turn, last turn)}
ENDS: Final = Kind[tuple[int, int]](b"k", ordered=False, scope=Scope.OTHER, salvage=REBUILT)
# {turn: (id, previous turn, next turn)}
LINKS: Final = Kind[tuple[str, int, int]](b"l", ordered=False, scope=Scope.OTHER, salvage=REBUILT)


class Lines:
    """The lines of all keys."""

    def __init__(self, tables: Tables) -> None:
        self._ends = tables.open(ENDS)
        self._links = tables.open(LINKS)

    def is_first(self, task: TaskRecord) -> bool:
        return not self._links[number_key(task.turn)][1]

    def first_id(self, key: str) -> str:
        first, _ = self._ends[text_key(key)]
        return self._links[number_key(first)][0]

    def join(self, task: TaskRecord) -> None:
        key = text_key(task.key)
        first, last = self._ends.get(key) or (0, 0)
        self._links.add(number_key(task.turn), (task.id, last, 0))
        if last:
            self._set_next(last, task.turn)
            self._ends.replace(key, (first, task.turn))
        else:
            self._ends.add(key, (task.turn, task.turn))

    def leave(self, task: TaskRecord) -> str:
        """Remove a task. Returns the id of the one that has become first, or ""."""
        key = text_key(task.key)
        _, previous, following = self._links[number_key(task.turn)]
        self._links.remove(number_key(task.turn))
        if not previous and not following:
            self._ends.remove(key)
            return ""
        first, last = self._ends[key]
        self._ends.replace(key, (first if previous else following, last if following else previous))
        if previous:
            self._set_next(previous, following)
        if not following:
            return ""
        task_id, _, after = self._links[number_key(following)]
        self._links.replace(number_key(following), (task_id, previous, after))
        return "" if previous else task_id

    def _set_next(self, turn: int, following: int) -> None:
        task_id, previous, _ = self._links[number_key(turn)]
        self._links.replace(number_key(turn), (task_id, previous, following))
