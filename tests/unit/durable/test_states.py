"""An actor's state holds ordinary Python, and comes back as it was."""

import copy
import enum
import json
import logging
import random
import uuid
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from threading import Event
from typing import Any, Literal, NamedTuple, NotRequired, Required, TypeAliasType, TypedDict
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from coterie import ClusterActor, InvalidRequest, UndecodablePayload
from coterie.durable.definition import ActorClass
from coterie.durable.encoding.codec import Classes
from coterie.durable.encoding.state import StateCodec, StateMemory
from coterie.durable.running.instance import Instance, Work
from coterie.sdk import payloads
from coterie.testing import LocalActor
from coterie.transport.state_json import state_as_json, state_from_json

LISBON = ZoneInfo("Europe/Lisbon")
REPEATED = datetime(2027, 10, 31, 1, 30, tzinfo=LISBON, fold=1)


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


@dataclass
class Shipment:
    grams: int = 0


@dataclass(slots=True)
class Parcel(Shipment):
    __former_names__ = ("Packet",)
    due: datetime | None = None


@dataclass
class Letter:
    grams: int = 0


@attrs.define
class Crate:
    item: Shipment


class Box(msgspec.Struct, rename="camel", tag=True):
    sent_at: datetime


class Place(NamedTuple):
    name: str
    since: datetime


class Entry(TypedDict):
    at: datetime


class Part(pydantic.BaseModel):
    text: str = pydantic.Field("", alias="Text")


class Picture(Part):
    data: bytes = b"abc"
    taken: datetime | None = None


class Parts(pydantic.RootModel[list[Part]]):
    pass


def moment(rng):
    zone = rng.choice([None, LISBON, ZoneInfo("Asia/Kolkata"), timezone(timedelta(hours=2), "CEST")])
    return rng.choice([datetime(2027, 3, 27, 9), datetime(2027, 10, 31, 1, 30), datetime(2027, 3, 28, 1, 30)]).replace(
        tzinfo=zone, fold=rng.randrange(2)
    )


def shipment(rng):
    return rng.choice([Shipment(1), Parcel(2), Parcel(3, moment(rng))])


def part(rng):
    return rng.choice([Part(Text="a"), Picture(Text="b"), Picture(taken=moment(rng))])


def one_of(*values):
    return lambda rng: copy.deepcopy(rng.choice(values))


KEYS = [
    (str, one_of("a", "b", "$class", "$coterie", "$value", "é")),
    (int, one_of(0, 1, -7)),
    (bool, one_of(True, False)),
    (tuple[int, str], one_of((1, "a"), (2, "b"))),
    (int | str | None, one_of(1, "1", None)),
    (Color, one_of(*Color)),
    (date, one_of(date(2027, 1, 2), date(2027, 1, 3))),
    (uuid.UUID, one_of(uuid.UUID(int=1), uuid.UUID(int=2))),
    (datetime, moment),
]
LEAVES = [
    *KEYS,
    (float, one_of(0.5, -0.0, 3.0)),
    (bytes, one_of(b"", b"abc")),
    (Decimal, one_of(Decimal("1.50"), Decimal(2))),
    (time, one_of(time(9), time(1, 30, fold=1), time(9, tzinfo=LISBON))),
    (timedelta, one_of(timedelta(days=1, microseconds=5))),
    (IPv4Address, one_of(IPv4Address("10.0.0.1"))),
    (Literal["x", "y"], one_of("x", "y")),
    (str | Path, one_of("a", Path("a"))),
    (frozenset[int], one_of(frozenset(), frozenset({1}))),
    (set[tuple[int, int]], one_of(set(), {(1, 2)})),
    (Sequence[int], one_of([1], (1,))),
    (Shipment, shipment),
    (Shipment | Letter | None, lambda rng: rng.choice([None, Letter(1), shipment(rng)])),
    (Crate, lambda rng: Crate(shipment(rng))),
    (Box, lambda rng: Box(moment(rng))),
    (Place, lambda rng: Place("a", moment(rng))),
    (Entry, lambda rng: {"at": moment(rng)}),
    (Part, part),
    (Parts, lambda rng: Parts([part(rng)])),
]


