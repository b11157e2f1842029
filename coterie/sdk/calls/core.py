"""The life of a run or an attempt in its process. Pure code: `runner` runs it.

`Runner` takes a granted `Execution`, watches its lease, starts its function, and reports exactly one `Ending`.
A `Source` gets the executions of one kind from the cluster, and reports their endings with its own commands.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable
from functools import partial
from typing import Final, Literal, NamedTuple, Protocol

from coterie.actors.runtime import LightFuture
from coterie.sdk.holder import Flag, Holder, HolderPorts, Item, disturbance
from coterie.state.ownership import Owned
from coterie.state.tasks.commands import CHILDREN, THREADS, Outcome, TaskRecord
from coterie.transport.logs import Log


class TaskOptions(NamedTuple):
    """The arguments of `Cluster.task`. Durations are seconds. 0 means no limit."""

    name: str
    concurrency: int = 4
    limit: int = 0
    retries: int = 3
    backoff: float = 1.0
    timeout: float = 0.0
    keep: float = 3600.0
    grace: float = 10.0
    ttl: float = 10.0
    queue: str = "default"
    process: bool = False  # If this is true, the function runs in a child process.
    shared: bool = False  # This is true for a plain function without its own `concurrency`. Such functions share `task_threads`.
    function: str = ""  # `function` and `hooks` are registered with the cluster. `Work` documents them.
    hooks: tuple[str, ...] = ()
    on_loop: bool = False  # The runner sets this if the task's calls wait for an event loop of this process, which other code may block.
    module: str = ""  # `Enqueue` documents `module` and `id_lifetime`, which is in milliseconds here too.
    id_lifetime: int = 0
    interval: int = 0  # This is the `rate`, as the microseconds between two starts.

    @property
    def pool(self) -> str:
        """See `Work.pool`."""
        return CHILDREN if self.process else THREADS if self.shared else ""


class Call(NamedTuple):
    """A call, as plain data that can go to another process."""

    kind: Literal["job", "task"]
    name: str
    id: str  # `Run` documents `id`, `attempt` and `token`.
    due: int  # The call is due at this time, in milliseconds since the epoch.
    attempt: int
    token: int
    task: TaskRecord | None = None  # The record holds the encoded arguments. For a job, `task` and `options` are None.
    options: TaskOptions | None = None

    def __str__(self) -> str:
        return self.id if self.task is None else f"the task {self.task.label or self.name} ({self.id})"

    def describe_sender(self) -> str:
        """Return a text that is the same in each attempt. See `current_sender`."""
        # The time tells a task from an earlier one with the same id.
        return f"job {self.id}" if self.task is None else f"task {self.id} {self.task.enqueued}"


class Ending(NamedTuple):
    """How an execution has ended, as plain data. See `EndAttempt`."""

    outcome: Outcome
    data: bytes = b""
    error: str = ""
    after: float | None = None  # The next attempt follows after this many seconds. With None, the task's back-off applies.
    warned: bool = False  # This is true if the function saw that it should stop. Its return then doesn't prove that its work is done.


STOPPED: Final = Ending(Outcome.STOPPED)
UNSTARTED: Final = Ending(Outcome.UNSTARTED)
FAILURES: Final = (Outcome.RAISED, Outcome.REJECTED, Outcome.THAWED)
UNCALLED: Final = (Outcome.UNSTARTED, Outcome.UNCALLABLE)


class LocalPhase(enum.Enum):
    """Where an execution is in its process. A job is never QUEUED or OVERDUE."""

    # The function is not called yet. The execution waits for a lease that lasts long enough, or for the log to record its start.
    GRANTED = enum.auto()
    # The function is not called yet. The execution waits for a slot, but so briefly that no other process idles meanwhile.
    QUEUED = enum.auto()
    # The function runs, and has a slot.
    RUNNING = enum.auto()
    # The function runs past its timeout. The ending is decided but not reported, so the cluster holds back the task's key and retry.
    OVERDUE = enum.auto()
    # The ending is reported, but Python can't end the thread. The thread keeps its slot, and its outcome is ignored.
    ABANDONED = enum.auto()
    # The ending is reported, and no function runs.
    ENDED = enum.auto()


_WORKING: Final = (LocalPhase.RUNNING, LocalPhase.OVERDUE, LocalPhase.ABANDONED)
_REPORTED: Final = (LocalPhase.ABANDONED, LocalPhase.ENDED)


class _Run(Protocol):
    """The part of a `Run` that shows requests to stop."""

    stopping: Flag

    def _cancel(self) -> None: ...


class Execution(Item):
    """One run of a job, or one attempt of a task, in this process."""

    call: Call  # The source sets the call once the cluster has granted the execution.
    lost = disturbance(Flag)
    stopping: LightFuture = disturbance(LightFuture)  # This future resolves when the function should end soon.
    # This future resolves when the function should end now, which cancels a coroutine. It implies `stopping`.
    interrupted: LightFuture = disturbance(LightFuture)
    # This future resolves if the function still runs when its grace period ends. It implies `interrupted`.
    cut_off: LightFuture = disturbance(LightFuture)

    def __init__(self, source: Source, owned: Owned, ttl: float, now: Callable[[], float], grace: float) -> None:
        super().__init__(owned, ttl, now)
        self.source = source
        self.phase = LocalPhase.GRANTED
        self.grace = grace  # The function has this many seconds to finish when its process stops.
        self.grace_until = math.inf
        self._run: _Run | None = None
        self._verdicts: dict[str, Ending | None] = {}  # The verdicts are in a dict, because `setdefault` is atomic across threads.

    @property
    def working(self) -> bool:
        return self.phase in _WORKING

    @property
    def reported(self) -> bool:
        return self.phase in _REPORTED

    def enter(self) -> bool:
        """Return whether to call the function. An event loop asks just before."""
        return True

    def show_in(self, run: _Run) -> None:
        """Pass requests to stop on to the `Run` of the function, before it is called."""
        self._run = run  # The run is set first, so that a request from another thread at this moment is not lost.
        if not self.is_calm and self.stopping.done:
            run.stopping.set()
            if self.interrupted.done:
                run._cancel()

    def warn(self) -> None:
        """Ask the function to end soon."""
        if not self.stopping.done:
            self.stopping.set()
            if self._run is not None:
                self._run.stopping.set()

    def stop(self) -> None:
        """Ask the function to end now."""
        self.warn()
        if not self.interrupted.done:
            self.interrupted.set()
            if self._run is not None:
                self._run._cancel()

    def judge(self, own: Ending) -> Ending | None:
        """Return the ending that overrules the function's `own`, or None if that stands.

        This is the only place that decides. The function's thread asks before it tells hooks, spans and signals, and the runner asks at a
        timeout and before it reports. The first question settles the answer for all.
        """
        if self.is_calm and own.outcome is Outcome.SUCCEEDED and not own.warned and (self.limit == math.inf or self._now() < self.limit):
            return self._verdicts.setdefault("first", None)  # No rule overrules such a success, and asking them would create the futures.
        verdict = self._settle("first", partial(self._overrule, own))
        if verdict is None and own.outcome in FAILURES:  # A hook may fail after the function has succeeded.
            return self._settle("failure", self._excuse)
        return verdict

    def _settle(self, question: str, answer: Callable[[], Ending | None]) -> Ending | None:
        return self._verdicts[question] if question in self._verdicts else self._verdicts.setdefault(question, answer())

    def _excuse(self) -> Ending | None:
        """Return the ending that replaces a failure at this moment, or None."""
        return STOPPED if self.stopping.done else None  # An error after a request to stop is not the function's fault.

    def _overrule(self, own: Ending) -> Ending | None:
        if self.cut_off.done:  # The function's own grace period decides, even if the process still waits for another function.
            return STOPPED
        if own.outcome in FAILURES:
            return self._excuse()
        has_obeyed = own.warned and (self.interrupted.done or not self.valid)
        return STOPPED if has_obeyed else None  # A function that obeyed a request to stop may have left work undone.


class Source(Protocol):
    """The protocol between this process and the cluster for one kind of execution."""

    runner: Runner
    log: Log

    @property
    def wake_at(self) -> float: ...

    @property
    def settled(self) -> bool:
        """Whether the cluster has answered all that a stopping process must send."""

    def wake(self) -> None:
        """Do timed work. The runner may call this early."""

    def flush(self) -> None: ...

    def leave(self) -> None:
        """Stop taking executions."""

    def begin(self, execution: Execution) -> None:
        """Call `Runner.start` or `Runner.finish` for an execution whose lease lasts."""

    def lost(self, execution: Execution) -> None:
        """Note that another process may repeat an execution that has begun."""

    def returned(self, execution: Execution) -> None:
        """Note that a function has ended, even if its execution was reported before."""

    def report(self, execution: Execution, ending: Ending) -> None:
        """Send the ending until the cluster has it. Called once for each execution."""


class RunnerPorts(NamedTuple):
    """The surroundings of a runner, besides those of a holder."""

    wall: Callable[[], float]  # `wall` returns the seconds since the epoch.
    random: Callable[[], float]  # `random` returns a number from 0 to 1.
    # `start` calls the function in another thread, loop or process. A call of `Runner.ended` must follow.
    start: Callable[[Execution], object]
    # `signalled` returns whether this process's server has begun to stop. `Runner.leave` may follow much later.
    signalled: Callable[[], bool] = lambda: False


class Runner:
    """The executions of one process.

    Call `flush` after each batch of calls, and `wake` at `wake_at`.
    """

    def __init__(self, holder_ports: HolderPorts, ports: RunnerPorts) -> None:
        self.holder_ports = holder_ports
        self.ports = ports
        self.now = holder_ports.now
        self.holder = Holder(holder_ports)
        self.sources: list[Source] = []  # Each source adds itself to this list.
        self.leaving = False  # This is true while the process is stopping.
        self.crowded_until = -math.inf  # This is the latest time at which several functions ran at once. It is infinite while they do.
        self.drained = LightFuture()  # This future resolves when the process is stopping and no function is within its grace period.
        self._working = 0  # This many functions are running.
        self._open: dict[Execution, None] = {}  # An execution stays here until its ending is reported.
        self._left: LightFuture | None = None  # This is the reply that `hand_over` owes its caller.
        self._grace_at = math.inf  # The next grace period ends at this time.

    @property
    def wake_at(self) -> float:
        return min(self._grace_at, self.holder.wake_at, *(source.wake_at for source in self.sources))

    def wake(self) -> None:
        self.holder.wake()
        for source in self.sources:
            source.wake()

    def flush(self) -> None:
        if self.leaving:
            self._end_grace()
        for source in self.sources:
            source.flush()
        left = self._left
        if left is not None and not (left.done or self._open) and all(source.settled for source in self.sources):
            left.set(True)

    def milliseconds(self) -> int:
        """Return the time for a command."""
        return int(self.ports.wall() * 1000)

    # -- one execution ----------------------------------------------------------------------------------------------------------

    def take(self, execution: Execution) -> None:
        """Accept a grant. `Source.begin` follows as soon as the lease lasts long enough."""
        self._add(execution)
        self.holder.hold(execution, execution.call.token, partial(self._held, execution))

    def watch(self, execution: Execution) -> None:
        """Accept a grant whose lease the source has checked itself. No `begin` follows."""
        self._add(execution)
        self.holder.watch(execution)

    def _add(self, execution: Execution) -> None:
        self._open[execution] = None
        if self.leaving:
            execution.grace_until = self.now() + execution.grace
        execution.gone.on_done(partial(self._lost, execution))

    def _held(self, execution: Execution, held: bool) -> None:
        if held and execution.valid:
            execution.source.begin(execution)
        else:
            self.finish(execution, STOPPED)

    def start(self, execution: Execution) -> None:
        """Call the function."""
        self.note_running(execution)
        self.ports.start(execution)

    def note_running(self, execution: Execution) -> None:
        """Count a function as running until `ended`."""
        execution.phase = LocalPhase.RUNNING
        self._working += 1
        if self._working > 1:
            self.crowded_until = math.inf

    def _lost(self, execution: Execution) -> None:
        execution.stop()
        execution.source.lost(execution)

    def ended(self, execution: Execution, ending: Ending) -> None:
        """Process the end of a function."""
        if not execution.working:  # The call was refused, and the refusal is already reported.
            return
        if ending.outcome not in UNCALLED:
            ending = execution.judge(ending) or ending
        execution.over = True
        self._working -= 1
        if self._working == 1:
            self.crowded_until = self.now()
        execution.source.returned(execution)
        self.finish(execution, ending)
        execution.phase = LocalPhase.ENDED

    def give_up(self, execution: Execution, ending: Ending) -> None:
        """End an execution whose function may still run."""
        self._lose(execution, ending.error or "its process stops")
        self.finish(execution, ending)

    def _lose(self, execution: Execution, why: str) -> None:
        execution.starting = None
        self.holder.lose(execution, why)

    def finish(self, execution: Execution, ending: Ending) -> None:
        """Report an ending, unless the execution has one."""
        if execution.reported:
            return
        if ending == STOPPED and not execution.working:
            ending = UNSTARTED
        elif ending == STOPPED and execution.cut_off.done:
            ending = Ending(Outcome.CUT_OFF)
        execution.phase = LocalPhase.ABANDONED if execution.working else LocalPhase.ENDED
        self._open.pop(execution, None)
        self.holder.drop(execution)
        execution.source.report(execution, ending)

    # -- the end of the process -------------------------------------------------------------------------------------------------

    def leave(self) -> None:
        """Stop taking executions, and begin all grace periods. See `drained`."""
        if not self.leaving:
            self.leaving = True
            for execution in self._open:
                execution.grace_until = self.now() + execution.grace
            for source in self.sources:
                source.leave()

    def hand_over(self, reply: LightFuture) -> None:
        """Leave, and give up the functions that outlast all grace periods.

        `reply` is resolved when the cluster knows all endings. The process should end then.
        """
        self.leave()
        self._left = reply

    def _end_grace(self) -> None:
        """Cut off each function after its grace period, but hand all over together.

        A thread can't be ended, and would overlap with its repeat while this process waits for another function.
        """
        now = self.now()
        for execution in [each for each in self._open if each.grace_until <= now and each.working and not each.cut_off.done]:
            execution.source.log.warning(
                "%s is cut off, because its process stops and grace=%g s has passed. A repeat starts from the beginning; "
                "raise grace, or split the work",
                str(execution.call),
                execution.grace,
            )
            execution.cut_off.set()
            self._lose(execution, "its process stops")
        self._grace_at = min((each.grace_until for each in self._open if each.grace_until > now), default=math.inf)
        if self._grace_at == math.inf:
            if not self.drained.done:
                self.drained.set(True)
            for execution in tuple(self._open) if self._left is not None else ():
                self.give_up(execution, execution.judge(STOPPED) or STOPPED)  # An earlier timeout remains the ending.

    def stop(self) -> None:
        """Tell all functions that their executions are lost."""
        for execution in tuple(self._open):
            self._lose(execution, "the cluster was stopped")
