"""The connection to one process of the service, and the routes of its requests.

Frequent requests go straight to their actors. `server.ServiceServer` answers those that concern the process itself.
"""

from __future__ import annotations

import itertools
import socket
import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import attrs
import pykka

from coterie.actors.errors import CoterieError, HandlerFailed, Indeterminate
from coterie.actors.handler_messages import (
    HandleRead,
    HandleWrite,
    LeadershipCheck,
)
from coterie.actors.messages import Publish
from coterie.actors.replication.publish_run import PublishRun
from coterie.actors.runtime import LATER, LightFuture, Ref, run_in_thread
from coterie.actors.tracing import Traced
from coterie.mesh.broadcasts.messages import LIVE_REQUESTS, MAX_QUEUED, Listen, LiveMessage, LiveMissed, StopListening
from coterie.mesh.cache.messages import CacheChange, CacheRead
from coterie.node.ipc.connection import Connection, Unanswered
from coterie.node.ipc.messages import (
    CallHandler,
    CallWatch,
    CloseWatch,
    ConfirmLeadership,
    Detach,
    Ending,
    GetAccess,
    Hello,
    OfferHandler,
    OpenMirror,
    OpenWatch,
    Restart,
    StartTracing,
)
from coterie.node.ipc.telemetry import Losses, forward_spans
from coterie.node.messages import CheckTracer
from coterie.node.reference import ClusterRef
from coterie.state.core import reads_tables_at_once
from coterie.state.messages import STATE_COMMANDS, StateRead, StopWatch

_FOR_SERVER: Final = frozenset({Hello, OfferHandler, Restart, Detach, Ending, GetAccess, OpenMirror})
_FOR_STATE: Final = frozenset({*STATE_COMMANDS, StateRead})

ForServer = Hello | OfferHandler | Restart | Detach | Ending | GetAccess | OpenMirror


class Received(NamedTuple):
    """A message of a process that the server answers itself."""

    process: ServiceProcess
    message: ForServer


class Closed(NamedTuple):
    process: ServiceProcess
    unanswered: Unanswered