def container(rng, depth):
    """Return an annotation, the factory of an empty container, and a change of one."""
    if depth and rng.random() < 0.4:
        item, empty, inner = container(rng, depth - 1)

        def make(rng):
            inner(value := empty(), rng)
            return value
    else:
        item, make = rng.choice(LEAVES)
    key, make_key = rng.choice(KEYS)

    def put(box, rng):
        box[name := make_key(rng)] = make(rng)
        if isinstance(box, OrderedDict):
            box.move_to_end(name, last=False)

    kinds = [
        (list[item], list, lambda box, rng: box.append(make(rng))),
        (deque[item], lambda: deque(maxlen=2), lambda box, rng: box.appendleft(make(rng))),
        (dict[key, item], dict, put),
        (OrderedDict[key, item], OrderedDict, put),
        (Counter[key], Counter, lambda box, rng: box.update([make_key(rng)])),
        (defaultdict[key, list[item]], lambda: defaultdict(list), lambda box, rng: box[make_key(rng)].append(make(rng))),
    ]
    if depth == 2:  # only a field's default says enough for these
        kinds += [
            (dict[key, int], lambda: defaultdict(hundred), lambda box, rng: box[make_key(rng)]),
            (dict[key, deque[item]], lambda: defaultdict(short), lambda box, rng: box[make_key(rng)].append(make(rng))),
        ]
    return rng.choice(kinds)


def hundred():
    return 100


def short():
    return deque(maxlen=1)


def holder(library, hint, factory):
    if library == "dataclass":
        return make_dataclass("Holder", [("box", hint, field(default_factory=factory))])
    if library == "attrs":
        return attrs.make_class("Holder", {"box": attrs.field(type=hint, factory=factory)}, slots=True)
    if library == "msgspec":
        return msgspec.defstruct("Holder", [("box", hint, msgspec.field(default_factory=factory))])
    config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    return pydantic.create_model("Holder", __config__=config, box=(hint, pydantic.Field(default_factory=factory)))


@pytest.mark.parametrize("library", ["dataclass", "attrs", "msgspec", "pydantic"])
def test_a_stored_value_changes_like_one_that_was_never_stored(library, caplog):
    for seed in range(80):
        hint, factory, change = container(random.Random(seed), 2)
        if library == "pydantic" and any(name in str(hint) for name in ("Entry", "Box", "Crate")):  # it takes none of them
            continue
        codec = StateCodec(holder(library, hint, factory))
        memory = StateMemory()
        kept = codec.first()
        stored = codec.first()
        for step in range(5):
            codec.encode(stored, memory)
            change(kept.box, random.Random(f"{seed} {step}"))
            change(stored.box, random.Random(f"{seed} {step}"))
            data, _ = codec.encode(stored, memory)
            stored = codec.load(state_from_json(state_as_json(data))[1], pytest.fail)
            assert repr(stored) == repr(kept), (seed, hint)
    assert not caplog.records


@dataclass
class Plan:
    due: datetime | None = None
    items: list[Shipment] = field(default_factory=list)
    notes: dict[str, Any] = field(default_factory=dict)
    rows: list[list[int]] = field(default_factory=list)


class Planner(ClusterActor[Plan]):
    def on_receive(self, message: None) -> Plan:
        return self.state

    def add(self, item: Shipment, due: datetime, last: deque[int]) -> tuple[Shipment, datetime, deque[int]]:
        return item, due, last


def test_arguments_and_replies_keep_their_classes_and_zones():
    given = (Parcel(1, REPEATED), REPEATED, deque([1], maxlen=3))
    assert repr(LocalActor(Planner).ask(Planner.add, *given)) == repr(given)
    assert repr(LocalActor(Planner, Plan(REPEATED, [Parcel()])).ask(None)) == repr(Plan(REPEATED, [Parcel()]))


