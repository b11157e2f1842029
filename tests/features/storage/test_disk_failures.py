"""Full and failing disks, for the Raft log and for the buffer.

A node with a full disk keeps running and catches up when there is space. A node whose disk rejects writes stops serving until the disk is replaced.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from tests.support.http import fetch
from tests.support.processes.checks import check_outcomes, check_same, describe_unknown
from tests.support.processes.commands import clusterctl
from tests.support.processes.disks import Ext4, Mounts, Tmpfs, missing_requirement
from tests.support.processes.full_disks import ask_leader, run
from tests.support.processes.nodes import CommandFailed, Node, NodeFailed, ProcessCluster
from tests.support.waiting import eventually

REASON = missing_requirement()
pytestmark = [pytest.mark.root, pytest.mark.long, pytest.mark.timeout(240), pytest.mark.skipif(bool(REASON), reason=REASON)]

SMALL, LARGE = "8m", "512m"
OPERATIONS = (
    *("status", "raft", "map list", "locks", "tasks list", "jobs", "actors", "stores", "dead-letters", "cache clear pages"),
    *("map put flags new 1", "map delete flags sale", "tasks pause --all", "publish t x", "topics retain t --records 1"),
    *("topics delete t", "transfer {node}", "join --id {node}", "backup {file}"),
)
WRITES_TOO_MUCH = """
import os, sys
from pathlib import Path
from coterie import DiskFull
from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.buffer.contract import BufferWrite, StoredBatch
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.proto.record_batch import encode_batch

buffer = LmdbBuffer.open(Path(sys.argv[1]), Identity("n1", "a" * 32))
buffer.survive_full_disk()
before = os.statvfs(sys.argv[1]).f_bavail
try:
    buffer.write(BufferWrite([StoredBatch("t", 1, 1, 1, encode_batch("t", 0, [bytes(8 << 20)]).data)]))
except DiskFull:
    print(before, os.statvfs(sys.argv[1]).f_bavail)
"""
READ_ONLY = "Read-only file system|Input/output error"  # from the first failed write, or from a later one


@pytest.fixture
def mounts() -> Iterator[Mounts]:
    with Mounts() as mounts:
        yield mounts


def put_on(node: Node, mounts: Mounts, disk: Path, store: str) -> None:
    """Place the node's Raft log, its buffer, or both on this disk."""
    node.machine = mounts.prefix
    if store == "both":
        node.config["data_dir"] = str(disk / "data")
    elif store == "raft":
        node.config |= {"data_dir": str(disk / "data"), "repl_buffer_dir": str(node.directory / f"{node.name}-buffer")}
    else:
        node.config["repl_buffer_dir"] = str(disk / "buffer")


def health(node: Node, path: str) -> tuple[int, str]:
    return fetch(f"http://{node.mgmt_addr}{path}")


def wait_failed(node: Node, reason: str) -> None:
    """Wait until the node has failed and all its interfaces say why."""
    eventually(
        lambda: any("no longer serves requests" in warning for warning in node.status(local=True)["warnings"]),
        f"{node.name} has failed",
        within=60,
    )
    status = node.status(local=True)
    assert not status["healthy"] and status["role"] != "leader"
    assert any(re.search(reason, warning) and "no longer serves requests" in warning for warning in status["warnings"]), status["warnings"]
    code, text = health(node, "/livez")
    assert code == 503 and re.search(reason, text)
    assert health(node, "/readyz")[0] == 503
    with pytest.raises(CommandFailed, match=reason):
        node.ask("publish", topic="t", data="x")
    assert re.search(reason, (node.directory / f"{node.name}.stderr").read_text())


def lacks_space(node: Node) -> bool:
    """Return whether this node reports that its disk lacks space."""
    own = [warning for warning in node.status(local=True)["warnings"] if " reports: " not in warning]  # a leader also has the others'
    return any("disk_reserve" in warning or "waited for free space" in warning for warning in own)


