"""Tasks: functions that run once in the background, somewhere in the cluster."""

from coterie.sdk.calls.hooks import TaskFailure
from coterie.state.tasks.commands import Progress, TaskState
from coterie.taskqueue.tasks.task import Task
from coterie.taskqueue.tasks.task_results import TaskResult

__all__ = ["Progress", "Task", "TaskFailure", "TaskResult", "TaskState"]
