"""The gossip protocol as a pure state machine.

It implements SWIM with Lifeguard and is compatible with memberlist. The caller passes in packets, stream results and the time, then
performs what `take` returns. `deadline` says when to call `tick` next. Times are monotonic seconds. The same inputs and random numbers
always give the same results.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from coterie.actors.membership.effects import Effects, MetaTooLarge, PeerView
from coterie.actors.membership.members import Awareness, Members, Peer
from coterie.actors.membership.outbox import GossipOutbox
from coterie.actors.membership.probe import Prober
from coterie.actors.membership.settings import GossipSettings
from coterie.actors.membership.updates import Updates
from coterie.proto.gossip_codec import encode_message
from coterie.proto.gossip_messages import (
    ALIVE,
    DEAD,
    LEFT,
    META_MAX,
    Ack,
    Alive,
    Dead,
    IndirectPing,
    Message,
    Nack,
    NodeState,
    Ping,
    Suspect,
)

RETURNED_DIALS: Final = 10  # The whole cluster makes this many push/pulls with returned members in one `reconnect_interval`.


class MembershipCore:
    """The gossip protocol of one node.

    Args:
        ip, port: The advertised address of this node.
        incarnation: The incarnation with which this node starts, at least 1.

    Raises:
        MetaTooLarge: The metadata exceeds the limit.
    """

    def __init__(
        self,
        name: str,
        ip: str,
        port: int,
        meta: bytes,
        incarnation: int,
        settings: GossipSettings,
        now: float,
        rng: random.Random,
        encode: Callable[[Message], bytes] = encode_message,
    ) -> None:
        _check_meta(meta)
        self._settings = settings
        self._me = Peer(Alive(max(incarnation, 1), name, ip, port, meta), now)
        self._members = Members(self._me, rng)
        self._out = GossipOutbox(settings, self._members, encode)
        self._awareness = Awareness(settings.awareness_max)
        self._updates = Updates(settings, self._members, self._out, self._awareness)
        self._prober = Prober(settings, self._members, self._out, self._awareness, self._updates, now)
        self._rng = rng
        self._next_gossip = self._next_meeting = now
        self._next_push_pull = now + settings.push_pull_interval * rng.random()
        self._next_reconnect = now + settings.reconnect_interval
        self._updates.announce()

    # -- state ------------------------------------------------------------------------------------------------------------------------

    @property
    def incarnation(self) -> int:
        return self._me.incarnation

    @property
    def health(self) -> int:
        """Lifeguard's health score, from 0 (healthy) to `awareness_max` - 1."""
        return self._awareness.score

    @property
    def counters(self) -> Mapping[str, int]:
        return self._out.counters

    @property
    def revision(self) -> int:
        """A number that increases with each change of `members`."""
        return self._out.updates.serial + self._out.counters["forgotten"]

    def members(self) -> list[PeerView]:
        """Return all members sorted by name, including this node and dead or left ones."""
        return sorted(peer.view() for peer in self._members)

    def without_udp(self) -> tuple[tuple[str, tuple[str, int]], ...]:
        """Return the name and address of each member that answers only over TCP."""
        return self._prober.without_udp()

    def push_pull_state(self) -> tuple[NodeState, ...]:
        """Return the members for a push/pull. This node comes first."""
        return (self._me.node_state(), *(peer.node_state() for peer in self._members if peer is not self._me))

    # -- inputs -----------------------------------------------------------------------------------------------------------------------

    def packet(self, messages: Sequence[Message], source: tuple[str, int], now: float) -> None:
        for message in messages:
            match message:
                case Ping():
                    self._prober.ping(message, source)
                    self._meet(message, source, now)
                case Ack():
                    self._prober.ack(message)
                case Alive():
                    self._updates.alive(message, now)
                case Suspect():
                    self._updates.suspect(message, now)
                case Dead():
                    self._updates.dead(message, now)
                case IndirectPing():
                    self._prober.indirect_ping(message, source, now)
                case Nack():
                    self._prober.nack(message)
                case _:
                    self._out.counters["user_message"] += 1
        self._gossip_soon(now)

    def _meet(self, ping: Ping, source: tuple[str, int], now: float) -> None:
        """Exchange members with an unknown node that has pinged this node by name.

        The other node knows this node, so this node has forgotten it. That happens if this node was killed before it wrote `members.json`.
        """
        unknown = bool(ping.source_node) and self._members.get(ping.source_node) is None
        # A forged ping must not make this node connect to arbitrary hosts, or connect often.
        credible = ping.source_ip == source[0] and now >= self._next_meeting
        if unknown and credible and ping.node == self._me.name and self._me.state == ALIVE:
            self._next_meeting = now + self._settings.probe_interval
            self._out.counters["met_unknown"] += 1
            self._out.push_pull((ping.source_ip, ping.source_port))

    def merge(self, states: Sequence[NodeState], join: bool, now: float, partner: tuple[str, int] | None = None) -> None:
        """Apply the members of a push/pull.

        Args:
            partner: The address to which this node connected. None if the other node opened the connection.

        Raises:
            MergeRefused: One of the members speaks another protocol. Nothing was applied.
        """
        before = self._me.incarnation
        self._updates.merge(states, partner, now)
        self._out.counters["join_merged" if join else "merged"] += 1
        if partner is not None and self._me.incarnation != before and self._me.state == ALIVE:
            self._out.push_pull(partner)  # The partner must learn at once that this node has refuted a false message.
        self._gossip_soon(now)

    def stream_pinged(self, seq_no: int, answered: bool) -> None:
        """Report the result of a `StreamPing`. A late result is ignored."""
        self._prober.stream_pinged(seq_no, answered)

    def send_failed(self, address: tuple[str, int], now: float) -> None:
        """Report that the local socket refused a packet to that address."""
        self._prober.send_failed(address, now)

    def leave(self, now: float) -> None:
        """Announce that this node leaves. `has_left` tells when the other members know."""
        if self._me.state != LEFT:
            self._me.move(LEFT, now)
            self._prober.stop()
            self._updates.announce()

    def has_left(self) -> bool:
        """Return whether this node has finished announcing that it leaves.

        That is the case once the announcement reaches the retransmit limit, or if no other member is present.
        """
        if self._me.state != LEFT:
            return False
        return self._me.name not in self._out.updates or not any(peer.present for peer in self._members)

    def update_meta(self, meta: bytes) -> None:
        """Spread new metadata, unless this node has left. Raises MetaTooLarge."""
        _check_meta(meta)
        if meta != self._me.meta and self._me.state == ALIVE:
            self._me.meta = meta
            self._updates.raise_incarnation(self._me.incarnation)
            self._updates.announce()

    # -- time -------------------------------------------------------------------------------------------------------------------------

    def deadline(self) -> float:
        """Return when `tick` must be called next. An earlier call does nothing."""
        due = self._regular_deadline()
        return min(due, self._next_gossip) if self._out.updates else due

    def _regular_deadline(self) -> float:
        """Return the next deadline, ignoring gossip (due only while updates are queued)."""
        return min(self._prober.deadline(), self._updates.deadline(), self._next_push_pull, self._next_reconnect)

    def tick(self, now: float) -> None:
        late = now - self._regular_deadline()
        if late > self._settings.stall:
            # This process was suspended and received nothing during that time, so it must not suspect other members.
            self._out.counters["stalls"] += 1
            self._awareness.apply(1)
            self._prober.postpone(late)
            self._updates.postpone(late)
        self._updates.expire(now)
        self._prober.tick(now)
        if self._out.updates and self._next_gossip <= now:
            self._gossip(now)
        if self._next_push_pull <= now:
            self._push_pull(now)
        if self._next_reconnect <= now:
            self._reconnect(now)

    def gossip_now(self, now: float) -> None:
        """Send the waiting updates without regard to the interval."""
        if self._out.updates:
            self._gossip(now)

    def take(self) -> Effects:
        """Return everything to do since the last call."""
        return self._out.take()

    def _gossip(self, now: float) -> None:
        def receives(peer: Peer) -> bool:
            return peer.present or (peer.state == DEAD and now - peer.since <= self._settings.gossip_to_the_dead)

        targets = self._members.choose(self._settings.gossip_nodes, receives)
        for peer in targets:
            self._out.send(peer.address, peer.name)
        # If nobody can receive the updates, they stay in the queue, and a longer interval is enough.
        self._next_gossip = now + (self._settings.gossip_interval if targets else self._settings.probe_interval)

    def _gossip_soon(self, now: float) -> None:
        """End the longer interval that `_gossip` sets if nobody can receive the updates."""
        self._next_gossip = min(self._next_gossip, now + self._settings.gossip_interval)

    def _push_pull(self, now: float) -> None:
        self._next_push_pull = now + self._settings.push_pull_every(self._members.present())
        if self._me.state == ALIVE:
            for peer in self._members.choose(1, lambda other: other.state == ALIVE):
                self._out.push_pull(peer.address)

    def _reconnect(self, now: float) -> None:
        """Forget old members and try to reach a dead one.

        This reunites the halves of a cluster after a long partition. In Consul, Serf does this job.
        """
        self._next_reconnect = now + self._settings.reconnect_interval
        self._out.counters["forgotten"] += self._members.forget(now - self._settings.retention, self._updates.crowded())
        if self._me.state == ALIVE:
            for peer in self._members.choose(1, lambda other: other.state == DEAD):
                self._out.push_pull(peer.address)
            self._update_returned_member()

    def _update_returned_member(self) -> None:
        """Start a push/pull with a member that has returned.

        While absent, it may have missed that another member left, and gossip has stopped repeating that message. In a large cluster each
        member does this less often, so that they don't all connect to the returned member at once.
        """
        if self._rng.random() * self._members.present() < RETURNED_DIALS:
            for peer in self._members.choose(1, lambda other: other.state == ALIVE and other.returned):
                peer.returned = False
                self._out.push_pull(peer.address)


def _check_meta(meta: bytes) -> None:
    if len(meta) > META_MAX:
        raise MetaTooLarge(len(meta))
