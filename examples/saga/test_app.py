from collections.abc import Iterator

import pytest

from coterie.testing import LocalActors, in_memory

from . import bank
from .app import Balance, Order, Payment, Progress, Shipment, cluster


@pytest.fixture
def actors() -> Iterator[LocalActors]:
    with LocalActors() as actors:
        actors.register(Order, name="order", each="key", finish=True)
        actors.register(Payment, name="payment", each="key", finish=True)
        actors.register(Shipment, name="shipment", each="key", finish=True)
        yield actors


def place(actors: LocalActors, cents: int) -> bool:
    return actors.actor_named("order", Order, key=7).ask(Order.place, cents, ship_within=3600)


def test_an_order_is_charged_once_and_shipped(actors: LocalActors) -> None:
    assert place(actors, 1200)
    assert place(actors, 1200)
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
    assert not place(actors, 200_000)
    assert not place(actors, 200_000)
    assert actors.actor_named("payment", Payment, key=7).state() == Balance()
    assert actors.actor_named("order", Order, key=7).state() == Progress("declined")
    assert not actors.actor_named("shipment", Shipment, key=7).ask(Shipment.dispatch)


def test_a_lost_reply_of_the_bank_is_retried_with_the_same_key(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = []

    def charge(order: str, cents: int, *, idempotency_key: str) -> bool:
        keys.append(idempotency_key)
        if len(keys) == 1:
            raise ConnectionError
        return True

    monkeypatch.setattr(bank, "charge", charge)
    with in_memory(cluster), cluster:
        assert cluster.actor_named("order", Order, key=7).using(timeout=60).ask(Order.place, 1200, ship_within=3600.0)
        assert cluster.actor_named("payment", Payment, key=7).state() == Balance(charged=1200)
    assert keys == ["charge 7"] * 2
