"""Data in which a renamed field would take its default is refused, and `__former_fields__` renames or drops a field."""

import dataclasses
import json
import uuid
from datetime import datetime
from decimal import Decimal
from typing import ClassVar, Literal
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from coterie import ClusterActor, RejectRecord, UndecodablePayload
from coterie.durable.definition import ActorClass
from coterie.durable.encoding.codec import Classes
from coterie.durable.encoding.methods import encode_content
from coterie.testing import LocalActor
from tests.support.values import (
    PLACES,
    PLAIN_WAYS,
    TAGGED_PLACES,
    WAYS,
    as_message,
    shop,
    task,
)

REMEDY = r"'cents'.*Payment\.amount.*__former_fields__"


def body(fields, former):
    return {"__annotations__": dict.fromkeys(fields, int), **dict.fromkeys(fields, 0), **({"__former_fields__": former} if former else {})}


KINDS = {
    "dataclass": lambda own: dataclasses.dataclass(frozen=True)(type("Payment", (), own)),
    "attrs": lambda own: attrs.frozen(type("Payment", (), own)),
    "model": lambda own: type("Payment", (pydantic.BaseModel,), own | {"__module__": __name__}),
    "pydantic dataclass": lambda own: pydantic.dataclasses.dataclass(type("Payment", (), own)),
    "struct": lambda own: type("Payment", (msgspec.Struct,), own),
}


def payment(*fields, kind="dataclass", **former):
    return KINDS[kind](body(fields, former))


def check(way, kind, place):
    old, new, mended = payment("cents", kind=kind), payment("amount", kind=kind), payment("amount", kind=kind, cents="amount")
    sent = place(old, old(cents=500))
    with pytest.raises((RejectRecord, UndecodablePayload), match=REMEDY):
        way(*sent, place(new, new())[0])
    hint, expected = place(mended, mended(amount=500))
    assert way(*sent, hint) == expected


@pytest.mark.parametrize("way", WAYS | PLAIN_WAYS)
@pytest.mark.parametrize("kind", KINDS)
def test_a_renamed_field_stops_each_kind_of_value_until_its_class_names_it(way, kind):
    check((WAYS | PLAIN_WAYS)[way], kind, PLACES["alone"])


@pytest.mark.parametrize("way", ["argument", "reply", "state"])
@pytest.mark.parametrize("kind", ["dataclass", "model"])
@pytest.mark.parametrize("place", PLACES | TAGGED_PLACES)
def test_a_renamed_field_is_found_wherever_it_is(way, kind, place):
    check(WAYS[way], kind, (PLACES | TAGGED_PLACES)[place])


def test_a_renamed_field_is_found_in_a_subclass_a_set_and_a_key():
    def in_subclass(cls, value):
        base = dataclasses.make_dataclass("Base", [], frozen=True)
        kept.append(sub := dataclasses.make_dataclass("Sub", [("payment", cls)], bases=(base,), frozen=True))
        return base, sub(value)

    kept = []
    for place in in_subclass, lambda cls, value: (set[cls], {value}), lambda cls, value: (dict[cls, int], {value: 1}):
        check(WAYS["argument"], "dataclass", place)


@pytest.mark.parametrize("way", [WAYS["argument"], WAYS["reply"], WAYS["read state"], *PLAIN_WAYS.values()])
def test_a_field_that_is_only_added_or_only_removed_fits(way):
    small, large = payment("cents"), payment("cents", "tip")
    assert way(small, small(5), large) == large(5, 0)
    assert way(large, large(5, 1), small) == small(5)


def test_one_instance_may_lose_a_field_while_another_gains_one():
    small, large = payment("cents"), payment("cents", "tip")
    assert WAYS["argument"](tuple[small, large], (small(1), large(2, 3)), tuple[large, small]) == (large(1, 0), small(2))


@pytest.mark.parametrize("way", WAYS | PLAIN_WAYS)
def test_former_fields_drop_a_field_and_follow_several_renames(way):
    old, new = payment("total", "coupon"), payment("cents", "tip", total="amount", amount="cents", coupon=None)
    assert (WAYS | PLAIN_WAYS)[way](old, old(500, 7), new) == new(500, 0)


def test_a_former_field_is_not_reported_as_unknown_and_never_replaces_a_present_one():
    old, new = payment("cents", "amount"), payment("amount", cents="amount")
    incoming = ActorClass(shop(new)).reader.read(*encode_content(None, old(1, 2)))
    assert (incoming.content, incoming.unknown) == (new(2), ())


def test_a_misspelled_former_field_still_stops():
    old = payment("cents")
    with pytest.raises(RejectRecord, match=r"'amuont'.*Payment\.amount"):
        as_message(old, old(500), payment("amount", cents="amuont"))


@pytest.mark.parametrize("from_topic", [False, True])
def test_data_without_a_class_stays_lenient_and_is_renamed_too(from_topic):
    for cls, expected in (payment("amount"), 0), (payment("amount", cents="amount"), 500):
        assert Classes(cls).decode(b'{"cents":500}', None, from_topic) == cls(expected)


