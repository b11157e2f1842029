"""Decides when a lease ends, on the leader and on the node.

Each process has a lease, which covers its items. Its node renews it at the leader while the process is attached.
The holder must notice the end before the leader releases anything. `NodeLease` explains why it does.
All times come from `runtime.clock`, and each is compared only with times of the same machine.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from typing import Final

import attrs

from coterie.proto.client_names import client_node, is_client
from coterie.state.commands import RETRY, BeginTerm, ExpireLeases
from coterie.state.ownership import MARGIN, Items
from coterie.state.state import SharedState

PRECISION: Final = 0.02  # of the time to live: how much later than its acquisition the leader may begin to time an item


@attrs.define(eq=False)
class _Lease:
    """The leader's knowledge of one process.

    Attributes:
        marks: (revision, time), ascending. An item counts from the time of the first mark that includes its acquisition.
        ending_since: {time to live: when the leader saw that it ends soon}
    """

    marks: list[tuple[int, float]] = attrs.field(factory=list)
    ending_since: dict[float, float] = attrs.field(factory=dict)

    def acquired(self, revision: int, now: float, ttl: float) -> None:
        """Begin to time the items up to `revision`. Earlier items keep their times."""
        if len(self.marks) > 1 and now - self.marks[-2][1] < ttl * PRECISION:
            self.marks.pop()
        self.marks.append((revision, now))


class LeaderLeases:
    """Decides on the leader when leases end.

    Create one when the node becomes the leader: all leases start afresh.
    Call `check` soon after commands and at `wake_at`, and propose the command that it returns. You can ignore the outcome.

    After a pause of this process, unread renewals may be waiting. So nothing is released until the process has run normally for a moment.

    Attributes:
        wake_at: When to call `check` next, if nothing happens before.
    """

    def __init__(self, state: SharedState, term: int) -> None:
        self.state, self.term = state, term
        self._leases: dict[tuple[str, str], _Lease] = {}  # by node and process
        self._ending: ExpireLeases | None = None  # proposed, and not yet applied
        self._propose_at = -math.inf
        self.wake_at = math.inf

    def start_afresh(self) -> None:
        """Let all leases start afresh, except those whose end is already proposed."""
        self._leases.clear()

    def renew(self, node: str, now: float, processes: Collection[str]) -> int | None:
        """Renew the leases of a node's processes.

        Between receiving the request and sending the answer, the caller must confirm with a quorum that this node leads in its term.

        Args:
            processes: The attached processes of the node, or else its clients, which have a request of their own.

        Returns:
            The revision that the node must have applied before the renewal counts. None if the renewal is refused: the node should retry.
        """
        state = self.state
        nodes = [client_node(process) for process in processes if is_client(process)] or [node]
        if state.term != self.term or (self._unsettled() and self._ending is not None and self._ending.leases.keys() & nodes):
            return None
        named = frozenset(processes)
        for each in nodes:
            for process in state.ownership.processes(each):
                if process in named:
                    self._leases[each, process] = _Lease([(state.revision, now)])
        return state.revision

    def check(self, now: float) -> BeginTerm | ExpireLeases | None:
        """Return the command to propose now, if any."""
        self.wake_at = math.inf
        state, latest = self.state, self.state.ownership.latest
        for gone in self._leases.keys() - latest.keys():
            del self._leases[gone]
        if not (latest or state.expiring) or state.term > self.term:
            return None
        if state.term < self.term:
            return BeginTerm(self.term) if self._may_propose(now) else None
        if not self._unsettled():
            ended = {node: found for node, processes in state.ownership.nodes.items() if (found := self._ended(node, processes, now))}
            if not ended:
                return None
            through = max(through for _, through in ended.values())  # the other nodes get the next command
            leases = {node: ttl for node, (ttl, each) in ended.items() if each == through}
            self._ending, self._propose_at = ExpireLeases(self.term, through, leases), now
        return self._ending if self._may_propose(now) else None

    def _ended(self, node: str, processes: dict[str, Items], now: float) -> tuple[float, int] | None:
        """Return `ttl` and `through` of a command that releases only ended items.

        The command can't name a process. So an ended item stays while another process of its node has an older one that lasts.
        That node is alive, and ends the absent process itself (see `processes`).
        """
        groups = []  # (time to live, revision of the oldest item, revision up to which the items have ended)
        for process, items in processes.items():
            lease = self._leases.setdefault((node, process), _Lease())
            if not lease.marks or lease.marks[-1][0] < self.state.ownership.latest[node, process]:
                lease.acquired(self.state.revision, now, min(items))
            for ttl, same in items.items():
                oldest = next(iter(same.values()))
                groups.append((ttl, oldest, self._ended_through(lease, ttl, oldest, same.values(), now)))
        found, through, first = None, self.state.revision, math.inf
        for ttl in sorted({ttl for ttl, oldest, ended in groups if ended >= oldest}):
            through = min([through, *(ended for each, _, ended in groups if each <= ttl)])
            first = min([first, *(oldest for each, oldest, _ in groups if each <= ttl)])
            if first <= through:
                found = ttl, through
        return found

    def _ended_through(self, lease: _Lease, ttl: float, oldest: int, revisions: Iterable[int], now: float) -> int:
        """Return the revision before the first of these items that still lasts."""
        margin = ttl * MARGIN
        end = next(time for revision, time in lease.marks if revision >= oldest) + ttl
        if now < end - margin:
            self._wake(end - margin)
            return oldest - 1
        end = max(end, lease.ending_since.setdefault(ttl, now) + margin)
        if now > end + margin:  # this process was paused
            lease.ending_since[ttl] = now
            end = now + margin
        if now < end:
            self._wake(end)
            return oldest - 1
        self._wake(now + margin)  # in case the command can't include these items yet
        ended = max(revision for revision, time in lease.marks if time + ttl <= now)
        return next((revision - 1 for revision in revisions if revision > ended), self.state.revision)

    def _unsettled(self) -> bool:
        """Return whether a proposed command still has to release something."""
        ending, ownership = self._ending, self.state.ownership
        if ending is not None and not any(ownership.ended(node, ttl, ending.through) for node, ttl in ending.leases.items()):
            self._ending = None
        return self._ending is not None

    def _may_propose(self, now: float) -> bool:
        ready = now >= self._propose_at
        if ready:
            self._propose_at = now + RETRY
        self._wake(self._propose_at)
        return ready

    def _wake(self, when: float) -> None:
        self.wake_at = min(self.wake_at, when)


class NodeLease:
    """Knows until when the processes of a node can rely on their items.

    The leader counts from when it received a renewal. The node counts from before it sent the renewal, and stops `MARGIN` earlier.
    So the holder always notices the end first, provided that two rules hold:

    - Before the leader answers a renewal, it confirms with a quorum that it still leads.
    - A renewal counts for the node only when the node has applied all commands that the leader had applied.

    Attributes:
        renewed: When the node sent the last renewal that counts.
        processes: The processes in that renewal.
    """

    def __init__(self) -> None:
        self.renewed = -math.inf
        self.processes: Collection[str] = ()
        self._answered: tuple[int, float, Collection[str]] | None = None  # a renewal that doesn't count yet

    @property
    def waits(self) -> bool:
        """Whether a renewal doesn't count yet. The node must send no other one meanwhile."""
        return self._answered is not None

    def answered(self, sent: float, revision: int, processes: Collection[str]) -> None:
        """Process the answer to a renewal. Call `applied` next.

        Args:
            sent: The time just before the node sent the renewal.
            revision: The result of `LeaderLeases.renew`.
        """
        if sent >= self.renewed:
            self._answered = revision, sent, processes

    def applied(self, revision: int) -> bool:
        """Note the node's revision. Returns whether a renewal has begun to count."""
        if self._answered is None or revision < self._answered[0]:
            return False
        (_, self.renewed, self.processes), self._answered = self._answered, None
        return True

    def end(self, process: str, ttl: float) -> float:
        """Return when an item with this time to live is lost, unless renewed."""
        return self.renewed + ttl * (1 - MARGIN) if process in self.processes else -math.inf
