"""`strict` decides only whether a failing message that has begun no work keeps its place."""

import asyncio
from collections import Counter

import pytest

from coterie import AsyncCluster, ClusterActor, HandlerFailed
from tests.support.actors import letters
from tests.support.waiting import TIMEOUT, eventually

ATTEMPTS = 3  # This is the `repl_attempts` of the node.


class Bank:
    """Fails the first calls for each payment, more often than the node allows."""

    def __init__(self):
        self.calls = Counter()

    def pay(self, payment: str) -> None:
        self.calls[payment] += 1
        if self.calls[payment] <= ATTEMPTS + 2:
            raise ConnectionError("the bank is down")


class Till(ClusterActor[list[str]]):
    def __init__(self, bank):
        super().__init__()
        self.bank = bank

    def pay(self, payment: str) -> None:
        self.bank.pay(payment)
        self.state.append(payment)

    def reserve_and_pay(self, payment: str) -> None:
        self.node.step("reserve", self.bank.calls.update, ["reserve"])
        self.pay(payment)

    def pay_soon(self, payment: str) -> None:
        self.timers.set("pay", Till.pay, args=[payment], after=0.001)

    def on_receive(self, message: str) -> None:
        self.pay(message)

    def paid(self) -> list[str]:
        return self.state


@pytest.fixture
def bank():
    return Bank()


@pytest.fixture(params=[None, "ada"])
def key(request):
    return request.param


@pytest.fixture
def start(cluster, run, bank, key, request):
    def start(**options):
        name = request.node.name.replace("[", "-").removesuffix("]")[-60:]
        run(Till, name, each=key and "key", args=[bank], **options)
        return cluster.actor_named(name, Till, key=key).using(timeout=TIMEOUT)

    return start


def test_by_default_a_failing_tell_keeps_its_place(start, bank):
    till = start()
    till.tell(Till.pay, "rent")
    assert (till.ask(Till.paid), bank.calls) == (["rent"], {"rent": ATTEMPTS + 3})


@pytest.mark.parametrize("method", [Till.pay, Till.pay_soon], ids=["tell", "timer"])
def test_without_strict_a_failing_message_becomes_a_letter(cluster, start, bank, method):
    till = start(strict=False)
    till.tell(method, "rent")
    (letter,) = letters(cluster, till.name)
    assert (letter.attempts, bank.calls, till.ask(Till.paid)) == (ATTEMPTS, {"rent": ATTEMPTS}, [])


def test_without_strict_a_failing_record_becomes_a_letter(cluster, run, bank):
    run(Till, "reader", topics="payments", args=[bank], strict=False)
    cluster.publish("payments", "rent")
    (letter,) = eventually(lambda: cluster.dead_letters(topic="payments").letters)
    assert (letter.attempts, bank.calls) == (ATTEMPTS, {"rent": ATTEMPTS})


def test_without_strict_begun_work_keeps_its_place(start, bank):
    till = start(strict=False)
    till.tell(Till.reserve_and_pay, "rent")
    assert (till.ask(Till.paid), bank.calls) == (["rent"], {"reserve": 1, "rent": ATTEMPTS + 3})


def test_without_strict_an_ask_is_retried_only_after_work(start, bank):
    till = start(strict=False)
    with pytest.raises(HandlerFailed, match="the bank is down"):
        till.ask(Till.pay, "tax")
    till.ask(Till.reserve_and_pay, "rent")
    assert bank.calls == {"tax": 1, "reserve": 1, "rent": ATTEMPTS + 3}


@pytest.mark.parametrize("option", [{"finish": True}, {"retries": 3}], ids=str)
def test_register_refuses_a_removed_option(cluster, config, bank, option):
    async def register():
        async with AsyncCluster(config) as app:
            await app.register(Till, name="refused", args=[bank], **option)

    with pytest.raises(TypeError, match=next(iter(option))):
        cluster.register(Till, name="refused", args=[bank], **option)
    with pytest.raises(TypeError, match=next(iter(option))):
        asyncio.run(register())
