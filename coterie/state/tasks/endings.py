"""Gives a task its one ending, and keeps ended tasks within their budgets."""

from __future__ import annotations

from operator import attrgetter

import msgspec
from msgspec.structs import replace

from coterie.state.tables import Table
from coterie.state.tasks.base import TaskEnded
from coterie.state.tasks.commands import TaskRecord, TaskState
from coterie.state.tasks.store import TaskStore


def end(store: TaskStore, task: TaskRecord, state: TaskState, error: str, time: int) -> TaskRecord:
    """End a task, and release its slot and its key. Returns its last record."""
    queue = store.queues[task.name]
    ended = replace(task, order=store.next_order(), state=state, turn=0, run=None, ended=time, error=error, pause=0, awaits=0, decliners=())
    if state != "failed":  # only a failed task can run again
        store.records.arguments.remove(task)
        ended.arguments = b""
        ended.headers = None
    store.remove(store.records.stored(task.id))
    if queue.keep or state == "failed":
        store.add(ended)
    if task.key and task.turn:
        store.leave_line(task)
    queue.totals[state] += 1
    store.changed(TaskEnded(ended))
    if state == "failed":
        for hook in queue.hooks:
            _call_hook(store, hook, ended, time)
    # The name that uses most of a budget loses its oldest, so one function can't end the protection of another one's ids.
    while store.result_bytes > store.limits.ended_bytes:
        largest = max(store.queues.values(), key=attrgetter("result_bytes"))
        _forget(store, largest.results, "evicted", time)
    while store.failed_bytes > store.limits.ended_bytes:
        largest = max(store.queues.values(), key=attrgetter("failed_bytes"))
        _forget(store, largest.failed, "dropped", time)
    return ended


def _call_hook(store: TaskStore, hook: str, failed: TaskRecord, time: int) -> None:
    """Enqueue the task of a hook. No limit refuses it: it replaces the failed task."""
    if hook not in store.queues:
        store.add_queue(hook)
    while (task_id := f"on_task_failed-{store.next_order()}") in store.records:
        pass  # an application has chosen that id
    task = TaskRecord(0, task_id, hook, msgspec.msgpack.encode(failed), "delayed", time, time, trace=failed.trace, headers=failed.headers)
    task.label = failed.label or failed.name
    store.records.arguments.add(task)
    store.add_due(task)


def _forget(store: TaskStore, ended: Table[TaskRecord], total: str, time: int) -> None:
    oldest = ended.first()
    assert oldest is not None
    totals = store.queues[oldest.name].totals
    totals[total] += 1
    totals[f"{total}_at"] = time
    store.delete(oldest)
