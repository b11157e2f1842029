"""Finds out which records were published before this node's handlers began.

The time of a batch comes from the clock of the member that published it. So the node asks the members for their clocks, and goes by the
slowest one. Every uncertainty makes records count as new: a handler may then get older records, but it misses none.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import attrs

from coterie.actors.delivery.additional import OldRecords
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture, WhenDone, gather

SAMPLES: Final = 4  # Each member is called this many times, and its fastest answer decides.
TIMEOUT: Final = 2.0  # One call may take this many seconds.
PAUSE: Final = 0.1  # If the leader has not answered, the next attempt follows after this many seconds.
PATIENCE: Final = 5.0  # No attempt begins after this many seconds.

# The function takes an address and a timeout. Its future gives that member's time in seconds since the epoch.
AskClock = Callable[[str, float], LightFuture]


class OldRecordsFinder:
    """Completes the node's `OldRecords`, once. Runs in the supervisor's thread.

    Attributes:
        next_time: When to call `on_wake`.
    """

    def __init__(
        self, node: str, ask: AskClock, topology: Callable[[], Topology], when_done: WhenDone, found: Callable[[OldRecords], object]
    ) -> None:
        self._node, self._ask, self._topology, self._when_done, self._found = node, ask, topology, when_done, found
        self.next_time: float | None = None
        self._old: OldRecords | None = None
        self._until = 0.0

    def begin(self, index: int, seqs: Mapping[str, int]) -> None:
        """Set where the leader's records end. Only the first call counts."""
        if self._old is not None:
            return
        self._old, self._until = OldRecords(index, seqs), time.monotonic() + PATIENCE
        if index or seqs:
            self._ask_members()
        else:
            self._found(self._old)

    def on_wake(self, now: float) -> None:
        if self.next_time is not None and self.next_time <= now:
            self.next_time = None
            self._ask_members()

    def _ask_members(self) -> None:
        topology = self._topology()
        others = {node: address for node, address in topology.grpc_addr.items() if node != self._node and node not in topology.foreign}
        clocks = {node: _read_clock(self._ask, address) for node, address in others.items()}
        self._when_done(gather([*clocks.values()]), lambda _: self._answered(topology.leader_id, clocks))

    def _answered(self, leader: str, asked: Mapping[str, LightFuture]) -> None:
        assert self._old is not None
        now = time.monotonic()
        clocks = {node: clock for node, answer in asked.items() if (clock := answer.get()) is not None} | {self._node: time.time() - now}
        if leader in clocks:
            self._found(attrs.evolve(self._old, clock=min(clocks.values())))
        elif now < self._until:
            self.next_time = now + PAUSE
        else:
            self._found(self._old)


def _read_clock(ask: AskClock, address: str) -> LightFuture:
    """Return a future with a lower bound of (a member's clock - `time.monotonic()`).

    Its value is None if the member doesn't answer.
    """
    result, bounds = LightFuture(), list[float]()

    def sample() -> None:
        call = ask(address, TIMEOUT)
        call.on_done(partial(answered, call))

    def answered(call: LightFuture) -> None:
        if call.error is None:
            bounds.append(call.get() - time.monotonic())  # The offset is a lower bound, because the member read its clock before now.
        if call.error is None and len(bounds) < SAMPLES:
            sample()
        else:
            result.set(max(bounds, default=None))

    sample()
    return result
