"""Run tasks on three hosts with two workers each, while workers, nodes and hosts are killed and paused.

Run it with `python -m tests.chaos.tasks [--tasks N] [--rounds N] [--seed S]`. `task_checks` has the rules.
A violation ends the run with exit code 1 and keeps all data.

`make chaos-tasks` runs 20,000 tasks, during 30 rounds of killing or pausing a worker, a node or a host. Some have keys, delays, ids or
errors. A task has only the retry that its planned error needs, so no fault may use one.

Every acknowledged task must succeed, and only an error or a fault may repeat one. A function that returns because of `RunLost` must not
count as a success. No attempt may start while an earlier one of its task or key has a valid lease, and each key must keep its order.
"""

from __future__ import annotations

import argparse
import math
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from tests.chaos import faults
from tests.chaos.__main__ import tell as tell_with_time
from tests.chaos.campaign import Tell
from tests.chaos.cluster import ChaosCluster
from tests.chaos.faults import Draw, Fault, Freeze, Kill
from tests.chaos.hosts import Host, Worker
from tests.chaos.task_checks import Outage, check_tasks, read_tasks
from tests.support.alarms import assert_replicas_agree
from tests.support.lines import complete_lines

HOSTS: Final = 3
FAULTS: Final = (
    *faults.WORKERS,
    faults.leader_killed,
    faults.follower_killed,
    faults.leader_paused,
    faults.follower_paused,
    faults.all_killed,
)
ROUND: Final = 3.0  # seconds over which the tasks of one round are spread
WARM_UP: Final = 0.3  # seconds before each fault, so that it finds running tasks
DRAINING: Final = 60.0  # seconds after the last round until all tasks must have ended


class TaskCluster(ChaosCluster):
    """Its only clients are those of tasks."""

    spare_retries = 0  # see `TaskClients`
    ttl: float | None = None  # seconds; None: so short that faults end leases

    def begin_clients(self, workers: list[Worker], **options: bool) -> None:
        def begin(worker: Worker) -> None:
            path = str(worker.history_path.with_suffix(".tasks"))
            worker.ask("tasks-begin", path=path, spare_retries=self.spare_retries, ttl=self.ttl)

        self.each(begin, workers)

    def acknowledged(self) -> int:
        lines = (line for path in self.directory.glob("*.tasks") for line in complete_lines(path))
        return len({line.split(",")[1] for line in lines if line.startswith('["acknowledged",')})

    def enqueue(self, count: float, seconds: float) -> None:
        """Let the workers enqueue about `count` tasks together."""
        share = max(0, math.ceil(count / len(self.workers())))
        self.each(lambda worker: worker.ask("tasks-allow", count=share, seconds=seconds), self.workers())


def draw(rng: random.Random, kinds: Sequence[Draw] = FAULTS) -> Iterator[Fault]:
    """Draw each kind of fault once in random order, then start again."""
    while True:
        yield from (kind(rng, HOSTS) for kind in rng.sample(kinds, len(kinds)))


def victims(fault: Fault, order: list[Host]) -> frozenset[str]:
    hit = [(order[server], step.part) for step in fault.steps if isinstance(step, Kill | Freeze) for server in step.servers]
    return frozenset(worker.label for host, part in hit for worker in (host.workers if isinstance(part, str) else [host.workers[part]]))


def check_log(host: Host) -> None:
    """Check that only planned errors and lost leases have left a traceback."""
    log = host.logs()
    assert log.count("Traceback") == log.count("task_clients.PlannedFailure: ") + log.count("errors.RunLost: "), f"{host.name}: {log}"


def run(directory: Path, tasks: int, rounds: int, seed: int, tell: Tell) -> Counter[str]:
    """Return the figures. Raises AssertionError if a check fails."""
    # A short log and frequent snapshots, so that a node that was down gets its tasks from a snapshot.
    cluster = TaskCluster(directory, HOSTS, None, 0.0, trailing_entries=300, command_snapshot_every=1000)
    rng, outages = random.Random(seed), []
    try:
        cluster.start()
        cluster.begin_clients(cluster.workers())
        for number, fault in zip(range(rounds), draw(rng), strict=False):
            done = cluster.acknowledged()
            cluster.enqueue((tasks - done) / (rounds - number), ROUND)
            time.sleep(WARM_UP)
            order = cluster.in_order(rng.sample(cluster.nodes, HOSTS))
            began = time.monotonic()
            cluster.perform(fault, order)
            cluster.repair(network_first=True)
            cluster.wait_progress()
            outages.append(Outage(began, time.monotonic(), victims(fault, order), fault.hits_leader))
            tell(f"round {number + 1} of {rounds}, after {done} tasks: {fault.name} ({', '.join(node.name for node in order)})")
        while True:
            cluster.enqueue(missing := tasks - cluster.acknowledged(), 0.0)
            cluster.each(lambda worker: worker.ask("tasks-enqueued", wait=DRAINING), cluster.workers())
            if missing <= 0:
                break
        cluster.nodes[0].ask("tasks-done", wait=DRAINING + 10, within=DRAINING)
        found = read_tasks(directory.glob("*.tasks"))
        results = cluster.nodes[-1].ask("task-results", wait=DRAINING, ids=[task.id for task in found if task.id])
        for node in cluster.nodes:
            check_log(node)
        figures = check_tasks(found, results, outages)
        figures["snapshots installed"] = sum(len(node.snapshots()) for node in cluster.nodes)
        return figures
    finally:
        (directory / "outages").write_text("".join(f"{outage}\n" for outage in outages))
        cluster.close()


def run_and_report(name: str, seed: int, campaign: Callable[[Path, Tell], Counter[str]]) -> None:
    """Run a campaign in a new directory, and print its figures. A violation keeps the directory, and exits with 1."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no process is left
    directory = Path(tempfile.mkdtemp(prefix=f"coterie-{name}-"))
    tell_with_time(f"seed {seed}, in {directory}")
    try:
        figures = campaign(directory, tell_with_time)
        assert_replicas_agree(directory)
    except BaseException:  # noqa: BLE001 - any error fails the run, and the message must say where the data is
        traceback.print_exc()
        tell_with_time(f"VIOLATION, seed {seed}; the data is kept in {directory}")
        sys.exit(1)
    shutil.rmtree(directory)
    tell_with_time(f"no violation, seed {seed}: {dict(sorted(figures.items()))}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.tasks", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--tasks", type=int, default=20_000, help="that must be acknowledged (%(default)s)")
    parser.add_argument("--rounds", type=int, default=30, help="of faults (%(default)s)")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="of the faults")
    given = parser.parse_args()
    run_and_report("tasks", given.seed, lambda directory, tell: run(directory, given.tasks, given.rounds, given.seed, tell))


if __name__ == "__main__":
    main()
