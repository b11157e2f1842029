"""Jobs: functions that run in one process of the whole cluster for each due time."""

from coterie.actors.service.holder import Flag
from coterie.actors.service.runners.definitions.job import Job
from coterie.actors.service.runners.run import Run

__all__ = ["Flag", "Job", "Run"]
