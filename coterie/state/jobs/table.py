"""The jobs of the shared state: their registrations, due times and runs."""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Callable, Iterable
from itertools import count
from operator import attrgetter
from typing import Any, Final, NamedTuple

import attrs

from coterie.actors.errors import InvalidRequest
from coterie.state.codec import of_row
from coterie.state.commands import (
    FAILED,
    MAX_TEXT,
    NOTHING,
    STOPPED,
    SUCCEEDED,
    Claim,
    Done,
    Finish,
    Granted,
    Owner,
    Refused,
    Registered,
    RegisterJob,
    Result,
    Taken,
    UnregisterJob,
)
from coterie.state.jobs import schedules
from coterie.state.jobs.commands import ChangeJob, SkipMissedRuns
from coterie.state.limits import BEFORE_FORMAT_8
from coterie.state.ownership import Owned, Ownership

CLAIM_TIME: Final = 1000  # milliseconds; a claim for a job that always runs is stale if a run ended this soon after it was sent
RECENT_RUNS: Final = 20  # finished runs per job that the state keeps
MAX_RANGES: Final = 64  # ranges of claimed due times per job
CLOCK_ERROR: Final = 60_000  # milliseconds by which clocks may differ without an effect on missed runs

# Outcomes of runs, beside those of `Finish`.
RUNNING: Final = ""
INTERRUPTED: Final = "interrupted"  # the process died or stopped, and another one may repeat the run
ABANDONED: Final = "abandoned"  # the process died, and the run is not repeated
SKIPPED: Final = "skipped"  # an earlier run was still running
REQUESTED: Final = "requested"  # an operator has asked for the run, and no process has it yet
CANCELLED: Final = "cancelled"  # by an operator

UNTIL_REGISTERED: Final = -1  # see `JobRecord.resumed`


class RunRecord(NamedTuple):
    """A run of a job. Times are in milliseconds since the epoch.

    Attributes:
        repeat: Whether another process may get the run if this one dies.
        lost: How often a process died during the run.
        cancelled: An operator has asked its function to stop.
    """

    due: int
    token: int
    attempt: int
    node: str
    process: str
    number: int
    ttl: float
    started: int
    repeat: bool
    lost: int = 0
    outcome: str = RUNNING
    ended: int = 0
    text: str = ""
    cancelled: bool = False

    @property
    def repeatable(self) -> bool:
        """Whether another process gets the run if this one dies now."""
        return self.repeat and not self.lost and not self.cancelled

    @property
    def owner(self) -> Owner:
        return Owner(self.node, self.process, self.number)


class Registration(NamedTuple):
    """A process that runs a job when it is due."""

    node: str
    process: str
    schedule: str
    repeat: bool
    ttl: float
    revision: int
    time: int
    function: str = ""


class JobChanged(NamedTuple):
    """The schedule or the runs of a job have changed. See `JobRecord.due`."""

    job: str


class DueTimes:
    """Remembers which due times were claimed, as sorted ranges.

    If there are too many ranges, the closest ones are merged.
    A single high-water mark would not work: one claim from a clock far in the future would block all real due times.
    """

    def __init__(self, ranges: Iterable[list[int]] = ()) -> None:
        self.ranges = [list(each) for each in ranges]  # [first, last]

    def __contains__(self, due: int) -> bool:
        return due <= self.end(due)

    def end(self, due: int) -> int:
        """Return the end of the last range that begins at or before `due`, or -1."""
        place = bisect_right(self.ranges, due, key=lambda each: each[0])
        return self.ranges[place - 1][1] if place else -1

    def add(self, due: int) -> None:
        """Add a due time that is not in any range."""
        insort(self.ranges, [due, due])
        if len(self.ranges) > MAX_RANGES:
            place = min(range(1, len(self.ranges)), key=lambda place: self.ranges[place][0] - self.ranges[place - 1][1])
            self.ranges[place - 1][1] = self.ranges.pop(place)[1]


