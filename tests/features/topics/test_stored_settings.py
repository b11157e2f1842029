"""The cluster stores the settings that decide what is deleted, and only an explicit value changes them."""

import logging

from coterie import Cluster, Config
from coterie.actors.messages import Retention
from coterie.node.archive import archiver
from coterie.node.archive.writer import Writer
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
        assert retention(cluster, "audit") == Retention("", 500_000, 5_000_000_000, "30d")
    with Cluster(**node, retain_records=100_000, retain_topics=""):
        eventually(lambda: "has stored this node's retain_records, retain_topics" in caplog.text)
    with Cluster(**node) as cluster:
        assert retention(cluster, "audit") == Retention("", 100_000, 256 << 20, "30d")


def test_the_setting_of_a_follower_reaches_the_other_nodes():
    first = free_addresses()
    with Cluster(node_id="n1", in_memory=True, bootstrap=True, auto_join=True, min_voters=2, **first) as leader:
        leader.publish("audit", b"entry")
        with Cluster(
            node_id="n2",
            in_memory=True,
            seeds_csv=first["mem_bind"],
            auto_join=True,
            min_voters=2,
            retain_records=500_000,
            **free_addresses(),
        ):
            eventually(lambda: retention(leader, "audit").records == 500_000)


def test_an_explicit_default_reaches_the_process_of_the_node():
    assert Config(**node_settings(Config(node_id="n1", retain_records=100_000))).is_explicit("retain_records")
    assert not Config(**node_settings(Config(node_id="n1"))).is_explicit("retain_records")


def test_a_new_member_uses_the_stored_settings_before_it_joins_the_quorum(tmp_path, caplog):
    caplog.set_level(logging.INFO, "coterie")
    first = free_addresses()
    both = {"auto_join": False, "isolation": "thread"}
    with Cluster(node_id="n1", bootstrap=True, data_dir=tmp_path / "n1", retain_records=500_000, **both, **first) as leader:
        leader.publish("audit", b"entry")
        eventually(lambda: "has stored this node's retain_records" in caplog.text)
        with Cluster(node_id="n2", seeds_csv=first["mem_bind"], data_dir=tmp_path / "n2", **both, **free_addresses()) as member:
            eventually(lambda: [row.retention.records for row in member.status(local=True).topics if row.topic == "audit"] == [500_000])


def test_a_node_without_archive_keep_uses_the_stored_one(tmp_path, caplog, monkeypatch):
    caplog.set_level(logging.INFO, "coterie")
    pruned = []
    monkeypatch.setattr(Writer, "prune", lambda self, keep: pruned.append(keep))
    monkeypatch.setattr(archiver, "FIRST_AUDIT", 0.1)
    (tmp_path / "archive").mkdir()
    node = {"node_id": "n1", "bootstrap": True, "data_dir": tmp_path / "n1", "isolation": "thread", **free_addresses()}
    node["archive"] = (tmp_path / "archive").as_uri()
    with Cluster(**node, archive_keep="90d") as cluster:
        eventually(lambda: "has stored this node's archive_keep" in caplog.text and cluster.status().archive.base_at)
    pruned.clear()
    with Cluster(**node):
        assert eventually(lambda: pruned[:1]) == [90 * 86400]


def test_rules_that_the_log_could_not_hold_do_not_keep_the_others_from_it(tmp_path, caplog):
    caplog.set_level(logging.INFO, "coterie")
    node = {"node_id": "n1", "bootstrap": True, "data_dir": tmp_path, "isolation": "thread", **free_addresses()}
    with Cluster(**node, retain_topics=f"audit: records=500000 age={10**20}s; {'x' * 300}: records=1") as cluster:
        cluster.publish("audit", b"entry")
        eventually(lambda: "has stored this node's retain_topics" in caplog.text)
    with Cluster(**node) as cluster:
        assert retention(cluster, "audit").records == 500_000
