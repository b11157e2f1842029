"""Reads by read index (ReadIndex) and by lease."""

from random import Random

import pytest

from coterie.actors.raft import refusals
from coterie.actors.raft.core import RaftCore
from coterie.actors.raft.node import RaftRole
from coterie.actors.raft.settings import CLOCK_MARGIN, Settings
from coterie.proto.raft_messages import TimeoutNowRequest, VoteRequest
from tests.support.cores.raft_cluster import Member, RaftCluster, header, server


def heartbeats(member: Member) -> list[str]:
    """Return the peers to which requests without entries are waiting."""
    return [send.peer for send in member.outgoing if not send.request.entries]


def test_read_is_confirmed_by_responses_to_later_requests():
    cluster = RaftCluster("n1", "n2", "n3")
    leader = cluster.bootstrap("n1")
    assert leader.read("r", cluster.now) is None, "earlier responses must not count"
    cluster.settle()
    assert leader.answer_to("r") == leader.core.commit
    assert leader.read("s", cluster.now) is None, "each read needs new responses"


def test_one_round_serves_all_waiting_reads():
    cluster = RaftCluster("n1", "n2", "n3")
    leader = cluster.bootstrap("n1")
    before = len(cluster.sent)
    for number in range(1000):
        leader.core.read_index(number, cluster.now)
    leader.drain()
    assert heartbeats(leader) == ["n2", "n3"]
    for number in range(1000, 2000):
        leader.core.read_index(number, cluster.now)
        leader.drain()
    assert heartbeats(leader) == ["n2", "n3"], "only one round at a time"
    cluster.settle()
    assert [read.context for read in leader.confirmed] == list(range(2000))
    assert leader.core.counters["read_rounds"] == 2
    assert leader.core.counters["reads_by_round"] == 2000
    assert len(cluster.sent) - before == 4


def test_entries_that_are_sent_anyway_replace_the_heartbeats_of_a_read():
    cluster = RaftCluster("n1", "n2", "n3")
    leader = cluster.bootstrap("n1")
    leader.core.read_index("r", cluster.now)
    leader.core.propose([b"a"], [None], cluster.now)
    leader.drain()
    assert heartbeats(leader) == []
    index = leader.core.commit
    cluster.settle()
    assert leader.answer_to("r") == index, "the commit index at the start of the round"


def test_one_of_two_followers_confirms_a_read():
    cluster = RaftCluster("n1", "n2", "n3")
    leader = cluster.bootstrap("n1")
    cluster.stop("n3")
    assert leader.read("r", cluster.now) is None
    cluster.settle()
    assert leader.answer_to("r")


def test_single_leader_answers_reads_at_once():
    cluster = RaftCluster("n1")
    assert cluster.bootstrap("n1").read("r", cluster.now + 1)


def test_partitioned_leader_never_confirms_a_read_and_reports_it():
    cluster = RaftCluster("n1", "n2", "n3")
    old = cluster.bootstrap("n1")
    cluster.cut_off = {"n1"}
    old.read("r", cluster.now)
    cluster.settle()
    assert old.confirmed == []
    cluster.pass_time(5)
    assert set(cluster.leaders()) <= {"n2", "n3"}
    assert old.unconfirmed == ["r"]
    cluster.cut_off = set()
    cluster.pass_time(2)
    with pytest.raises(refusals.NotLeading):
        old.core.read_index("s", cluster.now)
    assert old.confirmed == []


def test_deposed_leader_that_was_paused_does_not_confirm_reads():
    """It resumes long after its lease, and gets reads before its first tick."""
    cluster = RaftCluster("n1", "n2", "n3")
    old = cluster.bootstrap("n1")
    later = cluster.now + 30
    assert old.read("r", later) is None
    assert old.read("s", later, lease=True) is None


def test_core_lists_the_waiting_reads():
    cluster = RaftCluster("n1", "n2", "n3")
    leader = cluster.bootstrap("n1")
    leader.read("r", cluster.now)
    leader.read("s", cluster.now)
    assert leader.core.reading() == ["r", "s"]


