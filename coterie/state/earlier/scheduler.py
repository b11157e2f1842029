"""Decides which waiting task starts in which process, in formats 5 and 6.

Suspects go first, each to a process of its own. Then the free slots are filled, by priority. Last, processes that finish tasks faster
than the log commits get some in reserve. In format 5, tasks and workers have none of the fields that these rules read.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from coterie.state.earlier.store import ALONE_AFTER, EarlierQueue, EarlierStore
from coterie.state.tasks.base import TaskAssigned
from coterie.state.tasks.commands import Assignment, TaskRecord
from coterie.state.tasks.queue import ProcessKey, Worker

# Both are bounded, since a suspect may be innocent, and it or its neighbours may need hours.
DRAIN_TIME: Final = 60_000  # milliseconds for which a suspect waits for a process to become empty. Then it starts beside the rest
ALONE_TIME: Final = 60_000  # milliseconds for which it keeps that process to itself; four times as long after each further death


class Scheduler:
    """One round of assignments, after the command `index`, which becomes their token."""

    def __init__(self, store: EarlierStore, index: int, time: int) -> None:
        self._store, self._index, self._time = store, index, time
        self._closed: Collection[ProcessKey] = ()  # the processes that get no task, because of a suspect

    def assign(self) -> None:
        store = self._store
        if store.spaced or store.alone:
            self._isolate()
        queues = [each for each in (store.queues if self._closed or store.any_closed else store.stirred).values() if each.ready]
        store.any_closed = bool(self._closed)
        if queues:
            self._fill(queues)
            for queue in sorted(queues, key=attrgetter("name")):
                self._reserve(queue)
        store.stirred = {}

    def _start(self, queue: EarlierQueue, task: TaskRecord, worker: Worker, alone: int = 0, reserved: bool = False) -> None:
        node, process = place = worker.node, worker.process
        queue.workers[place] = queue.workers.pop(place)
        started, confirm = max(self._time, task.due), bool(task.deaths and worker.function)
        timeout = task.timeout or worker.timeout
        run = Assignment(node, process, self._index, worker.ttl, timeout, started, False, worker.pool, reserved, confirm, alone)
        self._store.put(replace(task, state="running", attempt=task.attempt + 1, run=run, progress=None))
        queue.totals["started"] += 1
        queue.totals["waited"] += started - task.due
        if self._store.upgraded:
            queue.totals["active_at"] = started
        self._store.changed(TaskAssigned(node, process, task.id))

    def free_slots(self, queue: EarlierQueue, worker: Worker) -> int:
        place = worker.node, worker.process
        free = worker.slots - queue.busy.get(place, 0)
        if free > 0 and worker.pool:
            return min(free, self._store.pools[worker.node, worker.process, worker.pool].free(place))
        return free

    # -- free slots -------------------------------------------------------------------------------------------------------------

    def _fill(self, queues: Iterable[EarlierQueue]) -> None:
        """Start tasks while any can.

        Among names that share slots, the higher priority wins. Then the name with fewer running tasks does, so that the backlog of one
        function doesn't hold up the others. Then the older task does.
        """
        store, skipped = self._store, []
        turns = [turn for queue in queues if (turn := self._turn(queue)) is not None]
        heapq.heapify(turns)
        while turns:
            task = heapq.heappop(turns)[-1]
            queue = store.queues[task.name]
            if not (free := self._free_workers(queue)):
                continue
            heapq.heappop(queue.ready[task.priority])
            if (worker := choose_worker(task, free)) is not None:
                self._start(queue, task, worker)
            else:
                skipped.append(task)
            if (turn := self._turn(queue)) is not None:
                heapq.heappush(turns, turn)
        for task in skipped:
            heapq.heappush(store.queues[task.name].ready.setdefault(task.priority, []), task)

    def _free_workers(self, queue: EarlierQueue) -> list[tuple[int, Worker]]:
        busy, free = queue.busy, []
        for place, worker in queue.workers.items():
            if worker.slots > busy.get(place, 0) and place not in self._closed and (slots := self.free_slots(queue, worker)) > 0:
                free.append((slots, worker))
        return free

    def _turn(self, queue: EarlierQueue) -> tuple[int, int, TaskRecord] | None:
        task = self._store.next_ready(queue) if queue.may_start else None
        return None if task is None else (-task.priority, queue.counts["running"], task)

    # -- reserves ---------------------------------------------------------------------------------------------------------------

    def _reserve(self, queue: EarlierQueue) -> None:
        """Give tasks to processes whose slots are all busy, but soon free.

        A reserved task begins without a further decision here. So nothing is reserved where a later command could change who is next.
        """
        if queue.paused or queue.limit:
            return
        busy, rooms = queue.busy, []
        for place, worker in queue.workers.items():
            if 0 < worker.slots <= busy.get(place, 0) < worker.slots + worker.ahead and self._may_reserve(queue, worker):
                rooms.append((busy[place] - worker.slots - worker.ahead, worker))
        heapq.heapify(rooms)  # the process with most room is first
        while rooms and (task := self._store.next_ready(queue)) is not None and _is_plain(task):
            used, worker = heapq.heappop(rooms)
            if queue.counts["waiting"] > worker.slots:  # without a backlog, it would save nothing
                heapq.heappop(queue.ready[task.priority])
                self._start(queue, task, worker, reserved=True)
                if used < -1:
                    heapq.heappush(rooms, (used + 1, worker))

    def _may_reserve(self, queue: EarlierQueue, worker: Worker) -> bool:
        if worker.timeout or worker.overdue or (worker.node, worker.process) in self._closed:
            return False
        for each in self._store.pools[worker.node, worker.process, worker.pool].queues.values() if worker.pool else (queue,):
            if "prioritized" in each.totals or each.interrupted or (each.ready and each is not queue and self._lacks_pool(each, worker)):
                return False
        return True

    def _lacks_pool(self, queue: EarlierQueue, worker: Worker) -> bool:
        """Return whether a task of another name waits for a slot of this worker's pool."""
        place = worker.node, worker.process
        return queue.may_start and queue.busy.get(place, 0) < queue.workers[place].slots and self._store.next_ready(queue) is not None

    # -- suspects ---------------------------------------------------------------------------------------------------------------

    def _isolate(self) -> None:
        """Start suspects in empty processes, and drain processes for the others."""
        store = self._store
        closed = self._closed = {(run.node, run.process) for each in store.alone if (run := store.running[each].run) is not None}
        for task in sorted(store.spaced.values()):
            queue = store.queues[task.name]
            workers = [each for each in queue.workers.values() if self._could_run(task, each)]
            others = [each for each in workers if (each.node, each.process) not in closed]
            # Half of the processes go on with the usual work.
            if queue.paused or not others or len(workers) - len(others) >= max(1, len(workers) // 2):
                continue
            others = [each for each in others if each.process not in task.decliners] or others
            if impatient := task.due + DRAIN_TIME <= store.clock:  # it takes the next free slot, and keeps no process waiting for one
                others = [each for each in others if self._has_slot(queue, task, each)]
            if others:
                load, worker = min((len(store.occupied.get((each.node, each.process), ())), each) for each in others)
                closed.add((worker.node, worker.process))
                if (impatient or not load) and self._has_slot(queue, task, worker):
                    self._start(queue, task, worker, alone=ALONE_TIME * 4 ** min(task.deaths - ALONE_AFTER, 8))

    def _has_slot(self, queue: EarlierQueue, task: TaskRecord, worker: Worker) -> bool:
        return queue.may_start and choose_worker(task, [(self.free_slots(queue, worker), worker)]) is not None

    def _could_run(self, task: TaskRecord, worker: Worker) -> bool:
        """Return whether a process could run a task if it were empty."""
        slots = min(worker.slots, self._store.pools[worker.node, worker.process, worker.pool].slots) if worker.pool else worker.slots
        return choose_worker(task, [(slots, worker)]) is not None


def choose_worker(task: TaskRecord, free: list[tuple[int, Worker]]) -> Worker | None:
    """Return the process for a task: the one with the most free slots.

    A task avoids the processes that could not decode it, and those in which an earlier attempt still runs. It never takes the last slot
    of those, since it would probably hang again.
    """
    best, rank = None, (False, False, 0)
    for slots, worker in free:
        beside = bool(worker.overdue) and any(task_id == task.id for task_id, _ in worker.overdue)
        if slots > beside and (each := (worker.process not in task.decliners, not beside, slots)) > rank:
            best, rank = worker, each
    return best


def _is_plain(task: TaskRecord) -> bool:
    return not (task.key or task.attempt or task.declined or task.expires or task.timeout)
