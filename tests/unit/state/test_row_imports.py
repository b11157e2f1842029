"""Staged rows reach their key completely or not at all, and never stay for ever."""

import math
from types import SimpleNamespace

import pytest

from coterie.actors.replication.messages import Topology
from coterie.state.commands import Counted, Done, Refused, Stepped
from coterie.state.durable.commands import DeleteActor, ExpireRows, ReviewActors
from coterie.state.durable.full_disks import StoppedImports
from coterie.state.durable.keys import DELETE_STEP
from coterie.state.durable.repairs import DiscardImport, EraseRows, ImportedKey, ImportedShelf, ImportKeys, StageRows
from coterie.state.durable.row_values import RowChanges
from coterie.state.durable.user_rows import STAGED_FOR, number_id
from tests.support.cores.keys import Replica


@pytest.fixture(params=["snapshot", "restart"])
def replica(request):
    return Replica(request.param)


def stage(*numbers, stamp="first", name="entries"):
    return StageRows("cart", stamp, [("ada", RowChanges(name, False, {number_id(each): b"1" for each in numbers}, max(numbers)))], True)


def switch(stamp="first", **counts):
    shelves = {name: ImportedShelf(False, count, 0) for name, count in counts.items()}
    return ImportKeys("cart", [ImportedKey("ada", b"1")], True, {"ada": shelves}, stamp)


def left_after_sweep(replica):
    while replica.state.actors.needs_review:
        replica.do(ReviewActors())
    user = replica.keys.rows.user
    return len(user.rows), len(user.owners), len(user.staged)


def test_repeated_steps_store_each_row_once(replica):
    steps = stage(1, 2), stage(1, 2), switch(entries=3), switch(), stage(3), switch(entries=3), stage(4), switch(entries=0)
    assert [type(replica.do(each)) for each in steps] == [Done, Done, Refused, Refused, Done, Done, Refused, Refused]
    assert left_after_sweep(replica) == (3, 1, 0)
    assert replica.keys.rows.counters.row_count == replica.head("ada").shelves["entries"].last == 3


@pytest.mark.parametrize(("other", "left"), [(stage(3, stamp="second"), (1, 0, 1)), (EraseRows("cart", "ada"), (0, 0, 0))])
def test_another_import_or_an_erasure_discards_staged_rows(replica, other, left):
    replica.do(stage(1, 2))
    replica.do(other)
    assert isinstance(replica.do(switch(entries=2)), Refused)
    assert (replica.head("ada"), left_after_sweep(replica)) == (None, left)


def test_staged_rows_expire_only_when_their_key_gets_no_further_ones(replica):
    for name in "abc":
        replica.do(stage(1, name=name))
        replica.now += STAGED_FOR - 1000
        replica.do(ExpireRows())
    assert left_after_sweep(replica) == (3, 0, 3)
    replica.now += 2000
    replica.do(ExpireRows())
    assert left_after_sweep(replica) == (0, 0, 0)


@pytest.mark.parametrize("is_staged", [False, True])
def test_an_interrupted_deletion_of_a_class_leaves_no_part_of_a_key(is_staged):
    replica = Replica()
    count = 2 * DELETE_STEP
    replica.do(stage(*range(count)))
    if not is_staged:
        replica.do(switch(entries=count))
    assert isinstance(replica.do(DeleteActor("cart")), Counted)
    assert len(replica.keys.rows.user.rows) == DELETE_STEP
    assert isinstance(replica.do(switch(entries=count)), Refused)
    assert left_after_sweep(replica) == (0, 0, 0)


@pytest.mark.parametrize("most", [1, 2, 3, 4])
def test_a_failed_import_is_discarded_in_steps_that_leave_other_imports_alone(most):
    replica = Replica()
    for key, stamp in {"a": "failed", "b": "running", "c": "failed"}.items():
        replica.do(stage(1, stamp=stamp)._replace(rows=[(key, stage(1).rows[0][1])]))
    steps = [replica.do(DiscardImport("cart", "failed", most=most))]
    while steps[-1].next is not None:
        steps.append(replica.do(DiscardImport("cart", "failed", steps[-1].next, most)))
    assert (len(steps), [each.stamp for each in replica.keys.rows.user.staged]) == (3 // most + 1, ["running"])
    assert (left_after_sweep(replica), replica.do(DiscardImport("shop", "failed"))) == ((1, 0, 1), Stepped({}))


def test_a_stored_key_is_passed_over_unless_the_import_overwrites():
    replica = Replica()
    replica.do(switch())
    changes = stage(1).rows[0][1]
    replica.do(StageRows("cart", "first", [("ada", changes), ("bob", changes)]))
    assert [len(replica.keys.rows.user.staged_for(key)) for key in ("ada", "bob")] == [0, 1]


@pytest.mark.parametrize("obstacle", [None, "room", "follower", "further rows"])
def test_on_a_full_disk_the_leader_discards_an_import_that_has_stopped(obstacle):
    replica = Replica()
    leader = StoppedImports(SimpleNamespace(lacks_room=lambda: obstacle != "room"), lambda command, session: replica.do(command))
    assert leader.wake_at(replica.state.actors) == math.inf
    leader.set_topology(Topology(term=1, leader_id="n1", leads=obstacle != "follower"))
    replica.do(stage(1))
    staged = []
    for second in range(6):
        leader.check(replica.state.actors, second)
        staged.append(len(replica.keys.rows.user.staged))
        replica.now += 1000
        if obstacle == "further rows":
            replica.do(stage(2 + second))
    assert staged == [1] * 5 + [obstacle is not None]
    assert leader.wake_at(replica.state.actors) == (math.inf if obstacle == "follower" else 6)


def test_a_key_with_rows_waits_for_a_worker_that_knows_rows():
    replica = Replica()
    replica.do(stage(1))
    replica.do(switch(entries=1))
    replica.join("old", reads=0)
    replica.send("ada", "bob")
    assert (replica.holder("ada"), replica.holder("bob")) == (None, "old")
    replica.join("new")
    assert replica.holder("ada") == "new"


@pytest.mark.parametrize(("row", "result"), [(b"sa", Done), (b"ia", Refused), (b"s\xff", Refused)])
def test_an_id_of_the_type_text_has_its_mark_and_is_valid_utf_8(row, result):
    assert isinstance(Replica().do(StageRows("cart", "first", [("ada", RowChanges("entries", True, {row: b"1"}))])), result)


def test_a_review_sweeps_as_many_rows_as_its_command_says():
    replica = Replica()
    replica.do(stage(*range(5)))
    replica.do(DiscardImport("cart", "first"))
    replica.do(ReviewActors(3))
    assert len(replica.keys.rows.user.rows) == 2
