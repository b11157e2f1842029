"""Checks the promises of docs/tasks.md against what the functions really did.

Attempts are items, so `truth` checks their leases. `task_order` checks which task gets a slot. The text of a violation begins with its promise:

- never called: only an attempt whose function was called uses a retry.
- false success: a task or a run succeeds only if its function did its work.
- overdue thread: a function that is past its timeout keeps its slot and its key, and a frozen process keeps its task.
- harm: no task uses a retry or loses its result because of another one, and none kills processes for ever.
- deploy: a stop uses no retry, and hands nothing over early. The options are those of a living worker.
- answer: a cancelled task was never called, and a result stays for `keep`.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from typing import Any

from coterie.actors.runtime import LightFuture
from coterie.actors.state import task_node, tasks
from coterie.actors.state.commands import NOTHING, STOPPED, SUCCEEDED, Counted, ExpireLeases, Finish
from coterie.actors.state.state import SharedState
from coterie.actors.state.task_commands import CHILDREN, ENDED, THREADS, AdvanceTasks, ChangeTasks, EndAttempt, Enqueue, TaskRecord
from tests.sim.state.task_order import TaskOrder
from tests.sim.state.workers import Function
from tests.sim.state.workload import HARMFUL

DRIFT = 0.9  # the least time that one clock shows for a second of another one
LATE_COMMAND = 2.5  # seconds by which the time in a command may precede its commit
LATE_START = 0.3  # seconds between the check of `expires` and the call
NOTICED_FREEZE = 0.6  # seconds by which a freeze must outlast a timeout for the process to notice it
MAX_COPIES = 3  # overdue threads of one task in a process, after which it may fail with retries left
FREE_KILLS = 4  # processes that a task may kill without using a retry, until the cluster is sure of it


class TaskChecks:
    """Follows the tasks with a model of its own."""

    def __init__(self, world: Any) -> None:
        self._world, self._kernel = world, world.kernel
        self._functions: dict[tuple[str, int], Function] = {}  # by the id of the task or the name of the job, and the token
        self._calls: defaultdict[str, list[Function]] = defaultdict(list)  # by the id of the task
        self._kills: Counter[str] = Counter()
        self._ends: defaultdict[str, LightFuture] = defaultdict(LightFuture)
        self._epoch = -1

    def begin_epoch(self) -> None:
        """Forget all tasks, since a restore may lose or repeat any of them."""
        self._epoch += 1
        self.acknowledged: set[str] = set()
        self._order = TaskOrder(self._kernel)
        self._records: dict[str, TaskRecord] = {}  # before the current command
        self._keeps: dict[str, int] = {}  # likewise, by name
        self._ended: dict[str, float] = {}
        self._never_called: set[str] = set()  # as `cancel()` has promised
        self._rules_from = 0  # the first token under the rules of format 6

    def _strict(self, token: int) -> bool:
        """Return whether an attempt has all promises. A restore repeats calls, and format 5 has older rules."""
        return not self._epoch and 0 < self._rules_from <= token

    def end_of(self, task_id: str) -> LightFuture:
        return self._ends[task_id]

    def calls(self, task_id: str) -> list[Function]:
        return self._calls[task_id]

    # -- commands -----------------------------------------------------------------------------------------------------------------

    def applied(self, state: SharedState, command: Any, result: object) -> list[TaskRecord]:
        """Check the effects of one command. Returns the tasks that it has started."""
        if state.tasks.upgraded and not self._rules_from:
            self._rules_from = state.revision + 1
        if isinstance(command, Enqueue) and result != NOTHING:
            self._order.enqueued(command)
        elif isinstance(command, AdvanceTasks):
            self._order.advanced(command.time)
        elif isinstance(command, Finish) and result != NOTHING:
            self._run_finished(command)
        elif isinstance(command, ChangeTasks) and result == Counted(1) and not self._epoch:
            self._never_called.add(command.task_id)
            self._kernel.require(not self.calls(command.task_id), f"answer: cancel() returns True for {command.task_id}, which was called")
        if not state.tasks.used:
            return []
        ended = {change.task.id: change.task for change in state.changes if isinstance(change, tasks.TaskEnded)}
        earlier, self._records, started = self._records, dict(state.tasks.records), []
        for task in (self._records | ended).values():
            before = earlier.get(task.id)
            if before is task:
                continue
            old, new = before.run.token if before and before.run else 0, task.run.token if task.run else 0
            if before is not None and old not in (0, new):
                self._attempt_ended(before, task, command)
            if new not in (0, old):
                started.append(task)
        for task in ended.values():
            self._task_ended(task, earlier.get(task.id), command)
        if self._strict(state.revision):
            self._check_kept(state, earlier | ended)
            self._check_options(state)
        self._keeps = {name: queue.keep for name, queue in state.tasks.queues.items()}
        self._order.check(state, started)
        return started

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
            if _hands_over(command, function):
                self._check_handed_over(function)
        self._kernel.seen["reserved tasks handed back"] += before.run.reserved and function is None
        if task.failures > before.failures and self._strict(before.run.token):
            self._check_charged(before, function, command)

    def _check_charged(self, task: TaskRecord, function: Function | None, command: Any) -> None:
        """Check that an attempt deserves to use a retry."""
        assert task.run is not None
        kernel, process = self._kernel, self._world.all_processes[task.run.process]
        worker, how = process.worker, f"{task.id} uses a retry through {command}"
        if function is None:
            # No protocol can tell a process that ends just before the call from one that ends just after it.
            announced = task.run.confirm and task.run.begun and (not process.alive or process.paused_since > 0)
            asked = isinstance(command, EndAttempt) and command.ending == "hung" and process.paused_since > 0
            kernel.require(announced or asked or task.run.frozen, f"never called: {how}, but {process.id} has not called it")
            kernel.seen["attempts charged just before their call"] += 1
            return
        slow = 0 < task.run.timeout <= function.seconds or function.plan.kind == "parents"
        if function.ending in ("raised", "rejected") or function.plan.kind in HARMFUL or slow:
            return
        if worker.killed_by is not None and not isinstance(command, EndAttempt) and not task.run.overdue:
            kernel.fail(f"harm: {how}, but {worker.killed_by} has killed its process")
        limit = function.began + task.run.timeout
        freezers = [each for each in worker.frozen_by if each.began < limit < each.began + each.seconds - NOTICED_FREEZE]
        if freezers and (isinstance(command, EndAttempt) or not process.reachable()):
            kernel.fail(f"harm: {how}, but {freezers[0]} has frozen its process")
        timed_out = task.run.timeout and (isinstance(command, EndAttempt) or task.run.overdue)
        # If its lease ends before the cluster hears of the stop, the process looks like one that has died.
        # So does one that has been paused since before the signal, and has not seen it.
        unheard = isinstance(command, ExpireLeases) or (not process.reachable() and process.alive and not worker.saw_stop)
        if worker.leaving and not (timed_out or process.crashed or unheard):
            kernel.fail(f"deploy: {how}, but {process.id} stops gracefully")
        if isinstance(command, EndAttempt) and not timed_out:
            kernel.fail(f"task lost: {how}, but {function} has not failed")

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
        endings = {each.ending for each in self.calls(task.id) if each.execution.token == token}
        if task.state == "succeeded":
            promise = "false success" if isinstance(command, EndAttempt) else "task lost"
            kernel.require("succeeded" in endings, f"{promise}: {task.id} has succeeded, but its function has not done its work")
        elif task.state == "failed":
            if not self.calls(task.id) and workload.plans[task.id].version and isinstance(command, EndAttempt) and command.ending != "hung":
                kernel.require(not self._strict(token), f"deploy: {task.id} has failed in an older worker")
            retries = min(version[task.name].retries for version in workload.versions)
            stuck = isinstance(command, EndAttempt) and sum(
                each.began + each.seconds > kernel.now - LATE_COMMAND for each in self.calls(task.id)
            )
            kernel.require(
                "rejected" in endings or (stuck >= MAX_COPIES and "still run" in task.error) or task.failures > retries,
                f"task lost: {task.id} has failed with retries left",
            )
        elif task.id not in workload.cancelled:
            kernel.seen["tasks expired"] += 1
            expired = 0 < task.expires <= self._world.wall() * 1000 + 1 and "expired" in task.error
            kernel.require(expired, f"task lost: {task.id} is cancelled without a reason")
            kernel.require(self._epoch > 0 or not self.calls(task.id), f"task expiry: {task.id} has expired after its start")

    def _check_kept(self, state: SharedState, earlier: dict[str, TaskRecord]) -> None:
        """Check that ended tasks go only after `keep`, or when their own budget is used up."""
        for task in [task for task in earlier.values() if task.id not in self._records]:
            failed, age = task.state == "failed", self._kernel.now - self._ended[task.id]
            keep = min(state.tasks.queues[task.name].keep, self._keeps.get(task.name, math.inf))
            if not failed and age + LATE_COMMAND >= keep / 1000:
                continue
            used = {kind: sum(each.size for each in earlier.values() if each.state in kind) for kind in ("failed", "succeeded cancelled")}
            if used["failed" if failed else "succeeded cancelled"] <= tasks.MAX_ENDED_BYTES:
                promise = "harm" if sum(used.values()) > tasks.MAX_ENDED_BYTES else "answer"
                self._kernel.fail(f"{promise}: {task.id}, which has {task.state}, is forgotten after {age:.1f} s")
            self._kernel.seen["ended tasks evicted"] += 1

    def _check_options(self, state: SharedState) -> None:
        for name, queue in state.tasks.queues.items():
            living = [each for each in queue.workers.values() if each.slots >= 0]
            if living and all(each.function for each in living):  # otherwise some have registered in format 5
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
        kernel.seen["suspects called alone"] += bool(task.run.alone)
        self.check_slots(function)
        if self._strict(execution.token):
            late = self._world.wall() - task.expires / 1000
            if task.expires and task.attempt == 1 and late > LATE_START and not function.process.clock.was_wrong:
                kernel.fail(f"task expiry: {function} is called {late:.2f} s after it has expired")
            for process in self._world.processes():
                for other in process.worker.functions if process.worker is not None else ():
                    if other is not function and other.task and (other.task.id == task.id or (task.key and other.task.key == task.key)):
                        self._check_overlap(other, function)
        self._calls[task.id].append(function)

    def _check_overlap(self, old: Function, new: Function) -> None:
        """Check a call that begins while an earlier one of its task or key still runs."""
        kernel, process = self._kernel, old.process
        command, released = old.released or (None, 0.0)
        if not isinstance(command, EndAttempt) or not self._strict(old.execution.token):  # the rules for leases apply
            return
        abandoned = command.ending == "hung" and released >= old.began + task_node.FROZEN_TIME / 1000 * DRIFT
        kernel.seen["frozen processes abandoned"] += abandoned
        if abandoned or _hands_over(command, old):
            return
        kernel.require(not new.task.key, f"overdue thread: {new} begins beside {old} of its key")
        frozen = command.ending == "hung" and not process.reachable() and process.paused_since <= released
        kernel.require(not frozen, f"overdue thread: {new} begins while {old} doesn't answer")
        kernel.seen["retries beside an overdue thread"] += 1
        if process is new.process and not old.waits and min(self._free_slots(new).values()) < 1:
            kernel.fail(f"overdue thread: {new} takes the last slot beside its old thread")

    def _free_slots(self, function: Function) -> dict[str, int]:
        """Return {promise: the slots that its process has left} for a function that runs."""
        worker, options = function.process.worker, function.execution.options
        working = [each.execution.options for each in worker.functions if each.task is not None and not each.waits]
        free = {"task concurrency": options.concurrency - sum(each.name == options.name for each in working)}
        if options.process:
            free["shared limit"] = worker.pools[CHILDREN] - sum(each.process for each in working)
        elif options.shared and function.task.run.pool:
            free["shared limit"] = worker.pools[THREADS] - sum(each.shared for each in working)
            self._kernel.seen["shared limits reached"] += not free["shared limit"]
        return free

    def check_slots(self, function: Function) -> None:
        for promise, free in self._free_slots(function).items():
            if free < 0:
                self._kernel.fail(f"{promise}: {function} is one too many of {[str(each) for each in function.process.worker.functions]}")

    def kills(self, function: Function) -> None:
        """Check that a task stops killing processes, once no other fault hides what it does."""
        if self._world.healing and self._strict(function.execution.token):
            task = function.task
            self._kills[task.id] += 1
            retries = max(version[task.name].retries for version in self._world.workload.versions)
            self._kernel.require(self._kills[task.id] <= retries + 1 + FREE_KILLS, f"harm: {function} kills its process again and again")

    def unfinished(self, state: SharedState) -> str:
        """Return what must still happen, or ""."""
        if waiting := {task.id: task.state for task in state.tasks.records.values() if task.state not in ENDED}:
            return f"tasks have not ended: {waiting}"
        lost = self.acknowledged - self._ended.keys()
        self._kernel.require(not lost, f"task lost: {sorted(lost)} were acknowledged, and have neither ended nor wait")
        results = [task.id for task in state.tasks.records.values() if task.state != "failed"]
        return f"results outlast keep: {results}" if results else ""


def _hands_over(command: Any, function: Function) -> bool:
    """Return whether a stopping process gives up a function, which then ends with the process."""
    return isinstance(command, EndAttempt) and command.ending != "hung" and (command.ending == "stopped" or function.execution.cut_off.done)
