"""Fill the disks of three nodes at full speed, then free space, again and again.

    python -m tests.support.processes.full_disks --rounds 100

The leader refuses publishes with the reason, no node ends, and publishing resumes by itself after retention is lowered or topics are deleted.
At the end, every acknowledged record was delivered on every node, at its seq.
"""

from __future__ import annotations

import argparse
import re
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from tests.support.processes.checks import check_outcomes, check_same
from tests.support.processes.disks import Mounts, Tmpfs
from tests.support.processes.nodes import CommandFailed, Node, ProcessCluster
from tests.support.waiting import eventually

SIZE: Final = 48  # MiB
GROWTH: Final = 8  # MiB, for a disk that lacks room for the records of the quorum
TOPICS: Final = ("a", "b", "c", "d")
REFUSED: Final = "publishes and commands are refused"


class Disk:
    """The disk of a node. It may fill up while the other two still take records."""

    def __init__(self, mounts: Mounts, node: Node) -> None:
        self._log = node.directory / f"{node.name}.stderr"
        self._tmpfs = Tmpfs(mounts, node.directory / f"disk-{node.name}", f"{SIZE}m")
        self._refusals = 0
        node.machine = mounts.prefix
        node.config["data_dir"] = str(self._tmpfs.path / "data")

    def enlarge_if_asked(self) -> None:
        refusals = len(re.findall("could not install a snapshot.*the disk (?:has no room|is full)", self._log.read_text()))
        if refusals > self._refusals:
            self._refusals = refusals
            self._tmpfs.enlarge(f"{SIZE + GROWTH * refusals}m")


def settle(cluster: ProcessCluster, disks: list[Disk]) -> None:
    """Wait until each node has delivered the records that will be deleted next."""

    def has_all() -> bool:
        for disk in disks:
            disk.enlarge_if_asked()
        first, *others = ({each["topic"]: each["seq"] for each in node.status(local=True)["topics"]} for node in cluster.nodes)
        return all(each == first for each in others)

    eventually(has_all, "all nodes have stored the same", within=60)
    cluster.wait_settled(60)


def fill(cluster: ProcessCluster, name: str) -> list[str]:
    """Publish on every node until the leader refuses because the disks of a quorum are full. Return the publishers.

    Before that, a leader whose own disk is full may refuse for a moment, until another node leads.
    """
    publishers = [
        node.load(f"{name}-{node.name}", topics=TOPICS, size=[1000, 60_000], in_flight=32, pause=0.001, timeout=20)
        for node in cluster.nodes
    ]

    def refused() -> bool:
        try:
            cluster.nodes[0].ask("publish", topic="a", data="")
        except CommandFailed as error:
            if error.name in ("Indeterminate", "NoQuorum"):
                return False  # the leader has changed
            reason = re.match(r"DiskFull: .*disks of (n\d(?:, n\d)*) .*delete topics or lower the retention", str(error))
            assert reason is not None, error
            return "," in reason[1]
        return False

    eventually(refused, "publishes are refused with the reason", within=90)
    for node, publisher in zip(cluster.nodes, publishers, strict=True):
        node.load_done(publisher, stop=True)
    return publishers


def ask_leader(cluster: ProcessCluster, command: str, **arguments: Any) -> None:
    """Send a command to the leader. Repeats it if the leadership changes meanwhile."""

    def done() -> bool:
        try:
            cluster.leader().ask(command, **arguments)
        except CommandFailed as error:
            assert error.name in ("NotLeader", "Indeterminate", "NoQuorum"), error
            return False
        return True

    eventually(done, f"the leader carries out {command}", within=30)


def free_space(cluster: ProcessCluster, delete: bool) -> None:
    if delete:
        ask_leader(cluster, "delete_topics", topics=TOPICS)
    else:
        ask_leader(cluster, "set_retention", pattern="*", size=1 << 20)

    def has_room(node: Node) -> bool:
        status = node.status(local=True)
        own = [warning for warning in status["warnings"] if " reports: " not in warning]
        return all(topic["size"] < 3 << 20 for topic in status["topics"]) and not any("disk_reserve" in warning for warning in own)

    # Until the records are gone, the disks hover around their reserve, so the leader's refusal comes and goes.
    eventually(lambda: all(map(has_room, cluster.nodes)), "all nodes have freed the space", within=30)


def run(directory: Path, mounts: Mounts, rounds: int) -> dict[str, int]:
    """Return how many publishes had which outcome."""
    cluster = ProcessCluster(directory)
    disks = [Disk(mounts, node) for node in cluster.nodes]
    publishers: list[str] = []
    try:
        cluster.start()
        processes = [node.process for node in cluster.nodes]
        for number in range(rounds):
            began = time.monotonic()
            publishers += fill(cluster, f"round{number}")
            assert all(node.running for node in cluster.nodes)
            settle(cluster, disks)
            free_space(cluster, delete=bool(number % 2))
            after = cluster.nodes[number % 3]
            eventually(
                lambda: not any(REFUSED in warning for warning in cluster.leader().status(local=True)["warnings"]),
                "the leader accepts publishes again",
                within=30,
            )
            publishers.append(after.load(f"after{number}", topics=TOPICS, count=50, timeout=20))
            assert after.load_done(f"after{number}")["acked"] == 50
            if not number % 2:
                ask_leader(cluster, "set_retention", pattern="*")
            print(f"round {number + 1}: {time.monotonic() - began:.1f} s", flush=True)
        cluster.wait_settled(60)
        assert processes == [node.process for node in cluster.nodes] and all(node.running for node in cluster.nodes), (
            "no node was restarted"
        )
        return check_outcomes(check_same(cluster.nodes), cluster.nodes, publishers)
    finally:
        for node in cluster.nodes:
            node.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=20)
    rounds = parser.parse_args().rounds
    with tempfile.TemporaryDirectory() as directory, Mounts() as mounts:
        print(f"{rounds} rounds: {run(Path(directory), mounts, rounds)}")


if __name__ == "__main__":
    main()
