"""Retries get through, and those that wait for them don't block new work."""

import asyncio
import threading
import time

import pytest

from coterie import AsyncClusterActor, ClusterActor, InvalidRequest
from coterie.durable.running import key_runner, named_runner
from coterie.durable.turns import idling, key_worker, wait_leaving
from tests.support.waiting import TIMEOUT, eventually


class Payment(ClusterActor[None]):
    def __init__(self, is_up):
        super().__init__()
        self.is_up = is_up

    def place(self, route: list[tuple[str, str | None]]) -> bool:
        return self.node.step("charge", self._charge)

    def _charge(self) -> bool:
        if not self.is_up():
            raise ConnectionError("the bank is down")
        return True


class Order(ClusterActor[None]):
    def __init__(self, begun):
        super().__init__()
        self.begun = begun

    def place(self, route: list[tuple[str, str | None]]) -> bool:
        self.begun.append(self.key)
        return not route or self.node.actor_named(route[0][0], Order, key=route[0][1]).ask(Order.place, route[1:])


class AsyncOrder(AsyncClusterActor[None]):
    def __init__(self, begun):
        super().__init__()
        self.begun = begun

    async def place(self, route: list[tuple[str, str | None]]) -> bool:
        self.begun.append(self.key)
        return not route or await self.node.actor_named(route[0][0], Order, key=route[0][1]).ask(Order.place, route[1:])


def test_plain_callers_of_a_pausing_callee_leave_room_beyond_any_limit(cluster, run, monkeypatch):
    monkeypatch.setattr(key_worker, "MIN_ASKING", 1)
    monkeypatch.setattr(key_runner, "MAX_HELD_UP", 1)
    is_up = threading.Event()
    begun = []
    run(Payment, "closed bank", args=(is_up.is_set,), backoff=0.5, max_backoff=0.5)
    run(Order, "leaving orders", each="key", args=(begun,), concurrency=1)
    orders = [cluster.actor_named("leaving orders", Order, key=key).using(timeout=2 * TIMEOUT) for key in range(30)]
    placed = [order.submit(Order.place, [("closed bank", None)]) for order in orders]
    eventually(lambda: len(set(begun)) == 30)
    is_up.set()
    assert all(each.get() for each in placed)


@pytest.mark.parametrize("callee", ["key", "named", "chain"])
def test_coroutines_that_stay_for_a_pausing_callee_have_their_own_limit(cluster, run, monkeypatch, callee):
    def place(key):
        route = [(relays, key)] * (callee == "chain") + [(bank, None if callee == "named" else key)]
        return cluster.actor_named(orders, AsyncOrder, key=key).using(timeout=TIMEOUT).submit(AsyncOrder.place, route)

    def warns():
        return any(repr(orders) in each and "limit of 32 calls" in each for each in cluster.status().warnings)

    monkeypatch.setattr(key_worker, "MIN_ASKING", 1)
    monkeypatch.setattr(key_runner, "MAX_HELD_UP", 32)
    monkeypatch.setattr(idling, "STAY", 3600.0)
    orders, relays, bank = (f"{name}-{callee}" for name in ("orders", "relays", "bank"))
    is_up = threading.Event()
    begun = []
    run(Payment, bank, each=None if callee == "named" else "key", args=(is_up.is_set,), backoff=0.5)
    run(Order, relays, each="key", args=([],))
    run(AsyncOrder, orders, each="key", args=(begun,), concurrency=1)
    placed = [place(str(key)) for key in range(30)]
    eventually(lambda: len(begun) == 30)
    assert cluster.actor_named(orders, AsyncOrder, key="new").using(timeout=TIMEOUT).ask(AsyncOrder.place, [])
    assert not warns()
    placed += [place(str(key)) for key in range(30, 45)]
    eventually(warns)
    is_up.set()
    assert all(each.get() for each in placed)
    assert len(begun) == 46  # no call was aborted
    eventually(lambda: not warns())


@pytest.mark.parametrize("key", [None, "k"])
def test_max_backoff_caps_each_pause(cluster, run, key):
    answers = [True, False, False, False]
    run(Payment, f"capped-{key}", each=key and "key", args=(answers.pop,), backoff="1h", max_backoff="10ms")
    assert cluster.actor_named(f"capped-{key}", Payment, key=key).using(timeout=TIMEOUT).ask(Payment.place, [])
    assert not answers


