"""The class of a record decides which type of a topic function takes it."""

from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any, TypedDict

import pytest

from coterie import UndecodablePayload
from coterie.sdk import payloads
from coterie.sdk.payloads.record_classes import RecordReader


@dataclass
class Order:
    number: int


@dataclass
class Refund:
    number: int


@dataclass
class RushOrder(Order):
    pass


@dataclass
class Purchase:
    __former_names__ = ("Order",)
    number: int


class Row(TypedDict):
    number: int


def read(hint, value):
    return RecordReader(hint).decoder_for(payloads.name_of(value))(payloads.encode(value))


@pytest.mark.parametrize(
    ("hint", "published", "expected"),
    [
        (Order, Order(1), Order(1)),
        (Annotated[Order, "a note"] | None, Order(1), Order(1)),
        (Order, {"number": 1}, Order(1)),
        (Purchase, Order(1), Purchase(1)),
        (Order | Refund, Refund(1), Refund(1)),
        (Order | RushOrder, RushOrder(1), RushOrder(1)),
        (Order | dict, Refund(1), {"number": 1}),
        (list[Order], [Order(1)], [Order(1)]),
        (list[Order] | list[Refund], [Refund(1)], [Refund(1)]),
        (list[Purchase], [Order(1)], [Purchase(1)]),
        (list[dict], [Refund(1)], [{"number": 1}]),
        (list, [Refund(1)], [{"number": 1}]),
        (dict[str, int], Refund(1), {"number": 1}),
        (Row, Refund(1), {"number": 1}),
        (Any, Refund(1), {"number": 1}),
        (str, Decimal("1.5"), "1.5"),
    ],
)
def test_a_record_fits_its_own_class_and_a_type_without_one(hint, published, expected):
    assert read(hint, published) == expected


@pytest.mark.parametrize(
    ("hint", "published"),
    [(Order, Refund(1)), (Order | None, Refund(1)), (Order, RushOrder(1)), (Order, Purchase(1)), (list[Order], [Order(1), Refund(1)])],
)
def test_a_record_of_another_class_does_not_fit(hint, published):
    with pytest.raises(UndecodablePayload, match=r"its class is .*__former_names__"):
        read(hint, published)


def test_a_record_without_a_class_must_fit_only_one_type():
    with pytest.raises(UndecodablePayload, match="fits 2 of the types"):
        read(Order | Refund, {"number": 1})
