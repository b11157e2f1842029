"""The actor that keeps one process connected to a node in another process.

A `Route` finds the node. `Requests` sends the application's requests, and `receivers` takes the node's calls to the application.
"""

from __future__ import annotations

import contextlib
import math
import os
import secrets
import time
import weakref
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, Never, Protocol

import pykka

from coterie.actors.config import Config
from coterie.actors.errors import (
    Unreachable,
    describe,
)
from coterie.actors.event_bus import Callbacks, Emit, EventBus, ForgetState, GetMissed
from coterie.actors.handler_registration import start_handlers
from coterie.actors.host_process.contexts import BlockVariable
from coterie.actors.messages import (
    Event,
    RegisterHandler,
    Subscribe,
)
from coterie.actors.runtime import LATER, Actor, Crash, LightFuture, Ref, clock, gather, presence
from coterie.actors.runtime.outage import Outage
from coterie.mesh.broadcasts.messages import Listen, LiveMessage, LiveMissed, StopListening
from coterie.node.ipc import telemetry
from coterie.node.ipc.connection import Connection, DirectConnection, Unanswered
from coterie.node.ipc.messages import (
    CallHandler,
    CallWatch,
    ClientHello,
    Hello,
    Leaving,
)
from coterie.node.ipc.mirror_access import MirrorAccess
from coterie.sdk.link.receivers import HandlerEnded, Handlers, Listeners, Positions, Watches
from coterie.sdk.link.requests import AGE_INTERVAL, Requests
from coterie.state.messages import StopWatch, WatchMap, WatchOwned
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged

MAX_EVENTS: Final = 1 << 20  # At most this many events may wait for the callbacks.
EXPIRE_INTERVAL: Final = 0.2  # This many seconds pass between checks for requests that have waited too long for a node.
# All handlers and callbacks must stop within this many seconds, because the application's code may never return.
HANDLER_TIMEOUT: Final = 6.0

_sessions: Final[list[weakref.ref[Session]]] = []  # This is a list, because a list can be copied safely while other threads change it.
# The nodes of these data directories have not welcomed the latest session. An entry stays even if that session has stopped.
_unwelcomed: Final[set[Path]] = set()
_first_greeting: Final = BlockVariable[float]("coterie_first_greeting")


class Route(Protocol):
    """How a `Session` reaches a node: `local.LocalRoute` or `remote.RemoteRoute`.

    Attributes:
        concern: Names the session's thread and logger.
        moves: Whether the next node may be another one, which may lag.
        ended, absent: See `Wording`.
        unreached: Begins the warning about a failed attempt.
    """

    concern: str
    moves: bool
    ended: str
    absent: str
    unreached: str

    @property
    def next_tick(self) -> float:
        """The monotonic time by which to call `tick`. It is also called every second."""

    def for_child(self, session: Session) -> Route:
        """Return the route of a forked child."""

    def connect(self) -> LightFuture:
        """Begin an attempt in another thread, since it can take long."""

    def connected(self, attempt: LightFuture) -> Connection:
        """Return the connection of an attempt that has succeeded."""

    def abandon(self, attempt: LightFuture) -> None:
        """Close the connections of an attempt that nobody needs."""

    def pause(self, lost: bool) -> float:
        """Return the seconds to wait after a lost connection, or a failed attempt."""

    def tick(self) -> None:
        """Check the connection."""

    def release(self) -> bool:
        """See `SharedRef.release`. Any thread but the session's may call this."""

    def detach(self, connection: Connection) -> None:
        """Tell the node that this process stops using it."""


class _Lost(NamedTuple):
    """A connection has ended. The node may have received the `unanswered` requests."""

    connection: Connection | DirectConnection
    unanswered: Unanswered


class _Reconnect(NamedTuple):
    """End the pause between two attempts to connect."""


# These requests name an actor of this process. The session keeps them, and repeats them to each new node.
Registration = RegisterHandler | Subscribe | WatchMap | WatchOwned | StopWatch | Listen | StopListening
SessionMessage = Registration | _Lost | _Reconnect | HandlerEnded


