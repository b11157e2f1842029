"""Decides which waiting task starts in which process.

Tasks with repeated deaths go first, one after the other. Then awaited tasks get the slots that their waiters lend. Then processes with a
quick function get their shares, one after the other. Then the free slots are filled, by priority. Last, processes that finish tasks faster
than the log commits get some in reserve.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence
from itertools import islice, takewhile
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from coterie.state.tasks.base import TaskAssigned
from coterie.state.tasks.commands import Assignment, TaskRecord, modules_match
from coterie.state.tasks.queue import ProcessKey, Worker
from coterie.state.tasks.records import StoredQueue
from coterie.state.tasks.store import TaskStore

# A process gets no share while it has a task of the name that is older than this many milliseconds. It may be slow or frozen.
SHARE_PATIENCE: Final = 100  # This number is part of the protocol.

# The tasks that suit none of the free workers. See `TaskStore.next_ready`.
type Skipped = set[str | tuple[str, str]]


class Scheduler:
    """One round of assignments, after the command `index`, which becomes their token."""

    def __init__(self, store: TaskStore, index: int, time: int) -> None:
        self._store = store
        self._index = index
        self._time = time

    def assign(self) -> None:
        store = self._store
        if store.spaced:
            self._give_head_starts()
        if store.awaiting:
            self._start_awaited()
        if queues := [each for each in store.stirred.values() if (each.ready or each.fresh) and each.workers]:
            queues.sort(key=attrgetter("name"))
            for queue in queues:
                self._give_shares(queue)
            if queues := [each for each in queues if each.ready or each.fresh]:
                self._fill(queues)
            for queue in queues:
                self._reserve(queue)
        store.stirred = {}
        store.returned.clear()

    def _start(self, queue: StoredQueue, tasks: Sequence[TaskRecord], worker: Worker, reserved: bool = False) -> None:
        store = self._store
        node, process = key = worker.node, worker.process
        queue.workers[key] = queue.workers.pop(key)  # in a tie, the next task goes to another process
        queue.turn = self._index
        running = []
        waited = started = 0
        for task in tasks:
            if queue.rate is not None:
                queue.rate.use(self._index)
            started = max(self._time, task.due)
            waited += started - task.due
            timeout = task.timeout or worker.timeout
            retries = 0 if store.is_step(task) else queue.retries
            run = Assignment(node, process, self._index, worker.ttl, timeout, started, False, worker.pool, reserved, retries=retries)
            # Recording a start costs a commit, so a first attempt saves it. A repeat may kill its process before it can report anything,
            # and a task with a deadline must not be called once the leader has cancelled it.
            if task.attempt or task.expires:
                records_starts = bool(worker.function)  # see `Work.function`
                run = replace(run, confirm=records_starts, begun=not records_starts, head_start=self._head_start(task))
            running.append(replace(task, state="running", attempt=task.attempt + 1, run=run, progress=None))
        store.remove_all(tasks)
        store.add_all(running)
        queue.totals["started"] += len(tasks)
        queue.totals["waited"] += waited
        queue.totals["active_at"] = started
        for task in tasks:
            store.changed(TaskAssigned(node, process, task.id))

    def _plain_tasks(self, queue: StoredQueue, worker: Worker, most: int) -> list[TaskRecord]:
        """Return the next tasks, as far as they may wait in this worker's reserve."""
        tasks = list(takewhile(_is_plain, islice(self._store.all_ready(queue), max(0, most))))
        return tasks if tasks and modules_match(tasks[0].module, worker.module) else []

    # -- tasks with repeated deaths ---------------------------------------------------------------------------------------------

    def _head_start(self, task: TaskRecord) -> int:
        """Return the milliseconds for which a task keeps the next such one waiting, or 0."""
        policy = self._store.policy
        further_deaths = task.deaths - policy.spaced_after
        return policy.head_start << min(further_deaths, 20) if further_deaths >= 0 else 0

    def _with_head_start(self) -> set[ProcessKey]:
        """Return the processes in which a task has one."""
        store = self._store
        return {(run.node, run.process) for each in store.head_starts if (run := store.running[each].run) is not None}

    def _give_head_starts(self) -> None:
        """Start one such task in each process in which no other has a head start.

        The task that started last before a death goes first. If it is the cause, it dies without the others from then on.
        """
        store = self._store
        taken = self._with_head_start()
        full: set[str] = set()  # the names for which no process is left
        for task in sorted(store.spaced.values(), key=attrgetter("rank", "order"), reverse=True):
            queue = store.queues[task.name]
            if task.name in full or not queue.may_start:
                continue
            free = [(slots, each) for slots, each in self._free_workers(queue) if (each.node, each.process) not in taken]
            if not free and store.settles_at:  # its name may be the next that a restarted process registers
                return
            if not free:
                full.add(task.name)
            elif (worker := choose_worker(task, free)) is not None:
                taken.add((worker.node, worker.process))
                self._start(queue, [task], worker)

    # -- tasks for which others wait --------------------------------------------------------------------------------------------

    def _start_awaited(self) -> None:
        """Let awaited tasks overtake the backlog, which can't start before they end."""
        store = self._store
        for (_, place), waiter in sorted(store.awaiting.items()):
            for task_id in waiter.awaited:
                if (task := store.records.find(task_id)) is not None and task.state == "waiting":
                    self._lend(store.first_in_line(task), place)

    def _lend(self, task: TaskRecord, place: ProcessKey) -> None:
        queue = self._store.queues[task.name]
        worker = queue.workers.get(place)
        if task.state != "waiting" or worker is None or not worker.lent or not queue.may_start:
            return
        if self._head_start(task) and place in self._with_head_start():
            return
        free = self._free_slots(queue, worker, worker.slots + worker.lent)
        if choose_worker(task, [(free, worker)]) is not None:
            self._start(queue, [task], worker)

    # -- shares -----------------------------------------------------------------------------------------------------------------

    def _give_shares(self, queue: StoredQueue) -> None:
        """Give quick tasks to as few processes as possible. See `Work.share`."""
        # Returned tasks have probably waited behind slow ones. As a share, they would wait again in one process after the other.
        if not _allows_reserves(queue) or queue.name in self._store.returned:
            return
        # The process with most tasks is awake. In a tie, the one that has got the latest task comes first.
        workers = [worker for worker in reversed(queue.workers.values()) if worker.share > 0 and worker.slots > 0]
        for worker in sorted(workers, key=lambda each: -queue.busy.get((each.node, each.process), 0)):
            if not (queue.ready or queue.fresh):
                return
            busy = queue.busy.get((worker.node, worker.process), 0)
            room = min(worker.share, worker.slots + worker.ahead) - busy
            if room <= 0 or not self._may_reserve(queue, worker) or self._is_late(queue, worker):
                continue
            free = max(0, self._free_slots(queue, worker, worker.slots))
            if busy + free < worker.slots:  # Its pool is short of slots, and only a name without free slots has a reserve.
                room = min(room, free)
            tasks = self._plain_tasks(queue, worker, room)
            for part, reserved in ((tasks[:free], False), (tasks[free:], True)):
                if part:
                    self._start(queue, part, worker, reserved)

    def _is_late(self, queue: StoredQueue, worker: Worker) -> bool:
        """Return whether a process has had a task of this name for `SHARE_PATIENCE`."""
        since = self._time - SHARE_PATIENCE
        for task in map(self._store.running.__getitem__, self._store.occupied.get((worker.node, worker.process), ())):
            if task.run is not None and task.run.started < since and task.name == queue.name:
                return True
        return False

    # -- free slots -------------------------------------------------------------------------------------------------------------

    def _fill(self, queues: Iterable[StoredQueue]) -> None:
        """Start tasks while any can.

        Among names that share slots, the higher priority wins. Then the name with fewer running tasks does, so that the backlog of one
        function doesn't hold up the others. Then the names take turns, which has that effect with a single slot. Then the older task wins.
        """
        store = self._store
        skipped: Skipped = set()
        turns = [turn for queue in queues if self._has_free_slot(queue) and (turn := self._turn(queue, skipped)) is not None]
        heapq.heapify(turns)
        while turns:
            task = heapq.heappop(turns)[-1]
            queue = store.queues[task.name]
            if not (free := self._free_workers(queue)):
                continue
            if (worker := choose_worker(task, free)) is not None:
                self._start(queue, [task], worker)
                if free == [(1, worker)]:  # it has taken the last slot, as most tasks of a backlog do
                    continue
            elif any(modules_match(task.module, each.module) for _, each in free):
                skipped.add(task.id)
            else:
                skipped.add((task.name, task.module))
            if (turn := self._turn(queue, skipped)) is not None:
                heapq.heappush(turns, turn)

    def _has_free_slot(self, queue: StoredQueue) -> bool:
        """Return False if no task can start. This is cheaper than finding the next task."""
        busy = queue.busy
        for place, worker in queue.workers.items():  # noqa: SIM110 - a generator is slower
            if worker.slots > busy.get(place, 0):
                return True
        return False

    def _free_workers(self, queue: StoredQueue) -> list[tuple[int, Worker]]:
        """Return the workers that have free slots, after the number of those."""
        return [(free, worker) for worker in queue.workers.values() if (free := self._free_slots(queue, worker, worker.slots)) > 0]

    def _free_slots(self, queue: StoredQueue, worker: Worker, slots: int) -> int:
        place = worker.node, worker.process
        free = slots - queue.busy.get(place, 0)
        if free > 0 and worker.pool:
            return min(free, self._store.pools[worker.node, worker.process, worker.pool].free(place))
        return free

    def _turn(self, queue: StoredQueue, skipped: Skipped) -> tuple[int, int, int, TaskRecord] | None:
        task = self._store.next_ready(queue, skipped) if queue.may_start else None
        return None if task is None else (-task.priority, queue.counts["running"], queue.turn, task)

    # -- reserves ---------------------------------------------------------------------------------------------------------------

    def _reserve(self, queue: StoredQueue) -> None:
        """Give tasks to processes whose slots are all busy, but soon free.

        A reserved task begins without a further decision here. So nothing is reserved where a later command could change who is next.
        """
        if not _allows_reserves(queue):
            return
        busy = queue.busy
        waiting = queue.counts["waiting"]
        rooms = []
        for place, worker in queue.workers.items():
            slots = worker.slots
            if 0 < slots < waiting and slots <= busy.get(place, 0) < slots + worker.ahead and self._may_reserve(queue, worker):
                rooms.append((busy[place] - slots - worker.ahead, worker))
        heapq.heapify(rooms)  # the process with most room is first
        while rooms:
            used, worker = heapq.heappop(rooms)
            backlog = queue.counts["waiting"] - worker.slots  # Without one, a reserve would save nothing.
            if tasks := self._plain_tasks(queue, worker, min(backlog, 1 if rooms else -used)):  # Several processes take turns.
                self._start(queue, tasks, worker, reserved=True)
                if used + len(tasks) < 0:
                    heapq.heappush(rooms, (used + len(tasks), worker))

    def _may_reserve(self, queue: StoredQueue, worker: Worker) -> bool:
        """Return whether no other task could have a better claim to the next slots."""
        if worker.timeout or worker.overdue:
            return False
        sharing = self._store.pools[worker.node, worker.process, worker.pool].queues.values() if worker.pool else (queue,)
        if any(each.prioritized or each.interrupted for each in sharing):
            return False
        return not any((each.ready or each.fresh) and each is not queue and self._lacks_pool(each, worker) for each in sharing)

    def _lacks_pool(self, queue: StoredQueue, worker: Worker) -> bool:
        """Return whether a task of another name waits for a slot of this worker's pool."""
        place = worker.node, worker.process
        return queue.may_start and queue.busy.get(place, 0) < queue.workers[place].slots


def choose_worker(task: TaskRecord, free: list[tuple[int, Worker]]) -> Worker | None:
    """Return the process for a task: the one with the most free slots.

    A task avoids the processes that could not decode it, and those in which an earlier attempt still runs. It never takes the last slot
    of those, since it would probably hang again.
    """
    best = None
    rank = (False, False, 0)
    for slots, worker in free:
        if task.module != worker.module and not modules_match(task.module, worker.module):
            continue
        beside = bool(worker.overdue) and any(task_id == task.id for task_id, _ in worker.overdue)
        if slots > beside and (each := (worker.process not in task.decliners, not beside, slots)) > rank:
            best = worker
            rank = each
    return best


def _allows_reserves(queue: StoredQueue) -> bool:
    return not (queue.paused or queue.limit or queue.rate is not None)


def _is_plain(task: TaskRecord) -> bool:
    return not (task.key or task.attempt or task.declined or task.expires or task.timeout)
