"""Decides when a lease ends, both on the leader and on the node that holds it.

A lease belongs to a node, covers everything that its processes own, and is renewed at the leader.
The node must notice the end before the leader releases anything. `NodeLease` explains why it does.
All times are monotonic, and each is compared only with times of the same machine.
"""

from __future__ import annotations

import heapq
import math
from typing import TYPE_CHECKING, Final, NamedTuple

import attrs

from coterie.actors.state.commands import BeginTerm, Expire, ExpireLeases

if TYPE_CHECKING:
    from coterie.actors.state.state import KeyChanged, SharedState

MARGIN: Final = 0.1  # of the time to live: how much earlier the node considers its lease lost
RENEWALS: Final = 3  # renewals per time to live
ASK_BEFORE: Final = 0.3  # of the time to live: how long before the end of its lease a holder asks again
ASK, LOST = "ask", "lost"  # what a holder must do, see `HolderLease`
RETRY: Final = 1.0  # seconds until the leader proposes a command again that has had no effect
MAX_EXPIRIES: Final = 500  # keys that the leader expires at once, so that other commands are not delayed
EXPIRY_PAUSE: Final = 0.02  # seconds between them
SPARE_TIMERS: Final = 1000  # timers of deleted keys that may remain


class Owned(NamedTuple):
    """Something that a process owns.

    Attributes:
        kind: `lock` for a lock or a place in its queue, `run` for the run of a job, `job` for a registration.
        number: The number of the request for a lock, or the due time of a run.
    """

    kind: str
    name: str
    process: str
    number: int = 0


class Ownership:
    """Tracks the locks, runs and registrations that each node's processes own.

    Each has a time to live, and the index of the command that acquired it.
    """

    def __init__(self) -> None:
        self._nodes: dict[str, dict[float, dict[Owned, int]]] = {}
        self.latest: dict[str, int] = {}  # {node: index of the last command that acquired something for it}

    def add(self, node: str, owned: Owned, ttl: float, index: int) -> None:
        self._nodes.setdefault(node, {}).setdefault(ttl, {})[owned] = index
        self.latest[node] = max(index, self.latest.get(node, 0))

    def remove(self, node: str, owned: Owned, ttl: float) -> None:
        ttls = self._nodes[node]
        del ttls[ttl][owned]
        if not ttls[ttl]:
            del ttls[ttl]
        if not ttls:
            del self._nodes[node], self.latest[node]

    def ttls(self, node: str) -> list[float]:
        """Return the times to live in use, in seconds."""
        return sorted(self._nodes.get(node, ()))

    def processes(self, node: str) -> set[str]:
        """Return the processes of a node that own something."""
        return {owned.process for things in self._nodes.get(node, {}).values() for owned in things}

    def of_process(self, node: str, process: str) -> list[Owned]:
        return sorted(owned for things in self._nodes.get(node, {}).values() for owned in things if owned.process == process)

    def ended(self, node: str, ttl: float, through: int) -> list[Owned]:
        """Return everything that ends with a lease.

        That is everything with a time to live up to `ttl` that was acquired up to the command `through`.
        """
        ttls = self._nodes.get(node, {})
        return sorted(owned for each in ttls if each <= ttl for owned, index in ttls[each].items() if index <= through)


@attrs.define(eq=False)
class _Lease:
    renewed: float
    latest: int  # index of the last command that had acquired something for the node
    doubted: dict[float, float] = attrs.field(factory=dict)  # {time to live: when the leader saw that it ends soon}