def test_a_write_that_fails_leaves_the_free_space_to_others(tmp_path: Path, mounts: Mounts) -> None:
    disk = Tmpfs(mounts, tmp_path / "disk", "16m")
    disk.fill("other", leave=4 << 20)
    before, after = map(int, mounts.run(sys.executable, "-c", WRITES_TOO_MUCH, str(disk.path / "buffer")).split())
    assert after > 0.95 * before > 0


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("store", ["raft", "buffer"])
def test_a_node_with_a_full_disk_keeps_running_and_catches_up_when_space_is_free(
    tmp_path: Path, mounts: Mounts, store: str, role: str
) -> None:
    disk = Tmpfs(mounts, tmp_path / "disk", SMALL)
    cluster = ProcessCluster(tmp_path)
    n1, n2, n3 = cluster.nodes
    affected, healthy = (n1, n2) if role == "leader" else (n3, n1)
    put_on(affected, mounts, disk.path, store)
    try:
        cluster.start()
        healthy.load("filling", topics=["t"], size=[40_000, 40_000], in_flight=8, count=1000, timeout=30, ids=True)
        done = healthy.load_done("filling", deadline=90)
        assert done["acked"] == 1000, f"the other nodes continue after 40 MB: {done}"
        assert affected.running and health(affected, "/livez")[0] == 200
        if store == "buffer":  # the Raft log is compacted instead, and reuses its space
            assert lacks_space(affected) and not lacks_space(healthy)
            assert affected.status(local=True)["role"] != "leader"
            code, text = health(affected, "/readyz")
            assert code == 503 and "full" in text
            disk.enlarge(LARGE)
        cluster.wait_settled(60)
        eventually(lambda: health(affected, "/readyz") == (200, "ok"), "the node reports free space", within=10)
        assert check_outcomes(check_same(cluster.nodes), cluster.nodes, ["filling"], ordered=False)["acked"] == 1000
        cluster.others(affected)[0].kill()  # a quorum now needs this node's data
        affected.ask("publish", topic="t", data="x", message_id="last", timeout=20)
    finally:
        for node in cluster.nodes:
            node.kill()


@pytest.mark.parametrize(("count", "tables"), [(1, False), (3, False), (3, True)])
def test_no_request_of_an_operator_ends_a_node_with_a_full_disk(tmp_path: Path, mounts: Mounts, count: int, tables: bool) -> None:
    disk = Tmpfs(mounts, tmp_path / "disk", "128m")
    cluster = ProcessCluster(tmp_path, count)
    first, full = cluster.nodes[0], cluster.nodes[-1]
    put_on(full, mounts, disk.path, "both")

    def ask(node: Node, words: str) -> subprocess.CompletedProcess[str]:
        return clusterctl(*words.split(), "--addr", node.mgmt_addr, "--timeout", "3s")

    try:
        cluster.start()
        assert ask(first, "map put flags sale true").returncode == 0
        if tables:  # the first command for tasks moves the shared state into tables
            assert ask(first, "tasks pause --all").returncode == 0
        cluster.wait_settled()
        disk.fill("other")
        eventually(lambda: lacks_space(full), "the node has noticed", within=20)
        taken = ask(full, f"backup --allow-stale {tmp_path / 'full.backup'}")
        assert taken.returncode == 0, taken.stderr
        assert json.loads(taken.stdout)["topics"]["coterie.state"]["next_seq"] > 1
        for words in OPERATIONS:
            answer = ask(full, words.format(node=full.name, file=tmp_path / "later.backup"))
            assert "Usage" not in answer.stderr and health(full, "/livez") == (200, "ok"), f"{words}: {answer.stderr}"
        disk.enlarge(LARGE)
        eventually(lambda: health(full, "/readyz") == (200, "ok"), "the node has space again", within=30)
        assert ask(full, "map put flags sale false").returncode == 0
        assert json.loads(ask(full, f"backup {tmp_path / 'last.backup'}").stdout)["stale"] is None
    finally:
        for node in cluster.nodes:
            node.kill()