class ServiceProcess:
    """One process of the service, as the node sees it.

    Its methods may run in any thread.
    """

    def __init__(self, sock: socket.socket, name: str, node: ClusterRef, server: Ref[Any]) -> None:
        self._node, self._server = node, server
        self.sock = sock
        self.mirror_reader: int | None = None  # This is the process's number as a reader of the cache's mirror. See `Welcome`.
        self._checks: dict[int, LeadershipCheck] = {}
        self._watchers: dict[int, _Watcher] = {}
        self._numbers = itertools.count(1)
        self.connection = self._connect(sock, name, lambda: node.refused_connections.labels("garbage").inc())

    def _connect(self, sock: socket.socket, name: str, on_garbage: Callable[[], object]) -> Connection:
        return Connection(sock, name, self._respond, lambda _, unanswered: self._server.send(Closed(self, unanswered)), on_garbage)

    def is_alive(self) -> bool:
        return not self.connection.closed

    def call(self, handler: int, message: Any, answer: LightFuture) -> None:
        """Send a message to a handler of this process."""
        check = 0
        if isinstance(message, HandleRead) and message.leadership is not None:
            check = next(self._numbers)
            self._checks[check] = message.leadership
            message = attrs.evolve(message, leadership=None)
            answer.on_done(lambda: self._checks.pop(check, None))
        self.connection.ask(CallHandler(handler, message, check), answer, at_once=True)

    def _respond(self, message: Any, reply: LightFuture) -> Any:
        kind = message.__class__
        publisher = self._node.publisher
        if (kind is PublishRun or kind is Publish) and isinstance(publisher, Ref):
            if self.connection.alone:
                publisher.run_for(message, reply)
            else:
                # Publishes that arrive together go through the inbox, so that one log entry takes all of them.
                publisher.ask_for(message, reply)
        elif kind is PublishRun:
            return None  # The run is declined while publishes are traced, so each publish comes alone.
        elif kind in _FOR_STATE and (state := self._node.state) is not None and not state.actor_stopped.happened:
            if self.connection.alone and not (kind is StateRead and reads_tables_at_once(message)):
                state.run_for(message, reply, may_block=False)  # The other requests of the process must not wait for a disk.
            else:
                state.ask_for(message, reply)
        elif kind in LIVE_REQUESTS and (live := self._node.live) is not None:
            if kind is Listen or kind is StopListening:
                message.receiver = self
            live.run_for(message, reply)
        elif (kind is CacheRead or kind is CacheChange) and self._node.cache is not None and (cache := self._node.cache.actor):
            cache.request(message, reply)
        else:
            return self._respond_elsewhere(message, reply)
        return LATER

    def _respond_elsewhere(self, message: Any, reply: LightFuture) -> Any:
        """Respond to a request that no actor handles in this thread."""
        kind = message.__class__
        if kind is ConfirmLeadership:
            check = self._checks.get(message.check)
            if check is None:
                raise HandlerFailed("the write has ended, or the node has given it up")
            run_in_thread("leadership-check", check.confirm).pass_to(reply)  # The check runs in a thread, because it may wait for a quorum.
        elif kind is OpenWatch:
            watcher = self._watchers[message.number] = _Watcher(self.connection, message.number)
            self._node.ask(attrs.evolve(message.request, ref=watcher), block=False).pass_to(reply)
        elif kind is CloseWatch:
            self._node.ask(StopWatch(self._watchers.pop(message.number, None)), block=False).pass_to(reply)
        elif kind is Losses:
            for reason, count in message.publishes.items():
                self._node.metrics.dropped(reason, count)
            self._node.metrics.events_missed_elsewhere(message.events)
        elif kind is StartTracing:
            return self._start_tracing()
        elif kind in _FOR_SERVER:
            self._server.ask_for(Received(self, message), reply)
        elif kind is Traced:
            with message.attached() as inner:
                self._node.ask(inner, block=False).pass_to(reply)
        else:
            self._node.ask(message, block=False).pass_to(reply)
        return LATER

    def deliver(self, message: LiveMessage | LiveMissed) -> bool:
        """Send a broadcast to this process, unless too much waits for it."""
        if self.connection.unsent > MAX_QUEUED:
            return False
        # Only a local process gets the time of sending. A paused client loses its connection instead.
        if self.connection.local and isinstance(message, LiveMessage):
            message = LiveMessage(message.name, message.data, message.sender, message.number, time.time())
        self.connection.tell(message, at_once=True)
        return True

    def end(self, error: CoterieError) -> None:
        """Do nothing, because the process listens again at the next node."""

    def stop_listening(self) -> None:
        """Forget the listeners of this process, whose connection has ended."""
        if self._node.live is not None:
            self._node.live.send(StopListening(None, self))

    def _start_tracing(self) -> bool:
        """Trace the node before this thread reads the next request of the process."""
        if (server := self._server.actor) is not None:
            try:
                forward_spans(server.forward)
            except ImportError as error:
                # The import can fail this late, because most nodes never trace, and don't import the SDK at their start.
                server.log.warning("this node can't record spans: %s; if a deploy has replaced its files, run `coterie restart`", error)
            self._node.ask(CheckTracer())
        return True


class _Watcher:
    """A proxy for an actor in another process that watches the shared state."""

    def __init__(self, connection: Connection, number: int) -> None:
        self._connection, self._number = connection, number

    def ask(self, message: Any, block: bool = False) -> LightFuture:
        answer = LightFuture()
        self._connection.ask(CallWatch(self._number, message), answer, at_once=True)
        return answer

    def tell(self, message: Any) -> None:
        self._connection.tell(CallWatch(self._number, message), at_once=True)

    def is_alive(self) -> bool:
        return not self._connection.closed


def fail_calls(unanswered: Unanswered) -> None:
    """Fail the requests that an ended process left unanswered."""
    for request, answer in unanswered:
        if answer.done:
            continue
        if isinstance(request, CallHandler) and isinstance(request.message, HandleWrite):
            answer.fail(Indeterminate(f"the process that handled the write {request.message.op!r} has ended; it may have taken effect"))
        else:
            answer.fail(pykka.ActorDeadError("the process of the handler has ended"))
