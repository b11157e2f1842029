"""A node takes the cluster to the format of the oldest peer first, and later to the newest one."""

from __future__ import annotations

import pytest

from coterie.actors.errors import DiskFull, HandlerFailed, Indeterminate, NoQuorum, Overloaded, VersionMismatch
from coterie.actors.replication.messages import Topology
from coterie.proto.command import encode_command
from coterie.proto.formats import FORMAT_5, NEWEST_FORMAT, OLDEST_PEER
from coterie.proto.packing import pack
from coterie.state import formats
from coterie.state.codec import encode
from coterie.state.commands import Acquire, Granted, PutKey
from coterie.state.durable.commands import BEGIN_FORMAT, Checkpoint, FireTimers, RegisterActor, SendMail
from coterie.state.durable.messages import Mail, Output, TimerChange
from coterie.state.limits import SetLimits
from coterie.state.messages import STATE_COMMANDS, StateRead, format_of, request
from coterie.state.positions import PREFIX
from coterie.state.tasks.commands import Enqueue
from tests.support.cores.state_cores import Driven

SERVERS = frozenset({"n1", "n2", "n3"})
BeginFloor = BEGIN_FORMAT[OLDEST_PEER]
BeginNewest = BEGIN_FORMAT[NEWEST_FORMAT]
PUT = PutKey("m", "k", b"1")


def members(leader, known=SERVERS, term=1, **reads):
    """Return a topology in which gossip has the servers `known`, and `reads` has the formats of the older ones."""
    return Topology(term=term, leader_id=leader, leads=leader == "n1", servers=SERVERS, makes=dict.fromkeys(known, True), reads=reads)


def node_in(form, topology, **options):
    node = Driven(leader="", form=form, **options)
    node.ask(topology)
    return node


def commit(node):
    """Commit the waiting proposals, but not those that follow from them."""
    held, node.held = node.held, []
    for records, _ in held:
        node.core.apply(records)
    node.settle()


@pytest.mark.parametrize("leader", ["n1", "n2"])
def test_a_cluster_that_only_reads_the_shared_state_gets_no_entry(leader):
    node = node_in(FORMAT_5, members(leader))
    assert node.ask(StateRead("maps", pack(()))).get(timeout=0) == pack({})
    node.run(60)
    assert not node.proposed


@pytest.mark.parametrize("form", [FORMAT_5, *range(10, OLDEST_PEER)])
@pytest.mark.parametrize("leader", ["n1", "n2"])
@pytest.mark.parametrize("known", [SERVERS, {"n1", "n2"}], ids=["all run", "a server is away"])
def test_the_first_request_follows_the_floor_at_once(form, leader, known):
    node = node_in(form, members(leader, known, n2=OLDEST_PEER))
    node.do(PUT)
    assert node.state.format == OLDEST_PEER
    assert [type(each) for each in node.proposed[-2:]] == [BeginFloor, PutKey]


def test_a_first_task_keeps_the_fields_that_format_5_lacks():
    node = node_in(FORMAT_5, members("n2"))
    node.do(Enqueue("a", "mail", b"", label="shop.mail", priority=1))
    assert (node.state.tasks.records["a"].label, node.state.tasks.records["a"].priority) == ("shop.mail", 1)


def test_maps_and_locks_of_format_5_stay():
    node = node_in(FORMAT_5, members("n2"))
    node.apply(PUT, Acquire("billing", "n2", "p", 1, 3600.0))
    assert (node.state.format, node.proposed) == (FORMAT_5, []), "a follower that doesn't use the state leaves the format alone"
    assert isinstance(node.do(Acquire("other", "n1", "q", 1, 3600.0)), Granted)
    assert (node.state.format, node.state.maps["m"]["k"].revision, node.state.locks.holder("billing").token) == (NEWEST_FORMAT, 1, 2)


