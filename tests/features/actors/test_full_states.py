"""A full state stops an order before its charge."""

import contextlib

import pytest

from coterie import ClusterActor, HandlerFailed, StateFull
from coterie.testing import LocalActor, LocalActors

LIMIT = (1 << 20) - len('""')
MARGIN = 64 << 10


class Cart(ClusterActor[str]):
    def __init__(self, charges):
        super().__init__()
        self._charges = charges

    def resize(self, size: int) -> None:
        self.state = "x" * size

    def buy(self, size: int = 1) -> None:
        self.node.step("charge", self._charges.append, size)
        self.state += "x" * size

    def trim_and_buy(self, tries_first: bool = False) -> None:
        if tries_first:
            with contextlib.suppress(StateFull):
                self.buy()
        self.resize(0)
        self.buy()

    def close(self) -> None:
        self.delete_key()
        self.node.step("charge", self._charges.append, 1)


@pytest.fixture(params=["cluster", "local"])
def shop(request, cluster, run):
    charges = []
    name = request.node.name.replace("[", "-").rstrip("]")
    options = {"each": "key", "args": (charges,)}
    with LocalActors() as actors:
        if request.param == "local":
            actors.register(Cart, name=name, **options)
        else:
            run(Cart, name, **options)
        cart = (actors if request.param == "local" else cluster).actor_named(name, Cart, key="ada")
        cart.ask(Cart.resize, LIMIT)
        yield cart, charges


def test_each_order_is_recorded_or_not_charged(shop):
    cart, charges = shop
    with pytest.raises(HandlerFailed, match="the limit is 1,048,576"):
        cart.ask(Cart.resize, LIMIT + 1)
    cart.ask(Cart.buy, MARGIN)
    with pytest.raises(StateFull):
        cart.ask(Cart.buy)
    with pytest.raises(StateFull):  # a retry would not be refused, so it would take another branch
        cart.ask(Cart.trim_and_buy, tries_first=True)
    assert (charges, len(cart.state())) == ([MARGIN], LIMIT + MARGIN)
    cart.ask(Cart.resize, LIMIT + 1)
    cart.ask(Cart.trim_and_buy)
    assert (charges, cart.state()) == ([MARGIN, 1], "x")


def test_a_full_key_can_delete_itself(shop):
    cart, charges = shop
    cart.ask(Cart.buy)
    cart.ask(Cart.close)
    assert (charges, cart.state()) == ([1, 1], "")


def test_a_state_that_a_deploy_has_enlarged_takes_orders_until_its_own_margin():
    charges = []
    cart = LocalActor(Cart, "x" * (LIMIT + (1 << 20) - MARGIN), args=(charges,))
    cart.ask(Cart.buy)
    with pytest.raises(StateFull):
        cart.ask(Cart.buy)
    assert charges == [1]
