"""A receiver names each field of a message or a reply that its own classes lack."""

import codecs
import json
from typing import Literal, NamedTuple

import attrs
import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from coterie import RejectRecord
from coterie.durable.definition import ActorClass
from coterie.durable.encoding.methods import encode_content
from coterie.durable.encoding.replies import replies_of, reply_decoder
from coterie.state.durable.messages import Output
from tests.support.values import (
    PLACES,
    TAGGED_PLACES,
    call,
    data_class,
    shop,
)


def model(name, **fields):
    return pydantic.create_model(name, **{key: (hint, ...) for key, hint in fields.items()})


KINDS = {
    "dataclass": data_class,
    "attrs": lambda name, **fields: attrs.frozen(type(name, (), {"__annotations__": fields})),
    "model": model,
    "pydantic dataclass": lambda name, **fields: pydantic.dataclasses.dataclass(type(name, (), {"__annotations__": fields})),
    "struct": lambda name, **fields: msgspec.defstruct(name, list(fields.items()), tag=True),
    "typed dict": lambda name, **fields: TypedDict(name, fields),
}


def unknown(hint, data, headers=None, from_topic=False):
    return ActorClass(shop(hint)).reader.read(data, headers, from_topic).unknown


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("place", PLACES | TAGGED_PLACES)
def test_a_new_field_is_named_wherever_it_is(kind, place, caplog, monkeypatch):
    monkeypatch.setattr("coterie.durable.encoding.replies._warned", {})  # as in a new process
    before, after = KINDS[kind]("Item", sku=str), KINDS[kind]("Item", sku=str, gift=bool)
    old, _ = (PLACES | TAGGED_PLACES)[place](before, before(sku="a"))
    new, value = (PLACES | TAGGED_PLACES)[place](after, after(sku="a", gift=True))
    messages = [call(new, value), call(new, value, value), call(new, other=value)]
    if place in PLACES:
        data, headers = encode_content(None, value)
        messages += [(data, headers), (codecs.BOM_UTF8 + msgspec.json.format(data), None, True)]
    for message in messages:
        assert unknown(old, *message) == ("Item.gift",)
        assert unknown(new, *message) == ()

    reply = Output("reply", "", *replies_of(shop(new)).encode_reply(value))
    assert reply_decoder("shop", shop(new), None)(reply) == value
    assert "Item.gift" not in caplog.text
    caller = shop(old)
    for _ in range(2):
        reply_decoder("shop", caller, None)(reply)
    assert caplog.text.count("Item.gift") == 1


def test_a_field_of_a_subclass_a_set_or_a_key():
    old, new = data_class("Item", sku=str), data_class("Item", sku=str, gift=bool)
    assert unknown(set[old], *call(set[new], {new("a", True), new("b", False)})) == ("Item.gift",)
    assert unknown(dict[old, int], *call(dict[new, int], {new("a", True): 1})) == ("Item.gift",)
    books = [data_class("Book", (base,), pages=int) for base in (old, new)]
    assert unknown(old, *call(new, books[1]("a", True, 9))) == ("Book.gift",)


@pytest.mark.parametrize("make", [data_class, model])
def test_another_member_of_a_union_does_not_hide_a_field(make):
    cash = make("Cash", kind=Literal["cash"], tip=int)
    card = make("Card", kind=Literal["card"])
    assert unknown(list[cash | card], b'[{"kind":"cash","tip":1},{"kind":"card","tip":1}]') == ("Card.tip",)


def test_a_longer_row_is_named_or_refused():
    assert unknown(msgspec.defstruct("Item", [("sku", str)], array_like=True, tag=True), b'["Item","a",1]') == ("Item.<field 2>",)
    with pytest.raises(RejectRecord, match="length"):
        unknown(NamedTuple("Item", [("sku", str)]), b'["a",1]')


class Aliased(pydantic.BaseModel):
    first: int = pydantic.Field(0, alias="First")
    second: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices("two", pydantic.AliasPath("all", 1)))
    third: int = pydantic.Field(0, serialization_alias="three")
    hidden: int = pydantic.Field(0, exclude=True)

    @pydantic.computed_field
    def total(self) -> int:
        return self.first + self.second


class Open(pydantic.BaseModel, extra="allow"):
    pass


class Versioned(pydantic.BaseModel):
    @pydantic.model_serializer
    def with_version(self):
        return {"version": 1}


class Sparse(msgspec.Struct, omit_defaults=True, rename="camel"):
    item_count: int = 0
    notes: dict = {}


@pytest.mark.parametrize(
    ("hint", "given"),
    [
        (Aliased, {"First": 1, "two": 2, "three": 3, "hidden": 4, "total": 3}),
        (Aliased, {"first": 1, "all": [1, 2]}),
        (Open, {"anything": {"at": "all"}}),
        (Versioned, {"version": 1}),
        (Sparse, {"itemCount": 0, "notes": {"ada": {"x": 1}}}),
        (pydantic.RootModel[dict[str, Aliased]], {"ada": {}}),
    ],
)
def test_a_key_that_the_class_reads_or_writes_is_known(hint, given):
    assert unknown(hint, json.dumps(given).encode(), None, True) == ()


def test_a_computed_field_with_another_value_is_unknown():
    newer = model("Aliased", First=int, two=int, three=int, total=int)
    assert unknown(list[Aliased], *call(list[newer], [newer(First=1, two=0, three=0, total=1)])) == ()
    assert unknown(list[Aliased], *call(list[newer], [newer(First=1, two=0, three=0, total=9)])) == ("Aliased.total",)


def test_the_names_are_few_and_quote_no_data():
    reader = ActorClass(shop(data_class("Item"))).reader
    assert reader.read(b'{"ada@example.com":1,"4711":2}', None).unknown == ("Item.<other>",)
    found = [reader.read(b'{"field%d":1}' % number, None).unknown for number in range(500)]
    assert all(found) and len(set(found)) == 64
