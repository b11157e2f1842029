"""A model's unset fields stay unset, and a message for `on_receive` keeps its time zone."""

import functools
import inspect
import uuid
from collections import deque
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime, time
from pathlib import Path
from typing import Annotated, Any, Literal
from zoneinfo import ZoneInfo

import pytest
from pydantic import AwareDatetime, BaseModel, Discriminator, Field, RootModel, Tag, create_model

from coterie import ClusterActor
from coterie.durable.definition import ActorClass
from coterie.durable.encoding.methods import encode_content
from coterie.taskqueue.tasks.task_codec import TaskCodec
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

LISBON = ZoneInfo("Europe/Lisbon")
REPEATED = datetime(2027, 10, 31, 1, 30, tzinfo=LISBON, fold=1)


class Address(BaseModel):
    city: str = ""
    street: str = ""


class Profile(BaseModel):
    name: str | None = None
    email: str | None = Field(None, alias="eMail")
    plan: Literal["free", "paid"] = "free"
    tags: list[str] = Field(default_factory=list)
    notes: list[str] = []
    address: Address = Field(default_factory=Address)
    seen: datetime | None = None


def as_argument(hint, value):
    return WAYS["argument"](hint, value, hint)


def as_task(hint, value):
    return task(hint).decode(task(hint).encode((value,), {}))[0][0]


def as_own_message(hint, value):
    return as_message(hint, value, hint)


SENT = [as_argument, as_task, as_own_message]


def models_in(value):
    if isinstance(value, BaseModel):
        return [value]
    if isinstance(value, dict):
        value = list(value.values())
    parts = value if isinstance(value, (list, tuple, deque)) else [value.item] if hasattr(value, "item") else []
    return [model for part in parts for model in models_in(part)]


@pytest.mark.parametrize(
    ("send", "place"), [*((send, place) for send in SENT for place in PLACES), *((as_argument, place) for place in TAGGED_PLACES)]
)
def test_a_partial_update_arrives_with_only_its_own_fields(send, place):
    hint, value = (PLACES | TAGGED_PLACES)[place](Profile, Profile(name=None, address=Address(city="Porto")))
    arrived = send(hint, value)
    assert arrived == value
    assert {each.model_dump_json(exclude_unset=True) for each in models_in(arrived)} == {'{"name":null,"address":{"city":"Porto"}}'}


ACROSS_VERSIONS = [WAYS["argument"], PLAIN_WAYS["task"], as_message]


def payment(currency="EUR", **more):
    return create_model("Payment", cents=(int, ...), currency=(str, currency), **more)


@pytest.mark.parametrize("send", ACROSS_VERSIONS)
@pytest.mark.parametrize(("field", "given"), [((str, ""), {"note": "hi"}), ((uuid.UUID, Field(default_factory=uuid.uuid4)), {})])
def test_an_unset_field_beside_an_unknown_one_is_no_rename(send, field, given):
    sender = payment(note=field)
    arrived = send(sender, sender(cents=500, **given), payment())
    assert (arrived.model_dump(), arrived.model_fields_set) == ({"cents": 500, "currency": "EUR"}, {"cents"})


@pytest.mark.parametrize("send", ACROSS_VERSIONS)
def test_an_unset_field_keeps_the_default_of_its_sender(send):
    sender = payment()
    arrived = send(sender, sender(cents=500), payment("USD"))
    assert (arrived.currency, arrived.model_fields_set) == ("EUR", {"cents"})
    required = make_dataclass("Payment", [("cents", int), ("currency", str)])
    assert send(sender, sender(cents=500), required) == required(500, "EUR")


@pytest.mark.parametrize("send", ACROSS_VERSIONS)
def test_a_renamed_field_stays_unset(send):
    class Place(BaseModel):
        __former_fields__ = {"street": "road"}
        city: str = ""
        road: str = ""

    class Moved(BaseModel):
        __former_names__ = "Move"
        __former_fields__ = {"address": "place", "title": "name"}
        place: Place
        name: str = ""

    sender = create_model("Move", address=(Address, ...), title=(str, ""), name=(str, ""))
    arrived = send(sender, sender(address=Address(city="Porto"), name="Ada"), Moved)
    assert arrived.model_dump(exclude_unset=True) == {"place": {"city": "Porto"}, "name": "Ada"}


@pytest.mark.parametrize("send", SENT)
def test_each_member_of_a_set_keeps_its_own_unset_fields(send):
    class Seat(BaseModel, frozen=True):
        row: int = 0
        number: int = 0

    seats = {*(Seat(row=each) for each in range(1, 20)), *(Seat(number=each) for each in range(1, 20))}
    assert {each: each.model_fields_set for each in send(set[Seat], seats)} == {each: each.model_fields_set for each in seats}


def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@pytest.mark.parametrize("wrap", [lambda function: function, logged])
@pytest.mark.parametrize("other", [int, str | Path])
def test_each_argument_of_a_task_keeps_its_own_unset_fields(wrap, other):
    def move(old: Address, new: Address, *more: Address, other: other, **named: Address) -> None: ...

    codec = TaskCodec("move", wrap(move), {})
    city, street, value = Address(city="Porto"), Address(street="Rua"), 1 if other is int else Path("a")
    for args, kwargs in ((city, street, city), {"last": street}), ((), {"new": city, "old": street}):
        arrived = codec.decode(codec.encode(args, kwargs | {"other": value}))
        sent, got = (inspect.signature(move).bind(*each[0], **each[1] | {"other": value}).arguments for each in ((args, kwargs), arrived))
        assert got == sent
        assert [each.model_fields_set for each in models_in([*got.values()])] == [
            each.model_fields_set for each in models_in([*sent.values()])
        ]


