"""Deliberate bugs of tasks, which the `tasks` world must find.

Each comes with the promise that it breaks. See `tests.sim.bugs` for how to plant one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from coterie.sdk.calls.core import STOPPED, Ending, Execution, Runner
from coterie.state.commands import Counted
from coterie.state.processes import Processes
from coterie.state.tasks import attempts, endings, times
from coterie.state.tasks import store as task_store
from coterie.state.tasks.attempts import RunningAttempt
from coterie.state.tasks.commands import Outcome
from coterie.state.tasks.rates import Rate
from coterie.state.tasks.scheduler import Scheduler
from coterie.state.tasks.table import TaskTable
from coterie.taskqueue.tasks import runs as task_runs
from coterie.taskqueue.tasks.attempts import Attempt
from coterie.taskqueue.tasks.runs import TaskRuns
from coterie.taskqueue.tasks.slots import Slots
from tests.sim.state.bugs import Patch

# -- 1. Only a task's own failure uses a retry ------------------------------------------------------------------------------------


def death_uses_a_retry() -> Patch:
    """All tasks in a process use a retry when it dies."""
    return RunningAttempt, "_count_death", lambda self, error, may_be_frozen=False: self._fail(error)


def failure_during_a_stop_counts() -> Patch:
    """A task uses a retry when the signal for its worker ends its subprocess."""
    return Attempt, "_excuse", lambda self: None


# -- 2. An interrupted task runs again, and holds back only its key ---------------------------------------------------------------


def assignment_counts_as_a_start() -> Patch:
    """A task counts the death of a process that has never called it."""
    return RunningAttempt, "_offer_again", lambda self: self._count_death("")


def head_start_closes_its_process() -> Patch:
    """A process takes no other task during a head start."""
    original = Scheduler._free_workers

    def free_workers(self: Scheduler, queue: Any) -> Any:
        closed = {self._store.running[each].run.process for each in self._store.head_starts}
        return [(free, worker) for free, worker in original(self, queue) if worker.process not in closed]

    return Scheduler, "_free_workers", free_workers


def interrupted_tasks_start_together() -> Patch:
    """No task has a head start, so the neighbours of a task die as often as it does."""
    return Scheduler, "_head_start", lambda self, task: 0


def deaths_are_never_enough() -> Patch:
    """A task kills processes for ever."""
    original = RunningAttempt._count_death

    def count_death(self: RunningAttempt, *given: Any, **more: Any) -> None:
        self._task = replace(self._task, deaths=min(self._task.deaths, 2))
        original(self, *given, **more)

    return RunningAttempt, "_count_death", count_death


# -- 3. A thread that outlives its timeout keeps its slot and its key -------------------------------------------------------------


def timeout_frees_the_key() -> Patch:
    """An attempt with a key ends at its timeout, although its thread goes on."""
    return TaskRuns, "_time_out", lambda self, attempt: self._withdraw(attempt) or self.runner.give_up(attempt, Ending(Outcome.RAISED))


def frozen_process_loses_its_task() -> Patch:
    """A retry starts elsewhere while the process of a hung attempt doesn't answer."""
    return RunningAttempt, "_needs_wait", lambda self: False


def frozen_neighbours_time_out() -> Patch:
    """Each task in a frozen process uses a retry, whichever has frozen it."""
    original = RunningAttempt.report

    def report(self: RunningAttempt, command: Any) -> bool:
        return original(self, command._replace(cause="") if command.outcome is Outcome.THAWED else command)

    return RunningAttempt, "report", report


# -- 4. A task that waits for a task frees its share ------------------------------------------------------------------------------


def waiting_parent_keeps_its_thread() -> Patch:
    """A task that waits for another one keeps its shared thread."""
    return Slots, "_pool_size", lambda self, pool: self._sizes[pool]


def waiting_parents_are_unbounded() -> Patch:
    """A task that waits for another one doesn't count towards `concurrency`."""
    original = TaskTable.work
    return TaskTable, "work", lambda self, command, index: original(self, command._replace(lent=0), index)


# -- 5. A task has one ending, and everybody sees the same one --------------------------------------------------------------------


def hooks_overlook_the_timeout() -> Patch:
    """The hooks of a function that returns after its timeout see a success."""
    original = Execution.judge
    return Execution, "judge", lambda self, own: None if own.outcome is Outcome.SUCCEEDED and self.reported else original(self, own)


def cancelled_task_runs_again() -> Patch:
    """A running task that was cancelled is repeated like any other."""
    original = RunningAttempt._repeat

    def repeat(self: RunningAttempt, *given: Any) -> Any:
        self._run = replace(self._run, cancelled=False)
        return original(self, *given)

    return RunningAttempt, "_repeat", repeat


def waiting_task_never_expires() -> Patch:
    """The leader doesn't look at `expires`."""
    return task_store, "_may_expire", lambda task: False


# -- other promises ---------------------------------------------------------------------------------------------------------------


def check_asks_about_the_process() -> Patch:
    """The node answers with the lease of the process, whichever item and token it asks about."""
    return Processes, "seconds_left", lambda self, owned, token, ttl: self._left(self._lease.end(owned.process, ttl), ttl)


