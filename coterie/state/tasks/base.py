"""Keeps workers and running tasks, which are in memory in every format.

It decides nothing. A state from a snapshot must continue like the original, so no decision may depend on the order of an index here.
"""

from __future__ import annotations

import abc
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Generic, NamedTuple

import attrs
import msgspec

from coterie.state.codec import of_row
from coterie.state.limits import BEFORE_FORMAT_8
from coterie.state.ownership import Lost, Owned, Ownership
from coterie.state.tasks import failures
from coterie.state.tasks.commands import Assignment, SetTaskPolicy, TaskRecord, task_row
from coterie.state.tasks.queue import Pool, ProcessKey, Q, Stamp, Worker
from coterie.state.tasks.rates import Rate

UNTIMED: Final = -1
ALL_ORDERS: Final = range(1 << 63)
ROW_BYTES: Final = 1 << 19  # of the tasks in one row of a snapshot
MAX_SEARCH: Final = 256  # records that the search for a queue's oldest task looks at, for each priority


class TaskAssigned(NamedTuple):
    """A process has got a task, or should stop it."""

    node: str
    process: str
    id: str  # "": a new format has begun


class TaskEnded(NamedTuple):
    """A task has succeeded, has failed for good, or was cancelled or deleted."""

    task: TaskRecord


class TaskTrouble(NamedTuple):
    """An incident that the leader logs, because the task's process can't."""

    task: TaskRecord
    text: str
    is_message: bool = False  # a consumer has had it, and no function
    is_routine: bool = False  # it needs no warning


TaskChange = TaskAssigned | TaskEnded | TaskTrouble | Lost


