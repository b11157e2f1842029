"""The one thread that keeps the time for all actors of a process.

Hosts and turns are state machines without threads of their own. No code of the application runs here.
It waits only for the mutex of a `Tenure`.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import math
from collections.abc import Callable
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

import msgpack
import pykka

from coterie.actors.errors import describe
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.messages import Applied, Request
from coterie.actors.runtime import Actor, LightFuture, clock
from coterie.durable.turns.suspects import Admission, Suspects
from coterie.proto.formats import FORMAT_15, NEWEST_FORMAT, OLDEST_PEER
from coterie.proto.packing import pack
from coterie.sdk.calls.loop import EventLoop
from coterie.sdk.link import Link
from coterie.sdk.shared.keeper import Locks
from coterie.state.durable.commands import BEGIN_FORMAT
from coterie.state.messages import StateRead, request

if TYPE_CHECKING:
    from coterie.sdk.shared.listeners import Hub

# Until format 15 has begun, the engine reads the cluster's format version at this interval, in seconds.
FORMAT_PAUSE: Final = 1.0
FORMAT_TIMEOUT: Final = 5.0  # A request that reads or raises the cluster's format version times out after this many seconds.

T = TypeVar("T")


class Alarm(NamedTuple):
    """Call a function at a time of `clock`."""

    when: float
    run: Callable[[], object]


def _format_query() -> StateRead:
    return StateRead("format", pack(()), FORMAT_TIMEOUT, "local")


class Engine(Actor[Alarm]):
    """Any thread may call `soon`, `at` and `admit`."""

    concern = "actors"

    def __init__(self, link: Link, locks: Locks, loop: EventLoop) -> None:
        super().__init__()
        self.link = link
        self.locks = locks
        self.loop = loop
        # This flag can become false again, since an operator may restore a backup of format 14 while this process runs.
        self.has_format_15 = False
        self._has_warned = False  # Whether the log says that the cluster can't begin the oldest format that this process writes.
        self._watches_format = False
        self._suspects = Suspects()
        # This heap holds the pending alarms as (time, sequence number, alarm), with the earliest first.
        self._alarms: list[tuple[float, int, Alarm]] = []
        self._numbers = itertools.count()

    def _actor_registry_entry(self) -> None:
        """Stay out of `stop_all`, since the actors that it stops need this thread."""

    def prepare_broadcast(self, name: str, data: bytes) -> Callable[[], object]:
        """Return a function that sends a broadcast, and never blocks."""
        hub = self._hub  # The hub is created in the caller's thread, since its import may block and the engine's thread must not.

        def send() -> None:
            with contextlib.suppress(pykka.ActorDeadError):  # If the node has stopped, the broadcast is dropped.
                hub.broadcast(name, data)

        return partial(self.soon, send)

    @cached_property
    def _hub(self) -> Hub:
        """Numbers the broadcasts of actors, so that each arrives at most once."""
        with IMPORTING:  # The import is late, because that module loads asyncio.
            from coterie.sdk.shared.listeners import Hub
        return Hub(self.link)

    def soon(self, run: Callable[[], object]) -> None:
        self.ref.send(Alarm(-math.inf, run))

    def at(self, when: float, run: Callable[[], object]) -> None:
        self.ref.send(Alarm(when, run))

    def admit(self, deaths: int) -> Admission:
        """Ask to run a message that may have killed so many processes."""
        admission = Admission(deaths)
        admission.leave = partial(self.soon, lambda: self._suspects.remove(admission, clock.now()))
        self.soon(lambda: self._suspects.add(admission, clock.now()))
        return admission

    def learn_format(self) -> LightFuture[None]:
        """Begin the newest format that all nodes know. Call it in this thread.

        Call it before each tenure. The future fails if the node doesn't answer, or if the cluster stays below `OLDEST_PEER`.
        """
        known: LightFuture[None] = LightFuture()

        def on_read(read: LightFuture[bytes]) -> None:
            self._note_format(read)
            if read.error is not None:
                known.fail(read.error)
            else:
                begin(NEWEST_FORMAT, msgpack.unpackb(read.get()))

        def begin(form: int, current: int) -> None:
            # The leader of a new or upgraded cluster may not begin a format before the first call, so this process asks for it.
            if form > current:
                self.ask_node(request(BEGIN_FORMAT[form](), FORMAT_TIMEOUT), partial(on_begun, form, current))
            else:
                known.set(None)

        def on_begun(form: int, current: int, begun: LightFuture[Applied]) -> None:
            if begun.error is None:
                self.has_format_15 |= form >= FORMAT_15
                known.set(None)
            elif form > OLDEST_PEER:
                begin(form - 1, current)
            else:
                if not self._has_warned:
                    self.log.warning("the actors of this process wait until format %d has begun: %s", form, describe(begun.error))
                self._has_warned = True
                known.fail(begun.error)

        self.ask_node(_format_query(), on_read)
        return known

    def _watch_format(self) -> None:
        def on_read(read: LightFuture[bytes]) -> None:
            self._watches_format = False
            self._note_format(read)

        self._watches_format = True
        self.at(clock.now() + FORMAT_PAUSE, lambda: self.ask_node(_format_query(), on_read))

    def _note_format(self, read: LightFuture[bytes]) -> None:
        if read.error is None:
            self.has_format_15 = msgpack.unpackb(read.get()) >= FORMAT_15
        if not (self.has_format_15 or self._watches_format):
            self._watch_format()

    def ask_node(self, message: Request[T], then: Callable[[LightFuture[T]], None]) -> None:
        """Send a request, and call `then` with its answer in this thread."""
        try:
            answer = self.link.ask(message, block=False)
        except pykka.ActorDeadError as error:
            answer = LightFuture()
            answer.fail(error)
        answer.on_done(lambda: self.soon(partial(then, answer)))

    def on_receive(self, message: Alarm) -> None:
        heapq.heappush(self._alarms, (message.when, next(self._numbers), message))

    def flush(self) -> None:
        now = clock.now()
        while self._alarms and self._alarms[0][0] <= now:
            try:
                heapq.heappop(self._alarms)[2].run()
            except Exception:
                self.log.exception("the upkeep of an actor has failed; please report this")
        self._suspects.advance(now)
        self.wake_at(clock.for_timer(min(self._suspects.wake_at, self._alarms[0][0] if self._alarms else math.inf)))
