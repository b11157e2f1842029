"""A value comes back equal, or is refused when it is written.

This module has no `from __future__ import annotations`, because its classes are built from types.
"""

import collections
import dataclasses
import datetime as dt
import enum
import ipaddress
import threading
import uuid
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from pathlib import Path, PurePath, PureWindowsPath
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, Optional, TypeAliasType, TypeVar
from zoneinfo import ZoneInfo

import attrs
import msgspec
import numpy as np
import pydantic
import pytest
import sqlmodel
from django.utils.functional import lazy
from pydantic import BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from coterie import InvalidRequest, UndecodablePayload
from coterie.sdk.payloads import decoder, encode, encoder
from coterie.sdk.payloads.writing import write as write_json
from coterie.transport import logs

T = TypeVar("T")
NOON = dt.datetime(2026, 1, 2, 12, tzinfo=dt.UTC)
BERLIN = ZoneInfo("Europe/Berlin")
KEY = uuid.UUID(int=7)

# Each returns a class `Holder` with the field `x`.
HOLDERS = {
    "dataclass": lambda kind: dataclasses.make_dataclass("Holder", [("x", kind)]),
    "attrs": lambda kind: attrs.make_class("Holder", {"x": attrs.field(type=kind)}),
    "msgspec": lambda kind: msgspec.defstruct("Holder", [("x", kind)]),
    "named tuple": lambda kind: NamedTuple("Holder", [("x", kind)]),
    "pydantic": lambda kind: pydantic.create_model("Holder", x=(kind, ...)),
}


def writers(kind):
    """Return how a topic and how a map encode a value."""
    return encode, encoder(kind)


def warnings_in(caplog):
    logs.backlog.drain(10)
    return [record.getMessage() for record in caplog.records if record.name == "coterie.payloads"]


@dataclass
class Animal:
    name: str


@dataclass
class Dog(Animal):
    breed: str = "mixed"


@dataclass
class Card:
    last: str
    kind: Literal["card"] = "card"


@dataclass
class Cash:
    cents: int
    kind: Literal["cash", "coins"] = "cash"


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Size(enum.Enum):
    SMALL = (1, 2)


class Access(enum.Flag):
    READ = 1
    WRITE = 2


@dataclass
class Red:
    colour: Literal[Colour.RED] = field(default=Colour.RED, init=False)


@attrs.frozen
class Blue:
    tags: list[str] = attrs.Factory(list)
    colour: Literal[Colour.BLUE] = Colour.BLUE


@dataclass
class Branch:
    parts: list[Branch | Card]
    kind: Literal["branch"] = "branch"


class Pair(NamedTuple):
    left: int
    right: dt.date


class Movie(TypedDict):
    seen: dt.date


@dataclass
class Box(Generic[T]):
    item: T


@dataclass
class AnimalBox(Box[Animal]):
    pass


class Page(BaseModel, Generic[T]):
    items: list[T]


class Email(str):
    pass


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=pydantic.AliasGenerator(serialization_alias=to_camel))
    max_users: int = 10
    inner: list[Camel] = []
    by_name: dict[str, Camel | None] = {}


class Swapped(BaseModel):
    a: int = Field(serialization_alias="b")
    b: int = Field(serialization_alias="a")


class TwoAliases(BaseModel):
    model_config = ConfigDict(extra="forbid")
    number: int = Field(validation_alias="in", serialization_alias="out")


class Revealed(BaseModel):
    token: pydantic.SecretStr

    @pydantic.field_serializer("token", when_used="json")
    def reveal(self, token):
        return token.get_secret_value()


class Extras(BaseModel):
    model_config = ConfigDict(extra="allow")


