"""An actor for each key."""

import asyncio
import gc
import json
import queue
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from uuid import uuid4

import pytest

from coterie import (
    AlreadyApplied,
    AsyncCluster,
    AsyncClusterActor,
    Cluster,
    ClusterActor,
    DeadlineExceeded,
    HandlerFailed,
    IdConflict,
    InvalidRequest,
)
from coterie.durable.running import key_runner
from tests.support.actors import letters
from tests.support.waiting import TIMEOUT, eventually


@dataclass
class Basket:
    skus: list[str] = field(default_factory=list)


class Cart(ClusterActor[Basket]):
    def __init__(self, host="", gate=None):
        super().__init__()
        self.host = host
        self.gate = gate

    def add(self, sku: str) -> int:
        self.state.skus.append(sku)
        return len(self.state.skus)

    def where(self) -> tuple[str, str, int]:
        return self.host, self.key, self.record.seq

    def wait(self) -> None:
        self.gate.wait(TIMEOUT)

    def fail(self) -> None:
        self.state.skus.append("never")
        raise ValueError("poison")

    def close(self) -> list[str]:
        self.delete_key()
        return self.state.skus

    def give(self, other: str, sku: str) -> None:
        self.node.actor_named(self.record.topic.rpartition("/")[2], Cart, key=other).tell(Cart.add, sku)

    def misuse(self) -> None:
        self.actor_ref.tell("hello")


class AsyncCart(AsyncClusterActor[Basket]):
    async def add(self, sku: str) -> int:
        before = list(self.state.skus)
        await asyncio.sleep(0)
        self.state.skus = [*before, sku]
        return len(self.state.skus)

    async def meet(self, count: int) -> None:
        barrier = vars(asyncio.get_running_loop()).setdefault("barrier", asyncio.Barrier(count))
        await barrier.wait()


@pytest.mark.smoke
def test_each_key_has_its_own_state_until_it_is_deleted(cluster, run):
    host = run(Cart, "carts", each="key")
    identifier = uuid4()
    ada, seven, other, long = (cluster.actor_named("carts", Cart, key=key) for key in ("ada", 7, identifier, "ä" * 512))
    assert [each.using(message_id="one").ask(Cart.add, "book") for each in (ada, ada, seven, other, long)] == [1] * 5
    ada.ask(Cart.give, "7", "pen")
    assert cluster.actor_named("carts", Cart, key="unknown").ask(Cart.where)[1] == "unknown"
    assert list(cluster.actor_keys("carts")) == sorted(["ada", "7", str(identifier), "ä" * 512])
    assert list(cluster.actor_keys("carts", prefix="ä" * 300)) == ["ä" * 512]

    host.stop()
    run(Cart, "carts", each="key")
    assert seven.ask(Cart.close) == ["book", "pen"]
    assert (seven.state(), ada.state()) == (Basket(), Basket(["book"]))
    assert "7" not in list(cluster.actor_keys("carts"))
    assert seven.ask(Cart.add, "ink") == 1


def test_the_messages_of_a_key_keep_their_order_and_have_numbers_of_their_own(cluster, run):
    for host in "ab":
        run(Cart, "ordered", each="key", args=(host,), concurrency=4)
    carts = [cluster.actor_named("ordered", Cart, key=key) for key in range(40)]
    eventually(lambda: {cart.ask(Cart.where)[0] for cart in carts} == {"a", "b"})
    skus = [f"{number:0300}" for number in range(20)]  # so that a state is too large to come with its grant
    futures = [cart.submit(Cart.add, sku) for sku in skus for cart in carts]
    assert [future.get() for future in futures] == [count for count in range(1, 21) for _ in carts]
    assert all(cart.state().skus == skus for cart in carts)
    assert len({cart.ask(Cart.where)[2] for cart in carts}) == len(carts)


