"""A backend for `django.tasks`, and for its backport `django_tasks`.

Each queue is one task of coterie, whose argument names the function. So `concurrency` limits a queue, and its tasks start by priority and then in order.
"""

from __future__ import annotations

import dataclasses
import json
import sys
import time
from collections.abc import Collection
from datetime import UTC, datetime
from functools import partial
from importlib import import_module
from typing import Any, Final

from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone
from msgspec.structs import replace

from coterie.actors.errors import InvalidRequest, RejectRecord, Retry, UnknownTask, meaning
from coterie.actors.runtime.forks import ProcessLock
from coterie.actors.service.runners.calls import HandBack
from coterie.actors.service.runners.definitions.task import Task, options_of
from coterie.actors.service.runners.hooks import Arguments
from coterie.actors.service.runners.options import TaskOptions
from coterie.actors.service.runners.run import Run, current_run
from coterie.actors.service.runners.worker_settings import DEFAULT_QUEUE, MAX_QUEUE
from coterie.actors.state.task_commands import ENDED, TaskRecord, TaskState
from coterie.django import packages, reports, transactions
from coterie.django.project import cluster, lower_keys
from coterie.django.reports import Report

_BaseBackend: Any = packages.default().Backend
transactions.install()  # a module may enqueue before the app is ready

# Django's own backends don't retry, and its users expect to find a result the next day.
DEFAULTS: Final[dict[str, Any]] = {
    "retries": 0,
    "backoff": 1,
    "concurrency": None,
    "limit": None,
    "timeout": None,
    "keep": "24h",
    "grace": 10,
    "ttl": 10,
    "process": False,
    "on_commit": True,
}
_LISTS: Final = (list, tuple, set, frozenset)
_STATUS: Final = {"delayed": "READY", "waiting": "READY", "running": "RUNNING", "succeeded": "SUCCESSFUL", "failed": "FAILED"}

# Django creates a backend for each thread, so the state of the process is here.
_declared: Final[dict[str, Any]] = {}  # {path of a function: its task}
_queues: Final[dict[tuple[str, str], Task[..., Any, Any]]] = {}  # by the names of backend and queue
_only: Final[set[str]] = set()  # the queues that this process runs; empty: all
_adding: Final = ProcessLock()


class _Queue(Task[..., Any, Any]):
    """The task of coterie that stands for a queue."""

    def _arguments(self, data: bytes) -> Arguments:
        """Return the arguments of the Django task, for `TaskFailure`."""
        call = reports.decode_call(data)
        return tuple(call["args"]), call["kwargs"]


