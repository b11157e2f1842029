"""Gives a task its one ending, and keeps results within their budget."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from coterie.state.tables import Table
from coterie.state.tasks.base import TaskEnded
from coterie.state.tasks.commands import TaskRecord, TaskState, is_celery, task_row
from coterie.state.tasks.store import TaskStore


def end(store: TaskStore, task: TaskRecord, state: TaskState, error: str, time: int) -> TaskRecord:
    """Like `end_all`, for one task. Returns its last record."""
    ended = replace(task, state=state, error=error, ended=time)
    end_all(store, [store.records.stored(task.id)], [ended])
    return ended


def end_all(store: TaskStore, stored: Sequence[TaskRecord], endings: Sequence[TaskRecord]) -> None:
    """End tasks of one name in the same state, and release their slots and keys.

    The task of a step must come alone, since its actor may change other tasks in response.

    Args:
        stored: The tasks, as `TaskStore.remove_all` takes them.
        endings: A copy of each with its `state`, `error` and `ended`. This call completes them.
    """
    first = endings[0]
    queue = store.queues[first.name]
    state = first.state
    is_step = store.is_step(first)
    is_kept_failure = state == "failed" and not is_step  # only such a task can run again
    is_budgeted = is_kept_failure and store.keeps_failed and not is_celery(first.name)
    for ended in endings:
        ended.order = store.next_order()
        ended.turn = ended.pause = ended.awaits = 0
        ended.run = None
        ended.decliners = ()
        ended.budgeted = is_budgeted
        if not is_kept_failure:
            store.records.arguments.remove(ended)
            ended.arguments = b""
            ended.headers = None
    store.remove_all(stored)
    if is_step and store.on_step_end is not None:
        store.on_step_end(first)
    elif queue.keep or is_kept_failure:
        store.add_all(endings)
    else:
        for ended in endings:
            store.ids.keep(ended, ended.ended)
    queue.totals[state] += len(endings)
    for task, ended in zip(stored, endings, strict=True):
        if task.key and task.turn:
            store.leave_line(task)
        store.changed(TaskEnded(ended))
        for hook in queue.hooks if is_kept_failure else ():
            _call_hook(store, hook, ended, ended.ended)
    time = endings[-1].ended
    # The name that uses most of a budget loses its oldest, so one function can't remove the results of another.
    while store.result_bytes > store.limits.ended_bytes:
        largest = max(store.queues.values(), key=attrgetter("result_bytes"))
        evicted = _forget(store, largest.results, "evicted", time)
        store.ids.keep(evicted, time, at_least_until=min(evicted.ended, time) + largest.keep)
    if store.failed_bytes > store.limits.ended_bytes and (not store.keeps_failed or (state == "failed" and not is_budgeted)):
        _drop_failed(store, time)


def _drop_failed(store: TaskStore, time: int) -> None:
    """Keep the failed tasks without a budget of their own within `ended_bytes`."""
    queues = [queue for queue in store.queues.values() if not store.keeps_failed or is_celery(queue.name)]
    excess = sum(queue.failed_bytes for queue in queues) - store.limits.ended_bytes
    while excess > 0:
        largest = max(queues, key=attrgetter("failed_bytes"))
        excess -= _forget(store, largest.failed, "dropped", time).size


def _call_hook(store: TaskStore, hook: str, failed: TaskRecord, time: int) -> None:
    """Enqueue the task of a hook. No limit refuses it: it replaces the failed task."""
    if hook not in store.queues:
        store.add_queue(hook)
    while (task_id := f"on_task_failed-{store.next_order()}") in store.records:
        pass  # an application has chosen that id
    arguments = msgspec.msgpack.encode(task_row(failed))
    task = TaskRecord(0, task_id, hook, arguments, "delayed", time, time, trace=failed.trace, headers=failed.headers)
    task.label = failed.label or failed.name
    store.records.arguments.add(task)
    store.add_due(task)


def _forget(store: TaskStore, ended: Table[TaskRecord], total: str, time: int) -> TaskRecord:
    oldest = ended.first()
    assert oldest is not None
    totals = store.queues[oldest.name].totals
    totals[total] += 1
    totals[f"{total}_at"] = time
    store.delete(oldest)
    return oldest
