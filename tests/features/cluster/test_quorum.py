"""Operators' changes of the quorum on real processes.

Transfers, a leader that leaves, and automatic joining.
"""

from __future__ import annotations

import json
import time

import pytest

from tests.support.processes.checks import check_outcomes, check_same
from tests.support.processes.commands import clusterctl
from tests.support.processes.failover import first_write
from tests.support.processes.nodes import ProcessCluster, process_cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

WAIT = 30.0


def voters(cluster: ProcessCluster) -> set[str]:
    return {m["id"] for m in cluster.leader().status(local=True)["members"] if m["suffrage"] == "voter"}


def test_leadership_can_be_transferred_by_http_and_grpc_and_clusterctl(tmp_path):
    with process_cluster(tmp_path) as cluster:
        first = cluster.leader()
        second, third = cluster.others(first)
        assert first.post_json("/transfer", id=second.name) == {"accepted": True}
        assert cluster.leader() is second
        refused = first.post_json("/transfer", id=third.name)
        assert refused == {"accepted": False, "leader": second.mgmt_addr, "error": "not leader"}
        assert second.post_json("/transfer", id=second.name) == {"accepted": True}, "it is already the leader"
        assert second.post_json("/transfer", id="n9")["kind"] == "UnknownMember"

        ran = clusterctl("transfer", "--to", third.name, "--addr", first.mgmt_addr)
        assert (ran.returncode, json.loads(ran.stdout)) == (0, {"accepted": True}), ran
        assert cluster.leader() is third
        grpc = next(m["meta"]["grpc"] for m in first.status()["members"] if m["id"] == second.name)
        ran = clusterctl("transfer", "--to", first.name, "--addr", grpc, "--mgmt-proto", "grpc")
        assert (ran.returncode, json.loads(ran.stdout)) == (0, {"accepted": True}), ran
        assert cluster.leader() is first
        assert clusterctl("transfer", "--addr", first.mgmt_addr).returncode == 0
        assert cluster.leader() is not first
        assert clusterctl("transfer", first.name, "--addr", first.mgmt_addr).returncode == 0
        assert cluster.leader() is first
        assert clusterctl("transfer", first.name, "--to", third.name, "--addr", first.mgmt_addr).returncode == 2
        stranger = clusterctl("transfer", "--to", "n9", "--addr", first.mgmt_addr)
        assert stranger.returncode == 1 and "n9" in stranger.stderr, stranger


def test_a_leader_that_leaves_transfers_its_leadership_first_and_publishes_continue(tmp_path):
    with process_cluster(tmp_path) as cluster:
        leader = cluster.leader()
        others = cluster.others(leader)
        for node in others:
            node.load(topics=["a", "b"], pause=0.001, timeout=5)
        time.sleep(0.5)  # of load
        began = time.monotonic()
        assert leader.post_json("/leave", id=leader.name) == {"accepted": True}
        took = time.monotonic() - began
        write = first_write(others[0])
        time.sleep(0.5)  # of load
        lines = [node.load_done(stop=True) for node in others]
        print(f"\nleft after {took:.3f} s; the next write took {write:.3f} s; {lines}")
        assert voters(cluster) == {node.name for node in others}
        assert "removed from the voters" not in (tmp_path / f"{leader.name}.stderr").read_text(), (
            "it was no longer the leader when it was removed"
        )
        assert not any(line["failed"] for line in lines), "no publish fails or has an unknown result during the transfer"
        assert max(line["worst"] for line in lines) < 3.0, "publishes wait only for the transfer"
        eventually(lambda: leader.status(local=True)["leader_id"] != "", "the removed leader follows by stream", within=WAIT)
        cluster.wait_settled()
        check_outcomes(check_same(cluster.nodes), others, [node.name for node in others])


# -- automatic bootstrap and joining ---------------------------------------------------------------------------------------------------


def cluster_of(tmp_path, count: int, **config) -> ProcessCluster:
    """Create nodes that are each other's seeds, without starting them.

    None has `bootstrap`.
    """
    cluster = ProcessCluster(tmp_path, count, **config)
    seeds = ",".join(str(node.config["mem_bind"]) for node in cluster.nodes)
    for node in cluster.nodes:
        node.config |= {"bootstrap": False, "seeds_csv": seeds}
    return cluster


def suffrages(cluster: ProcessCluster) -> dict[str, str]:
    members = cluster.leader().status(local=True)["members"]
    return {m["id"]: m["suffrage"] for m in members if m["suffrage"] != "none"}


