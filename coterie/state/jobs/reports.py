"""What operators see of jobs: their status, and warnings about those in trouble."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from coterie.actors.messages import JobRun, JobStatus
from coterie.proto import warning_kinds
from coterie.proto.status_warnings import StatusWarning
from coterie.state.commands import SUCCEEDED
from coterie.state.jobs import schedules
from coterie.state.jobs.table import SKIPPED, JobRecord, RunRecord
from coterie.state.state import SharedState

SHOWN_RUNS: Final = 5  # runs of each job in the status
MOST_WARNINGS: Final = 10
MOST_NAMES: Final = 3  # jobs that fail, or have no process, and each get a warning. More share one
LONG_RUN: Final = 3_600_000  # milliseconds after which a run may be overdue, even if it has made the job miss no run
RECOVERED: Final = 60_000  # milliseconds after which the run of a job that always runs counts as a success


def jobs_status(state: SharedState, now: int) -> tuple[JobStatus, ...]:
    """Return the status of all jobs, sorted. `now` is milliseconds since the epoch."""
    return tuple(_job_status(job, now) for _, job in sorted(state.jobs.items()))


def _job_status(job: JobRecord, now: int) -> JobStatus:
    next_due, success, running = job.next_due(now), job.success, job.running
    latest = sorted([*job.recent[-SHOWN_RUNS:], *job.runs.values()], key=lambda run: (run.started, run.token), reverse=True)[:SHOWN_RUNS]
    if running is not None and running not in latest:  # later ones were skipped because of it
        latest[-1] = running
    runs, always = tuple(map(_run_status, latest)), job.schedule == schedules.ALWAYS
    return JobStatus(
        name=job.name,
        schedule=job.schedule,
        processes=len(job.registrations),
        next=next_due / 1000 if next_due is not None else None,
        last_success=success.ended / 1000 if success is not None else None,
        last_outcome=runs[0].outcome if runs else "",
        runs=runs,
        others={each.schedule: each.node for each in job.registrations.values() if each.schedule != job.schedule},
        paused=job.paused,
        failures=0 if always and running is not None and now - running.started >= RECOVERED else job.failures,
        overdue=running is not None and not always and _is_overdue(job, running, now),
        outcomes=dict(job.outcomes),
    )


def _run_status(run: RunRecord) -> JobRun:
    pid = run.process.partition("-")[0]
    return JobRun(
        due=run.due / 1000,
        attempt=run.attempt,
        node=run.node,
        started=run.started / 1000,
        ended=run.ended / 1000 if run.ended else None,
        outcome=run.outcome or "running",
        text=run.text,
        pid=int(pid) if pid.isascii() and pid.isdigit() else None,
        cancelled=run.cancelled,
    )


def _is_overdue(job: JobRecord, running: RunRecord, now: int) -> bool:
    """Return whether a run may hang.

    Jobs have no timeout, and some usually last longer than their interval. So their recent successes are the measure.
    """
    usual = max((run.ended - run.started for run in (*job.recent, job.success) if run and run.outcome == SUCCEEDED), default=0)
    skipped = sum(run.outcome == SKIPPED for run in job.recent[-2:] if run.due > running.started)
    return now - running.started > 2 * usual and (skipped == 2 or now - running.started >= LONG_RUN)


def job_warnings(jobs: Iterable[JobStatus]) -> list[StatusWarning]:
    """Return the warnings about jobs.

    They contain no text of an exception, which the role `read` may not see.
    """
    jobs, found = list(jobs), []
    groups = (
        (
            warning_kinds.JOB_UNSERVED,
            "no process runs {}; start one that defines them, or see coterie jobs remove",
            [job.name for job in jobs if _is_unserved(job)],
        ),
        (
            warning_kinds.JOB_FAILED,
            "the last run of {} failed; see coterie jobs, and the logs of their processes",
            [job.name for job in jobs if _fails(job)],
        ),
    )
    grouped: set[str] = set()
    for kind, text, names in groups:
        if len(names) > MOST_NAMES:
            shown = f"{len(names):,} jobs ({', '.join(map(repr, names[:MOST_NAMES]))} and {len(names) - MOST_NAMES:,} more)"
            found.append(kind(f"jobs: {text.format(shown)}"))
            grouped.update(names)
    found += [text for job in jobs for text in _warnings(job, job.name in grouped)]
    if len(found) > MOST_WARNINGS:
        more = len(found) - MOST_WARNINGS + 1
        found[MOST_WARNINGS - 1 :] = [warning_kinds.MORE_OF_WORK(f"jobs: {more:,} more warnings; see coterie jobs", stands_for=more)]
    return found


def _is_unserved(job: JobStatus) -> bool:
    return not job.paused and not job.processes


def _fails(job: JobStatus) -> bool:
    return not job.paused and bool(job.processes and job.failures)


def _warnings(job: JobStatus, grouped: bool) -> Iterator[StatusWarning]:
    for schedule, node in job.others.items():
        yield warning_kinds.JOB_SCHEDULES_DIFFER(
            f"the job {job.name!r} has the schedule {job.schedule!r}, but a process on {node} wants {schedule!r}; "
            "run the same version everywhere"
        )
    if job.overdue:
        run = next(run for run in job.runs if run.outcome == "running")
        yield warning_kinds.JOB_OVERDUE(
            f"the job {job.name!r} may hang: its run on {run.node}, in process {run.pid}, takes unusually long and holds back later runs; "
            "look at that process, or see coterie jobs cancel"
        )
    if grouped:
        return
    if _is_unserved(job):
        yield warning_kinds.JOB_UNSERVED(f"no process runs the job {job.name!r}; start one that defines it, or see coterie jobs remove")
    elif _fails(job):
        runs = "last run" if job.failures == 1 else f"last {job.failures:,} runs"
        yield warning_kinds.JOB_FAILED(f"the {runs} of the job {job.name!r} failed; see coterie jobs, and the log of its process")
