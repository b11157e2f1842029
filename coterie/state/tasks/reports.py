"""Reports on tasks and locks for operators: the status of each name, and lists.

No call here takes longer with more waiting or ended tasks. Times are milliseconds since the epoch.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from coterie.actors.errors import InvalidRequest
from coterie.actors.messages import StoreStatus, TaskQueueStatus
from coterie.proto.status_warnings import StatusWarning
from coterie.state import positions
from coterie.state.durable.messages import KEYS
from coterie.state.limits import BEFORE_FORMAT_8
from coterie.state.state import SharedState
from coterie.state.tasks import warnings as task_warnings
from coterie.state.tasks.arguments import MAX_INLINE
from coterie.state.tasks.base import ALL_ORDERS
from coterie.state.tasks.commands import CELERY, CHILDREN, DJANGO, HOOK_PREFIX, TaskRecord
from coterie.state.tasks.queue import Worker
from coterie.state.tasks.warnings import DEFAULT_QUEUE, UNNAMED, AnyQueue, AnyTasks, Finding, Overdue, label_of, options_of

ALL_NAMES: Final = msgspec.msgpack.encode(())  # as the data of the read `task_counts`
MAX_PAGE: Final = 1000  # tasks in one list
STEP_BYTES: Final = 2 << 20  # of tasks that a list examines before the state actor does other work


class TaskReport(NamedTuple):
    """The tasks, locks and stores of a node's copy, for the status and the metrics."""

    queues: tuple[TaskQueueStatus, ...] = ()  # in the order of their first use
    totals: Mapping[str, Mapping[str, int]] = {}  # {name: `TaskQueue.totals`}
    open_bytes: int = 0
    warnings: tuple[StatusWarning, ...] = ()
    oldest_lock: float = 0.0  # seconds for which the oldest lock has had its holder
    findings: tuple[Finding, ...] = ()
    processes: Mapping[str, int] = {}  # {queue: the number of processes that serve it}
    limit_bytes: int = BEFORE_FORMAT_8.backlog_bytes  # for `open_bytes`
    stores: tuple[StoreStatus, ...] | None = None
    largest: tuple[tuple[int, str], ...] = ()  # See `space.largest_uses`.


def report(state: SharedState, now: int) -> TaskReport:
    table = state.tasks
    used = [queue for queue in table.queues.values() if _is_shown(queue)]
    running: dict[str, list[TaskRecord]] = {queue.name: [] for queue in used}
    for task in table.running.values():
        running[task.name].append(task)
    overdue = {queue.name: _overdue(queue, running[queue.name]) for queue in used}
    queues = tuple(_status(table, queue, running[queue.name], overdue[queue.name], now) for queue in used)
    places: dict[str, set[tuple[str, str]]] = {}
    for queue, status in zip(used, queues, strict=True):
        places.setdefault(status.queue, set()).update((worker.node, worker.process) for worker in queue.living)
    served = {name for name, each in places.items() if each}
    worst_first = sorted(queues, key=lambda each: (-(each.oldest or 0), -each.failed))
    findings = tuple(found for each in worst_first for found in task_warnings.findings(table, each, overdue[each.name], served, now))
    # Functions and actors keep their locks while their process runs.
    names = (name for name in state.locks if not name.startswith((positions.PREFIX, KEYS)))
    since = min((holder.since for name in names if (holder := state.locks.holder(name)) and holder.since), default=now)
    return TaskReport(
        queues=queues,
        totals={queue.name: dict(queue.totals) for queue in used},
        open_bytes=table.open_bytes,
        limit_bytes=table.limits.backlog_bytes,
        warnings=(*task_warnings.warnings(findings, table.open_bytes, table.limits.backlog_bytes), *task_warnings.many_failed(table)),
        oldest_lock=_age(since, now),
        findings=findings,
        processes={name: len(each) for name, each in places.items()},
    )


def _is_shown(queue: AnyQueue) -> bool:
    if queue.name.startswith(HOOK_PREFIX + CELERY):  # each queue of Celery has such a name, which matters only while it has work
        return any(queue.counts[state] for state in ("delayed", "waiting", "running", "failed"))
    return bool(queue.workers or queue.totals or +queue.counts)


def _age(since: float, now: int) -> float:
    return max(0.0, (now - since) / 1000)  # another host's clock may be ahead


def _overdue(queue: AnyQueue, running: Sequence[TaskRecord]) -> list[Overdue]:
    """Return the calls past their timeout, of running attempts and of ended ones."""
    waited_for = [
        Overdue(run.overdue, task.id, run.node, run.process, run.frozen)
        for task in running
        if (run := task.run) and run.overdue and (run.frozen or run.pool != CHILDREN)  # a child is killed after its grace period
    ]
    left = [Overdue(since, task_id, each.node, each.process, False) for each in queue.workers.values() for task_id, since in each.overdue]
    return waited_for + left


