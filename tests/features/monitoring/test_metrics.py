"""The exact metrics of a leader, a follower and a node outside the quorum."""

from __future__ import annotations

import contextlib
import json
import ssl
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from coterie import Cluster, Config, HandlerActor, Overloaded, PayloadTooLarge
from tests.support.metrics_contract import CONTRACT, OURS, PROCESS, RARE, Shape, declared, shapes
from tests.support.processes.commands import clusterctl
from tests.support.waiting import PATIENT, eventually

WAIT = 30.0
EVERYTHING: dict[str, Shape] = {**CONTRACT, **OURS, **PROCESS}
LEADER_ONLY = {name for name in CONTRACT if name.startswith("go_cluster_repl_")} - {"go_cluster_repl_seq", "go_cluster_repl_subs"}


class Sink(HandlerActor):
    def handle_sync(self, topic: str, data: bytes) -> None:
        return


class Node:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.url = f"http://{cluster.ref.addresses()['http']}/metrics"

    def text(self, **headers: str) -> str:
        answer = httpx.get(self.url, headers=headers, timeout=WAIT, verify=False)  # which saves the time to load certificates
        assert answer.status_code == 200
        assert answer.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
        return answer.text

    def value(self, name: str, /, **labels: str) -> float | None:
        for family in text_string_to_metric_families(self.text()):
            for sample in family.samples:
                if sample.name == name and sample.labels == labels:
                    return sample.value
        return None


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    """Return a leader, a follower and a member outside the quorum.

    Each has delivered three records.
    """
    directory = tmp_path_factory.mktemp("metrics")

    def node(name: str, **more: Any) -> Cluster:
        addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
        return stack.enter_context(
            Cluster(Config(node_id=name, data_dir=directory / name, isolation="thread", app_handlers=Sink, **addresses, **PATIENT, **more))
        )

    with contextlib.ExitStack() as stack:
        first = node("n1", bootstrap=True)
        seed = first.ref.addresses()["gossip"]
        second, third = node("n2", seeds_csv=seed), node("n3", seeds_csv=seed)
        first.join("n2", second.ref.addresses()["raft"])
        for _ in range(3):
            second.publish("orders", b"x")
        found = [Node(cluster) for cluster in (first, second, third)]
        eventually(
            lambda: all(one.value("coterie_delivered_total", topic="orders") == 3 for one in found), "all have delivered", within=WAIT
        )
        acked = {"topic": "orders", "node": "n3"}
        eventually(lambda: found[0].value("go_cluster_repl_lag_per_node", **acked) == 0, "n3 has acknowledged to n1", within=WAIT)
        eventually(lambda: found[0].value("coterie_raft_peer_lag", node="n2") is not None, "the supervisor's next refresh", within=WAIT)
        yield found


@pytest.mark.parametrize("which", [0, 1, 2], ids=["leader", "follower", "in no quorum"])
def test_each_role_exports_exactly_the_metrics_of_the_contract(nodes: list[Node], which: int) -> None:
    text = nodes[which].text()
    assert declared(text) == {name: kind for name, (kind, _) in EVERYTHING.items()}
    found = shapes(text)
    assert found == {name: {EVERYTHING[name]} for name in found}
    absent = {0: set(), 1: LEADER_ONLY, 2: LEADER_ONLY}[which]
    assert {name for name in CONTRACT if name not in found} == absent
    peers = {"coterie_raft_peer_lag", "coterie_raft_peer_last_contact_seconds"} if which else set()
    applied = {"coterie_applied_total"} if which == 2 else set()
    assert {name for name in OURS if name not in found} - RARE == peers | applied


def test_a_scraper_that_prefers_openmetrics_gets_plain_text(nodes: list[Node]) -> None:
    accepted = "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3,*/*;q=0.1"
    text = nodes[0].text(Accept=accepted)
    assert "# TYPE go_cluster_members_total gauge" in text and "# EOF" not in text


def test_each_node_exports_its_own_role_and_progress(nodes: list[Node]) -> None:
    def row(name: str, **labels: str) -> list[float | None]:
        return [node.value(name, **labels) for node in nodes]

    assert row("go_cluster_is_leader") == [1, 0, 0]
    assert row("coterie_leader_known") == [1, 1, 1]
    assert row("coterie_in_quorum") == [1, 1, 0]
    assert row("coterie_voters") == row("coterie_voters_live") == [2, 2, 0]
    assert row("coterie_raft_role", role="leader") == [1, 0, 0]
    assert row("coterie_raft_role", role="follower") == [0, 1, 0]
    assert len(set(row("coterie_term"))) == 1 and row("coterie_term")[0] == 2, "also on the node that knows it only from gossip"
    assert row("go_cluster_members_total") == [3, 3, 3]
    assert row("go_cluster_repl_seq", topic="orders") == [3, 3, 3]
    assert row("coterie_delivery_lag", topic="orders") == [0, 0, 0]
    assert row("coterie_gossip_members", state="alive") == [3, 3, 3]
    assert nodes[0].value("go_cluster_repl_subs") == 2
    fsyncs = row("coterie_fsync_seconds_count")
    assert fsyncs[2] == 0 and min(fsyncs[:2]) > 3, "a node outside the quorum writes no Raft log"
    for concern in ("supervisor", "raft", "membership", "publisher", "delivery", "buffer", "events", "management", "following", "handler"):
        assert all(age is not None and age < WAIT for age in row("coterie_inbox_age_seconds", concern=concern)), concern
    assert row("coterie_inbox_depth", concern="subscriber") == [0, None, None]


