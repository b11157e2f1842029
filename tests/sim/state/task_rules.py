"""Checks the five rules of docs/guide/tasks.md against what the functions and processes really did.

The text of a violation begins with its rule:

1. own failure: only a task's own failure uses a retry, and none does while its worker stops.
2. interrupted: such a task runs again at once, and fails only if it kills its process. `task_order` checks that no slot idles for it.
3. overdue thread: it keeps its slot and its key, a frozen process keeps its task, and a freeze with several tasks is a death.
4. waiting: a task that waits for a task frees its shared thread, but counts towards `concurrency`.
5. one ending: hooks learn what the cluster stores, a cancelled task stays cancelled, and an expired one is not called.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

from coterie.state import formats as task_format
from coterie.state.commands import EndProcess
from coterie.state.state import SharedState
from coterie.state.tasks.commands import CHILDREN, THREADS, EndAttempt, TaskRecord
from tests.sim.state.workers import Function

DRIFT = 0.9  # the least time that one clock shows for a second of another one
LATE_START = 0.3  # seconds between the check of `expires` and the call
NOTICED_FREEZE = 0.6  # seconds by which a freeze must outlast a timeout for the process to notice it


class Ended(NamedTuple):
    """An attempt that a command has ended.

    Attributes:
        before, after: The task's records.
        function: None if the attempt has not called it.
        assigned: When the attempt was committed.
    """

    before: TaskRecord
    after: TaskRecord
    command: Any
    process: Any
    function: Function | None
    assigned: float

    @property
    def run(self) -> Any:
        return self.before.run

    @property
    def reported(self) -> bool:
        """Whether its own process has ended it. A node that speaks for a process sets no `due`."""
        return isinstance(self.command, EndAttempt) and bool(self.command.due)

    @property
    def announced(self) -> bool:
        """Whether the log has its start. No protocol can tell a process that stops just before the call from one just after it."""
        return self.run.begun and not self.reported

    def __str__(self) -> str:
        return f"{self.before.id} (token {self.run.token}) in {self.process.id}, through {self.command}"


class FiveRules:
    """Sees each attempt begin and end."""

    def __init__(self, world: Any) -> None:
        self._world = world
        self._kernel = world.kernel
        self._kills: Counter[str] = Counter()
        self._may_have_begun: set[str] = set()  # ids of tasks

    def attempt_ended(self, ended: Ended) -> None:
        rejected = ended.reported and ended.command.ending == "rejected"
        charged = rejected or ended.after.failures > ended.before.failures
        if ended.run.begun and ended.after.attempt >= ended.before.attempt:  # see `announced`
            self._may_have_begun.add(ended.before.id)
        if charged:
            self._kills.pop(ended.before.id, None)
            self._check_own_failure(ended)
            self._check_not_frozen_by_another(ended)
        elif ended.after.deaths > ended.before.deaths:
            self._check_death(ended)
        if not isinstance(ended.command, EndAttempt) and not charged:
            self._check_runs_again(ended)
        self._check_one_ending(ended, charged)

    def began(self, function: Function, first: bool) -> None:
        """Check the call of a function. `first`: no attempt of its task has called it."""
        for process in self._world.processes():
            for other in process.worker.functions if process.worker is not None else ():
                if other is not function and other.task and _excludes(other.task, function.task):
                    self._check_overlap(other, function)
        if first and function.task.expires:
            self._check_not_expired(function)

    # -- 1. Only a task's own failure uses a retry --------------------------------------------------------------------------------

    def _check_own_failure(self, ended: Ended) -> None:
        kernel = self._kernel
        function = ended.function
        if function is None:
            frozen = any(until > ended.assigned for _, until in ended.process.pauses)
            kernel.require(ended.announced and frozen, f"own failure: {ended} uses a retry, but was never called")
            kernel.seen["timeouts just before the call"] += 1
            return
        timed_out = 0 < ended.run.timeout * DRIFT <= min(function.ended_at, ended.process.died_at, kernel.now) - ended.assigned
        # A process that freezes before it has reported a success looks like one that its function has frozen.
        timed_out |= not ended.reported and bool(_freezes_at_limit(function, 0.0))
        kernel.require(timed_out or function.ending in ("raised", "rejected"), f"own failure: {ended} uses a retry, but has not failed")
        # The node of a frozen process can't know of the signal.
        if min(function.ended_at, function.limit) > ended.process.worker.leaving_since and not _freezes_at_limit(function, 0.0):
            kernel.fail(f"own failure: {ended} uses a retry, but has failed while its worker stops")

    # -- 2. An interrupted task runs again, and holds back only its key -----------------------------------------------------------

    def _check_death(self, ended: Ended) -> None:
        kernel = self._kernel
        process = ended.process
        task = ended.after
        kernel.seen["deaths counted"] += 1
        kernel.require(ended.function is not None or ended.announced, f"interrupted: {ended} counts a death, but was never called")
        frozen = any(until > ended.assigned for _, until in process.pauses)
        kernel.require(frozen or not isinstance(ended.command, EndAttempt), f"interrupted: {ended} counts a death without a fault")
        if isinstance(ended.command, EndProcess) and not process.alive and not process.crashed and process.worker.has_left:
            kernel.fail(f"interrupted: {ended} counts a death, but its process has stopped gracefully")
        if task.state == "failed":
            kernel.seen["tasks failed by their deaths"] += 1
            limit = task_format.POLICY.deaths
            kernel.require(task.deaths == limit, f"interrupted: {ended} fails after {task.deaths} deaths")
            kernel.require(f"{limit} times" in task.error and "process=True" in task.error, f"interrupted: no advice in {task.error!r}")
            guilty = self._world.workload.plans[task.id].kind in ("kills", "freezes")
            kernel.require(guilty, f"interrupted: {ended} fails, although only its neighbours kill processes")

    def _check_runs_again(self, ended: Ended) -> None:
        task = ended.after
        is_over = ended.run.cancelled or task.deaths >= task_format.POLICY.deaths or (task.state == "cancelled" and task.expires)
        # A task with `awaits` is in a client that may be frozen, which rule 3 covers.
        if not (is_over or task.awaits or task.state in ("waiting", "running")):
            self._kernel.fail(f"interrupted: {ended} is {task.state}, and doesn't run again at once")

    def kills(self, function: Function) -> None:
        """Check that a task stops killing processes, once no other fault hides what it does."""
        if self._world.healing and function.released is None:
            self._kills[function.task.id] += 1
            most = task_format.POLICY.deaths + 1  # the first attempt may leave no trace, in a client or in a reserve
            self._kernel.require(self._kills[function.task.id] <= most, f"interrupted: {function} kills its process again and again")

    # -- 3. A thread that outlives its timeout keeps its slot and its key ---------------------------------------------------------

    def _check_overlap(self, old: Function, new: Function) -> None:
        """Check a call that begins while an earlier one of its task or key still runs."""
        kernel = self._kernel
        process = old.process
        command, released = old.released or (None, 0.0)
        if not isinstance(command, EndAttempt) or not old.strict:  # the rules for leases apply
            return
        abandoned = command.ending == "hung" and released >= old.began + task_format.POLICY.frozen / 1000 * DRIFT
        kernel.seen["frozen processes abandoned"] += abandoned
        if abandoned or hands_over(command, old):
            return
        kernel.require(not new.task.key, f"overdue thread: {new} begins beside {old} of its key")
        frozen = command.ending == "hung" and not process.reachable() and process.paused_since <= released
        kernel.require(not frozen, f"overdue thread: {new} begins while {old} doesn't answer")
        kernel.seen["retries beside an overdue thread"] += 1
        if process is new.process and min(self._free_slots(new).values()) < 1:
            kernel.fail(f"overdue thread: {new} takes the last slot beside its old thread")

    def _check_not_frozen_by_another(self, ended: Ended) -> None:
        function = ended.function
        if function is None or function.ended_at < function.limit:
            return
        for since in _freezes_at_limit(function, NOTICED_FREEZE):
            for other in ended.process.worker.history:
                if (
                    other is not function
                    and other.task
                    and other.began <= since < min(other.ended_at, other.limit)
                    and other.held_at(since)
                ):
                    self._kernel.fail(f"overdue thread: {ended} uses a retry, but its process was frozen together with {other}")

    # -- 4. A task that waits for a task frees its share --------------------------------------------------------------------------

    def check_slots(self, function: Function) -> None:
        """Check that a function begins in a free slot. Those past their timeout still have theirs."""
        for promise, free in self._free_slots(function).items():
            if free < 0:
                self._kernel.fail(f"{promise}: {function} is one too many of {[str(each) for each in function.process.worker.functions]}")

    def _free_slots(self, function: Function) -> dict[str, int]:
        """Return {promise: the slots that its process has left} for a function that runs."""
        worker = function.process.worker
        options = function.execution.options
        tasks = [each for each in worker.functions if each.task is not None]
        working = [each.execution.options for each in tasks if not each.waits]
        free = {"task concurrency": options.concurrency - sum(each.name == options.name for each in working)}
        is_awaited = any(each.child == function.task.id for each in worker.history)
        if not worker.is_recursive(options.name):
            free["waiting"] = options.concurrency - sum(each.task.name == options.name for each in tasks)
        elif function.strict and not is_awaited:  # only its own children get a waiter's slot
            known = [each for each in tasks if _had_a_slot(each, function.execution.token)]
            free["waiting"] = options.concurrency - sum(each.task.name == options.name for each in known)
        if options.process:
            free["shared limit"] = worker.pools[CHILDREN] - sum(each.process for each in working)
        elif options.shared and function.task.run.pool:
            free["shared limit"] = worker.pools[THREADS] - sum(each.shared for each in working)
            self._kernel.seen["shared limits reached"] += not free["shared limit"]
        return free

    def withheld(self, state: SharedState) -> Iterator[str]:
        """Yield the slots that a process doesn't offer, although it has them. That may last only until its next command."""
        for process in self._world.processes():
            worker = process.worker
            if worker is None or worker.leaving or not process.reachable():
                continue
            tasks = [each for each in worker.functions if each.task is not None]
            shared = [each for each in tasks if each.execution.options.shared]
            threads = worker.pools[THREADS] + sum(each.waits for each in shared) - sum(each.execution.lost.is_set() for each in shared)
            pool = state.tasks.pools.get((process.owner, process.id, THREADS))
            if pool is not None and pool.queues and pool.slots < threads:
                rule = "waiting" if any(each.waits for each in shared) else "idle worker"
                yield f"{rule}: {process.id} offers {pool.slots} of its {threads} shared threads"

    # -- 5. A task has one ending, and everybody sees the same one ----------------------------------------------------------------

    def _check_one_ending(self, ended: Ended, charged: bool) -> None:
        kernel = self._kernel
        task = ended.after
        function = ended.function
        if ended.run.cancelled and task.state not in ("cancelled", "succeeded"):
            kernel.fail(f"one ending: {ended} is {task.state} after it was cancelled")
        if function is None:
            return
        if task.state == "succeeded" and function.told != "succeeded":
            kernel.fail(f"one ending: {ended} has succeeded, but its hooks saw {function.told!r}")
        # If the process ends or loses its attempt while the hooks run, they have seen a call that the cluster repeats.
        if not ended.reported or function.execution.cut_off.done:
            return
        if function.told and function.told != ended.command.ending:
            kernel.fail(f"one ending: the hooks of {ended} saw {function.told!r}")
        if function.told_last_timeout and not ended.run.cancelled:
            kernel.require(charged and task.state == "failed", f"one ending: {ended} is {task.state}, but was announced as failed")

    def told(self, function: Function) -> None:
        """Check the outcome that the hooks of a function see."""
        command, _ = function.released or (None, 0.0)
        if isinstance(command, EndAttempt) and command.ending not in ("hung", function.told):
            self._kernel.fail(f"one ending: the hooks of {function} see {function.told!r} after {command}")

    def _check_not_expired(self, function: Function) -> None:
        late = self._world.wall() - function.task.expires / 1000
        if late > LATE_START and function.task.id not in self._may_have_begun and not function.process.clock.was_wrong:
            self._kernel.fail(f"one ending: {function} is called for the first time {late:.2f} s after it has expired")


def _excludes(one: TaskRecord, other: TaskRecord) -> bool:
    return one.id == other.id or (bool(one.key) and one.key == other.key)


def _had_a_slot(function: Function, revision: int) -> bool:
    """Return whether the cluster had to count a function's slot as taken, when it assigned a task at this revision.

    The slot of an abandoned attempt seems free until its process says otherwise.
    """
    seemed_free = not function.strict or (function.released is not None and function.withheld_from > revision)
    return function.execution.token <= revision and not (function.waits and seemed_free)


def _freezes_at_limit(function: Function, longer: float) -> list[float]:
    """Return the beginnings of the pauses of its process that last from before its timeout until `longer` after it."""
    return [since for since, until in function.process.pauses if since < function.limit < until - longer]


def hands_over(command: Any, function: Function) -> bool:
    """Return whether a stopping process gives up a function, which then ends with the process."""
    return isinstance(command, EndAttempt) and command.ending != "hung" and function.execution.cut_off.done
