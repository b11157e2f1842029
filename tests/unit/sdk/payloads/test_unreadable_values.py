"""A writer refuses the values that JSON can hold, but that their reader can't take."""

from dataclasses import make_dataclass
from decimal import Decimal
from typing import Any

import pydantic
import pytest

from coterie import ClusterActor, InvalidRequest
from coterie.sdk import payloads
from coterie.testing import LocalActor

LONGEST = 10**4300 - 1
Box = make_dataclass("Box", [("content", int)])


def nested(depth):
    return [nested(depth - 1)] if depth else []


class Keeper(ClusterActor[dict[str, int]]):
    def keep(self, number: int) -> None:
        self.state["n"] = number

    def negate(self) -> None:
        self.state["n"] *= -1

    def negated(self) -> int:
        return -self.state["n"]


@pytest.mark.parametrize(
    ("hint", "make"),
    [(int, int), (None, int), (Any, lambda n: {"a": [n]}), (list[int], lambda n: [n]), (dict[int, str], lambda n: {n: ""}), (Box, Box)],
)
def test_an_integer_is_written_only_if_it_can_be_read(hint, make):
    for number in (LONGEST, -(LONGEST // 10)):
        assert payloads.decoder(hint)(payloads.encoder(hint)(make(number))) == make(number)
    with pytest.raises(InvalidRequest):
        payloads.encoder(hint)(make(-LONGEST))


def test_text_may_have_any_number_of_digits():
    text = "-" + "9" * 9000
    assert payloads.decoder(str)(payloads.encoder(str)(text)) == payloads.decoder()(payloads.encode(text)) == text


@pytest.mark.parametrize("call", [(Keeper.negate,), (Keeper.negated,), (Keeper.keep, -LONGEST)], ids=["state", "reply", "argument"])
def test_an_actor_refuses_an_integer_that_cannot_be_read(call):
    keeper = LocalActor(Keeper)
    keeper.ask(Keeper.keep, LONGEST)
    with pytest.raises(InvalidRequest):
        keeper.ask(*call)
    assert keeper.state == {"n": LONGEST}


@pytest.mark.parametrize(
    ("hint", "make"),
    [
        (Decimal, lambda: Decimal("Infinity")),
        (Decimal | None, lambda: Decimal("NaN")),
        (list[Decimal], lambda: [Decimal("-Infinity")]),
        (dict[str, Decimal], lambda: {"a": Decimal("Infinity")}),
        (Any, lambda: nested(210)),
        (dict[str, Any], lambda: {"a": nested(210)}),
        (int, lambda: 10**5000),
    ],
)
def test_maps_and_messages_refuse_a_model_that_pydantic_cannot_read(hint, make):
    model = pydantic.create_model("Account", amount=(hint, ...))
    value = model.model_construct(amount=make())

    class Bank(ClusterActor[None]):
        def on_receive(self, message: model) -> None: ...

    for write in (payloads.encoder(model), lambda one: payloads.encoder(list[model])([one]), LocalActor(Bank).tell):
        with pytest.raises(InvalidRequest):
            write(value)


def test_an_infinite_decimal_travels_where_its_reader_takes_it():
    model = pydantic.create_model("Limit", amount=(Decimal, pydantic.Field(allow_inf_nan=True)))
    for hint, value in [(model, model(amount=Decimal("Infinity"))), (list[Decimal], [Decimal("NaN")])]:
        assert repr(payloads.decoder(hint)(payloads.encoder(hint)(value))) == repr(value)
