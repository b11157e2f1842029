"""Ends an attempt that only waits or pauses, so it needs no process. Pure code.

`idling` decides when a call only waits. This layer of `Waits` stores what the next attempt must know.
"""

from __future__ import annotations

import math
import weakref
from itertools import chain, islice
from threading import Thread
from typing import Final, NamedTuple

from coterie.durable.turns.asks import (
    Asked,
    Branches,
)
from coterie.durable.turns.cursor import Cursor
from coterie.durable.turns.idling import STAY, Idling
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.tracked_wait import Tracked, TrackedPhase
from coterie.durable.turns.wait_table import Waiter, WaitTable
from coterie.state.durable.journal_values import (
    Got,
    MarkKind,
    SignalFit,
)
from coterie.state.durable.messages import Identity
from coterie.state.durable.paths import failure_id

WAIT_BYTES: Final = 4096  # A wait takes about this much memory beside its data.
NAMED_WAITS: Final = 64  # A call that lingers names this many open waits, since the cost of its note must not grow with their number.


class IdleCall(NamedTuple):
    """A call that has got all outcomes which its process has read."""

    period: int  # This number grows whenever a wait of the attempt begins or changes.
    waits: frozenset[bytes]  # The ids of its open asks and node waits.
    branches: Branches | None  # The tasks of a coroutine may still work outside its waits.
    threads: frozenset[Thread]  # So may the further threads of a plain method that have begun a wait, until they end.
    is_storing: bool  # Whether the cluster still lacks something that the call has done, such as the value of `show`.


