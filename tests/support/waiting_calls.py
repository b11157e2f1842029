"""Runs stories of calls that wait on a real node, as plain methods or coroutines."""

from __future__ import annotations

import inspect
import itertools
from collections import Counter

from coterie import AsyncClusterActor, CallCancelled, ClusterActor
from tests.support.waiting import eventually

NUMBERS = itertools.count()


class World:
    """One registered class, whose method runs a story. A plain class has no event loop."""

    def __init__(self, node, is_async):
        self.node = node
        self.is_async = is_async
        self.name = f"flow-{next(NUMBERS)}"
        self.done = []
        self.runs = Counter()
        self.stops = Counter()  # This counts the instances of each key that have left the process.

    def start(self, story, each="key", **options):
        world = self

        class Counting:
            def on_stop(self):
                world.stops[getattr(self, "key", "")] += 1

        class Plain(Counting, ClusterActor[int]):
            def run(self, part: str) -> str:
                world.runs[part] += 1
                try:
                    story(Call(self, world, part)).send(None)
                except StopIteration as end:
                    return str(end.value)
                raise AssertionError("a plain story has awaited something")

        class Async(Counting, AsyncClusterActor[int]):
            async def run(self, part: str) -> str:
                world.runs[part] += 1
                return str(await story(Call(self, world, part)))

        self.cls = Async if self.is_async else Plain
        self.each = each
        self.node.register(self.cls, name=self.name, each=each, **options)

    def address(self, key="ada"):
        return self.node.actor_named(self.name, self.cls, key=key if self.each else None).using(message_id=key)

    def send(self, key="ada"):
        self.address(key).tell(self.cls.run, key)
        return self.address(key)

    def submit(self, key="ada"):
        return self.address(key).submit(self.cls.run, key)

    def wait_until_left(self, key="ada", times=1):
        eventually(lambda: self.stops[key] >= times)

    @property
    def status(self):
        return next(each for each in self.node.status().actors if each.name == self.name)


class Call:
    def __init__(self, actor, world, key):
        self.actor = actor
        self.node = actor.node
        self.key = key
        self._world = world

    async def step(self, name):
        await result_of(self.node.step(name, self._world.done.append, name))

    async def sleep(self, name, duration):
        await result_of(self.node.sleep(name, duration))

    async def wait_for(self, name, returns=bool, timeout=None):
        return await result_of(self.node.wait_for(name, returns, timeout=timeout))

    def address(self, key, **options):
        return self.node.actor_named(self._world.name, self._world.cls, key=key).using(message_id=key, **options)

    async def ask(self, key, **options):
        return await result_of(self.address(key, **options).ask(self._world.cls.run, key))


async def result_of(value):
    return await value if inspect.isawaitable(value) else value


async def order(call):
    try:
        await call.step("hold")
        approved = await call.wait_for("approval", timeout="3d")
        await result_of(call.node.refuse_cancel())
    except CallCancelled:
        approved = False
    await call.step("capture" if approved else "release")
    return approved
