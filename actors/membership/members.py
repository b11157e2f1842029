"""The known members, suspicions against them, and this node's own health."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator

from coterie.actors.membership.effects import PeerView
from coterie.proto.gossip_messages import ALIVE, DEAD, LEFT, SUSPECT, Alive, NodeState


class Awareness:
    """Lifeguard's local health score (section IV.A), from 0 (healthy) to `limit` - 1.

    A node that receives no messages would wrongly accuse others. Each sign that this node is at fault raises the score, and the probe
    interval grows with the score.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.score = 0

    def apply(self, delta: int) -> None:
        self.score = min(max(self.score + delta, 0), self._limit - 1)

    def scale(self, interval: float) -> float:
        return interval * (self.score + 1)


class Suspicion:
    """The time after which a suspect is considered dead (Lifeguard, section IV.B).

    The timeout starts at `longest`. Each confirmation by another accuser reduces it on a logarithmic scale. It reaches `shortest` after
    `wanted` confirmations.
    """

    def __init__(self, accuser: str, wanted: int, shortest: float, longest: float, now: float) -> None:
        self.wanted = wanted
        self.confirmations = 0
        self._accusers = {accuser}  # Gossip returns the first accuser's message, which is not a confirmation.
        self._shortest, self._longest = shortest, longest
        self._started = now
        self.deadline = now + (longest if wanted > 0 else shortest)

    def confirm(self, accuser: str) -> bool:
        """Record a confirmation. Return True if it is new and needed, so worth spreading."""
        if self.confirmations >= self.wanted or accuser in self._accusers:
            return False
        self._accusers.add(accuser)
        self.confirmations += 1
        self.deadline = self._started + self._timeout()
        return True

    def postpone(self, seconds: float) -> None:
        self._started += seconds
        self.deadline += seconds

    def _timeout(self) -> float:
        share = math.log(self.confirmations + 1) / math.log(self.wanted + 1)
        timeout = self._longest - share * (self._longest - self._shortest)
        return max(math.floor(timeout * 1000) / 1000, self._shortest)


class Peer:
    """What this node believes about one member."""

    def __init__(self, alive: Alive, now: float) -> None:
        self.name = alive.node
        self.adopt(alive)
        self.state = ALIVE
        self.since = now
        self.suspicion: Suspicion | None = None
        # This alive message came from another address. It is applied if the member at the known address dies.
        self.claim: Alive | None = None
        self.conflict: tuple[str, int] | None = None  # This is the latest conflicting address that was reported.
        self.heard = False  # This is true once the member has answered or pinged this node.
        self.unsolicited = False  # This is true if this node learned of the member without asking, and has never heard from it.
        # This is true if the member came back from suspect, dead or left, and still needs a push/pull (see
        # `MembershipCore._update_returned_member`).
        self.returned = False

    def adopt(self, alive: Alive) -> None:
        self.incarnation, self.meta, self.vsn = alive.incarnation, alive.meta, alive.vsn
        self.ip, self.port = alive.ip, alive.port

    @property
    def address(self) -> tuple[str, int]:
        return self.ip, self.port

    @property
    def present(self) -> bool:
        return self.state in (ALIVE, SUSPECT)

    @property
    def protocol_max(self) -> int:
        return self.vsn[1]

    def move(self, state: int, now: float) -> None:
        if state != self.state:
            self.state, self.since = state, now

    def view(self) -> PeerView:
        return PeerView(self.name, self.ip, self.port, self.meta, self.state, self.incarnation, self.since, self.vsn)

    def node_state(self) -> NodeState:
        return NodeState(self.name, self.ip, self.port, self.meta, self.incarnation, self.state, self.vsn)

    def alive(self) -> Alive:
        return Alive(self.incarnation, self.name, self.ip, self.port, self.meta, self.vsn)


class Members:
    """All known members, including this node (`me`)."""

    def __init__(self, me: Peer, rng: random.Random) -> None:
        self.me = me
        self._rng = rng
        self._by_name = {me.name: me}
        self._round = [me]  # The members are probed in this order.
        self._next = 0
        # `unheard` counts the members that never contacted this node. `unsolicited` counts those among them that it did not ask for.
        self.unheard = self.unsolicited = 0

    def __len__(self) -> int:
        return len(self._by_name)

    def __iter__(self) -> Iterator[Peer]:
        return iter(self._by_name.values())

    def get(self, name: str) -> Peer | None:
        return self._by_name.get(name)

    def present(self) -> int:
        """Return the number of alive and suspect members, including this node."""
        return sum(1 for peer in self if peer.present)

    def hear(self, peer: Peer) -> None:
        """Record that the member itself has contacted this node."""
        if not peer.heard and peer is not self.me:
            self._count(peer, -1)
            peer.heard, peer.unsolicited = True, False

    def _count(self, peer: Peer, change: int) -> None:
        self.unheard += change * (not peer.heard)
        self.unsolicited += change * peer.unsolicited

    def add(self, peer: Peer) -> None:
        self._by_name[peer.name] = peer
        self._count(peer, 1)
        self._round.append(peer)
        place = self._rng.randrange(len(self._round))
        self._round[place], self._round[-1] = self._round[-1], self._round[place]

    def next_to_probe(self) -> Peer | None:
        """Return the next alive or suspect member to probe, or None if there is none.

        The order is shuffled after each round, so that every member is probed within two rounds (SWIM, section 4.3).
        """
        for _ in range(2 * len(self._round)):
            if self._next >= len(self._round):
                self._rng.shuffle(self._round)
                self._next = 0
            peer = self._round[self._next]
            self._next += 1
            if peer is not self.me and peer.present:
                return peer
        return None

    def choose(self, count: int, eligible: Callable[[Peer], bool]) -> list[Peer]:
        """Return up to `count` different eligible members at random, never this node."""
        # memberlist picks members at random and gives up after some attempts. So in a cluster of three it sometimes misses the only helper.
        pool = [peer for peer in self if peer is not self.me and eligible(peer)]
        return self._rng.sample(pool, min(count, len(pool)))

    def forget(self, before: float, unheard: bool = False) -> int:
        """Remove the members that have been dead or left since before the time `before`.

        Args:
            unheard: Also remove all dead and left members that never contacted this node, regardless of the time.

        Returns:
            The number of removed members.
        """
        gone = [peer.name for peer in self if peer.state in (DEAD, LEFT) and (peer.since < before or (unheard and not peer.heard))]
        for name in gone:
            self._count(self._by_name.pop(name), -1)
        if gone:
            self._round = [peer for peer in self._round if peer.name in self._by_name]
        return len(gone)
