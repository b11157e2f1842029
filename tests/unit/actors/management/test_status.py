"""The cluster status, combined from the views of the components."""

from __future__ import annotations

from typing import Any

import attrs
import pytest

from coterie.actors.management.requests import parse_status, status_document
from coterie.actors.membership.messages import Member, MembershipView
from coterie.actors.messages import ClusterStatus, TopicStatus
from coterie.actors.quorum.topology import META_CLUSTER, META_WANTS
from coterie.actors.raft.messages import RaftView, ServerView
from coterie.actors.replication.messages import ReplicationView
from coterie.node.status import combine
from coterie.proto.warning_kinds import PART_ENDED

MGMT = {"n1": "n1:17946", "n2": "n2:17946", "n3": "n3:17946"}


def voter(name: str, contact: float | None = 0.01, suffrage: str = "voter") -> ServerView:
    return ServerView(name, f"{name}:9520", suffrage, 10, contact)


def leading(*servers: ServerView, **fields: Any) -> RaftView:
    return RaftView(role="leader", term=3, leader_id="n1", ready=True, servers=servers, **fields)


def gossip(**states: str) -> MembershipView:
    return MembershipView(tuple(Member(name, f"{name}:7946", {"mgmt": MGMT.get(name, "")}, state) for name, state in states.items()))


def status(raft: RaftView, members: MembershipView, **more: Any) -> ClusterStatus:
    return combine("n1", raft, members, more.pop("replication", ReplicationView()), MGMT, **more)


ALL = gossip(n1="alive", n2="alive", n3="alive")
WELL = leading(voter("n1"), voter("n2"), voter("n3"))


def test_healthy_cluster_has_no_warnings() -> None:
    seen = status(WELL, ALL)
    assert (seen.healthy, seen.term, seen.leader_id, seen.leader_addr, seen.warnings) == (True, 3, "n1", "n1:17946", ())
    assert [(m.id, m.addr, m.state, m.suffrage, m.raft_addr) for m in seen.members] == [
        (n, f"{n}:7946", "alive", "voter", f"{n}:9520") for n in ("n1", "n2", "n3")
    ]
    assert (seen.answered_by, seen.role) == ("n1", "leader")


@pytest.mark.parametrize(
    ("address", "listed", "replicas", "shown"),
    [
        ("old:7946", "n1 n2 n3", True, False),
        ("n3:7946", "n1 n2 n3", True, False),
        ("old:7946", "n1 n2 n3 old", True, True),
        ("old:7946", "", True, True),
        ("old:7946", "n1 n2 n3", False, True),
    ],
)
def test_a_removed_replica_is_a_problem_only_while_hosts_expects_it(address: str, listed: str, replicas: bool, shown: bool) -> None:
    members = attrs.evolve(
        ALL, members=(*ALL.members, Member("old", address, {}, "failed")), seeds={f"{name}:7946": "" for name in listed.split()}
    )
    seen = status(WELL, members, replicas=replicas)
    assert seen.warnings == ((f"member old at {address} failed",) if shown else ())
    assert ("old" in [member.id for member in seen.members]) == shown


def test_a_dead_voter_is_a_problem_although_hosts_no_longer_lists_it() -> None:
    members = attrs.evolve(gossip(n1="alive", n2="alive", n3="failed"), seeds={"n1:7946": "", "n2:7946": ""})
    seen = status(leading(voter("n1"), voter("n2"), voter("n3", None)), members, replicas=True)
    assert seen.warnings == ("voters that do not answer: n3; one more failure stops all writes",)


@pytest.mark.parametrize(("voters", "silent", "may_fail"), [(1, 0, 0), (3, 0, 1), (3, 1, 0), (3, 2, 0), (5, 0, 2), (5, 1, 1)])
def test_status_says_how_many_more_voters_may_fail(voters: int, silent: int, may_fail: int) -> None:
    names = [f"n{n}" for n in range(1, voters + 1)]
    seen = status(leading(*map(voter, names), silent=frozenset(names[1 : silent + 1])), gossip(**dict.fromkeys(names, "alive")))
    assert (seen.may_fail, seen.silent) == (may_fail, tuple(names[1 : silent + 1]))
    assert parse_status(status_document(seen)) == seen


