"""Known failures of Raft systems that the Raft core must prevent.

The docstrings name the threads.
"""

import pytest

from coterie.actors.raft.configurations import AddVoter, RemoveServer
from coterie.actors.raft.log import MemoryLog
from coterie.actors.raft.node import RaftRole
from coterie.actors.raft.ready import BecameLeader, LeaderKnown, LostLeadership, SnapshotToken
from coterie.actors.raft.refusals import NotLeading
from coterie.actors.raft.settings import Settings
from coterie.actors.raft.snapshot_manager import SnapshotManager
from coterie.proto.raft_messages import COMMAND, AppendResponse, LogEntry, VoteRequest
from coterie.transport.logs import Log
from tests.sim.bugs import planted
from tests.sim.disk import SimDisk
from tests.sim.kernel import InvariantViolated
from tests.sim.raft_world import run
from tests.support.cores.raft_cluster import Member, RaftCluster, header


def test_a_leader_with_a_frozen_disk_loses_its_leadership() -> None:
    """hashicorp/raft 503, 612, 614, 666.

    etcd 13527, 15247: heartbeats continue while nothing commits.
    """
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    one.stuck = True
    cluster.propose(b"a")
    # Memory and network still work, and followers could commit without the leader's disk, so clients have no result yet.
    cluster.pass_time(2 * cluster.settings.election_timeout)
    assert one.core.role is not RaftRole.LEADER
    cluster.pass_time(6)
    assert one.core.role is RaftRole.FOLLOWER, "a server that cannot store does not campaign"
    assert cluster.leaders() in (["n2"], ["n3"])


def test_a_late_reply_from_an_earlier_membership_changes_nothing() -> None:
    """etcd-io/raft 349: a late response after a removal.

    The server was removed, lost its log, and was added again, over one connection in one term.
    """
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    one.core.propose([b"a"] * 5, [None] * 5, cluster.now)
    one.drain()
    late = next(send for send in one.outgoing if send.peer == "n3")
    cluster.settle()
    one.core.change(RemoveServer("n3"), None, cluster.now)
    cluster.settle()
    cluster.members["n3"] = Member("n3", cluster.settings, cluster.now, SimDisk())
    cluster.cut_off = {"n3"}
    one.core.change(AddVoter("n3", "n3:9520"), None, cluster.now)
    cluster.settle()
    one.core.response("n3", late.token, AppendResponse(header("n3"), one.core.term, 0, success=True), cluster.now)
    assert [view.match for view in one.core.followers.values() if view.id == "n3"] == [0]
    assert one.core.counters["late_answers"] >= 1


def test_a_removed_server_does_not_disturb_the_cluster() -> None:
    """hashicorp/raft 524.

    The removed server never got the entry that removes it, and campaigns for ever.
    """
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    cluster.cut_off = {"n3"}
    one.core.change(RemoveServer("n3"), None, cluster.now)
    cluster.pass_time(5)
    cluster.cut_off = set()
    cluster.pass_time(10)
    assert cluster["n3"].core.configuration.is_voter("n3"), "it still considers itself a voter"
    assert cluster.leaders() == ["n1"]
    assert one.core.term == 2
    last = cluster["n2"].core.last_index
    assert not cluster["n2"].answer(VoteRequest(header("n3"), 99, last, 2), cluster.now).granted
    assert cluster["n2"].core.term == 2


@pytest.mark.parametrize("how", ["cut off", "stopped"])
def test_a_returning_node_does_not_depose_the_leader(how: str) -> None:
    """consul 1782, 2837: pre-vote and lease prevent a new term."""
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    if how == "cut off":
        cluster.cut_off = {"n3"}
    else:
        cluster.stop("n3")
    cluster.propose(b"a")
    cluster.pass_time(20)
    if how == "cut off":
        cluster.cut_off = set()
    else:
        cluster.restart("n3")
    cluster.pass_time(5)
    assert cluster.leaders() == ["n1"]
    assert one.core.term == cluster["n3"].core.term == 2
    assert cluster["n3"].commands() == [b"a"]
    assert not any(isinstance(event, LostLeadership) for event in one.events)


@pytest.mark.parametrize("how", ["cut off", "stopped"])
@pytest.mark.parametrize("dead", ["n1", "n2", "n3"])
def test_two_live_servers_of_three_elect_a_leader(dead: str, how: str) -> None:
    """hashicorp/raft 606: a server refuses its pre-vote to the only possible leader."""
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.bootstrap("n1")
    if how == "cut off":
        cluster.cut_off = {dead}
    else:
        cluster.stop(dead)
    cluster.pass_time(2.5)
    alive = [name for name in cluster.leaders() if name != dead]
    assert len(alive) == 1
    cluster[alive[0]].core.propose([b"a"], [None], cluster.now)
    cluster.settle()
    assert cluster[alive[0]].commands() == [b"a"]


