"""Runs the keys of one class in this process, for as long as its lock lasts.

`KeyWorker` decides. This module gives each turn an instance and a thread or a task, and stops the instances that are idle.
"""

from __future__ import annotations

import math
import threading
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import pykka

from coterie.actors.errors import describe
from coterie.actors.runtime import LightFuture, clock
from coterie.actors.service.actors.definition import ActorClass, Offer
from coterie.actors.service.actors.running.activation import Activation, KeyClass
from coterie.actors.service.actors.running.engine import Engine
from coterie.actors.service.actors.running.key_places import Tasks, Threads
from coterie.actors.service.actors.running.performer import LOG
from coterie.actors.service.actors.turns.asks import Aborted
from coterie.actors.service.actors.turns.key_turn import KeyTurn
from coterie.actors.service.actors.turns.key_worker import TAKEN, KeyWorker, Terms
from coterie.actors.service.holder import HolderPorts
from coterie.actors.service.shared.keeper import Confirm, TaskLock
from coterie.actors.state.messages import DeliveryRules
from coterie.transport.limits import FAILURES_EVERY, Repeats, not_logged

IDLE_TIME: Final = 60.0  # seconds after which an instance without messages stops
MAX_IDLE: Final = 4096  # instances of one class. One with a large state counts several times
STATE_PER_INSTANCE: Final = 8192  # bytes


class _Kept(NamedTuple):
    activation: Activation
    used_at: float
    weight: int  # 0 while it runs


