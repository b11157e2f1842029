"""The tasks of formats 5 and 6, all in memory, with their indexes and snapshots.

No decision may depend on the order of an index, unless `loaded` restores that order.
"""

from __future__ import annotations

import heapq
import math
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import Any, Final

import attrs
from msgspec.structs import replace

from coterie.state.ownership import Ownership
from coterie.state.tasks.base import ALL_ORDERS, MAX_SEARCH, TaskBase, TaskChange, snapshot_rows
from coterie.state.tasks.commands import ENDED, Assignment, SetTaskPolicy, TaskRecord, decode_tasks
from coterie.state.tasks.queue import TaskQueue

SPARE: Final = 1000  # outdated entries that a heap may have, beyond one for each current entry
SHORT_LINE: Final = 64  # tasks of one key that a list holds; an OrderedDict needs ten times the memory of a short list
ALONE_AFTER: Final = 2  # deaths after which a task is a suspect, and runs alone. It waits for that in `EarlierStore.spaced`
FROZEN_TIME: Final = 300_000  # milliseconds for which a task waits for a process that doesn't answer
MAX_DECLINED: Final = 125  # times that a task is handed back as undecodable before it fails


@attrs.define(eq=False)
class EarlierQueue(TaskQueue):
    """A name with its tasks."""

    # These heaps may also have outdated records. See `EarlierStore.is_current`.
    ready: dict[int, list[TaskRecord]] = attrs.field(factory=dict)  # {priority: the waiting tasks that no key holds back}
    delayed: list[tuple[int, TaskRecord]] = attrs.field(factory=list)  # by due time
    # These have ids, oldest first. A plain dict finds its first key slowly after many deletions.
    held: OrderedDict[str, None] = attrs.field(factory=OrderedDict)  # the tasks that wait behind their key
    results: OrderedDict[str, None] = attrs.field(factory=OrderedDict)  # succeeded or cancelled
    failed: OrderedDict[str, None] = attrs.field(factory=OrderedDict)
    # These have the ids of open tasks, in no fixed order.
    interrupted: dict[str, None] = attrs.field(factory=dict)  # with repeated `deaths`
    cut_off: dict[str, None] = attrs.field(factory=dict)  # with repeated `stops`
    declined: dict[str, None] = attrs.field(factory=dict)