def obeying_counts_as_success() -> Patch:
    """A function that returns because of `RunLost` has succeeded."""
    original = Execution.judge
    return Execution, "judge", lambda self, own: original(self, own._replace(warned=False))


def failures_evict_results() -> Patch:
    """Failed tasks and results share one budget."""

    original = endings.end_all

    def end_all(store: Any, *given: Any) -> None:
        original(store, *given)
        for queue in store.queues.values():
            while queue.results and store.result_bytes + store.failed_bytes > store.limits.ended_bytes:
                store.remove(next(iter(queue.results)))

    return attempts, "end_all", end_all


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
    return RunningAttempt, "_decline", lambda self, error: self._end(error)


def options_outlive_their_process() -> Patch:
    """The options of the latest worker stay when it has gone."""
    return TaskTable, "dismiss", lambda self, name, *place: self.remove_worker(self.queues[name], place) is not None


def cancel_forgets_earlier_attempts() -> Patch:
    """`cancel()` returns True for a task that waits for its retry."""
    original = TaskTable.change
    return TaskTable, "change", lambda self, *given: Counted(original(self, *given).count)


def keep_follows_the_worker() -> Patch:
    """A result's `keep` counts from the time that its worker has reported."""
    original = times._set_clock

    def set_clock(store: Any, time: int) -> None:
        for queue in store.queues.values():
            if order := times._unstamped(queue):
                queue.stamp(order, min(time, queue.results[queue.results.last_key()].ended))
        original(store, time)

    return times, "_set_clock", set_clock


def priority_counts_only_within_a_name() -> Patch:
    """Functions that share slots take turns, whatever the priorities of their tasks."""
    original = Scheduler._turn
    return Scheduler, "_turn", lambda self, *given: (turn := original(self, *given)) and (0, *turn[1:])


def pool_has_a_thread_too_many() -> Patch:
    """A process offers one slot more than `task_threads`."""
    original = Slots.set_pool
    return Slots, "set_pool", lambda self, pool, slots: original(self, pool, slots + 1)


def freed_thread_serves_only_its_name() -> Patch:
    """A slot of a pool that becomes free is not offered to the other functions."""
    return TaskTable, "_pool_changed", lambda self, place, name: None


def reserved_task_stays() -> Patch:
    """A process keeps its reserved tasks, even behind a slow one."""
    return task_runs, "RESERVE_PATIENCE", 1000.0


def permit_is_never_used_up() -> Patch:
    """One permit of a rate starts any number of tasks."""
    return Rate, "use", lambda self, index: None


# {bug: (the promise that it breaks, a focus with which a run finds it soon)}
BROKEN: dict[Callable[[], Patch], tuple[str, tuple[str, ...]]] = {
    death_uses_a_retry: ("own failure", ("kills", "one worker")),
    failure_during_a_stop_counts: ("own failure", ("stop_worker", "bursts")),
    assignment_counts_as_a_start: ("interrupted", ("clients", "kill", "pause_process")),
    head_start_closes_its_process: ("interrupted", ("kills", "one worker")),
    interrupted_tasks_start_together: ("interrupted", ("kills", "queues", "kill", "one worker")),
    deaths_are_never_enough: ("interrupted", ("kills", "one worker")),
    timeout_frees_the_key: ("overdue thread", ("hangs",)),
    frozen_process_loses_its_task: ("overdue thread", ("freezes",)),
    frozen_neighbours_time_out: ("overdue thread", ("freezes", "one worker")),
    waiting_parent_keeps_its_thread: ("waiting", ("parents", "one worker")),
    waiting_parents_are_unbounded: ("waiting", ("parents", "bursts", "one worker")),
    hooks_overlook_the_timeout: ("one ending", ("hangs",)),
    cancelled_task_runs_again: ("one ending", ("hangs", "kill")),
    waiting_task_never_expires: ("one ending", ("expiry", "hangs", "bursts")),
    check_asks_about_the_process: ("task twice", ("freeze", "restart")),
    obeying_counts_as_success: ("false success", ("jobs", "stop_worker", "isolate")),
    failures_evict_results: ("harm", ("small budgets",)),
    handed_over_after_its_own_grace: ("deploy", ("jobs", "queues", "stop_worker")),
    older_worker_fails_a_task: ("deploy", ("versions",)),
    options_outlive_their_process: ("deploy", ("versions", "kill")),
    cancel_forgets_earlier_attempts: ("answer", ("bursts", "kill")),
    keep_follows_the_worker: ("answer", ("step_clock",)),
    priority_counts_only_within_a_name: ("task priority", ("priorities", "shared", "bursts")),
    pool_has_a_thread_too_many: ("shared limit", ("shared", "bursts")),
    freed_thread_serves_only_its_name: ("idle worker", ("shared", "bursts")),
    permit_is_never_used_up: ("task rate", ("rates", "bursts")),
    reserved_task_stays: ("idle worker", ("reserves", "lasting fault")),
}
TASK_BUGS = {bug.__name__: bug for bug in BROKEN}
