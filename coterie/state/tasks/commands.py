"""The commands of tasks, and the record of a task. `commands` encodes them.

Times are milliseconds since the epoch, on the clock of the sender. Processes and nodes of other versions read these by position,
so a field is never moved or removed.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import astuple

from coterie.proto.formats import FORMAT_5, FORMAT_6, FORMAT_7
from coterie.state.declarations import Effect, declare
from coterie.transport.tokens import Role

# These limits are part of the protocol, since nodes with other limits would give other results.
MAX_ARGUMENTS: Final = 1 << 20  # bytes of a task's arguments, and of its result
MAX_MESSAGE: Final = 16 << 20  # bytes of the arguments in an `Enqueue` of format 7
TASK_OVERHEAD: Final = 400  # bytes that each task counts besides its id, key, arguments and result
HEADER_OVERHEAD: Final = 150  # bytes that each header counts besides its name and value
MAX_HEADERS: Final = 32  # of one task
MAX_HEADER_BYTES: Final = 16 << 10  # of their names and values together
MAX_PRIORITY: Final = 100  # and the lowest is its negative
MAX_HOOKS: Final = 16  # of one name
MAX_SHORT: Final = 255  # characters of a label, of the name of a queue or a function, and of the text of a progress
MAX_STEP: Final = 2000  # tasks that one `AdvanceTasks` or `ChangeTasks` changes
MAX_DECLINED: Final = 125  # see `SetTaskPolicy.declines`; it takes ten minutes
LEAVING: Final = -1  # the slots of a process that stops gracefully
HOOK_PREFIX: Final = "coterie.on_task_failed:"  # begins the name of each task that calls a hook, as in `Work.hooks`
CELERY: Final = "celery:"  # begins the name of a queue of Celery
DJANGO: Final = "django:"  # begins the name of a queue of Django, which is django:BACKEND:QUEUE
CONSUMER: Final = "consumer-"  # begins the pool of a consumer of plain messages
THREADS, CHILDREN = "threads", "children"  # the pools of a process; see `Work.pool`
# This text completes "the id …" in the log of a repeat whose first result has gone.
RECENTLY_USED: Final = (
    "belongs to a finished task, and lasts 20 hours unless the function has a `keep`; "
    "to run such work more often, use another id, or give the function a short `keep`"
)

TaskState = Literal["delayed", "waiting", "running", "succeeded", "failed", "cancelled"]
ENDED: Final = frozenset({"succeeded", "failed", "cancelled"})
ACTIONS: Final = (
    "cancel",  # end tasks that wait. For one running task, ask its function to stop; it counts as 0
    "retry",  # let failed tasks run again, with all their retries
    "delete",  # remove failed tasks, or one task that doesn't run
    "hasten",  # make delayed tasks due now
    "pause",  # start no tasks of a name, until `resume`
    "resume",
)
EVENTS: Final = (
    "begun",  # the process has called the function, or calls it when it has the answer. So its death is one during the attempt
    "overdue",  # the function is past its timeout, and the attempt ends when it returns. With a `text`, that is no failure of the task
    "progress",  # the function has reported `done`, `total` and `text`. This implies `begun`
)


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

    def __init__(self, ending: str, cause: str) -> None:
        self.ending = ending
        self.cause = cause


_OUTCOMES: Final = {outcome.value: outcome for outcome in Outcome}
ENDINGS: Final = tuple(dict.fromkeys(ending for ending, _ in _OUTCOMES))
CAUSES: Final = tuple(dict.fromkeys(cause for _, cause in _OUTCOMES))


@declare("enqueue", since=FORMAT_5, role=Role.OPERATE, effect=Effect.ADDS)
class Enqueue(NamedTuple):
    """Add a task.

    Returns Done, with revision 0 if the id exists. Returns Taken if another call has the id, with that task's name if it is known.
    Returns Refused if too many tasks wait, or have failed.
    """

    id: str
    task: str
    arguments: bytes
    order_key: str = ""  # tasks with the same key run one at a time
    due: int = 0  # when it may start. Up to `time`: at once
    time: int = 0
    trace: str = ""  # the trace context of the caller
    label: str = ""  # what operators see beside the name, such as the function of a task of Django
    headers: dict[str, str] | None = None
    priority: int = 0  # a higher one starts first
    expires: int = 0  # if it has not started by then, it ends as cancelled. 0: never
    timeout: float = 0.0  # seconds for one attempt. 0: those of the worker
    queue: str = ""  # as the caller knows it, for reports. Each worker decides itself which names it runs. "": the default
    standing: int = 0  # see `standing`. Formats before 8 ignore it
    # Formats before 15 ignore the next fields.
    module: str = ""  # The module of a function with a default name. See `modules_match`.
    accepted: bool = False  # A stored message or record sends the task, so the budget of failed tasks doesn't refuse it.
    call: bytes = b""  # The digest of the call, if the caller has chosen the id. See `call_digests`.
    id_lifetime: int = 0  # The id lasts this many milliseconds from `time`, even if the result goes earlier.


@declare("work", since=FORMAT_5, role=Role.OPERATE, effect=Effect.WORKS)
class Work(NamedTuple):
    """Register a process for the tasks of a name, or change its registration.

    Returns Granted. `limit`, `interval`, `retries` and `keep` of the newest living worker apply in the whole cluster.
    """

    task: str
    node: str
    process: str
    slots: int  # how many of these tasks it runs at a time, or `LEAVING`
    ttl: float
    timeout: float = 0.0  # seconds for one attempt. 0: no limit
    limit: int = 0  # how many of these tasks run at a time in the cluster. 0: no limit
    retries: int = 3
    keep: int = 3_600_000  # milliseconds for which results stay
    time: int = 0
    function: str = ""  # its module and qualified name. Not empty: the process knows format 6, and so `NoteAttempt`
    queue: str = ""  # "": the default
    pool: str = ""  # the names of one pool share `pool_slots` in this process, besides their own `slots`. "": none
    pool_slots: int = 0  # the latest registration for a pool sets them
    hooks: Sequence[str] = ()  # when a task fails for good, each of these names gets a task with the msgpack of its `TaskRecord`
    overdue: Sequence[tuple[str, int]] = ()  # (id, since) of the ended attempts whose threads still run. `slots` excludes them
    ahead: int = 0  # how many tasks the process takes beyond its slots. See `Assignment.reserved`
    lent: int = 0  # so many of the `slots` are only for `awaited` tasks. Formats 5 and 6 give them to any task
    awaited: Sequence[str] = ()  # the ids of the tasks, of any name, that its waiting functions may need. The most urgent is first
    module: str = ""  # `Enqueue` documents this field. Formats before 15 ignore it.
    interval: int = 0  # The microseconds between two starts in the cluster, or 0 for no rate. Formats before 15 ignore it.
    # The function is so quick that waking another process costs more than waiting for this one. So the process keeps getting tasks, even
    # into its reserve, until it has this many. Formats before 15 ignore it.
    share: int = 0


@declare("end_attempt", since=FORMAT_5, role=Role.OPERATE, effect=Effect.MAINTAINS)
class EndAttempt(NamedTuple):
    """End the attempt of a task, and give its slot the next task.

    Returns Done, with revision 0 if the attempt with this token has ended before.
    """

    id: str
    token: int
    ending: str  # see `Outcome`, also for `cause`
    data: bytes = b""  # the result. After a failure, notes that the task keeps as its `result`. Empty: earlier notes stay
    error: str = ""
    due: int = 0
    time: int = 0
    cause: str = ""

    @property
    def outcome(self) -> Outcome:
        """The outcome. A cause that doesn't belong to the ending has no effect."""
        return _OUTCOMES.get((self.ending, self.cause)) or _OUTCOMES[self.ending, ""]