def test_each_leadership_is_reported_once_in_order_with_its_term() -> None:
    """nomad 6977, 10437: the leadership changes faster than the application notices."""
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    for target in ("n2", "n1", "n3", "n1"):
        cluster.leader().core.transfer(target, cluster.now)
        cluster.settle()
    reported = [event for event in one.events if isinstance(event, (BecameLeader, LostLeadership))]
    assert [(type(event), event.term) for event in reported] == [
        (BecameLeader, 2),
        (LostLeadership, 2),
        (BecameLeader, 4),
        (LostLeadership, 4),
        (BecameLeader, 6),
    ]
    terms = [event.term for event in cluster["n2"].events if isinstance(event, LeaderKnown)]
    assert terms == sorted(terms)


@pytest.mark.parametrize("bug", ["vote_not_persisted", "acknowledged_before_durable", "own_copy_counts_unstored"])
def test_term_and_vote_and_log_are_durable_before_other_servers_learn_of_them(bug: str) -> None:
    """PySyncObj 84, 202; Jepsen on NATS 2.12.1.

    A crash before the sync loses nothing acknowledged.
    """
    for seed in range(3):
        run(seed)
    with planted(bug), pytest.raises(InvariantViolated):
        for seed in range(30):
            run(seed)


def test_one_dead_server_does_not_delay_the_others() -> None:
    """Jepsen on TigerBeetle 0.16.11.

    hashicorp/raft 541: commands commit without it in one round, and its window does not grow.
    """
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    cluster.cut_off = {"n3"}
    for number in range(300):
        one.core.propose([b"%d" % number], [None], cluster.now)
        cluster.settle()
    assert len(one.commands()) == 300
    dead = next(view for view in one.core.followers.values() if view.id == "n3")
    assert dead.inflight <= cluster.settings.max_inflight


def test_a_deposed_leader_does_not_act_when_it_returns() -> None:
    """etcd 15247: it reports its own proposals as abandoned."""
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    cluster.cut_off = {"n1"}
    one.core.propose([b"lost"], ["lost"], cluster.now)
    cluster.pass_time(4)
    (name,) = [name for name in cluster.leaders() if name != "n1"]
    cluster[name].core.propose([b"kept"], [None], cluster.now)
    cluster.settle()
    cluster.cut_off = set()
    cluster.pass_time(2)
    assert one.abandoned == ["lost"]
    assert {member.name: member.commands() for member in cluster.alive()} == {name: [b"kept"] for name in cluster.members}


def test_a_deposed_leader_never_confirms_a_stale_read() -> None:
    """Jepsen on etcd and Consul 2014, on Redis-Raft 2020.

    A quorum must confirm the leader after the read began.
    """
    cluster = RaftCluster("n1", "n2", "n3")
    old = cluster.bootstrap("n1")
    assert old.read("before", cluster.now) is None, "earlier responses do not confirm the read"
    old.outgoing.clear()
    cluster.cut_off = {"n1"}
    cluster.settle()
    assert old.read("cut off", cluster.now + 0.001, lease=True), "its lease is still valid, so there is no other leader"
    assert old.read("late", cluster.now + 60, lease=True) is None, "the leader was paused, and its lease has expired"
    old.core.now = cluster.now
    cluster.pass_time(4)
    assert old.unconfirmed == ["before", "late"]
    (name,) = [name for name in cluster.leaders() if name != "n1"]
    cluster[name].core.propose([b"new"], [None], cluster.now)
    cluster.settle()
    for lease in (False, True):
        with pytest.raises(NotLeading):
            old.core.read_index("at last", cluster.now, lease)
    new = cluster[name]
    assert new.read("new", cluster.now) is None
    cluster.settle()
    assert new.answer_to("new") == new.core.last_index


def test_a_failed_snapshot_is_not_repeated_in_a_loop_and_the_log_keeps_the_entries_after_it() -> None:
    """hashicorp/raft 212, consul 9609.

    The log is truncated before the snapshot is installed, so the follower always needs another one.
    """
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    cluster.stop("n3")
    cluster.propose(b"a", b"b")
    cluster.pass_time(0.1)
    one.disk.compact(one.core.applied)
    cluster.allowed["n1", "n3"] = 1  # everything after the first probe is lost
    cluster.restart("n3")
    cluster.pass_time(20)
    assert 2 <= one.core.counters["snapshots_failed"] <= 7, "the pause between attempts grows"
    cluster.allowed = {}
    cluster.reconnect(("n1", "n3"))
    cluster.pass_time(2)
    assert cluster["n3"].commands() == [b"a", b"b"]

    log, reported = MemoryLog(), []
    log.append([LogEntry(index, 1, COMMAND, b"x") for index in range(1, 1001)])
    manager = SnapshotManager(
        "n1", log, Settings(trailing_entries=10), None, lambda _: None, reported.append, lambda future, then: None, Log("test"), None
    )
    manager._compaction.appended(1000, 1000)
    manager._outgoing._latest["n3"] = SnapshotToken(1, 1)
    manager._compaction.allowed(1000, 1000)
    manager._step_at = 0.0
    assert manager.compact(5.0) == 6.0
    assert log.first_index == 1, "the log keeps the entries after the running snapshot"
    manager._outgoing._latest.clear()
    manager.compact(7.0)
    assert log.first_index == 991
