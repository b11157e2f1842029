"""The unexpected error of one branch waits for the others, but never for ever."""

import asyncio
import threading

import msgspec
import pytest

from coterie import AsyncClusterActor, CallCancelled, Rows
from coterie.testing import LocalActor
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


@pytest.mark.parametrize("limit", [None, "1h"])
def test_plain_steps_that_fail_together_after_a_cancel_need_no_retry_for_the_refund(limit):
    class Trip(AsyncClusterActor[None]):
        async def plan(self) -> None:
            events.append("attempt")
            node = self.node.using(give_up_after=limit) if limit else self.node
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(node.step("flight", book))
                    group.create_task(node.step("hotel", book))
                    await self.node.step("charge", all_run.wait, TIMEOUT)
                    is_down.set()
                    for thread in threads:  # so the event loop gets both errors in one pass
                        thread.join()
            except* CallCancelled:
                await self.node.step("refund", events.append, "refund")

    def book():
        if not is_down.is_set():
            threads.append(threading.current_thread())
            all_run.wait(TIMEOUT)
            is_down.wait(TIMEOUT)
        raise ConnectionError

    events = []
    threads = []
    all_run = threading.Barrier(3)
    is_down = threading.Event()
    with LocalActor(Trip, finish=True) as trip, trip.cancel_after("charge"):
        trip.tell(Trip.plan)
    assert events == ["attempt", "refund"]
