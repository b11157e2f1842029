"""The processes of the `keys` world, with the real `KeyRunner` and all below it.

Stand-ins replace `ClassHost`, the engine's thread, and the threads of keys. A process has the old or the new version of the class.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, TypeVar

from coterie.actors.runtime import LightFuture, clock
from coterie.actors.runtime.futures import succeeded
from coterie.durable.actor import ClusterActor
from coterie.durable.caller.mailer import Call, Mailer
from coterie.durable.encoding.outputs import mail_of
from coterie.durable.running.activation import Activation
from coterie.durable.running.key_runner import KeyRunner
from coterie.durable.turns.suspects import at_once
from coterie.proto.formats import FORMAT_15
from coterie.sdk.holder import HolderPorts
from coterie.sdk.shared.lock_requests import LockItem
from coterie.state.durable.commands import AskLimit, RegisterActor
from coterie.state.durable.messages import KEYS
from coterie.state.messages import outcomes_of
from coterie.state.positions import PREFIX
from tests.sim.state.actor_hosts import PAUSE, Host, PlannedError
from tests.sim.state.actor_rules import RULES
from tests.sim.state.key_rules import KEYED, NAMED, Decision, Place, Setting
from tests.sim.state.machine import Thread
from tests.sim.state.node import StateNode
from tests.sim.state.process import Process

S = TypeVar("S")

TIMERS = ("x", "y")
STEADY = 0  # the message of a periodic timer that is set again unchanged


class _Random(ClusterActor[S]):
    """Decides anew in each call. Its state is the list of its calls."""

    def __init__(self, world: Any, name: str) -> None:
        super().__init__()
        self._world = world
        self._name = name

    def decide(self, message: int | str | None) -> int:
        world = self._world
        kernel = world.kernel
        key = getattr(self, "key", "")
        call = world.number()
        before = tuple(self.state)
        if not key or kernel.chance(0.85):
            self.state.append(str(call) if isinstance(message, str) and kernel.chance(0.3) else call)  # the old version can't read text
        tells = [self._tell()] if kernel.chance(0.2) else []
        if world.healing:
            timers = [self._cancel(name) for name, timer in world.truth.keys[self._name, key].timers.items() if timer.every]
        else:
            timers = [self._change_timer() for _ in range(kernel.random.choice((0, 0, 1, 1, 2)))]
        deletes = bool(key) and kernel.chance(0.08)
        if deletes:
            self.delete_key()
        fails = message is not None and kernel.chance(world.failing)
        seq = 0 if self.record is None else self.record.seq
        decision = Decision(call, before, tuple(self.state), tells, timers, deletes, self.record.attempt if fails else 0)
        kernel.note(self._name, "call", (key, self.token, seq, message, decision))
        world.truth.calls[self._name, key, self.token, seq] = decision
        if fails:
            kernel.seen["calls failed"] += 1
            raise PlannedError
        return call

    def _tell(self) -> tuple[Place, int]:
        name, key = place = self._world.target()
        value = self._world.number()
        self.node.actor_named(name, key=key or None).tell(value)
        return place, value

    def _cancel(self, name: str) -> Setting:
        self.timers.cancel(name)
        return Setting(name)

    def _change_timer(self) -> Setting:
        kernel = self._world.kernel
        choice = kernel.random.choice
        name = choice(TIMERS)
        if kernel.chance(0.25):
            return self._cancel(name)
        if kernel.chance(0.35):
            setting = Setting(name, STEADY if kernel.chance(0.7) else self._world.number(), every=choice((500, 500, 1000)))
            self.timers.set(name, setting.value, every=setting.every / 1000)
        else:
            setting = Setting(name, self._world.number(), after=choice((0, 125, 250, 1000)))
            self.timers.set(name, setting.value, after=setting.after / 1000)
        return setting


class OldActor(_Random[list[int]]):
    def on_receive(self, message: int) -> int:
        return self.decide(message)


class NewActor(_Random[list[int | str]]):
    def on_receive(self, message: int | str) -> int:
        return self.decide(message)


class NamedActor(OldActor):
    def on_start(self) -> None:
        self.decide(None)


class NamedHost(Host):
    def _set_timer(self) -> None:
        """Use only the timers of the cluster."""


class KeyHost:
    """Offers slots under one lock. A new host then follows.

    To its `KeyRunner`, it is the engine, the keeper and the threads.
    """

    admit = staticmethod(at_once)

    def __init__(self, process: KeyProcess, name: str = KEYED) -> None:
        self._name = name
        self._process = process
        self._world = process.world
        self._kernel = process.kernel
        self._has_keys = name not in process.world.patterns
        self._thread = process.socket
        self._runner: Any = None
        self._item: Any = None
        # No test waits for the errors of these actors, so their log ends at once.
        self.link = SimpleNamespace(node=process.node.id, ask=process.ask, link=self, ended=succeeded())

    @property
    def has_format_15(self) -> bool:
        return self._world.truth.state.format >= FORMAT_15

    def register(self) -> None:
        def registered(answer: LightFuture) -> None:
            if isinstance(outcomes_of(answer, 1)[0], bytes):
                self._queue()
            else:
                self._thread.after(PAUSE, self.register)

        self._thread.when_done(self._process.command(RegisterActor(self._name, keyed=self._has_keys)), registered)

    def _ask_keeper(self, method: Callable[..., object]) -> LightFuture:
        reply = LightFuture()
        self._process.keeper.thread.post(partial(method, self._item, reply))
        return reply

    def _queue(self) -> None:
        number = self._world.number()
        name = f"{KEYS}{number}" if self._has_keys else PREFIX + self._name
        self._item = LockItem(name, self._process.id, number, None, self._kernel.random.choice(self._world.ttls), clock.now)
        self._thread.when_done(self._ask_keeper(self._process.keeper.requests.take), self._start)

    def _start(self, answer: LightFuture) -> None:
        process = self._process
        item = self._item
        if answer.error is not None or not item.valid:
            self._end()
            return
        self._world.truth.began(process, item)
        process.working[item] = None
        self._run(_Lock(item, self))

    def _run(self, lock: Any) -> None:
        offer: Any = SimpleNamespace(name=KEYED, concurrency=self._kernel.random.choice((1, 2, 4)), grace=1.0)
        runner = KeyRunner(offer, self._world.versions[self._process.is_new], self, lock, RULES)
        runner._place = self
        self._watch(runner)

    def _watch(self, runner: Any) -> None:
        self._runner = runner
        runner.meter = _NoMeter()
        self._thread.when_done(runner.over, lambda _: self._end())
        runner.start()

    def soon(self, run: Callable[[], object]) -> None:
        run()

    def at(self, when: float, run: Callable[[], object]) -> None:
        machine = self._process.clock
        self._thread.after(max(0.0, machine.when(when - machine.slept) - self._kernel.now) + 1e-6, partial(self._ring, when, run))

    def _ring(self, when: float, run: Callable[[], object]) -> None:
        run() if clock.now() >= when else self.at(when, run)  # the machine may have been suspended

    def ask(self, confirm: object, block: bool) -> LightFuture:
        return self._ask_keeper(self._process.keeper.requests.holder.confirm)

    def run(self, job: Any, then: Callable[[], object]) -> None:
        """Run the calls of a turn one by one, so that each takes some time."""
        activation: Activation = job.__self__
        self._world.truth.dispatched(self._process.id, self._item.name, activation._turn)

        def begin() -> None:
            if (message := Activation._next(activation)) is None:
                then()
            else:
                self._thread.after(self._kernel.between(0.0, 0.8 if self._kernel.chance(0.1) else 0.005), partial(end, message))

        def end(message: object) -> None:
            activation._next = iter((message, None)).__next__
            job()
            begin()

        self._thread.post(begin)

    def close(self) -> None:
        """Do nothing, since no thread must end."""

    def leave(self) -> None:
        if self._runner is not None:
            self._runner.leave()

    def _end(self) -> None:
        process = self._process
        process.working.pop(self._item, None)
        self._ask_keeper(process.keeper.requests.leave)
        following = process.hosts[self._name] = type(self)(process, self._name)
        self._thread.after(PAUSE, following._queue)


class _NoMeter:
    """Replaces `CallMeter`, whose real durations would differ in each run of a seed."""

    def count(self, *args: object) -> None:
        """Do nothing."""

    report = close = count


class _Lock:
    """A `LockItem` with a keeper."""

    def __init__(self, item: LockItem, keeper: KeyHost) -> None:
        self._item = item
        self.keeper = keeper

    def __getattr__(self, name: str) -> Any:
        return getattr(self._item, name)


class _HastyMailer(Mailer):
    """Also gives some asks the lowest limits, since few runs last long enough for them."""

    def _limits(self, actor: str, calls: dict[Call, float], now: float) -> dict[int, AskLimit] | None:
        hasty = [place for place, (call, before) in enumerate(calls.items()) if before == math.inf and call.mail.ticket[0] < 32]
        return super()._limits(actor, calls, now) or dict.fromkeys(hasty, AskLimit(1, 1)) or None


class KeyProcess(Process):
    """A process that has the class with keys, and perhaps the named actor.

    Attributes:
        is_new: Whether it has the new version of the class.
        unanswered: The number of its calls that are under way.
    """

    def __init__(self, node: StateNode, name: str) -> None:
        super().__init__(node, name)
        self.is_new = self.world.healing or self.kernel.chance(self.world.upgraded)
        self.unanswered = 0
        self._calling = Thread(self, lambda: None, self._flush)
        self.threads.append(self._calling)
        self._mailer = _HastyMailer(HolderPorts(clock.now, self.ask, self._calling.when_done))
        self._mailer.expected += KEYED, NAMED
        self.hosts: dict[str, Any] = {}
        self._add_hosts()

    def _add_hosts(self) -> None:
        self._add(KEYED, KeyHost)
        for name in self.world.patterns:
            if self.world.healing or self.kernel.chance(0.6):
                self._add(name, NamedHost)

    def _add(self, name: str, host: Callable[[Any, str], Any]) -> None:
        self.hosts[name] = host(self, name)
        self.hosts[name].register()

    def _flush(self) -> float | None:
        self._mailer.flush()
        return clock.for_timer(self._mailer.wake_at)

    def _content(self, message: int | str) -> object:
        return message

    def call(self, place: Place, message: int | str, asks: bool) -> None:
        def answered(answer: LightFuture) -> None:
            self.unanswered -= 1
            self.kernel.seen["asks shed"] += getattr(answer.error, "reason", "") == "too_slow"
            self.world.truth.answered(self.id, place, int(message), asks, answer)

        reply = LightFuture()
        name, key = place
        mail = mail_of(name, self._content(message), str(message), key=key)._replace(asks=asks)
        timeout = self.kernel.random.choice((0.5, 3.0, 300.0))  # the longest one outlasts the run, so it needs an answer
        self.unanswered += 1
        self._calling.when_done(reply, answered)
        self._calling.post(lambda: self._mailer.add(Call(name, mail, clock.now() + timeout, reply)))

    def hand_over(self) -> None:
        for host in self.hosts.values():
            (self.socket if isinstance(host, KeyHost) else host.thread).post(host.leave)
