"""A disk that hangs: writes to a frozen file system block in the kernel.

Only one node is on it; the others continue.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.http import fetch
from tests.support.processes.checks import check_outcomes, check_same
from tests.support.processes.disks import Ext4, Mounts, missing_requirement
from tests.support.processes.nodes import CommandFailed, Node, ProcessCluster
from tests.support.waiting import eventually

REASON = missing_requirement()
pytestmark = [pytest.mark.root, pytest.mark.long, pytest.mark.timeout(300), pytest.mark.skipif(bool(REASON), reason=REASON)]


class ClusterWithHangingDisk(ProcessCluster):
    """Three nodes; n1's data directory is on a disk that can hang."""

    def __init__(self, directory: Path, mounts: Mounts) -> None:
        super().__init__(directory)
        self.disk = Ext4(mounts, directory / "disk")
        self.affected, self.healthy = self.nodes[0], self.nodes[1:]
        self.affected.machine = mounts.prefix
        self.affected.config["data_dir"] = str(self.disk.path / "data")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterWithHangingDisk]:
    with Mounts() as mounts:
        cluster = ClusterWithHangingDisk(tmp_path, mounts)
        try:
            yield cluster.start()
        finally:
            for disk in list(mounts._frozen):
                disk.thaw()
            for node in cluster.nodes:
                node.kill()


def get(node: Node, path: str, wait: float = 10) -> tuple[int, str]:
    return fetch(f"http://{node.mgmt_addr}{path}", timeout=wait)


def metric(node: Node, name: str) -> float:
    found = re.search(rf"^{re.escape(name)} (\S+)$", get(node, "/metrics")[1], re.MULTILINE)
    assert found, name
    return float(found[1])


STALLED = 'coterie_storage_stalled_seconds{store="raft"}'


@contextlib.contextmanager
def writes(cluster: ClusterWithHangingDisk) -> Iterator[list[float]]:
    """Publish on n2 one record at a time, and collect when each was acknowledged."""
    done: list[float] = []
    stopping = threading.Event()

    def run() -> None:
        for number in itertools.count():
            if stopping.is_set():
                return
            with contextlib.suppress(CommandFailed):
                cluster["n2"].ask("publish", topic="t", data=f"w{number}", timeout=20, wait=30)
                done.append(time.monotonic())

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        yield done
    finally:
        stopping.set()
        thread.join(40)


def wait_new_leader(cluster: ClusterWithHangingDisk, deadline: float) -> float:
    """Return the seconds until one of the other nodes leads."""
    began = time.monotonic()
    eventually(lambda: any(node.status(local=True)["role"] == "leader" for node in cluster.healthy), "another node leads", within=deadline)
    return time.monotonic() - began


def test_a_leader_with_a_hanging_disk_reports_it_and_continues_as_a_follower(cluster: ClusterWithHangingDisk) -> None:
    n1 = cluster.affected
    assert cluster.leader() is n1
    n1.load("before", topics=["t"], count=200, timeout=30)
    assert n1.load_done("before")["acked"] == 200
    cluster.disk.freeze()
    began = time.monotonic()
    with writes(cluster) as done:
        took = wait_new_leader(cluster, 15)
        print(f"\nanother leader after {took:.1f} s")
        eventually(
            lambda: "raft" in str(n1.status(local=True)["warnings"]) and bool(get(n1, "/readyz")[0] == 503),
            "n1 reports the hanging disk",
            within=15,
        )
        asked = time.monotonic()
        code, text = get(n1, "/status")
        assert code == 200 and "the disk of the Raft log does not answer" in text
        assert time.monotonic() - asked < 5
        code, text = get(n1, "/readyz")
        assert code == 503 and "does not answer" in text
        assert get(n1, "/livez")[0] == 200, "a restart would not help"
        assert metric(n1, STALLED) > 1
        assert metric(n1, "go_cluster_is_leader") == 0
        assert "the disk of the Raft log does not answer" in (cluster.directory / "n1.stderr").read_text()
        status = n1.status(local=True)
        assert status["role"] != "leader" and status["leader_id"] in ("", "n2", "n3")
        eventually(lambda: n1.status(local=True)["leader_id"] in ("n2", "n3"), "n1 learns the new leader through gossip", within=15)
        asked = time.monotonic()
        with contextlib.suppress(CommandFailed):  # its earlier proposals have no result yet, and later ones must wait for them
            n1.ask("publish", topic="t", data="from n1", timeout=3)
        assert time.monotonic() - asked < 8, "within its deadline"
        eventually(lambda: bool(done), "the other nodes accept writes", within=20)
        eventually(lambda: time.monotonic() - began > 10, "the disk hangs for ten seconds", within=20)
        cluster.disk.thaw()
        eventually(
            lambda: not any("does not answer" in w for w in n1.status(local=True)["warnings"]),
            "n1 reports that the disk works again",
            within=15,
        )
        eventually(lambda: get(n1, "/readyz")[0] == 200, "n1 is ready", within=15)
    assert n1.status(local=True)["role"] == "follower"
    assert metric(n1, STALLED) == 0
    cluster.wait_settled(60)
    check_outcomes(check_same(cluster.nodes), cluster.nodes, ["before"])