def test_a_reply_that_0_6_could_read_keeps_its_data():
    plan = Plan(datetime(2027, 3, 27, 9, tzinfo=LISBON))
    reply = Classes(Plan).encode_reply(plan)
    assert reply.data == payloads.encode(plan)
    assert Classes(Plan).decode(*reply) == plan
    assert Classes(Plan).decode_reply(*reply).due.tzinfo is LISBON
    with pytest.raises(UndecodablePayload, match=r"0\.7\.0"):
        Classes(Plan).decode(*Classes(Plan).encode_reply(Plan(items=[Parcel()])))


def test_a_state_without_tags_opens_and_then_keeps_its_zone():
    codec = StateCodec(Plan)
    plan = Plan(datetime(2027, 3, 27, 9, tzinfo=LISBON))
    assert codec.load(payloads.encode(plan), pytest.fail) == plan
    assert codec.decode(codec.encode(plan)[0]).due.tzinfo is LISBON


def test_a_custom_zone_is_converted_with_one_warning(caplog):
    class Custom(tzinfo):
        def utcoffset(self, moment):
            return timedelta(hours=1)

    codec = StateCodec(Plan)
    with caplog.at_level(logging.WARNING):
        for hour in (9, 10):
            data, _ = codec.encode(Plan(datetime(2027, 1, 1, hour, tzinfo=Custom())))
    assert codec.decode(data).due == datetime(2027, 1, 1, 9, tzinfo=UTC)
    assert len(caplog.records) == 1


@pytest.mark.parametrize(
    ("place", "change"),
    [
        ("rows", lambda plan: plan.rows.__setitem__(0, (1, 2))),
        ("extra", lambda plan: setattr(plan.items[0], "extra", 1)),
        ("notes", lambda plan: plan.notes.update(a=(1,))),
        ("notes", lambda plan: setattr(plan, "notes", defaultdict(list, plan.notes))),
    ],
)
def test_a_change_that_leaves_the_json_alone_is_still_checked(place, change):
    codec = StateCodec(Plan)
    memory = StateMemory()
    plan = Plan(items=[Shipment()], notes={"a": [1]}, rows=[[1, 2]])
    codec.encode(plan, memory)
    change(plan)
    with pytest.raises(InvalidRequest, match=place):
        codec.encode(plan, memory)


@pytest.mark.parametrize(
    "change",
    [
        lambda plan: plan.notes.update(b=plan.notes.pop("a")),
        lambda plan: plan.notes.update(a=True),
        lambda plan: plan.rows[1].append(plan.rows[0].pop(0)),
        lambda plan: setattr(plan, "due", plan.due.astimezone(LISBON)),
    ],
)
def test_a_slight_change_is_stored(change):
    codec = StateCodec(Plan)
    memory = StateMemory()
    plan = Plan(datetime(2027, 1, 1, tzinfo=UTC), notes={"a": 1}, rows=[[1, 1], [1]])
    codec.encode(plan, memory)
    change(plan)
    assert repr(codec.decode(codec.encode(plan, memory)[0])) == repr(plan)


def test_a_simple_state_gets_the_same_checks(caplog):
    line = make_dataclass("Line", [("price", float), ("at", datetime)])
    codec = StateCodec(list[line])
    first = line(1.0, REPEATED)
    assert repr(codec.decode(codec.encode([first])[0])) == repr([first])
    first.at = datetime(2027, 1, 1, tzinfo=UTC)
    one, other = codec.encode([first, first])[1]
    assert one is not other
    first.price = 1
    codec.encode([first])
    assert "price is a int, but comes back as the declared type float" in caplog.text
    one.extra = 1
    with pytest.raises(InvalidRequest, match="extra is no field"):
        codec.encode([one])


