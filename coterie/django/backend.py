"""A backend for `django.tasks`, and for its backport `django_tasks`.

Each queue is one task of coterie, whose argument names the function. So `concurrency` limits a queue, and its tasks start by priority and then in order.
Each command creates the backend and declares tasks, so only the methods that need the cluster import it.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Collection, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone

from coterie.actors.errors import InvalidRequest, UnknownTask
from coterie.actors.host_process.forks import ProcessLock
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.orm.thread_connections import outside_loop
from coterie.actors.runtime.durations import LONGEST
from coterie.django import loading, packages, transactions
from coterie.django.options import lower_keys
from coterie.django.postponed import postpone
from coterie.taskqueue.tasks.options import DEFAULT_QUEUE, MAX_QUEUE, option_values

if TYPE_CHECKING:
    from coterie.cluster import Cluster
    from coterie.django.attempts import Queue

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

# Django creates a backend for each thread, so the state of the process is here.
_queues: Final[dict[tuple[str, str], Queue]] = {}  # by the names of backend and queue
_only: Final[set[str]] = set()  # the queues that this process runs; empty: all
_adding: Final = ProcessLock()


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
        packages.check()
        self._package = packages.of_caller()
        self.task_class = self._package.Task
        given = lower_keys(f"TASKS[{alias!r}]['OPTIONS']", params.get("OPTIONS", {}))
        if unknown := sorted(given.keys() - DEFAULTS.keys()):
            raise ImproperlyConfigured(f"settings.TASKS[{alias!r}] has no option {unknown[0]!r}; the options are {', '.join(DEFAULTS)}")
        self._options = DEFAULTS | {"on_commit": params.get("ENQUEUE_ON_COMMIT", True)} | given  # the name in earlier django-tasks
        self._on_commit = transactions.checked(f"TASKS[{alias!r}]", self._options.pop("on_commit"))
        self._checked: dict[str, Queue] = {}  # These queues were made with this backend's options. The key is Django's name.
        in_children = self._options["process"]
        if isinstance(in_children, _LISTS) and self.queues and (unknown := [name for name in in_children if name not in self.queues]):
            raise ImproperlyConfigured(f"settings.TASKS[{alias!r}]: PROCESS names {unknown[0]!r}, which is not in QUEUES; add it there")
        for name in sorted(self.queues) or [DEFAULT_QUEUE]:
            self._declare(name)

    def _declare(self, queue: str) -> None:
        """Check a queue's options, and add it to the cluster once that is imported."""
        name = _name_of(self.alias, queue)
        with self._as_settings():
            values = option_values(name, self._options_of(queue))
        # Only the cluster's own check can judge an unusual name or lease.
        is_usual = name.isprintable() and len(name.encode()) <= MAX_QUEUE and 0 < values["ttl"] <= LONGEST
        if not (is_usual and postpone((self.alias, queue), partial(self._queue_in, queue))):
            self._queue(queue)

    def _queue(self, name: str) -> Queue:
        """Return the task of coterie for a queue, and let this process run it."""
        queue = self._checked.get(name)
        if queue is None or queue is not _queues.get((self.alias, name)):  # A backend with other settings may have replaced it.
            queue = self._checked[name] = self._queue_in(name, loading.project_cluster())
        return queue

    def _queue_in(self, name: str, cluster: Cluster) -> Queue:
        with IMPORTING:
            from coterie.django.attempts import Queue
            from coterie.taskqueue.tasks.task import options_of

        with self._as_settings():
            options = options_of(_name_of(self.alias, name), **self._options_of(name))
        with _adding():
            queue = _queues.get((self.alias, name))
            if queue is None or not queue.was_made_with(options, self._on_commit):  # tests may override the settings
                queue = _queues[self.alias, name] = Queue(options, cluster, self._on_commit)
                if not _only or name in _only:
                    queue.serve()
        return queue

    def _options_of(self, queue: str) -> dict[str, Any]:
        given = self._options | {"queue": queue_of(queue)}
        if isinstance(given["process"], _LISTS):
            given["process"] = queue in given["process"]
        return given

    @contextlib.contextmanager
    def _as_settings(self) -> Iterator[None]:
        """Report an invalid option as an error in the settings."""
        try:
            yield
        except InvalidRequest as error:
            raise ImproperlyConfigured(f"settings.TASKS[{self.alias!r}]: {error}") from None

    def validate_task(self, task: Any) -> None:
        """Raise InvalidTask for a task that can't run. Django calls this for each one."""
        self._package.Backend.validate_task(self, task)  # each package has its own exception
        packages.DECLARED[task.module_path] = task
        if (self.alias, task.queue_name) not in _queues:  # with empty QUEUES, any name is valid
            self._declare(task.queue_name)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Enqueue a task. Returns when a quorum has it on disk.

        Inside a transaction or a batch, it checks the call and returns at once.

        Raises:
            TypeError, ValueError, PayloadTooLarge: The arguments are no JSON, or too large.
            CoterieError: See `Task.enqueue`.
        """
        with IMPORTING:
            from coterie.django import reports, results
            from coterie.service import adapter
            from coterie.state.tasks.commands import TaskRecord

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
        queue = self._queue(task.queue_name).for_call(task.module_path, getattr(task, "enqueue_on_commit", None))  # up to django-tasks 0.9
        now = int(time.time() * 1000)
        handle = queue.using(run_after=run_after, priority=call["priority"]).enqueue(data)
        if queue.is_eager:
            return self.get_result(handle.id)
        result = results.result_of(task, json.loads(data), TaskRecord(0, handle.id, queue.name, b"", "waiting", now, now), reports.Report())
        signal = partial(self._package.send, "task_enqueued", type(self), result)
        if adapter.is_held(handle):
            adapter.when_stored(handle, signal)
        else:
            signal(robust=False)
        return result

    async def aenqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Like `enqueue`, for a coroutine."""
        with IMPORTING:
            from coterie.actors.orm.databases import loop_is_in_atomic_block

        if self._on_commit and loop_is_in_atomic_block():  # Django would use another thread, which doesn't see that transaction.
            with outside_loop():
                return self.enqueue(task, args, kwargs)
        return await self._package.Backend.aenqueue(self, task, args, kwargs)

    def save_metadata(self, result_id: str, metadata: dict[str, Any]) -> None:
        """Check the metadata of django-tasks 0.11. The end of the attempt stores it."""
        with IMPORTING:
            from coterie.django.attempts import stored_metadata
            from coterie.sdk.calls.run import CURRENT

        run = CURRENT.get(None)
        if run is None or run.id != result_id:
            raise NotImplementedError("coterie stores only the metadata of a task's own context; change context.metadata in the task")
        stored_metadata(self._package, metadata)

    def check(self, **kwargs: Any) -> list[Any]:
        """Find no faults. Up to django-tasks 0.9, the base class demands a database."""
        return []

    def get_result(self, result_id: str) -> Any:
        """Return a task with its current state. Raises TaskResultDoesNotExist."""
        with IMPORTING:
            from coterie.django import reports, results
            from coterie.service import adapter

        missing = self._package.DoesNotExist
        try:
            found = loading.project_cluster().task_result(str(result_id))
        except InvalidRequest as error:  # ids often come from URLs
            raise missing(str(error)) from None
        try:
            record = adapter.record_of(found)
        except UnknownTask as error:
            raise missing(str(error)) from None
        if not record.name.startswith(_name_of(self.alias, "")):
            raise missing(f"task {record.id!r} belongs to {record.name!r}, not to the backend {self.alias!r}")
        report = reports.report_of(record)
        if (call := reports.call_of(record, report)) is None:
            raise missing(f"task {record.id!r} was cancelled")
        if packages.of_task(task := results.find(call["function"])) is None:
            raise missing(f"task {record.id!r} belongs to {call['function']!r}, which is no task in this version of the project")
        return results.result_of(results.as_enqueued(task, call), call, record, report)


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
            queue.withdraw()


def queue_of(name: str) -> str:
    """Return coterie's name for a queue. Django allows more characters."""
    valid = "".join(each if each.isprintable() and each not in " ,;" else "_" for each in name)
    return valid.encode()[:MAX_QUEUE].decode(errors="ignore") or "_"


def _backends() -> list[TaskBackend]:
    return [backend for backend in packages.default().backends.all() if isinstance(backend, TaskBackend)]


def _name_of(alias: str, queue: str) -> str:
    return f"django:{alias}:{queue}"
