from collections.abc import Iterator

import pytest

from coterie.testing import LocalActors

from . import bank
from .app import Balance, Declined, Order, Payment, Progress, Shipment


@pytest.fixture
def actors() -> Iterator[LocalActors]:
    with LocalActors() as actors:
        actors.register(Order, name="order", each="key")
        actors.register(Payment, name="payment", each="key")
        actors.register(Shipment, name="shipment", each="key")
        yield actors


def place(actors: LocalActors, cents: int) -> None:
    actors.actor_named("order", Order, key=7).ask(Order.place, cents, ship_within=3600)


def test_an_order_is_charged_once_and_shipped(actors: LocalActors) -> None:
    place(actors, 1200)
    place(actors, 1200)
    assert actors.actor_named("shipment", Shipment, key=7).ask(Shipment.dispatch)
    actors.advance("2h")
    assert actors.published == [("outcomes", {"7": "shipped"})]
    assert actors.actor_named("payment", Payment, key=7).state() == Balance(charged=1200)


def test_a_late_order_is_refunded_and_never_shipped(actors: LocalActors) -> None:
    place(actors, 1200)
    actors.advance("1h")
    assert not actors.actor_named("shipment", Shipment, key=7).ask(Shipment.dispatch)
    assert actors.published == [("outcomes", {"7": "refunded"})]
    assert actors.actor_named("payment", Payment, key=7).state() == Balance(charged=1200, refunded=1200)


def test_a_declined_payment_places_no_order(actors: LocalActors) -> None:
    with pytest.raises(Declined):
        place(actors, 200_000)
    assert actors.actor_named("order", Order, key=7).state() == Progress("new")
    assert not actors.actor_named("shipment", Shipment, key=7).ask(Shipment.dispatch)


def test_a_lost_reply_of_the_bank_is_retried_with_the_same_key(actors: LocalActors, monkeypatch: pytest.MonkeyPatch) -> None:
    keys = []

    def charge(order: str, cents: int, *, idempotency_key: str) -> bool:
        keys.append(idempotency_key)
        if len(keys) == 1:
            raise ConnectionError
        return True

    monkeypatch.setattr(bank, "charge", charge)
    place(actors, 1200)
    assert keys == [keys[0]] * 2
    assert actors.actor_named("payment", Payment, key=7).state() == Balance(charged=1200)