def test_a_class_is_found_by_a_former_name_and_an_unknown_one_is_refused():
    assert LocalActor(Planner, {"items": [{"$coterie": "Packet", "grams": 5}]}).state.items == [Parcel(5)]
    with pytest.raises(UndecodablePayload, match=r"no class named 'Van'.*__former_names__"):
        LocalActor(Planner, {"items": [{"$coterie": "Van"}]})


def test_an_ambiguous_name_is_refused():
    base = make_dataclass("Base", [])
    twins = [make_dataclass("Twin", [(name, int, 0)], bases=(base,)) for name in "ab"]
    with pytest.raises(InvalidRequest, match="'Twin' is ambiguous"):
        StateCodec(list[base]).encode([twins[0]()])


def test_a_field_that_becomes_a_union_keeps_its_value():
    assert StateCodec(Parcel | Letter).decode(b'{"grams":1,"due":null}') == Parcel(1)
    with pytest.raises(UndecodablePayload, match="fits 2"):
        StateCodec(Parcel | Letter).decode(b'{"grams":1}')


def test_a_migration_keeps_zones_and_subclasses():
    class Migrating(Planner):
        @classmethod
        def migrate_state(cls, stored):
            return {"due": REPEATED, "items": [Parcel(stored["old"])]}

    assert repr(LocalActor(Migrating, {"old": 4}).state) == repr(Plan(REPEATED, [Parcel(4)]))


def test_a_migration_may_pass_tags_on_and_give_a_list_for_a_deque():
    codec = StateCodec(make_dataclass("Log", [("seen", dict[tuple[int, int], Shipment]), ("times", deque[datetime])]))
    stored = b' {"seen":{"$coterie":"dict","$value":[[[1,2],{"$coterie":"Parcel","grams":3}]]}}'
    state = codec.load(stored, lambda stored: stored | {"times": [REPEATED]})
    assert repr((state.seen, state.times)) == repr(({(1, 2): Parcel(3)}, deque([REPEATED])))


def test_only_a_class_that_cannot_set_a_first_state_lacks_one():
    class Lacking(ClusterActor[Crate]):
        pass

    class Setting(Lacking):
        def __init__(self):
            super().__init__()
            self.state = Crate(Parcel())

    assert "'item'" in str(ActorClass(Lacking).without_first_state())
    assert ActorClass(Setting).without_first_state() is None


def test_a_generated_default_commits_with_the_first_call_that_could_show_it():
    class Keyed(ClusterActor[make_dataclass("Key", [("key", uuid.UUID, field(default_factory=uuid.uuid4))])]):
        pass

    instance = Instance(ActorClass(Keyed), b"{}", 1, pytest.fail, pytest.fail)
    assert instance.call(Work(instance.actor.on_start))[1].state is None
    key, effects = instance.call(Work(lambda: instance.actor.state.key))
    assert json.loads(effects.state) == {"key": str(key)}
    assert instance.call(Work(lambda: None))[1].state is None


def test_a_field_without_json_is_refused_before_any_start():
    with pytest.raises(InvalidRequest, match=r"state\.box has the type Event"):
        StateCodec(holder("dataclass", Event, Event))


@pytest.mark.parametrize(
    "state", [b"", b"\x00\xff", b'{"a": 1}', b'{"$bytes":"YQ=="}', '"\x7f\u2028"'.encode(), b'"\\u2028"', b'"\\\\u2028"']
)
def test_the_printed_state_is_json_that_gives_the_same_bytes(state):
    printed = state_as_json(state)
    json.loads(printed)
    assert state_from_json(printed)[1] == state


def nested(depth):
    return [nested(depth - 1)] if depth else []


@pytest.mark.parametrize(("hint", "make"), [(Decimal, lambda: Decimal("Infinity")), (Any, lambda: nested(210)), (int, lambda: 10**5000)])
def test_a_state_that_its_model_could_not_read_is_refused(hint, make):
    model = pydantic.create_model("Account", amount=(hint, 0))
    with pytest.raises(InvalidRequest):
        StateCodec(model).encode(model.model_construct(amount=make()))


