"""The attempts of tasks in one process. Pure code: a source of `core.Runner`.

The process registers its slots, and the shared state sends it a task for each free one. A short attempt costs it one command, which reports
the end and so frees the slot. A longer one also records that it has begun.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Final, cast

from coterie.actors.errors import InvalidRequest, VersionMismatch, describe
from coterie.actors.runtime import LightFuture, presence
from coterie.actors.service.holder import HolderLease
from coterie.actors.service.link.batching import Outbox, Outcome
from coterie.actors.service.runners.attempts import Attempt, Registration
from coterie.actors.service.runners.core import STOPPED, Ending, Execution, Runner
from coterie.actors.service.runners.options import TaskOptions
from coterie.actors.service.runners.slots import RETRY_PAUSE, Slots
from coterie.actors.state.commands import NOTHING, decode_result
from coterie.actors.state.messages import TaskChanges
from coterie.actors.state.ownership import node_of
from coterie.actors.state.task_commands import (
    MAX_DECLINED,
    THREADS,
    EndAttempt,
    NoteAttempt,
    Progress,
    TaskRecord,
    declined_pause,
    decode_tasks,
)
from coterie.transport.logs import Log

GATHER: Final = 0.002  # seconds for which the report of an attempt waits for others that may end soon
SHARE: Final = 0.02  # the same while short tasks stream in, and the reserve keeps the slots busy
MAX_BACKOFF: Final = 600.0  # seconds
BEGUN_AFTER: Final = 0.1  # seconds after which an attempt records that it has begun. Short ones save that command
PROGRESS_PAUSE: Final = 0.5  # least seconds between two commands with the progress of one attempt
SHORTEST_COMMIT, LONGEST_COMMIT = 0.01, 0.1  # seconds: the bounds of the time that a commit is assumed to take
RESERVE_PATIENCE: Final = 10  # commits for which a reserved task waits here for a slot
SLOT_PATIENCE: Final = 0.2  # seconds for which another task does. Without it, the task would circle until the cluster knows the slots
FROZE: Final = 0.5  # seconds by which this process must notice a timeout late to conclude that it was frozen
MAX_COPIES: Final = 3  # threads of one task past their timeout, after which its last retry doesn't wait for them
TICK: Final = 0.02  # least seconds between two searches for attempts that need a note
MAX_DRAIN: Final = 3600.0  # seconds for which a suspect waits here for the other tasks
MAX_EXPIRED: Final = 4096  # ids of the tasks that were handed back as expired
AFTER_OTHERS: Final = STOPPED._replace(cause="expired")  # the task was not called, and waits until the leader has looked at its clock


def _drain_time(task: TaskRecord) -> float:
    """Return the seconds for which a suspect waits in its process."""
    return min(task.run.alone / 2000, MAX_DRAIN) if task.run else 0.0


class TaskRuns:
    """The source of attempts. See `core.Source`."""

    def __init__(self, node: str, process: str, runner: Runner, log: Log) -> None:
        self.runner, self.holder, self.log, self._now = runner, runner.holder, log, runner.now
        self._process = process
        runner.sources.append(self)
        self.slots = Slots(node_of(process, node), process, runner, log)
        # A node that can't apply the log refuses `Work`, so the reports stay apart from it.
        self._reports = Outbox(runner.holder_ports)
        self._attempts: dict[tuple[str, int], Attempt] = {}  # by id and token, until the cluster knows their end
        self._queued: dict[Attempt, None] = {}  # that wait for a slot, oldest first
        self._running: dict[Attempt, None] = {}
        self._resuming: dict[Attempt, list[LightFuture]] = {}  # that have waited for another task, and need a slot again
        self._awaited: dict[str, set[str]] = {}  # {name: the names of the tasks for which its functions have waited}
        self._expired: dict[str, None] = {}
        self._drains: dict[tuple[str, int], float] = {}  # {(id, deaths): `drains_until`}
        self._newest = 0  # the highest token in the messages so far
        self._unsent: list[EndAttempt | NoteAttempt] = []  # to send again
        self._young: set[Execution] = set()  # that began together and still run; short ones can share a report
        self._young_until = -math.inf
        self._gather_until: float | None = None  # while reports wait to be sent
        self._shared = 0  # how many of them wait for `SHARE`
        self._freed = False  # whether a slot may have become free
        self._refused_progress = False
        self._commit = SHORTEST_COMMIT  # the moving average of the seconds until the cluster answers a report
        self._check_at = self._flush_at = math.inf

    @property
    def wake_at(self) -> float:
        return min(self._check_at, self._flush_at, self.slots.wake_at)

    @property
    def settled(self) -> bool:
        return not self._attempts and self.slots.settled

    def _wake(self, when: float) -> None:
        self._check_at = min(self._check_at, when)

    def wake(self) -> None:
        now = self._now()
        if now < self._check_at:
            return
        self._check_at = math.inf
        unsent, self._unsent = self._unsent, []
        for command in unsent:
            self._send(command)
        for attempt in [each for each in self._attempts.values() if not (each.reported or each.outstays)]:
            if now >= attempt.limit:
                self._time_out(attempt)
            else:
                self._wake(attempt.limit)
        self._start_queued()
        for attempt in tuple(self._queued):
            self._check_queued(attempt, now)
        for attempt in self._running:
            self._note(attempt, now)

    def flush(self) -> None:
        if self._freed:
            self._start_queued()
        self.slots.flush()  # first, so that no task goes to a slot that an overdue function still uses
        until = self._gather_until
        if until is not None and (self._young or self._queued or self._shared) and self._now() < until:
            self._flush_at = until
        else:
            self._flush_at = self._reports.flush_when_idle()
            self._gather_until, self._shared = None if self._flush_at == math.inf else until, 0

    def leave(self) -> None:
        self.slots.stirred = True
        for attempt in self._running:
            attempt.proves = False
        presence.note_begun(self._process, *presence.STOP)  # without a quorum, the log learns nothing before this process ends
        for attempt in tuple(self._queued):
            self.runner.finish(attempt, STOPPED)

    def add(self, options: TaskOptions) -> None:
        """Run the tasks of a name from now on, or change their options."""
        self.slots.add(options)

    def set_pool(self, pool: str, slots: int) -> None:
        """Set how many functions of a pool may run at a time. See `Work.pool`."""
        self.slots.set_pool(pool, slots)
        self._freed = True

    # -- getting tasks ----------------------------------------------------------------------------------------------------------

    def changed(self, message: TaskChanges) -> None:
        """Process the tasks that this process has got or lost."""
        self.slots.set_upgraded(message.upgraded)
        running = {(task.id, task.run.token): task for task in decode_tasks(message.tasks) if task.run is not None}
        for kind, name in message.lost:
            if kind == "worker":
                self.slots.lose(name)
        if message.lost or message.snapshot:
            lost = set(message.lost)
            for place, attempt in tuple(self._attempts.items()):
                if place not in running and ("task", place[0]) in lost and not attempt.reported:
                    self.holder.lose(attempt, "its lease has ended")
                    self._count_overdue(attempt)
                elif place not in running and message.snapshot:
                    self.holder.verify(attempt)
        if message.snapshot:
            self.slots.verify()
        for place, task in running.items():
            if place not in self._attempts:
                self._take(task, message.snapshot or place[1] <= self._newest)
            elif task.run is not None and task.run.cancelled:
                self._cancel(self._attempts[place], task.run.forced)
        self._newest = max([self._newest, *(token for _, token in running)])

    def _cancel(self, attempt: Attempt, force: bool) -> None:
        if attempt.refuse_entry():
            self.runner.withdraw(attempt)
        attempt.stop()
        if not attempt.called:
            self.runner.finish(attempt, STOPPED)
        elif force and not attempt.forced.done:
            attempt.forced.set()

    def _take(self, task: TaskRecord, maybe_ended: bool) -> None:
        """Accept a task.

        It may have ended (`maybe_ended`): a snapshot may be older than an answer, and a restarted node repeats its latest commands.
        """
        assert task.run is not None
        registration = self.slots.registrations.get(task.name)
        attempt = Attempt(self, task, registration or Registration(TaskOptions(task.name)), self._now)
        self._attempts[task.id, attempt.token] = attempt
        if registration is not None and self.runner.leaving:  # otherwise the task would come back for ever
            registration.recalled = True
            self.slots.send_again(registration)
        if registration is None or task.run.cancelled or self.runner.leaving:
            self.runner.finish(attempt, STOPPED)
            return
        # An attempt lasts at least as long as the registration that it followed. So it can begin without a question to the node.
        # With a timeout it must ask, because the node times it from that question.
        lease, attempt.lease = registration.item, HolderLease(attempt.ttl, -math.inf)
        if lease is not None and lease.token <= attempt.token and lease.ttl == attempt.ttl and not (maybe_ended or attempt.timeout):
            attempt.lease.extend(lease.lease.until)
        if attempt.timeout:
            attempt.limit = self._now() + attempt.timeout
            self._wake(attempt.limit)
        self.runner.take(attempt)

    def begin(self, execution: Execution) -> None:
        attempt = cast(Attempt, execution)
        if attempt.task.expires and self._has_expired(attempt.task):
            self.runner.finish(attempt, AFTER_OTHERS)
        elif self._must_drain(attempt):
            self._queue(attempt)
        elif attempt.confirm and not attempt.begun:  # a suspect may kill this process before any later command is sent
            attempt.begun = True
            self._reports.add(NoteAttempt(attempt.task.id, attempt.token, "begun"), partial(self._confirmed, attempt))
        elif not (self._queued and attempt.reserved) and not self._resuming and self._may_start(attempt):
            self._start(attempt)
        else:
            self._queue(attempt)

    def _queue(self, attempt: Attempt) -> None:
        attempt.since, self._queued[attempt], self._freed = self._now(), None, True
        self._wake(self._patience_ends(attempt))

    def _must_drain(self, attempt: Attempt) -> bool:
        """Return whether a suspect must first wait here until the other tasks have ended.

        The state waits only a minute for an empty process, so among long tasks no death would ever be charged. Nothing new arrives
        while the suspect is here, and the time grows with each death.
        """
        task = attempt.task
        if task.run is None or not task.run.alone or attempt.begun:
            return False
        if all(each.reported for each in self._running):
            self._drains.clear()
            return False
        until = self._drains.setdefault((task.id, task.deaths), self._now() + _drain_time(task))
        if self._now() >= until:
            del self._drains[task.id, task.deaths]
            return False
        attempt.drains_until = until
        return True

    def _check_drained(self, attempt: Attempt, now: float) -> None:
        """Hand back a suspect when its wait is over.

        It returns with its whole timeout and its whole time alone.
        """
        others = [each for each in self._running if not each.reported]
        if not others or now >= attempt.drains_until:
            self.runner.finish(attempt, STOPPED)
        elif now < (halfway := attempt.drains_until - _drain_time(attempt.task) / 2):
            self._wake(halfway)
        elif all(each.waits for each in others):  # probably for tasks that this suspect keeps from starting
            self.runner.finish(attempt, AFTER_OTHERS)
        else:
            self._wake(attempt.drains_until)

    def _has_expired(self, task: TaskRecord) -> bool:
        """Return True once for a late task.

        If the leader sends it again, this clock is wrong.
        """
        if task.attempt > 1 or self.runner.milliseconds() < task.expires or self._expired.pop(task.id, False) is None:
            return False
        self._expired[task.id] = None
        if len(self._expired) > MAX_EXPIRED:
            del self._expired[next(iter(self._expired))]
        return True

    def _confirmed(self, attempt: Attempt, outcome: Outcome) -> None:
        recorded = isinstance(outcome, bytes) and decode_result(outcome) != NOTHING
        if recorded and attempt.valid and not (attempt.reported or self.runner.leaving):
            self.begin(attempt)
        else:
            self.runner.finish(attempt, STOPPED)

    # -- slots ------------------------------------------------------------------------------------------------------------------

    def _may_start(self, attempt: Attempt) -> bool:
        free, task = self.slots.free(attempt), attempt.task
        for other in self.slots.overdue:  # the state applies these rules too, but may not know of this thread yet
            if (task.key and other.task.key == task.key) or (other.task.id == task.id and free < 2):
                return False
        return free > 0

    def _start(self, attempt: Attempt) -> None:
        now = attempt.since = self._now()
        if now >= self._young_until:
            self._young, self._young_until = set(), now + GATHER
        self._young.add(attempt)
        if self._running:  # if there are several, they know it
            attempt.crowded = next(iter(self._running)).crowded = True
        self._running[attempt] = None
        self._wake(now + BEGUN_AFTER)
        self.slots.occupy(attempt)
        # A death is never charged to one of several, so they can save the system call.
        attempt.proves = len(self._attempts) == 1 and not self.runner.leaving
        if not attempt.options.on_loop:
            attempt.enter()
        self.runner.start(attempt)

    def _start_queued(self) -> None:
        self._freed = False
        for attempt in tuple(self._resuming):
            if (self.slots.free(attempt) if attempt.lends else self.slots.free_in_pool(attempt.pool)) > 0:
                self._resume(attempt)
        full = {each.registration for each in self._resuming if each.lends}
        for attempt in tuple(self._queued):
            if attempt.registration in full:
                continue
            if attempt.drains_until:
                self._check_drained(attempt, self._now())
            elif not attempt.valid or (attempt.reserved and self._now() >= self._patience_ends(attempt)):
                self._hand_back(attempt)
            elif self._may_start(attempt):
                del self._queued[attempt]
                self._start(attempt)
            elif self.slots.free(attempt) <= 0:
                full.add(attempt.registration)

    def _patience_ends(self, attempt: Attempt) -> float:
        return attempt.since + (RESERVE_PATIENCE * self._commit if attempt.reserved else SLOT_PATIENCE)

    def _check_queued(self, attempt: Attempt, now: float) -> None:
        if attempt.drains_until:
            self._check_drained(attempt, now)
        elif now < (until := self._patience_ends(attempt)):
            self._wake(until)
        else:
            self._hand_back(attempt)

    def _hand_back(self, attempt: Attempt) -> None:
        """Hand back a task that has found no slot here, and stop reserving."""
        registration = attempt.registration
        registration.ahead, registration.samples, registration.seconds, self.slots.stirred = 0, 0, 0.0, True
        # A suspect keeps all other tasks from this process, and the thread that is in its way may wait for one of them.
        suspect = attempt.task.run is not None and attempt.task.run.alone
        self.runner.finish(attempt, AFTER_OTHERS if suspect else STOPPED)

    def waits(self, attempt: Attempt, name: str = "") -> None:
        """Free the place of a function that waits for a task. See `resumes`.

        Args:
            name: The name of that task, if known. The function gives up the slot of its own name only if that task may need it,
                directly or through others. Otherwise a backlog of parents would all get a thread.
        """
        attempt.waits += 1
        self._freed |= bool(self._queued)
        if name not in (awaited := self._awaited.setdefault(attempt.task.name, set())):
            awaited.add(name)
            self._lend_in_cycles()
        if attempt.pool != THREADS or not attempt.working:
            return
        if attempt in self._resuming:  # another of its threads has stopped waiting
            self._resume(attempt)
        if attempt.lends is None:
            attempt.lends = own = self._needs_itself(attempt.task.name)
            self.slots.lend(attempt, own)
            self.slots.vacate(attempt, own)
            self._freed = True

    def _needs_itself(self, name: str) -> bool:
        """Return whether waits lead from a name back to it, or to an unknown one."""
        seen, reached = set[str](), self._awaited.get(name, set())
        while reached := reached - seen:
            seen |= reached
            reached = {further for each in reached for further in self._awaited.get(each, ())}
        return name in seen or "" in seen

    def _lend_in_cycles(self) -> None:
        """Let functions that wait already give up the slot of their name too."""
        for attempt in self._running:
            if attempt.lends is False and attempt not in self._resuming and self._needs_itself(attempt.task.name):
                for own, count in ((False, -1), (True, 1)):
                    self.slots.lend(attempt, own, count)
                    self.slots.vacate(attempt, own, count)
                attempt.lends = self._freed = True

    def long_running(self, seconds: float) -> int:
        """Return how many functions have used a shared thread for this long."""
        return sum(each.pool == THREADS and each.lends is None and each.since + seconds <= self._now() for each in self._running)

    def resumes(self, attempt: Attempt, reply: LightFuture) -> None:
        """Resolve `reply` when a function that has waited has its place again."""
        attempt.waits -= 1
        if attempt.waits or attempt.lends is None:
            reply.set(True)
            return
        self.slots.lend(attempt, attempt.lends, -1)
        self._resuming.setdefault(attempt, []).append(reply)
        self._freed = True

    def _resume(self, attempt: Attempt) -> None:
        assert attempt.lends is not None
        replies = self._resuming.pop(attempt, None)
        if replies is None:
            self.slots.lend(attempt, attempt.lends, -1)
        self.slots.vacate(attempt, attempt.lends, -1)
        attempt.lends = None
        for reply in replies or ():
            reply.set(True)

    # -- while a function runs --------------------------------------------------------------------------------------------------

    def progress(self, attempt: Attempt, progress: Progress) -> None:
        """Store what a function reports. Of frequent reports, only the latest is sent."""
        if attempt.reported:
            return
        if self.slots.upgraded:
            attempt.progress = progress
            self._wake(attempt.note_at)
        elif not self._refused_progress:  # this brings the error that names the old nodes
            self._refused_progress, alone = True, Outbox(self.runner.holder_ports)
            alone.add(NoteAttempt(attempt.task.id, attempt.token, "progress", 0, *progress), self._progress_refused)
            alone.flush()

    def _progress_refused(self, outcome: Outcome) -> None:
        if isinstance(outcome, (InvalidRequest, VersionMismatch)):
            self.log.warning("the progress of tasks is not stored: %s", describe(outcome))

    def _note(self, attempt: Attempt, now: float) -> None:
        """Send the progress of an attempt, or that it has begun, if that is due."""
        if attempt.reported or not self.slots.upgraded or (attempt.begun and attempt.progress is None):
            return
        due = attempt.note_at if attempt.progress is not None else attempt.since + BEGUN_AFTER
        if now < due or attempt.awaits_loop:
            self._wake(max(due, now + TICK))
        else:
            self._send_note(attempt)

    def _send_note(self, attempt: Attempt) -> None:
        progress, attempt.progress, attempt.begun = attempt.progress, None, True
        if progress is not None:
            attempt.note_at = math.inf  # until the answer, so that no later report can overtake this one
        command = NoteAttempt(attempt.task.id, attempt.token, "begun" if progress is None else "progress", 0, *(progress or ()))
        self._reports.add(command, partial(self._noted, attempt, progress))

    def _noted(self, attempt: Attempt, progress: Progress | None, outcome: Outcome) -> None:
        if not isinstance(outcome, bytes):
            attempt.begun, attempt.progress = False, attempt.progress or progress
        if progress is not None:
            attempt.note_at = self._now() + PROGRESS_PAUSE
        if not attempt.reported and (attempt.progress is not None or not attempt.begun):
            self._wake(self._now() + PROGRESS_PAUSE)

    def _check_frozen(self, attempt: Attempt) -> None:
        if not (attempt.outstays or attempt.reported):
            attempt.froze = attempt.crowded and self._now() > attempt.limit + FROZE

    def _timed_out(self, attempt: Attempt) -> Ending:
        """Return the ending of an attempt whose thread goes on."""
        ending, others = attempt.timed_out, [each for each in self.slots.overdue if each is not attempt]
        copies = 1 + sum(each.task.id == attempt.task.id for each in others)
        left = attempt.options.concurrency - 1 - sum(each.registration is attempt.registration for each in others)
        if copies < MAX_COPIES or left > 1 or attempt.froze or attempt.options.retries - attempt.task.failures > 1:
            return ending
        return Ending("rejected", error=f"{ending.error}. {copies} of its attempts still run, and the last retry would take the last slot")

    def _time_out(self, attempt: Attempt) -> None:
        if attempt.refuse_entry():
            self.runner.withdraw(attempt)
            return
        self._check_frozen(attempt)
        if not (attempt.working and (attempt.task.key or attempt.options.process or self.runner.leaving)):
            self.runner.give_up(attempt, self._timed_out(attempt))
            return
        # The next task of its key must not run beside it, and a child or a stopping process is about to end. So the attempt stays.
        attempt.outstays = attempt.begun = True
        self.log.error("%s failed: %s", str(attempt.call), attempt.timed_out.error)
        self.holder.lose(attempt, attempt.timed_out.error)
        if self.slots.upgraded:
            self._send(NoteAttempt(attempt.task.id, attempt.token, "overdue", self.runner.milliseconds()))

    def lost(self, execution: Execution) -> None:
        attempt = cast(Attempt, execution)
        if not attempt.called:
            self.runner.finish(attempt, STOPPED)
        elif not attempt.outstays:
            self._count_overdue(attempt)

    def _count_overdue(self, attempt: Attempt) -> None:
        if attempt.working:
            self.slots.overdue.setdefault(attempt, self.runner.milliseconds())
            self.slots.stirred = True

    # -- endings ----------------------------------------------------------------------------------------------------------------

    def returned(self, execution: Execution) -> None:
        attempt = cast(Attempt, execution)
        self._young.discard(attempt)
        del self._running[attempt]
        self._check_frozen(attempt)
        if attempt.lends is not None:
            self._resume(attempt)
        self.slots.occupy(attempt, -1)
        self._freed = bool(self._queued or self._resuming)
        if self.slots.overdue.pop(attempt, None) is not None or (
            self.slots.upgraded and attempt.registration.took((now := self._now()) - attempt.since, self._commit, now)
        ):
            self.slots.stirred = True

    def report(self, execution: Execution, ending: Ending) -> None:
        attempt = cast(Attempt, execution)
        task, now = attempt.task, self.runner.milliseconds()
        self._queued.pop(attempt, None)
        if attempt.proves and ending.cause == "undecodable":
            presence.note_begun(self._process, *presence.NO_ATTEMPT)
        if attempt.progress is not None:
            self._send_note(attempt)
        if attempt.outstays and not (attempt.cut_off.done and attempt.grace_until < attempt.limit):
            ending = attempt.timed_out._replace(data=b"" if ending.ending == "succeeded" else ending.data)
        elif ending.cause == "undecodable" and not self.slots.upgraded:  # format 5 has no rule for this, and counts each try
            ending = ending._replace(ending="postponed" if task.attempt <= MAX_DECLINED else "rejected")
            ending = ending._replace(after=declined_pause(task.attempt) / 1000)
        if attempt.froze and ending.ending == "raised":
            ending = ending._replace(cause="frozen")
        after = ending.after
        if after is None and ending.ending in ("raised", "postponed"):
            longest = min(attempt.options.backoff * 2 ** min(task.failures, 32), max(MAX_BACKOFF, attempt.options.backoff))
            after = longest * (1 + self.runner.ports.random()) / 2  # so that tasks that failed together don't return together
        self._gather(attempt)
        self._send(EndAttempt(task.id, attempt.token, *ending[:3], now + int((after or 0) * 1000), now, ending.cause))

    def _gather(self, attempt: Attempt) -> None:
        """Decide how long a report may wait. An entry costs far more than a command.

        The caller of a lone task may wait for its result, and the next task of a key does wait. So those are sent at once.
        """
        registration, now = attempt.registration, self._now()
        if (
            self._shared < registration.ahead // 3
            and len(self._attempts) > 2
            and attempt.called
            and not (attempt.task.key or self.runner.leaving)
        ):
            self._shared += 1
            until = now + SHARE
        else:
            until = now + GATHER if self._queued else self._young_until if self._young else now
        self._gather_until = until if self._gather_until is None else min(until, self._gather_until)

    def _send(self, command: EndAttempt | NoteAttempt) -> None:
        """Send a command until the cluster has it, or the attempt's end."""
        if (command.id, command.token) in self._attempts and (isinstance(command, EndAttempt) or self.slots.upgraded):
            self._reports.add(command, partial(self._answered, command, self._now()))

    def _answered(self, command: EndAttempt | NoteAttempt, sent: float, outcome: Outcome) -> None:
        if not isinstance(outcome, bytes):
            self._unsent.append(command)
            self._wake(self._now() + RETRY_PAUSE)
        elif isinstance(command, EndAttempt):
            self._attempts.pop((command.id, command.token)).untie()
            self._commit += (min(max(self._now() - sent, SHORTEST_COMMIT), LONGEST_COMMIT) - self._commit) / 16
