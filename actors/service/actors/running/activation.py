"""The instance of one key in this process, for one grant after the other."""

from __future__ import annotations

import contextlib
import inspect
import threading
from collections.abc import Callable, Iterator
from typing import NamedTuple

import pykka

from coterie.actors.errors import InvalidRequest, RejectRecord, describe
from coterie.actors.handler import Record
from coterie.actors.runtime.databases import FreshConnections, like_a_request
from coterie.actors.service.actors.definition import ActorClass
from coterie.actors.service.actors.encoding.outputs import Sent
from coterie.actors.service.actors.encoding.state import StateMemory
from coterie.actors.service.actors.running.engine import Engine
from coterie.actors.service.actors.running.instance import Instance, UnreadableState, Work
from coterie.actors.service.actors.running.performer import Performer
from coterie.actors.service.actors.turns.asks import Abandoned, Aborted
from coterie.actors.service.actors.turns.key_turn import KeyTurn
from coterie.actors.state.actors.commands import Message
from coterie.actors.state.messages import DeliveryRules
from coterie.transport.limits import Repeats


class KeyClass(NamedTuple):
    """The parts that all keys of a class share in this process.

    Attributes:
        lock: Guards all their turns.
        flush: Follows a change of one, under the lock.
    """

    name: str
    definition: ActorClass
    engine: Engine
    rules: DeliveryRules
    repeats: Repeats
    lock: threading.RLock
    flush: Callable[[], object]


class _PassedOn(Aborted):
    """This process can't handle the key's next message, and has ended the turn."""


class Activation(Performer):
    """Call `begin` for each turn, and then `run` or `arun`."""

    _turn: KeyTurn

    def __init__(self, shared: KeyClass) -> None:
        super().__init__(shared.name, shared.definition, shared.engine, shared.rules, shared.repeats, shared.lock)
        self._flush_all = shared.flush
        self._outdated: Instance | None = None  # it must stop before the next one starts

    def has_state(self, version: int) -> bool:
        """Return whether its instance has exactly this stored state."""
        turn = self._turn
        return self._instance is not None and turn.confirmed and turn.version == version and turn.outcome != "delete"

    def begin(self, turn: KeyTurn) -> None:
        if self._instance is not None and not self.has_state(turn.version):
            self._outdated, self._instance = self._instance, None
        self._turn = turn

    def _flush(self) -> None:
        self.interrupt()
        self._flush_all()

    def _send(self, sent: Sent) -> None:
        if self._instance is None or not self._instance.send(self._outputs(sent)):
            raise InvalidRequest(
                f"a key of {self._name!r} sends only inside a call, since another process may run it at any other time; "
                "await the sender in the call, start a thread with asyncio.to_thread, or set a timer"
            )

    # -- threads ----------------------------------------------------------------------------------------------------------------

    def run(self) -> None:
        with contextlib.suppress(_PassedOn, Abandoned):
            self._stop(self._take_outdated())
            while (message := self._next()) is not None:
                if self._instance is None:
                    with self._starting(message), FreshConnections(shared=True):
                        instance = self._create()
                        if self._has_hook("on_start"):
                            self._change(self._turn.started, instance.call(instance.start)[1])
                    self._stop(self._take_outdated())
                if self._instance is not None:
                    self._handle_stored(self._instance, message)

    def stop(self) -> None:
        self._stop(self._take_instance())

    def _stop(self, instance: Instance | None) -> None:
        if instance is not None and self._has_hook("on_stop"):
            with self._stopping(), FreshConnections(shared=True):
                instance.actor.on_stop()

    # -- coroutines -------------------------------------------------------------------------------------------------------------

    async def arun(self) -> None:
        with contextlib.suppress(_PassedOn, Abandoned):
            await self._astop(self._take_outdated())
            while (message := self._next()) is not None:
                if self._instance is None:
                    with self._starting(message):
                        instance = self._create()
                        if self._has_hook("on_start"):
                            self._change(self._turn.started, (await self._acall(instance, instance.start))[1])
                    await self._astop(self._take_outdated())
                if self._instance is not None:
                    await self._ahandle_stored(self._instance, message)

    async def astop(self) -> None:
        await self._astop(self._take_instance())

    async def _astop(self, instance: Instance | None) -> None:
        if instance is not None and self._has_hook("on_stop"):
            with self._stopping():
                if inspect.isawaitable(result := instance.actor.on_stop()):
                    await like_a_request(result)

    # -- both -------------------------------------------------------------------------------------------------------------------

    def _has_hook(self, name: str) -> bool:
        return getattr(self._definition.cls, name) is not getattr(pykka.Actor, name)

    def _take_outdated(self) -> Instance | None:
        instance, self._outdated = self._outdated, None
        return instance

    def _take_instance(self) -> Instance | None:
        instance, self._instance = self._instance, None
        return instance

    def _next(self) -> Message | None:
        with self._lock:
            turn = self._turn
            if not (turn.accepts and turn.has_message):
                return None
            if self._instance is not None:
                self._instance.actor.token = turn.delivery.token
            return turn.take()

    def _create(self) -> Instance:
        engine = self._engine
        turn = self._turn
        memory = StateMemory(engine)
        self._instance = Instance(
            self._definition, turn.state, turn.delivery.token, lambda: engine.link, self._send, memory, turn.key, self._ask
        )
        return self._instance

    @contextlib.contextmanager
    def _starting(self, message: Message) -> Iterator[None]:
        """Start an instance for a message, which fails if that does."""
        with self._failing(message):
            try:
                yield
            except UnreadableState as error:
                if self._turn.is_last_resort:
                    self._warn("unreadable", f"can't read the state of a key, whose messages wait: {error}")
                    self._change(self._turn.end, "park", describe(error))
                else:
                    self._change(self._turn.end, "decline")
                raise _PassedOn from None
            except BaseException:
                self._outdated = self._take_instance()
                raise

    def _work(self, instance: Instance, message: Message, record: Record) -> Work:
        try:
            return super()._work(instance, message, record)
        except RejectRecord:
            if self._turn.is_last_resort:
                raise
        self._change(self._turn.end, "decline")
        raise _PassedOn
