"""The commands that a node proposes by itself, to fire timers and recall keys."""

from __future__ import annotations

import math
from functools import partial
from typing import Final, NamedTuple

from coterie.actors.errors import DiskFull
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.proto.formats import FORMAT_15, OLDEST_PEER
from coterie.state.durable.commands import ExpireRows, FireTimers, FireWaits, RecallKeys, ReviewActors
from coterie.state.durable.full_disks import WaitSearch
from coterie.state.durable.receipts import MAX_STEP
from coterie.state.durable.table import ActorTable
from coterie.state.durable.timers import NEVER
from coterie.state.ports import Ports
from coterie.state.processes import Propose

FIRE_PAUSE: Final = 0.005  # At least this many seconds pass between two commands that fire timers, so that each command fires several.
# Up to this many seconds, the pause after firing timers lasts as long as the command did, so that asks get half of the time.
MAX_FIRE_PAUSE: Final = 0.1
FIRE_STEP: Final = 256  # One command fires this many timers. Each commit of an ask may have to wait for one such command.
REVIEW_PAUSE: Final = 0.05  # This many seconds pass between two steps of a review, so that other commands get most of the time.
RETRY_PAUSE: Final = 0.2  # After a command has failed, the leader waits this many seconds before the next try.
CLOCK_CHECK: Final = 1.0  # The leader looks at the wall clock after at most this many seconds, because that clock may jump.
EXPIRY_PAUSE: Final = MAX_STEP / 1000  # This many seconds pass between two commands that advance the clock by which tickets expire.
# An expired history record waits this many milliseconds for a commit of its actor to remove it. Then the leader removes it.
HISTORY_SLACK: Final = 5000
SILENCE: Final = 2.5  # A worker that hasn't asked for further grants for this many seconds loses the grants that it hasn't confirmed.


