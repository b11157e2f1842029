"""Elections: candidates, votes, leases and transfers."""

import pytest

from coterie import Config
from coterie.actors.raft import refusals
from coterie.actors.raft.node import RaftRole
from coterie.actors.raft.ready import BecameLeader, ElectionEnded, ElectionStarted, LeaderKnown, LostLeadership, Send, TransferFailed
from coterie.actors.raft.settings import Settings
from coterie.proto.raft_messages import (
    COMMAND,
    AppendRequest,
    AppendResponse,
    Configuration,
    Header,
    LogEntry,
    PreVoteRequest,
    PreVoteResponse,
    RpcError,
    TimeoutNowRequest,
    TimeoutNowResponse,
    VoteRequest,
    VoteResponse,
)
from tests.support.cores.raft_cluster import RaftCluster, header, server


def test_single_server_elects_itself_and_commits_when_stored() -> None:
    cluster = RaftCluster("n1")
    one = cluster["n1"]
    one.core.bootstrap(cluster.configuration, cluster.now)
    one.core.tick(cluster.now)
    cluster.settle()
    assert (one.core.role, one.core.term) == (RaftRole.LEADER, 2)
    one.stuck = True
    cluster.propose(b"a")
    assert one.commands() == []
    one.stuck = False
    cluster.settle()
    assert one.commands() == [b"a"]
    assert one.contexts[-1] == b"a"


def test_own_vote_counts_only_after_it_is_on_disk() -> None:
    cluster = RaftCluster("n1")
    one = cluster["n1"]
    one.core.bootstrap(cluster.configuration, cluster.now)
    one.stuck = True
    one.core.tick(cluster.now)
    cluster.settle()
    assert one.core.role is RaftRole.CANDIDATE
    one.stuck = False
    cluster.settle()
    assert one.core.role is RaftRole.LEADER


def test_election_emits_its_events_in_order() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    kinds = [type(event) for event in one.events]
    story = [ElectionStarted, ElectionEnded, ElectionStarted, ElectionEnded, LeaderKnown, BecameLeader]
    assert [kind for kind in kinds if kind in story] == story
    assert cluster["n2"].events[-1] == LeaderKnown(2, server("n1")) or LeaderKnown(2, server("n1")) in cluster["n2"].events


def test_next_leader_is_elected_within_a_second_of_a_crash() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.bootstrap("n1")
    died = cluster.now
    cluster.stop("n1")
    while not cluster.leaders():
        cluster.pass_time(0.02)
    assert cluster.now - died < 0.4


def test_two_servers_that_campaign_at_the_same_moment_do_not_split_the_votes() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.bootstrap("n1")
    cluster.cut_off = {"n1"}
    cluster.now = max(cluster[name].core.election_deadline for name in ("n2", "n3"))
    for name in ("n2", "n3"):
        cluster[name].core.tick(cluster.now)
    cluster.settle()
    assert len([leader for leader in cluster.leaders() if leader != "n1"]) == 1


def test_broken_connection_alone_deposes_no_leader() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.bootstrap("n1")
    term = cluster["n1"].core.term
    for name in ("n2", "n3"):
        cluster[name].core.disconnected("n1", cluster.now)
        cluster[name].core.connected("n1", cluster.now)
    cluster.pass_time(3)
    assert cluster.leaders() == ["n1"]
    assert cluster["n1"].core.term == term


def test_vote_is_repeated_only_for_the_same_candidate() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster["n1"]
    one.core.bootstrap(cluster.configuration, cluster.now)
    ask = VoteRequest(header("n2"), 5, 10, 1)
    assert one.answer(ask, cluster.now) == VoteResponse(one.core.header, 5, True)
    assert one.answer(ask, cluster.now).granted
    assert not one.answer(VoteRequest(header("n3"), 5, 10, 1), cluster.now).granted
    assert one.disk.hard.voted_for == "n2"


def test_server_without_an_id_is_identified_by_its_address() -> None:
    cluster = RaftCluster("n1", "n2")
    one = cluster["n1"]
    one.core.bootstrap(cluster.configuration, cluster.now)
    assert one.answer(VoteRequest(Header("", "n2:9520"), 5, 10, 1), cluster.now).granted
    assert one.disk.hard.voted_for == "n2"


