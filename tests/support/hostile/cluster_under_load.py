"""Attack the leader's ports while the cluster takes writes.

The leader stays, the write rate stays above half of the normal rate, memory is bounded, known peers still connect, and all ports serve afterwards.
The normal rate is the lower one of the rates just before and just after the attack, because other work on the machine changes it, too.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import attrs

from tests.support.hostile.attacked_cluster import call, resident_bytes
from tests.support.processes.nodes import Node, ProcessCluster, process_cluster
from tests.support.waiting import eventually

Attacks = list[tuple[str, str, int]]  # (kind, port, how many)

TOPIC = "attacked"
PORTS = ("raft", "gossip", "http", "grpc", "client")
MAX_GROWTH = 320 << 20  # bytes by which the leader's memory may grow
DEADLINE = 30.0


@attrs.define
class Measurement:
    """Rates and memory of the leader around one attack.

    Args:
        before, during, after: acknowledged publishes per second.
        busy: processors that the leader uses, before and during the attack.
        grown: the largest growth of its memory, in bytes.
        did: the attackers' counters.
    """

    before: float
    during: float
    after: float
    busy: tuple[float, float]
    grown: int
    did: dict[str, dict[str, int]]

    def __str__(self) -> str:
        rates, busy = (
            f"{self.before:.0f}/s before, {self.during:.0f}/s during, {self.after:.0f}/s after",
            f"{self.busy[0]:.2f} and {self.busy[1]:.2f} processors",
        )
        return f"{rates}; {busy}; {self.grown >> 20} MiB more; {self.did}"


class ClusterUnderLoad:
    """Three nodes with a write load on the follower n2; the leader n1 is attacked."""

    def __init__(self, cluster: ProcessCluster, in_flight: int, pause: float) -> None:
        self.cluster = cluster
        self.leader, self.writer, self.third = cluster.nodes
        self.writer.load(TOPIC, topics=[TOPIC], in_flight=in_flight, pause=pause, size=[100, 100], timeout=60)
        eventually(lambda: self.written() > 100, "the load flows", within=DEADLINE)
        self.term = self.leader.status(local=True)["term"]
        addresses = self.leader.wait_line(lambda line: line.get("event") == "started", DEADLINE)["addresses"]
        self.ports = {port: _address(addresses[port]) for port in PORTS}

    def written(self) -> int:
        return next((t["seq"] for t in self.writer.status(local=True)["topics"] if t["topic"] == TOPIC), 0)

    def rate(self, seconds: float) -> tuple[float, float]:
        """Return acknowledged publishes per second, and the leader's processors."""
        began, before, busy = time.monotonic(), self.written(), processor_seconds(self.leader)
        time.sleep(seconds)  # of load
        took = time.monotonic() - began
        return (self.written() - before) / took, (processor_seconds(self.leader) - busy) / took

    def measure_attack(self, attacks: Attacks, seconds: float, meanwhile: Any = None, within: float = 60) -> Measurement:
        (before, idle), memory = self.rate(min(seconds, 5.0)), resident_bytes(self.leader)
        with attackers(self.ports, attacks, within) as did, contextlib.closing(MemorySampler(self.leader)) as sampler:
            during, busy = self.rate(seconds)
            if meanwhile is not None:
                meanwhile()
        after, _ = self.rate(min(seconds, 5.0))
        measurement = Measurement(before, during, after, (idle, busy), sampler.most - memory, did)
        self.check(measurement)
        return measurement

    def check(self, measurement: Measurement) -> None:
        for node in self.cluster.nodes:
            assert node.running, f"{node.name} has ended"
            status = node.status(local=True)
            assert (status["leader_id"], status["term"]) == (self.leader.name, self.term), (
                f"{node.name} saw an election: {status}; {measurement}"
            )
        assert measurement.during > min(measurement.before, measurement.after) / 2, str(measurement)
        assert measurement.grown < MAX_GROWTH, str(measurement)
        self.serves()

    def serves(self) -> None:
        """Check that every port of the leader serves normal clients again."""
        eventually(self._ready, "HTTP serves", within=DEADLINE)
        assert self.writer.ask("write", op="w", data="x", timeout=DEADLINE) == f"{self.leader.name}:w:x"
        self.third.kill()
        self.third.start()
        self.cluster.wait_all_alive(DEADLINE)

    def _ready(self) -> bool:
        with contextlib.suppress(OSError):
            return call(self.leader.mgmt_addr, "GET", "/readyz", timeout=5) == (200, b"ok")
        return False

    def end(self) -> None:
        done = self.writer.load_done(TOPIC, stop=True, deadline=90)
        assert done["failed"] == {}, done
        self.cluster.wait_settled(60)
        for node in self.cluster.nodes:
            text = (node.directory / f"{node.name}.stderr").read_text()
            assert "Traceback" not in text, text[text.index("Traceback") :][:3000]


