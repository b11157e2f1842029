"""A stored state stays what it was when its classes change."""

import json
import uuid
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from coterie import ClusterActor, PayloadTooLarge, UndecodablePayload
from coterie.durable.definition import ActorClass, read_state
from coterie.durable.running.instance import Instance, Work
from coterie.testing import LocalActor, LocalActors

FIELDS = [("visits", int, 0), ("credits", int, 100)]
Account = make_dataclass("Account", FIELDS)
ACCOUNTS = {
    "dataclass": Account,
    "frozen": make_dataclass("Account", FIELDS, frozen=True),
    "slots": make_dataclass("Account", FIELDS, slots=True),
    "inherited": make_dataclass("Child", [], bases=(Account,)),
    "hook": make_dataclass("Account", FIELDS, namespace={"__post_init__": lambda self: None}),
    "attrs": attrs.make_class("Account", {name: attrs.field(type=hint, default=value) for name, hint, value in FIELDS}),
    "msgspec": msgspec.defstruct("Account", FIELDS),
    "omitting": msgspec.defstruct("Account", FIELDS, omit_defaults=True),
    "pydantic": pydantic.create_model("Account", **{name: (hint, value) for name, hint, value in FIELDS}),
}


def stored_by(hint, stored, call=lambda actor: None):
    """Return the state that a key has in the cluster after one call."""

    class Key(ClusterActor[hint]):
        def on_start(self):
            pass

    instance = Instance(ActorClass(Key), msgspec.json.encode(stored), 1, pytest.fail, pytest.fail, key="ada")
    started = instance.call(instance.start)[1].state
    data = instance.call(Work(lambda: call(instance.actor)))[1].state or started
    return stored if data is None else json.loads(data)


@pytest.mark.parametrize("cls", ACCOUNTS.values(), ids=ACCOUNTS)
def test_the_default_of_a_new_field_is_stored_at_any_depth(cls):
    old = {"visits": 1}
    new = {"visits": 1, "credits": 100}
    assert stored_by(cls, old) == new
    assert stored_by(dict[str, list[cls | None]], {"a": [old, None]}) == {"a": [new, None]}
    assert stored_by(tuple[cls, Decimal], [old, "1"]) == [new, "1"]


@dataclass
class Note:
    text: str
    status: str = "unread" * 200


NOTES = [{"text": "x" * 1000}] * 800


def test_a_state_that_new_defaults_make_too_large_is_stored_whole_but_cannot_grow():
    whole = [NOTES[0] | {"status": Note.status}] * 800
    assert stored_by(list[Note], NOTES) == whole
    assert stored_by(list[Note], NOTES, lambda actor: actor.state.pop()) == whole[1:]
    with pytest.raises(PayloadTooLarge, match="remove old items"):
        stored_by(list[Note], NOTES, lambda actor: actor.state.append(Note("")))

    seen = []
    with_id = make_dataclass("WithId", [("id", uuid.UUID, field(default_factory=uuid.uuid4))], bases=(Note,))
    assert stored_by(list[with_id], NOTES, lambda actor: seen.append(actor.state[0].id))[0]["id"] == str(seen[0])

    omitting = msgspec.defstruct("Note", [("text", str), ("status", str, Note.status)], omit_defaults=True)
    assert stored_by(list[omitting], NOTES) == whole


