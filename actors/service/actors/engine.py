"""The one thread that keeps the time for all actors of a process.

Hosts and turns are state machines without threads of their own. No code of the application runs here, and nothing blocks.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from coterie.actors.runtime import Actor, clock
from coterie.actors.service.actors.suspects import Admission, Suspects
from coterie.actors.service.calls.loop import EventLoop
from coterie.actors.service.link import Link
from coterie.actors.service.shared.keeper import Locks


class Step(NamedTuple):
    """Call a function at a time of `clock`."""

    when: float
    run: Callable[[], object]


class Engine(Actor[Step]):
    """Any thread may call `soon`, `at` and `admit`."""

    concern = "actors"

    def __init__(self, link: Link, locks: Locks, loop: EventLoop) -> None:
        super().__init__()
        self.link = link
        self.locks = locks
        self.loop = loop
        self._suspects = Suspects()
        self._steps: list[tuple[float, int, Step]] = []  # a heap
        self._numbers = itertools.count()

    def _actor_registry_entry(self) -> None:
        """Stay out of `stop_all`, since the actors that it stops need this thread."""

    def soon(self, run: Callable[[], object]) -> None:
        self.ref.send(Step(-math.inf, run))

    def at(self, when: float, run: Callable[[], object]) -> None:
        self.ref.send(Step(when, run))

    def admit(self, deaths: int) -> Admission:
        """Ask to run a message that may have killed so many processes."""
        admission = Admission(deaths)
        admission.leave = partial(self.soon, lambda: self._suspects.remove(admission, clock.now()))
        self.soon(lambda: self._suspects.add(admission, clock.now()))
        return admission

    def on_receive(self, message: Step) -> None:
        heapq.heappush(self._steps, (message.when, next(self._numbers), message))

    def flush(self) -> None:
        now = clock.now()
        while self._steps and self._steps[0][0] <= now:
            try:
                heapq.heappop(self._steps)[2].run()
            except Exception:
                self.log.exception("a step for an actor has failed; please report this")
        self._suspects.advance(now)
        self.wake_at(clock.for_timer(min(self._suspects.wake_at, self._steps[0][0] if self._steps else math.inf)))
