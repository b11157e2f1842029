"""Keeps apart the messages that may have killed a process, to blame only one.

Pure code. All actors of a process die together, so each message that was under way is a suspect. The more often one was, the fewer other
suspects run beside it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from coterie.actors.runtime import LightFuture
from coterie.actors.service.holder import HolderPorts
from coterie.actors.state.actors.commands import SUSPICIOUS, Attempt, Message

AT_ONCE: Final = (4096, 64, 8, 1)  # suspects that may run together, by the deaths that have counted against them
PATIENCE: Final = 600.0  # seconds after which a suspect that hangs no longer holds up the others
WAITING: Final = 0  # the number of an attempt whose coroutine waits for another actor. Its other tasks may still run
LONGEST_PAUSE: Final = 30.0  # seconds before a message runs again whose process has died in such a wait


class Admission:
    """A suspect's request to run.

    Attributes:
        granted: Resolved when it may run.
        leave: Ends the request. Any thread may call it, also twice.
        others_wait: Returns whether any request waits. Any thread may call it.
    """

    def __init__(self, deaths: int) -> None:
        self.weight = AT_ONCE[0] // AT_ONCE[min(deaths, len(AT_ONCE) - 1)]
        self.granted: LightFuture[None] = LightFuture()
        self.leave: Callable[[], object] = lambda: None
        self.others_wait: Callable[[], bool] = lambda: False


def at_once(deaths: int) -> Admission:
    """Admit a suspect that has its process to itself."""
    admission = Admission(deaths)
    admission.granted.set(None)
    return admission


class Suspicion:
    """Stores the attempts of one turn in advance, so that they count after a death.

    Args:
        fruitless, earlier: As the previous turns have left them.
        store: Causes a checkpoint. Its argument gets True after the commit, or False if that is unknown.
        allowed: Called when `may_run` may have become true.

    Attributes:
        is_active: Whether the first message is a suspect. That holds for the first page after fruitless turns.
        announced: The attempt for the next checkpoint.
        deaths: Those that have counted against the first message.
        paused_until: It asks for no admission before this time.
    """

    def __init__(
        self,
        fruitless: int,
        earlier: Attempt | None,
        ports: HolderPorts,
        admit: Callable[[int], Admission],
        store: Callable[[Callable[[bool], object]], object],
        allowed: Callable[[], object],
    ) -> None:
        self._fruitless = fruitless
        self._ports = ports
        self._admit = admit
        self._store = store
        self._allowed = allowed
        self.is_active = fruitless >= SUSPICIOUS or earlier is not None
        self.announced = earlier
        self.deaths = 0
        self.paused_until: float | None = None
        self._admission: Admission | None = None  # for the next attempt, or the current one
        self._is_stored = False  # that attempt

    @property
    def may_run(self) -> bool:
        return self._is_stored or not self.is_active

    @property
    def has_asked(self) -> bool:
        """Whether it has an admission, or waits for one."""
        return self._admission is not None

    @property
    def delays_others(self) -> bool:
        return self._admission is not None and self._admission.others_wait()

    def inherit(self, message: Message) -> bool:
        """Return whether the previous turn has ended at this message, and count that."""
        earlier = self.announced
        if earlier is None or self.has_asked or (earlier.topic, earlier.seq) != (message.topic, message.seq):
            return False
        self.deaths = earlier.number
        if earlier.number == WAITING:  # the callee may as well be the cause, so it gets time to run without its caller
            doublings = min(self._fruitless - SUSPICIOUS, 64)
            self.paused_until = self._ports.now() + min(2.0**doublings, LONGEST_PAUSE)
        return True

    def announce(self, message: Message) -> None:
        """Ask to run the first message, if it is a suspect."""
        if self.paused_until is not None and self._ports.now() >= self.paused_until:
            self.paused_until = None
        if self.is_active and not self.has_asked and self.paused_until is None:
            admission = self._admission = self._admit(self.deaths)
            attempt = Attempt(message.topic, message.seq, self.deaths + 1)
            self._ports.when_done(admission.granted, partial(self._admitted, admission, attempt))

    def _admitted(self, admission: Admission, attempt: Attempt, _: LightFuture) -> None:
        if admission is self._admission:
            self.announced = attempt
            self._store(partial(self._allow, admission))

    def _allow(self, admission: Admission, stored: bool) -> None:
        self._is_stored |= stored and admission is self._admission
        self._allowed()

    def withdraw(self, waiting: Message | None = None) -> None:
        """End the announced attempt. Until that is stored, another death would blame it.

        Args:
            waiting: Its message, if parts of its call may continue.
        """
        admission, self._admission = self._admission, None
        self._is_stored = False
        if admission is not None or self.announced is not None:
            self.announced = None if waiting is None else Attempt(waiting.topic, waiting.seq, WAITING)
            self._store(lambda stored: admission and admission.leave())

    def clear(self, more_follow: bool) -> None:
        """Move past the first message."""
        self.withdraw()
        self.deaths = 0
        self.paused_until = None
        self.is_active &= more_follow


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
        admission.others_wait = lambda: bool(self._waiting)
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