class KeyRunner:
    """It has the interface of a `Runner`.

    Attributes:
        over, ended: Resolved when the lock can be released. A call that hangs holds up only its own thread.
        offered: Resolved when the cluster counts this process among those that have the class.
        gave_up: Whether the system has refused a thread.
    """

    def __init__(self, offer: Offer, definition: ActorClass, engine: Engine, item: TaskLock, rules: DeliveryRules) -> None:
        self._offer = offer
        self._engine = engine
        self._item = item
        self.over: LightFuture[None] = LightFuture()
        self.ended = self.over
        self.offered: LightFuture[None] = LightFuture()
        self.gave_up = False
        name = f"actor-{offer.name}"
        self._place = Tasks(name, engine.loop, self._loop_ended) if definition.is_async else Threads(name)
        self._has_on_stop = definition.cls.on_stop is not pykka.Actor.on_stop

        self._lock = threading.RLock()  # guards the fields below, and all turns
        self._shared = KeyClass(offer.name, definition, engine, rules, Repeats(FAILURES_EVERY), self._lock, self._flush)
        link = engine.link
        ports = HolderPorts(clock.now, lambda message: link.ask(message, block=False), self._when_done)
        terms = Terms(offer.name, item.name, item.token, offer.concurrency)
        self._worker = KeyWorker(terms, link.node, rules, ports, self._has_instance, engine.admit)
        self._kept: OrderedDict[str, _Kept] = OrderedDict()  # by key, the one that has been idle longest first
        self._taken: dict[KeyTurn, Activation] = {}  # they still run, while their key goes on with another instance
        self._weight = 0
        self._stopping = 0  # jobs that call `on_stop`
        self._confirming = False
        self._flushing = self._again = False
        self._wake_at = math.inf  # when the engine calls `_tick`
        self._deadline = math.inf  # the end of the grace period

    def start(self) -> None:
        self._item.gone.on_done(lambda: self._change(self._worker.lose, self._item.why))
        try:
            if isinstance(self._place, Tasks):
                self._place.start()
        except RuntimeError as error:
            self._change(self._give_up, error)
        self._change(lambda: None)

    def leave(self) -> None:
        """Give all keys back after their current calls."""
        with self._lock:
            self._deadline = min(self._deadline, clock.now() + self._offer.grace)
            self._change(self._worker.close)

    def _give_up(self, error: BaseException) -> None:
        self.gave_up = True
        self._worker.lose(f"it can't start: {describe(error)}")

    def _loop_ended(self, error: BaseException) -> None:
        self._has_on_stop = False  # nothing could run it
        self._change(self._worker.lose, f"its event loop has ended: {describe(error)}")

    def _has_instance(self, key: str, version: int) -> bool:
        return key in self._kept and self._kept[key].activation.has_state(version)

    # -- changes, in any thread -------------------------------------------------------------------------------------------------

    def _when_done(self, future: LightFuture, then: Callable[[LightFuture], object]) -> None:
        future.on_done(partial(self._change, then, future))

    def _change(self, method: Callable[..., object], *args: object) -> None:
        with self._lock:
            was_busy, self._flushing = self._flushing, True  # a future that is resolved at once must not flush half a change
            try:
                method(*args)
            finally:
                self._flushing = was_busy
            self._flush()

    def _tick(self, when: float) -> None:
        with self._lock:
            if when == self._wake_at:
                self._wake_at = math.inf
                if clock.now() >= self._deadline:
                    self._worker.lose("its grace period has ended")
                self._flush()

    def _flush(self) -> None:
        self._again = True
        if self._flushing:  # a future was resolved at once
            return
        self._flushing = True
        try:
            while self._again:
                self._again = False
                self._follow()
        finally:
            self._flushing = False

    def _follow(self) -> None:
        worker = self._worker
        self._dispatch()
        worker.flush()
        self._dispatch()
        if worker.obstacle and (held := self._shared.repeats.held_back("store")) is not None:
            LOG.warning("the actor %r can't store its work, and keeps trying: %s%s", self._offer.name, worker.obstacle, not_logged(held))
        self._interrupt()
        ends = bool(worker.lost) or worker.settled
        evict_at = self._evict(math.inf if ends else clock.now())
        if worker.is_known and not self.offered.done:
            self.offered.set(None)
        if self.over.done:
            return
        if worker.lost:
            LOG.warning("the actor %r has lost its keys in this process, which stores nothing further: %s", self._offer.name, worker.lost)
        if worker.lost or (ends and not self._stopping):
            worker.lose("it has left")
            self._place.close()
            self.over.set(None)
        elif (when := min(worker.wake_at, self._deadline, evict_at)) < self._wake_at:
            self._wake_at = when
            self._engine.at(when, partial(self._tick, when))

    # -- calls ------------------------------------------------------------------------------------------------------------------

    def _interrupt(self) -> None:
        while self._worker.interrupted:
            if (turn := self._worker.interrupted.pop()) not in self._taken:
                self._kept[turn.key].activation.interrupt()
                if turn.lost == TAKEN:
                    self._taken[turn] = self._kept.pop(turn.key).activation

    def _dispatch(self) -> None:
        self._interrupt()
        while self._worker.has_work and not self._is_crowded and self._holds():
            turn = self._worker.take()
            before = self._kept.pop(turn.key, None) or _Kept(Activation(self._shared), 0.0, 0)
            kept = self._kept[turn.key] = _Kept(before.activation, clock.now(), 0)
            self._weight -= before.weight
            kept.activation.begin(turn)
            if isinstance(self._place, Tasks):
                self._place.run(partial(self._arun, kept.activation, turn))
                continue
            try:
                self._place.run(kept.activation.run, partial(self._change, self._done, turn))
            except RuntimeError as error:
                self._give_up(error)
                self._done(turn)

    def _holds(self) -> bool:
        """Return whether the lease proves that no other process has these keys."""
        if self._item.valid:
            return True
        if not self._confirming:
            self._confirming = True
            self._when_done(self._item.keeper.ask(Confirm(self._item), block=False), self._confirmed)
        return False

    def _confirmed(self, answer: LightFuture) -> None:
        self._confirming = False
        if answer.error is not None or not answer.get():
            self._worker.lose(self._item.why or "its lease has ended")

    async def _arun(self, activation: Activation, turn: KeyTurn) -> None:
        try:
            await activation.arun()
        except Aborted:
            if not turn.lost:  # the application has cancelled all tasks. Stop for good, or the next call would meet the same
                self._change(self._worker.lose, "its event loop is ending")
        finally:
            self._change(self._done, turn)

    def _done(self, turn: KeyTurn) -> None:
        if turn.lost and turn.lost != TAKEN:  # the cluster still counts this grant
            self._worker.lose(turn.lost)
        self._worker.interrupted[:] = [each for each in self._worker.interrupted if each is not turn]
        if (taken := self._taken.pop(turn, None)) is None:
            kept = self._kept[turn.key] = self._kept[turn.key]._replace(weight=1 + turn.shed() // STATE_PER_INSTANCE)
            self._weight += kept.weight
        elif self._has_on_stop:
            self._stop([taken])
        self._worker.done(turn)

    # -- idle instances ---------------------------------------------------------------------------------------------------------

    @property
    def _is_crowded(self) -> bool:
        """Whether calls must wait, because `on_stop` can't keep up with them."""
        return self._stopping >= self._offer.concurrency and self._weight > 2 * MAX_IDLE + len(self._worker.turns)

    def _evict(self, now: float) -> float:
        """Stop the instances that are idle or too many. Returns when to look again."""
        if self._stopping >= self._offer.concurrency and now < math.inf:
            return math.inf
        kept = self._kept
        stopped = []
        for _ in range(len(kept)):
            key = next(iter(kept))
            if now < kept[key].used_at + IDLE_TIME and self._weight <= MAX_IDLE + len(self._worker.turns):
                break
            first = kept.pop(key)
            if key in self._worker.turns:
                kept[key] = first._replace(used_at=clock.now())
            else:
                self._weight -= first.weight
                stopped.append(first.activation)
        if stopped and self._has_on_stop:
            self._stop(stopped)
        return next(iter(kept.values())).used_at + IDLE_TIME + 1 if kept else math.inf

    def _stop(self, activations: list[Activation]) -> None:
        self._stopping += 1
        if isinstance(self._place, Tasks):
            self._place.run(partial(self._astop, activations))
            return
        try:
            self._place.run(partial(_stop_all, activations), partial(self._change, self._stopped))
        except RuntimeError:  # `on_stop` may never run anyway
            self._stopped()

    async def _astop(self, activations: list[Activation]) -> None:
        try:
            for each in activations:
                await each.astop()
        finally:
            self._change(self._stopped)

    def _stopped(self) -> None:
        self._stopping -= 1


def _stop_all(activations: list[Activation]) -> None:
    for each in activations:
        each.stop()
