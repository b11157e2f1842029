"""The tasks of the shared state: who waits, who runs where, and what has ended.

    delayed ──► waiting ──► running ──► succeeded, failed or cancelled
       ▲           ▲           │
       └───────────┴───────────┘ retry

The state machine itself assigns tasks to the free slots of processes. So a task starts with the commit that enqueues it, and no process
races for a claim. A task has an owner only while it runs.
"""

from __future__ import annotations

import heapq
import math
import sys
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from operator import attrgetter
from typing import Any, Final, NamedTuple

import attrs
import msgspec
from msgspec.structs import replace

from coterie.actors.state.commands import MAX_TEXT, NOTHING, Counted, Done, Granted, Refused, Result, Taken, of_row
from coterie.actors.state.ownership import Lost, Owned, Ownership
from coterie.actors.state.task_commands import (
    ENDED,
    LEAVING,
    MAX_ENDED_BYTES,
    MAX_OPEN_BYTES,
    MAX_QUEUES,
    MAX_STEP,
    AdvanceTasks,
    Assignment,
    ChangeTasks,
    EndAttempt,
    Enqueue,
    NoteAttempt,
    Progress,
    TaskRecord,
    TaskState,
    UpgradeTasks,
    Work,
    decode_tasks,
)

SPARE: Final = 1000  # outdated entries that a heap may have, beyond one for each current entry
SHORT_LINE: Final = 64  # tasks of one key that a list holds; a deque needs ten times the memory of a short list
ROW_BYTES: Final = 1 << 19  # of the tasks in one row of a snapshot
FORGET_SLACK: Final = 0.1  # of `keep`, and at least half a second: how late the leader forgets results, so that one command serves many


class TaskAssigned(NamedTuple):
    """A process has got a task, or should stop it."""

    node: str
    process: str
    id: str


class TaskEnded(NamedTuple):
    """A task has succeeded, has failed for good, or was cancelled or deleted."""

    task: TaskRecord


class Worker(NamedTuple):
    """A process that runs the tasks of a name. See `Work`."""

    node: str
    process: str
    slots: int
    ttl: float
    timeout: float
    revision: int


@attrs.define(eq=False)
class TaskQueue:
    """The tasks of one name.

    Attributes:
        limit, retries, keep: See `Work`.
        workers: By node and process. The one that has waited longest for a task comes first.
        totals: Since the first task: attempts `started`, `retried`, tasks by their last state, `dropped` failed tasks, and the
            milliseconds that attempts have `waited` and `ran`. Also `dropped_at`, the time of the latest drop.
        counts: Its tasks, by state.
        busy: The running tasks of each process, by node and process.
        ready: A heap of the waiting tasks that no key holds back. It may also have outdated records.
        held: The ids of the other waiting tasks, oldest first.
        results, failed: The ids of ended tasks, oldest first.
    """

    name: str
    limit: int = 0
    retries: int = 3
    keep: int = 3_600_000
    paused: bool = False
    workers: dict[tuple[str, str], Worker] = attrs.field(factory=dict)
    totals: Counter[str] = attrs.field(factory=Counter)
    counts: Counter[str] = attrs.field(factory=Counter)
    busy: dict[tuple[str, str], int] = attrs.field(factory=dict)
    ready: list[TaskRecord] = attrs.field(factory=list)
    held: dict[str, None] = attrs.field(factory=dict)
    results: OrderedDict[str, None] = attrs.field(factory=OrderedDict)
    failed: OrderedDict[str, None] = attrs.field(factory=OrderedDict)

    def free_worker(self) -> Worker | None:
        """Return the process with the most free slots, or None if no task may start."""
        if self.paused or 0 < self.limit <= self.counts["running"]:
            return None
        best, most = None, 0
        for place, worker in self.workers.items():
            if (free := worker.slots - self.busy.get(place, 0)) > most:
                best, most = worker, free
        return best