@attrs.define(eq=False)
class JobRecord:
    """A job with its runs.

    Attributes:
        schedule, repeat: Those of the latest registration. They remain after its process has ended.
        since: When the schedule came into force. Earlier due times are not caught up.
        revision: Index of the last command that changed the registrations or claimed a run.
        registrations: {(node, process): registration}, the latest last.
        runs: {due time: run} of those that run, or wait for their repeat.
        recent: The last finished runs, the latest last.
        success: The last run that succeeded.
        outcomes: {outcome: number of finished runs}. Like `failures`, it only serves for display, since version 0.1.0 doesn't keep it.
        failures: Runs that have failed or were abandoned since the last success.
        resumed: Due times up to this time are not caught up. `UNTIL_REGISTERED`: the next registration sets it.
    """

    name: str
    schedule: str = ""
    repeat: bool = True
    since: int = 0
    revision: int = 0
    registrations: dict[tuple[str, str], Registration] = attrs.field(factory=dict)
    runs: dict[int, RunRecord] = attrs.field(factory=dict)
    recent: list[RunRecord] = attrs.field(factory=list)
    success: RunRecord | None = None
    claimed: DueTimes = attrs.field(factory=DueTimes)
    outcomes: dict[str, int] = attrs.field(factory=dict)
    failures: int = 0
    paused: bool = False
    resumed: int = 0

    @property
    def controlled(self) -> bool:
        """Whether an operator's command affects the results of later commands."""
        return self.paused or any(run.cancelled or run.outcome == REQUESTED for run in self.runs.values())

    @property
    def running(self) -> RunRecord | None:
        return next((run for run in self.runs.values() if run.outcome == RUNNING), None)

    def due(self, now: int) -> int | None:
        """Return the due time that a process can claim now, or None.

        An interrupted or requested run comes first. Otherwise it is the latest due time, whether new or missed, unless it is already claimed.

        Args:
            now: Milliseconds since the epoch.
        """
        if not self.registrations:
            return None
        running = self.running
        if self.paused:
            return None if running else next((due for due, run in self.runs.items() if run.outcome == REQUESTED), None)
        if self.schedule == schedules.ALWAYS:
            return now if running is None else None
        if running is None and self.runs:
            return min(self.runs)
        latest = self.missed(now)
        if latest is not None and running is not None and latest <= running.started:  # a claim during this run would skip it
            return None
        return latest

    def missed(self, now: int) -> int | None:
        """Return the latest due time up to `now`, unless it is claimed or too early."""
        schedule = self._times()
        if schedule is None or self.resumed == UNTIL_REGISTERED:
            return None
        # Ignore a time in the future, or else a wrong clock could stop the job for years.
        since = max((time for time in (self.since, self.resumed) if time <= now + CLOCK_ERROR), default=0)
        latest = schedule.latest(now, since)
        return None if latest is None or latest in self.claimed else latest

    def next_due(self, now: int) -> int | None:
        """Return the next unclaimed due time after `now`.

        Returns None if no process has registered the job, or if the job is paused or always runs.
        """
        schedule = self._times() if self.registrations and not self.paused else None
        if schedule is None:
            return None
        due = schedule.after(now)
        while due in self.claimed:  # by a process whose clock is ahead
            due = schedule.after(self.claimed.end(due))
        return due

    def _times(self) -> schedules.Schedule | None:
        """Return the parsed schedule, or None if it has no due times.

        Also returns None if this node can't parse the schedule, because it runs an older version or lacks time zone data.
        """
        try:
            return schedules.parse(self.schedule) if self.schedule != schedules.ALWAYS else None
        except InvalidRequest:
            return None

    def choose(self) -> None:
        """Use the schedule of the last registration."""
        last = next(reversed(self.registrations.values()), None)
        if last is not None:
            self.since = last.time if last.schedule != self.schedule else min(self.since, last.time)
            self.schedule, self.repeat = last.schedule, last.repeat

    def end(self, run: RunRecord, outcome: str, time: int, text: str = "") -> None:
        """Move a run to the finished ones."""
        self.runs.pop(run.due, None)
        run = run._replace(outcome=outcome, ended=time, text=text[:MAX_TEXT])
        self.recent = [*self.recent, run][-RECENT_RUNS:]
        self.outcomes[outcome] = self.outcomes.get(outcome, 0) + 1
        if outcome == SUCCEEDED:
            self.success, self.failures = run, 0
        elif outcome in (FAILED, ABANDONED):
            self.failures += 1
        elif self.schedule == schedules.ALWAYS:  # such a job may never return, so a stop is its success
            self.failures = 0

    def row(self) -> list[Any]:
        """Return the job for a snapshot. `load` reads it."""
        registrations, runs = list(self.registrations.values()), list(self.runs.values())
        return [
            self.name,
            self.schedule,
            self.repeat,
            self.since,
            self.revision,
            registrations,
            runs,
            self.recent,
            self.success,
            [list(each) for each in self.claimed.ranges],  # a copy, since `DueTimes` changes them
            dict(self.outcomes),
            self.failures,
            self.paused,
            self.resumed,
        ]

    @classmethod
    def load(cls, row: list[Any]) -> JobRecord:
        name, schedule, repeat, since, revision, registrations, runs, recent, success, ranges, *later = row
        return cls(
            name,
            schedule,
            repeat,
            since,
            revision,
            {(each.node, each.process): each for each in (of_row(Registration, values) for values in registrations)},
            {each.due: each for each in (of_row(RunRecord, values) for values in runs)},
            [of_row(RunRecord, values) for values in recent],
            None if success is None else of_row(RunRecord, success),
            DueTimes(ranges),
            *later[:4],  # version 0.1.0 writes none of these
        )


