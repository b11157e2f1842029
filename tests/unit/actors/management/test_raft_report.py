"""The report of a Raft server, and `coterie raft`, which shows it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import attrs
import pytest

from coterie import Config
from coterie.actors.raft.messages import GetRaftReport, RaftReport, ServerReport
from coterie.actors.raft.views import raft_report
from coterie.node.metrics.metrics import Metrics
from coterie.testing import FREE_PORT, LocalCluster, LocalNode
from coterie.transport.http_server import HttpServer
from tests.support.cores.raft_cluster import RaftCluster
from tests.support.management_world import FakeCluster, node_app

REPORT = RaftReport(
    node="n1",
    role="leader",
    term=7,
    voted_for="n1",
    leader_id="n1",
    leader_addr="10.0.0.1:9520",
    first_index=21,
    last_index=50,
    last_term=7,
    stored_index=50,
    commit_index=49,
    applied_index=48,
    snapshot_index=20,
    snapshot_term=6,
    configuration_index=12,
    servers=(
        ServerReport("n1", "10.0.0.1:9520", "voter", "leader", 50, lag=0, last_contact=0.0),
        ServerReport("n2", "10.0.0.2:9520", "voter", "replicate", 49, 50, 1, 1, 0.1),
    ),
    leader_http="10.0.0.1:17946",
)


def report_of(cluster: RaftCluster, name: str) -> RaftReport:
    member = cluster[name]
    return raft_report(member.core, member.disk, cluster.now)  # type: ignore[arg-type]


def test_leader_reports_the_progress_of_each_server_and_unreachable_ones() -> None:
    cluster = RaftCluster("n1", "n2", "n3")
    cluster.bootstrap("n1")
    cluster.cut_off.add("n3")
    cluster.propose(b"a", b"b")
    cluster.pass_time(cluster.settings.lease_timeout * 1.5)
    report = report_of(cluster, "n1")
    servers = {server.id: server for server in report.servers}
    assert (report.role, report.leader_id, report.voted_for, report.first_index) == ("leader", "n1", "n1", 1)
    assert report.last_index == report.commit_index == report.applied_index == report.stored_index
    assert (servers["n1"].state, servers["n1"].lag) == ("leader", 0)
    assert (servers["n2"].state, servers["n2"].lag, servers["n2"].suffrage) == ("replicate", 0, "voter")
    assert servers["n3"].state == "unreachable"
    assert servers["n3"].lag is not None and servers["n3"].lag >= 2
    follower = report_of(cluster, "n2")
    assert (follower.role, follower.leader_id, follower.leader_addr) == ("follower", "n1", "n1:9520")
    assert {server.id: (server.state, server.lag) for server in follower.servers} == {
        "n1": ("", None),
        "n2": ("follower", None),
        "n3": ("", None),
    }


def test_disk_times_are_reported_as_upper_bounds() -> None:
    metrics = Metrics()
    assert metrics.disk_times().count == 0
    for _ in range(98):
        metrics.fsync_seconds.observe(0.0015)
    for _ in range(2):
        metrics.fsync_seconds.observe(0.3)
    times = metrics.disk_times()
    assert (times.count, times.median, times.p99) == (100, 0.002, 0.5)
    assert times.mean == pytest.approx((98 * 0.0015 + 0.6) / 100)


# -- over HTTP and on the command line --------------------------------------------------------------------------------------------


class Servers:
    def __init__(self) -> None:
        self.node, self.leader = FakeCluster(), FakeCluster()
        self.servers = [HttpServer("127.0.0.1:0", node_app(cluster.service()), "n1") for cluster in (self.node, self.leader)]
        self.addr, self.leader_addr = (f"127.0.0.1:{server.port}" for server in self.servers)


@pytest.fixture
def servers() -> Iterator[Servers]:
    made = Servers()
    made.node.answers[GetRaftReport] = made.leader.answers[GetRaftReport] = REPORT
    yield made
    for server in made.servers:
        server.close()


def test_raft_command_prints_json_or_a_table(servers: Servers, clusterctl: Any) -> None:
    code, out, err = clusterctl("raft", "--addr", servers.addr)
    document = json.loads(out)
    assert (code, err) == (0, "")
    assert (document["Term"], document["FirstIndex"], document["SnapshotIndex"], document["ServersBy"]) == (7, 21, 20, "n1")
    assert document["Servers"][1] == {
        "ID": "n2",
        "Address": "10.0.0.2:9520",
        "Suffrage": "voter",
        "State": "replicate",
        "MatchIndex": 49,
        "NextIndex": 50,
        "Inflight": 1,
        "Lag": 1,
        "LastContact": 0.1,
        "Leaving": False,
    }
    for columns in (200, 60):
        code, out, _ = clusterctl("raft", "--addr", servers.addr, "--output", "table", columns=columns)
        assert code == 0
        for cell in ("n1  leader  term 7", "entries 21..50", "20 (term 6)", "10.0.0.2:9520", "replicate", "0.1 s ago", "none yet"):
            assert cell in out, out


def test_command_asks_the_node_about_itself_and_the_leader_about_the_servers(servers: Servers, clusterctl: Any) -> None:
    of_follower = attrs.evolve(REPORT, node="n2", role="follower", applied_index=40, servers=(), leader_http=servers.leader_addr)
    servers.node.answers[GetRaftReport] = of_follower
    lagging = attrs.evolve(REPORT, servers=(*REPORT.servers, ServerReport("n3", "n3:1", "voter", "unreachable", 3, 4, 0, 47, 9.0)))
    servers.leader.answers[GetRaftReport] = lagging
    code, out, err = clusterctl("raft", "--addr", servers.addr)
    document = json.loads(out)
    assert (code, err, document["Node"], document["AppliedIndex"], document["ServersBy"]) == (1, "", "n2", 40, "n1")
    assert [server["State"] for server in document["Servers"]] == ["leader", "replicate", "unreachable"]


def test_command_reports_an_unreachable_leader_and_exits_with_2_without_one(servers: Servers, clusterctl: Any) -> None:
    servers.node.answers[GetRaftReport] = attrs.evolve(REPORT, node="n2", role="follower", leader_http="127.0.0.1:1")
    code, out, err = clusterctl("raft", "--addr", servers.addr)
    assert (code, json.loads(out)["ServersBy"]) == (0, "n2")
    assert "127.0.0.1:1 cannot be reached" in err and "as n2 sees them" in err
    servers.node.answers[GetRaftReport] = attrs.evolve(REPORT, node="n2", role="follower", leader_id="", leader_http="")
    assert clusterctl("raft", "--addr", servers.addr)[0] == 2
    code, _, err = clusterctl("raft", "--addr", servers.addr, "--mgmt-proto", "grpc")
    assert (code, "only over HTTP" in err) == (2, True)


def test_raft_command_works_with_a_running_cluster(clusterctl: Any) -> None:
    with LocalCluster(nodes=3) as cluster:
        cluster.publish("orders", b"1")
        follower = cluster.followers[0]
        code, out, err = clusterctl("raft", "--addr", follower.ref.addresses()["http"])
        document = json.loads(out)
        assert (document["Node"], document["ServersBy"], document["LogBytes"]) == (follower.name, cluster.leader.name, None), err
        assert {server["ID"] for server in document["Servers"]} == {"n1", "n2", "n3"}
        assert {server["State"] for server in document["Servers"]} <= {"leader", "replicate", "probe"} and code == 0
        member = LocalNode(
            Config(
                node_id="m",
                in_memory=True,
                raft_addr=FREE_PORT,
                mem_bind=FREE_PORT,
                mgmt_addr=FREE_PORT,
                seeds_csv=follower.ref.addresses()["gossip"],
            ),
            None,
        )
        try:
            addr = member.ref.addresses()["http"]

            def as_the_leader_sees_it() -> bool | None:
                code, out, _ = clusterctl("raft", "--addr", addr)
                document = json.loads(out) if code != 2 else {}
                wanted = ("m", cluster.leader.name, 3)
                return (document.get("Node"), document.get("ServersBy"), len(document.get("Servers", ()))) == wanted or None

            cluster.wait_until(as_the_leader_sees_it, what="a member outside the quorum shows what the leader knows")
            code, _, err = clusterctl("backup", "--addr", addr, "unwritten")
            assert code == 1 and "m is in no quorum" in err
        finally:
            member.stop()
