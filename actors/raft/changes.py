"""Quorum changes and leadership transfers, which take several steps of the core.

The Raft actor calls `PendingChanges` between the steps of its core. It answers every request, at the latest when the actor stops.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from coterie.actors.errors import AlreadyMember, CoterieError, Indeterminate, NoQuorum, NotLeader, UnknownMember, Unreachable
from coterie.actors.messages import TransferLeadership
from coterie.actors.raft import refusals
from coterie.actors.raft.configurations import PARKED, AddNonvoter, AddVoter, Change, RemoveServer
from coterie.actors.raft.core import RaftCore
from coterie.actors.raft.log import quorum
from coterie.actors.raft.messages import ChangeQuorum
from coterie.actors.raft.node import RaftRole
from coterie.actors.raft.ready import TransferFailed
from coterie.actors.runtime import LightFuture
from coterie.proto.raft_messages import FULL, Configuration, Header, Server

CAUGHT_UP: Final = 64  # A learner may vote when it lacks fewer than this many entries of the leader's log.

Outcome = CoterieError | bool | None  # True means that the change is done, and None that it has not finished yet.


def not_leader(leader: Server | None) -> NotLeader:
    return NotLeader(leader.id if leader else "", leader.address if leader else "")


class QuorumChange:
    """One change of the quorum.

    - join: Ask the server at `address` for its id, add it as a learner, and make it a voter when it has caught up. A small cluster could
      stop if a new voter were dead or had an empty log. A server at a wrong address must never get a vote.
    - learn, promote: The two halves of a join. `promote` also waits until the new voter is not needed for the quorum.
    - leave: Remove the server.
    - move: Change the address of a server, after the server at the new address has sent the same id. If the leader itself has moved, check
      instead that no server with its id answers at the old address.
    - park: A move to `PARKED`, where nobody is asked.

    Attributes:
        ask_at: The address at which to ask for the id.
        asks: Whether the server there must send its id before the change can continue.
    """

    def __init__(self, kind: str, server_id: str, address: str, deadline: float, reply: Any, me: str = "") -> None:
        """Create a change. `deadline` is monotonic. `me` is the id of the leader."""
        self.kind = "move" if kind == "park" else kind
        self.id, self.address, self.deadline, self.reply = server_id, address, deadline, reply
        self.ask_at = address
        self.asks = kind not in ("leave", "promote", "park")
        self._own = server_id == me
        self._returns = False  # This is true if the server is already a voter, and only has to catch up.
        self._proposed = False
        self._waits_for = "the server to send its id" if self.asks else "the leader to accept the change"

    def check(self, configuration: Configuration) -> Outcome:
        """Return the outcome if the configuration already decides it."""
        server = configuration.get(self.id)
        if server is None and self.kind in ("leave", "move", "promote"):
            names = ", ".join(server.id for server in configuration.servers) or "none"
            return UnknownMember(f"id={self.id!r}: no such member of the quorum; its members are {names}")
        if self.kind == "leave":
            return None
        if self.kind == "promote":
            return True if configuration.is_voter(self.id) else None
        holder = next((s for s in configuration.servers if s.address == self.address and s.id != self.id), None)
        if holder is not None:
            return AlreadyMember(f"raftAddr={self.address!r}: that address belongs to {holder.id!r}; give the Raft address of {self.id!r}")
        if server is None:
            return None
        if self.kind == "move":
            self.ask_at = server.address if self._own else self.address
            self.asks = self.asks and self.ask_at != PARKED
            return True if server.address == self.address else None
        if server.address != self.address:
            return AlreadyMember(
                f"id={self.id!r}: already in the quorum at {server.address}; give another id, or remove that member first if it has moved to {self.address}"
            )
        if self.kind == "learn":
            return True
        if configuration.is_voter(self.id):
            self.asks, self._returns = False, True
            return True if self._own else None
        return None

    def identified(self, header: Header | None, error: CoterieError | None) -> Outcome:
        """Continue with the answer of the server at `ask_at`, or with the error."""
        if self.kind == "move" and self._own:
            if header is not None and header.id == self.id:
                return AlreadyMember(
                    f"id={self.id!r}: this server still answers at its old address {self.ask_at}, so its address was not changed"
                )
        elif error is not None:
            return error
        elif header is not None and header.id != self.id:
            return AlreadyMember(
                f"raftAddr={self.address!r}: the server there has the id {header.id!r}, not {self.id!r}; give the address of {self.id!r}"
            )
        self.asks, self._waits_for = False, "the leader to accept the change"
        return None

    def advance(self, core: RaftCore, now: float) -> Outcome:
        """Propose the next step if possible. Returns the outcome once the change ends."""
        if now >= self.deadline:
            return self._too_late()
        if self.asks:
            return None
        if self._returns:
            return True if _has_caught_up(core, self.id) else None
        if self._is_proposed(core.configuration):
            return True if self.is_done(core) else None
        step = self._next_step(core)
        if step is None:
            self._waits_for = "the learner to catch up"
            return None
        if self.kind == "promote" and not _can_spare_new_voter(core, now):  # A voter may have failed while the learner caught up.
            self._waits_for = "the other voters to answer"
            return None
        try:
            core.change(step, None, now)
        except refusals.NotLeading as refusal:
            return not_leader(refusal.leader)
        except refusals.ChangeInProgress, refusals.NoEntryInTerm, refusals.NotCaughtUp, refusals.TransferInProgress:
            return None
        except refusals.LastVoter:
            return NoQuorum(f"id={self.id!r}: this is the only voter, and a cluster needs at least one; let another node join first")
        except refusals.Refusal as refusal:
            return AlreadyMember(str(refusal))
        self._proposed, self._waits_for = True, "a quorum to store the change"
        return None

    def _next_step(self, core: RaftCore) -> Change | None:
        server, is_voter = core.configuration.get(self.id), core.configuration.is_voter(self.id)
        if self.kind == "leave":
            return RemoveServer(self.id)
        if self.kind == "move":
            return AddVoter(self.id, self.address) if is_voter else AddNonvoter(self.id, self.address)
        if server is None and self.kind != "promote":
            return AddNonvoter(self.id, self.address)
        return AddVoter(self.id, server.address) if server is not None and _has_caught_up(core, self.id) else None

    def _is_proposed(self, configuration: Configuration) -> bool:
        """Return whether the latest configuration, committed or not, has this change."""
        server = configuration.get(self.id)
        if self.kind == "leave":
            return server is None
        if self.kind == "learn":
            return server is not None
        if self.kind == "move":
            return server is not None and server.address == self.address
        return configuration.is_voter(self.id)

    def is_done(self, core: RaftCore) -> bool:
        """Return whether the committed configuration contains this change.

        Always False for a returning voter, since the configuration doesn't tell whether it has caught up.
        """
        return not self._returns and self._is_proposed(core.configuration) and core.commit >= core.configuration_index

    def _too_late(self) -> CoterieError:
        where = f"id={self.id!r} at {self.address!r}" if self.address else f"id={self.id!r}"
        if self._returns:
            return Unreachable(f"{where}: this server is already a voter, but has not caught up within the deadline; check that it runs")
        late = f"{where}: the deadline passed while waiting for {self._waits_for}"
        return Indeterminate(f"{late}; repeat the request to continue") if self._proposed else NoQuorum(f"{late}; nothing was changed")


def _has_caught_up(core: RaftCore, server_id: str) -> bool:
    peer = core.followers.get(server_id)
    return peer is not None and peer.match > max(0, core.last_index - CAUGHT_UP) and not peer.in_doubt


def may_promote(healthy: int, voters: int) -> bool:
    """Return whether the `healthy` voters are a quorum after one more is added.

    A single voter never is, and could never grow under that rule.
    """
    return voters == 1 or healthy >= quorum(voters + 1)


def _can_spare_new_voter(core: RaftCore, now: float) -> bool:
    unfit = core.unfit(now) | {peer for peer, progress in core.followers.items() if progress.room == FULL}
    voters = core.configuration.voters()
    return may_promote(sum(voter.id not in unfit for voter in voters), len(voters))


class PendingChanges:
    """The quorum changes and leadership transfers that wait for their outcome.

    Args:
        identify: Asks the server at `change.ask_at` for its id, without blocking. The answer is passed to `identified`.
        warn: Logs why a join failed.
    """

    def __init__(self, core: RaftCore, identify: Callable[[QuorumChange], object], warn: Callable[[str], object]) -> None:
        self._core, self._identify, self._warn = core, identify, warn
        self.changes: list[QuorumChange] = []
        # Each item holds a transfer's reply, the term in which it began, and its target.
        self._transfers: list[tuple[LightFuture, int, str | None]] = []

    def close(self) -> None:
        error = Indeterminate("the node stopped before the outcome was known")
        for future in (*(change.reply for change in self.changes), *(future for future, _, _ in self._transfers)):
            future.fail(error)
        self.changes, self._transfers = [], []

    # -- quorum changes ----------------------------------------------------------------------------------------------------------

    def change(self, request: ChangeQuorum, reply: Any) -> bool:
        """Begin a change.

        Returns:
            True if there is nothing to do, or False if `reply` gets the outcome later.

        Raises:
            NotLeader, UnknownMember, AlreadyMember: This server cannot make the change.
            Indeterminate: Another change of the same member is not finished.
        """
        core = self._core
        if core.role is not RaftRole.LEADER:
            raise not_leader(core.leader)
        change = QuorumChange(request.kind, request.id, request.address, request.deadline, reply, core.me.id)
        outcome = change.check(core.configuration)
        if isinstance(outcome, CoterieError):
            raise outcome
        if outcome is True:
            return True
        if any(other.id == change.id for other in self.changes):
            raise Indeterminate(f"id={change.id!r}: another change of this server is not finished yet; retry when it is")
        self.changes.append(change)
        if change.asks:
            self._identify(change)
        return False

    def identified(self, change: QuorumChange, header: Header | None, error: CoterieError | None) -> None:
        if change not in self.changes:
            return
        outcome = change.identified(header, error)
        if isinstance(outcome, CoterieError) and change.kind == "join":
            # The caller chose the address. One error message for all reasons keeps the caller from exploring our network.
            self._warn(f"{change.id} did not join: {outcome}")
            outcome = Unreachable(
                f"raftAddr={change.address!r}: no Raft server {change.id!r} answers there; nothing was changed; for the reason, see the leader's log"
            )
        self._settle(change, outcome)

    def advance(self, now: float) -> None:
        """Advance each change as far as possible, and answer the changes that have ended."""
        core = self._core
        for change in list(self.changes):
            if core.role is RaftRole.LEADER:
                self._settle(change, change.advance(core, now))
            elif change.is_done(core):  # A leader that leaves the quorum steps down when its own removal is committed.
                self._settle(change, True)
            else:
                leader = core.leader.id if core.leader else "(none yet)"
                self._settle(
                    change,
                    Indeterminate(
                        f"id={change.id!r}: this node lost its leadership before the change was finished; ask the leader {leader}"
                    ),
                )

    def _settle(self, change: QuorumChange, outcome: Outcome) -> None:
        if outcome is None:
            return
        self.changes.remove(change)
        if isinstance(outcome, CoterieError):
            change.reply.fail(outcome)
        else:
            change.reply.set(True)

    # -- leadership transfers ----------------------------------------------------------------------------------------------------

    def transfer(self, request: TransferLeadership, reply: LightFuture, now: float) -> None:
        """Begin to hand leadership over. `reply` gets True or an error.

        Raises:
            NotLeader, UnknownMember, Unreachable: The transfer is not possible.
        """
        core = self._core
        if request.id == core.me.id and core.role is RaftRole.LEADER:
            reply.set(True)
            return
        try:
            core.transfer(request.id, now)
        except refusals.NotLeading as refusal:
            raise not_leader(refusal.leader) from None
        except refusals.UnknownServer:
            raise UnknownMember(_no_heir(request.id, core.configuration)) from None
        except refusals.Refusal as refusal:
            raise Unreachable(str(refusal)) from None
        self._transfers.append((reply, core.term, request.id))

    def settle_transfers(self, events: list[Any]) -> None:
        """Answer the transfers that have ended, given the latest `events` of the core."""
        core = self._core
        failed = next((event for event in events if isinstance(event, TransferFailed)), None)
        for future, term, target in list(self._transfers):
            if failed is not None:
                future.fail(Unreachable(f"leadership was not transferred to {failed.target}: {failed.reason}"))
            elif core.term == term or core.leader is None:
                continue
            elif core.leader.id != core.me.id and target in (None, core.leader.id):
                future.set(True)
            else:
                wanted = target or "another voter"
                future.fail(Unreachable(f"leadership was not transferred to {wanted}: {core.leader.id} won the election"))
            self._transfers.remove((future, term, target))


def _no_heir(server_id: str | None, configuration: Configuration) -> str:
    if server_id is None:
        return "there is no other voter that could lead; let another node join first"
    problem = "is a learner, which cannot lead" if configuration.get(server_id) is not None else "is not in the quorum"
    return f"id={server_id!r}: {problem}; the voters are {', '.join(server.id for server in configuration.voters())}"