class JobTable(dict[str, JobRecord]):
    """The jobs, by name."""

    def __init__(self, ownership: Ownership, changed: Callable[[JobChanged], object]) -> None:
        super().__init__()
        self._ownership, self._changed = ownership, changed
        self.limits = BEFORE_FORMAT_8

    def register_job(self, command: RegisterJob, index: int) -> Result:
        name, node, process, schedule, ttl, repeat, time, function = command
        job = self.get(name)
        if job is None:
            if len(self) >= self.limits.jobs:
                unused = min(
                    (job for job in self.values() if not job.registrations and not job.running), key=attrgetter("revision"), default=None
                )
                if unused is None:
                    return Refused(f"{self.limits.jobs} jobs are registered, which is the limit; combine some")
                del self[unused.name]
            job = self[name] = JobRecord(name)
        self.unregister(job, node, process)
        if job.resumed == UNTIL_REGISTERED:
            job.resumed = time
        job.registrations[node, process] = Registration(node, process, schedule, repeat, ttl, index, time, function)
        self._ownership.add(node, Owned("job", name, process), ttl, index)
        self.touch(job, index)
        return Registered(index, {each.schedule: each.node for each in job.registrations.values() if each.schedule != schedule})

    def unregister_job(self, command: UnregisterJob, index: int) -> Result:
        job = self.get(command.job)
        if job is None or not self.unregister(job, command.node, command.process):
            return NOTHING
        self.touch(job, index)
        return Done(index)

    def unregister(self, job: JobRecord, node: str, process: str) -> bool:
        registration = job.registrations.pop((node, process), None)
        if registration is not None:
            self._ownership.remove(node, Owned("job", job.name, process), registration.ttl)
        return registration is not None

    def touch(self, job: JobRecord, index: int) -> None:
        job.choose()
        job.revision = index
        self._changed(JobChanged(job.name))

    def claim(self, command: Claim, index: int) -> Result:
        name, due, node, process, number, ttl, time = command
        job = self.get(name)
        registration = job.registrations.get((node, process)) if job is not None else None
        if job is None or registration is None:  # the process may have died after it sent the command
            return Refused(f"this process has not registered the job {name!r}; register it first")
        always = job.schedule == schedules.ALWAYS
        run, running = job.runs.get(due), job.running
        if running is not None and running == run and run.owner == (node, process, number):
            return Granted(run.token, run.attempt)
        claimed = not always and due in job.claimed
        if running is not None and (always or claimed):
            return Taken(running.node)
        if job.paused and (run is None or run.outcome != REQUESTED):
            return Taken()
        if run is None and (claimed or (always and job.recent and 0 <= job.recent[-1].ended - due < CLAIM_TIME)):
            return Taken()
        if run is None:
            run = RunRecord(due, index, 0, node, process, number, ttl, time, registration.repeat and not always)
            if not always:
                job.claimed.add(due)
        if running is not None:
            job.end(run._replace(token=0), SKIPPED, time)
            self.touch(job, index)
            return Taken()
        run = run._replace(token=index, attempt=run.attempt + 1, node=node, process=process, number=number, ttl=ttl, started=time)
        job.runs[due] = run._replace(outcome=RUNNING, ended=0, text="")
        self._ownership.add(node, Owned("run", name, process, due), ttl, index)
        self.touch(job, index)
        return Granted(index, run.attempt)

    def finish(self, command: Finish, index: int) -> Result:
        name, due, token, outcome, text, time = command
        job = self.get(name)
        run = job.runs.get(due) if job is not None else None
        if job is None or run is None or run.token != token:
            return NOTHING
        if run.outcome == RUNNING:
            self._ownership.remove(run.node, Owned("run", name, run.process, due), run.ttl)
        elif outcome != SUCCEEDED:  # its lease has ended, so another process will repeat the run, unless it has succeeded after all
            return NOTHING
        if run.cancelled and outcome != SUCCEEDED:
            job.end(run, CANCELLED, time)
        elif outcome == STOPPED and run.repeat:
            job.runs[due] = run._replace(outcome=INTERRUPTED, ended=time, text=text[:MAX_TEXT])
        else:
            job.end(run, outcome, time, text)
        self.touch(job, index)
        return Done(index)

    def interrupt(self, job: JobRecord, run: RunRecord, time: int) -> None:
        self._ownership.remove(run.node, Owned("run", job.name, run.process, run.due), run.ttl)
        if run.repeatable:
            job.runs[run.due] = run._replace(outcome=INTERRUPTED, ended=time, lost=1)
        else:
            job.end(run, CANCELLED if run.cancelled else ABANDONED, time)

    # -- requests of operators --------------------------------------------------------------------------------------------------

    def change(self, command: ChangeJob, index: int) -> Result:
        name, change, time = command
        job = self.get(name)
        if job is None:
            # Results are part of the replicated state, so this text must stay as nodes of 0.2.0 write it.
            return Refused(f"there is no job {name!r}; clusterctl jobs shows the names")
        if refusal := _refusal(job, change):
            return Refused(refusal)
        if change == "remove":
            del self[name]
        elif change == "run":
            if any(run.outcome == REQUESTED for run in job.runs.values()):
                return NOTHING
            _request(job, time)
        elif change in ("pause", "resume"):
            if job.paused == (change == "pause"):
                return NOTHING
            job.paused = change == "pause"
            if not job.paused and job.resumed != UNTIL_REGISTERED:
                job.resumed = time
        elif job.runs:
            self._cancel(job, time, at_once=change == "abandon")
        else:
            return NOTHING
        self.touch(job, index)
        return Done(index)

    def _cancel(self, job: JobRecord, time: int, at_once: bool) -> None:
        for run in tuple(job.runs.values()):
            if run.outcome != RUNNING:
                job.end(run, CANCELLED, time)
            elif at_once:
                self.interrupt(job, run._replace(cancelled=True), time)
            else:
                job.runs[run.due] = run._replace(cancelled=True)

    def skip_missed_runs(self, command: SkipMissedRuns, index: int) -> Result:
        for job in self.values():
            self._cancel(job, max((run.started for run in job.runs.values()), default=0), at_once=True)
            for node, process in tuple(job.registrations):  # a process that has outlived the restore registers again
                self.unregister(job, node, process)
            job.resumed = UNTIL_REGISTERED
            self.touch(job, index)
        return Done(index)

    # -- snapshots --------------------------------------------------------------------------------------------------------------

    def load(self, job: JobRecord) -> None:
        """Add a job of a snapshot."""
        self[job.name] = job
        for each in job.registrations.values():
            self._ownership.add(each.node, Owned("job", job.name, each.process), each.ttl, each.revision)
        if (run := job.running) is not None:
            self._ownership.add(run.node, Owned("run", job.name, run.process, run.due), run.ttl, run.token)


def _refusal(job: JobRecord, change: str) -> str:
    """Return why an operator can't change a job like this, or ""."""
    if change == "run" and job.schedule == schedules.ALWAYS:
        return f"the job {job.name!r} always runs; cancel its run to restart it, or resume it if it is paused"
    if change == "run" and not job.registrations:
        return f"no process runs the job {job.name!r}; start one that defines it"
    if change == "remove" and (user := next(iter(job.registrations.values()), job.running)) is not None:
        return f"a process on {user.node} still runs the job {job.name!r}; remove the job from your code first, or pause it"
    return ""


def _request(job: JobRecord, time: int) -> None:
    """Add a run that waits like an interrupted one, so any version claims it."""
    taken = {*job.runs, *(run.due for run in job.recent)}
    due = next(due for due in count(time) if due % 1000 and due not in taken)  # its id must differ from those of scheduled runs
    job.runs[due] = RunRecord(due, 0, 0, "", "", 0, 0.0, time, job.repeat, outcome=REQUESTED)
    if due not in job.claimed:  # otherwise a late claim would run it again
        job.claimed.add(due)
