"""The service's side of the connection to a node that runs in its own process.

`SharedNode` finds or starts the node that serves the data directory, and does so again after the node has crashed.
It sends the application's requests, and keeps them while there is no node. `receivers` handles the node's calls to the application.
"""

from __future__ import annotations

import bisect
import contextlib
import logging
import math
import os
import secrets
import socket
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import attrs
import pykka

from coterie import __version__
from coterie.actors import development
from coterie.actors.config import Config
from coterie.actors.errors import (
    BindFailed,
    ConfigError,
    CoterieError,
    DeadlineExceeded,
    DiskFull,
    Indeterminate,
    InvalidRequest,
    NoQuorum,
    NotLeader,
    Overloaded,
    PayloadTooLarge,
    StorageError,
    Unreachable,
    VersionMismatch,
    describe,
)
from coterie.actors.event_bus import Callbacks, Emit, EventBus, ForgetState, GetMissed
from coterie.actors.handler import start_handlers
from coterie.actors.messages import (
    Apply,
    DeadLetters,
    Event,
    GetFailure,
    Publish,
    PublishMany,
    Read,
    RegisterHandler,
    Status,
    Subscribe,
)
from coterie.actors.process import telemetry
from coterie.actors.process.connection import MESSAGE_BYTES, Connection, DirectConnection, Unanswered
from coterie.actors.process.launch import OUTPUT, connect, connect_or_start, lock_directory, node_settings, unlock
from coterie.actors.process.messages import (
    CallHandler,
    CallWatch,
    ClientHello,
    CloseWatch,
    Detach,
    Hello,
    Leaving,
    OfferHandler,
    OpenWatch,
    Restart,
    StartTracing,
    Welcome,
)
from coterie.actors.runtime import LATER, Actor, LightFuture, Ref, gather, green, presence, run_in_thread
from coterie.actors.runtime.durations import LONGEST
from coterie.actors.service.receivers import HandlerEnded, Handlers, Positions, Watches
from coterie.actors.state.messages import StateCommand, StopWatch, WatchMap, WatchOwned
from coterie.actors.tracing import TRACING, Traced, current_context
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged

GRACE: Final = 1.0  # seconds that a blocking `ask` waits beyond the request's deadline, so that the typed error arrives first
GREET_TIMEOUT: Final = 60.0  # seconds for a running node to accept this process, or to end
GREETINGS: Final = 600  # attempts to find a node that does not end before it has accepted this process
MAX_EVENTS: Final = 1 << 20  # events that may wait for the callbacks
MAX_UNSENT: Final = 256 << 20  # bytes of requests that the node has not taken yet
RETRY_PAUSE: Final = 0.05  # seconds before the next attempt after a node has ended
FIRST_PAUSE: Final = 0.1  # seconds between two attempts to reach the node; doubles up to `LAST_PAUSE`
LAST_PAUSE: Final = 2.0
GUEST_PAUSE: Final = 1.0  # seconds in which the service can start the next node, before a guest with other settings does
STABLE: Final = 10.0  # seconds that a node must have run for the next pause to be short again
EXPIRE_INTERVAL: Final = 0.2  # seconds between checks for requests that have waited too long for a node
AGE_INTERVAL: Final = 1.0  # seconds between checks for requests that the node does not answer
TRACER_INTERVAL: Final = 0.5  # seconds between checks for a tracer provider
ANSWER_PATIENCE: Final = 1.0  # seconds to wait for answers before this process stops using the node
STOP_TIMEOUT: Final = 60.0  # seconds to wait for the end of the node; it needs less unless it hangs
HANDLER_TIMEOUT: Final = 6.0  # seconds for all handlers and callbacks to stop, since the application's code may never return


class _Lost(NamedTuple):
    """A connection has ended. The node may have received the `unanswered` requests."""

    connection: Connection | DirectConnection
    unanswered: Unanswered


class _Waiting(NamedTuple):
    """A request that waits for a node.

    sent: An earlier node may have carried it out.
    new: No connection has taken it yet.
    """

    message: Any
    answer: LightFuture
    until: float
    sent: bool
    new: bool
    size: int


