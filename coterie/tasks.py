"""Tasks: functions that run once in the background, somewhere in the cluster."""

from coterie.actors.service.calls.hooks import TaskFailure
from coterie.actors.service.tasks.task import Task
from coterie.actors.service.tasks.task_results import TaskResult
from coterie.actors.state.tasks.commands import Progress, TaskState

__all__ = ["Progress", "Task", "TaskFailure", "TaskResult", "TaskState"]