def test_candidate_with_a_shorter_log_gets_no_vote_but_its_term_counts() -> None:
    cluster = RaftCluster("n1", "n2")
    one = cluster["n1"]
    one.core.bootstrap(cluster.configuration, cluster.now)
    assert one.answer(VoteRequest(header("n2"), 9, 0, 0), cluster.now) == VoteResponse(header("n1"), 9, False)
    assert one.core.term == 9


def test_candidate_with_a_shorter_log_does_not_delay_a_better_one() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.bootstrap("n1")
    cluster.stop("n1")
    cluster.stop("n3")
    voter = cluster["n2"]
    for _ in range(30):  # 3 s, longer than any election timeout
        cluster.pass_time(0.1)
        voter.core.request("vote", VoteRequest(header("n3"), voter.core.term + 1, 0, 0), cluster.now)
        cluster.settle()
    assert any(isinstance(event, ElectionStarted) for event in voter.events)


def test_server_outside_the_configuration_gets_no_vote() -> None:
    cluster = RaftCluster("n1", "n2")
    one = cluster["n1"]
    one.core.bootstrap(cluster.configuration, cluster.now)
    assert one.answer(VoteRequest(header("n9"), 9, 99, 9), cluster.now) == VoteResponse(header("n1"), 1, False)
    assert one.answer(PreVoteRequest(header("n9"), 9, 99, 9), cluster.now) == PreVoteResponse(header("n1"), 1, False)
    assert one.core.term == 1


@pytest.mark.parametrize("known", ["not at all", "as a nonvoter"])
def test_outdated_configuration_does_not_block_an_election_forever(known: str) -> None:
    """n1 missed the entry that made n2 a voter, and n2 needs n1's vote.

    Found by the simulator.
    """
    cluster = RaftCluster("n1", "n3", nonvoters=("n2",) if known == "as a nonvoter" else ())
    one = cluster["n1"]
    one.core.bootstrap(cluster.configuration, cluster.now)
    one.drain()
    ask = PreVoteRequest(header("n2"), 9, 31, 2)
    assert not one.answer(ask, cluster.now + 3.9).granted
    assert one.answer(ask, cluster.now + 4.1).granted
    assert one.answer(VoteRequest(header("n2"), 9, 31, 2), cluster.now + 4.1).granted
    assert not one.answer(PreVoteRequest(header("n4"), 10, 0, 0), cluster.now + 4.1).granted, "its log is behind, so it was removed"


def test_server_without_a_configuration_votes_for_anybody() -> None:
    cluster = RaftCluster("n1")
    assert cluster["n1"].answer(VoteRequest(header("n9"), 9, 0, 0), cluster.now).granted


def test_votes_are_refused_while_the_leader_is_alive_except_for_a_transfer() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.bootstrap("n1")
    two, last = cluster["n2"], cluster["n2"].core.last_index
    assert not two.answer(VoteRequest(header("n3"), 9, last, 2), cluster.now).granted
    assert not two.answer(PreVoteRequest(header("n3"), 9, last, 2), cluster.now).granted
    assert two.core.term == 2
    assert two.answer(VoteRequest(header("n3"), 9, last, 2, leadership_transfer=True), cluster.now).granted


def test_pre_vote_has_the_requested_term_and_changes_no_state() -> None:
    cluster = RaftCluster("n1", "n2")
    one = cluster["n1"]
    one.core.bootstrap(cluster.configuration, cluster.now)
    assert one.answer(PreVoteRequest(header("n2"), 7, 1, 1), cluster.now) == PreVoteResponse(header("n1"), 7, True)
    assert (one.core.term, one.disk.hard.voted_for) == (1, "")


@pytest.mark.parametrize(("answer", "goes_on"), [(RpcError("rpc: unexpected command: 4"), True), (RpcError("other"), False), (None, False)])
def test_peer_without_pre_vote_support_counts_as_willing(answer: RpcError | None, goes_on: bool) -> None:
    cluster = RaftCluster("n1", "n2")
    one = cluster["n1"]
    one.core.bootstrap(cluster.configuration, cluster.now)
    one.drain()
    one.core.connected("n2", cluster.now)
    one.core.tick(cluster.now + 5)
    one.drain()
    (send,) = one.outgoing
    one.core.response("n2", send.token, answer, cluster.now + 5)
    assert (one.core.role is RaftRole.CANDIDATE) == goes_on


