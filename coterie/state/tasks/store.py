"""Stores the tasks of the shared state, with their indexes. It decides nothing."""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from itertools import chain, islice
from operator import attrgetter
from typing import Any, Self

from msgspec.structs import replace

from coterie.state.codec import of_row
from coterie.state.ownership import Ownership
from coterie.state.tables import Table, Tables, number_key, time_key
from coterie.state.tasks.base import ALL_ORDERS, MAX_SEARCH, TaskBase, TaskChange, snapshot_rows
from coterie.state.tasks.commands import ENDED, SetTaskPolicy, TaskRecord, decode_tasks
from coterie.state.tasks.ids import TaskIds
from coterie.state.tasks.lines import Lines
from coterie.state.tasks.records import EXPIRING, Records, StoredQueue
from coterie.state.tasks.steps import STEP_PREFIX

TASK_ROWS = frozenset({"task_order", "task_format", "task_queue", "tasks", "task_tables", "tasks_in_memory"})  # of a snapshot


class TaskStore(TaskBase[StoredQueue]):
    """All tasks and workers. `add` and `remove` keep every index right."""

    def __init__(self, ownership: Ownership, changed: Callable[[TaskChange], object], tables: Tables, policy: SetTaskPolicy) -> None:
        super().__init__(ownership, changed, policy)
        self._tables = tables
        self.records: Records = Records(tables, self.queues, self.running, self.spaced, self.fresh)
        self.expiring = tables.open(EXPIRING)  # the tasks that have a deadline, and have not started
        self.ids = TaskIds(tables)
        self.keeps_failed = False  # From format 15 on, failed tasks have their budget, and only Celery's are deleted to make room.
        self.holds_fresh = False  # From format 15 on, a task that starts at once skips the tables. Nodes compare their writes to those.
        self.on_step_end: Callable[[TaskRecord], object] | None = None  # From format 15 on, this takes the ended tasks of steps.
        self._lines = Lines(tables)
        self._unlined: list[TaskRecord] = []  # while a snapshot loads: the tasks that belong into a line

    def is_step(self, task: TaskRecord) -> bool:
        return self.on_step_end is not None and task.id.startswith(STEP_PREFIX)

    def add_queue(self, name: str) -> StoredQueue:
        queue = self.queues[name] = StoredQueue(name, self._tables)
        return queue

    # -- changes ----------------------------------------------------------------------------------------------------------------

    def put(self, task: TaskRecord) -> None:
        """Store a task in place of its earlier record."""
        self.remove(self.records.stored(task.id))
        self.add(task)

    def add(self, task: TaskRecord) -> None:
        self.add_all([task])

    def add_all(self, tasks: Sequence[TaskRecord], are_new: bool = False) -> None:
        """Store tasks with one name and state, whose ids are free.

        Add the arguments of new ones first. Running ones must have started together, in one process.
        """
        first = tasks[0]
        queue = self.queues[first.name]
        state = first.state
        queue.counts[state] += len(tasks)
        if state in ENDED:
            for task in tasks:
                self._count_ended(queue, task, task.size)
                self.records.add(queue.failed if state == "failed" else queue.results, task)
            return
        for task in tasks:
            self.open_bytes += task.size
            if task.deaths or task.stops or task.declined or task.expires:
                for table, key, value in self._rare_rows(queue, task):
                    table.add(key, value)
            if task.pause:
                self.unchecked[task.id] = None
            if task.run is not None:
                continue
            if state == "delayed":
                self.records.add(queue.delayed, task)
                queue.due.add(time_key(task.due) + number_key(task.order), (task.due, task.order))
            elif task.key and not self._lines.is_first(task):
                self.records.add(queue.held, task)
            else:
                self._make_ready(queue, task, are_new)
        if first.run is not None:
            self._index_runs(queue, list(map(self.records.arguments.read, tasks)), first.run)

    def remove(self, task: TaskRecord) -> None:
        self.remove_all([task])

    def remove_all(self, tasks: Sequence[TaskRecord]) -> None:
        """Remove tasks with one name and state, given as they are stored.

        Their arguments and their lines stay. Running ones must have the same process, pool and ttl.
        """
        first = tasks[0]
        queue = self.queues[first.name]
        state = first.state
        queue.counts[state] -= len(tasks)
        if state in ENDED:
            for task in tasks:
                self._count_ended(queue, task, -task.size)
                self.records.remove(queue.failed if state == "failed" else queue.results, task)
            return
        for task in tasks:
            self.open_bytes -= task.size
            if task.deaths or task.stops or task.declined or task.expires:
                for table, key, _ in self._rare_rows(queue, task):
                    table.remove(key)
            if task.pause:
                self.unchecked.pop(task.id, None)
            if task.run is not None:
                continue
            if queue.fresh.pop(task.id, None) is not None:
                del self.fresh[task.id]
            elif state == "delayed":
                self.records.remove(queue.delayed, task)
                queue.due.remove(time_key(task.due) + number_key(task.order))
            elif task.key and not self._lines.is_first(task):
                self.records.remove(queue.held, task)
            elif self.spaced.pop(task.id, None) is not None:
                self.stirred[queue.name] = queue
            else:
                lane = task.priority, task.module
                self.records.remove(queue.ready[lane], task)
                if not queue.ready[lane]:
                    del queue.ready[lane]
        if first.run is not None:
            self._unindex_runs(queue, tasks, first.run)

    def delete(self, task: TaskRecord) -> None:
        """Remove an ended task for good."""
        self.remove(task)
        self.records.arguments.remove(task)

    def amend(self, task: TaskRecord, **changes: Any) -> TaskRecord:
        """Store a running task with changes to its `Assignment`.

        `put` would move the item behind younger ones in `Ownership`. The process and the pool must stay the same.
        """
        assert task.run is not None
        before = self.running[task.id]
        task = self.running[task.id] = replace(task, run=replace(task.run, **changes))
        if _may_expire(before) and not _may_expire(task):
            self.expiring.remove(_expiry_key(task))
        return task

    def _rare_rows(self, queue: StoredQueue, task: TaskRecord) -> Iterator[tuple[Table[Any], bytes, object]]:
        """Yield the table, key and value of each index that only some open tasks need."""
        for table, belongs in (
            (queue.interrupted, task.deaths and task.deaths >= self.policy.spaced_after),
            (queue.cut_off, task.stops > 1),
            (queue.declined, task.declined),
        ):
            if belongs:
                yield table, number_key(task.order), task.id
        if _may_expire(task):
            yield self.expiring, _expiry_key(task), (task.expires, task.id)

    def _make_ready(self, queue: StoredQueue, task: TaskRecord, is_new: bool = False) -> None:
        self.stirred[task.name] = queue
        other = next(iter(queue.fresh.values()), task)
        if task.deaths >= self.policy.spaced_after:
            self.spaced[task.id] = self.records.arguments.read(task)
        elif is_new and self.holds_fresh and not queue.ready and task.priority == other.priority and task.module == other.module:
            queue.fresh[task.id] = self.fresh[task.id] = task
        else:
            if queue.fresh:
                self.store_fresh()
            self.records.add(queue.open_ready(task.priority, task.module), task)

    def store_fresh(self) -> None:
        """Move the `fresh` tasks into their tables. Call it at the end of each command."""
        tasks = list(self.fresh.values())
        self.fresh.clear()  # This comes first, so that a failure below leaves nothing for the next command.
        for task in tasks:
            del self.queues[task.name].fresh[task.id]
        for task in tasks:
            self.records.add(self.queues[task.name].open_ready(task.priority, task.module), task)

    def add_due(self, task: TaskRecord, is_new: bool = False) -> None:
        """Let a task wait for a slot, behind the earlier tasks of its key.

        Args:
            is_new: The current command has enqueued it, so it may be `fresh`.
        """
        order = self.next_order()
        waiting = replace(task, order=order, state="waiting", turn=task.turn or order, pause=0, awaits=0)
        if task.key and not task.turn:
            self._lines.join(waiting)
        self.add_all([waiting], is_new)

    def become_due(self, task: TaskRecord, **changes: Any) -> None:
        """Like `add_due`, for a stored task."""
        self.remove(task)
        self.add_due(replace(task, **changes))

    def leave_line(self, task: TaskRecord) -> None:
        """Let the next task of an ended one's key start."""
        if task_id := self._lines.leave(task):
            following = self.records.stored(task_id)
            queue = self.queues[following.name]
            self.records.remove(queue.held, following)
            self._make_ready(queue, following)

    def set_policy(self, policy: SetTaskPolicy) -> None:
        """Use other numbers. Only a new `spaced_after` reads the tasks."""
        moved = []
        if policy.spaced_after != self.policy.spaced_after:
            moved = [task for task in self.in_order(self.queues.values(), "") if task.deaths]
        for task in moved:
            self.remove(task)
        self.policy = policy
        for task in moved:
            self.add(task)
        self.ownership.sort()
        self.stirred = dict(self.queues)

    # -- reads ------------------------------------------------------------------------------------------------------------------

    def look_up(self, task_id: str) -> TaskRecord | None:
        return self.records.get(task_id) or self.ids.record(task_id, self.clock)

    def first_in_line(self, task: TaskRecord) -> TaskRecord:
        """Return the task that holds back a waiting one by its key, or else that one."""
        return self.records.stored(self._lines.first_id(task.key)) if task.key else task

    def next_ready(self, queue: StoredQueue, skipped: Container[str | tuple[str, str]] = ()) -> TaskRecord | None:
        """Return the task of a queue that starts next.

        Args:
            skipped: The ids of the tasks to leave out, and (name, module) for all tasks of a module.
        """
        for task in queue.fresh.values():
            if task.id not in skipped and (queue.name, task.module) not in skipped:
                return task
        ready = queue.ready
        if len(ready) <= 1 and not skipped:
            return ready[max(ready)].first() if ready else None
        best: TaskRecord | None = None
        for priority, module in sorted(ready, reverse=True):
            if best is not None and priority < best.priority:
                break
            if (queue.name, module) not in skipped:
                table = ready[priority, module]
                first = next((each for each in table if each.id not in skipped), None) if skipped else table.first()
                if first is not None and (best is None or first < best):
                    best = first
        return best

    def all_ready(self, queue: StoredQueue) -> Iterable[TaskRecord]:
        """Return the next tasks of a queue in order, as far as one table has them."""
        if len(queue.ready) > 1:
            return filter(None, [self.next_ready(queue)])
        return queue.ready[max(queue.ready)].from_first() if queue.ready else queue.fresh.values()

    def next_delayed(self, queue: StoredQueue) -> TaskRecord | None:
        first = queue.due.first()
        return None if first is None else queue.delayed[number_key(first[1])]

    def oldest_due(self, queue: StoredQueue) -> float:
        tasks = [task for task in self.spaced.values() if task.name == queue.name] if queue.interrupted else []
        times = [task.due for task in tasks]
        for table in queue.lists("waiting"):
            first = table.first()
            # An interrupted task starts first, but its wait has begun again. So older ones may be behind it.
            for task in islice(table, MAX_SEARCH) if first is None or first.attempt else (first,):
                times.append(task.due)
                if not task.attempt:
                    break
        return min(times, default=math.inf)

    def in_order(
        self, queues: Iterable[StoredQueue], state: str, orders: range = ALL_ORDERS, reverse: bool = False
    ) -> Iterator[TaskRecord]:
        by_name = {queue.name: queue for queue in queues}
        tasks = chain(self.running.values() if state in ("", "running") else (), self.spaced.values() if state in ("", "waiting") else ())
        in_memory = sorted((task for task in tasks if task.name in by_name and task.order in orders), reverse=reverse)
        tables = [table for queue in by_name.values() for table in queue.lists(state)]
        stored = [(task for _, task in table.items(number_key(orders.start), number_key(orders.stop), reverse)) for table in tables]
        return iter(heapq.merge(in_memory, *stored, reverse=reverse))

    # -- snapshots --------------------------------------------------------------------------------------------------------------

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Return the rows of all tasks and workers. See `SharedState.snapshot`."""
        tables = [table.items_for_snapshot() for queue in self.queues.values() for table in queue.lists()]
        stored = self.records.arguments.read_for_snapshot(task for table in tables for _, task in table)
        return snapshot_rows(self._head(), chain(self._in_memory(), stored))

    def rows_beside_tables(self) -> Iterator[tuple[Any, ...]]:
        """Return the rows of all that the tables lack. Any thread may read them."""
        queues = [_counts_row(each) for each in self.queues.values()]
        head = [*self._head(), ("task_tables", self.open_bytes, sorted(self.unchecked), queues)]
        return snapshot_rows(head, map(self.records.arguments.omit, self._in_memory()), "tasks_in_memory")

    def _head(self) -> list[tuple[Any, ...]]:
        running = [self.ids.running] if self.ids.running else []  # 0.11.0 writes no running time.
        policy = "task_policy", self.policy, self.clock, self.pool_rows(), self.settles_at, *running
        return [policy, ("task_order", self.order), *self.queue_rows()]

    def _in_memory(self) -> list[TaskRecord]:
        return sorted([*self.running.values(), *self.spaced.values()])

    @classmethod
    def of_row(cls, ownership: Ownership, changed: Callable[[TaskChange], object], tables: Tables, row: list[Any]) -> Self:
        """Return an empty store for the first row of a snapshot. `load` takes the others."""
        store = cls(ownership, changed, tables, of_row(SetTaskPolicy, row[0]))
        store.clock = row[1]
        store.load_pools(row[2])
        store.settles_at = row[3]
        store.ids.running = row[4] if len(row) > 4 else 0
        return store

    def load(self, kind: str, row: list[Any]) -> None:
        """Add a row of a snapshot. Call `loaded` after the last one."""
        if kind == "task_order":
            self.order = row[0]
        elif kind == "task_queue":
            self._load_queue(*row)
        elif kind == "task_tables":
            self._load_counts(*row[:3])
        elif kind == "tasks":
            self.load_tasks(decode_tasks(row[0]))
        else:
            for task in map(self.records.arguments.restore, decode_tasks(row[0])):
                if task.run is None:
                    self.spaced[task.id] = task
                else:
                    self._index_run(self.queues[task.name], task, task.run)

    def _load_counts(self, open_bytes: int, unchecked: list[str], queues: list[Any]) -> None:
        self.open_bytes = open_bytes
        self.unchecked = dict.fromkeys(unchecked)
        for queue, row in zip(self.queues.values(), queues, strict=True):
            counts, priorities, queue.result_bytes, queue.failed_bytes, *later = row
            queue.counts = Counter(counts)
            self.result_bytes += queue.result_bytes
            self.failed_bytes += queue.failed_bytes
            for priority in priorities:
                queue.open_ready(priority)
            for priority, module in lanes_of_modules(row):
                queue.open_ready(priority, module)
            if later:
                queue.budgeted = Counter(later[1])
                self.budgeted_bytes += queue.budgeted.total()

    def load_tasks(self, tasks: Iterable[TaskRecord]) -> None:
        """Add tasks in any order. Call `loaded` after the last ones."""
        for task in tasks:
            self.records.arguments.add(task)
            if task.key and task.turn:
                self._unlined.append(task)
            else:
                self.add(task)

    def loaded(self) -> None:
        for task in sorted(self._unlined, key=attrgetter("turn")):
            self._lines.join(task)
            self.add(task)
        self._unlined = []
        self.stirred = {}


def _counts_row(queue: StoredQueue) -> tuple[Any, ...]:
    """Return what a commit stores beside the tables of a name."""
    lanes = sorted(queue.ready)
    row = dict(queue.counts), [priority for priority, module in lanes if not module], queue.result_bytes, queue.failed_bytes
    of_modules = [(priority, module) for priority, module in lanes if module]
    return (*row, of_modules, dict(sorted(queue.budgeted.items()))) if of_modules or queue.budgeted else row


def lanes_of_modules(counts_row: list[Any]) -> list[tuple[int, str]]:
    """Return the keys of `StoredQueue.ready` that have a module, from such a row."""
    return counts_row[4] if len(counts_row) > 4 else []


def _may_expire(task: TaskRecord) -> bool:
    """Return whether a task has a deadline, and its function was never called."""
    first_offer = task.attempt == 1 and task.run is not None and task.run.uncalled
    return bool(task.expires) and (first_offer or not task.attempt)


def _expiry_key(task: TaskRecord) -> bytes:
    return time_key(task.expires) + task.id.encode()
