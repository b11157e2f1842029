"""Turns the latest status of the jobs into metrics for a scrape.

The values come from the shared state, so all nodes show the same, and the counters survive restarts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from coterie.actors.messages import JobStatus
from coterie.node.metrics.views import counter_family, gauge_family

LABEL: Final = "job_name"  # The label can't be `job`, which Prometheus uses for the scrape configuration.
OUTCOMES: Final = ("succeeded", "failed", "abandoned", "skipped", "stopped", "cancelled")


class JobMetrics(Collector):
    """The metrics of jobs. Any thread may call the methods."""

    def __init__(self) -> None:
        self._jobs: tuple[JobStatus, ...] = ()

    def show(self, jobs: tuple[JobStatus, ...]) -> None:
        self._jobs = jobs

    def collect(self) -> Iterable[Metric]:
        jobs = self._jobs

        def gauge(name: str, text: str, value: Callable[[JobStatus], float]) -> Metric:
            return gauge_family(f"coterie_job_{name}", text, [LABEL], {job.name: value(job) for job in jobs})

        yield gauge("last_success_timestamp_seconds", "End of the last successful run; 0 if none", lambda job: job.last_success or 0)
        yield gauge("running_since_timestamp_seconds", "Start of the current run; 0 if none", _running_since)
        yield gauge("failures", "Runs that have failed since the last success", lambda job: job.failures)
        yield gauge("overdue", "1 if the current run takes unusually long", lambda job: job.overdue)
        yield gauge("processes", "Processes that run this job", lambda job: job.processes)
        yield gauge("paused", "1 if an operator has paused this job", lambda job: job.paused)
        outcomes = {(job.name, outcome): job.outcomes.get(outcome, 0) for job in jobs for outcome in OUTCOMES}
        yield counter_family("coterie_job_runs", "Runs that have ended or were skipped", [LABEL, "outcome"], outcomes)


def _running_since(job: JobStatus) -> float:
    return next((run.started for run in job.runs if run.outcome == "running"), 0)
