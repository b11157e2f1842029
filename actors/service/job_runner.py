"""Runs jobs, each due time in one process of the whole cluster.

`JobRunner` registers the jobs of this process in the shared state, claims runs when they are due, and reports their end.
The shared state (`actors.state`) decides which process gets a run, so processes never talk to each other.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import random
import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

import attrs
import msgpack
import pykka

from coterie.actors.errors import DiskFull, NoQuorum, Overloaded, describe
from coterie.actors.runtime import LATER, Actor, LightFuture, clock, forks
from coterie.actors.runtime.databases import FreshConnections
from coterie.actors.service.holder import Flag, Holder, HolderPorts, Item
from coterie.actors.service.job import Job
from coterie.actors.service.run import CURRENT, Run
from coterie.actors.state import commands, schedules
from coterie.actors.state.commands import (
    FAILED,
    STOPPED,
    SUCCEEDED,
    Claim,
    Finish,
    Granted,
    Refused,
    Registered,
    RegisterJob,
    UnregisterJob,
)
from coterie.actors.state.jobs import RUNNING, JobRecord, RunRecord
from coterie.actors.state.messages import OwnedChanges, StateRead, WatchOwned, request
from coterie.actors.state.ownership import Owned, node_of
from coterie.actors.state.queries import job_document

SPREAD: Final = 0.05  # seconds over which the processes spread their claims, so that most of them see that another one was faster
CLOCK_CHECK: Final = 10.0  # seconds between checks of the wall clock, which may jump
CLOCK_ERROR: Final = 0.5  # seconds by which the clock may jump between two checks without an effect on due times
RETRY: Final = 1.0  # seconds before an unanswered request is retried
NOT_CARRIED_OUT: Final = (NoQuorum, Overloaded, DiskFull)
LEAVE_TIMEOUT: Final = 3.0  # seconds to report the end of runs when the process stops, in addition to their grace period
FIRST_PAUSE: Final = 1000  # milliseconds before a job that always runs starts again; doubles with each run that was short
LAST_PAUSE: Final = 60_000
SHORT_RUN: Final = 60_000


class _JobRun(Run):
    """A run, with what its runner must know."""

    def __init__(self, job: Job, claim: Claim, granted: Granted, item: Item, confirm: Callable[[Item], bool]) -> None:
        moment = datetime.fromtimestamp(claim.due // 1000, UTC).replace(microsecond=claim.due % 1000 * 1000)
        text = moment.isoformat(timespec="milliseconds" if moment.microsecond else "seconds")
        super().__init__(
            f"{job.name}@{text.removesuffix('+00:00')}Z", moment.astimezone(job.tz), granted.attempt, granted.token, item, confirm
        )
        self._job, self._claim = job, claim
        self._end: Finish | None = None  # reported, and maybe not answered
        self._retry_at = math.inf
        self._revoked = False  # by an operator
        self._grace_until = math.inf  # set when the process stops

    def _lose(self) -> None:
        self.lost.set()
        self._cancel()


@attrs.define(eq=False)
class _Entry:
    """A job of this process. All times except `next` and `due` are monotonic."""

    job: Job
    revision: int = 0  # of its registration; 0: it is not registered
    registering: bool = False
    register_at: float = 0.0
    warned: bool = False
    next: float = math.inf  # the next due time, in seconds since the epoch
    due: int | None = None  # a due time to claim, in milliseconds since the epoch
    claim_at: float = math.inf
    claim: Claim | None = None  # without a final answer yet
    item: Item | None = None  # for that claim; its lease counts from the first attempt
    doubtful: bool = False  # whether the cluster may have granted it
    reported: int = 0  # the token of the last run whose end this process has reported


@attrs.define(eq=False)
class _Ended:
    """A function has returned, or has raised `error`."""

    run: _JobRun
    error: BaseException | None


@attrs.define(eq=False)
class _Confirm:
    """Ask the node whether this process still has a run. Returns a bool."""

    item: Item


class _Leave:
    """The process is stopping. Returns True when all its runs have ended."""


JobRunnerMessage = Job | OwnedChanges | _Ended | _Confirm | _Leave


class JobRunner(Actor[JobRunnerMessage]):
    """Runs the jobs of this process.

    Args:
        ref: The reference of the node.
        loop: Calls the functions. See `functions.EventLoop`.
    """

    concern = "jobs"

    def __init__(self, node: str, ref: Any, loop: Any, jobs: Sequence[Job]) -> None:
        super().__init__(node)
        self.node_ref, self.loop = ref, loop
        self._process = ref.process
        self._owner = node_of(self._process, node)
        self._entries = {job.name: _Entry(job) for job in jobs}
        self._runs: list[_JobRun] = []
        self._numbers = itertools.count(1)
        self._changed: set[str] = set()  # jobs whose state must be read again
        self._records: dict[str, JobRecord] | None = None  # as the node has sent them; None: it runs version 0.1.0, so ask it
        self._holder = Holder(HolderPorts(clock.now, partial(ref.ask, block=False), self.when_done))
        self._reading = False
        self._skipped = 0  # see `OwnedChanges`
        self._clock = math.inf  # the wall clock minus the monotonic one
        self._left: LightFuture | None = None  # the answer to `_Leave`

    @property
    def jobs(self) -> list[Job]:
        return [entry.job for entry in self._entries.values()]

    def on_start(self) -> None:
        self.node_ref.ask(WatchOwned(self._process, self.ref, "job"), block=False)
        self.flush()

    def on_restart(self) -> None:
        """Continue with the same jobs and runs."""

    def on_stop(self) -> None:
        for run in self._runs:
            run._lose()

    def on_receive(self, message: JobRunnerMessage) -> Any:
        if isinstance(message, OwnedChanges):
            self._jobs_changed(message)
        elif isinstance(message, _Confirm):
            self._holder.confirm(message.item, self.reply_to or LightFuture())
            return LATER
        elif isinstance(message, _Ended):
            self._ended(message.run, message.error)
        elif isinstance(message, Job):
            self._entries[message.name] = _Entry(message)
        elif isinstance(message, _Leave):
            return self._leave()
        return None

    def _jobs_changed(self, message: OwnedChanges) -> None:
        if message.snapshot:
            self._skipped, self._records = message.skipped, None if message.rows is None else {}
            for entry in self._entries.values():
                entry.reported = 0  # a restore may have undone the report
        if self._records is not None and message.rows is not None:
            for name in set(message.jobs) - message.rows.keys():  # an operator has removed it while this process was away
                self._records.pop(name, None)
            self._records.update(
                {name: JobRecord.load(msgpack.unpackb(row)) for name, row in message.rows.items() if name in self._entries}
            )
        self._changed |= self._entries.keys() & (self._entries.keys() if message.snapshot else set(message.jobs))

    # -- time -----------------------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        now = time.monotonic()
        if self._left is None:
            for entry in self._entries.values():
                if not entry.revision and not entry.registering and entry.register_at <= now:
                    self._register(entry)
        elif not self._left.done and not self._runs and all(entry.claim is None for entry in self._entries.values()):
            self._left.set(True)
        if self._changed and not self._reading:
            self._read_jobs()
        wall = time.time()
        times = [now + CLOCK_CHECK, math.inf if self._left is None else self._end_grace(now)]
        for entry in self._entries.values():
            if self._left is None and not entry.revision and not entry.registering:
                times.append(entry.register_at)
            times += (entry.claim_at, now + entry.next - wall)
        times += (run._retry_at for run in self._runs)
        times.append(now + self._holder.wake_at - clock.now())
        self.wake_at(min(times))

    def on_wake(self, now: float) -> None:
        wall = time.time()
        if wall - now < self._clock - CLOCK_ERROR:  # it was set back, so the next due times are earlier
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
            if run._retry_at <= now:
                self._report(run)
        self._holder.wake()

    # -- requests to the node -------------------------------------------------------------------------------------------------

    def _ask(self, command: commands.Command, then: Callable[[Any], None]) -> None:
        """Send a command, and pass its result or its error to `then`."""
        answer = self.node_ref.ask(request(command), block=False)
        self.when_done(answer, lambda answer: then(answer.error or commands.decode_result(answer.get().result)))

    def _register(self, entry: _Entry) -> None:
        job, entry.registering = entry.job, True
        command = RegisterJob(job.name, self._owner, self._process, job.schedule, job.ttl, job.repeat, _milliseconds())
        self._ask(command, partial(self._registered, entry))

    def _registered(self, entry: _Entry, result: Any) -> None:
        job, entry.registering = entry.job, False
        if not isinstance(result, Registered):
            entry.register_at = time.monotonic() + RETRY
            if not entry.warned:
                entry.warned = True
                reason = result.text if isinstance(result, Refused) else describe(result)
                self.log.warning("the job %r can't be registered yet: %s; trying again", job.name, reason)
            return
        entry.revision, entry.warned = result.revision, False
        self._changed.add(job.name)
        for schedule, node in result.others.items():
            self.log.warning(
                "the job %r has the schedule %r here, but %r on node %s. The cluster uses %r, which was registered last. Set the same schedule everywhere",
                job.name,
                job.schedule,
                schedule,
                node,
                job.schedule,
            )

    def _read_jobs(self) -> None:
        names, self._changed = list(self._changed), set()
        if self._records is not None and all(name in self._records for name in names):
            for name in names:
                self._look_at(self._entries[name], job_document(self._records[name], _milliseconds()))
            return
        self._reading = True
        answer = self.node_ref.ask(StateRead("jobs", msgpack.packb([_milliseconds(), names]), consistency="local"), block=False)
        self.when_done(answer, partial(self._jobs_read, names))

    def _jobs_read(self, names: list[str], answer: LightFuture) -> None:
        self._reading = False
        if answer.error is not None:
            for name in names:  # look again soon
                self._entries[name].next = time.time() + RETRY
            return
        rows = msgpack.unpackb(answer.get())
        for name in names:
            if name in rows:
                self._look_at(self._entries[name], rows[name])
            else:  # the cluster was restored from an older backup
                self._entries[name].revision = 0

    def _look_at(self, entry: _Entry, row: dict[str, Any]) -> None:
        """Update a job from the shared state: detect lost runs, and schedule a claim."""
        known = max(row["revision"], self._skipped)  # after a restore, the cluster will never know more from the time before
        if (
            entry.revision
            and known >= entry.revision
            and (self._owner, self._process) not in [tuple(each[:2]) for each in row["registrations"]]
        ):
            entry.revision = 0
        running = {run.token: run for run in map(_run_row, row["runs"]) if run.outcome == RUNNING}
        for record in running.values():
            if (record.node, record.process) == (self._owner, self._process):
                self._return_unknown(entry, record)
        cancelled = {run.token for run in map(_run_row, (*row["runs"], *row["recent"])) if run.cancelled} if self._runs else ()
        for run in tuple(self._runs):
            if run._job is entry.job and run.token in cancelled and not run._revoked:
                self.log.warning("%s was cancelled by an operator", run.id)
                run._revoked = True
                run._cancel()
            if run._job is entry.job and run._end is None and not run.lost and known >= run.token and run.token not in running:
                self._holder.lose(run._item, "an operator has cancelled it" if run._revoked else "another process may have the run")
        entry.next = row["next"] / 1000 if row["next"] is not None else math.inf
        due, now = row["due"], time.monotonic()
        if due is None:
            entry.due = None
            if entry.claim is None:
                entry.claim_at = math.inf
        elif entry.claim is None and (due != entry.due or entry.claim_at == math.inf):
            pause = pause_before([_run_row(run) for run in row["recent"]], _milliseconds()) if row["schedule"] == schedules.ALWAYS else 0
            entry.due = due + pause  # so that the cluster refuses the claim if another process has run the job meanwhile
            entry.claim_at = now + pause / 1000 + random.random() * SPREAD

    # -- runs -----------------------------------------------------------------------------------------------------------------

    def _claim(self, entry: _Entry) -> None:
        if entry.claim is None:
            if self._left is not None or entry.due is None or not entry.revision:
                return
            job, now = entry.job, _milliseconds()
            entry.claim = Claim(job.name, entry.due, self._owner, self._process, next(self._numbers), job.ttl, now)
            entry.item, entry.doubtful = Item(Owned("run", job.name, self._process, entry.due), job.ttl, clock.now, Flag()), False
        # The time becomes the start of the run. With that of the first attempt, runs that were missed since would count as overlapping.
        self._ask(entry.claim._replace(time=_milliseconds()), partial(self._claimed, entry))

    def _claimed(self, entry: _Entry, result: Any) -> None:
        claim, item = entry.claim, entry.item
        assert claim is not None and item is not None
        if isinstance(result, Exception) and self._left is None:
            entry.doubtful = entry.doubtful or not isinstance(result, NOT_CARRIED_OUT)
            if entry.doubtful:
                entry.claim_at = time.monotonic() + RETRY  # the run may belong to this process, so ask again
            else:  # look again soon, since a later run may be due by then
                entry.claim, entry.due, entry.next = None, None, min(entry.next, time.time() + RETRY)
            return
        entry.claim, entry.due = None, None
        record = (self._records or {}).get(claim.job)
        if not (
            isinstance(result, Granted) and record is not None and record.revision < result.token
        ):  # otherwise the change is on its way
            self._changed.add(claim.job)
        if isinstance(result, Refused):
            entry.revision = 0
        elif isinstance(result, Granted):
            run = _JobRun(entry.job, claim, result, item, self._confirm)
            self._runs.append(run)
            if self._left is not None:
                if entry.job.repeat or entry.job.schedule == schedules.ALWAYS:
                    self._finish(run, STOPPED, "the process has stopped")
                    return
                run.stopping.set()  # no other process may get this run, so it begins here and has its grace period
                run._grace_until = time.monotonic() + entry.job.grace
            item.gone.on_done(partial(self._lost, run))
            self._holder.hold(item, result.token, partial(self._begin, run))

    def _begin(self, run: _JobRun, held: bool) -> None:
        if not held:
            self._lost(run)
            self._runs.remove(run)
            return
        forks.own_thread(f"{self.node}/job-{run._job.name}", partial(self._run, run)).start()

    def _run(self, run: _JobRun) -> None:
        """Call the function, in a thread of its own."""
        job, error = run._job, None
        CURRENT.set(run)
        try:
            with FreshConnections(last=True):
                self.loop.call(job.function, *([run] if job.wants_run else []), began=run._began_async)
        except BaseException as raised:  # noqa: BLE001 - this is application code; the run counts as failed
            error = raised
        with contextlib.suppress(pykka.ActorDeadError):
            self.ref.send(_Ended(run, error))

    def _ended(self, run: _JobRun, error: BaseException | None) -> None:
        if run._end is not None:  # the process stops, and another one gets the run
            return
        always = run._job.schedule == schedules.ALWAYS
        if run.stopping and (error is not None or always):
            self._finish(run, STOPPED, "the process has stopped")
        elif error is not None:
            self.log.error("%s failed: %s", run.id, describe(error), exc_info=error)
            self._finish(run, FAILED, describe(error))
        else:
            self._finish(run, SUCCEEDED, "")

    def _finish(self, run: _JobRun, outcome: str, text: str) -> None:
        self._holder.drop(run._item)
        run._end = Finish(run._job.name, run._claim.due, run.token, outcome, text, _milliseconds())
        self._report(run)

    def _report(self, run: _JobRun) -> None:
        assert run._end is not None
        run._retry_at = math.inf
        self._ask(run._end, partial(self._reported, run))

    def _reported(self, run: _JobRun, result: Any) -> None:
        if isinstance(result, Exception):
            run._retry_at = time.monotonic() + RETRY
        else:
            self._runs.remove(run)
            self._entries[run._job.name].reported = run.token
            self._changed.add(run._job.name)

    def _return_unknown(self, entry: _Entry, run: RunRecord) -> None:
        """Give up a run that the state has for this process, unless the process knows it.

        A restore brings finished runs back, and a claim may take effect after its retry was refused. Such a run would block the job.
        """
        if entry.claim is not None or run.token == entry.reported or any(own.token == run.token for own in self._runs):
            return
        entry.reported = run.token

        def answered(result: Any) -> None:
            if isinstance(result, Exception):  # look again soon
                entry.reported, entry.next = 0, min(entry.next, time.time() + RETRY)

        self._ask(Finish(entry.job.name, run.due, run.token, STOPPED, "its process does not know the run", _milliseconds()), answered)

    # -- leases ---------------------------------------------------------------------------------------------------------------

    def _confirm(self, item: Item) -> bool:
        """Ask whether this process still has a run. Runs in the function's thread."""
        with contextlib.suppress(pykka.ActorDeadError):
            return bool(self.ref.ask(_Confirm(item)))
        return False

    def _lost(self, run: _JobRun) -> None:
        if not run._revoked:
            self.log.warning("%s is lost: this host had no contact with the cluster, so another process may repeat the run", run.id)
        run._lose()

    # -- the end of the process -----------------------------------------------------------------------------------------------

    def _leave(self) -> Any:
        self._left = self.reply_to or LightFuture()
        for run in self._runs:
            job = run._job
            run.stopping.set()
            self._ask(UnregisterJob(job.name, self._owner, self._process, _milliseconds()), lambda result: None)
            if job.schedule == schedules.ALWAYS:
                run._cancel()  # it would never end
            run._grace_until = time.monotonic() + job.grace
        return LATER

    def _end_grace(self, now: float) -> float:
        """End the runs whose grace period is over. Returns when the next one is over."""
        unfinished = [run for run in self._runs if run._end is None]
        later = [run._grace_until for run in unfinished if run._grace_until > now]
        for run in unfinished:
            if not later:
                run._lose()
                self._finish(run, STOPPED, "the process has stopped")
            elif run._grace_until <= now and not run.lost:
                run._lose()  # don't hand it over yet: a thread can't be ended, and would overlap with the repeat while this process waits
        return min(later, default=math.inf)


def leave(runner: Any) -> None:
    """Let this process's runs finish, hand over the rest, and stop the runner."""
    actor = runner.actor
    if actor is None or not runner.is_alive():
        return
    grace = max((job.grace for job in actor.jobs), default=0.0)
    with contextlib.suppress(pykka.Timeout, pykka.ActorDeadError):  # without a quorum, the cluster repeats the runs after their `ttl`
        runner.ask(_Leave(), timeout=grace + LEAVE_TIMEOUT)
    runner.stop(block=False)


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
    return min(pause, max(0, runs[-1].ended + pause - now))  # the clock of another host may be ahead


def _run_row(values: list[Any]) -> RunRecord:
    run: RunRecord = commands.of_row(RunRecord, values)
    return run


def _milliseconds() -> int:
    return int(time.time() * 1000)
