"""The messages between the actors of replication and delivery."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Sequence
from typing import Any, Final, NamedTuple

import attrs

from coterie.actors.buffer.contract import StoredBatch
from coterie.actors.buffer.messages import NewBatch
from coterie.actors.errors import NotLeader
from coterie.actors.messages import Failing, Publish, RosterMember, TopicStatus
from coterie.proto.command import COMMANDS_TOPIC
from coterie.proto.record_batch import Record
from coterie.proto.status_warnings import StatusWarning
from coterie.proto.topic_command import StoredSettings


@attrs.define(eq=False)
class NewBatches:
    """From the publisher to delivery: committed batches, in order."""

    batches: list[NewBatch]


@attrs.define(eq=False)
class Restored:
    """From the publisher to delivery: the node has installed a snapshot.

    Attributes:
        next_seqs: The new next sequence number of each topic.
        unknown: The (first, last) log entries whose records the snapshot does not contain, if it came from a go-cluster node.
    """

    next_seqs: dict[str, int]
    unknown: tuple[int, int] | None = None


@attrs.define(eq=False)
class Recalled:
    """The next record of this node's handler by topic, as other nodes store it.

    `cursors` is None if they have not answered yet.
    """

    cursors: dict[str, int] | None


@attrs.define(eq=False)
class AcksArrived:
    """The cumulative acknowledgements of a member.

    The member has delivered every record up to `acks[topic]`, or stored it if the member has no handler.

    Attributes:
        announce: `acks` is complete. The member has acknowledged nothing in other topics.
        troubles: All problems of the member's handler. None: they have not changed.
    """

    node_id: str
    acks: dict[str, int]
    announce: bool = False
    troubles: Sequence[HandlerTrouble] | None = None


PROMPT_ACKS: Final = 0.5  # An `AcksWanted` lasts this many seconds.


class AcksWanted:
    """From the leader to a member's delivery: a publish waits for acknowledgements."""


@attrs.define(eq=False)
class PeerAcks:
    """From a subscriber to the publisher: what has changed for its member.

    Attributes:
        acks: The last acknowledged record of each changed topic. It can be lower than before if the member has lost its disk.
        announce: See `AcksArrived`.
        stalled: All topics on which the member's handler makes no progress. None if they have not changed.
    """

    node_id: str
    acks: dict[str, int]
    announce: bool = False
    stalled: frozenset[str] | None = None


class TopicsMoved(NamedTuple):
    """From the publisher to the subscribers: records of these topics were committed."""

    topics: tuple[str, ...]


class GetStalled(NamedTuple):
    """Ask a subscriber for its member's stalled topics. The answer is `Stalled`."""


class Stalled(NamedTuple):
    """The answer to `GetStalled`.

    Attributes:
        topics: The number of topics on which the member's handler makes no progress.
        warnings: (topic, member, text) for the first topics by name.
    """

    topics: int
    warnings: tuple[tuple[str, str, str], ...]


@attrs.define(eq=False)
class ForwardedBatch:
    """A batch that another node has forwarded to the leader's publisher.

    Attributes:
        session: The connection on which it arrived.
        data: See proto.forwarding.
        reply: Called once from the publisher's thread, with `forward_id`, the encoded answer or None, and a CoterieError or None. Must not
            block. After NotLeader, Overloaded and NoQuorum, the batch is certainly not in the log.
        trace: The context of the trace, "" for none.
    """

    session: Hashable
    forward_id: int
    data: bytes
    reply: Callable[[int, bytes | None, Exception | None], None]
    trace: str = ""


@attrs.define(eq=False)
class SessionClosed:
    """Tells the leader's publisher to drop the waiting batches of an ended session."""

    session: Hashable


class ForwardReply:
    """From a connection to the leader, to this node's publisher: the leader's answer."""

    __slots__ = ("error", "forward_id", "link_id", "payload")

    def __init__(self, link_id: int, forward_id: int, payload: bytes | None, error: Exception | None) -> None:
        self.link_id, self.forward_id, self.payload, self.error = link_id, forward_id, payload, error


@attrs.define(eq=False)
class LinkClosed:
    """A connection to the leader has closed, and delivers no further answers."""

    link_id: int
    error: Exception | None


@attrs.define(eq=False)
class StreamedBatches:
    """Batches that a node outside the quorum got from the leader's stream."""

    batches: list[StoredBatch]
    horizon: int = 0  # This is the horizon after these batches (see `AwaitHorizon`).


@attrs.define(eq=False)
class ProposeCommands:
    """From the actor of a command channel to the publisher: propose these requests.

    Attributes:
        requests: [(records, timeout in seconds, forced, reply)]. The records of a request stay in one batch, and share the reply.
            forced: The request frees or maintains something, and may use the disk reserve.
    """

    channel: str
    requests: list[tuple[list[Record], float, bool, Any]]


