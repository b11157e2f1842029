"""A voter restarts with an empty disk or an outdated copy.

The other disks of the quorum are intact.
"""

from __future__ import annotations

import copy

import pytest

from coterie.actors.raft.configurations import AddVoter, RemoveServer
from coterie.actors.raft.log import Doubt
from coterie.actors.raft.node import RaftRole
from coterie.actors.raft.ready import DoubtSettled, Outdated
from coterie.actors.raft.refusals import NotCaughtUp
from coterie.actors.raft.settings import Settings
from coterie.proto.raft_codec import encode_configuration
from coterie.proto.raft_messages import (
    COMMAND,
    CONFIGURATION,
    AppendRequest,
    Configuration,
    LogEntry,
    Notes,
    PreVoteRequest,
    RpcError,
    Seen,
    VoteRequest,
)
from tests.sim.disk import SimDisk
from tests.support.cores.raft_cluster import Member, RaftCluster, header, server, snapshot_request


def commands(cluster: RaftCluster, name: str) -> list[bytes | None]:
    """Return the commands in the log on disk."""
    return [entry.data for entry in cluster[name].disk.log if entry.kind == COMMAND]


def started_cluster() -> RaftCluster:
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.bootstrap("n1")
    cluster.propose(b"old")
    cluster.pass_time(0.3)
    return cluster


def test_emptied_voter_elects_nobody_who_lacks_an_acknowledged_entry() -> None:
    cluster = started_cluster()
    cluster.stop("n3")
    cluster.propose(b"PAID")
    cluster.pass_time(0.1)
    assert cluster["n1"].commands() == [b"old", b"PAID"], "n1 and n2 must have acknowledged it"
    cluster.empty("n2")
    cluster.stop("n1")
    cluster.restart("n3")
    cluster.restart("n2")
    cluster.pass_time(6)
    assert cluster.leaders() == [], "a single intact voter must not be a quorum"
    cluster.restart("n1")
    cluster.pass_time(4)
    cluster.propose(b"other")
    cluster.pass_time(1)
    for name in ("n1", "n2", "n3"):
        assert commands(cluster, name) == [b"old", b"PAID", b"other"]
        assert cluster[name].core.doubt is None


def test_emptied_voter_votes_again_once_it_has_caught_up() -> None:
    cluster = started_cluster()
    cluster.empty("n2")
    cluster.restart("n2")
    cluster.pass_time(0.3)
    assert cluster["n2"].core.doubt is None
    assert any(isinstance(event, DoubtSettled) for event in cluster["n2"].events)
    cluster.stop("n1")
    cluster.pass_time(4)
    cluster.propose(b"new")
    assert cluster.leader().commands() == [b"old", b"new"], "n2 and n3 are a quorum again"


def test_acknowledgement_of_an_emptied_voter_does_not_commit_entries() -> None:
    """It may have elected another leader and forgotten that."""
    cluster = started_cluster()
    cluster.stop("n3")
    cluster.empty("n2")
    cluster.restart("n2")
    cluster.propose(b"unsure")
    cluster.pass_time(0.2)
    assert commands(cluster, "n2") == [b"old", b"unsure"]
    assert cluster["n1"].commands() == [b"old"], "the entry must not be committed"
    cluster.restart("n3")
    cluster.pass_time(4)
    assert [cluster[name].commands() for name in ("n1", "n2", "n3")] == 3 * [[b"old", b"unsure"]]


def test_emptied_voter_gives_no_second_vote_in_a_term() -> None:
    cluster = started_cluster()
    term = cluster["n1"].core.term
    cluster.stop("n3")
    cluster["n1"].core.transfer("n2", cluster.now)
    cluster.settle()
    cluster.pass_time(0.1)
    assert cluster.leader().name == "n2", "n1 voted for it"
    cluster.propose(b"PAID")
    cluster.empty("n1")
    cluster.cut_off = {"n2"}
    cluster.restart("n3")
    cluster.restart("n1")
    cluster.pass_time(6)
    assert not any(cluster[name].core.role is RaftRole.LEADER for name in ("n1", "n3"))
    request = VoteRequest(header("n3"), term + 1, 100, term, seen=(0, 0))
    assert not cluster["n1"].answer(request, cluster.now).granted
    cluster.cut_off = set()
    cluster.pass_time(5)
    assert [commands(cluster, name) for name in ("n1", "n2", "n3")] == 3 * [[b"old", b"PAID"]]


