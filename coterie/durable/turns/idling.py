"""Decides when a call that only waits leaves its process. Pure code.

A call *idles* while each of its open waits is a node wait, an ask or a pause. It leaves once nothing but an outcome or a stored time can
make it continue. In doubt it stays, because a branch that works outside a step would otherwise not reach its next wait.
A call with many waits *lingers* first, since each return would replay them all.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from functools import partial
from typing import Final, Protocol

from coterie.durable.turns.asks import Branches, BranchWork
from coterie.durable.turns.tracked_wait import Tracked, TrackedPhase
from coterie.state.durable.resting_callees import Rest

PATIENCE: Final = 0.02  # A call idles for so many seconds before it leaves, since an early signal ends its wait at once.
ASK_PATIENCE: Final = 0.25  # A call waits so many seconds for an answer before it reads what its callees do.
LONGEST_CHECK: Final = 5.0  # A call that stays checks again after at most so many seconds.
# A call stays for a wait that ends within so many seconds, while its process has room. Each return would replay all earlier waits.
SHORT: Final = 1.0
# A coroutine whose waits keep failing stays for so many seconds, since leaving restarts its timers. So does a plain method whose other
# threads wait, while its process has room.
STAY: Final = 30.0
MANY_WAITS: Final = 20  # A call lingers once its message has had so many waits.
# It lingers for so many seconds for each of them. So its replays take a fixed, small share of the time, however many waits it has.
LINGER_PER_WAIT: Final = 0.25
LONGEST_LINGER: Final = 900.0
# It lingers for at most so many times as long as its latest return and the wait before it have taken. A burst of steps promises no more.
LINGER_PER_AGE: Final = 2.0
NOTICE_PAUSE: Final = 15.0  # It tells the cluster again after so many seconds that it only waits, or its old grant would look hung.


class IdleTurn(Protocol):
    """The part of a `Turn` that says where a call may wait."""

    @property
    def is_at_rest(self) -> bool: ...
    @property
    def may_leave(self) -> bool: ...
    @property
    def is_crowded(self) -> bool: ...
    def may_linger(self, size: int) -> bool: ...
    def read_callees(self, then: Callable[[Rest], object]) -> None: ...
    def follow_waits(self) -> None: ...


class IdleWaits(Protocol):
    """The part of `Waits` that idles."""

    blocks: bool
    branches: Branches | None

    @property
    def unfinished(self) -> Collection[Tracked]: ...
    @property
    def paused(self) -> Collection[Tracked]: ...
    @property
    def failing_since(self) -> float: ...
    @property
    def count(self) -> int: ...
    @property
    def size(self) -> int: ...
    @property
    def first_began_at(self) -> float: ...
    @property
    def last_asked_at(self) -> float: ...
    def note_return(self) -> None: ...
    def note_lingering(self) -> None: ...
    def note_waiting(self) -> None: ...
    def leave_to_wait(self) -> None: ...


class Idling:
    """Follows the periods in which one attempt idles. Call `check` at `check_at`."""

    def __init__(self, waits: IdleWaits, turn: IdleTurn, now: Callable[[], float]) -> None:
        self._waits = waits
        self._turn = turn
        self._now = now
        self.check_at = math.inf
        self._since = math.inf  # When the current period has begun. It is infinite between two periods.
        self._period = 0  # The number of periods that have ended. An answer that belongs to one of them is ignored.
        self._rest = Rest.WORKING  # What the callees did at the latest read. Without asks, it is WAITING.
        self._is_suspended = False  # Whether the class's `timeout` stands still.
        self._lingers_until = -math.inf  # It is valid once the call has begun to linger in the current period.
        self._has_lingered = False  # Whether it has done so.
        # When the call has last told the cluster that it lingers. The callees of all earlier asks have been found to wait.
        self._noticed_at = -math.inf

    def begin(self, has_asks: bool) -> None:
        """Note that the call idles, unless that is known."""
        if self._since == math.inf:
            self._since = self._now()
            self._lingers_until = -math.inf
            # A call that had left would not watch those callees either.
            has_asks = has_asks and (self._noticed_at == -math.inf or self._waits.last_asked_at >= self._noticed_at)
            self._rest = Rest.WORKING if has_asks else Rest.WAITING
            self.check_at = self._since + (ASK_PATIENCE if has_asks else PATIENCE)
            self._suspend_timeout(not self._is_busy)

    def end(self) -> None:
        """Note that a wait has begun or has changed."""
        if self._since < math.inf:
            self._since = self.check_at = math.inf
            self._period += 1
            if self._has_lingered:
                self._has_lingered = False
                self._waits.note_return()
            self._suspend_timeout(False)

    @property
    def period(self) -> int | None:
        """The number of the current period, or None while the call doesn't idle."""
        return self._period if self._since < math.inf else None

    @property
    def do_callees_wait(self) -> bool:
        return self._since < math.inf and self._rest is Rest.WAITING

    @property
    def _is_busy(self) -> bool:
        """Whether a callee works, or something fails."""
        return self._rest is not Rest.WAITING or bool(self._waits.paused)

    def _suspend_timeout(self, is_suspended: bool) -> None:
        if is_suspended != self._is_suspended and self._waits.branches is not None:
            self._is_suspended = is_suspended
            self._waits.branches.suspend_timeout(is_suspended)

    def check(self) -> None:
        self.check_at = math.inf
        if not self._turn.is_at_rest:
            self.check_at = self._now() + PATIENCE
        elif self._may_linger():
            self._linger(is_news=self._now() >= self._noticed_at + NOTICE_PAUSE)
        elif self._rest is Rest.WAITING:
            self._check_branches()
        else:
            self._turn.read_callees(partial(self._take_rest, self._period))

    def begin_lingering(self) -> None:
        """Note that the call stays where it could leave."""
        self._has_lingered = True
        self._rest = Rest.WAITING
        self._suspend_timeout(True)

    def reconsider(self) -> None:
        """Check a call that lingers at once, since its process may no longer want it."""
        if self._since < math.inf and self._now() < self._lingers_until:
            self.check_at = self._now()

    def _may_linger(self) -> bool:
        return self._now() < self._lingers_until and self._turn.may_linger(self._waits.size)

    def _linger(self, is_news: bool) -> None:
        if is_news:
            self._noticed_at = self._now()
            self._waits.note_lingering()
        self.check_at = min(self._now() + LONGEST_CHECK, self._lingers_until)

    def _time_to_linger(self) -> float:
        waits = self._waits
        if waits.count < MANY_WAITS or self._is_busy:
            return 0.0
        seconds = min(LINGER_PER_WAIT * waits.count, LINGER_PER_AGE * (self._since - waits.first_began_at), LONGEST_LINGER)
        # Only the clock of a test can end a long sleep that soon.
        return seconds if any(each.earliest_end < self._since + seconds for each in waits.unfinished) else min(seconds, SHORT)

    def _check_later(self) -> None:
        now = self._now()
        self.check_at = now + min(max(now - self._since, ASK_PATIENCE), LONGEST_CHECK)

    def _take_rest(self, period: int, rest: Rest) -> None:
        if period != self._period:
            return
        self._rest = rest
        self._suspend_timeout(not self._is_busy)
        if rest is Rest.WORKING:
            self._check_later()
        else:
            self._check_branches()
        self._turn.follow_waits()

    def _check_branches(self) -> None:
        waits = self._waits
        if waits.branches is not None:
            waits.branches.inspect(self._period)
        else:
            self.take_work(self._period, BranchWork.MAYBE if any(each.start.is_aside for each in waits.unfinished) else BranchWork.NONE)

    def take_work(self, period: int, work: BranchWork) -> None:
        """Leave or stay, given what the call does outside its waits."""
        if period != self._period:
            return
        idle = self._now() - self._since
        if self._turn.may_leave and self._turn.is_at_rest and idle >= self._stay(work):
            self._lingers_until = self._since + self._time_to_linger()
            if self._may_linger():
                self.begin_lingering()
                self._linger(is_news=True)
            else:
                self._waits.leave_to_wait()
            return
        # A branch that works may yet kill its process, so its message must not count as healthy too soon.
        is_healthy = not self._is_busy and (work is not BranchWork.SOME or idle >= STAY)
        if is_healthy and self._noticed_at > -math.inf:
            self._waits.note_lingering()
        elif is_healthy:
            self._waits.note_waiting()
        if self._turn.may_leave or not is_healthy:
            self._check_later()

    def _stay(self, work: BranchWork) -> float:
        """Return the seconds for which the call must idle before it leaves."""
        if work is BranchWork.SOME:
            return math.inf
        waits = self._waits
        has_room = not self._turn.is_crowded
        stays = [0.0]
        if work is BranchWork.MAYBE:
            stays.append(STAY if has_room else SHORT)
        if has_room and any(each.next_time < self._since + SHORT for each in waits.unfinished):
            stays.append(2 * SHORT)
        if not waits.blocks and self._rest is Rest.FAILING:
            stays.append(STAY)
        # A wait for whose pause an earlier attempt has left has had its stay.
        if not waits.blocks and any(each.phase is TrackedPhase.PAUSED and not each.has_left for each in waits.unfinished):
            stays.append(waits.failing_since + STAY - self._since)
        return max(stays)
