"""The handlers, watches and listeners that a shared node calls.

The node knows each of them by a number. They outlive the node, so `Session` announces them again on each new connection.
The `call` methods run in the connection's thread, and the others in the thread of `Session`.
"""

from __future__ import annotations

import itertools
import time
import weakref
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, Never

import attrs
import pykka

from coterie.actors.errors import AccessDenied, CoterieError, HandlerFailed, InvalidRequest, Overloaded
from coterie.actors.handler import ObjectHandler
from coterie.actors.handler_messages import BeginRecords, Deliver, Delivered, RestoreCommands
from coterie.actors.handler_registration import complete
from coterie.actors.messages import RegisterHandler
from coterie.actors.runtime import LATER, LightFuture, Ref
from coterie.actors.state_file import StateFile
from coterie.mesh.broadcasts.messages import EVERY_NAME, NAMES_AT_ONCE, Listen, LiveMessage, LiveMissed, Receiver, StopListening
from coterie.node.ipc.connection import Connection
from coterie.node.ipc.messages import (
    CallHandler,
    CallWatch,
    CloseWatch,
    ConfirmLeadership,
    OfferHandler,
    OpenWatch,
)
from coterie.state.messages import MapChanges, MapsConfirmed, StopWatch, TaskChanges, WatchMap, WatchOwned
from coterie.transport.logs import Log

LOG: Final = Log("coterie.cluster")
CONFIRM_TIMEOUT: Final = 10.0  # A confirmation may take this many seconds. The node itself waits less long.

Positions = dict[str | None, dict[str, int]]  # `Positions` maps the name of a handler to its next record in each topic.
CurrentConnection = Callable[[], Connection | None]  # The function returns None while there is no node.


class HandlerEnded(NamedTuple):
    """The application has stopped a handler actor that is registered.

    number: The handler's number, as sent to the node in `OfferHandler`.
    """

    number: int


_all: Final[list[weakref.ref[Handlers]]] = []  # This is a list, because a list can be copied safely while other threads change it.