class Session(Actor[SessionMessage]):
    """Keeps a connection to a node, and connects again after it has ended.

    Args:
        route: Creates the route of this session.
        forked: This process is a child of one that uses the node, and no caller waits for `started`.
        inherited: The `Handlers.positions` of the parent process.

    Attributes:
        started: Resolved once the node has accepted this process.
        own_actors: The application's actors that were started from `config`.
        restarts_until: See `Link.restarts_until`.
        outage: See `Link.outage`.
        mirror: The cache's mirror, if the node is on this host and may have one.
        first_greeting: See `greeting_within`.
        hurried: Resolved, and then replaced, by `reconnect`.
    """

    def __init__(self, config: Config, route: Callable[[Session], Route], forked: bool = False, inherited: Positions | None = None) -> None:
        self.config, self.forked = config, forked
        # This id names the process as an owner of locks and runs, even across restarts of the node.
        self.process = f"{os.getpid()}-{secrets.token_hex(6)}"
        self.route = route(self)
        self.concern = self.route.concern  # type: ignore[misc]
        super().__init__(config.node_id, self._note_crash)
        self._own_error: BaseException | None = None  # This is the error with which the session's own actor has ended.
        self.ended = LightFuture[BaseException | None]()  # `Link.ended` describes this future.
        self.started = LightFuture()
        self.addresses: dict[str, str] = {}
        self.own_actors: list[Ref[Never]] = []
        self.restarts_until = 0.0
        self.outage = Outage()
        self.mirror: MirrorAccess | None = None
        self.first_greeting = _first_greeting.get()
        self.hurried = LightFuture[None]()
        self.requests = requests = Requests(self, self.route, config.request_timeout, self.route.moves)
        self.handlers = Handlers(lambda: requests.latest, self.ref, inherited or {}, os.path.realpath(config.data_dir))
        self.watches = Watches(lambda: requests.latest)
        self.listeners = Listeners(self.node, requests.request)
        self.handlers.moves = self.watches.moves = self.route.moves
        self._events_came = False  # This is true if events have arrived since the last check for missed events.
        self._missed = 0  # This many missed events are already reported to the node.
        self._unreached = Repeats(FAILURES_EVERY)
        self._attempt: LightFuture | None = None  # This future stands for the current attempt to connect.
        self._failure: BaseException | None = None  # This is the error of the latest attempt to connect.
        self._connect_at = math.inf
        # The session checks its waiting requests at `_check_at`, and the requests that the node has at `_age_at`.
        self._check_at = self._age_at = 0.0

    def on_start(self) -> None:
        _sessions.append(weakref.ref(self, _sessions.remove))
        _unwelcomed.add(Path(self.config.data_dir))
        self._events = EventBus.start(self.node)
        if Callbacks.wanted(self.config):
            callbacks = Callbacks.start(self.config)
            self.own_actors.append(callbacks)
            self._events.ask(Subscribe(callbacks, MAX_EVENTS))
        self._connect()

    def on_restart(self) -> None:
        """Continue with the same connection."""

    def _note_crash(self, crash: Crash) -> None:
        if crash.fatal:
            self._own_error = crash.error

    def on_stop(self) -> None:
        try:
            self._detach()
        finally:
            self.ended.set(self._own_error)

    def _detach(self) -> None:
        """Detach from the node, and stop the application's actors."""
        self.mirror = None
        self.requests.close()
        self.listeners.end(Unreachable(f"this process has stopped using the node {self.node}, so no further message comes"))
        if self._attempt is not None:
            self._attempt.on_done(partial(self.route.abandon, self._attempt))
        if (connection := self.requests.latest) is not None:
            if lost := self.requests.failed_tells():
                connection.tell(telemetry.Losses(publishes=lost), at_once=True)
            self.route.detach(connection)
            connection.close()
        if self.requests.direct is not None:
            self.requests.direct.close()
        presence.withdraw(self.process)
        self._events.stop()
        until = time.monotonic() + HANDLER_TIMEOUT
        for actor in self.own_actors:
            with contextlib.suppress(pykka.Timeout):
                actor.stop(timeout=max(0.1, until - time.monotonic()))

    def on_receive(self, message: SessionMessage) -> object:
        if isinstance(message, _Lost):
            self._lost(*message)
            return None
        if isinstance(message, _Reconnect):
            self.hurried.set()
            self.hurried = LightFuture()
            if self._connect_at < math.inf:
                self._connect()
            return None
        if isinstance(message, HandlerEnded):
            ended = self.handlers.withdraw(message.number)
            # coterie itself starts and stops the handler of a function or an actor. If records then wait, the node warns.
            if ended is not None and ended.function is None:
                self.log.warning("the handler actor %s has stopped; register another one", ended.ref.actor_class.__name__)
            return None
        if isinstance(message, RegisterHandler):
            self.handlers.register(message, self.reply_to or LightFuture())
            return LATER
        if isinstance(message, (WatchMap, WatchOwned, StopWatch)):
            return self.watches.update(message)
        if isinstance(message, (Listen, StopListening)):
            self.listeners.update(message, self.reply_to or LightFuture())
            return LATER
        return self._events.ask(message)  # The only remaining kind of message is `Subscribe`.

    def flush(self) -> None:
        # Other threads add requests without a message to this actor.
        self._check_at = min(self._check_at, time.monotonic() + (AGE_INTERVAL if self.requests.flowing else EXPIRE_INTERVAL))
        self.wake_at(min(self._check_at, self._connect_at, self.route.next_tick))

    def on_wake(self, now: float) -> None:
        if self._connect_at <= now:
            self._connect()
        if now >= self._check_at:
            self._check_at = math.inf
            if (connection := self.requests.latest) is not None and now >= self._age_at:
                self._age_at = now + AGE_INTERVAL
                self.requests.expire_sent(connection)
                self._report_losses(connection)
            self.requests.expire_waiting(now, self._failure)
        self.route.tick()

    def _report_losses(self, connection: Connection) -> None:
        """Report losses that only this process has noticed, for the node's metrics."""
        if lost := self.requests.failed_tells():
            connection.tell(telemetry.Losses(publishes=lost))
        if self._events_came:
            self._events_came = False
            self.when_done(self._events.ask(GetMissed(), block=False), partial(self._report_missed, connection))

    def _report_missed(self, connection: Connection, answer: LightFuture) -> None:
        missed = answer.get(timeout=0) if answer.error is None else self._missed
        if missed > self._missed:
            connection.tell(telemetry.Losses(events=missed - self._missed))
            self._missed = missed

    # -- the connection -------------------------------------------------------------------------------------------------------

    def reconnect(self) -> None:
        """See `Link.reconnect`. Any thread may call this."""
        self.ref.send(_Reconnect())

    def _connect(self) -> None:
        self._attempt, self._connect_at = self.route.connect(), math.inf
        self.when_done(self._attempt, self._connected)

    def _connected(self, attempt: LightFuture) -> None:
        self._attempt = None
        if attempt.error is not None:
            self._failure = attempt.error
            if not self.started.done and not self.forked:
                self.started.fail(attempt.error)
                return
            if (held := self._unreached.held_back(str(attempt.error))) is not None:
                self.log.warning("%s%s; trying again%s", self.route.unreached, attempt.error, not_logged(held))
            self._connect_at = time.monotonic() + self.route.pause(lost=False)
            return
        self._failure = None
        _unwelcomed.discard(Path(self.config.data_dir))
        connection = self.route.connected(attempt)
        self.outage.answered(clock.now())
        self.requests.connected(connection)
        self.watches.open_all(connection)
        self.listeners.listen_again(connection)
        registered = self.handlers.offer_all(connection)
        # A forked child sends requests before its handlers have started, so those requests wait for the start.
        if self.forked and not self.started.done:
            registered.append(self.started)
        # Requests wait for the handlers. The node can't answer some requests without them, and a new handler would miss the records.
        if registered:
            self.when_done(gather(registered), lambda _: self.requests.send_waiting(connection))
        else:
            self.requests.send_waiting(connection)
        if connection.closed:  # The connection's `_Lost` message may have arrived before this method ran.
            self.ref.send(_Lost(connection, ()))
        if not self.started.done:
            self._start_handlers()

    def closed(self, connection: Connection | DirectConnection, unanswered: Unanswered) -> None:
        """Handle the end of a connection. Runs in the connection's thread."""
        greetings = [answer for message, answer in unanswered if isinstance(message, (Hello, ClientHello))]
        for answer in greetings:
            answer.fail(Unreachable(f"the node {self.node} has ended"))
        if not greetings and not self.ref.send(_Lost(connection, unanswered)):
            for message, answer in unanswered:
                if not answer.done:
                    answer.fail(self.requests.unknown_outcome(message))

    def _lost(self, connection: Connection | DirectConnection, unanswered: Unanswered) -> None:
        if connection is self.requests.latest:
            self.watches.mark_stale()
            self.listeners.interrupted()
            self._events.send(ForgetState())
            self._connect_at = time.monotonic() + self.route.pause(lost=True)
        self.requests.lost(connection, unanswered)

    # -- the application's handlers -------------------------------------------------------------------------------------------

    def _start_handlers(self) -> None:
        """Start and register the handlers of `config`, and then resolve `started`."""
        registered = []
        try:
            for handler, ours in start_handlers(self.config.app_handlers):
                if ours:
                    self.own_actors.append(handler)
                elif self.forked and handler.started_before_fork:
                    self.log.warning(
                        "%s does not run in this process, because it was started before the fork; pass its class or an object to Cluster instead",
                        handler.actor_class.__name__,
                    )
                    continue
                registered.append(LightFuture())
                self.handlers.register(RegisterHandler(handler), registered[-1])
        except Exception as error:
            if self.forked:
                self.log.error("the handlers of this process did not start: %s", describe(error), exc_info=error)
            self.started.fail(error)
            return
        gather(registered).pass_to(self.started)

    def respond(self, message: object, reply: LightFuture) -> object:
        """Answer the node. Runs in the connection's thread."""
        if isinstance(message, CallHandler):
            self.requests.traces()
            return self.handlers.call(message, reply)
        if isinstance(message, CallWatch):
            return self.watches.call(message, reply)
        if isinstance(message, Leaving):
            if self.config.data_dir:  # No other node can replace the node of a data directory, so this process expects a restart.
                self.restarts_until = clock.now() + self.config.request_timeout
            self.outage.answered(clock.now())
            self.requests.hold()
            self.requests.all_answered().pass_to(reply)
            return LATER
        if isinstance(message, (LiveMessage, LiveMissed)):
            self.listeners.call(message)
        elif isinstance(message, telemetry.Logged):
            telemetry.log(message)
        elif isinstance(message, telemetry.Spanned):
            telemetry.export(message)
        else:
            assert isinstance(message, Event)
            self._events.send(Emit(message))
            self._events_came = True
        return None


def _running() -> list[Session]:
    """Return the sessions of this process."""
    sessions = [each() for each in tuple(_sessions)]
    return [each for each in sessions if each is not None and not each.ref.started_before_fork and each.ref.is_alive()]


def is_stalled(directory: Path) -> bool:
    """Return whether the node of a data directory keeps this process waiting."""
    return directory in _unwelcomed or any(each.requests.stalled for each in _running() if Path(each.config.data_dir) == directory)


def greeting_within(timeout: float) -> contextlib.AbstractContextManager[None]:
    """Let a start in this block fail if a local node is silent for `timeout` seconds."""
    return _first_greeting.holding(timeout)
