"""Tasks: functions that run once in the background, somewhere in the cluster."""

from coterie.actors.service.task import Task
from coterie.actors.service.task_results import TaskResult
from coterie.actors.state.task_commands import TaskState

__all__ = ["Task", "TaskResult", "TaskState"]