class TaskBackend(_BaseBackend):
    """Runs the tasks of `django.tasks` in the project's cluster.

    `OPTIONS` takes the arguments of `Cluster.task`, except `name` and `queue`. They apply to each queue.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        if not any(str(app).startswith("coterie.django") for app in settings.INSTALLED_APPS):
            raise ImproperlyConfigured('no process would run the tasks of coterie\'s TaskBackend; add "coterie.django" to INSTALLED_APPS')
        self._package = packages.of_caller()
        self.task_class = self._package.base.Task
        given = lower_keys(f"TASKS[{alias!r}]['OPTIONS']", self.options)
        if unknown := sorted(given.keys() - DEFAULTS.keys()):
            raise ImproperlyConfigured(f"settings.TASKS[{alias!r}] has no option {unknown[0]!r}; the options are {', '.join(DEFAULTS)}")
        self._options = DEFAULTS | {"on_commit": params.get("ENQUEUE_ON_COMMIT", True)} | given  # the name in earlier django-tasks
        self._on_commit = transactions.checked(f"TASKS[{alias!r}]", self._options.pop("on_commit"))
        in_children = self._options["process"]
        if isinstance(in_children, _LISTS) and self.queues and (unknown := [name for name in in_children if name not in self.queues]):
            raise ImproperlyConfigured(f"settings.TASKS[{alias!r}]: PROCESS names {unknown[0]!r}, which is not in QUEUES; add it there")
        for name in sorted(self.queues) or [DEFAULT_QUEUE]:
            self._queue(name)

    def _queue(self, name: str) -> Task[..., Any, Any]:
        """Return the task of coterie for a queue, and let this process run it."""
        options = self._options_of(name)
        with _adding():
            queue = _queues.get((self.alias, name))
            if queue is None or (queue._given, queue._on_commit) != (options, self._on_commit):  # tests may override the settings
                queue = _queues[self.alias, name] = _Queue(_run, options, cluster._task_node, {}, self._on_commit)
                if not _only or name in _only:
                    cluster._functions.add_task(queue)
                cluster._functions.adopt(queue)  # its hooks also apply in a process that only enqueues
        return queue

    def _options_of(self, queue: str) -> TaskOptions:
        given = self._options | {"queue": queue_of(queue)}
        if isinstance(given["process"], _LISTS):
            given["process"] = queue in given["process"]
        try:
            return options_of(_name_of(self.alias, queue), **given)
        except InvalidRequest as error:
            raise ImproperlyConfigured(f"settings.TASKS[{self.alias!r}]: {error}") from None

    def validate_task(self, task: Any) -> None:
        """Raise InvalidTask for a task that can't run. Django calls this for each one."""
        self._package.Backend.validate_task(self, task)  # each package has its own exception
        _declared[task.module_path] = task
        if (self.alias, task.queue_name) not in _queues:  # with empty QUEUES, any name is valid
            self._queue(task.queue_name)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Enqueue a task. Returns when a quorum has it on disk.

        Inside a transaction or a batch, it checks the call and returns at once.

        Raises:
            TypeError, ValueError, PayloadTooLarge: The arguments are no JSON, or too large.
            CoterieError: See `Task.enqueue`.
        """
        self.validate_task(task)
        run_after = task.run_after
        if run_after is not None and timezone.is_naive(run_after):  # only without USE_TZ
            run_after = timezone.make_aware(run_after, timezone.get_default_timezone())
        call = {
            "function": task.module_path,
            "args": self._package.normalize(args),
            "kwargs": self._package.normalize(kwargs),
            "backend": self.alias,
            "queue": task.queue_name,
            "priority": int(task.priority),
            "run_after": None if run_after is None else run_after.isoformat(),
        }
        data = reports.to_json(call, f"the arguments of {task.module_path} have", reports.MAX_CALL)
        queue, now = self._queue(task.queue_name), int(time.time() * 1000)
        handle = queue._labelled(task.module_path).using(run_after=run_after, priority=call["priority"]).enqueue(data)
        result = _result(task, json.loads(data), TaskRecord(0, handle.id, queue.name, b"", "waiting", now, now), Report())
        enqueued = self._package.signals.task_enqueued
        if handle._deferred is None:
            enqueued.send(type(self), task_result=result)
        else:
            handle._deferred.when_stored.append(partial(enqueued.send_robust, type(self), task_result=result))
        return result

    def get_result(self, result_id: str) -> Any:
        """Return a task with its current state. Raises TaskResultDoesNotExist."""
        missing = self._package.DoesNotExist
        try:
            found = cluster.task_result(str(result_id))
        except InvalidRequest as error:  # ids often come from URLs
            raise missing(str(error)) from None
        try:
            record = found._record()
        except UnknownTask as error:
            raise missing(str(error)) from None
        if not record.name.startswith(_name_of(self.alias, "")):
            raise missing(f"task {record.id!r} belongs to {record.name!r}, not to the backend {self.alias!r}")
        report = reports.report_of(record)
        if (call := reports.call_of(record, report)) is None:
            raise missing(f"task {record.id!r} was cancelled")
        if packages.of_task(task := _find(call["function"])) is None:
            raise missing(f"task {record.id!r} belongs to {call['function']!r}, which is no task in this version of the project")
        return _result(_as_enqueued(task, call), call, record, report)


def queues_among(names: Collection[str]) -> set[str]:
    """Return the names that one of coterie's backends accepts as its queues."""
    return {name for backend in _backends() for name in names if name in backend.queues or not backend.queues}


def known_queues() -> set[str]:
    """Return the queues that `settings.TASKS` lists for coterie's backends."""
    return {name for backend in _backends() for name in backend.queues}


def serve_only(names: Collection[str]) -> None:
    """Let this process run only these of Django's queues. Call this before it works."""
    for backend in _backends():
        for name in names:
            if not backend.queues:
                backend._queue(name)
    _only.update(names)
    for (_, name), queue in _queues.items():
        if name not in _only:
            cluster._functions.tasks.pop(queue.name, None)


def queue_of(name: str) -> str:
    """Return coterie's name for a queue. Django allows more characters."""
    valid = "".join(each if each.isprintable() and each not in " ,;" else "_" for each in name)
    return valid.encode()[:MAX_QUEUE].decode(errors="ignore") or "_"


def _backends() -> list[TaskBackend]:
    return [backend for backend in packages.default().backends.all() if isinstance(backend, TaskBackend)]


def _name_of(alias: str, queue: str) -> str:
    return f"django:{alias}:{queue}"