def test_unknown_voter_is_listed_as_a_member() -> None:
    seen = status(leading(voter("n1"), voter("n2"), voter("n3", 60.0), silent=frozenset({"n3"})), gossip(n1="alive", n2="alive"))
    row = seen.members[2]
    assert (row.id, row.state, row.suffrage, row.addr, row.raft_addr) == ("n3", "unknown", "voter", "", "n3:9520")
    assert seen.healthy
    assert any("n3" in warning and "one more failure" in warning for warning in seen.warnings)


@pytest.mark.parametrize(
    ("contact", "silent", "lives"), [(0.0, "", True), (0.4, "", True), (0.01, "n2", False), (60.0, "n2", False), (None, "", True)]
)
def test_leader_trusts_its_own_contact_more_than_gossip(contact: float | None, silent: str, lives: bool) -> None:
    seen = status(leading(voter("n1"), voter("n2", contact), silent=frozenset({silent})), gossip(n1="alive", n2="alive"))
    assert seen.healthy is lives


def test_new_leader_immediately_reports_the_voter_that_died() -> None:
    """Gossip still counts that voter as alive, and the term is young.

    But its connection has ended.
    """
    seen = status(leading(voter("n1"), voter("n2"), voter("n3", 0.05), silent=frozenset({"n3"})), ALL)
    assert seen.healthy
    assert seen.warnings == ("voters that do not answer: n3; one more failure stops all writes",)


def test_leader_without_a_quorum_is_unhealthy_and_says_so() -> None:
    seen = status(leading(voter("n1"), voter("n2", 9.0), voter("n3", 9.0), silent=frozenset({"n2", "n3"})), ALL)
    assert not seen.healthy
    assert any(w.startswith("no quorum: 1 of 3 voters are alive (n1), 2 are needed") for w in seen.warnings)


def test_follower_uses_gossip() -> None:
    raft = RaftView(role="follower", term=3, leader_id="n2", servers=(voter("n1", None), voter("n2", None), voter("n3", None)))
    assert status(raft, gossip(n1="alive", n2="alive", n3="failed")).healthy
    assert status(raft, gossip(n1="alive", n2="suspect", n3="failed")).healthy
    assert not status(raft, gossip(n1="alive", n2="failed", n3="failed")).healthy


def test_without_a_leader_the_cluster_is_unhealthy() -> None:
    seen = status(RaftView(role="candidate", term=4, servers=WELL.servers), ALL)
    assert (seen.healthy, seen.leader_id, seen.leader_addr) == (False, "", "")
    assert "no leader is known" in seen.warnings


def test_node_outside_the_quorum_is_told_how_to_join() -> None:
    seen = status(RaftView(), gossip(n1="alive"))
    assert not seen.healthy
    assert "join it" in seen.warnings[0] and "bootstrap" in seen.warnings[0]


def of_cluster(members: MembershipView, name: str) -> MembershipView:
    """Let one member announce that it has the log of a cluster."""
    return MembershipView(tuple(attrs.evolve(m, meta={**m.meta, META_CLUSTER: "c1"}) if m.id == name else m for m in members.members))


@pytest.mark.parametrize("state", ["alive", "failed"])
def test_an_empty_node_of_a_cluster_without_a_leader_advises_recover_and_no_bootstrap(state: str) -> None:
    (warning,) = (text for text in status(RaftView(), of_cluster(gossip(n1="alive", n2=state), "n2")).warnings if "no quorum" in text)
    assert (
        "If at least half of the voters have lost their data for good, stop all nodes, run `coterie recover DIRECTORY --alone`" in warning
    )
    assert "bootstrap" not in warning


def test_the_last_voter_advises_recover_before_it_suspects_a_firewall() -> None:
    warning = status(RaftView(term=3, servers=WELL.servers), gossip(n1="alive", n2="failed", n3="failed")).warnings[0]
    assert warning.index("lost their data for good") < warning.index("coterie recover") < warning.index("firewall")


def test_the_advice_to_recover_covers_the_loss_of_one_of_two_voters() -> None:
    warning = status(RaftView(term=3, servers=WELL.servers[:2]), gossip(n1="alive", n2="failed")).warnings[0]
    assert "1 of 2 voters are alive (n1), 2 are needed. If at least half of the voters have lost their data for good" in warning


@pytest.mark.parametrize(
    ("raft", "members"),
    [
        (RaftView(), gossip(n1="alive", n2="alive")),
        (RaftView(term=3, leader_id="n2"), of_cluster(ALL, "n2")),
        (leading(*WELL.servers, doubtful=frozenset({"n2"})), of_cluster(ALL, "n1")),
    ],
    ids=["no cluster exists yet", "a leader can add this node", "one voter catches up"],
)
def test_recover_is_not_advised_while_no_quorum_is_lost(raft: RaftView, members: MembershipView) -> None:
    warnings = status(raft, members).warnings
    assert warnings and not any("recover" in warning for warning in warnings)