def test_a_decimal_stands_in_for_nan():
    codec = StateCodec(dict[str, tuple[Decimal, str]])
    state = {"mean": (Decimal("NaN"), "no data")}
    assert repr(codec.decode(codec.encode(state)[0])) == repr(state)


def test_a_member_of_a_union_keeps_its_class_when_a_deploy_makes_another_alike():
    user = pydantic.create_model("User", text=(str, ...))
    named_user = pydantic.create_model("User", text=(str, ...), name=(str, ""))
    bot = pydantic.create_model("Bot", text=(str, ...), name=(str, ...))
    talk = [bot(text="hello", name="helper")]
    data, _ = StateCodec(list[user | bot]).encode(talk)
    assert StateCodec(list[named_user | bot]).load(data, pytest.fail) == talk


def test_a_stored_union_opens_after_a_deploy_adds_a_member():
    idle = make_dataclass("Idle", [])
    running = make_dataclass("Running", [("since", int)])
    data, _ = StateCodec(idle | running).encode(idle())
    assert StateCodec(make_dataclass("Done", []) | idle | running).load(data, pytest.fail) == idle()


def test_a_migration_leaves_the_members_of_other_fields_alone():
    codec = StateCodec(make_dataclass("Talk", [("last", Part | dict[str, str]), ("parts", list[Part | dict[str, str]])]))
    stored = {"last": {"Text": "a"}, "parts": [{"Text": "b"}]}
    state = codec.load(json.dumps(stored | {"old": 1}).encode(), lambda _: stored)
    assert (state.last, state.parts) == (Part(Text="a"), [Part(Text="b")])


@pytest.mark.parametrize("library", ["dataclass", "pydantic"])
@pytest.mark.parametrize(
    ("other", "text"), [(Path, "a"), (datetime, "2027-01-01T09:00:00"), (Decimal, "1"), (bytes, "a"), (uuid.UUID, "0" * 32)]
)
def test_text_in_a_union_stays_text(library, other, text):
    codec = StateCodec(holder(library, list[other | str], lambda: [text]))
    assert codec.decode(codec.encode(codec.first())[0]).box == [text]


def test_text_opens_after_a_deploy_takes_it_out_of_its_union():
    data, _ = StateCodec(tuple[Path | str, datetime]).encode(("a", REPEATED))
    assert StateCodec(tuple[str, datetime]).load(data, pytest.fail) == ("a", REPEATED)


def test_a_whole_state_may_be_a_defaultdict():
    class Index(ClusterActor[defaultdict[str, list[int]]]):
        def on_receive(self, message: int) -> int:
            self.state["all"].append(message)
            return len(self.state["all"])

    assert LocalActor(Index).ask(7) == 1


def test_what_0_6_took_is_not_refused_for_the_size_of_its_tags(caplog):
    times = [datetime(2027, 7, 1, 9, tzinfo=LISBON)] * 15_000
    data, _ = StateCodec(list[datetime]).encode(times)
    assert data == payloads.encode(times)
    assert "too large for its tags" in caplog.text
    replies = Classes(list[datetime])
    assert replies.decode_reply(*replies.encode_reply(times)) == times


class Question(TypedDict, total=False):
    role: Required[Literal["user"]]
    content: Required[str | Iterable[Entry]]


class ToolResult(TypedDict):
    role: Literal["tool"]
    call_id: Required[str]
    content: str | Iterable[Entry]
    tokens: NotRequired[int | None]


Content = TypeAliasType("Content", str | Sequence["Content"] | Any)


@dataclass
class ToolReturn:
    content: Content
    call_id: TypeAliasType("CallId", str)


@pytest.mark.parametrize(
    ("hint", "history"),
    [
        (
            Question | ToolResult,
            [{"role": "user", "content": [{"at": REPEATED}]}, {"role": "tool", "call_id": "1", "content": "a", "tokens": 3}],
        ),
        (Letter | ToolReturn, [Letter(), ToolReturn({"rows": [1]}, "1")]),
    ],
)
def test_a_history_of_messages_may_have_wrapped_annotations(hint, history):
    codec = StateCodec(list[hint])
    assert repr(codec.load(codec.encode(history)[0], pytest.fail)) == repr(history)


