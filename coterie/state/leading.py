"""The leader's part: it times leases, locks and keys, and proposes their ends."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from coterie.actors.errors import NotLeader
from coterie.actors.raft.messages import ReadPoint
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.proto.formats import FORMAT_15
from coterie.state.commands import RETRY, BeginTerm, Expire, ExpireLeases, ExpireMany
from coterie.state.expiry import KeyTimers
from coterie.state.leases import LeaderLeases
from coterie.state.lock_timers import LockTimers
from coterie.state.maps import KeyChanged
from coterie.state.messages import RenewLease
from coterie.state.ports import Ports
from coterie.state.processes import Propose
from coterie.state.state import Change, SharedState
from coterie.state.stores.commands import ExpireStored
from coterie.state.stores.expiry import StoreTimers
from coterie.state.stores.table import StoreChanged
from coterie.state.tasks.commands import AdvanceTasks
from coterie.state.tasks.times import SKEW

DELAY: Final = 0.02  # seconds from a change of the state to the next check, so that one check serves many commands
DELAY_PER_NAME: Final = 0.00005  # a check looks at each name of tasks, so with very many it is rarer
RATE_DELAY: Final = 0.002  # It replaces `DELAY` after an `AdvanceTasks` while tasks wait for a rate, which would fall short otherwise.
CALM_DELAY: Final = 0.2  # the same, if only leases are timed, and no owner has changed
CLOCK_CHECK: Final = 10.0  # seconds between checks of the wall clock, which may jump, while tasks wait for their time


class Leading:
    """Does nothing but follow the replicated time while this node doesn't lead.

    Attributes:
        wake_at: When to call `check`.
    """

    def __init__(self, state: SharedState, ports: Ports, propose: Propose) -> None:
        self._state, self._ports, self._propose = state, ports, propose
        self._topology = Topology()
        self._leases: LeaderLeases | None = None  # of the last term in which this node led
        self._keys: KeyTimers | None = None
        self._stored: StoreTimers | None = None  # it counts only while `_keys` exists
        self._locks: LockTimers | None = None  # likewise
        self._mark = 0, ports.now()  # the revision of the last recorded time, and when this node applied it
        self._expiring: LightFuture | None = None
        self._tasks_clock = 0  # This was the time of the latest `AdvanceTasks` when `applied` last looked.
        self._advancing: LightFuture | None = None
        self._advanced_to = 0  # The latest `AdvanceTasks` that this node has proposed has this time.
        self._untimed_since: float | None = None  # since when periods of tasks have waited for this leader's time
        self._leads_since = 0.0  # The wall clock showed this time when the node last began to lead.
        self._owners = 0, 0  # the term and the version of the ownership, as of the latest commands
        self.wake_at = math.inf

    def set_topology(self, topology: Topology) -> None:
        before, self._topology = self._topology, topology
        if (topology.leads, topology.term) == (before.leads, before.term):
            return
        self._keys, self.wake_at = None, -math.inf
        if not topology.leads:
            return
        self._leads_since = self._ports.wall()
        self._untimed_since = -math.inf  # nobody knows how long they have waited
        if self._leases is None or self._leases.term != topology.term:
            self._leases = LeaderLeases(self._state, topology.term)
        else:  # this node seemed not to lead while its disk did not answer
            self._leases.start_afresh()

    def restored(self, state: SharedState) -> None:
        """Continue with the state of a snapshot."""
        self._state, self._keys, self.wake_at = state, None, -math.inf
        self._mark = state.elapsed.revision, self._ports.now()
        if self._leases is not None:
            self._leases.state = state

    def applied(self, changes: Iterable[Change], now: float) -> None:
        """Process the changes of newly applied commands."""
        state = self._state
        if state.elapsed.revision != self._mark[0]:
            self._mark = state.elapsed.revision, now
        if self._keys is not None and self._stored is not None:
            for change in changes:
                if change.__class__ is KeyChanged:
                    self._keys.changed(change, now)
                elif change.__class__ is StoreChanged:
                    self._stored.changed(change.entry, now)
        if self._topology.leads and (state.expiring or state.ownership.nodes or state.tasks.records):
            owners = state.term, state.ownership.version
            is_calm = owners == self._owners and not (state.expiring or state.tasks.records or state.locks.expiries)
            self._owners = owners
            self.wake_at = min(self.wake_at, now + max(CALM_DELAY if is_calm else DELAY, DELAY_PER_NAME * len(state.tasks.queues)))
            if state.tasks.clock != self._tasks_clock:
                self._tasks_clock = state.tasks.clock
                if any(queue.rate is not None and queue.counts["waiting"] for queue in state.tasks.queues.values()):
                    self.wake_at = min(self.wake_at, now + RATE_DELAY)

    def check(self, now: float) -> None:
        """Propose the ends that are due."""
        self.wake_at = math.inf
        leases, state = self._leases, self._state
        if leases is None or not self._topology.leads:
            return
        if (command := leases.check(now)) is not None:
            self._propose(command._replace(time=int(self._ports.wall() * 1000)) if isinstance(command, ExpireLeases) else command, None)
        self.wake_at = min(leases.wake_at, self._advance_tasks(now))
        if state.term != leases.term:  # this node may still be applying earlier terms, whose keys are older than they seem
            return
        if self._keys is None or self._stored is None or self._locks is None:
            self._keys = KeyTimers(state.maps, state.elapsed, self._mark[1], now, self._ports.wall())
            self._stored = StoreTimers(state.stores, state.revision, state.elapsed, self._mark[1], now, self._ports.wall())
            self._locks = LockTimers(state.locks, state.elapsed, self._mark[1], now)
        self._expire(self._keys.check(now))
        for expiry in self._locks.check(now):
            self._propose(expiry._replace(time=int(self._ports.wall() * 1000)), None)
        stored_at = self._expire_stored(self._stored, now)
        if self._keys.records_time(now) | self._stored.records_time(now) | self._locks.records_time(now):  # all must be asked
            since, marked_at = self._mark
            self._propose(BeginTerm(leases.term, since, int((now - marked_at) * 1000)), None)
        self.wake_at = min(self.wake_at, self._keys.wake_at, self._keys.record_at, stored_at, self._stored.record_at)
        self.wake_at = min(self.wake_at, self._locks.wake_at, self._locks.record_at)

    def _expire_stored(self, timers: StoreTimers, now: float) -> float:
        """Remove some expired entries and closed groups. Returns when to check again."""
        if self._expiring is None or self._expiring.done:
            keys = timers.due(now)
            if not keys and not self._state.stores.parts.closed:
                return timers.wake_at
            self._expiring = self._propose(ExpireStored(keys), None)
        return now + RETRY  # or sooner, when the command is applied

    def _advance_tasks(self, now: float) -> float:
        """Let due tasks start, and forget old results. Returns when to check again."""
        wall, tasks = self._ports.wall(), self._state.tasks
        left = tasks.advance_at / 1000 - wall
        if (within := tasks.advance_within / 1000) == math.inf:
            self._untimed_since = None
        else:
            self._untimed_since = now if self._untimed_since is None else self._untimed_since
            left = min(left, self._untimed_since + within - now)
        if tasks.records and tasks.clock > wall * 1000 + SKEW:  # a clock was ahead, and the periods that it has begun would last too long
            left = 0
        if now + left > now:
            return now + min(left, CLOCK_CHECK) if left < math.inf else math.inf
        if self._advancing is None or self._advancing.done or self._next_permit() <= wall * 1000:
            self._leads_since = min(self._leads_since, wall)  # The clock may have been set back.
            since = int(self._leads_since * 1000) if self._state.format >= FORMAT_15 else 0
            self._advanced_to = math.ceil(wall * 1000)
            self._advancing = self._propose(AdvanceTasks(self._advanced_to, since), None)
            self._untimed_since = None if within == math.inf else now
        return now + min(RETRY, max(RATE_DELAY, self._next_permit() / 1000 - wall))

    def _next_permit(self) -> float:
        """Return when a permit is due that the latest `AdvanceTasks` can't give.

        That permit doesn't wait for the commit of that command, or other due tasks would lower its rate.
        """
        times = (each.rate.advance_at(each.counts["waiting"]) for each in self._state.tasks.queues.values() if each.rate is not None)
        return min((each for each in times if each > self._advanced_to), default=math.inf)

    def _expire(self, keys: list[Expire]) -> None:
        if len(keys) > 1:
            self._propose(ExpireMany(list(keys)), None)
        else:
            for key in keys:
                self._propose(key, None)

    def renew(self, message: RenewLease, reply: LightFuture) -> None:
        """Renew leases, and then confirm that this node still leads. Raises NotLeader.

        Without the confirmation, a new leader could already be timing the leases.
        """
        leases = self._leases if self._topology.leads else None
        revision = leases.renew(message.node, self._ports.now(), message.processes) if leases is not None else None
        if revision is None:
            raise NotLeader
        term, confirmed = self._topology.term, self._ports.confirm()

        def answer() -> None:
            point: ReadPoint | None = confirmed.get() if confirmed.error is None else None
            if point is not None and point.leadership.term == term:
                reply.set(revision)
            else:
                reply.fail(NotLeader())

        confirmed.on_done(answer)
