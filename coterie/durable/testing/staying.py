"""Finds out whether the waiting calls that stay in a process have work left.

The cluster knows which waits have no outcome. Only a call's process knows whether the call has finished reacting to the others.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence

import pykka

from coterie.actors.runtime import LightFuture
from coterie.durable.running.tenure import Tenure
from coterie.durable.testing.pacer import LONGEST_WORK
from coterie.durable.turns.asks import BranchWork
from coterie.durable.turns.wait_leaving import IdleCall
from coterie.state.durable.pending import PendingWork, StayingCall

type TurnId = tuple[str, str, int]  # The actor, the key, and the token of the turn.


class StayingCalls:
    """One look at the calls of this process, before the read of pending work.

    In that order, an outcome or a cancel that wakes a call after the look shows in the read.

    Args:
        until: The time of `monotonic` after which a blocked event loop counts as work.
    """

    def __init__(self, tenures: Sequence[Tenure], until: float) -> None:
        self._holders: set[tuple[str, int]] = set()
        self._untracked: set[TurnId] = set()
        self._idle: dict[TurnId, tuple[IdleCall, BranchWork]] = {}
        for tenure in tenures:
            self._inspect(tenure, until)

    def _inspect(self, tenure: Tenure, until: float) -> None:
        name = tenure.offer.name
        before = tenure.read_calls()
        self._holders.add((name, before.holder))
        self._untracked.update((name, *turn) for turn in before.untracked)
        reads = {turn: call.branches.read_work() for turn, call in before.idle.items() if call.branches is not None}
        works = {turn: _result(reads[turn], until) if turn in reads else _work_of_threads(call) for turn, call in before.idle.items()}
        # A task that was working at the first read may be in a new step by now, and would look idle.
        for turn, call in tenure.read_calls().idle.items():
            # A heartbeat may always have something to store, so `is_storing` may differ.
            if (work := works.get(turn)) is not None and before.idle[turn]._replace(is_storing=call.is_storing) == call:
                self._idle[name, *turn] = call, work

    def add_to(self, work: PendingWork, doubted: dict[object, float]) -> PendingWork:
        """Count the staying calls that still work among the messages of their actors.

        A task or a thread outside the waits may be a heartbeat that never ends, and the calls of other processes are out of sight.
        Such a call counts as working until its waits have not changed for `LONGEST_WORK`.

        Args:
            doubted: When each such call was first seen. This method updates it.
        """
        now = time.monotonic()
        earlier = doubted.copy()
        doubted.clear()

        def is_working(name: str, staying: StayingCall) -> bool:
            turn = name, staying.key, staying.turn
            period = None
            if (name, staying.holder) in self._holders and turn not in self._untracked:
                if turn not in self._idle:
                    return True
                call, branch_work = self._idle[turn]
                if not call.waits <= staying.waits:  # The process has not read an outcome yet.
                    return True
                if branch_work is BranchWork.NONE:
                    return call.is_storing
                period = call.period
            state = name, staying, period
            doubted[state] = earlier.get(state, now)
            return now < doubted[state] + LONGEST_WORK

        actors = dict(work.actors)
        for name, actor in work.actors.items():
            if count := sum(is_working(name, each) for each in actor.staying):
                actors[name] = actor._replace(messages=count, is_held_up=False, only_waits=False)
        return work._replace(actors=actors)


def _work_of_threads(call: IdleCall) -> BranchWork:
    return BranchWork.MAYBE if any(each.is_alive() for each in call.threads) else BranchWork.NONE


def _result(read: LightFuture[BranchWork], until: float) -> BranchWork | None:
    try:
        return read.get(timeout=min(max(0.0, until - time.monotonic()), threading.TIMEOUT_MAX))
    except pykka.Timeout:
        return None
