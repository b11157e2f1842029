"""Decides when identical replicas, which have `hosts`, found their cluster.

Nobody knows how many replicas there are, so no majority can be counted. Instead, every node that any of them knows must agree. docs/reference/quorum.md
states what this relies on, and docs/internals/architecture.md why it is enough.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import Final

from coterie.actors.disk.remedies import RECOVER
from coterie.actors.membership.messages import Member, MembershipView
from coterie.actors.membership.replica_seeds import FORGET
from coterie.actors.membership.seeds import REACHED, THIS_NODE
from coterie.actors.quorum.founding import Decision, gave_up, other_nodes
from coterie.actors.quorum.identities import known_cluster
from coterie.actors.quorum.topology import (
    LIVE,
    META_CLUSTER,
    META_DIRECTORY,
    META_EXPECT,
    META_FOUNDER,
    META_GROUP,
    META_LEADS,
    META_RAFT,
    NO_CLUSTER,
    is_foreign,
)

SHOWN: Final = 3  # A note shows at most this many names.
START_OVER: Final = "stop all replicas, move their data directories away, and start them again"


class ReplicaFounding:
    """Founds a cluster with the consent of a closed group of nodes.

    A node's *group* is itself and its live members. The group is closed if it contains every address that DNS has recently shown to
    this node. Only then does the node publish a digest of the group. When all digests are equal, the node with the smallest id proposes
    itself. The others promise to follow it, as in `Founding`. With the promises of all, it makes the first `expect` nodes voters.

    Args:
        me, address: This node's id and Raft address.
        directory: This node's META_DIRECTORY.
        founder, promises, saw: The values on the disk. See `Decision`.
    """

    def __init__(self, me: str, address: str, directory: str, expect: int, founder: str = "", promises: int = 0, saw: str = "") -> None:
        self._me, self._address, self._directory, self.expect = me, address, directory, expect
        self._founder, self._promises, self._saw = founder, promises, saw
        self._proposed_to = ""  # This is the digest of the group to which this node's proposal applies. A restart ends the proposal.
        self._failed: dict[str, float] = {}  # This maps a member to the time when this node first saw it as failed.

    def decide(self, membership: MembershipView, now: float) -> Decision:
        """Decide for a node without a Raft log. `now` is in monotonic seconds."""
        others = other_nodes((*membership.members, *membership.unheard), self._me)
        self._saw = self._saw or _cluster_among((*membership.members, *membership.unheard))
        self._failed = {member.id: self._failed.get(member.id, now) for member in others if member.state not in LIVE}
        group = {member.id: member for member in others if member.state in LIVE}
        own = next((member.addr for member in membership.members if member.id == self._me), "")

        obstacle = self._existing(group) or _unanswered(membership, group) or self._obstacle(group, now)
        digest = "" if obstacle else self._digest(own, group)
        if self._is_outdated(group, digest):
            self._promise("")
        if not self._saw and (lost := self._lost_founder(group)):
            return self._decision(note=lost)
        if obstacle:
            return self._decision(note=obstacle)
        return self._agree(group, digest)

    def _decision(self, note: str = "", digest: str = "", servers: tuple[tuple[str, str], ...] = ()) -> Decision:
        text = f"this node waits before it founds a cluster: {note}" if note and not self._saw else note
        return Decision(self._founder, self._promises, servers, text, digest, self._saw)

    def _existing(self, group: Mapping[str, Member]) -> str:
        if self._saw:
            waits = f"this node founds no cluster, because it knows of cluster {self._saw}, and waits until that one's leader adds it"
            if any(META_LEADS in member.meta for member in group.values()):
                return waits
            return f"{waits}. {RECOVER}. Only if no node has the data, restore a backup, or begin without data: {START_OVER}"
        unsure = [name for name, member in group.items() if member.meta.get(META_CLUSTER) != NO_CLUSTER]
        return f"{some(unsure)} may have a cluster already" if unsure else ""

    def _obstacle(self, group: Mapping[str, Member], now: float) -> str:
        if silent := [name for name, since in self._failed.items() if now - since < FORGET]:
            return f"{some(silent)} stopped answering, and counts for another {FORGET:g} s"
        owners = {self._address: self._me}
        for name, member in group.items():
            if META_GROUP not in member.meta or member.meta.get(META_EXPECT) != str(self.expect) or META_RAFT not in member.meta:
                return f"{name} has other settings; give all nodes the same hosts and bootstrap_expect"
            if (owner := owners.setdefault(member.meta[META_RAFT], name)) != name:
                return f"{owner} and {name} have the same Raft address {member.meta[META_RAFT]}"
        if len(group) + 1 < self.expect:
            found = len(group) + 1
            return (
                f"{found} of {self.expect} replicas found so far ({some([*group, self._me])}); "
                "start more, or set bootstrap_expect=1 for a cluster that survives no failure"
            )
        return ""

    def _digest(self, own: str, group: Mapping[str, Member]) -> str:
        rows = [(name, member.addr, member.meta[META_RAFT], member.meta.get(META_DIRECTORY, "")) for name, member in group.items()]
        rows.append((self._me, own, self._address, self._directory))
        return hashlib.sha256(json.dumps(sorted(rows)).encode()).hexdigest()[:16]

    def _is_outdated(self, group: Mapping[str, Member], digest: str) -> bool:
        """Return whether this node's proposal, or the one that it follows, has ended."""
        if self._proposes():
            return not digest or digest != self._proposed_to
        return gave_up(self._founder, group)

    def _lost_founder(self, group: Mapping[str, Member]) -> str:
        """Return a note if the node that has this node's promise is gone.

        The promise holds, because that node may have founded the cluster.
        """
        name, _, proposal = self._founder.rpartition("#")
        if name in ("", self._me) or (name in group and group[name].meta.get(META_DIRECTORY, "").startswith(proposal.rpartition(".")[0])):
            return ""
        return (
            f"{name} vanished while it founded the cluster, and may have finished; start it again with its data. "
            f"If it is lost for good and no replica has ever been ready, {START_OVER}"
        )

    def _agree(self, group: Mapping[str, Member], digest: str) -> Decision:
        if differing := [name for name, member in group.items() if member.meta[META_GROUP] != digest]:
            return self._decision(f"{some(differing)} must find the same {len(group) + 1} replicas as this node", digest)
        first = min([*group, self._me])
        if not self._founder and first == self._me:
            self._promise(f"{self._me}#{self._directory[:8]}.{self._promises + 1}")
            self._proposed_to = digest
        elif not self._founder and (proposal := group[first].meta.get(META_FOUNDER, "")).rpartition("#")[0] == first:
            self._promise(proposal)
        if not self._proposes():
            return self._decision(f"{self._founder.rpartition('#')[0] or first} founds it", digest)
        if missing := self._without_promise(group):
            return self._decision(f"{some(missing)} must agree", digest)
        voters = [(self._me, self._address), *((name, group[name].meta[META_RAFT]) for name in sorted(group)[: self.expect - 1])]
        return self._decision(digest=digest, servers=tuple(voters))

    def _without_promise(self, group: Mapping[str, Member]) -> list[str]:
        return [name for name, member in group.items() if member.meta.get(META_FOUNDER) != self._founder]

    def _proposes(self) -> bool:
        return self._founder.rpartition("#")[0] == self._me

    def _promise(self, founder: str) -> None:
        self._founder, self._promises = founder, self._promises + 1