@declare("note_attempt", since=FORMAT_6, role=Role.OPERATE, effect=Effect.MAINTAINS)
class NoteAttempt(NamedTuple):
    """Record a fact about an attempt that goes on. It belongs to format 6.

    Returns Done, with revision 0 if the attempt with this token has ended.
    """

    id: str
    token: int
    event: str  # one of `EVENTS`
    time: int = 0
    done: float = 0
    total: float | None = None
    text: str = ""


@declare("upgrade_tasks", since=FORMAT_6, role=Role.NODE, effect=Effect.MAINTAINS)
class UpgradeTasks(NamedTuple):
    """Apply the rules of format 6 from here on. From the leader; see `formats`."""


@declare("set_task_policy", since=FORMAT_7, role=Role.NODE, effect=Effect.MAINTAINS)
class SetTaskPolicy(NamedTuple):
    """Set the numbers in the rules for tasks. The first one begins format 7.

    The leader proposes its own whenever the state has others. So changing a number needs no new format.
    """

    deaths: int = 10  # a task fails when its process has died under it so often in a row
    spaced_after: int = 2  # tasks with so many deaths start one after the other in each process
    head_start: int = 10_000  # milliseconds for which such a task keeps the next one waiting. It doubles with each further death
    frozen: int = 300_000  # milliseconds for which a task waits for a process that doesn't answer
    declines: int = MAX_DECLINED  # how often a task is handed back as undecodable before it fails