# -- reads by lease -----------------------------------------------------------------------------------------------------------------------


def test_read_lease_is_shorter_than_any_election_timeout():
    for settings in (
        Settings(),
        Settings(disconnect_grace=5.0),
        Settings(heartbeat_timeout=0.1, lease_timeout=0.1),
        Settings(heartbeat_timeout=0.6, lease_timeout=0.01),
    ):
        shortest = min(settings.disconnect_grace, settings.heartbeat_timeout)
        assert settings.read_lease <= shortest * (1 - CLOCK_MARGIN)
        assert settings.read_lease < settings.lease_timeout
        assert settings.voters_hold <= shortest


def test_lease_counts_from_the_time_when_the_answered_request_was_sent():
    cluster = RaftCluster("n1", "n2", "n3")
    leader = cluster.bootstrap("n1")
    leader.read("r", cluster.now)  # the followers answer what is sent now
    cluster.settle()
    sent = cluster.now
    assert leader.read("s", sent + cluster.settings.read_lease - 0.001, lease=True) == leader.core.commit
    assert leader.core.counters["reads_by_lease"] == 1
    assert leader.read("t", sent + cluster.settings.read_lease, lease=True) is None, "an expired lease needs a round"
    cluster.settle()
    assert leader.answer_to("t") == leader.core.commit
    assert leader.core.counters["read_rounds"] == 2


def test_follower_that_never_answered_does_not_extend_the_lease():
    """A new leader or voter counts as contacted, but not for reads."""
    cluster = RaftCluster("n1", "n2", "n3")
    leader = cluster.bootstrap("n1")
    node = leader.core
    for progress in node.followers.values():
        progress.contact, progress.answered = cluster.now, float("-inf")
    leader.core.tick(cluster.now)
    assert leader.core.role is RaftRole.LEADER, "it must not step down yet"
    assert leader.read("r", cluster.now, lease=True) is None


def test_leader_does_not_use_its_lease_after_offering_a_transfer():
    cluster = RaftCluster("n1", "n2", "n3")
    leader = cluster.bootstrap("n1")
    cluster.allowed["n1", "n2"] = 0
    leader.core.transfer("n2", cluster.now)
    cluster.settle()
    assert leader.read("r", cluster.now, lease=True) is None
    cluster.settle()
    assert leader.answer_to("r"), "n3 confirms the round"
    cluster.allowed = {}
    cluster.reconnect(("n1", "n2"))
    cluster.pass_time(3)
    assert leader.core.role is RaftRole.LEADER and not leader.core.transferring
    assert leader.read("s", cluster.now, lease=True) is None, "the offer may still arrive"


def restarted(cluster: RaftCluster, name: str) -> RaftCore:
    """Return the server's core as a new process creates it now, from its disk alone."""
    disk = cluster[name].disk
    return RaftCore(server(name), cluster.settings, disk, 0, cluster.now, Random(1))


def test_restarted_server_refuses_votes_for_the_lease_time():
    """It doesn't know when its earlier process last answered a leader."""
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.bootstrap("n1")
    log = cluster["n2"].disk
    core = restarted(cluster, "n2")
    for since, granted in ((0.0, False), (cluster.settings.read_lease, False), (cluster.settings.voters_hold, True)):
        core.request("vote", VoteRequest(header("n3"), 9, log.last_index, log.last_term), cluster.now + since)
        ready = core.ready()
        assert ready is not None and ready.replies[0][1].granted is granted, since


def test_server_without_raft_state_votes_immediately():
    new = RaftCluster("n1")["n1"]
    assert new.answer(VoteRequest(header("n2"), 1, 1, 1), 100.0).granted


