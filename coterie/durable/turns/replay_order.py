"""Gives a coroutine that runs again its outcomes in their first order. Pure code."""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from coterie.durable.turns.asks import Wait
from coterie.durable.turns.replay import Replay, describe_wait, was_got

if TYPE_CHECKING:
    import asyncio

# A replay gives a coroutine its outcomes in their first order, and holds back those that come "early". It waits at most this many seconds
# for the coroutine to make the ask whose outcome is next.
ORDER_WAIT: Final = 2.0
# An early outcome waits no longer than it took in the first attempt, or a timeout of the call could fire that didn't fire then.
LEAST_ORDER_WAIT: Final = 0.25  # However fast its first attempt was, an early outcome may wait this many seconds.
# Once a replay has given up waiting for one stored ask, this many seconds replace LEAST_ORDER_WAIT. The call may be leaving out a whole
# loop of asks, and the waits for them would add up.
SKIPPING_WAIT: Final = 0.01


class ReplayOrder:
    """Keeps back the outcomes that arrive before their place in the first order.

    The tasks of a coroutine share the state, so the order of their outcomes can decide what the call does next.

    For example, a call runs the steps "quote a" and "quote b" in two tasks, and pays the carrier that answers first. The first
    attempt gets b after 0.1 s and a after 0.7 s. It pays b, and its process dies. The journal has the order b, a, "pay b".

    1. The next attempt begins both quotes, and reads their stored results. That of a happens to arrive first.
    2. `keep` takes a, and `take_due` returns nothing, because b is the first in the order. With a, the call would pay a too.
    3. The result of b arrives, and `take_due` returns b and then a. The call chooses b again, and finds "pay b" in the journal.

    Now suppose that a deploy has removed "quote b". Then a would wait for ever. So `wake_at` comes 0.7 s after "quote a" began,
    which is the time that it first took. `skip_missing` drops b from the order, and `take_due` returns a.

    Args:
        is_awaited: Returns whether an open wait has this id.
    """

    def __init__(self, replay: Replay, is_awaited: Callable[[bytes], bool]) -> None:
        self._replay = replay
        self._is_awaited = is_awaited
        got = sorted((each for each in replay.stored.values() if each.order), key=lambda each: each.order)
        # The ids of the stored outcomes that this attempt has yet to get, in their first order.
        self._order = OrderedDict.fromkeys(each.id for each in got)
        self._early: dict[bytes, dict[Wait, None]] = {}  # The waits in the phase EARLY, by id.
        # A heap of the times until which the early outcomes wait, each with its id. Entries of ended waits may remain.
        self._limits: list[tuple[float, bytes]] = []
        self._began: dict[bytes, float] = {}  # The time at which the call began each ask or step, by id.
        self._least_wait = LEAST_ORDER_WAIT
        self._moved_at = 0.0  # The time at which the call last began an ask or a step, or an outcome last came.
        self._got_at = 0.0  # The time at which the call last got an outcome. The call's next stored ask may be about to follow.
        self._waking: asyncio.Future[None] | None = None  # The future that wakes the task that has got the latest outcome.
        self._got: set[bytes] = set()  # The ids of the outcomes that this attempt has got.
        # Of the outcomes that this attempt has got, this is the last in the first order, as a pair of its place and its wait.
        self._furthest: tuple[float, Wait] | None = None

    # -- what the call does -----------------------------------------------------------------------------------------------------

    def note_begun(self, wait: Wait, now: float) -> None:
        self._began[wait.id] = now

    def began(self, wait: Wait) -> float:
        return self._began[wait.entry_id]

    def note_progress(self, now: float) -> None:
        self._moved_at = now

    def note_outcome(self, now: float) -> None:
        """Give the call time to react to an outcome."""
        self._moved_at = self._got_at = now

    def note_got(self, wait: Wait) -> None:
        """Record a departure if the outcome of another task has overtaken this one.

        Within one task there is no race, so a deploy may reorder its steps, and a step that has failed may now succeed.
        """
        if wait.id in self._got:  # Asks with the same `message_id` share an outcome, which counts only once.
            return
        self._got.add(wait.id)
        stored = self._replay.stored.get(wait.id)
        place = stored.order if stored is not None and was_got(stored) else math.inf
        if self._furthest is None or place >= self._furthest[0]:
            self._furthest = place, wait
        elif (earlier := self._furthest[1]).task != wait.task and not self._replay.departure:
            self._replay.departure = describe_wait(earlier)

    def note_waking(self, wait: Wait) -> None:
        self._waking = wait.woken

    # -- early outcomes ---------------------------------------------------------------------------------------------------------

    @property
    def has_early(self) -> bool:
        return bool(self._early)

    def is_overdue(self, wait: Wait) -> bool:
        """Return whether its outcome is stored, but has no place left in the order."""
        stored = self._replay.stored.get(wait.id)
        return stored is not None and bool(stored.size) and wait.id not in self._order

    def keep(self, wait: Wait) -> None:
        """Keep an EARLY wait until `take_due` or `take` returns it."""
        self._early.setdefault(wait.id, {})[wait] = None
        stored = self._replay.stored.get(wait.id)
        limit = self._began[wait.id] + max(stored.took if stored else 0.0, self._least_wait)
        heapq.heappush(self._limits, (limit, wait.id))

    def take(self, wait_id: bytes) -> list[Wait]:
        """Remove the early waits with this id, whatever their place."""
        return list(self._early.pop(wait_id, ()))

    def take_due(self) -> list[Wait]:
        """Remove the waits whose place has come. New outcomes follow all stored ones."""
        due: list[Wait] = []
        while self._early:
            first = next(iter(self._order or self._early))
            if first in self._early:
                due += self.take(first)
            elif first in self._replay.unused or self._is_awaited(first):
                break
            self._order.pop(first, None)
        return due

    def clear(self) -> None:
        self._early.clear()

    # -- a call that departs from the order -------------------------------------------------------------------------------------

    def wake_at(self, has_unmatched: bool, has_postponed: bool = False) -> float:
        """Return when the call has had enough time to make its next stored ask."""
        while self._limits and self._limits[0][1] not in self._early:
            heapq.heappop(self._limits)
        # `ORDER_WAIT` doesn't run out while a wait is POSTPONED. The call is expected to cancel that wait as it did before, and the wait's
        # task may then make the next stored ask.
        still_at = math.inf if has_postponed else self._moved_at + ORDER_WAIT
        if self._limits:
            return max(self._got_at + self._least_wait, min(self._limits[0][0], still_at))
        return still_at if has_unmatched else math.inf

    @property
    def is_next_under_way(self) -> bool:
        """Whether a task has yet to wake, or the next outcome is being read."""
        is_waking = self._waking is not None and not self._waking.done()
        return is_waking or (bool(self._order) and self._is_awaited(next(iter(self._order))))

    @property
    def behind_missing(self) -> Wait | None:
        """An early wait, if the call has yet to ask for the next outcome."""
        if not self._early or (self._order and self._is_awaited(next(iter(self._order)))):
            return None
        return next(iter(next(iter(self._early.values()))))

    def expect_skips(self) -> None:
        """Wait only briefly from now on, since the call leaves out some stored asks."""
        self._least_wait = SKIPPING_WAIT

    def skip_missing(self) -> None:
        """Drop the first places in the order, up to one for which the call waits."""
        self.expect_skips()
        while self._order and not self._is_awaited(next(iter(self._order))):
            self._order.popitem(last=False)
