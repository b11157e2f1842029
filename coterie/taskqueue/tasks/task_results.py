"""`TaskResult`: follows one task from any process."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Final

import msgspec
import pykka

from coterie.actors import errors
from coterie.actors.errors import Indeterminate, InvalidRequest, NoQuorum, NotLeader, Overloaded, TaskTimeout, describe
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.runtime.arguments import plain
from coterie.actors.runtime.durations import seconds
from coterie.proto.packing import pack
from coterie.proto.record_batch import MAX_NAME
from coterie.sdk.calls import shutdown
from coterie.sdk.calls.run import CURRENT
from coterie.sdk.link import Link, first_call
from coterie.state.checks import check
from coterie.state.codec import decode_result
from coterie.state.commands import Counted
from coterie.state.messages import StateCommand, StateRead, request
from coterie.state.tasks.commands import ENDED, ChangeTasks, Enqueue, Progress, TaskRecord, TaskState, decode_task
from coterie.taskqueue.tasks import deferred, eager_mode, waits
from coterie.taskqueue.tasks.deferred import Deferred

LONGEST_WAIT: Final = 5.0  # The node holds one request for a result for at most this many seconds.
LEADER_PATIENCE: Final = 2.0  # A read may take this many seconds, even if the caller's timeout is shorter.
PAUSE: Final = 0.1  # A failed read is repeated after this many seconds.
# A read gets these errors while nodes start, stop, hang or elect a leader.
_PASSING: Final = (NoQuorum, NotLeader, Indeterminate, Overloaded, errors.Unreachable, errors.StorageError, pykka.ActorDeadError)


class _Unanswered(TaskTimeout, NoQuorum):
    """The time for a result has passed while the cluster did not answer."""


class _Busy(TaskTimeout, Overloaded):
    """The time for a result has passed while the cluster was too busy to answer."""


class _UnansweredOrBusy(_Unanswered, _Busy):
    """The time for a result has passed before the node could tell which."""


_UnansweredOrBusy.__name__ = _Unanswered.__name__ = _Busy.__name__ = "TaskTimeout"  # Logs should show the name that the manual documents.


class TaskResult[R]:
    """A task in the cluster. `enqueue` and `cluster.task_result(id)` return one.

    Each method asks the cluster. Those that begin with `a` are the same for asyncio.
    If a batch or the transaction of a `TestCase` still holds the task back, each method sends it first.
    While the task waits for another transaction, it counts as `waiting` or `delayed`, and `result` raises.

    Attributes:
        id: The id of the task.
    """

    def __init__(self, task: str | Deferred, node: Callable[[], Link], decode: Callable[[str, bytes], R]) -> None:
        self._deferred = task if isinstance(task, Deferred) else None
        self.id: str = task.id if isinstance(task, Deferred) else plain(task)
        # A usual id skips `check`, which is slow.
        is_usual = isinstance(self.id, str) and self.id.isascii() and 0 < len(self.id) <= MAX_NAME
        if self._deferred is None and not is_usual:
            check(Enqueue(self.id, "task", b""))
        self._node, self._decode = node, decode
        self._maker = CURRENT.get(None)
        mode = eager_mode.mode_of(node)
        # For an eager task, the eager mode answers in place of the cluster.
        self._eager = mode if mode is not None and self.id in mode.records else None

    def __repr__(self) -> str:
        return f"TaskResult({self.id!r})"

    def result(self, timeout: str | float | timedelta | None = None) -> R:
        """Wait until the task has ended, and return what its function returned.

        Args:
            timeout: How long to wait. None: without a limit.

        Raises:
            InvalidRequest: The task still waits for the commit of its transaction.
            TaskFailed: The task has failed for good. `TaskCancelled` is a subclass.
            TaskTimeout: The task has not ended in time. It continues. Without an answer at the end, this is also a `NoQuorum` or `Overloaded`.
            AlreadyApplied: The task has succeeded and its id still counts, but its result has gone.
            UnknownTask: The cluster has no such task, or no longer keeps anything of it.
        """
        until = _deadline(timeout)
        self._refuse_uncommitted()
        self._send()
        with waits.Wait(waits.waiter(self._maker), blocks=True) as wait:
            while True:
                try:
                    task = self._found(self._ask(self._wait(wait.limit(until)), is_wait=True))
                except _PASSING as error:
                    time.sleep(self._pause_after(error, until))
                    continue
                if task.state in ENDED or time.monotonic() >= until:
                    return self._value(self._polled(task))
                wait.goes_on(task)

    async def aresult(self, timeout: str | float | timedelta | None = None) -> R:
        """Wait until the task has ended, and return its result. See `result`."""
        import asyncio  # The import costs nothing here, because the caller has already loaded asyncio.

        until = _deadline(timeout)
        self._refuse_uncommitted()
        await self._asend()
        with waits.Wait(waits.waiter(self._maker), blocks=False) as wait:
            while True:
                try:
                    task = self._found(await self._aask(self._wait(wait.limit(until)), is_wait=True))
                except _PASSING as error:
                    await asyncio.sleep(self._pause_after(error, until))
                    continue
                if task.state in ENDED or time.monotonic() >= until:
                    return self._value(self._polled(task))
                wait.goes_on(task)

    def status(self) -> TaskState:
        """Return `delayed`, `waiting`, `running`, `succeeded`, `failed` or `cancelled`.

        Raises UnknownTask.
        """
        return self._record().state

    def _record(self) -> TaskRecord:
        if (held := self._uncommitted()) is not None:
            return held
        self._send()
        return self._polled(self._found(self._ask(StateRead("task", pack((self.id,))))))

    async def astatus(self) -> TaskState:
        """Return the state of the task. See `status`."""
        return (await self._arecord()).state

    async def _arecord(self) -> TaskRecord:
        if (held := self._uncommitted()) is not None:
            return held
        await self._asend()
        return self._polled(self._found(await self._aask(StateRead("task", pack((self.id,))))))

    def _polled(self, task: TaskRecord) -> TaskRecord:
        waits.polled(waits.waiter(self._maker), task)
        return task

    def progress(self) -> Progress | None:
        """Return what the latest attempt has last passed to `Run.report`, or None.

        It has `done`, `total` and `text`. Raises UnknownTask.
        """
        return self._record().progress

    async def aprogress(self) -> Progress | None:
        """Return the progress of the task. See `progress`."""
        return (await self._arecord()).progress

    def cancel(self, *, force: bool = False) -> bool:
        """Cancel the task. Returns True only if no attempt has ever begun, and none will.

        A running function is asked to stop: `run.stopping` is set, and a coroutine is cancelled. It is not retried.

        Args:
            force: With `process=True`, also kill the child process if the function has not ended after its `grace`.
        """
        self._send(to_cancel=True)
        return self._eager is None and decode_result(self._ask(self._cancellation(force)).result) == Counted(1)

    async def acancel(self, *, force: bool = False) -> bool:
        """Cancel the task. See `cancel`."""
        await self._asend(to_cancel=True)
        return self._eager is None and decode_result((await self._aask(self._cancellation(force))).result) == Counted(1)

    def _uncommitted(self) -> TaskRecord | None:
        """Return what the cluster would know of a task that waits for a commit."""
        task = self._deferred or deferred.find(self.id)
        if task is None or (command := task.uncommitted()) is None:
            return None
        state: TaskState = "delayed" if command.due > command.time else "waiting"
        return TaskRecord(0, command.id, command.task, command.arguments, state, command.time, command.due, label=command.label)

    def _refuse_uncommitted(self) -> None:
        if (task := self._uncommitted()) is not None:
            raise InvalidRequest(
                f"task {task.label or task.name} ({task.id}) is sent only when its transaction commits, so it can't have a result yet; "
                "wait for it after the atomic block, or give its function on_commit=False"
            )

    def _send(self, to_cancel: bool = False) -> None:
        if (task := self._deferred or deferred.find(self.id)) is not None:
            deferred.run(task.sending(to_cancel))

    async def _asend(self, to_cancel: bool = False) -> None:
        if (task := self._deferred or deferred.find(self.id)) is not None:
            await deferred.arun(task.sending(to_cancel))

    def _pause_after(self, error: Exception, until: float) -> float:
        """Return the seconds before the next read, or raise if there is none."""
        if isinstance(error, shutdown.ServerStopping):
            raise error
        if isinstance(error, pykka.ActorDeadError) and not self._node().is_alive():  # This process has stopped its cluster object.
            raise error
        if (left := until - time.monotonic()) <= 0:
            kind = _Busy if isinstance(error, Overloaded) else _Unanswered
            if isinstance(error, errors.NoQuorumOrOverloaded):
                kind = _UnansweredOrBusy
            raise kind(f"the state of task {self.id!r} is unknown: {describe(error)}; wait longer") from error
        return min(left, PAUSE)

    def _ask(self, message: StateCommand | StateRead, is_wait: bool = False) -> Any:
        if self._eager is not None:
            return msgspec.msgpack.encode(self._eager.records.get(self.id))
        node = first_call.within(message.timeout, self._node)
        if is_wait and shutdown.may_hold_server():
            return shutdown.until_server_stops(node.ask(message, block=False)).get()
        return node.ask(message)

    async def _aask(self, message: StateCommand | StateRead, is_wait: bool = False) -> Any:
        if self._eager is not None:
            return self._ask(message)
        with IMPORTING:  # The import is local, so that a service without coroutines never loads asyncio.
            from coterie.sdk.futures import resolved
        answer = self._node().ask(message, block=False)
        return await resolved(shutdown.until_server_stops(answer) if is_wait else answer)

    def _cancellation(self, force: bool) -> StateCommand:
        return request(ChangeTasks("cancel", self.id, time=int(time.time() * 1000), force=bool(force)))

    def _wait(self, until: float) -> StateRead:
        wait = max(0.0, min(until - time.monotonic(), LONGEST_WAIT))
        return StateRead("await_task", pack((self.id, wait)), wait + LEADER_PATIENCE)

    def _found(self, answer: bytes) -> TaskRecord:
        task: TaskRecord | None = decode_task(answer)
        if task is None:
            raise errors.UnknownTask(
                f"task {self.id!r} is unknown: it was never enqueued, was deleted, or ended longer ago than its `keep`"
            )
        return task

    def _value(self, task: TaskRecord) -> R:
        if task.is_gone:
            raise errors.AlreadyApplied(
                f"task {task.id!r} has succeeded, but {task.error}; read it earlier, or raise the function's `keep`"
            )
        what = f"task {task.label or task.name} ({task.id})"
        if task.state == "cancelled":
            raise errors.TaskCancelled(f"{what} was cancelled: {task.error}" if task.error else f"{what} was cancelled")
        if task.state == "failed":
            advice = "; `coterie tasks retry` runs it again" if self._eager is None else ""  # No node knows an eager task.
            raise errors.TaskFailed(f"{what} failed in attempt {task.attempt}: {task.error}{advice}")
        if task.state != "succeeded":
            last = f" (last error: {task.error})" if task.error else ""
            raise TaskTimeout(f"{what} is still {task.state}{last}; wait longer, or see `coterie tasks` for why")
        if task.error:
            raise errors.UndecodablePayload(f"{what} has succeeded, but its result was not stored: {task.error}")
        return self._decode(task.name, task.result)


def _deadline(timeout: object) -> float:
    try:
        return math.inf if timeout is None else time.monotonic() + seconds(timeout)
    except ValueError as error:
        raise InvalidRequest(f"timeout={timeout!r}: {error}") from None
