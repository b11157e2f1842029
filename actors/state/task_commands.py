"""The commands of tasks, and the record of a task. `commands` encodes them.

Times are milliseconds since the epoch, on the clock of the sender. Processes and nodes of other versions read these by position,
so a field is never moved or removed. `format_needed` says which format of the log a command needs.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Any, Final, Literal, NamedTuple

import msgspec

# These limits are part of the protocol, since nodes with other limits would give other results.
MAX_ARGUMENTS: Final = 1 << 20  # bytes of a task's arguments, and of its result
MAX_MESSAGE: Final = 16 << 20  # bytes of the arguments in an `Enqueue` of format 7
TASK_OVERHEAD: Final = 400  # bytes that each task counts besides its id, key, arguments and result
HEADER_OVERHEAD: Final = 150  # bytes that each header counts besides its name and value
MAX_OPEN_BYTES: Final = 320 << 20  # of all tasks that wait or run
MAX_ENDED_BYTES: Final = 64 << 20  # of all results, and again of all failed tasks
MAX_HEADERS: Final = 32  # of one task
MAX_HEADER_BYTES: Final = 16 << 10  # of their names and values together
MAX_PRIORITY: Final = 100  # and the lowest is its negative
MAX_HOOKS: Final = 16  # of one name
MAX_SHORT: Final = 255  # characters of a label, of the name of a queue or a function, and of the text of a progress
MAX_QUEUES: Final = 1000  # names of tasks
MAX_STEP: Final = 2000  # tasks that one `AdvanceTasks` or `ChangeTasks` changes
MAX_DECLINED: Final = 125  # see `SetTaskPolicy.declines`; it takes ten minutes
LEAVING: Final = -1  # the slots of a process that stops gracefully
HOOK_PREFIX: Final = "coterie.on_task_failed:"  # of the name of a task that calls a hook; see `Work.hooks`
CELERY: Final = "celery:"  # begins the name of a queue of Celery. Only reports read it
THREADS, CHILDREN = "threads", "children"  # the pools of a process; see `Work.pool`

TaskState = Literal["delayed", "waiting", "running", "succeeded", "failed", "cancelled"]
ENDED: Final = frozenset({"succeeded", "failed", "cancelled"})
ACTIONS: Final = ("cancel", "retry", "delete", "hasten", "pause", "resume")  # see `ChangeTasks`
EVENTS: Final = ("begun", "overdue", "progress")  # see `NoteAttempt`


class Outcome(enum.Enum):
    """The report in an `EndAttempt`. The value is its `ending` and its `cause`."""

    # The function was called.
    SUCCEEDED = "succeeded", ""  # `data` is the result. With an `error`, the result could not be stored
    RAISED = "raised", ""  # or passed its timeout. It runs again at `due`. No other outcome uses a retry
    REJECTED = "rejected", ""  # the task fails for good
    POSTPONED = "postponed", ""  # it runs again at `due`
    STOPPED = "stopped", ""  # it was asked to stop, and runs again at once
    CUT_OFF = "stopped", "cut_off"  # the same, after it has outlasted the grace period of a stop
    THAWED = "raised", "frozen"  # its timeout has passed while the process was frozen, perhaps by another task

    # The function was not called, so the attempt doesn't count.
    UNSTARTED = "stopped", "unstarted"
    UNCALLABLE = "postponed", "unstarted"  # for lack of a thread, for example. It is offered again at `due`
    EXPIRED = "stopped", "expired"  # by the clock of the process. The task waits until the leader's clock has decided
    UNDECODABLE = "postponed", "undecodable"  # by this process. Another one may have the right version of the function

    # The node reports these for a process that has not ended an attempt after its timeout.
    UNNOTICED = "hung", ""  # the process has never asked about the attempt, so it has not begun
    FROZEN = "hung", "frozen"  # the process may have begun it
    ABANDONED = "hung", "abandoned"  # the process has been frozen for `SetTaskPolicy.frozen`


_OUTCOMES: Final = {outcome.value: outcome for outcome in Outcome}
ENDINGS: Final = tuple(dict.fromkeys(ending for ending, _ in _OUTCOMES))
CAUSES: Final = tuple(dict.fromkeys(cause for _, cause in _OUTCOMES))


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
        lent: So many of the `slots` are only for `awaited` tasks. Formats 5 and 6 give them to any task.
        awaited: The ids of the tasks, of any name, that the waiting functions of this name may need. The most urgent is first.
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
    lent: int = 0
    awaited: Sequence[str] = ()


class EndAttempt(NamedTuple):
    """End the attempt of a task, and give its slot the next task.

    Returns Done, with revision 0 if the attempt with this token has ended before.

    Attributes:
        ending, cause: See `Outcome`.
        data: The result. After a failure, notes that the task keeps as its `result`. Empty: earlier notes stay.
    """

    id: str
    token: int
    ending: str
    data: bytes = b""
    error: str = ""
    due: int = 0
    time: int = 0
    cause: str = ""

    @property
    def outcome(self) -> Outcome:
        """The outcome. A cause that doesn't belong to the ending has no effect."""
        return _OUTCOMES.get((self.ending, self.cause)) or _OUTCOMES[self.ending, ""]