def test_a_slow_key_and_a_failing_one_hold_up_no_other(cluster, run):
    gate = threading.Event()
    run(Cart, "independent", each="key", args=("", gate), concurrency=2, backoff="1h")
    slow, failing, healthy = (cluster.actor_named("independent", Cart, key=key) for key in ("slow", "failing", "healthy"))
    first = slow.submit(Cart.add, "book")
    waiting = slow.submit(Cart.wait)
    failing.tell(Cart.fail)
    assert first.get() == 1
    assert [healthy.ask(Cart.add, "pen") for _ in range(3)] == [1, 2, 3]
    with pytest.raises(DeadlineExceeded, match="stuck: ValueError: poison"):
        failing.using(timeout=1).ask(Cart.add, "book")
    assert not waiting.done
    gate.set()
    waiting.get()


def test_an_ask_passes_the_keys_whose_timers_are_due(cluster, run, tmp_path):
    billed = []

    class Subscription(ClusterActor[int]):
        def bill(self) -> None:
            billed.append(self.key)

        def bills_so_far(self) -> int:
            return len(billed)

    def waiting():
        return next(actor.waiting for actor in cluster.status().actors if actor.name == "subscriptions")

    idle = cluster.actor_named("subscriptions", Subscription, key="idle")
    host = run(Subscription, "subscriptions", each="key")
    assert idle.ask(Subscription.bills_so_far) == 0
    host.stop()
    bill = {"name": "bill", "due": 1.0, "every": None, "method": "bill", "arguments": []}
    export = tmp_path / "export"
    export.write_text("".join(json.dumps({"key": str(key), "timers": [bill]}) + "\n" for key in range(50)))
    cluster.actor_operator("subscriptions").import_keys(export)
    eventually(lambda: waiting() == 50)
    answer = idle.submit(Subscription.bills_so_far)
    eventually(lambda: waiting() == 51)
    run(Subscription, "subscriptions", each="key", concurrency=1)
    assert answer.get() == 0
    eventually(lambda: len(billed) == 50)


def test_a_dead_letter_names_its_key_and_returns_there(cluster, run):
    class Mended(Cart):
        def fail(self) -> None:
            self.state.skus.append("mended")

    host = run(Cart, "letters", each="key", strict=False)
    cart = cluster.actor_named("letters", Cart, key="ada")
    cart.tell(Cart.fail)
    assert cart.ask(Cart.add, "book") == 1
    (letter,) = letters(cluster, "letters")
    assert (letter.key, letter.attempts, letter.headers) == ("ada", 3, {})
    host.register(Mended, name="letters", each="key")
    cluster.requeue(letter.letter)
    eventually(lambda: cart.state().skus == ["book", "mended"])


def test_coroutines_of_many_keys_wait_together(config, cluster):
    async def main():
        async with AsyncCluster(config) as app:
            await app.register(AsyncCart, name="awaiting", each="key")
            carts = [app.actor_named("awaiting", AsyncCart, key=key) for key in range(100)]
            await asyncio.gather(*(cart.ask(AsyncCart.meet, len(carts)) for cart in carts))
            assert await asyncio.gather(*(carts[0].ask(AsyncCart.add, "book") for _ in range(10))) == list(range(1, 11))
            assert [key async for key in app.actor_keys("awaiting")] == ["0"]
            assert len((await carts[0].state()).skus) == 10

    asyncio.run(main())


def test_a_process_passes_on_what_it_cannot_handle(cluster, run):
    @dataclass
    class Dated(Basket):
        day: int = 0

    class New(ClusterActor[Dated]):
        def add(self, sku: str) -> int:
            return self.record.attempt

        def date(self) -> int:
            self.state.day = 5
            return self.record.attempt

        def unknown(self) -> None: ...

    run(Cart, "deploy", each="key")
    new = run(New, "deploy", each="key")
    carts = [cluster.actor_named("deploy", key=key) for key in range(12)]
    assert [cart.ask(New.date) for cart in carts] == [1] * 12
    assert [cart.ask(New.add, "book") for cart in carts] == [1] * 12

    new.stop()
    with pytest.raises(HandlerFailed, match="no method 'unknown'"):
        cluster.actor_named("deploy", key="other").ask(New.unknown)
    waiting = carts[0].submit(New.add, "book")
    with pytest.raises(DeadlineExceeded, match="would lose the field 'day'"):
        carts[0].using(timeout=1).ask(New.add, "book")
    run(New, "deploy", each="key")
    assert waiting.get() == 1


