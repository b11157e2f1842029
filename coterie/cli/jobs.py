"""The commands for jobs."""

from __future__ import annotations

from typing import Final

import click

from coterie.cli.answers import print_answer
from coterie.cli.client import Target
from coterie.cli.cluster import fetch_figures, refusal
from coterie.cli.flags import OUTPUT, combine, examples, flag, target_options
from coterie.cli.output import REFUSED, CommandError, print_result

JOB: Final = combine(click.argument("job"), target_options("15s"), OUTPUT)


@click.group(
    "jobs",
    invoke_without_command=True,
    epilog=examples("jobs", "--addr 10.0.0.1:17946", "--output json | jq '.Jobs[] | select(.Failures > 0) | .Name'", "run report"),
)
@target_options("3s")
@OUTPUT
def jobs(target: Target, output: str | None) -> None:
    """Show the jobs of a cluster, and act on them.

    For each job, shows when it is due next, its latest runs, and its last success.
    """
    status = fetch_figures(target.require_http("jobs are available"))
    print_answer({"Jobs": status.get("Jobs") or []}, "jobs_view", output)


@jobs.command("run", epilog=examples("jobs run", "report"))
@JOB
def run_job(target: Target, job: str, output: str | None) -> None:
    """Run a job now, even if it is paused.

    The command doesn't wait for the run. If the job is running, the new run follows the current one.
    """
    _act(target, "run", job, output, "a run is requested", "a run was requested before, and has not begun")


@jobs.command("pause", epilog=examples("jobs pause", "report"))
@JOB
def pause_job(target: Target, job: str, output: str | None) -> None:
    """Begin no further runs of a job. A current run continues."""
    _act(target, "pause", job, output, "paused", "already paused")


@jobs.command("resume", epilog=examples("jobs resume", "report"))
@JOB
def resume_job(target: Target, job: str, output: str | None) -> None:
    """Continue a paused job at its next due time."""
    _act(target, "resume", job, output, "resumed", "was not paused")


@jobs.command("cancel", epilog=examples("jobs cancel", "report", "report --force"))
@flag("force", "Take the run away at once. A function that hangs may then overlap with the next run.", variable=False, is_flag=True)
@JOB
def cancel_job(target: Target, job: str, force: bool, output: str | None) -> None:
    """Ask the current run of a job to stop, and drop runs that wait.

    An async function is cancelled. Another one must check run.stopping. Exit code 1: the job had no such run.
    """
    done = "cancelled" if force else "cancelled; a running function was asked to stop"
    if not _act(target, "cancel", job, output, done, "", force=force):
        raise CommandError(f"job {job}: no run is under way or waits", REFUSED)


@jobs.command("remove", epilog=examples("jobs remove", "old_report"))
@JOB
def remove_job(target: Target, job: str, output: str | None) -> None:
    """Forget a job that no process defines, with its runs and metrics."""
    _act(target, "remove", job, output, "removed", "")


def _act(target: Target, action: str, job: str, output: str | None, done: str, unchanged: str, **fields: bool) -> bool:
    answer = target.require_http("jobs are available").post(f"{action}-job", {"job": job, **fields})
    if "error" in answer:
        raise refusal(f"{action} {job}", answer)
    text = done if answer["changed"] else unchanged
    print_result(answer, text and f"{job}: {text}", output)
    return bool(answer["changed"])