def test_a_follower_with_a_hanging_disk_does_not_slow_down_the_others(cluster: ClusterWithHangingDisk) -> None:
    n1, n2 = cluster.affected, cluster["n2"]
    n1.ask("transfer", id="n2")
    eventually(lambda: n2.status(local=True)["role"] == "leader", "n2 leads", within=15)
    cluster.disk.freeze()
    n2.load("during", topics=["t"], count=2000, timeout=60)
    assert n2.load_done("during")["acked"] == 2000
    eventually(lambda: get(n1, "/readyz")[0] == 503, "n1 reports the hanging disk", within=15)
    term = n2.status(local=True)["term"]
    cluster.disk.thaw()
    cluster.wait_settled(60)
    assert (n2.status(local=True)["role"], n2.status(local=True)["term"]) == ("leader", term)
    check_outcomes(check_same(cluster.nodes), cluster.nodes, ["during"])


@pytest.mark.parametrize("seconds", [0.3, 0.6, 3.0, 30.0])
def test_a_hanging_leader_disk_stops_writes_only_until_the_next_election(cluster: ClusterWithHangingDisk, seconds: float) -> None:
    """A short hang causes no election."""
    n1 = cluster.affected
    assert cluster.leader() is n1
    term = n1.status(local=True)["term"]
    with writes(cluster) as done:
        eventually(lambda: len(done) > 20, "writes succeed", within=20)
        cluster.disk.freeze()
        began = time.monotonic()
        time.sleep(seconds)  # the hang itself, not a wait for something
        cluster.disk.thaw()
        eventually(lambda: bool(done) and done[-1] > began + seconds + 1, "writes succeed again", within=30)
        times = list(done)
    gap = max(after - before for before, after in itertools.pairwise(times))
    terms = cluster["n2"].status(local=True)["term"] - term
    print(f"\na hang of {seconds} s: no write for {gap:.2f} s, {terms} new terms")
    cluster.wait_settled(60)
    check_same(cluster.nodes)
    if seconds < 1:
        assert terms == 0, "a short hang causes no election"
    assert gap < min(seconds, 5) + 10


def test_a_node_with_a_hanging_disk_can_be_stopped(cluster: ClusterWithHangingDisk) -> None:
    """Its process exits when the kernel releases the thread that waits for the disk.

    Until then, the node ends everything else.
    """
    n1 = cluster.affected
    cluster.disk.freeze()
    cluster["n2"].load("during", topics=["t"], count=200, timeout=30, in_flight=1)
    eventually(lambda: any("does not answer" in w for w in n1.status(local=True)["warnings"]), "n1 reports the hanging disk", within=30)
    began = time.monotonic()
    n1.post("stop")
    n1.wait_line(lambda line: line.get("event") == "stopped", 60)
    took = time.monotonic() - began
    print(f"\nstopped after {took:.1f} s")
    assert took < 40
    cluster.disk.thaw()
    assert n1.process is not None
    n1.process.wait(20)
    n1.kill()
    n1.start()
    cluster["n2"].load_done("during")
    cluster.wait_settled(60)
    check_outcomes(check_same(cluster.nodes), cluster.nodes, ["during"])
