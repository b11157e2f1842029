"""Jobs: functions that run in one process of the whole cluster for each due time."""

from coterie.sdk.calls.run import Run
from coterie.sdk.holder import Flag
from coterie.taskqueue.jobs.job import Job

__all__ = ["Flag", "Job", "Run"]
