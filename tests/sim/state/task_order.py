"""Checks which task gets a slot: due times, keys, limits, priorities, and that no slot idles."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from coterie.actors.state.state import SharedState
from coterie.actors.state.task_commands import Enqueue, TaskRecord
from coterie.actors.state.tasks import TaskTable, Worker
from tests.sim.kernel import Kernel


class TaskOrder:
    """Follows the order of the tasks from the commands alone."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._enqueued: set[str] = set()
        self._delayed: list[Enqueue] = []
        self._open: dict[str, Enqueue] = {}  # in the order in which they became due
        self._started: set[str] = set()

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

    def check(self, state: SharedState, started: Sequence[TaskRecord]) -> None:
        """Check the tasks that a command has started, and those that it has left waiting."""
        kernel, table = self._kernel, state.tasks
        kernel.seen["tasks retried"] += sum(task.id in self._started for task in started)
        self._started.update(task.id for task in started)
        running = Counter(task.name for task in table.running.values())
        for task in started:
            self._check_turn(task)
            if 0 < (limit := table.queues[task.name].limit) < running[task.name]:
                kernel.fail(f"task limit: {list(table.running)} run, with limit={limit} for {task.name}")
        if any(task.deaths > 1 for task in map(table.records.get, self._open)):  # processes may be kept empty for a suspect
            return
        for task in self._next(table):
            if not 0 < table.queues[task.name].limit <= running[task.name]:
                self._check_waiting(table, task, started)

    def _check_turn(self, task: TaskRecord) -> None:
        kernel, ids = self._kernel, list(self._open)
        kernel.require(task.id in self._open, f"task order: {task.id} starts before it is due, or after its end")
        for earlier in (self._open[each] for each in ids[: ids.index(task.id)]):
            if task.key and earlier.order_key == task.key:
                kernel.fail(f"task order: {task.id} starts before {earlier.id} of its key has ended")
            rival = earlier.task == task.name and earlier.priority == task.priority and task.deaths < 2
            if rival and not earlier.order_key and earlier.id not in self._started:
                kernel.fail(f"task order: {task.id} starts before {earlier.id}, which was due earlier")

    def _next(self, table: TaskTable) -> list[TaskRecord]:
        """Return the waiting tasks that neither a key nor an overdue thread holds back."""
        overdue = {task_id for queue in table.queues.values() for worker in queue.workers.values() for task_id, _ in worker.overdue}
        keys, found = set(), []
        for task in map(table.records.__getitem__, self._open):
            if task.state == "waiting" and task.key not in keys and task.id not in overdue:
                found.append(task)
            keys.add(task.key or None)
        return found

    def _check_waiting(self, table: TaskTable, task: TaskRecord, started: Sequence[TaskRecord]) -> None:
        for worker in table.queues[task.name].workers.values():
            here = _running_in(table, worker)
            own = worker.slots - sum(each.name == task.name for each in here)
            shared = [each for each in here if each.run and worker.pool and each.run.pool == worker.pool]
            if own > 0 and (not worker.pool or len(shared) < table.pools[worker.node, worker.process, worker.pool].slots):
                self._kernel.fail(f"idle worker: {task.id} waits, although {worker.process} has a free slot")
            for other in started:
                if other.priority < task.priority and other.deaths < 2 and (other.name == task.name or (own > 0 and other in shared)):
                    self._kernel.fail(f"task priority: {other.id} starts before {task.id}")
                self._kernel.seen["tasks overtaken by a priority"] += other.priority > task.priority and other.order > task.order


def _running_in(table: TaskTable, worker: Worker) -> list[TaskRecord]:
    return [task for task in table.running.values() if task.run and task.run.process == worker.process]