def _status(table: AnyTasks, queue: AnyQueue, running: Sequence[TaskRecord], overdue: Sequence[Overdue], now: int) -> TaskQueueStatus:
    counts, workers, following = queue.counts, queue.living, table.next_ready(queue)
    shares = [min(1.0, max(0.0, each.done / each.total)) for task in running if (each := task.progress) and each.total]
    frozen = sum(call.frozen for call in overdue)
    return TaskQueueStatus(
        name=queue.name,
        waiting=counts["waiting"],
        delayed=counts["delayed"],
        running=counts["running"],
        failed=counts["failed"],
        oldest=_age(table.oldest_due(queue), now) if counts["waiting"] else None,
        workers=len(workers),
        slots=min(sum(_slots(table, worker) for worker in workers), queue.limit or 1 << 62),
        paused=queue.paused,
        succeeded=queue.totals["succeeded"],
        dropped=queue.totals["dropped"],
        queue=queue_of(table, queue),
        priority=following.priority if following is not None else 0,
        expired=queue.totals["expired"],
        progress=sum(shares) / len(shares) if shares else None,
        held=len(queue.held),
        overdue=len(overdue) - frozen,
        frozen=frozen,
        suspects=len(queue.interrupted),
        cut_off=len(queue.cut_off),
        undecodable=len(queue.declined),
        options=len(set(map(options_of, workers))),
        functions=len({worker.function for worker in workers} - UNNAMED),
    )


def _slots(table: AnyTasks, worker: Worker) -> int:
    return min(worker.slots, table.pools[worker.node, worker.process, worker.pool].slots) if worker.pool else worker.slots


def queue_of(table: AnyTasks, queue: AnyQueue) -> str:
    """Return the queue of a name, by its newest worker or else by one of its tasks."""
    if (name := queue.name.removeprefix(HOOK_PREFIX)).startswith(CELERY):  # with its prefix, since only Celery's workers serve it
        return name
    if queue.name.startswith(DJANGO):
        return queue.name.split(":", 2)[-1]
    if workers := [worker for worker in queue.workers.values() if worker.function]:
        return max(workers, key=lambda worker: worker.since).queue or DEFAULT_QUEUE
    others = (task for state in ("waiting", "failed", "succeeded", "cancelled") for task in table.in_order([queue], state, reverse=True))
    task = table.next_ready(queue) or table.next_delayed(queue) or next(others, None)
    return (task.queue if task is not None else "") or DEFAULT_QUEUE


def counts_of_name(table: AnyTasks, data: bytes) -> bytes:
    """Answer the read `task_counts` with the data [name]. Raises InvalidRequest."""
    try:
        (name,) = msgspec.msgpack.decode(data, type=tuple[str])
    except (msgspec.DecodeError, ValueError) as error:
        raise InvalidRequest(f"task_counts: the data is not valid: {error}") from None
    return msgspec.msgpack.encode({name: dict(+table.queues[name].counts)} if name in table.queues else {})


# -- lists ------------------------------------------------------------------------------------------------------------------------


def described(table: AnyTasks, task_id: str) -> TaskRecord | None:
    """Return a task with its label and its queue, even if its caller has sent none."""
    task = table.records.get(task_id)
    return task and replace(task, label=label_of(task), queue=queue_of(table, table.queues[task.name]))


class Listing:
    """Collects a page of tasks in steps, between which commands may change them.

    The page has the records whose `order` follows `after`, without arguments, headers and results. An empty filter matches all.

    Args:
        name: A name, or a label.
        newest: Whether to return the last of these records, the newest first.
    """

    def __init__(self, name: str, state: str, after: int, limit: int, queue: str = "", newest: bool = False) -> None:
        if not isinstance(after, int) or not 0 < limit <= MAX_PAGE + 1:  # one more shows whether another page follows
            raise ValueError(f"give a whole number as after, and a limit from 1 to {MAX_PAGE}")
        if not all(isinstance(each, str) for each in (name, state, queue)):
            raise TypeError("the name, the state and the queue must be strings")
        self._name = name
        self._state = state
        self._limit = limit
        self._queue = queue
        self._newest = bool(newest)
        self._orders = ALL_ORDERS[max(0, after + 1) :]  # that remain to be examined
        self._page: dict[str, TaskRecord] = {}  # by id, since a task that changes between two steps may come again

    def step(self, table: AnyTasks) -> bytes | None:
        """Return the encoded page, or None if another step must follow."""
        label = "" if self._name in table.queues else self._name
        shown = {each.name: queue_of(table, each) for each in table.queues.values() if self._name in (label, each.name)}
        queues = [table.queues[name] for name, queue in shown.items() if self._queue in ("", queue)]
        room = STEP_BYTES
        for task in table.in_order(queues, self._state, self._orders, self._newest):
            if self._state in ("", task.state) and label in ("", label_of(task)):
                self._page[task.id] = replace(task, arguments=b"", result=b"", headers=None, label=label_of(task), queue=shown[task.name])
            if len(self._page) >= self._limit:
                break
            room -= task.size - max(0, len(task.arguments) - MAX_INLINE)
            if room <= 0:
                self._orders = range(self._orders.start, task.order) if self._newest else range(task.order + 1, self._orders.stop)
                return None
        return msgspec.msgpack.encode(sorted(self._page.values(), reverse=self._newest))
