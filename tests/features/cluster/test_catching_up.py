"""A restarted node is ready only when it has caught up.

So a rolling restart can continue with the next one.
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from coterie.actors.raft import follower
from coterie.actors.raft.core import Applying
from coterie.node.catch_up import CatchUp
from coterie.proto.raft_messages import RpcError
from coterie.testing import LocalCluster
from tests.support.http import fetch
from tests.support.processes.commands import clusterctl
from tests.support.processes.nodes import Node, process_cluster
from tests.support.waiting import eventually

RECORD = 256 << 10  # bytes
ELECTION = 3.0  # how long publishes may wait for an election, in seconds, on a busy machine


def readyz(node: Node) -> str:
    """Return "ok" or why the node is not ready; "" if it does not answer."""
    try:
        return fetch(f"http://{node.mgmt_addr}/readyz")[1]
    except OSError:
        return ""


def wait_ready(node: Node, deadline: float = 90) -> set[str]:
    """Return the reasons that it gave before it was ready."""
    said: set[str] = set()

    def ready() -> bool:
        said.add(readyz(node))
        return "ok" in said

    eventually(ready, f"{node.name} is ready", within=deadline)
    return said


def last_seq(node: Node, topic: str) -> int:
    return next((row["seq"] for row in node.status(local=True)["topics"] if row["topic"] == topic), 0)


def publish(node: Node, name: str, count: int) -> None:
    node.load(name, topics=["big"], count=count, size=[RECORD, RECORD], in_flight=16, timeout=60)
    assert node.load_done(name, deadline=120)["acked"] == count


@pytest.mark.long
def test_a_rolling_restart_waits_until_each_node_has_caught_up(tmp_path: Path) -> None:
    """Writes wait for one election at most, although one node was 100 MB behind."""
    with process_cluster(tmp_path) as cluster:
        n1, n2, n3 = cluster.nodes
        outside = cluster.add("n4").start()  # not a voter; it publishes all the time
        n3.kill()
        publish(n1, "away", 400)
        outside.load(topics=["orders"], in_flight=4, pause=0.005, timeout=60)
        n3.start()
        said = wait_ready(n3)
        assert last_seq(n3, "big") == 400
        assert any(re.fullmatch(r"this node is catching up: [\d,]+ of [\d,]+ entries are missing", reason) for reason in said), said
        for node in (n2, n1, n3):
            node.stop()
            node.start()
            wait_ready(node)
        outcome = outside.load_done(stop=True)
        assert outcome["failed"] == {}
        assert outcome["worst"] < ELECTION, outcome


def test_a_node_outside_the_quorum_is_ready_when_it_has_all_records(tmp_path: Path) -> None:
    with process_cluster(tmp_path, 1) as cluster:
        publish(cluster.nodes[0], "before", 200)
        outside = cluster.add("n2").start()
        wait_ready(outside)
        assert last_seq(outside, "big") == 200


def test_an_emptied_voter_is_not_ready_with_the_records_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Until its log arrives, it takes itself for a node outside the quorum, and gets the records over a stream."""
    append, answered, has_more, compared = follower.on_append_request, CatchUp._leader_answered, Applying.has_more, []

    def append_late(node, request):
        early = node.me.id == "n2" and not compared and (request.prev_index or request.entries)
        return RpcError("later") if early else append(node, request)

    def compare(self, asked):
        has_records = self._components.replication.hub.ends().get("orders") == 4
        answered(self, asked)
        if has_records:
            compared.append(True)

    with LocalCluster(nodes=3, directory=tmp_path) as cluster:
        cluster.publish_many("orders", [b"1", b"2", b"3"])
        cluster.kill("n2")
        shutil.rmtree(tmp_path / "n2")
        with monkeypatch.context() as slow:
            slow.setattr(follower, "on_append_request", append_late)
            slow.setattr(CatchUp, "_leader_answered", compare)
            slow.setattr(Applying, "has_more", lambda self: self._node.me.id != "n2" and has_more(self))
            url = f"http://{cluster.restart('n2').ref.addresses()['http']}/readyz"
            assert "catching up" in fetch(url)[1]
        cluster.publish("orders", b"4")
        eventually(lambda: fetch(url)[1] == "ok", within=20)


def test_a_node_outside_the_quorum_does_not_wait_for_topics_without_records(tmp_path: Path) -> None:
    with process_cluster(tmp_path, 1) as cluster:
        leader = cluster.nodes[0]
        publish(leader, "before", 1)
        deleted = clusterctl("topics", "delete", "big", "--addr", leader.mgmt_addr)
        assert deleted.returncode == 0, deleted.stderr
        outside = cluster.add("n2").start()
        wait_ready(outside, deadline=30)
