"""Checks the promises of docs/guide/tasks.md against what the functions really did.

`task_rules` checks the five rules, and `task_order` which task gets a slot. Attempts are items, so `truth` checks their leases.
This module follows the commands for all of them, and checks the other promises. The text of a violation begins with its promise:

- false success: a task or a run succeeds only if its function did its work.
- task lost: every acknowledged task ends, and none fails or is cancelled without a reason.
- harm: no task loses its result because of another one.
- deploy: a stop hands nothing over early. The options are those of a living worker.
- answer: a cancelled task was never called, and a result stays for `keep`.
"""

from __future__ import annotations

import math
from collections import defaultdict
from functools import lru_cache
from typing import Any

from coterie.actors.runtime import LightFuture
from coterie.state import formats as task_format
from coterie.state.commands import NOTHING, STOPPED, SUCCEEDED, Counted, Finish
from coterie.state.state import SharedState
from coterie.state.tasks.base import TaskEnded
from coterie.state.tasks.commands import ENDED, AdvanceTasks, ChangeTasks, EndAttempt, Enqueue, TaskRecord, Work
from coterie.state.tasks.records import TASKS
from tests.sim.state.task_order import TaskOrder
from tests.sim.state.task_rules import DRIFT, Ended, FiveRules, hands_over
from tests.sim.state.workers import Function

LATE_COMMAND = 2.5  # seconds by which the time in a command may precede its commit
LASTING = 3.0  # seconds in which a healthy cluster learns of a process's slots, and ends a head start that is over
POLL = 0.2  # the world asks `unfinished` at least this often while the cluster is healthy

_decode = lru_cache(maxsize=1024)(TASKS.decode)


def tasks_of(state: SharedState) -> dict[str, TaskRecord]:
    """Return `dict(state.tasks.records)` of a state without commits, but decode only new rows."""
    tasks = state.tasks
    tables = (table for queue in tasks.queues.values() for table in queue.lists())
    return {task.id: task for table in tables for task in map(_decode, table._rows.values())} | tasks.spaced | tasks.running


