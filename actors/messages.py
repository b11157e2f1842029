"""The public messages: requests to a node, their replies, and cluster events.

The messages contain only data. Messages between the actors of one package are in the `messages` module of that package.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, Literal, NamedTuple, TypeVar

import attrs

from coterie.actors.errors import CoterieError
from coterie.actors.runtime.arguments import if_valid, plain, size, switch, whole
from coterie.actors.runtime.durations import Duration, seconds

if TYPE_CHECKING:
    from uuid import UUID


Acks = Literal["quorum", "leader", "all"]
Consistency = Literal["linearizable", "lease", "local"]
Each = Literal["node", "process"]
StartAt = Literal["now", "oldest"]
Reply_co = TypeVar("Reply_co", covariant=True)


class Request(Generic[Reply_co]):
    """The base class of what a node accepts. Its parameter is the type of the reply.

    Attributes:
        harmless: The request changes nothing, so the next node may get it again if the connection ends.
    """

    __slots__ = ()
    harmless: ClassVar[bool] = False


def _listed(data: Any) -> Any:
    """Copy the caller's list, which the caller may change later.

    Other values stay as they are, and the publisher refuses them.
    """
    return list(data) if isinstance(data, Iterable) and not isinstance(data, (bytes, bytearray, memoryview, str)) else data


# The converters below leave an invalid value as it is. The node refuses it, so that the error arrives like every other reply.


if TYPE_CHECKING:  # type checkers don't follow a generic converter

    def _text(value: str) -> str: ...

    def _name(value: str | None) -> str | None: ...

    def _acks(value: Acks) -> Acks: ...

    def _consistency(value: Consistency | None) -> Consistency | None: ...

    def _each(value: Each | None) -> Each | None: ...

    def _start_at(value: StartAt | None) -> StartAt | None: ...
else:
    _text = _name = _acks = _consistency = _each = _start_at = plain


def to_seconds(value: Duration | None) -> float | None:
    """Convert a duration of a request to seconds."""
    return None if value is None else if_valid(seconds, value)


def _whole(value: int | None) -> int | None:
    return None if value is None else if_valid(whole, value)


def _count(value: int) -> int:
    return if_valid(whole, value)  # type: ignore[no-any-return]


def _size(value: int | str | None) -> int | None:
    return None if value is None else if_valid(size, value)


def _switch(value: bool) -> bool:
    return if_valid(switch, value)  # type: ignore[no-any-return]


def _id(value: Any) -> Any:
    uuid = sys.modules.get("uuid")  # the caller has imported it if the value is a UUID
    return str(value) if uuid is not None and isinstance(value, uuid.UUID) else plain(value)


def _headers(value: Any) -> Any:
    return {plain(name): _id(text) for name, text in value.items()} if isinstance(value, Mapping) else value


def _names(value: Iterable[str]) -> Sequence[str]:
    names = _listed(value)
    if isinstance(names, list) and len(names) == 1 and isinstance(names[0], (list, tuple, set)):  # `delete_topics(["a", "b"])`
        names = list(names[0])
    return tuple(map(plain, names)) if isinstance(names, list) else names


# -- requests ---------------------------------------------------------------------------------------------------------------------


@attrs.define(slots=True, init=False)
class Publish(Request["Published"]):
    """Publish `data` on `topic` to every node. Returns Published.

    Attributes:
        topic: 1 to 255 bytes of UTF-8.
        data: Up to `Config.max_payload` bytes.
        acks: When to answer. "quorum": a quorum has the record on disk. "leader": the leader has the record on disk. If the leader fails
            right after that, the record can be lost. "all": a quorum has the record on disk, and every live member has acknowledged it.
            A member that fails or joins in the meantime doesn't delay the answer. Don't publish with "all" in a handler, because the
            handler would wait for itself.
        message_id: If you retry with the same id on the same topic, the record is published only once, and you get the first `seq`. The
            cluster remembers an id for at least a minute, so a retry after more than 60 s may publish the record twice.
        timeout: Seconds to wait for the answer. None: `Config.request_timeout`.

    Raises:
        NoQuorum, Overloaded: The record was not published.
        Indeterminate: The outcome is unknown.
        NotDelivered: The record was published, but not all members have acknowledged it. Only with acks="all".
    """

    topic: str
    data: bytes
    acks: Acks = "quorum"
    message_id: str | None = None
    headers: dict[str, str] | None = None
    timeout: float | None = None

    def __init__(
        self,
        topic: str,
        data: bytes,
        acks: Acks = "quorum",
        message_id: str | UUID | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
    ) -> None:
        # Converters of attrs would cost five calls for each record.
        self.topic = topic if topic.__class__ is str else plain(topic)
        self.data = data
        self.acks = acks if acks.__class__ is str else plain(acks)
        self.message_id = None if message_id is None else _id(message_id)
        self.headers = None if headers is None else _headers(headers)
        self.timeout = None if timeout is None else to_seconds(timeout)


@attrs.define(slots=True, init=False)
class Apply(Request["Applied"]):
    """Run `handle_apply(index, op, data)` on every node's handler, in log order.

    Returns Applied, with the result from the node that received the request.

    Attributes:
        op: 1 to 255 bytes of UTF-8.
        data: Up to `Config.max_payload` bytes.
        session: A name that no other session uses, such as a UUID. 1 to 255 bytes of UTF-8.
        number: The number of the command in its session, from 1. A retry with the same session and number is not applied again and
            returns the first result.
        timeout: Seconds to wait for the answer. None: `Config.request_timeout`.
        again: This is a retry, with a session. If the cluster may have forgotten that session, it raises Indeterminate and applies nothing.
        after: For `again`, the index of a command that was applied before the first attempt. The later it is, the more retries succeed.

    Raises:
        HandlerFailed: `handle_apply` raised an error. The command counts as applied.
        NoQuorum, Overloaded: The command was not applied.
        Indeterminate: The outcome is unknown.
        SessionExpired: The cluster no longer remembers the session.
        AlreadyApplied: The command was applied before, but its result is unknown.
    """

    op: str
    data: bytes = b""
    session: str | None = None
    number: int | None = None
    timeout: float | None = None
    again: bool = attrs.field(default=False, kw_only=True, eq=False, repr=False)
    after: int = attrs.field(default=0, kw_only=True, eq=False, repr=False)

    def __init__(
        self,
        op: str,
        data: bytes = b"",
        session: str | UUID | None = None,
        number: int | None = None,
        timeout: Duration | None = None,
        *,
        again: bool = False,
        after: int = 0,
    ) -> None:
        self.op = op if op.__class__ is str else plain(op)
        self.data, self.again, self.after = data, again, after
        self.session = None if session is None else _id(session)
        self.number = None if number is None else _whole(number)
        self.timeout = None if timeout is None else to_seconds(timeout)


@attrs.define(slots=True)
class PublishMany(Request["PublishedMany"]):
    """Publish several records on `topic`, all or none. Returns PublishedMany.

    The records get consecutive sequence numbers. They have no message ids, so a retry after Indeterminate may publish all of them again.

    Attributes:
        data: 1 to 65,536 records of up to `Config.max_payload` bytes each. All records together may have 1 MiB, or `max_payload` bytes
            if that is more.
        topic, acks, timeout: See `Publish`.
        trace: Trace headers, which the node sets.

    Raises:
        InvalidRequest, PayloadTooLarge: No record was published.
        NoQuorum, Overloaded, Indeterminate, NotDelivered: See `Publish`.
    """

    topic: str = attrs.field(converter=_text)
    data: Sequence[bytes] = attrs.field(converter=_listed)
    acks: Acks = attrs.field(default="quorum", converter=_acks)
    timeout: float | None = attrs.field(default=None, converter=to_seconds)
    trace: dict[str, str] | None = None


@attrs.define(frozen=True)
class Write(Request[bytes]):
    """Run `handle_write(op, data)` on the leader. Returns bytes.

    Raises:
        HandlerFailed: `handle_write` raised an error.
        NoQuorum: The write was not carried out.
        Indeterminate: The outcome is unknown.
    """

    op: str = attrs.field(converter=_text)
    data: bytes = b""
    timeout: float | None = attrs.field(default=None, converter=to_seconds)


@attrs.define(frozen=True)
class Read(Request[bytes]):
    """Run `handle_read(op, data)`. Returns bytes.

    Without `consistency`, the leader's handler answers, after a quorum has confirmed that the leader still leads. Otherwise the handler of
    the node that received the request answers:

    - "linearizable": The handler answers after it has applied all commands that were acknowledged before the read.
    - "lease": Like "linearizable", but the leader relies on its lease instead of asking a quorum. This is faster, but only as reliable as
      the clocks.
    - "local": The handler answers immediately. The answer may be stale.

    Raises:
        HandlerFailed: `handle_read` raised an error.
        InvalidRequest, NoQuorum, Overloaded: Nothing was read.
    """

    harmless = True

    op: str = attrs.field(converter=_text)
    data: bytes = b""
    timeout: float | None = attrs.field(default=None, converter=to_seconds)
    consistency: Consistency | None = attrs.field(default=None, converter=_consistency)


@attrs.define(frozen=True)
class Join(Request["Joined"]):
    """Make the server `id` a voter, after it has caught up as a learner.

    Only the leader accepts this. Returns Joined.

    Attributes:
        raft_addr: The server's Raft address, host:port. "": the address that the server announces in gossip.
        by: Where the request came from, for the log. "" for the application.

    Raises:
        NotLeader, AlreadyMember, Unreachable, InvalidRequest, NoQuorum: The server did not become a voter.
    """

    id: str = attrs.field(converter=_text)
    raft_addr: str = attrs.field(default="", converter=_text)
    timeout: float | None = attrs.field(default=None, converter=to_seconds)
    by: str = attrs.field(default="", kw_only=True, eq=False)


@attrs.define(frozen=True)
class Leave(Request["Left"]):
    """Remove the server `id` from the quorum.

    Only the leader accepts this. Returns Left. A leader that has to remove itself first transfers its leadership.

    Attributes:
        by: Where the request came from, for the log. "" for the application.
    """

    id: str = attrs.field(converter=_text)
    timeout: float | None = attrs.field(default=None, converter=to_seconds)
    by: str = attrs.field(default="", kw_only=True, eq=False)


@attrs.define(frozen=True)
class Status(Request["ClusterStatus"]):
    """Return the ClusterStatus.

    Attributes:
        local: Return this node's own view, without asking the leader.
    """

    harmless = True

    local: bool = attrs.field(default=False, converter=_switch)
    timeout: float | None = attrs.field(default=None, converter=to_seconds)


@attrs.define(frozen=True)
class Subscribe:
    """Subscribe to the events of the cluster.

    Returns an EventStream, an iterator with `close()`.

    Attributes:
        listener: An actor that receives each event as a message. If it is set, the reply is True instead of an EventStream.
        capacity: Number of events that may wait for the listener, at least 1. When the queue is full, new events are dropped, and the
            listener gets an `EventsMissed` in their place.
        replay: First send the current state, as events marked `current`: `LeaderChanged` for the leader and `MemberJoin` for each member.
            After missed events, the state is sent again.
        past: First send the latest events, up to 100.

    Raises:
        InvalidRequest: `listener` or `capacity` is not valid.
    """

    listener: Any = None
    capacity: int = attrs.field(default=1024, converter=_count)
    replay: bool = attrs.field(default=True, converter=_switch)
    past: bool = attrs.field(default=False, converter=_switch)


@attrs.define(frozen=True)
class RegisterHandler(Request[bool]):
    """Deliver to the running `HandlerActor` `ref`. Returns True.

    The handler replaces an earlier one with the same name. If `name`, `each`, `start_at` or `topics` is None, the handler's attribute
    `handler_name`, `each`, `start_at` or `handler_topics` applies. See `HandlerActor`.

    Raises:
        InvalidRequest: `ref` is not a running handler, or a value is not valid.
    """

    ref: Any
    name: str | None = attrs.field(default=None, converter=_name)
    each: Each | None = attrs.field(default=None, converter=_each)
    start_at: StartAt | None = attrs.field(default=None, converter=_start_at)
    topics: str | None = attrs.field(default=None, converter=_name)
    # The library sets this for a handler that continues: {topic: next record}.
    seen: dict[str, int] | None = attrs.field(default=None, kw_only=True)
    # The library sets this if the node gets the registration late: when it was made, in seconds since the epoch.
    since: float | None = attrs.field(default=None, kw_only=True)
    # The library sets this for a topic function: what tells it from another one with the same name.
    function: str | None = attrs.field(default=None, kw_only=True)


@attrs.define(frozen=True)
class TransferLeadership(Request[bool]):
    """Transfer the leadership to another voter.

    Only the leader accepts this. Returns True once the other voter leads, or if `id` is already the leader.

    Attributes:
        id: The voter that takes over. None: the most up-to-date voter.
        by: Where the request came from, for the log. "" for the application.

    Raises:
        NotLeader: This node does not lead.
        UnknownMember: There is no other voter with that id.
        Unreachable: The voter did not take over. This node still leads.
    """

    id: str | None = attrs.field(default=None, converter=_name)
    timeout: float | None = attrs.field(default=None, converter=to_seconds)
    by: str = attrs.field(default="", kw_only=True, eq=False)


@attrs.define(frozen=True)
class Retention:
    """Limits on the records that each node keeps of some topics.

    If a limit is None, another matching pattern or the `Config` sets it.

    Attributes:
        pattern: The names of the topics, with the wildcards `*`, `?` and `[…]` of a shell.
        records: Number of records per topic, at least 1.
        size: Bytes of records per topic, at least 1.
        age: Seconds after which a record is removed. 0: no limit.
    """

    pattern: str = attrs.field(converter=_text)
    records: int | None = attrs.field(default=None, converter=_whole)
    size: int | None = attrs.field(default=None, converter=_size)
    age: float | None = attrs.field(default=None, converter=to_seconds)


@attrs.define(frozen=True)
class SetRetention(Request[bool]):
    """Set a retention rule on all servers of the quorum, overriding their `Config`.

    Only the leader accepts this. Returns True. To remove a rule, send a rule with the same pattern and no limits.

    Raises:
        NotLeader, NoQuorum: The rule was not set.
        InvalidRequest: The rule is not valid, or a server runs a version without support for such rules.
    """

    retention: Retention
    timeout: float | None = attrs.field(default=None, converter=to_seconds)


@attrs.define(frozen=True)
class DeleteTopics(Request[bool]):
    """Delete all records of these topics on every server of the quorum.

    This includes records that a handler has not handled yet. If a topic gets new records later, its sequence numbers continue.

    Only the leader accepts this. Returns True. Raises the same errors as `SetRetention`.
    """

    topics: Sequence[str] = attrs.field(converter=_names)
    timeout: float | None = attrs.field(default=None, converter=to_seconds)


@attrs.define(frozen=True)
class DeadLetters(Request["LetterPage"]):
    """List the dead letters in this node's buffer, the latest first.

    Returns a LetterPage. Raises InvalidRequest.

    Attributes:
        topic: Only letters for records of this topic. None: letters for all topics.
        limit: Maximum number of letters, 1 to 1000.
        before: Only letters with a lower number than this. To get the next page, pass `LetterPage.next`.
    """

    harmless = True

    topic: str | None = attrs.field(default=None, converter=_name)
    limit: int = attrs.field(default=100, converter=_count)
    before: int | None = attrs.field(default=None, converter=_whole)
    timeout: float | None = attrs.field(default=None, converter=to_seconds)


@attrs.define(frozen=True)
class Requeue(Request["Published"]):
    """Publish the record of a dead letter to its topic again.

    Returns Published with the new `seq`. Every node's handler receives the record, even a handler that has handled it before. If you
    requeue a letter again within a minute, the record is not published again, and you get the same `seq`.

    Raises InvalidRequest for an unknown letter, and the errors of `Publish`.
    """

    letter: int = attrs.field(converter=_count)
    timeout: float | None = attrs.field(default=None, converter=to_seconds)


@attrs.define(frozen=True)
class Here:
    """Wraps a request from another node, which this node must not forward again."""

    message: Any


@attrs.define(frozen=True)
class GetAddresses(Request[dict[str, str]]):
    """Return the addresses that other nodes dial.

    The reply is a dict with the keys raft, gossip, mgmt, http and grpc.
    """


@attrs.define(frozen=True)
class GetFailure(Request[CoterieError | None]):
    """Return the error with which the node has failed, None while it serves."""

    harmless = True


NodeRequest = (
    Publish
    | PublishMany
    | Apply
    | Write
    | Read
    | Join
    | Leave
    | Status
    | Subscribe
    | RegisterHandler
    | TransferLeadership
    | SetRetention
    | DeleteTopics
    | DeadLetters
    | Requeue
    | Here
)


# -- replies ----------------------------------------------------------------------------------------------------------------------


@attrs.define(slots=True)
class Published:
    """The record was published.

    Attributes:
        seq: The record's sequence number in its topic, counting from 1. It is the same on every node. With acks="leader" it is 0,
            because it is not known yet.
        index: The Raft index of the log entry with the record.
    """

    topic: str
    seq: int
    index: int


@attrs.define(slots=True)
class Applied:
    """A command was applied.

    Attributes:
        index: The number of the command, counting from 1. It is the same on every node.
        result: What `handle_apply` returned. b"" if it returned None.
    """

    index: int
    result: bytes


@attrs.define(slots=True)
class PublishedMany:
    """The records were published, with sequence numbers `first_seq` to `last_seq`.

    With acks="leader", both numbers are 0, because they are not known yet.

    Attributes:
        index: The Raft index of the log entry with the records.
    """

    topic: str
    first_seq: int
    count: int
    index: int

    @property
    def last_seq(self) -> int:
        """The sequence number of the last record, 0 if it is not known yet."""
        return self.first_seq + self.count - 1 if self.first_seq else 0


@attrs.define(frozen=True)
class Joined:
    """The server `id` is a voter at `raft_addr` (host:port)."""

    id: str
    raft_addr: str


@attrs.define(frozen=True)
class Left:
    """The server `id` was removed from the quorum."""

    id: str


@attrs.define(frozen=True)
class MemberStatus:
    """A member in the status.

    Attributes:
        state: alive, suspect, failed, left, or unknown (in the quorum, but never seen in gossip).
        suffrage: voter, learner or none.
        addr: Gossip address.
        meta: Gossip metadata.
        raft_addr: Raft address in the quorum.
        match_index: Index of the last log entry that the member has confirmed to the leader. None if unknown.
        last_contact: Seconds since the member last answered the leader. None if unknown.
    """

    id: str
    addr: str
    meta: dict[str, str]
    state: str = "alive"
    suffrage: str = "none"
    raft_addr: str = ""
    match_index: int | None = None
    last_contact: float | None = None


@attrs.define(frozen=True)
class TopicStatus:
    """A topic in the status.

    Attributes:
        seq: Sequence number of the last record.
        delivered: Sequence number of the last record that this node's handler has handled. Without a main handler, it is the last
            record that all of the node's functions for topics have handled.
        retained_from: Sequence number of the oldest record in the buffer.
        acked: {node id: sequence number of the last record that the node has acknowledged}. Only the leader knows these numbers.
        size: Bytes of records in the buffer.
        retention: The limits that apply to the topic on this node.
    """

    topic: str
    seq: int
    delivered: int
    retained_from: int = 1
    acked: dict[str, int] = attrs.field(factory=dict)
    size: int = 0
    retention: Retention | None = None


@attrs.define(frozen=True)
class RosterMember:
    """A member in the roster, which lists the members for go-cluster's nodes.

    The roster is stored in the Raft log.

    Attributes:
        meta: Gossip metadata. None if a Go node wrote none.
    """

    id: str
    addr: str
    meta: dict[str, str] | None = attrs.field(factory=dict)


@attrs.define(frozen=True)
class Failing:
    """A record that the handler of `node` fails to handle.

    Later records of its topic wait on that node.

    Attributes:
        attempts: How often the handler has failed to handle the record.
        error: The latest exception of the handler.
        waiting: Why the dead letter for the record is not published yet. "" if the handler will get the record again.
        seconds: How long the topic has waited, since the handler first failed on the record.
    """

    node: str
    topic: str
    seq: int
    attempts: int
    error: str
    waiting: str = ""
    seconds: float = 0.0


@attrs.define(frozen=True)
class DeadLetter:
    """A record that a handler has failed to handle too often.

    Attributes:
        letter: The number of the letter, which is its `seq` in the dead-letter topic.
        time: When the letter was written, in seconds since the epoch.
        topic, seq, index, data, headers: The values of the original record.
        published: When the record was published, in seconds since the epoch.
        node: The node whose handler failed. For a handler with a name, the first of them.
        attempts: How often the handler failed.
        reason: Type and text of the last exception.
        handler: The name of the handler. "" for the main one.
    """

    letter: int
    time: float
    topic: str
    seq: int
    index: int
    published: float
    node: str
    attempts: int
    reason: str
    data: bytes
    headers: dict[str, str] = attrs.field(factory=dict)
    handler: str = ""


@attrs.define(frozen=True)
class LetterPage:
    """A page of dead letters, the latest first.

    Attributes:
        next: The `DeadLetters.before` of the next page. None if there are no older letters.
    """

    letters: tuple[DeadLetter, ...]
    next: int | None = None


@attrs.define(frozen=True)
class Durations:
    """Durations of an operation since the node started.

    For the mean over an interval, compare the values at its start and its end.

    Attributes:
        count: Number of operations.
        seconds: The sum of their durations.
    """

    count: int = 0
    seconds: float = 0.0


@attrs.define(frozen=True)
class JobRun:
    """A run of a job in the status. Times are in seconds since the epoch.

    Attributes:
        due: When the run was due.
        attempt: 2 if it was repeated.
        ended: None while it runs.
        outcome: `running`, `succeeded`, `failed`, or `skipped` because an earlier run had not ended. If the process has ended:
            `interrupted` if another one will repeat the run, else `stopped` or `abandoned`.
            By an operator: `requested` until a process has the run, or `cancelled`.
        text: The exception of a failed run.
        pid: The id of its process on the host of `node`. None while it is requested.
        cancelled: An operator has asked its function to stop.
    """

    due: float
    attempt: int
    node: str
    started: float
    ended: float | None
    outcome: str
    text: str = ""
    pid: int | None = None
    cancelled: bool = False


@attrs.define(frozen=True)
class JobStatus:
    """A job in the status. Times are in seconds since the epoch.

    Attributes:
        schedule: Such as `every 1h`. It remains after the last process that registered the job has ended.
        processes: Number of processes that run the job when it is due.
        next: The next due time. None if no process registers the job, or if it is paused or always runs.
        last_success: When the last successful run ended.
        last_outcome: The outcome of the latest run. "" if there was none.
        runs: The latest runs, the latest first.
        others: {another schedule that a process has registered earlier: that process's node}.
        failures: Runs that have failed or were abandoned since the last success.
        overdue: The current run takes unusually long, and may hang.
        outcomes: {outcome: number of finished runs}.
    """

    name: str
    schedule: str = ""
    processes: int = 0
    next: float | None = None
    last_success: float | None = None
    last_outcome: str = ""
    runs: tuple[JobRun, ...] = ()
    others: dict[str, str] = attrs.field(factory=dict)
    paused: bool = False
    failures: int = 0
    overdue: bool = False
    outcomes: dict[str, int] = attrs.field(factory=dict)


@attrs.define(frozen=True)
class TaskQueueStatus:
    """The tasks of one function in the status.

    Attributes:
        waiting: Tasks that are due, and wait for a slot or for an earlier task of their key.
        delayed: Tasks that are not due yet, including those that wait for a retry.
        failed: Tasks that have failed for good, until somebody retries or deletes them.
        oldest: Seconds for which the oldest waiting task has been due. None if none waits.
        workers: Number of processes that run this task.
        slots: How many of these tasks can run at a time, by `concurrency` and `limit`.
        succeeded, dropped: Since the first task: those that succeeded, and failed ones that were dropped for lack of space.
        queue: The queue to which the function belongs.
        priority: That of the task that starts next.
        expired: Since the first task: those that were cancelled because they did not start in time.
        progress: How far the running tasks are on average, from 0 to 1. None if none has reported a total.
        held: Waiting tasks behind an earlier task of their key.
        overdue, frozen: Calls past their `timeout` that still run: in a thread, and in a process that doesn't answer.
        suspects: Tasks whose processes have ended repeatedly, and that run alone.
        cut_off: Tasks that stops have cut off repeatedly.
        undecodable: Tasks that a worker has handed back because it can't decode them.
        options, functions: How many different sets of options and different functions the workers have. More than one is a warning.
    """

    name: str
    waiting: int = 0
    delayed: int = 0
    running: int = 0
    failed: int = 0
    oldest: float | None = None
    workers: int = 0
    slots: int = 0
    paused: bool = False
    succeeded: int = 0
    dropped: int = 0
    queue: str = "default"
    priority: int = 0
    expired: int = 0
    progress: float | None = None
    held: int = 0
    overdue: int = 0
    frozen: int = 0
    suspects: int = 0
    cut_off: int = 0
    undecodable: int = 0
    options: int = 0
    functions: int = 0


@attrs.define(frozen=True)
class CacheUsage:
    """One cache in the status, with its number of keys and their bytes."""

    name: str
    keys: int = 0
    used: int = 0


@attrs.define(frozen=True)
class CacheStatus:
    """All caches together, on the node that has answered. Only the leader has keys.

    Attributes:
        used: Bytes of keys, values and bookkeeping.
        limit: The setting `cache_size`.
        hits, misses: Keys that reads have found or not, since this node started.
        evictions, expired: Keys that were removed for lack of space, or by their `ttl`, since this node started.
        caches: The 100 largest caches.
        old_nodes: The nodes whose version keeps the cache off.
    """

    keys: int = 0
    used: int = 0
    limit: int = 0
    hits: int = 0
    misses: int = 0
    evictions: int = 0
    expired: int = 0
    caches: tuple[CacheUsage, ...] = ()
    old_nodes: tuple[str, ...] = ()


@attrs.define(frozen=True)
class BroadcastStatus:
    """The broadcasts of one node, since it started.

    Attributes:
        listeners: Pairs of a process and a name to which it listens.
        sent, delivered: Messages from the node's processes, and copies for them.
        dropped: Copies that the node or its processes have dropped.
    """

    node: str
    listeners: int = 0
    sent: int = 0
    delivered: int = 0
    dropped: int = 0


@attrs.define(frozen=True)
class ClusterStatus:
    """The state of the cluster as the node `answered_by` sees it.

    Attributes:
        healthy: True if there is a leader, a quorum of voters is alive and has free disk space, and no second cluster exists.
        warnings: Other problems, such as a failed voter while the others still form a quorum, or a handler that raises errors.
        seeds: {seed: result of the last attempt to reach it}, for the seeds of the node that received the request.
        failing: Records that handlers fail to handle, on `answered_by` and on the node that received the request.
        dead_letters: {topic: number of dead letters since `answered_by` started}.
        topics: The first 10,000 topics in alphabetical order.
        topics_left_out: Number of topics that are missing in `topics`.
        may_fail: How many more voters may fail before the cluster stops accepting writes. This and `silent` are None if a node of an
            older version has answered.
        silent: Voters that do not answer. The leader notices this earlier than gossip, so their `state` may still be alive.
        commits: Time from packing records to their commit. Only the leader measures it.
        syncs: Time of the synced transactions of the Raft log, on the disk of `answered_by`.
        jobs: All jobs, as the node that received the request knows them.
        tasks: The queue of each task, sorted by name.
        notices: Past events that leave nothing to wait for, such as the restart of a killed node. Each stays for 15 minutes.
        cache: The cache. None if a node of an older version has answered.
        broadcasts: The nodes that have used broadcasts. Only the leader knows the others, a second late.
    """

    healthy: bool
    term: int
    leader_id: str
    leader_addr: str
    members: tuple[MemberStatus, ...]
    warnings: tuple[str, ...] = ()
    answered_by: str = ""
    role: str = ""
    commit_index: int = 0
    applied_index: int = 0
    last_index: int = 0
    topics: tuple[TopicStatus, ...] = ()
    topics_left_out: int = 0
    dropped: dict[str, int] = attrs.field(factory=dict)
    seeds: dict[str, str] = attrs.field(factory=dict)
    roster: tuple[RosterMember, ...] = ()
    failing: tuple[Failing, ...] = ()
    dead_letters: dict[str, int] = attrs.field(factory=dict)
    may_fail: int | None = None
    silent: tuple[str, ...] | None = None
    commits: Durations = attrs.field(factory=Durations)
    syncs: Durations = attrs.field(factory=Durations)
    jobs: tuple[JobStatus, ...] = ()
    tasks: tuple[TaskQueueStatus, ...] = ()
    notices: tuple[str, ...] = ()
    cache: CacheStatus | None = None
    broadcasts: tuple[BroadcastStatus, ...] = ()


NO_LEADER: Final = "no leader is known"  # the reason why a node without a leader is not ready


class Condition(NamedTuple):
    """The state of a node.

    Attributes:
        state: starting, running, stalled (its disk does not answer), waiting (it has not caught up since it started, or needs state
            that its leader cannot send), failed (it has stopped serving and must be restarted) or stopping.
        reason: Why the node is in that state. For a running node, a problem that does not keep it from serving, or "".
    """

    state: str
    reason: str = ""


# -- events -----------------------------------------------------------------------------------------------------------------------


@attrs.define(frozen=True)
class Event:
    """The base class of all events.

    Attributes:
        time: When the event happened, in seconds since the epoch.
        term: The latest Raft term that this node knew at that time.
        current: True if the event repeats the current state for a listener that is new or has missed events.
    """

    time: float
    term: int
    current: bool = attrs.field(default=False, kw_only=True)


@attrs.define(frozen=True)
class LeaderChanged(Event):
    """The leader or its term has changed.

    Attributes:
        leader_id: The leader's id. "" if there is no leader.
        leader_addr: The leader's management address. "" if it is unknown.
    """

    leader_id: str = ""
    leader_addr: str = ""


@attrs.define(frozen=True)
class ElectionStart(Event):
    """The leader was lost or replaced, or this node has started an election.

    An `ElectionEnd` follows once a leader is known.
    """


@attrs.define(frozen=True)
class ElectionEnd(Event):
    """The election is over, and the leader is known."""

    leader_id: str = ""
    leader_addr: str = ""


@attrs.define(frozen=True)
class MemberEvent(Event):
    """The base class of events about a member.

    Attributes:
        addr: The member's gossip address.
    """

    member_id: str = ""
    addr: str = ""


@attrs.define(frozen=True)
class MemberJoin(MemberEvent):
    """A member has joined or returned."""


@attrs.define(frozen=True)
class MemberLeave(MemberEvent):
    """A member has left the cluster by itself."""


@attrs.define(frozen=True)
class MemberFailed(MemberEvent):
    """A member no longer answers, and did not leave by itself."""


@attrs.define(frozen=True)
class EventsMissed(Event):
    """`count` events were dropped, because the listener's queue was full.

    With `Subscribe.replay`, the current state follows.
    """

    count: int = 0


@attrs.define(frozen=True)
class ReplicationGap(Event):
    """Records were removed before this node delivered them.

    This node's handler will never receive them.

    Attributes:
        topic: The topic of the records. "" if it is unknown, which can happen after a snapshot from a go-cluster leader.
        first_missing, last_missing: Sequence numbers of the first and last missing record.
        first_index, last_index: If the topic is unknown: the Raft indexes of the first and last log entry whose records are missing.
            Otherwise 0.
    """

    topic: str = ""
    first_missing: int = 0
    last_missing: int = 0
    first_index: int = 0
    last_index: int = 0


@attrs.define(frozen=True)
class DeadLettered(Event):
    """A record has become a dead letter. Every node reports this event.

    The handler of `node` failed too often on record `seq` of `topic`. `letter` is the number of the dead letter.
    """

    topic: str = ""
    seq: int = 0
    node: str = ""
    reason: str = ""
    letter: int = 0


@attrs.define(frozen=True)
class LeaderInfo:
    """A leader, as passed to the callbacks in `Config`.

    Attributes:
        addr: The leader's management address. "" if it is unknown.
    """

    id: str
    addr: str
    term: int
