"""Upgrade hosts from the previous release, one by one, under the load of all features."""

from __future__ import annotations

import random
import time
from pathlib import Path

import pytest

from coterie import __version__
from coterie.proto.formats import NEWEST_FORMAT
from tests.chaos.campaign import Campaign
from tests.chaos.clients import LISTS
from tests.chaos.cluster import ChaosCluster
from tests.chaos.hosts import Host, Worker
from tests.chaos.task_checks import Outage, check_tasks, read_tasks
from tests.chaos.tasks import DRAINING, TaskCluster, check_log
from tests.chaos.upgrades import leave_behind, make_leader, runs_from, stored_format, use_shared_state, with_current_clients
from tests.support.lines import complete_lines
from tests.support.processes.nodes import Node
from tests.support.releases import COMMITS, PREVIOUS, checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
TASKS = 600  # at least
STEP = 50  # tasks between two steps


class BusyCluster(TaskCluster):
    """Its workers have the clients of tasks, and those of records, commands, maps, locks, jobs and the cache."""

    spare_retries = 30
    ttl = 10.0  # the default. With less, a worker that a busy machine pauses loses its lease, and its task rightly runs twice

    def begin_clients(self, workers: list[Worker], **options: bool) -> None:
        ChaosCluster.begin_clients(self, workers)
        super().begin_clients(workers)


class ClusterWithActors(BusyCluster):
    """Its workers also host and ask the actors of `tests.chaos.actor_clients`."""

    def begin_clients(self, workers: list[Worker], **options: bool) -> None:
        super().begin_clients(workers)
        self.each(lambda worker: worker.ask("actors-begin", folder=str(self.directory), worker=worker.label), workers)

    def end_clients(self) -> None:
        """Also end the senders, because the nodes can't settle while those write."""
        super().end_clients()
        self.each(lambda worker: worker.ask("actors-end"), self.workers())

    def wait_progress(self) -> float:
        """Also wait until each worker has had a reply of the actor."""
        took = super().wait_progress()
        self.wait_replies("steps")
        return took

    def wait_replies(self, suffix: str) -> None:
        before = self.replies(suffix)

        def served() -> set[str]:
            return {sender.partition(".")[0] for sender, replies in self.replies(suffix).items() if replies != before.get(sender, [])}

        eventually(lambda: served() == {worker.label for worker in self.workers()}, f"the {suffix} of each worker get replies", within=60)

    def replies(self, suffix: str) -> dict[str, list[str]]:
        return {path.stem: [line.strip() for line in complete_lines(path)] for path in self.directory.glob(f"*.{suffix}")}

    def check_replies(self, suffix: str, counts: dict[str, int]) -> None:
        for sender, replies in self.replies(suffix).items():
            assert replies == [str(number + 1) for number in range(len(replies))], sender
            assert counts.get(sender, 0) - len(replies) in (0, 1), f"{sender} may have stopped before its last reply"

    def check_actors(self, release: str) -> None:
        """Check that each step and each record has counted once. The clients must have ended."""
        host = self.nodes[0]
        records = {topic: host.deliveries()[topic][-1].seq for topic in LISTS}
        eventually(lambda: all(host.ask("books")["counts"][topic] >= records[topic] for topic in LISTS), "all records arrive", within=60)
        books = host.ask("books")
        assert books["misplaced"] == []
        assert set(books["versions"]) == {release, __version__}
        assert {topic: books["counts"][topic] for topic in LISTS} == records
        self.check_replies("steps", books["counts"])
        print("the actor has counted", sum(books["counts"].values()), "steps and records")


