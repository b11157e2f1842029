"""Applies alive, suspect and dead messages to the members (SWIM, section 4.2).

If the incarnations are equal, suspect overrides alive, and dead overrides suspect. A higher incarnation overrides both. Only the member
itself increases its incarnation, to refute a false message or to change its metadata. A `dead` message whose accuser is the member itself
means that the member has left.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from coterie.actors.membership.effects import (
    AddressConflict,
    MemberJoined,
    MemberLeft,
    MemberRefuted,
    MemberSuspected,
    MemberUpdated,
    MergeRefused,
    PeerFailed,
    SelfRefuted,
)
from coterie.actors.membership.members import Awareness, Members, Peer, Suspicion
from coterie.actors.membership.outbox import GossipOutbox
from coterie.actors.membership.settings import GossipSettings
from coterie.proto.gossip_messages import ALIVE, DEAD, LEFT, SUSPECT, VSN, Alive, Dead, NodeState, Suspect

HIGHEST: Final = 0xFFFFFFFF  # An incarnation has 32 bits.


def speaks_our_protocol(vsn: bytes) -> bool:
    """Return whether the member and this node support each other's protocol version."""
    return len(vsn) == 6 and 1 <= vsn[0] <= VSN[2] <= vsn[1] and VSN[0] <= vsn[2] <= VSN[1]


