"""Nodes that return after their removal from the quorum, or with another id."""

from __future__ import annotations

from pathlib import Path

from coterie import Cluster
from coterie.testing import LocalCluster
from tests.support.ports import free_address

TIMEOUT = 60.0


def test_a_node_that_was_removed_while_it_was_down_returns_as_a_member_and_can_join_again(tmp_path: Path) -> None:
    received: list[bytes] = []

    class Handler:
        def handle_sync(self, topic: str, data: bytes) -> None:
            received.append(data)

    with LocalCluster(2) as cluster:
        addresses = {"seeds_csv": cluster["n1"].ref.addresses()["gossip"], "mem_bind": free_address(), "mgmt_addr": free_address()}

        def third() -> Cluster:
            raft = free_address()  # a new one, because the leader contacts a removed server at the old one for another second
            return Cluster(node_id="n3", raft_addr=raft, data_dir=tmp_path / "n3", isolation="thread", handler=Handler(), **addresses)

        with third():
            cluster.wait_until(lambda: cluster.leader.join("n3"), TIMEOUT, "n3 in the quorum")
            cluster.publish("t", b"before")
            cluster.wait_until(lambda: received == [b"before"], TIMEOUT, "the first record")
        cluster.leader.leave("n3")
        cluster.publish("t", b"meanwhile")
        with third() as back:
            cluster.wait_until(lambda: received == [b"before", b"meanwhile"], TIMEOUT, "the record that n3 has missed")
            assert back.publish("t", b"after").seq == 3
            assert back.status().leader_id == cluster.leader.name
            cluster.wait_until(lambda: cluster.leader.join("n3"), TIMEOUT, "n3 in the quorum again")
            cluster.publish("t", b"last")
            cluster.wait_until(lambda: received[2:] == [b"after", b"last"], TIMEOUT, "each record once")


def test_the_status_says_which_server_a_renamed_node_must_replace() -> None:
    with LocalCluster(3, auto_join=True) as cluster:
        seed, raft = cluster["n1"].ref.addresses()["gossip"], cluster["n3"].ref.addresses()["raft"]
        cluster.kill("n3")
        with Cluster(
            node_id="renamed",
            in_memory=True,
            raft_addr=raft,
            mem_bind=free_address(),
            mgmt_addr=free_address(),
            seeds_csv=seed,
            auto_join=True,
        ):
            cluster.wait_until(lambda: "remove n3 from the quorum" in "".join(cluster.leader.status().warnings), TIMEOUT, "the remedy")
            cluster.leader.leave("n3")
            voters = ["n1", "n2", "renamed"]
            cluster.wait_until(
                lambda: [member.id for member in cluster.leader.status().members if member.suffrage == "voter"] == voters,
                TIMEOUT,
                "3 voters",
            )
            cluster.wait_until(lambda: "remove n3" not in "".join(cluster.leader.status().warnings), TIMEOUT, "no warning")
