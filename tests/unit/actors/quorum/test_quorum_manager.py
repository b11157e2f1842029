"""A node publishes whether it wants to join, and whether it has a log."""

from __future__ import annotations

import logging
from types import SimpleNamespace
from typing import Any

import pytest

from coterie import Config
from coterie.actors.membership.messages import Member, MembershipView
from coterie.actors.quorum.identities import QuorumFile
from coterie.actors.quorum.manager import LEADERLESS, QuorumManager
from coterie.actors.quorum.readiness import DETECTION
from coterie.actors.quorum.topology import META_CLUSTER, META_GRPC, META_LEADS, META_WANTS, NO_CLUSTER, SOME_CLUSTER, Observed
from coterie.actors.raft.log import FORCED_TERMS
from coterie.actors.raft.messages import RaftView, ServerView
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.futures import succeeded


class Follower:
    """The quorum manager of n2, a follower."""

    def __init__(self) -> None:
        config = Config(node_id="n2", auto_join=True)
        parts: Any = SimpleNamespace(
            config=config, directory=None, addresses={"raft": "n2:9520"}, cluster="", raft=None, quorum_file=QuorumFile(None)
        )
        self.observed = Observed("n2")
        self.manager = QuorumManager(parts, self.observed, {}, lambda work: work(), logging.getLogger("n2"))

    def show_quorum(self, *servers: str, news: bool = True) -> None:
        listed = tuple(ServerView(name, f"{name}:9520", "voter") for name in servers)
        self.observed.raft = RaftView(term=1, leader_id="n1", last_index=9, servers=listed, configuration_is_news=news)
        self.manager.views_changed(0.0)

    @property
    def token(self) -> str:
        return self.manager.meta().get(META_WANTS, "")


@pytest.fixture
def follower() -> Follower:
    return Follower()


def test_node_removed_while_it_runs_stops_asking_to_join(follower: Follower) -> None:
    follower.show_quorum("n1", "n2")
    assert follower.token
    follower.show_quorum("n1")
    assert not follower.token
    follower.show_quorum("n1", "n3")
    assert not follower.token, "other changes of the quorum make no difference"


def test_node_that_learns_of_an_earlier_removal_keeps_asking_to_join(follower: Follower) -> None:
    follower.show_quorum("n1", "n2")
    follower.show_quorum("n1", news=False)
    assert follower.token
    follower.show_quorum("n1", "n3")
    assert follower.token, "it was in no quorum since its start"


def test_node_added_again_uses_the_same_token(follower: Follower) -> None:
    """It was partitioned meanwhile, so its log brings both changes at once."""
    follower.show_quorum("n1", "n2")
    token = follower.token
    follower.show_quorum("n1")
    follower.show_quorum("n1", "n2")
    assert follower.token == token


def test_ready_spare_is_unready_again_once_a_removal_leaves_two_voters() -> None:
    """The removed voter may have woken, and still call itself ready."""

    def show_voters(*voters: str) -> None:
        servers = (*(ServerView(name, f"{name}:9520", "voter") for name in voters), ServerView("n4", "n4:9520", "learner"))
        observed.raft = RaftView(term=1, leader_id="n1", last_index=9, commit_index=9, catch_up_to=9, servers=servers)
        manager.views_changed(0.0)

    def check_at(now: float) -> str:
        manager.on_wake(now)
        return manager.waits_for()

    config = Config(node_id="n4", hosts="n1,n2,n3,n4", auto_join=True, max_voters=3, insecure_network=True)
    raft = SimpleNamespace(ask=lambda *_, **__: succeeded(observed.raft))
    parts: Any = SimpleNamespace(config=config, directory=None, addresses={"raft": "n4:9520"}, raft=raft, quorum_file=QuorumFile(None))
    parts.quorum_file.keep(cluster="c1")
    observed = Observed("n4")
    observed.membership = MembershipView(members=tuple(Member(name, f"{name}:7946", {}, "alive") for name in ("n1", "n2", "n3", "n4")))
    manager = QuorumManager(parts, observed, {}, lambda future, then: then(future), logging.getLogger("n4"))
    show_voters("n1", "n2", "n3")
    assert check_at(0.0)
    assert check_at(DETECTION) == ""
    show_voters("n1", "n2")
    assert manager.waits_for()
    assert "the quorum needs every voter" in check_at(DETECTION + 1)
    show_voters("n1", "n2", "n3")
    assert check_at(DETECTION + 2) == ""


def test_node_reports_an_empty_log_only_after_raft_has_confirmed_it(follower: Follower) -> None:
    """A first node forms a cluster when all its seeds report no log."""
    assert follower.manager.meta()[META_CLUSTER] == SOME_CLUSTER
    follower.observed.raft = RaftView(counters={"elections": 0})
    assert follower.manager.meta()[META_CLUSTER] == NO_CLUSTER


@pytest.mark.parametrize(("term", "follows"), [(5, True), (5 + 2 * FORCED_TERMS, False)])
def test_node_removed_while_it_was_down_follows_only_a_leader_with_its_own_history(term: int, follows: bool) -> None:
    """A cluster that was recovered without this node has other records under the same numbers."""

    def answer(value: Any) -> LightFuture:
        future = LightFuture()
        future.set(value)
        return future

    observed, file = Observed("n2"), QuorumFile(None)
    file.keep(cluster="c1")
    observed.raft = RaftView(term=4, last_index=9, servers=tuple(ServerView(name, f"{name}:9520", "voter") for name in ("n1", "n2")))
    leader = Member("n1", "n1:7946", {META_CLUSTER: "c1", META_LEADS: str(term), META_GRPC: "n1:17947"})
    observed.membership = MembershipView((leader, Member("n2", "n2:7946", {})))
    observed.topology = observed.latest_topology()
    parts: Any = SimpleNamespace(
        config=Config(node_id="n2"),
        directory=None,
        addresses={"raft": "n2:9520"},
        quorum_file=file,
        raft=SimpleNamespace(ask=lambda question, block: answer(observed.raft)),
        client=SimpleNamespace(status=lambda address, timeout: answer(SimpleNamespace(role="leader", members=()))),
    )
    manager = QuorumManager(parts, observed, {}, lambda future, then: then(future), logging.getLogger("n2"))
    manager.views_changed(0.0)
    manager.on_wake(LEADERLESS)
    assert observed.removed is follows
