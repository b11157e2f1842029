"""Converts between JSON documents and messages for the API of tasks.

Times are in seconds since the epoch. Arguments and results have the fields of a map's value: `value`, or `data` if they are not JSON.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping
from typing import Any, Final, get_args

from coterie.actors.errors import InvalidRequest
from coterie.actors.management.field_names import named
from coterie.actors.management.requests import Document, Operation, optional, refusal_document
from coterie.actors.runtime.arguments import switch
from coterie.proto.packing import pack
from coterie.proto.record_batch import MAX_NAME
from coterie.proto.shown_arguments import arguments_document, value_document
from coterie.proto.status_warnings import HIDDEN
from coterie.proto.untrusted import shown
from coterie.state.checks import utf8
from coterie.state.codec import decode_result
from coterie.state.commands import Counted
from coterie.state.messages import AppliedBatch, StateCommand, StateRead, request
from coterie.state.tasks.commands import (
    CELERY,
    CHILDREN,
    DJANGO,
    MAX_STEP,
    Assignment,
    ChangeTasks,
    TaskRecord,
    TaskState,
    decode_task,
    decode_tasks,
)
from coterie.state.tasks.reports import MAX_PAGE
from coterie.state.tasks.warnings import DEFAULT_QUEUE, pid_of
from coterie.transport.tokens import Role

PAGE: Final = 100  # A list has this many tasks unless the query gives a `limit`.
STATES: Final = get_args(TaskState)


def _name(document: Mapping[str, Any], field: str) -> str:
    """Return an id or a name, or "" if the field is missing."""
    text = document.get(field)
    if text is not None and not (isinstance(text, str) and 0 < len(utf8(field, text)) <= MAX_NAME):
        raise InvalidRequest(f"{field}={shown(text)}: give a string of 1 to {MAX_NAME} bytes")
    return text or ""


def _whole(query: Mapping[str, str], field: str, default: int) -> int:
    text = query.get(field) or str(default)
    if not (text.isascii() and text.isdigit() and len(text) < 19):
        raise InvalidRequest(f"{field}={shown(text)}: give a whole number")
    return int(text)


# -- reading ----------------------------------------------------------------------------------------------------------------------


@named("name", "state", "limit", "after", "queue", "newest", task="name", status="state")
def read_tasks(query: dict[str, Any]) -> tuple[StateRead, int]:
    """Convert the query of GET /tasks to a read, and the size of its page."""
    state, limit = query.get("state", ""), _whole(query, "limit", PAGE)
    if state and state not in STATES:
        raise InvalidRequest(f"state={shown(state)}: give one of {', '.join(STATES)}")
    if not 0 < limit <= MAX_PAGE:
        raise InvalidRequest(f"limit={limit}: give 1 to {MAX_PAGE}, and ask for further pages with after")
    newest = bool(optional(query, "newest", switch))
    size = limit if newest else limit + 1  # One extra task shows whether another page follows.
    return StateRead("tasks", pack((_name(query, "name"), state, _whole(query, "after", 0), size, _name(query, "queue"), newest))), limit


def tasks_document(answer: bytes, limit: int, role: Role) -> Document:
    tasks = decode_tasks(answer)
    following = tasks[limit - 1].order if len(tasks) > limit else None
    return {"tasks": [_summary(task, role) for task in tasks[:limit]], "next": following, "hidden": role < Role.OPERATE}


@named("id")
def read_task(query: Mapping[str, str]) -> StateRead:
    """Convert the query of GET /task."""
    if not query.get("id"):
        raise InvalidRequest("id is missing: give the id of a task, which GET /tasks lists")
    return StateRead("shown_task", pack((_name(query, "id"),)))


def task_document(answer: bytes, role: Role) -> Document:
    task = decode_task(answer)
    if task is None:
        raise InvalidRequest("there is no task with this id; it was deleted, its result is no longer kept, or it was never enqueued")
    if role < Role.OPERATE:
        return _summary(task, role) | dict.fromkeys(("arguments", "result", "headers", "traceback")) | {"hidden": True}
    result = value_document(task.result) if task.result else None
    arguments = _of_celery if task.name.startswith(CELERY) else arguments_document
    is_report = task.name.startswith(DJANGO)
    traceback = _traceback(result) if is_report or task.state != "succeeded" else None
    return _summary(task, role) | {
        "arguments": arguments(task.arguments) if task.arguments else None,  # A task that has succeeded no longer has its arguments.
        "result": None if traceback and not is_report else result,  # The result is left out if it holds nothing but the traceback.
        "headers": task.headers,
        "traceback": traceback,
        "hidden": False,
    }


def _traceback(result: Any) -> str | None:
    """Return the traceback in the notes of a task, or in a report of Django."""
    try:
        text = result["value"]["attempts"][-1]["traceback"]
    except LookupError, TypeError:
        return None
    return text if isinstance(text, str) and text else None


def _summary(task: TaskRecord, role: Role) -> Document:
    run, progress, sees = task.run, task.progress, role >= Role.OPERATE
    return {
        "id": task.id,
        "name": task.name,
        "state": task.state,
        "key": task.key or None,
        "enqueued": task.enqueued / 1000,
        "due": task.due / 1000,
        "ended": task.ended / 1000 or None,
        "attempts": task.attempt,
        "error": (task.error if sees else HIDDEN) if task.error else None,
        "run": run and _run(run),
        "function": task.label or task.name,
        "queue": task.queue or DEFAULT_QUEUE,
        "priority": task.priority,
        "expires": task.expires / 1000 or None,
        "progress": progress and {"done": progress.done, "total": progress.total, "text": progress.text if sees else ""},
    }


def _run(run: Assignment) -> Document:
    return {
        "node": run.node,
        "pid": pid_of(run.process),
        "started": run.started / 1000,
        "cancelled": run.cancelled,
        "forced": run.forced,
        "child": run.pool == CHILDREN,
        "overdue": bool(run.overdue),
        "frozen": run.frozen,
    }


def _of_celery(data: bytes) -> list[Document]:
    """Return the arguments as Celery shows them, so `argsrepr` can hide secrets."""
    try:
        headers = json.loads(data[: data.index(b"\n")])[4]
        return [{"name": name, **value_document(json.dumps(headers[f"{name}repr"]).encode())} for name in ("args", "kwargs")]
    except ValueError, TypeError, LookupError, RecursionError:
        return arguments_document(data)


# -- acting -----------------------------------------------------------------------------------------------------------------------


def _parser(action: str) -> Callable[[Document], StateCommand]:
    # Unknown fields are refused, because an ignored filter, such as `key`, would change too many tasks.
    @named("id", "name", "all", "force", any_of=("id",), task="name")
    def parse(document: Document) -> StateCommand:
        task_id, name, everything = _name(document, "id"), _name(document, "name"), bool(optional(document, "all", switch))
        whole_queues = action in ("pause", "resume")
        # To the state, a command without id and name means all tasks. A forgotten field must never mean that.
        if bool(task_id) + bool(name) + everything != 1 or (task_id and whole_queues):
            one = "" if whole_queues else "id for one task, "
            raise InvalidRequest(f"give exactly one of these: {one}name for all tasks of a function or messages of a queue, or all=true")
        force = bool(optional(document, "force", switch))
        if force and not (action == "cancel" and task_id):
            raise InvalidRequest("force is only for cancelling one task; give its id to /cancel-tasks, or remove force")
        return request(ChangeTasks(action, task_id, name, int(time.time() * 1000), force))

    return parse


def _counted(applied: AppliedBatch) -> Document:
    result = decode_result(applied.result)
    assert isinstance(result, Counted), result
    return {"count": result.count, "more": result.count >= MAX_STEP}


TASK_OPERATIONS: Final[dict[str, Operation]] = {
    f"{action}-tasks": Operation(Role.OPERATE, _parser(action), _counted, refusal_document)
    for action in ("retry", "cancel", "delete", "pause", "resume")
}
