"""The cluster stores the settings that decide what is deleted, and only an explicit value changes them."""

import logging

from coterie import Cluster, Config
from coterie.actors.messages import Retention
from coterie.node.ipc.launch import node_settings
from tests.support.ports import free_address
from tests.support.waiting import eventually


def free_addresses():
    return {name: free_address() for name in ("mem_bind", "raft_addr", "mgmt_addr", "grpc_addr")}


def retention(cluster, topic):
    return next(row.retention for row in cluster.status(local=True).topics if row.topic == topic)


def test_a_node_without_a_setting_uses_the_stored_one_until_a_value_is_given(tmp_path, caplog):
    caplog.set_level(logging.INFO, "coterie")
    node = {"node_id": "n1", "bootstrap": True, "data_dir": tmp_path, "isolation": "thread", **free_addresses()}
    with Cluster(**node, retain_records=500_000, retain_age="30d", retain_topics="audit: bytes=5GB") as cluster:
        cluster.publish("audit", b"entry")
        eventually(lambda: "has stored this node's retain_records, retain_age, retain_topics" in caplog.text)
    with Cluster(**node) as cluster:
        assert retention(cluster, "audit") == Retention("", 500_000, 5_000_000_000, 30 * 86400)
    with Cluster(**node, retain_records=100_000, retain_topics=""):
        eventually(lambda: "has stored this node's retain_records, retain_topics" in caplog.text)
    with Cluster(**node) as cluster:
        assert retention(cluster, "audit") == Retention("", 100_000, 256 << 20, 30 * 86400)


def test_the_setting_of_a_follower_reaches_the_other_nodes():
    first = free_addresses()
    with Cluster(node_id="n1", bootstrap=True, auto_join=True, min_voters=2, **first) as leader:
        leader.publish("audit", b"entry")
        with Cluster(node_id="n2", seeds_csv=first["mem_bind"], auto_join=True, min_voters=2, retain_records=500_000, **free_addresses()):
            eventually(lambda: retention(leader, "audit").records == 500_000)


def test_an_explicit_default_reaches_the_process_of_the_node():
    assert Config(**node_settings(Config(node_id="n1", retain_records=100_000))).is_explicit("retain_records")
    assert not Config(**node_settings(Config(node_id="n1"))).is_explicit("retain_records")
