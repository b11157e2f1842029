"""The commands of tasks, and the record of a task. `commands` encodes them.

Times are milliseconds since the epoch, on the clock of the sender. The commands belong to format 5 of the log. Format 6 appends the
fields after `time` or `trace`, which have no effect before `UpgradeTasks`. `needs_upgrade` says which of them must not be ignored.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Literal, NamedTuple

import msgspec

# These limits are part of the protocol, since nodes with other limits would give other results.
MAX_ARGUMENTS: Final = 1 << 20  # bytes of a task's arguments, and of its result
TASK_OVERHEAD: Final = 400  # bytes that each task counts besides its id, key, arguments and result
HEADER_OVERHEAD: Final = 150  # bytes that each header counts besides its name and value
MAX_OPEN_BYTES: Final = 320 << 20  # of all tasks that wait or run
MAX_ENDED_BYTES: Final = 64 << 20  # of all results, and again of all failed tasks. Format 5 has this once for both
MAX_HEADERS: Final = 32  # of one task
MAX_HEADER_BYTES: Final = 16 << 10  # of their names and values together
MAX_PRIORITY: Final = 100  # and the lowest is its negative
MAX_HOOKS: Final = 16  # of one name
MAX_SHORT: Final = 255  # characters of a label, of the name of a queue or a function, and of the text of a progress
MAX_QUEUES: Final = 1000  # names of tasks
MAX_STEP: Final = 2000  # tasks that one `AdvanceTasks` or `ChangeTasks` changes
MAX_DECLINED: Final = 125  # times that a task is handed back as undecodable before it fails, which takes ten minutes
FROZEN_TIME: Final = 300_000  # milliseconds for which a task waits for a process that doesn't answer
LEAVING: Final = -1  # the slots of a process that stops gracefully
HOOK_PREFIX: Final = "coterie.on_task_failed:"  # of the name of a task that calls a hook; see `Work.hooks`
THREADS, CHILDREN = "threads", "children"  # the pools of a process; see `Work.pool`

TaskState = Literal["delayed", "waiting", "running", "succeeded", "failed", "cancelled"]
ENDED: Final = frozenset({"succeeded", "failed", "cancelled"})
ENDINGS: Final = ("succeeded", "raised", "rejected", "postponed", "stopped", "hung")  # see `EndAttempt`
ACTIONS: Final = ("cancel", "retry", "delete", "hasten", "pause", "resume")  # see `ChangeTasks`
CAUSES: Final = ("", "unstarted", "expired", "undecodable", "cut_off", "frozen", "abandoned")  # see `EndAttempt`
EVENTS: Final = ("begun", "overdue", "progress")  # see `NoteAttempt`


class Enqueue(NamedTuple):
    """Add a task.

    Returns Done, with revision 0 if the id exists. Returns Taken, with the name of the task, if a task of another name has the id.
    Returns Refused if too many tasks wait.

    Attributes:
        order_key: Tasks with the same key run one at a time. "": none.
        due: When it may start. Up to `time`: at once.
        trace: The trace context of the caller, or "".
        label: What operators see beside the name, such as the function of a task of Django. Format 5 drops it.
        headers: Format 5 drops those that `is_optional`, and can't express the others.
        priority: A higher one starts first.
        expires: If it has not started by then, it ends as cancelled. 0: never.
        timeout: Seconds for one attempt. 0: those of the worker.
        queue: The queue of the function, as the caller knows it. "": the default. Each worker decides itself which names it runs.
    """

    id: str
    task: str
    arguments: bytes
    order_key: str = ""
    due: int = 0
    time: int = 0
    trace: str = ""
    label: str = ""
    headers: dict[str, str] | None = None
    priority: int = 0
    expires: int = 0
    timeout: float = 0.0
    queue: str = ""


class Work(NamedTuple):
    """Register a process for the tasks of a name, or change its registration.

    Returns Granted. `limit`, `retries` and `keep` of the newest living worker apply in the whole cluster.

    Attributes:
        slots: How many of these tasks it runs at a time, or `LEAVING`.
        timeout: Seconds for one attempt. 0: no limit.
        limit: How many of these tasks run at a time in the cluster. 0: no limit.
        keep: Milliseconds for which results stay.
        function: The module and qualified name of the function. Not empty: the process knows format 6, and so `NoteAttempt`.
        queue: The queue of the function. "": the default.
        pool: The names of one pool share `pool_slots` in this process, besides their own `slots`. "": none.
        pool_slots: The latest registration for a pool sets them.
        hooks: Names that begin with `HOOK_PREFIX`. When a task fails for good, the state enqueues one task for each of them,
            whose arguments are the msgpack of the failed `TaskRecord`.
        overdue: (id, since) of the ended attempts whose threads still run in this process. `slots` excludes them.
        ahead: How many tasks the process takes beyond its slots. See `Assignment.reserved`.
    """

    task: str
    node: str
    process: str
    slots: int
    ttl: float
    timeout: float = 0.0
    limit: int = 0
    retries: int = 3
    keep: int = 3_600_000
    time: int = 0
    function: str = ""
    queue: str = ""
    pool: str = ""
    pool_slots: int = 0
    hooks: Sequence[str] = ()
    overdue: Sequence[tuple[str, int]] = ()
    ahead: int = 0


class EndAttempt(NamedTuple):
    """End the attempt of a task, and give its slot the next task.

    Returns Done, with revision 0 if the attempt with this token has ended before.

    Attributes:
        ending: One of these:
            succeeded: `data` is the result. With an `error`, the result could not be stored.
            raised: The task runs again at `due`, if it has retries left.
            rejected: The task fails for good.
            postponed: The task runs again at `due`. The attempt doesn't count.
            stopped: The task runs again at once. The attempt doesn't count.
            hung: Like `raised`, from the node of a process that has not ended the attempt in time. The process must register again.
        data: With the other endings, notes that the task keeps as its `result`, for later attempts. Empty: earlier notes stay.
        cause: Refines the ending. One of these, or "":
            unstarted: With `stopped`: the function was not called.
            expired: The same, but the task is delayed until the next `AdvanceTasks`. So the leader's clock decides whether `expires` has
                passed, and other tasks can start before a suspect.
            undecodable: With `postponed`: the function was not called, because this process can't decode the task. Another one may.
            cut_off: With `stopped`: the process stops, and the function has outlasted its grace period.
            frozen: With `hung`: the process may have begun the attempt, and doesn't answer. The task stays with it.
                With `raised`: the timeout has passed while the process was frozen, perhaps by another task.
            abandoned: With `hung`: the process has been frozen for too long.
    """

    id: str
    token: int
    ending: str
    data: bytes = b""
    error: str = ""
    due: int = 0
    time: int = 0
    cause: str = ""


class NoteAttempt(NamedTuple):
    """Record a fact about an attempt that goes on. It belongs to format 6.

    Returns Done, with revision 0 if the attempt with this token has ended.

    Attributes:
        event: One of these:
            begun: The process has called the function, or calls it when it has the answer. So its death is one during the attempt.
            overdue: The function is past its timeout. The attempt ends when it returns.
            progress: The function has reported `done`, `total` and `text`. This implies `begun`.
    """

    id: str
    token: int
    event: str
    time: int = 0
    done: float = 0
    total: float | None = None
    text: str = ""


class UpgradeTasks(NamedTuple):
    """Apply the rules of format 6 from here on. From the leader; see `task_format`."""


class AdvanceTasks(NamedTuple):
    """Let due tasks wait for a slot, and forget old results. From the leader."""

    time: int


class ChangeTasks(NamedTuple):
    """Carry out a request of an operator or of the application. Returns Counted.

    It changes up to `MAX_STEP` tasks. Repeat it while it counts that many.

    Attributes:
        action: One of these:
            cancel: End tasks that wait. For one running task, ask its function to stop; it counts as 0.
            retry: Let failed tasks run again, with all their retries.
            delete: Remove failed tasks, or one task that doesn't run.
            hasten: Make delayed tasks due now.
            pause, resume: Stop and continue to start the tasks of a name.
        task_id: One task. "": all tasks of `name`.
        name: "": all names.
        force: With `cancel` of one running task: kill its child process after the grace period.
    """

    action: str
    task_id: str = ""
    name: str = ""
    time: int = 0
    force: bool = False


TaskCommand = Enqueue | Work | EndAttempt | NoteAttempt | UpgradeTasks | AdvanceTasks | ChangeTasks
TASK_OPS: Final[dict[str, type[Any]]] = {
    "enqueue": Enqueue,
    "work": Work,
    "end_attempt": EndAttempt,
    "advance_tasks": AdvanceTasks,
    "change_tasks": ChangeTasks,
    "note_attempt": NoteAttempt,
    "upgrade_tasks": UpgradeTasks,
}
FIELDS_IN_5: Final[dict[type[Any], int]] = {Enqueue: 7, Work: 10, EndAttempt: 7, ChangeTasks: 4}


def is_optional(header: str) -> bool:
    """Return whether a header only serves tracing, so that it may be dropped."""
    return header in ("baggage", "traceparent", "tracestate") or header.startswith("sentry-")


def needs_upgrade(command: object) -> bool:
    """Return whether a command would have a wrong effect by the rules of format 5."""
    if isinstance(command, Enqueue):
        essential = command.headers and not all(map(is_optional, command.headers))
        return bool(command.priority or command.expires or command.timeout or command.queue or essential)
    if isinstance(command, Work):
        return command.task.startswith(HOOK_PREFIX)
    return isinstance(command, NoteAttempt) or (isinstance(command, ChangeTasks) and command.force)


def declined_pause(declined: int) -> int:
    """Return the pause in milliseconds for a task that was handed back so often."""
    return min(50 << min(declined, 10), 5000)


class Progress(NamedTuple):
    """What a task has last reported about its work. `total` is None if it is unknown."""

    done: int | float
    total: int | float | None = None
    text: str = ""


class Assignment(msgspec.Struct, array_like=True, gc=False, frozen=True, omit_defaults=True):
    """The process that runs a task.

    Attributes:
        cancelled: Its function should stop. `forced`: its child process should be killed.
        pool: See `Work`.
        confirm: The process must record the start in the log before it calls the function.
        begun: The function is known to have been called. See `NoteAttempt`.
        crowded: The process has ended with other work under way, so this task may be innocent.
        overdue: When the attempt was found to be past its timeout, or 0. `frozen`: its process doesn't answer.
        alone: Milliseconds for which the process gets no other task. They end at `alone_until`, which is 0 until the leader has set it.
        reserved: The process has no free slot yet. It hands the task back unless one becomes free at once.
    """

    node: str
    process: str
    token: int
    ttl: float
    timeout: float
    started: int
    cancelled: bool = False
    pool: str = ""
    reserved: bool = False
    confirm: bool = False
    alone: int = 0
    alone_until: int = 0
    forced: bool = False
    begun: bool = False
    crowded: bool = False
    overdue: int = 0
    frozen: bool = False


# Snapshots contain the fields in this order. Half a million of these must fit into memory, and load within seconds.
class TaskRecord(msgspec.Struct, array_like=True, gc=False, omit_defaults=True, order=True):
    """A task. Never change one in the state, since a snapshot may be reading it.

    Attributes:
        order: Unique. Rises with the moment at which the task became due, or ended. Records compare by it.
        turn: Its position among the tasks of its key. 0 until it is first due.
        attempt: How often it was given to a process. Format 6 doesn't count if the process has said that it did not call the function.
        failures: How many attempts count against its retries.
        forgiven: Whether it has had its one attempt that ended with the lease of a silent host, and did not count.
        result: What its function has returned. Until then, the notes of a failed attempt. See `EndAttempt`.
        error: Why the last attempt failed, or why the task was cancelled.
        label, headers, priority, expires, timeout, queue: See `Enqueue`.
        progress: That of the latest attempt.
        deaths: How often in a row its process has ended during its attempt. Above 0, the task is a suspect.
        stops: How often a graceful stop has cut it off.
        pause: The milliseconds of its delay, until the leader has checked `due` against its own clock. Otherwise 0.
        declined: How often in a row a process has handed it back as undecodable. `decliners` are those processes.
        awaits: The token of an attempt whose process may be frozen. The delay ends when that process answers.
    """

    order: int
    id: str
    name: str
    arguments: bytes
    state: TaskState
    enqueued: int
    due: int
    key: str = ""
    turn: int = 0
    trace: str = ""
    attempt: int = 0
    failures: int = 0
    forgiven: bool = False
    run: Assignment | None = None
    ended: int = 0
    result: bytes = b""
    error: str = ""
    label: str = ""
    headers: dict[str, str] | None = None
    priority: int = 0
    expires: int = 0
    timeout: float = 0.0
    queue: str = ""
    progress: Progress | None = None
    deaths: int = 0
    stops: int = 0
    pause: int = 0
    declined: int = 0
    decliners: tuple[str, ...] = ()
    awaits: int = 0

    @property
    def size(self) -> int:
        """The bytes that count against the limits."""
        size = TASK_OVERHEAD + len(self.id) + len(self.key) + len(self.arguments) + len(self.trace) + len(self.result) + len(self.error)
        if self.headers:
            size += sum(HEADER_OVERHEAD + len(name) + len(value) for name, value in self.headers.items())
        return size


decode_task: Final = msgspec.msgpack.Decoder(TaskRecord | None).decode
decode_tasks: Final = msgspec.msgpack.Decoder(list[TaskRecord]).decode