def test_a_process_may_call_its_new_method_as_soon_as_it_has_registered(cluster, run):
    class New(Cart):
        def count(self) -> int:
            return len(self.state.skus)

    run(Cart, "newcomer", each="key").actor_named("newcomer", Cart, key="ada").ask(Cart.add, "book")
    assert run(New, "newcomer", each="key").actor_named("newcomer", New, key="ada").ask(New.count) == 1


def test_a_process_may_call_a_new_method_of_a_decorated_class_as_soon_as_it_has_started(config, run):
    run(Cart, "decorated", each="key").actor_named("decorated", Cart, key="ada").ask(Cart.add, "book")
    app = Cluster(config)

    @app.actor(name="decorated", each="key")
    class New(Cart):
        def count(self) -> int:
            return len(self.state.skus)

    with app:
        assert app.actor_named("decorated", New, key="ada").ask(New.count) == 1


def test_an_idle_instance_counts_the_state_that_its_first_message_has_stored(cluster, run, monkeypatch):
    stopped = []

    class Hooked(Cart):
        def on_stop(self):
            stopped.append(self.key)

    monkeypatch.setattr(key_runner, "MAX_IDLE", 20)
    monkeypatch.setattr(key_runner, "IDLE_TIME", 3600)
    run(Hooked, "large", each="key")
    for key in "abc":
        cluster.actor_named("large", Hooked, key=key).ask(Hooked.add, "x" * 100_000)
    eventually(lambda: stopped == ["a", "b"])


@pytest.mark.parametrize("base", [ClusterActor, AsyncClusterActor])
def test_a_key_without_a_state_keeps_its_instance_only_if_that_has_an_attribute(cluster, run, base):
    instances = []

    class Gateway(base[Basket]):
        @cached_property
        def client(self) -> str:
            return uuid4().hex

        def use(self, connects: bool) -> tuple[int, str]:
            instances.append(self)
            return self.token, self.client if connects else ""

    name = f"gateways-{base.__name__}"
    run(Gateway, name, each="key")
    for connects in (True, False):
        instances.clear()
        gateway = cluster.actor_named(name, Gateway, key=str(connects))
        token, client = gateway.ask(Gateway.use, connects)
        eventually(lambda: gateway.ask(Gateway.use, connects)[0] > token)  # noqa: B023 - The key has got a new grant.
        assert (instances[-1] is instances[0], gateway.ask(Gateway.use, connects)[1]) == (connects, client)


def test_an_idle_instance_keeps_no_messages(cluster, run):
    class Sink(Cart):
        def take(self, text: str) -> None: ...

    run(Sink, "sinks", each="key")
    cluster.actor_named("sinks", Sink, key="first").ask(Sink.take, "")
    tracemalloc.start()
    try:
        for key in range(20):
            cluster.actor_named("sinks", Sink, key=key).ask(Sink.take, "x" * 500_000)
        gc.collect()
        assert tracemalloc.get_traced_memory()[0] < 5_000_000
    finally:
        tracemalloc.stop()


def test_a_slow_on_stop_takes_no_more_threads_than_the_calls(cluster, run, monkeypatch):
    gate = threading.Event()
    stopped = []

    class Hooked(Cart):
        def on_stop(self):
            stopped.append(self.key)
            gate.wait(TIMEOUT)

    monkeypatch.setattr(key_runner, "MAX_IDLE", 10)
    host = run(Hooked, "slow-stops", each="key", concurrency=2)
    carts = [cluster.actor_named("slow-stops", Hooked, key=key) for key in range(40)]
    try:
        assert [cart.ask(Hooked.add, "book") for cart in carts[:20]] == [1] * 20
        eventually(lambda: len(stopped) >= 2)
        assert len(stopped) == 2
        later = [cart.submit(Hooked.add, "book") for cart in carts[20:]]
    finally:
        gate.set()
    assert [future.get() for future in later] == [1] * 20
    host.stop()
    assert sorted(map(int, stopped)) == list(range(40))


