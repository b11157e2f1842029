"""The test helpers retry at once, and never wait for ever."""

import asyncio
from collections import Counter
from collections.abc import Iterator

import pytest

from coterie import AsyncClusterActor, Cluster, ClusterActor, DeadlineExceeded, GaveUp, HandlerFailed, RejectRecord
from coterie.testing import LocalActor, LocalActors

calls: Counter[str] = Counter()
failures: Counter[str] = Counter()  # that each service has yet to raise
ALWAYS = 1000


def service(name: str) -> None:
    calls[name] += 1
    if failures[name]:
        failures[name] -= 1
        raise ConnectionError(f"the {name} is down")


class Declined(HandlerFailed):
    pass


class Stock(ClusterActor[int]):
    def take(self) -> None:
        self.node.step("store", service, "store")
        self.state += 1


class Cart(ClusterActor[int]):
    def buy(self) -> int:
        self.node.step("mail", service, "mail")
        self.node.step("bank", service, "bank")
        self.state += 1
        return self.state

    def order(self) -> int:
        try:
            self.node.actor_named("stock", Stock, key="book").ask(Stock.take)
        except Exception:  # noqa: BLE001 - it must not see the callee's error
            calls["seen"] += 1
        self.state += 1
        return self.state

    def check(self) -> None:
        service("bank")

    def decline(self, rejects: bool = False) -> None:
        self.node.step("mail", service, "mail")
        raise RejectRecord("no") if rejects else Declined("no")

    def send(self) -> None:
        self.node.step_as(int, "mail", service, "mail")

    def later(self) -> None:
        self.timers.set("buy", type(self).buy, after=60)

    def on_receive(self, message: int) -> None:
        self.buy()


class AsyncCart(AsyncClusterActor[int]):
    async def buy(self) -> int:
        await self.node.step("mail", service, "mail")
        await self.node.step("bank", service, "bank")
        self.state += 1
        return self.state

    async def order(self) -> int:
        try:
            await self.node.actor_named("stock", Stock, key="book").ask(Stock.take)
        except Exception:  # noqa: BLE001 - as above
            calls["seen"] += 1
        self.state += 1
        return self.state

    async def order_all(self) -> None:
        await asyncio.gather(*(self.node.actor_named("stock", Stock, key=key).ask(Stock.take) for key in "abc"))
        self.state += 1


each_class = pytest.mark.parametrize("cls", [Cart, AsyncCart])
each_kind = pytest.mark.parametrize("key", [None, "ada"])


@pytest.fixture(autouse=True)
def _reset() -> None:
    calls.clear()
    failures.clear()


@pytest.fixture
def actors() -> Iterator[LocalActors]:
    with LocalActors() as actors:
        yield actors


def cart_of(actors, cls, key, strict=True):
    actors.register(cls, name="cart", each="key" if key else None, strict=strict)
    return actors.actor_named("cart", cls, key=key)


@each_class
@each_kind
def test_a_passing_failure_completes(actors, cls, key):
    for cart in cart_of(actors, cls, key), LocalActor(cls, key=key):
        calls.clear()
        failures["bank"] = 3
        assert cart.ask(cls.buy) == 1
        assert calls == {"mail": 1, "bank": 4}
    cart.stop()


@each_class
@each_kind
def test_a_stuck_ask_keeps_its_place_and_its_id(actors, cls, key):
    cart = cart_of(actors, cls, key)
    same = cart.using(message_id="order-1")
    failures["bank"] = ALWAYS
    with pytest.raises(DeadlineExceeded, match="ConnectionError: the bank is down") as caught:
        same.ask(cls.buy)
    assert isinstance(caught.value.__cause__, ConnectionError)
    assert calls == {"mail": 1, "bank": 10}
    with pytest.raises(ConnectionError, match="keeps its place"):
        actors.advance("1d")  # far longer than the id of a handled message counts
    failures.clear()
    assert same.ask(cls.buy) == 1
    assert (cart.state(), calls["mail"]) == (1, 1)


@each_class
@each_kind
def test_later_messages_of_a_local_actor_wait_behind_a_stuck_one(cls, key):
    with LocalActor(cls, key=key) as cart:
        failures["bank"] = ALWAYS
        for _ in range(2):
            with pytest.raises(ConnectionError, match="keeps its place"):
                cart.ask(cls.buy)
        assert calls == {"mail": 1, "bank": 20}
        failures.clear()
        cart.advance(0)
        assert (cart.state, calls["mail"]) == (2, 2)


def test_a_stuck_key_holds_up_no_other_key_and_no_clock(actors):
    ada = cart_of(actors, Cart, "ada")
    bob = actors.actor_named("cart", Cart, key="bob")
    failures["bank"] = 20
    with pytest.raises(ConnectionError):
        ada.tell(Cart.buy)
    bob.tell(Cart.later)
    with pytest.raises(ConnectionError):
        actors.advance(60)
    assert (ada.state(), bob.state()) == (0, 1)


@each_kind
def test_deliberate_errors_and_asks_that_have_begun_nothing_end_at_once(actors, key):
    cart = cart_of(actors, Cart, key)
    failures["bank"] = 1
    with pytest.raises(HandlerFailed, match="the bank is down"):
        cart.ask(Cart.check)
    with pytest.raises(Declined):
        cart.ask(Cart.decline)
    with pytest.raises(RejectRecord):
        cart.tell(Cart.decline, True)
    assert calls == {"bank": 1, "mail": 2}
    assert cart.ask(Cart.buy) == 1


