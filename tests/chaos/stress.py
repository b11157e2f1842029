"""Long stress test on real processes: `python -m tests.chaos.stress`.

Its parts: leaders killed under load, records of all sizes from three publishers, hostile clients on each port of the leader, and random faults.
After each part, every acknowledged record must be on every node at its seq. A violation ends the run with exit code 1 and keeps all data.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

from tests.support.hostile.cluster_under_load import hostile_clients
from tests.support.processes.checks import check_delivered_once, check_outcomes, check_same
from tests.support.processes.failover import MAX_SECONDS, first_write, kill_leader_under_load
from tests.support.processes.nodes import CommandFailed, Node, ProcessCluster, process_cluster
from tests.support.topic_names import TOPICS

BEGAN = time.monotonic()


def tell(text: str) -> None:
    print(f"[{time.monotonic() - BEGAN:7.1f} s] {text}", flush=True)


def leaders_killed(directory: Path, rounds: int) -> str:
    times: list[float] = []
    publishers: list[str] = []
    with process_cluster(directory) as cluster:
        for round_ in range(rounds):
            took, names = kill_leader_under_load(cluster, round_, TOPICS, seconds=1.0, size=[1, 16 << 10])
            times.append(took)
            publishers += names
            tell(f"round {round_ + 1} of {rounds}: next write {took:.3f} s after the leader's death")
        cluster.wait_settled(120)
        counts = check_outcomes(check_same(cluster.nodes), cluster.nodes, publishers)
        assert max(times) < MAX_SECONDS, f"slowest fail-over {max(times):.2f} s"
        times.sort()
        return f"{rounds} leaders killed: next write after {times[len(times) // 2]:.3f} s (median), {times[-1]:.3f} s (worst); {counts}"


def records_of_all_sizes(directory: Path, records: int) -> str:
    with process_cluster(directory) as cluster:
        began = time.monotonic()
        for node in cluster.nodes:
            node.load(topics=TOPICS, count=-(-records // 3), size=[0, 256 << 10], sizes="uniform", empty=0.01, seed=node.name, timeout=120)
        for node in cluster.nodes:
            line = node.load_done(deadline=1800)
            tell(
                f"{line['publisher']}: {line['acked']} of {line['number']} acknowledged, p99 {line['p99']:.2f} s, failed: {line['failed']}"
            )
        cluster.wait_settled(300)
        took = time.monotonic() - began
        history = check_same(cluster.nodes)
        counts = check_outcomes(history, cluster.nodes, [node.name for node in cluster.nodes])
        assert counts["unknown"] == counts["refused"] == 0, counts
        assert sum(map(len, history.values())) == counts["acked"] >= records
        for node in cluster.nodes:
            check_delivered_once(node)
        return f"{counts['acked']} records of 0 to 256 KiB delivered in one order on three nodes in {took:.0f} s"


class RandomFaults:
    """Random faults; mostly on one node at a time, sometimes on two or all."""

    def __init__(self, cluster: ProcessCluster, rng: random.Random) -> None:
        self.cluster, self.random = cluster, rng
        self.loads: list[tuple[Node, str]] = []
        self.counts: dict[str, int] = {}
        self.publishers: list[str] = []
        self.numbers = itertools.count()

    def fill(self) -> None:
        """Keep one load running on each follower.

        Some of the loads have message ids and retry.
        """
        running = {node for node, _ in self.loads}
        for node in self.cluster.others():
            if node not in running:
                name = f"{node.name}.{next(self.numbers)}"
                self.publishers.append(name)
                ids = self.random.random() < 0.3
                node.load(name, topics=TOPICS, pause=0.002, timeout=8, size=[1, 4096], ids=ids, seed=name)
                self.loads.append((node, name))

    def end(self, only: Node | None = None) -> None:
        for node, name in list(self.loads):
            if only in (None, node):
                self.loads.remove((node, name))
                node.load_done(name, 120, stop=True)

    def lost(self, node: Node) -> None:
        """Forget the loads of a killed node: their outcomes die with it."""
        for pair in [pair for pair in self.loads if pair[0] is node]:
            self.loads.remove(pair)
            self.publishers.remove(pair[1])

    def step(self) -> None:
        rng, cluster = self.random, self.cluster
        victim = cluster.leader() if rng.random() < 0.6 else rng.choice(cluster.others())
        fault = rng.choice(("kill", "kill", "stop", "short stop", "graceful", "transfer", "two", "all"))
        self.counts[fault] = self.counts.get(fault, 0) + 1
        began = time.monotonic()
        match fault:
            case "kill":
                self.lost(victim)
                victim.kill()
                time.sleep(rng.uniform(0, 2))  # downtime
                victim.start()
            case "stop" | "short stop":
                victim.signal(signal.SIGSTOP)
                time.sleep(rng.uniform(1, 6) if fault == "stop" else 0.3)  # how long the process is paused
                victim.signal(signal.SIGCONT)
            case "graceful":
                self.end(victim)
                victim.stop()
                victim.start()
            case "transfer":
                with contextlib.suppress(CommandFailed):
                    cluster.leader().ask("transfer")
            case "two" | "all":
                victims = rng.sample(cluster.nodes, 2 if fault == "two" else 3)
                for node in victims:
                    self.lost(node)
                    node.signal(signal.SIGKILL)
                for node in victims:
                    node.kill()
                for node in victims:
                    node.start()
        took = first_write(rng.choice(cluster.others()), 30)
        cluster.wait_all_alive(60)
        tell(f"{fault} ({victim.name}): next write {took:.2f} s after the heal, {time.monotonic() - began:.1f} s in all")
        self.fill()
        time.sleep(rng.uniform(0.2, 1.5))  # of load


def faults_of_all_kinds(directory: Path, minutes: float, seed: int) -> str:
    with process_cluster(directory) as cluster:
        faults = RandomFaults(cluster, random.Random(seed))
        faults.fill()
        until = time.monotonic() + minutes * 60
        while time.monotonic() < until:
            faults.step()
        faults.end()
        cluster.wait_settled(120)
        # A record that was retried under its id has no order relative to later ones; all others do.
        counts = check_outcomes(check_same(cluster.nodes), cluster.nodes, faults.publishers, ordered=False)
        return f"{sum(faults.counts.values())} faults in {minutes:g} minutes {faults.counts}: {counts}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.stress", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=20, help="leaders killed under load")
    parser.add_argument("--records", type=int, default=10_000, help="of uniform size up to 256 KiB")
    parser.add_argument("--minutes", type=float, default=5, help="of random faults")
    parser.add_argument("--attacks", type=float, default=10, help="seconds of each kind of hostile client on each port")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="of the random faults")
    given = parser.parse_args()
    root = Path(tempfile.mkdtemp(prefix="coterie-chaos-"))
    tell(f"seed {given.seed}, in {root}")
    parts = {
        "leaders": lambda directory: leaders_killed(directory, given.rounds),
        "records": lambda directory: records_of_all_sizes(directory, given.records),
        "attacks": lambda directory: hostile_clients(directory, given.attacks, tell),
        "faults": lambda directory: faults_of_all_kinds(directory, given.minutes, given.seed),
    }
    wanted = {"leaders": given.rounds, "records": given.records, "attacks": given.attacks, "faults": given.minutes}
    summary = []
    for name, part in parts.items():
        if not wanted[name]:
            continue
        directory = root / name
        directory.mkdir()
        try:
            summary.append(part(directory))
        except BaseException:  # noqa: BLE001 - any error fails the run, and the message must say where the data is
            traceback.print_exc()
            tell(f"VIOLATION in {name}, seed {given.seed}; the data is kept in {directory}")
            sys.exit(1)
        tell(summary[-1])
        shutil.rmtree(directory)
    shutil.rmtree(root)
    print("\n".join(["", "no violation:", *summary]))


if __name__ == "__main__":
    main()