class TaskChecks:
    """Follows the tasks with a model of its own."""

    def __init__(self, world: Any) -> None:
        self._world, self._kernel = world, world.kernel
        self._functions: dict[tuple[str, int], Function] = {}  # by the id of the task or the name of the job, and the token
        self._calls: defaultdict[str, list[Function]] = defaultdict(list)  # by the id of the task
        self._rules = FiveRules(world)
        self._amiss: dict[str, float] = {}  # {what only a moment may excuse: since when}
        self._polled = -math.inf
        self._ends: defaultdict[str, LightFuture] = defaultdict(LightFuture)
        self._epoch = -1

    def begin_epoch(self) -> None:
        """Forget all tasks, since a restore may lose or repeat any of them."""
        self._epoch += 1
        self.acknowledged: set[str] = set()
        self._order = TaskOrder(self._world)
        self._records: dict[str, TaskRecord] = {}  # before the current command
        self._keeps: dict[str, int] = {}  # likewise, by name
        self._assigned: dict[str, float] = {}  # when the latest attempt of each task was committed
        self._ended: dict[str, float] = {}
        self._never_called: set[str] = set()  # as `cancel()` has promised

    @property
    def _is_strict(self) -> bool:
        """Whether the attempts have all promises. A restore repeats calls."""
        return not self._epoch

    def end_of(self, task_id: str) -> LightFuture:
        return self._ends[task_id]

    def calls(self, task_id: str) -> list[Function]:
        return self._calls[task_id]

    # -- commands -----------------------------------------------------------------------------------------------------------------

    def applied(self, state: SharedState, results: list[tuple[Any, object]]) -> list[TaskRecord]:
        """Check the effects of the commands of one record. Returns the tasks that it has started."""
        for command, result in results:
            self._note_command(state, command, result)
        first = results[0][0]
        reports = {command.id: command for command, result in results if isinstance(command, EndAttempt) and result != NOTHING}
        if not state.tasks.used:
            return []
        last_records = [change.task for change in state.changes if isinstance(change, TaskEnded)]
        ended = {task.id: task for task in last_records}
        self._kernel.require(len(ended) == len(last_records), "one ending: a command ends a task twice")
        earlier, self._records, started = self._records, tasks_of(state), []
        for task in (self._records | ended).values():
            before = earlier.get(task.id)
            if before is task:
                continue
            if before is not None and before.state in ENDED and (task.state, task.error) != (before.state, before.error):
                self._kernel.fail(f"one ending: {task.id} is {task.state} after it was {before.state}")
            old, new = before.run.token if before and before.run else 0, task.run.token if task.run else 0
            if before is not None and old not in (0, new):
                self._attempt_ended(before, task, reports.get(task.id, first))
            if new not in (0, old):
                started.append(task)
                self._assigned[task.id] = self._kernel.now
        for task in ended.values():
            self._task_ended(task, earlier.get(task.id), reports.get(task.id, first))
        for task in started:
            worker = state.tasks.queues[task.name].workers[task.run.node, task.run.process]
            self._kernel.seen["tasks reserved in a share"] += worker.share > 0 and task.run.reserved
        if self._is_strict:
            self._check_kept(state, earlier | ended)
            self._check_options(state)
        self._keeps = {name: queue.keep for name, queue in state.tasks.queues.items()}
        self._order.check(state, self._records, started)
        return started

    def _note_command(self, state: SharedState, command: Any, result: object) -> None:
        if isinstance(command, Enqueue) and result != NOTHING:
            self._order.enqueued(command)
        elif isinstance(command, AdvanceTasks):
            self._order.advanced(command.time)
        elif isinstance(command, Work):
            self._note_overdue(command, state.revision)
        elif isinstance(command, Finish) and result != NOTHING:
            self._run_finished(command)
        elif isinstance(command, ChangeTasks) and result == Counted(1) and not self._epoch:
            self._never_called.add(command.task_id)
            self._kernel.require(not self.calls(command.task_id), f"answer: cancel() returns True for {command.task_id}, which was called")

    def _note_overdue(self, command: Work, revision: int) -> None:
        for task_id, _ in command.overdue:
            for function in self._calls[task_id]:
                if function.process.id == command.process:
                    function.withheld_from = min(function.withheld_from, revision)

    def _run_finished(self, command: Finish) -> None:
        function = self._functions.get((command.job, command.token))
        if command.outcome == SUCCEEDED and not (function and function.ending):
            self._kernel.fail(f"false success: the run {function} has not done its work")
        if command.outcome == STOPPED and function is not None:
            self._check_handed_over(function)

    def _attempt_ended(self, before: TaskRecord, task: TaskRecord, command: Any) -> None:
        assert before.run is not None
        function = self._functions.get((task.id, before.run.token))
        if function is not None:
            function.released = command, self._kernel.now
            if hands_over(command, function):
                self._check_handed_over(function)
        self._kernel.seen["reserved tasks handed back"] += before.run.reserved and function is None
        if self._is_strict:
            process = self._world.all_processes[before.run.process]
            self._rules.attempt_ended(Ended(before, task, command, process, function, self._assigned[task.id]))

    def _check_handed_over(self, function: Function) -> None:
        """Check that a stopping process gives up a running function only when it is about to end."""
        worker = function.process.worker
        if not function.runs or self._epoch:
            return
        self._kernel.seen["functions cut off"] += 1
        for other in worker.functions:
            if not other.execution.reported and self._kernel.now < worker.leaving_since + other.execution.grace * DRIFT:
                self._kernel.fail(f"deploy: {function} is handed over while it runs, and its process still waits for {other}")
        name, lines = function.execution.call.id, worker.log.lines + self._world.warnings
        self._kernel.require(any(name in line and "cut off" in line for line in lines), f"deploy: no warning about {function}")

    def _task_ended(self, task: TaskRecord, before: TaskRecord | None, command: Any) -> None:
        kernel, workload = self._kernel, self._world.workload
        kernel.seen[f"tasks {task.state}"] += 1
        self._order.ended(task.id)
        self._ended[task.id] = kernel.now
        if not self._ends[task.id].done:
            self._ends[task.id].set(None)
        token = before.run.token if before and before.run else 0
        decided = {each.ending for each in self.calls(task.id) if each.execution.token == token}
        if task.state == "succeeded":
            promise = "false success" if isinstance(command, EndAttempt) else "task lost"
            kernel.require("succeeded" in decided, f"{promise}: {task.id} has succeeded, but its function has not done its work")
        elif task.state == "failed":
            if not self.calls(task.id) and workload.plans[task.id].version and isinstance(command, EndAttempt) and command.ending != "hung":
                kernel.require(not self._is_strict, f"deploy: {task.id} has failed in an older worker")
            retries = min(version[task.name].retries for version in workload.versions)
            has_reason = "rejected" in decided or task.failures > retries or task.deaths >= task_format.POLICY.deaths
            kernel.require(has_reason, f"task lost: {task.id} has failed with retries left")
        elif task.id not in workload.cancelled:
            kernel.seen["tasks expired"] += 1
            expired = 0 < task.expires <= self._world.wall() * 1000 + 1 and "expired" in task.error
            kernel.require(expired, f"task lost: {task.id} is cancelled without a reason")
            kernel.require(self._epoch > 0 or not self.calls(task.id), f"task expiry: {task.id} has expired after its start")

    def _check_kept(self, state: SharedState, earlier: dict[str, TaskRecord]) -> None:
        """Check that results go only after `keep` or at their budget, and that failed tasks stay."""
        for task in [task for task in earlier.values() if task.id not in self._records]:
            failed, age = task.state == "failed", self._kernel.now - self._ended[task.id]
            keep = min(state.tasks.queues[task.name].keep, self._keeps.get(task.name, math.inf))
            if not failed and age + LATE_COMMAND >= keep / 1000:
                continue
            if task.budgeted:
                self._kernel.fail(f"task lost: {task.id}, which has failed, is deleted to make room")
            used = {kind: sum(each.size for each in earlier.values() if each.state in kind) for kind in ("failed", "succeeded cancelled")}
            if used["failed" if failed else "succeeded cancelled"] <= state.tasks.limits.ended_bytes:
                promise = "harm" if sum(used.values()) > state.tasks.limits.ended_bytes else "answer"
                self._kernel.fail(f"{promise}: {task.id}, which has {task.state}, is forgotten after {age:.1f} s")
            self._kernel.seen["ended tasks evicted"] += 1

    def _check_options(self, state: SharedState) -> None:
        for name, queue in state.tasks.queues.items():
            living = [each for each in queue.workers.values() if each.slots >= 0]
            if living:
                options = [self._world.all_processes[each.process].worker.options[name] for each in living]
                if (queue.limit, queue.retries, queue.keep) not in [(each.limit, each.retries, each.keep * 1000) for each in options]:
                    self._kernel.fail(f"deploy: {name} has limit={queue.limit} and retries={queue.retries}, unlike all of {options}")

    # -- functions ----------------------------------------------------------------------------------------------------------------

    def began(self, function: Function) -> None:
        kernel, task, execution = self._kernel, function.task, function.execution
        self._functions[execution.owned.name, execution.token] = function
        if task is None:
            return
        kernel.require(task.id not in self._never_called, f"answer: {function} is called, although cancel() has returned True")
        kernel.seen["reserved tasks called"] += task.run.reserved
        kernel.seen["head starts"] += bool(task.run.head_start)
        function.strict = self._is_strict
        self._rules.check_slots(function)
        if function.strict:
            self._rules.began(function, first=not self._calls[task.id])
        self._calls[task.id].append(function)

    def told(self, function: Function) -> None:
        if function.strict:
            self._rules.told(function)

    def kills(self, function: Function) -> None:
        if function.strict:
            self._rules.kills(function)

    # -- after the faults ---------------------------------------------------------------------------------------------------------

    def _check_lasting(self, state: SharedState) -> None:
        """Check what takes a commit to mend, so that no single step can show a violation."""
        now = self._kernel.now
        earlier = self._amiss if now <= self._polled + POLL else {}
        self._polled = now
        self._amiss = {text: earlier.get(text, now) for text in (*self._rules.withheld(state), *self._order.overlong_head_starts(state))}
        for text, since in self._amiss.items():
            self._kernel.require(now < since + LASTING, text)

    def unfinished(self, state: SharedState) -> str:
        """Return what must still happen, or ""."""
        if self._is_strict:
            self._check_lasting(state)
        if waiting := {task.id: task.state for task in self._records.values() if task.state not in ENDED}:
            return f"tasks have not ended: {waiting}"
        lost = self.acknowledged - self._ended.keys()
        self._kernel.require(not lost, f"task lost: {sorted(lost)} were acknowledged, and have neither ended nor wait")
        results = [task.id for task in self._records.values() if task.state != "failed"]
        return f"results outlast keep: {results}" if results else ""