@pytest.mark.parametrize("campaigns", ["n2", "n3"])
def test_voter_with_an_outdated_copy_learns_it_from_a_peer(campaigns: str) -> None:
    """n3 knows from the leader how far n2 was, but lacks some entries."""
    cluster = started_cluster()
    snapshot = copy.deepcopy(cluster["n2"].disk)
    cluster.pass_time(1.2)
    cluster.allowed["n3", "n1"] = 0
    cluster.propose(b"PAID")
    cluster.pass_time(0.2)
    assert b"PAID" in cluster["n1"].commands()
    told = cluster["n1"].core
    told.remember("n2", (told.term, told.followers["n2"].match))
    cluster["n3"].core.seen.update(told.seen)
    del cluster["n3"].disk.log[len(snapshot.log) :]
    cluster.stop("n1")
    cluster.stop("n2")
    seen = dict(cluster["n3"].core.seen)
    cluster.allowed.clear()
    cluster.restart("n3")
    cluster["n3"].core.seen.update(seen)
    cluster["n2"].disk = snapshot
    cluster.restart("n2")
    core = cluster[campaigns].core
    core.election_deadline = cluster.now
    core.tick(cluster.now)
    cluster.settle()
    assert cluster["n2"].disk.doubt is not None, "the doubt must be stored"
    cluster.pass_time(5)
    assert cluster.leaders() == []
    cluster.restart("n1")
    cluster.pass_time(5)
    assert [commands(cluster, name) for name in ("n1", "n2", "n3")] == 3 * [[b"old", b"PAID"]]
    assert cluster["n2"].disk.doubt is None


def test_voter_with_an_outdated_copy_learns_it_from_the_leader() -> None:
    cluster = started_cluster()
    snapshot = copy.deepcopy(cluster["n2"].disk)
    cluster.propose(b"PAID")
    cluster.pass_time(0.1)
    cluster.stop("n2")
    cluster["n2"].disk = snapshot
    cluster.restart("n2")
    assert cluster["n2"].core.counters["rollbacks_found"] == 1
    cluster.pass_time(0.5)
    assert cluster["n2"].core.doubt is None
    assert commands(cluster, "n2") == [b"old", b"PAID"]


def test_crashed_voter_that_lost_nothing_is_not_in_doubt() -> None:
    cluster = started_cluster()
    for name in ("n2", "n1", "n3", "n2"):
        cluster.propose(b"x")
        cluster.stop(name)
        cluster.restart(name)
        cluster.pass_time(4)
        assert cluster[name].core.doubt is None
        assert "rollbacks_found" not in cluster[name].core.counters


def test_request_with_term_zero_only_asks_for_the_id() -> None:
    """`join` uses it to find the id of the server at an address."""
    cluster = started_cluster()
    for name in ("n1", "n2"):
        answer = cluster[name].answer(PreVoteRequest(header("n9"), 0, 0, 0), cluster.now)
        assert not answer.granted
        assert answer.seen is None


def test_empty_server_gives_a_go_founder_its_first_vote() -> None:
    """hashicorp/raft forms clusters with empty voters that promised nothing."""
    empty = Member("n2", Settings(), 100.0, SimDisk())
    for seen, index, granted in (((0, 0), 1, False), (None, 2, False), (None, 1, True)):
        assert empty.answer(PreVoteRequest(header("g1"), 2, index, 1, seen), 100.0).granted is granted
        assert empty.answer(VoteRequest(header("g1"), 2, index, 1, seen=seen), 100.0).granted is granted
    assert not empty.answer(VoteRequest(header("g3"), 2, 1, 1), 100.0).granted, "only one vote per term"