def test_held_requests_keep_their_order_and_no_later_one_overtakes_them():
    node = node_in(FORMAT_5, members("n2"))
    node.commits = False
    puts = [PutKey("m", "k", b"%d" % number) for number in range(4)]
    for put in puts[:3]:
        node.ask(request(put))
        if put is not puts[2]:
            commit(node)
    (records, _), node.held = *node.held, []
    node.core.apply(records)
    assert node.state.format == NEWEST_FORMAT
    node.ask(request(puts[3]))  # The core has had no pass since the format began.
    assert [each for each in node.proposed if isinstance(each, PutKey)] == puts


def test_a_follower_that_is_only_behind_does_not_impose_its_limits():
    theirs = SetLimits(backlog_bytes=1 << 30)
    node = node_in(FORMAT_5, members("n2"), limits=SetLimits(backlog_bytes=1 << 20))
    node.commits = False
    answer = node.ask(request(PUT))
    node.apply(theirs, BeginFloor())  # The node replays its log, in which its own proposal comes later.
    commit(node)
    answer.get(timeout=0)
    node.run(5)
    assert node.state.limits == theirs and SetLimits not in map(type, node.proposed)


def test_the_leader_of_a_restored_backup_sends_and_fires_nothing_by_the_earlier_rules():
    node = node_in(10, members("n2"))
    node.apply(RegisterActor("till"), Acquire(PREFIX + "till", "n2", "p", 1, 3600.0))
    outputs = [Output("publish", "totals", b"1")]
    node.apply(Checkpoint("till", 2, 1, b"1", 0, {}, {}, outputs, "letters", timers=(TimerChange("tick", b"1", at=1),)))
    assert node.state.format == 10 and node.state.actors.outbox
    node.commits = False
    node.ask(members("n1", term=2, n2=OLDEST_PEER))
    node.run(1)
    assert ([type(each) for each in node.proposed], node.entries) == ([BeginFloor], [])
    node.commits = True
    commit(node)
    node.run(1)
    assert FireTimers in map(type, node.proposed) and node.entries


def test_a_member_before_the_oldest_peer_is_named_and_nothing_is_proposed():
    node = node_in(FORMAT_5, members("n1", n3=OLDEST_PEER - 1))
    with pytest.raises(VersionMismatch, match=r"nothing was changed: the node n3 runs coterie 0\.10\.0.*upgrade"):
        node.do(PUT)
    node.run(5)
    assert not node.proposed
    node.ask(members("n1"))
    node.do(PUT)


@pytest.mark.parametrize("waits_for", [members("n1", n3=OLDEST_PEER), members("n1", known={"n1", "n2"})], ids=["older", "away"])
def test_the_leader_begins_the_newest_format_once_all_servers_read_it(waits_for):
    node = node_in(FORMAT_5, waits_for)
    node.apply(PUT)
    node.run(60)
    assert node.state.format == OLDEST_PEER
    node.ask(members("n1"))
    assert node.state.format == NEWEST_FORMAT and not node.state.actors


def test_the_leader_of_a_new_cluster_begins_the_newest_format_at_once():
    node = node_in(FORMAT_5, members("n1"))
    node.do(PUT)
    assert [type(each) for each in node.proposed] == [SetLimits, BeginNewest, PutKey]


def test_a_member_outside_the_quorum_leaves_the_newest_format_to_the_leader():
    node = node_in(OLDEST_PEER, Topology(term=1, leader_id="n2", makes={"n2": True}))
    waiting = node.ask(request(BeginNewest()))
    assert not node.proposed
    node.apply(BeginNewest())
    waiting.get(timeout=0)


def test_a_worker_begins_the_newest_format_only_if_all_servers_read_it():
    node = node_in(OLDEST_PEER, members("n2", n3=OLDEST_PEER))
    with pytest.raises(VersionMismatch, match=r"\(n3\); nothing was changed: upgrade all nodes first"):
        node.do(BeginNewest())
    node.ask(members("n2", known={"n1", "n2"}))
    waiting = node.ask(request(BeginNewest(), 3.0))
    node.do(PUT)  # The waiting request delays no other one.
    node.run(3)
    with pytest.raises(NoQuorum, match="the version of n3 is unknown"):
        waiting.get(timeout=0)
    waiting = node.ask(request(BeginNewest()))
    assert node.state.format == OLDEST_PEER
    node.ask(members("n2"))
    waiting.get(timeout=0)
    assert node.state.format == NEWEST_FORMAT