def test_closed_connection_is_no_pre_vote_if_the_peer_has_answered_one() -> None:
    cluster = RaftCluster("n1", "n2")
    one, now = cluster["n1"], cluster.now + 5
    one.core.bootstrap(cluster.configuration, cluster.now)
    one.drain()

    def answer(response: VoteResponse | PreVoteResponse | None) -> None:
        one.drain()
        one.core.response("n2", one.outgoing.pop().token, response, now)

    one.core.tick(now)
    for _ in range(2):  # like a server without pre-votes, or one with an expired certificate
        one.core.connected("n2", now)
        answer(None)
        one.core.disconnected("n2", now)
    one.core.connected("n2", now)
    answer(VoteResponse(header("n2"), term=1, granted=False))
    answer(PreVoteResponse(header("n2"), term=1, granted=False))

    now += 5
    one.core.tick(now)
    answer(None)
    assert (one.core.role, one.core.term) == (RaftRole.PRE_CANDIDATE, 1)


@pytest.mark.parametrize("configured", ["nobody", "as a nonvoter"])
def test_server_without_a_vote_never_campaigns(configured: str) -> None:
    cluster = RaftCluster("n1", nonvoters=("n2",))
    two = cluster["n2"]
    if configured == "as a nonvoter":
        cluster.bootstrap("n1")
        assert not two.core.configuration.is_voter("n2")
        cluster.stop("n1")
    cluster.pass_time(10)
    assert two.core.role is RaftRole.FOLLOWER
    assert not any(isinstance(event, ElectionStarted) for event in two.events)
    assert two.answer(TimeoutNowRequest(header("n1")), cluster.now) == TimeoutNowResponse(header("n2"))
    assert two.core.role is RaftRole.FOLLOWER


def test_partitioned_leader_steps_down_within_its_lease() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    assert one.core.leads_alone_until > cluster.now
    one.core.propose([b"a", b"b"], ["a", None], cluster.now)
    cluster.cut_off = {"n1"}
    cluster.pass_time(0.75)
    assert one.core.leads_alone_until < cluster.now
    assert [event for event in one.events if isinstance(event, LostLeadership)] == [
        LostLeadership(2, "no quorum answered within the lease")
    ]
    assert one.abandoned == ["a"]
    with pytest.raises(refusals.NotLeading):
        one.core.propose([b"c"], [None], cluster.now)


def test_leader_with_slow_but_steady_followers_stays() -> None:
    """Slow disks delay each response for longer than the lease."""
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    late: list[tuple[float, Send]] = []
    for step in range(80):
        cluster.now += 0.05
        one.core.propose([b"x"], [None], cluster.now)
        one.core.tick(cluster.now)
        one.drain()
        late += [(cluster.now + min(0.7, 0.02 * step), send) for send in one.outgoing]
        one.outgoing = []
        due, late = [send for at, send in late if at <= cluster.now], [(at, send) for at, send in late if at > cluster.now]
        for send in due:
            one.core.response(send.peer, send.token, cluster[send.peer].answer(send.request, cluster.now), cluster.now)
        assert not one.core.silent(cluster.now), "the status would report that the quorum is lost"
    assert one.core.role is RaftRole.LEADER
    assert one.core.leads_alone_until < cluster.now, "the lease must have expired"
    assert len(one.commands()) > 30


def test_transfer_completes_without_waiting() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    began = cluster.now
    one.core.transfer("n3", cluster.now)
    with pytest.raises(refusals.TransferInProgress):
        one.core.propose([b"x"], [None], cluster.now)
    cluster.settle()
    assert cluster.leaders() == ["n3"]
    assert cluster.now == began


def test_transfer_waits_until_all_proposals_are_committed() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    cluster.stop("n3")
    one.stuck = True
    one.core.propose([b"x"], ["context"], cluster.now)
    cluster.settle()
    one.core.transfer("n2", cluster.now)
    cluster.settle()
    assert cluster["n2"].disk.last_index == one.core.last_index and one.core.commit < one.core.last_index
    one.stuck = False
    cluster.settle()
    assert cluster.leaders() == ["n2"]
    assert one.contexts[-1] == "context" and not one.abandoned


def test_transfer_to_a_dead_server_is_abandoned() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    cluster.stop("n3")
    one.core.transfer("n3", cluster.now)
    cluster.pass_time(1.2)
    assert any(isinstance(event, TransferFailed) and event.target == "n3" for event in one.events)
    cluster.propose(b"x")
    assert one.commands() == [b"x"]
    with pytest.raises(refusals.UnknownServer, match="n9"):
        one.core.transfer("n9", cluster.now)


