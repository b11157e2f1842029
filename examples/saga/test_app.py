from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from coterie.testing import LocalActors, in_memory

from . import bank, courier, manager
from .app import Balance, Extension, Order, Payment, Progress, Status, cluster


@pytest.fixture
def actors() -> Iterator[LocalActors]:
    with LocalActors(cluster) as actors:
        yield actors


def place(actors: LocalActors, article: str = "book", cents: int = 1200, message_id: str = "place") -> None:
    actors.actor_named("order", Order, key=7).using(message_id=message_id).tell(Order.place, article, cents, patience=3600.0)


def check(actors: LocalActors, status: Status, balance: Balance) -> None:
    assert actors.published == [("outcomes", {"7": status})]
    assert actors.actor_named("payment", Payment, key=7).state() == balance
    assert actors.actor_named("order", Order, key=7).shown(Progress) == Progress(status)


def test_an_order_is_charged_once_and_shipped(actors: LocalActors) -> None:
    place(actors)
    place(actors, message_id="repeat")
    check(actors, "shipped", Balance(charged=1200))


def test_a_declined_card_ends_the_order(actors: LocalActors) -> None:
    place(actors, cents=200_000)
    check(actors, "declined", Balance())


def test_an_order_gives_up_on_the_courier_and_is_refunded(actors: LocalActors) -> None:
    with pytest.raises(ConnectionError):
        place(actors, "piano")
    actors.advance("1h")
    check(actors, "refunded", Balance(charged=1200, refunded=1200))


def test_a_parcel_that_has_left_is_not_refunded(actors: LocalActors, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(courier, "revoke", Mock(return_value=False))
    with pytest.raises(ConnectionError):
        place(actors, "piano")
    actors.advance("1h")
    check(actors, "shipped", Balance(charged=1200))


def test_a_cancelled_order_is_refunded_through_a_takeover(actors: LocalActors) -> None:
    with actors.cancel_after(Payment.charge), actors.repeat_after("revoke"):
        place(actors)
    check(actors, "refunded", Balance(charged=1200, refunded=1200))


@pytest.mark.parametrize(("approved", "status", "refunded"), [(True, "shipped", 0), (False, "refunded", 90_000)])
def test_a_large_order_waits_for_the_manager(actors: LocalActors, approved: bool, status: Status, refunded: int) -> None:
    order = actors.actor_named("order", Order, key=7).using(message_id="place")
    place(actors, "ring", 90_000)
    actors.advance("2d")
    assert [wait.name for wait in order.waiting_for()] == ["approval"]
    order.signal("approval", approved)
    check(actors, status, Balance(charged=90_000, refunded=refunded))


def test_a_large_order_is_refunded_after_three_days_without_an_answer(actors: LocalActors) -> None:
    place(actors, "ring", 90_000)
    actors.advance("3d")
    check(actors, "refunded", Balance(charged=90_000, refunded=90_000))


def test_each_extension_of_the_manager_counts_once(actors: LocalActors) -> None:
    order = actors.actor_named("order", Order, key=7).using(message_id="place")
    place(actors, "ring", 90_000)
    for request in ("first", "second", "first"):
        order.signal("approval", Extension(days=2), id=request)
    actors.advance("6d")
    assert order.shown(Progress) == Progress("awaiting approval")
    actors.advance("1d")
    check(actors, "refunded", Balance(charged=90_000, refunded=90_000))


def test_a_customer_can_cancel_although_the_mail_has_failed(actors: LocalActors, monkeypatch: pytest.MonkeyPatch) -> None:
    def request_approval(order: str, article: str, cents: int) -> None:
        raise ConnectionError

    monkeypatch.setattr(manager, "request_approval", request_approval)
    place(actors, "ring", 90_000)
    actors.advance("1h")
    assert actors.actor_named("order", Order, key=7).cancel(message_id="place") == "requested"
    check(actors, "refunded", Balance(charged=90_000, refunded=90_000))


def test_a_customer_can_cancel_while_the_manager_decides(actors: LocalActors) -> None:
    place(actors, "ring", 90_000)
    actors.actor_named("order", Order, key=7).cancel(message_id="place")
    check(actors, "refunded", Balance(charged=90_000, refunded=90_000))


def test_a_lost_reply_of_the_bank_is_retried_with_the_same_key(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = []

    def charge(order: str, cents: int, *, idempotency_key: str) -> bool:
        keys.append(idempotency_key)
        if len(keys) == 1:
            raise ConnectionError
        return True

    monkeypatch.setattr(bank, "charge", charge)
    with in_memory(cluster), cluster:
        assert cluster.actor_named("order", Order, key=7).using(timeout=60).ask(Order.place, "book", 1200, patience=3600.0) == "shipped"
        assert cluster.actor_named("payment", Payment, key=7).state() == Balance(charged=1200)
    assert keys == ["charge 7"] * 2