def processor_seconds(node: Node) -> float:
    fields = Path(f"/proc/{node.node_pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class MemorySampler(threading.Thread):
    """Samples a node's memory and keeps the maximum."""

    def __init__(self, node: Node) -> None:
        super().__init__(daemon=True)
        self.node, self.most, self.over = node, 0, threading.Event()
        self.start()

    def run(self) -> None:
        while not self.over.wait(0.1):
            self.most = max(self.most, resident_bytes(self.node))

    def close(self) -> None:
        self.over.set()
        self.join()
        self.most = max(self.most, resident_bytes(self.node))


@contextlib.contextmanager
def attackers(ports: dict[str, tuple[str, int]], attacks: Attacks, within: float) -> Iterator[dict[str, dict[str, int]]]:
    """Run the attacks in a process of their own.

    The counters are filled in at the end.
    """
    asked = json.dumps({"ports": ports, "attacks": attacks, "within": within})
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.support.hostile.attacks", asked], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    did: dict[str, dict[str, int]] = {}
    try:
        assert process.stdout is not None
        late = json.loads(process.stdout.readline())["late"]
        assert late == [], f"these attacks did not begin within {within} s: {late}"
        yield did
        out, _ = process.communicate("", timeout=60)
        did.update(json.loads(out))
    finally:
        process.kill()
        process.communicate()


@contextlib.contextmanager
def cluster_under_load(directory: Path, in_flight: int = 64, pause: float = 0.002, **config: Any) -> Iterator[ClusterUnderLoad]:
    # Twice the default timeouts, so that a slow machine does not look like a successful attack.
    with process_cluster(
        directory, heartbeat_timeout=2.0, election_timeout=2.0, lease_timeout=1.0, client_addr="127.0.0.1:0", **config
    ) as nodes:
        cluster = ClusterUnderLoad(nodes, in_flight, pause)
        yield cluster
        cluster.end()


def hostile_clients(directory: Path, seconds: float, tell: Callable[[str], object]) -> str:
    """Run each kind of attack on each port, beside a steady load.

    The load is light: one that saturates the machine would measure its other processes.

    """
    sizes = {"idle": 5000, "slow-head": 200, "slow-body": 200, "slow-read": 200, "huge-body": 4, "headers": 4}
    attacks: list[Attacks] = [
        [(kind, port, size)] if size >= 200 else [(kind, port, 1)] * size for kind, size in sizes.items() for port in PORTS
    ]
    attacks += [[("half-calls", "grpc", 50)], [("datagrams", "gossip", 10_000)]]
    least = 10.0
    with cluster_under_load(directory, in_flight=64, pause=0.001) as cluster:
        for attack in attacks:
            measurement = cluster.measure_attack(attack, seconds)
            tell(f"{attack[0][0]} on {attack[0][1]}: {measurement}")
            least = min(least, measurement.during / min(measurement.before, measurement.after))
    return f"{len(attacks)} kinds of hostile clients: the write rate was never below {least:.2f} of what it is without them"


def _address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    return host, int(port)
