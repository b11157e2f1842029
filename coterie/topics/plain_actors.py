"""Lets any pykka actor receive records, through a topic function that asks it.

The function's handler stops after the actor's `on_stop`. The node then keeps the records, as for any handler that has stopped.
"""

from __future__ import annotations

import contextlib
import inspect
import threading
import time
from collections.abc import Callable
from typing import Final, Never

import pykka
from pykka._envelope import Envelope
from pykka.messages import ProxyGetAttr

from coterie.actors.errors import InvalidRequest
from coterie.actors.handler import HandlerActor, ObjectHandler, Record
from coterie.actors.handler_messages import Delivered
from coterie.actors.messages import DeadLetter, RegisterHandler
from coterie.actors.pending_publishes import delegated_to
from coterie.actors.runtime import LightFuture, Ref
from coterie.sdk.calls.loop import EventLoop
from coterie.sdk.calls.signatures import name_of
from coterie.sdk.link import Link
from coterie.sdk.shared.keeper import Locks
from coterie.topics.cluster_wide import TurnHandler
from coterie.topics.function import TopicFunction

CHECK_PAUSE: Final = 0.5  # seconds between checks whether the actor has stopped


class _ActorStopped(BaseException):
    """Ends a batch before a record, which the next actor gets."""


class ActorFunction(TopicFunction):
    """The topic function of a registered actor. Raises InvalidRequest."""

    def __init__(self, message: RegisterHandler, loop: EventLoop, grace: float) -> None:
        self.actor = _running_actor(message.ref)
        self.grace = grace
        self.previous: ActorFunction | None = None  # the one that we replace, until our first record
        # The actor's thread, from its first record on. pykka marks an actor as stopped before `on_stop`, so only the thread shows the end.
        self._thread: threading.Thread | None = None
        self._deadline: float | None = None  # the end of the grace period, once that has begun
        self.registered = False  # whether the node delivers the records of this name to our handler
        self._replaced = False  # whether our handler serves another actor now
        self._replacing = threading.Lock()  # the handler either stops with the actor, or passes to the next
        cls = self.actor.actor_class
        name, each, start_at, topics = message.name, message.each, message.start_at, message.topics
        strict = message.strict
        if isinstance(self.actor, Ref) and isinstance(handler := self.actor.actor, HandlerActor):
            name = name or handler.handler_name
            each = each or handler.each
            start_at = start_at or handler.start_at
            topics = topics or handler.handler_topics
            strict = strict and handler.strict is not False
        if not isinstance(topics, str) or not topics:
            raise InvalidRequest(
                f"topics={topics!r:.80}: {self} is no HandlerActor, so it needs topics, as in RegisterHandler(ref, topics='orders.*')"
            )
        if not isinstance(name, str | None):
            raise InvalidRequest(f"name={name!r:.80}: use a string")
        if start_at not in (None, "now", "oldest"):
            raise InvalidRequest(f"start_at={start_at!r:.80}: use 'now' or 'oldest'")
        assert each != "key"  # `Registration` has refused that
        _check_receiver(cls)
        default_name = f"{cls.__name__} on {topics}"
        if each == "cluster" and not name:
            raise InvalidRequest(
                f"{self} needs a `name` with each='cluster', under which its position is stored, so that renaming the class loses no "
                f"records. If it has run with coterie 0.11.0 or earlier, name={default_name!r} keeps its position"
            )
        unfit = "letter" if message.unfit is None else message.unfit
        super().__init__(
            self._ask, topics, name or default_name, each or "node", start_at or "now", loop, None, message.type, strict, unfit
        )
        self.handler_function = cls.__qualname__  # without the module, whose name depends on how it was started
        self._prepare()  # unlike an annotation, the type must be complete now

    def __str__(self) -> str:
        return f"the actor {name_of(self.actor.actor_class)}"

    def _ask(self, data: bytes) -> None:
        """Return once the actor has handled a message, or raise its error."""
        previous, self.previous = self.previous, None
        if previous is not None and not previous.actor.is_alive():
            previous.await_end()
        with delegated_to(self.actor):
            answer = self._send(data)
        timeout = None
        while True:
            alive = self.actor.is_alive()
            try:
                answer.get(timeout=CHECK_PAUSE if alive else 0)
            except pykka.Timeout as error:
                if error is timeout:  # the future keeps this error, so `on_receive` has raised it
                    raise
                if not alive:  # pykka never answers after a SystemExit, or a message that races with the stop
                    raise _ActorStopped from None
                timeout = error
            except pykka.ActorDeadError:
                if self.actor.is_alive():  # the error is about another actor
                    raise
                raise _ActorStopped from None
            else:
                return

    def _send(self, message: object) -> pykka.Future[object]:
        """Ask the actor, and learn its thread from the first answer."""
        if self._thread is None and self.actor.is_alive():
            if not isinstance(self.actor, Ref):
                answer = LightFuture[object]()
                answer.on_done(self._note_thread)
                self.actor.actor_inbox.put(Envelope(message, reply_to=answer))
                return answer
            self._thread = getattr(self.actor.actor, "_actor_thread", None)
        return self.actor.ask(message, block=False)

    def _note_thread(self) -> None:
        self._thread = threading.current_thread()

    def grace_left(self) -> float:
        """Return the rest of the grace period, which begins with the first call."""
        if self._deadline is None:
            self._deadline = time.monotonic() + self.grace
        return max(0.0, self._deadline - time.monotonic())

    def exempt_caller(self) -> None:
        """End the grace period if the actor itself is about to wait for the stop."""
        if self._thread is threading.current_thread():
            self._deadline = 0.0

    def await_end(self) -> None:
        """Wait within the grace period for an actor that is stopping.

        An actor that has got no record has nothing to finish, and with `each="process"`, nobody takes over.
        """
        thread = self._thread
        if thread is None or self.each == "process":
            return
        probe = self.actor.ask(ProxyGetAttr(("actor_urn",)), block=False)  # a stop may still be in its inbox
        while self.actor.is_alive() and (left := self.grace_left()):
            with contextlib.suppress(pykka.Timeout, pykka.ActorDeadError):
                probe.get(timeout=min(left, CHECK_PAUSE))
                return
        while thread.is_alive() and (left := self.grace_left()):
            thread.join(min(left, CHECK_PAUSE))  # `exempt_caller` may end the grace period meanwhile

    def hand_over(self, handler: Ref[Never], successor: ActorFunction) -> bool:
        """Give the running handler to another actor. Returns False if that needs its own.

        A second handler would overlap with the current batch, and with `each="process"` it would skip the backlog.
        """
        same_records = (self.each, self.handler_topics, self.strict) == (successor.each, successor.handler_topics, successor.strict)
        replays = successor.each == "process" and successor.start_at == "oldest"
        running = handler.actor
        if replays or not same_records or not isinstance(running, ActorHandler):  # with `each="cluster"`, the lock keeps the order
            return False
        with self._replacing:
            if not (self.registered and self.actor.is_alive() and handler.is_alive()):
                return False
            running.function = successor
            self._replaced = successor.registered = True
        return True

    def is_replaced(self) -> bool:
        """Return whether `hand_over` has succeeded. Final once the actor has stopped."""
        with self._replacing:
            return self._replaced


