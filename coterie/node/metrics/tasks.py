"""Turns the latest `TaskReport` into metrics for a scrape.

The values come from the shared state, so all nodes show the same, and the counters survive restarts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from coterie.actors.messages import TaskQueueStatus
from coterie.node.metrics.views import counter_family, gauge_family
from coterie.state.tasks.reports import TaskReport

MOST_NAMES: Final = 256  # At most this many task names have their own series.
OTHERS: Final = "(other tasks)"
STATES: Final = ("waiting", "delayed", "running", "failed")
OUTCOMES: Final = ("succeeded", "retried", "failed", "cancelled")
EVENTS: Final = ("prioritized", "expired", "interrupted", "cut_off", "undecodable", "evicted")  # These are keys of `TaskQueue.totals`.
TROUBLES: Final[dict[str, Callable[[TaskQueueStatus], int]]] = {
    "overdue": lambda queue: queue.overdue,
    "frozen": lambda queue: queue.frozen,
    "suspect": lambda queue: queue.suspects,
    "cut_off": lambda queue: queue.cut_off,
    "undecodable": lambda queue: queue.undecodable,
    "options": lambda queue: max(0, queue.options - 1),
    "functions": lambda queue: max(0, queue.functions - 1),
}


class TaskMetrics(Collector):
    """The metrics of tasks and locks. Any thread may call the methods."""

    def __init__(self) -> None:
        self._report = TaskReport()

    def show(self, report: TaskReport) -> None:
        self._report = report

    def collect(self) -> Iterable[Metric]:
        report = self._report
        groups: dict[str, list[TaskQueueStatus]] = {}
        for number, queue in enumerate(report.queues):
            groups.setdefault(queue.name if number < MOST_NAMES else OTHERS, []).append(queue)
        yield from _gauges(groups, report.totals)
        yield from _counters({label: sum((Counter(report.totals[each.name]) for each in groups[label]), Counter()) for label in groups})
        yield from _queues(report)
        yield GaugeMetricFamily("coterie_tasks_bytes", "Size of the tasks that wait or run, as their limit counts it", report.open_bytes)
        yield GaugeMetricFamily("coterie_tasks_limit_bytes", "Limit for all tasks that wait or run", report.limit_bytes)
        yield GaugeMetricFamily("coterie_lock_oldest_seconds", "Longest time for which a lock has had its holder", report.oldest_lock)


def _gauges(groups: Mapping[str, list[TaskQueueStatus]], totals: Mapping[str, Mapping[str, int]]) -> Iterable[Metric]:
    def gauge(name: str, text: str, value: Callable[[list[TaskQueueStatus]], float]) -> Metric:
        return gauge_family(f"coterie_task_{name}", text, ["task"], {label: value(queues) for label, queues in groups.items()})

    counts = {(label, state): sum(getattr(each, state) for each in queues) for label, queues in groups.items() for state in STATES}
    yield gauge_family("coterie_tasks", "Tasks by state", ["task", "state"], counts)
    yield gauge("oldest_seconds", "Time for which the oldest due task has waited", lambda queues: max(each.oldest or 0 for each in queues))
    # A group shows its worst queue among those with waiting tasks, so that the alerts also cover the other tasks.
    yield gauge("workers", "Processes that run this task", lambda queues: min(each.workers for each in _waiting(queues)))
    yield gauge("paused", "1 if an operator has paused this task", lambda queues: all(each.paused for each in _waiting(queues)))
    yield gauge(
        "dropped_timestamp_seconds",
        "Time at which a failed task was last dropped for lack of space; 0 if none was",
        lambda queues: max(totals[each.name].get("dropped_at", 0) for each in queues) / 1000,
    )
    yield gauge(
        "evicted_timestamp_seconds",
        "Time at which a result was last dropped before its time; 0 if none was",
        lambda queues: max(totals[each.name].get("evicted_at", 0) for each in queues) / 1000,
    )
    yield gauge("priority", "Priority of the task that starts next", lambda queues: max(each.priority for each in _waiting(queues)))
    shares = {label: queues[0].progress for label, queues in groups.items() if label != OTHERS and queues[0].progress is not None}
    yield gauge_family("coterie_task_progress_ratio", "Mean progress of the running tasks that report a total", ["task"], shares)
    troubles = {(label, kind): sum(map(count, queues)) for label, queues in groups.items() for kind, count in TROUBLES.items()}
    yield gauge_family("coterie_task_troubles", "Tasks or workers that the status warns of", ["task", "kind"], troubles)


def _queues(report: TaskReport) -> Iterable[Metric]:
    """Yield the series by queue. An autoscaler reads them, so no queue is left out."""
    backlog: Counter[str] = Counter()
    for each in report.queues:
        backlog[each.queue] += each.running + (0 if each.paused else each.waiting)
    yield gauge_family("coterie_queue_backlog", "Tasks of a queue that run, or are due and not paused", ["queue"], backlog)
    yield gauge_family("coterie_queue_workers", "Processes that serve a queue", ["queue"], report.processes)


def _waiting(queues: list[TaskQueueStatus]) -> list[TaskQueueStatus]:
    return [queue for queue in queues if queue.waiting] or queues


def _counters(totals: Mapping[str, Counter[str]]) -> Iterable[Metric]:
    def counter(name: str, text: str, key: str, unit: int = 1) -> Metric:
        return counter_family(f"coterie_task_{name}", text, ["task"], {label: each[key] / unit for label, each in totals.items()})

    yield counter("attempts", "Attempts that have started", "started")
    yield counter("wait_seconds", "Time from being due to starting, summed over the attempts", "waited", 1000)
    yield counter("run_seconds", "Time from starting to ending, summed over the attempts", "ran", 1000)
    outcomes = {(label, outcome): each[outcome] for label, each in totals.items() for outcome in OUTCOMES}
    yield counter_family("coterie_task_outcomes", "Tasks that have ended or were retried", ["task", "outcome"], outcomes)
    events = {(label, event): each[event] for label, each in totals.items() for event in EVENTS}
    yield counter_family("coterie_task_events", "Tasks, attempts and results by what happened to them", ["task", "event"], events)
