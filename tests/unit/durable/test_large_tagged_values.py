"""One tag in a large value costs about nothing, and changes none of its bytes."""

import cProfile
import dataclasses
import pstats
from collections import OrderedDict
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pytest
from pydantic import BaseModel

from coterie import InvalidRequest, UndecodablePayload
from coterie.durable.encoding.codec import Classes
from coterie.durable.encoding.state import StateCodec, StateMemory
from coterie.sdk.payloads.exact import ExactCodec
from coterie.sdk.payloads.exact.tag_writer import TagWriter

BERLIN = ZoneInfo("Europe/Berlin")


class ModelLine(BaseModel):
    price: Decimal
    added: datetime
    notes: dict[str, float]


class ModelGift(ModelLine):
    wishes: list[str] = []


class ModelCart(BaseModel):
    lines: list[ModelLine]


@dataclasses.dataclass
class DataLine:
    price: Decimal
    added: datetime
    notes: dict[str, float]


@dataclasses.dataclass
class DataGift(DataLine):
    wishes: list[str] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class DataCart:
    lines: list[DataLine]


@attrs.define
class AttrsLine:
    price: Decimal
    added: datetime
    notes: dict[str, float]


@attrs.define
class AttrsGift(AttrsLine):
    wishes: list[str] = attrs.Factory(list)


@attrs.define
class AttrsCart:
    lines: list[AttrsLine]


class StructLine(msgspec.Struct, rename="upper"):
    price: Decimal
    added: datetime
    notes: dict[str, float]


class StructGift(StructLine):
    wishes: list[str] = []


class StructCart(msgspec.Struct):
    lines: list[StructLine]


FAMILIES = {
    "pydantic": (ModelCart, ModelLine, ModelGift),
    "dataclass": (DataCart, DataLine, DataGift),
    "attrs": (AttrsCart, AttrsLine, AttrsGift),
    "msgspec": (StructCart, StructLine, StructGift),
}
each_family = pytest.mark.parametrize("family", FAMILIES)
each_tag = pytest.mark.parametrize("tag", ["zone", "subclass"])


def cart_with(family, tag, count=200):
    cart, line, gift = FAMILIES[family]

    def make(cls=line, zone=UTC):
        return cls(price=Decimal("12.50"), added=datetime(2026, 1, 1, 12, tzinfo=zone), notes={"weight": 1e16})

    return cart(lines=[*(make() for _ in range(count)), make(gift if tag == "subclass" else line, BERLIN if tag == "zone" else UTC)])


def calls_of(function):
    function()
    profile = cProfile.Profile()
    profile.runcall(function)
    return pstats.Stats(profile).total_calls


def store_and_read(results, value):
    stored = results.encode_result(value)
    copy = results.decode_reply(*stored)
    assert results.unknown_fields(*stored, copy) == ()
    return stored, copy


@each_tag
@each_family
def test_a_result_with_a_tag_is_stored_once(family, tag):
    value = cart_with(family, tag)
    results = Classes(type(value))
    stored, copy = store_and_read(results, value)
    assert (copy, copy.lines[-1].added.tzinfo is BERLIN) == (value, tag == "zone")
    assert len(stored.data) + len(str(stored.headers)) < len(results.encode_result(cart_with(family, "")).data) + 200


@each_tag
@each_family
def test_each_item_beside_a_tag_takes_few_calls(family, tag):
    results = Classes(FAMILIES[family][0])
    small, large = (calls_of(partial(store_and_read, results, cart_with(family, tag, count))) for count in (100, 200))
    assert (large - small) / 100 < 80


@each_tag
@each_family
def test_the_json_of_an_argument_is_that_of_the_slow_writer(family, tag):
    """The ids of asks hash it, so it must not change between releases."""
    value = cart_with(family, tag, count=2)
    value.lines[0].notes["$coterie"] = 1.0
    for each in (value, cart_with(family, tag, count=2)):
        codec = ExactCodec(type(each), "argument")
        assert codec.encode(each) == TagWriter().write(each, codec.shape)
        assert codec.decode(codec.encode(each)) == each


@each_family
def test_a_change_inside_a_subclass_reaches_the_state(family):
    state = cart_with(family, "subclass")
    codec = StateCodec(type(state))
    memory = StateMemory()
    codec.encode(state, memory)
    state.lines[-1].wishes.append("wrap it")
    assert codec.decode(codec.encode(state, memory)[0]).lines[-1].wishes == ["wrap it"]
    state.lines[-1].wishes.append(7)
    with pytest.raises(InvalidRequest, match="lines"):
        codec.encode(state, memory)


def test_an_unknown_field_beside_a_tag_is_named():
    results = Classes(DataCart)
    data, headers = results.encode_result(cart_with("dataclass", "zone"))
    data = data.replace(b'"price"', b'"colour":"red","price"', 1)
    assert results.unknown_fields(data, headers, results.decode_reply(data, headers)) == ("DataLine.colour",)


NOON = datetime(2026, 1, 1, 12, tzinfo=BERLIN)
TEXT = "2026-01-01T12:00:00+01:00"
Receipt = dataclasses.make_dataclass("Receipt", [("at", datetime)])
LaterReceipt = dataclasses.make_dataclass("Receipt", [("at", str)])


@pytest.mark.parametrize(
    ("earlier", "value", "later", "expected"),
    [
        (datetime, NOON, Any, TEXT),
        (Receipt, Receipt(NOON), Any, {"at": TEXT}),
        (Receipt, Receipt(NOON), LaterReceipt, LaterReceipt(TEXT)),
        (list[datetime | None], [None, NOON], list[str | None], [None, TEXT]),
        (dict[str, datetime], {"$coterie": NOON}, dict[str, str], {"$coterie": TEXT}),
        (dict[str, int], OrderedDict(a=1), Any, {"a": 1}),
    ],
)
def test_a_step_whose_type_has_changed_gets_its_result_without_tags(earlier, value, later, expected):
    assert Classes(later).decode_reply(*Classes(earlier).encode_result(value)) == expected


def test_a_result_that_needs_its_tags_is_never_read_without_them():
    stored = Classes(DataCart).encode_result(cart_with("dataclass", "subclass", count=0))
    later = dataclasses.make_dataclass("DataCart", [("lines", list[AttrsLine])])
    with pytest.raises(UndecodablePayload, match="DataGift"):
        Classes(later).decode_reply(*stored)
