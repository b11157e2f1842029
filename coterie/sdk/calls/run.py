"""The run of a job or the attempt of a task, as its function sees it."""

from __future__ import annotations

import contextlib
import numbers
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from datetime import UTC, datetime
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from coterie.actors.errors import InvalidRequest, RunLost
from coterie.actors.runtime import clock
from coterie.sdk.calls import signals
from coterie.sdk.first_use import on_first_use
from coterie.sdk.holder import Flag, Item, LostFlag
from coterie.state import work_origin
from coterie.state.tasks.commands import MAX_SHORT, Progress

if TYPE_CHECKING:
    from coterie.sdk.calls.core import Call, Ending

TIMEOUT_MARGIN: Final = 0.1  # A failed function stops waiting for a signal this many seconds before its timeout.
MAX_WANTED: Final = 100  # A waiting function offers its slot to at most this many tasks.
_NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})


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

    due: datetime = on_first_use(lambda run: due_of(run._call))
    stopping: Flag = on_first_use(lambda run: run._stopping)
    _stopping: _Stopping = on_first_use(lambda run: run._create_stopping())

    def __init__(self, name: str, attempt: int, token: int, item: Item, confirm: Callable[[Item], bool]) -> None:
        self.id, self.attempt, self.token = name, attempt, token
        self._lost = LostFlag(item, confirm)
        self.lost: Flag = self._lost
        self._has_stopping = False  # This is true once `_stopping` exists. Most functions never look at it.
        self.name = ""
        self.headers: Mapping[str, str] = _NO_HEADERS
        self._item = item
        self._call: Call | None = None  # This is None when the application calls a task directly, like a plain function.
        self._on_progress: Callable[[Progress], object] = lambda progress: None
        # This callback gets the name of a task when a wait for that task begins, and "" when the wait ends.
        self._on_wait: Callable[[str], object] | None = None
        # These are the ids of the latest tasks that the function has enqueued or waited for.
        self._wanted: deque[str] = deque(maxlen=MAX_WANTED)
        # This maps the id of each unfinished task that the function has polled to whether the polling counts as a wait.
        self._polled: dict[str, bool] = {}
        # `_conclude` asks this function whether another ending overrules the outcome.
        self._judge: Callable[[bool, bool], Ending | None] | None = None
        self._asked: set[bool] = set()  # `_judge` has already been asked with these values of `raised`.
        self._overruled: Ending | None = None  # This is the ending with which `_judge` has overruled the outcome, if any.
        self._usage: object = None  # This holds a result of `signals.subprocess_usage`. With None, a failure waits for no signal.
        self._cancelled = False
        self._cancel_function: Callable[[], object] | None = None  # This callback cancels the function, if the function is `async`.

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
            text: The task's current step. The cluster keeps the first 255 characters.

        Raises:
            InvalidRequest: `done` or `total` is not a finite number of at least 0, or `text` is not a string.
        """
        if not isinstance(text, str):
            raise InvalidRequest(f"report(text=…) got a {type(text).__name__}; give a string")
        short = text[:MAX_SHORT].encode(errors="replace").decode()
        self._on_progress(Progress(_amount("done", done), None if total is None else _amount("total", total), short))

    def _create_stopping(self) -> _Stopping:
        self._has_stopping = True
        return _Stopping()

    @property
    def _warned(self) -> bool:
        """Whether the function has learnt that it should stop. See `Ending.warned`."""
        return self._lost.seen or (self._has_stopping and self._stopping.seen) or (self._cancelled and self._cancel_function is not None)

    def _conclude(self, raised: bool) -> bool:
        """Return whether the outcome of the function, which has ended, is the ending.

        Call this in its thread before telling anybody of the outcome. It asks `Execution.judge`, whose answer stays.
        """
        if (judge := self._judge) is not None and self._overruled is None and not self._asked & {raised, True}:
            warned = self._warned
            if raised and (pause := self._take_pause()):
                time.sleep(pause)
            if not self._item.valid and self._item.owned.kind == "task" and clock.now() < self._item.limit:
                self._lost.verify()  # After a pause of the process, the runner may not know yet that the lease has ended.
            self._overruled = judge(raised, warned)
            self._asked.add(raised)
        return self._overruled is None

    def _take_pause(self) -> float:
        """Return the seconds for which a failure waits, since a stop may have caused it."""
        usage, self._usage = self._usage, None
        # `Flag.is_set` reads the flag without recording that the function has seen it.
        if usage is None or Flag.is_set(self._stopping) or not signals.subprocess_has_ended(usage):
            return 0.0
        return max(0.0, min(signals.SIGNAL_PATIENCE, self._item.limit - clock.now() - TIMEOUT_MARGIN))

    def _began_async(self, cancel: Callable[[], object]) -> None:
        self._cancel_function = cancel
        if self._cancelled:
            cancel()

    def _cancel(self) -> None:
        self.stopping.set()
        self._cancelled = True
        if self._cancel_function is not None:
            with contextlib.suppress(RuntimeError):  # The application may have closed its event loop.
                self._cancel_function()


def due_of(call: Call) -> datetime:
    return datetime.fromtimestamp(call.due // 1000, UTC).replace(microsecond=call.due % 1000 * 1000)


def _amount(name: str, value: object) -> float:
    if isinstance(value, numbers.Real) and value < 2**53 and not value < 0:
        return int(value) if isinstance(value, numbers.Integral) else float(value)
    raise InvalidRequest(f"report({name}={value!r:.80}): give a finite number that is at least 0")


CURRENT: Final[ContextVar[Run]] = ContextVar("coterie_run")


def _in_task() -> bool:
    run = CURRENT.get(None)
    return run is not None and run._call is not None and run._call.task is not None


work_origin.IN_TASK.append(_in_task)


def current_run() -> Run:
    """Return the `Run` of the task or job that calls this.

    Raises:
        RuntimeError: The caller is neither a task nor a job.
    """
    run = CURRENT.get(None)
    if run is None:
        raise RuntimeError("current_run() works only inside a task or a job; pass the Run to other threads yourself")
    return run