class Handlers:
    """The handlers that this process offers to the node.

    Args:
        owner: The actor that calls `withdraw` for a handler that has stopped.
        inherited: The `positions` of the parent process.
        directory: The real path of the node's data directory.

    Attributes:
        moves: Whether the next node may be another one, which may lag.
        clock_ahead: Seconds by which the node's wall clock is ahead, at least.
    """

    def __init__(self, connection: CurrentConnection, owner: Ref[HandlerEnded], inherited: Positions, directory: str) -> None:
        self._connection, self._owner, self._directory = connection, owner, directory
        _all.append(weakref.ref(self, _all.remove))
        self._handlers: dict[int, RegisterHandler] = {}  # The key is the number by which the node knows the handler.
        self._last = 0
        # For handlers with `each="process"`, this maps the handler's number to its next record in each topic.
        self._seen: dict[int, dict[str, int]] = {}
        # This maps the number of each handler that no node has called yet to the time of its registration.
        self._since: dict[int, float] = {}
        self._inherited = inherited  # These are the inherited positions of handlers that this process has not registered yet.
        # If `moves` is true, this maps a handler's number and a topic to the answer to the latest `Deliver`.
        self._delivering: dict[tuple[int, str], LightFuture] = {}
        # For these pairs of handler number and topic, the next record may have become a dead letter.
        self._failed: set[tuple[int, str]] = set()
        self.moves, self.clock_ahead = False, 0.0

    def register(self, message: RegisterHandler, answer: LightFuture) -> None:
        """Add a handler, which replaces one with the same name. Raises InvalidRequest."""
        message = complete(message)
        if self.moves and message.each == "node":
            what = f"the function or handler {message.name!r}" if message.name else "the main handler"
            raise InvalidRequest(
                f'{what} has each="node", but this process is a client and has no node. '
                'Use each="process" or each="cluster", set COTERIE_DATA to run a node here, or set COTERIE_WORKER=false to run no functions'
            )
        self._warn_if_shadowed(message)
        for number in [number for number, before in self._handlers.items() if before.name == message.name]:
            del self._handlers[number]
            self._seen.pop(number, None)
            self._since.pop(number, None)
        self._last += 1
        self._handlers[self._last], self._since[self._last] = message, time.time()
        seen = self._inherited.pop(message.name, None)
        if seen is not None and message.ref.actor_class is ObjectHandler:
            # The inherited object has processed the records before these positions, but not the later ones.
            self._seen[self._last] = dict(seen)
        if (connection := self._connection()) is not None:
            self._offer(connection, self._last, answer)
        else:
            answer.set(True)

    def _warn_if_shadowed(self, new: RegisterHandler) -> None:
        """Warn if another cluster object of this process has a handler of this name.

        The node takes the two objects for two processes, and keeps using the first. That happens when a notebook runs a cell again.
        """
        for other in (found() for found in tuple(_all)):
            if other is None or other is self or other._directory != self._directory or new.each == "process":
                continue
            running = other._owner.is_alive() and not other._owner.started_before_fork
            if running and any(
                old.name == new.name and old.each == "node" and old.ref.is_alive() for old in tuple(other._handlers.values())
            ):
                LOG.warning(
                    "another cluster object of this process already has %s, so the new one gets no records; stop() the earlier object",
                    f"the handler {new.name!r}" if new.name else "a main handler",
                )
                return

    def withdraw(self, number: int) -> RegisterHandler | None:
        """Let another process take over.

        Returns the handler's registration if the node still had it.
        """
        ended, connection = self._handlers.pop(number, None), self._connection()
        if ended is None or connection is None:
            return None
        connection.ask(OfferHandler(number, attrs.evolve(ended, ref=None), None), LightFuture())
        return ended

    def offer_all(self, connection: Connection) -> list[LightFuture]:
        """Offer all handlers to a new node. Returns the futures of its answers."""
        answers = [LightFuture() for _ in self._handlers]
        for number, answer in zip(self._handlers, answers, strict=True):
            # The time of registration is sent along, in case no earlier node has stored where the handler begins.
            self._offer(connection, number, answer, self._since.get(number))
        return answers

    def _offer(self, connection: Connection, number: int, answer: LightFuture, since: float | None = None) -> None:
        handler = self._handlers[number]
        support = getattr(handler.ref.actor, "command_support", None)
        seen = dict(self._seen[number]) if number in self._seen else None
        since = None if since is None else since + self.clock_ahead
        connection.ask(OfferHandler(number, attrs.evolve(handler, ref=None, seen=seen, since=since), support), answer)

    def actors(self) -> list[pykka.ActorRef[pykka.Actor]]:
        """Return the registered handlers. Any thread may call this."""
        return [handler.ref for handler in tuple(self._handlers.values())]

    def positions(self) -> Positions:
        """Return the positions of the objects and functions with `each="process"`.

        A forked child calls this on its copy of this object. It has a copy of their memory too.
        """
        objects = {number: handler.name for number, handler in self._handlers.items() if handler.ref.actor_class is ObjectHandler}
        return self._inherited | {name: self._seen[number] for number, name in objects.items() if number in self._seen}

    def forget_positions(self) -> None:
        """Let the handlers for each process begin again with the oldest records."""
        self._seen = {number: {} for number in self._seen}

    def call(self, message: CallHandler, reply: LightFuture) -> object:
        """Pass a call of the node on to the handler."""
        call, handler = message.message, self._handlers.get(message.number)
        if handler is None:
            raise HandlerFailed("another handler has replaced this one")
        self._since.pop(message.number, None)
        if message.check:
            call = attrs.evolve(call, leadership=_Confirmation(self._connection, message.check))
        if not handler.ref.is_alive():
            self._owner.send(HandlerEnded(message.number))
        if isinstance(call, RestoreCommands):
            if not isinstance(call.chunks, StateFile):
                raise HandlerFailed(f"the state can't be restored: {call.chunks}")
            reply.on_done(call.chunks.close)
        elif isinstance(call, BeginRecords):
            seen = self._seen.setdefault(message.number, {})
            for topic, cursor in call.cursors.items():
                seen[topic] = max(cursor, seen.get(topic, 0))  # The handler may have got records already.
        elif isinstance(call, Deliver) and handler.each == "process" and self.moves:
            self._deliver_in_turn(message.number, handler, call, reply)
            return LATER
        elif isinstance(call, Deliver) and handler.each == "process":
            reply.on_done(partial(self._note_position, message.number, call, reply))
        handler.ref.ask_for(call, reply)  # If the actor has stopped, the reply is an ActorDeadError.
        return LATER

    def _deliver_in_turn(self, number: int, handler: RegisterHandler, call: Deliver, reply: LightFuture) -> None:
        """Deliver after the batch that the previous node has sent, and repeat no record."""
        place, answer, seen = (number, call.topic), LightFuture(), self._seen.setdefault(number, {})

        def deliver() -> None:
            expected = seen.get(call.topic, 0)
            if expected > call.first_seq:
                answer.set(Delivered(min(expected - call.first_seq, sum(len(batch.records) for batch in call.batches()))))
                return
            if 1 < expected < call.first_seq and place not in self._failed:
                text = "the function or handler %r misses records %d to %d of %r, which its node no longer has"
                LOG.warning(text, handler.name, expected, call.first_seq - 1, call.topic)
            handler.ref.ask_for(call, answer)

        def answered() -> None:
            result = Delivered.of(answer)
            seen[call.topic] = max(call.first_seq + result.count, seen.get(call.topic, 0))
            (self._failed.discard if result.error is None else self._failed.add)(place)
            answer.pass_to(reply)

        before, self._delivering[place] = self._delivering.get(place), reply
        answer.on_done(answered)
        if before is None:
            deliver()
        else:
            before.on_done(deliver)

    def _note_position(self, number: int, call: Deliver, answer: LightFuture) -> None:
        """Remember the position of a handler with `each="process"`.

        The handler continues there after a crash of the node.
        """
        self._seen.setdefault(number, {})[call.topic] = call.first_seq + Delivered.of(answer).count


