"""Decides whether a node can serve, and why not. Pure code.

The supervisor collects the `Signs`. Requests, readiness, leadership, the status and the metrics all use the resulting `Fitness`.
A sick node announces its cause in gossip, which needs neither its disk nor an incoming connection.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from enum import Enum
from typing import Final, NamedTuple

from coterie.actors.disk.pace import Pace
from coterie.actors.errors import UNFIT, CoterieError, DiskFull, NoQuorum
from coterie.actors.membership.messages import Member
from coterie.actors.messages import ClusterStatus, Condition
from coterie.actors.quorum.topology import LIVE, META_DAMAGED, META_PACE, META_UNFIT


class Cause(Enum):
    """Why a node can't serve. A cause comes before those that can follow from it.

    The values name the fields of `Signs`, and appear in gossip and in metrics.
    """

    STOPPING = "stopping"
    FAILED = "failed"
    STARTING = "starting"
    DISK_FULL = "disk_full"
    DISK_STALLED = "disk_stalled"
    DAMAGED = "damaged"
    UNREACHABLE = "unreachable"
    CUT_OFF = "cut_off"
    ODD = "odd"
    BEHIND = "behind"
    NO_LEADER = "no_leader"


# Other nodes describe the faults of a host with these texts. A deploy or an election causes none of these faults.
SICKNESSES: Final = {
    Cause.DISK_FULL: "its disk is full; free space on it",
    Cause.DISK_STALLED: "its disk does not answer; check that disk and the kernel's log",
    Cause.DAMAGED: "its files are damaged, and it gets a good copy when it restarts; check its disk",
    Cause.UNREACHABLE: "the other nodes can't connect to it; check the firewall for its incoming connections",
    Cause.CUT_OFF: "it can't reach the gRPC port of the leader; check the firewall, the leader's grpc_addr and the certificates",
    Cause.ODD: "its shared state differs from that of the other replicas; run `coterie replace` on its host",
}
# These texts say why a node keeps damaged files. Only the first may name `coterie recover --alone`, which would split a cluster.
SOLE_VOTER: Final = (
    "it is the only voter, so no other node can replace them. Stop it, and run `coterie recover --alone` on its data directory, "
    "which drops only what is damaged; `--dry-run` shows the loss"
)
NO_HEALTHY_QUORUM: Final = (
    "the other voters form no healthy quorum that could replace them. Start or repair those, or add a replica; "
    'see "Damaged files" in docs/operate/troubleshooting.md'
)


class Signs(NamedTuple):
    """A node's observations of itself. Each is a text for operators, or "" if absent.

    Attributes:
        disk_full: It stores no entries.
        disk_stalled: A write to its Raft log hangs.
        damaged: It has `damage`, and the others can do without it.
        unreachable: A majority can't call it.
        cut_off: It can't call the leader.
        odd: Its shared state differs from that of the other replicas.
        behind: It has not yet joined or caught up.
        low_disk: It is below its reserve. It still serves, so that a cluster without space can drain its backlog.
        damage: Its files are damaged. It still serves what is intact while the others need it.
        better_leader: An undamaged or faster voter that should lead instead.
        pace: Of its disk. A node with a slow one still serves.
    """

    stopping: str = ""
    failed: str = ""
    starting: str = ""
    disk_full: str = ""
    disk_stalled: str = ""
    damaged: str = ""
    unreachable: str = ""
    cut_off: str = ""
    odd: str = ""
    behind: str = ""
    no_leader: str = ""
    low_disk: str = ""
    damage: str = ""
    better_leader: str = ""
    pace: Pace = Pace.FAST


class Fitness(NamedTuple):
    """The decision about a node.

    Attributes:
        cause: None if the node can serve, and so is ready.
        reason: The text of that cause.
    """

    cause: Cause | None = None
    reason: str = ""
    signs: Signs = Signs()

    @property
    def sickness(self) -> str:
        """The name of the cause if it is a fault of this host, or else ""."""
        return self.cause.value if self.cause is not None and self.cause in SICKNESSES else ""

    @property
    def may_lead(self) -> bool:
        """Whether the other nodes could work with this one as their leader."""
        signs = self.signs
        return not (signs.disk_full or signs.disk_stalled or signs.unreachable or signs.odd or signs.better_leader)

    @property
    def helps_repair(self) -> bool:
        """Whether the quorum can count on this node while another one replaces its files."""
        return self.cause in (None, Cause.ODD) and not (self.signs.behind or self.signs.no_leader or self.signs.damage)

    @property
    def condition(self) -> Condition:
        """The state for probes. A node keeps running during an election."""
        if self.cause is None or self.cause is Cause.NO_LEADER:
            return Condition("running", self.signs.low_disk)
        if self.cause in (Cause.STOPPING, Cause.FAILED, Cause.STARTING):
            return Condition(self.cause.value, self.reason)
        if self.signs.disk_stalled:
            return Condition("stalled", self.signs.disk_stalled)
        return Condition("waiting", self.reason)

    def refusal(self, node: str, largest: str = "") -> CoterieError | None:
        """Return the error for new work, if this node could not apply it.

        Args:
            largest: See `Reserve.largest`.
        """
        if self.cause is Cause.DISK_FULL:
            text = f"the disk of {node} is full, so it takes no new work; free space on it, or use another host"
            return DiskFull(f"{text}. {largest}" if largest else text, reason=UNFIT)
        if self.signs.odd:
            return NoQuorum(f"{node} takes no new work: {self.signs.odd}; use another host", reason=UNFIT)
        # Without a leader, nothing is proposed, so a request can safely wait for a slow disk.
        left_behind = self.cause is Cause.DISK_STALLED and not self.signs.no_leader
        gets_no_log = self.cause is Cause.UNREACHABLE and self.signs.no_leader
        if left_behind or gets_no_log:
            return NoQuorum(f"{node} takes no new work: {self.reason}", reason=UNFIT)
        return None

    def meta(self) -> dict[str, str]:
        """Return what this node announces in gossip."""
        unfit = {META_UNFIT: self.sickness} if self.sickness else {}
        pace = {} if self.signs.pace is Pace.FAST else {META_PACE: self.signs.pace.value}
        return unfit | pace | ({META_DAMAGED: "1"} if self.signs.damage else {})


def judge(signs: Signs) -> Fitness:
    """Decide whether a node with these signs can serve."""
    for cause in Cause:
        if reason := getattr(signs, cause.value):
            return Fitness(cause, reason, signs)
    return Fitness(signs=signs)


def sound_members(members: Iterable[Member]) -> frozenset[str]:
    """Return the members that are alive, fit and undamaged."""
    return frozenset(each.id for each in members if each.state == "alive" and META_UNFIT not in each.meta and META_DAMAGED not in each.meta)


def voting_members(members: Iterable[Member]) -> frozenset[str]:
    """Return the sound members, and those whose only fault is that they are odd."""
    intact = (each for each in members if each.state == "alive" and META_DAMAGED not in each.meta)
    return frozenset(each.id for each in intact if each.meta.get(META_UNFIT) in (None, Cause.ODD.value))


def lagging_members(status: ClusterStatus, index: int) -> frozenset[str]:
    """Return the members that lack the entry `index`, by the leader's status."""
    return frozenset(each.id for each in status.members if each.match_index is not None and each.match_index < index)


def repair_obstacle(me: str, voters: Collection[str], sound: Collection[str], lagging: Collection[str] = ()) -> str:
    """Return why a node must keep its damaged files, or "" if it may replace them.

    It can't vote until it has the new ones, so the others must form a quorum without it.
    """
    if set(voters) == {me}:
        return SOLE_VOTER
    others = [voter for voter in voters if voter != me and voter in sound]
    late = [voter for voter in others if voter in lagging]
    quorum = len(voters) // 2 + 1
    if len(others) < quorum:
        return NO_HEALTHY_QUORUM
    return "" if len(others) - len(late) >= quorum else f"{late[0]} is still catching up, and the quorum needs this node until then"


def sick_members(members: Iterable[Member]) -> dict[str, str]:
    """Return {member: cause and remedy} for the live members that can't serve."""
    texts = {cause.value: text for cause, text in SICKNESSES.items()}
    return {
        # The default text covers causes that only a later version knows.
        member.id: texts.get(member.meta[META_UNFIT], "see the status at its own address")
        for member in members
        if member.state in LIVE and META_UNFIT in member.meta
    }
