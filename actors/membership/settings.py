"""Gossip settings, and the formulas that scale them with the cluster size.

The defaults are memberlist's defaults for a LAN, so that coterie nodes and Go nodes use the same timing. All times are in seconds.
"""

from __future__ import annotations

import math

import attrs


@attrs.define(frozen=True)
class GossipSettings:
    probe_interval: float = 1.0
    probe_timeout: float = 0.5
    indirect_checks: int = 3
    suspicion_mult: int = 4
    suspicion_max_mult: int = 6
    awareness_max: int = 8
    gossip_interval: float = 0.2
    gossip_nodes: int = 3
    gossip_to_the_dead: float = 30.0
    retransmit_mult: int = 4
    push_pull_interval: float = 30.0
    stream_timeout: float = 10.0
    packet_bytes: int = 1400  # A datagram has at most this many bytes. The actor subtracts the overhead of encryption.

    # The following settings do not exist in memberlist.
    retention: float = 24 * 3600.0  # A dead or left member is remembered for this many seconds.
    reconnect_interval: float = 10.0  # Attempts to reach a dead member are this many seconds apart.
    # Another address must wait this many seconds before it can take the name of a dead member. A left member's name is free at once.
    reclaim_after: float = 0.0
    incarnation_jump: int = 1 << 20  # This is the largest credible increase of an incarnation (see `Updates`).
    stall: float = 1.0  # If `tick` is called more than this many seconds late, the process was suspended.
    max_members: int = 65_536
    # The next two limits are for members that never contacted this node. They apply only while such members outnumber the others.
    max_unheard: int = 4096  # This limits the members learned from push/pulls that this node started.
    max_unsolicited: int = 256  # This limits the members learned from messages that this node did not ask for.
    max_relays: int = 1024

    def retransmit_limit(self, members: int) -> int:
        """Return how many times an update is sent."""
        return self.retransmit_mult * math.ceil(math.log10(members + 1))

    def suspicion_bounds(self, members: int) -> tuple[float, float]:
        """Return the shortest and longest time until a suspect is declared dead."""
        scale = math.floor(max(1.0, math.log10(max(1, members))) * 1000) / 1000  # The scale is rounded as in Go's memberlist.
        shortest = self.suspicion_mult * scale * self.probe_interval
        return shortest, self.suspicion_max_mult * shortest

    def confirmations_wanted(self, members: int) -> int:
        """Return how many further accusers reduce a suspicion to its shortest time.

        Returns 0 if the cluster has too few members to supply them.
        """
        wanted = self.suspicion_mult - 2
        return 0 if members - 2 < wanted else wanted

    def push_pull_every(self, members: int) -> float:
        """Return the time between two push/pulls.

        It grows in clusters with more than 32 members, since each exchange contains all members.
        """
        if members <= 32:
            return self.push_pull_interval
        return self.push_pull_interval * (1 + math.ceil(math.log2(members) - 5))
