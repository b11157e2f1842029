"""Finds the task of Django that a call names, and builds its `TaskResult`."""

from __future__ import annotations

import dataclasses
import sys
from datetime import UTC, datetime
from importlib import import_module
from typing import Any

from django.apps import apps
from django.conf import settings
from django.utils import timezone

from coterie.django import packages, reports
from coterie.django.packages import DECLARED
from coterie.django.reports import Report
from coterie.state.tasks.commands import ENDED, TaskRecord


def find(path: str) -> Any:
    """Return the task of a path, else whatever has this path, else None.

    It imports only modules of the installed apps, since an import runs code too.
    """
    module, _, name = path.rpartition(".")
    if path not in DECLARED and "__main__" not in module and any(f"{module}.".startswith(f"{app.name}.") for app in apps.get_app_configs()):
        try:
            import_module(module)
        except ModuleNotFoundError as error:
            if not f"{module}.".startswith(f"{error.name}."):
                raise
    # A task of another backend gets here with `using(backend=…)`, which only the caller has seen.
    return DECLARED.get(path) or getattr(sys.modules.get(module), name, None)


def package_of(task: Any) -> packages.Package:
    return packages.of_task(task) or packages.default()


def as_enqueued(task: Any, call: dict[str, Any]) -> Any:
    run_after = call["run_after"] and _local(datetime.fromisoformat(call["run_after"]))
    priority = call.get("priority", 0)
    has_same_route = task.backend == call["backend"] and task.queue_name == call["queue"]
    if has_same_route and task.priority == priority and task.run_after is None and run_after is None:
        return task  # Django would validate a copy again.
    return dataclasses.replace(task, backend=call["backend"], queue_name=call["queue"], run_after=run_after, priority=priority)


def _local(moment: datetime) -> datetime:
    return moment if settings.USE_TZ else timezone.make_naive(moment, timezone.get_default_timezone())


def _moment(milliseconds: int) -> datetime | None:
    return _local(datetime.fromtimestamp(milliseconds / 1000, UTC)) if milliseconds else None


def result_of(task: Any, call: dict[str, Any], record: TaskRecord, report: Report) -> Any:
    """Return Django's `TaskResult`."""
    attempts = report.attempts
    return package_of(task).result(
        record.state,
        report.value,
        [(each.exception, each.traceback) for each in attempts if each.exception],
        task=task,
        id=record.id,
        enqueued_at=_moment(record.enqueued),
        started_at=_moment(report.started),
        last_attempted_at=_moment(max([each.started for each in attempts], default=0)),
        finished_at=_moment(record.ended) if record.state in ENDED else None,
        args=call["args"],
        kwargs=call["kwargs"],
        backend=call["backend"],
        worker_ids=[reports.UNKNOWN_WORKER] * report.omitted + [each.worker for each in attempts],
        metadata=report.metadata,
    )
