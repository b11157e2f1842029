"""What a node and an operator see of changed inputs, postponed steps and half-done asks."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from uuid import uuid4

import pytest

from coterie import AsyncClusterActor, CallCancelled, ClusterActor, HandlerFailed, Retry
from coterie.testing import LocalCluster
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci

effects: Counter[tuple[str, str]] = Counter()
tokens: dict[str, str] = {}
repaired: set[str] = set()
resumed: set[str] = set()
payments: set[int] = set()


class SoldOut(HandlerFailed):
    pass


def do(what: str, key: str, token: str = "") -> None:
    effects[what, key] += 1


def refuse() -> None:
    raise SoldOut


def limit(key: str) -> None:
    do("call", key)
    raise Retry(after="1h")


def lose_answer(idempotency_key: int) -> None:
    payments.add(idempotency_key)
    raise Retry(after=1.5)  # The call leaves its process meanwhile, so the method runs again before the next try.


class Stock(ClusterActor[None]):
    def take(self) -> None:
        raise SoldOut

    def take_later(self) -> None:
        self.node.sleep("count", 0.1)
        raise SoldOut

    def reserve(self) -> None:
        self.node.sleep("count", "1h")


class Order(AsyncClusterActor[str]):
    async def _take(self) -> None:
        await self.node.actor_named("stock", Stock, key="book").ask(Stock.take)

    async def place(self, how: str) -> None:
        if how != "nothing before":
            await self.node.step("charge", do, "charge", self.key)
        if how == "skipped" and self.key not in resumed:
            do("outage", self.key)
            raise ConnectionError
        try:
            if how == "group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._take())
            await (self.node.step("take", refuse) if how == "step" else self._take())
        except SoldOut as error:
            if how == "own error":
                raise SoldOut from error
            if how == "refund" or self.key in repaired:
                await self.node.step("refund", do, "refund", self.key)
            if self.key not in repaired:
                raise
            self.state = "refunded"

    async def place_beside(self, other: str, in_group: bool) -> None:
        def slowly(function: Callable[[], object]) -> None:
            time.sleep(0.3)
            function()

        stock = self.node.actor_named("stock", Stock, key=self.key)
        begin = {
            "step": lambda: self.node.step("charge", slowly, int),
            "ask": lambda: stock.ask(Stock.reserve),
            "refused step": lambda: self.node.step("charge", slowly, refuse),
            "refused ask": lambda: stock.ask(Stock.take_later),
        }[other]
        if in_group:
            async with asyncio.TaskGroup() as group:
                group.create_task(begin())
                group.create_task(self._take())
        else:
            await asyncio.gather(begin(), self._take())

    async def relay(self, key: str, how: str = "callee") -> None:
        await self.node.actor_named("order", Order, key=key).ask(Order.place, how)

    async def rotate(self) -> None:
        await self.node.step("charge", do, "charge", self.key, tokens.get(self.key, "first"))
        tokens[self.key] = "second"
        await self.node.sleep("pause", 1.1)

    async def mail(self) -> None:
        await self.node.step("mail", do, "mail", self.key, str(uuid4()))
        await self.node.sleep("pause", 1.1)
        self.state = "mailed"

    async def charge_by_the_clock(self) -> None:
        await self.node.step("charge", lose_answer, int(time.time()))

    async def sync(self) -> None:
        await self.node.step("call", limit, self.key)


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(1, request_timeout=TIMEOUT) as nodes:
        cluster = nodes["n1"]
        cluster.register(Stock, name="stock", each="key")
        cluster.register(Order, name="order", each="key", history="1h")
        yield cluster


@pytest.mark.parametrize("how", ["callee", "step", "group", "refund", "own error", "nothing before"])
def test_only_an_unhandled_error_of_a_wait_after_work_leaves_a_letter(cluster, how):
    with pytest.raises(SoldOut):
        cluster.actor_named("order", Order, key=how).ask(Order.place, how)
    letters = cluster.actor_operator("order").letters(key=how)["letters"]
    assert len(letters) == (how in ("callee", "step", "group"))
    assert all("nothing has undone the step 'charge'" in each["reason"] for each in letters)


@pytest.mark.parametrize("in_group", [False, True])
@pytest.mark.parametrize("other", ["step", "ask", "refused step", "refused ask"])
def test_work_beside_the_error_leaves_a_letter_unless_it_is_refused_too(cluster, other, in_group):
    key = f"{other} {in_group}"
    with pytest.raises(SoldOut):
        cluster.actor_named("order", Order, key=key).ask(Order.place_beside, other, in_group)
    letters = cluster.actor_operator("order").letters(key=key)["letters"]
    assert len(letters) == (other in ("step", "ask"))
    assert all(f"nothing has undone the {other}" in each["reason"] and "take" not in each["reason"] for each in letters)


@pytest.mark.parametrize("caller", ["client", "actor"])
def test_only_a_requeue_that_names_the_letter_runs_it(cluster, caller):
    order = cluster.actor_named("order", Order, key=caller)
    operator = cluster.actor_operator("order")
    with pytest.raises(SoldOut):
        order.ask(Order.place, "callee") if caller == "client" else cluster.actor_named("order", Order, key="cart").ask(Order.relay, caller)
    repaired.add(caller)
    for afresh in False, True:
        answer = operator.requeue(key=caller, afresh=afresh)
        assert (answer["requeued"], answer["refused"]) == (0, 1)
    cluster.requeue(eventually(lambda: operator.letters(key=caller)["letters"][0]["letter"]))
    eventually(lambda: order.state() == "refunded")
    assert (effects["charge", caller], effects["refund", caller]) == (1, 1)


def test_a_letter_keeps_the_outcomes_of_an_ask_that_its_caller_has_run_again(cluster):
    operator = cluster.actor_operator("order")
    cluster.actor_named("order", Order, key="basket").tell(Order.relay, "again", "skipped")
    eventually(lambda: effects["outage", "again"])
    operator.skip(key="again")  # Its caller holds its outcomes from now on, and runs it again.
    resumed.add("again")
    letter = eventually(lambda: operator.letters(key="again")["letters"][0]["letter"])
    eventually(lambda: operator.letters(key="basket")["letters"])  # The caller has got the error, and has ended.
    repaired.add("again")
    cluster.requeue(letter)
    eventually(lambda: cluster.actor_named("order", Order, key="again").state() == "refunded")
    assert (effects["charge", "again"], effects["refund", "again"]) == (1, 1)


def test_a_rotated_token_is_no_failure(cluster):
    cluster.actor_named("order", Order, key="rotated").ask(Order.rotate)
    (record,) = cluster.actor_operator("order").history(key="rotated")["records"]
    assert record["outcome"] == "succeeded"
    assert not any(each["error"] for each in record["attempts"])


def test_an_operator_may_accept_an_input_that_keeps_changing(cluster):
    order = cluster.actor_named("order", Order, key="accepted")
    operator = cluster.actor_operator("order")
    order.tell(Order.mail)
    (path,) = eventually(lambda: operator.paths(key="accepted")["paths"])
    assert operator.accept(path["id"], key="accepted")["accepted"] == 1
    eventually(lambda: order.state() == "mailed")
    assert effects["mail", "accepted"] == 1


def test_a_key_from_the_seconds_of_the_clock_never_pays_twice(cluster):
    order = cluster.actor_named("order", Order, key="clock")
    operator = cluster.actor_operator("order")
    order.tell(Order.charge_by_the_clock)
    eventually(lambda: len(payments) > 1 or operator.paths(key="clock")["paths"])
    assert len(payments) == 1
    assert "'idempotency_key' of the step 'charge' keeps changing" in operator.show(key="clock")["reason"]


def test_a_postponed_step_leaves_its_process_until_a_cancel(cluster):
    order = cluster.actor_named("order", Order, key="limited")
    reply = order.using(message_id="limited").submit(Order.sync)
    eventually(lambda: cluster.actor_operator("order").show(key="limited")["node"] is None and effects["call", "limited"])
    assert order.cancel(message_id="limited") == "requested"
    with pytest.raises(CallCancelled):
        reply.get()
    assert effects["call", "limited"] == 1
