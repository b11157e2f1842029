"""Runs the attempts of `django.tasks`, and sends their signals.

`task_finished` shows the ending that `get_result` will show, or it is not sent.
"""

from __future__ import annotations

import contextlib
import contextvars
import inspect
import json
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from coterie.actors.errors import PayloadTooLarge, RejectRecord, Retry, meaning
from coterie.actors.host_process import forks, green
from coterie.actors.orm.databases import FreshConnections
from coterie.cluster import Cluster
from coterie.django import packages, reports, results
from coterie.django.reports import Report
from coterie.sdk.calls.core import TaskOptions
from coterie.sdk.calls.green_loops import call_async
from coterie.sdk.calls.hooks import Arguments
from coterie.sdk.calls.run import Run, current_run
from coterie.service.adapter import QueueAttempt, QueueTask
from coterie.state.tasks.commands import TaskRecord
from coterie.taskqueue.tasks.invocation import HandBack
from coterie.transport.interruptions import raise_if_interrupted


class _Called(NamedTuple):
    """A function that has ended. `context` has the variables that the hooks gave it."""

    report: Report
    context: contextvars.Context


_CALLED: Final = contextvars.ContextVar[_Called | None]("coterie_django_called", default=None)  # each attempt has its own context


class Queue(QueueTask):
    """The task of coterie that stands for a queue of Django."""

    def __init__(self, options: TaskOptions, cluster: Cluster, on_commit: bool) -> None:
        super().__init__(_run, options, cluster, on_commit)

    @property
    def around(self) -> list[Callable[[Run], object]]:
        return [self._signal_ending, *super().around]  # outside the application's hooks, which may fail the attempt too

    def arguments_of(self, data: bytes) -> Arguments:
        call = reports.decode_call(data)
        return tuple(call["args"]), call["kwargs"]

    def notes(self, record: TaskRecord, error: BaseException) -> bytes:
        report = reports.report_of(record)
        if (called := _CALLED.get()) is not None:
            report.metadata = called.report.metadata
        if isinstance(error, HandBack):
            report.withdraw()
        elif isinstance(error, _Unstorable):
            report.fail(error.__cause__ or error)
        elif not isinstance(meaning(error), Retry):
            report.fail(error)
        return report.encode()

    def failed_outside(self, record: TaskRecord, error: str) -> None:
        def signal() -> None:
            failed = _ended(record, state="failed", error=error)
            with FreshConnections(last=True):
                _send("task_finished", failed, reports.report_of(failed))

        with contextlib.suppress(RuntimeError):  # the interpreter is exiting, or the system has no thread left
            forks.own_thread("coterie/django", signal).start()

    @contextlib.contextmanager
    def _signal_ending(self, run: Run) -> Iterator[None]:
        attempt = QueueAttempt(run)
        record = attempt.record
        if record.attempt == 1 and self.is_eager:  # its `enqueue` returns only after the last attempt
            _send("task_enqueued", replace(record, state="waiting"), Report())
        try:
            yield
        except BaseException as error:
            if attempt.fails_for_good(error):  # inside `except`, so that Django logs the traceback
                failed = _ended(record, state="failed", result=self.notes(record, error))
                _as_called(partial(_send, "task_finished", failed, reports.report_of(failed)))
            raise
        if attempt.succeeds() and (called := _CALLED.get()) is not None:
            _as_called(partial(_send, "task_finished", _ended(record, state="succeeded"), called.report))


class _Unstorable(RejectRecord):
    """The work is done, so a retry would repeat it, but its result can't be stored."""


_Unstorable.__name__ = "RejectRecord"  # for logs, which should show a name that the manual has


def _run(call: bytes) -> bytes:
    """Run one attempt of a task of Django. Returns its report."""
    given = json.loads(call)
    record = QueueAttempt(current_run()).record
    report = reports.report_of(record)
    task = _task_to_run(given)
    package = results.package_of(task)
    result = results.result_of(task, given, record, report)
    package.send("task_started", type(task.get_backend()), result)
    # Django would run a coroutine on a loop that all greenlets see.
    function = partial(call_async, task.acall) if inspect.iscoroutinefunction(task.func) and green.patcher() else task.call
    try:
        value = function(*package.context(task, result), *result.args, **result.kwargs)
    finally:
        with contextlib.suppress(TypeError, ValueError, PayloadTooLarge):  # `save_metadata` raises these
            report.metadata = stored_metadata(package, getattr(result, "metadata", {}))
        _CALLED.set(_Called(report, contextvars.copy_context()))
    try:
        report.value = json.loads(reports.to_json(package.normalize(value), f"the result of {task.module_path} has", reports.MAX_VALUE))
    except BaseException as error:
        raise _Unstorable(f"the result of {task.module_path} can't be stored: {error}") from error
    report.call = given
    return report.encode()


def stored_metadata(package: packages.Package, metadata: dict[str, Any]) -> dict[str, Any]:
    """Return the metadata of django-tasks 0.11 as a report keeps it."""
    return json.loads(reports.to_json(package.normalize(metadata), "the metadata has", reports.MAX_METADATA)) if metadata else {}


def _task_to_run(call: dict[str, Any]) -> Any:
    """Return the task that a call names.

    Raises:
        HandBack: This process doesn't have the function, but another one may during a deploy.
        RejectRecord: It is no task.
    """
    path = call["function"]
    found = results.find(path)
    if found is None:
        raise HandBack(f"this process has no task {path!r}; deploy a version that has it")
    if packages.of_task(found) is None:
        raise RejectRecord(f"{path!r} is not declared as a task in this process; deploy it with @task, or delete this task")
    return results.as_enqueued(found, call)


def _ended(record: TaskRecord, **fields: Any) -> TaskRecord:
    return replace(record, run=None, ended=int(time.time() * 1000), **fields)


def _as_called(send: Callable[[], None]) -> None:
    """Let receivers see the context variables that the function has seen."""
    called = _CALLED.get()
    (contextvars.copy_context() if called is None else called.context).run(send)


def _send(signal: str, record: TaskRecord, report: Report) -> None:
    call = reports.decode_call(record.arguments)
    try:
        task = _task_to_run(call)
    except Exception as error:  # noqa: BLE001 - the attempt has failed with the same error, and a signal needs the task
        raise_if_interrupted(error)
        return
    results.package_of(task).send(signal, type(task.get_backend()), results.result_of(task, call, record, report))