# Errors which say that a request had no effect.
_REFUSALS: Final = (NotLeader, NoQuorum, Overloaded, DiskFull, PayloadTooLarge, InvalidRequest, VersionMismatch)


SharedNodeMessage = RegisterHandler | Subscribe | WatchMap | WatchOwned | StopWatch | _Lost | HandlerEnded


class SharedNode(Actor[SharedNodeMessage]):
    """Keeps a connection to the node.

    Args:
        forked: This process is a child of one that uses the node, and no caller waits for `started`.
        may_start: False if something else starts the node.
        guest: This process is not part of the service, so it never starts the node, and has no settings for it.
        inherited: The `Handlers.positions` of the parent process.

    Attributes:
        started: Resolved once the node has accepted this process.
        own_actors: The application's actors that were started from `config`.
    """

    concern = "shared-node"

    def __init__(
        self, config: Config, forked: bool = False, may_start: bool = True, guest: bool = False, inherited: Positions | None = None
    ) -> None:
        super().__init__(config.node_id)
        self.config, self._forked, self.may_start, self._guest = config, forked, may_start and not guest, guest
        self.started = LightFuture()
        self.addresses: dict[str, str] = {}
        # Names this process as an owner of locks and runs, even across restarts of the node.
        self.process = f"{os.getpid()}-{secrets.token_hex(6)}"
        self._connection: Connection | None = None  # for requests
        self._latest: Connection | None = None  # the same, or the connection to a node that is ending
        self._direct: DirectConnection | None = None  # to the same node
        self._leaving = False  # whether that node is ending
        self._waiting: list[_Waiting] = []
        self._waiting_bytes = 0
        # Guards the fields above against other threads. Never held while a future is resolved, because its callbacks may send requests.
        self._lock = threading.Lock()
        self._tracer_at = 0.0
        self._traced = False  # whether the node knows that this process has a tracer provider
        self._unheard = Repeats(FAILURES_EVERY)
        self._failed_tells: dict[str, int] = {}  # {reason: number of failed publishes} that the node doesn't know yet
        self._events_came = False  # since the last check for missed events
        self._missed = 0  # missed events that were already reported to the node
        self._unreached = Repeats(FAILURES_EVERY)
        self._pause = FIRST_PAUSE
        self._connect_at: float | None = None
        self._connected_at = 0.0
        self._attempt: LightFuture | None = None  # to connect
        self._failure: BaseException | None = None  # of the last attempt to connect
        self._working: dict[str, Any] | None = None  # the settings of the latest node, if they differ from those of this process
        self._requested = False  # whether an operator has restarted the latest node
        self._last_command = 0  # index of the latest answered `StateCommand`
        self._last_applied = 0  # the same for the application's commands
        self._check_at = self._age_at = 0.0  # when to check requests that wait here, and those that the node has
        self._ages: dict[int, float] = {}  # seconds since the node got a request, by its number
        self.own_actors: list[Ref[Any]] = []
        self.handlers = Handlers(lambda: self._latest, self.ref, inherited or {}, os.path.realpath(config.data_dir))
        self._watches = Watches(lambda: self._latest)

    def on_start(self) -> None:
        self._events = EventBus.start(self.node)
        if Callbacks.wanted(self.config):
            callbacks = Callbacks.start(self.config)
            self.own_actors.append(callbacks)
            self._events.ask(Subscribe(callbacks, MAX_EVENTS))
        self._connect()

    def on_restart(self) -> None:
        """Continue with the same connection."""

    def on_stop(self) -> None:
        """Detach from the node. If this was its last process, wait until it has stopped."""
        with self._lock:
            connection, self._connection, waiting, self._waiting = self._latest, None, self._waiting, []
        if self._attempt is not None:
            self._attempt.on_done(partial(self._abandon, self._attempt))
        if connection is not None:
            self._detach(connection)
            connection.close()
        if self._direct is not None:
            self._direct.close()
        for request in waiting:
            request.answer.fail(self._unknown_outcome(request.message) if request.sent else self._stopped(request.message))
        presence.withdraw(self.process)
        self._events.stop()
        until = time.monotonic() + HANDLER_TIMEOUT
        for actor in self.own_actors:
            with contextlib.suppress(pykka.Timeout):
                actor.stop(timeout=max(0.1, until - time.monotonic()))

    def _detach(self, connection: Connection) -> None:
        with contextlib.suppress(pykka.Timeout):
            self._all_answered().get(timeout=ANSWER_PATIENCE)
        connection.ask(Detach(), LightFuture())
        connection.wait_closed(STOP_TIMEOUT)

    def _abandon(self, attempt: LightFuture) -> None:
        """Close connections that this process no longer needs."""
        if attempt.error is None:
            connection, _, direct = attempt.get(timeout=0)
            connection.close()
            if direct is not None:
                direct.close()

    # -- requests -------------------------------------------------------------------------------------------------------------

    def request(self, message: Any, answer: LightFuture, at_once: bool = False) -> None:
        """Send a request to the node, or keep it until there is one.

        Any thread may call this.
        """
        if isinstance(message, Apply):
            self._track(message, answer)
        if self._traces():
            message = self._with_context(message)
        connection, latest = self._connection, self._latest
        if self._waiting_bytes + (latest.unsent if latest is not None else 0) > MAX_UNSENT:
            answer.fail(_too_many(message, self.node))
            return
        if connection is None:
            with self._lock:
                connection = self._connection
                if connection is None and not self.actor_stopped.happened:
                    self._keep(message, answer, new=True)
                    return
            if connection is None:
                answer.fail(self._stopped(message))
                return
        connection.ask(message, answer, at_once)

    def ask(self, message: Any, answer: LightFuture, timeout: float) -> float:
        """Send a request for a thread that waits up to `timeout` seconds.

        If the node has answered all earlier requests, the thread uses the direct connection and reads the answer itself.
        Otherwise it uses the shared connection, so that the new request can't overtake the earlier ones.

        Returns:
            The seconds of `timeout` that are left.
        """
        traces = self._traces()  # first, because it may send a request
        connection, direct, until = self._connection, self._direct, time.monotonic() + timeout
        if connection is not None and direct is not None and not connection.busy:
            if isinstance(message, Apply):
                self._track(message, answer)
            traced = self._with_context(message) if traces else message
            if direct.ask(traced, answer, timeout):
                return max(0.0, until - time.monotonic())
        self.request(message, answer, at_once=True)
        return timeout

    def _keep(self, message: Any, answer: LightFuture, new: bool) -> None:
        """Keep a request for the next node. The caller holds the lock."""
        sent = not new and not _harmless(_untraced(message))
        request = _Waiting(message, answer, time.monotonic() + self._timeout(message), sent, new, _memory(message))
        bisect.insort(self._waiting, request, key=lambda each: each.new)  # those of a lost connection are older than the new ones
        self._waiting_bytes += request.size

    def _track(self, command: Apply, answer: LightFuture) -> None:
        """Record the log position before a command.

        A restarted node searches for the command from there.
        """
        shared = isinstance(command, StateCommand)
        if shared or not command.again:
            command.after = self._last_command if shared else self._last_applied
        answer.on_done(partial(self._command_answered, shared, answer))

    def _command_answered(self, shared: bool, answer: LightFuture) -> None:
        if answer.error is None and shared:
            self._last_command = answer.get().index or self._last_command  # 0: a batch had no effect
        elif answer.error is None:
            self._last_applied = answer.get().index

    def tell(self, message: Any) -> None:
        """Send a request whose answer nobody reads, and log its failure.

        Any thread may call this.
        """
        answer = LightFuture()
        answer.on_done(partial(self._told, type(message), answer))
        self.request(message, answer)

    def _told(self, kind: type, answer: LightFuture) -> None:
        if answer.error is None:
            return
        if kind in (Publish, PublishMany):
            reason = f"told_{type(answer.error).__name__}"
            with self._lock:
                self._failed_tells[reason] = self._failed_tells.get(reason, 0) + 1
        if (held := self._unheard.held_back((kind, type(answer.error)))) is not None:
            self.log.warning("a %s sent with tell failed: %s%s", kind.__name__, describe(answer.error), not_logged(held))

    def _report_losses(self, connection: Connection) -> None:
        """Report losses that only this process has noticed, for the node's metrics."""
        with self._lock:
            lost, self._failed_tells = self._failed_tells, {}
        if lost:
            connection.tell(telemetry.Losses(publishes=lost))
        if self._events_came:
            self._events_came = False
            self.when_done(self._events.ask(GetMissed(), block=False), partial(self._report_missed, connection))

    def _report_missed(self, connection: Connection, answer: LightFuture) -> None:
        missed = answer.get(timeout=0) if answer.error is None else self._missed
        if missed > self._missed:
            connection.tell(telemetry.Losses(events=missed - self._missed))
            self._missed = missed

    def _stopped(self, message: Any) -> pykka.ActorDeadError:
        return pykka.ActorDeadError(f"the node {self.node} was stopped before it got the {type(_untraced(message)).__name__}")

    def _unknown_outcome(self, message: Any) -> CoterieError:
        return Indeterminate(f"{type(_untraced(message)).__name__}: {self._ended()} before it answered; the request may have taken effect")

    def _repeated(self, message: Any, attempt: LightFuture, answer: LightFuture) -> None:
        """Pass on the answer to a request that an earlier node may have carried out."""
        if isinstance(attempt.error, _REFUSALS):
            answer.fail(Indeterminate(f"{self._unknown_outcome(message)}. The next attempt failed: {describe(attempt.error)}"))
        else:
            attempt.pass_to(answer)

    def _ended(self) -> str:
        return f"the process of node {self.node} ended"

    def _not_running(self) -> str:
        return f"the node {self.node} is not running"

    def _traces(self) -> bool:
        """Return whether the application has a tracer provider.

        The application may set one at any time. The node learns of it before the next request.
        """
        now = time.monotonic()
        if now >= self._tracer_at:  # the check takes longer than the rest of a publish here
            self._tracer_at = now + TRACER_INTERVAL
            TRACING.refresh()
        if TRACING.on and not self._traced and (connection := self._latest) is not None:
            connection.ask(StartTracing(), LightFuture())  # until the answer, no request overtakes it on the direct connection
            self._traced = True
        return TRACING.on

    def _with_context(self, message: Any) -> Any:
        """Add the current span, so that the node's spans belong to it."""
        context = current_context()
        # A `StateCommand` has no span. Inside `Traced`, an older node would refuse a `StateBatch` with the wrong error.
        return Traced(message, context) if context is not None and not isinstance(message, StateCommand) else message

    def _timeout(self, message: Any) -> float:
        return timeout_of(_untraced(message), self.config.request_timeout)

    def on_receive(self, message: SharedNodeMessage) -> Any:
        if isinstance(message, _Lost):
            return self._lost(*message)
        if isinstance(message, HandlerEnded):
            if (ended := self.handlers.withdraw(message.number)) is not None:
                self.log.warning("the handler actor %s has stopped; register another one", ended.ref.actor_class.__name__)
            return None
        if isinstance(message, RegisterHandler):
            self._register(message, self.reply_to or LightFuture())
            return LATER
        if isinstance(message, (WatchMap, WatchOwned, StopWatch)):
            return self._watches.update(message)
        return self._events.ask(message)  # Subscribe

    def flush(self) -> None:
        # Other threads add requests without a message to this actor.
        self._check_at = min(self._check_at, time.monotonic() + (AGE_INTERVAL if self._connection is not None else EXPIRE_INTERVAL))
        self.wake_at(self._next_time())

    def _next_time(self) -> float:
        return self._check_at if self._connect_at is None else min(self._check_at, self._connect_at)

    def on_wake(self, now: float) -> None:
        if self._connect_at is not None and self._connect_at <= now:
            self._connect_at = None
            self._connect()
        if now < self._check_at:
            return
        self._check_at = math.inf
        if self._latest is not None and now >= self._age_at:
            self._age_at = now + AGE_INTERVAL
            self._expire(self._latest)
            self._report_losses(self._latest)
            if self._direct is not None:
                self._direct.expire()
            if self._direct is None or self._direct.closed:  # an error of a signal handler may have interrupted a request
                self._direct = self._connect_directly()
        with self._lock:
            late = [request for request in self._waiting if request.until <= now]
            self._waiting = [request for request in self._waiting if request.until > now]
            self._waiting_bytes -= sum(request.size for request in late)
        for request in late:
            kind = Indeterminate if request.sent else NoQuorum
            outcome = "it may have taken effect" if request.sent else "it was not carried out"
            request.answer.fail(
                kind(f"{type(_untraced(request.message)).__name__}: {self._not_running()}: {outcome}; {self._failure or 'it is starting'}")
            )

    def _expire(self, connection: Connection) -> None:
        """Fail requests that are long overdue because the node's process hangs.

        Their age is counted in calls of this method, so a pause of this process doesn't count.
        After such a pause, the answers may be waiting in the socket.
        """
        before, self._ages = self._ages, {}
        for number, (message, answer) in connection.unanswered().items():
            age, timeout = before.get(number, 0.0) + AGE_INTERVAL, self._timeout(message)
            if age < timeout + 2 * GRACE:
                self._ages[number] = age
            elif connection.give_up(number):
                answer.fail(no_answer(message, timeout))

    # -- the connection -------------------------------------------------------------------------------------------------------

    def _connect(self) -> None:
        """Connect in another thread, since the start of a node can take long."""
        self._attempt = run_in_thread(f"{self.node}/connect", self._greet)
        self.when_done(self._attempt, self._connected)

    def _greet(self) -> tuple[Connection, Welcome, DirectConnection | None]:
        """Find a node that accepts this process.

        A node that is ending accepts none, and closes the connection at its end.
        """
        problem: BaseException | None = None
        for _ in range(GREETINGS):
            sock, failure = self._find_node()
            connection = Connection(sock, f"{self.node}/node", self._respond, self._closed)
            connection.start()
            welcome = LightFuture()
            settings = {"node_id": self.node} if self._guest else node_settings(self.config)
            level, reloader = logging.getLogger("coterie").getEffectiveLevel(), development.reloader() if self.config.development else 0
            guest = self._guest or not self.config.worker
            connection.ask(Hello(__version__, os.getpid(), settings, level, self.process, True, failure, guest, reloader), welcome)
            try:
                return connection, welcome.get(timeout=GREET_TIMEOUT), self._connect_directly()
            except (Unreachable, pykka.ActorDeadError) as error:
                connection.close()
                problem = error
                time.sleep(RETRY_PAUSE)
            except pykka.Timeout:
                connection.close()
                raise Unreachable(f"the node {self.node} runs, but did not answer within {GREET_TIMEOUT:g} s; restart it") from None
            except BaseException:
                connection.close()
                raise
        raise Unreachable(f"cannot connect to the node {self.node}: {problem}; see {OUTPUT} in its data_dir")

    def _find_node(self) -> tuple[socket.socket, str]:
        """Connect to the node, or start it, if need be with the last node's settings.

        Returns:
            The socket, and why no node started with the settings of this process, or "".
        """
        if self._working is not None and self.may_start and not self.config.worker:
            until = time.monotonic() + GUEST_PAUSE
            while time.monotonic() < until:
                with contextlib.suppress(Unreachable):
                    return connect_or_start(self.config, may_start=False), ""
                time.sleep(RETRY_PAUSE)
            if not self._requested:  # an operator restarts a node to apply new settings, and the service may have only guests
                return connect_or_start(self._with_settings(self._working)), ""
        try:
            return connect_or_start(self.config, self.may_start), ""
        except (ConfigError, BindFailed, StorageError) as error:
            if self._working is not None:
                with contextlib.suppress(CoterieError):  # then the settings are not the cause
                    return connect_or_start(self._with_settings(self._working), self.may_start), str(error)
            raise

    def _with_settings(self, of_node: dict[str, Any]) -> Config:
        known = {name: of_node.get(name, value) for name, value in node_settings(self.config).items() if name != "data_dir"}
        return attrs.evolve(self.config, **known)

    def _connect_directly(self) -> DirectConnection | None:
        """Open a second connection to the node.

        Returns None if that fails, because the connection is optional.
        """
        if green.patcher():  # greenlets don't compete for the GIL, and their sockets ignore the kernel's timeouts
            return None
        try:
            sock = connect(Path(self.config.data_dir))
        except (OSError, StorageError):
            return None
        return DirectConnection(sock, self._closed) if sock is not None else None

    def _closed(self, connection: Connection | DirectConnection, unanswered: Unanswered) -> None:
        """Handle the end of a connection. Runs in the connection's thread."""
        greetings = [answer for message, answer in unanswered if isinstance(message, (Hello, ClientHello))]
        for answer in greetings:
            answer.fail(Unreachable(f"the node {self.node} has ended"))
        if not greetings and not self.ref.send(_Lost(connection, unanswered)):
            for message, answer in unanswered:
                if not answer.done:
                    answer.fail(self._unknown_outcome(message))

    def _connected(self, attempt: LightFuture) -> None:
        self._attempt = None
        if attempt.error is not None:
            self._failure = attempt.error
            if not self.started.done and not self._forked:
                self.started.fail(attempt.error)
                return
            if (held := self._unreached.held_back(str(attempt.error))) is not None:
                self._warn_unreached(f"{attempt.error}; trying again{not_logged(held)}")
            self._connect_later()
            return
        self._failure = None
        connection, direct = self._welcomed(attempt.get())
        self._connected_at = time.monotonic()
        if self._direct is not None:
            self._direct.close()
        self._latest, self._direct, self._traced, self._ages = connection, direct, False, {}
        self._tracer_at = 0.0
        self._traces()  # also for a process that sends no requests
        self._watches.open_all(connection)
        registered = self.handlers.offer_all(connection)
        if self._forked and not self.started.done:  # a child sends requests before its handlers have started
            registered.append(self.started)
        if registered:  # the node can't answer some requests without the handlers, and a new one would miss the records
            self.when_done(gather(registered), lambda _: self._send_waiting(connection))
        else:
            self._send_waiting(connection)
        if connection.closed:  # its `_Lost` may have arrived before this
            self.ref.send(_Lost(connection, ()))
        if not self.started.done:
            self._start_handlers()

    def _warn_unreached(self, why: str) -> None:
        self.log.warning("the node %s can't be reached: %s", self.node, why)

    def _welcomed(self, greeted: Any) -> tuple[Connection, DirectConnection | None]:
        """Process the result of `_greet`. Returns its connections."""
        connection, welcome, direct = greeted
        self.addresses, self.may_start = welcome.addresses, not (welcome.persistent or self._guest)
        remedy = (
            "restart it" if welcome.persistent else f"run `clusterctl restart --data {self.config.data_dir}`, or stop the older processes"
        )
        if welcome.version != __version__:
            self.log.warning("the node %s runs version %s, and this process %s; %s", self.node, welcome.version, __version__, remedy)
        self._working, self._requested = welcome.settings, False
        if welcome.problem:
            self.log.error(
                "the node %s keeps its settings, because it can't start with those of this process: %s", self.node, welcome.problem
            )
        elif welcome.differing and not self.config.worker:
            self.log.warning("the node %s keeps its %s, because this process has worker=False", self.node, ", ".join(welcome.differing))
        elif welcome.differing:
            names = ", ".join(welcome.differing)
            self.log.warning("the node %s runs with another configuration than this process: %s; %s", self.node, names, remedy)
        presence.announce(Path(self.config.data_dir), self.process)
        return connection, direct

    def _send_waiting(self, connection: Connection) -> None:
        """Send the waiting requests, and then use the connection for new ones."""
        while True:
            with self._lock:
                if self._leaving or connection is not self._latest:
                    return
                waiting, self._waiting, self._waiting_bytes = self._waiting, [], 0
                if not waiting:
                    self._connection = connection
                    return
            for request in waiting:
                answer, inner = request.answer, _untraced(request.message)
                if request.new and isinstance(inner, StateCommand):
                    inner.after = self._last_command
                # The node keeps the outcome of a `StateCommand` open itself. An older node may refuse a `StateBatch`.
                if request.sent and inner.__class__ is not StateCommand:
                    answer = LightFuture()
                    answer.on_done(partial(self._repeated, inner, answer, request.answer))
                connection.ask(_with_timeout(request.message, max(0.001, request.until - time.monotonic())), answer)

    def _connect_later(self) -> None:
        self._connect_at = time.monotonic() + self._pause
        self._pause = min(2 * self._pause, LAST_PAUSE)

    def _lost(self, connection: Connection | DirectConnection, unanswered: Unanswered) -> None:
        """Keep requests that may be repeated for the next node, and report the others."""
        failed = []
        if connection is self._latest:
            self._watches.mark_stale()
        with self._lock:
            if connection is self._latest:
                self._connection, self._latest, self._leaving = None, None, False
                self._last_command = self._last_applied = 0  # the next node may have a shorter log, from a backup
                self._events.send(ForgetState())
                if time.monotonic() > self._connected_at + STABLE:
                    self._pause = FIRST_PAUSE
                self._connect_later()
            for message, answer in unanswered:
                request = _untraced(message)
                if isinstance(request, Apply):
                    request.again = True
                if _repeatable(request):
                    self._keep(message, answer, new=False)
                else:
                    failed.append((request, answer))
        if self._connection is not None:  # another one, since this message came late
            self._send_waiting(self._connection)
        for request, answer in failed:
            if isinstance(request, (OfferHandler, OpenWatch, CloseWatch)):
                answer.set(True)  # the next node gets the current handlers and watches anyway
            else:
                answer.fail(self._unknown_outcome(request))

    def _all_answered(self) -> LightFuture:
        """Return a future that resolves when the node has answered all open requests."""
        connection, direct = self._latest, self._direct
        requests = [*connection.unanswered().values()] if connection is not None else []
        requests += direct.unanswered() if direct is not None else ()
        return gather([answer for _, answer in requests])

    # -- the application's handlers -------------------------------------------------------------------------------------------

    def _register(self, message: RegisterHandler, answer: LightFuture) -> None:
        self.handlers.register(message, answer)

    def _start_handlers(self) -> None:
        """Start and register the handlers of `config`, and then resolve `started`."""
        registered = []
        try:
            for handler, ours in start_handlers(self.config.app_handlers):
                if ours:
                    self.own_actors.append(handler)
                elif self._forked and handler.started_before_fork:
                    self.log.warning(
                        "%s does not run in this process, because it was started before the fork; pass its class or an object to Cluster instead",
                        handler.actor_class.__name__,
                    )
                    continue
                registered.append(LightFuture())
                self._register(RegisterHandler(handler), registered[-1])
        except Exception as error:
            if self._forked:
                self.log.error("the handlers of this process did not start: %s", describe(error), exc_info=error)
            self.started.fail(error)
            return
        gather(registered).pass_to(self.started)

    def _respond(self, message: Any, reply: LightFuture) -> Any:
        """Answer the node. Runs in the connection's thread."""
        if isinstance(message, Event):
            self._events.send(Emit(message))
            self._events_came = True
            return None
        if isinstance(message, telemetry.Logged):
            return telemetry.log(message)
        if isinstance(message, telemetry.Spanned):
            return telemetry.export(message)
        if isinstance(message, Leaving):
            with self._lock:  # requests wait until the connection has ended, and another node runs
                self._connection, self._leaving, self._requested = None, True, message.requested
            self._all_answered().pass_to(reply)
            return LATER
        if isinstance(message, CallWatch):
            return self._watches.call(message, reply)
        assert isinstance(message, CallHandler)
        self._traces()
        return self.handlers.call(message, reply)


