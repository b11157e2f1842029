"""Reads on a simulated node.

A leader confirms them itself, other nodes ask the leader for an index.

Requests and responses travel outside Raft's connections. They may be reordered, delayed or lost, and may reach a deposed leader.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from coterie.actors.raft.node import RaftRole
from coterie.actors.raft.ready import Ready
from coterie.actors.raft.refusals import NotLeading
from tests.sim.handler_writes import HandlerWrite

if TYPE_CHECKING:
    from tests.sim.node import SimNode


class ReadRequest(NamedTuple):
    """A read.

    number: its operation in the history. role: of the node that the client asked. committed: the highest committed index at that time.
    """

    asker: SimNode
    key: str
    number: int
    role: str
    committed: int


class ReadRequests:
    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._waiting: list[tuple[int, str, ReadRequest]] = []  # (index, how it was confirmed, read)

    def ask(self, key: str, number: int, lease: bool) -> None:
        """Handle a client's read on this node."""
        node = self._node
        core, committed = node.core, node.world.oracle.highest
        if core.role is RaftRole.LEADER:
            self.index(ReadRequest(node, key, number, "leader", committed), lease)
            return
        leader = core.leader and node.world.nodes.get(core.leader.id)
        if leader:
            voter = core.configuration.is_voter(node.id)
            read = ReadRequest(node, key, number, "follower" if voter else "learner", committed)
            node.world.network.post(node, leader, lambda: leader.reads.asked_for(read, lease))

    def asked_for(self, read: ReadRequest, lease: bool) -> None:
        """Handle a read from a node that considers this one the leader."""
        self.index(read, lease)
        self._node.step()

    def index(self, read: ReadRequest, lease: bool) -> None:
        node = self._node
        try:
            node.core.read_index(read, node.now(), lease)
        except NotLeading:
            node.world.kernel.seen["reads refused"] += 1

    def on_ready(self, ready: Ready) -> None:
        """Handle the confirmed and refused reads of a Ready."""
        node = self._node
        for read, index, by_lease in ready.confirmed:
            if isinstance(read, HandlerWrite):
                read.confirmed()
                continue
            how = "lease" if by_lease else "index"
            node.world.oracle.confirmed(node, index, read.committed)
            asker: SimNode = read.asker
            if asker is node:
                self.confirmed(read, index, how)
            else:
                node.world.network.post(node, asker, lambda q=read, i=index, h=how, a=asker: a.reads.confirmed(q, i, h))
        node.world.kernel.seen["reads refused"] += len(ready.unconfirmed)

    def confirmed(self, read: ReadRequest, index: int, how: str) -> None:
        self._waiting.append((index, how, read))
        self.applied()

    def applied(self) -> None:
        """Serve the reads whose index the state machine has reached."""
        node = self._node
        still = []
        for index, how, read in self._waiting:
            if node.applied < index:
                still.append((index, how, read))
                continue
            node.world.kernel.seen[f"reads by {how}, {read.role}"] += 1
            node.world.application.history.ok(read.number, node.world.application.read(node, read.key))
        self._waiting = still

    def waits(self) -> bool:
        return bool(self._waiting)
