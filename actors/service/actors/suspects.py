"""Keeps apart the messages that may have killed a process, to blame only one.

Pure code. All actors of a process die together, so each message that was under way is a suspect. The more often one was, the fewer other
suspects run beside it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Final

from coterie.actors.runtime import LightFuture

AT_ONCE: Final = (4096, 64, 8, 1)  # suspects that may run together, by the deaths that have counted against them
PATIENCE: Final = 600.0  # seconds after which a suspect that hangs no longer holds up the others


class Admission:
    """A suspect's request to run.

    Attributes:
        granted: Resolved when it may run.
        leave: Ends the request. Any thread may call it, also twice.
    """

    def __init__(self, deaths: int) -> None:
        self.weight = AT_ONCE[0] // AT_ONCE[min(deaths, len(AT_ONCE) - 1)]
        self.granted: LightFuture[None] = LightFuture()
        self.leave: Callable[[], object] = lambda: None


def at_once(deaths: int) -> Admission:
    """Admit a suspect that has its process to itself."""
    admission = Admission(deaths)
    admission.granted.set(None)
    return admission


class Suspects:
    """Admits them in the order of their requests. Call `advance` at `wake_at`."""

    def __init__(self) -> None:
        self._waiting: deque[Admission] = deque()
        self._left: set[Admission] = set()  # those of `_waiting` that no longer wait
        self._running: dict[Admission, float] = {}  # with the end of our patience, in that order
        self._weight = 0

    @property
    def wake_at(self) -> float:
        return next(iter(self._running.values()), math.inf) if self._waiting else math.inf

    def add(self, admission: Admission, now: float) -> None:
        self._waiting.append(admission)
        self.advance(now)

    def remove(self, admission: Admission, now: float) -> None:
        if self._running.pop(admission, None) is not None:
            self._weight -= admission.weight
        elif not admission.granted.done:
            self._left.add(admission)
        self.advance(now)

    def advance(self, now: float) -> None:
        while self.wake_at <= now:
            hanging = next(iter(self._running))
            del self._running[hanging]
            self._weight -= hanging.weight
        while self._waiting and (self._waiting[0] in self._left or self._weight + self._waiting[0].weight <= AT_ONCE[0]):
            admission = self._waiting.popleft()
            if admission in self._left:
                self._left.remove(admission)
            else:
                self._running[admission] = now + PATIENCE
                self._weight += admission.weight
            admission.granted.set(None)
