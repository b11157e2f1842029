"""Where delivery resumes on a node whose disk was replaced."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from coterie.actors.delivery.positions import KeptPositions
from coterie.actors.disk.data_dir import POSITIONS_FILE
from tests.support.processes.nodes import Node, process_cluster
from tests.support.waiting import eventually


def publish(node: Node, name: str, count: int) -> None:
    node.load(name, topics=["orders", "mails"], count=count, timeout=60)
    assert node.load_done(name, deadline=90)["acked"] == count


def received(node: Node) -> list[tuple[str, int]]:
    """Return (topic, seq) of each record that the handler received.

    Includes all lives of the node.
    """
    return [(topic, delivery.seq) for topic, deliveries in node.deliveries().items() for delivery in deliveries]


def wait_kept(node: Node, by: Node) -> None:
    """Wait until `by` has stored the handler positions of `node`."""
    kept = KeptPositions(Path(str(by.config["data_dir"])) / POSITIONS_FILE)
    cursors = {topic: deliveries[-1].seq + 1 for topic, deliveries in node.deliveries().items()}
    eventually(lambda: kept.of(node.name) == cursors, f"{by.name} has stored the positions of {node.name}", within=30)


def replace_disk(node: Node) -> None:
    shutil.rmtree(str(node.config["data_dir"]))


@pytest.mark.timeout(300)
def test_a_node_with_a_new_disk_resumes_where_its_handler_was(tmp_path: Path) -> None:
    """It skips no record, and repeats only the last ones before the loss."""
    with process_cluster(tmp_path) as cluster:
        n1, n2, n3 = cluster.nodes
        publish(n1, "before", 2000)
        cluster.wait_settled()
        wait_kept(n3, n1)
        wait_kept(n3, n2)
        n3.kill()
        publish(n1, "away", 500)
        leader = cluster.leader()
        leader.stop()
        leader.start()
        cluster.wait_leader([n1, n2])
        replace_disk(n3)
        n3.start()
        cluster.wait_settled(60)
        assert len(received(n3)) == len(set(received(n3))) == 2500
        publish(n2, "after", 200)
        cluster.wait_settled()
        n3.stop()
        n3.start()
        cluster.wait_settled()
        assert len(received(n3)) == len(set(received(n3))) == 2700


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("deliver_from", "new", "replaced"),
    [pytest.param("resume", 600, 600, marks=pytest.mark.long), ("start", 600, 1200), pytest.param("end", 100, 100, marks=pytest.mark.long)],
)
def test_deliver_from_decides_where_an_unknown_node_begins(tmp_path: Path, deliver_from: str, new: int, replaced: int) -> None:
    with process_cluster(tmp_path, 1) as cluster:
        n1 = cluster.nodes[0]
        publish(n1, "before", 500)
        n2 = cluster.add("n2", deliver_from=deliver_from).start()  # outside the quorum
        cluster.wait_settled()
        publish(n1, "after", 100)
        cluster.wait_settled()
        eventually(lambda: len(received(n2)) >= new, "the handler has received the records", within=30)
        assert len(received(n2)) == new
        wait_kept(n2, n1)
        n2.kill()
        replace_disk(n2)
        n2.start()
        cluster.wait_settled(60)
        assert len(received(n2)) == replaced


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_new_node_delivers_records_that_it_stored_before_its_handler_was_registered(tmp_path: Path) -> None:
    """`end` skips only records from before the node joined.

    These came later; the handler is registered after a restart.
    """
    with process_cluster(tmp_path, 1) as cluster:
        n1 = cluster.nodes[0]
        n2 = cluster.add("n2", deliver_from="end")
        n2.handler = False
        n2.start()
        cluster.wait_all_alive()
        publish(n1, "early", 50)
        eventually(lambda: sum(topic["seq"] for topic in n2.status(local=True)["topics"]) == 50, "n2 has all records", within=30)
        n2.stop()
        n2.handler = True
        n2.start()
        publish(n1, "late", 10)
        eventually(lambda: len(received(n2)) >= 10, "the handler has received the later records", within=30)
        cluster.wait_settled()
        assert len(received(n2)) == 60
