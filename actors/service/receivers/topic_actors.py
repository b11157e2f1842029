"""Lets any pykka actor receive records, through a topic function that asks it.

The function's handler stops with the actor. The node then keeps the records, as for any handler that has stopped.
"""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable
from typing import Any, Final, get_origin

import pykka

from coterie.actors.errors import InvalidRequest
from coterie.actors.handler import Delivered, HandlerActor, ObjectHandler, Record
from coterie.actors.messages import DeadLetter, RegisterHandler
from coterie.actors.runtime import Ref, forks
from coterie.actors.service.receivers.topics import TopicFunction
from coterie.actors.service.receivers.turns import TurnHandler
from coterie.actors.service.runners.definitions.signatures import name_of
from coterie.actors.service.runners.loop import EventLoop

CHECK_PAUSE: Final = 0.5  # seconds between checks whether the other side has stopped


class _ActorStopped(BaseException):
    """Ends a batch before a record, which the next actor gets."""


class ActorFunction(TopicFunction):
    """The topic function of a registered actor. Raises InvalidRequest."""

    def __init__(self, message: RegisterHandler, loop: EventLoop) -> None:
        self.actor = _running_actor(message.ref)
        self.registered = False  # whether the node delivers the records of this name to our handler
        self._replaced = False  # whether our handler serves another actor now
        self._replacing = threading.Lock()  # the handler either stops with the actor, or passes to the next
        cls = self.actor.actor_class
        name, each, start_at, topics = message.name, message.each, message.start_at, message.topics
        if isinstance(self.actor, Ref) and isinstance(handler := self.actor.actor, HandlerActor):
            name = name or handler.handler_name
            each = each or handler.each
            start_at = start_at or handler.start_at
            topics = topics or handler.handler_topics
        if not isinstance(topics, str) or not topics:
            raise InvalidRequest(
                f"topics={topics!r:.80}: {self} is no HandlerActor, so it needs topics, as in RegisterHandler(ref, topics='orders.*')"
            )
        if not isinstance(name, str | None):
            raise InvalidRequest(f"name={name!r:.80}: use a string")
        if start_at not in (None, "now", "oldest"):
            raise InvalidRequest(f"start_at={start_at!r:.80}: use 'now' or 'oldest'")
        _check_receiver(cls)
        super().__init__(self._ask, topics, name or f"{cls.__name__} on {topics}", each or "node", start_at or "now", loop)
        self.handler_function = cls.__qualname__  # without the module, whose name depends on how it was started
        self._type = kind = bytes if message.type is None else message.type
        if not (isinstance(kind, type) or get_origin(kind) or type(kind).__module__.startswith("typing")):
            raise InvalidRequest(f"type={kind!r:.80}: pass a type, such as a dataclass or `Order | Refund`")
        if kind not in (bytes, DeadLetter):
            self._decode = self._decoder(kind)

    def __str__(self) -> str:
        return f"the actor {name_of(self.actor.actor_class)}"

    def _ask(self, data: bytes) -> None:
        """Return once the actor has handled a message, or raise its error."""
        answer = self.actor.ask(data, block=False)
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

    def hand_over(self, handler: Ref[Any], successor: ActorFunction) -> bool:
        """Give the running handler to another actor. Returns False if that needs its own.

        A second handler would overlap with the current batch, and with `each="process"` it would skip the backlog.
        """
        same_records = (self.each, self.handler_topics) == (successor.each, successor.handler_topics)
        replays = successor.each == "process" and successor.start_at == "oldest"
        running = handler.actor
        if replays or not same_records or not isinstance(running, ActorHandler):  # with `each="cluster"`, the lock keeps the order
            return False
        with self._replacing:
            if not (self.registered and self.actor.is_alive() and handler.is_alive()):
                return False
            running.function = successor
            self._replaced = successor.registered = True
        successor.tie(handler)
        return True

    def is_replaced(self) -> bool:
        """Return whether `hand_over` has succeeded. Final once the actor has stopped."""
        with self._replacing:
            return self._replaced

    def tie(self, handler: Ref[Any]) -> None:
        """Stop the handler when the actor stops, even if no record arrives."""

        def watch() -> None:
            while handler.is_alive() and not self.is_replaced() and not self.actor.actor_stopped.wait(CHECK_PAUSE):
                pass
            if not self.is_replaced():
                handler.stop(block=False)

        forks.own_thread("topic-actor", watch).start()


class _KeepsRecords(HandlerActor):
    """Does not count the actor's stop as a failed attempt."""

    def on_receive(self, message: Any) -> object:
        result = super().on_receive(message)
        if isinstance(result, Delivered) and isinstance(result.error, _ActorStopped):
            self._finish_records()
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


def _running_actor(given: object) -> pykka.ActorRef[Any]:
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
