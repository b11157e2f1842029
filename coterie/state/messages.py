"""The messages with which the application's side uses the shared state.

    applied = cluster.ref.ask(request(PutKey("flags", "a", b"1")))
    codec.decode_result(applied.result)

`queries` describes the reads.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Final

import attrs

from coterie.actors.errors import CoterieError, PayloadTooLarge, SessionExpired, VersionMismatch
from coterie.actors.host_process import forks
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.messages import Apply, Consistency, Read, Request
from coterie.actors.runtime import LightFuture
from coterie.proto.formats import FORMAT_5, FORMAT_7, FORMATS, OLDEST_PEER, VERSIONS
from coterie.proto.packing import pack
from coterie.state import work_origin

if TYPE_CHECKING:
    from coterie.state.commands import Command

MAX_REQUEST: Final = 2 << 20  # bytes. A value in a map may have 1 MiB, whatever `max_payload` is
MAX_LARGE_REQUEST: Final = 17 << 20  # bytes of a `LargeBatch`, whose last command may have a value of 16 MiB
MAX_BATCH: Final = 128  # commands in a `StateBatch`; the cluster remembers this many of one session
MAX_BATCH_BYTES: Final = 1 << 18  # a batch ends with the command that exceeds this
# Even one of these commands travels in a `StateBatch`, since their senders expect an `AppliedBatch`.
_ALWAYS_BATCHED: Final = frozenset({"enqueue", "work", "end_attempt", "advance_tasks", "change_tasks", "change_job"})
_FORMAT_OF: Final = {pack(version): form for form, version in VERSIONS.items() if form > FORMAT_5}


@attrs.define(slots=True)
class StateCommand(Apply):
    """Apply a command to the shared state of every node.

    Returns Applied. Pass its `result` to `codec.decode_result`.
    Raises the same errors as `Apply`, and VersionMismatch while a member can't read the format that the command needs.

    Attributes:
        moves: The sender is a client. If this node takes long, the client sends the command to another node too.
        continues: Accepted work needs it, so it may use half of `disk_reserve`.
        frees: It asks for a turn, or is a checkpoint that frees space. It may use all of the reserve.
        awaits: The ticket of an ask that this batch sends. The node holds its answer back for a moment, to add the actor's reply as
            `AppliedBatch.replies`.
    """

    _shown_as: ClassVar[str] = "change of the shared state"

    moves: bool = False
    continues: bool = False
    frees: bool = False
    awaits: bytes = b""


@attrs.define(slots=True)
class StateBatch(StateCommand):
    """Apply several commands, each with its own outcome. Returns AppliedBatch.

    The log gets a record for each command, or one packed record. The commands share a session, and have the numbers from 1 on.
    `data` is the msgpack list of their `op` and `data`.
    """


@attrs.define(slots=True)
class LargeBatch(StateBatch):
    """A `StateBatch` of up to `MAX_LARGE_REQUEST` bytes. Only subclasses are sent."""


def _named(name: str, base: type[StateBatch]) -> type[StateBatch]:
    return type(name, (base,), {"__slots__": (), "__module__": __name__})


# The name of a batch's class tells its format, so a node refuses a batch whose commands it could not apply.
_BATCHES: Final = {form: _named(f"BatchOfFormat{form}", LargeBatch) for form in FORMATS if form >= FORMAT_7}
# Processes of the oldest peer also send these classes, and those of the formats before `OLDEST_PEER`.
_TASK_BATCHES: Final = (_named("TaskBatch", StateBatch), _named("NewTaskBatch", StateBatch))
STATE_COMMANDS: Final[tuple[type[StateCommand], ...]] = (StateCommand, StateBatch, *_TASK_BATCHES, *_BATCHES.values())


@attrs.define(eq=False)
class AppliedBatch:
    """The outcomes of a `StateBatch`.

    Attributes:
        index: The index of one of its commands. 0 if none was applied.
        outcomes: The result or the error of each command. SessionExpired means that this command was not applied, because the first one
            did not reach the log before it.
        replies: The answer of the read `outcomes` for `StateCommand.awaits`. It is empty if the node has made no such read.
    """

    index: int
    outcomes: list[bytes | CoterieError]
    replies: bytes = b""

    @property
    def result(self) -> bytes:
        """The result of the only command, as in `Applied`. Raises its error."""
        (outcome,) = self.outcomes
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def results(self) -> list[bytes]:
        """Return all results, for commands that belong together. Raises the first cause."""
        errors = [outcome for outcome in self.outcomes if isinstance(outcome, BaseException)]
        if errors:  # A `SessionExpired` only follows from the error of another command.
            raise min(errors, key=lambda error: isinstance(error, SessionExpired))
        return [outcome for outcome in self.outcomes if isinstance(outcome, bytes)]


# We don't use `secrets` because it releases the GIL for each name. A busy process takes half a millisecond to get it back.
_sessions: Final = random.Random()
forks.reset_after_fork(_sessions.seed)


def random_id(size: int = 12) -> str:
    """Return `size` random bytes as text."""
    forks.notice()  # otherwise two workers would choose the same session, and the second write would count as a retry
    return _sessions.randbytes(size).hex()


def request(command: Command, timeout: float | None = None) -> StateCommand:
    """Return the request for a command. Raises InvalidRequest if it exceeds a limit.

    The request has its own session, so it can be retried when a leader or a node fails, and is still applied only once.
    Its reply has `index` and `result`, whether it is an Applied or an AppliedBatch.
    """
    with IMPORTING:  # a service without maps, locks and jobs needs neither the commands nor msgspec
        from coterie.state.codec import encode

    message = request_encoded([encode(command)], timeout)
    message.continues = work_origin.continues()
    return message


def check_size(message: StateCommand, size: int) -> None:
    """Raise PayloadTooLarge if a request's data may not have `size` bytes."""
    most = MAX_LARGE_REQUEST if isinstance(message, LargeBatch) else MAX_REQUEST
    if size > most:
        raise PayloadTooLarge(f"the request has {size} bytes, and the limit is {most}; store less")


