"""go-cluster's gRPC in both directions.

A Go client with its own JSON codec calls our node, and our node follows a Go leader.
"""

from __future__ import annotations

import base64
import json
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from coterie import Cluster, Config, HandlerActor, Join, NoQuorum, Publish, TransferLeadership
from coterie.actors.errors import HandlerFailed
from coterie.actors.handler import Record
from coterie.node.gocluster.follower import FROM
from coterie.proto.grpc_standard import HEALTH, REFLECTION
from tests.interop.support import LinePeer, PeerEvent
from tests.support.authority import Authority, Files
from tests.support.waiting import eventually

pytestmark = [pytest.mark.go, pytest.mark.long, pytest.mark.timeout(300)]

ANYWHERE = {"raft_addr": "127.0.0.1:0", "mem_bind": "127.0.0.1:0", "mgmt_addr": "127.0.0.1:0"}
TIMEOUT = 30.0


class Inventory(HandlerActor):
    """Records what it receives. It fails once for the record b"fail"."""

    def __init__(self, received: list[tuple[Record, bytes]], news: threading.Condition) -> None:
        super().__init__()
        self.received, self.news, self.refused = received, news, False

    def handle_write(self, op: str, request: bytes) -> bytes:
        return op.encode() + b":" + request

    def handle_sync(self, topic: str, data: bytes, record: Record | None = None) -> None:
        assert record is not None
        if data == b"fail" and not self.refused:
            self.refused = True
            raise ValueError("not yet")
        with self.news:
            self.received.append((record, data))
            self.news.notify_all()


class Ours:
    """Our node, and the records that its handler received."""

    def __init__(self, name: str, handler: bool = True, **options: object) -> None:
        self.received: list[tuple[Record, bytes]] = []
        self.news = threading.Condition()
        self.cluster = Cluster(Config(node_id=name, in_memory=True, repl_retry=0.3, **ANYWHERE, **options))
        self.addresses = self.cluster.ref.addresses()
        if handler:
            self.register()

    def register(self) -> None:
        self.handler = Inventory.start(self.received, self.news)
        self.cluster.register(self.handler)

    def close(self) -> None:
        self.cluster.stop()
        if hasattr(self, "handler"):
            self.handler.stop()

    def knows(self, subscriber: str, topic: str) -> int:
        """Return up to which seq this node knows the subscriber's acknowledgements.

        Only an internal attribute has this.
        """
        replication = self.cluster.ref.actor._components.replication
        known = replication.subscriptions._known.get(subscriber)
        return known.acked.get(topic, 0) if known is not None else 0

    def wait_received(self, topic: str, *data: bytes) -> list[Record]:
        """Wait until the records of `topic` have exactly these data, and return them."""

        def there() -> bool:
            return [d for record, d in self.received if record.topic == topic] == list(data)

        with self.news:
            assert self.news.wait_for(there, TIMEOUT), self.received
            return [record for record, _ in self.received if record.topic == topic]


@pytest.fixture
def ours() -> Iterator[Callable[..., Ours]]:
    running: list[Ours] = []

    def start(name: str, **options: object) -> Ours:
        running.append(Ours(name, **options))
        return running[-1]

    yield start
    for node in reversed(running):
        node.close()


def leads(cluster: Cluster, leader: str) -> bool:
    return cluster.status(local=True).leader_id == leader


def text(data: str) -> bytes:
    return base64.b64decode(data)


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def metric(address: str, name: str, **labels: str) -> float | None:
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=TIMEOUT) as answer:
        families = list(text_string_to_metric_families(answer.read().decode()))
    return next((s.value for f in families for s in f.samples if s.name == name and s.labels == labels), None)


# -- a Go client calls our node -------------------------------------------------------------------------------------------------------


