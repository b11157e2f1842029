"""The commands of maps, locks and jobs, and the results of all commands.

The lists of commands at the end derive from all declarations. `codec` encodes commands and results.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from coterie.proto.formats import FORMAT_4, FORMAT_5, FORMAT_8, FORMAT_9
from coterie.state import limits  # noqa: F401  # it declares a command
from coterie.state.declarations import DECLARED, Effect, declare, ops_in, ops_with
from coterie.state.durable import calls, repairs  # noqa: F401  # they declare commands
from coterie.state.durable import commands as actor_commands  # noqa: F401  # it declares commands
from coterie.state.jobs import commands as job_commands
from coterie.state.stores import commands as store_commands
from coterie.state.tasks import commands as task_commands
from coterie.transport.tokens import Role

# These limits are part of the protocol, since nodes with other limits would give other results.
MAX_KEY: Final = 1024  # bytes of a key in UTF-8
MAX_VALUE: Final = 1 << 20  # bytes of a value
KEY_OVERHEAD: Final = 128  # bytes that each key counts besides its name and value
MAX_TEXT: Final = 1000  # characters of the text about a run
REVISION_GAP: Final = 1_000_000_000  # revisions that `SkipRevisions` skips

RETRY: Final = 1.0  # seconds until a node proposes its own command again if that has had no effect

SUCCEEDED, FAILED, STOPPED = OUTCOMES = ("succeeded", "failed", "stopped")  # of `Finish`


class Owner(NamedTuple):
    """Identifies a request for a lock or a run.

    Attributes:
        process: The node's name for one of its processes. A later process must have another name, even after the node has restarted.
        number: Distinguishes the requests of a process. A retry must have the number of the first attempt.
    """

    node: str
    process: str
    number: int


@declare("put", since=FORMAT_4, role=Role.OPERATE, effect=Effect.ADDS)
class PutKey(NamedTuple):
    """Set a key. Returns Done or Conflict.

    Attributes:
        if_revision: Only if the key has this revision. 0: only if it is absent.
        ttl: Seconds until the key expires.
    """

    map: str
    key: str
    value: bytes
    if_revision: int | None = None
    ttl: float | None = None


@declare("delete", since=FORMAT_4, role=Role.OPERATE, effect=Effect.FREES)
class Delete(NamedTuple):
    """Delete a key. Returns Done, with revision 0 if the key was absent, or Conflict."""

    map: str
    key: str
    if_revision: int | None = None


@declare("expire", since=FORMAT_4, role=Role.NODE, effect=Effect.MAINTAINS)
class Expire(NamedTuple):
    """Delete a key whose time to live has ended, unless its revision has changed.

    The leader proposes this.
    """

    map: str
    key: str
    revision: int


@declare("expire_many", since=FORMAT_5, role=Role.NODE, effect=Effect.MAINTAINS)
class ExpireMany(NamedTuple):
    """Expire several keys, each given as the fields of an `Expire`.

    The leader proposes this.
    """

    keys: list[tuple[str, str, int]]


@declare("acquire", since=FORMAT_4, role=Role.OPERATE, effect=Effect.ACQUIRES)
class Acquire(NamedTuple):
    """Take a lock. Returns Granted, Queued, or Taken if `wait` is false.

    The same owner can ask again, and keeps its lock or its place in the queue.

    Attributes:
        ttl: Seconds without renewal after which the lease ends.
        time: When the command was sent, in milliseconds since the epoch, as in the commands below. Locks use it only for display.
    """

    lock: str
    node: str
    process: str
    number: int
    ttl: float
    wait: bool = True
    time: int = 0


@declare("acquire_timed", since=FORMAT_8, role=Role.OPERATE, effect=Effect.ACQUIRES)
class AcquireTimed(NamedTuple):
    """Like `Acquire`, but the lock ends `seconds` after its grant."""

    lock: str
    node: str
    process: str
    number: int
    ttl: float
    wait: bool
    time: int
    seconds: float


@declare("extend_lock", since=FORMAT_8, role=Role.OPERATE, effect=Effect.MAINTAINS)
class ExtendLock(NamedTuple):
    """Add to the timeout of a lock.

    Returns Done, with revision 0 unless the holder has this token and a timeout.

    Attributes:
        replace: The lock ends `seconds` after this command instead.
    """

    lock: str
    token: int
    seconds: float
    replace: bool


@declare("expire_lock", since=FORMAT_8, role=Role.NODE, effect=Effect.MAINTAINS)
class ExpireLock(NamedTuple):
    """End a lock if its timeout is still `seconds` after `revision`.

    The leader proposes this.
    """

    lock: str
    revision: int
    seconds: float
    time: int = 0


@declare("release", since=FORMAT_4, role=Role.OPERATE, effect=Effect.MAINTAINS)
class Release(NamedTuple):
    """Release a lock, or leave its queue.

    Returns Done, with revision 0 if the owner neither held the lock nor waited for it.
    """

    lock: str
    node: str
    process: str
    number: int
    time: int = 0


@declare("break_lock", since=FORMAT_4, role=Role.OPERATE, effect=Effect.MAINTAINS)
class BreakLock(NamedTuple):
    """Take a lock away from its holder.

    Returns Done, with revision 0 if there was no matching holder.

    Attributes:
        token: Only if the holder has this token. 0: any holder.
    """

    lock: str
    token: int = 0
    time: int = 0


@declare("move_positions", since=FORMAT_5, role=Role.OPERATE, effect=Effect.MAINTAINS)
class MovePositions(NamedTuple):
    """Store where a function with `each="cluster"` continues. See `positions`.

    Returns Done, or Taken if the lock's holder has another token. It belongs to format 5, and the limit of the maps doesn't apply.

    Attributes:
        lock: The name of the function's lock, and of its map.
        token: The holder's token. 0: these are the first positions, which count only if the function has not begun.
        positions: {topic: next record}
        last: No further first positions follow.
        sender: The node that proposes the first positions. If the lock has a holder, only its node may.
    """

    lock: str
    token: int
    positions: dict[str, int]
    last: bool = True
    sender: str = ""


@declare("register_job", since=FORMAT_4, role=Role.OPERATE, effect=Effect.ACQUIRES)
class RegisterJob(NamedTuple):
    """Register a process to run a job when it is due. Returns Registered.

    Attributes:
        schedule: See `schedules`.
        ttl: As in `Acquire`. If the lease ends, the process registers the job again.
        repeat: Whether another process repeats a run if this one dies.
        function: Tells the function from another one with this name. It only serves a warning.
    """

    job: str
    node: str
    process: str
    schedule: str
    ttl: float
    repeat: bool = True
    time: int = 0
    function: str = ""


@declare("unregister_job", since=FORMAT_4, role=Role.OPERATE, effect=Effect.MAINTAINS)
class UnregisterJob(NamedTuple):
    """Remove a process's registration for a job.

    Returns Done, with revision 0 if it was not registered.
    """

    job: str
    node: str
    process: str
    time: int = 0


@declare("claim", since=FORMAT_4, role=Role.OPERATE, effect=Effect.ACQUIRES)
class Claim(NamedTuple):
    """Request the run of a job for one due time. Returns Granted or Taken.

    A job that always runs has no due times. Its runs are named after the time of the claim.

    Attributes:
        due: Milliseconds since the epoch.
    """

    job: str
    due: int
    node: str
    process: str
    number: int
    ttl: float
    time: int = 0


@declare("finish", since=FORMAT_4, role=Role.OPERATE, effect=Effect.MAINTAINS)
class Finish(NamedTuple):
    """Record the end of a run.

    Returns Done, with revision 0 if another process has the run now, or may get it.

    Attributes:
        outcome: SUCCEEDED, FAILED, or STOPPED if the process stops gracefully. After STOPPED, another process gets the run, and this
            doesn't count as its repeat. The stopping process must unregister the job first, or it could get the run itself.
    """

    job: str
    due: int
    token: int
    outcome: str
    text: str = ""
    time: int = 0


@declare("end_process", since=FORMAT_4, role=Role.OPERATE, effect=Effect.MAINTAINS)
class EndProcess(NamedTuple):
    """Release everything that a process owns.

    Its node proposes this when the process has closed its connection.
    """

    node: str
    process: str
    time: int = 0


@declare("begin_term", since=FORMAT_4, role=Role.NODE, effect=Effect.MAINTAINS)
class BeginTerm(NamedTuple):
    """Record that a new leader times the leases.

    From then on, `ExpireLeases` from earlier leaders has no effect.
    While keys wait for their expiry, the leader repeats the command to record elapsed time (see `expiry.Elapsed`).

    Attributes:
        since, elapsed: At least `elapsed` milliseconds have passed since the command with the revision `since` was committed.
    """

    term: int
    since: int = 0
    elapsed: int = 0


@declare("expire_leases", since=FORMAT_4, role=Role.NODE, effect=Effect.MAINTAINS)
class ExpireLeases(NamedTuple):
    """Release the locks, runs and registrations of nodes whose leases have ended.

    `leases.LeaderLeases` creates this command.

    Attributes:
        leases: {node: the longest time to live that has ended}
        through: A revision. Anything acquired after it is kept.
    """

    term: int
    through: int
    leases: dict[str, float]
    time: int = 0


@declare("skip_revisions", since=FORMAT_4, role=Role.NODE, effect=Effect.MAINTAINS)
class SkipRevisions(NamedTuple):
    """Advance revisions and tokens by `REVISION_GAP`. Returns Done.

    `coterie restore` and `recover` append this to the log, because the old cluster may already have used the next numbers.
    It has no effect after the first `SkipTo`.
    """


@declare("skip_to", since=FORMAT_5, role=Role.NODE, effect=Effect.MAINTAINS)
class SkipTo(NamedTuple):
    """Advance revisions and tokens to `revision`, once in each epoch. Returns Done.

    Each `restore` and `recover` begins an epoch. Two of them may continue the same log, and `SkipRevisions` then gives both the same
    numbers. So the leader of a restored cluster puts this before its first command, with the microseconds since 1970 as `revision`.
    No cluster applies a million commands a second, so no earlier one has reached that number.
    """

    epoch: int
    revision: int


Command = NamedTuple  # of a class with `declare`

# These derive from the declarations, so declare no command below this line.
OPS: Final = {each.op: kind for kind, each in DECLARED.items()}
TASK_OPS: Final = ops_in(task_commands)
JOB_OPS: Final = ops_in(job_commands)
STORE_OPS: Final = ops_in(store_commands)
# From format 9 on, each command is encoded like those of actors, and the first one that needs a format begins it.
ACTOR_OPS: Final = frozenset(each.op for each in DECLARED.values() if each.since >= FORMAT_9)
ADDING: Final = ops_with(Effect.ADDS)
ACQUIRING: Final = ops_with(Effect.ACQUIRES, Effect.WORKS)  # a node that can't apply the log refuses these
GROWING: Final = ops_with(Effect.ADDS, Effect.ACQUIRES, Effect.COMMITS)  # all others get into the log despite full queues and disks
WINDOWED: Final = ops_with(Effect.ADDS, Effect.FREES)  # these stay in order, and wait if many are under way
LOCKING: Final = frozenset({DECLARED[Acquire].op, DECLARED[AcquireTimed].op})


class _Result(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The base class of results. The `tag` of a subclass is its kind on the wire."""


