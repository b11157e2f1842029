"""Check Raft's guarantees (Raft paper, figure 3) after every step.

Each check is incremental: it looks only at what changed.

"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coterie.actors.raft.node import RaftRole
from coterie.actors.raft.ready import AppendToken, Ready, Send
from coterie.proto.raft_codec import encode_configuration
from coterie.proto.raft_messages import CONFIGURATION, AppendResponse, LogEntry, VoteRequest, VoteResponse
from tests.sim.kernel import Kernel

if TYPE_CHECKING:
    from tests.sim.node import SimNode
    from tests.sim.raft_world import RaftWorld


def term_of(node: SimNode, index: int) -> int | None:
    """Return the term of an entry in the log or its compacted part, or None."""
    log = node.core.log
    if index >= log.first_index - 1:
        return int(log.term(index)) if index <= log.last_index else None
    return entry_of(node, index).term if index else 0


def entry_of(node: SimNode, index: int) -> LogEntry:
    """Return the entry at `index` of the node's log or its compacted part."""
    log = node.core.log
    if index >= log.first_index:
        entry: LogEntry = log.entries(index, index, 1)[0]
        return entry
    history = node.disk.log if index <= node.disk.start or node.installed is None else node.installed[1]
    assert index <= len(history), f"{node.id} has a log from {log.first_index}, and no entry {index} before that"
    return history[index - 1]