def test_a_migration_over_the_limit_keeps_its_zones_and_shrinks_in_small_steps():
    page = make_dataclass("Page", [("text", str), ("at", datetime)])

    class Diary(ClusterActor[page]):
        @classmethod
        def migrate_state(cls, stored):
            return page(stored["old"] * 2, datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Rome")))

        def trim(self) -> None:
            self.state.text = self.state.text[1:]

    diary = LocalActor(Diary, {"old": "x" * 700_000}, key="a")
    diary.ask(Diary.trim)
    assert (len(diary.state.text), diary.state.at.tzinfo) == (1_399_999, ZoneInfo("Europe/Rome"))


def test_a_state_that_the_cluster_cannot_store_must_shrink_enough():
    notes = NOTES[:1] * 1000
    for call in (lambda actor: None, lambda actor: actor.state.pop()):
        with pytest.raises(PayloadTooLarge, match="2,097,152"):
            stored_by(list[Note], notes, call)
    assert stored_by(list[Note], notes, lambda actor: actor.state.clear()) == []


class Wall(ClusterActor[list[make_dataclass("Post", [], bases=(Note,))]]):
    def keep(self, count: int) -> int:
        del self.state[count:]
        return len(self.state)

    def close(self) -> None:
        self.state[0].text *= 2000
        self.delete_key()


@pytest.mark.parametrize("notes", [NOTES, NOTES[:1] * 1000], ids=["stored", "too large to store"])
def test_a_key_over_the_limit_trims_or_deletes_itself(notes):
    assert LocalActor(Wall, notes, key="a").ask(Wall.keep, 5) == 5
    wall = LocalActor(Wall, notes, key="a")
    wall.ask(Wall.close)
    assert wall.deleted


def test_both_remedies_of_the_error_at_the_limit_work():
    class Log(ClusterActor[list[str]]):
        def add(self, keep: int = 9) -> int:
            self.state = [*self.state, "x" * 400_000][-keep:]
            return len(self.state)

    log = LocalActor(Log, ["x" * 400_000] * 2)
    with pytest.raises(PayloadTooLarge, match="remove old items in the same call, or divide the data among more keys"):
        log.ask(Log.add)
    assert log.ask(Log.add, keep=2) == 2
    with LocalActors() as actors:
        actors.register(Log, name="log", each="key")
        assert [actors.actor_named("log", Log, key=f"ada/{number // 2}").ask(Log.add) for number in range(4)] == [1, 2, 1, 2]


@pytest.mark.parametrize("cls", ACCOUNTS.values(), ids=ACCOUNTS)
def test_a_reader_ignores_a_new_field_but_no_renamed_one(cls):
    class Old(ClusterActor[list[cls]]):
        pass

    newer = b'[{"visits":1,"credits":7,"tier":"gold"}]'
    assert read_state(Old, newer) == [cls(visits=1, credits=7)]
    with pytest.raises(UndecodablePayload, match="points"):
        read_state(Old, b'[{"visits":1,"points":7}]')
    with pytest.raises(UndecodablePayload, match="tier"):
        LocalActor(Old, json.loads(newer))


def test_a_reader_migrates_before_it_ignores():
    class Old(ClusterActor[Account]):
        @classmethod
        def migrate_state(cls, stored):
            stored["credits"] += stored.pop("bonus")
            return stored

    assert read_state(Old, b'{"visits":1,"credits":7,"bonus":2,"tier":1}') == Account(1, 9)
    assert read_state(Old, b'{"visits":1,"credits":7,"tier":1}') == Account(1, 7)


@pytest.mark.parametrize("migrate", [lambda old: Account(**old), lambda old: {"visits": old * 2}, lambda old: {"visits": old}])
def test_a_reader_ignores_a_new_field_that_its_migration_fails_on(migrate):
    class Old(ClusterActor[Account]):
        migrate_state = staticmethod(migrate)

    assert read_state(Old, b'{"visits":1,"credits":7,"tier":1}') == Account(1, 7)
    with pytest.raises((TypeError, UndecodablePayload)):
        read_state(Old, b'{"visits":1,"points":7}')
    with pytest.raises((TypeError, UndecodablePayload)):
        LocalActor(Old, {"visits": 1, "credits": 7, "tier": 1})


def test_a_migration_reads_a_tagged_time_as_the_page_on_upgrades_says():
    def time_of(stored):
        return datetime.fromisoformat(stored["$value"] if isinstance(stored, dict) else stored)

    class New(ClusterActor[make_dataclass("Due", [("at", datetime), ("hour", int)])]):
        @classmethod
        def migrate_state(cls, stored):
            return {"at": stored["due"], "hour": time_of(stored["due"]).hour}

    due = datetime(2027, 7, 1, 9, tzinfo=ZoneInfo("Europe/Lisbon"))
    tagged = stored_by(dict[str, datetime], {}, lambda actor: actor.state.update(due=due))
    state = LocalActor(New, tagged).state
    assert (repr(state.at), state.hour) == (repr(due), 9)
    assert LocalActor(New, {"due": due.isoformat()}).state.hour == 9