def timeout_of(message: Any, default: float) -> float:
    """Return the seconds that a request may take.

    The node refuses an invalid value at once.
    """
    limit = getattr(message, "timeout", None)
    return limit if isinstance(limit, (int, float)) and 0 < limit <= LONGEST else default


def _untraced(message: Any) -> Any:
    return message.message if isinstance(message, Traced) else message


def _with_timeout(message: Any, timeout: float) -> Any:
    if isinstance(message, Traced):
        return Traced(_with_timeout(message.message, timeout), message.context)
    return attrs.evolve(message, timeout=timeout) if hasattr(message, "timeout") else message


def _memory(message: Any) -> int:
    """Estimate the bytes of a request, which the node has not checked yet."""
    request = _untraced(message)
    data, headers = getattr(request, "data", b""), getattr(request, "headers", None)
    parts = [*(data if isinstance(data, list) else [data]), *(getattr(request, name, "") for name in ("topic", "op", "message_id"))]
    if isinstance(headers, dict):
        parts += [*headers, *headers.values()]
    return MESSAGE_BYTES + sum(len(part) for part in parts if isinstance(part, (str, bytes, bytearray, memoryview)))


def _too_many(message: Any, node: str) -> Overloaded:
    return Overloaded(
        f"{type(_untraced(message)).__name__} was not carried out: {MAX_UNSENT >> 20} MiB of requests already wait for the node {node}. "
        "Send fewer requests at once, and check the node with `clusterctl status`",
        reason="queue_full",
    )