def unknown_batch(batch: StateBatch) -> VersionMismatch:
    """Return the error for a batch whose class the node doesn't know."""
    row = FORMATS[next((form for form, kind in _BATCHES.items() if kind is type(batch)), OLDEST_PEER)]
    return VersionMismatch(
        f"the node runs a version of coterie without {row.features}; nothing was changed: upgrade it to {row.release} or later"
    )


def format_of(data: bytes) -> int:
    """Return the format of the log that an encoded command needs, at least 5."""
    version = data[3:4] if data[:1] == b"\xdc" else data[1:2]  # an array of 16 values has a longer head
    return _FORMAT_OF.get(version, FORMAT_5)


def request_encoded(commands: Sequence[tuple[str, bytes]], timeout: float | None) -> StateCommand:
    """Like `request`, for up to `MAX_BATCH` results of `codec.encode`."""
    session = random_id(8)
    form = max(format_of(data) for _, data in commands)
    if form >= FORMAT_7:
        return _BATCHES[max(form, OLDEST_PEER)]("batch", pack(commands), session=session, number=1, timeout=timeout)
    if len(commands) == 1 and form == FORMAT_5 and commands[0][0] not in _ALWAYS_BATCHED:
        return StateCommand(*commands[0], session=session, number=1, timeout=timeout)
    return StateBatch("batch", pack(commands), session=session, number=1, timeout=timeout)


def outcomes_of(answer: LightFuture, count: int) -> Sequence[bytes | BaseException]:
    """Return each command's result or error, from the answer to `request_encoded`."""
    if answer.error is not None:
        return [answer.error] * count
    applied = answer.get()
    outcomes: Sequence[bytes | BaseException] = applied.outcomes if isinstance(applied, AppliedBatch) else [applied.result]
    return outcomes