def test_leader_without_doubt_support_ends_the_doubt_with_its_committed_entries() -> None:
    """It runs hashicorp/raft or an older version of coterie."""
    empty = Member("n2", Settings(), 100.0, SimDisk())
    configuration = LogEntry(1, 1, CONFIGURATION, encode_configuration(RaftCluster("n1", "n2", "n3").configuration))
    entries = (configuration, LogEntry(2, 2, COMMAND, b"a"), LogEntry(3, 2, COMMAND, b"b"))
    assert empty.answer(AppendRequest(header("n1"), 2, 0, 0, 3, entries[:2]), 100.0).doubt > 0
    assert empty.core.doubt is not None, "the leader has committed more entries"
    assert empty.disk.doubt is not None, "the doubt must survive a restart"
    empty.answer(AppendRequest(header("n1"), 2, 2, 2, 3, entries[2:]), 100.0)
    assert empty.core.doubt is None
    assert empty.disk.doubt is None


def test_late_snapshot_of_a_deposed_leader_does_not_end_the_doubt() -> None:
    """Snapshots may arrive long after their leader was deposed."""
    cluster = started_cluster()
    mark, history = cluster["n1"].take_snapshot()
    late = snapshot_request("n1", cluster["n1"].core.term, mark)
    cluster.cut_off = {"n1"}
    cluster.pass_time(4)
    leader = cluster.leader().name
    (voter,) = {"n2", "n3"} - {leader}
    cluster.propose(b"PAID")
    cluster.pass_time(0.1)
    assert b"PAID" in cluster[leader].commands()
    cluster.stop(leader)
    cluster.empty(voter)
    cluster.restart(voter)
    cluster[voter].answer_snapshot(late, mark, history, cluster.now)
    cluster.cut_off = set()
    cluster.pass_time(6)
    assert cluster.leaders() == [], "n1 and the emptied voter lack the acknowledged record"
    cluster.restart(leader)
    cluster.pass_time(5)
    assert [commands(cluster, name) for name in ("n1", "n2", "n3")] == 3 * [[b"old", b"PAID"]]


def test_heartbeat_of_a_go_leader_does_not_end_the_doubt_before_the_log_has_caught_up() -> None:
    """Such a heartbeat has neither a commit index nor a previous entry.

    Here the voter restarts while it catches up.
    """
    cluster = started_cluster()
    term = cluster["n1"].core.term
    log = cluster["n1"].disk.log
    cluster.empty("n2")
    cluster.cut_off = {"n2"}
    cluster.restart("n2")
    cluster["n2"].answer(AppendRequest(header("n1"), term, 0, 0, len(log), tuple(log[:2])), cluster.now)
    assert cluster["n2"].core.doubt is not None
    cluster.stop("n2")
    cluster["n2"].disk.compact(1)
    cluster.restart("n2")
    cluster["n2"].answer(AppendRequest(header("n1"), term, 0, 0, 0, None), cluster.now)
    assert cluster["n2"].core.doubt is not None, "it has only 2 entries"
    cluster["n2"].answer(AppendRequest(header("n1"), term, 2, log[1].term, len(log), tuple(log[2:])), cluster.now)
    assert cluster["n2"].core.doubt is None


def test_voter_is_not_removed_while_another_one_must_catch_up() -> None:
    """Two voters would remain.

    With one of them in doubt they could elect no leader, so it could never catch up.
    """
    cluster = started_cluster()
    cluster.empty("n2")
    cluster.allowed["n1", "n2"] = 1
    cluster.restart("n2")
    with pytest.raises(NotCaughtUp, match="n2"):
        cluster["n1"].core.change(RemoveServer("n3"), None, cluster.now)
    cluster.pass_time(1)
    cluster.allowed.clear()
    cluster.reconnect(("n1", "n2"))
    cluster.pass_time(1)
    cluster["n1"].core.change(RemoveServer("n3"), None, cluster.now)
    cluster.propose(b"new")
    cluster.pass_time(0.1)
    assert cluster["n1"].commands() == cluster["n2"].commands() == [b"old", b"new"]