def _harmless(message: Any) -> bool:
    return isinstance(message, (Status, Read, DeadLetters, GetFailure))


def _repeatable(message: Any) -> bool:
    """Return whether it is safe to send the request again."""
    return (
        _harmless(message)
        or (isinstance(message, Publish) and message.message_id is not None)
        or (isinstance(message, Apply) and message.session is not None)
    )


def no_answer(message: Any, timeout: float) -> DeadlineExceeded:
    return DeadlineExceeded(f"{type(_untraced(message)).__name__}: no answer within {timeout:g} s; it may still take effect")


# -- tools, which are not part of the service -------------------------------------------------------------------------------------


def ask_node(directory: Path, message: Any, timeout: float) -> Any:
    """Ask the node of a data directory, without being part of its service.

    Raises Unreachable, and the errors of the request.
    """
    sock, answer = connect(directory), LightFuture()
    if sock is None:
        raise Unreachable(f"no node serves {str(directory)!r}; give the data directory of a running node on this machine")

    def closed(connection: Connection, unanswered: Unanswered) -> None:
        for _, future in unanswered:
            future.fail(Unreachable(f"the node of {str(directory)!r} has ended"))

    connection = Connection(sock, "coterie/ask-node", lambda message, reply: None, closed)
    connection.start()
    try:
        connection.ask(message, answer)
        return answer.get(timeout=timeout)
    except (pykka.Timeout, pykka.ActorDeadError) as error:
        raise Unreachable(f"the node of {str(directory)!r} did not answer: {error}") from None
    finally:
        if isinstance(message, Restart) and answer.done and answer.error is None:
            connection.wait_closed(STOP_TIMEOUT)
        connection.close()


@contextlib.contextmanager
def replacing(directory: Path) -> Iterator[None]:
    """End the node that a service has started in a data directory.

    The service can't start another node during the `with` block. Afterwards, it uses whichever node is running.
    """
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError, CoterieError):  # there is none, something else runs it, or the start will report the problem
            stack.callback(unlock, lock_directory(directory))
            ask_node(directory, Restart(), GREET_TIMEOUT)
        yield