class Asset(pydantic.BaseModel):
    kind: str = pydantic.Field(alias="$class")


class Open(pydantic.BaseModel, extra="allow"):
    pass


@pytest.mark.parametrize(
    ("hint", "state"),
    [
        (Asset, Asset(**{"$class": "Car"})),
        (TypedDict("Row", {"$class": str}), {"$class": "Car"}),
        (Open, Open(**{"$class": "org.acme.Car"})),
        (list[dict[str, str] | int], [{"$class": "org.acme.Car"}]),
        (dict[str, str], {"$class": "str", "$value": "a"}),
        (dict[str, str], {"$coterie": "str", "$value": "a"}),
        (Open, Open(**{"$coterie": "Car"})),
        (Open, Open(**{"$coterie": "Open"})),
        (TypedDict("Row", {"$coterie": str}), {"$coterie": "Car"}),
        (dict[str, Any], {"$coterie": "dict", "$value": {"a": 1}}),
        (list[dict[str, str] | int], [{"$coterie": "Car"}]),
        (Open, Open(**{"$class": "Car"})),
        (Open, Open(**{"$class": "Open"})),
        (Open, Open(**{"$class": "Open", "$value": {}})),
        (dict[str, Any], {"$class": "dict", "$value": {"a": 1}}),
        (list[dict[str, str] | int], [{"$class": "Car"}]),
        (list[TypedDict("Row", {"$class": str}) | int], [{"$class": "Row"}]),
    ],
)
def test_a_key_of_the_application_that_looks_like_a_tag_is_data(hint, state):
    codec = StateCodec(hint)
    assert codec.load(payloads.encode(state), pytest.fail) == state
    data, _ = codec.encode(state)
    assert codec.load(data, pytest.fail) == state


@pytest.mark.parametrize("keys", [{"$class": "Asset"}, {"$value": 1}, {"$class": "Car", "$value": 1}, {"$coterie": "Asset"}])
def test_a_key_of_the_application_stays_beside_a_tag(keys):
    row = TypedDict("Row", {key: type(value) for key, value in keys.items()})
    codec = StateCodec(list[Open | Asset | row | dict[str, Any] | datetime])
    state = [Open(**keys), Asset(**{"$class": "Open"}), keys, REPEATED]
    data, _ = codec.encode(state)
    assert repr(codec.load(data, pytest.fail)) == repr(state)
    assert repr(codec.load(codec.encode_unloaded(json.loads(data)), pytest.fail)) == repr(state)


@pytest.mark.parametrize("name", ["Car", "Open"])
def test_the_key_of_tags_stays_data_through_a_migration_and_the_command(name):
    state = Open(**{"$coterie": name})
    stored = payloads.encode(state)
    assert StateCodec(list[Open]).load(stored, lambda old: [old]) == [state]
    assert state_from_json(state_as_json(stored))[1] == stored


class Wide(Open):
    pass


@pytest.mark.parametrize("data", [{"$coterie": "Car"}, {"$coterie": "dict", "$value": {"a": 1}}])
def test_the_key_of_tags_stays_data_beside_real_tags(data):
    row = TypedDict("Row", {key: type(value) for key, value in data.items()})
    codec = StateCodec(tuple[Open, Open, row, dict[str, Any], datetime])
    state = (Open(**data), Wide(), data, data, REPEATED)
    assert repr(codec.load(codec.encode(state)[0], pytest.fail)) == repr(state)


def test_a_migration_tells_its_own_tags_from_old_data():
    data = {"$coterie": "dict", "$value": {"a": 1}}
    stored = payloads.encode(data)
    assert StateCodec(list[Open]).load(stored, lambda old: [Wide(size=1)]) == [Wide(size=1)]
    kept, moment = StateCodec(tuple[dict[str, Any], datetime]).load(stored, lambda old: [old, REPEATED])
    assert (kept, moment.timestamp()) == (data, REPEATED.timestamp())