@attrs.define(frozen=True)
class StateRead(Read):
    """Query this node's copy of the shared state. Returns msgpack bytes.

    See `queries` for `op` and `data`, and `Read` for `consistency`.
    """

    _shown_as: ClassVar[str] = "read of the shared state"

    consistency: Consistency | None = "linearizable"


@attrs.define(frozen=True)
class FetchMessages(Request[bytes]):
    """Return the next messages of an actor with topics, as the msgpack of a `Page`.

    The node waits a moment if there are none.

    Attributes:
        after: The last handled message of the mailbox.
        revision: The records follow the actor's positions as of this revision.
        keeps_outcomes: As in a `Checkpoint`.
    """

    harmless = True

    actor: str
    topics: str
    after: int
    revision: int
    timeout: float | None = None
    keeps_outcomes: bool = False


@attrs.define(frozen=True)
class DeliveryRules:
    """The settings of a node by which its processes retry and send for actors."""

    retry: float = 1.5
    attempts: int = 10
    letters: str = "dead-letters"
    max_payload: int = 1 << 20


@attrs.define(frozen=True)
class GetDeliveryRules(Request[DeliveryRules]):
    """Return the node's DeliveryRules."""

    harmless = True


@attrs.define(eq=False)
class WatchMap(Request[bool]):
    """Send the `MapChanges` of a map to the actor `ref`. Returns True.

    The stream ends when the actor stops, or with `StopWatch`.

    The first message has the whole map. The actor gets the next message after it has handled the previous one.
    If too much has changed by then, the next message has the whole map again.

    A node that has just started sends nothing until it has replayed its log.

    Attributes:
        sliced: The receiver accepts a snapshot in parts, and messages that only lower the age of its copy.
        after: The receiver has the map as of this revision, from another node. If this node remembers the later changes, the first message
            has only these.
        group: A random name that the watches of one receiver share. Such a watch gets no message only to lower its age.
            The watch of the map "" gets `MapsConfirmed` for the whole group instead.
    """

    map: str
    ref: Any
    sliced: bool = False
    after: int | None = None
    group: str = ""


@attrs.define(eq=False)
class WatchOwned(Request[bool]):
    """Send the `OwnedChanges` of a process to the actor `ref`. Returns True.

    Works like `WatchMap`. `process` is `ClusterRef.process`.

    Attributes:
        kind: "lock" or "job" for only these changes, or "task" for `TaskChanges`.
            A stream of locks repeats its snapshot after each renewal of the lease.
        reopens: The link opens the watch again if the receiver fails. So most `TaskChanges` need no answer.
    """

    process: str
    ref: Any
    kind: str = ""
    reopens: bool = False


@attrs.define(eq=False)
class StopWatch(Request[bool]):
    """End the stream of changes to this actor. Returns True."""

    ref: Any


KeyRow = tuple[str, bytes | None, int, bool]  # key, value, revision, expired


@attrs.define(eq=False)
class MapChanges:
    """Changes of a map, in order.

    Attributes:
        changes: (key, value, revision, expired) of each change. value: None if the key was removed. expired: Its time to live has ended.
        revision: The stream has reached this revision.
        snapshot: `changes` has all keys of the map, sorted. Other keys no longer exist.
        live: The node follows a leader. Otherwise the map may have changed elsewhere.
        confirmed: With these changes, the copy has all that was committed this many seconds after the receiver's previous answer.
            Relative times hold even if a message is delayed. May be negative.
        part, rows: The number of a part of a large snapshot, from 1 on, and the msgpack of its changes.
            The message with `snapshot` follows. It has the number of the last part, and the changes to apply to the parts.
        grouped: The node knows `WatchMap.group`, so the age of an idle copy comes with `MapsConfirmed`.
        is_partial: The node has started without any state and has not caught up yet, so it may lack keys of any age.
    """

    map: str
    changes: tuple[KeyRow, ...]
    revision: int
    snapshot: bool = False
    live: bool = True
    confirmed: float | None = None
    part: int = 0
    rows: bytes = b""
    grouped: bool = False
    is_partial: bool = False


