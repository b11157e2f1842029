"""Processes that run jobs and tasks with the real `Runner`, and the functions that they call.

A function only takes time, and then behaves as its `Plan` says. `Function` records what it really did.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import attrs

from coterie.actors.runtime import LightFuture, clock
from coterie.sdk.calls.core import Ending, Execution, Runner, RunnerPorts, TaskOptions
from coterie.sdk.holder import HolderPorts
from coterie.state.messages import TaskChanges, WatchOwned
from coterie.state.tasks.commands import CHILDREN, THREADS, Outcome, Progress
from coterie.taskqueue.jobs.job import Job
from coterie.taskqueue.jobs.runs import JobRuns
from coterie.taskqueue.tasks.lanes import Lane
from coterie.taskqueue.tasks.runs import TaskRuns
from tests.sim.state.machine import Thread
from tests.sim.state.workload import Plan

LEAVE_TIMEOUT = 1.5  # seconds for which a stopping process waits for the cluster, after the grace periods


@attrs.define(eq=False)
class Function:
    """One call of a function.

    Attributes:
        seconds: How long its work takes.
        limit: When its timeout passes.
        child: The id of the task for which it waits, or has waited.
        ending: What it has decided itself after all its work, "" if it has stopped early.
        told: The ending that its hooks have seen, "" if the runner has overruled its own.
        told_last_timeout: The runner has announced that a timeout fails its task for good.
        strict: The five rules apply to it.
        released: The command with which the cluster has ended the attempt or the run, and when.
        withheld_from: The revision at which its process has told the cluster that it outlives its attempt.
    """

    process: Any
    execution: Any
    plan: Plan
    began: float
    seconds: float = 0.0
    limit: float = math.inf
    ended_at: float = math.inf
    waits: bool = False
    child: str = ""
    ending: str = ""
    told: str = ""
    told_last_timeout: bool = False
    strict: bool = False
    released: tuple[Any, float] | None = None
    withheld_from: float = math.inf

    def held_at(self, time: float) -> bool:
        """Return whether the cluster had its attempt at that time."""
        return self.released is None or self.released[1] > time

    @property
    def ended(self) -> bool:
        return self.ended_at < math.inf

    @property
    def runs(self) -> bool:
        return not self.ended and self.process.alive

    @property
    def task(self) -> Any:
        return self.execution.call.task

    def __str__(self) -> str:
        return f"{self.execution.call.id} (token {self.execution.token}, {self.plan.kind}) in {self.process.id}"


class _Log:
    """Keeps the warnings and errors of a process, which are expected."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def warning(self, text: str, *values: object) -> None:
        self.lines.append(text % values)

    error = warning