class TaskTable:
    """All tasks. After each command, the caller must call `assign`.

    Attributes:
        records: By id. The other containers are indexes of these, and `_put` and `_remove` keep them so.
        running: The running tasks, by id.
        open_bytes, ended_bytes: As `MAX_OPEN_BYTES` and `MAX_ENDED_BYTES` limit them.
        used: Whether the log has had any command for tasks.
        stirred: The queues in which a task may be able to start.
    """

    def __init__(self, ownership: Ownership, changed: Callable[[TaskAssigned | TaskEnded | Lost], object]) -> None:
        self._ownership, self._changed = ownership, changed
        self.records: dict[str, TaskRecord] = {}
        self.queues: dict[str, TaskQueue] = {}
        self.running: dict[str, TaskRecord] = {}
        self.open_bytes = self.ended_bytes = self._order = 0
        self.upgraded = self.wanted = False
        self.stirred: dict[str, TaskQueue] = {}
        self._delayed: list[tuple[int, TaskRecord]] = []  # a heap by due time; it may also have outdated records
        self._lines: dict[str, list[str] | deque[str]] = {}  # {key: the ids of its due tasks}; only the first may run

    @property
    def used(self) -> bool:
        return self.upgraded or bool(self.queues)

    def _next_order(self) -> int:
        self._order += 1
        return self._order

    def _is_current(self, task: TaskRecord) -> bool:
        return self.records.get(task.id) is task

    def _queue(self, name: str) -> TaskQueue | Refused:
        if name not in self.queues:
            if len(self.queues) >= MAX_QUEUES:
                unused = next((each for each in self.queues.values() if not each.workers and not each.counts.total()), None)
                if unused is None:
                    return Refused(f"{MAX_QUEUES} names of tasks are in use, which is the limit; combine some")
                del self.queues[unused.name]
            self.queues[name] = TaskQueue(name)
        return self.queues[name]

    # -- the indexes ------------------------------------------------------------------------------------------------------------

    def _put(self, task: TaskRecord) -> None:
        """Store a task, in place of its earlier record."""
        if (before := self.records.get(task.id)) is not None:
            self._unindex(before)
        self.records[task.id] = task
        queue, state = self.queues[task.name], task.state
        queue.counts[state] += 1
        if state in ENDED:
            self.ended_bytes += task.size
            (queue.failed if state == "failed" else queue.results)[task.id] = None
            return
        self.open_bytes += task.size
        if state == "delayed":
            heapq.heappush(self._delayed, (task.due, task))
        elif state == "waiting" and (not task.key or self._lines[task.key][0] == task.id):
            self._make_ready(task)
        elif state == "waiting":
            queue.held[task.id] = None
        elif (run := task.run) is not None:
            self.running[task.id] = task
            queue.busy[run.node, run.process] = queue.busy.get((run.node, run.process), 0) + 1
            self._ownership.add(run.node, Owned("task", task.id, run.process), run.ttl, run.token)

    def _unindex(self, task: TaskRecord) -> None:
        queue = self.queues[task.name]
        queue.counts[task.state] -= 1
        if task.state in ENDED:
            self.ended_bytes -= task.size
            del (queue.failed if task.state == "failed" else queue.results)[task.id]
            return
        self.open_bytes -= task.size
        if task.key:
            queue.held.pop(task.id, None)
        if (run := task.run) is not None:
            del self.running[task.id]
            queue.busy[run.node, run.process] -= 1
            if not queue.busy[run.node, run.process]:
                del queue.busy[run.node, run.process]
            self._ownership.remove(run.node, Owned("task", task.id, run.process), run.ttl)
            self.stirred[queue.name] = queue

    def _remove(self, task_id: str) -> None:
        self._unindex(self.records.pop(task_id))

    def _make_ready(self, task: TaskRecord) -> None:
        queue = self.stirred[task.name] = self.queues[task.name]
        heapq.heappush(queue.ready, task)
        if task.key:
            queue.held.pop(task.id, None)

    def _become_due(self, task: TaskRecord) -> None:
        """Let a task wait for a slot, behind the earlier tasks of its key."""
        order = self._next_order()
        if task.key and not task.turn:
            self._join_line(task)
        self._put(replace(task, order=order, state="waiting", turn=task.turn or order))

    def _join_line(self, task: TaskRecord) -> None:
        line = self._lines.setdefault(task.key, [])
        line.append(task.id)
        if len(line) == SHORT_LINE:
            self._lines[task.key] = deque(line)

    def _leave_line(self, task: TaskRecord) -> None:
        line = self._lines[task.key]
        first = line[0] == task.id
        line.remove(task.id)
        if not line:
            del self._lines[task.key]
        elif first:
            self._make_ready(self.records[line[0]])

    def _drop_outdated(self, queue: TaskQueue) -> None:
        """Shrink the heaps after cancellations: outdated records keep their arguments."""
        if len(queue.ready) > 2 * queue.counts["waiting"] + SPARE:
            queue.ready = sorted(filter(self._is_current, queue.ready))
        if len(self._delayed) > SPARE and len(self._delayed) > 2 * sum(each.counts["delayed"] for each in self.queues.values()) + SPARE:
            self._delayed = sorted(each for each in self._delayed if self._is_current(each[1]))

    def oldest_ready(self, queue: TaskQueue) -> TaskRecord | None:
        """Return the task of a queue that starts next."""
        while queue.ready and not self._is_current(queue.ready[0]):
            heapq.heappop(queue.ready)
        return queue.ready[0] if queue.ready else None

    def _next_delayed(self) -> TaskRecord | None:
        while self._delayed and not self._is_current(self._delayed[0][1]):
            heapq.heappop(self._delayed)
        return self._delayed[0][1] if self._delayed else None

    # -- starting ---------------------------------------------------------------------------------------------------------------

    def enqueue(self, command: Enqueue, index: int) -> Result:
        task_id, name, arguments, key, due, time, trace = command[:7]
        before = self.records.get(task_id)
        if before is not None and before.state != "cancelled":
            return NOTHING if before.name == name else Taken(before.name)
        task = TaskRecord(0, task_id, sys.intern(name), arguments, "delayed", time, due if due > time else time, key, trace=trace)
        task.label, task.headers, task.priority, task.expires, task.timeout, task.queue = command[7:]
        if self.open_bytes + task.size > MAX_OPEN_BYTES:
            count = sum(queue.counts["delayed"] + queue.counts["waiting"] for queue in self.queues.values())
            return Refused(
                f"{count} tasks of {self.open_bytes} bytes wait, and the limit is {MAX_OPEN_BYTES}; add workers, or cancel tasks"
            )
        if isinstance(queue := self._queue(name), Refused):
            return queue
        if due > time:
            task.order = self._next_order()
            self._put(task)
        else:
            self._become_due(task)
        return Done(index)

    def work(self, command: Work, index: int) -> Result:
        name, node, process, slots, ttl, timeout, limit, retries, keep = command[:9]
        if isinstance(queue := self._queue(name), Refused):
            return queue
        self.dismiss(name, node, process)
        if slots != LEAVING:  # a process that stops may run the previous version
            queue.limit, queue.retries, queue.keep = limit, retries, keep
        queue.workers[node, process] = Worker(node, process, slots, ttl, timeout, index)
        self._ownership.add(node, Owned("worker", name, process), ttl, index)
        self.stirred[name] = queue
        return Granted(index)

    def upgrade(self, command: UpgradeTasks, index: int) -> Result:
        self.upgraded = True
        return Done(index)

    def note_attempt(self, command: NoteAttempt, index: int) -> Result:
        task = self.running.get(command.id)
        if task is None or task.run is None or task.run.token != command.token:
            return NOTHING
        if command.event == "progress":
            self.records[task.id] = self.running[task.id] = replace(task, progress=Progress(*command[4:]))
        return Done(index)

    def dismiss(self, name: str, node: str, process: str) -> bool:
        """Remove the registration of a process. Its running tasks stay."""
        worker = self.queues[name].workers.pop((node, process), None)
        if worker is not None:
            self._ownership.remove(node, Owned("worker", name, process), worker.ttl)
        return worker is not None

    def assign(self, index: int, time: int) -> None:
        """Give waiting tasks to free slots. `index` becomes their token."""
        stirred, self.stirred = self.stirred, {}
        for name in sorted(stirred):
            queue = stirred[name]
            while (task := self.oldest_ready(queue)) is not None and (worker := queue.free_worker()) is not None:
                heapq.heappop(queue.ready)
                node, process = place = worker.node, worker.process
                queue.workers[place] = queue.workers.pop(place)
                run = Assignment(node, process, index, worker.ttl, worker.timeout, max(time, task.due))
                self._put(replace(task, state="running", attempt=task.attempt + 1, run=run))
                queue.totals["started"] += 1
                queue.totals["waited"] += run.started - task.due
                self._changed(TaskAssigned(node, process, task.id))

    # -- ending -----------------------------------------------------------------------------------------------------------------

    def end_attempt(self, command: EndAttempt, index: int) -> Result:
        task_id, token, ending, data, error, due, time, _ = command
        task = self.running.get(task_id)
        if task is None or task.run is None or task.run.token != token:
            return NOTHING
        run, error = task.run, error[:MAX_TEXT]
        self.queues[task.name].totals["ran"] += max(0, time - run.started)
        if data:
            task = replace(task, result=data)
        if ending == "succeeded":
            self._end(replace(task, arguments=b"", result=data), "succeeded", error, time)
        elif ending == "rejected":
            self._end(task, "failed", error, time)
        else:
            self._repeat(task, error, due, time, counts=ending in ("raised", "hung"))
        if ending == "hung":  # further tasks would hang there too
            self._changed(Lost(run.node, Owned("task", task_id, run.process)))
            if self.dismiss(task.name, run.node, run.process):
                self._changed(Lost(run.node, Owned("worker", task.name, run.process)))
        return Done(index)

    def interrupt(self, task_id: str, died: bool, time: int) -> None:
        """End the attempt of a process that has ended, or whose lease has."""
        task = self.running[task_id]
        assert task.run is not None
        worker = self.queues[task.name].workers.get((task.run.node, task.run.process))
        if worker is not None and worker.slots == LEAVING:
            self._repeat(task, task.error, 0, time, counts=False)
        elif died:
            self._repeat(task, f"its process on {task.run.node} died during the attempt", 0, time, counts=True)
        else:  # a host gets tasks until its lease ends, so this one may never have started
            self._repeat(replace(task, forgiven=True), f"{task.run.node} was silent during the attempt", 0, time, counts=task.forgiven)

    def _repeat(self, task: TaskRecord, error: str, due: int, time: int, counts: bool) -> None:
        """Let a running task wait again. It keeps its turn, so it holds back its key."""
        assert task.run is not None
        queue, task = self.queues[task.name], replace(task, failures=task.failures + counts)
        if task.run is not None and task.run.cancelled:
            self._end(task, "cancelled", error, time)
        elif counts and task.failures > queue.retries:
            self._end(task, "failed", error, time)
        else:
            queue.totals["retried"] += 1
            self._put(replace(task, state="delayed" if due > time else "waiting", due=max(due, time), run=None, error=error))

    def _end(self, task: TaskRecord, state: TaskState, error: str, time: int) -> None:
        queue = self.queues[task.name]
        arguments = task.arguments if state == "failed" else b""
        ended = replace(task, order=self._next_order(), state=state, arguments=arguments, turn=0, run=None, ended=time, error=error)
        self._put(ended)
        if task.key and task.turn:
            self._leave_line(task)
        queue.totals[state] += 1
        self._changed(TaskEnded(ended))
        if state != "failed" and not queue.keep:
            self._remove(task.id)
        while self.ended_bytes > MAX_ENDED_BYTES:
            self._evict(time)

    def _evict(self, time: int) -> None:
        """Forget the oldest result, or if there is none, the oldest failed task."""
        queues = self.queues.values()
        lists = [queue.results for queue in queues if queue.results] or [queue.failed for queue in queues if queue.failed]
        oldest = min(self.records[next(iter(ids))] for ids in lists)
        if oldest.state == "failed":
            self.queues[oldest.name].totals["dropped"] += 1
            self.queues[oldest.name].totals["dropped_at"] = time
        self._remove(oldest.id)

    # -- time -------------------------------------------------------------------------------------------------------------------

    @property
    def advance_at(self) -> float:
        """When the leader must propose `AdvanceTasks`, in milliseconds since the epoch."""
        times = [
            self.records[next(iter(queue.results))].ended + queue.keep + max(500, queue.keep * FORGET_SLACK)
            for queue in self.queues.values()
            if queue.results
        ]
        delayed = self._next_delayed()
        return min([*times, delayed.due if delayed is not None else math.inf])

    def advance(self, command: AdvanceTasks, index: int) -> Result:
        left, self.wanted = MAX_STEP, True
        while left and (task := self._next_delayed()) is not None and task.due <= command.time:
            self._become_due(task)
            left -= 1
        for queue in self.queues.values():
            while left and queue.results and self.records[oldest := next(iter(queue.results))].ended + queue.keep <= command.time:
                self._remove(oldest)
                left -= 1
        return Done(index) if left < MAX_STEP else NOTHING

    # -- operators --------------------------------------------------------------------------------------------------------------

    def change(self, command: ChangeTasks, index: int) -> Result:
        action, task_id, name, time, _ = command
        queues = [queue for queue in self.queues.values() if name in ("", queue.name)]
        if action in ("pause", "resume"):
            for queue in queues:
                queue.paused, self.stirred[queue.name] = action == "pause", queue
            return Counted(len(queues))
        tasks = [self.records.get(task_id)] if task_id else self._targets(action, queues)
        count = sum(self._change(action, task, time) for task in tasks if task is not None and self._is_current(task))
        for queue in queues:
            self._drop_outdated(queue)
        return Counted(count)

    def _targets(self, action: str, queues: list[TaskQueue]) -> Iterable[TaskRecord | None]:
        """Return the next tasks for an action on whole queues, the same on all nodes."""
        if action in ("retry", "delete"):
            return [self.records[each] for each in islice((each for queue in queues for each in queue.failed), MAX_STEP)]
        names, states = {queue.name for queue in queues}, ("delayed",) if action == "hasten" else ("delayed", "waiting")
        found = islice((task for task in self.records.values() if task.state in states and task.name in names), MAX_STEP)
        return sorted(found, key=attrgetter("due", "order"))

    def _change(self, action: str, task: TaskRecord, time: int) -> bool:
        waits = task.state in ("delayed", "waiting")
        if action == "retry" and task.state == "failed":
            self._become_due(replace(task, due=time, failures=0, forgiven=False, ended=0))
        elif action == "hasten" and task.state == "delayed":
            self._become_due(replace(task, due=time))
        elif action in ("cancel", "delete") and waits:
            self._end(task, "cancelled", "", time)
        elif action == "cancel" and task.run is not None:
            # Not `_put`, which would move the item behind younger ones in `Ownership`.
            self.records[task.id] = self.running[task.id] = replace(task, run=replace(task.run, cancelled=True))
            self._changed(TaskAssigned(task.run.node, task.run.process, task.id))
            return False
        elif action != "delete" or task.state not in ENDED:
            return False
        if action == "delete" and task.id in self.records:
            self._remove(task.id)
        return True

    # -- snapshots --------------------------------------------------------------------------------------------------------------

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Return the rows for a snapshot as of now. Any thread may read them."""
        queues = [
            ("task_queue", each.name, each.limit, each.retries, each.keep, each.paused, list(each.workers.values()), dict(each.totals))
            for each in self.queues.values()
        ]
        queues[:0] = [("task_format", 6)] if self.upgraded else []  # type: ignore[list-item]
        return _rows([("task_order", self._order), *queues] if queues else [], list(self.records.values()))

    def load(self, kind: str, row: list[Any]) -> None:
        """Add a row of a snapshot. Call `loaded` after the last one."""
        if kind == "task_order":
            self._order = row[0]
        elif kind == "task_format":
            self.upgraded = True
        elif kind == "task_queue":
            name, limit, retries, keep, paused, workers, totals, *_ = row
            queue = self.queues[name] = TaskQueue(name, limit, retries, keep, paused, totals=Counter(totals))
            for worker in (of_row(Worker, values) for values in workers):
                queue.workers[worker.node, worker.process] = worker
                self._ownership.add(worker.node, Owned("worker", name, worker.process), worker.ttl, worker.revision)
        else:
            for task in decode_tasks(row[0]):
                task.name = sys.intern(task.name)
                self.records[task.id] = task

    def loaded(self) -> None:
        """Build the indexes. `records` keeps its order, on which `_targets` relies."""
        tasks, self.records = list(self.records.values()), {}
        for task in sorted((task for task in tasks if task.key and task.turn), key=attrgetter("turn")):
            self._join_line(task)
        for task in tasks:
            self._put(task)
        for queue in self.queues.values():
            queue.held = dict.fromkeys(sorted(queue.held, key=lambda each: self.records[each].order))
            for ids in (queue.results, queue.failed):
                for task_id in sorted(ids, key=lambda each: self.records[each].order):
                    ids.move_to_end(task_id)
        self.stirred = {}


def _rows(head: list[tuple[Any, ...]], tasks: list[TaskRecord]) -> Iterator[tuple[Any, ...]]:
    yield from head
    start = size = 0
    for end, task in enumerate(tasks, 1):
        size += task.size
        if size >= ROW_BYTES or end == len(tasks):
            yield "tasks", msgspec.msgpack.encode(tasks[start:end])
            start, size = end, 0
