"""The commands of tasks, and the record of a task. `commands` encodes them.

They belong to format 5 of the log. Times are milliseconds since the epoch, on the clock of the sender.
"""

from __future__ import annotations

from typing import Any, Final, Literal, NamedTuple

import msgspec

# These limits are part of the protocol, since nodes with other limits would give other results.
MAX_ARGUMENTS: Final = 1 << 20  # bytes of a task's arguments, and of its result
TASK_OVERHEAD: Final = 400  # bytes that each task counts besides its id, key, arguments and result
MAX_OPEN_BYTES: Final = 320 << 20  # of all tasks that wait or run
MAX_ENDED_BYTES: Final = 64 << 20  # of all results and failed tasks
MAX_QUEUES: Final = 1000  # names of tasks
MAX_STEP: Final = 2000  # tasks that one `AdvanceTasks` or `ChangeTasks` changes
LEAVING: Final = -1  # the slots of a process that stops gracefully

TaskState = Literal["delayed", "waiting", "running", "succeeded", "failed", "cancelled"]
ENDED: Final = frozenset({"succeeded", "failed", "cancelled"})
ENDINGS: Final = ("succeeded", "raised", "rejected", "postponed", "stopped", "hung")  # see `EndAttempt`
ACTIONS: Final = ("cancel", "retry", "delete", "hasten", "pause", "resume")  # see `ChangeTasks`


class Enqueue(NamedTuple):
    """Add a task.

    Returns Done, with revision 0 if the id exists. Returns Taken, with the name of the task, if a task of another name has the id.
    Returns Refused if too many tasks wait.

    Attributes:
        order_key: Tasks with the same key run one at a time. "": none.
        due: When it may start. Up to `time`: at once.
        trace: The trace context of the caller, or "".
    """

    id: str
    task: str
    arguments: bytes
    order_key: str = ""
    due: int = 0
    time: int = 0
    trace: str = ""


class Work(NamedTuple):
    """Register a process for the tasks of a name, or change its registration.

    Returns Granted. `limit`, `retries` and `keep` of the latest registration apply in the whole cluster.

    Attributes:
        slots: How many of these tasks it runs at a time, or `LEAVING`.
        timeout: Seconds for one attempt. 0: no limit.
        limit: How many of these tasks run at a time in the cluster. 0: no limit.
        keep: Milliseconds for which results stay.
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
    """

    id: str
    token: int
    ending: str
    data: bytes = b""
    error: str = ""
    due: int = 0
    time: int = 0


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
    """

    action: str
    task_id: str = ""
    name: str = ""
    time: int = 0


TaskCommand = Enqueue | Work | EndAttempt | AdvanceTasks | ChangeTasks
TASK_OPS: Final[dict[str, type[Any]]] = {
    "enqueue": Enqueue,
    "work": Work,
    "end_attempt": EndAttempt,
    "advance_tasks": AdvanceTasks,
    "change_tasks": ChangeTasks,
}


class Assignment(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """The process that runs a task. `cancelled`: its function should stop."""

    node: str
    process: str
    token: int
    ttl: float
    timeout: float
    started: int
    cancelled: bool = False


# Snapshots contain the fields in this order. Half a million of these must fit into memory, and load within seconds.
class TaskRecord(msgspec.Struct, array_like=True, gc=False, omit_defaults=True, order=True):
    """A task. Never change one in the state, since a snapshot may be reading it.

    Attributes:
        order: Unique. Rises with the moment at which the task became due, or ended. Records compare by it.
        turn: Its position among the tasks of its key. 0 until it is first due.
        attempt: How often it was given to a process.
        failures: How many attempts count against its retries.
        forgiven: Whether it has had its one attempt that ended with the lease of a silent host, and did not count.
        result: What its function has returned. Until then, the notes of a failed attempt. See `EndAttempt`.
        error: Why the last attempt failed.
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

    @property
    def size(self) -> int:
        """The bytes that count against the limits."""
        return TASK_OVERHEAD + len(self.id) + len(self.key) + len(self.arguments) + len(self.trace) + len(self.result) + len(self.error)


decode_task: Final = msgspec.msgpack.Decoder(TaskRecord | None).decode
decode_tasks: Final = msgspec.msgpack.Decoder(list[TaskRecord]).decode