class Worker:
    """Connects a `Runner` to the node and to the functions, as the real actor does.

    Attributes:
        functions: Those that run now. `history` also has those that have ended.
        leaving_since: When it got the signal to stop.
        has_left: The cluster has confirmed its stop.
    """

    def __init__(self, process: Any) -> None:
        self._process, self._kernel, self._world = process, process.kernel, process.world
        self._checks = self._world.truth.tasks
        self.thread, self.log = Thread(process, self._wake, self._flush), _Log()
        ports = RunnerPorts(self._world.time.time, self._kernel.random.random, self._start_lane, lambda: self.leaving)
        self._runner = Runner(HolderPorts(clock.now, process.ask, self.thread.when_done), ports)
        self._jobs: Any = None
        self._tasks: Any = None
        self.job: Job | None = None
        self.version, self.options = 0, dict[str, TaskOptions]()
        self.pools = {THREADS: self._kernel.random.randint(1, 3), CHILDREN: self._kernel.random.randint(1, 2)}
        self.functions: list[Function] = []
        self.leaving_since = math.inf
        self.has_left = False
        self._longest_tiny = self._kernel.random.choice((0.0002, 0.002))  # The shorter functions stay in lanes.
        self.history: list[Function] = []
        self._lanes: dict[Execution, Lane[Any]] = {}  # This holds the lane of each attempt whose function runs.
        self._awaited: set[tuple[str, str]] = set()  # the names of a function and of a task for which it has waited

    @property
    def leaving(self) -> bool:
        return self.leaving_since < math.inf

    @property
    def runs_tasks(self) -> bool:
        return self._tasks is not None

    def is_recursive(self, name: str) -> bool:
        """Return whether the waits of a function have led back to it."""
        reached = {child for parent, child in self._awaited if parent == name}
        for _ in self.options:
            reached |= {child for parent, child in self._awaited if parent in reached}
        return name in reached

    def run_job(self, job: Job) -> None:
        process, self.job = self._process, job
        self._jobs = JobRuns(process.node.id, process.process, self._runner, self.log)
        process.ask(WatchOwned(process.process, self, "job"))
        self.thread.post(partial(self._jobs.add, job))

    def run_tasks(self, version: int, options: Sequence[TaskOptions]) -> None:
        process, self.version, self.options = self._process, version, {each.name: each for each in options}
        self._tasks = tasks = TaskRuns(process.node.id, process.process, self._runner, self.log)
        process.ask(WatchOwned(process.process, self, "task"))
        self.thread.post(partial(tasks.set_pool, THREADS, self.pools[THREADS]))
        for each in options:
            self.thread.post(partial(tasks.add, each))
        if any(each.process for each in options):
            self.thread.after(self._kernel.between(0.0, 0.3), partial(tasks.set_pool, CHILDREN, self.pools[CHILDREN]))

    def ask_for(self, message: Any, reply: LightFuture) -> None:
        self.thread.post(lambda: reply.set((self._tasks if isinstance(message, TaskChanges) else self._jobs).changed(message)))

    def leave(self) -> LightFuture:
        """Stop gracefully. The result says whether the cluster has confirmed that in time."""
        left, answer, self.leaving_since = LightFuture(), LightFuture(), self._kernel.now
        if self._kernel.chance(0.3):  # all processes get the signal at once, and the server finishes its requests first
            for function in [each for each in self.functions if each.plan.kind == "usual" and each.task is not None]:
                self._kernel.seen["failures by the signal to stop"] += 1
                self._later(function, 0.0, partial(self._finish, ending="raised"))
            self.thread.after(self._kernel.between(0.0, 0.3), partial(self._runner.hand_over, left))
        else:
            self.thread.post(partial(self._runner.hand_over, left))
        left.on_done(partial(setattr, self, "has_left", True))
        left.on_done(lambda: answer.done or answer.set(True))
        self._runner.drained.on_done(lambda: self.thread.after(LEAVE_TIMEOUT, lambda: answer.done or answer.set(False)))
        return answer

    def _wake(self) -> None:
        self._runner.wake()

    def _flush(self) -> float | None:
        self._runner.flush()
        self._process.check()
        return clock.for_timer(self._runner.wake_at)

    # -- the functions ------------------------------------------------------------------------------------------------------------

    def _start_lane(self, execution: Any) -> None:
        if execution.call.task is not None:
            self._lanes[execution] = execution.lane
        self._start(execution)

    def _ended(self, execution: Execution, ending: Ending) -> None:
        """Continue with the next function of the lane, as a thread does, or tell the runner."""
        if (lane := self._lanes.pop(execution, None)) is None:
            self._runner.ended(execution, ending)
        elif (following := lane.advance(ending)) is not None:
            self._kernel.seen["tasks that follow in a lane"] += 1
            self._lanes[following] = lane
            following.enter()
            self._start(following)
        else:
            self._tasks.ended(lane, ending)

    def _start(self, execution: Execution) -> None:
        kernel, process, task = self._kernel, self._process, execution.call.task
        plan = Plan() if task is None else self._world.workload.plans[task.id]
        if plan.version > self.version:
            kernel.seen["tasks not decoded"] += 1
            self.thread.post(partial(self._ended, execution, Ending(Outcome.UNDECODABLE, error="unknown argument")))
            return
        function = Function(process, execution, plan, kernel.now, self._seconds(plan, task is None))
        if task is not None:
            function.limit = kernel.now + (execution.limit - clock.now()) / process.clock.rate
            execution.on_last_timeout = lambda error: setattr(function, "told_last_timeout", True)
        self.functions.append(function)
        self.history.append(function)
        process.working[execution] = None
        self._world.truth.began(process, execution)
        self._checks.began(function)
        if plan.kind == "kills":
            self._later(function, function.seconds, self._kill)
        elif plan.kind == "freezes":
            self._later(function, kernel.random.choice((0.0, 0.2)), self._freeze)
        elif plan.kind == "parents":
            self._later(function, 0.0, self._wait_for_child)
        else:
            self._work(function)

    def _seconds(self, plan: Plan, is_job: bool) -> float:
        kernel, calm = self._kernel, self._world.healing
        match plan.kind:
            case "tiny":
                return kernel.between(0.0, self._longest_tiny)
            case "slow":
                return 2.5
            case "kills":
                return kernel.random.choice((0.0, 0.01, 0.3, 0.3, 1.0))
            case "hangs":
                return kernel.between(1.0, 4.0)
            case "freezes":
                return kernel.random.choice((1.0, 2.5, 2.5, 7.0))
        return kernel.between(0.3, 3.0) if kernel.chance(0.5 if is_job else 0.25) and not calm else kernel.between(0.0, 0.1)

    def _later(self, function: Function, seconds: float, step: Callable[[Function], object]) -> None:
        self.thread.after(seconds, lambda: function.ended or step(function))

    def _work(self, function: Function) -> None:
        kernel, execution = self._kernel, function.execution
        self._later(function, function.seconds, self._finish)
        if function.task is not None and execution.options.process:  # the child is killed
            for signal in (execution.gone, execution.forced):
                signal.on_done(partial(self._later, function, execution.grace, partial(self._return, ending=Ending(Outcome.RAISED))))
        if function.plan.kind != "usual":
            return
        self._later(function, kernel.between(0.0, function.seconds), self._check)
        if kernel.chance(0.5):  # it checks between short steps
            execution.gone.on_done(partial(self._later, function, kernel.between(0.0, 0.05), self._check))
        if kernel.chance(0.15):  # a coroutine
            execution.interrupted.on_done(partial(self._later, function, 0.0, partial(self._return, ending=Ending(Outcome.RAISED))))

    def _check(self, function: Function) -> None:
        kernel, passed = self._kernel, LightFuture()

        def answered() -> None:
            if function.ended:
                return
            self._world.truth.checked(self._process, function.execution, passed.get())
            if not passed.get() and kernel.chance(0.7):  # it returns, as `RunLost` asks it to, or lets the error pass
                kernel.seen["functions that obeyed RunLost"] += 1
                outcome = kernel.random.choice((Outcome.SUCCEEDED, Outcome.RAISED))
                self._later(function, 0.0, partial(self._return, ending=Ending(outcome, warned=True)))

        if function.task is not None and self._world.workload.features and kernel.chance(0.2):
            self._tasks.progress(function.execution, Progress(1, 2))
        passed.on_done(answered)
        if self._tasks is not None:
            self._tasks.close_lanes()
        self._runner.holder.confirm(function.execution, passed)

    def _kill(self, function: Function) -> None:
        self._kernel.seen["processes killed by a task"] += 1
        self._checks.kills(function)
        self._world.chaos.replace(self._process, True)

    def _freeze(self, function: Function) -> None:
        self._kernel.seen["processes frozen by a task"] += 1
        self._process.pause(function.seconds)
        self._later(function, function.seconds + self._kernel.between(0.0, 0.01), self._finish)

    def _wait_for_child(self, function: Function) -> None:
        workload = self._world.workload
        attempt = function.execution
        name = self._kernel.random.choice(workload.names)
        child, stored = workload.enqueue(self._process, name, Plan("tiny"))

        def wait(_: LightFuture) -> None:
            if not stored.get():
                self._finish(function, "raised")
                return
            self._kernel.seen["parents waiting"] += 1
            function.waits = True
            function.child = child
            self._awaited.add((function.task.name, name))
            attempt.wanted = [child]
            self._tasks.waits(attempt, name)
            self.thread.when_done(self._checks.end_of(child), proceed)

        def proceed(_: LightFuture) -> None:
            function.waits = False
            self._tasks.resumes(attempt)
            self._later(function, function.seconds, self._finish)

        self.thread.when_done(stored, wait)

    def _finish(self, function: Function, ending: str = "succeeded") -> None:
        if function.task is not None and function.plan.kind == "usual" and ending == "succeeded" and self._kernel.chance(0.25):
            ending = self._kernel.random.choice(("raised", "raised", "postponed", "rejected"))
            if self._kernel.chance(0.15):  # while it waits for its retry
                self._world.workload.cancel(self._process, function.task.id, 0.05)
        function.ending = ending
        self._return(function, Ending(Outcome[ending.upper()]))

    def _return(self, function: Function, ending: Ending) -> None:
        """End a function. Its hooks learn the outcome before the runner does, and may take a moment."""
        function.ended_at = self._kernel.now
        if function.execution.judge(ending) is None:
            function.told = ending.outcome.ending
            self._checks.told(function)
        if self._kernel.chance(0.1):
            self.thread.after(self._kernel.between(0.0, 0.05), partial(self._report, function, ending))
        else:
            self._report(function, ending)

    def _report(self, function: Function, ending: Ending) -> None:
        self._kernel.note(self._process.id, "returns", (function.execution.call.id, ending))
        # Merely reading `lost` would end the calm of the attempt, and so its lane.
        self._kernel.seen["items lost"] += not function.execution.is_calm and function.execution.lost.is_set()
        self.functions.remove(function)
        del self._process.working[function.execution]
        self._ended(function.execution, ending)
