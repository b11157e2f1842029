"""The commands for tasks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import click

from coterie.cli.answers import print_answer
from coterie.cli.client import Target
from coterie.cli.cluster import refusal
from coterie.cli.flags import OUTPUT, combine, examples, flag, target_options
from coterie.cli.output import REFUSED, CommandError, Document, is_celery, print_result, warnings_in
from coterie.cli.progress import Progress
from coterie.cli.status_request import fetch_status
from coterie.proto import warning_kinds

STATES: Final = ("delayed", "waiting", "running", "succeeded", "failed", "cancelled")

# {action: (what it did, the counts of a queue that it applies to, what it needs)}
ACTIONS: Final = {
    "retry": ("retried", ("Failed",), "only a failed task can be retried"),
    "cancel": ("cancelled", ("Waiting", "Delayed"), "it has ended already"),
    "delete": ("deleted", ("Failed",), "cancel it first"),
}

TARGET: Final = combine(target_options("15s"), OUTPUT)
CHOICE: Final = combine(
    click.argument("ids", nargs=-1, metavar="[ID]..."),
    flag("all", "All tasks that this command applies to, instead of ids.", variable=False, is_flag=True),
    flag("name", "With --all: only the tasks with this name, such as celery:mail.", variable=False, metavar="NAME"),
)
QUEUES: Final = combine(
    click.argument("name", required=False, metavar="[NAME]"), flag("all", "All names, instead of NAME.", variable=False, is_flag=True)
)


@click.group("tasks", invoke_without_command=True, epilog=examples("tasks", "", "list --state failed", "retry --all --name send_receipt"))
@TARGET
def tasks(target: Target, output: str | None) -> None:
    """Show the queue of each task, and act on tasks.

    A queue of Celery has a name such as celery:mail, and each of its messages counts as a task.
    """
    print_answer({"Tasks": _queues(target, None)}, "queues_view", output)


@tasks.command("list", epilog=examples("tasks list", "--state failed", "send_receipt --state running", "--limit 1000 --after 4711"))
@click.argument("name", required=False, metavar="[NAME]")
@flag("state", "Show only tasks in this state.", variable=False, type=click.Choice(STATES))
@flag("queue", "Show only tasks of this queue.", variable=False, metavar="QUEUE")
@flag("limit", "Number of tasks to show, up to 1000.", variable=False, type=int, default=100, show_default=True, metavar="N")
@flag("after", "Continue a list. The previous page gives this number as `next`.", variable=False, type=int, metavar="N")
@TARGET
def list_tasks(
    target: Target, name: str | None, state: str | None, queue: str | None, limit: int, after: int | None, output: str | None
) -> None:
    """List tasks, the oldest first. NAME: only those with this name."""
    answer = _get(target, "tasks", "/tasks", name=name, state=state, queue=queue, limit=limit, after=after)
    print_answer(answer, "tasks_view", output)


@tasks.command("show", epilog=examples("tasks show", "receipt-42"))
@click.argument("id")
@TARGET
def show_task(target: Target, id: str, output: str | None) -> None:  # noqa: A002 - the argument's name
    """Show a task with its arguments, and its error or result."""
    print_answer(_task(target, id), "task_view", output)


@tasks.command("retry", epilog=examples("tasks retry", "receipt-42", "--all --name send_receipt"))
@CHOICE
@TARGET
def retry_tasks(target: Target, **choice: Any) -> None:
    """Run failed tasks again, with all their retries."""
    _act(target, "retry", **choice)


@tasks.command("cancel", epilog=examples("tasks cancel", "receipt-42", "ocr-7 --force", "--all --name send_receipt"))
@CHOICE
@flag("force", "With ids: kill the child process of a running task after its grace period.", variable=False, is_flag=True)
@TARGET
def cancel_tasks(target: Target, force: bool, **choice: Any) -> None:
    """Cancel tasks that wait or are delayed.

    Given the id of a running task, asks its function to stop. --all leaves running tasks alone.
    --force ends only a task with process=True, because nothing can end a thread.
    """
    if force and choice["all"]:
        raise CommandError("--force needs the ids of tasks, and not --all; nothing was cancelled")
    _act(target, "cancel", force=force, **choice)


@tasks.command("delete", epilog=examples("tasks delete", "receipt-42", "--all --name send_receipt"))
@CHOICE
@TARGET
def delete_tasks(target: Target, **choice: Any) -> None:
    """Delete failed tasks, with their arguments.

    Given an id, deletes any task that does not run. Its id is then free for a new task.
    """
    _act(target, "delete", **choice)


@tasks.command("pause", epilog=examples("tasks pause", "send_receipt", "--all"))
@QUEUES
@TARGET
def pause_tasks(target: Target, **choice: Any) -> None:
    """Start no further tasks with the name NAME.

    Running tasks continue, and enqueue still works.
    """
    _switch(target, "pause", **choice)


@tasks.command("resume", epilog=examples("tasks resume", "send_receipt", "--all"))
@QUEUES
@TARGET
def resume_tasks(target: Target, **choice: Any) -> None:
    """Start the tasks of a paused name again."""
    _switch(target, "resume", **choice)


def _switch(target: Target, action: str, name: str | None, all: bool, output: str | None) -> None:  # noqa: A002 - the flag's name
    if (name is not None) == all:
        raise CommandError(f"give either the name of a task or --all; nothing was {action}d")
    queues = _queues(target, name)
    count = _post(target, action, {"all": True} if all else {"name": name})["count"] if queues else 0
    # For Celery, the count includes names that the status hides.
    everything = "all queues" if any(is_celery(queue["Queue"]) for queue in queues) else _plural(count, "function")
    print_result({"count": count}, f"{name or everything}: {action}d", output)


def _act(
    target: Target,
    action: str,
    ids: Sequence[str],
    all: bool,  # noqa: A002 - the flag's name
    name: str | None,
    output: str | None,
    force: bool = False,
) -> None:
    done, counts, _ = ACTIONS[action]
    if bool(ids) == all or (ids and name is not None):
        raise CommandError(f"give either ids of tasks, or --all with an optional --name; nothing was {done}")
    for task_id in ids:
        _act_on_one(target, action, task_id, force, output)
    if all:
        # New tasks may arrive or fail as fast as we change them, so stop after as many as there are now.
        queues = _queues(target, name)
        present, count, more = sum(queue[state] for queue in queues for state in counts), 0, True
        with Progress() as tell:
            while more and count < present:
                answer = _post(target, action, {"all": True} if name is None else {"name": name}, f"after {count} tasks, " if count else "")
                count, more = count + answer["count"], answer["more"]
                tell(done, count, present)
        print_result({"count": count}, f"{_plural(count, _noun(queues))} {done}", output)


def _act_on_one(target: Target, action: str, task_id: str, force: bool, output: str | None) -> None:
    done, _, needs = ACTIONS[action]
    # The read explains a wrong id before anything is written to the log. But `delete` also frees an id whose task has gone.
    before = {} if action == "delete" else _task(target, task_id)
    count = _post(target, action, {"id": task_id, "force": True} if force else {"id": task_id})["count"]
    if not count and action == "cancel" and before["state"] in ("delayed", "waiting", "running"):
        done = "it has started already; its function was asked to stop"
        if is_celery(before["queue"]):
            done = "a worker holds this message, and may still run it; use Celery's revoke to stop it"
        elif force and (run := before["run"]):
            done += ", and its child process is killed after the grace period" if run["child"] else ", but its thread can't be killed"
    elif not count:
        raise CommandError(f"task {task_id} has the state {_task(target, task_id)['state']}: {needs}", REFUSED)
    print_result({"id": task_id, "count": count}, f"{task_id}: {done}", output)


def _noun(queues: list[Document]) -> str:
    return "message" if queues and all(is_celery(queue["Queue"]) for queue in queues) else "task"


def _plural(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"


def _queues(target: Target, name: str | None) -> list[Document]:
    """Return all queues, or that of `name`. Raises CommandError."""
    status = fetch_status(target.require_http("tasks are available"))
    if "Tasks" not in status:
        raise CommandError("this node has no tasks; ask a node of coterie", REFUSED)
    # The status would show no queues, or old ones, and a command would then seem to have nothing to do.
    if not status["LeaderID"] or any(warning.facts.code == warning_kinds.STATUS_LACKS_TASKS.code for warning in warnings_in(status)):
        raise CommandError("the node doesn't know the current tasks; see coterie status, and try again")
    queues = [queue for queue in status["Tasks"] if name in (None, queue["Name"])]
    if name is not None and not queues:
        kind = "task or queue" if any(is_celery(queue["Queue"]) for queue in status["Tasks"]) else "task"
        raise CommandError(f"there is no {kind} with the name {name!r}; coterie tasks shows the names", REFUSED)
    return queues


def _task(target: Target, task_id: str) -> Document:
    return _get(target, f"task {task_id}", "/task", id=task_id)


def _get(target: Target, what: str, path: str, **query: object) -> Document:
    from urllib.parse import urlencode

    fields = urlencode({name: value for name, value in query.items() if value is not None}, errors="surrogateescape")
    answer = target.require_http("tasks are available").get(f"{path}?{fields}")
    if "kind" in answer:  # not "error", which a task has too
        raise refusal(what, answer)
    return answer


def _post(target: Target, action: str, body: Document, progress: str = "") -> Document:
    answer = target.require_http("tasks are available").post(f"{action}-tasks", body)
    if "error" in answer:
        raise refusal(f"{progress}{action}", answer)
    return answer
