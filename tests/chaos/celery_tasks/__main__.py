"""Run Celery's tasks on three hosts, while workers and nodes are killed and one rolling deploy runs.

Run it with `python -m tests.chaos.celery_tasks [--tasks N] [--rounds N] [--seed S]`. `checks` has the rules.
A violation ends the run with exit code 1 and keeps all data.

This first part of `make chaos-celery` runs 10,000 tasks of Celery with `acks_late` on three hosts, whose workers use the pools prefork,
threads and gevent. It kills workers, nodes and hosts, pauses the leader, and makes one rolling deploy.

No task may be lost or start before its countdown ends. Under gevent, whose timers fire early with any broker, a task only must not reach
its worker too early. A task may run again only if its own worker was killed before the acknowledgement was committed. That includes the
callback of a chord, which must get the results in order.
"""

from __future__ import annotations

import argparse
import itertools
import random
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Final

from tests.chaos import faults
from tests.chaos.campaign import Tell
from tests.chaos.celery_tasks.checks import check_tasks, read_notes, tasks_of
from tests.chaos.celery_tasks.hosts import CELERY, CeleryCluster
from tests.chaos.faults import Fault, Kill, Pause, Stop
from tests.chaos.hosts import Host
from tests.chaos.tasks import draw, run_and_report
from tests.support.waiting import eventually

WARM_UP: Final = 1.0  # seconds at most before each fault
DRAINING: Final = 120.0  # seconds after the last round until all tasks must have ended


def celery_killed(rng: random.Random, count: int) -> Fault:
    return Fault("a Celery worker killed", (Kill((rng.randrange(count),), CELERY), Pause(1.0)), False, True)


def all_celery_killed(rng: random.Random, count: int) -> Fault:
    return Fault("all Celery workers killed", (Kill(tuple(range(count)), CELERY),), False, True)


FAULTS: Final = (
    celery_killed,
    all_celery_killed,
    faults.worker_killed_on_each_host,
    faults.leader_killed,
    faults.follower_killed,
    faults.all_killed,
    partial(faults.node_killed, server=0),
    faults.all_nodes_killed,
    faults.leader_paused,
)


def endure(cluster: CeleryCluster, fault: Fault, order: list[Host], tell: Tell) -> None:
    tell(f"after {cluster.accepted()} tasks: {fault.name} ({', '.join(host.name for host in order)})")
    cluster.perform(fault, order)
    cluster.repair(network_first=True)
    cluster.wait_progress()


def run(directory: Path, tasks: int, rounds: int, rate: float, seed: int, tell: Tell) -> Counter[str]:
    """Return the figures. Raises AssertionError if a check fails."""
    cluster = CeleryCluster(directory, seed, rate)
    rng = random.Random(seed)
    upcoming = draw(rng, FAULTS)
    try:
        cluster.start()
        cluster.wait_progress()
        for number in itertools.count():
            if number >= rounds and cluster.accepted() >= tasks:
                break
            if number == rounds // 2:
                for host in cluster.nodes:
                    endure(cluster, Fault("rolling deploy", (Stop((0,)),), False, True), [host], tell)
            time.sleep(rng.uniform(0, WARM_UP))
            endure(cluster, next(upcoming), cluster.in_order(rng.sample(cluster.nodes, len(cluster.nodes))), tell)
        cluster.each(lambda worker: worker.ask("send-end"), cluster.workers())
        host = cluster.nodes[0]
        eventually(lambda: not host.ask("messages", states=["delayed", "waiting", "running"]), "all tasks have ended", within=DRAINING)
        assert not host.ask("messages", states=["failed"]), "messages have failed"
        found = tasks_of(read_notes(cluster.notes))
        figures = check_tasks(found, host.ask("results", wait=DRAINING, labels=list(found)), cluster.kills, cluster.pids_of("gevent"))
        for host in cluster.nodes:
            log = host.logs()
            assert "Traceback" not in log, f"{host.name}: {log[log.index('Traceback') :][:5000]}"
        figures["faults"] = number
        figures["Celery workers killed"] = len(cluster.kills)
        figures["snapshots installed"] = sum(len(host.snapshots()) for host in cluster.nodes)
        return figures
    finally:
        (directory / "kills").write_text(f"{cluster.kills}\n")
        cluster.close()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.celery_tasks", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--tasks", type=int, default=10_000, help="at least; the faults continue until then (%(default)s)")
    parser.add_argument("--rounds", type=int, default=len(FAULTS), help="of faults at least (%(default)s, one of each kind)")
    parser.add_argument("--rate", type=float, default=60, help="tasks in a second (%(default)s)")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="of the faults and the tasks")
    given = parser.parse_args()
    run_and_report("celery", given.seed, lambda directory, tell: run(directory, given.tasks, given.rounds, given.rate, given.seed, tell))


if __name__ == "__main__":
    main()