class LeaderLeases:
    """Decides on the leader when leases end.

    Create one when the node becomes the leader: all leases start afresh.
    Call `check` after each batch of commands and at `wake_at`, and propose the command that it returns. You can ignore the outcome.

    After a pause of this process, unread renewals may be waiting. So nothing is released until the process has run normally for a moment.

    Attributes:
        wake_at: When to call `check` next, if nothing happens before.
    """

    def __init__(self, state: SharedState, term: int) -> None:
        self._state, self.term = state, term
        self._leases: dict[str, _Lease] = {}
        self._ending: ExpireLeases | None = None  # proposed, and not yet applied
        self._propose_at = -math.inf
        self.wake_at = math.inf

    def start_afresh(self) -> None:
        """Let all leases start afresh, except those whose end is already proposed."""
        self._leases.clear()

    def renew(self, node: str, now: float) -> int | None:
        """Renew a node's lease.

        Between receiving the request and sending the answer, the caller must confirm with a quorum that this node leads in its term.

        Returns:
            The index that the node must have applied before the renewal counts. None if the renewal is refused: the node should retry soon.
        """
        if self._state.term != self.term or (self._unsettled() and self._ending is not None and node in self._ending.leases):
            return None
        self._leases[node] = _Lease(now, self._state.ownership.latest.get(node, 0))
        return self._state.revision

    def check(self, now: float) -> BeginTerm | ExpireLeases | None:
        """Return the command to propose now, if any."""
        self.wake_at = math.inf
        latest = self._state.ownership.latest
        for gone in self._leases.keys() - latest.keys():
            del self._leases[gone]
        if not latest or self._state.term > self.term:
            return None
        if self._state.term < self.term:
            return BeginTerm(self.term) if self._may_propose(now) else None
        if not self._unsettled():
            ended = {node: max(ttls) for node in latest if (ttls := self._ended(node, now))}
            if not ended:
                return None
            self._ending, self._propose_at = ExpireLeases(self.term, self._state.revision, ended), now
        return self._ending if self._may_propose(now) else None

    def _ended(self, node: str, now: float) -> list[float]:
        """Return the times to live that have ended for a node."""
        latest = self._state.ownership.latest[node]
        lease = self._leases.get(node)
        if lease is None or lease.latest != latest:  # the command that acquired something counts like a renewal
            lease = self._leases[node] = _Lease(now, latest)
        ended = []
        for ttl in self._state.ownership.ttls(node):
            margin = ttl * MARGIN
            end = lease.renewed + ttl
            if now < end - margin:
                self._wake(end - margin)
                continue
            end = max(end, lease.doubted.setdefault(ttl, now) + margin)
            if now > end + margin:  # this process was paused
                lease.doubted[ttl] = now
                end = now + margin
            if now < end:
                self._wake(end)
            else:
                ended.append(ttl)
        return ended

    def _unsettled(self) -> bool:
        """Return whether a proposed command still has to release something."""
        ending, ownership = self._ending, self._state.ownership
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
    """Tells a node until when its processes can rely on what they own.

    The leader counts from when it received a renewal. The node counts from before it sent the renewal, and stops `MARGIN` earlier.
    So the node always notices the end first, provided that two rules hold:

    - Before the leader answers a renewal, it confirms with a quorum that it still leads.
    - A renewal counts for the node only when the node has applied all commands that the leader had applied.
    """

    def __init__(self) -> None:
        self._renewed = -math.inf  # when the node sent the last renewal that counts
        self._answered: list[tuple[int, float]] = []  # (index, when sent) of renewals that don't count yet
        self._applied = 0

    def answered(self, sent: float, index: int) -> None:
        """Process the answer to a renewal.

        Args:
            sent: The time just before the node sent the renewal.
            index: The result of `LeaderLeases.renew`.
        """
        self._answered.append((index, sent))
        self.applied(self._applied)

    @property
    def waits_since(self) -> float:
        """When the node sent the oldest renewal that doesn't count yet, or `math.inf`.

        A renewal doesn't count until this node has caught up with the leader's commands.
        """
        return min((sent for _, sent in self._answered), default=math.inf)

    def applied(self, index: int) -> None:
        """Record that this node has applied all commands up to `index`."""
        self._applied = index
        if self._answered:
            self._renewed = max([self._renewed, *(sent for needed, sent in self._answered if needed <= index)])
            self._answered = [(needed, sent) for needed, sent in self._answered if needed > index]

    def end(self, ttl: float, asked: float = -math.inf) -> float:
        """Return when a lock or run with this time to live is lost, unless renewed.

        Args:
            asked: The time just before the node first sent the command that acquired it.
                The command counts as a renewal, but only for what it acquired.
        """
        return max(self._renewed, asked) + ttl * (1 - MARGIN)


