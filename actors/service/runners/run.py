"""The run of a job or the attempt of a task, as its function sees it."""

from __future__ import annotations

import contextlib
import numbers
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from datetime import datetime
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from coterie.actors.errors import InvalidRequest, RunLost
from coterie.actors.runtime import LightFuture
from coterie.actors.service.holder import Flag, Item, LostFlag
from coterie.actors.state.task_commands import MAX_SHORT, Progress

if TYPE_CHECKING:
    from coterie.actors.service.runners.core import Call


# Gives up a function's place while it waits for a task of the given name. Returns a function that asks for the place again.
OnWait = Callable[[str], Callable[[], LightFuture]]

# The runners of this process. Each gets a wait by a thread without a `Run`, and whether its task has still not started.
ON_FOREIGN_WAIT: Final[list[Callable[[object, bool], object]]] = []


class _Stopping(Flag):
    """A flag that remembers whether somebody has found it set."""

    seen = False

    def is_set(self) -> bool:
        self.seen |= (found := super().is_set())
        return found

    def wait(self, timeout: float | None = None) -> bool:
        self.seen |= (found := super().wait(timeout))
        return found


class Run:
    """One run of a job, or one attempt of a task.

    A job's function can take it as its argument. `coterie.current_run()` returns it in jobs and in tasks.

    Attributes:
        id: The id of the task, or the name of the job's run, such as `report@2026-05-04T01:00:00Z`.
            It stays the same when the run is repeated, so use it to make effects idempotent.
        due: When the run was due. For a job, it is in the job's time zone.
        attempt: 1, or more if the run is repeated.
        token: A fencing token, which rises with each run and attempt. A resource that refuses lower tokens is safe from a paused process
            that doesn't know that another process repeats its run.
        lost: True once another process may repeat the run, for example because this host has lost contact with the cluster.
            An `async` function is then cancelled.
        stopping: True once the run should end soon: the run is lost or cancelled, or the process of a job is stopping.
            `run.stopping.wait(10)` sleeps until then, for at most ten seconds.
        name: The name of the task or the job. For `django.tasks`, the path of the function.
        headers: The headers with which the task was enqueued. A job has none.
    """

    def __init__(self, name: str, due: datetime, attempt: int, token: int, item: Item, confirm: Callable[[Item], bool]) -> None:
        self.id, self.due, self.attempt, self.token = name, due, attempt, token
        self._lost, self._stopping = LostFlag(item, confirm), _Stopping()
        self.lost: Flag = self._lost
        self.stopping: Flag = self._stopping
        self.name = ""
        self.headers: Mapping[str, str] = MappingProxyType({})
        self._item = item
        self._call: Call | None = None  # None in a plain call of a task
        self._on_progress: Callable[[Progress], object] = lambda progress: None
        self._on_wait: OnWait | None = None  # None: the function has no place to give up
        self._polled: dict[str, Callable[[], LightFuture] | None] = {}  # {id of a task: what `_on_wait` has returned for it}
        self._cancelled = False
        self._cancel_function: Callable[[], object] | None = None  # of an `async` function
        self._notes = b""  # stored with the task if this attempt raises; the backend for Django keeps tracebacks there

    def __repr__(self) -> str:
        return f"<run {self.id}, attempt {self.attempt}>"

    def check(self) -> None:
        """Raise RunLost if another process may repeat this run.

        Call this before each step that must not happen twice.
        """
        if self._lost.verify():
            why = self._item.why or "its lease has ended"
            raise RunLost(f"{self.id} is lost: {why}. Another process may repeat the run, so return from the function now")

    def report(self, done: float = 0, total: float | None = None, text: str = "") -> None:
        """Say how far this task is, for `TaskResult.progress` and the status page.

        It returns at once, so a tight loop may call it. The cluster gets only the latest of frequent reports.
        In a job, and in a plain call of a task, it has no effect.

        Args:
            done: How much of the work is done, in any unit.
            total: How much there is in all. None: unknown.
            text: What the task does now. The cluster keeps the first 255 characters.

        Raises:
            InvalidRequest: `done` or `total` is not a finite number of at least 0, or `text` is not a string.
        """
        if not isinstance(text, str):
            raise InvalidRequest(f"report(text=…) got a {type(text).__name__}; give a string")
        short = text[:MAX_SHORT].encode(errors="replace").decode()
        self._on_progress(Progress(_amount("done", done), None if total is None else _amount("total", total), short))

    @property
    def _warned(self) -> bool:
        """Whether the function has learnt that it should stop. See `Ending.warned`."""
        return self._lost.seen or self._stopping.seen or (self._cancelled and self._cancel_function is not None)

    def _began_async(self, cancel: Callable[[], object]) -> None:
        self._cancel_function = cancel
        if self._cancelled:
            cancel()

    def _cancel(self) -> None:
        self.stopping.set()
        self._cancelled = True
        if self._cancel_function is not None:
            with contextlib.suppress(RuntimeError):  # the application has closed its event loop
                self._cancel_function()


def _amount(name: str, value: object) -> float:
    if isinstance(value, numbers.Real) and value < 2**53 and not value < 0:
        return int(value) if isinstance(value, numbers.Integral) else float(value)
    raise InvalidRequest(f"report({name}={value!r:.80}): give a finite number that is at least 0")


CURRENT: Final[ContextVar[Run]] = ContextVar("coterie_run")


def current_run() -> Run:
    """Return the `Run` of the task or job that calls this.

    Raises:
        RuntimeError: The caller is neither a task nor a job.
    """
    run = CURRENT.get(None)
    if run is None:
        raise RuntimeError("current_run() works only inside a task or a job; pass the Run to other threads yourself")
    return run
