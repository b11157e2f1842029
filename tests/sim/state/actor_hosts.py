"""The processes of the `actors` world, with the real `Turn`, `Instance` and `Mailer`.

`Host` stands in for `ClassHost` and `NamedRunner`, which need real threads.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from coterie.actors.errors import HandlerFailed
from coterie.actors.handler import Record
from coterie.actors.messages import Publish
from coterie.actors.runtime import LightFuture, clock
from coterie.durable.actor import ClusterActor
from coterie.durable.caller.mailer import Call, Mailer
from coterie.durable.encoding.outputs import mail_of, outputs_of
from coterie.durable.running.instance import Instance, Work
from coterie.durable.turns.named_turn import NamedTurn
from coterie.durable.turns.surroundings import Surroundings
from coterie.durable.turns.turn import TurnPhase
from coterie.proto.packing import pack
from coterie.sdk.holder import HolderPorts
from coterie.sdk.shared.lock_requests import LockItem
from coterie.state.durable.commands import RegisterActor
from coterie.state.durable.replies import decode_actor
from coterie.state.messages import StateRead, outcomes_of
from coterie.state.positions import PREFIX
from tests.sim.state.actor_rules import RULES, Decision
from tests.sim.state.machine import Thread
from tests.sim.state.node import StateNode
from tests.sim.state.process import Process

PAUSE = 0.2  # seconds before the next attempt to register, or to get the turn


class PlannedError(Exception):
    """An actor has decided to fail."""


class Refused(HandlerFailed):
    """A deliberate error that reaches callers as itself."""


class RandomActor(ClusterActor[list[int]]):
    """Decides anew in each call, so that a repeat has other effects than the first call."""

    def __init__(self, world: Any, name: str) -> None:
        super().__init__()
        self._world = world
        self._name = name

    def on_start(self) -> None:
        self.decide(None)

    def on_receive(self, message: int) -> int:
        return self.decide(message)

    def decide(self, message: int | None) -> int:
        world = self._world
        kernel = world.kernel
        call = world.number()
        self.state.append(call)
        outputs = [self._send() for _ in range(kernel.random.choice((0, 0, 0, 0, 0, 0, 1, 3)))]  # under 1 on average, so chains end
        kernel.note(self._name, "call", (call, self.token, message, outputs))
        if kernel.chance(world.failing):
            kernel.seen["calls failed"] += 1
            if message is not None:
                world.truth.failures[message] = max(world.truth.failures[message], self.record.attempt)
            raise PlannedError
        world.truth.decisions[call] = Decision(self.token, message, outputs)
        return call

    def _send(self) -> int:
        world = self._world
        value = world.number()
        target = world.target(world.truth.state.actors)  # a tell to an unregistered name would be a dead letter
        world.truth.outputs[value] = self._name, target
        if target in world.patterns:
            self.node.actor_named(target).tell(value)
        else:
            self.node.tell(Publish(target, value))
        return value


class Host:
    """Registers an actor, waits for one turn, and runs it. A new host then follows."""

    def __init__(self, process: ActorProcess, name: str) -> None:
        self._process = process
        self._world = process.world
        self._kernel = process.kernel
        self._name = name
        self._item: LockItem | None = None
        self._turn: NamedTurn | None = None
        self._instance: Instance
        self._busy = False  # with a call, or with a question about the lease
        self._timer_due = False
        self.thread = Thread(process, lambda: None, self._flush)
        process.threads.append(self.thread)

    def register(self) -> None:
        def registered(answer: LightFuture) -> None:
            if isinstance(outcomes_of(answer, 1)[0], bytes):
                self._queue()
            else:
                self.thread.after(PAUSE, self.register)

        self.thread.when_done(self._process.command(RegisterActor(self._name)), registered)

    def _ask_keeper(self, method: Callable[..., object], then: Callable[[LightFuture], object]) -> None:
        reply = LightFuture()
        self._process.keeper.thread.post(partial(method, self._item, reply))
        self.thread.when_done(reply, then)

    def _queue(self) -> None:
        ttl = self._kernel.random.choice(self._world.ttls)
        self._item = LockItem(PREFIX + self._name, self._process.id, self._world.number(), None, ttl, clock.now)
        self._ask_keeper(self._process.keeper.requests.take, self._granted)

    def _granted(self, answer: LightFuture) -> None:
        if answer.error is not None:
            self._end()
        else:
            self.thread.when_done(self._process.ask(StateRead("actor", pack([self._name]))), self._start)

    def _start(self, answer: LightFuture) -> None:
        process = self._process
        item = self._item
        if answer.error is not None or not item.valid:
            self._end()
            return
        self._kernel.seen["turns begun"] += 1
        self._world.truth.began(process, item)
        process.working[item] = None
        record, state = decode_actor(answer.get())
        ports = HolderPorts(clock.now, process.ask, self.thread.when_done)
        around = Surroundings(self._name, process.node.id, RULES, ports)
        turn = self._turn = NamedTurn(around, record, item.token, self._world.patterns[self._name])
        self.thread.when_done(item.gone, lambda _: turn.lose(item.why))
        definition = self._world.classes[self._name]
        self._instance = Instance(definition, state, item.token, lambda: process, lambda sent: self._instance.send(outputs_of(sent, RULES)))
        turn.begin()
        self._call(self._on_start)

    # -- calls --------------------------------------------------------------------------------------------------------------------

    def _call(self, work: Callable[[], None]) -> None:
        """Let a call take some time, in which the turn may end."""

        def end() -> None:
            self._busy = False
            try:
                work()
            except PlannedError as error:
                self._turn.failed(error)

        self._busy = True
        self.thread.after(self._kernel.between(0.0, 0.5 if self._kernel.chance(0.1) else 0.005), end)

    def _on_start(self) -> None:
        try:
            self._turn.succeeded(self._instance.call(Work(self._instance.actor.on_start))[1])
        except PlannedError as error:
            self._kernel.seen["failed starts"] += 1
            self._turn.failed(error)
            self._turn.report("failed")
            self._turn.close()
        else:
            self._set_timer()

    def _set_timer(self) -> None:
        if not self._world.healing:
            self.thread.after(self._kernel.between(0.0, 2.0), partial(setattr, self, "_timer_due", True))

    def _on_timer(self) -> None:
        self._kernel.seen["timers fired"] += 1
        self._timer_due = False
        self._set_timer()
        call, effects = self._instance.call(Work(partial(self._instance.actor.decide, None)))
        self._turn.succeeded(effects, partial(self._world.truth.timer_answered, self._name, call))

    def _begin_next(self, confirmed: bool = False) -> None:
        turn = self._turn
        if self._busy or not turn.accepts or not (self._timer_due or turn.has_message):
            return
        if not (confirmed or self._item.valid):
            self._busy = True
            self._ask_keeper(self._process.keeper.requests.holder.confirm, self._confirmed)
        elif self._timer_due:
            turn.begin()
            self._call(self._on_timer)
        else:
            message = turn.take()
            record = Record(message.topic, message.seq, message.entry, message.time, turn.attempt, {})
            work = self._instance.work_for(message.data, message.headers, bool(message.topic), record, message.asks)
            self._call(lambda: turn.succeeded(self._instance.call(work)[1]))

    def _confirmed(self, answer: LightFuture) -> None:
        self._busy = False
        if answer.get():
            self._begin_next(confirmed=True)
        else:
            self._turn.lose("its lease has ended")

    def _flush(self) -> float | None:
        if (turn := self._turn) is None:
            return None
        turn.flush()
        self._begin_next()
        if turn.phase is not TurnPhase.OPEN and turn.settled and not self._busy:
            self._kernel.seen["turns lost" if turn.lost else "turns handed over"] += 1
            self._end()
            return None
        return clock.for_timer(turn.wake_at)

    # -- the end ------------------------------------------------------------------------------------------------------------------

    def leave(self) -> None:
        """Pass the turn on after the current call, as in a deploy."""
        if self._turn is not None:
            self._turn.close()
        elif self._item is not None:
            self._end()

    def _end(self) -> None:
        process = self._process
        self.thread.ended = True
        process.working.pop(self._item, None)
        self._ask_keeper(process.keeper.requests.leave, lambda _: None)
        following = process.hosts[self._name] = type(self)(process, self._name)
        following.thread.after(PAUSE, following._queue)


class ActorProcess(Process):
    """A process that has some of the actors, and calls all of them.

    Attributes:
        unanswered: The number of its calls that are under way.
    """

    def __init__(self, node: StateNode, name: str) -> None:
        super().__init__(node, name)
        self.unanswered = 0
        self._calling = Thread(self, lambda: None, self._flush)
        self.threads.append(self._calling)
        self._mailer = Mailer(HolderPorts(clock.now, self.ask, self._calling.when_done))
        self.hosts = {actor: Host(self, actor) for actor in self.world.patterns if self.world.healing or self.kernel.chance(0.6)}
        self._mailer.expected += self.hosts
        for host in self.hosts.values():
            host.register()

    def _flush(self) -> float | None:
        self._mailer.flush()
        return clock.for_timer(self._mailer.wake_at)

    def call(self, actor: str, value: int, asks: bool, shared: bool) -> None:
        """Ask or tell an actor. `shared`: another call has the same id."""

        def answered(answer: LightFuture) -> None:
            self.unanswered -= 1
            self.world.truth.answered(self.id, actor, value, asks, shared, answer)

        reply = LightFuture()
        mail = mail_of(actor, value, str(value))._replace(asks=asks)
        timeout = self.kernel.random.choice((0.5, 3.0, 300.0))  # the longest one outlasts the run, so it needs an answer
        self.unanswered += 1
        self._calling.when_done(reply, answered)
        self._calling.post(lambda: self._mailer.add(Call(actor, mail, clock.now() + timeout, reply)))

    def hand_over(self) -> None:
        for host in self.hosts.values():
            host.thread.post(host.leave)
