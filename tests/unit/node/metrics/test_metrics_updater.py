"""Metrics of the quorum: the updater keeps the latest of several sources."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from coterie.actors.membership.messages import Member, MembershipView
from coterie.actors.quorum.topology import Observed
from coterie.actors.raft.messages import RaftView, ServerView
from coterie.node.metrics.metrics import Metrics
from coterie.node.metrics_updater import MetricsUpdater

ALL = MembershipView(tuple(Member(name, f"{name}:7946", {}, "alive") for name in ("n1", "n2", "n3")))


def leading(contact: float, commit: int = 10, term: int = 2) -> RaftView:
    servers = (
        ServerView("n1", "n1:1", "voter", 10, 0.0),
        ServerView("n2", "n2:1", "voter", 10, 0.0),
        ServerView("n3", "n3:1", "voter", 4, contact),
    )
    silent = frozenset({"n3"}) if contact > 0.5 else frozenset[str]()
    return RaftView(
        role="leader", term=term, leader_id="n1", commit_index=commit, last_index=commit, ready=True, silent=silent, servers=servers
    )


@pytest.fixture
def observed() -> Observed:
    observed = Observed("n1")
    observed.raft, observed.membership = leading(0.1), ALL
    return observed


@pytest.fixture
def updater(observed: Observed) -> MetricsUpdater:
    components: Any = SimpleNamespace(metrics=Metrics("n1"))
    updater = MetricsUpdater(components, observed, None, lambda work: work())  # type: ignore[arg-type]
    updater.raft_changed(observed.raft)
    updater.topology_changed(observed.latest_topology())
    return updater


def voters_live(updater: MetricsUpdater) -> str:
    return next(line for line in updater.metrics.text().decode().splitlines() if line.startswith("coterie_voters_live "))


def test_voter_found_silent_stays_silent_when_gossip_changes(updater: MetricsUpdater, observed: Observed) -> None:
    assert voters_live(updater) == "coterie_voters_live 3.0"
    updater.raft_refreshed(leading(9.0))
    assert voters_live(updater) == "coterie_voters_live 2.0"
    updater.topology_changed(observed.latest_topology())
    assert voters_live(updater) == "coterie_voters_live 2.0", "the view of the last change has an outdated contact"
    updater.raft_changed(leading(0.0))
    updater.topology_changed(observed.latest_topology())
    assert voters_live(updater) == "coterie_voters_live 3.0"


@pytest.mark.parametrize(("older", "newer"), [(leading(9.0, commit=9), leading(0.1)), (leading(9.0, commit=99, term=1), leading(0.1))])
def test_view_older_than_the_latest_change_is_ignored(updater: MetricsUpdater, older: RaftView, newer: RaftView) -> None:
    updater.raft_changed(newer)
    updater.raft_refreshed(older)
    assert voters_live(updater) == "coterie_voters_live 3.0"
    assert f"coterie_raft_commit_index {newer.commit_index}.0" in updater.metrics.text().decode()