def test_only_the_member_of_a_union_that_reads_an_object_renames_its_fields():
    class Card(pydantic.BaseModel):
        __former_fields__ = {"cents": "amount"}
        kind: Literal["card"]
        amount: Decimal = pydantic.Field(alias="Amount")

    class Cash(pydantic.BaseModel):
        kind: Literal["cash"]
        cents: int = 0

    data = b'[{"kind":"cash","cents":1},{"kind":"card","cents":"0.10000000000000000001"}]'
    expected = [Cash(kind="cash", cents=1), Card(kind="card", Amount="0.10000000000000000001")]
    assert task(list[Card | Cash]).decode_result(data) == expected


class ByAlias(pydantic.BaseModel):
    amount: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices("amount", "cents"))


class ByValidator(pydantic.BaseModel):
    amount: int = 0

    @pydantic.model_validator(mode="before")
    @classmethod
    def convert(cls, given):
        return {"amount": given["cents"]} | given if "cents" in given else given


class WithNewField(ByValidator):
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)


class Derived(pydantic.BaseModel):
    cents: int
    amount: int = 0

    @pydantic.model_validator(mode="after")
    def derive(self):
        self.amount = self.cents
        return self


@pytest.mark.parametrize(
    ("cls", "more", "cents"),
    [
        *((*each, cents) for each in [(ByAlias, {"coupon": 1}), (ByValidator, {"coupon": 1}), (WithNewField, {})] for cents in (0, 500)),
        (Derived, {"coupon": 1}, 500),
    ],
)
def test_a_field_that_an_alias_or_a_validator_fills_does_not_count(cls, more, cents):
    assert task(cls).decode_result(json.dumps({"cents": cents} | more).encode()).amount == cents


class Clamped(pydantic.BaseModel):
    amount: int = 0

    @pydantic.model_validator(mode="after")
    def clamp(self):
        self.amount = max(self.amount, 0)
        return self


class Sorted(pydantic.BaseModel):
    amount: list[int] = pydantic.Field(default_factory=list)

    def model_post_init(self, context):
        self.amount = sorted(self.amount)


@pytest.mark.parametrize("cls", [Clamped, Sorted])
def test_a_validator_that_assigns_the_default_again_does_not_hide_a_rename(cls):
    with pytest.raises(UndecodablePayload, match=rf"'cents'.*{cls.__name__}\.amount"):
        task(cls).decode_result(b'{"cents":500}')


@pytest.mark.parametrize("successor", ["net", None])
def test_a_key_that_has_passed_to_another_field_is_refused(successor):
    old, new = payment("price", "gross"), payment("net", "price", price=successor, gross="price")
    with pytest.raises(RejectRecord, match=r"Payment.__former_fields__ .*'price'.*'gross'.*another name"):
        as_message(old, old(100, 119), new)


def test_a_field_may_get_its_first_name_back():
    first, second, third = payment("cents"), payment("amount"), payment("cents", cents="amount", amount="cents")
    assert as_message(first, first(5), third) == as_message(second, second(5), third) == third(5)


@pytest.mark.parametrize("place", ["union", "dict", "row"])
def test_a_renamed_field_is_found_in_a_message_that_is_a_container(place):
    check(as_message, "dataclass", PLACES[place])


def test_a_message_of_plain_dicts_stays_lenient():
    new = payment("amount")
    for more in {}, {"at": datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Lisbon"))}:
        assert as_message(None, {"ada": {"cents": 500} | more}, dict[str, new]) == {"ada": new(0)}
    assert as_message(None, {"cents": 500, "tip": new(1)}, new) == new(0)


def test_a_validator_that_fills_one_field_does_not_hide_the_rename_of_another():
    with pytest.raises(UndecodablePayload, match=r"'key'.*WithNewField\.id"):
        task(WithNewField).decode_result(b'{"cents":5,"key":"a"}')


def test_an_actor_continues_with_a_renamed_state():
    @dataclasses.dataclass
    class Ledger:
        __former_fields__: ClassVar = {"cents": "amount", "coupon": None}
        amount: int = 0
        due: datetime | None = None

    class Account(ClusterActor[Ledger]):
        def add(self) -> None:
            self.state.amount += 1

    due = {"$coterie": "datetime", "$value": "2027-03-27T09:00:00+00:00", "$zone": "Europe/Lisbon"}
    with LocalActor(Account, state={"cents": 500, "coupon": "A", "due": due}) as account:
        account.ask(Account.add)
        assert (account.state.amount, account.state.due.tzinfo) == (501, ZoneInfo("Europe/Lisbon"))


def test_a_model_that_writes_its_own_keys_fits_itself():
    class Event(pydantic.BaseModel):
        note: str | None = None

        @pydantic.model_serializer(mode="wrap")
        def without_none(self, write):
            return {"version": 1} | {key: part for key, part in write(self).items() if part is not None}

    value = datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Lisbon")), Event()
    for way in WAYS["argument"], WAYS["reply"]:
        assert way(tuple[datetime, Event], value, tuple[datetime, Event]) == value


def test_former_fields_that_are_no_dict_are_named():
    old, new = payment("cents"), KINDS["dataclass"](body(["amount"], ("cents",)))
    with pytest.raises(RejectRecord, match=r"Payment.__former_fields__ is \('cents',\); give a dict"):
        as_message(old, old(500), new)
