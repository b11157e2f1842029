"""Servers whose addresses change.

All at once, one alone, and two that swap theirs, on real processes.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from tests.support.ports import free_address
from tests.support.processes.checks import check_same
from tests.support.processes.nodes import Node, ProcessCluster, process_cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


def move(node: Node, **addresses: str) -> None:
    """Change the addresses of a stopped node.

    The given ones, and free ports for the others.
    """
    fresh = {field: free_address() for field in ("raft_addr", "mem_bind", "mgmt_addr")}
    node.config |= fresh | addresses


def seconds_to_a_leader(nodes: list[Node]) -> float:
    """Return the seconds from now until all nodes know the same leader."""
    began = time.monotonic()

    def known() -> bool:
        leaders = {node.status(local=True)["leader_id"] for node in nodes}
        return len(leaders) == 1 and "" not in leaders

    eventually(known, "all nodes know the same leader", within=60)
    return time.monotonic() - began


def raft_addresses(cluster: ProcessCluster) -> dict[str, str]:
    """Return the voters' addresses in the configuration."""
    return {m["id"]: m["raft_addr"] for m in cluster.leader().status(local=True)["members"] if m["suffrage"] == "voter"}


def wait_addresses(cluster: ProcessCluster) -> None:
    wanted = {node.name: node.raft_addr for node in cluster.nodes}
    eventually(lambda: raft_addresses(cluster) == wanted, f"the configuration has the addresses {wanted}", within=60)


def restart_with_new_addresses(cluster: ProcessCluster, tmp_path: Path, discovery: str) -> float:
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        move(node)
    seeds = ",".join(str(node.config["mem_bind"]) for node in cluster.nodes)
    settings: dict[str, Any] = {"seeds_csv": seeds}
    if discovery == "file":
        (tmp_path / "seeds").write_text(seeds)
        settings = {"seeds_csv": "", "discovery_kind": "file", "file_path": str(tmp_path / "seeds")}
    for node in cluster.nodes:
        node.config |= settings
        node.start(60)
    return seconds_to_a_leader(cluster.nodes)


@pytest.mark.parametrize("discovery", ["static", "file"])
@pytest.mark.alone
def test_a_cluster_whose_addresses_all_changed_has_a_leader_within_ten_seconds(tmp_path: Path, discovery: str) -> None:
    with process_cluster(tmp_path) as cluster:
        for number in range(100):
            cluster.nodes[number % 3].ask("publish", topic="a", data=f"before {number}")
        took = restart_with_new_addresses(cluster, tmp_path, discovery)
        print(f"\na leader {took:.2f} s after the last start with new addresses")
        assert took < 10.0
        for node in cluster.nodes:
            assert node.ask("publish", topic="a", data="after")["seq"] > 100
        wait_addresses(cluster)
        cluster.wait_settled()
        assert len(check_same(cluster.nodes)["a"]) == 103, "no record is lost"
        for node in cluster.nodes:  # the log has the new addresses, so the next restart needs no gossip to find the others
            node.kill()
        for node in cluster.nodes:
            node.config |= {"seeds_csv": "", "discovery_kind": "static", "file_path": ""}
            (tmp_path / node.name / "members.json").unlink(missing_ok=True)
            node.start(60)
        assert seconds_to_a_leader(cluster.nodes) < 10.0


def test_a_server_with_a_new_address_is_found_again(tmp_path: Path) -> None:
    with process_cluster(tmp_path) as cluster:
        moving = cluster.followers()[0]
        moving.kill()
        cluster.leader().ask("publish", topic="a", data="while it was away")
        move(moving)
        moving.config["seeds_csv"] = ",".join(str(node.config["mem_bind"]) for node in cluster.others())
        moving.start(60)
        wait_addresses(cluster)
        cluster.wait_settled()
        assert check_same(cluster.nodes)["a"]
        leader = cluster.leader()
        leader.ask("transfer", id=moving.name)
        assert cluster.leader() is moving


def test_two_servers_that_swap_addresses_are_not_mistaken_for_each_other(tmp_path: Path) -> None:
    """The configuration keeps the old addresses, and gossip has the real ones.

    It cannot have the same address twice.
    """
    with process_cluster(tmp_path) as cluster:
        cluster.nodes[0].ask("publish", topic="a", data="before")
        one, other, third = cluster.nodes
        for node in cluster.nodes:
            node.kill()
        before = {node.name: node.raft_addr for node in cluster.nodes}
        one.config["raft_addr"], other.config["raft_addr"] = other.config["raft_addr"], one.config["raft_addr"]
        seeds = ",".join(str(node.config["mem_bind"]) for node in cluster.nodes)
        for node in cluster.nodes:
            node.config["seeds_csv"] = seeds
            node.start(60)
        assert seconds_to_a_leader(cluster.nodes) < 20.0
        for node in cluster.nodes:
            node.ask("publish", topic="a", data="after")
        cluster.wait_settled()
        assert len(check_same(cluster.nodes)["a"]) == 4
        assert raft_addresses(cluster) == before
        third.kill()  # a quorum now needs both others
        assert cluster.wait_leader([one, other], 30)
        one.ask("publish", topic="a", data="two of three", timeout=20)


def test_an_emptied_server_at_a_new_address_does_not_get_its_old_seat_in_the_quorum(tmp_path: Path) -> None:
    """It has lost its votes.

    Gossip reports a move, but the data directory shows that it is a new server.
    """
    with process_cluster(tmp_path) as cluster:
        emptied = cluster.followers()[0]
        before = raft_addresses(cluster)
        emptied.kill()
        move(emptied, mem_bind=str(emptied.config["mem_bind"]))
        emptied.config["data_dir"] = str(tmp_path / "another")
        emptied.config["seeds_csv"] = ",".join(str(node.config["mem_bind"]) for node in cluster.others())
        emptied.start(60)
        leader = cluster.leader()

        def warned() -> bool:
            return any("but another data directory" in warning for warning in leader.status(local=True)["warnings"])

        eventually(warned, "the leader reports the new data directory", within=60)
        assert raft_addresses(cluster) == before
        assert emptied.status(local=True)["role"] != "leader"
        leader.ask("leave", id=emptied.name)
        leader.ask("join", id=emptied.name, raft_addr=emptied.raft_addr, timeout=30)
        eventually(lambda: raft_addresses(cluster).get(emptied.name) == emptied.raft_addr, "the server joined as a new one", within=60)
        eventually(lambda: not warned(), "the warning is gone", within=60)
