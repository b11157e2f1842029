"""Log compaction and snapshots on real processes that are killed meanwhile."""

from __future__ import annotations

import random
import shutil
import signal
import time
from pathlib import Path

import pytest

from coterie.node.maintenance.backup import verify
from tests.support.authority import Authority, Files
from tests.support.processes.checks import check_outcomes, check_same
from tests.support.processes.commands import clusterctl
from tests.support.processes.disks import Mounts, Tmpfs, missing_requirement
from tests.support.processes.nodes import Node, ProcessCluster, process_cluster
from tests.support.waiting import eventually

SHORT = {
    "trailing_entries": 20,
    "repl_window": 4096,
    "isolation": "thread",
}  # the log keeps almost no applied entry; the tests read its counters
TOPICS = ["orders", "a/b"]


def publish(node: Node, count: int, name: str, size: int = 20) -> None:
    """Publish many records at a time, in a few hundred entries."""
    node.load(name, topics=TOPICS, count=count, size=[size, size], timeout=60)
    assert node.load_done(name, deadline=90)["acked"] == count


def wait_counter(node: Node, what: str, more_than: int = 0) -> int:
    """Wait until a counter of the Raft actor is above `more_than`, and return it."""
    seen: list[int] = []

    def look() -> bool:
        seen[:] = [node.ask("raft").get(what, 0)]
        return seen[0] > more_than

    eventually(look, f"{node.name}: {what} > {more_than}", within=20)
    return seen[0]


def test_a_node_that_was_down_gets_a_snapshot_and_all_retained_records(tmp_path: Path) -> None:
    with process_cluster(tmp_path, **SHORT) as cluster:
        n1, n2, n3 = cluster.nodes
        publish(n1, 200, "first")
        cluster.wait_settled()
        n3.kill()
        for round_ in range(2):
            publish(n2, 2000, f"away{round_}")
        for node in (n1, n2):
            wait_counter(node, "entries compacted")
        n3.start()
        cluster.wait_settled(60)
        wait_counter(n3, "snapshots_installed")
        n1.kill()  # a quorum now needs what n3 received
        eventually(lambda: n3.status(local=True)["leader_id"] in ("n2", "n3"), "another node leads", within=15)
        publish(n3, 500, "after")
        n1.start()
        cluster.wait_settled(60)
        history = check_same(cluster.nodes)
        assert check_outcomes(history, cluster.nodes, ["first", "away0", "away1", "after"])["acked"] == 200 + 4000 + 500


@pytest.mark.long
def test_a_wiped_server_joins_again_from_a_snapshot_over_mutual_tls(tmp_path: Path) -> None:
    authority, cluster = Authority(), ProcessCluster(tmp_path, **SHORT)
    for node in cluster.nodes:
        node.config |= Files(tmp_path / f"{node.name}-tls", authority.pem, authority.issue(node.name)).config()
    try:
        n1, _, n3 = cluster.start().nodes
        n3.config["deliver_from"] = "start"
        publish(n1, 4000, "load")
        wait_counter(n1, "entries compacted")
        n3.stop()
        cluster.leader().ask("leave", id="n3")
        shutil.rmtree(tmp_path / "n3")
        n3.deliveries_path.unlink()
        n3.start()
        cluster.leader().ask("join", id="n3", raft_addr=n3.raft_addr)
        cluster.wait_settled(60)
        wait_counter(n3, "snapshots_installed")
        assert sum(map(len, check_same(cluster.nodes).values())) == 4000, "all retained records are delivered"
    finally:
        for node in cluster.nodes:
            node.kill()


@pytest.mark.long
@pytest.mark.timeout(240)
def test_a_node_killed_during_a_snapshot_installation_finishes_it_after_a_restart(tmp_path: Path) -> None:
    """The kill comes at a random moment.

    While the node receives, writes or installs the snapshot.
    """
    rng = random.Random(7)
    with process_cluster(tmp_path, **SHORT) as cluster:
        n1, _, n3 = cluster.nodes
        published = compacted = 0
        for round_ in range(2):
            n3.kill()
            publish(n1, 1000, f"load{round_}", size=8 << 10)
            published += 1000
            compacted = wait_counter(n1, "entries compacted", compacted)
            for _ in range(2):
                n3.start()
                time.sleep(rng.random() * 0.5)  # the moment of the kill
                n3.signal(signal.SIGKILL)
                n3.kill()
            n3.start()
            cluster.wait_settled(60)
        assert sum(map(len, check_same(cluster.nodes).values())) == published


def test_log_compaction_bounds_the_size_of_the_log_files(tmp_path: Path) -> None:
    with process_cluster(tmp_path, count=1, **SHORT) as cluster:
        node = cluster.nodes[0]
        used = tmp_path / "n1" / "raft" / "data.mdb"
        sizes, compacted = [], 0
        for round_ in range(5):
            publish(node, 3000, f"load{round_}", size=4 << 10)
            compacted = wait_counter(node, "entries compacted", compacted)
            sizes.append(used.stat().st_blocks * 512)
        print(f"\n15,000 records, 60 MB of them: the log's file took {[f'{size >> 20} MiB' for size in sizes]}")
        assert sizes[-1] < 30 << 20
        assert sizes[-1] <= sizes[1] * 1.5


@pytest.mark.root
@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement())
def test_replacing_a_node_and_taking_a_backup_need_no_space_for_a_second_copy(tmp_path: Path) -> None:
    with Mounts() as mounts:
        cluster = ProcessCluster(tmp_path, trailing_entries=20, trailing_bytes=1 << 20)
        for node in cluster.nodes:
            disk = Tmpfs(mounts, tmp_path / f"{node.name}-disk", "240m")
            node.machine = mounts.prefix
            node.config["data_dir"] = str(disk.path / "data")

        def used(node: Node) -> float:
            return int(mounts.run("df", "--output=pcent", str(tmp_path / f"{node.name}-disk")).split()[-1].rstrip("%")) / 100

        try:
            n1, n2, n3 = cluster.start().nodes
            n3.config["deliver_from"] = "start"
            n1.load(topics=["orders"], count=1620, size=[100_000, 100_000], in_flight=16, timeout=60)
            assert n1.load_done(deadline=120)["acked"] == 1620
            cluster.wait_settled(60)
            assert used(n1) > 0.66 and used(n2) > 0.66

            taken = clusterctl("backup", "--addr", n2.mgmt_addr, str(tmp_path / "one.backup"))
            assert taken.returncode == 0, taken.stderr
            with (tmp_path / "one.backup").open("rb") as backup:
                assert verify(backup).records == 1620

            n3.stop()
            cluster.leader().ask("leave", id="n3")
            mounts.run("rm", "-r", str(n3.config["data_dir"]))
            n3.deliveries_path.unlink()
            log = tmp_path / "n3.stderr"
            log.unlink()
            n3.start()
            cluster.leader().post("join", id="n3", raft_addr=n3.raft_addr, timeout=100)
            eventually(lambda: "while it arrives" in log.read_text(), "a snapshot is being installed", within=60, longest_pause=0.01)
            n3.kill()
            n3.start()
            wait_counter(n3, "snapshots_installed")
            cluster.wait_settled(60)
            assert used(n3) > 0.6
            assert sum(map(len, check_same(cluster.nodes).values())) == 1620
        finally:
            for node in cluster.nodes:
                node.kill()
