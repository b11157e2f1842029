"""The tasks and workers of one name, and the slots that names share in a process."""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Sequence
from typing import Final, NamedTuple

import attrs

from coterie.actors.state.task_commands import LEAVING, TaskRecord

FORGET_SLACK: Final = 0.1  # of `keep`, and at least half a second: how late the leader forgets results, so that one command serves many

ProcessKey = tuple[str, str]  # a node and one of its processes


class Worker(NamedTuple):
    """A process that runs the tasks of a name. See `Work`.

    Attributes:
        slots: Without those that are `lent`.
        since: The revision since which it has had its `limit`, `retries` and `keep`.
    """

    node: str
    process: str
    slots: int
    ttl: float
    timeout: float
    revision: int
    since: int = 0
    limit: int = 0
    retries: int = 0
    keep: int = 0
    function: str = ""
    queue: str = ""
    pool: str = ""
    hooks: Sequence[str] = ()
    overdue: Sequence[tuple[str, int]] = ()
    ahead: int = 0
    lent: int = 0
    awaited: Sequence[str] = ()


class Stamp(NamedTuple):
    """The results up to `order` had ended at `time`, on the leader's clock.

    Attributes:
        opened: The earliest time for which this stamp stands. Close ones are merged.
    """

    order: int
    time: int
    opened: int


@attrs.define(eq=False)
class Pool:
    """The slots that some names share in one process.

    Attributes:
        busy: The tasks that it runs. `reserved` of them were assigned without a free slot.
        queues: The names whose workers belong to it.
    """

    slots: int = 0
    busy: int = 0
    reserved: int = 0
    queues: dict[str, TaskQueue] = attrs.field(factory=dict)

    def free(self, place: ProcessKey) -> int:
        if not self.reserved:
            return self.slots - self.busy
        # The tasks beyond the slots of their name wait in the process, and use no thread.
        waiting = sum(max(0, each.busy[place] - max(0, each.workers[place].slots)) for each in self.queues.values() if place in each.busy)
        return self.slots - self.busy + min(waiting, self.reserved)


@attrs.define(eq=False)
class TaskQueue:
    """The tasks of one name.

    Attributes:
        limit, retries, keep, hooks: See `Work` and `adopt_options`.
        prioritized: Whether one of its tasks has ever had a priority.
        turn: The token of the attempt that has started last.
        workers: The one that has waited longest for a task comes first.
        totals: Statistics since the first task, on which no rule depends. They count tasks by their last state, those that have
            `expired`, results `evicted` early, and `dropped` failed tasks. They count attempts that were `started`, `retried`,
            `interrupted` by a death, `cut_off` by a stop, and `returned` without a call, among them the `undecodable`. `waited` and
            `ran` are milliseconds. `evicted_at`, `dropped_at` and `active_at` are the times of the latest such events.
        counts: Its tasks, by state.
        busy: The running tasks of each process.
        ready: {priority: a heap of the waiting tasks that no key holds back}. The heaps may also have outdated records.
        delayed: A heap by due time. It may also have outdated records.
        held: The ids of the tasks that wait behind their key, oldest first.
        results, failed: The ids of ended tasks, oldest first. `result_bytes` and `failed_bytes` are their sizes.
        stamps: When the results have ended, oldest first. The latest results may have none yet.
        interrupted, cut_off, declined: The ids of the open tasks with repeated `deaths`, repeated `stops`, or `declined`, in no fixed order.
    """

    name: str
    limit: int = 0
    retries: int = 3
    keep: int = 3_600_000
    paused: bool = False
    hooks: Sequence[str] = ()
    prioritized: bool = False
    turn: int = 0
    workers: dict[ProcessKey, Worker] = attrs.field(factory=dict)
    totals: Counter[str] = attrs.field(factory=Counter)
    counts: Counter[str] = attrs.field(factory=Counter)
    busy: dict[ProcessKey, int] = attrs.field(factory=dict)
    ready: dict[int, list[TaskRecord]] = attrs.field(factory=dict)
    delayed: list[tuple[int, TaskRecord]] = attrs.field(factory=list)
    # A plain dict finds its first key slowly after many deletions.
    held: OrderedDict[str, None] = attrs.field(factory=OrderedDict)
    results: OrderedDict[str, None] = attrs.field(factory=OrderedDict)
    failed: OrderedDict[str, None] = attrs.field(factory=OrderedDict)
    result_bytes: int = 0
    failed_bytes: int = 0
    stamps: deque[Stamp] = attrs.field(factory=deque)
    interrupted: dict[str, None] = attrs.field(factory=dict)
    cut_off: dict[str, None] = attrs.field(factory=dict)
    declined: dict[str, None] = attrs.field(factory=dict)

    @property
    def may_start(self) -> bool:
        """Whether neither a pause nor the limit keeps a further task from starting."""
        return not (self.paused or 0 < self.limit <= self.counts["running"])

    @property
    def living(self) -> list[Worker]:
        """The workers that don't stop."""
        return [worker for worker in self.workers.values() if worker.slots != LEAVING]

    @property
    def slack(self) -> float:
        """The milliseconds by which a result may outlast `keep`."""
        return max(500, self.keep * FORGET_SLACK)

    def adopt_options(self) -> None:
        """Use the options of the newest living worker, and the hooks of all.

        Without a worker, the last ones stay: a task that has killed the only process still has its retries and hooks.
        """
        if living := self.living:
            newest = max(living, key=lambda worker: worker.since)
            self.limit, self.retries, self.keep = newest.limit, newest.retries, newest.keep
            self.hooks = sorted({hook for worker in living for hook in worker.hooks})

    def stamp(self, order: int, time: int) -> None:
        """Record that the results up to `order` had ended at `time`."""
        stamps = self.stamps
        if stamps and time < stamps[-1].opened + self.slack / 2:
            stamps[-1] = Stamp(order, max(time, stamps[-1].time), stamps[-1].opened)
        else:
            stamps.append(Stamp(order, time, time))
