"""Rules that named actors, keys, threads and coroutines share."""

import asyncio
import queue
import threading
from contextvars import ContextVar

import pytest

from coterie import AsyncClusterActor, ClusterActor, RejectRecord
from coterie.durable.turns import key_worker
from tests.support.actors import letters
from tests.support.waiting import TIMEOUT, eventually

USER = ContextVar("user", default="nobody")


class Plain(ClusterActor[list[str]]):
    def on_start(self):
        USER.set("start")

    def act(self, user: str) -> None:
        self.state.append(USER.get())
        USER.set(user)


class Awaiting(AsyncClusterActor[list[str]]):
    async def on_start(self):
        USER.set("start")

    async def act(self, user: str) -> None:
        self.state.append(USER.get())
        USER.set(user)
        await asyncio.sleep(0)
        assert await asyncio.to_thread(USER.get) == user


@pytest.mark.parametrize("cls", [Plain, Awaiting])
@pytest.mark.parametrize(("key", "seen"), [(None, ["start", "ada", "bob"]), ("k", ["nobody"] * 3)])
def test_only_a_named_actor_keeps_context_variables_between_calls(cluster, run, cls, key, seen):
    name = f"context-{cls.__name__}-{key}"
    run(cls, name, each=key and "key").stop()
    address = cluster.actor_named(name, cls, key=key)
    for user in ("ada", "bob", "eve"):  # they wait together
        address.tell(cls.act, user)
    run(cls, name, each=key and "key")
    eventually(lambda: len(address.state()) == 3)
    assert address.state() == seen


class Failing(ClusterActor[None]):
    def __init__(self, attempts):
        super().__init__()
        self.attempts = attempts

    def work(self) -> None:
        self.attempts.put(self.record.attempt)
        raise ConnectionError("the database is down") if self.record.attempt == 1 else RejectRecord("it is gone")


@pytest.mark.parametrize("key", [None, "k"])
def test_the_attempts_and_the_pause_of_a_message_outlast_its_process(cluster, run, key):
    attempts = queue.Queue()
    name = f"failing-{key}"
    options = {"each": key and "key", "args": (attempts,), "backoff": 4}
    first = run(Failing, name, **options)
    cluster.actor_named(name, Failing, key=key).tell(Failing.work)
    assert attempts.get(timeout=TIMEOUT) == 1
    first.stop()
    run(Failing, name, **options)
    (letter,) = letters(cluster, name)
    assert list(attempts.queue) == [2]
    assert letter.time - letter.published >= 1.99


class Stock(ClusterActor[int]):
    def __init__(self, gate):
        super().__init__()
        self.gate = gate

    def take(self) -> None:
        assert self.gate.wait(TIMEOUT)
        self.state += 1


class Cart(ClusterActor[int]):
    def buy(self) -> None:
        self.node.actor_named("slow-stock", Stock).ask(Stock.take)

    def count(self) -> int:
        return self.state


def test_keys_that_wait_for_a_slow_callee_stop_no_other_method(cluster, run, monkeypatch):
    def waiting():
        return next(each.asking_keys for each in cluster.status().actors if each.name == "carts")

    monkeypatch.setattr(key_worker, "MIN_ASKING", 1)
    gate = threading.Event()
    run(Stock, "slow-stock", args=(gate,))
    run(Cart, "carts", each="key", concurrency=1)
    for key in range(30):
        cluster.actor_named("carts", Cart, key=key).tell(Cart.buy)
    eventually(lambda: any("'carts'" in each and "'slow-stock'" in each for each in cluster.status().warnings))
    assert cluster.actor_named("carts", Cart, key="other").ask(Cart.count) == 0
    assert key_worker.ASKING_PER_CALL <= waiting() < 30
    gate.set()
    eventually(lambda: cluster.actor_named("slow-stock", Stock).state() == 30)


def test_a_method_that_asks_a_quick_callee_runs_beside_those_that_wait(cluster, run, monkeypatch):
    class Shopper(ClusterActor[int]):
        def on_start(self):
            self.node.actor_named("quick", Cart).ask(Cart.count)

        def buy(self) -> None:
            self.node.actor_named("slow", Stock).ask(Stock.take)

        def view(self) -> int:
            return 7

    monkeypatch.setattr(key_worker, "MIN_ASKING", 1)
    gate = threading.Event()
    run(Stock, "slow", args=(gate,))
    run(Cart, "quick")
    run(Shopper, "shoppers", each="key", concurrency=1)
    cluster.actor_named("shoppers", Shopper, key="warm").ask(Shopper.view)
    for key in range(20):
        cluster.actor_named("shoppers", Shopper, key=key).tell(Shopper.buy)
    eventually(lambda: any("'shoppers'" in each and "'slow'" in each for each in cluster.status().warnings))
    assert [cluster.actor_named("shoppers", Shopper, key=key).using(timeout=10).ask(Shopper.view) for key in ("warm", "cold")] == [7, 7]
    gate.set()


def test_each_key_stops_although_on_stop_raises_the_error_of_an_abandoned_ask(cluster, run):
    class Joining(ClusterActor[None]):
        def buy(self) -> None:
            try:
                asking.put(self.key)
                self.node.actor_named("absent", Cart).ask(Cart.count)
            except BaseException as error:  # noqa: BLE001 - as the future of a thread would keep it
                self._error = error

        def on_stop(self):
            stopped.append(self.key)
            raise self._error

    asking, stopped = queue.Queue(), []
    run(Cart, "absent").stop()
    process = run(Joining, "joining", each="key")
    for key in "abc":
        cluster.actor_named("joining", Joining, key=key).tell(Joining.buy)
        asking.get(timeout=TIMEOUT)
    process.stop()
    assert sorted(stopped) == ["a", "b", "c"]
