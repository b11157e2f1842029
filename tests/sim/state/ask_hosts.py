"""The processes of the `asks` world, with the real `KeyRunner` and `NamedRunner`.

Coroutines run as asyncio's real tasks on a simulated event loop. The blocking actors of `steps` run in threads that take turns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from types import SimpleNamespace
from typing import Any

from coterie.actors.errors import DeadlineExceeded, HandlerFailed
from coterie.actors.messages import Publish
from coterie.actors.runtime import LightFuture
from coterie.durable.actor import AsyncClusterActor
from coterie.durable.definition import ActorClass
from coterie.durable.running.key_places import Tasks
from coterie.durable.running.key_runner import KeyRunner
from coterie.durable.running.named_runner import GrantedTurn, NamedRunner
from coterie.proto.packing import pack
from coterie.sdk.calls.coroutines import CoroutineRunner
from coterie.state.durable.replies import decode_actor
from coterie.state.messages import StateRead
from tests.sim.state.actor_hosts import PlannedError, Refused
from tests.sim.state.actor_rules import RULES
from tests.sim.state.ask_rules import Question, value_in
from tests.sim.state.blocking import BlockingThread
from tests.sim.state.event_loop import Loop
from tests.sim.state.key_hosts import KeyHost, KeyProcess
from tests.sim.state.key_rules import KEYED, Place

GRACE = 3.0  # seconds. It exceeds `LEAVING_WAIT`, so a stop abandons the calls that wait


class Asker(AsyncClusterActor[list[int]]):
    """Asks what the plan of its message says. Its state is the list of its calls."""

    def __init__(self, world: Any, name: str) -> None:
        super().__init__()
        self._world = world
        self._name = name

    @property
    def _place(self) -> Place:
        return self._name, getattr(self, "key", "")

    async def on_start(self) -> None:
        world = self._world
        if not world.healing and world.kernel.chance(0.15 if self._place[1] else 0.7):  # named actors start rarely
            try:
                await self._follow(world.number())
            except PlannedError, HandlerFailed:
                if world.may_fail_start(self._place):
                    raise

    async def on_receive(self, message: int | str) -> int:
        world = self._world
        call = world.number()
        world.truth.calls[call] = value_in(message)
        self.state.append(call)
        await self._follow(value_in(message))
        if world.kernel.chance(world.failing / 2):
            raise Refused("the call has refused its message")
        if world.kernel.chance(world.publishing):  # the reply and later asks then wait in the outbox
            self.node.tell(Publish("news", call))
        return call

    async def _follow(self, value: int) -> None:
        world = self._world
        kernel = world.kernel
        plan = world.plan_of(self._place, value)
        kernel.note(self._name, "call", (self._place[1], self.token, value, plan))
        for questions in plan:
            kernel.seen["asks at once"] += len(questions) > 1
            ended = LightFuture()
            asks = [self._ask(question, ended) for question in questions]
            try:
                if len(asks) == 1:
                    await asks[0]
                else:
                    await asyncio.gather(*asks)
            finally:
                ended.set(None)
            self._perhaps_fail(value)
        await asyncio.sleep(kernel.between(0.0, kernel.random.choice((0.005,) * 14 + (0.3,) * 5 + (3.0,))))
        self._perhaps_fail(value)

    def _perhaps_fail(self, value: int) -> None:
        if self._world.kernel.chance(self._world.failing / 2) and self._world.may_fail(value):
            self._world.kernel.seen["calls failed"] += 1
            raise PlannedError

    async def _ask(self, question: Question, ended: LightFuture) -> None:
        world = self._world
        kernel = world.kernel
        name, key = question.callee
        # A deploy changes the arguments of a stored ask, and a later one takes that back.
        changes = question.changes and question.value in world.truth.asked and not world.healing and kernel.chance(0.5)
        kernel.seen["changed arguments"] += changes
        message = f"{question.value} {world.number()}" if changes else question.value
        address = self.node.actor_named(name, key=key or None).using(message_id=str(question.value) if question.has_id else None)
        timeout = question.timeout
        cancels = question.cancels
        try:
            async with asyncio.timeout(timeout if cancels else None):
                outcome = await address.using(timeout=None if cancels else timeout).ask(message)
        except DeadlineExceeded, TimeoutError:
            kernel.seen["asks cancelled" if cancels else "asks timed out"] += 1
            return
        except Exception as error:  # noqa: BLE001 - the rules judge it
            outcome = error
        if ended.done:  # another ask has ended the call
            return
        # Outside of this call, which would take a violation for its own failure.
        kernel.after(0.0, partial(world.truth.got, self._place, question, message, outcome, self.record is None))
        if isinstance(outcome, Exception) and question.passes_error_on:
            raise outcome


class _Tasks(Tasks):
    def __init__(self, loop: Loop) -> None:
        self._simulated = loop

    def start(self) -> None:
        """Do nothing, since the loop needs no thread."""

    close = start

    def run(self, job: Callable[[], Coroutine]) -> None:
        self._simulated.start(job())


class _Runner(NamedRunner):
    """Has no thread that watches its loop."""

    def _start_thread(self) -> None:
        if self.definition.is_async:
            self.engine.event_loop.start(self._watch())
        else:
            self.engine.run(self._live, lambda: None)

    async def _watch(self) -> None:
        await self._alive()
        self.leave()
        self._end()


class AskHost(KeyHost):
    """Has the keys of the class, or a named actor, under one lock."""

    loop = SimpleNamespace(coroutines=CoroutineRunner)

    @property
    def event_loop(self) -> Loop:
        return self._process.loop

    def run(self, job: Callable[[], object], then: Callable[[], object]) -> None:
        BlockingThread(self._thread, lambda: (job(), then())).start()

    def _definition(self) -> ActorClass:
        return self._world.classes[self._name]

    def _run(self, lock: Any) -> None:
        topics = self._world.patterns.get(self._name, "")
        offer: Any = SimpleNamespace(name=self._name, concurrency=self._world.concurrency, grace=GRACE, topics=topics)
        definition = self._definition()
        rules = definition.options.applied_to(RULES)

        def has_read(answer: LightFuture) -> None:
            if answer.error is None:
                self._watch(_Runner(offer, definition, self, GrantedTurn(lock, *decode_actor(answer.get()), rules, 0.0)))
            else:
                self._end()

        if self._has_keys:
            runner = KeyRunner(offer, definition, self, lock, rules)
            runner._place = _Tasks(self.event_loop) if definition.is_async else self
            self._watch(runner)
        else:
            self._thread.when_done(self._process.ask(StateRead("actor", pack([self._name]))), has_read)


class AskProcess(KeyProcess):
    """A process that has the class with keys, and some of the named actors."""

    def _add_hosts(self) -> None:
        self.loop = Loop(self.socket)
        self._mailer.expected += self.world.patterns
        for name in self.world.classes:
            if name == KEYED or self.world.healing or self.kernel.chance(0.7):
                self._add(name, AskHost)

    def hand_over(self) -> None:
        self.kernel.seen["stops"] += 1
        super().hand_over()