class Updates:
    """The rules for messages about members.

    They differ from the rules of memberlist in three ways:

    - A left or dead member returns only with a higher incarnation, even at another address. So old messages can't revive it. A member that
      restarts with incarnation 1 learns its previous incarnation from its first push/pull or ping, and then uses a higher one.
    - If another address claims the name of a member, the claim is kept. It is applied if the member at the known address dies.
    - Incarnations may increase only in limited steps. Otherwise one forged message with the highest incarnation would exclude a member
      forever. An accusation may exceed the known incarnation by `incarnation_jump`. An alive message may exceed it by twice as much, so
      that a member can refute every credible accusation. After a larger jump, this node asks the member itself and accepts its answer.
    """

    def __init__(self, settings: GossipSettings, members: Members, outbox: GossipOutbox, awareness: Awareness) -> None:
        self._settings, self._members, self._out, self._awareness = settings, members, outbox, awareness
        self._counters = outbox.counters
        self._suspects: dict[str, Peer] = {}

    # -- alive ------------------------------------------------------------------------------------------------------------------------

    def alive(self, message: Alive, now: float, firsthand: bool = False, requested: bool = False) -> None:
        """Apply an alive message.

        Args:
            firsthand: Whether the member itself sent the message over a stream that this node opened to the claimed address.
            requested: Whether the message was in the answer to a push/pull that this node started.
        """
        peer = self._members.get(message.node)
        known = 0 if peer is None else peer.incarnation
        if not speaks_our_protocol(message.vsn):
            self._counters["alive_bad_vsn"] += 1
        elif not message.node or not message.ip or not message.port:
            self._counters["alive_bad_address"] += 1
        elif peer is self._members.me:
            self._alive_me(message, now)
        elif not firsthand and message.incarnation > known + 2 * self._settings.incarnation_jump:
            self._counters["incarnation_jump"] += 1
            self._out.push_pull(peer.address if peer else (message.ip, message.port))
        elif peer is None:
            self._alive_unknown(message, now, requested)
        elif peer.address == (message.ip, message.port) or self._may_move(peer, now):
            self._alive_known(peer, message, now)
        else:
            if message.incarnation > peer.incarnation and (peer.claim is None or message.incarnation >= peer.claim.incarnation):
                peer.claim = message
            self._report_conflict(peer, message)

    def _alive_me(self, message: Alive, now: float) -> None:
        me = self._members.me
        if me.state == LEFT or message.incarnation < me.incarnation:
            self._counters["alive_old"] += 1
            return
        if me.address != (message.ip, message.port):
            self._report_conflict(me, message)  # The message may also be about the old address of this node.
        elif message.incarnation == me.incarnation and message.meta == me.meta and message.vsn == me.vsn:
            return
        self._refute(message.incarnation, "alive")

    def _alive_unknown(self, message: Alive, now: float, requested: bool) -> None:
        if len(self._members) >= self._settings.max_members:
            self._counters["member_limit"] += 1
            return
        if self.crowded(requested):
            self._counters["unheard_limit"] += 1
            return
        peer = Peer(message, now)
        peer.unsolicited = not requested
        self._members.add(peer)
        self._out.updates.add(message.node, message)
        self._out.event(MemberJoined(peer.view()))

    def crowded(self, requested: bool = False) -> bool:
        """Return whether too many members have never contacted this node.

        A single forged message could name any number of such members.
        """
        members, settings = self._members, self._settings
        count, limit = (members.unheard, settings.max_unheard) if requested else (members.unsolicited, settings.max_unsolicited)
        return count >= max(limit, len(members) - count)

    def _alive_known(self, peer: Peer, message: Alive, now: float) -> None:
        if message.incarnation <= peer.incarnation:
            self._counters["alive_old"] += 1
            return
        before, meta, address = peer.state, peer.meta, peer.address
        self._end_suspicion(peer)
        peer.claim = peer.conflict = None
        peer.adopt(message)
        peer.returned |= before != ALIVE
        peer.move(ALIVE, now)
        self._out.updates.add(message.node, message)
        if before in (DEAD, LEFT):
            self._out.event(MemberJoined(peer.view()))
            return
        if before == SUSPECT:
            self._out.event(MemberRefuted(peer.view()))
        if meta != peer.meta or address != peer.address:
            self._out.event(MemberUpdated(peer.view()))

    def _may_move(self, peer: Peer, now: float) -> bool:
        return peer.state == LEFT or (peer.state == DEAD and now - peer.since >= self._settings.reclaim_after)

    def _report_conflict(self, peer: Peer, message: Alive) -> None:
        self._counters["address_conflict"] += 1
        claimed = (message.ip, message.port)
        if peer.conflict != claimed:
            peer.conflict = claimed
            self._out.event(AddressConflict(peer.name, peer.address, claimed))

    # -- suspect ----------------------------------------------------------------------------------------------------------------------

    def suspect(self, message: Suspect, now: float) -> None:
        peer = self._accused(message, "suspect")
        if peer is None:
            return
        if peer.suspicion is not None:
            if peer.suspicion.confirm(message.accuser):
                self._out.updates.add(message.node, message)
        elif peer.state == ALIVE:
            n = self._members.present()
            peer.suspicion = Suspicion(message.accuser, self._settings.confirmations_wanted(n), *self._settings.suspicion_bounds(n), now)
            self._suspects[peer.name] = peer
            peer.incarnation = message.incarnation
            peer.move(SUSPECT, now)
            self._counters["suspected"] += 1
            self._out.updates.add(message.node, message)
            self._out.event(MemberSuspected(peer.view(), message.accuser))

    def deadline(self) -> float:
        """Return when the next suspicion expires, or infinity if there is none."""
        return min((peer.suspicion.deadline for peer in self._suspects.values() if peer.suspicion), default=math.inf)

    def expire(self, now: float) -> None:
        """Declare all suspects dead whose time has expired."""
        for peer in [peer for peer in self._suspects.values() if peer.suspicion and peer.suspicion.deadline <= now]:
            self.dead(Dead(peer.incarnation, peer.name, self._members.me.name), now)

    def postpone(self, seconds: float) -> None:
        for peer in self._suspects.values():
            if peer.suspicion is not None:
                peer.suspicion.postpone(seconds)

    def _end_suspicion(self, peer: Peer) -> None:
        peer.suspicion = None
        self._suspects.pop(peer.name, None)

    # -- dead -------------------------------------------------------------------------------------------------------------------------

    def dead(self, message: Dead, now: float) -> None:
        peer = self._accused(message, "dead")
        if peer is None:
            return
        left = message.accuser == message.node
        # A dead member can still become a left member, because its message may arrive after our suspicion has expired.
        if peer.state == LEFT or (peer.state == DEAD and not left):
            return
        self._end_suspicion(peer)
        peer.incarnation = message.incarnation
        peer.move(LEFT if left else DEAD, now)
        self._out.updates.add(message.node, message)
        self._out.event(MemberLeft(peer.view()) if left else PeerFailed(peer.view(), message.accuser))
        claim, peer.claim = peer.claim, None
        if claim is not None:
            self.alive(claim, now)

    def _accused(self, message: Suspect | Dead, reason: str) -> Peer | None:
        """Return the accused member if the accusation is new and credible, else None.

        If the accused is this node, refute the accusation.
        """
        peer = self._members.get(message.node)
        if peer is None:
            self._counters["accusation_unknown"] += 1
        elif message.incarnation < peer.incarnation:
            self._counters["accusation_old"] += 1
            if peer is self._members.me and peer.state == ALIVE and peer.name not in self._out.updates:
                self.announce()  # The accuser has missed the refutation.
        elif peer is self._members.me:
            if peer.state != LEFT:
                self._refute(message.incarnation, reason)
        elif message.incarnation > peer.incarnation + self._settings.incarnation_jump:
            self._counters["incarnation_jump"] += 1
        else:
            return peer
        return None

    # -- push/pull --------------------------------------------------------------------------------------------------------------------

    def merge(self, states: Sequence[NodeState], partner: tuple[str, int] | None, now: float) -> None:
        """Apply the members of a push/pull.

        Raises:
            MergeRefused: A live member speaks another protocol. Nothing was applied.
        """
        for state in states:
            if state.state == ALIVE and not speaks_our_protocol(state.vsn):
                self._counters["merge_refused"] += 1
                raise MergeRefused(state.name, state.vsn)
        me = self._members.me.name
        for state in states:
            if state.state == ALIVE:
                message = Alive(state.incarnation, state.name, state.ip, state.port, state.meta, state.vsn)
                self.alive(message, now, firsthand=partner == (state.ip, state.port), requested=partner is not None)
            elif state.state == LEFT:
                self.dead(Dead(state.incarnation, state.name, state.name), now)
            elif state.state in (SUSPECT, DEAD):
                # As in memberlist, we only suspect a member that others call dead, so that it can refute the claim.
                self.suspect(Suspect(state.incarnation, state.name, me), now)
            else:
                self._counters["merge_unknown_state"] += 1

    # -- this node --------------------------------------------------------------------------------------------------------------------

    def announce(self) -> None:
        """Spread the current state of this node."""
        me = self._members.me
        self._out.updates.add(me.name, Dead(me.incarnation, me.name, me.name) if me.state == LEFT else me.alive())

    def raise_incarnation(self, above: int) -> None:
        """Raise our incarnation past `above`, by at most `incarnation_jump` + 1."""
        me = self._members.me
        reached = min(max(above, me.incarnation), me.incarnation + self._settings.incarnation_jump)
        if reached >= HIGHEST:
            self._counters["incarnation_exhausted"] += 1
        me.incarnation = min(reached + 1, HIGHEST)

    def _refute(self, accused: int, reason: str) -> None:
        me = self._members.me
        if accused > me.incarnation + self._settings.incarnation_jump:
            self._counters["incarnation_jump"] += 1
        self.raise_incarnation(accused)
        self._counters["refuted"] += 1
        self._awareness.apply(1)
        self.announce()
        self._out.event(SelfRefuted(me.incarnation, accused, reason))
