"""The commands that a node proposes by itself, to fire timers and recall keys."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.actors.state.actors.commands import FireTimers, RecallKeys, ReviewActors
from coterie.actors.state.actors.receipts import MAX_STEP
from coterie.actors.state.actors.table import ActorTable
from coterie.actors.state.actors.timers import NEVER
from coterie.actors.state.ports import Ports
from coterie.actors.state.processes import Propose
from coterie.proto.formats import FORMAT_10, FORMAT_11, FORMAT_12

FIRE_PAUSE: Final = 0.005  # seconds between two commands that fire timers, so that each has several
REVIEW_PAUSE: Final = 0.05  # seconds between two steps of a review, so that other commands have most of the time
RETRY_PAUSE: Final = 0.2  # seconds
CLOCK_CHECK: Final = 1.0  # seconds between two looks at the wall clock, which may step
QUIET: Final = MAX_STEP / 1000  # seconds without a commit of actors, after which a review lets rows expire
SILENCE: Final = 2.5  # seconds after which a worker that hasn't asked for further grants loses those that it hasn't confirmed


class TimerFiring:
    """Fires timers and reviews actors on the leader. Call `check` at `wake_at`."""

    def __init__(self, ports: Ports, propose: Propose) -> None:
        self._ports = ports
        self._propose = propose
        self._leads = False
        self._not_before = -math.inf  # infinity while a command is under way
        self._review_at = -math.inf  # likewise
        self._planned = NEVER, math.inf  # a time of the log, and when to look at it
        self._ticket_time = 0  # of the latest command that has moved the clock of tickets
        self._quiet_at = -math.inf

    def set_topology(self, topology: Topology) -> None:
        self._leads = topology.leads

    def wake_at(self, table: ActorTable) -> float:
        if not self._leads or table.clock.format < FORMAT_10:
            return math.inf
        if table.schedule.none_before != self._planned[0]:
            self._plan(table.schedule.none_before, self._ports.now())
        fire_at = max(self._planned[1], self._not_before)
        if table.receipts.counters.time != self._ticket_time:
            self._ticket_time = table.receipts.counters.time
            self._quiet_at = self._ports.now() + QUIET
        if table.needs_review:
            return min(fire_at, self._review_at)
        return min(fire_at, max(self._review_at, self._quiet_at)) if _may_expire(table) else fire_at

    def _plan(self, due: int, now: float) -> None:
        self._planned = due, math.inf if due == NEVER else now + min(CLOCK_CHECK, max(due / 1000 - self._ports.wall(), 0.0) + 0.001)

    def check(self, table: ActorTable, now: float) -> None:
        if now < self.wake_at(table):
            return
        wall = self._ports.wall() * 1000
        has_gone_back = table.format >= FORMAT_11 and table.schedule.has_gone_back(wall)
        if now >= self._review_at and (has_gone_back or table.needs_review or self._check_expiry(table, now, wall)):
            self._review_at = math.inf
            self._ports.when_done(self._propose(ReviewActors(), None), self._reviewed)
        if now >= self._not_before and table.schedule.none_before <= wall and table.schedule.find_next() <= wall:
            self._not_before = math.inf
            self._ports.when_done(self._propose(FireTimers(), None), self._fired)
        self._plan(table.schedule.none_before, now)

    def _check_expiry(self, table: ActorTable, now: float, wall: float) -> bool:
        """Return whether rows wait for a review, because no commit has let them expire."""
        if now < self._quiet_at or not _may_expire(table):
            return False
        self._quiet_at = now + QUIET
        return bool(table.receipts.expiring) or any(table.journals.first_expired(name, wall) for name in table)

    def _reviewed(self, answer: LightFuture) -> None:
        self._review_at = self._ports.now() + (REVIEW_PAUSE if answer.error is None else RETRY_PAUSE)

    def _fired(self, answer: LightFuture) -> None:
        self._not_before = self._ports.now() + (FIRE_PAUSE if answer.error is None else RETRY_PAUSE)


def _may_expire(table: ActorTable) -> bool:
    return table.format >= FORMAT_12 and bool(table or table.receipts.expiring)


class _Silence(NamedTuple):
    actor: str
    confirmed: int  # the number of a grant
    until: float


class SilentWorkers:
    """Recalls keys from a process that is frozen, although its lease goes on.

    A worker always has a read for its next grants under way, and each read confirms the earlier ones. Call `check` at `wake_at`.
    """

    def __init__(self, propose: Propose) -> None:
        self._propose = propose
        self._silent: dict[str, _Silence] = {}  # by lock, earliest first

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
            self._silent[lock] = silence._replace(until=now + SILENCE)  # the command may be lost, or another worker may come