class _KeepsRecords(HandlerActor):
    """Stops after its actor, and does not count that as a failed attempt."""

    function: ActorFunction
    on_receive_forwards = True

    def _actor_registry_entry(self) -> None:  # type: ignore[override]
        """Stay out of `stop_all`, which would stop this handler before its actor."""

    def on_start(self) -> None:
        super().on_start()
        self.wake_at(time.monotonic() + CHECK_PAUSE)

    def on_wake(self, now: float) -> None:
        function = self.function
        if function.actor.is_alive() or function.is_replaced():  # pykka announces no stop
            self.wake_at(now + CHECK_PAUSE)
        else:
            self.stop()

    def _stop(self) -> None:
        self._finish_records()
        self.function.await_end()  # once we have stopped, the next actor gets the records
        super()._stop()

    def on_receive(self, message: object) -> object:
        result = super().on_receive(message)
        if isinstance(result, Delivered) and isinstance(result.error, _ActorStopped):
            self._finish_records()
            self.stop()
            return Delivered(result.count)
        return result


class ActorHandler(_KeepsRecords, ObjectHandler):
    """The handler of an actor with `each="node"` or "process"."""

    def __init__(self, function: ActorFunction) -> None:
        super().__init__(function)
        del self.handle_sync, self.handle_dead_letter  # these are bound to the first function
        self.function = function

    def handle_sync(self, topic: str, data: bytes, record: Record) -> None:  # type: ignore[override]
        self._call(ActorFunction.handle_sync, topic, data, record)

    def handle_dead_letter(self, letter: DeadLetter, record: Record) -> None:  # type: ignore[override]
        self._call(ActorFunction.handle_dead_letter, letter, record)

    def _call(self, method: Callable[..., None], *args: object) -> None:
        function = self.function
        try:
            method(function, *args)
        except _ActorStopped:
            if not function.is_replaced():
                raise
            self._call(method, *args)


class ActorTurnHandler(_KeepsRecords, TurnHandler):
    """The handler of an actor with `each="cluster"`."""

    def __init__(self, function: ActorFunction, node: Link, locks: Locks) -> None:
        super().__init__(function, node, locks)
        self.function = function


def _running_actor(given: object) -> pykka.ActorRef[pykka.Actor]:
    ref = given.actor_ref if isinstance(given, pykka.ActorProxy) else given
    if not isinstance(ref, pykka.ActorRef) or not ref.is_alive():
        raise InvalidRequest(f"ref={ref!r:.120} is not a running actor; pass the reference that its start() returned")
    return ref


def _check_receiver(cls: type[pykka.Actor]) -> None:
    """Refuse a class whose records would count as handled without reaching its code."""
    receive = cls.on_receive
    if issubclass(cls, HandlerActor) and receive is HandlerActor.on_receive:
        receive = cls.on_message  # type: ignore[assignment]
    deferred = inspect.iscoroutinefunction(receive) or inspect.isgeneratorfunction(receive) or inspect.isasyncgenfunction(receive)
    if deferred or receive in (pykka.Actor.on_receive, HandlerActor.on_message):
        raise InvalidRequest(f"{cls.__name__} would drop its records; define on_receive as a plain method, without `async` or `yield`")