class Hero(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    born: dt.date
    key: uuid.UUID


class Person(BaseModel):
    name: str


class Employee(Person):
    salary: int


EVERYWHERE = [
    (int, 2**80),
    (float, 1),
    (Decimal, Decimal("1.10")),
    (dt.datetime, dt.datetime(2026, 7, 1, 12, tzinfo=BERLIN)),
    (dt.timedelta, dt.timedelta(days=-1, microseconds=1)),
    (bytes, b"text"),
    (Path, Path("/a/ü")),
    (list[Path], [Path("a")]),
    (dict[Path, int], {Path("a"): 1}),
    (Path | None, Path("a")),
    (ipaddress.IPv4Address, ipaddress.IPv4Address("127.0.0.1")),
    (dict[int, set[uuid.UUID]], {1: {KEY}}),
    (tuple[int, str], (1, "a")),
    (collections.OrderedDict[str, dt.date], collections.OrderedDict(b=NOON.date(), a=NOON.date())),
    (collections.Counter[str], collections.Counter("aab")),
    (collections.defaultdict[str, list[int]], collections.defaultdict(list, a=[1])),
    (Access, Access.READ | Access.WRITE),
    (NewType("UserId", int), 1),
    (TypeAliasType("Payment", Card | Cash), Cash(5)),
    (Card | Cash, Cash(5, "coins")),
    (Optional[Card | Cash], None),  # noqa: UP045 - the older spelling
    (Card | Cash | int | str | list[Card | Cash], [Cash(1), Card("1")]),
    (dict[int, tuple[Card | Cash, int]], {1: (Cash(1), 2)}),
    (Branch, Branch([Card("1"), Branch([Card("2")])])),
    (Pair, Pair(1, NOON.date())),
    (Movie, {"seen": NOON.date()}),
    (Box[dt.date], Box(NOON.date())),
    (Any, {"a": [1, None, 2.5]}),
    (object, "text"),
    (Camel, Camel(max_users=1, inner=[Camel(max_users=2)], by_name={"a": Camel(max_users=3), "b": None})),
    (Person | Employee, Employee(name="a", salary=1)),
]


@pytest.mark.parametrize("library", HOLDERS)
def test_fields_come_back_equal(library, caplog):
    for kind, value in EVERYWHERE:
        holder = HOLDERS[library](kind)
        for write in writers(holder):
            back = decoder(holder)(write(holder(x=value)))
            assert back == holder(x=value), kind
            assert type(back.x) is type(value) or kind is float
    assert warnings_in(caplog) == []


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Card | Cash, Cash(5)),
        (list[Card | Cash], [Cash(5), Card("1")]),
        (Red | Blue, Red()),
        (Red | Blue, Blue(["a"])),
        (Size, Size.SMALL),
        (Path, Path("/a")),
        (Email, Email("a@example.org")),
        (np.int64, np.int64(3)),
        (Box[Animal], Box(Animal("a"))),
        (AnimalBox, AnimalBox(Animal("a"))),
        (Page[Animal], Page[Animal](items=[Animal("a")])),
        (Page[dt.date], Page(items=[NOON.date()])),
        (Swapped, Swapped(a=1, b=2)),
        (TwoAliases, TwoAliases(**{"in": 1})),
        (list[Camel], [Camel(max_users=1)]),
        (Camel | Person, Camel(max_users=1)),
        (pydantic.RootModel[list[Camel]], pydantic.RootModel[list[Camel]]([Camel(max_users=1)])),
        (Revealed, Revealed(token="made up")),
        (Extras, Extras(more=[1])),
        (Hero, Hero(born=NOON.date(), key=KEY)),
        (list[Hero], [Hero(id=1, born=NOON.date(), key=KEY)]),
    ],
    ids=lambda each: str(each)[:40],
)
def test_values_come_back_equal(kind, value):
    for write in writers(kind):
        back = decoder(kind)(write(value))
        assert back == value and isinstance(back, type(value))


