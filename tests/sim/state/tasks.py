"""Tasks in the `state` world: processes that run the real `TaskRuns`, and their checks.

Attempts are items, so `truth` checks their leases. This adds the promises of docs/tasks.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

from coterie.actors.runtime import LightFuture, clock
from coterie.actors.service.holder import HolderPorts
from coterie.actors.service.runners.core import Ending, Execution, Runner, RunnerPorts
from coterie.actors.service.runners.definitions.job import Job
from coterie.actors.service.runners.jobs import JobRuns
from coterie.actors.service.runners.tasks import Attempt, TaskOptions, TaskRuns
from coterie.actors.state.messages import WatchOwned
from coterie.actors.state.state import Change, SharedState
from coterie.actors.state.task_commands import ENDED, Enqueue, TaskRecord
from coterie.actors.state.tasks import TaskAssigned, TaskEnded
from tests.sim.state.machine import Thread

NAME = "task"
QUIET: Any = SimpleNamespace(warning=lambda *_: None, error=lambda *_: None)  # a timeout is logged as an error


class _Running:
    """Runs a `Runner` with the source `runs`, as the real actor does. Its functions only take time."""

    runs: Any

    def __init__(self, process: Any, kind: str) -> None:
        self._process, self._kernel, self.leaving = process, process.kernel, False
        self.thread = Thread(process, self._wake, self._flush)
        ports = RunnerPorts(process.world.time.time, self._kernel.random.random, self._start)
        self.runner = Runner(HolderPorts(clock.now, process.ask, self.thread.when_done), ports)
        process.ask(WatchOwned(process.process, self, kind))

    def ask_for(self, message: Any, reply: LightFuture) -> None:
        self.thread.post(lambda: reply.set(self.runs.changed(message)))

    def leave(self) -> LightFuture:
        left, self.leaving = LightFuture(), True
        self.thread.post(partial(self.runner.hand_over, left))
        return left

    def _wake(self) -> None:
        self.runner.wake()

    def _flush(self) -> float | None:
        self.runner.flush()
        self._process.check()
        return clock.for_timer(self.runner.wake_at)

    def _start(self, execution: Any) -> None:
        raise NotImplementedError


class JobWorker(_Running):
    def __init__(self, process: Any, job: Job) -> None:
        super().__init__(process, "job")
        self.runs = JobRuns(process.node.id, process.process, self.runner, QUIET)
        self.thread.post(partial(self.runs.add, job))

    def _start(self, run: Execution) -> None:
        runner = self.runner
        self._process.work(run, partial(runner.holder.confirm, run), partial(runner.ended, run, Ending("succeeded")), self.thread)


class Worker(_Running):
    def __init__(self, process: Any, options: TaskOptions) -> None:
        super().__init__(process, "task")
        self.options, self._checks = options, process.world.truth.tasks
        self.runs = TaskRuns(process.node.id, process.process, self.runner, QUIET)
        self.thread.post(partial(self.runs.add, options))

    def _start(self, attempt: Attempt) -> None:
        kernel, process = self._kernel, self._process
        seconds = kernel.between(0.3, 3.0) if kernel.chance(0.25) and not process.world.healing else kernel.between(0.0, 0.1)
        process.work(attempt, partial(self.runner.holder.confirm, attempt), partial(self._end, attempt), self.thread, seconds)
        self._checks.began(process, attempt)

    def _end(self, attempt: Attempt) -> None:
        ending = self._kernel.random.choice(("raised", "raised", "postponed", "rejected")) if self._kernel.chance(0.25) else "succeeded"
        self._checks.returned.add((attempt.task.id, ending))
        self.runner.ended(attempt, Ending(ending))


class TaskChecks:
    """Follows the tasks with a model of its own.

    Attributes:
        returned: (id, ending) of the functions that have returned.
    """

    def __init__(self, world: Any) -> None:
        self._world, self._kernel = world, world.kernel
        self.returned: set[tuple[str, str]] = set()
        self.begin_epoch()

    def begin_epoch(self) -> None:
        """Forget all tasks, since a restore may lose or repeat any of them."""
        self.acknowledged: set[str] = set()
        self._enqueued: dict[str, Enqueue] = {}
        self._delayed: list[Enqueue] = []
        self._open: dict[str, Enqueue] = {}  # in the order in which they became due
        self._started: set[str] = set()
        self._ended: set[str] = set()

    def enqueued(self, command: Enqueue) -> None:
        self._kernel.require(command.id not in self._enqueued, f"task twice: {command.id} is enqueued again")
        self._kernel.seen["tasks enqueued"] += 1
        self._enqueued[command.id] = command
        if command.due > command.time:
            self._delayed.append(command)
        else:
            self._open[command.id] = command

    def advanced(self, time: int) -> None:
        due = sorted((each for each in self._delayed if each.due <= time), key=lambda each: each.due)
        self._kernel.seen["delayed tasks became due"] += len(due)
        self._delayed = [each for each in self._delayed if each.due > time]
        self._open |= {each.id: each for each in due}

    def changed(self, state: SharedState, changes: Sequence[Change]) -> list[TaskRecord]:
        """Check the changes of one command. Returns the tasks that it has started."""
        started = []
        for change in changes:
            if isinstance(change, TaskEnded):
                self._task_ended(change.task)
            elif isinstance(change, TaskAssigned) and (task := state.tasks.running[change.id]).run.token == state.revision:
                self._assigned(task)
                started.append(task)
        limit = self._world.task_options.limit
        if started and 0 < limit < len(state.tasks.running):
            self._kernel.fail(f"task limit: {list(state.tasks.running)} run, with limit={limit}")
        return started

    def _assigned(self, task: TaskRecord) -> None:
        kernel, ids = self._kernel, list(self._open)
        kernel.require(task.id in self._open, f"task order: {task.id} starts before it is due, or after its end")
        kernel.seen["tasks retried"] += task.id in self._started
        self._started.add(task.id)
        for earlier in map(self._open.get, ids[: ids.index(task.id)]):
            if task.key and earlier.order_key == task.key:
                kernel.fail(f"task order: {task.id} starts before {earlier.id} of its key has ended")
            if not earlier.order_key and earlier.id not in self._started:
                kernel.fail(f"task order: {task.id} starts before {earlier.id}, which was due earlier")

    def _task_ended(self, task: TaskRecord) -> None:
        self._kernel.seen[f"tasks {task.state}"] += 1
        self._open.pop(task.id, None)
        self._delayed = [each for each in self._delayed if each.id != task.id]
        self._ended.add(task.id)
        if task.state == "succeeded":
            reason = (task.id, "succeeded") in self.returned
        elif task.state == "failed":
            reason = (task.id, "rejected") in self.returned or task.attempt > self._world.task_options.retries
        else:
            reason = task.id in self._world.cancelled
        self._kernel.require(reason, f"task lost: {task.id} has {task.state} without a reason, after {task.attempt} attempts")

    def began(self, process: Any, attempt: Attempt) -> None:
        functions = [item.task.id for item in process.working if isinstance(item, Attempt)]
        if len(functions) > attempt.options.concurrency:
            self._kernel.fail(f"task concurrency: {process.id} runs {functions}, with concurrency={attempt.options.concurrency}")

    def unfinished(self, state: SharedState) -> str:
        """Return what must still happen, or ""."""
        if waiting := {task.id: task.state for task in state.tasks.records.values() if task.state not in ENDED}:
            return f"tasks have not ended: {waiting}"
        lost = self.acknowledged - self._ended
        self._kernel.require(not lost, f"task lost: {sorted(lost)} were acknowledged, and have neither ended nor wait")
        return ""
