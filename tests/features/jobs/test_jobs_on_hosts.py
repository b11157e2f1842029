"""Jobs and functions for topics on three hosts with several workers, while workers and nodes restart, die or hang."""

from __future__ import annotations

import collections
import os
import random
import signal
import time
from collections.abc import Iterator

import pytest

from tests.support.processes.job_worker import HUNT, Hosts
from tests.support.processes.nodes import pause_process
from tests.support.waiting import eventually


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    running = Hosts(tmp_path_factory.mktemp("hosts"), workers=2)
    try:
        yield running
    finally:
        running.close()


@pytest.fixture(scope="module")
def many_workers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    running = Hosts(tmp_path_factory.mktemp("hosts"), workers=4)
    try:
        yield running
    finally:
        running.close()


def before_due(seconds: float) -> int:
    """Wait until shortly before the next whole second, which is returned."""
    due = int(time.time()) + 2
    time.sleep(max(0.0, due - seconds - time.time()))
    return due


def runs_since(hosts: Hosts, first: int) -> dict[int, int]:
    """Return {due time: number of runs} of the job `tick`."""
    return dict(collections.Counter(round(run["due"]) for run in hosts.calls("run", "tick") if run["due"] >= first))


def restart_workers_around_due_times(hosts: Hosts, rounds: int) -> None:
    choose = random.Random(14)
    first = before_due(0.5)
    for _ in range(rounds):
        before_due(choose.uniform(-0.1, 0.2))
        hosts.replace(choose.choice(hosts.workers)[1].pid or 0, signal.SIGTERM)
    last = max(runs_since(hosts, first))
    eventually(lambda: max(runs_since(hosts, first)) > last + 1, "the job continues")
    runs = runs_since(hosts, first)
    assert set(runs.values()) == {1}, runs


def kill_the_leader_before_a_due_time(hosts: Hosts, rounds: int) -> None:
    for _ in range(rounds):
        leader = hosts.node(hosts.leader())
        due = before_due(0.1)
        os.kill(leader, signal.SIGKILL)
        later = eventually(lambda due=due: [at for at in runs_since(hosts, due) if at > due + 1], "the job continues", within=60)  # type: ignore[misc]
        # A due time that passed without a leader may have been skipped in favour of a later one, which makes it up. None of them runs twice.
        runs = runs_since(hosts, due)
        assert later and set(runs.values()) == {1}, runs


def plan_one_run(hosts: Hosts) -> int:
    """Return the only due time of a new job, so no later run can make up for it."""
    ahead = 3
    while True:
        due = int(time.time()) + ahead
        hosts.plan(due)
        job = eventually(lambda due=due: hosts.planned(due), "all workers register the job", within=90)  # type: ignore[misc]
        if time.time() < due - 0.5:
            assert job is not None and job.next == due
            return due
        ahead *= 2  # the machine was too slow for this due time


def assert_one_run(hosts: Hosts, due: int) -> None:
    eventually(lambda: (job := hosts.planned(due)) and job.last_success, "the run succeeds, and all workers are back", within=90)
    now = int(time.time())
    eventually(lambda: runs_since(hosts, now + 2), "the workers claim later runs of another job", within=60)
    runs = [run for run in hosts.calls("run", "once") if run["due"] == due]
    assert len(runs) == 1, runs


def kill_whoever_runs(hosts: Hosts, rounds: int) -> None:
    known: set[str] = set()
    for number in range(rounds):
        (hosts.directory / HUNT).touch()

        def waiting() -> dict[str, object] | None:
            return next((run for run in hosts.calls("run", "victim") if run["waits"] and run["id"] not in known), None)

        first = eventually(waiting, f"run {number}", within=60)
        assert first is not None
        hosts.replace(int(str(first["pid"])), signal.SIGKILL)

        def attempts(run: object = first["id"]) -> list[dict[str, object]]:
            return [each for each in hosts.calls("run", "victim") if each["id"] == run]

        eventually(lambda attempts=attempts: len(attempts()) == 2, f"{first['id']} is repeated", within=60)  # type: ignore[misc]
        second = attempts()[1]
        assert second["attempt"] == 2 and second["pid"] != first["pid"] and int(str(second["token"])) > int(str(first["token"]))
        known.add(str(first["id"]))
    assert all(count <= 2 for count in collections.Counter(run["id"] for run in hosts.calls("run", "victim")).values())


@pytest.mark.long
def test_a_due_time_has_one_run_while_workers_restart(hosts: Hosts) -> None:
    restart_workers_around_due_times(hosts, 3)


def test_a_leader_that_dies_before_a_due_time_costs_no_run(hosts: Hosts) -> None:
    kill_the_leader_before_a_due_time(hosts, 1)


def test_a_run_whose_process_dies_is_repeated_once_elsewhere(hosts: Hosts) -> None:
    kill_whoever_runs(hosts, 2)


def test_a_host_that_was_cut_off_gets_all_records(hosts: Hosts) -> None:
    publish_while_a_node_is_paused(hosts, 1.0)


def publish_while_a_node_is_paused(hosts: Hosts, seconds: float) -> None:
    """Pause a node that doesn't lead, so that its workers are cut off."""
    name = next(name for name in ("n1", "n3") if name != hosts.leader())
    node, pids = hosts.node(name), {process.pid for host, process in hosts.workers if host == name}
    eventually(lambda: pids <= {call["pid"] for call in hosts.calls("started")}, "replaced workers run", within=60)
    start = len(hosts.calls("record", "news"))
    pause_process(node)
    try:
        until, number = time.monotonic() + seconds, 0
        while time.monotonic() < until or number < 10:
            hosts.client.publish("news", number, timeout=30)
            number += 1
    finally:
        os.kill(node, signal.SIGCONT)

    def complete() -> bool:
        calls = hosts.calls("record", "news")[start:]
        return all([call["number"] for call in calls if call["pid"] == pid] == list(range(number)) for pid in pids)

    eventually(complete, f"all workers of {name} have all {number} records", within=60)


@pytest.mark.long
def test_twelve_workers_restart_and_leaders_die(many_workers: Hosts) -> None:
    restart_workers_around_due_times(many_workers, 15)
    kill_the_leader_before_a_due_time(many_workers, 3)
    publish_while_a_node_is_paused(many_workers, 5.0)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_fifty_runs_whose_process_dies_are_repeated_once(many_workers: Hosts) -> None:
    kill_whoever_runs(many_workers, 50)


@pytest.mark.long
@pytest.mark.parametrize("early", [0.2, 0.0])
def test_a_rare_job_runs_exactly_once_if_workers_restart_at_its_due_time(many_workers: Hosts, early: float) -> None:
    due = plan_one_run(many_workers)
    time.sleep(max(0.0, due - early - time.time()))
    many_workers.restart_most_workers()
    assert_one_run(many_workers, due)


@pytest.mark.long
def test_a_rare_job_runs_exactly_once_if_the_leader_dies_just_before_its_due_time(many_workers: Hosts) -> None:
    due = plan_one_run(many_workers)
    leader = many_workers.node(many_workers.leader())
    time.sleep(max(0.0, due - 0.1 - time.time()))
    os.kill(leader, signal.SIGKILL)
    assert_one_run(many_workers, due)