def test_a_node_with_a_full_disk_drops_records_that_its_handler_has_not_received(tmp_path: Path, mounts: Mounts) -> None:
    """The node keeps storing new records, reports the gap, and delivers the rest."""
    disk = Tmpfs(mounts, tmp_path / "disk", "32m")
    cluster = ProcessCluster(tmp_path, retain_bytes=1 << 20, slow_member_timeout=1.0, repl_window=64)
    n1, _, n3 = cluster.nodes
    put_on(n3, mounts, disk.path, "buffer")
    try:
        cluster.start()
        n1.ask("publish", topic="t", data="first")
        cluster.wait_settled()
        n3.ask("stall", on=True)
        n1.load("filling", topics=["t"], size=[40_000, 40_000], in_flight=8, count=1500, timeout=30)
        assert n1.load_done("filling", deadline=90)["acked"] == 1500, "60 MB"
        lost = re.compile(r'coterie_undelivered_dropped_total\{topic="t"\} (\S+)')
        eventually(
            lambda: (found := lost.search(health(n3, "/metrics")[1])) and float(found[1]) > 500,
            "the metric counts the dropped records",
            within=10,
        )
        n3.kill()
        n3.start()
        eventually(lambda: n3.deliveries()["t"][-1].seq == 1501, "its handler has the last record", within=30)
        had = [delivery.seq for delivery in n3.deliveries()["t"]]
        assert had[0] == 1 and had[1] > 500 and had == sorted(set(had)), "the remaining records are in order"
        # While its disk is short of space, the node drops more records during the catch-up. It reports each hole once.
        holes = [(before, after) for before, after in pairwise(had) if after != before + 1]
        assert n3.status(local=True)["dropped"]["replication: gaps"] == len(holes), holes
    finally:
        for node in cluster.nodes:
            node.kill()


@pytest.mark.parametrize(("store", "size", "count", "left"), [("both", "32m", 800, 1 << 20), ("buffer", "96m", 4800, 40 << 10)])
def test_a_node_with_a_full_disk_catches_up_when_topics_are_deleted(
    tmp_path: Path, mounts: Mounts, store: str, size: str, count: int, left: int
) -> None:
    """Only the deletion can free space on its disk, and it is behind entries that the node has no space for."""
    disk = Tmpfs(mounts, tmp_path / "disk", size)
    cluster = ProcessCluster(tmp_path)
    n1, _, n3 = cluster.nodes
    put_on(n3, mounts, disk.path, store)
    try:
        cluster.start()
        n1.load("before", topics=["t"], size=[10_000, 10_000], in_flight=8, count=count, timeout=30)
        assert n1.load_done("before")["acked"] == count
        cluster.wait_settled()
        disk.fill("other", leave=left)
        eventually(lambda: any("is full" in warning for warning in n3.status(local=True)["warnings"]), "its disk is full", within=10)
        n1.load("missed", topics=["t"], size=[10_000, 10_000], in_flight=8, count=1500, timeout=30)
        assert n1.load_done("missed")["acked"] == 1500
        cluster.leader().ask("delete_topics", topics=["t"])
        n1.load("after", topics=["u"], count=20, timeout=30)
        assert n1.load_done("after")["acked"] == 20
        eventually(lambda: len(n3.deliveries().get("u", ())) == 20, "the node has the records after the deletion", within=30)
    finally:
        for node in cluster.nodes:
            node.kill()


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("store", ["raft", "buffer", "both"])
def test_a_large_deletion_frees_disks_that_have_only_a_few_pages_left(tmp_path: Path, mounts: Mounts, store: str, count: int) -> None:
    """A transaction that removes much needs more free pages in a row than these disks have."""
    cluster = ProcessCluster(tmp_path, count)
    node, disks = cluster.nodes[0], [Tmpfs(mounts, tmp_path / f"disk-{each.name}", "160m") for each in cluster.nodes]
    for each, disk in zip(cluster.nodes, disks, strict=True):
        put_on(each, mounts, disk.path, store)

    def all_retain(topics: dict[str, tuple[int, int]]) -> bool:
        statuses = [each.status(local=True) for each in cluster.nodes]
        return all({row["topic"]: (row["retained_from"], row["seq"]) for row in status["topics"]} == topics for status in statuses)

    def accepts() -> bool:
        try:
            node.ask("publish", topic="t", data="x" * 40_000)
        except CommandFailed as error:
            assert error.name == "DiskFull", error
            return False
        return True

    try:
        cluster.start()
        node.load("before", topics=["t"], size=[40_000, 40_000], in_flight=1, count=1200, timeout=30)
        assert node.load_done("before")["acked"] == 1200
        node.load("kept", topics=["kept"], count=20, timeout=30)
        assert node.load_done("kept")["acked"] == 20
        eventually(lambda: all_retain({"kept": (1, 20), "t": (1, 1200)}), "all records are stored", within=20)
        cluster.wait_settled()
        for disk in disks:
            disk.fill("other", leave=40 << 10)
        if store != "raft":  # The log makes its own room.
            eventually(lambda: all(map(lacks_space, cluster.nodes)), "all nodes have noticed", within=20)
        ask_leader(cluster, "delete_topics", topics=["t"])
        for _ in range(100):
            eventually(accepts, "there is room for a record", within=30)
        node.kill()
        node.start()
        eventually(lambda: all_retain({"kept": (1, 20), "t": (1201, 1300)}), "only the deleted records are gone", within=20)
    finally:
        for each in cluster.nodes:
            each.kill()


