"""Checks which task gets a slot: due times, keys, limits, priorities, head starts, and that no slot idles."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from coterie.state import formats as task_format
from coterie.state.state import SharedState
from coterie.state.tasks.commands import Enqueue, TaskRecord
from coterie.state.tasks.queue import Worker
from coterie.state.tasks.table import TaskTable

SETTLED = 4.0  # seconds after the faults from which the leader's commands carry its current time
COMMIT = 0.1  # seconds that such a command may take


class HeadStart(NamedTuple):
    """The latest attempt with repeated deaths in a process."""

    id: str
    token: int
    began: float
    seconds: float


class TaskOrder:
    """Follows the order of the tasks from the commands alone."""

    def __init__(self, world: Any) -> None:
        self._world = world
        self._kernel = world.kernel
        self._head_starts: dict[str, HeadStart] = {}  # by process
        self._enqueued: set[str] = set()
        self._delayed: list[Enqueue] = []
        self._open: dict[str, Enqueue] = {}  # in the order in which they became due
        self._started: set[str] = set()
        self._starts: dict[tuple[str, float], list[float]] = {}  # These are the times of the starts, by name and interval.

    def enqueued(self, command: Enqueue) -> None:
        self._kernel.require(command.id not in self._enqueued, f"task twice: {command.id} is enqueued again")
        self._kernel.seen["tasks enqueued"] += 1
        self._enqueued.add(command.id)
        if command.due > command.time:
            self._delayed.append(command)
        else:
            self._open[command.id] = command

    def advanced(self, time: int) -> None:
        due = sorted((each for each in self._delayed if each.due <= time), key=lambda each: each.due)
        self._kernel.seen["delayed tasks became due"] += len(due)
        self._delayed = [each for each in self._delayed if each.due > time]
        self._open |= {each.id: each for each in due}

    def ended(self, task_id: str) -> None:
        self._open.pop(task_id, None)
        self._delayed = [each for each in self._delayed if each.id != task_id]

    def check(self, state: SharedState, records: dict[str, TaskRecord], started: Sequence[TaskRecord]) -> None:
        """Check the tasks that a command has started, and those that it has left waiting."""
        kernel, table = self._kernel, state.tasks
        kernel.seen["tasks retried"] += sum(task.id in self._started for task in started)
        self._started.update(task.id for task in started)
        running = Counter(task.name for task in table.running.values())
        for task in started:
            self._check_turn(task, _is_spaced(task) or _is_awaited(table, task))
            if 0 < (limit := table.queues[task.name].limit) < running[task.name]:
                kernel.fail(f"task limit: {list(table.running)} run, with limit={limit} for {task.name}")
            if (rate := table.queues[task.name].rate) is not None:
                self._check_rate(task, rate.interval / 1e6)
            if _is_spaced(task):
                self._begin_head_start(table, task)
        for task in self._next(table, records):
            queue = table.queues[task.name]
            if not 0 < queue.limit <= running[task.name] and (queue.rate is None or queue.rate.permits):
                self._check_waiting(table, task, started)

    def _check_rate(self, task: TaskRecord, interval: float) -> None:
        """Check each series of starts that ends with this one. `interval` is in seconds."""
        self._kernel.seen["tasks started with a rate"] += 1
        starts = self._starts.setdefault((task.name, interval), [])
        starts.append(self._kernel.now)
        # A slot may become free just before the next permits come, and a command may be committed late. Each adds one batch of permits.
        spare = 2 * (0.05 // interval + 1)
        for count, began in enumerate(reversed(starts)):
            if count > 1.1 * (self._kernel.now - began) / interval + spare:
                self._kernel.fail(f"task rate: {count + 1} tasks of {task.name} have started since {began}, with an interval of {interval}")

    def _head_start(self, table: TaskTable, process: str) -> HeadStart | None:
        """Return the latest head start in a process, unless its attempt has ended."""
        latest = self._head_starts.get(process)
        task = latest and table.running.get(latest.id)
        return latest if task and task.run.token == latest.token else None

    def _begin_head_start(self, table: TaskTable, task: TaskRecord) -> None:
        now = self._kernel.now
        policy = task_format.POLICY
        earlier = self._head_start(table, task.run.process)
        if earlier is not None:
            self._kernel.seen["head starts that ran out"] += 1
            exact = earlier.began > self._world.healed_at + SETTLED
            if now == earlier.began or (exact and now < earlier.began + earlier.seconds - COMMIT):
                self._kernel.fail(f"interrupted: {task.id} starts during {earlier}")
        seconds = policy.head_start / 1000 * 2 ** (task.deaths - policy.spaced_after)
        self._head_starts[task.run.process] = HeadStart(task.id, task.run.token, now, seconds)

    def overlong_head_starts(self, state: SharedState) -> Iterator[str]:
        if state.tasks.settles_at:
            yield f"interrupted: the wait for the names of a new process doesn't end: {state.tasks.settles_at}"
        for process in self._head_starts:
            latest = self._head_start(state.tasks, process)
            if latest and self._kernel.now > latest.began + latest.seconds and state.tasks.running[latest.id].run.head_start:
                yield f"interrupted: {latest} doesn't end"

    def _check_turn(self, task: TaskRecord, may_overtake: bool) -> None:
        kernel, ids = self._kernel, list(self._open)
        kernel.require(task.id in self._open, f"task order: {task.id} starts before it is due, or after its end")
        for earlier in (self._open[each] for each in ids[: ids.index(task.id)]):
            if task.key and earlier.order_key == task.key:
                kernel.fail(f"task order: {task.id} starts before {earlier.id} of its key has ended")
            rival = earlier.task == task.name and earlier.priority == task.priority and not may_overtake
            if rival and not earlier.order_key and earlier.id not in self._started:
                kernel.fail(f"task order: {task.id} starts before {earlier.id}, which was due earlier")

    def _next(self, table: TaskTable, records: dict[str, TaskRecord]) -> list[TaskRecord]:
        """Return the waiting tasks that neither a key nor an overdue thread holds back."""
        overdue = {task_id for queue in table.queues.values() for worker in queue.workers.values() for task_id, _ in worker.overdue}
        keys, found = set(), []
        for task in map(records.__getitem__, self._open):
            if task.state == "waiting" and task.key not in keys and task.id not in overdue:
                found.append(task)
            keys.add(task.key or None)
        return found

    def _check_waiting(self, table: TaskTable, task: TaskRecord, started: Sequence[TaskRecord]) -> None:
        for worker in table.queues[task.name].workers.values():
            if _is_spaced(task) and (table.settles_at or self._head_start(table, worker.process)):
                continue
            here = _running_in(table, worker)
            lent = worker.lent if worker.lent and task.id in _awaited_in(table, worker.process) else 0
            own = worker.slots + lent - sum(each.name == task.name for each in here)
            shared = [each for each in here if each.run and worker.pool and each.run.pool == worker.pool]
            if own > 0 and (not worker.pool or len(shared) < table.pools[worker.node, worker.process, worker.pool].slots):
                promise = "interrupted" if any(table.records[each].deaths for each in self._open) else "idle worker"
                self._kernel.fail(f"{promise}: {task.id} waits, although {worker.process} has a free slot")
            for other in started:
                rival = other.name == task.name or (own > 0 and other in shared)
                if other.priority < task.priority and rival and not (_is_spaced(other) or _is_awaited(table, other) or _is_spaced(task)):
                    self._kernel.fail(f"task priority: {other.id} starts before {task.id}")
                self._kernel.seen["tasks overtaken by a priority"] += other.priority > task.priority and other.order > task.order


def _is_spaced(task: TaskRecord) -> bool:
    return task.deaths >= task_format.POLICY.spaced_after


def _is_awaited(table: TaskTable, task: TaskRecord) -> bool:
    """Return whether a function of its process waits for a task that has started."""
    return task.id in _awaited_in(table, task.run.process)


def _awaited_in(table: TaskTable, process: str) -> set[str]:
    workers = (worker for queue in table.queues.values() for worker in queue.workers.values())
    return {task_id for worker in workers if worker.process == process for task_id in worker.awaited}


def _running_in(table: TaskTable, worker: Worker) -> list[TaskRecord]:
    return [task for task in table.running.values() if task.run and task.run.process == worker.process]