class ClusterWithKeys(ClusterWithActors):
    """Its workers also pass money through the keys, timers and asks of `tests.chaos.payments`."""

    def begin_clients(self, workers: list[Worker], **options: bool) -> None:
        super().begin_clients(workers)
        self.each(lambda worker: worker.ask("payments-begin", folder=str(self.directory), worker=worker.label), workers)

    def end_clients(self) -> None:
        self.each(lambda worker: worker.ask("payments-end"), self.workers())
        super().end_clients()

        def is_settled() -> bool:
            unfinished = self.nodes[0].ask("unfinished")
            return unfinished.get("payer") == unfinished.get("account") == 0

        eventually(is_settled, "all timers have arrived", within=60)

    def wait_progress(self) -> float:
        took = super().wait_progress()
        self.wait_replies("payments")
        return took

    def check_actors(self, release: str) -> None:
        """Also check the money of each payer, as each host reads it."""
        super().check_actors(release)
        for host in self.nodes:
            money = host.ask("money", payers=list(self.replies("payments")))
            steps = money.pop("steps")
            self.check_replies("payments", steps)
            cents = {payer: count * (count + 1) for payer, count in steps.items()}
            for name, totals in money.items():
                assert totals == {"cents": cents, "zones": ["Europe/Lisbon"], "versions": sorted([release, __version__])}, name
        print(sum(steps.values()), "payments have moved", sum(cents.values()), "cents")


class BusyCampaign(Campaign):
    check_log = staticmethod(check_log)


@pytest.mark.integration
def test_a_rolling_upgrade_loses_no_task_record_or_key_and_keeps_locks_and_jobs(tmp_path: Path) -> None:
    """Each version leads while the other follows. A new worker uses an old node, and at the end an old worker uses a new one."""
    old = with_current_clients(checkout(COMMITS[PREVIOUS], tmp_path / "old"))
    # A short log and frequent states, so that the versions exchange snapshots with tasks.
    cluster = ClusterWithKeys(tmp_path, 3, None, 1.0, trailing_entries=10, command_snapshot_every=100)
    campaign = BusyCampaign(cluster, random.Random(0), print, ())
    first, second, third = cluster.nodes
    outages = []

    def load() -> None:
        cluster.enqueue(2 * STEP, 6.0)  # bounded, or a slow machine would get ever more work

    def work() -> None:
        goal = cluster.acknowledged() + STEP
        load()
        eventually(lambda: cluster.acknowledged() > goal, f"{STEP} more tasks are enqueued", within=60)

    def replace(host: Host, source: Path = Node.source, guest: Path | None = None, behind: bool = False) -> None:
        load()
        for worker in host.workers:  # a stopped cluster refuses them
            worker.ask("tasks-allow", count=0, seconds=0.0)
            worker.ask("tasks-enqueued")
        began, leads = time.monotonic(), cluster.leader() is host
        host.stop(30)
        host.install(source)
        if behind:
            leave_behind(cluster, host)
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
        use_shared_state(cluster)
        replace(second, behind=True)
        assert [runs_from(node, old) for node in cluster.nodes] == [True, False, True]
        make_leader(cluster, second)
        replace(third, old, guest=Node.source, behind=True)  # a restart, after which an old node reads what a new one wrote
        assert runs_from(third, old)
        use_shared_state(cluster)
        replace(third)
        make_leader(cluster, first)
        use_shared_state(cluster)
        assert third.ask("use-store") == "value"
        replace(third, old)  # going back works until the last node is upgraded
        replace(third)
        replace(first, guest=old)
        assert not any(runs_from(node, old) for node in cluster.nodes)
        assert third.ask("use-store") == "value", "stores work"
        replace(second)
        use_shared_state(cluster)
        while cluster.acknowledged() <= TASKS:
            work()
        cluster.enqueue(0, 0.0)
        cluster.each(lambda worker: worker.ask("tasks-enqueued", wait=DRAINING), cluster.workers())
        campaign.check()
        cluster.check_actors(PREVIOUS)
        first.ask("tasks-done", wait=DRAINING + 10, within=DRAINING)
        tasks = read_tasks(tmp_path.glob("*.tasks"))
        results = [node.ask("task-results", wait=DRAINING, ids=[task.id for task in tasks if task.id]) for node in cluster.nodes]
    finally:
        cluster.close()
    assert [stored_format(node) for node in cluster.nodes] == [NEWEST_FORMAT] * 3
    assert results[0] == results[1] == results[2], "the nodes have applied the log differently"
    figures = check_tasks(tasks, results[0], outages)
    print(dict(figures), *campaign.figures.lines(), sep="\n")
    assert figures["acknowledged"] > TASKS
    assert campaign.figures.outcomes["ok"] > 300
    assert campaign.figures.keys["ok"] > 50
    assert campaign.figures.snapshots