class Done(_Result, frozen=True, tag=0):
    """The command was applied. `revision` is its revision, or 0 if nothing changed."""

    revision: int


class Conflict(_Result, frozen=True, tag=1):
    """The key's revision differs from `if_revision`.

    Attributes:
        revision: The key's revision, or 0 if it is absent.
    """

    revision: int


class Refused(_Result, frozen=True, tag=2):
    """The command is not valid or exceeds a limit. `text` says which one."""

    text: str


class Granted(_Result, frozen=True, tag=3):
    """The caller has the lock or the run.

    Attributes:
        token: The fencing token, which rises with every grant of this lock or job.
        attempt: How often the run was granted.
    """

    token: int
    attempt: int = 1


class Queued(_Result, frozen=True, tag=4):
    """The caller waits for the lock. A `LockGranted` follows when it gets the lock."""


class Taken(_Result, frozen=True, tag=5):
    """Another process has the lock or the run.

    Attributes:
        node: The node of that process. "" if the run has ended, or was skipped because an earlier one is still running.
    """

    node: str = ""


class Registered(_Result, frozen=True, tag=6):
    """The job is registered.

    Attributes:
        others: {schedule: node} of the processes that have registered this job with a different schedule.
    """

    revision: int
    others: dict[str, str]


class Counted(_Result, frozen=True, tag=7, omit_defaults=True):
    """`count` tasks or queues have changed, or a group lacks `count` parts.

    After `IncrStored`, it is the new value.

    Attributes:
        began: It has cancelled one task by its id, of which an earlier attempt may have begun.
    """

    count: int
    began: bool = False


