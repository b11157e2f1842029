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
from coterie.sdk.holder import Flag, Holder, HolderPorts, Item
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
    process: bool = False  # the function runs in a child process
    shared: bool = False  # it is a plain function without its own `concurrency`, so it shares `task_threads` with the others
    function: str = ""  # see `Work`, also for `hooks`
    hooks: tuple[str, ...] = ()
    on_loop: bool = False  # its calls wait for an event loop of this process, which other code may block. The runner sets this

    @property
    def pool(self) -> str:
        """See `Work.pool`."""
        return CHILDREN if self.process else THREADS if self.shared else ""


class Call(NamedTuple):
    """A call, as plain data that can go to another process."""

    kind: Literal["job", "task"]
    name: str
    id: str  # see `Run`, also for `attempt` and `token`
    due: int  # milliseconds since the epoch
    attempt: int
    token: int
    task: TaskRecord | None = None  # it has the encoded arguments. None for a job, like `options`
    options: TaskOptions | None = None

    def __str__(self) -> str:
        return self.id if self.task is None else f"the task {self.task.label or self.name} ({self.id})"


class Ending(NamedTuple):
    """How an execution has ended, as plain data. See `EndAttempt`."""

    outcome: Outcome
    data: bytes = b""
    error: str = ""
    after: float | None = None  # seconds until the next attempt. None: the task's back-off
    warned: bool = False  # the function has seen that it should stop, so its return doesn't prove that its work is done


STOPPED: Final = Ending(Outcome.STOPPED)
UNSTARTED: Final = Ending(Outcome.UNSTARTED)
FAILURES: Final = (Outcome.RAISED, Outcome.REJECTED, Outcome.THAWED)
UNCALLED: Final = (Outcome.UNSTARTED, Outcome.UNCALLABLE)


class LocalPhase(enum.Enum):
    """Where an execution is in its process. A job is never QUEUED or OVERDUE."""

    # The function was not called. It waits for a lease that lasts long enough, or for the log to have its start.
    GRANTED = enum.auto()
    # The function was not called. It waits for a slot, but so briefly that no other process idles for it.
    QUEUED = enum.auto()
    # The function runs, and has a slot.
    RUNNING = enum.auto()
    # The function runs past its timeout. The ending is decided but not reported, so the cluster holds back its key and its retry.
    OVERDUE = enum.auto()
    # The ending is reported, but Python can't end the thread. It keeps its slot, and its outcome is ignored.
    ABANDONED = enum.auto()
    # The ending is reported, and no function runs.
    ENDED = enum.auto()


_WORKING: Final = (LocalPhase.RUNNING, LocalPhase.OVERDUE, LocalPhase.ABANDONED)
_REPORTED: Final = (LocalPhase.ABANDONED, LocalPhase.ENDED)