def test_lease_reads_are_never_stale_after_a_voter_restarts():
    """Only n2 responds to n1. It restarts, and n3 asks it for a vote."""
    cluster = RaftCluster("n1", "n2", "n3")
    old = cluster.bootstrap("n1")
    cluster.allowed = {("n1", "n3"): 0, ("n3", "n1"): 0}
    cluster.pass_time(3)
    assert cluster.leaders() == ["n1"]
    old.read("answered by n2", cluster.now)
    cluster.settle()
    answered = cluster.now
    cluster.stop("n2")
    cluster.allowed["n1", "n2"] = 0
    cluster.now += 0.035
    cluster.restart("n2")
    three = cluster["n3"].core
    while cluster.now < answered + cluster.settings.read_lease:
        three.tick(three.deadline())  # it asks repeatedly
        cluster.settle()
        assert three.role is not RaftRole.LEADER, "another server leads during the lease of n1"
        cluster.now += 0.001
    assert old.read("late", cluster.now, lease=True) is None


def test_transfer_offer_of_an_earlier_term_is_ignored():
    """n1 offered a transfer to n2 in an earlier term and leads again.

    Its current lease doesn't account for that offer.
    """
    cluster = RaftCluster("n1", "n2", "n3")
    leader = cluster.bootstrap("n1")
    leader.core.transfer("n2", cluster.now)
    leader.drain()
    (offer,) = [send.request for send in leader.outgoing if isinstance(send.request, TimeoutNowRequest)]
    leader.outgoing = []
    cluster.cut_off = {"n1"}
    cluster.pass_time(4)
    cluster.cut_off = set()
    cluster.pass_time(1)
    cluster.leader().core.transfer("n1", cluster.now)
    cluster.settle()
    cluster.pass_time(0.3)
    assert cluster.leaders() == ["n1"]
    leader.read("answered by all", cluster.now)
    cluster.settle()
    cluster.cut_off = {"n1"}
    cluster["n2"].answer(offer, cluster.now + 0.02)
    cluster.settle()
    assert cluster["n2"].core.role is RaftRole.FOLLOWER
    assert cluster["n2"].core.counters["timeout_now_ignored"] == 1
    assert leader.read("by lease", cluster.now + 0.04, lease=True) == leader.core.commit


def test_transfer_offer_without_a_term_is_accepted_only_from_the_current_leader():
    """hashicorp/raft sends no term.

    A server without a leader might depose an unknown one whose lease is valid.
    """
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.bootstrap("n1")
    two = cluster["n2"]
    cluster.cut_off = {"n2"}
    cluster.pass_time(5)
    assert two.core.leader is None
    two.answer(TimeoutNowRequest(header("n3")), cluster.now)
    assert two.core.role is not RaftRole.CANDIDATE
    cluster.cut_off = set()
    cluster.pass_time(1)
    two.answer(TimeoutNowRequest(header("n1")), cluster.now)
    assert two.core.role is RaftRole.CANDIDATE


def test_peer_is_silent_after_a_disconnect_or_a_lease_without_responses():
    cluster = RaftCluster("n1", "n2", "n3")
    leader = cluster.bootstrap("n1").core
    assert leader.silent(cluster.now) == frozenset()
    cluster.stop("n3")
    assert leader.silent(cluster.now) == {"n3"}
    cluster["n2"].stuck = True
    cluster.pass_time(cluster.settings.lease_timeout - 0.15)
    assert leader.silent(cluster.now) == {"n3"}
    assert leader.silent(cluster.now + 0.2) == {"n2", "n3"}
    cluster.restart("n3")
    cluster.pass_time(0.1)
    assert leader.silent(cluster.now) == {"n2"}
    assert cluster["n3"].core.silent(cluster.now) == frozenset(), "a follower gets no responses, so it can't tell"


def test_peer_is_not_silent_for_the_time_in_which_the_leader_waited_for_its_own_disk():
    cluster = RaftCluster("n1", "n2", "n3")
    leader = cluster.bootstrap("n1").core
    lease, began = cluster.settings.lease_timeout, cluster.now
    leader.stood_still(began, began + 2 * lease)
    assert leader.silent(began + 2.5 * lease) == frozenset()
    leader.stood_still(began + 2.5 * lease, began + 4 * lease)
    assert leader.silent(began + 4 * lease) == {"n2", "n3"}, "a second wait is no excuse"
