"""The messages to and from the Raft actor."""

from __future__ import annotations

from collections.abc import Callable
from typing import IO, TYPE_CHECKING, Any, Literal, NamedTuple

import attrs

from coterie.actors.messages import TransferLeadership
from coterie.actors.runtime import LightFuture, Ref
from coterie.proto.raft_messages import LogEntry, Request, Response, RpcError, SnapshotRequest
from coterie.transport.raft_server import ReplyHandle

if TYPE_CHECKING:
    from collections.abc import Sequence

    from coterie.actors.raft.ready import SnapshotToken


@attrs.define(eq=False)
class Propose:
    """Ask the Raft actor to append `data` as one entry.

    Attributes:
        context: Any object. The Raft actor returns it with the entry in `Committed`, in `Appended` if `want_appended` is set, or in
            `ProposalsFailed`. Without a context, the reply to an `ask` is the index of the committed entry.
        term: Refuse the proposal with NotLeader if the current term differs. This keeps proposals in order. 0 accepts any term.
        extensions: Extra data that is stored with the entry: the context of a trace.
        needs_room: Refuse the proposal with DiskFull while too many voters are short of disk space. False for requests that free space.
    """

    data: bytes
    context: Any = None
    want_appended: bool = False
    term: int = 0
    extensions: bytes | None = None
    needs_room: bool = False


@attrs.define(eq=False)
class Committed:
    """Tells the publisher which entries are committed, in log order without gaps.

    The publisher sends `EntriesApplied` when it has applied entries. The Raft actor limits how many entries may be waiting.

    Attributes:
        entries: Pairs of an entry and the context of its proposal. The context is None if this leader did not propose the entry.
    """

    entries: Sequence[tuple[LogEntry, Any]]


@attrs.define(eq=False)
class EntriesApplied:
    """Tells the Raft actor that the state machine has applied the log up to `index`."""

    index: int


class AnnounceCommit:
    """Tells a leader to send its commit index now: a caller waits for followers."""


@attrs.define(eq=False)
class Appended:
    """Tells the publisher that these proposals are on the leader's own disk.

    Attributes:
        items: Pairs (context, index).
    """

    items: list[tuple[Any, int]]


@attrs.define(eq=False)
class ProposalsFailed:
    """Tells the publisher that these proposals have failed.

    Attributes:
        error: NotLeader if the proposals are not in the log, Indeterminate if another leader may still commit them.
    """

    contexts: list[Any]
    error: Exception


@attrs.define(frozen=True)
class ChangeQuorum:
    """Ask the Raft actor to change the quorum. The reply is True.

    Attributes:
        kind: One of
            "join": Add a learner, and make it a voter when it has caught up.
            "learn": Add a learner.
            "promote": Make a learner a voter when it has caught up.
            "leave": Remove a server.
            "move": Change the address of a server.
            "park": Change it to `address` without asking there. See `configurations.PARKED`.
    """

    kind: Literal["join", "learn", "promote", "leave", "move", "park"]
    id: str
    address: str = ""
    deadline: float = 0.0  # The deadline is in monotonic seconds.


@attrs.define(frozen=True)
class TakeOver:
    """Tell the Raft actor to replace a live leader that does not serve this node.

    Has no effect if this node must not campaign.
    """

    leader_id: str
    reason: str = "is a node of go-cluster, and publishes waited"  # In the log message, this text follows the leader's id.


@attrs.define(frozen=True)
class SetMayLead:
    """Tell the Raft actor whether this node is fit to lead. See `Node.may_lead`."""

    may_lead: bool


@attrs.define(frozen=True)
class Bootstrap:
    """Tell the Raft actor to form a new cluster, unless it already has Raft state.

    Attributes:
        servers: The voters, including this server, as pairs (id, Raft address).
    """

    servers: tuple[tuple[str, str], ...]


@attrs.define(frozen=True)
class FoundingAgreed:
    """Tell the Raft actor that this node lets another node form a new cluster.

    Send this after the agreement is on disk. An empty server may then vote.
    """


@attrs.define(frozen=True)
class PeersElsewhere:
    """Tell the Raft actor which servers have another address in gossip.

    The actor then tries both that address and the one in the configuration.

    Attributes:
        addresses: server id -> Raft address in gossip.
    """

    addresses: dict[str, str]


@attrs.define(frozen=True)
class PeerSeen:
    """Tell the Raft actor to connect at once to a server that gossip found alive."""

    id: str


@attrs.define(frozen=True)
class ServerView:
    id: str
    address: str
    suffrage: str
    match_index: int | None = None
    last_contact: float | None = None  # The last contact was this many seconds ago.
    state: str = ""
    reached_at: str = ""  # This is the address of our connection to this server, or "" if there is none.


