"""Simulated machines, and the threads on which real actors run there.

The real code reads the time from the module `time`. During a run, that is the time of the machine whose thread is running.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest import mock

from coterie.actors import sender
from coterie.actors.runtime import LATER, LightFuture, clock, presence
from coterie.sdk.shared import map_copy
from coterie.state import messages, watches
from coterie.transport import logs
from tests.sim.clocks import Clock
from tests.sim.kernel import Kernel

SWITCH = (0.00005, 0.0005)  # seconds until a thread handles a message
BUSY = 3000  # turns of one thread within a second that count as a busy loop


class MachineClock(Clock):
    """`local` is the monotonic clock, which stops while the machine is suspended."""

    slept = 0.0
    was_wrong = False

    def step(self, offset: float) -> None:
        """Make the wall clock wrong by `offset` seconds."""
        self.wall_offset, self.was_wrong = offset, True

    def suspend(self, seconds: float) -> None:
        self.slept += seconds * self.rate
        self._offset -= seconds * self.rate

    def since_boot(self, now: float) -> float:
        return self._offset + now * self.rate + self.slept


class Time:
    """Replaces the module `time`. Set `clock` to that of the running machine."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel, self.clock = kernel, MachineClock(1.0, 0.0)

    def monotonic(self) -> float:
        return self.clock.local(self._kernel.now)

    def clock_gettime(self, _: int) -> float:
        return self.clock.since_boot(self._kernel.now)

    def time(self) -> float:
        return self.clock.wall(self._kernel.now)


class _Errors(logging.Handler):
    """Keeps the warnings of the real code, and fails the run if it logs an error, such as one of a callback."""

    def __init__(self, kernel: Kernel, warnings: list[str]) -> None:
        super().__init__(logging.WARNING)
        self._kernel, self._warnings = kernel, warnings

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno == logging.WARNING:
            self._warnings.append(record.getMessage())
            return
        if record.getMessage().startswith("the task "):  # the leader names a task that has failed
            return
        if any(text in record.getMessage() for text in ("has a dead letter for", "has more dead letters")):  # likewise for an actor
            return
        if record.exc_info and record.exc_info[1] is not None:
            raise record.exc_info[1]
        self._kernel.fail(f"an error was logged: {record.getMessage()}")


@contextmanager
def simulated(kernel: Kernel, time: Time, begun: set[tuple[str, str, int]], warnings: list[str]) -> Iterator[None]:
    """Let the real code use the time and the randomness of a run.

    Args:
        begun: Replaces the files in which processes note the attempts that they begin.
        warnings: Gets the warnings of the nodes.
    """
    logger = logging.getLogger("coterie")
    replaced = [
        *((module, "time", time) for module in (clock, map_copy)),
        (presence, "note_begun", lambda *mark: begun.add(mark)),
        (messages, "_sessions", Random(kernel.seed)),
        (sender, "os", SimpleNamespace(urandom=Random(kernel.seed).randbytes)),
        (logs.backlog, "put", lambda item: item[0].handle(item[1])),  # its thread would ignore the exceptions of `_Errors`
        (logger, "handlers", [_Errors(kernel, warnings)]),
        (logger, "propagate", False),
    ]
    if kernel.chance(0.3):  # so that small maps come in parts, and slow receivers get everything again
        replaced += [(watches, "PART_KEYS", 1), (watches, "MAX_WAITING", 2)]
    with ExitStack() as stack:
        for target, name, value in replaced:
            stack.enter_context(mock.patch.object(target, name, value))
        yield


class Thread:
    """Works like an actor's thread: all waiting calls, the timer, and then `flush`.

    Args:
        owner: A node or a process. It has `world`, `id`, `clock` and `reachable`, and calls `resume` after a pause.
        flush: Returns the monotonic time at which to call `wake`, or None.
    """

    def __init__(self, owner: Any, wake: Callable[[], object], flush: Callable[[], float | None]) -> None:
        self._owner, self._wake, self._flush = owner, wake, flush
        self._kernel: Kernel = owner.world.kernel
        self._inbox: deque[Callable[[], object]] = deque()
        self._planned = self._held = self.ended = False
        self._wake_at = self._timer = math.inf  # on the monotonic clock, and in real time
        self._turns, self._counted_at = 0, self._kernel.now

    def post(self, call: Callable[[], object]) -> None:
        self._inbox.append(call)
        if not self._planned:
            self._planned = True
            self._kernel.after(self._kernel.between(*SWITCH), self._turn)

    def when_done(self, future: LightFuture, then: Callable[[LightFuture], object], at_once: bool = False) -> None:
        future.on_done(partial(self.post, partial(then, future)))

    def after(self, seconds: float, call: Callable[[], object]) -> None:
        self._kernel.after(seconds, partial(self.post, call))

    def resume(self) -> None:
        if self._held:
            self._held = False
            self._kernel.after(self._kernel.between(*SWITCH), self._turn)

    def _ring(self, planned: float) -> None:
        if planned == self._timer:
            self._timer = math.inf
            if self._owner.clock.local(self._kernel.now) < self._wake_at:
                self._plan()
            elif not self._planned:
                self._turn()

    def _turn(self) -> None:
        if self.ended:
            return
        owner, kernel, inbox = self._owner, self._kernel, self._inbox
        self._planned = True
        if not owner.reachable():
            self._held = True
            return
        owner.world.time.clock = owner.clock
        while inbox:
            inbox.popleft()()
            if self.ended:  # the call has killed the process
                return
        self._planned = False
        if owner.clock.local(kernel.now) >= self._wake_at:
            self._wake()
        when = self._flush()
        self._wake_at = math.inf if when is None else when
        self._plan()
        self._turns += 1
        if self._turns == BUSY:
            kernel.require(kernel.now > self._counted_at + 1.0, f"{owner.id} is in a busy loop")
            self._turns, self._counted_at = 0, kernel.now

    def _plan(self) -> None:
        when = max(self._owner.clock.when(self._wake_at), self._kernel.now) + SWITCH[0]
        if when < self._timer:
            self._timer = when
            self._kernel.at(when, partial(self._ring, when))


class Simulated:
    """Lets a real actor run with a `Mailbox`."""

    ref: Any

    def when_done(self, future: LightFuture, then: Callable[[LightFuture], object], at_once: bool = False) -> None:
        self.ref.thread.when_done(future, then)


class Mailbox:
    """Runs a real actor on a simulated thread, and is its reference.

    Args:
        check: Called after each turn of the actor.
    """

    def __init__(self, owner: Any, actor: Any, check: Callable[[], object]) -> None:
        self.actor, self._time, self._check = actor, owner.world.time, check
        self.thread = Thread(owner, self._wake, self._flush)
        actor._actor_ref = self
        self.thread.post(actor.on_start)

    def ask(self, message: object, block: bool = False) -> LightFuture:
        reply = LightFuture()
        self.ask_for(message, reply)
        return reply

    def ask_for(self, message: object, reply: LightFuture) -> None:
        self.thread.post(partial(self._receive, message, reply))

    def is_alive(self) -> bool:
        return not self.thread.ended

    def _receive(self, message: object, reply: LightFuture) -> None:
        self.actor.reply_to = reply
        if (result := self.actor.on_receive(message)) is not LATER:
            reply.set(result)

    def _wake(self) -> None:
        self.actor.wake_at(None)
        self.actor.on_wake(self._time.monotonic())

    def _flush(self) -> float | None:
        self.actor.flush()
        self._check()
        return self.actor._actor_wake_time
