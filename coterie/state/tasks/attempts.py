"""Decides what follows an attempt: an ending, a retry, or a free repeat.

Only a task's own failure uses a retry. Nobody asks which task has killed a process: each one that ran there counts a death, and
runs again. The scheduler spaces those with repeated deaths, so that only the cause reaches the limit.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from msgspec.structs import replace

from coterie.proto.client_names import is_client
from coterie.state.commands import MAX_TEXT
from coterie.state.limits import BEFORE_FORMAT_8
from coterie.state.ownership import Lost, Owned
from coterie.state.tasks.base import TaskTrouble
from coterie.state.tasks.commands import (
    CHILDREN,
    CONSUMER,
    LEAVING,
    MAX_SHORT,
    Assignment,
    EndAttempt,
    NoteAttempt,
    Outcome,
    Phase,
    Progress,
    TaskRecord,
    TaskState,
    declined_pause,
    is_celery,
    modules_match,
)
from coterie.state.tasks.endings import end, end_all
from coterie.state.tasks.store import TaskStore

MAX_DECLINERS: Final = 32  # processes that a task remembers as unable to decode it


def succeed(store: TaskStore, reports: Collection[EndAttempt]) -> None:
    """End the current attempts of tasks that `end_all` can take together.

    A success counts even after a cancel: the work is done, and the status must not deny that.
    """
    tasks = []
    endings = []
    ran = time = 0
    for report in reports:
        task = store.running[report.id]
        assert task.run is not None
        time = report.time
        ran += max(0, time - task.run.started)
        tasks.append(task)
        endings.append(
            replace(task, state="succeeded", result=report.data, error=report.error[:MAX_TEXT], ended=time, deaths=0, declined=0)
        )
    totals = store.queues[tasks[0].name].totals
    totals["active_at"] = time
    totals["ran"] += ran
    end_all(store, tasks, endings)


class RunningAttempt:
    """The current attempt of a task, while the command `index` changes it."""

    def __init__(self, store: TaskStore, task: TaskRecord, run: Assignment, index: int, time: int) -> None:
        self._store = store
        self._queue = store.queues[task.name]
        self._task = task
        self._run = run
        self._index = index
        self._time = time  # of the command, on the clock of its sender
        self._retries = self._queue.retries if run.retries is None else run.retries

    @property
    def _is_leaving(self) -> bool:
        """Whether its process stops, so that not even a timeout uses a retry."""
        worker = self._queue.workers.get((self._run.node, self._run.process))
        return worker is not None and worker.slots == LEAVING

    @property
    def _is_message(self) -> bool:
        """Whether a consumer has it. Only texts depend on that."""
        return is_celery(self._task.name) or self._run.pool.startswith(CONSUMER)

    # -- what its process reports -----------------------------------------------------------------------------------------------

    def note(self, command: NoteAttempt) -> None:
        """Record that the function was called, and perhaps more."""
        task = self._task
        if command.event == "progress":
            task = replace(task, progress=Progress(command.done, command.total, command.text[:MAX_SHORT]))
        if command.event == "overdue":
            crowded = bool(command.text)  # the process knows better than its node what has happened there
            self._store.amend(task, begun=True, overdue=self._run.overdue or max(1, self._time), frozen=False, crowded=crowded)
        else:
            self._store.amend(task, begun=True)

    def report(self, command: EndAttempt) -> bool:
        """Process an end other than a success. Returns False if the report is no news."""
        outcome = command.outcome
        error = command.error[:MAX_TEXT]
        if command.ending == "hung":
            return self._unanswered(outcome, error)
        self._queue.totals["active_at"] = self._time
        if command.data:
            self._task = replace(self._task, result=command.data)
        if outcome is Outcome.UNSTARTED or (outcome is Outcome.STOPPED and self._run.uncalled):  # the latter is from its node
            self._take_back()
        elif outcome is Outcome.UNCALLABLE:
            self._take_back(pause=max(0, command.due - self._time))
        elif outcome is Outcome.EXPIRED:
            self._take_back(pause=1)  # the leader ends expired tasks before it releases delayed ones
        elif outcome is Outcome.UNDECODABLE:
            self._decline(error)
        elif outcome is Outcome.THAWED:
            self._count_death(f"{error}, while its process was frozen")
        elif outcome is Outcome.CUT_OFF:
            self._cut_off(error)
            self._log_redelivery("its worker has stopped")
        else:
            self._returned(outcome, error, command.due)
        return True

    def _returned(self, outcome: Outcome, error: str, due: int) -> None:
        self._queue.totals["ran"] += max(0, self._time - self._run.started)
        if self._task.deaths or self._task.declined:  # a process has decoded it and survived, so both series end
            self._task = replace(self._task, deaths=0, declined=0, decliners=())
        if outcome is Outcome.REJECTED:
            self._end(error)
        elif outcome is Outcome.RAISED:
            self._fail(error, due)
        else:
            self._repeat(error, due)
            self._log_redelivery("its worker has handed it back", is_routine=True)

    def _cut_off(self, error: str) -> None:
        self._queue.totals["cut_off"] += 1
        self._task = replace(self._task, stops=self._task.stops + 1, declined=0, decliners=())
        self._repeat(error)

    def _decline(self, error: str) -> None:
        """Keep a task for a process that can decode it, for a bounded time."""
        task = self._task
        self._queue.totals["undecodable"] += 1
        others = (each for each in task.decliners if each != self._run.process)
        decliners = (*others, self._run.process)[-MAX_DECLINERS:]
        all_have_tried = all(worker.process in decliners for worker in self._queue.living if modules_match(task.module, worker.module))
        if task.declined < self._store.policy.declines * (1 if all_have_tried else 10):
            self._task = replace(task, declined=task.declined + 1, decliners=decliners, error=error)
            self._take_back(declined_pause(task.declined))
        else:
            self._task = replace(task, attempt=task.attempt - 1)
            self._log(self._end(f"no process could decode it, so its function was not called: {error}"))

    # -- a process that dies or freezes -----------------------------------------------------------------------------------------

    def interrupt(self, died: bool) -> None:
        """End the attempt of a process that has ended, or whose lease has."""
        run = self._run
        error = f"its process on {run.node} died during the attempt" if died else f"{run.node} was silent during the attempt"
        if run.overdue and not self._is_leaving:
            self._give_up(f"the attempt took longer than timeout={run.timeout:g} s, and then {error}")
        elif not run.begun:
            self._offer_again()
            self._log_redelivery(error)
        elif self._is_leaving:  # a platform has killed a process that was too slow to stop
            self._cut_off(self._task.error)
            self._log_redelivery(error)
        else:
            self._count_death(error, may_be_frozen=not died)

    def _unanswered(self, outcome: Outcome, error: str) -> bool:
        """Process the report of a node that its process has missed a timeout."""
        run = self._run
        abandoned = run.phase is Phase.FROZEN and outcome is Outcome.ABANDONED
        if run.overdue and not abandoned:  # the node repeats its reports, and may not have seen the note of the process
            return False
        worker = self._queue.workers.get((run.node, run.process))
        self._dismiss_process()
        if abandoned:
            self._give_up(error)
        elif run.uncalled or (outcome is Outcome.UNNOTICED and not run.begun):
            self._offer_again()
        else:
            self._freeze()
            if self._needs_wait():
                text = f"is past its timeout, and its process {run.process} on {run.node} doesn't answer; no retry starts yet"
                self._store.changed(TaskTrouble(self._task, text))
                return True
            if worker is not None and (run.node, run.process) not in self._queue.workers:
                # The status must still name the process. This entry lasts until it ends, or registers again because the token is new.
                entry = worker._replace(slots=0, revision=self._index, pool="", lent=0, overdue=[(self._task.id, self._time)])
                self._store.add_worker(self._queue, entry, 0)
            self._give_up(error)
        self._store.changed(Lost(run.node, Owned("task", self._task.id, run.process)))
        return True

    def _dismiss_process(self) -> None:
        """Send no further tasks to a frozen process. It registers again when it answers."""
        node, process = key = self._run.node, self._run.process
        for owned in self._store.ownership.of_process(node, process):
            if owned.kind == "worker" and self._store.queues[owned.name].workers[key].slots != LEAVING:
                self._store.dismiss(owned.name, node, process)
                self._store.changed(Lost(node, owned))

    def _freeze(self) -> None:
        """Enter the phase FROZEN, and record who else may have frozen the process."""
        store = self._store
        key = self._run.node, self._run.process
        runs_job = any(owned.kind == "run" for owned in store.ownership.of_process(*key))
        if runs_job or len(store.occupied[key]) > 1:
            for task in [store.running[each] for each in store.occupied[key]]:
                if task.run is not None and not task.run.overdue:  # an earlier timeout was its own
                    store.amend(task, crowded=True)
        self._task = store.amend(store.running[self._task.id], overdue=max(1, self._time), frozen=True)
        assert self._task.run is not None
        self._run = self._task.run

    def _needs_wait(self) -> bool:
        """Return whether a repeat or the next task of its key would follow."""
        is_failure = self._run.begun and not (self._run.crowded or self._is_leaving)
        last_failure = is_failure and self._task.failures >= self._retries
        return bool(self._task.key) or not last_failure

    def _give_up(self, error: str) -> None:
        """End an attempt past its timeout, of which the process will report nothing."""
        if not self._run.begun:
            self._offer_again()
        elif self._is_leaving:
            self._cut_off(error)
        elif self._run.crowded:
            self._count_death(error)
        else:
            self._log(self._fail(error), "uses a retry")

    def _count_death(self, error: str, may_be_frozen: bool = False) -> None:
        task = self._task
        run = self._run
        policy = self._store.policy
        self._queue.totals["interrupted"] += 1
        # After their first death, all tasks of a process start together. So that order says nothing about the cause.
        rank = task.rank if 0 < task.deaths < policy.spaced_after else run.token
        self._task = replace(task, deaths=task.deaths + 1, rank=rank)
        # A frozen client looks like a dead one. But if the same task is silent past its timeout again, it is probably the cause.
        past_timeout = 0 < run.timeout * 1000 <= self._time - run.started
        if self._task.deaths >= policy.deaths:
            after = self._end(f"{self._describe_deaths()}. The last time, {error}")
        elif may_be_frozen and is_client(run.process) and task.deaths and past_timeout:
            self._task = replace(self._task, awaits=run.token)
            after = self._repeat(error, self._time + policy.frozen)
        else:
            after = self._repeat(error)
        self._log(after, "uses no retry")

    def _describe_deaths(self) -> str:
        deaths = self._task.deaths
        if self._is_message and self._store.limits != BEFORE_FORMAT_8:  # the text is replicated, so format 7 keeps its own
            return f"{deaths} workers in a row died while they held the message; look for a crash or a lack of memory in their logs"
        advice = "look for a lack of memory" if self._run.pool == CHILDREN else "give it process=True, so that a crash ends only its child"
        return f"its process died under it {deaths} times in a row; {advice}"

    def _offer_again(self) -> None:
        """Repeat an attempt that is not known to have begun. It counts for nothing."""
        if self._run.uncalled:
            self._take_back()
        else:
            self._repeat(self._task.error)

    def _log(self, task: TaskRecord, cost: str = "") -> None:
        """Let the leader log what the process can't."""
        if task.state == "failed" and self._store.is_step(task):
            self._store.changed(TaskTrouble(task, f"has failed, which counts as a try of its step: {task.error}"))
        elif task.state == "failed":
            self._store.changed(TaskTrouble(task, f"has failed for good: {task.error}", self._is_message))
        elif self._is_message:
            self._log_redelivery(task.error)
        elif task.state != "cancelled":
            self._store.changed(TaskTrouble(task, f"runs again, which {cost}: {task.error} (process {self._run.process})"))

    def _log_redelivery(self, reason: str, is_routine: bool = False) -> None:
        """Let the leader log that a message returns, if a consumer may have read it."""
        run = self._run
        if self._is_message and not (run.cancelled or run.uncalled):
            text = f"will be redelivered: {reason} (process {run.process})"
            self._store.changed(TaskTrouble(self._task, text, is_message=True, is_routine=is_routine))

    # -- what follows -----------------------------------------------------------------------------------------------------------

    def _fail(self, error: str, due: int = 0) -> TaskRecord:
        """Use a retry, or end the task if it has none."""
        self._task = replace(self._task, failures=self._task.failures + 1, deaths=0)
        if self._task.failures > self._retries:
            return self._end(error)
        return self._repeat(error, due)

    def _repeat(self, error: str, due: int = 0) -> TaskRecord:
        """Let the task wait again. It keeps its turn, so it holds back its key."""
        if self._run.cancelled:
            return self._end()
        self._queue.totals["retried"] += 1
        pause = max(0, due - self._time)
        state: TaskState = "delayed" if pause else "waiting"
        task = replace(self._task, state=state, due=self._time + pause, pause=pause, run=None, error=error[:MAX_TEXT])
        self._store.put(task)
        return task

    def _take_back(self, pause: int = 0) -> None:
        """Undo an attempt whose function was certainly not called."""
        self._queue.totals["returned"] += 1
        self._store.returned.add(self._task.name)
        self._task = replace(self._task, attempt=self._task.attempt - 1, run=None)
        if self._run.cancelled:
            self._end()
        elif pause:
            self._store.put(replace(self._task, state="delayed", due=self._time + pause, pause=pause))
        else:
            self._store.put(replace(self._task, state="waiting"))

    def _end(self, error: str = "") -> TaskRecord:
        """End the task as failed with this error, unless it was cancelled."""
        if self._run.cancelled:  # it must not fail: hooks would run, and an operator's `retry` would call it again
            return end(self._store, self._task, "cancelled", "", self._time)  # an error would read as the reason for the cancellation
        return end(self._store, self._task, "failed", error[:MAX_TEXT], self._time)