@each_class
@each_kind
@pytest.mark.parametrize("is_callee_strict", [False, True])
def test_a_call_never_sees_the_unexpected_error_of_its_callee(actors, cls, key, is_callee_strict):
    actors.register(Stock, name="stock", each="key", strict=is_callee_strict)
    cart = cart_of(actors, cls, key)
    failures["store"] = 2
    assert cart.ask(cls.order) == 1
    failures["store"] = ALWAYS
    with pytest.raises(DeadlineExceeded, match="the store is down"):
        cart.using(message_id="second").ask(cls.order)
    assert calls == {"store": 13}
    failures.clear()
    assert cart.using(message_id="second").ask(cls.order) == 2
    assert actors.actor_named("stock", Stock, key="book").state() == 2
    assert calls == {"store": 14}


def test_an_ask_that_waits_for_several_stuck_callees_raises_one_error(actors):
    actors.register(Stock, name="stock", each="key")
    cart = cart_of(actors, AsyncCart, "ada")
    failures["store"] = ALWAYS
    with pytest.raises(DeadlineExceeded, match="the store is down"):
        cart.ask(AsyncCart.order_all)
    failures.clear()
    actors.advance(0)
    assert [cart.state(), *(actors.actor_named("stock", Stock, key=key).state() for key in "abc")] == [1, 1, 1, 1]


def test_a_caller_continues_once_its_stuck_callee_does(actors):
    actors.register(Stock, name="stock", each="key")
    cart = cart_of(actors, Cart, "ada", strict=False)
    failures["store"] = 10
    with pytest.raises(ConnectionError):
        cart.tell(Cart.order)
    actors.actor_named("stock", Stock, key="book").tell(Stock.take)
    assert (cart.state(), calls["seen"]) == (1, 0)


@each_kind
def test_a_step_whose_result_cannot_be_stored_runs_once(actors, key):
    for cart in cart_of(actors, Cart, key), LocalActor(Cart, key=key):
        calls.clear()
        for _ in range(2):
            with pytest.raises(Exception, match="would wait for `coterie actors retry`"):
                cart.tell(Cart.send)
        assert calls == {"mail": 1}


def test_timers_and_records_of_a_decorated_class_finish():
    cluster = Cluster(node_id="shop")
    cluster.actor(name="cart", topics="orders")(Cart)
    with LocalActors(cluster) as actors:
        cart = actors.actor_named("cart", Cart)
        cart.tell(Cart.later)
        failures["bank"] = 2
        actors.advance(60)
        failures["bank"] = 2
        actors.publish("orders", 1)
        assert (cart.state(), calls) == (2, {"mail": 2, "bank": 6})


@each_class
@each_kind
def test_a_repeat_and_retries_work_together(actors, cls, key):
    cart = cart_of(actors, cls, key)
    failures["mail"] = failures["bank"] = 2
    with actors.repeat_after("mail"):
        assert cart.ask(cls.buy) == 1
    assert calls == {"mail": 3, "bank": 3}


class Payment(ClusterActor[int]):
    def pay(self) -> None:
        try:
            self.node.using(attempts=1).step("card", service, "card")
        except GaveUp:
            self.node.step("release", service, "release")
            raise Declined("no") from None


class Checkout(AsyncClusterActor[int]):
    async def _pay(self) -> str:
        try:
            await self.node.actor_named("payment", Payment).ask(Payment.pay)
        except Declined:
            return "declined"
        return "paid"

    async def in_turn(self) -> str:
        result = await self._pay()
        service("mail")
        return result

    async def unseen(self) -> str:
        if self.record.attempt > 1:
            return await self.in_turn()
        paying = asyncio.create_task(self._pay())
        await asyncio.sleep(0)  # it asks
        paying.cancel()
        await asyncio.wait([paying])
        raise ConnectionError


@pytest.mark.parametrize("method", [Checkout.in_turn, Checkout.unseen])
def test_a_retry_does_not_run_a_callee_again_that_has_refused(actors, method):
    actors.register(Payment, name="payment")
    failures["card"] = 1
    failures["mail"] = 3
    assert cart_of(actors, Checkout, "ada").ask(method) == "declined"
    assert calls == {"card": 1, "release": 1, "mail": 4}


@each_kind
@pytest.mark.parametrize("strict", [True, False])
def test_only_a_strict_tell_that_has_begun_nothing_keeps_its_place(actors, key, strict):
    for cart in cart_of(actors, Cart, key, strict), LocalActor(Cart, key=key, strict=strict):
        calls.clear()
        failures["bank"] = 10
        with pytest.raises(ConnectionError):
            cart.tell(Cart.check)
        assert calls == {"bank": 10}
        assert cart.ask(Cart.buy) == 1
        assert calls == {"bank": 12 if strict else 11, "mail": 1}
    cart.stop()


@each_class
@each_kind
def test_a_tell_that_has_begun_work_keeps_its_place_without_strict(actors, cls, key):
    cart = cart_of(actors, cls, key, strict=False)
    failures["bank"] = 25
    for retry in (lambda: cart.tell(cls.buy), lambda: actors.advance(0)):
        with pytest.raises(ConnectionError, match="keeps its place"):
            retry()
    actors.advance(0)
    assert (cart.state(), calls) == (1, {"mail": 1, "bank": 26})


@pytest.mark.parametrize(("option", "bank_calls"), [({}, 10), ({"strict": True}, 11)])
def test_a_deploy_keeps_strict_unless_it_names_that(actors, option, bank_calls):
    cart = cart_of(actors, Cart, "ada", strict=False)
    actors.deploy(Cart, name="cart", **option)
    failures["bank"] = 10
    with pytest.raises(ConnectionError):
        cart.tell(Cart.check)
    actors.advance(0)
    assert calls == {"bank": bank_calls}
