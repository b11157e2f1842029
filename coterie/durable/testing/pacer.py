"""Lets an attempt go on without waiting for the time of a cluster.

The clock of a local turn stands still during a call. So nothing that waits for it would ever end: the pause before the next try of a step,
the stall of a replay, or an ask of a stuck callee. A call that only waits leaves, so that the test can signal it or move the clock.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, Protocol

from coterie.actors.errors import DeadlineExceeded, describe
from coterie.actors.host_process import forks
from coterie.durable.call.branches import LEAD_PASSES
from coterie.durable.turns.asks import Asked, BranchWork
from coterie.durable.turns.tracked_wait import Tracked, TrackedPhase
from coterie.durable.turns.waits import Waits
from coterie.state.durable.asks import Party

MAX_ATTEMPTS: Final = 10  # A message or a wait gets this many tries in a row, after which the test gets its error.
# A call whose waits are all stuck stays for this many real seconds if it has branches or timers, since those may still end a wait.
LAST_CHANCE: Final = 0.1
# A call whose branches work outside its waits leaves once no wait has begun or ended for this many real seconds. The test would otherwise
# hang on a branch that never ends, such as a heartbeat.
LONGEST_WORK: Final = 2.0


class Paced(Protocol):
    """The part of a `LocalRunner` that its pacer uses."""

    @property
    def now(self) -> float: ...
    def change_soon(self, function: Callable[[], object], unless: Callable[[], bool]) -> None: ...
    def skip_to(self, moment: float) -> None: ...
    def wait_for_callees(self, callees: Mapping[Party, BaseException]) -> None: ...
    def find_work(self) -> BranchWork: ...
    def leave_to_wait(self) -> None: ...


class Pacer:
    """Follows one attempt. Only a thread that may use the node calls it.

    Args:
        loop: That of the call, if it is a coroutine.
        patience: The real seconds for which the replay may stall.

    Attributes:
        stuck_asks: The stuck callee of each ask that has one, with that callee's error.
        resting_asks: The asks whose callee has left to wait.
        has_left: Whether the attempt has ended because its waits keep failing.
    """

    def __init__(self, runner: Paced, waits: Waits, loop: asyncio.AbstractEventLoop | None, patience: float) -> None:
        self._runner = runner
        self.waits = waits
        self._loop = loop
        self._patience = patience
        self._retries: Counter[Tracked] = Counter()
        self._cancelled = threading.Event()  # Setting this event cancels the planned action.
        self._deadline = math.inf  # The planned action skips to this time, if it is that of a `give_up_after` or a timeout.
        self.stuck_asks: dict[Tracked, tuple[Party, BaseException]] = {}
        self.resting_asks: set[Tracked] = set()
        self.has_left = False
        self._idle_waits: list[Tracked] = []  # The open waits when the call was last found to only wait.
        self._idle = 0.0  # The real seconds for which those waits have been the open ones.

    def go_on(self) -> bool:
        """Do what needs no real time. Returns whether there was anything."""
        if self.waits.failure is not None:
            return False
        due = [each for each in self.waits.paused if self._retries[each] < MAX_ATTEMPTS - 1]
        self._retries.update(due)
        for wait in due:
            self.waits.end_pause(wait)
        if not due and self._loop is None and len(self.waits.open) == 1 and self._is_stuck:
            self._end_stuck_waits()
            return True
        if not due and self._loop is None and self._only_waits and self._runner.find_work() is BranchWork.NONE:
            self._runner.leave_to_wait()
            return True
        return bool(due)

    def plan(self) -> None:
        """Plan what happens if the call does nothing further."""
        waits = self.waits
        if waits.failure is None and waits.depart_at < math.inf:
            self._after(self._patience, partial(self._runner.skip_to, waits.depart_at))
        elif waits.failure is None and self._is_stuck:
            self._after(LAST_CHANCE, self._end_stuck_waits)
        elif self._only_waits:
            if self._idle_waits != list(waits.unfinished):
                self._idle_waits = list(waits.unfinished)
                self._idle = 0.0
            pause = min(self._idle, LAST_CHANCE / 2)
            self._after(pause, partial(self._leave_unless_working, pause))
        elif (deadline := self._next_deadline()) == math.inf:
            self.cancel()
        elif deadline != self._deadline:  # This wait takes real seconds, since the test can't call `advance` during a call.
            self._after(deadline - self._runner.now, partial(self._runner.skip_to, deadline))
            self._deadline = deadline

    def cancel(self) -> None:
        self._cancelled.set()
        self._deadline = math.inf

    def _next_deadline(self) -> float:
        timeouts = [each.timeout_at for each in self.waits.unfinished if each.timeout_at > self._runner.now]
        return min([math.inf if self._loop is None else self.waits.give_up_at, *timeouts])

    @property
    def _is_stuck(self) -> bool:
        waits = self.waits.unfinished
        return all(self._is_failing(each) or self._is_resting(each) for each in waits) and any(map(self._is_failing, waits))

    @property
    def _only_waits(self) -> bool:
        return self.waits.only_waits and all(map(self._is_resting, self.waits.unfinished))

    def _is_failing(self, wait: Tracked) -> bool:
        return wait.phase is TrackedPhase.PAUSED or self._has_stuck_callee(wait)

    def _is_resting(self, wait: Tracked) -> bool:
        is_timed = wait.phase in (TrackedPhase.WAITING, TrackedPhase.POSTPONED)
        return is_timed or (wait.phase is TrackedPhase.ASKING and wait in self.resting_asks)

    def _leave_unless_working(self, pause: float) -> None:
        self._idle += max(pause, 0.001)
        patience = {BranchWork.NONE: 0.0, BranchWork.MAYBE: LAST_CHANCE, BranchWork.SOME: LONGEST_WORK}[self._runner.find_work()]
        if self._only_waits and self._idle >= patience:
            self._runner.leave_to_wait()

    def _has_stuck_callee(self, wait: Tracked) -> bool:
        return wait.phase is TrackedPhase.ASKING and wait in self.stuck_asks

    def _end_stuck_waits(self) -> None:
        """Let the ask with the shortest timeout expire, or else end the attempt."""
        waits = list(filter(self._is_failing, self.waits.unfinished))
        wait = min(waits, key=_timeout_of)
        if _timeout_of(wait) < math.inf:
            assert isinstance(wait.start, Asked)
            cause = self.stuck_asks[wait][1] if self._has_stuck_callee(wait) else wait.error
            assert cause is not None
            text = f"the actor {wait.start.ask.actor!r} has not answered in time, since it keeps failing: {describe(cause)}"
            self.waits.give_up(wait.start, DeadlineExceeded(text))
            self.waits.flush()
        elif self.waits.paused:
            self.has_left = True
            self.waits.leave()
            self.waits.flush()
        else:
            self._runner.wait_for_callees(dict(self.stuck_asks[each] for each in waits))

    def _after(self, seconds: float, action: Callable[[], object]) -> None:
        self.cancel()
        cancelled = self._cancelled = threading.Event()

        def act() -> None:
            self.cancel()
            action()

        def settle(passes: int) -> None:
            # On a busy machine, the event loop may not have run during the wait. Its ready tasks and due timers must come first.
            if self._loop is None or not passes:
                # Each change plans anew. So a cancelled plan must make none, or two plans could keep cancelling each other.
                self._runner.change_soon(act, unless=cancelled.is_set)
            else:
                self._loop.call_soon_threadsafe(settle, passes - 1)

        def wait() -> None:
            if not cancelled.wait(min(seconds, threading.TIMEOUT_MAX)):
                with contextlib.suppress(RuntimeError):  # A closed event loop raises RuntimeError.
                    settle(LEAD_PASSES)

        # A thread does the waiting, since the call may have no event loop, or the test may have frozen the clock of that loop.
        forks.own_thread("coterie/local-pacer", wait).start()


def _timeout_of(wait: Tracked) -> float:
    """Return the timeout of an ask, unless the ask would give up before it."""
    start = wait.start
    timeout = start.timeout if isinstance(start, Asked) else None
    return timeout if timeout is not None and timeout < (start.give_up_after or math.inf) else math.inf