class _Confirmation:
    """The `LeadershipCheck` of a write, which asks the node."""

    def __init__(self, connection: CurrentConnection, check: int) -> None:
        self._connection, self._check = connection, check

    def confirm(self) -> int:
        connection, answer = self._connection(), LightFuture()
        if connection is None:
            raise HandlerFailed("the node has ended; the write did not run")
        connection.ask(ConfirmLeadership(self._check), answer, at_once=True)
        term: int = answer.get(timeout=CONFIRM_TIMEOUT)
        return term


class Watches:
    """The actors of this process that watch the shared state."""

    def __init__(self, connection: CurrentConnection) -> None:
        self._connection = connection
        self._watches: dict[int, WatchMap | WatchOwned] = {}  # The key is the number by which the node knows the watch.
        self._revisions: dict[int, int] = {}  # This maps the number of a map's watch to the revision that its receiver has reached.
        self._numbers: dict[int, list[int]] = {}  # This maps the `id` of a receiver to the numbers of its watches.
        self._heard: set[int] = set()  # The current node has sent changes for the map watches with these numbers.
        self._holders: list[Ref[Never]] = []
        self.moves = False  # This flag means the same as `Handlers.moves`.
        self._last = 0

    def update(self, message: WatchMap | WatchOwned | StopWatch) -> bool:
        """Open or close a watch. Returns True."""
        connection = self._connection()
        if not isinstance(message, StopWatch):
            self._last += 1
            self._watches[self._last] = message
            self._numbers.setdefault(id(message.ref), []).append(self._last)
            if isinstance(message, WatchOwned):
                for ended in [ref for ref in self._holders if not ref.is_alive()]:
                    self.update(StopWatch(ended))
                self._holders = [*(ref for ref in self._holders if ref.is_alive()), message.ref]
            if connection is not None:
                self._open(connection, self._last)
            return True
        for number in self._numbers.pop(id(message.ref), ()):
            del self._watches[number]
            self._revisions.pop(number, None)
            self._heard.discard(number)
            if connection is not None:
                connection.ask(CloseWatch(number), LightFuture())
        return True

    def open_all(self, connection: Connection) -> None:
        """Open all watches on a new node."""
        for number in tuple(self._watches):
            if number in self._watches:
                self._open(connection, number)

    def _open(self, connection: Connection, number: int) -> None:
        watch, opened = self._watches[number], LightFuture()
        if not watch.ref.is_alive():
            self.update(StopWatch(watch.ref))
            return
        if isinstance(watch, WatchMap):
            opened.on_done(lambda: isinstance(opened.error, (AccessDenied, Overloaded)) and watch.ref.refused(opened.error))
            request: WatchMap | WatchOwned = attrs.evolve(watch, ref=None, after=self._revisions.get(number) if self.moves else watch.after)
        else:
            request = attrs.evolve(watch, ref=None, reopens=watch.kind == "task")
        connection.ask(OpenWatch(number, request), opened)

    def _reopen(self, connection: Connection, number: int, watch: WatchOwned) -> None:
        """Get a snapshot, since the node may not hear that the receiver has failed.

        Runs in the receiver's thread. If the snapshot fails too, the node hears that, and pauses or ends the watch.
        """
        connection.ask(CloseWatch(number), LightFuture())
        connection.ask(OpenWatch(number, attrs.evolve(watch, ref=None, reopens=True)), LightFuture())
        if number not in self._watches:  # The watch was closed meanwhile.
            connection.ask(CloseWatch(number), LightFuture())

    def forget_revisions(self) -> None:
        """Let the next node send whole maps."""
        self._revisions = {}

    def holders(self) -> list[Ref[Never]]:
        """Return the actors that may hold items, including those that have stopped."""
        return [*self._holders]

    def mark_stale(self) -> None:
        """Tell the copies of maps that their node has ended."""
        self._heard = set()
        for watch in self._watches.values():
            if isinstance(watch, WatchMap):
                watch.ref.ask(MapChanges(watch.map, (), 0, live=False), block=False)

    def call(self, message: CallWatch, reply: LightFuture) -> object:
        """Pass changes on to the watching actor.

        If the actor has stopped, the node gets an ActorDeadError and ends the watch.
        """
        watch = self._watches.get(message.number)
        if watch is None:
            return None  # The watch is closed, and `CloseWatch` is on its way to the node.
        changes = message.message
        if self.moves and isinstance(changes, MapsConfirmed) and isinstance(watch, WatchMap):
            self._advance(watch.group, changes)
        elif self.moves and isinstance(changes, MapChanges) and not changes.rows:
            self._revisions[message.number] = changes.revision
            self._heard.add(message.number)
            reply.on_done(lambda: reply.error is None or self._revisions.pop(message.number, None))
        elif isinstance(changes, TaskChanges) and not changes.snapshot and (connection := self._connection()) is not None:
            assert isinstance(watch, WatchOwned)
            reply.on_done(lambda: None if reply.error is None else self._reopen(connection, message.number, watch))
        watch.ref.ask_for(changes, reply)
        return LATER

    def _advance(self, group: str, confirmed: MapsConfirmed) -> None:
        """Note the revision of idle maps, so that the next node can continue from it."""
        behind, revisions = set(confirmed.behind), self._revisions
        for number in tuple(self._heard):
            if revisions.get(number, confirmed.revision) < confirmed.revision:
                watch = self._watches.get(number)
                if isinstance(watch, WatchMap) and watch.group == group and watch.map not in behind:
                    revisions[number] = confirmed.revision