class Oracle:
    def __init__(self, world: RaftWorld) -> None:
        self.world = world
        self.kernel: Kernel = world.kernel
        self.leaders: dict[int, str] = {}
        self.entries: dict[tuple[int, int], tuple[int, bytes | None, int]] = {}  # (index, term) -> (kind, data, previous term)
        self.latest = 0  # the latest term with a leader
        self.highest = 0  # the highest index committed on any node
        self.terms: set[int] = set()  # terms of committed entries
        self.removals = 0  # how often something was removed from a disk
        self.chosen: dict[int, tuple[int, int]] = {}  # index -> (term, the term in which it was first seen committed)

    def leads(self, node: SimNode) -> None:
        """Election safety: one leader per term.

        Leader completeness: it has all entries committed in earlier terms.
        """
        term = node.core.term
        holder = self.leaders.setdefault(term, node.id)
        self.latest = max(self.latest, term)
        self.kernel.require(holder == node.id, f"election safety: {holder} and {node.id} both lead term {term}")
        self.kernel.require(node.disk.hard.term >= term, f"{node.id} leads term {term}, which is not on its disk")
        for index, (entry_term, seen_in) in self.chosen.items():
            if seen_in < term and term_of(node, index) != entry_term:
                self.kernel.fail(f"leader completeness: {node.id} leads term {term} without committed entry {index} of term {entry_term}")

    def written(self, node: SimNode, ready: Ready) -> None:
        """Log matching: index and term identify an entry and all before it."""
        disk = node.disk
        if ready.truncate_from is not None or ready.mark is not None:
            self.removals += 1
        if ready.hard_state is not None and ready.hard_state.term < disk.hard.term:
            self.kernel.fail(f"{node.id}: term on disk went back")
        before = disk.term(ready.entries[0].index - 1) if ready.entries else 0
        for entry in ready.entries:
            written = (entry.kind, entry.data, before)
            known = self.entries.setdefault((entry.index, entry.term), written)
            if entry.kind == CONFIGURATION and node.core.role is RaftRole.LEADER and node.core.term == entry.term:
                self._one_change_at_a_time(node, entry)
            if known != written:
                self.kernel.fail(f"log matching: {node.id} writes {written} at {entry.index}, term {entry.term}; elsewhere {known}")
            before = entry.term

    def _one_change_at_a_time(self, node: SimNode, entry: LogEntry) -> None:
        """Raft thesis, 4.1: a change waits for the previous one to be committed.

        An entry of this leader's term must be committed, too.
        """
        index, _ = node.disk.configuration_before(entry.index)
        self.kernel.require(
            index in self.chosen, f"{node.id} changes the configuration at {entry.index} before that of {index} is committed"
        )
        self.kernel.require(entry.term in self.terms, f"{node.id} changes the configuration before it committed in term {entry.term}")

    def truncated(self, node: SimNode) -> None:
        """The latest configuration in the log is in force, even after a truncation."""
        index, log = node.core.configuration_index, node.core.log
        inside = index <= log.last_index
        entry = entry_of(node, index) if inside and index else None
        right = index == 0 or (entry is not None and entry.data == encode_configuration(node.core.configuration))
        later = [at for at in range(index + 1, log.last_index + 1) if entry_of(node, at).kind == CONFIGURATION]
        self.kernel.require(not later, f"{node.id} uses the configuration at {index}, but its log has later ones at {later}")
        self.kernel.require(right, f"{node.id} uses the configuration at {index}, but its log has {entry} there")

    def matches(self, node: SimNode, checked: dict[str, tuple[int, int]]) -> None:
        """Check that followers store the entries that the leader counts.

        A paused leader without knowledge of its successor is exempt: the successor may have truncated the entries, or emptied the follower.
        A follower with a damaged disk is exempt until its connection ends. `checked` has earlier results, valid until something is removed from a disk.

        """

        if self.latest > node.core.term:
            return
        removals = self.removals
        for peer, progress in node.core.followers.items():
            # a server that is being removed does not count
            match = progress.match if node.core.configuration.get(peer) is not None else 0
            if match and checked.get(peer) != (match, removals):
                term = term_of(node, match)
                disk = self.world.nodes[peer].disk
                if term is None or not (disk.holds(match, term) or disk.forgot):
                    self.kernel.fail(f"{node.id} counts entry {match} of term {term} on {peer}, which lacks it")
                checked[peer] = (match, removals)

    def committed(self, node: SimNode, first: int, last: int) -> None:
        """State machine safety.

        And an entry that the leader commits is on the disks of a quorum.
        """
        log = node.core.log
        for index in range(first, last + 1):
            term = term_of(node, index)
            known = self.chosen.setdefault(index, (term, node.core.term))
            if known[0] != term:
                self.kernel.fail(f"state machine safety: {node.id} commits {index} of term {term}; chosen was {known}")
            self.terms.add(term)
        self.highest = max(self.highest, last)
        if node.core.role is RaftRole.LEADER:
            term = log.term(last)
            if term != node.core.term:
                self.kernel.fail(f"{node.id} leads term {node.core.term} and commits {last} of term {term} by counting")
            voters = node.core.configuration.voters()
            disks = {voter.id: self.world.nodes[voter.id].disk for voter in voters}
            # An acknowledgement may count after its disk was damaged: it was true, and the server does not vote before it has the entry again.
            holders = [name for name, disk in disks.items() if disk.holds(last, term) or disk.held(last, term)]
            if 2 * len(holders) <= len(voters):
                self.kernel.fail(f"durability: {node.id} commits {last} of term {term}, which only {holders} hold")

    def applied(self, node: SimNode, entry: LogEntry) -> None:
        if entry.index != node.applied + 1:
            self.kernel.fail(f"{node.id} applies {entry.index} after {node.applied}")
        chosen = self.chosen.get(entry.index)
        if chosen is None or chosen[0] != entry.term:
            self.kernel.fail(f"{node.id} applies {entry}, chosen was {chosen}")

    def on_request_sent(self, node: SimNode, send: Send) -> None:
        if isinstance(send.request, VoteRequest):
            hard = node.disk.hard
            durable = hard.term > send.request.term or (hard.term == send.request.term and hard.voted_for == node.id)
            self.kernel.require(durable, f"{node.id} asks for votes of term {send.request.term} with {hard} on its disk")

    def on_response_sent(self, node: SimNode, asker: str, token: Any, response: AppendResponse | VoteResponse) -> None:
        """Votes and acknowledgements must be durable before they are sent."""
        hard, fail = node.disk.hard, self.kernel.fail
        if hard.term < response.term:
            fail(f"{node.id} answers in term {response.term} with {hard} on its disk")
        if isinstance(response, AppendResponse):
            if response.success and isinstance(token, AppendToken):
                if token.term != response.term:
                    fail(f"{node.id} acknowledges a request of term {token.term} in term {response.term}")
                last = token.prev + token.length
                if hard.term == response.term and node.disk.last_index < last:
                    fail(f"{node.id} acknowledges {last} with {node.disk.last_index} on its disk")
        elif response.granted and hard.term == response.term and hard.voted_for != asker:
            fail(f"{node.id} grants {asker} a vote in term {response.term} with {hard} on its disk")

    def on_campaign_while_shut_out(self, node: SimNode) -> None:
        """A server without contact gets no pre-votes, so it must not campaign.

        Exceptions are a request to take over, and a single voter.
        """
        raft = node.core
        if raft.quorum > 1 and not raft.transferring_to_me:
            self.kernel.fail(f"{node.id} campaigns in term {raft.term}, without any pre-vote from another server")

    def confirmed(self, node: SimNode, index: int, committed: int) -> None:
        """A read must include everything committed on any node before it began."""
        if index < committed:
            self.kernel.fail(f"stale read: {node.id} answers from index {index} what was asked when {committed} was committed")
