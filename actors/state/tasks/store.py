"""Stores the tasks and workers of the shared state, with their indexes.

It decides nothing, and serves the rules of all formats. A state from a snapshot must continue like the original. So no decision may depend on
the order of an index, unless `loaded` restores that order.
"""

from __future__ import annotations

import heapq
import math
import sys
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from coterie.actors.state.commands import of_row
from coterie.actors.state.ownership import Lost, Owned, Ownership
from coterie.actors.state.tasks.commands import ENDED, Assignment, SetTaskPolicy, TaskRecord, decode_tasks
from coterie.actors.state.tasks.queue import Pool, ProcessKey, Stamp, TaskQueue, Worker

UNTIMED: Final = -1
SPARE: Final = 1000  # outdated entries that a heap may have, beyond one for each current entry
SHORT_LINE: Final = 64  # tasks of one key that a list holds; an OrderedDict needs ten times the memory of a short list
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


TaskChange = TaskAssigned | TaskEnded | TaskTrouble | Lost


class TaskStore:
    """All tasks and workers."""

    def __init__(self, ownership: Ownership, changed: Callable[[TaskChange], object], policy: SetTaskPolicy) -> None:
        self.ownership = ownership
        self.changed = changed
        self.policy = policy  # `spaced` and `TaskQueue.interrupted` depend on it
        self.order = 0  # the latest `TaskRecord.order`
        self.clock = 0  # the leader's time in the latest `AdvanceTasks`
        # Until this time of the leader, no task in `spaced` overtakes another, because a new process may still be registering its names.
        self.settles_at = 0  # 0: no process is new. `UNTIMED`: the leader must still set it
        self.queues: dict[str, TaskQueue] = {}
        self.stirred: dict[str, TaskQueue] = {}  # those in which a task may be able to start. In all others, none can
        self.pools: dict[tuple[str, str, str], Pool] = {}  # by node, process and name of the pool
        self.awaiting: dict[tuple[str, ProcessKey], Worker] = {}  # the workers that name `awaited` tasks, by name and process
        self.records: dict[str, TaskRecord] = {}  # by id. All that follows is an index of these, and `put` and `remove` keep it so
        self.running: dict[str, TaskRecord] = {}
        self.occupied: dict[ProcessKey, dict[str, None]] = {}  # the ids of the running tasks of each process
        self.spaced: dict[str, TaskRecord] = {}  # the tasks that wait for a head start. They are in no heap of `TaskQueue.ready`
        self.head_starts: dict[str, None] = {}  # the running tasks that have one
        self.unchecked: dict[str, None] = {}  # the tasks whose `pause` or `head_start_until` the leader must still time
        self.open_bytes = self.result_bytes = self.failed_bytes = 0  # as `MAX_OPEN_BYTES` and `MAX_ENDED_BYTES` limit them
        self._lines: dict[str, list[str] | OrderedDict[str, None]] = {}  # {key: the ids of its due tasks}; only the first may run
        self._expiring: dict[str, int] = {}  # {id: `expires`} of the tasks that have not started
        self._expiries: list[tuple[int, str]] = []  # a heap of those; it may also have outdated entries

    def next_order(self) -> int:
        self.order += 1
        return self.order

    def is_current(self, task: TaskRecord) -> bool:
        return self.records.get(task.id) is task

    # -- tasks ------------------------------------------------------------------------------------------------------------------

    def put(self, task: TaskRecord) -> None:
        """Store a task, in place of its earlier record."""
        if (before := self.records.get(task.id)) is not None:
            self._unindex(before)
        self.records[task.id] = task
        queue, state = self.queues[task.name], task.state
        queue.counts[state] += 1
        if state in ENDED:
            self._count_ended(queue, task, task.size)
            (queue.failed if state == "failed" else queue.results)[task.id] = None
            return
        self.open_bytes += task.size
        if task.deaths or task.stops or task.declined or task.pause or task.expires:
            self._index_rare(queue, task)
        if state == "delayed":
            heapq.heappush(queue.delayed, (task.due, task))
        elif state == "waiting" and (not task.key or next(iter(self._lines[task.key])) == task.id):
            self._make_ready(task)
        elif state == "waiting":
            queue.held[task.id] = None
        elif task.run is not None:
            self._index_run(queue, task, task.run)

    def amend(self, task: TaskRecord, **changes: Any) -> TaskRecord:
        """Store a running task with changes to its `Assignment`.

        `put` would move the item behind younger ones in `Ownership`. The process and the pool must stay the same.
        """
        assert task.run is not None
        task = self.records[task.id] = self.running[task.id] = replace(task, run=replace(task.run, **changes))
        if task.expires and not self._may_expire(task):
            self._expiring.pop(task.id, None)
        return task

    def remove(self, task_id: str) -> None:
        self._unindex(self.records.pop(task_id))

    def _count_ended(self, queue: TaskQueue, task: TaskRecord, size: int) -> None:
        if task.state == "failed":
            self.failed_bytes += size
            queue.failed_bytes += size
        else:
            self.result_bytes += size
            queue.result_bytes += size

    def _index_rare(self, queue: TaskQueue, task: TaskRecord) -> None:
        for ids, belongs in (
            (queue.interrupted, task.deaths >= self.policy.spaced_after),
            (queue.cut_off, task.stops > 1),
            (queue.declined, task.declined),
            (self.unchecked, task.pause),
        ):
            if belongs:
                ids[task.id] = None
        if self._may_expire(task):
            self._expiring[task.id] = task.expires
            heapq.heappush(self._expiries, (task.expires, task.id))
            if len(self._expiries) > 2 * len(self._expiring) + SPARE:
                self._expiries = sorted((expires, task_id) for task_id, expires in self._expiring.items())

    def _may_expire(self, task: TaskRecord) -> bool:
        """Return whether a task has a deadline, and its function was never called."""
        first_offer = task.attempt == 1 and task.run is not None and task.run.uncalled
        return bool(task.expires) and (first_offer or not task.attempt)

    def _index_run(self, queue: TaskQueue, task: TaskRecord, run: Assignment) -> None:
        place = run.node, run.process
        self.running[task.id] = task
        queue.busy[place] = queue.busy.get(place, 0) + 1
        self.occupied.setdefault(place, {})[task.id] = None
        if run.pool:
            pool = self._pool(place, run.pool)
            pool.busy += 1
            pool.reserved += run.reserved
        if run.head_start:
            self.head_starts[task.id] = None
            if not run.head_start_until:
                self.unchecked[task.id] = None
        self.ownership.add(run.node, Owned("task", task.id, run.process), run.ttl, run.token)

    def _unindex(self, task: TaskRecord) -> None:
        queue = self.queues[task.name]
        queue.counts[task.state] -= 1
        if task.state in ENDED:
            self._count_ended(queue, task, -task.size)
            del (queue.failed if task.state == "failed" else queue.results)[task.id]
            return
        self.open_bytes -= task.size
        if task.key:
            queue.held.pop(task.id, None)
        if task.deaths or task.stops or task.declined or task.pause or task.expires:
            for ids in (queue.interrupted, queue.cut_off, queue.declined, self.unchecked):
                ids.pop(task.id, None)
            self._expiring.pop(task.id, None)
            if self.spaced.pop(task.id, None) is not None:
                self.stirred[queue.name] = queue
        if task.run is not None:
            self._unindex_run(queue, task, task.run)

    def _unindex_run(self, queue: TaskQueue, task: TaskRecord, run: Assignment) -> None:
        place = run.node, run.process
        del self.running[task.id], self.occupied[place][task.id]
        if run.head_start:
            self.end_head_start(task.id)
        if not self.occupied[place]:
            del self.occupied[place]
        queue.busy[place] -= 1
        if not queue.busy[place]:
            del queue.busy[place]
        if run.pool:
            pool = self._pool(place, run.pool)
            pool.busy -= 1
            pool.reserved -= run.reserved
            self._pool_changed(place, run.pool)
        self.ownership.remove(run.node, Owned("task", task.id, run.process), run.ttl)
        self.stirred[queue.name] = queue

    def end_head_start(self, task_id: str) -> None:
        del self.head_starts[task_id]
        self.unchecked.pop(task_id, None)
        self.stir_spaced()

    def stir_spaced(self) -> None:
        for task in self.spaced.values():
            self.stirred[task.name] = self.queues[task.name]

    def _make_ready(self, task: TaskRecord) -> None:
        queue = self.stirred[task.name] = self.queues[task.name]
        if task.deaths >= self.policy.spaced_after:
            self.spaced[task.id] = task
        else:
            heapq.heappush(queue.ready.setdefault(task.priority, []), task)
        if task.key:
            queue.held.pop(task.id, None)

    def become_due(self, task: TaskRecord) -> None:
        """Let a task wait for a slot, behind the earlier tasks of its key."""
        order = self.next_order()
        if task.key and not task.turn:
            self.join_line(task)
        self.put(replace(task, order=order, state="waiting", turn=task.turn or order, pause=0, awaits=0))

    def join_line(self, task: TaskRecord) -> None:
        line = self._lines.setdefault(task.key, [])
        if not isinstance(line, list):
            line[task.id] = None
            return
        line.append(task.id)
        if len(line) == SHORT_LINE:
            self._lines[task.key] = OrderedDict.fromkeys(line)

    def first_in_line(self, task: TaskRecord) -> TaskRecord:
        """Return the task that holds back a waiting one by its key, or else that one."""
        return self.records[next(iter(self._lines[task.key]))] if task.key else task

    def leave_line(self, task: TaskRecord) -> None:
        line = self._lines[task.key]
        first = next(iter(line)) == task.id
        if isinstance(line, list):
            line.remove(task.id)
        else:
            del line[task.id]
        if not line:
            del self._lines[task.key]
        elif first:
            self._make_ready(self.records[next(iter(line))])

    def drop_outdated(self, queue: TaskQueue) -> None:
        """Shrink the heaps after cancellations: outdated records keep their arguments."""
        if sum(map(len, queue.ready.values())) > 2 * queue.counts["waiting"] + SPARE:
            queue.ready = {priority: sorted(filter(self.is_current, heap)) for priority, heap in queue.ready.items()}
        if len(queue.delayed) > 2 * queue.counts["delayed"] + SPARE:
            queue.delayed = sorted(each for each in queue.delayed if self.is_current(each[1]))

    def next_ready(self, queue: TaskQueue) -> TaskRecord | None:
        """Return the task of a queue that starts next. It is the top of its heap."""
        while queue.ready:
            heap = queue.ready[priority := max(queue.ready)]
            while heap:
                if self.records.get(heap[0].id) is heap[0]:
                    return heap[0]
                heapq.heappop(heap)
            del queue.ready[priority]
        return None

    def next_delayed(self, queue: TaskQueue) -> TaskRecord | None:
        while queue.delayed and not self.is_current(queue.delayed[0][1]):
            heapq.heappop(queue.delayed)
        return queue.delayed[0][1] if queue.delayed else None

    def next_expiring(self) -> TaskRecord | None:
        heap = self._expiries
        while heap and self._expiring.get(heap[0][1]) != heap[0][0]:
            heapq.heappop(heap)
        return self.records[heap[0][1]] if heap else None

    def oldest_due(self, queue: TaskQueue) -> float:
        """Return since when the oldest waiting task of a queue has waited, or infinity."""
        oldest: float = self.records[next(iter(queue.held))].due if queue.held else math.inf
        oldest = min([oldest, *(self.spaced[each].due for each in queue.interrupted if each in self.spaced)])
        for heap in queue.ready.values():
            while heap and not self.is_current(heap[0]):
                heapq.heappop(heap)
            places = [0] if heap else []
            for place in places:  # the list grows
                task = heap[place]
                if current := self.is_current(task):
                    oldest = min(oldest, task.due)
                # An interrupted task starts first, but its wait has begun again. So older ones may be below it in the heap.
                if (task.attempt or not current) and len(places) < MAX_SEARCH:
                    places += range(2 * place + 1, min(2 * place + 3, len(heap)))
        return oldest

    # -- workers ----------------------------------------------------------------------------------------------------------------

    def add_worker(self, queue: TaskQueue, worker: Worker, pool_slots: int) -> None:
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

    def remove_worker(self, queue: TaskQueue, place: ProcessKey) -> Worker | None:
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

    def _pool(self, place: ProcessKey, name: str) -> Pool:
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
            workers = list(each.workers.values())
            more = each.hooks, list(each.stamps), each.prioritized, each.turn
            rows.append(("task_queue", each.name, *options, workers, dict(each.totals), *more))
        return rows

    def load_pools(self, rows: Iterable[tuple[str, str, str, int]]) -> None:
        self.pools = {(node, process, name): Pool(slots) for node, process, name, slots in rows}

    def load(self, kind: str, row: list[Any]) -> None:
        """Add a row of a snapshot, after its pools. Call `loaded` after the last one."""
        if kind == "task_order":
            self.order = row[0]
        elif kind == "task_queue":
            self._load_queue(*row)
        else:
            for task in decode_tasks(row[0]):
                task.name = sys.intern(task.name)
                self.records[task.id] = task

    def _load_queue(self, name: str, *row: Any) -> None:
        limit, retries, keep, paused, workers, totals, *more = row
        queue = self.queues[name] = TaskQueue(name, limit, retries, keep, paused, totals=Counter(totals))
        if more:
            queue.hooks = more[0]
            queue.stamps = deque(of_row(Stamp, values) for values in more[1])
        if len(more) > 3:  # format 7
            queue.prioritized, queue.turn = more[2:4]
        for values in workers:
            worker = of_row(Worker, values)
            pool_slots = self.pools[worker.node, worker.process, worker.pool].slots if worker.pool else 0
            self.add_worker(queue, worker, pool_slots)

    def loaded(self) -> None:
        """Build the indexes. `records` keeps its order, on which format 5 relies."""
        tasks, self.records = list(self.records.values()), {}
        for task in sorted((task for task in tasks if task.key and task.turn), key=attrgetter("turn")):
            self.join_line(task)
        for task in tasks:
            self.put(task)
        for queue in self.queues.values():
            for ids in (queue.held, queue.results, queue.failed):
                for task_id in sorted(ids, key=lambda each: self.records[each].order):
                    ids.move_to_end(task_id)
        self.stirred = {}


def snapshot_rows(head: list[tuple[Any, ...]], tasks: list[TaskRecord]) -> Iterator[tuple[Any, ...]]:
    """Yield `head`, and then the rows of these tasks. Any thread may read them."""
    yield from head
    start = size = 0
    for end, task in enumerate(tasks, 1):
        size += task.size
        if size >= ROW_BYTES or end == len(tasks):
            yield "tasks", msgspec.msgpack.encode(tasks[start:end])
            start, size = end, 0