class Listeners:
    """The receivers of broadcasts in this process. The node knows them as one.

    Args:
        request: Sends a request to the node, or keeps it until there is one.
    """

    def __init__(self, node: str, request: Callable[[object, LightFuture], None]) -> None:
        self._node, self._request = node, request
        self._receivers: dict[str, tuple[Receiver, ...]] = {}  # The key is the name of the broadcast.
        self._accepted: set[str] = set()  # Some node has accepted these names. The requests for the other names are still under way.
        self._turns = itertools.count()

    def update(self, message: Listen | StopListening, reply: LightFuture) -> None:
        """Add or remove a receiver."""
        if (receiver := message.receiver) is None:
            raise InvalidRequest(f"{type(message).__name__} needs a receiver; use Cluster.listen")
        if isinstance(message, Listen):
            for name in message.names:
                self._receivers[name] = (*self._others(name, receiver), receiver)
            reply.on_done(lambda: self._accepted.update(name for name in message.names if reply.error is None and name in self._receivers))
            self._request(Listen(message.names), reply)
            return
        for name in tuple(self._receivers) if message.name is None else [message.name]:
            if others := self._others(name, receiver):
                self._receivers[name] = others
            elif self._receivers.pop(name, None):
                self._accepted.discard(name)
                self._request(StopListening(name), LightFuture())
        reply.set()

    def _others(self, name: str, receiver: Receiver) -> tuple[Receiver, ...]:
        return tuple(other for other in self._receivers.get(name, ()) if other is not receiver)

    def interrupted(self) -> None:
        """Report the start of a gap, since the next node may be long in coming."""
        self.call(LiveMissed(dict.fromkeys(tuple(self._accepted), 1)))

    def listen_again(self, connection: Connection) -> None:
        """Register all names with a new node."""
        names = tuple(name for name in self._receivers if name in self._accepted)
        for start in range(0, len(names), NAMES_AT_ONCE):
            some, answer = names[start : start + NAMES_AT_ONCE], LightFuture[None]()
            answer.on_done(partial(self._resumed, some, answer))
            connection.ask(Listen(some, again=True), answer)

    def _resumed(self, names: tuple[str, ...], answer: LightFuture[None]) -> None:
        """Report the end of a gap, so that a listener that reloads now misses nothing."""
        if isinstance(answer.error, (AccessDenied, Overloaded, InvalidRequest)):
            self.end(answer.error)
        else:  # After any other error, the names are sent again to the next node.
            self.call(LiveMissed(dict.fromkeys(names, 1)))

    def call(self, message: LiveMessage | LiveMissed) -> None:
        """Pass a message of the node on."""
        if isinstance(message, LiveMessage):
            takers = message.takers(self._receivers.get(message.name, ()), self._turns)
            # A receiver that has just stopped listening may still take the message.
            for receiver in takers if takers or message.sender else self._all():
                receiver.deliver(message)
            return
        for name, count in message.counts.items():
            for receiver in self._all() if name == EVERY_NAME else self._receivers.get(name, ()):
                receiver.deliver(LiveMissed({name: count}))

    def end(self, error: CoterieError) -> None:
        """Tell all receivers that no further message will come."""
        for receiver in self._all():
            receiver.end(error)

    def _all(self) -> set[Receiver]:
        return {receiver for receivers in tuple(self._receivers.values()) for receiver in receivers}
