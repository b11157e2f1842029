"""Plays the leader of a replica, which proposes commands by itself."""

import math
from types import SimpleNamespace

from coterie.actors.errors import DiskFull
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.state.durable.commands import FireTimers
from coterie.state.durable.upkeep import TimerFiring
from tests.support.cores.state_cores import resolved


class Leader:
    """Moves the time of a replica. Its own wall clock is `skew` milliseconds ahead.

    Attributes:
        entries: Counts its commands, without those that fire timers.
        is_full: Whether its disk refuses the commands that fire timers.
    """

    def __init__(self, replica, skew=0):
        self._replica = replica
        self._skew = skew
        self.entries = 0
        self.is_full = False
        ports = SimpleNamespace(now=self._now, wall=lambda: self._now() + skew / 1000, when_done=lambda answer, then: then(answer))
        ports.lacks_room = lambda: self.is_full
        self._firing = TimerFiring(ports, self._propose)
        self._firing.set_topology(Topology(term=1, leader_id="n1", leads=True))

    def _now(self):
        return self._replica.now / 1000

    def _propose(self, command, session):
        if self.is_full and isinstance(command, FireTimers):
            refusal = LightFuture()
            refusal.fail(DiskFull("the disk is full"))
            return refusal
        self.entries += not isinstance(command, FireTimers)
        self._replica.now += self._skew
        result = self._replica.do(command)
        self._replica.now -= self._skew
        return resolved(result)

    def run(self, seconds):
        replica = self._replica
        end = replica.now + 1000 * seconds
        while (wake_at := self._firing.wake_at(replica.state.actors)) <= end / 1000:
            replica.now = math.ceil(max(replica.now + 1, 1000 * wake_at))
            self._firing.check(replica.state.actors, self._now())
        replica.now = end
