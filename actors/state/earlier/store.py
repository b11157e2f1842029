"""The indexes and the rows of snapshots that only formats 5 and 6 have."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

from coterie.actors.state.ownership import Ownership
from coterie.actors.state.tasks.commands import Assignment, SetTaskPolicy, TaskRecord
from coterie.actors.state.tasks.queue import TaskQueue
from coterie.actors.state.tasks.store import TaskChange, TaskStore, snapshot_rows

ALONE_AFTER: Final = 2  # deaths after which a task is a suspect, and runs alone. It waits for that in `TaskStore.spaced`
FROZEN_TIME: Final = 300_000  # milliseconds for which a task waits for a process that doesn't answer
MAX_DECLINED: Final = 125  # times that a task is handed back as undecodable before it fails


class EarlierStore(TaskStore):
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

    @property
    def ended_bytes(self) -> int:
        return self.result_bytes + self.failed_bytes

    @property
    def used(self) -> bool:
        """Whether the log has had any command for tasks."""
        return self.upgraded or bool(self.queues)

    def _may_expire(self, task: TaskRecord) -> bool:
        return bool(task.expires) and not task.attempt

    def _index_run(self, queue: TaskQueue, task: TaskRecord, run: Assignment) -> None:
        super()._index_run(queue, task, run)
        if run.alone:
            self.alone[task.id] = None
            if not run.alone_until:
                self.unchecked[task.id] = None

    def _unindex_run(self, queue: TaskQueue, task: TaskRecord, run: Assignment) -> None:
        super()._unindex_run(queue, task, run)
        self.alone.pop(task.id, None)

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Return the rows for a snapshot as of now. Any thread may read them."""
        head: list[tuple[Any, ...]] = [("task_order", self.order)] if self.queues else []
        if self.upgraded:  # version 0.2.0 refuses this row
            head.append(("task_format", 6, self.clock, self.pool_rows(), self.any_closed))
        for each in self.queues.values():
            workers = [worker[:16] if self.upgraded else worker[:6] for worker in each.workers.values()]
            more = (each.hooks, list(each.stamps)) if self.upgraded else ()
            head.append(("task_queue", each.name, each.limit, each.retries, each.keep, each.paused, workers, dict(each.totals), *more))
        return snapshot_rows(head, list(self.records.values()))

    def load(self, kind: str, row: list[Any]) -> None:
        if kind == "task_format":
            self.upgraded = True
            _, self.clock, pools, self.any_closed, *_ = row
            self.load_pools(pools)
        else:
            super().load(kind, row)
