"""Failure detection (SWIM, section 3.1; Lifeguard, section IV.A).

A probe begins with a ping. After `probe_timeout`, this node asks other members to ping the member, and also pings it over TCP, as
memberlist does. If no answer arrives by the end of the probe interval, this node suspects the member.
"""

from __future__ import annotations

import math
from typing import Final

import attrs

from coterie.actors.membership.effects import StreamPing
from coterie.actors.membership.members import Awareness, Members, Peer
from coterie.actors.membership.outbox import GossipOutbox
from coterie.actors.membership.settings import GossipSettings
from coterie.actors.membership.updates import Updates
from coterie.proto.gossip_messages import ALIVE, DEAD, SUSPECT, Ack, IndirectPing, Nack, Ping, Suspect

STREAM_PING_SINCE: Final = 3  # This is the first protocol version whose members answer pings over TCP.
NACK_SINCE: Final = 4
NO_PROBE: Final = 0  # A ping whose answer doesn't matter has this sequence number. Other numbers begin at 1.
UDP_BLOCKED_AFTER: Final = 3  # UDP counts as blocked after this many probes of one member in a row that only TCP has answered.


@attrs.define
class _Probe:
    """The current probe.

    Attributes:
        indirect: Whether other members were asked to ping.
        stream: Whether the ping over TCP was answered. None as long as that is unknown.
    """

    seq_no: int
    peer: Peer
    incarnation: int
    indirect_at: float
    ends: float
    indirect: bool = False
    stream: bool | None = None
    nacks: int = 0
    expected_nacks: int = 0


@attrs.define
class _Relay:
    """A ping that this node sends on behalf of another member.

    If `nack` is set and no answer arrives by `deadline`, that member gets a nack.
    """

    seq_no: int
    address: tuple[str, int]
    node: str
    nack: bool
    deadline: float


