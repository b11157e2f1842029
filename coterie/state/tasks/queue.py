"""The tasks and workers of one name, and the slots that names share in a process."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from typing import Final, NamedTuple, TypeVar

import attrs

from coterie.state.tasks.commands import LEAVING
from coterie.state.tasks.rates import Rate, with_interval

FORGET_SLACK: Final = 0.1  # of `keep`, and at least half a second: how late the leader forgets results, so that one command serves many

ProcessKey = tuple[str, str]  # a node and one of its processes
Q = TypeVar("Q", bound="TaskQueue")


class Worker(NamedTuple):
    """A process that runs the tasks of a name. See `Work`."""

    node: str
    process: str
    slots: int  # without those that are `lent`
    ttl: float
    timeout: float
    revision: int
    since: int = 0  # the revision since which it has had its `limit`, `interval`, `retries` and `keep`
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
    module: str = ""
    interval: int = 0
    share: int = 0

    def row(self) -> tuple[object, ...]:
        """Return the values to store. 0.11.0 writes none of the last three."""
        return self if self.module or self.interval or self.share else self[:-3]


class Stamp(NamedTuple):
    """The results up to `order` had ended at `time`, on the leader's clock."""

    order: int
    time: int
    opened: int  # the earliest time for which this stamp stands, since close ones are merged
    running: int = 0  # This is `TaskIds.running` at `time`. It is 0 before format 15.

    def row(self) -> tuple[int, ...]:
        """Return the values to store. 0.11.0 writes no running time."""
        return self if self.running else self[:-1]


@attrs.define(eq=False)
class Pool[Q: "TaskQueue"]:
    """The slots that some names share in one process."""

    slots: int = 0
    busy: int = 0  # the tasks that it runs
    reserved: int = 0  # those of them that were assigned without a free slot
    queues: dict[str, Q] = attrs.field(factory=dict)  # the names whose workers belong to it

    def free(self, place: ProcessKey) -> int:
        if not self.reserved:
            return self.slots - self.busy
        # The tasks beyond the slots of their name wait in the process, and use no thread.
        waiting = sum(max(0, each.busy[place] - max(0, each.workers[place].slots)) for each in self.queues.values() if place in each.busy)
        return self.slots - self.busy + min(waiting, self.reserved)


@attrs.define(eq=False)
class TaskQueue:
    """The options, workers and counts of one name. A subclass has its tasks."""

    name: str
    limit: int = 0  # `adopt_options` sets this, `retries`, `keep`, `rate` and `hooks`. See `Work`
    retries: int = 3
    keep: int = 3_600_000
    rate: Rate | None = None
    paused: bool = False
    hooks: Sequence[str] = ()
    prioritized: bool = False  # whether one of its tasks has ever had a priority
    turn: int = 0  # the token of the attempt that has started last
    workers: dict[ProcessKey, Worker] = attrs.field(factory=dict)  # the one that has waited longest for a task comes first
    # Statistics since the first task, on which no rule depends. They count tasks by their last state, those that have `expired`,
    # results `evicted` early, and `dropped` failed tasks. They count attempts that were `started`, `retried`, `interrupted` by a
    # death, `cut_off` by a stop, and `returned` without a call, among them the `undecodable`. `waited` and `ran` are milliseconds.
    # `evicted_at`, `dropped_at` and `active_at` are the times of the latest such events.
    totals: Counter[str] = attrs.field(factory=Counter)
    counts: Counter[str] = attrs.field(factory=Counter)  # its tasks, by state
    busy: dict[ProcessKey, int] = attrs.field(factory=dict)  # the running tasks of each process
    result_bytes: int = 0
    failed_bytes: int = 0
    budgeted: Counter[str] = attrs.field(factory=Counter)  # The bytes of the `budgeted` failed tasks, by `failures.function_of`.
    stamps: deque[Stamp] = attrs.field(factory=deque)  # when the results have ended, oldest first. The latest may have none yet

    @property
    def may_start(self) -> bool:
        """Whether no pause, limit or rate keeps a further task from starting."""
        if self.rate is not None and not self.rate.permits:
            return False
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
            self.rate = with_interval(self.rate, newest.interval)
            self.hooks = sorted({hook for worker in living for hook in worker.hooks})

    def stamp(self, order: int, time: int, running: int = 0) -> None:
        """Record that the results up to `order` had ended at `time`."""
        stamps = self.stamps
        if stamps and time < stamps[-1].opened + self.slack / 2:
            stamps[-1] = Stamp(order, max(time, stamps[-1].time), stamps[-1].opened, running)
        else:
            stamps.append(Stamp(order, time, time, running))