@pytest.mark.parametrize("library", HOLDERS)
@pytest.mark.parametrize(
    ("kind", "value", "text"),
    [
        (Animal, Dog("a"), "Holder.x has the type Dog, but would come back as Animal"),
        (dict[str, list[Animal | None]], {"a": [Dog("a")]}, r"Holder.x\[...\]\[...\] has the type Dog"),
        (Person, Employee(name="a", salary=1), "Holder.x has the type Employee"),
        (Box[Animal], Box(Dog("a")), "Holder.x.item has the type Dog"),
        (float | None, float("nan"), "Holder.x can't be encoded as JSON: Out of range"),
        (list[float], [float("inf")], r"Holder.x\[...\] can't be encoded as JSON: Out of range"),
        (dict, {"a": float("inf")}, "Out of range"),
        (dict, {1: "a", "1": "b"}, "Holder.x has keys that are the same in JSON"),
        (dict, {"a": pydantic.SecretStr("made up")}, r"Holder.x\[...\]"),
        (dict, {"a": [threading.Lock()]}, r"type lock \(at Holder.x\[...\]\[...\]\)"),
        (PurePath, PureWindowsPath("c:/a"), "Holder.x has the type PureWindowsPath"),
        (dt.datetime, dt.datetime(1880, 1, 1, tzinfo=BERLIN), "Holder.x would not come back"),  # its offset has seconds
    ],
    ids=lambda each: str(each)[:30],
)
def test_a_field_that_would_change_is_refused(library, kind, value, text):
    holder = HOLDERS[library](kind)
    sent = holder.model_construct(x=value) if library == "pydantic" else holder(x=value)
    for write in writers(holder):
        with pytest.raises(InvalidRequest, match=text):
            write(sent)
    with pytest.raises(InvalidRequest):
        encode({"nested": [sent]})


def model(config=None, **fields):
    return pydantic.create_model("Model", __config__=config, **fields)


class Private(BaseModel):
    _token: str = ""
    _lock: Any = pydantic.PrivateAttr(default_factory=threading.Lock)


class Terse(BaseModel):
    note: str | None = "none given"

    def model_dump_json(self, **options):
        return super().model_dump_json(exclude_none=True, **options)


@dataclass
class Cents:
    amount: int

    def __post_init__(self):
        self.amount *= 100


@dataclass
class Stamped:
    key: uuid.UUID = field(init=False)

    def __post_init__(self):
        self.key = uuid.uuid4()


@attrs.define
class Hidden:
    _token: str = ""


@pydantic.dataclasses.dataclass
class Blob:
    content: bytes


@dataclass
class Uncompared:
    number: int
    pet: Animal = field(compare=False)


