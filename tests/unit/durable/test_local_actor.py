"""The values of an actor: its messages, its replies and the versions of its state."""

import asyncio
import uuid
from collections import defaultdict
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Generic, Literal, TypeVar

import pydantic
import pytest

from coterie import (
    AsyncClusterActor,
    Cluster,
    ClusterActor,
    InvalidRequest,
    PayloadTooLarge,
    Publish,
    PublishMany,
    RejectRecord,
    UndecodablePayload,
)
from coterie.testing import LocalActor

T = TypeVar("T")


@dataclass
class Order:
    cents: int


@dataclass
class Rush(Order):
    pass


@dataclass
class Purchase:
    __former_names__ = ("Order",)
    cents: int


@dataclass
class Ledger:
    orders: list[Order] = field(default_factory=list)
    tags: set[str] = field(default_factory=set)


class Model(pydantic.BaseModel):
    total: int = 0


def echo(takes, gives=None, state=None):
    class Echo(ClusterActor[state]):
        def on_receive(self, message: takes) -> gives or takes:
            return message

    return Echo


@pytest.mark.parametrize(
    ("takes", "sent", "got"),
    [
        (Order | Rush, Rush(1), Rush(1)),
        (Purchase | Rush, Order(1), Purchase(1)),
        (Order | str, {"cents": 1}, Order(1)),
        (Order | Ledger, {"cents": 1}, Order(1)),
        (list[Order] | list[str], [], []),
        (int | float, 1, 1),
        (int | float, 1.0, 1.0),
        (bytes | int, b"1", b"1"),
        (bytes | int, 1, 1),
        (Decimal | str, Decimal("1.10"), Decimal("1.10")),
        (Decimal | str, "1.10", "1.10"),
        (Ledger | dict[str, int], {"a": 1}, {"a": 1}),
        (Literal["get"] | Order, "get", "get"),
        (list[Order] | None, [Order(1)], [Order(1)]),
        (tuple[int, str], (1, "a"), (1, "a")),
        (object, {"a": [1]}, {"a": [1]}),
    ],
)
def test_a_value_arrives_and_returns_as_its_class(takes, sent, got):
    assert repr(LocalActor(echo(takes)).ask(sent)) == repr(got)


@pytest.mark.parametrize(
    ("takes", "sent"),
    [
        (Order, Rush(1)),
        (Order | Rush, {"cents": 1}),
        (Order | Ledger, {"cents": "x"}),
        (int, "1"),
        (list[Order], [Rush(1)]),
        (bytes, "a"),
        (object, Order(1)),
    ],
)
def test_other_values_are_rejected(takes, sent):
    with pytest.raises(RejectRecord):
        LocalActor(echo(takes)).tell(sent)


@pytest.mark.parametrize("gives", [int, Rush, object])
def test_a_reply_must_fit_its_annotation(gives):
    with pytest.raises(InvalidRequest, match="returned a Order"):
        LocalActor(echo(Order, gives)).ask(Order(1))


def test_a_missing_field_takes_its_default():
    assert LocalActor(echo(int, state=Ledger), {"tags": ["b", "a", "c"]}).state == Ledger([], {"a", "b", "c"})


@pytest.mark.parametrize(
    ("kind", "stored", "text"),
    [
        (Ledger, {"total": 1}, "'total'"),
        (Ledger, {"orders": [{"cents": 1, "fee": 2}]}, r"orders\[\].fee"),
        (Ledger, {"tags": ["a", "a"]}, "tags"),
        (Ledger, {"tags": 1}, "tags"),
        (Model, {"total": 1, "fee": None}, "fee"),
    ],
)
def test_a_state_that_would_lose_data_is_refused(kind, stored, text):
    with pytest.raises(UndecodablePayload, match=text):
        LocalActor(echo(int, state=kind), stored)


def test_only_a_state_that_does_not_fit_is_migrated():
    class Migrating(ClusterActor[Order]):
        @classmethod
        def migrate_state(cls, stored):
            return {"cents": 100 * stored["euros"]}

    assert LocalActor(Migrating, {"euros": 2}).state == LocalActor(Migrating, Order(200)).state == Order(200)
    with pytest.raises(InvalidRequest, match="default"):
        LocalActor(Migrating)


def test_the_type_of_state_passes_through_generic_bases():
    class Base(ClusterActor[list[T]], Generic[T]):
        pass

    class Orders(Base[Order]):
        pass

    class Later(Orders):
        pass

    assert LocalActor(Later, [{"cents": 1}]).state == [Order(1)]
    with pytest.raises(InvalidRequest, match="no type of state"):
        LocalActor(type("Bare", (ClusterActor,), {}))


