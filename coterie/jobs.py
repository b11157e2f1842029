"""Jobs: functions that run in one process of the whole cluster for each due time."""

from coterie.actors.service.calls.run import Run
from coterie.actors.service.holder import Flag
from coterie.actors.service.jobs.job import Job

__all__ = ["Flag", "Job", "Run"]