@pytest.mark.parametrize(("kind", "value"), [(datetime, REPEATED), (Open, Wide(size=1)), (dict[tuple[int, int], int], {(1, 2): 3})])
def test_a_migration_to_an_instance_keeps_both_tags_and_their_key_as_data(kind, value):
    data = {"$coterie": "dict", "$value": {"a": 1}}
    new = make_dataclass("New", [("data", dict[str, Any]), ("added", kind)])
    assert repr(StateCodec(new).load(payloads.encode([data]), lambda old: new(old[0], value))) == repr(new(data, value))


def test_a_migration_to_a_dict_is_refused_if_tags_would_change_its_data():
    stored = payloads.encode([{"$coterie": "dict", "$value": {"a": 1}}])
    codec = StateCodec(make_dataclass("New", [("data", dict[str, Any]), ("added", deque[int])]))
    with pytest.raises(UndecodablePayload, match="return an instance"):
        codec.load(stored, lambda old: {"data": old[0], "added": deque([1])})


def test_a_tag_never_becomes_an_extra_field():
    codec = StateCodec(Open)
    stored, _ = codec.encode(Wide(size=1))
    shown = state_as_json(stored)
    assert shown == b'{"$coterie":"Wide","size":1}'
    assert codec.load(state_from_json(shown)[1], pytest.fail) == Wide(size=1)
    assert StateCodec(list[Open]).load(stored, lambda old: [old]) == [Wide(size=1)]
    with pytest.raises(UndecodablePayload, match="no class named 'Gone'"):
        codec.load(stored.replace(b"Wide", b"Gone"), lambda old: old)


def test_a_failed_rollback_does_not_bring_back_the_state_of_the_class():
    has_expired = Event()

    class Offer(pydantic.BaseModel):
        bids: int = 0

        @pydantic.model_validator(mode="after")
        def _is_open(self):
            if has_expired.is_set():
                raise ValueError("the offer has expired")
            return self

    class Auction(ClusterActor[Offer]):
        state = Offer()

    instance = Instance(ActorClass(Auction), b'{"bids":7}', 1, pytest.fail, pytest.fail)
    has_expired.set()
    with pytest.raises(UndecodablePayload):
        instance.call(Work(lambda: 1 / 0))
    has_expired.clear()
    bids, effects = instance.call(Work(lambda: instance.actor.state.bids))
    assert (bids, effects.state) == (7, None)


ZONES = [None, UTC, LISBON, ZoneInfo("Asia/Kathmandu"), timezone(timedelta(hours=2)), timezone(timedelta(hours=2), "CEST")]


@pytest.mark.parametrize("library", ["dataclass", "attrs", "msgspec", "pydantic"])
def test_each_change_of_a_large_state_with_zones_is_stored(library):
    def seen(state):
        return [{key: at and (at.isoformat(), at.fold, getattr(at.tzinfo, "key", "")) for key, at in each.box.items()} for each in state]

    rng = random.Random(library)
    cls = holder(library, dict[str, datetime | None], dict)
    codec = StateCodec(list[cls])
    memory = StateMemory()
    state = [cls() for _ in range(8)]
    for step in range(150):
        at = REPEATED.replace(year=rng.choice([1900, 2027]), minute=rng.randrange(60), tzinfo=rng.choice(ZONES), fold=rng.randrange(2))
        rng.choice(state).box[rng.choice("ab") if step < 145 else "$coterie"] = rng.choice([at, at, at, None])
        data, state = codec.encode(state, memory)
        assert seen(codec.load(data, pytest.fail)) == seen(state), step


def test_an_attribute_cannot_hide_behind_a_field_that_was_never_set():
    state = msgspec.json.decode(b"{}", type=Letter)
    state.gramms = 5
    with pytest.raises(InvalidRequest, match="gramms is no field"):
        StateCodec(Letter).encode(state)
