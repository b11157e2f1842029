"""The processes of the approvals: `work LABEL DIRECTORY`, or `shop DIRECTORY COUNT SECONDS`.

Both take their settings from the environment.
"""

from __future__ import annotations

import asyncio
import json
import logging
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

from coterie import AsyncCluster, Cluster, DeadlineExceeded, Indeterminate, NoQuorum, Overloaded
from tests.chaos.approvals.orders import AsyncOrder, Book, Buyer, Order, check, class_of, fate_of, record

PLACED: Final = "placed"  # The shop creates this file once all orders wait.
RELEASED: Final = "released"  # The campaign creates this file after its last fault.
TIMEOUT: Final = 30.0  # An order that is approved too late waits for so many seconds.
LOOK: Final = 1.0  # The shop reads what an order does at this interval, in seconds.


def work(label: str, directory: Path) -> None:
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    with Cluster.from_env() as cluster:
        for cls in (Order, AsyncOrder, Buyer):
            cluster.register(cls, name=cls.__name__, each="key")
        (directory / f"{label}.ready").touch()
        stopping.wait()


class Shop:
    """Places the orders, and decides about each while the faults go on."""

    def __init__(self, cluster: AsyncCluster, directory: Path, count: int, seconds: float) -> None:
        self._cluster = cluster
        self._directory = directory
        self._count = count
        self._seconds = seconds
        self._placed_at = 0.0  # By this time, each order has begun its wait.
        self._slots = asyncio.Semaphore(50)

    def _address(self, cls: Any, number: int) -> Any:
        return self._cluster.actor_named(cls.__name__, cls, key=number).using(message_id="place")

    async def _repeat(self, function: Callable[..., Awaitable[Any]], *args: object) -> Any:
        """Repeat a request as the manual says, until the cluster answers it."""
        async with self._slots:
            while True:
                try:
                    return await function(*args)
                except DeadlineExceeded, Indeterminate, NoQuorum, Overloaded:
                    await asyncio.sleep(LOOK)

    async def place(self, number: int) -> None:
        fate = fate_of(number)
        cls = Buyer if fate == "asked by a buyer" else class_of(number)
        timeout = TIMEOUT if fate == "approved too late" else 86_400.0
        await self._repeat(self._address(cls, number).tell, cls.place, str(self._directory), timeout)
        order = self._address(class_of(number), number)
        if fate == "approved early":
            await self._signal(number, True)
        while not (await self._repeat(order.waiting_for) or (await self._repeat(order.state)).ends):
            await asyncio.sleep(LOOK)

    async def _signal(self, number: int, value: object, answers: tuple[str, ...] = ("stored",)) -> None:
        if value is True:
            record(str(self._directory), number, "decided")
        order = self._address(class_of(number), number)
        answer = await self._repeat(order.signal, "approval", value)
        # A repeat after a lost answer may find the message ended. The books show whether the signal has counted.
        assert answer in answers or (answer == "too_late" and (await self._repeat(order.state)).ends), f"the order {number}: {answer}"

    async def decide(self, number: int) -> None:
        if number % 5 == 0:  # The shop decides about a fifth of the orders during the faults, and about the others after them.
            await asyncio.sleep(self._seconds * number / self._count)
        while number % 5 and not (self._directory / RELEASED).exists():
            await asyncio.sleep(LOOK)
        order = self._address(class_of(number), number)
        match fate_of(number):
            case "approved twice":
                await self._signal(number, True)
                await self._signal(number, False, ("conflict", "too_late"))
            case "approved after a wrong value":
                await self._signal(number, "yes, please")
                # The order must become stuck, so its wait loses its timeout.
                while [wait.until for wait in await self._repeat(order.waiting_for)] != [None]:
                    await asyncio.sleep(LOOK)
                await self._signal(number, True)
            case "rejected":
                await self._signal(number, False)
            case "approved too late":
                await asyncio.sleep(self._placed_at + TIMEOUT - time.monotonic())
                await self._signal(number, True, ("stored", "too_late"))
            case "cancelled":
                await self._repeat(order.cancel)
            case "asked by a buyer":
                await self._signal(number, True)

    async def book(self, cls: type, number: int) -> Book:
        while not (book := await self._repeat(self._address(cls, number).state)).ends:
            await asyncio.sleep(LOOK)
        return book

    async def run(self) -> None:
        numbers = range(self._count)
        await asyncio.gather(*map(self.place, numbers))
        self._placed_at = time.monotonic()
        (self._directory / PLACED).touch()
        await asyncio.gather(*map(self.decide, numbers))
        orders = {number: await self.book(class_of(number), number) for number in numbers}
        buyers = {number: await self.book(Buyer, number) for number in numbers if fate_of(number) == "asked by a buyer"}
        print(json.dumps(check(self._directory, orders, buyers, TIMEOUT)))


async def shop(directory: Path, count: int, seconds: float) -> None:
    async with AsyncCluster.from_env() as cluster:
        await Shop(cluster, directory, count, seconds).run()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    if sys.argv[1] == "work":
        work(sys.argv[2], Path(sys.argv[3]))
    else:
        asyncio.run(shop(Path(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4])))
