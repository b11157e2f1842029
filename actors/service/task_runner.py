"""The actor that runs this process's tasks, and the threads for them."""

from __future__ import annotations

import contextlib
import contextvars
import queue
import random
import threading
import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, NamedTuple

import pykka
from opentelemetry.trace import SpanKind

from coterie.actors.errors import InvalidRequest, PayloadTooLarge, RejectRecord, Retry, describe
from coterie.actors.runtime import LATER, Actor, LightFuture, clock, forks
from coterie.actors.runtime.databases import FreshConnections, close_old_connections
from coterie.actors.runtime.durations import seconds
from coterie.actors.service.holder import HolderPorts, Item
from coterie.actors.service.run import CURRENT, Run
from coterie.actors.service.task import Task, attributes
from coterie.actors.service.task_runs import Attempt, Ending, TaskPorts, TaskRuns
from coterie.actors.state.commands import MAX_TEXT
from coterie.actors.state.messages import OwnedChanges, TaskChanges, WatchOwned
from coterie.actors.tracing import TRACING, from_text

IDLE_TIME: Final = 60.0  # seconds after which a thread without work ends
LEAVE_TIMEOUT: Final = 3.0  # seconds to report the end of attempts when the process stops, in addition to their grace period

AnyTask = Task[..., Any, Any]


class _Ended(NamedTuple):
    attempt: Attempt
    ending: Ending


class _Confirm(NamedTuple):
    """Ask the node whether this process still has an attempt. Returns a bool."""

    item: Item


class _Leave:
    """The process is stopping. Returns True when all its attempts have ended."""


