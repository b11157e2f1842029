"""Upgrade hosts from the previous release, one by one and under load."""

from __future__ import annotations

import random
import signal
from collections import Counter
from pathlib import Path

import pytest

from tests.chaos.campaign import Campaign
from tests.chaos.cluster import ChaosCluster
from tests.chaos.histories import read_operations
from tests.chaos.hosts import Host
from tests.chaos.upgrades import leave_behind, make_leader, runs_from, use_shared_state, with_current_clients
from tests.support.authority import Authority, Files
from tests.support.processes.failover import first_write
from tests.support.processes.nodes import CommandFailed, Node
from tests.support.releases import COMMITS, PREVIOUS, checkout
from tests.support.waiting import eventually


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return with_current_clients(checkout(COMMITS[PREVIOUS], tmp_path_factory.mktemp("released")))


def form_quorum(cluster: ChaosCluster, leader: Host, follower: Host) -> None:
    """Check that these two form a quorum.

    Writes succeed while the third process is paused.
    """
    (third,) = (node for node in cluster.nodes if node not in (leader, follower))
    make_leader(cluster, leader)
    third.signal(signal.SIGSTOP)
    try:
        for node in (leader, follower, leader, follower):
            first_write(node)
        assert cluster.wait_leader([leader, follower]) is leader
    finally:
        third.signal(signal.SIGCONT)


def upgrade(cluster: ChaosCluster, node: Host, source: Path = Node.source) -> None:
    """Restart a host with this version, and let it catch up from a snapshot."""
    node.stop(30)
    node.install(source)
    leave_behind(cluster, node)
    node.start()
    cluster.begin_clients(node.workers)
    cluster.wait_progress()


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("secured", [False, True], ids=["plain", "TLS"])
def test_a_rolling_upgrade_under_load_loses_no_acknowledged_record(tmp_path: Path, released: Path, secured: bool) -> None:
    """Clients on every node publish, apply commands and read.

    Their histories must be linearizable, and equal on all nodes.
    """

    cluster = ChaosCluster(tmp_path, 3, None, 0.2, trailing_entries=10)  # a short log, so that the versions also exchange snapshots
    cluster.mixed = True
    first, second, third = cluster.nodes
    if secured:
        authority = Authority()
        for node in cluster.nodes:
            node.config |= Files(tmp_path / f"{node.name}-tls", authority.pem, authority.issue(node.name)).config()
    try:
        for node in cluster.nodes:
            node.install(released)
        cluster.start()
        cluster.begin_clients(cluster.workers())
        campaign = Campaign(cluster, random.Random(0), print, ())
        make_leader(cluster, first)
        upgrade(cluster, second)
        form_quorum(cluster, first, second)
        form_quorum(cluster, second, third)
        upgrade(cluster, third)
        form_quorum(cluster, first, third)
        campaign.check()
        cluster.begin_clients(cluster.workers())
        upgrade(cluster, first)
        form_quorum(cluster, first, second)
        campaign.check()
    finally:
        cluster.close()
    assert campaign.figures.outcomes["ok"] > 300
    assert campaign.figures.snapshots


def begin_tasks(host: Host) -> None:
    for worker in host.workers:
        worker.ask("tasks-begin", path=str(worker.history_path.with_suffix(".tasks")))


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_rolling_upgrade_keeps_maps_locks_and_jobs_and_ends_with_tasks(tmp_path: Path, released: Path) -> None:
    """Beside the records and commands above, all workers put keys with and without `ttl`, take a lock and run a job.

    Each version leads while the other one follows, and the checks compare the maps of old and new nodes.
    """
    # A short log and frequent states, so that the versions exchange snapshots with the shared state.
    cluster = ChaosCluster(tmp_path, 3, None, 0.6, trailing_entries=10, command_snapshot_every=100)
    first, second, third = cluster.nodes
    campaign = Campaign(cluster, random.Random(0), print, ())

    def check_and_continue() -> None:
        use_shared_state(cluster)
        campaign.check()
        cluster.begin_clients(cluster.workers())

    try:
        for node in cluster.nodes:
            node.install(released)
        cluster.start()
        cluster.begin_clients(cluster.workers())
        make_leader(cluster, first)
        use_shared_state(cluster)
        upgrade(cluster, second)
        assert [runs_from(node, released) for node in cluster.nodes] == [True, False, True]
        eventually(lambda: first.name in {sender for _, sender in second.snapshots()}, "a new node installs the snapshot of an old one")
        begin_tasks(second)
        form_quorum(cluster, first, second)
        check_and_continue()
        form_quorum(cluster, second, third)
        upgrade(cluster, third, released)  # an ordinary restart
        eventually(lambda: second.name in {sender for _, sender in third.snapshots()}, "an old node installs the snapshot of a new one")
        upgrade(cluster, third)
        begin_tasks(third)
        make_leader(cluster, second)
        check_and_continue()
        make_leader(cluster, first)
        upgrade(cluster, first)  # the last old node stops while it leads
        begin_tasks(first)
        assert all(node.ask("enqueue", label=f"from {node.name}") > 0 for node in cluster.nodes)
        use_shared_state(cluster)
        campaign.check()
    finally:
        cluster.close()
    print("\n".join(campaign.figures.lines()))
    assert campaign.figures.outcomes["ok"] > 300
    assert campaign.figures.keys["ok"] > 50


def finish_deploy(cluster: ChaosCluster, host: Host) -> None:
    """Replace the old worker and the old node. The new worker keeps a lock that the old node has granted."""
    old, new = host.workers
    token = new.ask("lock", name="deploy", patience=20)
    old.stop(30)
    host.kill_node()
    old.source = Node.source
    old.start()
    cluster.begin_clients(host.workers)
    assert runs_from(host, Node.source)
    with pytest.raises(CommandFailed, match="LockTimeout"):
        old.ask("lock", name="deploy", patience=1)
    assert new.ask("check-lock") == token
    assert new.ask("enqueue", label="after the deploy") > 0, "the worker registers with the new node by itself"
    new.kill()
    assert old.ask("lock", name="deploy", patience=20) > token
    new.start()
    cluster.begin_clients([new])


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("old_node", [True, False], ids=["new worker on an old node", "old worker on a new node"])
def test_a_worker_shares_the_node_of_another_version(tmp_path: Path, released: Path, old_node: bool) -> None:
    """A deploy replaces the workers of a host one by one, and any of them may have started the node."""
    cluster = ChaosCluster(tmp_path, 1, None, 0.05)
    (host,) = cluster.nodes
    starter, guest = host.workers
    (starter if old_node else guest).source = released
    campaign = Campaign(cluster, random.Random(0), print, ())
    try:
        starter.start()
        cluster.start()
        node = host.node_pid()
        assert runs_from(host, released) == old_node
        cluster.begin_clients([starter], job=False)
        cluster.begin_clients([guest])
        for worker in (guest, starter, guest):
            cluster.locks.wait_holders(2, worker.label)
        cluster.runs.wait_holders(2, guest.label)
        campaign.check()
        assert host.node_pid() == node
        if old_node:
            guest.ask("tasks-begin", path=str(tmp_path / "guest.tasks"))
            assert guest.ask("enqueue", label="early") > 0
            finish_deploy(cluster, host)
            campaign.check()
    finally:
        cluster.close()
    outcomes = Counter((operation.kind, operation.outcome) for operation in read_operations([guest.history_path]))
    assert outcomes["append", "ok"] > 10 and outcomes["put", "ok"] > 3, outcomes
