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
from coterie.actors.service.actors.definition import ActorClass, read_state
from coterie.actors.service.actors.running.instance import Instance, Work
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
        pass

    instance = Instance(ActorClass(Key), msgspec.json.encode(stored), 1, pytest.fail, pytest.fail, key="ada")
    data = instance.call(Work(lambda: call(instance.actor)))[1].state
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


def test_a_state_that_new_defaults_make_too_large_can_shrink_in_small_steps(caplog):
    def tidy(actor):
        actor.state.pop()
        actor.state[0].status = "read"

    assert stored_by(list[Note], NOTES) == NOTES
    assert stored_by(list[Note], NOTES, tidy) == [NOTES[0] | {"status": "read"}, *NOTES[2:]]
    assert caplog.text.count("too large to store its new defaults") == 1
    with pytest.raises(PayloadTooLarge, match="remove old items"):
        stored_by(list[Note], NOTES, lambda actor: actor.state.append(Note("x" * 300_000)))

    # Leaving out a generated default would change it.
    with_id = make_dataclass("WithId", [("id", uuid.UUID, field(default_factory=uuid.uuid4))], bases=(Note,))
    assert stored_by(list[with_id], NOTES, tidy)[-1].keys() == {"text", "id"}


class Wall(ClusterActor[list[make_dataclass("Post", [], bases=(Note,))]]):
    def keep(self, count: int) -> int:
        del self.state[count:]
        return len(self.state)

    def close(self) -> None:
        self.state[0].text *= 2000
        self.delete_key()


def test_a_key_over_the_limit_trims_or_deletes_itself():
    assert LocalActor(Wall, NOTES, key="a").ask(Wall.keep, 5) == 5
    wall = LocalActor(Wall, NOTES, key="a")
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