@pytest.mark.parametrize("value", [0, -1, "soon"])
def test_max_backoff_must_be_a_time_above_zero(run, value):
    with pytest.raises(InvalidRequest, match="max_backoff"):
        run(Payment, "invalid", args=(bool,), max_backoff=value)


class Reporting(Payment):
    def check(self) -> bool:
        return self._charge()

    def check_at(self, name: str) -> int:
        self.node.actor_named(name, Reporting, key=self.key).ask(Reporting.check)
        return self.record.attempt

    def bill(self, name: str) -> int:
        self.place([])
        return self.record.attempt


@pytest.mark.parametrize("method", [Reporting.bill, Reporting.check_at])
def test_the_retries_of_a_key_find_the_one_healthy_process(cluster, run, method):
    name = f"sick-{method.__name__}"
    for is_up in (bool, bool, lambda: True):
        run(Reporting, name, each="key", args=(is_up,))
    eventually(lambda: [each.processes for each in cluster.status().actors if each.name == name] == [3])
    run(Reporting, f"before-{name}", each="key", args=(bool,))
    first = name if method is Reporting.bill else f"before-{name}"
    asked = [cluster.actor_named(first, Reporting, key=key).using(timeout=TIMEOUT).submit(method, name) for key in range(15)]
    assert max(each.get() for each in asked) <= 3


class AsyncReporting(AsyncClusterActor[None]):
    def __init__(self, is_up):
        super().__init__()
        self.is_up = is_up

    async def bill(self, name: str) -> int:
        await self.node.step("charge", asyncio.to_thread, Payment._charge, self)
        return self.record.attempt


@pytest.mark.parametrize("cls", [Reporting, AsyncReporting])
def test_a_named_actor_that_keeps_failing_moves_only_if_another_process_waits(cluster, run, monkeypatch, cls):
    class Counted(cls):
        def on_start(self):
            starts.append(self.is_up)

    monkeypatch.setattr(named_runner, "MOVE_AFTER", 0.0)
    monkeypatch.setattr(wait_leaving, "STAY", 0.0)  # Each failed try of a coroutine then ends its attempt.
    name = f"moving-{cls.__name__}"
    starts = []
    failures = []
    options = {"max_backoff": "50ms"}
    run(Counted, name, args=(lambda: failures.append(1),), **options)
    asked = cluster.actor_named(name, cls).using(timeout=TIMEOUT).submit(cls.bill, name)
    eventually(lambda: len(failures) > 8)
    assert len(starts) == 1
    run(Counted, name, args=(bool,), **options)
    eventually(lambda: len(starts) >= 3)  # the first process still offers the class
    run(Counted, name, args=(lambda: True,), **options)
    assert asked.get() > len(failures)


def test_a_slow_replay_that_makes_a_step_time_out_is_followed_by_a_quick_one(cluster, run, monkeypatch):
    class Hurried(AsyncClusterActor[None]):
        async def buy(self) -> str:
            began = time.monotonic()
            await self.node.step("quote", asyncio.sleep, 0.6)
            await self.node.step("note", int)
            are_slow.append(time.monotonic() - began > 0.5)
            if len(are_slow) <= 2:
                raise TimeoutError  # After a replay, this makes the next one take as long as the first attempt.
            return await self.node.step("ship", ship)

    def ship():
        if are_slow[-1]:
            raise TimeoutError
        return "shipped"

    monkeypatch.setattr(wait_leaving, "STAY", 0.0)  # Each failed try then ends its attempt.
    are_slow = []
    run(Hurried, "hurried", max_backoff="50ms")
    assert cluster.actor_named("hurried", Hurried).using(timeout=TIMEOUT).ask(Hurried.buy) == "shipped"
    assert are_slow[2]


def test_a_call_that_needs_a_slow_replay_gets_one_after_any_number_of_timeouts(cluster, run):
    class Patient(AsyncClusterActor[None]):
        async def buy(self) -> int:
            began = time.monotonic()
            await self.node.step("quote", asyncio.sleep, 0.2)
            await self.node.step("note", int)
            if self.record.attempt <= 12 or time.monotonic() - began < 0.15:
                raise TimeoutError
            return self.record.attempt

    run(Patient, "patient", backoff="10ms", max_backoff="10ms")
    assert cluster.actor_named("patient", Patient).using(timeout=TIMEOUT).ask(Patient.buy) == 13