def changed(value, **fields):
    for name, each in fields.items():
        setattr(value, name, each)
    return value


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (model(token=pydantic.SecretStr)(token="made up"), "Model.token is a secret"),
        (model(token=list[pydantic.SecretBytes])(token=[b"made up"]), r"Model.token\[...\] is a secret"),
        (model(token=pydantic.Secret[int])(token=1), "Model.token is a secret"),
        (model(x=Annotated[int, pydantic.AfterValidator(lambda x: x + 1)])(x=1), "Model.x would not come back"),
        (model(x=bytes)(x=b"\x89PNG"), r"utf-8.*at Model.x"),
        (model(ConfigDict(ser_json_bytes="base64"), x=bytes)(x=b"text"), "Model.x would not come back"),
        (model(a=(int, Field(0, serialization_alias="b")), b=(int, 0))(a=1, b=2), "Model.a would not come back"),
        (Cents(1), "Cents.amount would not come back"),
        (Stamped(), "Stamped.key would not come back"),
        (Hidden("made up"), "Hidden._token would not come back"),
        (Blob(b"text"), "Blob.content would not come back"),
        (Animal(b"text"), "Animal.name has the type bytes"),
        (HOLDERS["dataclass"](bytes)("text"), "Holder.x has the type str"),
        (HOLDERS["dataclass"](float)(2**53 + 1), "Holder.x has the type int, but would come back as float"),
        (HOLDERS["dataclass"](Movie)({"seen": NOON.date(), "stars": 5}), "Holder.x.stars would not come back"),
        (HOLDERS["dataclass"](set[int])([1, 1]), "Holder.x would not come back"),
        (HOLDERS["dataclass"](dict)({None: 1}), "a dict with a key of the type NoneType"),
        (Uncompared(1, Dog("a")), "Uncompared.pet has the type Dog"),
        (AnimalBox(Dog("a")), "AnimalBox.item has the type Dog"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_what_a_library_would_drop_mask_or_retype_is_refused(value, text):
    for write in writers(type(value)):
        with pytest.raises(InvalidRequest, match=text) as refusal:
            write(value)
        assert "made up" not in str(refusal.value)


def check_refused_by_its_type_but_published(value, text, caplog):
    with pytest.raises(InvalidRequest, match=text):
        encoder(type(value))(value)
    assert encode(value) == encode(value) == write_json(value)
    warnings = warnings_in(caplog)
    assert warnings and len(set(warnings)) == len(warnings)
    assert all(each.startswith(type(value).__name__) and "made up" not in each for each in warnings)


@pytest.mark.parametrize("library", HOLDERS)
@pytest.mark.parametrize(
    ("kind", "value", "text"),
    [
        (Any, NOON, "Holder.x has the type datetime, but would come back as str"),
        (Any, (1, 2), "Holder.x has the type tuple, but would come back as list"),
        (Any, Animal("a"), "Holder.x has the type Animal, but would come back as dict"),
        (Any, b"text", "Holder.x has the type bytes"),
        (Any, Colour.RED, "Holder.x has the type Colour"),
    ],
    ids=lambda each: str(each)[:30],
)
def test_a_field_that_loses_only_its_type_is_published_with_a_warning(library, kind, value, text, caplog):
    holder = HOLDERS[library](kind)
    check_refused_by_its_type_but_published(holder(x=value), text, caplog)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (model(token=(str, Field("", exclude=True)))(token="made up"), "Model.token would not come back"),
        (model(token=(str, Field(exclude=True)))(token="made up"), "Model: token Field required"),
        (model(x=Annotated[float, pydantic.PlainSerializer(round)])(x=1.5), "Model.x would not come back"),
        (model(x=str | dt.datetime)(x=NOON), "Model.x has the type datetime, but would come back as str"),
        (model(x=list[int] | tuple[int, ...])(x=(1,)), "Model.x has the type tuple"),
        (model(x=dict[int | str, int])(x={1: 1}), r"Model.x\[key\] has the type int"),
        (changed(model(x=(int, Field(gt=0)))(x=1), x=0), "Model: x Input should be greater than 0"),
        (Extras(when=NOON), "Extras.when has the type datetime"),
        (changed(Private(), _token="made up"), "Private._token is a private attribute"),
        (Terse(note=None), "Terse.note would not come back"),
        (Animal(None), r"Animal: Expected `str`, got `null` - at `\$.name`"),
        (HOLDERS["dataclass"](dt.date)(NOON), r"Holder: Invalid RFC3339 encoded date - at `\$.x`"),
        (HOLDERS["msgspec"](Annotated[int, msgspec.Meta(gt=0)])(0), r"Expected `int` >= 1 - at `\$.x`"),
        (HOLDERS["dataclass"](list[Annotated[str, msgspec.Meta(pattern="a")]])(["b"]), "matching regex"),
        (model(x=list[Annotated[str, Field(max_length=1)] | None]).model_construct(x=["ab"]), "at most 1 character"),
        (model(x=Hero)(x=Hero(born=NOON.date(), key=KEY)), "Model.x.born has the type date, but would come back as str"),
        (HOLDERS["dataclass"](dict)(Animal("a")), "Holder.x has the type Animal, but would come back as dict"),
        (HOLDERS["dataclass"](Iterable[int])([1, 2]), "doesn't fit the type Holder"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_what_is_left_out_on_purpose_or_only_breaks_an_annotation_is_published_with_a_warning(value, text, caplog):
    check_refused_by_its_type_but_published(value, text, caplog)


@attrs.define
class HiddenAndWrong:
    name: str
    _token: str = ""


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (model(x=int, token=pydantic.SecretStr).model_construct(x=None, token=pydantic.SecretStr("made up")), "is a secret"),
        (model(x=int, boss=Person).model_construct(x=None, boss=Employee(name="a", salary=1)), "Model.boss holds a subclass"),
        (HiddenAndWrong(None, "made up"), "_token would not come back"),
        (HOLDERS["dataclass"](Iterable[float])([float("nan")]), "Out of range"),
        (HOLDERS["dataclass"](Any)(HOLDERS["dataclass"](Any)({1: "a", "1": "b"})), "keys that are the same"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_harmless_difference_hides_no_loss(value, text):
    with pytest.raises(InvalidRequest, match=text):
        encode(value)


@pytest.mark.parametrize(
    ("kind", "value", "text"),
    [
        (Animal, Dog("a"), "Animal has the type Dog"),
        (Animal, {"name": "a", "nmae": "b"}, "Animal has no field 'nmae'"),
        (Box, Box(NOON), "Box.item has the type datetime"),
        (Movie, {"seen": NOON.date(), "stars": 5}, "Movie.stars would not come back"),
        (list[int], ["1"], "doesn't fit the type list"),
        (bytes, "text", "the declared type is bytes"),
        (None, b"bytes", "declare the type `bytes`"),
    ],
    ids=str,
)
def test_a_value_must_fit_the_type_of_its_reader(kind, value, text):
    with pytest.raises(InvalidRequest, match=text):
        encoder(kind)(value)


@dataclass
class Cached:
    lock: Any = field(default=None, init=False, compare=False)


def test_what_a_class_makes_for_itself_is_no_loss():
    assert isinstance(decoder(Private)(encode(Private()))._lock, type(threading.Lock()))
    assert decoder(Cached)(encode(changed(Cached(), lock=(1, 2)))) == Cached()


def test_a_row_of_sqlmodel_keeps_its_values_after_a_commit():
    engine = sqlmodel.create_engine("sqlite://")
    Hero.metadata.create_all(engine)
    with sqlmodel.Session(engine) as session:
        session.add(hero := Hero(born=NOON.date(), key=KEY))
        session.commit()
        back = decoder(Hero)(encode(hero))
    engine.dispose()
    assert (back.id, back.born, back.key) == (1, NOON.date(), KEY)


def test_a_row_of_sqlmodel_may_lack_values_that_the_database_fills_in():
    for row in (Hero(born=NOON.date()), Hero(born=NOON.date(), key=None)):
        back = decoder(Hero)(encode(row))
        assert (back.id, back.born, back.key) == (None, NOON.date(), None)


def test_an_ordered_dict_keeps_its_order_or_is_refused():
    holder, items = HOLDERS["dataclass"](collections.OrderedDict[str, int]), collections.OrderedDict(a=1, b=2)
    items.move_to_end("a")
    with pytest.raises(InvalidRequest, match=r"Holder\.x would come back in another order"):
        encode(holder(items))
    assert list(decoder(holder)(encode(holder(items.copy()))).x) == ["b", "a"]


def test_a_time_in_the_repeated_hour_keeps_its_instant():
    holder = HOLDERS["pydantic"](pydantic.AwareDatetime)
    sent = dt.datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=BERLIN)
    assert decoder(holder)(encode(holder(x=sent))).x.isoformat() == "2026-10-25T02:30:00+01:00"


def test_aliases_stay_in_the_json_and_stored_values_get_their_fields_back():
    assert encode(Camel(max_users=5)) == b'{"maxUsers":5,"inner":[],"byName":{}}'
    assert decoder(Camel)(b'{"maxUsers":5}') == decoder(Camel)(b'{"max_users":5}') == Camel(max_users=5)
    assert decoder(model(token=pydantic.SecretStr))(b'{"token":"**********"}').token.get_secret_value() == "**********"


def test_untyped_values_become_plain_json(caplog):
    sent = {
        "numpy": [np.int64(6), np.float32(1.5), np.True_, np.str_("a"), np.datetime64("2026-01-02")],
        "text": [lazy(lambda: "Saved", str)(), Path("/a"), Decimal("1.10"), NOON, Colour.RED, b"a"],
        "containers": [(1,), {1}, collections.namedtuple("Row", "day")(NOON.date()), Animal("a")],
        np.int64(1): None,
    }
    for write in writers(dict):
        assert decoder(dict)(write(sent)) == {
            "numpy": [6, 1.5, True, "a", "2026-01-02"],
            "text": ["Saved", "/a", "1.10", "2026-01-02T12:00:00Z", "red", "YQ=="],
            "containers": [[1], [1], ["2026-01-02"], {"name": "a"}],
            "1": None,
        }
    assert warnings_in(caplog) == []


def test_untyped_values_that_would_lose_something_are_refused():
    endless = []
    endless.append(endless)
    for value in ({1: "a", "1": "b"}, [np.float32("nan")], [np.arange(2)], [np.datetime64(1, "ns")], [lazy(int, int)()], "\ud800", endless):
        with pytest.raises(InvalidRequest):
            encode(value)


@pytest.mark.parametrize("library", HOLDERS)
def test_numpy_scalars_and_lazy_text_are_their_plain_values(library, caplog):
    holder = HOLDERS[library](dict[str, Any])
    sent = holder(x={"count": np.int64(6), "on": np.True_, "text": lazy(lambda: "Saved", str)()})
    assert decoder(holder)(encode(sent)).x == {"count": 6, "on": True, "text": "Saved"}
    assert warnings_in(caplog) == []


@pytest.mark.parametrize(
    ("kind", "value", "back"),
    [
        (dict, {"at": NOON}, {"at": "2026-01-02T12:00:00Z"}),
        (Any, [(1, 2)], [[1, 2]]),
        (Sequence[int], (1, 2), [1, 2]),
        (str, KEY, str(KEY)),
        (str, Path("a"), "a"),
        (dt.datetime, NOON.isoformat(), NOON),
        (Colour, "red", Colour.RED),
        (dict[str, int], {1: 2}, {"1": 2}),
    ],
    ids=str,
)
def test_a_conversion_to_the_declared_type_is_logged_once(kind, value, back, caplog):
    holder = HOLDERS["dataclass"](kind)
    assert [decoder(holder)(encode(holder(value))).x for _ in range(2)] == [back, back]
    (warning,) = warnings_in(caplog)
    assert warning.startswith("Holder.x")


def test_a_dict_may_stand_for_an_instance():
    assert decoder(Camel)(encoder(Camel)({"maxUsers": 1, "inner": [{"max_users": 2}]})) == Camel(max_users=1, inner=[Camel(max_users=2)])


def test_a_union_that_json_cannot_tell_apart_is_reported(caplog):
    with pytest.raises(InvalidRequest, match="can't tell Animal and Card apart; give each a field such as"):
        decoder(Animal | Card)
    assert encode(HOLDERS["dataclass"](Animal | Card)(Animal("a"))) == b'{"x":{"name":"a"}}'  # for readers that take a dict
    decoder(list[Person | model(name=str)])
    assert "a Model may be read as a Person" in warnings_in(caplog)[0]


def test_an_annotation_that_names_no_class_is_reported():
    holder = HOLDERS["dataclass"]("Missing")
    with pytest.raises(InvalidRequest, match="'Missing' is not defined"):
        decoder(holder)
    assert encode(holder(1)) == b'{"x":1}'


@pytest.mark.parametrize(
    ("kind", "data", "text"),
    [
        (Animal, b'{"card": "PRIVATE"}', "missing required field `name`"),
        (list[Colour], b'["PRIVATE"]', r"Invalid enum value - at `\$\[0\]`"),
        (dict[Colour, int], b'{"PRIVATE": 1}', "Invalid enum value"),
        (list[Card | Cash], b'[{"kind": "PRIVATE"}]', r'one of "card", "cash", "coins" - at `\$\[...\].kind`'),
        (Card | Cash, b'{"last": "PRIVATE"}', "missing required field `kind`"),
        (Card | Cash, b'{"kind": "cash", "cents": "PRIVATE"}', r"Expected `int`, got `str` - at `\$.cents`"),
        (list[Person], b'[{"name": ["PRIVATE"]}]', "name Input should be a valid string"),
        (model(x=dict[str, int]), b'{"x": {"PRIVATE": "PRIVATE"}}', "valid integer"),
        (model(x=(Card | Cash, Field(discriminator="kind"))), b'{"x": {"kind": "PRIVATE"}}', "should be one of 'card'"),
        (ipaddress.IPv4Address, b'"PRIVATE"', "Expected `IPv4Address`"),
        (Hero, b'{"born": "PRIVATE"}', "born Input should be a valid date"),
        (Person, b"PRIVATE", "Invalid JSON"),
        (None, b"PRIVATE", "malformed"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_decoding_error_names_the_field_and_quotes_no_data(kind, data, text):
    with pytest.raises(UndecodablePayload, match=text) as error:
        decoder(kind)(data)
    assert "PRIVATE" not in str(error.value)
