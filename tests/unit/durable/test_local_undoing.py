"""The test helpers cancel messages, and let steps and asks give up."""

import asyncio
import contextlib
from functools import partial
from types import SimpleNamespace

import pytest

from coterie import AsyncClusterActor, CallCancelled, ClusterActor, GaveUp
from coterie.testing import LocalActor, LocalActors

done: list[str] = []
down: set[str] = set()
stuck = partial(pytest.raises, ConnectionError)
REFUNDED = ["charge", "revoke", "refund"]


def service(name: str) -> None:
    if name in down:
        raise ConnectionError(f"{name} is down")
    done.append(name)


class Courier(ClusterActor[int]):
    def ship(self) -> None:
        self.node.step("ship", service, "ship")


class Cart(ClusterActor[int]):
    def buy(self) -> None:
        self.node.step("charge", service, "charge")
        try:
            self.node.using(give_up_after="2h").step("ship", service, "ship")
        except GaveUp, CallCancelled:
            with contextlib.suppress(GaveUp):
                self.node.using(give_up_after="1h").step("revoke", service, "revoke")
            self.node.step("refund", service, "refund")

    def order(self) -> None:
        try:
            self.node.actor_named("courier", Courier).using(give_up_after="2h", message_id="parcel").ask(Courier.ship)
            self.node.step("mail", service, "mail")
        except (GaveUp, CallCancelled) as error:
            self.node.step("refund", service, type(error).__name__)

    def check(self, name: str) -> None:
        service(name)

    def plan(self) -> None:
        self.timers.set("buy", Cart.buy, after="1h")
        self.timers.set("check", Cart.check, args=["tick"], after="2h")


class AsyncCart(AsyncClusterActor[int]):
    async def buy(self) -> None:
        await self.node.step("charge", service, "charge")
        try:
            await self.node.using(give_up_after="2h").step("ship", service, "ship")
        except GaveUp, CallCancelled:
            with contextlib.suppress(GaveUp):
                await self.node.using(give_up_after="1h").step("revoke", service, "revoke")
            await self.node.step("refund", service, "refund")

    async def order(self) -> None:
        try:
            await self.node.actor_named("courier", Courier).using(give_up_after="2h", message_id="parcel").ask(Courier.ship)
            await self.node.step("mail", service, "mail")
        except (GaveUp, CallCancelled) as error:
            await self.node.step("refund", service, type(error).__name__)

    async def check(self, name: str) -> None:
        service(name)

    async def plan(self) -> None:
        self.timers.set("buy", AsyncCart.buy, after="1h")
        self.timers.set("check", AsyncCart.check, args=["tick"], after="2h")

    async def hang(self) -> None:
        await self.node.using(give_up_after=0.01).step("ship", asyncio.Event().wait)


@pytest.fixture(autouse=True)
def services():
    done.clear()
    down.clear()


@pytest.fixture(params=[Cart, AsyncCart])
def cls(request):
    return request.param


@pytest.fixture(params=[None, "ada"])
def key(request):
    return request.param


@pytest.fixture
def several(cls, key):
    with LocalActors() as helper:
        helper.register(Courier, name="courier")
        helper.register(cls, name="cart", each=key and "key")
        cart = helper.actor_named("cart", cls, key=key)
        yield SimpleNamespace(
            helper=helper,
            tell=lambda number, *call: cart.using(message_id=str(number)).tell(*call),
            cancel=lambda number: cart.cancel(message_id=str(number)),
        )


@pytest.fixture
def alone(cls, key):
    with LocalActor(cls, key=key) as helper:
        yield SimpleNamespace(helper=helper, tell=lambda number, *call: helper.tell(*call), cancel=helper.cancel)


@pytest.fixture(params=["alone", "several"])
def shop(request, cls, key):
    return request.getfixturevalue(request.param)


def test_a_step_gives_up_exactly_on_time(shop, cls):
    down.add("ship")
    with stuck():
        shop.tell(1, cls.buy)
    with stuck():
        shop.helper.advance(7199.999)
    assert done == ["charge"]
    shop.helper.advance(0.001)
    assert done == REFUNDED


def test_one_advance_passes_a_tick_and_two_deadlines(shop, cls):
    down.update(("ship", "revoke"))
    shop.tell(1, cls.plan)
    shop.helper.advance("4h")
    assert done == ["charge", "refund", "tick"]


