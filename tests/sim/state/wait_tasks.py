"""The steps of the `waits` world that run as tasks: their workers, and their rules.

The workers have the real `Runner`. Their function ignores a request to stop, as a plain function does.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from coterie import HandlerFailed
from coterie.durable.encoding.task_steps import TaskStepCodec
from coterie.sdk.calls.core import Ending, Execution, TaskOptions
from coterie.state.commands import Command, EndProcess, ExpireLeases
from coterie.state.state import SharedState
from coterie.state.tasks.base import TaskEnded
from coterie.state.tasks.commands import EndAttempt, Outcome, TaskRecord
from coterie.state.tasks.steps import without_step
from coterie.taskqueue.tasks.task import Task
from tests.sim.state.tasks import tasks_of
from tests.sim.state.workers import Worker

ATTEMPT_TIMEOUT: Final = 0.3
HANG: Final = 0.9  # A try that hangs lasts so many seconds, and then succeeds.


class Declined(HandlerFailed):
    """The deliberate error of a step."""


def charge(name: str) -> int:
    raise AssertionError("a step has run its task in place")


CHARGE: Final = Task(charge, TaskOptions("charge"), lambda: None, {})
CHARGE.step_codec = partial(TaskStepCodec, "charge", charge)


@dataclass(eq=False)
class Charge:
    """One step, with its plan and with what the log says about its tasks."""

    name: str
    attempts: int | None
    give_up_after: float | None
    attempt_timeout: float | None
    # The next runs end like this: "hangs", "raises" or "declines". All later ones succeed.
    troubles: list[str]

    is_open: bool = False  # Whether the cluster has a task for it.
    failures: int = 0  # So many of its tasks have failed with an unexpected error.
    result: int | None = None  # The token of the run whose success the cluster has stored.
    # The tokens of the runs that go on. Those that the cluster has given up after a timeout or a lost lease are left out.
    running: set[int] = field(default_factory=set)

    @property
    def may_pay(self) -> bool:
        return self.is_open or bool(self.running)


def _name_in(task: TaskRecord) -> str:
    (name,), _ = CHARGE.codec().decode(without_step(task.arguments))
    return name


class ChargeChecks:
    """Follows the tasks in the log. It replaces the `TaskChecks` of other worlds."""

    def __init__(self, world: Any) -> None:
        self._kernel = world.kernel
        self.charges: dict[str, Charge] = {}
        self.open: dict[str, TaskRecord] = {}  # The tasks by their ids, after the previous command.

    def of(self, task: TaskRecord) -> Charge:
        return self.charges[_name_in(task)]

    def applied(self, state: SharedState, results: list[tuple[Command, object]]) -> list[TaskRecord]:
        """Check the effects of the commands of one record. Returns the tasks that it has started."""
        commands = [command for command, _ in results]
        before = self.open
        self.open = tasks_of(state)
        for ended in (change.task for change in state.changes if isinstance(change, TaskEnded)):
            self._end(before[ended.id], ended, commands)
        for task in before.values():
            if task.run is not None and any(_has_ended_run(command, task, self.open.get(task.id)) for command in commands):
                self.of(task).running.discard(task.run.token)
        for task in (each for each in self.open.values() if each.id not in before):
            self._enqueue(self.of(task))
        started = [task for task in self.open.values() if task.run is not None and task.run.token == state.revision]
        for task in started:
            self.of(task).running.add(task.run.token)
        return started

    def _enqueue(self, step: Charge) -> None:
        self._kernel.seen["tries enqueued"] += 1
        has_tries = step.attempts is None or step.failures < step.attempts
        self._kernel.require(has_tries and step.result is None and not step.is_open, f"twice: {step} is enqueued again")
        step.is_open = True

    def _end(self, before: TaskRecord, ended: TaskRecord, commands: list[Command]) -> None:
        step = self.of(before)
        step.is_open = False
        self._kernel.seen[f"tries {ended.state}"] += 1
        step.failures += ended.state == "failed" and not ended.result
        for command in commands:
            if isinstance(command, EndAttempt) and command.id == before.id and command.outcome is Outcome.SUCCEEDED:
                step.result = command.token

    def check_failure(self, step: Charge, has_given_up: bool) -> str:
        """Return why a step must not raise `GaveUp` or `CallCancelled`, or ""."""
        if step.result is not None or step.may_pay:
            return f"denied: {step} has failed, although its task has succeeded or still may"
        if has_given_up and step.give_up_after is None and step.failures != step.attempts:
            return f"tries: {step} has given up too soon"
        return ""


def _has_ended_run(command: Command, before: TaskRecord, after: TaskRecord | None) -> bool:
    """Return whether a command reports the end of a run, its timeout, or the loss of its process."""
    is_gone = after is None or after.run is None or after.run.token != before.run.token
    return is_gone and isinstance(command, EndAttempt | ExpireLeases | EndProcess)


class ChargeWorker(Worker):
    def _start(self, execution: Execution) -> None:
        world = self._world
        step = self._checks.of(execution.call.task)
        trouble = step.troubles.pop(0) if step.troubles else ""
        codec = CHARGE.step_codec()
        if trouble in ("raises", "declines"):
            ending = Ending(Outcome.REJECTED, codec.encode_error(Declined("no") if trouble == "declines" else OSError()), trouble)
        else:
            ending = Ending(Outcome.SUCCEEDED, codec.encode_result(execution.token))
        self._process.working[execution] = None
        world.truth.began(self._process, execution)
        world.note_charging(step)
        self.thread.after(HANG if trouble == "hangs" else world.duration(), partial(self._end, execution, ending))

    def _end(self, execution: Execution, ending: Ending) -> None:
        self._kernel.note(self._process.id, "returns", (execution.token, ending))
        self._kernel.seen["tries that succeed after a request to stop"] += ending.outcome is Outcome.SUCCEEDED and execution.gone.done
        del self._process.working[execution]
        self._ended(execution, ending)
