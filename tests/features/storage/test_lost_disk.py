"""Voters whose disks are replaced by empty ones, or by older copies."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.processes.nodes import Node, NodeFailed, process_cluster
from tests.support.waiting import eventually


def lose_disk(node: Node) -> None:
    node.kill()
    shutil.rmtree(str(node.config["data_dir"]))


@pytest.mark.timeout(300)  # starts seven processes
def test_replacing_one_disk_loses_no_acknowledged_record(tmp_path: Path) -> None:
    with process_cluster(tmp_path) as cluster:
        n1, n2, n3 = cluster.nodes
        n1.ask("publish", topic="t", data="old")
        cluster.wait_settled()
        n3.kill()
        assert n1.ask("publish", topic="t", data="PAID")["seq"] == 2, "acknowledged by n1 and n2"
        lose_disk(n2)
        n1.kill()
        n3.start()
        n2.start()

        def no_leader_explained() -> bool:
            status = n3.status(local=True)
            assert not status["leader_id"], f"elected without an acknowledged record: {status}"
            return any("voters that do not vote yet: n2" in warning for warning in status["warnings"])

        eventually(no_leader_explained, "n3 reports why there is no leader", within=60)
        n1.start()
        leader = cluster.wait_leader(cluster.nodes, 60)
        assert leader.ask("publish", topic="t", data="other")["seq"] == 3
        cluster.wait_settled()
        leader.ask("join", id="n2", raft_addr=n2.raft_addr)
        assert not any("does not vote" in warning for warning in n2.status(local=True)["warnings"]), "join returns when n2 can vote"
        for node in cluster.nodes:
            received = {delivery.seq: delivery.head for delivery in node.deliveries()["t"]}
            assert received == {1: "old", 2: "PAID", 3: "other"}, node.name


def reason_to_stop(node: Node) -> str:
    """Start a node, and return the error with which it fails during its start or later."""
    try:
        node.start()
    except NodeFailed as error:
        return str(error)
    return str(eventually(lambda: [text for text in node.status(local=True)["warnings"] if "no longer serves" in text])[0])


@pytest.mark.long
@pytest.mark.timeout(300)  # starts nine processes
@pytest.mark.parametrize("others", [["other"], []], ids=["another record has its seq", "the topic ends before it"])
def test_a_node_stops_if_a_snapshot_contradicts_its_records(tmp_path: Path, others: list[str]) -> None:
    """A quorum returns to an older copy of its disks, and compacts its log before the only intact node returns."""
    with process_cluster(tmp_path, trailing_entries=20, isolation="thread") as cluster:
        n1, n2, n3 = cluster.nodes
        n1.ask("publish", topic="t", data="old")
        cluster.wait_settled()
        cluster.stop()
        for node in (n1, n2):
            shutil.copytree(tmp_path / node.name, tmp_path / f"{node.name}.copy")
        for node in cluster.nodes:
            node.start()
        assert n1.ask("publish", topic="t", data="PAID")["seq"] == 2
        cluster.wait_settled()
        n3.stop()
        lost_term = n1.status(local=True)["term"]
        for node in (n1, n2):
            lose_disk(node)
        for node in (n1, n2):
            shutil.copytree(tmp_path / f"{node.name}.copy", tmp_path / node.name)
            node.start()
        while (leader := cluster.wait_leader([n1, n2])).status(local=True)["term"] <= lost_term:  # otherwise n3 could win an election
            leader.ask("transfer")
        for data in others:
            assert n1.ask("publish", topic="t", data=data)["seq"] == 2
        for _ in range(200):
            n1.ask("publish", topic="filler", data="x")
        for node in (n1, n2):
            eventually(lambda node=node: node.ask("raft").get("entries compacted", 0) > 50, f"{node.name} has compacted its log")

        reason = reason_to_stop(n3)

        assert "contradicts this node's records of 't' at seq 2" in reason and "move the data directory" in reason
        n3.kill()
        assert [delivery.head for delivery in n3.deliveries()["t"]] == ["old", "PAID"]
        assert "filler" not in n3.deliveries()