class _Threads:
    """Runs each call in an idle thread, or in a new one."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._calls: queue.SimpleQueue[Callable[[], Callable[[], object]] | None] = queue.SimpleQueue()
        self._idle = threading.Semaphore(0)
        self._started = 0

    def run(self, call: Callable[[], Callable[[], object]]) -> None:
        """Run `call`, and then its result, once the thread counts as idle again."""
        if not self._idle.acquire(blocking=False):
            forks.own_thread(self._name, self._serve).start()
            self._started += 1
        self._calls.put(call)

    def _serve(self) -> None:
        while True:
            try:
                call = self._calls.get(timeout=IDLE_TIME)
            except queue.Empty:
                if not self._idle.acquire(blocking=False):  # a call is on its way
                    continue
                call = None
            if call is None:
                close_old_connections(everything=True)
                return
            report = contextvars.Context().run(call)  # no attempt sees the variables of an earlier one
            self._idle.release()
            report()

    def stop(self) -> None:
        for _ in range(self._started):
            self._calls.put(None)


RunnerMessage = AnyTask | TaskChanges | OwnedChanges | _Ended | _Confirm | _Leave


class TaskRunner(Actor[RunnerMessage]):
    """Runs the `TaskRuns` of this process.

    Args:
        ref: The reference of the node.
        loop: Calls the functions. See `functions.EventLoop`.
    """

    concern = "tasks"

    def __init__(self, node: str, ref: Any, loop: Any, tasks: Sequence[AnyTask]) -> None:
        super().__init__(node)
        self._node_ref, self._loop, self._process = ref, loop, ref.process
        self.tasks = {task.name: task for task in tasks}
        self._threads = _Threads(f"{node}/task")
        holder = HolderPorts(clock.now, partial(ref.ask, block=False), self.when_done)
        self._runs = TaskRuns(node, self._process, holder, TaskPorts(time.time, random.Random().random, self._start, self.log))

    def on_start(self) -> None:
        self._node_ref.ask(WatchOwned(self._process, self.ref, "task"), block=False)
        for task in self.tasks.values():
            self._runs.add(task.options)
        self.flush()

    def on_restart(self) -> None:
        """Continue with the same attempts."""

    def on_stop(self) -> None:
        self._runs.stop()
        self._threads.stop()

    def on_receive(self, message: RunnerMessage) -> object:
        if isinstance(message, _Ended):
            self._runs.ended(*message)
        elif isinstance(message, TaskChanges):
            self._runs.changed(message)
        elif isinstance(message, Task):
            self.tasks[message.name] = message
            self._runs.add(message.options)
        elif isinstance(message, _Confirm):
            self._runs.holder.confirm(message.item, self.reply_to or LightFuture())
            return LATER
        elif isinstance(message, _Leave):
            self._runs.leave(self.reply_to or LightFuture())
            return LATER
        return None  # a node of version 0.1.0 sends OwnedChanges

    def on_wake(self, now: float) -> None:
        self._runs.wake()

    def flush(self) -> None:
        self._runs.flush()
        self.wake_at(clock.for_timer(self._runs.wake_at))

    def _start(self, attempt: Attempt) -> None:
        record = attempt.task
        run = Run(record.id, datetime.fromtimestamp(record.due / 1000, UTC), record.attempt, attempt.token, attempt, self._confirm)
        attempt.stopping.on_done(run._cancel)
        try:
            self._threads.run(partial(self._run, self.tasks[record.name], attempt, run))
        except RuntimeError as error:  # the system refused to create a thread
            self.ref.send(_Ended(attempt, Ending("raised", error=describe(error))))

    # -- in the thread of an attempt --------------------------------------------------------------------------------------------

    def _confirm(self, item: Item) -> bool:
        with contextlib.suppress(pykka.ActorDeadError):
            return bool(self.ref.ask(_Confirm(item)))
        return False

    def _run(self, task: AnyTask, attempt: Attempt, run: Run) -> Callable[[], object]:
        """Call the function. Returns the function that reports its end."""
        CURRENT.set(run)
        try:
            with FreshConnections(), _traced(attempt):
                args, kwargs = task.codec().decode(attempt.task.arguments)
                value = self._loop.call(partial(task.function, *args, **kwargs), began=run._began_async)
        except BaseException as error:  # noqa: BLE001 - this is application code; the attempt counts as failed
            ending = self._failed(attempt, error)._replace(data=run._notes)
        else:
            ending = self._succeeded(task, attempt, value)
        return partial(self.ref.send, _Ended(attempt, ending))

    def _succeeded(self, task: AnyTask, attempt: Attempt, value: Any) -> Ending:
        try:
            return Ending("succeeded", task.codec().encode_result(value))
        except (InvalidRequest, PayloadTooLarge, RecursionError, ValueError) as error:  # the work is done, so a retry would repeat it
            self.log.warning("the task %s (%s) has succeeded, but its result is not stored: %s", task.name, attempt.task.id, error)
            return Ending("succeeded", error=_storable(str(error)))

    def _failed(self, attempt: Attempt, error: BaseException) -> Ending:
        record, text = attempt.task, _storable(describe(error))
        if isinstance(error, Retry):
            try:
                return Ending("postponed", error=text, after=None if error.after is None else seconds(error.after))
            except ValueError as invalid:
                text = _storable(f"Retry(after={error.after!r}): {invalid}")
        if not attempt.stopping.done:
            last = isinstance(error, RejectRecord) or record.failures >= attempt.options.retries
            then = "it is kept for `clusterctl tasks retry`" if last else "it will be retried"
            log = self.log.error if last else self.log.warning
            log("the task %s (%s) failed in attempt %d, and %s: %s", record.name, record.id, record.attempt, then, text, exc_info=error)
        return Ending("rejected" if isinstance(error, RejectRecord) else "raised", error=text)


def _traced(attempt: Attempt) -> contextlib.AbstractContextManager[object]:
    if not TRACING.refresh():
        return contextlib.nullcontext()
    record = attempt.task
    parent = from_text(record.trace) if record.trace else None
    more = attributes(record.name, record.id) | {"coterie.attempt": record.attempt}
    return TRACING.current(TRACING.start(f"run {record.name}", SpanKind.CONSUMER, [parent] if parent is not None else [], more))


def _storable(text: str) -> str:
    return text[:MAX_TEXT].encode(errors="replace").decode()


def begin_to_leave(runner: Any) -> Callable[[], None]:
    """Stop taking tasks. Returns a function that waits, and stops the runner."""
    actor, left = runner.actor, runner.ask(_Leave(), block=False)
    until = time.monotonic() + max((task.options.grace for task in tuple(actor.tasks.values())) if actor else (0.0,)) + LEAVE_TIMEOUT

    def finish() -> None:
        with contextlib.suppress(
            pykka.Timeout, pykka.ActorDeadError
        ):  # without a quorum, the cluster repeats the attempts after their `ttl`
            left.get(timeout=until - time.monotonic())
        runner.stop(block=False)

    return finish
