"""A process that runs one key, with a real `Activation` and real turns, on a `LocalNode`."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from contextvars import Context
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from coterie.actors.runtime import LightFuture
from coterie.durable.definition import ActorClass
from coterie.durable.running.activation import Activation
from coterie.durable.running.call_clock import CallClock
from coterie.durable.testing.local_node import NAME, RULES
from coterie.durable.turns.asks import Aborted, Answers
from coterie.durable.turns.key_turn import KeyTurn
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.turn import Effects
from coterie.sdk.holder import HolderPorts
from coterie.state.durable.commands import KeyCommit
from coterie.state.durable.messages import Message
from coterie.state.durable.replies import GrantedKey
from tests.sim.programs.grammar import LATENCY

if TYPE_CHECKING:
    from tests.sim.programs.world import World


class Process:
    """Serves one grant. It takes the places of `Tenure` and `KeyWorker`."""

    def __init__(self, world: World, name: str, definition: ActorClass, granted: GrantedKey) -> None:
        self._world = world
        self._loop = world.loop
        self.name = name
        self.definition = definition
        self.rules = definition.options.applied_to(RULES)
        self.offer = SimpleNamespace(name=name)
        self.clock = CallClock()
        self.mutex = contextlib.nullcontext()
        self.meter = SimpleNamespace(count=lambda *_: None)
        coroutines = SimpleNamespace(is_closing=lambda: False, current_task=lambda: None, call_begins=lambda: None)
        self.engine = SimpleNamespace(link=self, loop=SimpleNamespace(coroutines=lambda: coroutines), has_format_15=True)
        self.get_link = lambda: self
        self.node = NAME
        self.ended: LightFuture[None] = LightFuture()
        ports = HolderPorts(self._loop.time, lambda read: world.node.read(read.op, read.data), self._when_done)
        around = Surroundings(name, NAME, self.rules, ports, alert=world.alert, unfit=world.unfit)
        self._answers = Answers(name, ports)
        self._has_started = False
        self._timer: asyncio.TimerHandle | None = None
        self.turn = KeyTurn(around, self._answers, granted, self)
        self._activation = Activation(cast(Any, self))
        self._activation.begin(self.turn)
        self._flush_in(0)

    def crash(self) -> None:
        self.turn.lose("its process has died")
        self._activation.interrupt()

    def stop(self) -> None:
        self.change(self.turn.close if self._has_started else self.turn.give_back)

    def inspect(self) -> None:
        """Inspect a call that idles, as if its patience had just ended."""
        waits = self.turn.message_waits
        if waits is not None and waits.branches is not None and waits._idling.do_callees_wait:
            waits.branches._inspect(waits.branches._call(), waits._idling._period)

    def _flush_in(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.after(seconds, self._flush) if seconds < math.inf else None

    def _flush(self) -> None:
        turn = self.turn
        if turn.lost or turn.confirmed:
            return
        turn.flush()
        self._answers.flush()
        if not self._has_started and turn.accepts and turn.has_message:
            self._has_started = True
            if self.definition.is_async:
                self._world.tasks.append(self._loop.create_task(self._arun(), context=Context()))
            else:
                self._world.blocking.append(self._run)
        if turn.store_at <= self._loop.time():
            self._loop.after(LATENCY, self._commit, turn.next_commit()[0])
        self._flush_in(max(1e-4, min(turn.wake_at, turn.store_at, self._answers.wake_at) - self._loop.time()))

    def _commit(self, commit: KeyCommit) -> None:
        if not self.turn.lost:
            self._world.commit(self, commit)
            self._loop.after(LATENCY, self.change, self.turn.stored, commit)

    def _run(self) -> None:
        self._activation.run()
        self._done()

    async def _arun(self) -> None:
        with contextlib.suppress(Aborted):
            await self._activation.arun()
        self._done()

    def _done(self) -> None:
        if not self.turn.ending:
            self.change(self.turn.give_back)

    def _when_done(self, answer: LightFuture, then: Callable[[LightFuture], object]) -> None:
        answer.on_done(partial(self._loop.after, LATENCY, self.change, then, answer))

    # -- as a `Tenure` ----------------------------------------------------------------------------------------------------------

    def follow_loss(self) -> None:
        """Do nothing, because `crash` takes effect at once."""

    def change(self, method: Callable[..., object], *args: object) -> None:
        method(*args)
        self._flush_in(0)

    def change_call(self, turn: KeyTurn, method: Callable[..., object], *args: object) -> None:
        self.change(method, *args)

    def end_call(self, turn: KeyTurn, effects: Effects) -> None:
        self.change(turn.succeeded, effects)

    def warn(self, kind: object, text: str, error: BaseException | None = None, key: str = "") -> None:
        self._world.note_error(self, error)

    # -- as a `TurnOwner` -------------------------------------------------------------------------------------------------------

    def collect(self, turn: KeyTurn) -> None:
        self._flush_in(0)

    def follow(self, turn: KeyTurn) -> None:
        if turn.may_resume:
            turn.resume()

    is_crowded = False

    def may_linger(self, turn: KeyTurn, size: int) -> bool:
        return False

    def has_room_for(self, message: Message) -> bool:
        return False