def test_a_go_client_can_call_every_method_with_its_own_json_codec(
    ours: Callable[..., Ours], go_server: Callable[[str], LinePeer], go_asker: Callable[[str], LinePeer]
) -> None:
    node = ours("n1", bootstrap=True, mgmt_proto="grpc")
    eventually(lambda: leads(node.cluster, "n1"), "n1 leads", within=30)
    assert node.addresses["mgmt"] == node.addresses["grpc"]
    asker = go_asker(node.addresses["mgmt"])

    status = asker.ask("status")["status"]
    assert (status["Healthy"], status["LeaderID"], status["LeaderAddr"]) == (True, "n1", node.addresses["mgmt"])
    assert status["Members"][0]["Meta"]["mgmt"] == node.addresses["mgmt"]
    assert status["Members"][0]["Meta"]["http"] == node.addresses["http"]
    assert text(asker.ask("appwrite", op="demo", data=b64(b"\x00\xff"))["data"]) == b"demo:\x00\xff"

    server = go_server("g1")
    joined = asker.ask("join", member="g1", raftAddr=server.address, within=TIMEOUT)
    assert joined["accepted"], joined
    assert {m["ID"]: m["Suffrage"] for m in asker.ask("status")["status"]["Members"]} == {"n1": "voter", "g1": "voter"}
    assert asker.ask("leave", member="g1", within=TIMEOUT)["accepted"]
    refused = asker.ask("leave", member="nobody")
    assert not refused["accepted"]
    assert "nobody" in refused["reason"]

    asker.ask("subscribe", node="g9")
    for number in range(50):
        assert asker.ask("appsync", topic="orders", data=b64(b"%d" % number))["reason"] == ""
    asker.wait_for("record", lambda line: line["seq"] == 50, within=TIMEOUT)
    records = {line["seq"]: text(line["data"]) for line in asker.said("record")}
    assert records == {number + 1: b"%d" % number for number in range(50)}
    assert sorted(records) == list(dict.fromkeys(line["seq"] for line in asker.said("record")))
    asker.ask("ack", topic="orders", seq=50, node="g9")
    http = node.addresses["http"]
    assert metric(http, "go_cluster_repl_ack_seq_per_node", topic="orders", node="g9") == 50
    assert metric(http, "go_cluster_repl_lag_per_node", topic="orders", node="g9") == 0
    assert metric(http, "go_cluster_repl_subs") == 1

    assert asker.ask("health", service="cluster.v1.Replication")["status"] == "SERVING"
    assert asker.ask("health", service="no.Such")["status"] == "NOT_FOUND"
    services = asker.ask("services")["services"]
    assert services == sorted(
        ["cluster.v1.Management", "cluster.v1.Replication", "coterie.v1.Client", "coterie.v1.Node", HEALTH, *REFLECTION]
    )


def test_a_go_subscriber_continues_without_gaps_at_the_new_leader(ours: Callable[..., Ours], go_asker: Callable[[str], LinePeer]) -> None:
    first = ours("n1", bootstrap=True)
    others = [ours(name, seeds_csv=first.addresses["gossip"]) for name in ("n2", "n3")]
    for other, name in zip(others, ("n2", "n3"), strict=True):
        first.cluster.join(name, other.addresses["raft"])
    asker = go_asker(first.addresses["grpc"])
    asker.ask("subscribe", node="g1")
    for number in range(20):
        first.cluster.publish("t", b"%d" % number)
    asker.wait_for("record", lambda line: line["seq"] == 20, within=TIMEOUT)
    asker.ask("ack", topic="t", seq=10, node="g1")
    eventually(lambda: others[0].knows("g1", "t") == 10, "n2 has the acknowledgement from n1", within=30)
    first.cluster.ref.ask(TransferLeadership("n2"))
    asker.wait_for("unsubscribed", lambda line: line["code"] == "FailedPrecondition", within=TIMEOUT)

    second = others[0]
    eventually(lambda: leads(second.cluster, "n2"), "n2 leads", within=30)
    second.cluster.publish("t", b"from the next leader")
    again = go_asker(second.addresses["grpc"])
    again.ask("subscribe", node="g1")
    again.wait_for("record", lambda line: line["seq"] == 21, within=TIMEOUT)
    assert again.said("record")[0]["seq"] == 11  # it continues after the last record that it acknowledged to the old leader