def test_a_stuck_message_is_cancelled_and_a_waiting_one_removed(shop, cls):
    down.add("ship")
    for number, call in enumerate([(cls.buy,), (cls.check, "second"), (cls.check, "third")], 1):
        with stuck():
            shop.tell(number, *call)
    assert [shop.cancel(number) for number in (4, 2, 1)] == ["unknown", "removed", "requested"]
    assert done == [*REFUNDED, "third"]


def test_a_stuck_message_that_has_begun_nothing_is_removed(shop, cls):
    down.add("first")
    with stuck():
        shop.tell(1, cls.check, "first")
    down.clear()
    assert shop.cancel(1) == "removed"
    shop.tell(2, cls.check, "second")
    assert done == ["second"]


def test_it_is_too_late_to_cancel_a_refund(shop, cls):
    down.update(("ship", "refund"))
    with stuck():
        shop.tell(1, cls.buy)
    with stuck(match="refund"):
        shop.helper.advance("2h")
    assert shop.cancel(1) == "too_late"


@pytest.mark.parametrize("takeover", ["charge", "revoke"])
def test_a_cancel_at_a_point_outlasts_a_takeover(shop, cls, takeover):
    with shop.helper.cancel_after("charge"), shop.helper.repeat_after(takeover):
        shop.tell(1, cls.buy)
    assert done == REFUNDED


def test_a_cancel_follows_an_ask(several, cls):
    with several.helper.cancel_after(Courier.ship):
        several.tell(1, cls.order)
    assert done == ["ship", "CallCancelled"]


def test_an_ask_gives_up_while_its_callee_stays_stuck(several, cls):
    down.add("ship")
    with stuck():
        several.tell(1, cls.order)
    with stuck():
        several.helper.advance("2h")
    assert done == ["GaveUp"]


@pytest.mark.parametrize("whom", ["caller", "callee"])
def test_a_cancel_frees_the_caller_of_a_stuck_actor(several, cls, whom):
    down.add("ship")
    courier = several.helper.actor_named("courier", Courier)
    with stuck():
        courier.tell(Courier.ship)
    with stuck():
        several.tell(1, cls.order)
    assert several.cancel(1) == "requested" if whom == "caller" else courier.cancel(message_id="parcel") == "removed"
    assert done == ["CallCancelled"]


def test_a_coroutine_that_hangs_gives_up_in_real_time():
    with LocalActor(AsyncCart) as cart, pytest.raises(GaveUp):
        cart.ask(AsyncCart.hang)


@pytest.mark.parametrize("strict", [True, False])
def test_any_class_can_be_cancelled(strict):
    with LocalActor(Cart, strict=strict) as cart, cart.cancel_after("charge"):
        cart.tell(Cart.buy)
    assert done == REFUNDED


class Reminder(ClusterActor[int]):
    def remind(self) -> None:
        for number in range(3):
            try:
                self.node.using(give_up_after="1h").step("ship", service, "ship")
            except GaveUp:
                self.node.step(f"alert {number}", service, "alert")


class AsyncReminder(AsyncClusterActor[int]):
    async def remind(self) -> None:
        for number in range(3):
            try:
                await self.node.using(give_up_after="1h").step("ship", service, "ship")
            except GaveUp:
                await self.node.step(f"alert {number}", service, "alert")


@pytest.mark.parametrize("cls", [Reminder, AsyncReminder])
def test_each_round_of_a_loop_has_its_own_deadline(cls):
    down.add("ship")
    with LocalActor(cls) as reminder:
        with stuck():
            reminder.tell(cls.remind)
        for alerts in range(3):
            with contextlib.suppress(ConnectionError):
                reminder.advance(3000)
            assert done == ["alert"] * alerts
            with contextlib.suppress(ConnectionError):
                reminder.advance(601)
            assert done == ["alert"] * (alerts + 1)


@pytest.mark.parametrize("is_waiting", [False, True])
@pytest.mark.parametrize("cls", [Cart, AsyncCart])
def test_a_cancel_affects_no_later_message(cls, is_waiting):
    down.add("ship")
    with LocalActor(cls) as cart:
        with stuck():
            cart.tell(cls.buy)
        if is_waiting:
            with contextlib.suppress(ConnectionError):
                cart.tell(cls.buy)
        down.clear()
        cart.cancel()
        if not is_waiting:
            cart.tell(cls.buy)
        assert done == [*REFUNDED, "charge", "ship"]