@attrs.define(eq=False)
class ProposeEntry:
    """Append these records as one entry if this node leads in `term`, or drop them.

    Such entries keep their order. They wait for no window, and may use the disk's reserve.
    """

    term: int
    records: dict[str, list[Record]]  # This maps each topic to its records.


@attrs.define(eq=False)
class OwnPublish:
    """The publish of a dead letter, whose headers may exceed the usual limits."""

    publish: Publish


@attrs.define(frozen=True)
class GetDeliveryView:
    """Ask delivery for a DeliveryView, with `delivered` for these topics."""

    topics: Collection[str]


@attrs.define(frozen=True)
class DeliveryView:
    """The state of delivery.

    Attributes:
        delivered: The last handled seq, by topic.
        failing, dead_letters: See `ReplicationView`.
    """

    delivered: dict[str, int]
    counters: dict[str, int]
    warnings: tuple[StatusWarning, ...]
    failing: tuple[Failing, ...] = ()
    dead_letters: dict[str, int] = attrs.field(factory=dict)


@attrs.define(frozen=True)
class CommandsUpTo:
    """Ask the publisher how many commands the log contains up to entry `index`.

    It answers once it has applied that entry, and may count later commands too.
    """

    index: int
    channel: str = COMMANDS_TOPIC


@attrs.define(frozen=True)
class AwaitHorizon:
    """Ask the publisher for its horizon, as soon as that has reached `index`.

    The horizon is a Raft index. The publisher has sent every record and command up to that entry to delivery and to the command channels,
    unless the buffer had it at the start, or a `Restored` covers it. Outside the quorum, it skips what the leader no longer retains.
    Raises NoQuorum if the node stops.
    """

    index: int


class ReadFrom(NamedTuple):
    """The leader's answer for a read.

    Attributes:
        commands: How many commands the reading node's handler must have applied.
        by_lease, still_holds: See `ReadPoint`. The function never travels to another node.
    """

    commands: int
    by_lease: bool
    still_holds: Callable[[], bool] | None = None


