"""The requests to a node, and their replies. `status` has the reply to Status."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Literal, TypedDict, TypeVar

import attrs

from coterie.actors.errors import CoterieError
from coterie.actors.messages.fields import (
    Acks,
    Consistency,
    Each,
    StartAt,
    Unfit,
    as_acks,
    as_consistency,
    as_count,
    as_each,
    as_handler_name,
    as_headers,
    as_id,
    as_name,
    as_names,
    as_records,
    as_size,
    as_start_at,
    as_switch,
    as_text,
    as_whole,
    to_seconds,
)
from coterie.actors.messages.status import ClusterStatus, Retention
from coterie.actors.runtime.arguments import plain
from coterie.actors.runtime.durations import Duration

if TYPE_CHECKING:
    from uuid import UUID

Reply_co = TypeVar("Reply_co", covariant=True)
_LOCAL = {"local": True}  # This metadata marks a field that `process.codec` does not send.


class Request[Reply_co]:
    """The base class of what a node accepts. Its parameter is the type of the reply.

    Attributes:
        harmless: The request changes nothing, so the next node may get it again if the connection ends.
        _shown_as: What errors call it, if users don't know the name of its class.
    """

    __slots__ = ()
    harmless: ClassVar[bool] = False
    _shown_as: ClassVar[str] = ""


def shown_name(message: object) -> str:
    """Return what an error calls a message."""
    return getattr(type(message), "_shown_as", "") or type(message).__name__


# -- requests ---------------------------------------------------------------------------------------------------------------------


@attrs.define(slots=True, init=False)
class Publish(Request["Published"]):
    """Publish `data` on `topic` to every node. Returns Published.

    Attributes:
        topic: 1 to 255 bytes of UTF-8.
        data: Up to `Config.max_payload` bytes. Bytes are sent as they are, and everything else as JSON, as in `Cluster.publish`.
        acks: When to answer. "quorum": a quorum has the record on disk. "leader": the leader has the record on disk. If the leader fails
            right after that, the record can be lost. "all": a quorum has the record on disk, and every live member has acknowledged it.
            A member that fails or joins in the meantime doesn't delay the answer. Don't publish with "all" in a handler, because the
            handler would wait for itself.
        message_id: If you retry with the same id on the same topic, the record is published only once, and you get the first `seq`. The
            cluster remembers an id for at least a minute, so a retry after more than 60 s may publish the record twice.
            With an id, "leader" waits for the quorum.
        timeout: Seconds to wait for the answer. None: `Config.request_timeout`.
        class_name: The class of the value that `data` encodes, which coterie sets.
        told: The id of a handler's `tell`, which coterie sets.
        accepted: Whether a `tell` or stored work sends it, which coterie sets. A full position doesn't refuse it then.
        uses_reserve: Whether it may use `disk_reserve`, which coterie sets when it repeats a publish of stored work.

    Raises:
        NoQuorum, Overloaded: The record was not published.
        IdConflict: The topic has a record with this `message_id` and other data. This record was not published.
        Indeterminate: The outcome is unknown.
        NotDelivered: The record was published, but not all members have acknowledged it. Only with acks="all".
    """

    topic: str
    data: Any
    acks: Acks = "quorum"
    message_id: str | None = None
    headers: dict[str, str] | None = None
    timeout: float | None = None
    class_name: str = attrs.field(default="", eq=False, repr=False)
    told: str = attrs.field(default="", eq=False, repr=False)
    accepted: bool = attrs.field(default=False, kw_only=True, eq=False, repr=False)
    uses_reserve: bool = attrs.field(default=False, kw_only=True, eq=False, repr=False)

    def __init__(
        self,
        topic: str,
        data: object,
        acks: Acks = "quorum",
        message_id: str | UUID | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
        class_name: str = "",
        told: str = "",
        *,
        accepted: bool = False,
        uses_reserve: bool = False,
    ) -> None:
        # Converters of attrs would cost five calls for each record.
        self.topic = topic if topic.__class__ is str else plain(topic)
        self.data = data
        self.class_name = class_name
        self.told = told
        self.accepted = accepted
        self.uses_reserve = uses_reserve
        self.acks = acks if acks.__class__ is str else plain(acks)
        self.message_id = None if message_id is None else as_id(message_id)
        self.headers = None if headers is None else as_headers(headers)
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
        self.session = None if session is None else as_id(session)
        self.number = None if number is None else as_whole(number)
        self.timeout = None if timeout is None else to_seconds(timeout)


@attrs.define(slots=True)
class PublishMany(Request["PublishedMany"]):
    """Publish several records on `topic`, all or none. Returns PublishedMany.

    The records get consecutive sequence numbers. They have no message ids, so a retry after Indeterminate may publish all of them again.

    Attributes:
        data: 1 to 65,536 records of up to `Config.max_payload` bytes each. All records together may have 1 MiB, or `max_payload` bytes
            if that is more. Each is a value as for `Publish`.
        topic, acks, timeout, told, accepted, uses_reserve: See `Publish`.
        class_names: The class of each record, or one for all, which coterie sets.
        trace: Trace headers, which the node sets.

    Raises:
        InvalidRequest, PayloadTooLarge: No record was published.
        NoQuorum, Overloaded, Indeterminate, NotDelivered: See `Publish`.
    """

    topic: str = attrs.field(converter=as_text)
    data: Sequence[Any] = attrs.field(converter=as_records)
    acks: Acks = attrs.field(default="quorum", converter=as_acks)
    timeout: float | None = attrs.field(default=None, converter=to_seconds)
    trace: dict[str, str] | None = None
    class_names: Sequence[str] = attrs.field(default=(), kw_only=True, eq=False, repr=False)
    told: str = attrs.field(default="", kw_only=True, eq=False, repr=False)
    accepted: bool = attrs.field(default=False, kw_only=True, eq=False, repr=False)
    uses_reserve: bool = attrs.field(default=False, kw_only=True, eq=False, repr=False)


@attrs.define(frozen=True)
class Write(Request[bytes]):
    """Run `handle_write(op, data)` on the leader. Returns bytes.

    Raises:
        HandlerFailed: `handle_write` raised an error.
        NoQuorum: The write was not carried out.
        Indeterminate: The outcome is unknown.
    """

    op: str = attrs.field(converter=as_text)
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

    op: str = attrs.field(converter=as_text)
    data: bytes = b""
    timeout: float | None = attrs.field(default=None, converter=to_seconds)
    consistency: Consistency | None = attrs.field(default=None, converter=as_consistency)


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

    id: str = attrs.field(converter=as_text)
    raft_addr: str = attrs.field(default="", converter=as_text)
    timeout: float | None = attrs.field(default=None, converter=to_seconds)
    by: str = attrs.field(default="", kw_only=True, eq=False)


@attrs.define(frozen=True)
class Leave(Request["Left"]):
    """Remove the server `id` from the quorum.

    Only the leader accepts this. Returns Left. A leader that has to remove itself first transfers its leadership.

    Attributes:
        by: Where the request came from, for the log. "" for the application.
    """

    id: str = attrs.field(converter=as_text)
    timeout: float | None = attrs.field(default=None, converter=to_seconds)
    by: str = attrs.field(default="", kw_only=True, eq=False)


@attrs.define(frozen=True)
class Status(Request[ClusterStatus]):
    """Return the ClusterStatus.

    Attributes:
        local: Return this node's own view, without asking the leader.
    """

    harmless = True

    local: bool = attrs.field(default=False, converter=as_switch)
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
    capacity: int = attrs.field(default=1024, converter=as_count)
    replay: bool = attrs.field(default=True, converter=as_switch)
    past: bool = attrs.field(default=False, converter=as_switch)


class RegisterOptions(TypedDict, total=False):
    """The keywords that `register` and `@cluster.actor` pass to `RegisterHandler`."""

    start_at: StartAt | None
    topics: str | None
    type: Any
    args: Sequence[Any]
    kwargs: Mapping[str, Any] | None
    grace: Duration | None
    strict: bool
    unfit: Unfit
    concurrency: int | None
    backoff: Duration | None
    max_backoff: Duration | None
    row_budget: int | str | None
    history: Duration | None
    history_budget: int | str | None
    keep: Duration | None
    timeout: Duration | None


def _or_empty(kwargs: Mapping[str, Any] | None) -> Mapping[str, Any]:
    return {} if kwargs is None else kwargs


@attrs.define(frozen=True)
class RegisterHandler(Request[bool]):
    """Deliver to the running actor `ref`. Returns True.

    The handler replaces an earlier one with the same name. If `name`, `each`, `start_at` or `topics` is None, the handler's attribute
    `handler_name`, `each`, `start_at` or `handler_topics` applies. See `HandlerActor`.

    Any other pykka actor needs `topics`, and gets each record in `on_receive`. So does a `HandlerActor` with `type`. The rules are those of
    `Cluster.on`, including `each="cluster"`, which requires a `name`. Otherwise the default name is that of the class, with the topics.

    If `ref` is a class, the cluster runs one instance of it. With `each="key"`, it runs one for each key.

    Attributes:
        type: The type of these messages, such as a dataclass. None: bytes.
        args, kwargs: If `ref` is a class, the arguments of its constructor.
        grace: How long the next actor waits for one that stops, including its `on_stop`. None: 10 s.
        strict: Whether a failing message or record keeps its place until it returns, or raises a deliberate error. With False,
            a tell, a timer or a record that has begun no step or ask becomes a dead letter after `Config.repl_attempts` attempts.
            So does every record with `each="process"`.
        unfit: "letter" makes a dead letter of a message that the actor can't take, unless that has begun a step or an ask.
            It also drops a signal's value that doesn't fit its type.
            With "wait", such a message is retried like any other, so it waits for a deploy, and blocks later ones.
            None: "wait" for a class, and "letter" for a running actor.
        concurrency: With `each="key"`, how many calls run at a time in this process. None: 16 threads, or 1,000 coroutines.
        backoff: For a class, the pause before the first retry. It doubles, and has jitter. None: `Config.repl_retry`.
        max_backoff: For a class, the longest pause before a retry. None: ten minutes, or `backoff` if that is longer.
        row_budget: For a class with rows, the size that those of all its keys may have, such as "10GiB". None: 1 GiB.
        history: For a class, how long the cluster keeps a record of each finished message, such as "7d". None: it keeps no history.
        history_budget: The size of that history, beyond which the oldest records go. None: 256 MiB.
        keep: For a class, how long a `message_id` and its reply last after their message has ended. None: the id lasts 20 hours from
            its first use, and the reply ten minutes.
        timeout: For an `AsyncClusterActor`, the time after which a call is cancelled, and has failed. None: no limit.

    Raises:
        InvalidRequest: `ref` is not a running handler, or a value is not valid.
    """

    ref: Any
    name: str | None = attrs.field(default=None, converter=as_handler_name)
    each: Each | Literal["cluster", "key"] | None = attrs.field(default=None, converter=as_each)
    start_at: StartAt | None = attrs.field(default=None, converter=as_start_at)
    topics: str | None = attrs.field(default=None, converter=as_name)
    type: Any = attrs.field(default=None, kw_only=True)
    args: Sequence[Any] = attrs.field(default=(), kw_only=True, repr=False, hash=False, metadata=_LOCAL)
    kwargs: Mapping[str, Any] = attrs.field(factory=dict, kw_only=True, converter=_or_empty, repr=False, hash=False, metadata=_LOCAL)
    grace: float | None = attrs.field(default=None, kw_only=True, converter=to_seconds, metadata=_LOCAL)
    strict: bool = attrs.field(default=True, kw_only=True, metadata=_LOCAL)
    unfit: Unfit | None = attrs.field(default=None, kw_only=True, metadata=_LOCAL)
    concurrency: int | None = attrs.field(default=None, kw_only=True, metadata=_LOCAL)
    backoff: float | None = attrs.field(default=None, kw_only=True, converter=to_seconds, metadata=_LOCAL)
    max_backoff: float | None = attrs.field(default=None, kw_only=True, converter=to_seconds, metadata=_LOCAL)
    row_budget: int | None = attrs.field(default=None, kw_only=True, converter=as_size, metadata=_LOCAL)
    history: float | None = attrs.field(default=None, kw_only=True, converter=to_seconds, metadata=_LOCAL)
    history_budget: int | None = attrs.field(default=None, kw_only=True, converter=as_size, metadata=_LOCAL)
    keep: float | None = attrs.field(default=None, kw_only=True, converter=to_seconds, metadata=_LOCAL)
    timeout: float | None = attrs.field(default=None, kw_only=True, converter=to_seconds, metadata=_LOCAL)
    # The library sets this for a handler that continues. It maps each topic to the seq of its next record.
    seen: dict[str, int] | None = attrs.field(default=None, kw_only=True)
    # The library sets this if the node gets the registration late. It is the time of the registration, in seconds since the epoch.
    since: float | None = attrs.field(default=None, kw_only=True)
    # The library sets this for a topic function, to distinguish it from another function with the same name.
    function: str | None = attrs.field(default=None, kw_only=True)
    # The library sets this, so that the position holds its records after the process has ended. A process of 0.11.0 doesn't.
    holds: bool = attrs.field(default=False, kw_only=True, eq=False, repr=False)
    # The library sets this if `strict` applies to the handler's records. A process of 0.11.0 doesn't send it, and so keeps its own rule.
    keeps_order: bool = attrs.field(default=False, kw_only=True)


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

    id: str | None = attrs.field(default=None, converter=as_name)
    timeout: float | None = attrs.field(default=None, converter=to_seconds)
    by: str = attrs.field(default="", kw_only=True, eq=False)


@attrs.define(frozen=True)
class SetRetention(Request[bool]):
    """Set a retention rule on all servers of the quorum, overriding their `Config`.

    Only the leader accepts this. Returns True. To remove a rule, send a rule with the same pattern and no limits.

    Raises:
        NotLeader, NoQuorum: The rule was not set.
        InvalidRequest: The rule is not valid.
    """

    retention: Retention
    timeout: float | None = attrs.field(default=None, converter=to_seconds)


@attrs.define(frozen=True)
class DeleteTopics(Request[bool]):
    """Delete all records of these topics on every server of the quorum.

    This includes records that a handler has not handled yet. If a topic gets new records later, its sequence numbers continue.

    Only the leader accepts this. Returns True. Raises the same errors as `SetRetention`.
    """

    topics: Sequence[str] = attrs.field(converter=as_names)
    timeout: float | None = attrs.field(default=None, converter=to_seconds)


@attrs.define(frozen=True)
class DeadLetters(Request["LetterPage"]):
    """List the dead letters in this node's buffer, the latest first.

    Returns a LetterPage. Raises InvalidRequest.

    Attributes:
        topic: Only letters for records of this topic, or of the actor with this name. None: letters for all topics.
        limit: Maximum number of letters, 1 to 1000.
        before: Only letters with a lower number than this. To get the next page, pass `LetterPage.next`.
    """

    harmless = True

    topic: str | None = attrs.field(default=None, converter=as_name)
    limit: int = attrs.field(default=100, converter=as_count)
    before: int | None = attrs.field(default=None, converter=as_whole)
    timeout: float | None = attrs.field(default=None, converter=to_seconds)


@attrs.define(frozen=True)
class Requeue(Request["Published"]):
    """Publish the record of a dead letter to its topic again.

    Returns Published with the new `seq`. Every node's handler receives the record, even a handler that has handled it before. If you
    requeue a letter again within a minute, the record is not published again, and you get the same `seq`.

    An actor's letter is requeued at most once, however late you repeat this. Its `seq` is 0 if it returns to a mailbox, or if this node
    doesn't find the new record within seconds. A letter that 0.7.0 has written can be sent again if you have requeued it before the
    upgrade, or while its actor didn't take its topic.

    Raises InvalidRequest for an unknown letter, and the errors of `Publish`.

    Attributes:
        by: The caller, for the log.
        explains: For the management API, whose answer says why nothing was sent.
    """

    letter: int = attrs.field(converter=as_count)
    timeout: float | None = attrs.field(default=None, converter=to_seconds)
    by: str = attrs.field(default="", eq=False, repr=False, kw_only=True)
    explains: bool = attrs.field(default=False, eq=False, repr=False, kw_only=True, metadata={"local": True})


@attrs.define(frozen=True)
class Operate(Request[bytes]):
    """Call one of `management.actor_routes`. The fields and the reply are JSON."""

    route: str
    fields: bytes
    timeout: float | None = attrs.field(default=None, converter=to_seconds)
    by: str = ""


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
    | Operate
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
        result: The value that `handle_apply` returned. b"" if it returned None.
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
        key: For a message to an actor with keys, its key.
        method: The method of an actor that the message calls, or else the class of an actor's message.
        arguments: Those of that method, as text such as `cents=500`. None if the message calls no method.
        fate: For the letter of an actor, or of a record that doesn't fit its function: "open", "dismissed", "requeued",
            "outdated" (its timer was replaced), or "unkept" (only the topic has it).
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
    key: str = ""
    method: str = ""
    arguments: str | None = None
    # Comparisons ignore the fate, because a letter stays the same letter when it is requeued.
    fate: str = attrs.field(default="", eq=False)

    @property
    def is_open(self) -> bool:
        """Whether the cluster keeps this letter until somebody requeues or dismisses it."""
        return self.fate == "open"


@attrs.define(frozen=True)
class LetterPage:
    """A page of dead letters, the latest first.

    Attributes:
        next: The `DeadLetters.before` of the next page. None if there are no older letters.
    """

    letters: tuple[DeadLetter, ...]
    next: int | None = None