class TimerFiring:
    """Fires timers, reviews actors and expires rows. Call `check` at `wake_at`."""

    def __init__(self, ports: Ports, propose: Propose) -> None:
        self._ports = ports
        self._propose = propose
        self._leads = False
        self._not_before = -math.inf  # No timers are fired before this time. It is infinite while a `FireTimers` command is under way.
        self._review_at = -math.inf  # No review or expiry is proposed before this time. It is infinite while such a command is under way.
        self._planned = NEVER, math.inf  # The pair has the next due time in Unix milliseconds, and the monotonic time at which to check it.
        self._expiry_due = -math.inf
        self._probe_at = -math.inf
        self._is_refused = False  # Whether the disks have refused the latest `FireTimers`. A step of the search then takes the next turn.
        self._search = WaitSearch()

    def set_topology(self, topology: Topology) -> None:
        self._leads = topology.leads

    def wake_at(self, table: ActorTable) -> float:
        if not self._leads or table.format < OLDEST_PEER:
            return math.inf
        if table.schedule.none_before != self._planned[0]:
            self._plan(table.schedule.none_before, self._ports.now())
        fire_at = max(self._planned[1], self._not_before)
        if table.needs_review:
            return min(fire_at, self._review_at)
        return min(fire_at, max(self._review_at, self._expire_at(table)))

    def _expire_at(self, table: ActorTable) -> float:
        if not (table or table.receipts.expiring or table.receipts.remembered):
            return math.inf
        return -math.inf if table.receipts.is_behind else self._expiry_due

    def _plan(self, due: int, now: float) -> None:
        self._planned = due, math.inf if due == NEVER else now + min(CLOCK_CHECK, max(due / 1000 - self._ports.wall(), 0.0) + 0.001)

    def check(self, table: ActorTable, now: float) -> None:
        if now < self.wake_at(table):
            return
        wall = self._ports.wall() * 1000
        has_gone_back = table.schedule.has_gone_back(wall)
        may_review = now >= self._review_at
        if may_review and (has_gone_back or table.needs_review):
            self._review_at = math.inf
            self._ports.when_done(self._propose(ReviewActors(), None), self._reviewed)
        if may_review and now >= self._expire_at(table):
            self._expire(table, now, wall)
        schedule = table.schedule
        if now >= self._not_before and ((schedule.none_before <= wall and schedule.find_next() <= wall) or self._must_probe(table, now)):
            self._fire(table, now, wall)
        self._plan(table.schedule.none_before, now)

    def _must_probe(self, table: ActorTable, now: float) -> bool:
        """Return whether to check if the disks refuse signals, although nothing is due."""
        # Otherwise a wait could time out just after the disks have got room, before its refused signal is repeated.
        is_time = self._is_refused or now >= self._probe_at
        return is_time and table.format >= FORMAT_15 and any(table.waits.values()) and self._ports.lacks_room()

    def _fire(self, table: ActorTable, now: float, wall: float) -> None:
        self._probe_at = now + CLOCK_CHECK
        command = self._search.step(table, int(wall)) if self._is_refused else FireTimers(FIRE_STEP)
        self._is_refused = False
        must_hold = table.format >= FORMAT_15 and table.schedule.held_until != NEVER and any(table.waits.values())
        if isinstance(command, FireWaits) and not command.rows and not must_hold:
            self._not_before = now + (REVIEW_PAUSE if self._search.is_under_way else RETRY_PAUSE)
            return
        self._not_before = math.inf
        self._ports.when_done(self._propose(command, None), partial(self._fired, now))

    def _expire(self, table: ActorTable, now: float, wall: float) -> None:
        self._expiry_due = now + EXPIRY_PAUSE
        has_abandoned = any(keys.rows.user.abandoned(wall) for keys in table.keyed.values())
        # Ids expire all the time, so only those that an earlier command should have removed call for haste.
        has_old_records = table.histories.is_due(wall - HISTORY_SLACK) or table.receipts.remembered.is_due(int(wall) - 2 * MAX_STEP)
        if has_old_records:  # One command may not remove all old records or ids, so the next expiry is due at once.
            self._expiry_due = now
        if has_old_records or has_abandoned or table.receipts.expiring or any(table.journals.first_expired(name, wall) for name in table):
            self._review_at = math.inf
            self._ports.when_done(self._propose(ExpireRows(), None), self._reviewed)

    def _reviewed(self, answer: LightFuture) -> None:
        self._review_at = self._ports.now() + (REVIEW_PAUSE if answer.error is None else RETRY_PAUSE)

    def _fired(self, began: float, answer: LightFuture) -> None:
        now = self._ports.now()
        pause = min(max(FIRE_PAUSE, now - began), MAX_FIRE_PAUSE)
        self._is_refused = isinstance(answer.error, DiskFull)
        self._not_before = now + (pause if answer.error is None or self._is_refused else RETRY_PAUSE)


class _Silence(NamedTuple):
    actor: str
    confirmed: int  # The number of the latest grant that the worker has confirmed.
    until: float


class SilentWorkers:
    """Recalls keys from a process that is frozen, although its lease goes on.

    A worker always has a read for its next grants under way, and each read confirms the earlier ones. Call `check` at `wake_at`.
    """

    def __init__(self, propose: Propose) -> None:
        self._propose = propose
        # This has the workers that have no read under way, by lock, with the earliest deadline first.
        self._silent: dict[str, _Silence] = {}

    @property
    def wake_at(self) -> float:
        return next(iter(self._silent.values())).until if self._silent else math.inf

    def asked(self, lock: str) -> None:
        self._silent.pop(lock, None)

    def answered(self, actor: str, lock: str, confirmed: int, now: float) -> None:
        self.asked(lock)
        self._silent[lock] = _Silence(actor, confirmed, now + SILENCE)

    def check(self, table: ActorTable, now: float) -> None:
        for lock, silence in [each for each in self._silent.items() if each[1].until <= now]:
            keys = table.keyed.get(silence.actor)
            worker = None if keys is None else keys.grants.workers.get(lock)
            del self._silent[lock]
            if keys is None or worker is None or not worker.slots:
                continue
            if len(keys.grants.active) > 1:
                self._propose(RecallKeys(silence.actor, lock, silence.confirmed), None)
            # We check again later, because the command may be lost, or another worker may arrive to take the keys.
            self._silent[lock] = silence._replace(until=now + SILENCE)