@attrs.define(frozen=True)
class Topology:
    """The leader and the members of the cluster.

    The supervisor sends this to the other components after each change.

    Attributes:
        leader_id: "" if no leader is known.
        leads: This node leads, and has committed an entry of its term.
        grpc_addr: The gRPC addresses of live members, by id.
        raft_addr: The Raft addresses of the same members.
        in_quorum: This node is in the Raft configuration, so it gets entries through Raft and not over a stream.
        foreign: Live members that run go-cluster.
        joining: A leader has added this node to its quorum, and its log or its snapshot has not arrived yet.
        reads: The newest format that a member reads, if it lacks one of ours, according to gossip. Use `lacking`.
            It covers the other live members and the servers of the quorum, except those that run go-cluster.
            No format shows that, because neither needs the log.
        voters: The rows of the quorum's servers in the roster. If gossip does not know a server, its `meta` is None and its `addr` is the
            Raft address.
        makes: For each member in gossip that has not left: True if it runs coterie, False if it runs go-cluster.
        servers: The ids of all servers in the Raft configuration.
        founding: Why this node, which has an archive, founds no cluster yet. Otherwise "".
    """

    term: int = 0
    leader_id: str = ""
    leads: bool = False
    in_quorum: bool = False
    grpc_addr: dict[str, str] = attrs.field(factory=dict)
    mgmt_addr: dict[str, str] = attrs.field(factory=dict)
    live: frozenset[str] = frozenset()
    # These peers do not answer this leader's Raft requests. Raft notices that long before gossip does.
    silent: frozenset[str] = frozenset()
    unfit: frozenset[str] = attrs.field(default=frozenset(), kw_only=True)  # These live members announce that they can't serve.
    full: frozenset[str] = attrs.field(default=frozenset(), kw_only=True)  # These unfit members have a full disk.
    slow: frozenset[str] = attrs.field(default=frozenset(), kw_only=True)  # These live members have a disk that stays slow.
    fast: frozenset[str] = attrs.field(default=frozenset(), kw_only=True)  # These live members can serve, and have a clearly faster disk.
    foreign: frozenset[str] = frozenset()
    reads: dict[str, int] = attrs.field(factory=dict)
    voters: tuple[RosterMember, ...] = ()
    makes: dict[str, bool] = attrs.field(factory=dict)
    servers: frozenset[str] = frozenset()
    raft_addr: dict[str, str] = attrs.field(factory=dict)
    joining: bool = False
    detection_time: float = 0.0  # `has_quorum` may stay true for this many seconds after the quorum is lost.
    founding: str = attrs.field(default="", kw_only=True)

    def lacking(self, form: int) -> frozenset[str]:
        """Return the members whose version can't read a format of the log.

        A server of the quorum counts even while it is down, but not if gossip has never seen it.
        A go-cluster node never counts, because it skips our entries.
        """
        return frozenset([name for name, newest in self.reads.items() if newest < form])

    def all_read(self, form: int, node: str) -> bool:
        """Return whether `node` knows that all members read a format of the log."""
        # A member outside the quorum doesn't know the servers, so it would overlook one that is away.
        knows_servers = self.leads or bool(self.leader_id and self.servers)
        return knows_servers and not self.lacking(form) and self.unknown_servers <= {node}

    @property
    def unknown_servers(self) -> frozenset[str]:
        """The servers whose version gossip doesn't tell, because they are away."""
        return self.servers - self.makes.keys()

    @property
    def fast_quorum(self) -> list[str]:
        """The voters with fast disks, if they form a quorum and so keep commits fast."""
        fast = [voter.id for voter in self.voters if voter.id in self.fast]
        return fast if len(fast) > len(self.voters) // 2 else []

    @property
    def foreign_leader(self) -> str:
        """The leader's management address if it runs go-cluster, otherwise ""."""
        return self.mgmt_addr.get(self.leader_id, "") if self.leader_id in self.foreign else ""

    @property
    def has_quorum(self) -> bool:
        """Whether this node knows a leader that can serve it.

        A leader without a quorum steps down, and its followers forget it. That takes up to `detection_time`.
        """
        silent = [voter for voter in self.voters if voter.id in self.silent]
        is_alone = bool(silent) and 2 * len(silent) >= len(self.voters)  # A leader that is alone is about to step down.
        return bool(self.leader_id) and not (self.foreign_leader or is_alone)

    @property
    def quorum_state(self) -> tuple[int, str, bool, bool]:
        """The facts that change when a quorum is lost or gained, or a leader takes over."""
        return self.term, self.leader_id, self.leads, self.has_quorum

    @property
    def in_no_quorum(self) -> str:
        """The end of an error message if this node knows no quorum, otherwise ""."""
        if self.servers:
            return ""
        if self.founding:
            return f" ({self.founding})"
        return (
            ", because this node is in no quorum: start the first node with bootstrap=True, or join this one to a cluster (coterie join). "
            "With hosts or bootstrap_expect, or if the cluster has run before, start the other nodes instead, and follow `coterie status`"
        )

    @property
    def full_disks(self) -> str:
        """The end of an error message about a missing leader, or ""."""
        return f"; the disk is full on {', '.join(sorted(self.full))}, so free space there" if self.full else ""

    def not_leader(self) -> NotLeader:
        """Return the error that sends a caller to the leader."""
        return NotLeader(self.leader_id, self.mgmt_addr.get(self.leader_id, ""))

    def heir(self, voters: list[str]) -> str | None:
        """Return the voter that should lead next, or None for the most up-to-date one.

        If go-cluster nodes are in the quorum, the result is a coterie node, since only coterie nodes accept publishes.
        A voter that can't serve comes last, since it would refuse.
        """
        if (self.foreign | self.unfit).isdisjoint(voters):
            return None
        present = [voter for voter in voters if voter in self.live - self.foreign - self.silent]
        return min(present, key=lambda voter: voter in self.unfit, default=None)


MOST_TROUBLES: Final = 100  # A member reports problems in at most this many topics of its main handler, and as many of the others.


class HandlerTrouble(NamedTuple):
    """A problem of a member's handler in one topic.

    Attributes:
        errors: How often the handler has failed on this topic since its last success.
        error: The type of the last exception.
        stuck: A record has failed three times in a row, or the handler has made no progress for `slow_member_timeout`.
    """

    topic: str
    errors: int
    error: str
    stuck: bool


@attrs.define(frozen=True)
class ReplicationView:
    """The answer of the publisher to `GetReplicationView`."""

    topics: tuple[TopicStatus, ...] = ()
    applied_index: int = 0
    waiting: int = 0
    counters: dict[str, int] = attrs.field(factory=dict)
    warnings: tuple[StatusWarning, ...] = ()
    roster: tuple[RosterMember, ...] = ()
    failing: tuple[Failing, ...] = ()
    dead_letters: dict[str, int] = attrs.field(factory=dict)
    left_out: int = 0  # This counts the topics beyond the requested limit.


@attrs.define(frozen=True)
class StoreSettings:
    """Ask the leader's publisher to store settings. Returns the index in the log."""

    settings: StoredSettings


@attrs.define(frozen=True)
class GetTopicEnds:
    """Ask the publisher for {topic: its next sequence number}."""


@attrs.define(frozen=True)
class GetReplicationView:
    """Ask the publisher for a `ReplicationView`.

    Attributes:
        most: The maximum number of topics. None: all topics, which takes a second for 100,000 of them.
    """

    most: int | None = None
