"""Maintains a quorum that includes go-cluster nodes.

The roster is a list of members, and the only thing that go-cluster replicates. A coterie leader writes the voters of its quorum to it.
A go-cluster leader accepts no publishes from coterie nodes, and never steps down by itself. So this node starts an election to take over
while publishes wait.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Iterable, Mapping
from typing import ClassVar, Final

from coterie.actors.messages import RosterMember
from coterie.actors.raft.messages import Propose, TakeOver
from coterie.actors.replication.messages import GetReplicationView, ReplicationView, Topology
from coterie.actors.runtime import Actor, Crash, LightFuture, Ref
from coterie.proto.errors import WireError
from coterie.proto.roster import RosterCommand, RosterRow, decode_command, encode_command, removal

CHECK_EVERY: Final = 5.0  # The roster is compared with the quorum at this interval, in seconds.
RETRY_PAUSE: Final = 1.0  # A failed proposal is retried after this many seconds.
POLL: Final = 0.1  # Two checks for waiting publishes are this many seconds apart.
PATIENCE: Final = 0.3  # Publishes must wait this many seconds before a take-over, or up to twice as long, depending on the node's id.
TAKE_OVER_EVERY: Final = 5.0  # Two attempts to take over are this many seconds apart.


def due(rows: Mapping[str, RosterRow], voters: Iterable[RosterMember]) -> list[RosterCommand]:
    """Return the commands that make the roster equal to the voters.

    If gossip does not know a voter, its row stays unchanged.
    """
    wanted = {}
    for voter in voters:
        row = RosterRow.from_gossip(voter.id, voter.addr, voter.meta or {})
        wanted[row.id] = rows.get(row.id, row) if voter.meta is None else row
    return [RosterCommand("add", row) for name, row in wanted.items() if rows.get(name) != row] + [
        removal(name) for name in rows if name not in wanted
    ]


class TakeOvers:
    """Decides when to start an election against a go-cluster leader.

    A take-over costs an election of a few milliseconds, so we try rarely, and only after publishes have waited for a while. Each node waits
    for a different time, so that two nodes do not start an election at once.
    """

    def __init__(self, node: str) -> None:
        self._patience = PATIENCE * (1 + zlib.crc32(node.encode()) / 2**32)
        self._waits_for = ("", 0)  # This pair holds the leader that keeps publishes waiting, and its term.
        self._since = self._not_before = 0.0

    def due(self, topology: Topology, waiting: bool, now: float) -> bool:
        """Return whether to start an election now.

        Call this regularly while a go-cluster node leads, even if no publish waits.
        """
        waits = waiting and bool(topology.foreign_leader) and topology.in_quorum
        waits_for = (topology.leader_id, topology.term) if waits else ("", 0)
        if waits_for != self._waits_for:
            self._waits_for, self._since = waits_for, now
        if not waits or now < max(self._since + self._patience, self._not_before):
            return False
        self._not_before = now + TAKE_OVER_EVERY
        return True


class SharedQuorum(Actor[Topology]):
    """Writes the roster, and takes over from go-cluster leaders.

    Both tasks regularly compare the topology with the publisher's view. So a change is not lost if the leader fails before writing it.

    Args:
        takes_over: `Config.take_over_from_go`.
    """

    concern: ClassVar[str] = "shared-quorum"

    def __init__(
        self,
        node: str,
        raft: Ref[Propose | TakeOver],
        publisher: Ref[GetReplicationView],
        takes_over: bool,
        on_crash: Callable[[Crash], None] | None = None,
    ) -> None:
        super().__init__(node, on_crash)
        self._raft, self._publisher, self._takes_over = raft, publisher, takes_over
        self._take_overs = TakeOvers(node)
        self._topology = Topology()
        self._check_at: float | None = None
        self._asking = False
        self._under_way = 0  # This many proposed roster commands are not committed yet.
        self._left_out: list[RosterRow] = []  # The roster lacks these rows, and a warning about them was logged.

    def on_start(self) -> None:
        self.flush()  # After a crash of this actor, `_check_at` is still set and needs a new timer.

    def on_receive(self, message: Topology) -> None:
        self._topology, self._check_at = message, time.monotonic()

    def flush(self) -> None:
        self.wake_at(None if self._asking or self._under_way else self._check_at)

    def on_wake(self, now: float) -> None:
        topology = self._topology
        waits = self._takes_over and topology.in_quorum and bool(topology.foreign_leader)
        self._check_at = now + CHECK_EVERY if topology.leads else now + POLL if waits else None
        if self._check_at is not None:
            self._asking = True
            self.when_done(self._publisher.ask(GetReplicationView(most=0), block=False), self._viewed)

    def _viewed(self, asked: LightFuture) -> None:
        self._asking = False
        if asked.error is None:
            self._compare(asked.get(), time.monotonic())

    def _compare(self, view: ReplicationView, now: float) -> None:
        topology = self._topology
        if topology.leads and topology.voters:
            for command in due({m.id: RosterRow(m.id, m.addr, m.meta) for m in view.roster}, topology.voters):
                self._propose(command)
        elif self._takes_over and self._take_overs.due(topology, view.waiting > 0, now):
            self._raft.send(TakeOver(topology.leader_id))

    def _propose(self, command: RosterCommand) -> None:
        data = encode_command(command)
        if not _reads_back(data, command):
            if command.row not in self._left_out:
                self._left_out = [*self._left_out[-99:], command.row]
                self.log.warning("left %r out of the roster: its id or metadata is too long", command.row.id)
            return
        self._under_way += 1
        self.when_done(self._raft.ask(Propose(data, term=self._topology.term), block=False), self._proposed)

    def _proposed(self, asked: LightFuture) -> None:
        self._under_way -= 1
        self._check_at = time.monotonic() + (RETRY_PAUSE if asked.error is not None else 0.0)


def _reads_back(data: bytes, command: RosterCommand) -> bool:
    try:
        return decode_command(data) == command
    except WireError:
        return False
