"""Compares the members' wall clocks, on which delays, schedules and ages rely.

One node compares for all, usually the leader. Nodes of go-cluster can't tell their time, and are left out.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Final

from coterie.actors.membership.messages import Member
from coterie.actors.quorum.topology import LIVE, META_READS
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture, WhenDone, gather

TOLERANCE: Final = 2.0  # Clocks may differ by this many seconds. The alert in deploy/prometheus has the same limit.
# A reading counts only if its round trip took at most this many seconds. Its error is at most half the trip, so a slow network can't look
# like a wrong clock.
LONGEST_TRIP: Final = 1.0
PAUSE: Final = 5.0  # Two rounds of readings are this many seconds apart.
MOST_CALLS: Final = 16  # One round asks at most this many members.
MOST_NAMES: Final = 3  # The warning names at most this many members.


def compares(me: str, leader: str, members: Iterable[Member]) -> bool:
    """Return whether `me` compares the clocks.

    A leader of go-cluster doesn't, so the first member that runs coterie does.
    """
    current = [member.id for member in members if member.state in LIVE and META_READS in member.meta]
    return me == (leader if leader in current else min(current, default=me))


def offsets(clocks: Mapping[str, float]) -> dict[str, float]:
    """Return by how many seconds each clock is ahead of the median of all.

    Of two clocks, nobody can tell which one is right. So each gets its distance from the other.
    """
    middle, factor = statistics.median(clocks.values()), 2 if len(clocks) == 2 else 1
    return {name: factor * (clock - middle) for name, clock in clocks.items()}


def warning(found: Mapping[str, float]) -> str:
    """Return the warning for the result of `offsets`, or ""."""
    wrong = sorted((name for name, offset in found.items() if abs(offset) >= TOLERANCE), key=lambda name: (-abs(found[name]), name))
    if not wrong:
        return ""
    if len(found) == 2:
        what = f"the clock of {max(found, key=found.__getitem__)} is {max(found.values()):,.0f} s ahead of that of "
        what += min(found, key=found.__getitem__)
    else:
        each = (f"of {name} is {abs(found[name]):,.0f} s {'ahead' if found[name] > 0 else 'behind'}" for name in wrong[:MOST_NAMES])
        more = f", and {len(wrong) - MOST_NAMES} more are off" if len(wrong) > MOST_NAMES else ""
        what = f"the clock {', that '.join(each)}{more}, compared with the other members"
    return f"{what}, so delayed tasks and jobs start at the wrong time; synchronize the clocks, for example with NTP"


class ClockCheck:
    """Reads the other members' clocks now and then, in the supervisor's thread.

    Args:
        call: Asks the node at an address for its time, and returns the future of the call.
        show: Takes the result of `offsets` after each round. It is empty if this node compares no clocks.
    """

    def __init__(
        self, me: str, call: Callable[[str], LightFuture], when_done: WhenDone, show: Callable[[Mapping[str, float]], object]
    ) -> None:
        self._me, self._call, self._when_done, self._show = me, call, when_done, show
        # This dict maps a member to its wall clock minus our monotonic clock. So a step of our own wall clock outdates no reading.
        self._readings: dict[str, float] = {}
        self._asked: dict[str, float] = {}  # This dict maps a member to the time at which it was last asked.
        self._next = 0.0

    def check(self, topology: Topology, members: Iterable[Member], now: float) -> None:
        """Begin a round, if one is due."""
        others = topology.grpc_addr.keys() - {self._me} if compares(self._me, topology.leader_id, members) else set()
        self._readings = {name: reading for name, reading in self._readings.items() if name in others}
        self._asked = {name: self._asked.get(name, 0.0) for name in others}
        if not others:
            self._show({})
        elif now >= self._next:
            # The next round is due a little sooner, because the caller's own period of `PAUSE` may end early.
            self._next = now + PAUSE - LONGEST_TRIP
            names = sorted(others, key=self._asked.__getitem__)[:MOST_CALLS]
            self._asked |= dict.fromkeys(names, now)
            readings = {name: self._read(topology.grpc_addr[name]) for name in names}
            self._when_done(gather(list(readings.values())), partial(self._compare, readings))

    def _read(self, address: str) -> LightFuture:
        """Return the future of a reading, or of None if the call fails or is slow."""
        reading, sent = LightFuture(), time.monotonic()
        call = self._call(address)

        # This callback runs in the thread of the call, so that time in the supervisor's inbox doesn't count as part of the trip.
        def answered() -> None:
            received = time.monotonic()
            reading.set(call.get() - (sent + received) / 2 if call.error is None and received - sent <= LONGEST_TRIP else None)

        call.on_done(answered)
        return reading

    def _compare(self, readings: Mapping[str, LightFuture], _: LightFuture) -> None:
        self._readings |= {name: value for name, each in readings.items() if name in self._asked and (value := each.get()) is not None}
        self._show(offsets(self._readings | {self._me: time.time() - time.monotonic()}) if self._readings else {})