@declare("advance_tasks", since=FORMAT_5, role=Role.NODE, effect=Effect.MAINTAINS)
class AdvanceTasks(NamedTuple):
    """Let due tasks wait for a slot, and forget old results. From the leader."""

    time: int
    leads_since: int = 0  # The time from the last such command until then counts as downtime. Only format 15 has this field.


@declare("change_tasks", since=FORMAT_5, role=Role.OPERATE, effect=Effect.MAINTAINS)
class ChangeTasks(NamedTuple):
    """Carry out a request of an operator or of the application. Returns Counted.

    It changes up to `MAX_STEP` tasks. Repeat it while it counts that many.
    """

    action: str  # one of `ACTIONS`
    task_id: str = ""  # "": all tasks of `name`
    name: str = ""  # "": all names
    time: int = 0
    force: bool = False  # with `cancel` of one running task: kill its child process after the grace period


def is_celery(name: str) -> bool:
    """Return whether a name is a queue of Celery, or has the notices of its failures."""
    return name.removeprefix(HOOK_PREFIX).startswith(CELERY)


def modules_match(first: str, second: str) -> bool:
    """Return whether a task of one module may run the function of the other.

    That is so if one name ends with the other, as "app" and "shop.app" do. The empty name of an explicit `name` matches all.
    """
    return first == second or not (first and second) or first.endswith(f".{second}") or second.endswith(f".{first}")


def id_conflict(task_id: str, name: str, owner: str) -> str:
    """Describe why a task of this name can't have an id. `owner` is `Taken.node`."""
    if owner not in ("", name):  # Dead letters of earlier formats have this text, so it must not change.
        return f"id={task_id!r} belongs to a task of {owner!r}; use another id"
    return f"id={task_id!r} belongs to a task with other arguments or another function; use another id, or repeat the same call"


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
    """The process that runs a task."""

    node: str
    process: str
    token: int
    ttl: float
    timeout: float
    started: int
    cancelled: bool = False  # its function should stop, and the task never runs again
    pool: str = ""  # see `Work`
    reserved: bool = False  # the process has no free slot yet. It hands the task back unless one becomes free at once
    confirm: bool = False  # the process must record the start in the log before it calls the function
    alone: int = 0  # this and the next are only for `earlier`
    alone_until: int = 0
    forced: bool = False  # it is `cancelled`, and its child process should be killed
    begun: bool = False  # the function is known to have been called. This, `overdue` and `frozen` give the `phase`
    crowded: bool = False  # its timeout uses no retry. Usually its process was frozen with several tasks, so another may be at fault
    overdue: int = 0  # when the attempt was found to be past its timeout
    frozen: bool = False  # it is `overdue`, and its process doesn't answer
    head_start: int = 0  # milliseconds for which the process gets no other task with repeated deaths. 0 when they are over
    head_start_until: int = 0  # their end on the leader's clock. 0 until the leader has set it
    # Those of its name at its start. The process announces a final failure before the state has it, so both go by this number.
    retries: int | None = None  # None: it began in an earlier format

    @property
    def phase(self) -> Phase:
        if self.overdue:
            return Phase.FROZEN if self.frozen else Phase.OVERDUE
        return Phase.BEGUN if self.begun else Phase.OFFERED

    @property
    def uncalled(self) -> bool:
        """Whether the function has certainly not been called."""
        return self.confirm and not self.begun


