"""Keeps apart the messages that may have killed a process, to blame only one.

Pure code. All actors of a process die together, so each message that was under way is a suspect. The more often one was, the fewer other
suspects run beside it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from typing import Final, Protocol

from coterie.actors.runtime import LightFuture
from coterie.sdk.holder import HolderPorts
from coterie.state.durable.messages import SUSPICIOUS, Attempt, Message

AT_ONCE: Final = (4096, 64, 8, 1)  # This many suspects may run together after 0, 1, 2, and 3 or more deaths have counted against them.
LONGEST_RUN: Final = 600.0  # After this many seconds, a suspect that hangs no longer holds up the other suspects.
# An attempt is stored with this number while its coroutine waits for another actor, so a death doesn't count against it. The coroutine's
# other tasks may still run.
UNCOUNTED: Final = 0
# If a process has died while a message waited for another actor, the message runs again after at most this many seconds.
LONGEST_PAUSE: Final = 30.0
RUN_TIME: Final = 2.0  # A suspect that has got some of its outcomes runs for this many seconds before it makes way for another suspect.


class CallWaits(Protocol):
    """The part of a call's asks and steps that a suspicion looks at."""

    blocks: bool
    released_at: float

    @property
    def open(self) -> Collection[object]: ...
    @property
    def held(self) -> Collection[object]: ...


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
        may_run: Whether the attempt at the first message is admitted and stored.
        announced: The attempt for the next checkpoint.
        deaths: Those that have counted against the first message.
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
        self.may_run = False
        self.announced = earlier
        self.deaths = 0
        self._not_before = -math.inf  # The suspect doesn't request permission to run before this time.
        self._admission: Admission | None = None  # The request for permission to run the next attempt, or the current attempt.

    @property
    def has_applied(self) -> bool:
        """Whether it has an admission, or waits for one."""
        return self._admission is not None

    def inherit(self, message: Message) -> bool:
        """Return whether the previous turn has ended at this message, and count that."""
        earlier = self.announced
        if earlier is None or self.has_applied or (earlier.topic, earlier.seq) != (message.topic, message.seq):
            return False
        self.deaths = earlier.number
        # The process died while the call waited. The callee may as well be the cause, so it gets time to run without its caller.
        if earlier.number == UNCOUNTED:
            doublings = min(self._fruitless - SUSPICIOUS, 64)
            self._not_before = self._ports.now() + min(2.0**doublings, LONGEST_PAUSE)
        return True

    def wake_at(self, waits: CallWaits | None) -> float:
        """Return when to call `flush`, given the asks of the current call."""
        if waits is None or not waits.open:
            return math.inf if self.has_applied else self._not_before
        # The suspect has requested or got permission to run, so its call has continued with some of its outcomes, or is about to.
        if self.has_applied:
            return math.inf if waits.held else waits.released_at + RUN_TIME
        # A suspect that waits can't be blamed for a death, so it gets its outcomes only after a new attempt is stored. The suspect requests
        # that with its first outcome, since waiting for the others could let a timeout of the call expire.
        return -math.inf if waits.held else math.inf

    def flush(self, waits: CallWaits | None, message: Message) -> None:
        """Ask to run the first message, or make way for another suspect."""
        if self._ports.now() < self.wake_at(waits):
            return
        if self._admission is None:
            admission = self._admission = self._admit(self.deaths)
            attempt = Attempt(message.topic, message.seq, self.deaths + 1)
            self._ports.when_done(admission.granted, partial(self._admitted, admission, attempt))
        elif waits is not None:
            waits.released_at = self._ports.now()  # This restarts RUN_TIME, so that the suspect checks again later.
            # The suspect gives up its permission to run only if another suspect waits for it. Otherwise it keeps the permission, so that a
            # death counts against it: the call may be running on without its remaining answers.
            if self._admission.others_wait():
                self.make_way(waits, message)

    def make_way(self, waits: CallWaits, message: Message | None) -> None:
        """Let the callee of a waiting call run, which may need an admission itself."""
        if self.has_applied:
            self.retract(None if waits.blocks else message)

    def _admitted(self, admission: Admission, attempt: Attempt, _: LightFuture) -> None:
        if admission is self._admission:
            self.announced = attempt
            self._store(partial(self._allow, admission))

    def _allow(self, admission: Admission, stored: bool) -> None:
        self.may_run |= stored and admission is self._admission
        self._allowed()

    def retract(self, waiting: Message | None = None) -> None:
        """End the announced attempt. Until that is stored, another death would blame it.

        Args:
            waiting: Its message, if parts of its call may continue.
        """
        admission = self._admission
        self._admission = None
        self.may_run = False
        if admission is not None or self.announced is not None:
            self.announced = None if waiting is None else Attempt(waiting.topic, waiting.seq, UNCOUNTED)
            self._store(lambda stored: admission and admission.leave())

    def clear(self) -> None:
        """Move past the first message."""
        self.retract()
        self.deaths = 0
        self._not_before = -math.inf


class Suspects:
    """Admits them in the order of their requests. Call `advance` at `wake_at`."""

    def __init__(self) -> None:
        self._waiting: deque[Admission] = deque()
        self._left: set[Admission] = set()  # The requests in `_waiting` that were withdrawn.
        # The admitted requests, each with the time at which its `LONGEST_RUN` ends, earliest first.
        self._running: dict[Admission, float] = {}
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
                self._running[admission] = now + LONGEST_RUN
                self._weight += admission.weight
            admission.granted.set(None)