def _find(path: str) -> Any:
    """Return the task of a path, else whatever has this path, else None.

    It imports only modules of the installed apps, since an import runs code too.
    """
    module, _, name = path.rpartition(".")
    if (
        path not in _declared
        and "__main__" not in module
        and any(f"{module}.".startswith(f"{app.name}.") for app in apps.get_app_configs())
    ):
        try:
            import_module(module)
        except ModuleNotFoundError as error:
            if not f"{module}.".startswith(f"{error.name}."):
                raise
    # A task of another backend gets here with `using(backend=…)`, which only the caller has seen.
    return _declared.get(path) or getattr(sys.modules.get(module), name, None)


def _package_of(task: Any) -> packages.Package:
    return packages.of_task(task) or packages.default()


def _as_enqueued(task: Any, call: dict[str, Any]) -> Any:
    run_after = call["run_after"] and _local(datetime.fromisoformat(call["run_after"]))
    return dataclasses.replace(
        task, backend=call["backend"], queue_name=call["queue"], run_after=run_after, priority=call.get("priority", 0)
    )


def _local(moment: datetime) -> datetime:
    return moment if settings.USE_TZ else timezone.make_naive(moment, timezone.get_default_timezone())


def _moment(milliseconds: int) -> datetime | None:
    return _local(datetime.fromtimestamp(milliseconds / 1000, UTC)) if milliseconds else None


def _result(task: Any, call: dict[str, Any], record: TaskRecord, report: Report) -> Any:
    """Return Django's `TaskResult`."""
    attempts, base = report.attempts, _package_of(task).base
    result = base.TaskResult(
        task=task,
        id=record.id,
        status=base.TaskResultStatus[_STATUS[record.state]],
        enqueued_at=_moment(record.enqueued),
        started_at=_moment(report.started),
        last_attempted_at=_moment(max((each.started for each in attempts), default=0)),
        finished_at=_moment(record.ended) if record.state in ENDED else None,
        args=call["args"],
        kwargs=call["kwargs"],
        backend=call["backend"],
        errors=[base.TaskError(exception_class_path=each.exception, traceback=each.traceback) for each in attempts if each.exception],
        worker_ids=[reports.UNKNOWN_WORKER] * report.omitted + [each.worker for each in attempts],
    )
    object.__setattr__(result, "_return_value", report.value)
    return result


# -- in the thread of an attempt ------------------------------------------------------------------------------------------------------


def _run(call: bytes) -> bytes:
    """Run one attempt of a task of Django. Returns its report."""
    run, given = current_run(), json.loads(call)
    assert run._call is not None and run._call.task is not None and run._call.options is not None
    record, options = run._call.task, run._call.options
    report = reports.report_of(record)
    task = _task_to_run(given, run, report)
    sender, package = type(task.get_backend()), _package_of(task)
    result = _result(task, given, record, report)
    package.signals.task_started.send_robust(sender, task_result=result)

    def finished(state: TaskState) -> None:
        ended = replace(record, state=state, ended=int(time.time() * 1000))
        package.signals.task_finished.send_robust(sender, task_result=_result(task, given, ended, report))

    returned = False
    try:
        context = [package.base.TaskContext(task_result=result)] if task.takes_context else []
        value = task.call(*context, *result.args, **result.kwargs)
        returned = True
        report.value = json.loads(reports.to_json(package.normalize(value), f"the result of {task.module_path} has", reports.MAX_VALUE))
    except BaseException as error:
        if not isinstance(meaning(error), Retry):
            report.fail(error)
        run._notes = report.encode()
        if not run.stopping and (returned or _is_last(meaning(error), record, options)):
            finished("failed")  # here, so that Django logs the traceback
        if returned:  # the work is done, and a retry would repeat it
            raise RejectRecord(f"the result of {task.module_path} can't be stored: {error}") from error
        raise
    if not (run._warned and run.stopping):  # otherwise it may have left work undone, and is repeated
        finished("succeeded")
    report.call = given
    return report.encode()


def _is_last(error: BaseException, record: TaskRecord, options: TaskOptions) -> bool:
    return isinstance(error, RejectRecord) or (record.failures >= options.retries and not isinstance(error, Retry))


def _task_to_run(call: dict[str, Any], run: Run, report: Report) -> Any:
    """Return the task that a call names.

    Raises:
        HandBack: This process doesn't have the function, but another one may during a deploy.
        RejectRecord: It is no task.
    """
    path = call["function"]
    try:
        if packages.of_task(found := _find(path)) is not None:
            return _as_enqueued(found, call)
        if found is not None:
            raise RejectRecord(f"{path!r} is not declared as a task in this process; deploy it with @task, or delete this task")
    except Exception as error:
        report.fail(error)
        run._notes = report.encode()
        raise
    report.withdraw()
    run._notes = report.encode()
    raise HandBack(f"this process has no task {path!r}; deploy a version that has it")
