"""Decides when the quorum can afford to lose another replica.

A platform replaces the next replica as soon as this one is ready. If the quorum needed that replica, it would be lost for good.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from enum import IntEnum
from typing import Final

from coterie.actors.membership.messages import Member
from coterie.actors.quorum.replicas import some
from coterie.actors.quorum.topology import META_WANTS
from coterie.actors.raft.log import quorum
from coterie.actors.raft.messages import RaftView

DETECTION: Final = 5.0  # Within this many seconds, gossip suspects a voter that died before this node started.
REPLACE_PATIENCE: Final = 60.0  # A node waits this many seconds for the removal of a dead voter, if one more voter may fail.
TOLERANT: Final = 3  # This is the smallest number of voters that survives a failure.


class Need(IntEnum):
    """How much the quorum needs the promotion of a node.

    Each rise makes that node a `Newcomer` again.
    """

    NONE = 0  # The node is not a learner.
    SPARE = 1  # A former voter gets here if it was removed while it was paused or cut off.
    URGENT = 2  # The quorum survives no failure without this node. A voter that was removed just now may not know that, and still be ready.

    @classmethod
    def of(cls, me: str, raft: RaftView) -> Need:
        if not any(server.id == me and server.suffrage == "learner" for server in raft.servers):
            return cls.NONE
        return cls.URGENT if sum(server.suffrage == "voter" for server in raft.servers) < TOLERANT else cls.SPARE


class Newcomer:
    """Keeps a replica from being ready while the quorum has not taken it in.

    Args:
        returns: Whether this node was in the cluster before its start. If it is still a voter, it waits for no other one.
        was_spare: Whether it has been a ready learner until now. It then waits only while the quorum is at risk.

    Attributes:
        waits_for: Why this node is not ready, "" from the moment at which it is.
    """

    def __init__(self, me: str, min_voters: int, max_voters: int, returns: bool = False, was_spare: bool = False) -> None:
        self._me, self._min_voters, self._max_voters, self._returns = me, min_voters, max_voters, returns
        self._added = -math.inf if was_spare else math.inf  # This node first saw itself in the quorum at this time.
        self._voters: set[str] = set()
        self._index = 0  # The log ended at this index when this node first saw `_voters`.
        self.waits_for = "this node waits until the leader adds it to the quorum"

    def update(self, raft: RaftView, members: Iterable[Member], now: float) -> None:
        """Decide again. `now` is in monotonic seconds."""
        if not self.waits_for or not raft.leader_id or not any(server.id == self._me for server in raft.servers):
            return
        self._added = min(self._added, now)
        voters = {server.id for server in raft.servers if server.suffrage == "voter"}
        if voters != self._voters:
            self._voters, self._index = voters, raft.last_index
        self._returns = self._returns and self._me in voters
        self._index = min(self._index, raft.last_index)  # A new leader may have truncated the log.
        # An old log may have an outdated configuration, and an election can undo one that is not committed.
        known = raft.catch_up_to and raft.commit_index >= max(raft.catch_up_to, self._index)
        obstacle = "" if self._returns else self._obstacle(raft, members, now - self._added)
        self.waits_for = obstacle or ("" if known else "this node is catching up: it checks whether it is a voter")

    def _obstacle(self, raft: RaftView, members: Iterable[Member], waited: float) -> str:
        voters, me = self._voters, self._me
        alive = {member.id: member for member in members if member.state == "alive"}
        dead = (voters - alive.keys() | raft.doubtful) - {me}
        candidates = voters | {me} | {server.id for server in raft.servers if server.id in alive and META_WANTS in alive[server.id].meta}
        # No time limit applies here. A cluster that is too small to survive a failure has nothing to wait for.
        at_risk = len(voters - dead) <= quorum(len(voters)) and min(len(candidates), self._max_voters) >= TOLERANT
        removable = len(voters - {me}) >= self._min_voters and waited < REPLACE_PATIENCE
        if dead and (at_risk or removable):
            return f"this node waits until the leader has replaced the voter {some(dead)}, which does not answer"
        if at_risk:
            who = "another replica" if me in voters else "it"
            return (
                f"this node waits until {who} keeps up with the leader and becomes a voter, because the quorum needs every voter until then"
            )
        if me not in voters and waited < DETECTION:
            return "this node has just joined, and checks whether it must replace a voter"
        return ""
