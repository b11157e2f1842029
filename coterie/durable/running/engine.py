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

from coterie.actors.errors import InvalidRequest
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.messages import Applied, Request
from coterie.actors.runtime import Actor, LightFuture, clock
from coterie.durable.turns.suspects import Admission, Suspects
from coterie.proto.formats import FORMAT_9, FORMAT_10, FORMAT_11, FORMAT_12, FORMAT_13, FORMAT_14, NEWEST_FORMAT
from coterie.proto.packing import pack
from coterie.sdk.calls.loop import EventLoop
from coterie.sdk.link import Link
from coterie.sdk.shared.keeper import Locks
from coterie.state.durable.commands import BEGIN_FORMAT
from coterie.state.messages import StateRead, request

if TYPE_CHECKING:
    from coterie.sdk.shared.listeners import Hub

# While nodes of earlier versions remain, the engine reads the cluster's format version at this interval, in seconds.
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
        # This flag is true once the cluster uses format 10, so that no node of 0.6.0 remains. The flag never changes back.
        self.has_format_10 = False
        # This flag is true once the cluster uses format 11, so that no node of 0.7.0 remains. The flag never changes back.
        self.has_format_11 = False
        # This flag can become false again, since an operator may restore a backup of format 11 while this process runs. The flag must
        # follow: under format 11, the cluster would drop the result of a step that has begun without a commit, and still confirm it.
        self.has_format_12 = False
        self.has_format_13 = False  # Each read of the format can also clear this flag, since an earlier backup may have been restored.
        self.has_format_14 = False  # A read of the format can clear this flag too.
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
        """Update the `has_format_…`. Call it in this thread, before each tenure.

        The future fails if the node doesn't answer.
        """
        known: LightFuture[None] = LightFuture()

        def on_read(read: LightFuture[bytes]) -> None:
            form = self._note_format(read)
            # A node of 0.6.0 refuses the query with `InvalidRequest`, which doesn't count as a failure here.
            if read.error is not None and not isinstance(read.error, InvalidRequest) and not self.has_format_10:
                known.fail(read.error)
            elif FORMAT_9 <= form < NEWEST_FORMAT:
                # This process activates the newest format itself. In a new or upgraded cluster, the leader may not do so before the first
                # call.
                begin(NEWEST_FORMAT)
            else:
                known.set(None)

        def begin(form: int) -> None:
            self.ask_node(request(BEGIN_FORMAT[form](), FORMAT_TIMEOUT), partial(on_begun, form))

        def on_begun(form: int, begun: LightFuture[Applied]) -> None:
            self.has_format_10 |= begun.error is None
            self.has_format_11 |= begun.error is None and form >= FORMAT_11
            self.has_format_12 |= begun.error is None and form >= FORMAT_12
            self.has_format_13 |= begun.error is None and form >= FORMAT_13
            self.has_format_14 |= begun.error is None and form >= FORMAT_14
            begun_before = FORMAT_10 if self.has_format_10 else FORMAT_9
            # An older node has prevented this format, but may know the previous format, so that one is tried next.
            if not self.has_format_11 and form - 1 > begun_before:
                begin(form - 1)
            else:
                known.set(None)

        self.ask_node(_format_query(), on_read)
        return known

    def _watch_format(self) -> None:
        def on_read(read: LightFuture[bytes]) -> None:
            self._watches_format = False
            self._note_format(read)

        self._watches_format = True
        self.at(clock.now() + FORMAT_PAUSE, lambda: self.ask_node(_format_query(), on_read))

    def _note_format(self, read: LightFuture[bytes]) -> int:
        form: int = 0 if read.error is not None else msgpack.unpackb(read.get())
        self.has_format_10 |= form >= FORMAT_10
        self.has_format_11 |= form >= FORMAT_11
        self.has_format_12 = form >= FORMAT_12
        self.has_format_13 = form >= FORMAT_13
        self.has_format_14 = form >= FORMAT_14
        if not (self.has_format_14 or self._watches_format):
            self._watch_format()
        return form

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
