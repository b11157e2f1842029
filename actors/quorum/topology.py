"""Builds the `Topology`: which node leads, and how to reach each member.

Raft tells its servers who leads. Other members learn this from gossip, where the leader publishes its term. The highest term wins.
Addresses always come from gossip, because a node can change its address and keep its id.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import attrs

from coterie.actors.disk.pace import Pace
from coterie.actors.membership.messages import Member, MembershipView
from coterie.actors.messages import RosterMember
from coterie.actors.raft.messages import RaftView, ServerView
from coterie.actors.replication.messages import Topology
from coterie.proto.formats import FORMAT_4, NEWEST_FORMAT
from coterie.transport.addresses import Address, NodeAddress, host_of, parse_address
from coterie.transport.errors import AddressError

META_MGMT = "mgmt"
META_GRPC = "grpc"
META_HTTP = "http"
META_RAFT = "raft"
META_READS = "reads"  # The value is the newest format of the log that this member reads.
META_CACHE = "cache"  # Every member announces this, or a node of the oldest supported release would turn its cache off.
META_LEADS = "leads"  # The value is the term in which this member leads. The key is missing if it does not lead.
META_UNFIT = "unfit"  # The value names the fault of the host that keeps this member from serving.
META_DAMAGED = "damaged"  # The key means that this member has damaged files, even if it still serves.
META_PACE = "pace"  # The value is the `Pace` of this member's disk. The key is missing if the disk is fast.
META_STOPPING = "stopping"  # The key means that this member has begun a clean stop.
META_DIRECTORY = "dir"  # The value is the id of the data directory.
META_CLUSTER = "cluster"  # The value is the cluster of this member's log: NO_CLUSTER, SOME_CLUSTER, or an id.
META_WANTS = "wants"  # The key means that this member wants to join the quorum. The value is a random token from the member's start.
META_EXPECT = "expect"  # The value is the number of nodes that this member needs to form a cluster.
META_FOUNDER = "founder"  # The value names the node that this member allows to form the cluster.
META_PROMISES = "promises"  # The value counts how often this member's META_FOUNDER has changed.
# With `hosts`, the value is a digest of the nodes with which this member would found a cluster, or "" if it is not sure.
META_GROUP = "group"
META_SAW = "saw"  # With `hosts`, the value is a cluster that this member knows of, although it has no log.
META_CUT_OFF = "cut_off"  # The value is the term whose leader this member can't reach over gRPC.
META_ARCHIVE = "archive"  # The value is a digest of the setting `archive`. The key is missing without an archive.
META_RESTORED = "restored"  # A restored node has this key while it looks for another cluster. The value identifies its directory.
NO_CLUSTER = "new"
SOME_CLUSTER = "?"
# The roster does not contain these keys of the metadata.
TRANSIENT = frozenset(
    {META_UNFIT, META_READS, META_LEADS, META_DIRECTORY, META_CLUSTER, META_WANTS, META_EXPECT, META_FOUNDER, META_PROMISES, META_CUT_OFF}
    | {META_GROUP, META_SAW, META_CACHE, META_DAMAGED, META_PACE, META_STOPPING, META_ARCHIVE, META_RESTORED}
)
LIVE = ("alive", "suspect")
# Detection takes this many heartbeat timeouts: one until a leader steps down, two until its followers forget it, and a margin.
DETECTION = 4


def topology(
    me: str,
    raft: RaftView,
    membership: MembershipView,
    reported: tuple[int, str] = (0, ""),
    stalled: bool = False,
    removed: bool = False,
    unreachable: bool = False,
    heartbeat_timeout: float = 0.0,
) -> Topology:
    """Combine the views of Raft and gossip.

    Args:
        me: This node's id.
        reported: (term, leader), as reported by a go-cluster node. Used if this node is not a Raft server, and gossip knows no newer
            leader.
        stalled: Whether this node's Raft server waits for its disk. In that case the node learns the leader from gossip.
        removed: Whether the leader has said that this node is in no quorum, although its own log lists it. This counts until Raft hears
            a leader.
        unreachable: Whether the others can't connect to this node. It then hears no leader, but can still send releases to one.
        heartbeat_timeout: This node's setting, in seconds.
    """
    live = {member.id: member.meta for member in membership.members if member.state in LIVE or member.id == me}
    servers = {server.id for server in raft.servers if server.id != me or not removed or raft.leader_id}
    term, leader = raft.term, raft.leader_id
    if stalled:
        claimed, claimant = leader_by_gossip({name: meta for name, meta in live.items() if name != me})
        if claimed > term:
            term, leader = claimed, claimant
    elif me not in servers or (unreachable and not leader):
        claimed, claimant = leader_by_gossip({name: meta for name, meta in live.items() if name != me} if unreachable else live)
        if claimed >= term:
            term, leader = claimed, claimant
        if reported[0] > claimed and reported[0] >= term and reported[1] in live and reported[1] != me:
            term, leader = reported
    # After a short network failure, gossip may still report the leader as failed. This node still needs the leader's addresses to forward
    # publishes.
    reachable = live | {m.id: m.meta for m in membership.members if m.id == leader and m.state != "left"}
    others = [m for m in membership.members if (m.id in live or m.id in servers) and m.id != me]
    return Topology(
        detection_time=DETECTION * heartbeat_timeout,
        term=term,
        leader_id=leader,
        leads=raft.role == "leader" and raft.ready,
        in_quorum=me in servers,
        joining=bool(raft.leader_id) and not raft.servers,
        grpc_addr={name: NodeAddress(meta[META_GRPC], name) for name, meta in reachable.items() if META_GRPC in meta},
        mgmt_addr={
            m.id: NodeAddress(_dialable(m.meta[META_MGMT], m.addr), m.id)
            for m in membership.members
            if m.id in reachable and META_MGMT in m.meta
        },
        live=frozenset(live) | {me},
        silent=raft.silent,
        unfit=frozenset(name for name, meta in live.items() if META_UNFIT in meta),
        full=frozenset(name for name, meta in live.items() if meta.get(META_UNFIT) == "disk_full"),
        slow=frozenset(name for name, meta in live.items() if meta.get(META_PACE) == Pace.SLOW.value),
        fast=frozenset(name for name, meta in live.items() if META_GRPC in meta and meta.keys().isdisjoint((META_PACE, META_UNFIT))),
        foreign=frozenset(name for name, meta in live.items() if is_foreign(meta)),
        reads={m.id: form for m in others if (form := _older_format(m.meta)) is not None},
        voters=tuple(_voter(server, membership) for server in raft.servers if server.suffrage == "voter"),
        makes={m.id: META_GRPC in m.meta for m in membership.members if m.state != "left" and (META_GRPC in m.meta or is_foreign(m.meta))},
        servers=frozenset(servers),
        raft_addr={name: meta[META_RAFT] for name, meta in reachable.items() if META_GRPC in meta and META_RAFT in meta},
    )


def _dialable(address: str, gossip: str) -> str:
    """Add the host of the gossip address to an address without a host.

    A go-cluster node may announce `:17946`.
    """
    try:
        parsed = parse_address(address)
        return str(Address(parse_address(gossip).host, parsed.port)) if parsed.everywhere else address
    except AddressError:
        return address


def members_by_host(membership: MembershipView) -> Counter[str]:
    """Count the members at each host.

    A member counts at all of its addresses, because it may connect from any of them.
    """
    hosts: Counter[str] = Counter()
    for member in membership.members:
        if member.state != "left":
            addresses = (member.addr, *(member.meta.get(key, "") for key in (META_GRPC, META_RAFT)))
            hosts.update({host_of(address) for address in addresses if address})
    return hosts


def live_member(membership: MembershipView, member_id: str) -> Member | None:
    return next((member for member in membership.members if member.id == member_id and member.state in LIVE), None)


def is_foreign(meta: Mapping[str, str]) -> bool:
    """Return whether a member with this metadata runs go-cluster."""
    return META_MGMT in meta and META_GRPC not in meta


def _older_format(meta: Mapping[str, str]) -> int | None:
    """Return the newest format that a member reads, if it runs an earlier coterie."""
    if META_GRPC not in meta:
        return None
    announced = meta.get(META_READS, str(FORMAT_4))
    return int(announced) if announced in map(str, range(NEWEST_FORMAT)) else None


def _voter(server: ServerView, membership: MembershipView) -> RosterMember:
    """Return the server's row in the roster, without `TRANSIENT` metadata.

    That metadata changes at each election or start of a node.
    """
    known = live_member(membership, server.id)
    if known is None:
        return RosterMember(server.id, server.address, None)
    return RosterMember(server.id, known.addr, {key: value for key, value in known.meta.items() if key not in TRANSIENT})


@attrs.define(eq=False)
class Observed:
    """The latest views of Raft and gossip, and the last `Topology` that was sent.

    Only the supervisor's thread changes them.

    Attributes:
        me: This node's id.
        reported, stalled, removed, unreachable, heartbeat_timeout: See the function `topology`.
    """

    me: str
    raft: RaftView = attrs.field(factory=RaftView)
    membership: MembershipView = attrs.field(factory=MembershipView)
    topology: Topology = attrs.field(factory=Topology)
    reported: tuple[int, str] = (0, "")
    stalled: bool = False
    removed: bool = False
    unreachable: bool = False
    heartbeat_timeout: float = 0.0

    def latest_topology(self) -> Topology:
        return topology(
            self.me, self.raft, self.membership, self.reported, self.stalled, self.removed, self.unreachable, self.heartbeat_timeout
        )

    @property
    def faster_voters(self) -> list[str]:
        """The voters that should lead instead of this node, because its disk is slow."""
        return self.topology.fast_quorum if self.me in self.topology.slow else []

    def mgmt_of(self, member: str) -> str:
        """Return the management address of a member, "" if unknown."""
        return self.topology.mgmt_addr.get(member, "") or self.latest_topology().mgmt_addr.get(member, "")


def leader_by_gossip(live: dict[str, dict[str, str]]) -> tuple[int, str]:
    """Return (term, id) of the highest claim to lead, (0, "") if there is none."""
    claims = [(int(meta[META_LEADS]), name) for name, meta in live.items() if meta.get(META_LEADS, "").isdecimal()]
    return max(claims, default=(0, ""))


def own_meta(addresses: Mapping[str, str], leads_in: int | None) -> dict[str, str]:
    """Return the metadata that this node publishes in gossip.

    Args:
        addresses: See `Components.addresses`.
        leads_in: The term in which this node leads, None if it does not.
    """
    meta = {META_MGMT: addresses["mgmt"], META_GRPC: addresses["grpc"], META_RAFT: addresses["raft"]}
    meta |= {META_READS: str(NEWEST_FORMAT), META_CACHE: "1"}
    if addresses["http"] != addresses["mgmt"]:  # The management address serves gRPC, so HTTP needs its own entry.
        meta[META_HTTP] = addresses["http"]
    if leads_in is not None:
        meta[META_LEADS] = str(leads_in)
    return meta