def test_series_about_other_nodes_disappear_when_leadership_moves(nodes: list[Node]) -> None:
    leader, follower, _ = nodes

    def peers(node: Node) -> set[str]:
        families = text_string_to_metric_families(node.text())
        return {sample.labels["node"] for family in families for sample in family.samples if "node" in sample.labels}

    assert peers(leader) == {"n1", "n2", "n3"}
    leader.cluster.transfer("n2")
    eventually(lambda: peers(leader) == set(), "the old leader exports no series of other nodes", within=WAIT)
    eventually(lambda: peers(follower) == {"n1", "n2", "n3"}, "the new leader exports series of all nodes", within=WAIT)
    assert leader.value("go_cluster_repl_ack_seq", topic="orders") is None
    assert leader.value("go_cluster_repl_published_total", topic="orders") == 3, "counters remain"


class Busy(HandlerActor):
    """Blocks in its first record until `go` is set."""

    go = threading.Event()

    def handle_sync(self, topic: str, data: bytes) -> None:
        self.go.wait(WAIT)


def test_the_asked_node_times_publishes_by_outcome_and_counts_refusals_by_reason(tmp_path: Path) -> None:
    addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    Busy.go.clear()
    with contextlib.ExitStack() as stack:

        def node(name: str, **more: Any) -> Node:
            config = Config(
                node_id=name, data_dir=tmp_path / name, isolation="thread", repl_window=3, max_payload=1000, **addresses, **more
            )
            return Node(stack.enter_context(Cluster(config)))

        leader = node("n1", bootstrap=True, app_handlers=Busy)
        follower = node("n2", seeds_csv=leader.cluster.ref.addresses()["gossip"])
        stack.callback(Busy.go.set)
        for _ in range(3):
            follower.cluster.publish("orders", b"x")
        for one in (leader, follower):
            with pytest.raises(Overloaded):
                one.cluster.publish("orders", b"y", timeout=2.0)
            with pytest.raises(PayloadTooLarge):
                one.cluster.publish("orders", b"z" * 1001)

        def count(name: str, **labels: str) -> list[float | None]:
            return [one.value(name, **labels) for one in (leader, follower)]

        assert count("coterie_publish_seconds_count", outcome="published") == [0, 3]
        assert count("coterie_publish_seconds_count", outcome="refused") == [2, 2]
        assert count("coterie_publish_seconds_count", outcome="unknown") == [0, 0]
        assert count("coterie_publish_refused_total", reason="window_full") == [1, 1], "also when the leader refused it"
        assert count("coterie_publish_refused_total", reason="payload_too_large") == [1, 1]
        waited = leader.value("coterie_publish_seconds_sum", outcome="refused")
        assert waited is not None and 2.0 <= waited < WAIT


def test_a_node_with_tls_exports_the_expiry_of_its_certificates(tmp_path: Path) -> None:
    made = clusterctl("tls", "init", "--dir", str(tmp_path / "tls"), "--nodes", "n1", "--days", "30", "--output", "json")
    assert made.returncode == 0, made
    files = json.loads(made.stdout)
    tls = {"tls_enable": True, "tls_ca": files["ca"], "tls_cert": files["nodes"]["n1"]["cert"], "tls_key": files["nodes"]["n1"]["key"]}
    addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    context = ssl.create_default_context(cafile=files["ca"])
    context.load_cert_chain(files["client"]["cert"], files["client"]["key"])
    with (
        Cluster(Config(node_id="n1", in_memory=True, bootstrap=True, **addresses, **tls)) as cluster,
        httpx.Client(verify=context, timeout=WAIT) as client,
    ):

        def times(which: str) -> dict[str, float]:
            text = client.get(f"https://{cluster.ref.addresses()['http']}/metrics").text
            families, name = text_string_to_metric_families(text), f"coterie_tls_certificate_{which}_timestamp_seconds"
            return {sample.labels["certificate"]: sample.value for family in families for sample in family.samples if sample.name == name}

        eventually(lambda: times("start").keys() == {"node", "ca"}, "the supervisor's next refresh", within=WAIT)
        assert 29 * 86400 < times("expiry")["node"] - time.time() < 31 * 86400
        assert 0 < time.time() - times("start")["node"] < 86400
