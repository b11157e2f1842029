"""The unexpected error of one branch waits for the others, but never for ever."""

import asyncio
import contextlib
import threading
import time
from types import SimpleNamespace

import msgspec
import pytest

from coterie import AsyncClusterActor, CallCancelled, GaveUp, Rows
from coterie.durable.turns import replay_order, waits
from coterie.durable.turns.asks import Answers
from coterie.testing import LocalActor
from tests.support.scenes import Account, Scene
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


def test_a_step_fails_after_a_second_event_loop_has_cancelled_a_failed_one(cluster, run):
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
        with contextlib.suppress(ConnectionError):
            await actor.node.step("mail", refuse, asyncio.Event())
        return "done"

    scene = Scene(cluster, run, "second loop")
    scene.start(script, finish=True, backoff="1h")
    scene.tell()
    assert scene.results() == ["done"]


@pytest.fixture
def slow_read(monkeypatch):
    """Let the reads of the stored result of the step "slow" fail for 3 seconds."""

    def read(answers, part, result):
        nonlocal ends_at
        if slow := [(key, wait) for key, wait in part if getattr(wait, "name", "") == "slow"]:
            ends_at = ends_at or time.monotonic() + 3
            original(answers, slow, SimpleNamespace(error=TimeoutError()) if time.monotonic() < ends_at else result)
        original(answers, [each for each in part if each not in slow], result)

    ends_at = None
    original = Answers._read
    monkeypatch.setattr(Answers, "_read", read)


@pytest.mark.usefixtures("slow_read")
def test_a_caught_error_beside_a_slow_read_does_not_change_the_winner_of_a_race(cluster, run):
    async def look_up():
        raise ConnectionError

    async def script(actor):
        async def quote(name, function):
            await actor.node.step(name, function)
            arrivals.append(name)
            has_winner.set()

        async def quote_without_cache():
            with contextlib.suppress(ConnectionError):
                await actor.node.step("cache", look_up)
            await quote("b", str)

        arrivals = []
        has_winner = asyncio.Event()
        await actor.node.using(give_up_after="1h").step("charge", str)
        await asyncio.gather(quote("a", has_winner.wait), quote_without_cache(), actor.node.step("slow", has_winner.wait))
        await actor.node.step(f"pay {arrivals[0]}", paid.append, arrivals[0])
        if crashes:
            raise crashes.pop()

    paid = []
    crashes = [RuntimeError()]
    scene = Scene(cluster, run, "race")
    scene.start(script, finish=True, backoff=0.01)
    scene.tell()
    scene.results()
    assert paid == ["b"]


@pytest.mark.usefixtures("slow_read")
def test_an_ask_that_gives_up_beside_a_slow_read_has_its_last_error(cluster, run):
    def refuse(_):
        raise ConnectionError("the bank is down")

    async def script(actor):
        slow = actor.node.step("slow", str)
        if crashes:
            await slow
            raise crashes.pop()
        with pytest.raises(GaveUp) as caught:
            await asyncio.gather(slow, scene.account(actor, "a").using(give_up_after=2).ask(Account.add, 5))
        return caught.value

    crashes = [RuntimeError()]
    scene = Scene(cluster, run, "last error")
    scene.open_bank(refuse)
    scene.start(script, finish=True, backoff=0.01)
    scene.tell()
    assert "the bank is down" in scene.results()[0]


@pytest.mark.usefixtures("slow_read")
@pytest.mark.parametrize("quote_time", [0, 2.7])  # with 2.7 s, its wait ends early in an extension
def test_an_earlier_deferral_does_not_delay_a_stored_result_beyond_its_timeout(cluster, run, monkeypatch, quote_time):
    async def look_up():
        raise ConnectionError

    async def script(actor):
        await actor.node.using(give_up_after="1h").step("charge", str)
        steps = [actor.node.step("slow", str), actor.node.step("cache", look_up)]
        if quote_time:
            steps.append(actor.node.step("quote", asyncio.sleep, quote_time))
        await asyncio.gather(*steps, return_exceptions=True)
        if crashes:
            await actor.node.step("removed by a deploy", str)
        try:
            async with asyncio.timeout(None if crashes else 2):
                await actor.node.step("ship", effects.append, "ship")
        except TimeoutError:
            await actor.node.step("refund", effects.append, "refund")
        if crashes:
            raise crashes.pop()

    for module in replay_order, waits:
        monkeypatch.setattr(module, "ORDER_WAIT", 3.0)
    effects = []
    crashes = [RuntimeError()]
    scene = Scene(cluster, run, f"earlier deferral {quote_time}")
    scene.start(script, finish=True, backoff=0.01)
    scene.tell()
    scene.results()
    assert effects == ["ship"]


@pytest.mark.ci
def test_many_asks_with_deferred_errors_give_up_one_after_another(cluster, run, caplog):
    class Payroll(AsyncClusterActor[None]):
        wages = Rows[str, int]()

        async def pay(self, count: int) -> list[str]:
            async def scan():  # it defers the errors
                while time.monotonic() < end + 1:
                    await self.wages.get("ada")

            async def transfer(number):
                seconds = max(0.001, end + number * 50e-6 - time.monotonic())  # the next one is due before this one has given up
                await scene.account(self, "a").using(give_up_after=seconds).ask(Account.add, number)

            _, *errors = await asyncio.gather(scan(), *map(transfer, range(count)), return_exceptions=True)
            return [type(error).__name__ for error in errors]

    def refuse(_):
        raise ConnectionError

    scene = Scene(cluster, run, "payroll")
    scene.open_bank(refuse)
    run(Payroll, "payroll", each="key", finish=True, backoff=0.01)
    end = time.monotonic() + 6
    assert cluster.actor_named("payroll", Payroll, key="k").using(timeout=2 * TIMEOUT).ask(Payroll.pay, 3000) == ["GaveUp"] * 3000
    assert "RecursionError" not in caplog.text