# -- our node follows a Go leader -----------------------------------------------------------------------------------------------------


def test_a_node_outside_the_quorum_follows_a_go_leader_and_acknowledges_records(
    ours: Callable[..., Ours], go_leader: Callable[..., LinePeer]
) -> None:
    leader = go_leader("g1")
    node = ours("n1", handler=False, seeds_csv=leader.address)
    eventually(lambda: leads(node.cluster, "g1"), "n1 knows the leader", within=30)
    assert leader.said("subscribed") == []  # without a handler, the node does not subscribe
    node.register()
    leader.wait_for("subscribed", lambda line: line["node"] == "n1", within=TIMEOUT)

    for number in range(100):
        leader.ask("publish", topic="t", data=b64(b"%d" % number))
    expected = [b"%d" % number for number in range(100)]
    records = node.wait_received("t", *expected)
    assert {(record.seq, record.index) for record in records} == {(0, 0)}
    assert [record.headers for record in records] == [{FROM: f"g1 7 {seq}"} for seq in range(1, 101)]
    leader.wait_for("ack", lambda line: (line["topic"], line["seq"], line["node"]) == ("t", 100, "n1"), within=TIMEOUT)

    # Records that are sent again, even over another stream, are handled once and acknowledged again.
    mark = leader.mark()
    leader.ask("cut")
    leader.wait_for("subscribed", within=TIMEOUT, since=mark)
    mark = leader.mark()
    for seq in (99, 100):
        leader.ask("send", topic="t", data=b64(b"again"), seq=seq)
    leader.wait_for("ack", lambda line: line["seq"] == 100, within=TIMEOUT, since=mark)
    leader.ask("publish", topic="u", data=b64(b"fail"))
    leader.ask("publish", topic="u", data=b64(b"after"))
    leader.wait_for("ack", lambda line: (line["topic"], line["seq"]) == ("u", 2), within=TIMEOUT)
    assert [record.attempt for record in node.wait_received("u", b"fail", b"after")] == [2, 1]
    node.wait_received("t", *expected)

    # A new leadership restarts the numbers, and its records are new ones.
    leader.ask("leads", leader="g1", term=8)
    eventually(lambda: node.cluster.status(local=True).term == 8, "n1 knows the new term", within=30)
    leader.wait_for("subscribed", within=TIMEOUT, since=mark)
    leader.ask("publish", topic="t", data=b64(b"first of term 8"))
    assert node.wait_received("t", *expected, b"first of term 8")[-1].headers == {FROM: "g1 8 1"}

    status = node.cluster.status()
    assert any("a Go node leads: g1" in warning for warning in status.warnings)
    assert status.leader_addr
    assert status.topics == ()  # its records are not in our log, buffer or cursors
    assert status.dropped["management: foreign records again"] == 2


def test_a_go_leader_executes_our_writes_and_our_publishes_wait_for_one_of_our_leaders(
    ours: Callable[..., Ours], go_leader: Callable[..., LinePeer]
) -> None:
    leader = go_leader("g1")
    node = ours("n1", seeds_csv=leader.address)
    eventually(lambda: leads(node.cluster, "g1"), "n1 knows the leader", within=30)
    assert node.cluster.write("demo", b"abc", timeout=TIMEOUT) == b"go:abc"
    assert leader.wait_for("write", within=TIMEOUT)["op"] == "demo"  # its output may arrive after its answer
    leader.ask("refuse", reason="sold out")
    with pytest.raises(HandlerFailed, match="sold out"):
        node.cluster.write("demo", timeout=TIMEOUT)
    leader.ask("refuse", reason="not leader")
    with pytest.raises(NoQuorum):
        node.cluster.write("demo", timeout=1)
    with pytest.raises(NoQuorum, match="go-cluster"):
        node.cluster.read("demo", timeout=1)
    for acks in ("quorum", "leader"):
        with pytest.raises(NoQuorum, match="g1 is a go-cluster node"):
            node.cluster.ref.ask(Publish("t", b"x", acks=acks, timeout=1))  # type: ignore[arg-type]
    assert [line for line in leader.said("asked") if line["what"] == "appsync"] == []
    assert metric(node.addresses["http"], "go_cluster_grpc_conn_dials_total") == 1
    assert metric(node.addresses["http"], "go_cluster_grpc_conn_active") == 1