@attrs.define(eq=False)
class MapsConfirmed:
    """The earlier messages have brought the maps of a group up to date.

    Attributes:
        revision, confirmed: As in `MapChanges`. `confirmed` counts from the answer to the latest message with `asks`.
        behind: The maps for which this does not hold, because changes still wait for them.
        asks: The node waits for the answer to this message.
    """

    revision: int
    confirmed: float
    behind: tuple[str, ...] = ()
    asks: bool = False


@attrs.define(eq=False)
class OwnedChanges:
    """A process has acquired a lock, or lost something that it didn't release itself.

    Attributes:
        owned: (kind, name, number, token) of the locks that it got, except by the answer to an `Acquire`. See `ownership.Owned`.
        lost: (kind, name, number) of everything that it lost, because its lease ended or an operator broke a lock.
            An item that is also in `owned` was lost first, and then acquired again.
        jobs: The names of jobs whose schedule or runs have changed.
        revision: The stream has reached the command with this index. See `Applied.index`.
        snapshot: `owned` has everything that the process owns, and `jobs` has all jobs.
            The token is 0 for registrations of jobs, and while the process waits for a lock.
        skipped: Changes when the cluster is restored from a backup.
        rows: The msgpack of `JobRecord.row` for each of `jobs`, in a stream of jobs.
    """

    owned: tuple[tuple[str, str, int, int], ...]
    lost: tuple[tuple[str, str, int], ...]
    jobs: tuple[str, ...]
    revision: int
    snapshot: bool = False
    skipped: int = 0
    rows: dict[str, bytes] | None = None


@attrs.define(eq=False)
class TaskChanges:
    """A process has got tasks, should stop some, or has lost some.

    Attributes:
        tasks: The msgpack of the `TaskRecord` of each task that it has got or should stop, if that still runs there.
        lost: ("task", id) and ("worker", name) of the attempts and registrations that it has lost.
        snapshot: `tasks` has all that run in the process, or a part of them if they are large.
        upgraded: The node always sets it. A worker of the oldest peer would otherwise leave out fields of its commands.
    """

    tasks: bytes
    lost: tuple[tuple[str, str], ...] = ()
    snapshot: bool = False
    upgraded: bool = False


# -- messages of the node ---------------------------------------------------------------------------------------------------------


@attrs.define(frozen=True)
class ProcessStarted:
    """A process uses this node, under this name."""

    process: str


@attrs.define(frozen=True)
class ProcessEnded:
    """A process no longer uses this node, which releases what the process owns."""

    process: str


@attrs.define(eq=False)
class ClientsHeard:
    """These clients use this node now. The first message says that clients can come.

    Attributes:
        until: {process: when to stop renewing for it, by `runtime.clock`}. So a node that was paused renews for nobody.
    """

    until: dict[str, float]


StateRequest = StateCommand | StateRead | WatchMap | WatchOwned | StopWatch | ProcessStarted | ProcessEnded | ClientsHeard


@attrs.define(frozen=True)
class GetActors:
    """Return a list of `actors.reports.ActorFacts`."""


@attrs.define(frozen=True)
class GetJobs:
    """Return a tuple with the `JobStatus` of each job."""


@attrs.define(frozen=True)
class GetTasks:
    """Return a `tasks.reports.TaskReport`."""


@attrs.define(frozen=True)
class StoreState:
    """Store a snapshot with all commands so far. Returns whether that was possible.

    Attributes:
        applied_only: Don't wait for the commands that this node has yet to apply.
    """

    applied_only: bool = False


@attrs.define(frozen=True)
class ReleaseEnded:
    """Release everything that ended processes own, because the node is stopping.

    `process` stops with the node, and counts as ended. Returns None when everything is released.
    Processes that still use the node keep what they own, because they start the next node.
    """

    process: str


@attrs.define(frozen=True)
class RenewLease:
    """Ask the leader to renew the leases of a node's processes.

    Returns the revision that the node must have applied before the renewal counts. Raises NotLeader.
    """

    node: str
    processes: tuple[str, ...]