@attrs.define(frozen=True)
class RaftView:
    """The state of the Raft actor, and the reply to `GetRaftView`.

    The actor also sends it to the supervisor when the role, term, leader or configuration changes.
    """

    role: str = "follower"
    term: int = 0
    leader_id: str = ""
    leader_addr: str = ""
    leader_lost: tuple[int, str] = (0, "")  # This holds the term of the last leadership whose end this server saw, and why it ended.
    commit_index: int = 0
    applied_index: int = 0
    last_index: int = 0
    ready: bool = False
    catch_up_to: int = 0  # This node must apply the entries up to this index to catch up with the current leader. 0 means not known yet.
    silent: frozenset[str] = frozenset()  # On a leader, these peers are not connected, or have not answered for the length of a lease.
    servers: tuple[ServerView, ...] = ()
    in_doubt: bool = False  # This is true if this node may lack entries that it acknowledged. It then does not vote until it has caught up.
    doubtful: frozenset[str] = frozenset()  # This node knows these voters to be in doubt. The set may include the node itself.
    configuration_is_news: bool = True  # This is false if `servers` was already in force when this node started.
    waits_for: str = ""  # This text says why this node is not ready, and what it waits for. It is "" when the node is ready.
    refuses: str = ""  # On a leader, this text says why it refuses publishes and commands. It is "" when the leader accepts them.
    counters: dict[str, int] = attrs.field(factory=dict)


@attrs.define(frozen=True)
class ReadIndex:
    """Ask the Raft actor for a ReadPoint, which proves that this node still leads.

    The request fails with NotLeader if this node does not lead.

    Attributes:
        lease: Whether the leader's lease is enough as a proof. Otherwise a quorum must confirm the leader after this request.
    """

    lease: bool = False


class Leadership:
    """The lease of this leader. The Raft actor writes it, and any thread may read it.

    Attributes:
        term: The term of this leadership.
        until: The monotonic time before which no other server can be elected. The Raft actor sets it to 0 when the leadership ends early or
            is offered to another server.
        on_shortened: Ends a copy of the lease, before `set_until` returns.
    """

    __slots__ = ("on_shortened", "term", "until")

    def __init__(self, term: int, until: float = 0.0) -> None:
        self.term, self.until = term, until
        self.on_shortened: Callable[[], None] = lambda: None

    def set_until(self, until: float) -> None:
        """Extend or shorten the lease."""
        is_shorter = until < self.until
        self.until = until
        if is_shorter:
            self.on_shortened()


class ReadPoint(NamedTuple):
    """The reply to `ReadIndex`.

    Attributes:
        index: The log up to this index contains everything that was acknowledged before the request.
        by_lease: Whether the lease was the proof of leadership.
        still_holds: Returns whether this reply also serves a read that arrives now. Only the sole voter of a cluster gives one.
    """

    # This field hides `tuple.index()`, which no caller needs.
    index: int  # type: ignore[assignment]
    by_lease: bool
    leadership: Leadership
    still_holds: Callable[[], bool] | None = None


@attrs.define(frozen=True)
class GetRaftView:
    pass


@attrs.define(frozen=True)
class TakeSnapshot:
    """Ask the publisher for a Snapshot of the state machine. This can be slow.

    Attributes:
        peer: The server that will receive the snapshot. Gossip tells whether it needs the form of go-cluster.
        other: Whether to use the other form, because the peer refused the first one.
    """

    peer: str
    other: bool = False


@attrs.define(frozen=True)
class RaftSnapshot:
    """The state machine after it applied the entry (index, term).

    Attributes:
        content: Can be read once. The receiver must close it. Reading raises Overloaded if this node cannot provide the rest.
        size: The number of bytes in `content`.
        foreign: Whether the content has the form of go-cluster.
    """

    index: int
    term: int
    content: IO[bytes]
    size: int
    foreign: bool


@attrs.define(frozen=True)
class InstallSnapshot:
    """Ask the publisher to replace the state machine with a snapshot.

    The reply is True when the snapshot is on disk. An InvalidRequest says what is wrong with the content. The publisher closes the file.

    Attributes:
        index, term: The last entry that the snapshot contains.
        mark: The encoded SnapshotMark, which is stored together with the snapshot.
    """

    content: IO[bytes]
    index: int
    term: int
    mark: bytes


@attrs.define(frozen=True)
class InstallRoster:
    """Ask the publisher to replace only the roster with a go-cluster snapshot.

    Such a snapshot contains no topics, so the topics stay as they are. The records between the last applied entry and `index` remain
    unknown, and the publisher tells delivery about this gap. The reply is the same as for `InstallSnapshot`.

    Attributes:
        document: The content of the snapshot.
        index, term: The last entry that the snapshot contains.
        mark: The encoded SnapshotMark, which is stored together with the roster.
        after: The index up to which the state machine must apply entries first, because this server's log still has them.
    """

    document: bytes
    index: int
    term: int
    mark: bytes
    after: int


