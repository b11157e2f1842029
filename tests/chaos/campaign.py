"""Run rounds of faults under load, and check everything after every few rounds."""

from __future__ import annotations

import random
import statistics
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import attrs

from tests.chaos.cache import check_cache
from tests.chaos.cluster import ChaosCluster, chaos_cluster
from tests.chaos.faults import GROUPS, Fault, FaultSequence
from tests.chaos.histories import check_lists, read_operations
from tests.chaos.hosts import Host
from tests.chaos.keys import check_keys
from tests.chaos.registers import check_registers
from tests.support.processes.checks import check_same

CHECK_EVERY: Final = 10  # rounds between two checks
HOLDERS: Final = 3  # times that the lock must be granted after each repair
# counters of the Raft actor that show a violated guarantee
FORBIDDEN: Final = (
    "committed_entry_contradicted",
    "second_leader_of_term",
    "mismatch_below_match",
)

Tell = Callable[[str], object]


@attrs.define
class Figures:
    """Results of the rounds.

    taken_over: seconds from the last step of each fault to the next acknowledged write.
    healed: seconds from each repair until every node has accepted a write.
    """

    faults: Counter[str] = attrs.field(factory=Counter)
    taken_over: dict[str, list[float]] = attrs.field(factory=lambda: defaultdict(list))
    healed: list[float] = attrs.field(factory=list)
    outcomes: Counter[str] = attrs.field(factory=Counter)
    commands: Counter[str] = attrs.field(factory=Counter)
    locks: Counter[str] = attrs.field(factory=Counter)
    runs: Counter[str] = attrs.field(factory=Counter)
    keys: Counter[str] = attrs.field(factory=Counter)
    cache: Counter[str] = attrs.field(factory=Counter)
    snapshots: int = 0

    def lines(self) -> list[str]:
        rows = [f"  {name:<44} {spread(times)}" for name, times in sorted(self.taken_over.items())]
        return [
            f"  appends: {sum(self.outcomes.values())}: {dict(sorted(self.outcomes.items()))}",
            f"  registers: {dict(self.commands)}; snapshots installed: {self.snapshots}",
            f"  writes with a lock: {dict(self.locks)}",
            f"  writes of a job: {dict(self.runs)}",
            f"  new keys: {dict(self.keys)}",
            f"  calls of the cache: {dict(self.cache)}",
            f"  from the repair until every node has accepted a write: {spread(self.healed)}",
            "  from the last step of a fault to the next acknowledged write, if a quorum was left:",
            *rows,
            "  faults: " + "; ".join(f"{count} {name}" for name, count in sorted(self.faults.items())),
        ]


def spread(times: list[float]) -> str:
    if not times:
        return "none"
    return f"median {statistics.median(times):.2f} s, worst {max(times):.2f} s, of {len(times)}"


class Campaign:
    def __init__(self, cluster: ChaosCluster, rng: random.Random, tell: Tell, groups: Iterable[str]) -> None:
        self.cluster, self.random, self.tell = cluster, rng, tell
        self.faults = FaultSequence(
            rng, len(cluster.nodes), [group for group in groups if group != "network" or cluster.network is not None]
        )
        self.figures = Figures()
        self.checked_at = 0
        self.recent_faults: list[tuple[Fault, int, int]] = []  # since the last check: fault, time of its last step, time of the repair

    def run(self, rounds: int) -> Figures:
        for number in range(1, rounds + 1):
            self.round(f"{number} of {rounds}")
            if number % CHECK_EVERY == 0 or number == rounds:
                self.check()
                if number < rounds:
                    self.cluster.begin_clients(self.cluster.workers())
        return self.figures

    def round(self, name: str) -> None:
        fault = self.faults.draw()
        shuffled = self.random.sample(self.cluster.nodes, len(self.cluster.nodes))
        network_first = self.random.random() < 0.5
        order = self.cluster.in_order(shuffled)
        struck = self.cluster.perform(fault, order)
        repaired = self.cluster.repair(network_first)
        took = self.cluster.wait_progress()
        self.cluster.locks.wait_holders(HOLDERS)
        self.figures.healed.append(took)
        self.figures.faults[fault.name] += 1
        self.recent_faults.append((fault, struck, repaired))
        where = ", ".join(node.name for node in order)
        self.tell(f"round {name}: {fault.name} ({where}); every node accepts writes {took:.2f} s after the repair")

    def check_log(self, node: Host) -> None:
        log = node.logs()
        assert "Traceback" not in log, f"{node.name}: {log[log.index('Traceback') :][:3000]}"

    def check(self) -> None:
        """Stop the clients, then compare all nodes and check the histories."""
        cluster = self.cluster
        cluster.end_clients()
        cluster.wait_all_alive(60)
        cluster.wait_settled(60)
        for node in cluster.nodes:
            broken = {name: count for name, count in node.status(local=True)["dropped"].items() if name.removeprefix("raft: ") in FORBIDDEN}
            assert not broken, f"{node.name}: {broken}"
            self.check_log(node)
        operations = read_operations(cluster.directory.glob("*.history"))
        history = check_same(cluster.nodes)
        self.figures.outcomes = check_lists(history, operations)
        self.figures.commands["commands applied"] = cluster.wait_same_registers(60)
        checked, undecided = check_registers(list(cluster.directory.glob("*.registers")), self.checked_at)
        self.figures.commands += Counter({"operations checked": checked, "of them undecided": undecided})
        if not cluster.mixed:
            cluster.runs.wait_holders(1)
            self.figures.keys = check_keys(cluster.wait_same_maps(60), operations)
        self.figures.cache = check_cache(cluster.directory)
        self.figures.locks, self.figures.runs = cluster.locks.check(), cluster.runs.check()
        self.checked_at = time.monotonic_ns()
        self.figures.snapshots = sum(len(node.snapshots()) for node in cluster.nodes)
        acknowledged = sorted((operation.began, operation.ended) for operation in operations if operation.outcome == "ok")
        for fault, struck, repaired in self.recent_faults:
            if fault.hits_leader and fault.quorum_left:
                first = min((ended for began, ended in acknowledged if began >= struck), default=repaired)
                self.figures.taken_over[fault.name].append((first - struck) / 1e9)
        self.recent_faults.clear()
        self.tell(
            f"checked: {sum(map(len, history.values()))} records, one order on all nodes; {dict(self.figures.outcomes)}; registers: {dict(self.figures.commands)}; "
            f"writes with a lock: {dict(self.figures.locks)}"
        )


def run(
    directory: Path, count: int, rounds: int, seed: int, tell: Tell, pause: float = 0.06, groups: Iterable[str] = tuple(GROUPS)
) -> Figures:
    """Run `rounds` rounds on `count` nodes. Raises AssertionError if a check fails."""
    # A short log, so that a node that was down for some seconds needs a snapshot.
    with chaos_cluster(directory, count, pause, trailing_entries=300) as cluster:
        if cluster.network is None:
            tell("no network namespaces here (they need root and iproute2), so there are no network faults")
        return Campaign(cluster, random.Random(f"{seed}/{count}"), tell, groups).run(rounds)