class Prober:
    def __init__(
        self, settings: GossipSettings, members: Members, outbox: GossipOutbox, awareness: Awareness, updates: Updates, now: float
    ) -> None:
        self._settings, self._members, self._out, self._awareness, self._updates = settings, members, outbox, awareness, updates
        self._counters = outbox.counters
        self._seq_no = self._rounds = 0
        self._probe: _Probe | None = None
        self._relays: dict[int, _Relay] = {}
        self._next = now + settings.probe_interval
        self._only_over_stream: dict[str, list[int]] = {}  # This maps a member to its latest probes that only TCP has answered.

    def without_udp(self) -> tuple[tuple[str, tuple[str, int]], ...]:
        """Return the name and address of each member that answers only over TCP."""
        names = sorted(name for name, probes in self._only_over_stream.items() if len(probes) == UDP_BLOCKED_AFTER)
        return tuple((peer.name, peer.address) for name in names if (peer := self._members.get(name)) is not None)

    # -- time -------------------------------------------------------------------------------------------------------------------------

    def deadline(self) -> float:
        relays = min((relay.deadline for relay in self._relays.values()), default=math.inf)
        probe = self._probe
        if probe is None:
            return min(relays, self._next)
        return min(relays, probe.ends if probe.indirect else probe.indirect_at)

    def tick(self, now: float) -> None:
        for seq_no in [seq_no for seq_no, relay in self._relays.items() if relay.deadline <= now]:
            relay = self._relays.pop(seq_no)
            if relay.nack:
                self._out.send(relay.address, relay.node, Nack(relay.seq_no))
        probe = self._probe
        if probe is not None and not probe.indirect and probe.indirect_at <= now:
            self._ask_helpers(probe, now)
        if probe is not None and probe.ends <= now:
            self._fail(probe, now)
        if self._probe is None and self._next <= now:
            self._start(now)
            self._ping_the_absent()

    def postpone(self, seconds: float) -> None:
        self._next += seconds
        for relay in self._relays.values():
            relay.deadline += seconds
        if self._probe is not None:
            self._probe.indirect_at += seconds
            self._probe.ends += seconds

    # -- our own probes ---------------------------------------------------------------------------------------------------------------

    def _start(self, now: float) -> None:
        self._next = now + self._settings.probe_interval
        for name in list(self._only_over_stream):
            member = self._members.get(name)
            if member is None or not member.present:
                del self._only_over_stream[name]
        peer = self._members.next_to_probe()
        if peer is None:
            return
        ends = now + self._awareness.scale(self._settings.probe_interval)
        self._probe = _Probe(self._next_seq_no(), peer, peer.incarnation, now + self._settings.probe_timeout, ends)
        # If the member is suspected, the packet also contains the suspicion, so that the member can refute it (Lifeguard's buddy system).
        self._out.send(peer.address, peer.name, self._ping(self._probe.seq_no, peer.name), *self._suspicion_of(peer.name))

    def _ping_the_absent(self) -> None:
        """Ping a suspect, or else a dead member, and include our suspicion of it.

        This node may have missed the gossip in which the member refuted the suspicion. Also, a dead member that restarted without its disk
        knows no other member, and learns our address from the ping.

        In a large cluster each member does this less often, so that all absent members together receive about three pings per interval.
        """
        self._rounds += 1
        if self._rounds % max(1, self._members.present() // 3):
            return
        suspects = self._members.choose(1, lambda other: other.state == SUSPECT)
        for peer in suspects or self._members.choose(1, lambda other: other.state == DEAD):
            self._out.send_alone(peer.address, peer.name, self._ping(NO_PROBE, peer.name), *self._suspicion_of(peer.name))

    def _ask_helpers(self, probe: _Probe, now: float) -> None:
        probe.indirect = True
        # If `tick` was called late, the helpers must still have time to answer.
        probe.ends = max(probe.ends, now + self._settings.probe_timeout)
        me, peer = self._members.me, probe.peer
        for helper in self._members.choose(self._settings.indirect_checks, lambda other: other is not peer and other.state == ALIVE):
            nack = helper.protocol_max >= NACK_SINCE
            probe.expected_nacks += nack
            request = IndirectPing(probe.seq_no, peer.ip, peer.port, peer.name, nack, me.ip, me.port, me.name)
            self._out.send(helper.address, helper.name, request)
        if peer.protocol_max >= STREAM_PING_SINCE:
            ping = self._ping(probe.seq_no, peer.name)
            self._out.stream_ping(StreamPing(peer.ip, peer.port, ping, max(probe.ends - now, 0.0)))

    def _fail(self, probe: _Probe, now: float) -> None:
        self._probe = None
        if probe.stream:
            self._counters["probe_only_over_stream"] += 1
            earlier = self._only_over_stream.get(probe.peer.name, [])
            self._only_over_stream[probe.peer.name] = [*earlier, probe.seq_no][-UDP_BLOCKED_AFTER:]
            self._awareness.apply(-1)
            return
        self._only_over_stream.pop(probe.peer.name, None)
        self._counters["probe_failed"] += 1
        # If helpers send neither an ack nor a nack, the connection of this node itself may be bad.
        self._awareness.apply(max(probe.expected_nacks - probe.nacks, 0) if probe.expected_nacks else 1)
        self._updates.suspect(Suspect(probe.incarnation, probe.peer.name, self._members.me.name), now)

    def stream_pinged(self, seq_no: int, answered: bool) -> None:
        if self._probe is not None and self._probe.seq_no == seq_no:
            self._probe.stream = answered

    def send_failed(self, address: tuple[str, int], now: float) -> None:
        """Ask the helpers at once if this node's socket refused the ping."""
        self._counters["send_failed"] += 1
        probe = self._probe
        if probe is not None and not probe.indirect and probe.peer.address == address:
            self._ask_helpers(probe, now)

    def stop(self) -> None:
        """Stop probing."""
        self._probe = None
        self._next = math.inf

    # -- messages from other members --------------------------------------------------------------------------------------------------

    def ping(self, message: Ping, source: tuple[str, int]) -> None:
        if message.node and message.node != self._members.me.name:
            self._counters["ping_for_another"] += 1
            return
        self._out.send(_sender(message, source), message.source_node, Ack(message.seq_no), *self._suspicion_of(message.source_node))
        peer = self._members.get(message.source_node)
        if peer is not None and peer.ip == source[0]:
            self._members.hear(peer)

    def indirect_ping(self, message: IndirectPing, source: tuple[str, int], now: float) -> None:
        if len(self._relays) >= self._settings.max_relays:
            self._counters["relay_limit"] += 1
            return
        if not message.target_ip or not message.port:
            self._counters["relay_bad_address"] += 1
            return
        seq_no, deadline = self._next_seq_no(), now + self._settings.probe_timeout
        self._relays[seq_no] = _Relay(message.seq_no, _sender(message, source), message.source_node, message.nack, deadline)
        self._out.send((message.target_ip, message.port), message.node, self._ping(seq_no, message.node))

    def ack(self, message: Ack) -> None:
        if message.seq_no == NO_PROBE:
            return
        relay = self._relays.pop(message.seq_no, None)
        if relay is not None:
            self._out.send(relay.address, relay.node, Ack(relay.seq_no))
        elif self._probe is not None and self._probe.seq_no == message.seq_no:
            self._members.hear(self._probe.peer)
            self._only_over_stream.pop(self._probe.peer.name, None)
            self._probe = None
            self._awareness.apply(-1)
        else:
            self._counters["ack_late"] += 1
            # A busy member answers pings over TCP sooner than packets, so a late answer proves that UDP passes.
            self._only_over_stream = {name: probes for name, probes in self._only_over_stream.items() if message.seq_no not in probes}

    def nack(self, message: Nack) -> None:
        if self._probe is not None and self._probe.seq_no == message.seq_no:
            self._probe.nacks += 1
        else:
            self._counters["nack_late"] += 1

    # -- common -----------------------------------------------------------------------------------------------------------------------

    def _suspicion_of(self, name: str) -> tuple[Suspect, ...]:
        """Return our suspicion of a member, so that it can refute it. Empty if alive."""
        me, peer = self._members.me, self._members.get(name)
        if peer is None or peer is me or peer.state == ALIVE:
            return ()
        return (Suspect(peer.incarnation, peer.name, me.name),)

    def _ping(self, seq_no: int, node: str) -> Ping:
        me = self._members.me
        return Ping(seq_no, node, me.ip, me.port, me.name)

    def _next_seq_no(self) -> int:
        self._seq_no = self._seq_no % 0xFFFFFFFF + 1
        return self._seq_no


def _sender(message: Ping | IndirectPing, source: tuple[str, int]) -> tuple[str, int]:
    """Return the address to which to send the answer."""
    return (message.source_ip, message.source_port) if message.source_ip and message.source_port else source