class Execution(Item):
    """One run of a job, or one attempt of a task, in this process."""

    call: Call  # set by the source, once the cluster has granted the execution

    def __init__(self, source: Source, owned: Owned, ttl: float, now: Callable[[], float], grace: float) -> None:
        super().__init__(owned, ttl, now, Flag())
        self.source = source
        self.phase = LocalPhase.GRANTED
        self.grace = grace  # seconds that the function has when its process stops
        self.grace_until = math.inf
        self.stopping = LightFuture()  # resolved when the function should end soon
        self.interrupted = LightFuture()  # resolved when it should end now, so that a coroutine is cancelled. Implies `stopping`
        self.cut_off = LightFuture()  # resolved when its grace period has ended before the function. Implies `interrupted`
        self._verdicts: dict[str, Ending | None] = {}  # a dict, because `setdefault` is atomic

    @property
    def working(self) -> bool:
        return self.phase in _WORKING

    @property
    def reported(self) -> bool:
        return self.phase in _REPORTED

    def enter(self) -> bool:
        """Return whether to call the function. An event loop asks just before."""
        return True

    def warn(self) -> None:
        """Ask the function to end soon."""
        if not self.stopping.done:
            self.stopping.set()

    def stop(self) -> None:
        """Ask the function to end now."""
        self.warn()
        if not self.interrupted.done:
            self.interrupted.set()

    def judge(self, own: Ending) -> Ending | None:
        """Return the ending that overrules the function's `own`, or None if that stands.

        This is the only place that decides. The function's thread asks before it tells hooks, spans and signals, and the runner asks at a
        timeout and before it reports. The first question settles the answer for all.
        """
        verdict = self._settle("first", partial(self._overrule, own))
        if verdict is None and own.outcome in FAILURES:  # a hook may fail after the function has succeeded
            return self._settle("failure", self._excuse)
        return verdict

    def _settle(self, question: str, answer: Callable[[], Ending | None]) -> Ending | None:
        return self._verdicts[question] if question in self._verdicts else self._verdicts.setdefault(question, answer())

    def _excuse(self) -> Ending | None:
        """Return the ending that replaces a failure at this moment, or None."""
        return STOPPED if self.stopping.done else None  # it was asked to stop, so the error is not its fault

    def _overrule(self, own: Ending) -> Ending | None:
        if self.cut_off.done:  # its own grace period decides, and not whether the process happens to wait for another function
            return STOPPED
        if own.outcome in FAILURES:
            return self._excuse()
        has_obeyed = own.warned and (self.interrupted.done or not self.valid)
        return STOPPED if has_obeyed else None  # it may have left work undone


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

    wall: Callable[[], float]  # seconds since the epoch
    random: Callable[[], float]  # from 0 to 1
    start: Callable[[Execution], object]  # calls the function in another place. `Runner.ended` must follow
    signalled: Callable[[], bool] = lambda: False  # whether this process's server has begun to stop. `Runner.leave` may follow much later


class Runner:
    """The executions of one process.

    Call `flush` after each batch of calls, and `wake` at `wake_at`.
    """

    def __init__(self, holder_ports: HolderPorts, ports: RunnerPorts) -> None:
        self.holder_ports = holder_ports
        self.ports = ports
        self.now = holder_ports.now
        self.holder = Holder(holder_ports)
        self.sources: list[Source] = []  # each adds itself
        self.leaving = False  # whether the process is stopping
        self.crowded_until = -math.inf  # the latest time at which several functions ran. It is infinite while they do
        self.drained = LightFuture()  # resolved when the process is stopping, and no function is within its grace period
        self._working = 0  # functions
        self._open: dict[Execution, None] = {}  # until their ending is reported
        self._left: LightFuture | None = None  # see `hand_over`
        self._grace_at = math.inf  # when the next grace period ends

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
        self._open[execution] = None
        if self.leaving:
            execution.grace_until = self.now() + execution.grace
        execution.gone.on_done(partial(self._lost, execution))
        self.holder.hold(execution, execution.call.token, partial(self._held, execution))

    def _held(self, execution: Execution, held: bool) -> None:
        if held and execution.valid:
            execution.source.begin(execution)
        else:
            self.finish(execution, STOPPED)

    def start(self, execution: Execution) -> None:
        """Call the function."""
        execution.phase = LocalPhase.RUNNING
        self._working += 1
        if self._working > 1:
            self.crowded_until = math.inf
        self.ports.start(execution)

    def _lost(self, execution: Execution) -> None:
        execution.stop()
        execution.source.lost(execution)

    def ended(self, execution: Execution, ending: Ending) -> None:
        """Process the end of a function."""
        if not execution.working:  # its call was refused, and that is reported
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
                self.give_up(execution, execution.judge(STOPPED) or STOPPED)  # an earlier timeout stands

    def stop(self) -> None:
        """Tell all functions that their executions are lost."""
        for execution in tuple(self._open):
            self._lose(execution, "the cluster was stopped")