def test_server_that_lacks_entries_does_not_take_over() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.bootstrap("n1")
    three, term = cluster["n3"].core, cluster["n3"].core.term
    last = three.last_index
    request = AppendRequest(header("n1"), term, last + 3, term, last, ())
    assert not cluster["n3"].answer(request, cluster.now).success
    assert not three.take_over("n1", cluster.now)
    # The heartbeats of hashicorp/raft have only zeros, so they say nothing about the log.
    assert cluster["n3"].answer(AppendRequest(header("n1"), term, 0, 0, 0, ()), cluster.now).success
    assert not three.take_over("n1", cluster.now)
    assert cluster["n3"].answer(AppendRequest(header("n1"), term, last, term, last, ()), cluster.now).success
    assert three.take_over("n1", cluster.now)
    cluster.settle()
    assert cluster.leaders() == ["n3"]


def test_server_with_unsaved_entries_does_not_take_over() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.bootstrap("n1")
    three = cluster["n3"]
    last = three.core.last_index
    three.core.request(object(), AppendRequest(header("n1"), 2, last, 2, last, (LogEntry(last + 1, 2, COMMAND, b"x"),)), cluster.now)
    assert not three.core.take_over("n1", cluster.now)
    ready = three.core.ready()
    assert ready is not None and ready.entries
    assert not three.core.take_over("n1", cluster.now)
    three.disk.write(ready.entries, ready.hard_state, ready.truncate_from)
    three.core.stored(three.disk.last_index, three.disk.last_term)
    assert three.core.take_over("n1", cluster.now)


def test_only_an_empty_server_can_be_bootstrapped_and_only_with_itself() -> None:
    cluster = RaftCluster("n1", "n2")
    one = cluster["n1"]
    with pytest.raises(refusals.UnknownServer):
        one.core.bootstrap(Configuration((server("n2"),)), cluster.now)
    one.core.bootstrap(cluster.configuration, cluster.now)
    one.drain()
    with pytest.raises(refusals.NotEmpty, match="last index 1"):
        one.core.bootstrap(cluster.configuration, cluster.now)


def test_second_leader_of_a_term_is_refused_and_counted() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    answer = one.answer(AppendRequest(header("n2"), one.core.term, 0, 0, 0, None), cluster.now)
    assert isinstance(answer, RpcError)
    assert one.core.role is RaftRole.LEADER
    assert one.core.counters["second_leader_of_term"] == 1


def test_response_with_a_later_term_deposes_the_leader() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    one = cluster.bootstrap("n1")
    one.core.propose([b"x"], [None], cluster.now)
    one.drain()
    send = next(send for send in one.outgoing if send.peer == "n2")
    one.core.response("n2", send.token, AppendResponse(header("n2"), 7, 1, success=False), cluster.now)
    assert (one.core.role, one.core.term) == (RaftRole.FOLLOWER, 7)


def test_voter_is_asked_again_after_its_connection_broke() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.bootstrap("n1")
    two = cluster["n2"]
    cluster.stop("n1")
    two.core.tick(cluster.now + 10)
    two.drain()
    (asked,) = [send for send in two.outgoing if send.peer == "n3"]
    two.outgoing = []
    two.core.response("n3", asked.token, None, cluster.now + 10)
    two.core.disconnected("n3", cluster.now + 10)
    two.core.connected("n3", cluster.now + 10.1)
    two.drain()
    (again,) = [send for send in two.outgoing if send.peer == "n3"]
    assert again.request == asked.request


@pytest.mark.parametrize("silent", ["n1", "n2", "all"])
def test_a_short_silence_causes_no_election_with_the_default_timeouts(silent):
    config = Config(node_id="n1")
    timeouts = {name: getattr(config, name) for name in ("heartbeat_timeout", "election_timeout", "lease_timeout")}
    cluster = RaftCluster("n1", "n2", "n3", settings=Settings(**timeouts))
    leader = cluster.bootstrap("n1")
    term = leader.core.term
    cluster.sent.clear()
    for round_ in range(10):
        if silent == "all":
            cluster.now += 0.3
        else:
            cluster.cut_off.add(silent)
            cluster.pass_time(0.3, step=0.01)
            cluster.cut_off.clear()
        # Each silence begins at another point between two heartbeats.
        cluster.pass_time(0.3 + round_ / 100, step=0.01)
        assert (cluster.leaders(), leader.core.term) == (["n1"], term)
    assert not [send for _, send in cluster.sent if isinstance(send.request, (PreVoteRequest, VoteRequest))]