def test_doubt_that_begins_while_another_one_ends_is_stored() -> None:
    """Both messages are handled in one batch.

    One is from a leader without doubt support, the other from a voter that knows later entries.
    """
    empty = Member("n2", Settings(), 100.0, SimDisk())
    configuration = LogEntry(1, 1, CONFIGURATION, encode_configuration(RaftCluster("n1", "n2", "n3").configuration))
    empty.core.request("append", AppendRequest(header("n1"), 2, 0, 0, 2, (configuration, LogEntry(2, 2, COMMAND, b"a"))), 100.0)
    assert empty.core.doubt is None
    empty.core.request("vote", PreVoteRequest(header("n3"), 3, 9, 2, seen=(2, 9)), 100.0)
    empty.drain()
    assert empty.core.doubt == empty.disk.doubt == Doubt(9, 2)


def test_emptied_voter_that_formed_a_second_cluster_stops_on_contact_with_the_first() -> None:
    """Both logs have the same beginning, so following would mix them silently."""
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.configuration = Configuration((server("n1"),))
    cluster.bootstrap("n1")
    for name in ("n2", "n3"):
        cluster["n1"].core.change(AddVoter(name, server(name).address), None, cluster.now)
        cluster.pass_time(0.3)
    cluster.propose(b"PAID")
    cluster.pass_time(1.5)
    cluster.empty("n1")
    cluster.restart("n1")
    second = cluster["n1"]
    second.core.bootstrap(cluster.configuration, cluster.now)
    cluster.pass_time(0.02)
    second.core.propose([b"second cluster"], [None], cluster.now)
    cluster.pass_time(6)
    assert cluster.leader().name != "n1"
    assert commands(cluster, "n1") == [b"second cluster"], "it must take nothing from the other log"
    assert any(isinstance(event, Outdated) for event in second.events), "it must report why it stops"
    cluster.stop("n1")
    cluster.restart("n1")
    cluster.pass_time(1)
    assert commands(cluster, "n1") == [b"second cluster"], "a restart must not change that"
    assert any(isinstance(event, Outdated) for event in cluster["n1"].events)


def test_founder_with_a_damaged_log_catches_up() -> None:
    """The remaining log has it as the only voter, with a vote for itself.

    But it has committed nothing alone.
    """
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.configuration = Configuration((server("n1"),))
    cluster.bootstrap("n1")
    for name in ("n2", "n3"):
        cluster["n1"].core.change(AddVoter(name, server(name).address), None, cluster.now)
        cluster.pass_time(0.3)
    cluster.propose(b"PAID")
    cluster.stop("n1")
    cluster["n1"].disk.damage(3)
    cluster.pass_time(6)
    cluster.restart("n1")
    cluster.pass_time(1)
    assert not any(isinstance(event, Outdated) for event in cluster["n1"].events)
    assert commands(cluster, "n1") == [b"PAID"]
    assert cluster["n1"].core.doubt is None


def test_outdated_copy_that_elected_itself_refuses_entries_of_its_former_learner() -> None:
    """It knows the other leader, but may have committed entries alone since its start."""
    cluster = RaftCluster("n1", nonvoters=("n2",))
    cluster.bootstrap("n1")
    cluster.stop("n2")
    cluster.propose(b"alone")
    older = cluster["n1"]
    last, term = older.disk.last_index, older.core.term
    notes = Notes(seen=(Seen("n1", term + 1, 100),))
    request = AppendRequest(header("n2"), term + 2, last, term, last + 1, (LogEntry(last + 1, term + 2, COMMAND, b"other"),), notes)
    assert isinstance(older.answer(request, cluster.now), RpcError)
    assert commands(cluster, "n1") == older.commands() == [b"alone"]
    assert any(isinstance(event, Outdated) for event in older.events)