class Declined(_Result, frozen=True, tag=8):
    """The mailbox has not taken the messages at these places. It has the others.

    Attributes:
        places: It was full, unless `reused` or `limited` has the place too.
        reused: {place: why}, if another call has used the `message_id`. `places` has the asks among them too.
        limited: {place: "mailbox" or "line"}, for the asks that their `AskLimit` has refused. "rows", for a tell at the budget.
    """

    places: list[int]
    reused: dict[int, str] = {}
    limited: dict[int, str] = {}


class Progress(NamedTuple):
    """The names of a message's steps and asks, in the order in which they began."""

    finished: tuple[str, ...] = ()
    unfinished: tuple[str, ...] = ()  # they run or have failed, and may have an effect
    unlisted: int = 0  # further ones of both kinds


class Stepped(_Result, frozen=True, tag=9):
    """One step of an operator's command for actors. See `durable.repairs`.

    Attributes:
        next: The `after` of the next step. None: this was the last one.
        progress: That of a skipped message, from format 12 on. None: unknown.
    """

    counts: dict[str, int]
    next: int | str | None = None
    text: str = ""
    progress: Progress | None = None


Result = Stepped | Counted | Declined | Done | Conflict | Refused | Granted | Queued | Taken | Registered
NOTHING: Final = Done(0)