class Keys(ClusterActor[dict]):
    def on_receive(self, message: str | int) -> None:
        self.state[message] = message
        self.node.tell(Publish("state", self.state))
        self.node.actor_named("audit").tell(message)
        if message != "timer":
            self.actor_ref.tell("timer")
        if message == "flood":
            self.node.tell(PublishMany("many", [bytes(1 << 20)] * 13))


@pytest.mark.parametrize(
    ("message", "error"), [(1, InvalidRequest), ("x" * 600_000, PayloadTooLarge), ("flood", PayloadTooLarge)], ids=range(3)
)
def test_a_message_whose_effects_cannot_be_stored_has_none(message, error):
    with LocalActor(Keys) as actor:
        actor.tell("again")
        with pytest.raises(error):
            actor.tell(message)
        actor.run_inbox()
    assert actor.state == {"again": "again", "timer": "timer"}
    assert actor.published == [("state", {"again": "again"}), ("state", actor.state)]
    assert actor.told == [("audit", "again"), ("audit", "timer")]


def test_a_state_over_its_limit_fails_its_message():
    class Growing(ClusterActor[str]):
        def on_receive(self, message: int) -> None:
            self.state += "x" * message

    actor = LocalActor(Growing, "a")
    with pytest.raises(PayloadTooLarge, match="the state has"):
        actor.tell(1 << 20)
    assert actor.state == "a"


@dataclass
class Awkward:
    undeclared = 0
    counts: defaultdict[str, int] = field(default_factory=lambda: defaultdict(int))
    names: dict[str, int] = field(default_factory=dict)
    ids: set[str] = field(default_factory=set)
    orders: list[Order] = field(default_factory=lambda: [Order(1)])


class Changer(ClusterActor[Awkward]):
    def __init__(self, *changes):
        super().__init__()
        self.changes = changes

    def on_receive(self, message: int) -> None:
        self.changes[message](self.state)


@pytest.mark.parametrize(
    ("place", "change"),
    [
        ("undeclared", lambda state: setattr(state, "undeclared", 5)),
        ("fee", lambda state: setattr(state.orders[0], "fee", 5)),
        ("counts", lambda state: setattr(state, "counts", defaultdict(lambda: 100))),
        ("names", lambda state: setattr(state, "names", defaultdict(int))),
        ("names", lambda state: state.names.update({1: 1})),
        ("ids", lambda state: state.ids.add(uuid.UUID(int=1))),
    ],
)
def test_a_state_that_a_successor_would_see_differently_fails_its_message(place, change):
    actor = LocalActor(Changer, args=[change])
    with pytest.raises(InvalidRequest, match=place):
        actor.tell(0)
    assert vars(actor.state) == vars(Awkward())


def test_an_object_in_two_places_becomes_two_as_for_a_successor():
    actor = LocalActor(
        Changer, args=[lambda state: state.orders.append(state.orders[0]), lambda state: setattr(state.orders[0], "cents", 2)]
    )
    actor.tell(0)
    actor.tell(1)
    assert actor.state.orders == [Order(2), Order(1)]


def test_an_optional_state_begins_as_none():
    assert LocalActor(echo(int, state=Order | None)).state is None


def test_a_message_with_a_field_of_another_class_is_not_sent():
    with pytest.raises(InvalidRequest, match="orders"):
        LocalActor(echo(Ledger)).tell(Ledger([Purchase(1)]))


@pytest.mark.parametrize("base", [ClusterActor, AsyncClusterActor])
def test_methods_and_tasks_work_without_a_cluster(base):
    pack = Cluster(node_id="unused", worker=False).task(name="pack")(lambda count: None)

    class Stock(base[int]):
        def take(self, count: int) -> int:
            self.state -= count
            self.node.enqueue(pack, count)
            self.node.actor_named("other", Stock).tell(Stock.take, count=1)
            if self.state < 0:
                raise ValueError("sold out")
            return self.state

    with LocalActor(Stock, state=5) as stock:
        assert stock.ask(Stock.take, 2) == 3
        with pytest.raises(ValueError, match="sold out"):
            stock.tell(Stock.take, count=9)
        assert (stock.state, stock.enqueued, stock.told) == (3, [(pack, (2,), {})], [("other", (Stock.take, (), {"count": 1}))])


def test_coroutines_share_one_event_loop():
    class Waiter(AsyncClusterActor[int]):
        async def on_start(self) -> None:
            self.future = asyncio.get_running_loop().create_future()

        async def on_receive(self, message: int) -> int:
            self.future.get_loop().call_soon(self.future.set_result, message)
            return await self.future

    with LocalActor(Waiter) as waiter:
        assert waiter.ask(message=4) == 4
