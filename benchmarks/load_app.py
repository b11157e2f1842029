"""The application of `sites`: a worker or a caller. It uses only the public API, so that it also runs with earlier versions.

Each line of its input is JSON with a method of `Orders` and its arguments. It answers with a line of JSON.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import statistics
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from typing import Any, ClassVar

from benchmarks.common import TIMEOUT
from benchmarks.open_loop import PATIENCE, OpenLoop, Outcome, capacity, check_effects, closed_loop
from coterie import AsyncCluster, AsyncClusterActor, ClusterActor, CoterieError, DeadlineExceeded

THREADS = 16
KEYS = 1000  # that get the load
WINDOW = 1000  # asks under way, for the highest rate


class Cost:
    """What each call does in this process. The worker takes it from an order, so that a backlog can end quickly."""

    sleep: ClassVar[float] = 0.0
    compute: ClassVar[float] = 0.0
    ticks: ClassVar[list[str]] = []


def work() -> int:
    if Cost.sleep:
        time.sleep(Cost.sleep)
    end = time.thread_time() + Cost.compute
    while time.thread_time() < end:
        sum(range(1000))
    return 1


@dataclasses.dataclass
class Effects:
    count: int = 0
    numbers: list[int] = dataclasses.field(default_factory=list)


class Item(ClusterActor[Effects]):
    def add(self) -> int:
        self.state.count += 1
        return self.state.count

    def note(self, number: int) -> None:
        work()
        self.state.numbers.append(number)

    def noted(self) -> list[int]:
        return self.state.numbers

    def chain(self) -> int:
        return self.node.actor_named("item", Item, key="callee").ask(Item.add) + self.add()

    def steps(self) -> int:
        return sum(self.node.step(f"step {number}", work) for number in range(3)) + self.add()

    def plan(self, due: float) -> None:
        self.timers.set("tick", Item.tick, at=datetime.fromtimestamp(due, UTC))

    def tick(self) -> None:
        self.state.count += work()
        Cost.ticks.append(self.key)


async def async_work() -> int:
    return 1


class AsyncItem(AsyncClusterActor[int]):
    async def add(self) -> None:
        self.state += 1


class Orders:
    def __init__(self, cluster: AsyncCluster) -> None:
        self._cluster = cluster
        self._task = cluster.task(name="work", concurrency=THREADS)(work)
        self._async_task = cluster.task(name="async_work", concurrency=WINDOW)(async_work)
        self._loop = OpenLoop(self._ask)
        self._has_ids = False
        self._probes: list[asyncio.Task[float]] = []

    def _item(self, key: object, timeout: float = TIMEOUT, message_id: str | None = None) -> Any:
        return self._cluster.actor_named("item", Item, key=str(key)).using(timeout=timeout, message_id=message_id)

    async def leader(self) -> str:
        until = time.monotonic() + TIMEOUT
        while True:
            try:
                await self._cluster.map("probe").put("key", 0)  # fails until all members have reported to a leader
                return (await self._cluster.status()).leader_id
            except CoterieError:
                if time.monotonic() > until:
                    raise
                await asyncio.sleep(0.1)

    async def transfer(self, to: str) -> None:
        with contextlib.suppress(CoterieError):  # the site asks again until the leader is right
            await self._cluster.transfer(to)

    async def warm_up(self) -> None:
        await closed_loop(lambda number: self._item(number).ask(Item.add), THREADS, range(100))

    async def cost(self, sleep: float = 0.0, compute: float = 0.0) -> None:
        Cost.sleep = sleep
        Cost.compute = compute

    # Open loops

    async def _ask(self, number: int) -> None:
        await self._item(number % KEYS, PATIENCE, str(number) if self._has_ids and number >= 0 else None).ask(Item.note, number)

    async def _run_task(self, _: int) -> None:
        end = time.monotonic() + PATIENCE
        task = await self._task.aenqueue()
        await task.aresult(timeout=max(0.001, end - time.monotonic()))

    async def _hold_lock(self, _: int) -> None:
        async with self._cluster.lock("lock", wait=PATIENCE):
            await asyncio.sleep(0.005)

    async def choose(self, feature: str, callers: int, seconds: float, ids: bool = False) -> float:
        """Aim the open loop at a feature, and return the feature's capacity."""
        cluster = self._cluster
        calls: dict[str, Callable[[int], Awaitable[object]]] = {
            "asks": self._ask,
            "tasks": self._run_task,
            "publishes": lambda _: cluster.publish("topic", b"x" * 128, timeout=PATIENCE),
            "locks": self._hold_lock,
            "maps": lambda number: cluster.map("map").put(str(number % KEYS), number, timeout=PATIENCE),
            "cache": lambda number: cluster.cache("cache").put(str(number % KEYS), number, timeout=PATIENCE),
        }
        self._has_ids = ids
        self._loop = OpenLoop(calls[feature], same_number=ids)
        return await capacity(calls[feature], callers, seconds)

    async def offer(self, phases: list[tuple[float, float]]) -> list[dict[str, float]]:
        return [await self._loop.offer(seconds, rate) for seconds, rate in phases]

    async def audit(self) -> dict[str, int]:
        """Check the effects of the open loop's asks once all have run, and return the number of each outcome."""
        await self._loop.finish()
        await self.drain()
        states = await asyncio.gather(*(self._item(key).ask(Item.noted) for key in range(KEYS)))
        check_effects(self._loop.outcomes, (number for state in states for number in state if number >= 0))
        counts = Counter(self._loop.outcomes.values())
        return {outcome.name.lower(): counts[outcome] for outcome in Outcome}

    async def drain(self, pause: float = 0.2) -> None:
        async with asyncio.timeout(TIMEOUT):
            while any(actor.waiting for actor in (await self._cluster.status()).actors or ()):
                await asyncio.sleep(pause)

    # Ticks

    async def plan(self, count: int) -> float:
        """Give `count` keys a timer for the same time, and return that time."""

        async def set_timers(numbers: range, due: float) -> None:
            await closed_loop(lambda number: self._item(f"tick{number}").ask(Item.plan, due), WINDOW, numbers)

        sample = range(min(count, 3 * WINDOW))
        began = time.time()
        await set_timers(sample, began + 86_400)
        due = time.time() + 1 + 1.3 * (time.time() - began) * count / len(sample)
        await set_timers(range(count), due)
        if time.time() > due:
            raise RuntimeError("the first timers were due before the last one was set; run it again on a quiet machine")
        return due

    async def ticks(self) -> list[int]:
        """Return the ticks that have run in this process, and their keys."""
        return [len(Cost.ticks), len(set(Cost.ticks))]

    async def probe(self) -> None:
        """Begin an ask to a new key."""

        async def timed(key: str) -> float:
            began = time.monotonic()
            with contextlib.suppress(DeadlineExceeded):
                await self._item(key, timeout=10).ask(Item.add)
            return time.monotonic() - began

        self._probes.append(asyncio.create_task(timed(f"idle{len(self._probes)}")))

    async def probed(self) -> list[float]:
        return await asyncio.gather(*self._probes)

    # Slow disks and distant hosts

    async def rate(self, named: bool, callers: int, seconds: float) -> float:
        address = self._cluster.actor_named("named", Item).using(timeout=TIMEOUT)
        return await capacity(lambda number: (address if named else self._item(number)).ask(Item.add), callers, seconds)

    def _operation(self, name: str, key: object) -> Awaitable[object]:
        async def lock() -> None:
            async with self._cluster.lock(f"lock {key}"):
                pass

        async def task(function: Any) -> None:
            await (await function.aenqueue()).aresult(timeout=TIMEOUT)

        operations: dict[str, Callable[[], Awaitable[object]]] = {
            "tell": lambda: self._item(key).tell(Item.add),
            "ask": lambda: self._item(key).ask(Item.add),
            "ask between actors": lambda: self._item(key).ask(Item.chain),
            "ask with three steps": lambda: self._item(key).ask(Item.steps),
            "enqueue": self._task.aenqueue,
            "task with its result": lambda: task(self._task),
            "async task with its result": lambda: task(self._async_task),
            "publish": lambda: self._cluster.publish("topic", b"x" * 128),
            "put": lambda: self._cluster.map("map").put(str(key), 1),
            "get": lambda: self._cluster.map("map").get(str(key)),
            "cache put": lambda: self._cluster.cache("cache").put(str(key), 1),
            "cache get": lambda: self._cluster.cache("cache").get(str(key)),
            "named ask": lambda: self._cluster.actor_named("named", Item).using(timeout=TIMEOUT).ask(Item.add),
            "lock and release": lock,
        }
        return operations[name]()

    async def latency(self, operation: str, count: int, pause: float) -> float:
        """Return the median seconds of an operation. After each, its work in the background has `pause` seconds to end."""
        times = []
        for _ in range(count):
            began = time.monotonic()
            await self._operation(operation, "one")
            times.append(time.monotonic() - began)
            await asyncio.sleep(pause)
        return statistics.median(times)

    async def throughput(self, operation: str, callers: int, seconds: float) -> float:
        """Return the operations per second of callers that each wait for their answer, and each have a key."""
        began = time.monotonic()

        async def repeat(key: int) -> int:
            count = 0
            while not count or time.monotonic() < began + seconds:
                await self._operation(operation, key)
                count += 1
            return count

        return sum(await asyncio.gather(*map(repeat, range(callers)))) / (time.monotonic() - began)

    async def backlog(self, count: int) -> float:
        """Return the tells per second with which an async class works off a backlog."""
        cluster = self._cluster
        await cluster.actor_operator("async_item").pause()
        await closed_loop(lambda key: cluster.actor_named("async_item", AsyncItem, key=key).tell(AsyncItem.add), WINDOW, range(count))
        began = time.monotonic()
        await cluster.actor_operator("async_item").resume()
        await self.drain(pause=0.02)
        return count / (time.monotonic() - began)

    async def steady(self, operation: str, seconds: float, rate: float) -> dict[str, float]:
        """Offer an operation for scattered keys, and return the rates."""
        loop = OpenLoop(lambda number: self._operation(operation, number * 7919 % (10 * KEYS)))
        rates = await loop.offer(seconds, rate)
        await loop.finish()
        return rates

    async def fill(self) -> None:
        """Give a state to all keys of `steady`."""
        await closed_loop(lambda number: self._item(number).ask(Item.add), WINDOW, range(10 * KEYS))

    async def survivors(self) -> tuple[int, bool]:
        """Return the term, and whether the cache still has the value of the previous call."""
        await self.leader()
        is_new = await self._cluster.cache("cache").add("survivor", True)
        return (await self._cluster.status()).term, not is_new


async def main() -> None:
    settings = json.loads(sys.argv[1])
    cluster = AsyncCluster(**settings)
    orders = Orders(cluster)
    async with cluster:
        if settings["worker"]:
            await orders.leader()
            await cluster.register(Item, name="item", each="key", concurrency=THREADS)
            await cluster.register(Item, name="named")
            await cluster.register(AsyncItem, name="async_item", each="key")
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, arguments = json.loads(line)
            print(json.dumps(await getattr(orders, name)(**arguments)), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
