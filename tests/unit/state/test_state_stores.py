"""The rules of stores, and what a node does for those who wait."""

import random

import pytest

from coterie.actors.errors import InvalidRequest
from coterie.proto.packing import pack
from coterie.state.codec import encode
from coterie.state.commands import NOTHING, Counted, Done, Refused
from coterie.state.durable.commands import BEGIN_FORMAT
from coterie.state.limits import SetLimits
from coterie.state.messages import GetTasks, StateRead
from coterie.state.state import SharedState
from coterie.state.stores.commands import MAX_CONTENT, AddPart, DeleteStored, ExpectParts, IncrStored, PutStored, TouchStored
from tests.support.cores.state_cores import Driven
from tests.support.cores.stores import KILO, ask, parts, present, values

ONLY_MARKS = [(b"A", len(BEGIN_FORMAT)), (b"jb", 1)]  # The leader has begun the formats from 10 on, and the store keeps its budget.

BUDGET = 10_000


@pytest.fixture
def node():
    return Driven(leader="n1")


def test_a_full_store_drops_the_values_that_were_written_longest_ago_and_warns_for_a_while(node, caplog):
    keys = [f"k{number}" for number in range(10)]
    node.do(PutStored("other", "k0", KILO, BUDGET))
    for key in [*keys, "k0"]:
        node.do(PutStored("s", key, KILO, BUDGET))
    assert present(node, *keys) == keys
    assert node.ask(GetTasks()).get().warnings == ()
    node.do(PutStored("s", "kx", KILO, BUDGET))
    assert present(node, *keys, "kx") == ["k0", *keys[3:], "kx"]
    assert node.state.stores.value("other", "k0").value == KILO
    (warning,) = node.ask(GetTasks()).get().warnings
    assert "'s' has reached its budget of 10,000 bytes" in warning and "(2 so far)" in warning
    assert warning in caplog.text
    node.run(1000)
    assert node.ask(GetTasks()).get().warnings == ()


def test_a_value_that_exceeds_the_budget_is_refused_and_drops_nothing(node):
    node.do(PutStored("s", "a", b"1", BUDGET))
    assert "raise the budget" in node.do(PutStored("s", "a", bytes(BUDGET), BUDGET)).text
    assert values(ask(node, {"a": 0})) == [("a", b"1")]
    node.do(PutStored("s", "b", bytes(BUDGET - 129), BUDGET))
    assert present(node, "a", "b") == ["b"]


def test_all_stores_together_have_a_limit_under_which_a_full_one_continues():
    node = Driven(leader="n1", limits=SetLimits(stored_bytes=2000))
    for key in ("k1", "k2", "k3", "k4"):
        assert isinstance(node.do(PutStored("s", key, KILO, 2000)), Done)
    assert "all together" in node.do(PutStored("other", "k1", KILO, 2000)).text
    assert "all together" in node.do(AddPart("s", "g", "p", b"", 2000)).text


def test_a_final_value_stays_until_it_is_deleted(node):
    node.do(PutStored("s", "a", b"1", BUDGET, final=True))
    assert node.do(PutStored("s", "a", b"2", BUDGET)) == NOTHING
    assert values(ask(node, {"a": 0})) == [("a", b"1")]
    node.do(DeleteStored("s", "a"))
    node.do(PutStored("s", "a", b"3", BUDGET))
    assert values(ask(node, {"a": 0})) == [("a", b"3")]


def test_values_and_idle_groups_expire_and_leave_nothing(node):
    node.do(PutStored("s", "a", b"1", BUDGET, ttl=10.0, final=True))
    node.do(ExpectParts("s", "g", "", 1, BUDGET, ttl=10.0))
    node.run(9)
    node.do(AddPart("s", "g", "p", b"1", BUDGET, ttl=10.0))
    assert present(node, "a") == ["a"]
    node.run(2)
    assert present(node, "a") == []
    assert parts(node) == {"p": b"1"}
    node.run(9)
    assert (node.state.stores, node.state.stores.size, node.state.tables.begin_commit()[0]) == ({}, 0, ONLY_MARKS)


def test_touch_moves_the_expiry_and_incr_keeps_it(node):
    node.do(PutStored("s", "final", b"1", BUDGET, ttl=5.0, final=True))
    node.do(PutStored("s", "count", b"9", BUDGET, ttl=10.0))
    assert node.do(TouchStored("s", "final", 20.0)).revision
    assert node.do(PutStored("s", "final", b"2", BUDGET)) == node.do(TouchStored("s", "absent", 1.0)) == NOTHING
    node.run(9)
    assert node.do(IncrStored("s", "count", BUDGET)) == Counted(10)
    assert values(ask(node, {"final": 0, "count": 0})) == [("final", b"1"), ("count", b"10")]
    node.run(2)
    assert present(node, "final", "count") == ["final"]
    node.run(10)
    assert (node.state.stores, node.state.stores.size, node.state.tables.begin_commit()[0]) == ({}, 0, ONLY_MARKS)


def test_incr_refuses_all_but_a_number_that_may_change(node):
    node.do(PutStored("s", "final", b"1", BUDGET, final=True))
    node.do(PutStored("s", "text", b"1.5", BUDGET))
    node.do(PutStored("s", "long", b"9" * 19, BUDGET))
    node.do(AddPart("s", "group", "p", b"1", BUDGET))
    for key in ("final", "text", "long", "group"):
        assert "use another key" in node.do(IncrStored("s", key, BUDGET)).text


