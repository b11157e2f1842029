"""The topology: a node's view of the cluster, combined from Raft and gossip."""

from __future__ import annotations

from typing import Any

import attrs
from hypothesis import given
from hypothesis import strategies as st

from coterie.actors.membership.messages import Member, MembershipView
from coterie.actors.messages import RosterMember
from coterie.actors.quorum.topology import leader_by_gossip, own_meta, topology
from coterie.actors.raft.messages import RaftView, ServerView
from coterie.node.warnings import old_members


def member(name: str, state: str = "alive", **meta: str) -> Member:
    return Member(name, f"{name}:1", {"mgmt": f"{name}:2", "grpc": f"{name}:3", "raft": f"{name}:4"} | meta, state)


def raft(*servers: str, **fields: Any) -> RaftView:
    return RaftView(servers=tuple(ServerView(name, f"{name}:4", "voter") for name in servers), **fields)


def test_server_learns_the_leader_from_raft() -> None:
    gossip = MembershipView((member("n1"), member("n2", leads="9"), member("n3")))
    seen = topology("n1", raft("n1", "n2", "n3", term=4, leader_id="n3", role="follower"), gossip)
    assert (seen.term, seen.leader_id, seen.leads, seen.in_quorum) == (4, "n3", False, True)
    assert seen.grpc_addr == {"n1": "n1:3", "n2": "n2:3", "n3": "n3:3"}
    assert seen.mgmt_addr["n3"] == "n3:2"
    assert seen.live == {"n1", "n2", "n3"}


def test_node_outside_the_quorum_learns_the_leader_from_gossip_by_the_highest_term() -> None:
    gossip = MembershipView((member("n1", leads="3"), member("n2", leads="12"), member("n9")))
    seen = topology("n9", raft("n1", "n2", term=2, leader_id="n1"), gossip)
    assert (seen.term, seen.leader_id, seen.in_quorum) == (12, "n2", False)


def test_gossip_of_an_earlier_term_is_ignored() -> None:
    seen = topology("n9", raft("n1", term=7, leader_id="n1"), MembershipView((member("n9"), member("n2", leads="6"))))
    assert (seen.term, seen.leader_id) == (7, "n1")


def test_leader_leads_only_after_an_entry_of_its_own_term() -> None:
    gossip = MembershipView((member("n1"),))
    assert not topology("n1", raft("n1", term=1, leader_id="n1", role="leader", ready=False), gossip).leads
    assert topology("n1", raft("n1", term=1, leader_id="n1", role="leader", ready=True), gossip).leads


def test_suspects_have_an_address_failed_and_departed_members_do_not() -> None:
    gossip = MembershipView((member("n1"), member("n2", "suspect"), member("n3", "failed"), member("n4", "left")))
    seen = topology("n1", raft("n1", "n3"), gossip)
    assert set(seen.grpc_addr) == set(seen.mgmt_addr) == seen.live == {"n1", "n2"}


def test_leader_keeps_its_address_while_gossip_counts_it_as_failed() -> None:
    """After a short partition, Raft recovers before gossip.

    Publishes of other nodes must not wait for that.
    """
    gossip = MembershipView((member("n1"), member("n2", "failed"), member("n3", "failed"), member("n4", "left")))
    seen = topology("n1", raft("n1", "n2", "n3", term=3, leader_id="n2"), gossip)
    assert set(seen.grpc_addr) == set(seen.mgmt_addr) == {"n1", "n2"}
    assert seen.live == {"n1"}
    assert "n4" not in topology("n1", raft("n1", "n4", term=3, leader_id="n4"), gossip).grpc_addr


def test_go_node_has_no_grpc_address() -> None:
    go = Member("go1", "go1:1", {"mgmt": "go1:2"}, "alive")
    seen = topology("n1", raft("n1"), MembershipView((member("n1"), go)))
    assert "go1" in seen.live
    assert "go1" not in seen.grpc_addr
    assert seen.mgmt_addr["go1"] == "go1:2"


def test_kind_of_a_member_is_remembered_until_it_leaves() -> None:
    go, mute = Member("go1", "go1:1", {"mgmt": "go1:2"}, "failed"), Member("x", "x:1", {})
    gossip = MembershipView((member("n1"), member("n2", "failed"), member("n3", "left"), go, mute))
    assert topology("n1", raft("n1"), gossip).makes == {"n1": True, "n2": True, "go1": False}


@given(st.dictionaries(st.text(max_size=3), st.text(max_size=6), max_size=5))
def test_any_claim_of_leadership_in_gossip_is_handled(claims: dict[str, str]) -> None:
    term, name = leader_by_gossip({who: {"leads": claim} for who, claim in claims.items()})
    assert term >= 0
    assert (name in claims) or (term, name) == (0, "")


def test_only_a_leader_publishes_its_term_in_gossip() -> None:
    addresses = {"mgmt": "a:1", "http": "a:1", "grpc": "a:2", "raft": "a:3", "gossip": "a:4"}
    assert own_meta(addresses, None) == {"mgmt": "a:1", "grpc": "a:2", "raft": "a:3", "reads": "15", "cache": "1"}
    assert own_meta(addresses, 7)["leads"] == "7"
    assert own_meta(addresses | {"mgmt": "a:2"}, None)["http"] == "a:1", (
        "the HTTP address is published if the management address serves gRPC"
    )


def test_an_old_member_counts_while_it_lives_or_is_a_server() -> None:
    members = member("n1", reads="15"), member("n2", reads="14"), member("n3", reads="13"), member("n4")
    gone = member("voter", "failed", reads="6"), member("other", "failed", reads="6")
    seen = topology("n1", raft("n1", "voter"), MembershipView((*members, *gone)))
    named = {name: refusal.partition(",")[0] for name, refusal in old_members(seen).items()}
    assert named == {
        name: f"the node {name} runs coterie {release}" for name, release in (("n3", "0.10.0"), ("n4", "0.1.0"), ("voter", "0.3.0"))
    }


def test_roster_consists_of_the_voters_with_their_gossip_metadata() -> None:
    gossip = MembershipView((member("n1", leads="4"), member("n2", "failed"), member("n9")))
    seen = topology("n1", raft("n1", "n2", "n3", term=4, leader_id="n1", role="leader"), gossip)
    assert seen.voters == (
        RosterMember("n1", "n1:1", {"mgmt": "n1:2", "grpc": "n1:3", "raft": "n1:4"}),
        RosterMember("n2", "n2:4", None),
        RosterMember("n3", "n3:4", None),
    )
    assert topology("n1", RaftView(servers=(ServerView("n4", "n4:4", "learner"),)), gossip).voters == ()


def test_management_address_without_a_host_uses_the_host_of_gossip() -> None:
    def mgmt(told: str) -> str:
        return topology("n1", raft("n1"), MembershipView((member("n1"), Member("go1", "10.0.0.7:7946", {"mgmt": told})))).mgmt_addr["go1"]

    assert mgmt(":17946") == mgmt("0.0.0.0:17946") == "10.0.0.7:17946"
    assert (mgmt("go1.test:17946"), mgmt("nonsense")) == ("go1.test:17946", "nonsense")


def test_stopping_leader_transfers_to_a_coterie_node() -> None:
    seen = topology("n1", raft("n1", "go1", "n2"), MembershipView((member("n1"), Member("go1", "go1:1", {"mgmt": "go1:2"}), member("n2"))))
    assert seen.heir(["go1", "n2"]) == "n2"
    assert seen.heir(["n2"]) is None
    assert seen.heir(["go1"]) is None
    assert attrs.evolve(seen, silent=frozenset({"n2"})).heir(["go1", "n2"]) is None
