"""Retries with a message id on a node that publishes at full speed."""

from __future__ import annotations

from unittest import mock

import pytest

from coterie import Cluster, Config, InvalidRequest, Publish
from coterie.actors.management import client
from coterie.testing import LocalCluster

OTHERS = 70_000  # an earlier version forgot the first id after 65,536 others
AT_ONCE = 10_000


@pytest.mark.long
def test_a_retry_is_deduplicated_after_70000_other_publishes() -> None:
    with LocalCluster(1, repl_window=AT_ONCE) as cluster:
        node = cluster["n1"]
        first = node.publish("orders", b"pay", message_id="pay-1")
        for begin in range(0, OTHERS, AT_ONCE):
            ids = (f"other-{number}" for number in range(begin, begin + AT_ONCE))
            asked = [node.ref.ask(Publish("other", b"x", message_id=message_id, timeout=60.0), block=False) for message_id in ids]
            for future in asked:
                future.get(timeout=60.0)
        assert node.publish("orders", b"pay", message_id="pay-1") == first
        assert {topic.topic: topic.seq for topic in node.status().topics} == {"orders": 1, "other": OTHERS}


def test_join_refuses_a_server_that_cannot_read_the_log_format() -> None:
    """The second node reports no format, like earlier versions."""
    anywhere = "127.0.0.1:0"
    with LocalCluster(1) as cluster:
        leader = cluster["n1"]
        leader.publish("orders", b"pay", message_id="pay-1")
        seed = leader.ref.addresses()["gossip"]
        with (
            mock.patch.object(client, "NEWEST_FORMAT", 0),
            Cluster(Config(node_id="n2", raft_addr=anywhere, mem_bind=anywhere, mgmt_addr=anywhere, seeds_csv=seed)) as other,
        ):
            raft = other.ref.addresses()["raft"]
            cluster.wait_until(lambda: "n2" in leader.status().topics[0].acked, what="the first acknowledgements of n2")
            with pytest.raises(InvalidRequest, match="upgrade the server"):
                leader.join("n2", raft)
