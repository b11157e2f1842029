"""Runs a task inside its `enqueue`, for tests.

The encoding, the hooks, the spans and the retries are the real ones. Nothing waits: no delay, back-off, key, limit, batch or transaction.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import sys
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import MappingProxyType
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from coterie.actors.errors import FINAL_FOR_TASKS, CoterieError, IdConflict, RejectRecord, Retry, describe
from coterie.actors.sender import Attempt
from coterie.sdk.calls.core import Call
from coterie.sdk.calls.green_loops import call_async, private_loop
from coterie.sdk.calls.run import CURRENT, Run
from coterie.state import checks
from coterie.state.messages import random_id
from coterie.state.tasks.commands import HOOK_PREFIX, Assignment, Enqueue, Progress, TaskRecord, id_conflict
from coterie.state.tasks.ids import is_repeat
from coterie.taskqueue.tasks.invocation import Scope, explain
from coterie.taskqueue.tasks.task import AnyTask, local_run
from coterie.transport.interruptions import raise_if_interrupted
from coterie.transport.logs import Log

LOG: Final = Log("coterie.functions")
MAX_POSTPONED: Final = 100  # A task may raise `Retry` this many times. Without a limit, a test that waits for the task would hang.
MAX_RECORDS: Final = 10_000  # The records are limited, because a development server may stay in eager mode for weeks.
WORKER: Final = "eager"  # This name stands in for the node and the process of an eager task.


class EagerTasks:
    """The eager mode of a cluster object. See `eager_mode.EagerMode`."""

    def __init__(self, tasks: Mapping[str, AnyTask], propagates: bool = False) -> None:
        self.tasks = tasks  # These are the tasks of the cluster object, by name.
        self.propagates = propagates  # If this is true, `enqueue` raises the exception of a task that has failed permanently.
        self.records: OrderedDict[str, TaskRecord] = OrderedDict()

    def run(self, task: AnyTask, command: Enqueue) -> None:
        """Run a task to its end in this thread, and then the hooks for its failure."""
        eager = _Eager(self, task, command)
        while eager.is_open:
            contextvars.Context().run(eager.attempt)  # As in a worker, only the hooks carry the caller's variables.
        for hook, call in eager.hook_calls():
            self.run(hook, call)
        eager.propagate()

    async def arun(self, task: AnyTask, command: Enqueue) -> None:
        """Do the same for a coroutine. An `async` function runs on its event loop."""
        if not inspect.iscoroutinefunction(task.defined):
            # Django has the transaction of a coroutine in the thread of `sync_to_async`.
            plain = partial(self.run, task, command)
            await (sys.modules["asgiref.sync"].sync_to_async(plain)() if _uses_django() else asyncio.to_thread(plain))
            return
        eager = _Eager(self, task, command)
        while eager.is_open:
            await asyncio.create_task(eager.attempt_async(), context=contextvars.Context())
        for hook, call in eager.hook_calls():
            await self.arun(hook, call)
        eager.propagate()

    def store(self, record: TaskRecord) -> None:
        self.records[record.id] = record
        if len(self.records) > MAX_RECORDS:
            self.records.popitem(last=False)


class _Eager:
    """One task on its way from `waiting` to its ending."""

    def __init__(self, mode: EagerTasks, task: AnyTask, command: Enqueue) -> None:
        checks.check(command)
        self._mode = mode
        self._task = task
        self._error: BaseException | None = None  # The task has failed permanently with this error.
        self._record = TaskRecord(0, command.id, command.task, command.arguments, "waiting", command.time, command.due, command.order_key)
        earlier = mode.records.get(command.id)
        self._is_new = earlier is None or earlier.state == "cancelled" or (earlier.state == "succeeded" and not task.options.keep)
        if self._is_new:
            self._change(trace=command.trace, label=command.label, headers=command.headers, priority=command.priority)
            self._change(module=command.module, call=command.call)
            if 0 < command.expires <= command.time:
                self._end("cancelled", error="it expired before it could start", arguments=b"")
        elif earlier is not None and not is_repeat(command, earlier):
            raise IdConflict(f"task {command.task!r}: {id_conflict(command.id, command.task, earlier.name)}")

    @property
    def is_open(self) -> bool:
        return self._is_new and self._record.state == "waiting"

    def attempt(self) -> None:
        with self._attempting() as values:
            value = self._call()
            values.append(_wait_for(value) if inspect.isawaitable(value) else value)

    async def attempt_async(self) -> None:
        with self._attempting() as values:
            values.append(await self._call())

    def hook_calls(self) -> Iterator[tuple[AnyTask, Enqueue]]:
        """Yield the tasks of the `on_task_failed` hooks, if this one has failed."""
        failed = self._record
        if self._error is not None and not failed.name.startswith(HOOK_PREFIX):
            for name in self._task._failure_hooks:
                command = Enqueue(random_id(), name, msgspec.msgpack.encode(failed), due=failed.ended, time=failed.ended)
                yield self._mode.tasks[name], command._replace(label=failed.label or failed.name, headers=failed.headers)

    def propagate(self) -> None:
        if self._error is not None and self._mode.propagates:
            raise self._error

    def _call(self) -> Any:
        args, kwargs = self._task.codec().decode(self._record.arguments)
        return self._task.function(*args, **kwargs)

    @contextlib.contextmanager
    def _attempting(self) -> Iterator[list[object]]:
        """Surround the call of the function. The block appends its result to the list."""
        call, run = self._begin()
        values: list[object] = []
        CURRENT.set(run)
        try:
            with Attempt(call.describe_sender), Scope(call, run, self._task.around).entered():
                yield values
        except (Exception, SystemExit) as error:  # noqa: BLE001
            # Other exceptions, such as Ctrl+C and `pytest.fail`, are meant for the caller.
            raise_if_interrupted(error)
            self._failed(call, error)
        else:
            self._succeeded(call, values[0])

    def _begin(self) -> tuple[Call, Run]:
        number = self._record.attempt + 1
        options = self._task.options
        self._change(state="running", attempt=number, run=Assignment(WORKER, WORKER, number, options.ttl, 0.0, _now()))
        record = self._record
        call = Call("task", record.name, record.id, record.due, number, number, record, options)
        run = local_run(record.label or record.name)
        run.id = record.id
        run.attempt = run.token = number
        run.headers = MappingProxyType(record.headers or {})
        run._call = call
        run._on_progress = self._report
        return call, run

    def _report(self, progress: Progress) -> None:
        self._change(progress=progress)

    def _succeeded(self, call: Call, value: object) -> None:
        try:
            self._end("succeeded", result=self._task.codec().encode_result(value), error="", arguments=b"")
        except Exception as error:  # noqa: BLE001 - The result's own methods run here.
            raise_if_interrupted(error)
            text = str(error) if isinstance(error, CoterieError) else describe(error)
            LOG.warning("%s has succeeded, but its result is not stored: %s", str(call), text)
            self._end("succeeded", result=b"", error=text, arguments=b"")

    def _failed(self, call: Call, error: BaseException) -> None:
        record = self._record
        if isinstance(error, Retry) and record.attempt - record.failures > MAX_POSTPONED:
            cause = error
            error = RejectRecord(f"it has raised Retry {MAX_POSTPONED} times, and the eager mode doesn't wait; test it without that mode")
            error.__cause__ = cause
        text = explain(error)
        failures = record.failures + (not isinstance(error, Retry))
        self._change(state="waiting", run=None, error=text, failures=failures, result=self._task._notes(record, error) or record.result)
        if isinstance(error, FINAL_FOR_TASKS) or failures > self._task.options.retries:
            LOG.error("%s failed in attempt %d: %s", str(call), record.attempt, text, exc_info=error)
            self._error = error
            self._end("failed")
        elif not isinstance(error, Retry):
            LOG.warning("%s failed in attempt %d, and it will be retried: %s", str(call), record.attempt, text, exc_info=error)

    def _end(self, state: str, **fields: object) -> None:
        self._change(state=state, run=None, ended=_now(), **fields)

    def _change(self, **fields: Any) -> None:
        self._record = replace(self._record, **fields)
        self._mode.store(self._record)


def _now() -> int:
    return int(time.time() * 1000)


def _uses_django() -> bool:
    return "django.db" in sys.modules and "asgiref.sync" in sys.modules


def _wait_for(awaitable: Awaitable[object]) -> object:
    """Run a coroutine for a plain caller."""

    async def awaited() -> object:
        return await awaitable

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:  # The caller blocks its own event loop, so the coroutine needs another thread.
        with ThreadPoolExecutor(1) as other:
            return other.submit(contextvars.copy_context().run, _on_new_loop, awaited).result()
    if _uses_django():  # With `async_to_sync`, the coroutine's queries return to this thread and its transaction.
        return call_async(awaited)
    return _on_new_loop(awaited)


def _on_new_loop(function: Callable[[], Any]) -> object:
    # Unlike `asyncio.run`, this runner leaves the thread's own loop alone.
    with private_loop(), asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        return runner.run(function())
