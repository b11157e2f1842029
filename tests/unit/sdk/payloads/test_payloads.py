"""Values travel as JSON, and come back as the type that the application names."""

from __future__ import annotations

import datetime as dt
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

import attrs
import msgspec
import pydantic
import pytest

from coterie import InvalidRequest, UndecodablePayload
from coterie.actors.management.requests import parse_object
from coterie.node.operations.state_api import STATE_OPERATIONS
from coterie.sdk.payloads import decoder, encode


@dataclass
class Point:
    x: int
    tags: list[str] = field(default_factory=list)


@attrs.define
class Attrs:
    x: int
    when: dt.date | None = None


class Struct(msgspec.Struct):
    x: int
    inner: Point | None = None


class Model(pydantic.BaseModel):
    x: int = pydantic.Field(alias="ex")
    when: dt.datetime | None = None


class Account(pydantic.BaseModel):
    point: Point
    model: Model | None = None


@dataclass
class Outer:
    model: Model


class Plain:
    pass


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (None, {"a": [1, 2.5, None, "ü"]}),
        (dict, {"a": 1}),
        (dict[str, int], {"a": 1}),
        (list[Point], [Point(1), Point(2, ["b"])]),
        (str, "text"),
        (Point, Point(1, ["a"])),
        (Attrs, Attrs(1, dt.date(2026, 1, 2))),
        (Struct, Struct(1, Point(2))),
        (Model, Model(ex=1, when=dt.datetime(2026, 1, 2, tzinfo=dt.UTC))),
        (Account, Account(point=Point(1), model=Model(ex=1))),
        (Outer, Outer(Model(ex=1))),
        (bytes, b"\x00\xff"),
    ],
    ids=str,
)
def test_a_value_comes_back_as_it_was(kind: Any, value: Any) -> None:
    assert decoder(kind)(encode(value)) == value


@pytest.mark.parametrize("kind", [Point, Attrs, Struct])
def test_unknown_fields_are_ignored_and_a_missing_one_is_named(kind: Any) -> None:
    assert decoder(kind)(b'{"x": 1, "new": 2}').x == 1
    with pytest.raises(UndecodablePayload, match="missing required field `x`"):
        decoder(kind)(b'{"y": 1}')
    with pytest.raises(UndecodablePayload, match=r"Expected `int`, got `str`.*\$\.x"):
        decoder(kind)(b'{"x": "1"}')


def test_a_pydantic_model_names_the_missing_field_too() -> None:
    assert decoder(Model)(b'{"ex": 1, "new": 2}').x == 1
    with pytest.raises(UndecodablePayload, match=r"ex Field required"):
        decoder(Model)(b"{}")


@pytest.mark.parametrize("data", [b"", b"{", b"\xff", b'"\xff"', b"[" * 100_000])
def test_garbage_is_undecodable(data: bytes) -> None:
    with pytest.raises(UndecodablePayload):
        decoder()(data)


def test_a_class_without_fields_is_refused_before_the_first_value() -> None:
    with pytest.raises(InvalidRequest, match="use a dataclass"):
        decoder(Plain)
    with pytest.raises(InvalidRequest, match="Plain can't be encoded as JSON"):
        encode(Plain())
    with pytest.raises(InvalidRequest, match="it contains a value of the type Plain"):
        encode([Plain()])


@dataclass
class Reading:
    value: float
    unit: str | None = None


class Sensor(pydantic.BaseModel):
    value: float
    when: dt.datetime | None = None


@pytest.mark.parametrize("number", [float("nan"), float("inf"), -float("inf")])
def test_numbers_that_json_lacks_are_refused_instead_of_changed_to_null(number: float) -> None:
    for value in (number, {"a": [number]}, Reading(number), Sensor(value=number), [Sensor(value=number), None]):
        with pytest.raises(InvalidRequest, match="can't be encoded as JSON: Out of range float values"):
            encode(value)
    for fine in (Reading(1.5), Sensor(value=1.5, when=None), [None, {1: None, dt.date(2026, 1, 2): 1}], "null"):
        assert b"null" in encode(fine)


def test_the_management_api_refuses_a_number_that_json_lacks() -> None:
    with pytest.raises(InvalidRequest, match="too large for JSON"):
        STATE_OPERATIONS["map-put"].parse(parse_object(b'{"map": "m", "key": "k", "value": 1e999}'))


class Text(str):
    """Like Django's SafeString, whose `str` is not a plain string either."""

    def __str__(self) -> str:
        return self


class Amount(float):
    """Like NumPy's float64."""


def test_subclasses_of_text_and_numbers_are_encoded_like_their_base_type() -> None:
    assert encode({"a": [Text("x"), Amount(1.5), type("Count", (int,), {})(3)]}) == b'{"a":["x",1.5,3]}'
    with pytest.raises(InvalidRequest, match="Out of range float values"):
        encode([Amount("nan")])


@pydantic.dataclasses.dataclass
class Booking:
    seats: int = pydantic.Field(gt=0)
    tags: list[str] = pydantic.Field(default_factory=list)


@pytest.mark.parametrize(("kind", "begin", "end"), [(Booking, b"", b""), (list[Booking], b"[", b"]"), (Booking | None, b"", b"")])
def test_a_dataclass_of_pydantic_has_its_defaults_and_is_validated(kind: Any, begin: bytes, end: bytes) -> None:
    value = decoder(kind)(begin + b'{"seats": 1, "new": 2}' + end)
    assert value == ([Booking(1)] if begin else Booking(1))
    with pytest.raises(UndecodablePayload, match="greater than 0"):
        decoder(kind)(begin + b'{"seats": 0}' + end)


class Created(pydantic.BaseModel):
    kind: Literal["created"] = "created"


class Cancelled(pydantic.BaseModel):
    kind: Literal["cancelled"] = "cancelled"


@pytest.mark.parametrize("kind", [Created | Cancelled, Annotated[Created | Cancelled, pydantic.Field(discriminator="kind")]], ids=str)
def test_a_value_may_be_one_of_several_pydantic_models(kind: Any) -> None:
    for value in (Created(), Cancelled()):
        assert decoder(kind)(encode(value)) == value
    with pytest.raises(UndecodablePayload, match="created"):
        decoder(kind)(b'{"kind": "lost"}')
    with pytest.raises(InvalidRequest, match="does not describe JSON"):
        decoder(kind | Plain)


class Imported(pydantic.BaseModel):
    number: int = pydantic.Field(validation_alias=pydantic.AliasChoices("orderNumber", "order_number"))


def test_a_pydantic_model_comes_back_although_its_alias_is_only_for_reading() -> None:
    assert decoder(Imported)(encode(Imported(orderNumber=7))).number == 7
    assert decoder(Imported)(b'{"order_number": 7}').number == 7
