"""acks="all" on top of the publish world.

The real window and both sides of the wait, on every node, under the same faults.

Some committed records wait on the proposing node or, like forwarded publishes, on another one, until all live nodes have delivered them.
Acknowledgements and queries travel outside Raft's connections, so they may be reordered, delayed or lost, and new leaders start without them.

- "Delivered" is reported only if every node that the publish waited for has delivered the record, before or after a restart.
- "Not delivered by all" names an existing record, and only nodes that the publish waited for.

Gossip is simplified: all nodes always agree on which nodes are up.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from coterie.actors.errors import NotDelivered, NotLeader
from coterie.actors.raft.node import RaftRole
from coterie.actors.replication.ack_window import AckReports, AllAcks, Window
from coterie.actors.replication.chunks import BatchPosition, ManyChunk
from coterie.actors.replication.messages import ForwardedBatch
from coterie.actors.replication.subscriber import MemberProgress
from coterie.actors.runtime import LightFuture
from tests.sim.node import SimNode
from tests.sim.publish_world import Publishing

TIMEOUT = (0.2, 4.0)  # seconds that a publish waits


class Waits:
    """What one process of a node knows about acknowledgements."""

    def __init__(self, application: AllAcked, node: SimNode) -> None:
        self.application, self.node, self.life = application, node, node.life
        self.window = Window(1 << 30, node.state.machine.last_seq)
        self.members: dict[str, MemberProgress] = {}
        self.held = AllAcks(node.id, 1 << 30)
        self.reports = AckReports(self.window.acked)
        self.leader = ""
        self.questions = 0
        self.waited_for: dict[LightFuture, set[str]] = {}

    @property
    def leads(self) -> bool:
        return bool(self.node.core.role is RaftRole.LEADER)

    def hold(self, place: BatchPosition) -> None:
        kernel = self.application.world.kernel
        chunk, reply = ManyChunk(place.topic, kernel.now + kernel.between(*TIMEOUT), "all"), LightFuture()
        chunk.replies = [reply]
        self.waited_for[reply] = set(self._gossip())
        reply.on_done(partial(self._done, place, reply))
        self.held.hold(chunk, place)

    def _done(self, place: BatchPosition, future: LightFuture) -> None:
        """Check the result.

        Errors are kept for the next tick, because futures swallow exceptions of callbacks.
        """
        waited, error = self.waited_for.pop(future), future.error
        seen, delivered = self.application.world.kernel.seen, self.application.delivered
        if error is None:
            seen["delivered by all"] += 1
            lack = {member for member in waited if delivered.get((member, place.topic), 0) < place.last_seq}
            right = not lack
        else:
            seen["not delivered by all in time"] += 1
            lack = set(error.missing) if isinstance(error, NotDelivered) else set()
            right = bool(lack) and lack <= waited and (place.topic, place.last_seq) in self.application.places
        if not right:
            self.application.wrong.append(f"{self.node.id}: {place} ended with {error} after waiting for {sorted(waited)}; {sorted(lack)}")

    def _gossip(self) -> frozenset[str]:
        """Return the live nodes, and update everything that depends on them."""
        live = frozenset(node.id for node in self.application.world.present() if node.up)
        for waited in self.waited_for.values():
            waited &= live
        self._keep(live)
        self.held.set_live(live)
        return live

    def _keep(self, members: frozenset[str]) -> None:
        """Keep only these members, because only they have a subscriber."""
        self.members = {member: progress for member, progress in self.members.items() if member in members}
        self.window.keep(members)

    def tick(self) -> None:
        kernel, nodes = self.application.world.kernel, self.application.world.nodes
        leader = self.node.core.leader.id if self.node.core.leader else ""
        changed, self.leader = leader != self.leader, leader
        if changed:
            if leader != self.node.id:
                self._keep(frozenset())
            self.held.link_lost()
        if not self.leads:
            self.reports.refuse(NotLeader())
        self._gossip()
        if leader:
            acks, announce = self.application.acknowledgements(self.node), changed or kernel.chance(0.3)
            target = nodes[leader]
            if target is self.node:
                self.received(self.node.id, acks, announce)
            else:
                deliver = lambda: self.application.waits[target.id].received(self.node.id, acks, announce)  # noqa: E731
                self.application.world.network.post(self.node, target, deliver)
                if kernel.chance(0.1):
                    self.held.link_lost()
                self.held.ask(partial(self._ask, target), kernel.now)
        self.reports.expire(kernel.now)
        self.held.expire(kernel.now)

    def received(self, member: str, acks: dict[str, int], announce: bool) -> None:
        if self.leads:
            progress = self.members.setdefault(member, MemberProgress(lambda: self.node.state.machine.next_seqs, 1 << 30, 1e9))
            fresh = progress.acknowledge(acks, announce)
            self.window.update(member, {topic: progress.acked[topic] for topic in fresh}, announce)
            self.held.look(self.window.acked, fresh)
            self.reports.heard(fresh)

    def _ask(self, target: SimNode, question: bytes, now: float) -> int:
        self.questions += 1
        number, post = self.questions, self.application.world.network.post

        def reply(_: int, payload: bytes | None, error: Exception | None) -> None:
            post(target, self.node, lambda: self.held.answered(number, payload, error, target.id, self.application.world.kernel.now))

        post(self.node, target, lambda: self.application.waits[target.id].asked(ForwardedBatch(self.node.id, number, question, reply)))
        return number

    def asked(self, message: ForwardedBatch) -> None:
        kernel = self.application.world.kernel
        kernel.seen["queries of acknowledgements"] += 1
        self.reports.asked(message, None if self.leads else NotLeader(), kernel.now)


class AllAcked(Publishing):
    """The application that adds acks="all".

    `delivered` has the highest seq that each node ever delivered, by topic.
    """

    def __init__(self, world: Any) -> None:
        super().__init__(world)
        self.waits: dict[str, Waits] = {}
        self.delivered: dict[tuple[str, str], int] = {}
        self.wrong: list[str] = []

    def start(self, node: SimNode) -> int:
        index = super().start(node)
        self.waits[node.id] = Waits(self, node)
        return index

    def acknowledgements(self, node: SimNode) -> dict[str, int]:
        acks = {topic: cursor - 1 for topic, cursor in node.state.cursors.items() if cursor > 1}
        for topic, seq in acks.items():
            self.delivered[node.id, topic] = max(seq, self.delivered.get((node.id, topic), 0))
        return acks

    def _placed(self, node: SimNode, batch: Any, placed: Any, index: int, own: bool) -> None:
        super()._placed(node, batch, placed, index, own)
        if own and self.world.kernel.chance(0.5):
            place = BatchPosition(batch.topic, index, placed.first_seq, len(batch.records), placed.duplicates or None)
            asker = self.world.kernel.random.choice([node, *self.world.present()])
            if asker is node:
                self.waits[node.id].hold(place)
            else:
                self.world.network.post(node, asker, lambda: self.waits[asker.id].hold(place))

    def client(self) -> None:
        super().client()
        for node in self.world.present():
            if node.reachable():
                self.waits[node.id].tick()
        if self.wrong:
            self.world.kernel.fail(self.wrong[0])
