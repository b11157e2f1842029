"""Salvages tasks and the messages of queues.

A placeholder stands for each lost task until the later commands are applied. Without it, the scheduler would give its slot to the next
task, no later acknowledgement would have the right token, and a purge would reach one task too far.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterator
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from coterie.node.maintenance.salvage.losses import Loss
from coterie.node.maintenance.salvage.part import Part, Remains
from coterie.state.commands import Command
from coterie.state.state import SharedState
from coterie.state.tables import number_key, unpack
from coterie.state.tasks.arguments import ARGUMENTS, MAX_INLINE
from coterie.state.tasks.commands import ENDED, HOOK_PREFIX, MAX_PRIORITY, EndAttempt, TaskRecord, TaskState, decode_tasks
from coterie.state.tasks.lines import LINKS
from coterie.state.tasks.records import DUE, EXPIRING, ORDER_BYTES, PLACES, TASKS, lane_key
from coterie.state.tasks.store import lanes_of_modules
from coterie.state.tasks.table import TaskTable

PLACEHOLDER: Final = "\0lost"  # A placeholder for a lost task has this `trace`, which the task of its hook inherits.
# This dict maps the code of each list of tasks to the state of those tasks.
STATES: Final[dict[int, TaskState]] = {0xF0: "waiting", 0xF1: "delayed", 0xF2: "succeeded", 0xF3: "failed"}
NEVER: Final = 1 << 62


class Tasks(Part):
    def __init__(self, old: Remains, state: SharedState) -> None:
        super().__init__(old, state)
        assert isinstance(state.tasks, TaskTable)
        self._tasks = state.tasks
        # This maps the digest in the name of a table to the name of its tasks and to their module.
        self._lanes = {lane_key(name, module): (name, module) for name, module in self._modules()}
        self._lost: dict[str, TaskRecord] = {}  # This dict holds the placeholders for lost tasks, as they were first created.
        # This counts each table's rows that are not found yet.
        self._unnamed = Counter({table: count for table, count in old.counts.items() if table[:1] == TASKS.letter})
        self._unmatched: dict[str, None] = {}  # For these tasks, a reported end has matched no attempt.

    def _modules(self) -> Iterator[tuple[str, str]]:
        """Yield each name with "", and with each module that has waiting tasks."""
        yield from ((name, "") for name in self._tasks.queues)
        for row in self._old.beside["task_tables"]:
            for name, counts in zip(self._tasks.queues, row[2], strict=True):
                yield from ((name, module) for _, module in lanes_of_modules(counts))

    def load(self) -> Iterator[None]:
        old = self._old
        rest = []  # This list collects the few tasks that the old indexes don't lead to.
        for key, body in old.rows(TASKS.letter):
            self._unnamed[TASKS.letter + key[:-ORDER_BYTES]] -= 1
            task = self._with_arguments(TASKS.decode(body))
            if not (task.key and task.turn):
                self._add(task)
                yield
            elif self._in_line(old.get(LINKS.letter + number_key(task.turn)), task.turn) is None:
                rest.append(task)
        rest += self._in_memory()
        rest += self._placeholders()
        lined = (self._in_line(link, int.from_bytes(turn)) for turn, link in old.rows(LINKS.letter))
        by_turn = attrgetter("turn")
        for task in heapq.merge(sorted(rest, key=by_turn), map(self._with_arguments, filter(None, lined)), key=by_turn):
            self._add(task)
            yield
        self._state.ownership.sort()

    def _add(self, task: TaskRecord) -> None:
        self._tasks.load_tasks([task])
        self._tasks.loaded()

    def _in_line(self, link: bytes | None, turn: int) -> TaskRecord | None:
        """Return the stored task to which a row of a line leads."""
        place = link and self._old.get(PLACES.letter + unpack(link)[0].encode())
        body = place and self._old.get(place)
        return task if body and (task := TASKS.decode(body)).turn == turn else None

    def _with_arguments(self, task: TaskRecord) -> TaskRecord:
        if len(task.arguments) <= MAX_INLINE:
            return task
        if (arguments := self._old.get(ARGUMENTS.letter + task.id.encode())) is not None:
            return replace(task, arguments=arguments)
        self._lost[task.id] = task
        return replace(task, arguments=bytes(len(task.arguments)), trace=PLACEHOLDER)

    def _held_in_memory(self) -> Iterator[TaskRecord]:
        return (task for row in self._old.beside["tasks_in_memory"] for task in decode_tasks(row[0]))

    def _in_memory(self) -> Iterator[TaskRecord]:
        # Large arguments are empty in these records. So only the count of their table shows that some are lost.
        lacks_arguments = self._old.missing(ARGUMENTS.letter) > len(self._lost)
        for task in self._held_in_memory():
            task.arguments = task.arguments or self._old.get(ARGUMENTS.letter + task.id.encode()) or b""
            if lacks_arguments and not task.arguments:
                task.trace = PLACEHOLDER
                self._lost[task.id] = task
            yield task

    def _placeholders(self) -> list[TaskRecord]:
        """Return a task for each lost row, with all that the indexes know about it."""
        old = self._old
        found: dict[str, TaskRecord] = {}
        for key, place in old.rows(PLACES.letter) if +self._unnamed else ():
            table = place[:-ORDER_BYTES]
            if self._unnamed[table] > 0 and old.get(place) is None:
                self._unnamed[table] -= 1
                state = STATES.get(table[-1], "waiting")
                order = int.from_bytes(place[-ORDER_BYTES:])
                name, module = self._lanes[table[1:-1]]
                task = TaskRecord(order, key.decode(), name, old.get(ARGUMENTS.letter + key) or b"", state, 0, 0, trace=PLACEHOLDER)
                task.module = module
                task.priority = 0 if table[-1] in STATES else table[-1] - MAX_PRIORITY
                task.due = NEVER if state == "delayed" else 0
                found[task.id] = task
        if found:
            self._complete(found)
        self._lost |= found
        return list(found.values())

    def _complete(self, tasks: dict[str, TaskRecord]) -> None:
        by_order = {task.order: task for task in tasks.values()}
        for due, order in (unpack(body) for _, body in self._old.rows(DUE.letter)):
            if order in by_order:
                by_order[order].due = due
        for expires, task_id in (unpack(body) for _, body in self._old.rows(EXPIRING.letter)):
            if task_id in tasks:
                tasks[task_id].expires = expires
        in_memory = {task.turn: task for task in self._held_in_memory()}
        for turn, link in self._old.rows(LINKS.letter):
            if (task := tasks.get(unpack(link)[0])) is not None:
                task.turn = int.from_bytes(turn)
                task.key = self._key_of_line(link, in_memory)

    def _key_of_line(self, start: bytes, in_memory: dict[int, TaskRecord]) -> str:
        """Return the key of the nearest intact task in a line, or ""."""
        for side in (1, 2):
            link: bytes | None = start
            while link and (turn := unpack(link)[side]):
                link = self._old.get(LINKS.letter + number_key(turn))
                if (neighbor := in_memory.get(turn) or self._in_line(link, turn)) is not None:
                    return neighbor.key
        return ""

    def screen(self, command: Command) -> Command:
        if isinstance(command, EndAttempt) and (self._lost or +self._unnamed):
            task = self._tasks.running.get(command.id)
            if task is None or task.run is None or task.run.token != command.token:
                self._unmatched[command.id] = None
        return command

    def finish(self) -> Iterator[Loss]:
        tasks = self._tasks
        hooks = [queue for name, queue in tasks.queues.items() if name.startswith(HOOK_PREFIX)]
        for task_id in [*self._lost, *(task.id for task in tasks.in_order(hooks, "") if task.trace == PLACEHOLDER)]:
            task = tasks.records.find(task_id)
            if task is None or task.trace != PLACEHOLDER:
                continue
            was_result = task_id in self._lost and self._lost[task_id].state == "succeeded"
            if task.state in ("succeeded", "cancelled") and not was_result:  # The task has ended since, and needs no arguments.
                tasks.put(replace(task, trace="", enqueued=task.enqueued or task.ended, due=min(task.due or NEVER, task.ended)))
                continue
            tasks.delete(task)
            if task.key and task.turn:
                tasks.leave_line(task)
            yield Loss("tasks", task.name, task.id, "its result is lost" if was_result else f"this {task.state} task or message is lost")
        for table, count in (+self._unnamed).items():
            yield Loss("tasks", self._lanes[table[1:-1]][0], "", f"{STATES.get(table[-1], 'waiting')} tasks or messages are lost: {count}")
        for task in map(tasks.records.find, self._unmatched):
            if task is not None and task.state not in ENDED:
                yield Loss("tasks", task.name, task.id, "the end of an attempt may be lost, so it may run again")
