"""The runs of jobs in one process. Pure code: a source of `core.Runner`.

`JobRuns` registers the jobs of this process in the shared state, claims runs when they are due, and reports their end.
The shared state (`actors.state`) decides which process gets a run, so processes never talk to each other.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, cast

import attrs
import msgpack

from coterie.actors.errors import DiskFull, NoQuorum, Overloaded, describe
from coterie.actors.messages import Request
from coterie.actors.runtime import LightFuture
from coterie.sdk.calls import core
from coterie.sdk.calls.core import Call, Ending, Execution, Runner
from coterie.sdk.calls.signatures import fingerprint
from coterie.state import codec, commands
from coterie.state.commands import FAILED, STOPPED, SUCCEEDED, Claim, Finish, Granted, Refused, Registered
from coterie.state.jobs import schedules
from coterie.state.jobs.table import RUNNING, JobRecord, Registration, RunRecord
from coterie.state.messages import OwnedChanges, StateRead, request
from coterie.state.ownership import Owned, node_of
from coterie.state.queries import job_document
from coterie.state.tasks.commands import MAX_SHORT, Outcome
from coterie.taskqueue.jobs.job import Job
from coterie.transport.logs import Log

SPREAD: Final = 0.05  # The processes spread their claims over this many seconds, so that most of them see that another process was faster.
CLOCK_CHECK: Final = 10.0  # The wall clock may jump, so it is checked at this interval, in seconds.
CLOCK_ERROR: Final = 0.5  # The clock may jump by this many seconds between two checks without an effect on due times.
RETRY: Final = 1.0  # An unanswered request is retried after this many seconds.
NOT_CARRIED_OUT: Final = (NoQuorum, Overloaded, DiskFull)
FIRST_PAUSE: Final = 1000  # A job that always runs starts again after this many milliseconds. The pause doubles with each short run.
LAST_PAUSE: Final = 60_000
SHORT_RUN: Final = 60_000


class JobRun(Execution):
    """One run of a job in this process. Its lease counts from the first claim."""

    def __init__(self, source: JobRuns, job: Job, claim: Claim) -> None:
        super().__init__(source, Owned("run", job.name, claim.process, claim.due), job.ttl, source.runner.now, job.grace)
        self.job, self.claim = job, claim
        self.end: Finish | None = None  # This is the report of the run's end, until the cluster has answered it.
        self.retry_at = math.inf
        self.revoked = False  # This is true if an operator has cancelled the run.

    def grant(self, granted: Granted) -> None:
        name, due = self.job.name, self.claim.due
        moment = datetime.fromtimestamp(due // 1000, UTC).replace(microsecond=due % 1000 * 1000)
        text = moment.isoformat(timespec="milliseconds" if moment.microsecond else "seconds").removesuffix("+00:00")
        self.token, self.call = granted.token, Call("job", name, f"{name}@{text}Z", due, granted.attempt, granted.token)


@attrs.define(eq=False)
class _Entry:
    """A job of this process. Times other than `next` and `due` are of `clock`."""

    job: Job
    function: str  # `RegisterJob` documents this field.
    rivals: set[str] = attrs.field(factory=set)  # These other functions use the same job name, and the log has already warned of them.
    revision: int = 0  # This is the revision of the job's registration, or 0 if the job is not registered.
    registering: bool = False
    register_at: float = -math.inf
    warned: bool = False
    next: float = math.inf  # This is the next due time, in seconds since the epoch.
    due: int | None = None  # This due time is to be claimed, in milliseconds since the epoch.
    claim_at: float = math.inf
    claimed: JobRun | None = None  # The claim of this run has no final answer yet.
    maybe_granted: bool = False  # This is true if the cluster may have granted `claimed`.
    reported: int = 0  # This is the token of the last run whose end this process has reported.


class JobRuns:
    """The source of runs. See `core.Source`."""

    def __init__(self, node: str, process: str, runner: Runner, log: Log) -> None:
        self._owner, self._process = node_of(process, node), process
        self.runner, self.log = runner, log
        runner.sources.append(self)
        self._now, self._wall, self._milliseconds = runner.now, runner.ports.wall, runner.milliseconds
        self._entries: dict[str, _Entry] = {}
        self._runs: list[JobRun] = []  # A run stays here until the cluster knows its end.
        self._numbers = itertools.count(1)
        self._changed: set[str] = set()  # The state of these jobs must be read again.
        self._records: dict[str, JobRecord] = {}  # These are the jobs as the node has sent them.
        self._reading = False
        self._skipped = 0  # This is `OwnedChanges.skipped` of the latest snapshot.
        self._clock = math.inf  # This is the wall clock minus the clock of leases, in seconds.
        self._clock_at = self.wake_at = self._now() + CLOCK_CHECK

    @property
    def settled(self) -> bool:
        return not self._runs and all(entry.claimed is None for entry in self._entries.values())

    def add(self, job: Job) -> None:
        """Run a job from now on, or replace the one with its name."""
        self._entries[job.name] = _Entry(job, fingerprint(job.defined)[:MAX_SHORT])

    def changed(self, message: OwnedChanges) -> None:
        """Process changes of the jobs in the shared state."""
        if message.snapshot:
            self._skipped, self._records = message.skipped, {}
            for entry in self._entries.values():
                entry.reported = 0  # A restore may have undone the report.
        if message.rows is not None:
            for name in set(message.jobs) - message.rows.keys():  # An operator has removed these jobs while this process was away.
                self._records.pop(name, None)
            self._records.update(
                {name: JobRecord.load(msgpack.unpackb(row)) for name, row in message.rows.items() if name in self._entries}
            )
        self._changed |= self._entries.keys() & (self._entries.keys() if message.snapshot else set(message.jobs))

    # -- time -----------------------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        now, wall, times = self._now(), self._wall(), [self._clock_at]
        if self._changed and not self._reading:
            self._read_jobs()
        for entry in self._entries.values():
            if not (self.runner.leaving or entry.revision or entry.registering):
                if entry.register_at <= now:
                    self._register(entry)
                else:
                    times.append(entry.register_at)
            times += (entry.claim_at, now + entry.next - wall)
        self.wake_at = min(*times, *(run.retry_at for run in self._runs), math.inf)

    def wake(self) -> None:
        now, wall = self._now(), self._wall()
        self._clock_at = now + CLOCK_CHECK
        if wall - now < self._clock - CLOCK_ERROR:  # The wall clock was set back, so the next due times are earlier.
            self._changed.update(self._entries)
        self._clock = wall - now
        for name, entry in self._entries.items():
            if entry.next <= wall:
                entry.next = math.inf
                self._changed.add(name)
            if entry.claim_at <= now:
                entry.claim_at = math.inf
                self._claim(entry)
        for run in tuple(self._runs):
            if run.retry_at <= now:
                self._report(run)

    # -- requests to the node -------------------------------------------------------------------------------------------------

    def _ask(self, command: commands.Command, then: Callable[[commands.Result | BaseException], None]) -> None:
        """Send a command, and pass its result or its error to `then`."""
        self._request(request(command), lambda answer: then(answer.error or codec.decode_result(answer.get().result)))

    def _request(self, message: Request[object], then: Callable[[LightFuture], None]) -> None:
        ports = self.runner.holder_ports
        ports.when_done(ports.ask(message), then)

    def _register(self, entry: _Entry) -> None:
        job, entry.registering = entry.job, True
        time = self._milliseconds()
        command = commands.RegisterJob(job.name, self._owner, self._process, job.schedule, job.ttl, job.repeat, time, entry.function)
        self._ask(command, partial(self._registered, entry))

    def _registered(self, entry: _Entry, result: Registered | Refused | BaseException) -> None:
        job, entry.registering = entry.job, False
        if not isinstance(result, Registered):
            entry.register_at = self._now() + RETRY
            if not entry.warned:
                entry.warned = True
                reason = result.text if isinstance(result, Refused) else describe(result)
                self.log.warning("the job %r can't be registered yet: %s; trying again", job.name, reason)
            return
        entry.revision, entry.warned = result.revision, False
        self._changed.add(job.name)
        for schedule, node in result.others.items():
            text = "the job %r has the schedule %r here, but %r on node %s. The cluster uses %r, which was registered last. Set the same schedule everywhere"
            self.log.warning(text, job.name, job.schedule, schedule, node, job.schedule)

    def _read_jobs(self) -> None:
        names, self._changed = list(self._changed), set()
        if all(name in self._records for name in names):
            for name in names:
                self._look_at(self._entries[name], job_document(self._records[name], self._milliseconds()))
            return
        self._reading = True
        read = StateRead("jobs", msgpack.packb([self._milliseconds(), names]), consistency="local")
        self._request(read, partial(self._jobs_read, names))

    def _jobs_read(self, names: list[str], answer: LightFuture) -> None:
        self._reading = False
        if answer.error is not None:
            for name in names:  # The jobs are read again soon.
                self._entries[name].next = self._wall() + RETRY
            return
        rows = msgpack.unpackb(answer.get())
        for name in names:
            if name in rows:
                self._look_at(self._entries[name], rows[name])
            else:  # The cluster was restored from an older backup.
                self._entries[name].revision = 0

    def _look_at(self, entry: _Entry, row: dict[str, Any]) -> None:
        """Update a job from the shared state: detect lost runs, and schedule a claim."""
        # After a restore, the cluster will never learn the skipped revisions, so they count as known.
        known = max(row["revision"], self._skipped)
        is_registered = (self._owner, self._process) in [tuple(each[:2]) for each in row["registrations"]]
        if known >= entry.revision and not is_registered:
            entry.revision = 0
        self._warn_of_rivals(entry, row["registrations"])
        running = {run.token: run for run in map(_run_row, row["runs"]) if run.outcome == RUNNING}
        for record in running.values():
            if (record.node, record.process) == (self._owner, self._process):
                self._return_unknown(entry, record)
        cancelled = {run.token for run in map(_run_row, (*row["runs"], *row["recent"])) if run.cancelled} if self._runs else ()
        for run in tuple(self._runs):
            if run.job is entry.job and run.token in cancelled and not run.revoked:
                self.log.warning("%s was cancelled by an operator", run.call.id)
                run.revoked = True
                run.stop()
            if run.job is entry.job and not (run.reported or run.lost) and known >= run.token and run.token not in running:
                if run.starting is not None:
                    self.lost(run)
                self.runner.holder.lose(run, "an operator has cancelled it" if run.revoked else "another process may have the run")
        entry.next = row["next"] / 1000 if row["next"] is not None else math.inf
        due, now = row["due"], self._now()
        if due is None:
            entry.due = None
            if entry.claimed is None:
                entry.claim_at = math.inf
        elif entry.claimed is None and (due != entry.due or entry.claim_at == math.inf):
            always_runs = row["schedule"] == schedules.ALWAYS
            pause = pause_before([_run_row(run) for run in row["recent"]], self._milliseconds()) if always_runs else 0
            # The pause is part of the due time, so that the cluster refuses the claim if another process has run the job meanwhile.
            entry.due = due + pause
            entry.claim_at = now + pause / 1000 + self.runner.ports.random() * SPREAD

    def _warn_of_rivals(self, entry: _Entry, registrations: list[list[object]]) -> None:
        for other in (codec.of_row(Registration, values) for values in registrations):
            if other.process != self._process and other.function not in ("", entry.function, *entry.rivals):
                entry.rivals.add(other.function)
                text = "the job %r is the function %r here, but %r in a process on node %s, so either may get a run; %s"
                remedy = "pass name=… to the decorator of one of them"
                self.log.warning(text, entry.job.name, entry.function, other.function, other.node, remedy)

    # -- runs -----------------------------------------------------------------------------------------------------------------

    def _claim(self, entry: _Entry) -> None:
        if entry.claimed is None:
            if self.runner.leaving or entry.due is None or not entry.revision:
                return
            job = entry.job
            claim = Claim(job.name, entry.due, self._owner, self._process, next(self._numbers), job.ttl, self._milliseconds())
            entry.claimed, entry.maybe_granted = JobRun(self, job, claim), False
        # The claim's time becomes the start of the run.
        # With the time of the first attempt, runs missed since then would count as overlapping.
        self._ask(entry.claimed.claim._replace(time=self._milliseconds()), partial(self._claimed, entry))

    def _claimed(self, entry: _Entry, result: commands.Result | BaseException) -> None:
        run = entry.claimed
        assert run is not None
        if isinstance(result, Exception) and not self.runner.leaving:
            entry.maybe_granted = entry.maybe_granted or not isinstance(result, NOT_CARRIED_OUT)
            if entry.maybe_granted:
                entry.claim_at = self._now() + RETRY  # The run may belong to this process, so the claim is repeated.
            else:  # The job is read again soon, because a later run may be due by then.
                entry.claimed, entry.due, entry.next = None, None, min(entry.next, self._wall() + RETRY)
            return
        entry.claimed, entry.due = None, None
        record = self._records.get(run.job.name)
        change_is_on_its_way = isinstance(result, Granted) and record is not None and record.revision < result.token
        if not change_is_on_its_way:
            self._changed.add(run.job.name)
        if isinstance(result, Refused):
            entry.revision = 0
        elif isinstance(result, Granted):
            run.grant(result)
            self._runs.append(run)
            if self.runner.leaving and (run.job.repeat or run.job.schedule == schedules.ALWAYS):
                self.runner.finish(run, core.STOPPED)
                return
            if self.runner.leaving:
                run.warn()  # No other process may get this run, so it begins here and has its grace period.
            self.runner.take(run)

    def begin(self, execution: Execution) -> None:
        self.runner.start(execution)

    def lost(self, execution: Execution) -> None:
        if not (cast(JobRun, execution).revoked or self.runner.leaving):
            why = execution.why or "its lease has ended"
            self.log.warning("%s is lost, so another process may repeat the run: %s", execution.call.id, why)

    def returned(self, execution: Execution) -> None:
        """Do nothing, because a job has no slots."""

    def report(self, execution: Execution, ending: Ending) -> None:
        run = cast(JobRun, execution)
        if ending.outcome.ending == "stopped" or (run.stopping.done and run.job.schedule == schedules.ALWAYS):
            outcome, text = STOPPED, "the process has stopped"
        else:
            outcome, text = (SUCCEEDED, "") if ending.outcome is Outcome.SUCCEEDED else (FAILED, ending.error)
        run.end = Finish(run.job.name, run.claim.due, run.token, outcome, text, self._milliseconds())
        self._report(run)

    def _report(self, run: JobRun) -> None:
        assert run.end is not None
        run.retry_at = math.inf
        self._ask(run.end, partial(self._reported, run))

    def _reported(self, run: JobRun, result: commands.Result | BaseException) -> None:
        if isinstance(result, Exception):
            run.retry_at = self._now() + RETRY
        else:
            self._runs.remove(run)
            self._entries[run.job.name].reported = run.token
            self._changed.add(run.job.name)

    def _return_unknown(self, entry: _Entry, run: RunRecord) -> None:
        """Give up a run that the state has for this process, unless the process knows it.

        A restore brings finished runs back, and a claim may take effect after its retry was refused. Such a run would block the job.
        """
        if entry.claimed is not None or run.token == entry.reported or any(own.token == run.token for own in self._runs):
            return
        entry.reported = run.token

        def answered(result: commands.Result | BaseException) -> None:
            if isinstance(result, Exception):  # After an error, the job is read again soon.
                entry.reported, entry.next = 0, min(entry.next, self._wall() + RETRY)

        self._ask(Finish(entry.job.name, run.due, run.token, STOPPED, "its process does not know the run", self._milliseconds()), answered)

    def leave(self) -> None:
        for run in self._runs:
            run.warn()
            self._ask(commands.UnregisterJob(run.job.name, self._owner, self._process, self._milliseconds()), lambda result: None)
            if run.job.schedule == schedules.ALWAYS:
                run.stop()  # A job that always runs would never end by itself.


def pause_before(runs: Sequence[RunRecord], now: int) -> int:
    """Return the milliseconds to wait before a job that always runs starts again.

    Args:
        runs: The most recent runs, oldest first.
        now: Milliseconds since the epoch.
    """
    if not runs or runs[-1].outcome == STOPPED:
        return 0
    short = 0
    for run in reversed(runs):
        if run.outcome == STOPPED or run.ended - run.started >= SHORT_RUN:
            break
        short += 1
    pause: int = min(LAST_PAUSE, FIRST_PAUSE << max(0, short - 1))
    # The wait is capped at `pause`, because the clock of another host may be ahead.
    return min(pause, max(0, runs[-1].ended + pause - now))


def _run_row(values: list[object]) -> RunRecord:
    run: RunRecord = codec.of_row(RunRecord, values)
    return run