class NoteAttempt(NamedTuple):
    """Record a fact about an attempt that goes on. It belongs to format 6.

    Returns Done, with revision 0 if the attempt with this token has ended.

    Attributes:
        event: One of these:
            begun: The process has called the function, or calls it when it has the answer. So its death is one during the attempt.
            overdue: The function is past its timeout. The attempt ends when it returns. With a `text`, that is no failure of the task.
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


class SetTaskPolicy(NamedTuple):
    """Set the numbers in the rules for tasks. The first one begins format 7.

    The leader proposes its own whenever the state has others. So changing a number needs no new format.

    Attributes:
        deaths: A task fails when its process has died under it so often in a row.
        spaced_after: Tasks with so many deaths start one after the other in each process.
        head_start: Milliseconds for which such a task keeps the next one waiting. It doubles with each further death.
        frozen: Milliseconds for which a task waits for a process that doesn't answer.
        declines: How often a task is handed back as undecodable before it fails.
    """

    deaths: int = 10
    spaced_after: int = 2
    head_start: int = 10_000
    frozen: int = 300_000
    declines: int = MAX_DECLINED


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


TaskCommand = Enqueue | Work | EndAttempt | NoteAttempt | UpgradeTasks | SetTaskPolicy | AdvanceTasks | ChangeTasks
TASK_OPS: Final[dict[str, type[Any]]] = {
    "enqueue": Enqueue,
    "work": Work,
    "end_attempt": EndAttempt,
    "advance_tasks": AdvanceTasks,
    "change_tasks": ChangeTasks,
    "note_attempt": NoteAttempt,
    "upgrade_tasks": UpgradeTasks,
    "set_task_policy": SetTaskPolicy,
}
FIELDS_IN_5: Final[dict[type[Any], int]] = {Enqueue: 7, Work: 10, EndAttempt: 7, ChangeTasks: 4}


def is_optional(header: str) -> bool:
    """Return whether a header only serves tracing, so that it may be dropped."""
    return header in ("baggage", "traceparent", "tracestate") or header.startswith("sentry-")


def format_needed(command: object) -> int:
    """Return the first format of the log in which a command has the right effect."""
    if isinstance(command, Enqueue) and len(command.arguments) > MAX_ARGUMENTS:
        return 7
    return 6 if needs_upgrade(command) else 5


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


class Phase(enum.Enum):
    """The phase of a running attempt, as far as the cluster knows.

    In each phase, the attempt has its slot and its key, and only its token can end it.
    """

    # The process has the task, and may have called the function unless it must `confirm`. Its death doesn't count.
    OFFERED = enum.auto()
    # The function has been called. The task can't expire, and the death of its process counts.
    BEGUN = enum.auto()
    # The function is past its timeout, and the process waits for its end. Unless it is `crowded`, the attempt has failed.
    OVERDUE = enum.auto()
    # The timeout has passed, and the process doesn't answer. It has no registration, so it gets no tasks.
    FROZEN = enum.auto()


class Assignment(msgspec.Struct, array_like=True, gc=False, frozen=True, omit_defaults=True):
    """The process that runs a task.

    Attributes:
        cancelled: Its function should stop. `forced`: its child process should be killed.
        pool: See `Work`.
        reserved: The process has no free slot yet. It hands the task back unless one becomes free at once.
        confirm: The process must record the start in the log before it calls the function.
        alone, alone_until: Only for `earlier`.
        begun: The function is known to have been called. See `NoteAttempt`.
        crowded: Its timeout uses no retry. Usually its process was found frozen with several tasks, so another may be at fault.
        overdue: When the attempt was found to be past its timeout, or 0. `frozen`: its process doesn't answer.
        head_start: Milliseconds for which the process gets no other task with repeated deaths. 0 when they are over.
        head_start_until: Their end on the leader's clock. 0 until the leader has set it.
        retries: Those of its name at its start. The process announces a final failure before the state has it, so both go by this number.
            None: it began in an earlier format.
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
    head_start: int = 0
    head_start_until: int = 0
    retries: int | None = None

    @property
    def phase(self) -> Phase:
        if self.overdue:
            return Phase.FROZEN if self.frozen else Phase.OVERDUE
        return Phase.BEGUN if self.begun else Phase.OFFERED

    @property
    def uncalled(self) -> bool:
        """Whether the function has certainly not been called."""
        return self.confirm and not self.begun


# Snapshots contain the fields in this order. Half a million of these must fit into memory, and load within seconds.
class TaskRecord(msgspec.Struct, array_like=True, gc=False, omit_defaults=True, order=True):
    """A task. Never change one in the state, since a snapshot may be reading it.

    Attributes:
        order: Unique. Rises with the moment at which the task became due, or ended. Records compare by it.
        turn: Its position among the tasks of its key. 0 until it is first due.
        attempt: How often it was given to a process, without the attempts that certainly did not call the function.
        failures: How many attempts count against its retries.
        forgiven: Only for `earlier`.
        result: What its function has returned. Until then, the notes of a failed attempt. See `EndAttempt`.
        error: Why the last attempt failed, or why the task was cancelled.
        label, headers, priority, expires, timeout, queue: See `Enqueue`.
        progress: That of the latest attempt.
        deaths: How often in a row its process has died under it.
        stops: How often a graceful stop has cut it off.
        pause: The milliseconds of its delay, until the leader has checked `due` against its own clock. Otherwise 0.
        declined: How often in a row a process has handed it back as undecodable. `decliners` are those processes.
        awaits: The token of an attempt whose process may be frozen. The delay ends when that process answers.
        rank: Among tasks that wait for a head start, the highest goes first. It is the token of an interrupted attempt.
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
    rank: int = 0

    @property
    def size(self) -> int:
        """The bytes that count against the limits."""
        size = TASK_OVERHEAD + len(self.id) + len(self.key) + len(self.arguments) + len(self.trace) + len(self.result) + len(self.error)
        if self.headers:
            size += sum(HEADER_OVERHEAD + len(name) + len(value) for name, value in self.headers.items())
        return size


decode_task: Final = msgspec.msgpack.Decoder(TaskRecord | None).decode
decode_tasks: Final = msgspec.msgpack.Decoder(list[TaskRecord]).decode
