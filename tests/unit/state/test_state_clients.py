"""What a node does for clients, which may use another node at any time."""

import attrs
import msgpack
import pytest

from coterie.actors.commands import proposals
from coterie.actors.commands.sessions import StateSessions
from coterie.actors.errors import Indeterminate, NoQuorum, Overloaded
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.proto.client_names import client_node
from coterie.proto.command import encode_command
from coterie.proto.packing import pack
from coterie.sdk.holder import Holder, HolderPorts, Item
from coterie.state import watches
from coterie.state.codec import encode
from coterie.state.commands import Acquire, PutKey
from coterie.state.messages import ClientsHeard, RenewLease, StateRead, WatchMap, request
from coterie.state.ownership import Owned
from tests.support.cores.state_cores import Driven, Receiver

CLIENT = "7-ab@pod"
TAKE = Acquire("l", client_node(CLIENT), CLIENT, 1, 10.0)


def left(node):
    return msgpack.unpackb(node.ask(StateRead("held", pack(("lock", "l", CLIENT, 1, 1, 10.0)), consistency="local")).get(timeout=0))


def test_a_node_renews_only_while_it_hears_the_client_and_never_releases():
    node = Driven()
    node.apply(TAKE)
    node.run(60)
    assert (left(node), node.renewals) == (None, [])
    node.ask(ClientsHeard({CLIENT: node.time + 4}))
    assert left(node) == pytest.approx(9)
    node.run(60)
    assert [processes for _, processes in node.renewals] == [(CLIENT,), (CLIENT,)]
    assert (list(node.state.locks), node.proposed) == (["l"], [])


def test_a_client_begins_to_work_only_with_enough_of_its_lease_for_a_move():
    now, began, question = [0.0], [], LightFuture()
    holder = Holder(HolderPorts(lambda: now[0], lambda _: question, lambda future, then: future.on_done(lambda: then(future))))
    item = Item(Owned("lock", "l", CLIENT, 1), 10.0, lambda: now[0])
    now[0] = 5.0  # the request has waited for a node
    holder.hold(item, 1, began.append)
    assert not began
    question.set(pack(9.0))
    assert began == [True] and item.lease.until - holder.wake_at > 5


def test_a_node_that_was_paused_renews_for_nobody():
    node = Driven()
    node.apply(TAKE)
    node.ask(ClientsHeard({CLIENT: node.time + 4}))
    node.time += 30
    assert left(node) < 0 and len(node.renewals) == 1


def test_the_leader_takes_renewals_from_any_node_and_ends_the_lease_without_them():
    leader = Driven("n1")
    leader.apply(TAKE)
    for node in ("n2", "n3", "n2"):
        leader.run(8)
        leader.ask(RenewLease(node, (CLIENT,))).get(timeout=0)
    leader.run(9.9)
    assert list(leader.state.locks) == ["l"]
    leader.run(1.2)
    assert not leader.state.locks


@pytest.mark.parametrize("forgotten", [False, True])
def test_a_node_that_was_cut_off_does_not_repeat_what_its_client_has_sent_elsewhere(monkeypatch, forgotten):
    monkeypatch.setattr(StateSessions, "max_rows", 2 if forgotten else 1000)
    node, put = Driven(leader=""), attrs.evolve(request(PutKey("m", "a", b"old")), moves=True)
    answer = node.ask(put)
    node.run(3)
    later = [(f"later{number}", *encode(PutKey("m", "a", b"new"))) for number in range(5)]
    node.core.apply(
        [encode_command(op, data, b"origin-2", 0, session, 1) for session, op, data in [(put.session, put.op, put.data), *later]]
    )
    node.ask(Topology(term=2, leader_id="n2"))
    assert (node.state.maps.entry("m", "a").value, node.proposed) == (b"new", [])
    assert isinstance(answer.error, Indeterminate) if forgotten else answer.get(timeout=0).index == 1


def test_the_command_of_a_client_outlasts_a_refused_attempt():
    node = Driven()
    node.commits = False
    answer = node.ask(attrs.evolve(request(PutKey("m", "a", b"1")), moves=True))
    node.commits = True
    node.held[0][1].fail(NoQuorum("no leader within a second"))
    node.settle()
    assert answer.get(timeout=0).index == 1


def test_the_command_of_a_client_without_a_quorum_changes_nothing():
    node = Driven(leader="")
    answer = node.ask(attrs.evolve(request(PutKey("m", "a", b"1")), moves=True))
    node.run(11)
    assert isinstance(answer.error, NoQuorum) and not node.proposed


def test_the_command_of_a_client_is_overloaded_while_its_node_catches_up():
    node = Driven()
    node.ahead = 1
    node.run(60)
    answer = node.ask(attrs.evolve(request(PutKey("m", "a", b"1")), moves=True))
    node.run(11)
    assert isinstance(answer.error, Overloaded) and not node.proposed


def test_the_command_of_a_client_that_has_waited_through_an_election_is_not_overloaded():
    node = Driven(leader="", read_index=lambda leader, timeout: LightFuture())
    answer = node.ask(attrs.evolve(request(PutKey("m", "a", b"1")), moves=True))
    node.run(9.9)
    node.ask(Topology(term=2, leader_id="n3"))
    node.run(1)
    assert isinstance(answer.error, NoQuorum) and not node.proposed


def test_a_change_behind_a_full_window_is_overloaded_only_if_it_has_not_waited_through_an_election(monkeypatch):
    monkeypatch.setattr(proposals, "WINDOW", 1)
    node = Driven(leader="")
    node.commits = False
    node.ask(request(PutKey("m", "a", b"1"), 60.0))
    before = node.ask(request(PutKey("m", "b", b"1"), 3.0))
    node.run(2.9)
    node.ask(Topology(term=2, leader_id="n3"))
    after = node.ask(request(PutKey("m", "c", b"1"), 0.5))
    node.run(2)
    assert (type(before.error), type(after.error)) == (NoQuorum, Overloaded)


def test_the_command_of_a_client_blames_no_load_once_the_slow_leader_is_lost():
    node = Driven()
    node.ask(StateRead("progress", pack(()))).get(timeout=0)
    node.commits = False
    answer = node.ask(attrs.evolve(request(PutKey("m", "a", b"1")), moves=True))
    node.run(1)
    node.ask(Topology(term=1))
    node.held[0][1].fail(Overloaded("earlier writes took a second", reason="no_commit"))
    node.settle()
    node.run(10)
    assert isinstance(answer.error, NoQuorum)


@pytest.mark.parametrize(("after", "keys"), [(1, None), (2, ["c", "e"]), (4, ["e"]), (5, []), (6, None)])
def test_a_watch_continues_only_where_the_node_knows_all_later_changes(monkeypatch, after, keys):
    monkeypatch.setattr(watches, "MAX_WAITING", 3)
    node, receiver = Driven(), Receiver()
    node.ask(ClientsHeard({}))
    node.apply(*(PutKey("other" if key == "d" else "m", key, b"1") for key in "abcde"))
    node.ask(WatchMap("m", receiver, sliced=True, after=after))
    first = receiver.seen[0]
    assert (first.snapshot, [row[0] for row in first.changes]) == (keys is None, list("abce") if keys is None else keys)