def test_full_disks_refuse_publishes_until_space_is_freed_in_20_rounds(tmp_path: Path, mounts: Mounts) -> None:
    """`python -m tests.support.processes.full_disks` runs more rounds."""
    outcomes = run(tmp_path, mounts, 20)
    assert outcomes["acked"] > 5000 and outcomes["refused"] and not outcomes["unknown"], f"{outcomes}\n{describe_unknown(tmp_path)}"


def test_nodes_start_on_full_disks_and_continue_when_space_is_free(tmp_path: Path, mounts: Mounts) -> None:
    """Another program has taken all space, including the reserve."""
    disks = {name: Tmpfs(mounts, tmp_path / f"disk-{name}", "32m") for name in ("n1", "n2", "n3")}
    cluster = ProcessCluster(tmp_path)
    for node in cluster.nodes:
        put_on(node, mounts, disks[node.name].path, "both")
    try:
        cluster.start()
        cluster.nodes[1].load("before", topics=["t"], size=[10, 20_000], in_flight=8, timeout=5, pause=0.01)
        eventually(lambda: cluster.nodes[0].status(local=True)["last_index"] > 50, "records are published", within=30)
        for disk in disks.values():
            disk.fill("other")
        with pytest.raises(CommandFailed):
            cluster.nodes[0].ask("publish", topic="t", data="x" * 100_000, timeout=5)
        cluster.nodes[1].load_done("before", stop=True)
        assert all(node.running and health(node, "/livez")[0] == 200 for node in cluster.nodes)

        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            node.start()
            assert lacks_space(node) and health(node, "/livez")[0] == 200
        for disk in disks.values():
            mounts.run("rm", str(disk.path / "other"))
        eventually(lambda: health(cluster.nodes[0], "/readyz") == (200, "ok"), "the node is ready again", within=30)
        cluster.nodes[2].load("after", topics=["t"], count=100, timeout=30)
        assert cluster.nodes[2].load_done("after")["acked"] == 100
        cluster.wait_settled(60)
        assert check_outcomes(check_same(cluster.nodes), cluster.nodes, ["before", "after"])["acked"] > 100
    finally:
        for node in cluster.nodes:
            node.kill()


@pytest.mark.parametrize("store", ["raft", "buffer"])
def test_a_node_stops_serving_on_a_read_only_disk_and_recovers_after_the_repair(tmp_path: Path, mounts: Mounts, store: str) -> None:
    disk = Ext4(mounts, tmp_path / "disk")
    cluster = ProcessCluster(tmp_path)
    n1, n2, _ = cluster.nodes
    put_on(n1, mounts, disk.path, store)
    try:
        cluster.start()
        n2.load("before", topics=["t"], count=500, timeout=30)
        assert n2.load_done("before")["acked"] == 500
        disk.fail()
        n2.load("during", topics=["t"], count=500, timeout=30)
        n2.load_done("during", deadline=90)
        wait_failed(n1, READ_ONLY)
        n2.load("after", topics=["t"], count=200, timeout=30)
        assert n2.load_done("after")["acked"] == 200, "the other nodes continue"
        n1.stop()
        with pytest.raises(NodeFailed, match="StorageError"):  # the disk is still read-only
            n1.start()
        n1.kill()
        disk.repair()
        n1.start()
        cluster.wait_settled(60)
        assert check_outcomes(check_same(cluster.nodes), cluster.nodes, ["before", "during", "after"])["acked"] >= 700
    finally:
        for node in cluster.nodes:
            node.kill()
