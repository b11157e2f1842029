"""Runs the keys of one class in this process, for as long as its lock lasts.

`KeyWorker` decides. This module gives each turn an instance and a thread or a task, and stops the instances that are idle.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Collection
from functools import partial
from typing import Final

import msgspec
import pykka

from coterie.actors.errors import describe
from coterie.actors.host_process.thread_limit import most_threads
from coterie.actors.runtime import LightFuture, clock
from coterie.durable.actor import StatefulActor
from coterie.durable.definition import ActorClass, Offer
from coterie.durable.running.activation import Activation
from coterie.durable.running.engine import Engine
from coterie.durable.running.key_places import Tasks, Threads
from coterie.durable.running.tenure import LOG, Tenure
from coterie.durable.turns.asks import Aborted
from coterie.durable.turns.batching import Effects
from coterie.durable.turns.blocked_calls import MAX_HELD_UP
from coterie.durable.turns.commits import BATCH_TIME
from coterie.durable.turns.key_turn import KeyTurn
from coterie.durable.turns.key_worker import TAKEN, KeyWorker, Terms
from coterie.durable.turns.turn import Turn
from coterie.sdk.shared.keeper import TaskLock
from coterie.state.durable.repairs import Orders
from coterie.state.messages import DeliveryRules

IDLE_TIME: Final = 60.0  # An instance stops after this many seconds without a message.
MAX_IDLE: Final = 4096  # A process keeps up to this many idle instances of a class. An instance with a large state counts several times.
# A worker that has finished its keys waits this many seconds for the cluster to confirm that it leaves. The wait is limited, because the
# last replica to stop has no quorum.
LEAVE_WAIT: Final = 2.0
STATE_PER_INSTANCE: Final = 8192  # An idle instance counts once more toward `MAX_IDLE` for each block of this many bytes in its state.


class _Kept(msgspec.Struct):
    activation: Activation
    used_at: float
    weight: int  # The instance counts this many times toward `MAX_IDLE`. The weight is 0 while the instance runs.


class KeyRunner(Tenure):
    """Runs the keys that its worker gets.

    Attributes:
        offered: Resolved when the cluster counts this process among those that have the class.
    """

    def __init__(self, offer: Offer, definition: ActorClass, engine: Engine, lock: TaskLock, rules: DeliveryRules) -> None:
        super().__init__(offer, definition, engine, lock, rules)
        # The process may take a new lock without waiting for its calls, since a call that hangs holds up only its own thread.
        self.ended = self.over
        self.offered: LightFuture[None] = LightFuture()
        name = f"actor-{offer.name}"
        self._place = Tasks(name, engine.loop, self._loop_ended) if definition.is_async else Threads(name)
        self._has_on_stop = definition.cls.on_stop is not pykka.Actor.on_stop
        cls = definition.cls
        self._has_set_up = self._has_on_stop or cls.on_start is not pykka.Actor.on_start or cls.__init__ is not StatefulActor.__init__
        # The number of waiting calls is limited, because each plain call keeps its thread while it waits. Its callees, the node and other
        # processes of the container need threads too.
        most_held_up = MAX_HELD_UP if definition.is_async else min(MAX_HELD_UP, most_threads() // 4)
        terms = Terms(lock.name, lock.token, offer.concurrency, most_held_up)
        self._worker = KeyWorker(self._around, terms, self._has_instance, self._interrupt)
        self._worker.needs_state = definition.without_first_state() is not None
        # This dict holds the instances by key. The instance that has been idle longest comes first.
        self._kept: OrderedDict[str, _Kept] = OrderedDict()
        # These instances still run a call of a turn that was taken from them, while their key goes on with another instance.
        self._taken: dict[KeyTurn, Activation] = {}
        self._weight = 0
        self._flush_is_planned = False
        self._stopping = 0  # This field counts the running jobs that call `on_stop`.
        self._leave_at = math.inf  # At this time of `clock`, a finished worker leaves even if the cluster has not confirmed its end.

    def start(self) -> None:
        super().start()
        self.change(self._start_place)

    def _start_place(self) -> None:
        try:
            if isinstance(self._place, Tasks):
                self._place.start()
        except RuntimeError as error:  # The system refuses to start a thread.
            self._give_up(error)

    def _open_turns(self) -> Collection[Turn]:
        return self._worker.turns.values()

    def _close(self) -> None:
        self._worker.close()

    def _cut_off(self) -> None:
        self._worker.cut_off()

    @property
    def _has_left_calls(self) -> bool:
        return not self._worker.holds_keys

    def _lose(self, why: str) -> None:
        self._worker.lose(why)

    def _obey(self, orders: Orders) -> None:
        self._worker.obey(orders)

    def _give_up(self, error: BaseException) -> None:
        self.gave_up = True
        self._worker.lose(f"it can't start: {describe(error)}")

    def _loop_ended(self, error: BaseException) -> None:
        self._has_on_stop = False  # `on_stop` is skipped from now on, since no event loop is left to run it.
        self.change(self._worker.lose, f"its event loop has ended: {describe(error)}")

    def _has_instance(self, key: str, version: int) -> bool:
        return key in self._kept and self._kept[key].activation.has_state(version)

    def _follow(self) -> None:
        worker = self._worker
        self._flush_is_planned = False
        self._dispatch()
        worker.flush()
        self._dispatch()
        has_finished = worker.has_finished
        if worker.committer.obstacle and not (worker.lost or has_finished):
            self.warn("store", f"can't store its work, and keeps trying: {worker.committer.obstacle}")
        if has_finished:
            self._leave_at = min(self._leave_at, clock.now() + LEAVE_WAIT)
        ends = bool(worker.lost) or worker.settled or (has_finished and clock.now() >= self._leave_at)
        if not self.offered.done and worker.is_known:
            self.offered.set(None)
        if self.over.done:
            return
        evict_at = self._evict(math.inf if ends else clock.now())
        if worker.lost and not worker.has_finished:
            LOG.warning("the actor %r has lost its keys in this process, which stores nothing further: %s", self.offer.name, worker.lost)
        if worker.lost or (ends and not self._stopping):
            worker.lose("it has left")
            self._place.close()
            self.over.set(None)
        else:
            self._wake_by(min(worker.wake_at, evict_at, self._leave_at if worker.has_finished and not ends else math.inf))

    # -- calls ------------------------------------------------------------------------------------------------------------------

    def _interrupt(self, turn: KeyTurn) -> None:
        self._kept[turn.key].activation.interrupt()
        if turn.lost == TAKEN:
            self._taken[turn] = self._kept.pop(turn.key).activation

    def _dispatch(self) -> None:
        while self._worker.has_work and not (self._stopping and self._is_crowded) and self._holds():
            turn = self._worker.take()
            kept = self._kept[turn.key] = self._kept.get(turn.key) or _Kept(Activation(self), 0.0, 0)
            self._kept.move_to_end(turn.key)
            self._weight -= kept.weight
            kept.weight = 0
            kept.used_at = clock.now()
            kept.activation.begin(turn)
            if isinstance(self._place, Tasks):
                self._place.run(partial(self._arun, kept.activation, turn))
                continue
            try:
                self._place.run(kept.activation.run, partial(self._end_turn, turn))
            except RuntimeError as error:
                self._give_up(error)
                self._done(turn)

    def change_call(self, turn: Turn, method: Callable[..., object], *args: object) -> None:
        assert isinstance(turn, KeyTurn)
        with self.mutex:
            self._apply(method, *args)
            due_at = self._worker.due_at(turn)
            # A stop waits for the calls that it has cut off, so it follows each of their changes.
            if self._needs_flush or self._is_cut_off or (due_at < math.inf and due_at <= clock.now()):
                self._flush()
            elif due_at < self._wake_at:
                self._wake_by(due_at)

    async def _arun(self, activation: Activation, turn: KeyTurn) -> None:
        try:
            await activation.arun()
        except BaseException as error:
            # The application has cancelled all tasks of the event loop. The worker gives up, since the next call would be cancelled too.
            if isinstance(error, Aborted) and not turn.lost:
                self.change(self._worker.lose, "its event loop is ending")
            self.change(self._done, turn)  # The turn ends without `_end_turn`, which needs the event loop, and that loop may be gone.
            if not isinstance(error, Aborted):
                raise
        else:
            self._end_turn(turn)

    def end_call(self, turn: Turn, effects: Effects) -> None:
        with self.mutex:
            self._apply(turn.succeeded, effects)
            # If the turn accepts another call, that call may hang, so an alarm stores these effects in time. Otherwise `_end_turn` follows
            # at once.
            if turn.accepts:
                self._wake_by(max(turn.store_at, clock.now() + BATCH_TIME))

    def _end_turn(self, turn: KeyTurn) -> None:
        """Follow the end of a job. Turns that end together share a flush."""
        with self.mutex:
            self._apply(self._done, turn)
            if not (isinstance(self._place, Tasks) and self._worker.is_running):
                self._flush()
            elif not self._flush_is_planned:
                self._flush_is_planned = True
                self._place.after_pass(self._flush_as_planned)
                self._wake_by(clock.now() + BATCH_TIME)  # The engine's alarm flushes in time even if another task blocks the event loop.

    def _flush_as_planned(self) -> None:
        with self.mutex:
            if self._flush_is_planned:
                self._flush()

    def _done(self, turn: KeyTurn) -> None:
        if turn in self._taken:
            self._stop([self._taken.pop(turn)])
        elif self.over.done or turn.has_left:
            # A call that has left may not return for days. And a runner that has ended has already stopped its idle instances. So this
            # instance is stopped directly: `_evict` would scan all instances again for each call that ends.
            turn.shed()
            self._stop([self._kept.pop(turn.key).activation])
        elif (state_bytes := turn.shed()) or self._has_set_up or self._kept[turn.key].activation.has_own_attributes:
            kept = self._kept[turn.key]
            kept.weight = 1 + state_bytes // STATE_PER_INSTANCE
            self._weight += kept.weight
        else:  # The instance has nothing worth keeping, and would only give the garbage collector work.
            self._kept.pop(turn.key).activation.retire_instance()
        # The cluster still counts the lost turn's key as granted to this worker, so the whole worker gives up to free the key.
        if turn.lost and turn.lost != TAKEN and not self._worker.lost:
            self._worker.lose(turn.lost)
        self._worker.done(turn)

    # -- idle instances ---------------------------------------------------------------------------------------------------------

    @property
    def _is_crowded(self) -> bool:
        """Whether calls must wait, because `on_stop` can't keep up with them."""
        return self._stopping >= self.offer.concurrency and self._weight > 2 * MAX_IDLE + len(self._worker.turns)

    def _evict(self, now: float) -> float:
        """Stop the instances that are idle or too many. Returns when to look again."""
        if self._stopping >= self.offer.concurrency and now < math.inf:
            return math.inf
        kept = self._kept
        # Waiting calls with large states use memory in addition to the running calls, so fewer idle instances are kept.
        room = max(MAX_IDLE // 4, MAX_IDLE - self._worker.memory.waiting_bytes // STATE_PER_INSTANCE)
        stopped = []
        for _ in range(len(kept)):
            key = next(iter(kept))
            if now < kept[key].used_at + IDLE_TIME and self._weight <= room + len(self._worker.turns):
                break
            first = kept.pop(key)
            if key in self._worker.turns:
                first.used_at = clock.now()
                kept[key] = first
            else:
                self._weight -= first.weight
                stopped.append(first.activation)
        if stopped:
            self._stop(stopped)
        return next(iter(kept.values())).used_at + IDLE_TIME + 1 if kept else math.inf

    def _stop(self, activations: list[Activation]) -> None:
        if not self._has_on_stop:
            for each in activations:
                each.retire_instance()
            return
        self._stopping += 1
        if isinstance(self._place, Tasks):
            self._place.run(partial(self._astop, activations))
            return
        try:
            self._place.run(partial(_stop_all, activations), partial(self.change, self._stopped))
        except RuntimeError:  # The system refuses a thread, so `on_stop` is skipped. That hook is never guaranteed to run.
            self._stopped()

    async def _astop(self, activations: list[Activation]) -> None:
        try:
            for each in activations:
                await each.astop()
        finally:
            self.change(self._stopped)

    def _stopped(self) -> None:
        self._stopping -= 1


def _stop_all(activations: list[Activation]) -> None:
    for each in activations:
        each.stop()