def test_hooks_run_for_each_instance_and_a_failed_start_fails_its_message(cluster, run):
    events = queue.SimpleQueue()

    class Hooked(Cart):
        def on_start(self):
            if self.key == "ticking":
                self.timers.set("tick", Cart.add, args=("book",), every="1s")
            events.put(f"start {self.key}")

        def on_stop(self):
            events.put(f"stop {self.key}")

    host = run(Hooked, "hooks", each="key")
    with pytest.raises(HandlerFailed, match="can't change timers in on_start"):
        cluster.actor_named("hooks", Hooked, key="ticking").ask(Hooked.add, "book")
    cart = cluster.actor_named("hooks", Hooked, key="ada")
    assert [cart.ask(Hooked.add, "book") for _ in range(2)] == [1, 2]
    with pytest.raises(HandlerFailed, match="no inbox"):
        cart.ask(Hooked.misuse)
    host.stop()
    assert [events.get_nowait() for _ in range(events.qsize())] == ["stop ticking", "start ada", "stop ada"]


def test_an_address_must_fit_its_class(cluster, run):
    run(Cart, "with-keys", each="key").register(Cart, name="without-keys")
    for name, key, text in (("with-keys", None, "pass key="), ("without-keys", "ada", "has no keys")):
        address = cluster.actor_named(name, Cart, key=key)
        for call in (address.state, lambda address=address: address.tell(Cart.add, "book")):
            with pytest.raises(InvalidRequest, match=text):
                call()
    with pytest.raises(InvalidRequest, match="has no keys"):
        list(cluster.actor_keys("without-keys"))
    with pytest.raises(InvalidRequest, match="instance for each key"):
        cluster.register(Cart, name="with-keys")
    for key in ("", "x" * 1025, 1.5, "\ud800"):
        with pytest.raises(InvalidRequest, match="1 to 1024 bytes"):
            cluster.actor_named("with-keys", key=key)
    for options, text in (({"topics": "orders"}, "records"), ({"concurrency": 0}, "whole number")):
        with pytest.raises(InvalidRequest, match=text):
            cluster.register(Cart, name="refused", each="key", **options)


@pytest.mark.parametrize("key", [None, "ada"])
def test_a_caller_learns_that_another_call_has_used_its_message_id(cluster, run, key):
    run(Cart, f"reused-{key}", each="key" if key else None)
    cart = cluster.actor_named(f"reused-{key}", Cart, key=key)
    cart = cart.using(message_id="one")
    assert cart.ask(Cart.add, "book") == 1
    for send in (cart.ask, cart.tell):
        with pytest.raises(IdConflict, match=r"message_id, so close\(\) was not sent"):
            send(Cart.close)
        with pytest.raises(IdConflict, match="other arguments"):
            send(Cart.add, "pen")
    assert cart.ask(Cart.add, "book") == 1
    assert cart.using(message_id="two").ask(Cart.add, "pen") == 2


class Echo(ClusterActor[None]):
    def echo(self, number: int) -> int:
        return number


def test_with_keep_0_no_ask_gets_the_reply_of_the_next_call_with_its_id(cluster, run):
    run(Echo, "echo", each="key", keep=0)
    echo = cluster.actor_named("echo", Echo, key="ada").using(message_id="one")

    def replies_to(number):
        replies = set()
        for _ in range(100):
            with suppress(IdConflict, AlreadyApplied):
                replies.add(echo.ask(Echo.echo, number))
        return replies

    with ThreadPoolExecutor(3) as pool:
        replies = list(pool.map(replies_to, range(3)))
    assert [each - {number} for number, each in enumerate(replies)] == [set()] * 3
    assert [echo.ask(Echo.echo, number) for number in range(3)] == [0, 1, 2]


@pytest.mark.parametrize("key", [None, "ada"])
def test_keep_frees_a_message_id(cluster, run, key):
    run(Cart, f"freed-{key}", each="key" if key else None, keep=0)
    cart = cluster.actor_named(f"freed-{key}", Cart, key=key).using(message_id="one")
    assert [cart.ask(Cart.add, article) for article in ("book", "book", "pen")] == [1, 2, 3]