class EarlierStore(TaskBase[EarlierQueue]):
    """All tasks and workers.

    Attributes:
        upgraded: Whether format 6 has begun. Until then, the state must be that of version 0.2.0.
        alone: The ids of the running suspects. For `Assignment.alone` milliseconds, until `alone_until`, their process gets no other task.
        any_closed: Whether the last assignment has left a process out for a suspect. The next one then looks at all queues.
    """

    def __init__(self, ownership: Ownership, changed: Callable[[TaskChange], object]) -> None:
        super().__init__(ownership, changed, SetTaskPolicy(spaced_after=ALONE_AFTER, frozen=FROZEN_TIME))
        self.upgraded = False
        self.alone: dict[str, None] = {}
        self.any_closed = False
        self.records: dict[str, TaskRecord] = {}  # all other fields with tasks are indexes of these
        self._lines: dict[str, list[str] | OrderedDict[str, None]] = {}  # {key: the ids of its due tasks}; only the first may run
        self._expiring: dict[str, int] = {}  # {id: `expires`} of the tasks that have not started
        self._expiries: list[tuple[int, str]] = []  # a heap of those; it may also have outdated entries

    @property
    def ended_bytes(self) -> int:
        return self.result_bytes + self.failed_bytes

    @property
    def used(self) -> bool:
        """Whether the log has had any command for tasks."""
        return self.upgraded or bool(self.queues)

    def add_queue(self, name: str) -> EarlierQueue:
        queue = self.queues[name] = EarlierQueue(name)
        return queue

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

    def _index_rare(self, queue: EarlierQueue, task: TaskRecord) -> None:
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

    def _may_expire(self, task: TaskRecord) -> bool:
        return bool(task.expires) and not task.attempt

    def _index_run(self, queue: EarlierQueue, task: TaskRecord, run: Assignment) -> None:
        super()._index_run(queue, task, run)
        if run.alone:
            self.alone[task.id] = None
            if not run.alone_until:
                self.unchecked[task.id] = None

    def _unindex_run(self, queue: EarlierQueue, task: TaskRecord, run: Assignment) -> None:
        super()._unindex_run(queue, task, run)
        self.alone.pop(task.id, None)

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

    def drop_outdated(self, queue: EarlierQueue) -> None:
        """Shrink the heaps after cancellations: outdated records keep their arguments."""
        if sum(map(len, queue.ready.values())) > 2 * queue.counts["waiting"] + SPARE:
            queue.ready = {priority: sorted(filter(self.is_current, heap)) for priority, heap in queue.ready.items()}
        if len(queue.delayed) > 2 * queue.counts["delayed"] + SPARE:
            queue.delayed = sorted(each for each in queue.delayed if self.is_current(each[1]))

    def next_ready(self, queue: EarlierQueue) -> TaskRecord | None:
        """Return the task of a queue that starts next. It is the top of its heap."""
        while queue.ready:
            heap = queue.ready[priority := max(queue.ready)]
            while heap:
                if self.records.get(heap[0].id) is heap[0]:
                    return heap[0]
                heapq.heappop(heap)
            del queue.ready[priority]
        return None

    def next_delayed(self, queue: EarlierQueue) -> TaskRecord | None:
        while queue.delayed and not self.is_current(queue.delayed[0][1]):
            heapq.heappop(queue.delayed)
        return queue.delayed[0][1] if queue.delayed else None

    def next_expiring(self) -> TaskRecord | None:
        heap = self._expiries
        while heap and self._expiring.get(heap[0][1]) != heap[0][0]:
            heapq.heappop(heap)
        return self.records[heap[0][1]] if heap else None

    def oldest_due(self, queue: EarlierQueue) -> float:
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

    def in_order(
        self, queues: Iterable[EarlierQueue], state: str, orders: range = ALL_ORDERS, reverse: bool = False
    ) -> Iterator[TaskRecord]:
        by_name = {queue.name: queue for queue in queues if not state or queue.counts[state]}
        if state in ENDED:  # the status asks for the latest of these
            lists = [queue.failed if state == "failed" else queue.results for queue in by_name.values()]
            each = [map(self.records.__getitem__, reversed(ids) if reverse else ids) for ids in lists]
            return (task for task in heapq.merge(*each, reverse=reverse) if task.order in orders)
        tasks = self.running if state == "running" or not by_name else self.records
        found = (task for task in tasks.values() if task.name in by_name and state in ("", task.state) and task.order in orders)
        return iter(sorted(found, key=attrgetter("order"), reverse=reverse))

    # -- snapshots --------------------------------------------------------------------------------------------------------------

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Return the rows for a snapshot as of now. Any thread may read them."""
        head: list[tuple[Any, ...]] = [("task_order", self.order)] if self.queues else []
        if self.upgraded:  # version 0.2.0 refuses this row
            head.append(("task_format", 6, self.clock, self.pool_rows(), self.any_closed))
        for each in self.queues.values():
            workers = [worker[:16] if self.upgraded else worker[:6] for worker in each.workers.values()]
            more = (each.hooks, [stamp.row() for stamp in each.stamps]) if self.upgraded else ()
            head.append(("task_queue", each.name, each.limit, each.retries, each.keep, each.paused, workers, dict(each.totals), *more))
        return snapshot_rows(head, list(self.records.values()))

    def load(self, kind: str, row: list[Any]) -> None:
        if kind == "task_format":
            self.upgraded = True
            _, self.clock, pools, self.any_closed, *_ = row
            self.load_pools(pools)
        elif kind == "task_order":
            self.order = row[0]
        elif kind == "task_queue":
            self._load_queue(*row)
        else:
            for task in decode_tasks(row[0]):
                task.name = sys.intern(task.name)
                self.records[task.id] = task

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
