"""A question to an unknown key stores it only if a repeat could find another state."""

import itertools
from collections import defaultdict
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any
from uuid import UUID, uuid4

import pydantic
import pytest

from coterie import AsyncClusterActor, ClusterActor
from coterie.testing import LocalActor, LocalActors


@dataclass
class Basket:
    items: list[int] = field(default_factory=list)
    note: Any = 1


class Profile(pydantic.BaseModel):
    items: list[int] = []
    note: Any = 1


@dataclass
class Payment:
    id: UUID = field(default_factory=uuid4)


@dataclass
class Required:
    cents: int


@dataclass
class Unconfigured:
    region: str = field(default_factory=lambda: {}["REGION"])


class Postage(ClusterActor[None]):
    def get(self) -> int:
        return 7


def cart_class(hint, first, is_async=False):
    """Return a class whose constructor sets `first()`, unless that is None."""

    class Base((AsyncClusterActor if is_async else ClusterActor)[hint]):
        def __init__(self):
            super().__init__()
            if first is not None:
                self.state = first()

        def begin(self, way):
            return self.node.step("price", int, "7") if way == "step" else self.node.actor_named("postage").ask(Postage.get)

    class Plain(Base):
        def total(self, way: str) -> int:
            return self.begin(way)

    class Awaiting(Base):
        async def total(self, way: str) -> int:
            return await self.begin(way)

    return Awaiting if is_async else Plain


def states_after_a_question(cls, way):
    with LocalActors() as actors:
        actors.register(Postage, name="postage")
        actors.register(cls, name="cart", each="key")
        assert actors.actor_named("cart", cls, key="ada").ask(cls.total, way) == 7
        return [actors.actor_named("cart", cls, key=key).state() for key in actors.actor_keys("cart")]


WAYS = pytest.mark.parametrize(("is_async", "way"), list(itertools.product([False, True], ["ask", "step"])))


@WAYS
@pytest.mark.parametrize(
    ("hint", "state"),
    [
        (int, 0),
        (list[int], []),
        (dict[str, int], {}),
        (defaultdict[str, int], defaultdict(int)),
        (int | None, None),
        (Basket, Basket([], 1)),
        (Profile, Profile()),
        (Profile, Profile(items=[], note=1)),
    ],
)
def test_a_constructor_that_sets_the_default_leaves_no_key(hint, state, is_async, way):
    assert states_after_a_question(cart_class(hint, lambda: state, is_async), way) == []


@WAYS
@pytest.mark.parametrize(
    ("hint", "state"),
    [
        (int, 5),
        (int | None, 0),
        (Decimal, Decimal("0.00")),
        (Basket, Basket(note=True)),
        (Basket, Basket(note=1.0)),
        (Profile, Profile(note=True)),
        (Profile, Profile(note=1.0)),
        (Payment, Payment()),
        (Required, Required(0)),
        (Unconfigured, Unconfigured("eu")),
    ],
)
def test_any_other_state_of_a_constructor_is_stored(hint, state, is_async, way):
    assert repr(states_after_a_question(cart_class(hint, lambda: state, is_async), way)) == repr([state])


def test_a_repeat_finds_the_state_that_the_constructor_has_generated():
    cls = cart_class(int, itertools.count(1).__next__)
    with LocalActor(cls, key="ada") as cart, cart.repeat_after("price"):
        cart.ask(cls.total, "step")
    assert cart.state == 1


def test_a_value_that_the_type_generates_only_at_times_is_stored():
    @dataclass
    class Offer:
        discount: int = 0

        def __post_init__(self):
            self.discount = self.discount or today["discount"]

    today = {"discount": 0}
    cls = cart_class(Offer, None)
    with LocalActors() as actors:
        actors.register(cls, name="cart", each="key")
        actors.actor_named("cart", key="ada").ask(cls.total, "step")
        today["discount"] = 10
        actors.actor_named("cart", key="bob").ask(cls.total, "step")
        assert list(actors.actor_keys("cart")) == ["bob"]