class TaskBase(abc.ABC, Generic[Q]):
    """All workers and running tasks. A subclass has the other tasks."""

    records: Mapping[str, TaskRecord]  # all tasks, by id

    def __init__(self, ownership: Ownership, changed: Callable[[TaskChange], object], policy: SetTaskPolicy) -> None:
        self.ownership = ownership
        self.changed = changed
        self.policy = policy  # `spaced` and each queue's `interrupted` depend on it
        self.limits = BEFORE_FORMAT_8
        self.order = 0  # the latest `TaskRecord.order`
        self.clock = 0  # the leader's time in the latest `AdvanceTasks`
        # Until this time of the leader, no task in `spaced` overtakes another, because a new process may still be registering its names.
        self.settles_at = 0  # 0: no process is new. `UNTIMED`: the leader must still set it
        self.queues: dict[str, Q] = {}
        self.stirred: dict[str, Q] = {}  # those in which a task may be able to start. In all others, none can
        self.returned: set[str] = set()  # The current command has taken back an attempt of each of these names.
        self.pools: dict[tuple[str, str, str], Pool[Q]] = {}  # by node, process and name of the pool
        self.awaiting: dict[tuple[str, ProcessKey], Worker] = {}  # the workers that name `awaited` tasks, by name and process
        self.running: dict[str, TaskRecord] = {}
        self.occupied: dict[ProcessKey, dict[str, None]] = {}  # the ids of the running tasks of each process
        self.spaced: dict[str, TaskRecord] = {}  # the tasks that wait for a head start. They are not in their queue's `ready`
        self.fresh: dict[str, TaskRecord] = {}  # This holds the `StoredQueue.fresh` of all names, so it is empty between commands.
        self.head_starts: dict[str, None] = {}  # the running tasks that have one
        self.unchecked: dict[str, None] = {}  # the tasks whose `pause` or `head_start_until` the leader must still time
        self.open_bytes = self.result_bytes = self.failed_bytes = 0  # as `limits` count them
        self.budgeted_bytes = 0  # This part of `failed_bytes` counts against the budget of failed tasks.

    def next_order(self) -> int:
        self.order += 1
        return self.order

    def look_up(self, task_id: str) -> TaskRecord | None:
        """Return what a caller learns about an id."""
        return self.records.get(task_id)

    def assigned_to(self, place: ProcessKey) -> list[TaskRecord]:
        """Return the running tasks of a process, in the order of their assignment."""
        # `occupied` has that order, but a snapshot loads it by age. Sorting restores all but the turns of names within one command.
        return sorted((self.running[task_id] for task_id in self.occupied.get(place, ())), key=_assignment_order)

    # -- the tasks that don't run, for reports ----------------------------------------------------------------------------------

    @abc.abstractmethod
    def add_queue(self, name: str) -> Q: ...

    @abc.abstractmethod
    def next_ready(self, queue: Q) -> TaskRecord | None:
        """Return the task of a queue that starts next."""

    @abc.abstractmethod
    def next_delayed(self, queue: Q) -> TaskRecord | None:
        """Return the delayed task of a queue that is due first."""

    @abc.abstractmethod
    def oldest_due(self, queue: Q) -> float:
        """Return since when the oldest waiting task of a queue has waited, or infinity."""

    @abc.abstractmethod
    def in_order(self, queues: Iterable[Q], state: str, orders: range = ALL_ORDERS, reverse: bool = False) -> Iterator[TaskRecord]:
        """Yield the tasks of some queues by `order`. Don't change any meanwhile.

        Args:
            state: "" for all. Succeeded and cancelled tasks may come together.
        """

    # -- indexes ----------------------------------------------------------------------------------------------------------------

    def _count_ended(self, queue: Q, task: TaskRecord, size: int) -> None:
        if task.state == "failed":
            self.failed_bytes += size
            queue.failed_bytes += size
            if task.budgeted:
                self.budgeted_bytes += size
                function = failures.function_of(task)
                queue.budgeted[function] += size
                if not queue.budgeted[function]:
                    del queue.budgeted[function]
        else:
            self.result_bytes += size
            queue.result_bytes += size

    def _index_run(self, queue: Q, task: TaskRecord, run: Assignment) -> None:
        self._index_runs(queue, [task], run)

    def _index_runs(self, queue: Q, tasks: Sequence[TaskRecord], run: Assignment) -> None:
        """Note tasks with the process, pool, ttl, token and `reserved` of `run`."""
        node, process = place = run.node, run.process
        queue.busy[place] = queue.busy.get(place, 0) + len(tasks)
        occupied = self.occupied.setdefault(place, {})
        for task in tasks:
            self.running[task.id] = task
            occupied[task.id] = None
            if task.run is not None and task.run.head_start:
                self.head_starts[task.id] = None
                if not task.run.head_start_until:
                    self.unchecked[task.id] = None
        if run.pool:
            pool = self._pool(place, run.pool)
            pool.busy += len(tasks)
            pool.reserved += run.reserved * len(tasks)
        self.ownership.add_all(node, process, _items(tasks, process), run.ttl, run.token)

    def _unindex_run(self, queue: Q, task: TaskRecord, run: Assignment) -> None:
        self._unindex_runs(queue, [task], run)

    def _unindex_runs(self, queue: Q, tasks: Sequence[TaskRecord], run: Assignment) -> None:
        """Forget running tasks with the process, pool and ttl of `run`."""
        node, process = place = run.node, run.process
        occupied = self.occupied[place]
        reserved = 0
        for task in tasks:
            assert task.run is not None
            del self.running[task.id], occupied[task.id]
            reserved += task.run.reserved
            if task.run.head_start:
                self.end_head_start(task.id)
        if not occupied:
            del self.occupied[place]
        queue.busy[place] -= len(tasks)
        if not queue.busy[place]:
            del queue.busy[place]
        if run.pool:
            pool = self._pool(place, run.pool)
            pool.busy -= len(tasks)
            pool.reserved -= reserved
            self._pool_changed(place, run.pool)
        self.ownership.remove_all(node, process, _items(tasks, process), run.ttl)
        self.stirred[queue.name] = queue

    def end_head_start(self, task_id: str) -> None:
        del self.head_starts[task_id]
        self.unchecked.pop(task_id, None)
        self.stir_spaced()

    def stir_spaced(self) -> None:
        for task in self.spaced.values():
            self.stirred[task.name] = self.queues[task.name]

    # -- workers ----------------------------------------------------------------------------------------------------------------

    def add_worker(self, queue: Q, worker: Worker, pool_slots: int) -> None:
        place = worker.node, worker.process
        queue.workers[place] = worker
        self.ownership.add(worker.node, Owned("worker", queue.name, worker.process), worker.ttl, worker.revision)
        self.stirred[queue.name] = queue
        if worker.awaited:
            self.awaiting[queue.name, place] = worker
        if worker.pool:
            pool = self._pool(place, worker.pool)
            pool.slots, pool.queues[queue.name] = pool_slots, queue
            self._pool_changed(place, worker.pool)

    def remove_worker(self, queue: Q, place: ProcessKey) -> Worker | None:
        worker = queue.workers.pop(place, None)
        if worker is not None:
            self.awaiting.pop((queue.name, place), None)
            self.ownership.remove(worker.node, Owned("worker", queue.name, worker.process), worker.ttl)
            if worker.pool:
                del self._pool(place, worker.pool).queues[queue.name]
                self._pool_changed(place, worker.pool)
        return worker

    def dismiss(self, name: str, node: str, process: str) -> bool:
        """Remove the registration of a process. Its running tasks stay."""
        queue = self.stirred[name] = self.queues[name]
        found = self.remove_worker(queue, (node, process)) is not None
        queue.adopt_options()
        return found

    def _pool(self, place: ProcessKey, name: str) -> Pool[Q]:
        key = place[0], place[1], name
        return self.pools.get(key) or self.pools.setdefault(key, Pool())

    def _pool_changed(self, place: ProcessKey, name: str) -> None:
        pool = self._pool(place, name)
        self.stirred.update(pool.queues)
        if not pool.queues and not pool.busy:
            del self.pools[place[0], place[1], name]

    # -- snapshots --------------------------------------------------------------------------------------------------------------

    def pool_rows(self) -> list[tuple[str, str, str, int]]:
        return sorted((*key, pool.slots) for key, pool in self.pools.items() if pool.queues)

    def queue_rows(self) -> list[tuple[Any, ...]]:
        rows = []
        for each in self.queues.values():
            options = each.limit, each.retries, each.keep, each.paused
            workers = [worker.row() for worker in each.workers.values()]
            more = each.hooks, [stamp.row() for stamp in each.stamps], each.prioritized, each.turn
            rate = () if each.rate is None else (attrs.astuple(each.rate),)
            rows.append(("task_queue", each.name, *options, workers, dict(each.totals), *more, *rate))
        return rows

    def load_pools(self, rows: Iterable[tuple[str, str, str, int]]) -> None:
        self.pools = {(node, process, name): Pool(slots) for node, process, name, slots in rows}

    def _load_queue(self, name: str, *row: Any) -> None:
        queue = self.add_queue(name)
        queue.limit, queue.retries, queue.keep, queue.paused, workers, totals, *more = row
        queue.totals = Counter(totals)
        if more:
            queue.hooks = more[0]
            queue.stamps = deque(of_row(Stamp, values) for values in more[1])
        if len(more) > 3:  # format 7
            queue.prioritized, queue.turn = more[2:4]
        if len(more) > 4:  # Only a name with a rate has this value.
            queue.rate = Rate(*more[4])
        for values in workers:
            worker = of_row(Worker, values)
            pool_slots = self.pools[worker.node, worker.process, worker.pool].slots if worker.pool else 0
            self.add_worker(queue, worker, pool_slots)


def _items(tasks: Iterable[TaskRecord], process: str) -> list[Owned]:
    return [tuple.__new__(Owned, ("task", task.id, process, 0)) for task in tasks]  # This is twice as fast as `Owned(…)`.


def _assignment_order(task: TaskRecord) -> tuple[int, bool, int]:
    assert task.run is not None
    return task.run.token, not task.run.head_start, -task.priority


def snapshot_rows(head: list[tuple[Any, ...]], tasks: Iterable[TaskRecord], kind: str = "tasks") -> Iterator[tuple[Any, ...]]:
    """Yield `head`, and then the rows of these tasks. Any thread may read them."""
    yield from head
    row = []
    size = 0
    for task in tasks:
        row.append(task_row(task))
        size += task.size
        if size >= ROW_BYTES:
            yield kind, msgspec.msgpack.encode(row)
            row = []
            size = 0
    if row:
        yield kind, msgspec.msgpack.encode(row)