def test_member_that_left_is_listed_only_while_it_is_in_the_quorum() -> None:
    seen = status(WELL, gossip(n1="alive", n2="alive", n3="left", n4="left"))
    assert [(m.id, m.state) for m in seen.members] == [("n1", "alive"), ("n2", "alive"), ("n3", "left")]


def test_learners_and_failed_members_cause_warnings() -> None:
    seen = status(leading(voter("n1"), voter("n2", suffrage="learner")), gossip(n1="alive", n2="alive", n5="failed", n6="alive"))
    assert seen.healthy
    assert [m.suffrage for m in seen.members] == ["voter", "learner", "none", "none"]
    assert any("n2 is a learner" in w for w in seen.warnings)
    assert any("member n5 at n5:7946 failed" in w for w in seen.warnings)
    assert not any("n6" in w for w in seen.warnings)


@pytest.mark.parametrize(
    ("voters", "learners", "max_voters", "warned"),
    [(3, 1, 5, 0), (5, 2, 5, 0), (3, 1, 3, 0), (3, 2, 5, 2), (1, 1, 5, 1), (3, 1, 0, 1)],
)
def test_learners_that_auto_join_keeps_as_spares_cause_no_warnings(voters: int, learners: int, max_voters: int, warned: int) -> None:
    names = [f"n{number}" for number in range(1, voters + learners + 1)]
    servers = [voter(name, suffrage="voter" if number < voters else "learner") for number, name in enumerate(names)]
    members = [Member(name, f"{name}:7946", {META_WANTS: "t1"}) for name in names]
    seen = status(leading(*servers), MembershipView(tuple(members)), max_voters=max_voters)
    assert len(seen.warnings) == warned, seen.warnings
    failed = attrs.evolve(members.pop(), state="failed")
    seen = status(leading(*servers), MembershipView((*members, failed)), max_voters=max_voters)
    assert any(f"{failed.id} is a learner" in warning for warning in seen.warnings)


def test_counters_of_dropped_messages_are_listed_by_component() -> None:
    raft = leading(voter("n1"), counters={"raft server: garbage": 2, "late_answers": 0, "raft server: connections": 7, "elections": 1})
    members = MembershipView(ALL.members, {"packets dropped": 5, "packets sent": 9})
    seen = status(raft, members, replication=ReplicationView(counters={"no handler": 1}), management={"http: garbage": 3})
    assert seen.dropped == {
        "raft: server: garbage": 2,
        "gossip: packets dropped": 5,
        "replication: no handler": 1,
        "management: http: garbage": 3,
    }


def test_notes_precede_the_warnings_of_the_replication() -> None:
    seen = status(
        WELL,
        ALL,
        replication=ReplicationView((TopicStatus("t", 9, 8),), 12, warnings=(PART_ENDED("slow"),)),
        notes=(PART_ENDED("a"), PART_ENDED("b")),
    )
    assert seen.warnings == ("a", "b", "slow")
    assert (seen.topics[0].seq, seen.applied_index) == (9, 12)


def test_pending_snapshot_causes_a_warning() -> None:
    assert "n3 has it" in combine("n1", attrs.evolve(WELL, waits_for="n3 has it"), ALL, ReplicationView(), MGMT).warnings


def test_number_of_omitted_topics_survives_the_json_document() -> None:
    seen = status(WELL, ALL, replication=ReplicationView((TopicStatus("a", 1, 1, 1, {}),), left_out=7))
    assert seen.topics_left_out == 7
    document = status_document(seen)
    assert document["TopicsLeftOut"] == 7
    assert parse_status(document) == seen


def test_voters_in_doubt_are_reported_and_not_counted() -> None:
    seen = status(leading(voter("n1"), voter("n2"), voter("n3", 9.0), silent=frozenset({"n3"}), doubtful=frozenset({"n2"})), ALL)
    assert not seen.healthy
    assert any(warning.startswith("voters that do not vote yet: n2; each started with an empty") for warning in seen.warnings)
    assert any("coterie recover" in warning for warning in seen.warnings)
    assert status(leading(voter("n1"), voter("n2"), voter("n3"), doubtful=frozenset({"n2"})), ALL).healthy
