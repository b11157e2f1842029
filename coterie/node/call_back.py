"""Asks the other voters to connect to this node, and acts on their reports.

Both the question and the answer use this node's own connection, which a firewall for incoming connections lets pass.
`reachability` judges the reports, and `fitness` decides whether this node may lead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from coterie.actors.errors import UnknownMember
from coterie.actors.messages import TransferLeadership
from coterie.actors.quorum.topology import META_GRPC, META_RAFT, Observed
from coterie.actors.runtime import LightFuture, WhenDone
from coterie.actors.runtime.futures import then
from coterie.node.reachability import Reachability, Report, Verdict
from coterie.node.start import Components
from coterie.transport.addresses import NodeAddress
from coterie.transport.port_check import closed_ports

PAUSE: Final = 5.0  # The node waits this many seconds between two questions to a voter.
RECHECK: Final = 1.0  # The node asks again after this many seconds if the voter has reported a failure.
PATIENCE: Final = 8.0  # An answer may take this many seconds, since each of two ports may have two IP addresses.
CHANGE_PAUSE: Final = 4.0  # Attempts to change the leader are this many seconds apart, since each delays writes.


class CallBacks:
    """Runs in the supervisor's thread, except for `answer`.

    Args:
        requested(member, by): Notes for the log who has asked for a transfer.
    """

    def __init__(self, components: Components, observed: Observed, when_done: WhenDone, requested: Callable[[str, str], object]) -> None:
        self.verdict = Verdict()
        self._components = components
        self._observed = observed
        self._when_done = when_done
        self._requested = requested
        self._reachability = Reachability(observed.me)
        self._ask_at: dict[str, float] = {}
        self._ask_now = False
        self._asking: set[str] = set()
        self._change_at = 0.0
        self._attempts = 0

    def answer(self, node_id: str, raft_addr: str, grpc_addr: str) -> Report:
        """Connect to the member that asks for it. Blocks.

        Raises:
            UnknownMember: Gossip has other addresses, or none. So a caller can't direct this node to any address.
        """
        meta = next((member.meta for member in self._observed.membership.members if member.id == node_id), {})
        if (meta.get(META_RAFT), meta.get(META_GRPC)) != (raft_addr, grpc_addr):
            raise UnknownMember(f"{self._observed.me} knows no member {node_id!r} with these addresses; ask again later")
        closed = closed_ports(node_id, raft_addr, grpc_addr, self._components.tls)
        if closed:  # This host may have the same firewall, and the caller must learn that before it hands the leadership over.
            self._ask_now = True
        return Report(closed, self.verdict.suspect)

    def check(self, now: float) -> None:
        """Ask the voters that are due, and update `verdict`."""
        observed = self._observed
        voters = {voter.id for voter in observed.topology.voters}
        if observed.me not in voters:
            voters = set()
        # Behind a firewall, gossip may take every other member for failed. Nodes of go-cluster have no such address.
        others = {
            member.id: NodeAddress(member.meta[META_GRPC], member.id)
            for member in observed.membership.members
            if member.id in voters and member.id != observed.me and META_GRPC in member.meta
        }
        self._ask_at = {name: now if self._ask_now else self._ask_at.get(name, now + PAUSE) for name in others}
        self._ask_now = False
        for name, address in others.items():
            if now >= self._ask_at[name] and name not in self._asking:
                self._asking.add(name)
                self._when_done(self._ask(address), partial(self._answered, name, now))
        self.verdict = self._reachability.verdict(voters, now)

    def _ask(self, address: str) -> LightFuture:
        """Return the future of a voter's Report."""
        own = self._components.addresses
        return then(self._components.client.call_back(address, own["raft"], own["grpc"], PATIENCE), Report._make)

    def _answered(self, voter: str, asked_at: float, answer: LightFuture) -> None:
        self._asking.discard(voter)
        self._ask_at[voter] = asked_at + PAUSE
        if answer.error is None:
            report: Report = answer.get()
            # The report counts from the time of the question, so that a pause of this process can't make it look new.
            self._reachability.take(voter, report, asked_at)
            if report.closed:
                self._ask_at[voter] = asked_at + RECHECK

    def change_leader(self, may_lead: bool, now: float, heirs_of_odd: Sequence[str] = ()) -> None:
        """Replace a leader that a majority can't call, is odd, or has a slow disk."""
        observed = self._observed
        topology = observed.topology
        if now < self._change_at:
            return
        if topology.leads and not may_lead and (heirs := self.verdict.heirs or heirs_of_odd or observed.faster_voters):
            self._change_at = now + CHANGE_PAUSE
            heir = heirs[self._attempts % len(heirs)]  # The heirs take turns, because one may refuse, for example with a full disk.
            self._attempts += 1
            why = (
                "to which a majority can't connect"
                if self.verdict.heirs
                else "whose state differs"
                if heirs_of_odd
                else "whose disk is slow"
            )
            self._requested("", f"{observed.me}, {why}")
            self._components.raft.ask(TransferLeadership(heir), block=False)
