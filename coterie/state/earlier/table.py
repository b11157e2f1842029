"""The commands for tasks in formats 5 and 6: what each one does to a task.

    delayed ──► waiting ──► running ──► succeeded, failed or cancelled
       ▲           ▲           │
       └───────────┴───────────┘ retry

The state machine itself assigns tasks to the free slots of processes. So a task starts with the commit that enqueues it, and no process
races for a claim. Each command must do exactly what version 0.3.0 does, or 0.2.0 until `upgraded`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from itertools import islice
from operator import attrgetter
from typing import Final

import msgspec
from msgspec.structs import replace

from coterie.proto.client_names import is_client
from coterie.state.commands import MAX_TEXT, NOTHING, Counted, Done, Granted, Refused, Result, Taken
from coterie.state.earlier import times as task_times
from coterie.state.earlier.scheduler import Scheduler
from coterie.state.earlier.store import ALONE_AFTER, FROZEN_TIME, MAX_DECLINED, EarlierQueue, EarlierStore
from coterie.state.ownership import Lost, Owned
from coterie.state.tasks.base import TaskAssigned, TaskEnded, TaskTrouble
from coterie.state.tasks.commands import (
    ENDED,
    LEAVING,
    MAX_SHORT,
    MAX_STEP,
    AdvanceTasks,
    Assignment,
    ChangeTasks,
    EndAttempt,
    Enqueue,
    NoteAttempt,
    Progress,
    TaskRecord,
    TaskState,
    UpgradeTasks,
    Work,
)
from coterie.state.tasks.queue import Worker

MAX_DECLINERS: Final = 32  # processes that a task remembers as unable to decode it
MAX_SUSPECT_PAUSE: Final = 60_000  # milliseconds
EXPIRED: Final = "it expired before it could start"
# A process of version 0.2.0 reports arguments that it can't decode as an error of the function.
_UNDECODABLE: Final = ("UndecodablePayload: this version of the function has no parameter ", "UndecodablePayload: the argument '")


class EarlierTable(EarlierStore):
    """All tasks. After each command that has `stirred` a queue, call `assign`."""

    def upgrade(self, command: UpgradeTasks, index: int) -> Result:
        if self.upgraded:
            return NOTHING
        self.upgraded = True
        for queue in self.queues.values():
            for place, worker in queue.workers.items():
                queue.workers[place] = worker._replace(since=worker.revision, limit=queue.limit, retries=queue.retries, keep=queue.keep)
        for node, process in sorted({place for queue in self.queues.values() for place in queue.workers}):
            self.changed(TaskAssigned(node, process, ""))  # it registers again, with the fields that format 5 has ignored
        task_times.stamp_earlier_results(self)
        return Done(index)

    def _queue(self, name: str) -> EarlierQueue | Refused:
        if name not in self.queues:
            if len(self.queues) >= self.limits.task_names:
                unused = next((each for each in self.queues.values() if not each.workers and not each.counts.total()), None)
                if unused is None:
                    return Refused(f"{self.limits.task_names} names of tasks are in use, which is the limit; combine some")
                del self.queues[unused.name]
                self.stirred.pop(unused.name, None)
            self.queues[name] = EarlierQueue(name)
        return self.queues[name]

    # -- starting ---------------------------------------------------------------------------------------------------------------

    def enqueue(self, command: Enqueue, index: int) -> Result:
        task_id, name, arguments, key, due, time, trace = command[:7]
        before = self.records.get(task_id)
        if before is not None and before.state != "cancelled":
            return NOTHING if before.name == name else Taken(before.name)
        task = TaskRecord(0, task_id, sys.intern(name), arguments, "delayed", time, due if due > time else time, key, trace=trace)
        task.label, task.headers, task.priority, task.expires, task.timeout, task.queue = command[7:13]
        if self.open_bytes + task.size > self.limits.backlog_bytes:
            count = sum(queue.counts["delayed"] + queue.counts["waiting"] for queue in self.queues.values())
            return Refused(
                f"{count} tasks of {self.open_bytes} bytes wait, and the limit is {self.limits.backlog_bytes}; add workers, or cancel tasks"
            )
        if isinstance(queue := self._queue(name), Refused):
            return queue
        if task.priority:
            queue.totals["prioritized"] += 1
        if due > time:
            task.order = self.next_order()
            self.put(task)
        else:
            self.become_due(task)
        return Done(index)

    def work(self, command: Work, index: int) -> Result:
        name, node, process, slots, ttl, timeout, limit, retries, keep = command[:9]
        if isinstance(queue := self._queue(name), Refused):
            return queue
        before, worker = self.remove_worker(queue, (node, process)), Worker(node, process, slots, ttl, timeout, index)
        if self.upgraded:
            since = before.since if before is not None and (before.limit, before.retries, before.keep) == command[6:9] else index
            more = command.function, command.queue, command.pool, command.hooks, command.overdue, command.ahead
            worker = Worker(node, process, slots, ttl, timeout, index, since, limit, retries, keep, *more)
        self.add_worker(queue, worker, command.pool_slots)
        if self.upgraded:
            queue.adopt_options()
        elif slots != LEAVING:  # a process that stops may run the previous version
            queue.limit, queue.retries, queue.keep = limit, retries, keep
        return Granted(index)

    def dismiss(self, name: str, node: str, process: str) -> bool:
        """Remove the registration of a process. Its running tasks stay."""
        queue = self.queues[name]
        found = self.remove_worker(queue, (node, process)) is not None
        if self.upgraded:
            queue.adopt_options()
            self.stirred[name] = queue
        return found

    def assign(self, index: int, time: int) -> None:
        """Give waiting tasks to free slots. `index` becomes their token."""
        Scheduler(self, index, time).assign()

    # -- what a process reports -------------------------------------------------------------------------------------------------

    def note_attempt(self, command: NoteAttempt, index: int) -> Result:
        task = self.running.get(command.id)
        if task is None or task.run is None or task.run.token != command.token:
            return NOTHING
        if command.event == "progress":
            task = replace(task, progress=Progress(command.done, command.total, command.text[:MAX_SHORT]))
        if command.event == "overdue":
            self.amend(task, begun=True, overdue=task.run.overdue if task.run and task.run.overdue else max(1, command.time), frozen=False)
        else:
            self.amend(task, begun=True)
        return Done(index)

    def end_attempt(self, command: EndAttempt, index: int) -> Result:
        task_id, token, ending, data, error, due, time, cause = command
        task = self.records.get(task_id)
        if task is None or task.run is None or task.run.token != token:
            if task is not None and task.awaits and task.awaits == token and task.state == "delayed":
                self.become_due(replace(task, due=time))
            return NOTHING
        run, queue, error = task.run, self.queues[task.name], error[:MAX_TEXT]
        if self.upgraded:
            if ending == "hung":
                return Done(index) if self._hung(task, run, command, index) else NOTHING
            queue.totals["active_at"] = time
            if cause == "undecodable" or (ending == "raised" and error.startswith(_UNDECODABLE) and self._is_older(queue, run)):
                self._decline(replace(task, result=data or task.result), run, error, time)
                return Done(index)
            if cause in ("unstarted", "expired"):
                self._take_back(task, 1 if cause == "expired" else 0, time)  # the pause lets the leader judge the expiry first
                return Done(index)
            if cause == "frozen":
                self._interrupt(self.amend(task, begun=True, frozen=True, crowded=True), error, False, time)
                return Done(index)
            task = self._after_call(task, cause)
        queue.totals["ran"] += max(0, time - run.started)
        if data:
            task = replace(task, result=data)
        if ending == "succeeded":
            self._end(replace(task, arguments=b"", result=data), "succeeded", error, time)
        elif ending == "rejected":
            self._end(task, "failed", error, time)
        else:
            self._repeat(task, error, due, time, counts=ending in ("raised", "hung"))
        if ending == "hung":  # further tasks would hang there too
            self.changed(Lost(run.node, Owned("task", task_id, run.process)))
            if self.dismiss(task.name, run.node, run.process):
                self.changed(Lost(run.node, Owned("worker", task.name, run.process)))
        return Done(index)

    @staticmethod
    def _is_older(queue: EarlierQueue, run: Assignment) -> bool:
        worker = queue.workers.get((run.node, run.process))
        return worker is not None and not worker.function

    def _after_call(self, task: TaskRecord, cause: str) -> TaskRecord:
        """Clear a task whose process has survived the call, or count that it was cut off."""
        if cause == "cut_off":
            self.queues[task.name].totals["cut_off"] += 1
            return replace(task, stops=task.stops + 1, declined=0, decliners=())
        return replace(task, deaths=0, declined=0, decliners=()) if task.deaths or task.declined else task

    def _take_back(self, task: TaskRecord, pause: int, time: int) -> None:
        """Let a task wait again whose function was certainly not called."""
        assert task.run is not None
        self.queues[task.name].totals["returned"] += 1
        cancelled, task = task.run.cancelled, replace(task, attempt=task.attempt - 1, run=None)
        if cancelled:
            self._end(task, "cancelled", "", time)
        elif pause:
            self.put(replace(task, state="delayed", due=time + pause, pause=pause))
        else:
            self.put(replace(task, state="waiting"))

    def _decline(self, task: TaskRecord, run: Assignment, error: str, time: int) -> None:
        """Keep a task for a process that can decode it, for a bounded time."""
        queue = self.queues[task.name]
        queue.totals["undecodable"] += 1
        decliners = (*(each for each in task.decliners if each != run.process), run.process)[-MAX_DECLINERS:]
        hopeless = all(worker.process in decliners for worker in queue.living)
        if task.declined >= (MAX_DECLINED if hopeless else 10 * MAX_DECLINED) and not run.cancelled:
            error = f"no process could decode it, so its function was not called: {error}"[:MAX_TEXT]
            self.changed(TaskTrouble(task, f"has failed for good: {error}"))
            self._end(replace(task, attempt=task.attempt - 1), "failed", error, time)
        else:
            self._take_back(
                replace(task, declined=task.declined + 1, decliners=decliners, error=error), min(50 << min(task.declined, 10), 5000), time
            )

    # -- processes that freeze or end -------------------------------------------------------------------------------------------

    def _hung(self, task: TaskRecord, run: Assignment, command: EndAttempt, index: int) -> bool:
        """Process an attempt that has not ended in time. Returns whether it is news."""
        cause, error, time, queue = command.cause, command.error[:MAX_TEXT], command.time, self.queues[task.name]
        if run.overdue and not (run.frozen and cause == "abandoned"):
            return False
        node, process = place = run.node, run.process
        worker = queue.workers.get(place)
        for owned in self.ownership.of_process(*place):  # further tasks would hang there too; it registers again when it answers
            if owned.kind == "worker" and self.queues[owned.name].workers[place].slots != LEAVING:
                self.dismiss(owned.name, node, process)
                self.changed(Lost(node, owned))
        if cause == "frozen" or (run.begun and not run.frozen):
            task = self.amend(task, overdue=max(1, time), frozen=True)
            # A retry would freeze the next process. If none follows and no key waits, the task can fail at once.
            if task.key or not run.begun or task.failures < queue.retries or self._is_crowded(task, run):
                self.changed(
                    TaskTrouble(task, f"is past its timeout, and its process {process} on {node} doesn't answer; no retry starts yet")
                )
                return True
            if worker is not None and place not in queue.workers:
                # The status must still name the process. This entry lasts until it ends, or registers again because the token is new.
                self.add_worker(queue, worker._replace(slots=0, revision=index, pool="", overdue=[(task.id, time)]), 0)
        if cause or run.begun:
            self._interrupt(task, error, False, time)
        else:  # the process has never asked about it
            self._repeat(task, task.error, 0, time, counts=False)
        self.changed(Lost(node, Owned("task", task.id, process)))
        return True

    def interrupt(self, task_id: str, died: bool, time: int) -> None:
        """End the attempt of a process that has ended, or whose lease has."""
        task = self.running[task_id]
        assert task.run is not None
        run, queue = task.run, self.queues[task.name]
        worker = queue.workers.get((run.node, run.process))
        error = f"its process on {run.node} died during the attempt" if died else f"{run.node} was silent during the attempt"
        if worker is not None and worker.slots == LEAVING and not run.overdue:
            self._repeat(self._after_call(task, "cut_off") if run.begun else task, task.error, 0, time, counts=False)
        elif run.overdue:
            self._interrupt(task, f"the attempt took longer than timeout={run.timeout:g} s, and then {error}", died, time)
        elif self.upgraded:
            self._interrupt(task, error, died, time)
        else:  # a host gets tasks until its lease ends, so this one may never have started there
            self._repeat(replace(task, forgiven=task.forgiven or not died), error, 0, time, counts=died or task.forgiven)

    def _is_crowded(self, task: TaskRecord, run: Assignment) -> bool:
        """Return whether other work in an attempt's process may have ended it."""
        if run.crowded or len(self.occupied[run.node, run.process]) > 1:
            return True
        return (
            not run.alone_until and not run.alone and any(each.kind == "run" for each in self.ownership.of_process(run.node, run.process))
        )

    def _interrupt(self, task: TaskRecord, error: str, died: bool, time: int) -> None:
        """Charge a task for the loss of its process only if that is certainly fair.

        It must have begun, and nothing else may have run there. Otherwise the attempt is free, and the task becomes a suspect, which
        finds the truth: its next attempt records its start, and the one after that runs alone. So no task kills processes for ever.
        """
        assert task.run is not None
        run, crowded = task.run, self._is_crowded(task, task.run)
        if not run.crowded:  # their turn comes when this one has gone
            for other in self.occupied[run.node, run.process]:
                self.amend(self.running[other], crowded=True)
        older = bool(task.deaths) and not run.confirm  # a process of version 0.2.0 records no start
        began = run.begun or older
        timed_out = bool(run.overdue) and not run.frozen
        counts = timed_out or (
            began and not crowded and (bool(run.alone_until or run.alone) if older else died or run.frozen or task.deaths > 0)
        )
        deaths = task.deaths + (not timed_out and (began or not task.deaths))
        pause = min(1000 << min(deaths - ALONE_AFTER, 16), MAX_SUSPECT_PAUSE) if deaths >= ALONE_AFTER else 0
        # A frozen client looks like a dead one. But if the same attempt is silent past its timeout again, it is probably the cause.
        frozen = is_client(run.process) and run.begun and task.deaths > 0 and not died and 0 < run.timeout * 1000 <= time - run.started
        if not began:
            error = f"its process on {run.node} {'died' if died else 'was silent'}, perhaps before the attempt began"
        self.queues[task.name].totals["interrupted"] += 1
        task = replace(task, deaths=deaths, awaits=run.token if frozen else 0)
        self._repeat(task, error, time + (FROZEN_TIME if frozen else pause), time, counts)
        after = self.records.get(task.id)
        if after is not None and after.state == "failed":
            self.changed(TaskTrouble(after, f"has failed for good in attempt {task.attempt}: {error}"))
        elif after is not None and after.state not in ENDED and began:
            then = "runs alone next" if deaths >= ALONE_AFTER else "runs again"
            self.changed(TaskTrouble(after, f"{then}, which uses {'a' if counts else 'no'} retry: {error} (process {run.process})"))

    # -- ending -----------------------------------------------------------------------------------------------------------------

    def _repeat(self, task: TaskRecord, error: str, due: int, time: int, counts: bool) -> None:
        """Let a running task wait again. It keeps its turn, so it holds back its key."""
        assert task.run is not None
        queue, task = self.queues[task.name], replace(task, failures=task.failures + counts)
        if task.run is not None and task.run.cancelled:
            self._end(task, "cancelled", error, time)
        elif counts and task.failures > queue.retries:
            self._end(task, "failed", error, time)
        else:
            queue.totals["retried"] += 1
            pause = max(0, due - time) if self.upgraded else 0
            self.put(replace(task, state="delayed" if due > time else "waiting", due=max(due, time), run=None, error=error, pause=pause))

    def _end(self, task: TaskRecord, state: TaskState, error: str, time: int) -> None:
        queue = self.queues[task.name]
        arguments, headers = (task.arguments, task.headers) if state == "failed" else (b"", None)
        ended = replace(task, order=self.next_order(), state=state, arguments=arguments, turn=0, run=None, ended=time, error=error)
        ended.headers, ended.pause, ended.awaits, ended.decliners = headers, 0, 0, ()
        self.put(ended)
        if task.key and task.turn:
            self.leave_line(task)
        queue.totals[state] += 1
        self.changed(TaskEnded(ended))
        if state == "failed":
            for hook in queue.hooks:
                self._call_hook(hook, ended, time)
        elif not queue.keep:
            self.remove(task.id)
        if self.result_bytes + self.failed_bytes > self.limits.ended_bytes:
            self._evict(time)

    def _call_hook(self, hook: str, failed: TaskRecord, time: int) -> None:
        """Enqueue the task of a hook. No limit refuses it: it replaces the failed task."""
        if hook not in self.queues:
            self.queues[hook] = EarlierQueue(hook)
        while (task_id := f"on_task_failed-{self.next_order()}") in self.records:
            pass
        arguments = msgspec.msgpack.encode(msgspec.structs.astuple(failed)[:30])  # later fields would change its size
        task = TaskRecord(0, task_id, hook, arguments, "delayed", time, time, trace=failed.trace)
        task.label, task.headers = failed.label or failed.name, failed.headers
        self.become_due(task)

    def _evict(self, time: int) -> None:
        """Forget ended tasks until they fit into their budgets.

        Results and failed tasks each have their own. The name that uses most of it loses its oldest, so one function can't end the
        protection of another one's ids.
        """
        queues = self.queues.values()
        while not self.upgraded and self.ended_bytes > self.limits.ended_bytes:  # one budget for both, and the oldest results go first
            lists = [queue.results for queue in queues if queue.results] or [queue.failed for queue in queues if queue.failed]
            oldest = min(self.records[next(iter(ids))] for ids in lists)
            self._forget(oldest.id, "dropped" if oldest.state == "failed" else "", time)
        while self.result_bytes > self.limits.ended_bytes:
            self._forget(next(iter(max(queues, key=attrgetter("result_bytes")).results)), "evicted", time)
        while self.failed_bytes > self.limits.ended_bytes:
            self._forget(next(iter(max(queues, key=attrgetter("failed_bytes")).failed)), "dropped", time)

    def _forget(self, task_id: str, total: str, time: int) -> None:
        if total:
            totals = self.queues[self.records[task_id].name].totals
            totals[total] += 1
            totals[f"{total}_at"] = time
        self.remove(task_id)

    # -- time -------------------------------------------------------------------------------------------------------------------

    @property
    def advance_at(self) -> float:
        """When the leader must propose `AdvanceTasks`, in milliseconds since the epoch."""
        return task_times.advance_at(self)

    @property
    def advance_within(self) -> float:
        """The milliseconds for which new periods may wait for the leader's time."""
        return task_times.advance_within(self)

    def advance(self, command: AdvanceTasks, index: int) -> Result:
        left, time = MAX_STEP, command.time
        if self.upgraded and not time:  # a late request for format 6
            return NOTHING
        expired = {}
        while left and (task := self.next_expiring()) is not None and task.expires <= time:
            expired[task.name] = self.queues[task.name]
            expired[task.name].totals["expired"] += 1
            self._end(task, "cancelled", EXPIRED, time)
            left -= 1
        for queue in expired.values():
            self.drop_outdated(queue)
        if self.upgraded:
            task_times.set_clock(self, time)
        left = task_times.forget_results(self, time, task_times.release_delayed(self, time, left))
        return Done(index) if left < MAX_STEP else NOTHING

    # -- operators --------------------------------------------------------------------------------------------------------------

    def change(self, command: ChangeTasks, index: int) -> Result:
        action, task_id, name = command[:3]
        if action in ("pause", "resume"):
            queues = self._named(name)
            for queue in queues:
                queue.paused, self.stirred[queue.name] = action == "pause", queue
            return Counted(len(queues))
        if task_id:
            task = self.records.get(task_id)
            if task is None or not self._change(command, task):
                return Counted(0)
            self.drop_outdated(self.queues[task.name])
            return Counted(1, began=action == "cancel" and task.attempt > 0)
        queues = self._named(name)
        count = sum(self._change(command, task) for task in self._targets(action, queues) if self.is_current(task))
        for queue in queues:
            self.drop_outdated(queue)
        return Counted(count)

    def _named(self, name: str) -> list[EarlierQueue]:
        return [queue for queue in self.queues.values() if name in ("", queue.name)]

    def _targets(self, action: str, queues: list[EarlierQueue]) -> Iterable[TaskRecord]:
        """Return the next tasks for an action on whole queues, the same on all nodes."""
        if action in ("retry", "delete"):
            return [self.records[each] for each in islice((each for queue in queues for each in queue.failed), MAX_STEP)]
        if self.upgraded:
            return islice(task_times.delayed_in_order(self, queues) if action == "hasten" else self._waiting(queues), MAX_STEP)
        names, states = {queue.name for queue in queues}, ("delayed",) if action == "hasten" else ("delayed", "waiting")
        found = islice((task for task in self.records.values() if task.state in states and task.name in names), MAX_STEP)
        return sorted(found, key=attrgetter("due", "order"))

    def _waiting(self, queues: list[EarlierQueue]) -> Iterator[TaskRecord]:
        """Yield the tasks that have not started. The caller must end each one.

        Those behind a key come first. Otherwise each step would let the next task of a key start.
        """
        for queue in queues:
            while queue.held:
                yield self.records[next(reversed(queue.held))]
        for queue in queues:
            while (task := self.next_ready(queue) or self.next_delayed(queue)) is not None:
                yield task
            yield from sorted(self.spaced[each] for each in queue.interrupted if each in self.spaced)

    def _change(self, command: ChangeTasks, task: TaskRecord) -> bool:
        action, time, waits = command.action, command.time, task.state in ("delayed", "waiting")
        if action == "retry" and task.state == "failed":
            # A task that has killed processes stays a suspect, so that it harms no new neighbours.
            self.become_due(replace(task, due=time, failures=0, forgiven=False, ended=0, stops=0, declined=0))
        elif action == "hasten" and task.state == "delayed":
            self.become_due(replace(task, due=time))
        elif action in ("cancel", "delete") and waits:
            self._end(task, "cancelled", "", time)
        elif action == "cancel" and task.run is not None:
            self.amend(task, cancelled=True, forced=task.run.forced or command.force)
            self.changed(TaskAssigned(task.run.node, task.run.process, task.id))
            return False
        elif action != "delete" or task.state not in ENDED:
            return False
        if action == "delete" and task.id in self.records:
            self.remove(task.id)
        return True