@pytest.mark.parametrize("send", SENT)
def test_a_value_that_is_too_large_for_the_names_of_its_unset_fields_travels_without_them(send, caplog, monkeypatch):
    monkeypatch.setattr("coterie.sdk.payloads.unset._warned", set())  # A new process has not warned yet.
    many = [Address()] * 30_000
    assert send(list[Address], many) == many
    assert "too large" in caplog.text


@pytest.mark.parametrize("send", SENT)
def test_a_generated_default_a_tag_and_a_list_that_was_changed_in_place_travel(send):
    class Order(BaseModel):
        kind: Literal["order"] = "order"
        id: uuid.UUID = Field(default_factory=uuid.uuid4)
        lines: list[int] = []
        note: str = ""

    order = Order()
    order.lines.append(1)
    arrived = send(Order, order)
    assert (arrived, arrived.model_fields_set) == (order, {"kind", "id", "lines"})


@pytest.mark.parametrize("send", [as_argument, as_task])
def test_a_member_of_a_union_stays_that_member(send):
    class Cat(BaseModel):
        kind: Literal["cat", "kitten"] = "cat"
        name: str = ""

    class Dog(BaseModel):
        kind: Literal["dog", "puppy"] = "dog"
        name: str = ""
        barks: bool = True

    arrived = send(Annotated[Cat | Dog, Field(discriminator="kind")], Dog())
    assert (arrived, arrived.model_fields_set) == (Dog(), set())
    by_field = Discriminator(lambda given: "dog" if "barks" in dict(given) else "cat")
    assert send(Annotated[Annotated[Cat, Tag("cat")] | Annotated[Dog, Tag("dog")], by_field], Dog()) == Dog()


def test_a_list_of_models_is_read_as_the_same_classes_by_a_receiver_that_takes_more():
    class Twin(BaseModel):
        city: str = ""
        zip: str = ""

    assert as_own_message(list[Twin | Address], [Address(city="Porto")]) == [Address(city="Porto")]


def test_a_receiver_of_plain_json_gets_all_fields_and_no_tags():
    assert as_own_message(dict, {"to": Address(city="Porto")}) == {"to": {"city": "Porto", "street": ""}}
    assert as_own_message(Any, {"at": REPEATED}) == as_own_message(dict, {"at": REPEATED}) == {"at": "2027-10-31T01:30:00Z"}


def test_a_root_model_and_a_subclass_keep_their_unset_fields():
    class Flat(Address):
        floor: int = 0

    assert as_argument(Address, Flat(city="Porto")).model_fields_set == {"city"}
    many = RootModel[dict[str, Address]]
    assert as_task(many, many({"home": Address(city="Porto")})).root["home"].model_fields_set == {"city"}


def test_results_and_states_keep_all_fields_because_a_default_may_change():
    whole = {"city", "street"}
    assert task(Address).decode_result(task(Address).encode_result(Address())).model_fields_set == whole
    assert [WAYS[way](Address, Address(), Address).model_fields_set for way in ("reply", "state")] == [whole, whole]


@dataclass(frozen=True)
class Remind:
    at: datetime


class Visit(BaseModel):
    at: AwareDatetime
    note: str = ""


@pytest.mark.parametrize(
    ("hint", "message", "moment_in"),
    [
        (Remind | Visit, Remind(REPEATED), lambda message: message.at),
        (Remind | Visit, Visit(at=REPEATED), lambda message: message.at),
        (datetime, REPEATED, lambda message: message),
        (time, time(9, tzinfo=LISBON, fold=1), lambda message: message),
        (list[Remind], [Remind(datetime(2027, 1, 1, tzinfo=UTC)), Remind(REPEATED)], lambda message: message[1].at),
        (tuple[int, datetime], (1, REPEATED), lambda message: message[1]),
        (dict[str, datetime | None], {"start": REPEATED, "end": None}, lambda message: message["start"]),
    ],
)
def test_a_message_keeps_its_time_zone(hint, message, moment_in):
    arrived = moment_in(as_own_message(hint, message))
    assert (arrived.tzinfo, arrived.fold, arrived.isoformat()) == (LISBON, 1, moment_in(message).isoformat())


def test_a_message_with_a_zone_is_checked_for_renamed_fields_too():
    @dataclass
    class Later:
        __former_names__ = "Remind"
        __former_fields__ = {"at": "due"}  # noqa: RUF012
        due: datetime | None = None

    incoming = ActorClass(shop(Later)).reader.read(*encode_content(None, Remind(REPEATED)))
    assert (incoming.content.due.tzinfo, incoming.unknown) == (LISBON, ())


def test_a_message_that_is_too_large_for_its_zone_travels_without_it(caplog):
    times = [REPEATED] * 20_000
    assert [each.timestamp() for each in as_own_message(list[datetime], times)] == [REPEATED.timestamp()] * len(times)
    assert "too large" in caplog.text


def test_the_message_of_a_timer_keeps_its_zone_and_its_unset_fields():
    class Calendar(ClusterActor[list[str]]):
        def plan(self) -> None:
            self.timers.set("visit", Visit(at=REPEATED), every="1h")

        def on_receive(self, message: Visit) -> None:
            assert {"coterie-exact", "coterie-unset"}.isdisjoint(self.record.headers or ())
            self.state += [str(message.at.tzinfo), *message.model_fields_set]

    with LocalActor(Calendar) as calendar:
        calendar.ask(Calendar.plan)
        calendar.advance("1h")
        assert calendar.state == ["Europe/Lisbon", "at"]
