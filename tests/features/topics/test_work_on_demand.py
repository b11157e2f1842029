"""Members acknowledge at once when a publish waits, over whichever stream reaches the leader."""

from __future__ import annotations

import queue

import pytest

from coterie.actors.delivery import ack_sender
from coterie.actors.errors import Indeterminate, NotLeader, Unreachable
from coterie.actors.management.client import NodeClient
from coterie.actors.management.direct import DirectService
from coterie.proto.errors import WireError
from coterie.testing import LocalCluster
from coterie.transport.grpc_client import ChannelPool
from tests.support.ports import free_address

WAIT = 60.0


def publish_to_all(cluster, node, number):
    """Publish until all handlers have the record. The id makes that safe across an election."""
    for _ in range(5):
        try:
            return node.publish("orders", b"%d" % number, acks="all", message_id=f"m{number}", timeout=WAIT).seq
        except Indeterminate:
            cluster.wait_healthy()
    raise AssertionError("the leader keeps changing")


@pytest.mark.parametrize("direct", [True, False], ids=["direct streams", "the Raft port refuses them"])
def test_a_publish_of_any_node_waits_only_for_the_handlers(monkeypatch, direct):
    def refuse(*_):
        raise WireError("an earlier version")

    links, open_link = [], NodeClient.open_link
    monkeypatch.setattr(NodeClient, "open_link", lambda *arguments: links.append(arguments) or open_link(*arguments))
    monkeypatch.setattr(ack_sender, "ACK_PAUSE", 3600.0)
    if not direct:
        monkeypatch.setattr(DirectService, "accept", refuse)
    with LocalCluster(3, isolation="thread") as cluster:
        assert [publish_to_all(cluster, node, number) for number, node in enumerate(cluster.nodes.values())] == [1, 2, 3]
        assert cluster.delivered("orders") == {name: [b"0", b"1", b"2"] for name in cluster.nodes}
        assert direct or links


def test_batches_for_a_leader_that_grpc_never_reached_may_be_sent_again():
    pool, seen = ChannelPool(), queue.SimpleQueue()
    try:
        link = NodeClient(pool).open_link(free_address(), lambda *reply: seen.put(reply), seen.put)
        if link.send(7, b"batch"):  # False: the session has ended already
            number, payload, error = seen.get(timeout=WAIT)
            assert (number, payload, type(error)) == (7, None, NotLeader)
            assert isinstance(seen.get(timeout=WAIT), Unreachable)
    finally:
        pool.close()