def kill_all(cluster: ProcessCluster) -> None:
    for node in cluster.nodes:
        node.kill()


def test_nodes_join_automatically_and_a_learner_replaces_a_lost_voter(tmp_path):
    cluster = cluster_of(tmp_path, 4, auto_join=True, max_voters=3, remove_dead_after="5s")
    cluster.nodes[0].config |= {"bootstrap": True}
    try:
        for node in cluster.nodes:
            node.start(60)

        def grown() -> bool:
            return sorted(suffrages(cluster).values()) == ["learner", "voter", "voter", "voter"]

        eventually(grown, "three voters and a learner", within=WAIT)
        cluster.nodes[1].ask("publish", topic="a", data="x")
        lost = next(node for node in cluster.followers() if suffrages(cluster)[node.name] == "voter")
        spare = next(name for name, suffrage in suffrages(cluster).items() if suffrage == "learner")
        lost.kill()

        def replaced() -> bool:
            now = suffrages(cluster)
            return lost.name not in now and now[spare] == "voter" and len(now) == 3

        eventually(replaced, "the learner has replaced the lost voter", within=90)
        lost.start(60)
        eventually(lambda: suffrages(cluster).get(lost.name) == "learner", "the lost node is back as a learner", within=WAIT)

        leaver = next(node for node in cluster.followers() if suffrages(cluster)[node.name] == "voter")
        cluster.leader().ask("leave", id=leaver.name)
        eventually(lambda: suffrages(cluster).get(lost.name) == "voter", "the learner has replaced it", within=WAIT)
        assert leaver.name not in suffrages(cluster), "a node that an operator removed does not join again"
        leaver.kill()
        leaver.start(60)
        eventually(lambda: suffrages(cluster).get(leaver.name) == "learner", "it joins again after a restart", within=WAIT)
    finally:
        kill_all(cluster)


@pytest.mark.alone
def test_bootstrap_expect_forms_the_cluster_as_soon_as_the_last_node_runs(tmp_path):
    """Each promise must reach gossip at once. Otherwise the two steps wait 5 s each for the next regular update."""
    cluster = cluster_of(tmp_path, 3, bootstrap_expect=3)
    try:
        for node in cluster.nodes:
            node.config["seeds_csv"] = str(cluster.nodes[0].config["mem_bind"])
            node.start(60)
        eventually(lambda: cluster.nodes[0].status(local=True)["term"], "the cluster is formed", within=4)
    finally:
        kill_all(cluster)


def test_bootstrap_expect_forms_one_cluster_and_later_nodes_form_no_second_one(tmp_path):
    cluster = cluster_of(tmp_path, 4, bootstrap_expect=3)
    first, second, third, fourth = cluster.nodes
    for node in cluster.nodes:
        node.config["seeds_csv"] = ",".join(str(node.config["mem_bind"]) for node in (first, second, third))
    try:
        first.start(60)
        second.start(60)
        time.sleep(2)  # two of three must not form a cluster in this time
        for node in (first, second):
            status = node.status(local=True)
            assert (status["term"], status["leader_id"]) == (0, ""), status
            assert any("bootstrap_expect=3" in warning for warning in status["warnings"]), status["warnings"]
        third.start(60)
        cluster.wait_leader([first, second, third], WAIT)
        eventually(lambda: suffrages(cluster) == {"n1": "voter", "n2": "voter", "n3": "voter"}, "three voters", within=WAIT)
        first.ask("publish", topic="a", data="x")

        fourth.start(60)  # late
        emptied = cluster.followers()[0]
        emptied.kill()
        emptied.config["data_dir"] = str(tmp_path / "emptied")
        emptied.start(60)
        eventually(
            lambda: any("forms no second cluster" in w for w in fourth.status(local=True)["warnings"]), "the fourth waits", within=WAIT
        )
        cluster.leader().ask("join", id=fourth.name, raft_addr=fourth.raft_addr, timeout=30)
        assert suffrages(cluster) == {"n1": "voter", "n2": "voter", "n3": "voter", "n4": "voter"}
        cluster.wait_settled()
        for node in cluster.nodes:  # restart all nodes: none forms a new cluster
            node.kill()
        for node in cluster.nodes:
            node.start(60)
        cluster.wait_leader(cluster.nodes, WAIT)
        assert set(suffrages(cluster)) == {"n1", "n2", "n3", "n4"}
    finally:
        kill_all(cluster)
