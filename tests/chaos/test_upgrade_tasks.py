"""Upgrade hosts from version 0.2.0, one by one, while they enqueue and run tasks."""

from __future__ import annotations

import random
import time
from pathlib import Path

import pytest

from tests.chaos.campaign import Campaign
from tests.chaos.cluster import ChaosCluster
from tests.chaos.hosts import Host
from tests.chaos.task_checks import Outage, check_tasks, read_tasks
from tests.chaos.tasks import DRAINING, TaskCluster
from tests.chaos.test_upgrade import WITH_TASKS, checkout, make_leader, runs_from, upgrade, use_shared_state, with_current_clients
from tests.product.nodes import Node
from tests.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
STEP = 100  # tasks between two steps


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return with_current_clients(checkout(WITH_TASKS, tmp_path_factory.mktemp("old")))


def test_a_rolling_upgrade_loses_no_task_and_keeps_the_order_of_keys(tmp_path: Path, old: Path) -> None:
    """Each version leads while the other follows. At the end, one old worker remains on a new node."""
    cluster = TaskCluster(tmp_path, 3, None, 0.0, trailing_entries=10, command_snapshot_every=100)
    first, second, third = cluster.nodes
    outages = []

    def work() -> None:
        goal = cluster.acknowledged() + STEP
        cluster.enqueue(6000, 150.0)
        eventually(lambda: cluster.acknowledged() > goal, f"{STEP} more tasks are enqueued", within=60)

    def replace(host: Host, source: Path = Node.source, guest: Path | None = None) -> None:
        for worker in host.workers:  # a stopped cluster refuses them
            worker.ask("tasks-allow", count=0, seconds=0.0)
            worker.ask("tasks-enqueued")
        began, leads = time.monotonic(), cluster.leader() is host
        host.stop(30)
        host.install(source)
        host.workers[1].source = guest or source
        host.workers[0].start()
        host.start()
        cluster.begin_clients(host.workers)
        cluster.wait_progress()
        outages.append(Outage(began, time.monotonic(), frozenset(worker.label for worker in host.workers), leads))
        work()

    try:
        for node in cluster.nodes:
            node.install(old)
        cluster.start()
        cluster.begin_clients(cluster.workers())
        make_leader(cluster, first)
        work()
        replace(second)
        assert [runs_from(node, old) for node in cluster.nodes] == [True, False, True]
        make_leader(cluster, second)
        replace(third, old)  # an ordinary restart, after which an old node reads what a new one wrote
        replace(third)
        make_leader(cluster, first)
        replace(first, guest=old)
        assert not any(runs_from(node, old) for node in cluster.nodes)
        replace(second)
        cluster.enqueue(0, 0.0)
        cluster.each(lambda worker: worker.ask("tasks-enqueued", wait=DRAINING), cluster.workers())
        first.ask("tasks-done", wait=DRAINING + 10, within=DRAINING)
        tasks = read_tasks(tmp_path.glob("*.tasks"))
        results = [node.ask("task-results", wait=DRAINING, ids=[task.id for task in tasks if task.id]) for node in cluster.nodes]
    finally:
        cluster.close()
    assert results[0] == results[1] == results[2], "the nodes have applied the log differently"
    figures = check_tasks(tasks, results[0], outages)
    print(dict(figures))
    assert figures["acknowledged"] > 6 * STEP


def test_a_rolling_upgrade_from_the_release_with_tasks_keeps_records_maps_locks_and_jobs(tmp_path: Path, old: Path) -> None:
    cluster = ChaosCluster(tmp_path, 3, None, 0.04, trailing_entries=10, command_snapshot_every=100)
    first, second, third = cluster.nodes
    campaign = Campaign(cluster, random.Random(0), print, ())
    try:
        for node in cluster.nodes:
            node.install(old)
        cluster.start()
        cluster.begin_clients(cluster.workers())
        for leader, node in ((first, second), (second, third), (first, first)):
            make_leader(cluster, leader)
            use_shared_state(cluster)
            upgrade(cluster, node)
        use_shared_state(cluster)
        campaign.check()
    finally:
        cluster.close()
    assert campaign.figures.outcomes["ok"] > 300
    assert campaign.figures.keys["ok"] > 50
