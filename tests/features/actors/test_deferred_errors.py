"""The unexpected error of one branch waits for the others, but never for ever."""

import asyncio
import threading

import msgspec

from coterie import AsyncClusterActor, Rows
from tests.support.waiting import TIMEOUT


def test_a_read_that_fails_after_a_step_ends_the_call(cluster, run):
    class Price(msgspec.Struct):
        def __post_init__(self):
            if has_failed.is_set() and len(attempts) == 1:
                raise ValueError("this row doesn't fit")

    class Shop(AsyncClusterActor[None]):
        prices = Rows[str, Price]()

        async def fill(self) -> None:
            self.prices.put("tea", Price())

        async def order(self) -> None:
            async def scan():
                while True:
                    await self.prices.get("tea")

            attempts.append(self.key)
            try:
                await asyncio.gather(scan(), self.node.using(give_up_after="1h").step("book", book))
            finally:
                has_ended.set()

    async def book():
        has_failed.set()
        raise ConnectionError

    attempts = []
    has_failed = threading.Event()
    has_ended = threading.Event()
    run(Shop, "unreadable", each="key", finish=True, backoff="1h")
    shop = cluster.actor_named("unreadable", Shop, key="k")
    shop.ask(Shop.fill)
    shop.tell(Shop.order)
    assert has_ended.wait(TIMEOUT)
