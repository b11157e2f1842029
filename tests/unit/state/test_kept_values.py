"""A store keeps its budget, and a value expires although no node has run."""

import time
from functools import partial

import msgpack
import pytest

from coterie.actors.replication.messages import Topology
from coterie.proto.formats import FORMAT_14
from coterie.proto.packing import pack
from coterie.state.commands import NOTHING, BeginTerm, Counted, Delete, Done, PutKey
from coterie.state.messages import GetTasks, StateRead, WatchMap
from coterie.state.state import SharedState
from coterie.state.stores import entries
from coterie.state.stores.commands import DEFAULT, DOUBLED, UNSET, AddPart, DeleteStored, IncrStored, PutStored, TouchStored
from tests.support.cores.state_cores import Driven, Receiver
from tests.support.cores.stores import KILO, present, values
from tests.support.cores.stores import ask as ask_store

KEYS = [f"k{number}" for number in range(10)]


@pytest.fixture
def node():
    return Driven()


def unset(key, content=KILO, **more):
    """Return the put of a caller without a budget. Formats before 15 would keep two values."""
    return PutStored("s", key, content, 2000, source=UNSET, **more)


def reload(node):
    node.core.restore(node.core.progress.applied, SharedState.restored(node.state.snapshot()), node.core.sessions)


# -- budgets ------------------------------------------------------------------------------------------------------------------------


def test_a_store_without_a_budget_warns_and_then_refuses_only_new_work(node, monkeypatch):
    monkeypatch.setattr(entries, "UNBUDGETED_BYTES", 10_000)
    for key in KEYS[:6]:
        assert node.ask(GetTasks()).get().warnings == ()
        node.do(unset(key))
    assert "'s' has 6,000 bytes, and refuses values beyond 10,000" in node.ask(GetTasks()).get().warnings[0]
    node.do(AddPart("s", "g", "p", b"", 2000, source=UNSET))
    for key in KEYS[6:]:
        node.do(unset(key))
    assert "'s' has 10,000 bytes" in node.do(unset("kx")).text
    assert "'s' has 10,000 bytes" in node.do(IncrStored("s", "count", 2000, UNSET)).text
    for command in (unset("k0"), unset("g", b""), unset("ky", accepted=True)):
        assert isinstance(node.do(command), Done)
    assert present(node, *KEYS, "kx", "ky") == [*KEYS, "ky"]


@pytest.mark.parametrize("source", [UNSET, DEFAULT])
def test_only_an_explicit_budget_changes_that_of_a_store_even_if_it_was_empty(node, source):
    node.do(PutStored("s", "first", KILO, 4000))
    node.do(DeleteStored("s", "first"))
    reload(node)
    for key in KEYS:
        node.do(PutStored("s", key, KILO, 2000, source=source))
    assert present(node, *KEYS) == KEYS[6:]
    node.do(PutStored("s", "kx", KILO, 1000))
    assert present(node, *KEYS, "kx") == ["kx"]


def test_an_empty_store_remembers_its_latest_budget(node):
    for budget in (2000, 4000):
        node.do(PutStored("s", "first", KILO, budget))
        node.do(DeleteStored("s", "first"))
    node.apply(*map(unset, KEYS))
    assert present(node, *KEYS) == KEYS[6:]


def test_the_groups_of_a_store_without_a_budget_refuse_only_new_work(node, monkeypatch):
    monkeypatch.setattr(entries, "UNBUDGETED_BYTES", 1000)
    part = AddPart("s", "g", "p", bytes(2000), 9000, source=UNSET)
    assert "would exceed" in node.do(part).text
    assert node.do(part._replace(accepted=True)) == Counted(1)


def test_a_default_budget_applies_to_a_store_without_one(node):
    for key in KEYS:
        node.do(PutStored("s", key, KILO, 2000, source=DEFAULT))
    assert present(node, *KEYS) == KEYS[8:]


def test_a_doubled_budget_counts_from_the_stored_one_and_leaves_it(node):
    node.do(PutStored("s", "k0", KILO, 4000))
    assert "budget of 4000" in node.do(AddPart("s", "g", "p", bytes(5000), 1000, source=DEFAULT)).text
    assert node.do(AddPart("s", "g", "p", bytes(5000), 2000, source=DOUBLED)) == Counted(1)
    assert node.state.stores["s"].budget == 4000


def test_format_14_takes_each_budget_as_explicit():
    node = Driven(form=FORMAT_14)
    node.apply(*map(unset, KEYS))
    assert (node.state.format, present(node, *KEYS)) == (FORMAT_14, KEYS[8:])


# -- downtime -----------------------------------------------------------------------------------------------------------------------


