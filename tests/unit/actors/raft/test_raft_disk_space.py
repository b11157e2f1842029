"""Servers with full disks: votes, transfers and warnings."""

from __future__ import annotations

import pytest

from coterie.actors.raft.configurations import RemoveServer
from coterie.actors.raft.node import ProgressState
from coterie.actors.raft.ready import TransferFailed
from coterie.actors.raft.settings import Settings
from coterie.proto.raft_messages import FULL, LOW, AppendRequest
from tests.support.cores.raft_cluster import RaftCluster

COMMANDS = [b"1", b"2", b"3"]


@pytest.fixture
def three() -> RaftCluster:
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.bootstrap("n1")
    return cluster


def set_disk_space(cluster: RaftCluster, **disks: int) -> None:
    """Set the state of these disks. The leader learns it with the next responses."""
    for name, level in disks.items():
        cluster[name].core.set_room(level, 0 if level == FULL else 1 << 60, cluster.now)
    cluster.pass_time(0.3)


def test_full_follower_stores_nothing_votes_and_catches_up_later(three: RaftCluster) -> None:
    set_disk_space(three, n3=FULL)
    three.propose(*COMMANDS)
    three.pass_time(3.0)
    assert three["n2"].commands() == COMMANDS
    assert three["n3"].commands() == [] and three["n3"].disk.last_index < three["n2"].disk.last_index
    assert three.leaders() == ["n1"] and not three["n1"].core.silent(three.now)
    three.sent.clear()
    three.pass_time(3.0)
    assert not [send for _, send in three.sent if isinstance(send.request, AppendRequest) and send.request.entries], (
        "the leader must not send it entries"
    )

    three.stop("n1")
    three.pass_time(5.0)
    assert three.leaders() == ["n2"], "the full server must vote for it"

    set_disk_space(three, n3=0)
    three.pass_time(1.0)
    assert three["n3"].commands() == COMMANDS


def test_half_of_the_reserve_is_spent_when_a_quorum_lacks_it(three: RaftCluster) -> None:
    for name, left in (("n3", True), ("n2", False)):
        three[name].core.set_room(LOW, 1 << 20, three.now, spent=True)
        three.pass_time(0.3)
        assert three["n1"].core.has_half_reserve() is left


def test_follower_gets_a_snapshot_if_its_disk_stays_full(three: RaftCluster) -> None:
    """The entries that it cannot store may delete topics, and a snapshot does that first."""
    set_disk_space(three, n3=FULL)
    three.propose(*COMMANDS)
    three.pass_time(20.0)
    assert three["n3"].commands() == COMMANDS
    assert three["n1"].core.counters["snapshots_sent"] == 1
    three.pass_time(20.0)
    assert three["n1"].core.counters["snapshots_sent"] == 1, "it lacks no entries"


def test_full_follower_refuses_entries_of_a_leader_that_does_not_know_of_it(three: RaftCluster) -> None:
    three["n3"].core.set_room(FULL, 0, three.now)
    three.propose(*COMMANDS)  # the leader doesn't know of the full disk yet, like one of an older version
    three.pass_time(0.1)
    assert three["n2"].commands() == COMMANDS
    assert three["n3"].disk.last_index < three["n2"].disk.last_index
    assert three["n3"].core.counters["entries_refused_for_room"] == 1


def fill_buffers(cluster: RaftCluster, *names: str) -> None:
    """Report full disks whose logs have room for 1,000 bytes."""
    for name in names:
        cluster[name].core.set_room(FULL, 0, cluster.now, overflow=1000)
    cluster.pass_time(0.3)


def test_full_followers_store_what_the_quorum_needs_within_their_overflow(three: RaftCluster) -> None:
    fill_buffers(three, "n2", "n3")
    three.pass_time(20.0)
    stored = [b"deletes a topic", bytes(1000)]
    for command in (*stored, b"too much"):
        three.propose(command)
        fill_buffers(three, "n2", "n3")
    three.pass_time(10.0)
    assert three["n2"].commands() == three["n3"].commands() == stored
    assert three["n2"].core.counters["entries_refused_for_room"] <= 11, "the leader tries once a second"
    assert not three["n1"].core.counters["snapshots_sent"], "it would have nothing that they lack"


def test_full_follower_keeps_its_overflow_while_the_others_form_a_quorum(three: RaftCluster) -> None:
    three["n3"].core.set_room(FULL, 0, three.now, overflow=1000)
    for command in COMMANDS:  # the leader learns of the full disk after the first
        three.propose(command)
        three.pass_time(0.6)
    assert three["n2"].commands() == COMMANDS and three["n3"].commands() == []
    fill_buffers(three, "n2")
    three.propose(b"deletes a topic")
    three.pass_time(1.0)
    assert three["n2"].commands() == three["n3"].commands() == [*COMMANDS, b"deletes a topic"]


def test_full_follower_stores_a_deletion_if_the_voter_with_room_hangs(three: RaftCluster) -> None:
    fill_buffers(three, "n3")
    three["n2"].stuck = True
    three.propose(b"deletes a topic")
    three.pass_time(6.0)
    assert three["n1"].commands() == three["n3"].commands() == [b"deletes a topic"]