@attrs.define(frozen=True)
class MakeDurable:
    """Ask the publisher up to which index the state machine survives a power failure."""


@attrs.define(frozen=True)
class GetRaftReport:
    """Ask the supervisor for the RaftReport of this node.

    The supervisor gets most of it from the Raft actor. Only a leader knows the state of the other servers.
    """


@attrs.define(frozen=True)
class ServerReport:
    """One server of the configuration, as the reporting node knows it.

    Attributes:
        state: "" if unknown. In the entry of the reporting node, its role. For a follower of the reporting leader, one of
            "probe": The leader searches for the last common entry.
            "replicate": The logs match.
            "snapshot": The follower needs compacted entries.
            "unreachable": The follower is not connected, or has not answered for the length of a lease.
        lag: How many entries of the leader's log the server lacks. None if unknown.
        last_contact: The age, in seconds, of the server's latest answer.
        leaving: Whether the server was removed from the configuration, but does not know that yet.
    """

    id: str
    address: str
    suffrage: str
    state: str = ""
    match_index: int | None = None
    next_index: int | None = None
    inflight: int = 0
    lag: int | None = None
    last_contact: float | None = None
    leaving: bool = False


class DiskTimes(NamedTuple):
    """Durations of the Raft log's synced transactions since the start, in seconds.

    `median` and `p99` are upper bounds.
    """

    # This field holds the number of transactions. It hides `tuple.count()`, which no caller needs.
    count: int = 0  # type: ignore[assignment]
    mean: float = 0.0
    median: float = 0.0
    p99: float = 0.0


@attrs.define(frozen=True)
class RaftReport:
    """The state of one node's Raft server, for operators.

    Attributes:
        first_index: The first entry that is still in the log.
        snapshot_index: The last entry that was compacted. 0 if the log was never compacted.
        snapshot_term: The term of that entry.
        configuration_index: The entry with the configuration in force.
        log_bytes: The size of the log's file, including free pages. None without a data directory.
        leader_http: The leader's HTTP address. "" if unknown.
    """

    node: str
    role: str
    term: int
    voted_for: str
    leader_id: str
    leader_addr: str
    first_index: int
    last_index: int
    last_term: int
    stored_index: int
    commit_index: int
    applied_index: int
    snapshot_index: int
    snapshot_term: int
    configuration_index: int
    servers: tuple[ServerReport, ...]
    leader_http: str = ""
    log_bytes: int | None = None
    fsync: DiskTimes = attrs.field(factory=DiskTimes)


# -- from the transport and from other threads of the Raft actor ------------------------------------------------------------------


class PeerRequest(NamedTuple):
    """A request from another server.

    Attributes:
        wanted: For the announcement of a snapshot: resolves to True if this server needs the content. None for other requests.
    """

    handle: ReplyHandle
    request: Request
    wanted: LightFuture | None


class PeerResponse(NamedTuple):
    """A peer's response to a request.

    Attributes:
        link: The number of the connection.
        token: The token of the request.
        response: None if the peer did not answer.
    """

    peer: str
    link: int
    token: Any
    response: Response | RpcError | None


class PeerConnected(NamedTuple):
    peer: str
    link: int


class PeerDisconnected(NamedTuple):
    peer: str
    link: int


class SnapshotArrived(NamedTuple):
    """Tells the Raft actor that the leader's snapshot has arrived, or is arriving.

    If `content` is None, `problem` says why.
    """

    handle: ReplyHandle
    request: SnapshotRequest
    content: IO[bytes] | None
    problem: str


class SnapshotSent(NamedTuple):
    """Tells the Raft actor that a snapshot up to entry `index` was sent to `peer`.

    `answer` is None if the peer did not answer.
    """

    peer: str
    token: SnapshotToken
    # This field hides `tuple.index()`, which no caller needs.
    index: int  # type: ignore[assignment]
    answer: Response | RpcError | None


class SetSink(NamedTuple):
    """Tells the Raft actor which actor is the state machine.

    `ref` receives Committed, Appended and ProposalsFailed from now on.
    """

    ref: Ref[StateMachineMessage]


StateMachineMessage = Committed | Appended | ProposalsFailed | TakeSnapshot | InstallSnapshot | InstallRoster | MakeDurable
LinkMessage = PeerResponse | PeerConnected | PeerDisconnected
RaftMessage = (
    Propose
    | LinkMessage
    | PeerRequest
    | EntriesApplied
    | AnnounceCommit
    | ReadIndex
    | GetRaftView
    | GetRaftReport
    | ChangeQuorum
    | Bootstrap
    | FoundingAgreed
    | PeersElsewhere
    | PeerSeen
    | SetMayLead
    | SetSink
    | SnapshotArrived
    | SnapshotSent
    | TakeOver
    | TransferLeadership
)