def test_a_group_counts_each_part_and_each_reason_once(node):
    assert node.do(AddPart("s", "g", "p", b"first", BUDGET)) == Counted(1), "its size is not known yet"
    for _ in range(2):
        node.do(ExpectParts("s", "g", "added", 1, BUDGET))
        assert node.do(ExpectParts("s", "g", "", 2, BUDGET)) == Counted(2)
        assert node.do(AddPart("s", "g", "p", b"again", BUDGET)) == Counted(2)
    assert node.do(AddPart("s", "g", "q", b"", BUDGET)) == Counted(1)
    assert parts(node) is None
    assert node.do(AddPart("s", "g", "r", b"", BUDGET)) == Counted(0)
    assert parts(node) == {"p": b"first", "q": b"", "r": b""}

    node.do(PutStored("s", "g", b"", BUDGET))
    assert node.do(AddPart("s", "g", "r", b"", BUDGET)) == NOTHING
    assert parts(node) is None
    assert node.do(ExpectParts("s", "g", "", 3, BUDGET)) == NOTHING
    node.do(DeleteStored("s", "g"))
    assert node.do(ExpectParts("s", "g", "", 3, BUDGET)) == Counted(3)


def test_open_groups_are_never_dropped_and_take_no_room_from_values(node):
    node.do(ExpectParts("s", "g", "", 10, BUDGET))
    results = [node.do(AddPart("s", "g", f"p{number}", KILO, BUDGET)) for number in range(10)]
    assert [type(each) for each in results] == [Counted] * 9 + [Refused]
    for number in range(30):
        node.do(PutStored("s", f"{number:02}", KILO, BUDGET))
    assert len(present(node, *(f"{number:02}" for number in range(30)))) >= 9
    assert node.do(AddPart("s", "g", "p9", b"", BUDGET)) == Counted(0)
    assert parts(node)["p0"] == KILO


def test_a_caller_is_answered_by_the_put_or_at_its_deadline(node):
    first = node.do(PutStored("s", "a", b"1", BUDGET)).revision
    woken, idle = ask(node, {"a": first, "b": 0}, wait=5.0), ask(node, {"c": 0}, wait=5.0)
    node.do(PutStored("other", "b", b"", BUDGET))
    assert not woken.done
    node.do(PutStored("s", "b", b"2", BUDGET))
    assert values(woken) == [("b", b"2")]
    assert not idle.done
    node.run(5.5)
    assert values(idle) == []


def test_replaced_values_are_remembered_until_the_key_is_deleted(node):
    revisions = [node.do(PutStored("s", "a", b"%d" % step, BUDGET)).revision for step in range(3)]
    assert values(ask(node, {"a": revisions[0]}, every=True)) == [("a", b"1"), ("a", b"2")]
    assert values(ask(node, {"a": 0})) == [("a", b"2")]
    node.do(DeleteStored("s", "a"))
    node.do(PutStored("s", "a", b"new", BUDGET))
    assert values(ask(node, {"a": 0}, every=True)) == [("a", b"new")]


@pytest.mark.parametrize(
    ("command", "text"),
    [
        (PutStored("s", "a", bytes(MAX_CONTENT + 1), 1 << 30), "up to 16777216 bytes"),
        (PutStored("", "a", b"", 1), "store must have 1 to"),
        (PutStored("s", "a", b"", 0), "budget must be"),
        (AddPart("s", "g", "", b"", 1), "part must have 1 to"),
        (ExpectParts("s", "g", "", -1, 1), "parts must be"),
        (ExpectParts("s", "g", "x" * 2000, 1, 1), "reason must have"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_an_invalid_command_is_refused(command, text):
    with pytest.raises(InvalidRequest, match=text):
        encode(command)


@pytest.mark.parametrize("question", [("s", {"a": "x"}, 0.0, False), ("s", {"a": 0}, float("nan"), False), ("s",)])
def test_an_invalid_read_is_refused(node, question):
    assert isinstance(node.ask(StateRead("stored", pack(question))).error, InvalidRequest)


def test_a_copy_from_a_snapshot_continues_like_the_original(node):
    rng = random.Random(1)
    node.do(PutStored("s", "first", b"", BUDGET))
    original = node.state
    for index in range(100, 1100):
        if index % 50 == 0:
            copy = SharedState.restored(original.snapshot())
        name, key, content = rng.choice("st"), f"k{rng.randrange(30)}", bytes(rng.randrange(2000))
        command = rng.choice(
            [
                PutStored(name, key, content, BUDGET, rng.choice([None, 5.0]), rng.random() < 0.2),
                PutStored(name, key, content, BUDGET),
                DeleteStored(name, key),
                TouchStored(name, key, rng.choice([None, 7.0])),
                IncrStored(name, key, BUDGET),
                ExpectParts(name, key, rng.choice(["", "more"]), rng.randrange(3), BUDGET, 5.0),
                AddPart(name, key, rng.choice("pqr"), content, BUDGET, time=index),
            ]
        )
        assert copy.apply(index, *encode(command)) == original.apply(index, *encode(command))
        assert (list(copy.stores.rows()), copy.stores.size) == (list(original.stores.rows()), original.stores.size)
        assert copy.stores.row_beside_tables() == original.stores.row_beside_tables()
    assert original.stores["s"].dropped and original.stores["s"].groups