def _cluster_among(members: Iterable[Member]) -> str:
    """Return the id of a cluster that a member has or knows of, even a dead one."""
    for member in members:
        if is_foreign(member.meta):
            return "of go-cluster"
        if cluster := known_cluster(member.meta):
            return cluster[:32]
    return ""


def _unanswered(membership: MembershipView, group: Mapping[str, Member]) -> str:
    """Return why the group is not closed, "" if it contains all seeds."""
    if membership.lookup_problems:
        return f"{membership.lookup_problems[0]}; every name in hosts must resolve, also to replicas that are not ready"
    if not membership.sought or not membership.seeds:
        return "hosts is not looked up yet"
    members = {(name, member.addr) for name, member in group.items()}
    # A member may announce another address than DNS has. The digest covers the announced one, so a member that has moved doesn't count.
    covered = {address for _, address in members} | {seed for seed, member in membership.answered_by.items() if member in members}
    missing = [
        seed if state == REACHED else f"{seed} ({state})"
        for seed, state in membership.seeds.items()
        if state != THIS_NODE and (state != REACHED or seed not in covered)
    ]
    if missing:
        return (
            f"no replica answers at {some(missing)}, where a cluster may exist; start it with the same secret, "
            f"or, if it is gone for good, take it out of hosts or DNS and wait {FORGET:g} s"
        )
    return "" if membership.settled else "DNS may still show more replicas"


def some(names: Iterable[str]) -> str:
    ordered = sorted(names)
    return ", ".join(ordered[:SHOWN]) + (f" and {len(ordered) - SHOWN} more" if len(ordered) > SHOWN else "")