class KeyTimers:
    """Decides on the leader when keys of maps expire.

    Create one when the node becomes the leader: the time to live of all keys starts afresh.
    Pass it all changes, call `check` at `wake_at`, and propose the commands that it returns. You can ignore the outcome.
    """

    def __init__(self, state: SharedState, now: float) -> None:
        self._state = state
        self._ends: dict[tuple[str, str], float] = {}  # {(map, key): when it expires}
        self._heap: list[tuple[float, str, str]] = []
        self._armed: dict[tuple[str, str], float] = {}  # {(map, key): its earliest time in the heap}
        self._pause_until = -math.inf
        for name, key, ttl in state.expiring():
            self._set(name, key, now + ttl)

    def __len__(self) -> int:
        return len(self._heap)

    @property
    def wake_at(self) -> float:
        return max(self._heap[0][0], self._pause_until) if self._heap else math.inf

    def changed(self, change: KeyChanged, now: float) -> None:
        if change.ttl is not None:
            self._set(change.map, change.key, now + change.ttl)
        elif self._ends.pop((change.map, change.key), None) is not None and len(self._heap) > 2 * len(self._ends) + SPARE_TIMERS:
            self._armed = dict(self._ends)
            self._heap = [(end, *place) for place, end in self._ends.items()]
            heapq.heapify(self._heap)

    def check(self, now: float) -> list[Expire]:
        """Return the commands to propose now."""
        commands: list[Expire] = []
        while self.wake_at <= now:
            when, *place = heapq.heappop(self._heap)
            name, key = place
            if self._armed.get((name, key)) != when:
                continue  # an earlier time has replaced this one
            del self._armed[name, key]
            end = self._ends.get((name, key))
            entry = self._state.get(name, key)
            if end is None or entry is None:
                self._ends.pop((name, key), None)
            elif end > now:  # the key was written again
                self._arm(name, key, end)
            else:
                commands.append(Expire(name, key, entry.revision))
                self._set(name, key, now + RETRY)
                if len(commands) == MAX_EXPIRIES:
                    self._pause_until = now + EXPIRY_PAUSE
        return commands

    def _set(self, name: str, key: str, end: float) -> None:
        self._ends[name, key] = end
        if end < self._armed.get((name, key), math.inf):
            self._arm(name, key, end)

    def _arm(self, name: str, key: str, when: float) -> None:
        self._armed[name, key] = when
        heapq.heappush(self._heap, (when, name, key))


class HolderLease:
    """Tells the holder of a lock or a run until when it can rely on it.

    The holder asks its node how long the lease lasts, and counts from before it asked.
    It asks again in time to notice a loss before the leader can release anything. All times are monotonic.

    Args:
        sent: The time just before sending the command that acquired the lock, or a place in its queue. The command counts as a renewal.

    Attributes:
        until: The holder can rely on the lock until then.
        wake_at: When to call `step` next.
    """

    def __init__(self, ttl: float, sent: float) -> None:
        self._ttl = ttl
        self._patience = min(1.0, ttl * MARGIN / 2)  # seconds to wait for an answer
        self._asked: float | None = None  # when the open question was sent
        self.until = sent + ttl * (1 - MARGIN)
        self.wake_at = self.until - ttl * ASK_BEFORE

    def fresh(self, now: float) -> bool:
        """Return whether the lease lasts long enough to begin to work."""
        return now < self.until - self._ttl * ASK_BEFORE

    def ask_now(self, now: float) -> None:
        """Ask the node in the next step."""
        if self._asked is None:
            self.wake_at = now

    def step(self, now: float) -> str:
        """Return what the holder must do now.

        Returns:
            ASK: Ask the node how many seconds are left.
            LOST: Consider the lock lost.
            "": Nothing.
        """
        if self._asked is not None:
            late = now - max(self.until, self._asked) - self._patience
            if late < 0:
                return ""
            if late <= self._patience or self._asked >= self.until:
                return LOST
            # This process was paused, and the answer may have arrived meanwhile. Ask only once more, since a busy machine is always late.
        elif now < self.wake_at:
            return ""
        self._asked = now
        self.wake_at = max(self.until, now) + self._patience
        return ASK

    def answered(self, left: float | None, now: float) -> bool:
        """Process the node's answer. Returns whether the holder still has the lock.

        Args:
            left: Seconds that are left. None if the node did not answer, or has not renewed its lease yet.
        """
        asked, self._asked = self._asked, None
        if asked is not None and left is not None:
            self.until = max(self.until, asked + left)
        soon, due = now + self._patience, self.until - self._ttl * ASK_BEFORE
        self.wake_at = due if due > now else min(soon, self.until) if self.until > now else soon
        return now < self.until