def test_our_node_follows_a_go_leader_over_mutual_tls(
    ours: Callable[..., Ours], go_leader: Callable[..., LinePeer], tmp_path: Path
) -> None:
    authority = Authority()
    theirs, mine = (Files(tmp_path / name, authority.pem, authority.issue(name)) for name in ("g1", "n1"))
    leader = go_leader("g1", "-tls", str(theirs.cert.parent))
    node = ours("n1", seeds_csv=leader.address, **mine.config())
    leader.wait_for("subscribed", lambda line: line["node"] == "n1", within=TIMEOUT)
    leader.ask("publish", topic="t", data=b64(b"secret"))
    node.wait_received("t", b"secret")
    leader.wait_for("ack", within=TIMEOUT)
    assert node.cluster.write("demo", b"abc", timeout=TIMEOUT) == b"go:abc"


def test_clusterctl_works_with_a_go_cluster_node(go_leader: Callable[..., LinePeer]) -> None:
    leader = go_leader("g1", "-force")
    where = ("--addr", leader.wait_for("started")["mgmt"], "--mgmt-proto", "grpc")

    def clusterctl(*arguments: str) -> PeerEvent:
        ran = subprocess.run(
            [sys.executable, "-m", "coterie.cli", *arguments, *where, "--output", "json"],
            capture_output=True,
            text=True,
            timeout=60,
            check=True,
        )
        return json.loads(ran.stdout)  # type: ignore[no-any-return]

    assert clusterctl("status")["LeaderID"] == "g1"
    assert clusterctl("join", "--id", "n9", "--raft-addr", "127.0.0.1:1")["accepted"]
    assert clusterctl("leave", "--id", "n9")["accepted"]
    assert text(clusterctl("write", "demo", "abc")["data"]) == b"go:abc"
    leader.ask("refuse", reason="sold out")
    with pytest.raises(subprocess.CalledProcessError) as refused:
        clusterctl("write", "demo", "abc")
    assert "sold out" in refused.value.stdout + refused.value.stderr


def test_our_node_follows_an_elected_go_leader_until_one_of_ours_leads_again(
    ours: Callable[..., Ours], go_server: Callable[[str], LinePeer], go_leader: Callable[..., LinePeer]
) -> None:
    node = ours("n1", bootstrap=True)
    server, leader = go_server("g1"), go_leader("g1")  # one node of go-cluster consists of its Raft server and the rest
    leader.ask("join", addrs=[node.addresses["gossip"]])
    node.cluster.publish("t", b"ours")
    node.cluster.ref.ask(Join("g1", server.address))
    node.cluster.ref.ask(TransferLeadership("g1"))
    eventually(lambda: leads(node.cluster, "g1"), "g1 leads", within=30)
    leader.wait_for("subscribed", lambda line: line["node"] == "n1", within=TIMEOUT)
    leader.ask("publish", topic="t", data=b64(b"theirs"))
    theirs = node.wait_received("t", b"ours", b"theirs")[-1]
    assert (theirs.seq, theirs.headers) == (0, {FROM: f"g1 {node.cluster.status(local=True).term} 1"})
    assert any("a Go node leads" in warning for warning in node.cluster.status().warnings)

    # The waiting publish makes n1 take over the leadership. The Go leader's records have no number in our sequence.
    assert node.cluster.publish("t", b"waited", timeout=60).seq == 2
    assert [record.seq for record in node.wait_received("t", b"ours", b"theirs", b"waited")] == [1, 0, 2]
    leader.wait_for("unsubscribed", within=TIMEOUT)
    assert not any("a Go node leads" in warning for warning in node.cluster.status().warnings)
