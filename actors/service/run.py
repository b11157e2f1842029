"""The run of a job or the attempt of a task, as its function sees it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from contextvars import ContextVar
from datetime import datetime
from typing import Final, cast

from coterie.actors.errors import RunLost
from coterie.actors.service.holder import Flag, Item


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
    """

    def __init__(self, name: str, due: datetime, attempt: int, token: int, item: Item, confirm: Callable[[Item], bool]) -> None:
        self.id, self.due, self.attempt, self.token = name, due, attempt, token
        self.lost, self.stopping = cast(Flag, item.lost), Flag()
        self._item, self._confirm = item, confirm
        self._cancelled = False
        self._cancel_function: Callable[[], object] | None = None  # of an `async` function
        self._notes = b""  # stored with the task if this attempt raises; the backend for Django keeps tracebacks there

    def __repr__(self) -> str:
        return f"<run {self.id}, attempt {self.attempt}>"

    def check(self) -> None:
        """Raise RunLost if another process may repeat this run.

        Call this before each step that must not happen twice.
        """
        if not self._item.valid and (self.lost or not self._confirm(self._item)):
            why = self._item.why or "its lease has ended"
            raise RunLost(f"{self.id} is lost: {why}. Another process may repeat the run, so return from the function now")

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
