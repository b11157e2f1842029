"""One attempt of a task in its process, and the rules for its ending."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Final

from coterie.actors.runtime import LightFuture, presence
from coterie.sdk.calls.core import STOPPED, Call, Ending, Execution, Source, TaskOptions
from coterie.sdk.holder import disturbance
from coterie.state.ownership import Owned
from coterie.state.tasks.commands import Outcome, Progress, TaskRecord
from coterie.taskqueue.tasks.lanes import Lane

FROZE: Final = 0.5  # If this process notices a timeout more than this many seconds late, it concludes that it was frozen.
# Without the pause, the task would keep returning to a process that still takes tasks.
POSTPONED: Final = Ending(Outcome.POSTPONED, after=1.0)


class Attempt(Execution):
    """One attempt of a task in this process. `LocalPhase` says where it is."""

    forced: LightFuture = disturbance(LightFuture)  # This future resolves when the attempt is cancelled with `force`.
    lane: Lane[Attempt] | None = None  # The attempt is the first one of this lane. Only `RunnerPorts.start` may read it.

    def __init__(self, source: Source, task: TaskRecord, options: TaskOptions) -> None:
        run = task.run
        assert run is not None
        if run.retries is not None and run.retries != options.retries:  # The two numbers can differ during a deploy.
            options = options._replace(retries=run.retries)
        super().__init__(source, Owned("task", task.id, run.process), run.ttl, source.runner.now, options.grace)
        self.task = task
        self.assignment = run
        self.options = options
        self.token = run.token
        self.call = Call("task", task.name, task.id, task.due, task.attempt, run.token, task, options)
        # This callback gets the error if a timeout fails the task permanently.
        self.on_last_timeout: Callable[[str], object] = lambda error: None
        self.expires = math.inf  # The function must not be called from this time on, in milliseconds since the epoch.
        self.since = -math.inf  # The attempt became RUNNING at this time.
        self.queued_until = -math.inf  # A QUEUED attempt is handed back at this time.
        # This is false while the runner and its holder don't know the attempt. Its lease then certainly lasts beyond `queued_until`.
        self.is_watched = False
        self.waits = 0  # The function waits for this many other tasks.
        self.wanted: Collection[str] = ()  # `wanted` and `polled` belong to the attempt's `Run`, and the function's threads change them.
        self.polled: Collection[str] = ()
        self.noted = False  # This is true if the cluster knows, or soon will know, that the attempt has begun.
        self.progress: Progress | None = None  # This is the latest progress, until it is sent.
        self.progress_at = -math.inf  # The next progress may be sent at this time.
        # The first call of `enter` or `refuse_entry` decides. This is a dict, because `setdefault` is atomic.
        self._entry: dict[None, bool] = {}

    @property
    def has_expired(self) -> bool:
        return self.expires < math.inf and self.source.runner.milliseconds() >= self.expires

    @property
    def awaits_loop(self) -> bool:
        """Whether it has started, but the event loop has not yet got to its call."""
        return self.options.on_loop and self.working and not self._entry

    def enter(self) -> bool:
        entered = self._entry.setdefault(None, self.expires == math.inf or not self.has_expired)
        # The function may kill this process before any command leaves it. Reserved tasks are too short to pay for the system call.
        if entered and not (self.noted or self.assignment.reserved):
            presence.note_begun(self.owned.process, self.task.id, self.token)
        return entered

    def refuse_entry(self) -> bool:
        """Keep the event loop from calling the function. Returns whether that worked."""
        return self.awaits_loop and not self._entry.setdefault(None, False)

    def _overrule(self, own: Ending) -> Ending | None:
        runner = self.source.runner
        late = self._now() - self.limit
        if late < 0:  # Once the attempt is lost, the cluster may refuse any outcome, so no hook may see an outcome.
            return STOPPED if self.lost.is_set() else super()._overrule(own)
        is_cancelled = self.interrupted.done and not self.lost.is_set()
        if runner.leaving or is_cancelled:
            return STOPPED
        if runner.ports.signalled():
            return POSTPONED
        # Any of several functions may have frozen the process, so the cluster counts a death and not a failure.
        is_blameless = late > FROZE and runner.crowded_until >= self.limit
        return Ending(Outcome.THAWED if is_blameless else Outcome.RAISED, error=self.timeout_error)

    def _excuse(self) -> Ending | None:
        runner = self.source.runner
        if runner.leaving or self.lost.is_set():
            return STOPPED
        return super()._excuse() or (POSTPONED if runner.ports.signalled() else None)

    def waits_behind(self, other: Attempt) -> bool:
        """Return whether `other` may have begun in the slot that this attempt lends."""
        return other.token > self.token and (other.task.id in self.wanted or other.task.id in self.polled)

    @property
    def timeout_error(self) -> str:
        return f"the attempt took longer than timeout={self.assignment.timeout:g} s"

    def untie(self) -> None:
        """Let an attempt that is over be freed without the garbage collector."""
        if not self.working:
            self._run = None
            if self.is_watched:
                self.gone.drop_callbacks()
            if not self.is_calm:
                self.interrupted.drop_callbacks()