# Tables and snapshots contain the fields in this order.
class TaskRecord(msgspec.Struct, array_like=True, gc=False, omit_defaults=True, order=True):
    """A task. Never change one in the state, since a snapshot may be reading it."""

    order: int  # unique. It rises with the moment at which the task became due, or ended. Records compare by it
    id: str
    name: str
    arguments: bytes
    state: TaskState
    enqueued: int
    due: int
    key: str = ""
    turn: int = 0  # its position among the tasks of its key. 0 until it is first due
    trace: str = ""
    attempt: int = 0  # how often it was given to a process, without the attempts that certainly did not call the function
    failures: int = 0  # how many attempts count against its retries
    forgiven: bool = False  # only for `earlier`
    run: Assignment | None = None  # set exactly while it is running
    ended: int = 0
    result: bytes = b""  # what its function has returned. Until then, the notes of a failed attempt
    error: str = ""  # why the last attempt failed, or why the task was cancelled
    label: str = ""  # see `Enqueue` for this and the next five
    headers: dict[str, str] | None = None
    priority: int = 0
    expires: int = 0
    timeout: float = 0.0
    queue: str = ""
    progress: Progress | None = None  # that of the latest attempt
    deaths: int = 0  # how often in a row its process has died under it
    stops: int = 0  # how often a graceful stop has cut it off
    pause: int = 0  # the milliseconds of its delay, until the leader has checked `due` against its own clock. Otherwise 0
    declined: int = 0  # how often in a row a process has handed it back as undecodable
    decliners: tuple[str, ...] = ()  # those processes
    awaits: int = 0  # the token of an attempt whose process may be frozen. The delay ends when that process answers
    rank: int = 0  # the token of an interrupted attempt. Among tasks that wait for a head start, the highest goes first
    module: str = ""  # `Enqueue` documents this field and the next two. They and `budgeted` belong to format 15.
    call: bytes = b""
    id_lifetime: int = 0
    budgeted: bool = False  # While the task is failed, it counts against the budget of failed tasks.

    @property
    def is_gone(self) -> bool:
        """Whether this is a read's answer for a task of which only the id is left."""
        return not self.name

    @property
    def size(self) -> int:
        """The bytes that count against the limits."""
        size = TASK_OVERHEAD + len(self.id) + len(self.key) + len(self.arguments) + len(self.trace) + len(self.result) + len(self.error)
        if self.headers:
            size += sum(HEADER_OVERHEAD + len(name) + len(value) for name, value in self.headers.items())
        return size


_FIELDS_IN_14: Final = TaskRecord.__struct_fields__.index("module")


def task_row(task: TaskRecord) -> tuple[object, ...]:
    """Return the values to store. Without those of format 15, 0.11.0 writes the same."""
    values = astuple(task)
    return values if task.module or task.call or task.id_lifetime or task.budgeted else values[:_FIELDS_IN_14]


decode_task: Final = msgspec.msgpack.Decoder(TaskRecord | None).decode
decode_tasks: Final = msgspec.msgpack.Decoder(list[TaskRecord]).decode
