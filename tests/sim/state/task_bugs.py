"""Deliberate bugs of tasks, which the `tasks` world must find.

Each comes with the promise that it breaks. See `tests.sim.bugs` for how to plant one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest import mock

from coterie.actors.service.runners import tasks as task_runs
from coterie.actors.service.runners.core import STOPPED, Runner
from coterie.actors.service.runners.slots import Slots
from coterie.actors.service.runners.tasks import TaskRuns
from coterie.actors.state import task_times
from coterie.actors.state.commands import Counted
from coterie.actors.state.processes import Processes
from coterie.actors.state.task_scheduler import Scheduler
from coterie.actors.state.tasks import TaskTable
from tests.sim.state.bugs import Patch


def assignment_counts_as_a_start() -> Patch:
    """A task is charged for the end of a process that has never called it."""
    original = TaskTable._interrupt
    return TaskTable, "_interrupt", lambda self, task, *rest: original(self, self.amend(task, begun=True), *rest)


def check_asks_about_the_process() -> Patch:
    """The node answers with the lease of the process, whichever item and token it asks about."""
    return Processes, "seconds_left", lambda self, owned, token, ttl: self._left(self._lease.end(owned.process, ttl), ttl)


def obeying_counts_as_success() -> Patch:
    """A function that returns because of `RunLost` has succeeded."""
    original = Runner.ended
    return Runner, "ended", lambda self, execution, ending: original(self, execution, ending._replace(warned=False))


def timeout_frees_the_key() -> Patch:
    """An attempt with a key ends at its timeout, although its thread goes on."""
    return TaskRuns, "_time_out", lambda self, attempt: self.runner.give_up(attempt, attempt.timed_out)


def frozen_process_loses_its_task() -> Patch:
    """A retry starts elsewhere while the process of a hung attempt doesn't answer."""
    original = TaskTable._hung

    def hung(self: TaskTable, task: Any, run: Any, command: Any, index: int) -> bool:
        return original(self, task, run, command._replace(cause=command.cause and "abandoned"), index)

    return TaskTable, "_hung", hung


def neighbours_are_charged() -> Patch:
    """All tasks in a process use a retry when it dies."""
    return TaskTable, "_is_crowded", lambda self, task, run: False


def failures_evict_results() -> Patch:
    """Failed tasks and results share one budget."""
    original = TaskTable._evict

    def evict(self: TaskTable, time: int) -> None:
        with mock.patch.object(self, "upgraded", False):
            original(self, time)

    return TaskTable, "_evict", evict


def handed_over_after_its_own_grace() -> Patch:
    """A function is handed over while its process still waits for one with a longer grace."""
    original = Runner._end_grace

    def end_grace(self: Runner) -> None:
        original(self)
        for execution in [each for each in self._open if each.cut_off.done]:
            self.give_up(execution, STOPPED)

    return Runner, "_end_grace", end_grace


def older_worker_fails_a_task() -> Patch:
    """A task fails for good in a process that can't decode it."""
    return TaskTable, "_decline", lambda self, task, run, error, time: self._end(task, "failed", error, time)


def options_outlive_their_process() -> Patch:
    """The options of the latest worker stay when it has gone."""
    return TaskTable, "dismiss", lambda self, name, *place: self.remove_worker(self.queues[name], place) is not None


def cancel_forgets_earlier_attempts() -> Patch:
    """`cancel()` returns True for a task that waits for its retry."""
    original = TaskTable.change
    return TaskTable, "change", lambda self, *given: Counted(original(self, *given).count)


def keep_follows_the_worker() -> Patch:
    """A result's `keep` counts from the time that its worker has reported."""
    original = task_times.set_clock

    def set_clock(store: Any, time: int) -> None:
        for queue in store.queues.values():
            if order := task_times._unstamped(store, queue):
                queue.stamp(order, min(time, store.records[next(reversed(queue.results))].ended))
        original(store, time)

    return task_times, "set_clock", set_clock


def priority_counts_only_within_a_name() -> Patch:
    """Functions that share slots take turns, whatever the priorities of their tasks."""
    original = Scheduler._turn
    return Scheduler, "_turn", lambda self, queue: (turn := original(self, queue)) and (0, *turn[1:])


def waiting_task_never_expires() -> Patch:
    """The leader doesn't look at `expires`."""
    return TaskTable, "next_expiring", lambda self: None


def pool_has_a_thread_too_many() -> Patch:
    """A process offers one slot more than `task_threads`."""
    original = Slots.set_pool
    return Slots, "set_pool", lambda self, pool, slots: original(self, pool, slots + 1)


def freed_thread_serves_only_its_name() -> Patch:
    """A slot of a pool that becomes free is not offered to the other functions."""
    return TaskTable, "_pool_changed", lambda self, place, name: None


def waiting_parent_keeps_its_thread() -> Patch:
    """A task that waits for another one keeps its place."""
    return TaskRuns, "waits", lambda self, attempt, name="": setattr(attempt, "waits", attempt.waits + 1)


def reserved_task_stays() -> Patch:
    """A process keeps its reserved tasks, even behind a slow one."""
    return task_runs, "RESERVE_PATIENCE", 1000.0


# {bug: (the promise that it breaks, a focus with which a run finds it soon)}
BROKEN: dict[Callable[[], Patch], tuple[str, tuple[str, ...]]] = {
    assignment_counts_as_a_start: ("never called", ("clients", "kill", "pause_process")),
    check_asks_about_the_process: ("task twice", ("freeze", "restart")),
    obeying_counts_as_success: ("false success", ("jobs", "stop_worker", "isolate")),
    timeout_frees_the_key: ("overdue thread", ("hangs",)),
    frozen_process_loses_its_task: ("overdue thread", ("freezes",)),
    neighbours_are_charged: ("harm", ("kills", "queues")),
    failures_evict_results: ("harm", ("small budgets",)),
    handed_over_after_its_own_grace: ("deploy", ("jobs", "queues", "stop_worker")),
    older_worker_fails_a_task: ("deploy", ("versions",)),
    options_outlive_their_process: ("deploy", ("versions", "kill")),
    cancel_forgets_earlier_attempts: ("answer", ("bursts", "kill")),
    keep_follows_the_worker: ("answer", ("step_clock",)),
    priority_counts_only_within_a_name: ("task priority", ("priorities", "shared", "bursts")),
    waiting_task_never_expires: ("task expiry", ("expiry", "hangs", "bursts")),
    pool_has_a_thread_too_many: ("shared limit", ("shared", "bursts")),
    freed_thread_serves_only_its_name: ("idle worker", ("shared", "bursts")),
    waiting_parent_keeps_its_thread: ("liveness", ("parents", "bursts")),
    reserved_task_stays: ("idle worker", ("reserves", "lasting fault")),
}
TASK_BUGS = {bug.__name__: bug for bug in BROKEN}