def test_a_server_that_stays_away_delays_no_further_request_for_the_newest_format():
    node = node_in(OLDEST_PEER, members("n2", known={"n1", "n2"}))
    node.run(formats.TIMEOUT)
    node.ask(members("n1", known={"n1", "n2"}, term=2))
    with pytest.raises(NoQuorum, match="the version of n3 is unknown; start that node"):
        node.ask(request(BeginNewest())).get(timeout=0)


def test_a_held_request_is_overloaded_only_if_it_has_not_waited_through_an_election():
    node = node_in(FORMAT_5, members(""))
    node.commits = False
    before = node.ask(request(PUT, 3.0))
    node.run(2.9)
    node.ask(members("n3", term=2))
    after = node.ask(request(PUT, 0.5))
    node.run(1)
    assert (type(before.error), type(after.error)) == (NoQuorum, Overloaded)
    assert PUT not in node.proposed


@pytest.mark.parametrize("is_early", [True, False], ids=["a refusal", "at the deadline"])
def test_a_held_request_gets_the_error_that_the_floor_has_met(is_early):
    node = node_in(FORMAT_5, members("n2"))
    node.commits = False
    first = node.ask(request(PUT, 3.0))
    second = node.ask(request(PUT, 9.0))
    node.run(0.1 if is_early else 3.0)
    error = NoQuorum("the leader is a go-cluster node", reason="go_leader")
    node.held.pop()[1].fail(error)
    node.settle()
    assert (first.error, second.done) == (error, is_early)
    node.run(formats.PAUSE)
    assert len(node.held) == (not is_early), "the node goes on trying for the request that still has time"


def test_a_request_that_was_sent_again_is_never_said_to_have_had_no_effect():
    node = node_in(FORMAT_5, members(""))
    node.commits = False
    message = request(PUT, 1.0)
    message.again = True
    answer = node.ask(message)
    node.run(2)
    assert isinstance(answer.error, Indeterminate)


def test_a_node_with_a_full_disk_refuses_new_work_without_an_entry():
    node = node_in(FORMAT_5, members("n2"))
    node.can_store = False
    with pytest.raises(DiskFull):
        node.do(PUT)
    assert not node.proposed


def test_held_requests_are_limited_and_end_with_the_node(monkeypatch):
    monkeypatch.setattr(formats, "MAX_WAITING", 1)
    node = node_in(FORMAT_5, members("n2"))
    node.commits = False
    first = node.ask(request(PUT))
    with pytest.raises(Overloaded, match="nothing was changed"):
        node.do(PUT)
    node.core.stop()
    assert first.error.reason == "stopping"


def test_held_requests_fail_if_the_node_can_no_longer_apply_the_log():
    node = node_in(FORMAT_5, members("n2"))
    node.commits = False
    answer = node.ask(request(PUT))
    node.core.apply([encode_command("from_the_future", pack([1]), b"origin-2", 0)])
    node.run(formats.PAUSE)
    assert isinstance(answer.error, HandlerFailed)


def test_commands_of_actors_have_the_format_of_the_oldest_peer():
    for command in (RegisterActor("till"), SendMail("till", [Mail(b"1")])):
        assert (format_of(encode(command)[1]), type(request(command)).__name__) == (OLDEST_PEER, f"BatchOfFormat{OLDEST_PEER}")


def test_a_node_knows_each_class_of_request_that_the_oldest_peer_sends():
    sent = {"StateCommand", "StateBatch", "TaskBatch", "NewTaskBatch", *(f"BatchOfFormat{form}" for form in range(7, 15))}
    assert sent <= {kind.__name__ for kind in STATE_COMMANDS}
