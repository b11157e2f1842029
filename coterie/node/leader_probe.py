"""Checks that this node reaches the leader's gRPC port.

Raft and gossip use other ports. So a cluster can look healthy while a firewall or a certificate keeps a follower from writing.
Such a follower can't send its warnings to the leader either, and announces the problem in gossip.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from coterie.actors.errors import Unreachable
from coterie.actors.membership.messages import Member
from coterie.actors.quorum.topology import LIVE, META_CUT_OFF
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture, WhenDone

FAILURES: Final = 2  # The node warns after this many failures in a row, since the first may only mean that the leader has just ended.
_EFFECT: Final = "so reads, locks and jobs fail there, and publishes may; check the firewall, the leader's grpc_addr and the certificates"


class LeaderProbe:
    """Calls the leader now and then. Runs in the supervisor's thread.

    Args:
        call: Calls the gRPC port at an address, and returns the future of the call.
        changed: Called after each failure, and when the failures end.
    """

    def __init__(self, me: str, call: Callable[[str], LightFuture], when_done: WhenDone, changed: Callable[[], object]) -> None:
        self._me, self._call, self._when_done, self._changed = me, call, when_done, changed
        self._target = (0, "", "")  # The target consists of the term, the leader's id and its address.
        self._failures, self._error, self._calling = 0, "", False

    def warning(self) -> str:
        """Return the warning for this node's status, or ""."""
        if self._failures < FAILURES:
            return ""
        return f"{self._me} can't reach the gRPC port of the leader {self._target[1]}, {_EFFECT} ({self._error})"

    def meta(self) -> dict[str, str]:
        """Return what this node announces in gossip."""
        return {META_CUT_OFF: str(self._target[0])} if self._failures >= FAILURES else {}

    def check(self, topology: Topology) -> None:
        """Call the leader, unless the previous call is still under way."""
        leader = topology.leader_id
        target = topology.term, leader, topology.grpc_addr.get(leader, "") if leader != self._me else ""
        if target != self._target:
            self._target = target
            self._reset()
        if target[2] and not self._calling:
            self._calling = True
            self._when_done(self._call(target[2]), lambda answer: self._answered(target, answer.error))

    def _answered(self, target: tuple[int, str, str], error: BaseException | None) -> None:
        self._calling = False
        if target != self._target:
            return
        if isinstance(error, Unreachable):  # Any other error is an answer, so it proves that the port is reachable.
            self._failures, self._error = self._failures + 1, str(error)
            self._changed()
        else:
            self._reset()

    def _reset(self) -> None:
        if self._failures:
            self._failures = 0
            self._changed()


def cut_off_members(me: str, term: int, members: Iterable[Member]) -> list[str]:
    """Return warnings about the other members that can't reach the leader of `term`."""
    return [
        f"{member.id} can't reach the gRPC port of the leader, {_EFFECT}"
        for member in members
        if member.id != me and member.state in LIVE and member.meta.get(META_CUT_OFF) == str(term)
    ]
