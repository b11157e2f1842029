"""A branch that keeps failing holds up neither the end of its call nor a refund."""

import asyncio
import contextlib
import threading
import time

import msgspec
import pytest

from coterie import AsyncClusterActor, CallCancelled, GaveUp, Rows
from coterie.testing import LocalActor
from tests.support.scenes import Account, failing
from tests.support.waiting import TIMEOUT, eventually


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
    run(Shop, "unreadable", each="key", backoff="1h")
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
    with LocalActor(Trip) as trip, trip.cancel_after("charge"):
        trip.tell(Trip.plan)
    assert events == ["attempt", "refund", "attempt"]  # The last one is the helper's replay.


def test_a_step_fails_after_a_second_event_loop_has_cancelled_a_failed_one(scene):
    async def refuse(has_failed):
        has_failed.set()
        raise ConnectionError

    async def book(node):
        has_failed = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            task = group.create_task(node.step("book", refuse, has_failed))
            await has_failed.wait()
            task.cancel()

    def in_thread(node):
        with contextlib.closing(asyncio.new_event_loop()) as loop:
            loop.run_until_complete(book(node))

    async def script(actor):
        await actor.node.using(give_up_after="1h").step("charge", str)
        await asyncio.to_thread(in_thread, actor.node)
        with contextlib.suppress(GaveUp):
            await actor.node.using(attempts=1).step("mail", refuse, asyncio.Event())
        return "done"

    scene.start(script, backoff="1h")
    scene.tell()
    assert scene.results() == ["done"]


def test_an_ask_that_gives_up_beside_a_stored_step_has_its_last_error(scene):
    def refuse(_):
        raise ConnectionError("the bank is down")

    async def script(actor):
        quote = actor.node.step("quote", str)
        if crashes:
            await quote
            raise crashes.pop()
        with pytest.raises(GaveUp) as caught:
            await asyncio.gather(quote, scene.account(actor, "a").using(give_up_after=2).ask(Account.add, 5))
        return caught.value

    crashes = [RuntimeError()]
    scene.open_bank(refuse)
    scene.start(script)
    assert "the bank is down" in scene.ask()


@pytest.mark.ci
def test_many_failing_asks_give_up_one_after_another_beside_a_scan(cluster, run, scene, caplog):
    class Payroll(AsyncClusterActor[None]):
        wages = Rows[str, int]()

        async def pay(self, count: int) -> list[str]:
            async def scan():
                while time.monotonic() < end + 1:
                    await self.wages.get("ada")

            async def transfer(number):
                seconds = max(0.001, end + number * 50e-6 - time.monotonic())  # the next one is due before this one has given up
                await scene.account(self, "a").using(give_up_after=seconds).ask(Account.add, number)

            _, *errors = await asyncio.gather(scan(), *map(transfer, range(count)), return_exceptions=True)
            return [type(error).__name__ for error in errors]

    def refuse(_):
        raise ConnectionError

    scene.open_bank(refuse)
    run(Payroll, "payroll", each="key", backoff=0.01)
    end = time.monotonic() + 6
    assert cluster.actor_named("payroll", Payroll, key="k").using(timeout=2 * TIMEOUT).ask(Payroll.pay, 3000) == ["GaveUp"] * 3000
    assert "RecursionError" not in caplog.text


@pytest.mark.parametrize(
    ("limits", "expected"), [(("1h", 1), GaveUp), ((1, "1h"), GaveUp), (("1h", "1h"), CallCancelled)], ids=["hanging", "failing", "cancel"]
)
def test_a_coroutine_that_hangs_beside_a_failed_step_holds_up_no_refund(scene, limits, expected):
    async def book():
        has_failed.set()
        raise ConnectionError

    async def script(actor):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(actor.node.using(give_up_after=limits[1]).step("flight", asyncio.sleep, 3600))
                group.create_task(actor.node.using(give_up_after=limits[0]).step("hotel", book))
        except* expected:
            result = await actor.node.step("refund", failing())
        return result

    has_failed = threading.Event()
    scene.start(script, backoff="1h")
    scene.address.using(message_id="trip").tell(scene.cls.play)
    if expected is CallCancelled:
        assert has_failed.wait(TIMEOUT)
        assert scene.address.cancel(message_id="trip") == "requested"
    assert scene.results() == ["done"]


@pytest.mark.parametrize("limit", [None, "1h"])
def test_a_step_that_fails_beside_a_cancelled_one_holds_up_no_refund(scene, limit):
    async def book(key):
        tried.add(key)
        raise ConnectionError

    async def script(actor):
        node = actor.node.using(give_up_after=limit) if limit else actor.node
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(node.step("flight", asyncio.sleep, 3600))
                group.create_task(node.step("hotel", book, actor.key))
        except* CallCancelled:
            result = await actor.node.step("refund", failing())
        return result

    tried = set()
    scene.start(script, backoff="1h")
    trips = [scene.cluster.actor_named(scene.name, scene.cls, key=number) for number in range(20)]
    for number, trip in enumerate(trips):
        trip.using(message_id="trip").tell(scene.cls.play)
        eventually(lambda key=str(number): key in tried)
        assert trip.cancel(message_id="trip") == "requested"
    assert [eventually(lambda trip=trip: trip.state().results) for trip in trips] == [["done"]] * 20


@pytest.mark.parametrize("hotel", ["step", "patient step", "ask"])
def test_a_branch_gives_up_although_another_fails_sooner_than_it_replays(scene, hotel):
    def fly():
        has_flown.set()
        raise ConnectionError

    def book(*_):
        assert has_flown.wait(TIMEOUT)
        raise ConnectionError

    async def flight(node):
        for number in range(30):
            await node.step(f"quote {number}", str)
        await node.using(give_up_after=1).step("flight", fly)

    async def script(actor):
        node = actor.node.using(give_up_after="1h") if hotel == "patient step" else actor.node
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(flight(actor.node))
                group.create_task(scene.account(actor, "a").ask(Account.add, 5) if hotel == "ask" else node.step("hotel", book))
        except* GaveUp:
            result = await actor.node.step("refund", failing())
        return result

    has_flown = threading.Event()
    scene.open_bank(book)
    scene.start(script, backoff="1h")
    assert scene.ask() == "done"
