"""Decides when a call that only waits leaves its process. Pure code.

A call *idles* while each of its open waits is a node wait, an ask or a pause. It leaves once nothing but an outcome or a stored time can
make it continue. In doubt it stays, because a branch that works outside a step would otherwise not reach its next wait.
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


class IdleTurn(Protocol):
    """The part of a `Turn` that says where a call may wait."""

    @property
    def is_at_rest(self) -> bool: ...
    @property
    def may_leave(self) -> bool: ...
    @property
    def is_crowded(self) -> bool: ...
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

    def begin(self, has_asks: bool) -> None:
        """Note that the call idles, unless that is known."""
        if self._since == math.inf:
            self._since = self._now()
            self._rest = Rest.WORKING if has_asks else Rest.WAITING
            self.check_at = self._since + (ASK_PATIENCE if has_asks else PATIENCE)
            self._suspend_timeout(not self._is_busy)

    def end(self) -> None:
        """Note that a wait has begun or has changed."""
        if self._since < math.inf:
            self._since = self.check_at = math.inf
            self._period += 1
            self._suspend_timeout(False)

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
        elif self._rest is Rest.WAITING:
            self._check_branches()
        else:
            self._turn.read_callees(partial(self._take_rest, self._period))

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
            self._waits.leave_to_wait()
            return
        # A branch that works may yet kill its process, so its message must not count as healthy too soon.
        is_healthy = not self._is_busy and (work is not BranchWork.SOME or idle >= STAY)
        if is_healthy:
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
