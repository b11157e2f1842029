"""Runs a program whose steps are tasks, with a worker that has one slot for them."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from coterie import CallCancelled, GaveUp
from coterie.durable.encoding.task_steps import TaskStepCodec
from coterie.sdk.calls.core import TaskOptions
from coterie.state.durable.commands import KeyCommit
from coterie.state.tasks.commands import EndAttempt, TaskRecord, Work
from coterie.state.tasks.steps import without_step
from coterie.taskqueue.tasks.task import Task
from tests.sim.programs.grammar import Program, Service
from tests.sim.programs.process import Process
from tests.sim.programs.waiting_world import AsyncWaitingCalls, WaitingCalls, WaitingWorld
from tests.sim.programs.world import Fault, Refused


def pay(name: str, service: str) -> int:
    raise AssertionError("a step has run its task in place")


PAY: Final = Task(pay, TaskOptions("pay"), lambda: None, {})
PAY.step_codec = partial(TaskStepCodec, "pay", pay)


class TaskCalls(WaitingCalls):
    def task(self, name: str, service: str, **options: float) -> Any:
        with self._world.noting_failure(name):
            self._using(options).step(name, PAY, name, service)


class AsyncTaskCalls(AsyncWaitingCalls, TaskCalls):
    async def task(self, name: str, service: str, **options: float) -> None:
        with self._world.noting_failure(name):
            await self._using(options).step(name, PAY, name, service)


class TaskWorld(WaitingWorld):
    """One run. The worker ignores a request to stop, as a plain function does."""

    calls = TaskCalls
    async_calls = AsyncTaskCalls

    def __init__(self, program: Program, fault: Fault) -> None:
        super().__init__(program, fault)
        self._tasks = self.node._state.tasks
        self._working: dict[int, str] = {}  # The name of the step for each run that goes on, by its token.
        self.successes: Counter[str] = Counter()

    def _begin(self) -> None:
        super()._begin()
        self._tasks = self.node._state.tasks
        self._do(Work("pay", "worker", "worker", 1, 10.0))

    def _do(self, command: Any) -> Any:
        result = super()._do(command)
        for task in self._tasks.running.values():
            if task.run.token not in self._working:
                (name, service), _ = PAY.codec().decode(without_step(task.arguments))
                self._working[task.run.token] = name
                run, behaviour = super().begin_run(name, service)
                self.loop.after(behaviour.seconds, self._end_run, task, run, behaviour)
        return result

    def _end_run(self, task: TaskRecord, run: int, behaviour: Service) -> None:
        name = self._working.pop(task.run.token)
        codec = PAY.step_codec()
        error = Refused("no") if behaviour.error == "Refused" else ConnectionError("down")
        self.successes[name] += not behaviour.error
        report = ("rejected", codec.encode_error(error), repr(error)) if behaviour.error else ("succeeded", codec.encode_result(run))
        self._do(EndAttempt(task.id, task.run.token, *report, time=self.node.clock.now))

    def begin_run(self, name: str, service: str) -> tuple[int, Service]:
        if name == "undo" and self._tasks.open_bytes:
            self._violations.append("overtaken: the undo runs while a task waits or runs")
        return super().begin_run(name, service)

    def commit(self, process: Process, commit: KeyCommit) -> None:
        is_working = bool(self._working)
        endings = len(self.endings)
        super().commit(process, commit)
        if is_working and len(self.endings) > endings:
            self._violations.append("overtaken: the message ends while a task runs")

    @contextlib.contextmanager
    def noting_failure(self, name: str) -> Iterator[None]:
        try:
            yield
        except CallCancelled, GaveUp:
            if self.successes[name] or name in self._working.values():
                self._violations.append(f"denied: the step {name!r} has failed, although its task has succeeded or still may")
            raise

    def runs_of(self, name: str) -> int:
        return self._runs[name]

    def task_violations(self) -> Iterator[str]:
        yield from self._violations
        yield from (f"twice: the task of {name!r} has succeeded again" for name, count in self.successes.items() if count > 1)
        if not self.endings:
            yield "no end: the message hangs"
        if any(attempt.has_departed for attempt in self.attempts):
            yield "false alarm: an attempt has failed with PathChanged"
        if self._tasks.open_bytes or any(self.node.table.waits.values()):
            yield "rows: a task or its wait has outlasted the message"