def test_leader_reports_too_little_space_when_less_than_a_quorum_has_some(three: RaftCluster) -> None:
    leader = three["n1"].core
    assert not leader.short_of_room(three.now)
    set_disk_space(three, n2=LOW)
    assert not leader.short_of_room(three.now), "two of three have space"
    set_disk_space(three, n3=LOW)
    assert leader.short_of_room(three.now) == {"n2", "n3"}
    three.propose(b"deletes a topic")
    three.pass_time(0.1)
    assert three["n2"].commands() == three["n3"].commands() == [b"deletes a topic"], "the reserve can still be used"
    set_disk_space(three, n3=0)
    assert not leader.short_of_room(three.now)
    three.stop("n3")
    assert leader.short_of_room(three.now) == {"n2"}, "an unreachable server offers no space"


def test_hung_voter_offers_no_space_after_five_seconds(three: RaftCluster) -> None:
    leader = three["n1"].core
    three["n3"].core.set_room(LOW, 1 << 20, three.now, spent=True)
    three["n2"].stuck = True
    three.pass_time(4.0)
    assert not leader.short_of_room(three.now) and leader.has_half_reserve(), "a short stall must not fail new work"
    three.pass_time(2.0)
    assert leader.short_of_room(three.now) == {"n3"} and not leader.has_half_reserve()


def test_leaders_own_pause_does_not_make_a_voter_count_as_hung(three: RaftCluster) -> None:
    set_disk_space(three, n3=LOW)
    leader = three["n1"].core
    assert not leader.short_of_room(three.now + 6.0) and leader.has_half_reserve()


def test_voter_hangs_from_the_first_request_after_the_leaders_pause() -> None:
    cluster = RaftCluster("n1", "n2", "n3", settings=Settings(heartbeat_timeout=4.0, election_timeout=4.0, lease_timeout=4.0))
    leader = cluster.bootstrap("n1").core
    set_disk_space(cluster, n3=LOW)
    cluster.now += 3.0
    cluster["n2"].stuck = True
    cluster.pass_time(4.5)
    assert cluster.leaders() == ["n1"] and not leader.short_of_room(cluster.now)
    cluster.pass_time(1.5)
    assert leader.short_of_room(cluster.now) == {"n3"}


@pytest.mark.parametrize("new_leader", [False, True])
def test_voter_that_returns_hung_still_offers_no_space(three: RaftCluster, new_leader: bool) -> None:
    three.stop("n2")
    if new_leader:
        three["n1"].core.transfer("n3", three.now)
        three.pass_time(1.0)
    assert three.leaders() == ["n3" if new_leader else "n1"]
    low = "n1" if new_leader else "n3"
    set_disk_space(three, **{low: LOW})
    three.pass_time(6.0)
    three["n2"].stuck = True
    three.gone.remove("n2")
    three.pass_time(0.3)
    assert three.leader().core.short_of_room(three.now) == {low}
    three["n2"].stuck = False
    three.reconnect((three.leader().name, "n2"))
    assert not three.leader().core.short_of_room(three.now)


def test_leader_that_removes_itself_does_not_count_its_own_reserve(three: RaftCluster) -> None:
    leader = three["n1"].core
    three["n3"].core.set_room(LOW, 1 << 20, three.now, spent=True)
    three.pass_time(0.3)
    assert leader.has_half_reserve()
    leader.change(RemoveServer("n1"), None, three.now)
    assert not leader.has_half_reserve()


def test_leader_below_its_reserve_passes_over_a_hung_voter(three: RaftCluster) -> None:
    three["n2"].stuck = True
    three.pass_time(1.0)
    set_disk_space(three, n1=LOW)
    assert three.leaders() == ["n3"]


def test_leader_with_a_full_disk_transfers_to_a_server_with_space(three: RaftCluster) -> None:
    set_disk_space(three, n2=LOW)
    set_disk_space(three, n1=LOW)
    three.pass_time(1.0)
    assert three.leaders() == ["n3"]
    set_disk_space(three, n3=LOW)
    three.pass_time(30.0)
    set_disk_space(three, n3=LOW)
    assert three.leaders() == ["n3"], "no other server has more space, so it stays leader"
    assert not [event for member in three.members.values() for event in member.events if isinstance(event, TransferFailed)]


def test_follower_that_needs_a_snapshot_does_not_block_compaction(three: RaftCluster) -> None:
    three.stop("n3")
    three.propose(*COMMANDS)
    leader = three["n1"]
    leader.disk.compact(leader.core.applied)
    three._send_snapshot = lambda member, wish: member.core.snapshot_sent(wish.peer, wish.token, 0, None, three.now)  # type: ignore[method-assign]
    three.restart("n3")
    three.pass_time(1.0)
    assert [peer.id for peer in leader.core.followers.values() if peer.state is ProgressState.SNAPSHOT] == ["n3"]
    assert leader.core.followers_have() == leader.core.last_index
