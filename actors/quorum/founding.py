"""Decides whether a node without a Raft log may form a cluster now.

`FirstNode` implements `bootstrap`: one node forms the cluster alone. `Founding` implements `bootstrap_expect`: several empty nodes form the
cluster together. docs/reference/quorum.md describes both for users, and docs/internals/architecture.md explains why there is never a second cluster.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import attrs

from coterie.actors.membership.messages import Member
from coterie.actors.quorum.topology import (
    LIVE,
    META_CLUSTER,
    META_DIRECTORY,
    META_EXPECT,
    META_FOUNDER,
    META_MGMT,
    META_PROMISES,
    META_RAFT,
    NO_CLUSTER,
)


@attrs.define(frozen=True)
class Decision:
    """Whether this node forms a cluster now, and what it must store first.

    Attributes:
        founder: The node that may form the cluster, with the id of its proposal. "" if there is none. Must be on disk before gossip
            publishes it.
        promises: Number of times that `founder` has changed. Must be on disk too.
        servers: The servers of the cluster to form now, as (id, Raft address). Empty: don't form a cluster.
        note: What this node waits for, to be shown in the status.
        group: The value of META_GROUP, for `ReplicaFounding`.
        saw: A cluster that this node knows of, "" if there is none. Must be on disk too.
    """

    founder: str
    promises: int
    servers: tuple[tuple[str, str], ...] = ()
    note: str = ""
    group: str = ""
    saw: str = ""


class FirstNode:
    """Implements `bootstrap` with seeds: this node forms a cluster alone.

    It first waits until every seed has answered that it knows no cluster.

    Args:
        me, address: This node's id and Raft address.
        founder, promises: The values that an earlier `Founding` has stored.
    """

    expect = 1  # Gossip publishes this value, so that only one of several nodes with `bootstrap` forms a cluster.

    def __init__(self, me: str, address: str, founder: str, promises: int) -> None:
        self._me, self._address = me, address
        self._founder, self._promises = founder, promises

    def decide(self, members: Iterable[Member], seeds: str, token: str = "") -> Decision:
        """See `Founding.decide`."""
        obstacle = self._obstacle(other_nodes(members, self._me), seeds)
        if obstacle:
            return Decision(self._founder, self._promises, note=f"bootstrap: {obstacle}")
        return Decision(self._founder, self._promises, ((self._me, self._address),))

    def _obstacle(self, others: list[Member], seeds: str) -> str:
        if known := _existing_cluster(others):
            return known
        if seeds:
            return f"{seeds}; this node forms a cluster only after every seed has answered that it knows no cluster"
        promised = self._founder.rpartition("#")[0]
        if promised not in ("", self._me):
            return (
                f"this node has already agreed that {promised} forms the cluster; start {promised}. "
                "If that node is lost for good and no cluster has run, start this node with a new data_dir"
            )
        for other in others:
            expected = other.meta.get(META_EXPECT, "")
            if expected not in ("", str(self.expect)):
                return f"{other.id} was started with bootstrap_expect={expected}; start this node without bootstrap"
            if expected and other.id < self._me:
                return f"{other.id} was started with bootstrap too, and forms the cluster; start this node without bootstrap"
        return ""


class Founding:
    """Implements `bootstrap_expect`: this many empty nodes form one cluster together.

    The node with the smallest id proposes itself as the founder. Every other node promises to follow one founder, and keeps this promise
    until the founder gives up. A proposal contains the founder's number of promises at that time. If gossip shows a higher number, the
    founder has given up. A lower number means that gossip is older than the proposal.

    Args:
        me, address: This node's id and Raft address.
        founder, promises: The values on the disk.
    """

    def __init__(self, me: str, address: str, expect: int, founder: str, promises: int = 0) -> None:
        self._me, self._address, self.expect = me, address, expect
        self.founder, self.promises = founder, promises

    def decide(self, members: Iterable[Member], seeds: str, token: str) -> Decision:
        """Decide for a node without a Raft log.

        Args:
            members: All members that gossip knows.
            seeds: Why a seed has not answered yet, "" if all seeds have answered.
            token: The first characters of this node's META_DIRECTORY.
        """
        others = other_nodes(members, self._me)
        alive = {m.id: m for m in others if m.state in LIVE and m.meta.get(META_EXPECT) == str(self.expect) and META_RAFT in m.meta}
        obstacle = self._obstacle(others, alive) or seeds
        if obstacle:
            return self._decision(note=obstacle)
        self._choose(alive, token)
        return self._found(alive)

    def _decision(self, servers: tuple[tuple[str, str], ...] = (), note: str = "") -> Decision:
        return Decision(self.founder, self.promises, servers, f"bootstrap_expect={self.expect}: {note}" if note else "")

    def _obstacle(self, others: list[Member], alive: dict[str, Member]) -> str:
        if known := _existing_cluster(others):
            return known
        for member in others:
            expected = member.meta.get(META_EXPECT, str(self.expect))
            if expected != str(self.expect):
                return f"{member.id} expects {expected} nodes; set the same bootstrap_expect on all nodes"
        owners = {self._address: self._me}
        for member in alive.values():
            owner = owners.setdefault(member.meta[META_RAFT], member.id)
            if owner != member.id:
                return f"{owner} and {member.id} have the same Raft address {member.meta[META_RAFT]}; give each its own raft_addr"
        if len(alive) + 1 >= 2 * self.expect:
            return f"{len(alive) + 1} nodes expect {self.expect}, so they could form two clusters; set bootstrap_expect to more than half of the number of nodes"
        if len(alive) + 1 < self.expect:
            return f"{len(alive) + 1} nodes found so far ({', '.join(sorted([*alive, self._me]))})"
        return ""

    def _choose(self, alive: dict[str, Member], token: str) -> None:
        """Propose this node, or promise to follow another one."""
        if self.founder and not self._proposes() and not self._gave_up(alive):
            return
        first = min([*alive, self._me])
        if first == self._me:
            if not self._proposes():
                self._promise(f"{self._me}#{token}.{self.promises + 1}")
            return
        proposal = alive[first].meta.get(META_FOUNDER, "")
        if proposal.rpartition("#")[0] == first:
            self._promise(proposal)
        elif not self._proposes():
            self._promise("")

    def _promise(self, founder: str) -> None:
        if founder != self.founder:
            self.founder, self.promises = founder, self.promises + 1

    def _proposes(self) -> bool:
        return self.founder.rpartition("#")[0] == self._me

    def _gave_up(self, alive: dict[str, Member]) -> bool:
        return gave_up(self.founder, alive)

    def _found(self, alive: dict[str, Member]) -> Decision:
        if not self._proposes():
            name, _, proposal = self.founder.rpartition("#")
            directory = alive[name].meta.get(META_DIRECTORY, "") if name in alive else ""
            if directory and not directory.startswith(proposal.rpartition(".")[0]):
                remedy = "if no node has ever been ready, stop all nodes, move their data directories away, and start them again"
                return self._decision(note=f"{name} lost its disk while it formed the cluster; {remedy}")
            return self._decision(note=f"{name or min([*alive, self._me])} forms the cluster")
        agreed = sorted(name for name, member in alive.items() if member.meta.get(META_FOUNDER) == self.founder)
        if len(agreed) + 1 < self.expect:
            return self._decision(note=f"this node forms the cluster when {self.expect - 1} others have agreed")
        chosen = [(name, alive[name].meta[META_RAFT]) for name in agreed[: self.expect - 1]]
        return self._decision(tuple(sorted([(self._me, self._address), *chosen])))


def gave_up(promise: str, alive: Mapping[str, Member]) -> bool:
    """Return whether the founder has given up the proposal in `promise`."""
    name, _, proposal = promise.rpartition("#")
    founder = alive.get(name)
    if founder is None:
        return False
    directory, numbered, number = proposal.rpartition(".")
    if not numbered:  # A stored promise of an earlier release has no number.
        return founder.meta.get(META_FOUNDER, "") != promise
    # If its data directory has changed, the founder doesn't know whether it has formed the cluster, so it can't give up.
    same = founder.meta.get(META_DIRECTORY, "").startswith(directory)
    promises = founder.meta.get(META_PROMISES, "")
    return same and promises.isdecimal() and number.isdecimal() and int(promises) > int(number)


def other_nodes(members: Iterable[Member], me: str) -> list[Member]:
    """Return the other nodes, including nodes that are down."""
    return [m for m in members if m.id != me and m.state != "left" and (META_RAFT in m.meta or META_MGMT in m.meta)]


def _existing_cluster(others: Iterable[Member]) -> str:
    """Return why a cluster may already exist, "" if there is none."""
    for member in others:
        if member.meta.get(META_CLUSTER) != NO_CLUSTER:
            return f"{member.id} has a log, or does not report that it has none; this node forms no second cluster and waits until it is joined"
    return ""