class LeavingWaits(WaitTable):
    """Lets an attempt spend its waits and pauses outside its process.

    Attributes:
        pause: The seconds until the next attempt, if this one has ended only to spend the pause of a wait outside its process.
        waiting: The waits whose outcomes must end that pause, if there are any.
    """

    def __init__(self, turn: Waiter, around: Surroundings, message: Identity, cursor: Cursor, began: float, blocks: bool) -> None:
        super().__init__(turn, around, message, cursor, began, blocks)
        self.failing_since = math.inf  # When a wait has first failed, since a failing wait has last ended.
        self._idling = Idling(weakref.proxy(self), turn, self._now)  # An attempt is freed without the garbage collector.
        self._is_noted = False  # Whether the cluster knows that the call only waits, with nothing to add since.
        self._is_leaving = False
        # When this attempt has begun, or else the oldest wait that it has taken over.
        self.first_began_at = began - max(cursor.path.ages.values(), default=0.0)
        self._failing: Tracked | None = None  # The wait whose unexpected error is the `failure`.
        # The latest wait whose outcome no earlier attempt has got, unless a new wait has begun since.
        self._unused: Tracked | None = None
        self._unfit: list[SignalFit] = []  # The values of signals that have failed this attempt.
        self.pause: float | None = None
        self.waiting: Got | None = None

    @property
    def only_waits(self) -> bool:
        """Whether all its open waits are node waits, asks, pauses and postponed steps."""
        waits = self._in
        count = len(waits[TrackedPhase.ASKING]) + len(waits[TrackedPhase.WAITING])
        count += len(waits[TrackedPhase.PAUSED]) + len(waits[TrackedPhase.POSTPONED])
        return 0 < count == len(self._open) and not (self._running or self._released or self._is_ending) and self._cursor.is_done

    @property
    def idle_call(self) -> IdleCall | None:
        """The facts for the helpers of tests, or None if the call certainly has work."""
        if (period := self._idling.period) is None or not self.only_waits:
            return None
        is_storing = self._showing.is_due or self._showing.due_at < math.inf or not self._turn.is_at_rest
        awaited = chain(self._in[TrackedPhase.ASKING], self._in[TrackedPhase.WAITING])
        threads = frozenset(thread for each in self._tracked.values() if (thread := each.start.thread) is not None)
        return IdleCall(period, frozenset(each.start.entry_id for each in awaited), self.branches, threads, is_storing)

    def _prepare_waiting(self) -> Got:
        """Store what the next attempt must know, and name the outcomes that it lacks."""
        # The method may have acted on its latest outcomes, for example by stopping a wait, which must not begin again.
        if self._recorder.has_events:
            self._bind()
        self._showing.store()
        self._store_left()
        awaited = [*self._in[TrackedPhase.ASKING], *self._in[TrackedPhase.WAITING]]
        return Got(self._message.topic, self._message.seq, [each.start.entry_id for each in awaited], False)

    def _store_left(self) -> None:
        is_paused = () if self.blocks else self._in[TrackedPhase.PAUSED]
        if left := {each.id: each.stored_end for each in self._open.values() if each.stored_end < math.inf or each in is_paused}:
            self._cursor.left = left
            self._store(left=left)

    def note_waiting(self) -> None:
        """Tell the cluster that a call which stays in its process only waits."""
        if not self._is_noted:
            self._is_noted = True
            self._turn.note_waiting(self._prepare_waiting())

    @property
    def count(self) -> int:
        """The number of waits that a return would replay."""
        return len(self._tracked)

    @property
    def size(self) -> int:
        """Roughly the bytes of memory that its waits take."""
        return WAIT_BYTES * self.count + self._allowance.open_bytes + self._allowance.ended_bytes

    @property
    def last_asked_at(self) -> float:
        """When the latest open ask has begun. It needs such an ask."""
        return next(reversed(self._in[TrackedPhase.ASKING])).began_at

    @property
    def replayed(self) -> int:
        """The number of waits with which this attempt has begun."""
        return self._cursor.count

    def begin_lingering(self) -> None:
        """Stay after `leave_to_wait`. Only the turn of a test survives that."""
        self._idling.begin_lingering()

    def note_return(self) -> None:
        """End the lingering. The call's times count from now, as in a new attempt."""
        self._is_leaving = False
        self._recorder.restart()
        if self.branches is not None:
            self.branches.renew_timeout(self._around.timeout)

    def note_lingering(self) -> None:
        """Tell the cluster that the call has reacted to its outcomes, and only waits.

        The note names its oldest waits, whose outcomes may overtake it.
        """
        if self._recorder.has_events:
            self._bind()
        self._showing.store()
        if not self._is_noted:
            self._is_noted = True
            self._store_left()
        awaited = islice(chain(self._in[TrackedPhase.WAITING], self._in[TrackedPhase.ASKING]), NAMED_WAITS)
        self._turn.note_waiting(Got(self._message.topic, self._message.seq, [each.start.entry_id for each in awaited], True))

    def reconsider_lingering(self) -> None:
        self._idling.reconsider()

    def leave_to_wait(self, is_settled: bool = False) -> None:
        """End the attempt. The next one follows an outcome, or a time of its waits.

        Args:
            is_settled: Whether the method has certainly finished reacting to its outcomes.
        """
        self._is_leaving = True
        waiting = self._prepare_waiting()
        waiting.ids.extend(() if is_settled else self._unused_outcomes())
        seconds = max(0.0, min(each.review_at for each in self._open.values()) - self._now())
        if self._in[TrackedPhase.PAUSED]:
            self.leave()
            self.pause = seconds
            self.waiting = waiting
            self._advance()
        else:
            self._turn.leave(waiting, seconds)

    def _unused_outcomes(self) -> list[bytes]:
        """Name an outcome that the method may still react to, so the call returns.

        Only an inspection says that the method has finished with that outcome, and the next one may never come. So a replay checks it.
        The replay holds its open waits until the method has reacted to the whole path. It gets no new outcome, so it may leave for good.
        """
        if (wait := self._unused) is None:
            return []
        return [wait.start.entry_id if wait.failure is None and wait.interruption is None else failure_id(wait.id)]

    def note_failure(self) -> None:
        """Report unfit signals, and let each timeout that has expired begin again."""
        if self._unfit:  # These commit with the pause, so that the node can end that pause if it already has another value.
            self._turn.batch().notes().fits += self._unfit
        expired = {each.id for each in self._tracked.values() if each.failure is not None and each.failure[0] is MarkKind.TIMED_OUT}
        if not expired.isdisjoint(self._cursor.left):
            self._store(left={wait: end for wait, end in self._cursor.left.items() if wait not in expired})

    @property
    def _leave_at(self) -> float:
        """When the attempt ends, so that it spends a pause outside its process."""
        paused = self._in[TrackedPhase.PAUSED]
        if not paused or len(paused) < len(self._open) or self._released is not None or not self._cursor.is_done:
            return math.inf
        if any(isinstance(each.start, Asked) and each.start.timeout is not None for each in paused):  # Its time would begin again.
            return math.inf
        return -math.inf if self.blocks and not self._has_branches else self.failing_since + STAY

    def leave(self) -> None:
        """Fail the attempt with the error of the wait whose pause ends first."""
        self._failing = min(self._in[TrackedPhase.PAUSED], key=lambda each: each.retry_at)
        self.pause = max(0.0, self._failing.retry_at - self._now())
        self.fail(self._failing.error)

    @property
    def longest_pause(self) -> float:
        """The seconds after which a retry must begin, so that a wait can give up."""
        return max(0.0, min([each.give_up_at for each in self._limited], default=math.inf) - self._now())

    @property
    def attempts_left(self) -> int | None:
        """The tries that remain for the wait whose error ends this attempt, if limited."""
        wait = self._failing
        return None if wait is None or wait.start.attempts is None else max(0, wait.start.attempts - wait.failures)
