"""The commands for tasks, from callers, workers, the leader and operators."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from coterie.state.commands import NOTHING, Counted, Done, Granted, Refused, Result, Taken
from coterie.state.limits import BEFORE_FORMAT_8
from coterie.state.tasks import failures, ids, times
from coterie.state.tasks.attempts import RunningAttempt, succeed
from coterie.state.tasks.base import UNTIMED, TaskAssigned, TaskTrouble
from coterie.state.tasks.commands import (
    ENDED,
    MAX_STEP,
    RECENTLY_USED,
    AdvanceTasks,
    ChangeTasks,
    EndAttempt,
    Enqueue,
    NoteAttempt,
    TaskRecord,
    Work,
)
from coterie.state.tasks.endings import end
from coterie.state.tasks.queue import Worker
from coterie.state.tasks.records import StoredQueue
from coterie.state.tasks.scheduler import Scheduler
from coterie.state.tasks.store import TaskStore
from coterie.state.work_origin import CONTINUES, NEW


class TaskTable(TaskStore):
    """All tasks. After each command that has `stirred` a queue, call `assign`."""

    used = wanted = True  # the format has begun, so every node knows tasks

    def _queue(self, name: str) -> StoredQueue | Refused:
        if name not in self.queues:
            if len(self.queues) >= self.limits.task_names:
                unused = next((each for each in self.queues.values() if not each.counts.total() and not each.living), None)
                if unused is None:
                    return Refused(f"{self.limits.task_names} names of tasks are in use, which is the limit; combine some")
                for place in tuple(unused.workers):  # they have left this name, but may live on for long
                    self.remove_worker(unused, place)
                del self.queues[unused.name]
                self.stirred.pop(unused.name, None)
            self.add_queue(name)
        return self.queues[name]

    # -- starting ---------------------------------------------------------------------------------------------------------------

    def enqueue(self, command: Enqueue, index: int) -> Result:
        task_id, name, arguments, key, due, time, trace = command[:7]
        before = self.records.find(task_id)
        if before is not None and before.state != "cancelled":
            return NOTHING if ids.is_repeat(command, before) else Taken(before.name)
        task = TaskRecord(0, task_id, name, arguments, "delayed", time, max(due, time), key, trace=trace)
        task.label, task.headers, task.priority, task.expires, task.timeout, task.queue = command[7:13]
        task.module, task.call, task.id_lifetime = command.module, command.call, command.id_lifetime
        if command.call and (is_repeat := self.ids.compare(command, self.queues.get(name), self.clock)) is not None:
            if is_repeat and command.standing == CONTINUES:  # An actor doesn't learn the outcome, so it can't log this itself.
                self.changed(TaskTrouble(task, f"was not enqueued, because its id {RECENTLY_USED}"))
            return NOTHING if is_repeat else Taken()
        if self.budgeted_bytes >= self.limits.backlog_bytes and (refusal := self._refusal_for_failures(command, task)) is not None:
            return refusal
        if self.open_bytes + task.size > self.limits.backlog_for(command.standing):
            count = sum(queue.counts["delayed"] + queue.counts["waiting"] for queue in self.queues.values())
            is_fixed = self.limits == BEFORE_FORMAT_8
            remedy = "add workers, or cancel tasks" if is_fixed else "add workers, cancel tasks, or raise backlog_size"
            return Refused(f"{count} tasks of {self.open_bytes} bytes wait, and the limit is {self.limits.backlog_bytes}; {remedy}")
        if isinstance(queue := self._queue(name), Refused):
            return queue
        if task.priority:
            queue.prioritized = True
        if before is not None:
            self.delete(before)
        if command.call:
            self.ids.free(task_id)  # Its time is over, but the leader may not have removed it yet.
        self.records.arguments.add(task)
        if due > time:
            task.order = self.next_order()
            self.add(task)
        else:
            self.add_due(task, is_new=True)
        return Done(index)

    def _refusal_for_failures(self, command: Enqueue, task: TaskRecord) -> Refused | None:
        """Refuse new work of the function that has most in the full budget."""
        queue = self.queues.get(task.name)
        if command.standing != NEW or command.accepted or queue is None or not (own := queue.budgeted[failures.function_of(task)]):
            return None
        if own < failures.largest_share(self.queues.values()).size:
            return None
        share = failures.Share(own, task.name, failures.function_of(task))
        return Refused(
            f"failed tasks have {self.budgeted_bytes} bytes, the limit is {self.limits.backlog_bytes}, and {share.describe()} has most "
            f"of them ({own}); correct its failure and run `coterie tasks retry`, run `coterie tasks delete`, or raise backlog_size"
        )

    def work(self, command: Work, index: int) -> Result:
        if isinstance(queue := self._queue(command.task), Refused):
            return queue
        before = self.remove_worker(queue, (command.node, command.process))
        options = command.limit, command.retries, command.keep
        # A process sends `Work` whenever its slots change. That must not make an old version the newest worker.
        since = index
        if before is not None and (before.limit, before.retries, before.keep, before.interval) == (*options, command.interval):
            since = before.since
        lent = max(0, min(command.lent, command.slots))
        rest = (*options, command.function, command.queue, command.pool, command.hooks, command.overdue, command.ahead)
        worker = Worker(command.node, command.process, command.slots - lent, command.ttl, command.timeout, index, since, *rest)
        worker = worker._replace(lent=lent, awaited=command.awaited, module=command.module, interval=command.interval, share=command.share)
        self.add_worker(queue, worker, command.pool_slots)
        queue.adopt_options()
        if before is None and self.spaced and not self.settles_at:
            self.settles_at = UNTIMED
        return Granted(index)

    def assign(self, index: int, time: int) -> None:
        """Give waiting tasks to free slots. `index` becomes their token."""
        Scheduler(self, index, time).assign()

    # -- attempts ---------------------------------------------------------------------------------------------------------------

    def _attempt(self, command: NoteAttempt | EndAttempt, index: int) -> RunningAttempt | None:
        """Return the attempt that a command names, unless it is over."""
        task = self.running.get(command.id)
        if task is None or task.run is None or task.run.token != command.token:
            return None
        return RunningAttempt(self, task, task.run, index, command.time)

    def note_attempt(self, command: NoteAttempt, index: int) -> Result:
        if (attempt := self._attempt(command, index)) is None:
            return NOTHING
        attempt.note(command)
        return Done(index)

    def end_attempt(self, command: EndAttempt, index: int) -> Result:
        return self.end_attempts([command], index)[0]

    def end_attempts(self, commands: Sequence[EndAttempt], index: int) -> list[Result]:
        """Apply reports in their order. Consecutive successes end their tasks together."""
        results: list[Result] = []
        done = Done(index)
        successes: dict[str, EndAttempt] = {}
        shared: tuple[object, ...] = ()  # The tasks of `successes` have these values in common.
        for command in commands:
            task = self.running.get(command.id)
            own: tuple[object, ...] = ()
            if task is not None and (run := task.run) is not None and run.token == command.token and command.ending == "succeeded":
                own = task.name, run.node, run.process, run.pool, run.ttl, self.is_step(task) and task.id
            if successes and (own != shared or command.id in successes):
                succeed(self, successes.values())
                successes = {}
            if own and command.id in self.running:
                successes[command.id] = command
                shared = own
                results.append(done)
            else:
                results.append(self._end_otherwise(command, index))
        if successes:
            succeed(self, successes.values())
        return results

    def _end_otherwise(self, command: EndAttempt, index: int) -> Result:
        if (attempt := self._attempt(command, index)) is not None:
            return Done(index) if attempt.report(command) else NOTHING
        task = self.records.find(command.id)
        if task is not None and task.awaits and task.awaits == command.token:  # the frozen client has answered
            self.become_due(task, due=command.time)
        return NOTHING

    def interrupt(self, task_id: str, died: bool, time: int) -> None:
        """End the attempt of a process that has ended, or whose lease has."""
        task = self.running[task_id]
        assert task.run is not None
        RunningAttempt(self, task, task.run, 0, time).interrupt(died)

    # -- time -------------------------------------------------------------------------------------------------------------------

    advance_at = property(times.advance_at)
    advance_within = property(times.advance_within)

    def advance(self, command: AdvanceTasks, index: int) -> Result:
        if not command.time:  # a node has asked for the format, which has begun meanwhile
            return NOTHING
        return Done(index) if times.advance(self, command.time, command.leads_since, index) else NOTHING

    # -- operators --------------------------------------------------------------------------------------------------------------

    def change(self, command: ChangeTasks, index: int) -> Result:
        if command.task_id and command.action not in ("pause", "resume"):
            task = self.records.find(command.task_id)
            if task is None:
                return Counted(int(command.action == "delete" and self.ids.free(command.task_id)))
            if not self._change(command, task):
                return Counted(0)
            return Counted(1, began=command.action == "cancel" and task.attempt > 0)
        queues = [queue for queue in self.queues.values() if command.name in ("", queue.name)]
        if command.action in ("pause", "resume"):
            for queue in queues:
                queue.paused = command.action == "pause"
                self.stirred[queue.name] = queue
            return Counted(len(queues))
        return Counted(sum(self._change(command, task) for task in islice(self._targets(command.action, queues), MAX_STEP)))

    def _targets(self, action: str, queues: list[StoredQueue]) -> Iterable[TaskRecord]:
        """Yield the tasks for an action on whole queues. The caller must change each."""
        if action in ("retry", "delete"):
            return (task for queue in queues for task in iter(queue.failed.first, None))
        return times.delayed_in_order(queues) if action == "hasten" else self._waiting(queues)

    def _waiting(self, queues: list[StoredQueue]) -> Iterator[TaskRecord]:
        """Yield the tasks that don't run. The caller must end each one.

        Those behind a key come first. Otherwise each step would let the next task of a key start.
        """
        for queue in queues:
            while queue.held:
                yield queue.held[queue.held.last_key()]
        for queue in queues:
            while (task := self.next_ready(queue) or self.next_delayed(queue)) is not None:
                yield task
            yield from sorted(task for task in self.spaced.values() if task.name == queue.name)

    def _change(self, command: ChangeTasks, task: TaskRecord) -> bool:
        """Apply an action to one task. Returns whether it counts as changed."""
        action = command.action
        if action == "retry" and task.state == "failed":
            self.become_due(task, due=command.time, failures=0, deaths=0, ended=0, stops=0, declined=0)
        elif action == "hasten" and task.state == "delayed":
            self.become_due(task, due=command.time)
        elif action in ("cancel", "delete") and task.state in ("delayed", "waiting"):
            end(self, task, "cancelled", "", command.time)
        elif action == "cancel" and task.run is not None:
            self.amend(task, cancelled=True, forced=task.run.forced or command.force)
            self.changed(TaskAssigned(task.run.node, task.run.process, task.id))
            return False
        elif action != "delete" or task.state not in ENDED:
            return False
        if action == "delete" and (ended := self.records.find(task.id)) is not None:
            self.delete(ended)
        return True
