"""A snapshot keeps the records that wait for a handler, although its sender has dropped them."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from coterie import Cluster
from tests.support.ports import free_address
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")


def topic(node, name):
    return {each.topic: each for each in node.status(local=True).topics}.get(name)


def test_a_topic_function_gets_its_backlog_after_a_snapshot(tmp_path):
    gossip, raft = ({name: free_address() for name in ("n1", "n2", "n3")} for _ in range(2))
    handled = []

    def node(name):
        return Cluster(
            node_id=name,
            data_dir=str(tmp_path / name),
            mem_bind=gossip[name],
            raft_addr=raft[name],
            mgmt_addr="127.0.0.1:0",
            seeds_csv=gossip["n1"],
            bootstrap=name == "n1",
            retain_records=5,
            position_budget=1,  # Otherwise the others would hold the records for the server that is away.
            trailing_entries=1,
        )

    def receive(number: int) -> None:
        handled.append(number)

    with ExitStack() as stack:
        leader = stack.enter_context(node("n1"))
        stack.enter_context(node("n2"))
        leader.publish("other", 0)
        leader.join("n2", raft["n2"])
        with node("n3") as follower:
            leader.join("n3", raft["n3"])
            follower.on("orders", each="node", name="receive on orders")(receive)
            leader.publish("orders", 0, acks="all")
            eventually(lambda: handled)
        with node("n3") as follower:  # the function has not returned yet
            for number in range(1, 40):
                leader.publish("orders", number)
            eventually(lambda: topic(follower, "orders").seq == 40)
        eventually(lambda: topic(leader, "orders").retained_from > 30)
        for number in range(500):  # the log drops the entries that n3 misses
            leader.publish("other", number)
        with node("n3") as follower:
            eventually(lambda: topic(follower, "other").seq == 501)
            follower.on("orders", each="node", name="receive on orders")(receive)
            eventually(lambda: 39 in handled)
    assert handled == list(range(40))
