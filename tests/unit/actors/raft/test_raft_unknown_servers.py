"""Servers outside the configuration can't depose a live leader."""

from __future__ import annotations

import pytest

from coterie.actors.raft.node import RaftRole
from coterie.proto.raft_messages import (
    AppendRequest,
    AppendResponse,
    LogEntry,
    RpcError,
    TimeoutNowRequest,
    TimeoutNowResponse,
    VoteRequest,
)
from tests.support.cores.raft_cluster import Member, RaftCluster, header


def appends(sender: str, term: int, *entries: LogEntry) -> AppendRequest:
    return AppendRequest(header(sender), term, 0, 0, 0, entries or None)


@pytest.mark.parametrize("asked", ["n1", "n2"])
@pytest.mark.parametrize("ahead", [0, 1, 1000])
def test_append_request_of_a_stranger_is_refused_while_the_leader_is_alive(asked: str, ahead: int) -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    leader = cluster.bootstrap("n1")
    term, last, member = leader.core.term, cluster[asked].core.last_index, cluster[asked]
    answer = member.answer(appends("stranger", term + ahead, LogEntry(1, term + ahead, 0, b"x")), cluster.now)
    assert isinstance(answer, RpcError)
    assert (member.core.term, member.core.last_index, member.core.leader and member.core.leader.id) == (term, last, "n1")
    assert leader.core.role is RaftRole.LEADER
    assert sum(member.core.counters.get(name, 0) for name in ("append_requests_of_strangers", "second_leader_of_term")) == 1


@pytest.mark.parametrize("asked", ["n1", "n2"])
def test_a_stranger_that_claims_a_transfer_gets_no_vote_however_long_the_leader_has_led(asked: str) -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    term = cluster.bootstrap("n1").core.term
    cluster.pass_time(30)
    answer = cluster[asked].answer(VoteRequest(header("stranger"), term + 1, 1 << 40, term + 1, True), cluster.now)
    assert (answer.granted, cluster[asked].core.term, cluster.leaders()) == (False, term, ["n1"])


def test_unknown_leader_of_a_later_term_is_followed_once_the_old_one_is_silent() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    term = cluster.bootstrap("n1").core.term
    member = cluster["n2"]
    later = cluster.now + cluster.settings.heartbeat_timeout
    assert member.answer(AppendRequest(header("n9"), term + 1, 0, 0, 0, None), later) == AppendResponse(
        header("n2"), term + 1, member.core.last_index, success=True
    )
    assert member.core.leader is not None
    assert member.core.leader.id == "n9"


def test_server_without_a_configuration_follows_any_leader() -> None:
    cluster = RaftCluster("n1", "n2")
    new = RaftCluster("n5")["n5"]
    assert isinstance(new.answer(AppendRequest(header("n1"), 3, 0, 0, 0, None), cluster.now), AppendResponse)
    assert isinstance(new.answer(AppendRequest(header("n2"), 4, 0, 0, 0, None), cluster.now), AppendResponse)


@pytest.mark.parametrize("sender", ["stranger", "n3"])
def test_only_the_leader_can_transfer_leadership(sender: str) -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    term = cluster.bootstrap("n1").core.term
    member = cluster["n2"]
    assert member.answer(TimeoutNowRequest(header(sender)), cluster.now) == TimeoutNowResponse(header("n2"))
    assert (member.core.role, member.core.term) == (RaftRole.FOLLOWER, term)
    assert member.core.counters["timeout_now_ignored"] == 1
    member.answer(TimeoutNowRequest(header("n1")), cluster.now)
    assert (member.core.role, member.core.term) == (RaftRole.CANDIDATE, term + 1)


@pytest.mark.parametrize("behind", [0, 1, 5])
def test_server_of_another_cluster_refuses_entries_and_does_not_depose_the_leader(behind: int) -> None:
    """It was bootstrapped by mistake, or kept its old directory.

    Its log may match in index and term but hold other entries.
    """
    foreign = RaftCluster("n5")
    term = foreign.bootstrap("n5").core.term
    foreign.propose(b"theirs")
    foreign.settle()
    foreign.stop("n5")
    foreign.restart("n5")
    five = foreign["n5"]
    before = five.core.role, five.core.term, five.core.last_index, five.core.commit
    ours = LogEntry(before[2] + 1, term, 0, b"ours")
    answer = five.answer(AppendRequest(header("n1"), max(1, before[1] - behind), before[2], before[1], before[2] + 1, (ours,)), foreign.now)
    assert isinstance(answer, RpcError)
    assert answer.body is None
    assert (five.core.role, five.core.term, five.core.last_index, five.core.commit) == before


def test_single_voter_of_another_cluster_follows_no_stranger_before_its_election() -> None:
    foreign = RaftCluster("n5")
    foreign.bootstrap("n5")
    disk = foreign["n5"].disk
    just_started = Member("n5", foreign.settings, foreign.now, disk)
    assert just_started.core.role is RaftRole.FOLLOWER
    term, last = just_started.core.term, just_started.core.last_index
    answer = just_started.answer(AppendRequest(header("n1"), term + 1, last, term, last, None), foreign.now)
    assert isinstance(answer, RpcError)
    assert (just_started.core.term, just_started.core.leader) == (term, None)
