"""Runs one story of an order as a plain and as an async class, with either test helper.

A version of the order is a coroutine function that gets an `Order`. A plain class runs it without an event loop.
"""

import asyncio
import contextlib
import inspect
import math
from collections import Counter

import pytest

from coterie import AsyncClusterActor, ClusterActor, HandlerFailed
from coterie.testing import LocalActor, LocalActors


class Declined(HandlerFailed):
    pass


class Services:
    """The outside world. `done` lists its effects, and `tries` counts all calls."""

    def __init__(self):
        self.done = []
        self.tries = Counter()
        self.failures = Counter()  # So many further calls of each service fail.
        self.declines = set()
        self.hangs = set()

    def go_down(self, *names):
        for name in names:
            self.failures[name] = math.inf

    def repair(self):
        self.failures.clear()
        self.declines.clear()
        self.hangs.clear()

    def call(self, name: str) -> str:
        self.tries[name] += 1
        if self.failures[name] > 0:
            self.failures[name] -= 1
            raise ConnectionError(f"{name} is down")
        if name in self.declines:
            raise Declined(name)
        self.done.append(name)
        return name

    async def acall(self, name: str) -> str:
        if name in self.hangs:
            self.tries[name] += 1
            await asyncio.Event().wait()
        return self.call(name)


class Courier(ClusterActor[int]):
    """With a step, a failing call is stuck. Without one, it answers with its error."""

    def __init__(self, services, has_step=True):
        super().__init__()
        self.services = services
        self._has_step = has_step

    def ship(self, parcel: str) -> str:
        return self.node.step("ship", self.services.call, parcel) if self._has_step else self.services.call(parcel)


class Order:
    """The node of the order, with the same methods in both kinds of classes."""

    def __init__(self, actor, services):
        self.actor = actor
        self.node = actor.node
        self.patched = actor.node.patched
        self._call = services.acall if isinstance(actor, AsyncClusterActor) else services.call

    async def step(self, name, **limits):
        return await result_of(self.node.using(**limits).step(name, self._call, name))

    async def sleep(self, name, duration):
        await result_of(self.node.sleep(name, duration))

    async def wait_for(self, name, returns=bool, timeout=None):
        return await result_of(self.node.wait_for(name, returns, timeout=timeout))

    async def ask(self, parcel, **options):
        return await result_of(self.node.actor_named("courier", Courier).using(**options).ask(Courier.ship, parcel))


async def result_of(value):
    return await value if inspect.isawaitable(value) else value


class Story:
    """One order in a test helper.

    Attributes:
        runs: How often the order's method has begun.
    """

    def __init__(self, stack, is_async, is_alone, key):
        self._stack = stack
        self.is_async = is_async
        self._is_alone = is_alone
        self._key = key
        self.services = Services()
        self.done = self.services.done
        self.tries = self.services.tries
        self.runs = 0

    def _class_of(self, version):
        story = self

        class Plain(ClusterActor[int]):
            def place(self) -> None:
                story.runs += 1
                with contextlib.suppress(StopIteration):
                    version(Order(self, story.services)).send(None)
                self.state += 1

        class Async(AsyncClusterActor[int]):
            async def place(self) -> None:
                story.runs += 1
                await version(Order(self, story.services))
                self.state += 1

        return Async if self.is_async else Plain

    def start(self, version, courier_has_step=True, **options):
        self._cls = self._class_of(version)
        if self._is_alone:
            self.helper = self._stack.enter_context(LocalActor(self._cls, key=self._key, **options))
        else:
            self.helper = self._stack.enter_context(LocalActors())
            self.helper.register(Courier, name="courier", args=[self.services, courier_has_step])
            self.helper.register(self._cls, name="order", each=self._key and "key", **options)
        self._messages = 0
        return self.helper

    def deploy(self, version, **options):
        self._cls = self._class_of(version)
        self.helper.deploy(self._cls, **options, **({} if self._is_alone else {"name": "order"}))

    @property
    def _address(self):
        return self.helper.actor_named("order", self._cls, key=self._key)

    def place(self):
        self._messages += 1
        (self.helper if self._is_alone else self._address.using(message_id=str(self._messages))).tell(self._cls.place)

    def place_until(self, step):
        """Leave a message stuck at a step, whose service then works again."""
        self.services.go_down(step)
        with pytest.raises(ConnectionError, match=f"{step} is down"):
            self.place()
        self.services.repair()

    def resume(self):
        self.helper.advance(0)

    def cancel(self):
        return self.helper.cancel() if self._is_alone else self._address.cancel(message_id=str(self._messages))

    def signal(self, name, value, **options):
        return (self.helper if self._is_alone else self._address.using(message_id=str(self._messages))).signal(name, value, **options)

    def waiting_for(self):
        return (self.helper if self._is_alone else self._address).waiting_for()

    @property
    def ended(self):
        """The number of messages that have committed."""
        return self.helper.state if self._is_alone else self._address.state() or 0


def stories(quick, further, mark):
    """Return a fixture with a story for each kind, such as "async keyed alone".

    The further kinds get `mark`, which must stand in the file of the tests.
    """

    @pytest.fixture(params=[*quick, *(pytest.param(kind, marks=mark) for kind in further)])
    def fixture(request):
        words = request.param.split()
        with contextlib.ExitStack() as stack:
            yield Story(stack, "async" in words, "alone" in words, "ada" if "keyed" in words else None)

    return fixture


ASYNC = ("async keyed together",), ("async named alone",)
TOGETHER = ("plain named together", "async keyed together"), ("plain keyed together", "async named together")
# Each pair of the three properties appears in all its combinations.
MIXED = ("plain keyed alone", "async keyed together"), ("plain named together", "async named alone")
ALL = MIXED[0], (*MIXED[1], "plain named alone", "plain keyed together", "async named together", "async keyed alone")
