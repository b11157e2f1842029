"""Reports on tasks and locks for operators: queues, warnings and lists.

No function here walks through all tasks in the thread of the state actor. Times are milliseconds since the epoch.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from coterie.actors.messages import TaskQueueStatus
from coterie.actors.state import positions
from coterie.actors.state.state import SharedState
from coterie.actors.state.task_commands import LEAVING, MAX_ENDED_BYTES, MAX_OPEN_BYTES
from coterie.actors.state.tasks import TaskQueue, TaskTable

# The alerts in deploy/prometheus have the same three values.
LONG_WAIT: Final = 300.0  # seconds
NEARLY_FULL: Final = 0.8  # of `MAX_OPEN_BYTES`
RECENT_DROP: Final = 900.0  # seconds for which the status warns of dropped tasks

MAX_PAGE: Final = 1000  # tasks in one list
MOST_WARNINGS: Final = 10  # about single queues


class TaskReport(NamedTuple):
    """The tasks and locks of a node's copy, for the status and the metrics.

    Attributes:
        queues: In the order of their first use.
        totals: {name: `TaskQueue.totals`}.
        oldest_lock: Seconds for which the oldest lock has had its holder.
    """

    queues: tuple[TaskQueueStatus, ...] = ()
    totals: Mapping[str, Mapping[str, int]] = {}
    open_bytes: int = 0
    warnings: tuple[str, ...] = ()
    oldest_lock: float = 0.0


def report(state: SharedState, now: int) -> TaskReport:
    table = state.tasks
    queues = tuple(_queue_status(table, queue, now) for queue in table.queues.values() if queue.workers or queue.totals or +queue.counts)
    totals = {queue.name: dict(table.queues[queue.name].totals) for queue in queues}
    names = (name for name in state.locks if not name.startswith(positions.PREFIX))  # a function keeps its lock while its process runs
    since = min((holder.since for name in names if (holder := state.locks.holder(name)) and holder.since), default=now)
    return TaskReport(queues, totals, table.open_bytes, _warnings(table, queues, now), _age(since, now))


def _age(since: float, now: int) -> float:
    return max(0.0, (now - since) / 1000)  # another host's clock may be ahead


def _queue_status(table: TaskTable, queue: TaskQueue, now: int) -> TaskQueueStatus:
    counts, workers = queue.counts, [worker for worker in queue.workers.values() if worker.slots != LEAVING]
    return TaskQueueStatus(
        name=queue.name,
        waiting=counts["waiting"],
        delayed=counts["delayed"],
        running=counts["running"],
        failed=counts["failed"],
        oldest=_age(table.oldest_due(queue), now) if counts["waiting"] else None,
        workers=len(workers),
        slots=min(sum(worker.slots for worker in workers), queue.limit or 1 << 62),
        paused=queue.paused,
        succeeded=queue.totals["succeeded"],
        dropped=queue.totals["dropped"],
    )


# -- warnings ---------------------------------------------------------------------------------------------------------------------


def _warnings(table: TaskTable, queues: tuple[TaskQueueStatus, ...], now: int) -> tuple[str, ...]:
    found = [text for queue in queues if (text := _stuck(queue))]
    for queue in queues:
        found += _failures(queue, _age(table.queues[queue.name].totals["dropped_at"], now))
    if len(found) > MOST_WARNINGS:
        found[MOST_WARNINGS - 1 :] = [f"tasks: {len(found) - MOST_WARNINGS + 1:,} more warnings; see clusterctl tasks"]
    if table.open_bytes >= NEARLY_FULL * MAX_OPEN_BYTES:
        found.append(
            f"the task queue is {100 * table.open_bytes // MAX_OPEN_BYTES} % full: its tasks have {table.open_bytes:,} of "
            f"{MAX_OPEN_BYTES:,} bytes, and enqueue is refused beyond that; add workers, or cancel tasks"
        )
    return tuple(found)


def _stuck(queue: TaskQueueStatus) -> str:
    """Return why the tasks of a queue don't start, or ""."""
    if queue.oldest is None:
        return ""
    waits = f"task {queue.name!r}: {queue.waiting:,} waiting, the oldest for {_duration(queue.oldest)}"
    if queue.paused:
        return f"{waits}, because it is paused; see clusterctl tasks resume" if queue.oldest >= LONG_WAIT else ""
    if not queue.workers:
        return f"{waits}, and no process knows this task; finish the deploy or start a worker, or cancel the tasks"
    if queue.oldest < LONG_WAIT:
        return ""
    if queue.running < queue.slots:
        return f"{waits}, behind earlier tasks with the same key; look for one that hangs or is retried, with clusterctl tasks list"
    return f"{waits}, and all slots are busy; add workers, raise concurrency or limit, or look for tasks that hang"


def _failures(queue: TaskQueueStatus, since_drop: float) -> Iterator[str]:
    if queue.dropped and since_drop < RECENT_DROP:
        yield (
            f"task {queue.name!r}: {queue.dropped:,} failed and dropped for lack of space, since all failed tasks together may have "
            f"{MAX_ENDED_BYTES >> 20} MiB; retry or delete the others"
        )
    if queue.failed:
        yield f"task {queue.name!r}: {queue.failed:,} failed for good; see clusterctl tasks list --state failed, then retry or delete"


def _duration(seconds: float) -> str:
    size, unit = next((each for each in ((86400, "days"), (3600, "h"), (60, "min")) if seconds >= 2 * each[0]), (1, "s"))
    return f"{seconds / size:.0f} {unit}"


# -- lists ------------------------------------------------------------------------------------------------------------------------


def listing(table: TaskTable, name: str, state: str, after: int, limit: int) -> Callable[[], bytes]:
    """Return a function that encodes a page of tasks as of now, for any thread.

    The page has the records whose `order` follows `after`, without arguments and results. An empty `name` or `state` matches all.
    """
    if not isinstance(after, int) or not 0 < limit <= MAX_PAGE + 1:  # one more shows whether another page follows
        raise ValueError(f"give a whole number as after, and a limit from 1 to {MAX_PAGE}")
    tasks = list((table.running if state == "running" else table.records).values())

    def page() -> bytes:
        found = (task for task in tasks if task.order > after and name in ("", task.name) and state in ("", task.state))
        return msgspec.msgpack.encode([replace(task, arguments=b"", result=b"") for task in heapq.nsmallest(limit, found)])

    return page
