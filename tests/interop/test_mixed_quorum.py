"""A quorum of our nodes and a node like go-cluster's, as in a migration.

Leaders of both kinds die, Go nodes lead while publishes wait, Go nodes join and leave, and our nodes replace a Go cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import Enum
from pathlib import Path
from typing import Any

import pytest

from coterie import Cluster
from tests.interop.go_node import GoNode
from tests.interop.mixed import join, make_go_lead, roster, wait_rosters
from tests.support.processes.checks import check_same
from tests.support.processes.nodes import CommandFailed, Node, ProcessCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.go, pytest.mark.long, pytest.mark.timeout(300)]

StartGo = Callable[..., GoNode]


@pytest.fixture
def go_node(programs: Path, tmp_path: Path) -> Iterator[StartGo]:
    """Return a function that starts a Go node."""
    nodes: list[GoNode] = []

    def start(name: str, seeds: list[str], **options: Any) -> GoNode:
        nodes.append(GoNode(programs / "roster", tmp_path, name, seeds, **options))
        return nodes[-1].start()

    yield start
    for node in nodes:
        node.close()


@pytest.fixture
def ours(tmp_path: Path) -> Iterator[Callable[..., ProcessCluster]]:
    """Return a function that creates our nodes n1, n2, …, without starting them."""
    clusters: list[ProcessCluster] = []

    def make(count: int = 2, **config: Any) -> ProcessCluster:
        clusters.append(ProcessCluster(tmp_path, count, **config))
        return clusters[-1]

    yield make
    for cluster in clusters:
        for node in cluster.nodes:
            node.kill()


def warned(node: Node) -> bool:
    return any(warning.startswith("a Go node leads: g1") for warning in node.status(local=True)["warnings"])


# -- leaders of both kinds ------------------------------------------------------------------------------------------------------------


# -- a Go leader and our publishes --------------------------------------------------------------------------------------------------


def test_a_publish_that_waits_for_a_go_leader_makes_one_of_our_nodes_take_over(
    ours: Callable[..., ProcessCluster], go_node: StartGo
) -> None:
    cluster = ours().start()
    go = go_node("g1", [cluster.seed])
    join(cluster.leader(), go)
    make_go_lead(cluster, go)
    for node in cluster.nodes:
        eventually(lambda node=node: warned(node), f"{node.name} reports that g1 leads", within=10)  # type: ignore[misc]
    assert cluster["n1"].post_json("/leave", id="n9") == {"accepted": False, "leader": go.mgmt, "error": "not leader"}
    for number, node in enumerate(cluster.nodes):
        assert node.ask("publish", topic="t", data=str(number), timeout=15)["seq"] == number + 1
    assert not go.leads()
    assert cluster.leader() in cluster.nodes
    cluster.wait_settled()
    check_same(cluster.nodes)


def test_a_record_with_numbers_is_published_under_a_go_leader(ours: Callable[..., ProcessCluster], go_node: StartGo) -> None:
    cluster = ours(1).start()
    go = go_node("g1", [cluster.seed])
    join(cluster.leader(), go)
    second = cluster.add("n2")
    with Cluster(**second.config) as publisher:
        cluster.leader().ask("join", id="n2", raft_addr=second.raft_addr)
        make_go_lead(cluster, go)
        eventually(lambda: publisher.status(local=True).leader_id == "g1", "n2 follows g1")
        assert publisher.publish("t", Enum("Status", "NEW PAID").PAID, timeout=15).seq == 1
        assert publisher.map("coterie.numbers").keys() == []


def test_with_take_over_from_go_off_a_publish_fails_with_the_go_leaders_name(ours: Callable[..., ProcessCluster], go_node: StartGo) -> None:
    cluster = ours(take_over_from_go=False).start()
    go = go_node("g1", [cluster.seed])
    join(cluster.leader(), go)
    make_go_lead(cluster, go)
    eventually(lambda: warned(cluster["n2"]), "n2 reports that g1 leads", within=10)
    with pytest.raises(CommandFailed, match=r"NoQuorum: the leader g1 is a go-cluster node"):
        cluster["n2"].ask("publish", topic="t", data="x", timeout=3)
    assert go.leads()


def test_a_node_that_a_go_leader_removed_returns_with_a_join(ours: Callable[..., ProcessCluster], go_node: StartGo) -> None:
    """Leaders of go-cluster remove nodes that gossip reports as failed.

    The removed node keeps its data, but must join again.
    """
    cluster = ours().start()
    n1, n2 = cluster.nodes
    assert n2.ask("publish", topic="t", data="before", timeout=15)["seq"] == 1
    go = go_node("g1", [cluster.seed], evict=True)
    join(cluster.leader(), go)
    wait_rosters(cluster.nodes, [go], {"n1", "n2", "g1"})
    make_go_lead(cluster, go)
    n2.kill()
    eventually(lambda: "n2" not in {server["node"] for server in go.peer.ask("servers")["servers"]}, "g1 removes n2", within=40)
    n2.start()
    eventually(lambda: n1.ask("publish", topic="t", data="meanwhile", timeout=15)["seq"] >= 2, "n1 publishes", within=30)
    eventually(lambda: "n2" not in {row["ID"] for row in roster(n1)}, "n2 is not in the roster of n1", within=10)
    assert n1.post_json("/join", id="n2", raftAddr=n2.raft_addr) == {"accepted": True}
    wait_rosters(cluster.nodes, [go], {"n1", "n2", "g1"})
    assert n2.ask("publish", topic="t", data="after", timeout=15)["seq"] == 3
    cluster.wait_settled()
    check_same(cluster.nodes)


# -- a Go node comes and goes -------------------------------------------------------------------------------------------------------


def test_a_go_node_joins_and_delays_no_publish_and_leaves(ours: Callable[..., ProcessCluster], go_node: StartGo) -> None:
    cluster = ours(repl_window=64).start()
    n1, n2 = cluster.nodes
    go = go_node("g1", [cluster.seed])
    leader = cluster.leader()
    wrong = leader.post_json("/join", id="g1", raftAddr=n2.raft_addr)
    assert wrong["accepted"] is False and wrong["kind"] == "AlreadyMember", wrong
    join(leader, go)

    row = next(m for m in leader.get("/status")["Members"] if m["ID"] == "g1")
    shown = (row["Addr"], row["Meta"], row["State"], row["Suffrage"], row["RaftAddr"])
    assert shown == (go.gossip, {"mgmt": go.mgmt}, "alive", "voter", go.raft_addr)
    assert {"ID": "g1", "Addr": go.gossip, "Meta": {"mgmt": go.mgmt}} in wait_rosters(cluster.nodes, [go], {"n1", "n2", "g1"})

    n2.load("n2.load", topics=["t"], count=1000)  # many windows; none waits for the Go node, which never acknowledges
    assert n2.load_done("n2.load")["failed"] == {}
    cluster.wait_settled()
    last = n1.status(local=True)["last_index"]
    eventually(lambda: go.state()["applied"] >= last, "the Go node has applied everything", within=15)
    eventually(lambda: not n1.get("/status")["Warnings"], "there are no warnings", within=10)

    assert cluster.leader().post_json("/leave", id="g1") == {"accepted": True}
    wait_rosters(cluster.nodes, [], {"n1", "n2"})
    row = next(m for m in cluster.leader().get("/status")["Members"] if m["ID"] == "g1")
    assert (row["State"], row["Suffrage"]) == ("alive", "none")
    assert n1.ask("publish", topic="t", data="after", timeout=10)["seq"] == 1001


def test_our_nodes_join_a_go_cluster_and_replace_it_with_the_same_roster(ours: Callable[..., ProcessCluster], go_node: StartGo) -> None:
    """A Go cluster adds two of our nodes, which take over before it leaves."""
    go = go_node("g1", [])
    go.peer.ask("bootstrap")
    go.peer.wait_for("role", lambda line: line["role"] == "Leader")
    cluster = ours(3)
    nodes = cluster.nodes[1:]  # without the bootstrapping node
    for node in nodes:
        node.config["seeds_csv"] = go.gossip
        node.start()
        go.peer.ask("voter", node=node.name, addr=node.raft_addr)
    for node in nodes:
        eventually(lambda node=node: node.status(local=True)["leader_id"] == "g1", f"{node.name} follows g1", within=15)  # type: ignore[misc]
    assert wait_rosters(nodes, [go], {"n2", "n3"} | {row["ID"] for row in go.roster()})

    assert nodes[0].ask("publish", topic="t", data="first", timeout=15)["seq"] == 1
    wait_rosters(nodes, [go], {"g1", "n2", "n3"})
    leader = cluster.wait_leader(nodes)
    assert leader.post_json("/leave", id="g1") == {"accepted": True}
    go.kill()
    wait_rosters(nodes, [], {"n2", "n3"})
    assert nodes[1].ask("publish", topic="t", data="second", timeout=15)["seq"] == 2
    cluster.wait_settled(nodes=nodes)
    check_same(nodes)