def after_downtime(node):
    """Write keys with a ttl of one minute and of one hour, ten minutes before the node restarts."""
    apply = node.core.apply
    node.core.apply = partial(apply, time=time.time() - 600)
    for key, ttl in (("minute", 60.0), ("hour", 3600.0)):
        node.apply(PutKey("m", key, b"7", ttl=ttl), PutStored("s", key, b"7", 9000, ttl, final=True))
    node.apply(AddPart("s", "g", "p", b"1", 9000, ttl=60.0))
    node.core.apply = partial(apply, time=time.time())
    reload(node)


def read(node, op, *fields):
    return msgpack.unpackb(node.ask(StateRead(op, pack(("m", *fields)))).get(timeout=0))


def test_no_read_returns_a_value_that_expired_while_no_node_ran(node):
    after_downtime(node)
    assert (read(node, "get", "minute"), read(node, "keys"), present(node, "minute", "hour")) == (None, ["hour"], ["hour"])
    assert read(node, "items") == [["hour", read(node, "get", "hour")]]
    receiver = Receiver()
    node.ask(WatchMap("m", receiver))
    assert [key for key, *_ in receiver.seen[0].changes] == ["hour"]


def test_the_next_leader_removes_it_but_keeps_a_group(node):
    after_downtime(node)
    node.ask(Topology(term=1, leader_id="n1", leads=True))
    node.run(2)
    assert (list(node.state.maps["m"]), [value.key for value in node.state.stores["s"].values]) == (["hour"], ["hour"])
    assert node.state.stores.group("s", "g").parts == 1


@pytest.mark.parametrize(
    ("command", "result"),
    [
        (Delete("m", "minute"), NOTHING),
        (DeleteStored("s", "minute"), NOTHING),
        (TouchStored("s", "minute", 60.0), NOTHING),
        (IncrStored("s", "minute", 9000), Counted(1)),
    ],
)
def test_a_command_finds_it_absent(node, command, result):
    after_downtime(node)
    assert node.do(command) == result


def test_its_key_is_free(node):
    after_downtime(node)
    node.do(PutKey("m", "minute", b"new", if_revision=0))
    node.do(PutStored("s", "minute", b"new", 9000))
    assert (read(node, "get", "minute")[0], values(ask_store(node, {"minute": 0}))) == (b"new", [("minute", b"new")])


def test_format_14_counts_only_running_time():
    node = Driven(form=FORMAT_14)
    after_downtime(node)
    assert (node.state.format, read(node, "keys"), present(node, "minute")) == (FORMAT_14, ["hour", "minute"], ["minute"])


def test_a_follower_whose_clock_is_ahead_reads_by_that_of_its_leader(node):
    node.core.apply = partial(node.core.apply, time=time.time() - 600)
    node.apply(BeginTerm(1), PutKey("m", "k", b"7", ttl=60.0), PutStored("s", "k", b"7", 9000, 60.0))
    receiver = Receiver()
    assert (read(node, "keys"), present(node, "k")) == (["k"], ["k"])
    node.ask(WatchMap("m", receiver))
    assert [key for key, *_ in receiver.seen[0].changes] == ["k"]
    node.run(61)
    assert (read(node, "keys"), present(node, "k")) == ([], [])


def test_a_follower_reads_by_its_own_clock_until_a_new_leader_has_written(node):
    node.core.apply = partial(node.core.apply, time=time.time() - 600)
    node.ask(Topology(term=2, leader_id="n2"))
    node.apply(BeginTerm(1), PutKey("m", "k", b"7", ttl=60.0))
    assert read(node, "keys") == []


def test_a_new_node_says_that_its_maps_may_be_partial(node):
    node.core.progress.is_new = True
    node.apply(PutKey("other", "k", b"7"))
    receiver = Receiver()
    node.ask(WatchMap("m", receiver))
    node.run(20)
    assert [(each.snapshot, each.revision > 0, each.is_partial) for each in receiver.seen[:1]] == [(True, True, True)]


def test_a_touch_moves_the_deadline_and_a_closed_group_has_none(node):
    apply = node.core.apply
    node.core.apply = partial(apply, time=time.time() - 600)
    node.apply(PutStored("s", "touched", b"7", 9000, 60.0), TouchStored("s", "touched", 3600.0))
    node.apply(AddPart("s", "closed", "p", b"1", 9000), PutStored("s", "closed", b"", 9000, 60.0))
    node.core.apply = partial(apply, time=time.time())
    assert present(node, "touched") == ["touched"]
    assert node.do(AddPart("s", "closed", "p", b"1", 9000)) == NOTHING
