"""Snapshots in a quorum of both kinds.

A Go server gets the roster document from our leader. If a Go leader sends a snapshot to one of our nodes, it restores the rest from another
one of ours, waits for that node, or, as our only node, reports the gap.

"""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie.node.maintenance.check import inspect
from tests.interop.go_node import GoNode
from tests.interop.mixed import make_go_lead, roster, wait_rosters
from tests.interop.support import PeerError
from tests.support.http import fetch
from tests.support.processes.checks import check_same
from tests.support.processes.failover import first_write
from tests.support.processes.nodes import Node, ProcessCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.go, pytest.mark.long, pytest.mark.timeout(240)]

StartGo = Callable[..., GoNode]


@pytest.fixture
def go_node(programs: Path, tmp_path: Path) -> Iterator[StartGo]:
    with contextlib.ExitStack() as stack:

        def start(name: str, seeds: list[str], **options: Any) -> GoNode:
            node = GoNode(programs / "roster", tmp_path, name, seeds, **options)
            stack.callback(node.close)
            return node.start()

        yield start


@pytest.fixture
def ours(tmp_path: Path) -> Iterator[ProcessCluster]:
    """Two nodes that keep almost no log entries, not started."""
    cluster = ProcessCluster(tmp_path, 2, trailing_entries=20)
    yield cluster
    for node in cluster.nodes:
        node.kill()


def compact_all(cluster: ProcessCluster, name: str) -> None:
    """Publish until both nodes have compacted all earlier entries."""
    before = max(node.status(local=True)["last_index"] for node in cluster.nodes)
    for round_ in range(20):
        publisher = cluster["n1"].load(f"{name}{round_}", topics=["t"], count=200, in_flight=4, timeout=30)
        cluster["n1"].load_done(publisher)
        if all(first_index(node) > before for node in cluster.nodes):
            return
    raise AssertionError(f"entries up to {before} are not compacted")


def first_index(node: Node) -> int:
    return int(node.ask("raft").get("entries compacted", 0)) + 1


def counter(cluster: ProcessCluster, what: str) -> int:
    return sum(int(node.ask("raft").get(what, 0)) for node in cluster.nodes)


def wait_same(cluster: ProcessCluster, *go: GoNode) -> None:
    """Wait until all nodes have applied the same entries and have the same roster."""

    def same() -> bool:
        last = cluster["n1"].status(local=True)["last_index"]
        rows = [{"ID": row["id"], "Addr": row["addr"], "Meta": row["meta"]} for row in cluster["n1"].status(local=True)["roster"]]
        return (
            all(node.state()["applied"] >= last for node in go) and all(node.roster() == rows for node in go) and len(rows) >= 2 + len(go)
        )

    eventually(same, "the rosters agree", within=40)


def join(cluster: ProcessCluster, go: GoNode) -> None:
    answer = cluster.leader().post_json("/join", id=go.name, raftAddr=go.raft_addr)
    assert answer == {"accepted": True}, answer


def test_go_servers_that_need_compacted_entries_get_a_snapshot_with_the_roster(ours: ProcessCluster, go_node: StartGo) -> None:
    """One server was down, one is empty, and one is unknown to gossip.

    The requests of the last one reveal what it supports.
    """
    n1 = ours.start()["n1"]
    away = go_node("g1", [ours.seed])
    eventually(lambda: any(m["id"] == "g1" for m in n1.status(local=True)["members"]), "gossip knows g1", within=15)
    join(ours, away)
    wait_same(ours, away)
    away.kill()
    compact_all(ours, "away")
    away.start()
    wait_same(ours, away)
    eventually(lambda: counter(ours, "snapshots_sent") >= 1)  # the leader counts it when the answer arrives
    assert list((away.data / "snapshots").iterdir())
    away.kill()  # it restarts from the snapshot and gets the later entries
    n1.ask("publish", topic="t", data="x", timeout=15)
    away.start()
    wait_same(ours, away)

    compact_all(ours, "empty")
    sent = counter(ours, "snapshots_sent")
    unseen = go_node("g2", [])
    join(ours, unseen)
    wait_same(ours, away, unseen)
    eventually(lambda: counter(ours, "snapshots_sent") > sent)
    unseen.kill()
    unseen.start()  # its store has nothing that it cannot read
    wait_same(ours, away, unseen)
    ours.wait_settled()
    check_same(ours.nodes)


def by_the_leader(do: str, *go: GoNode, **fields: Any) -> None:
    """Run a command on the Go leader.

    Repeat it if the leadership changes meanwhile, which is harmless for these commands.
    """

    def done() -> bool:
        with contextlib.suppress(PeerError):
            leader = next((one for one in go if one.leads()), None)
            return leader is not None and bool(leader.peer.ask(do, **fields) or True)
        return False

    eventually(done, f"the leader executes {do}", within=40)


def compact(*go: GoNode) -> int:
    """Make the Go servers take snapshots and keep one log entry.

    Return the index that the snapshots reach at least.
    """
    by_the_leader("apply", *go, data="nothing")  # hashicorp/raft needs a command after the configuration; all nodes skip this one
    last = max(int(one.state()["applied"]) for one in go)
    eventually(lambda: all(one.state()["applied"] >= last for one in go), "all servers have applied it", within=20)
    for one in go:
        one.peer.ask("snapshot")
    return last


def gaps(node: Node) -> list[tuple[str, int, int]]:
    return [(x["topic"], x["first_index"], x["last_index"]) for x in node.lines if x.get("event") == "ReplicationGap"]


def publish_on(node: Node, data: str) -> int:
    """Publish on this node as soon as there is a leader, and return the seq."""
    return int(node.ask("publish", wait=60, topic="t", data=data, timeout=50)["seq"])


def reason_not_ready(node: Node) -> str:
    """Return why the node is not ready, or "" if it is."""
    status, text = fetch(f"http://{node.mgmt_addr}/readyz")
    return "" if status == 200 else text


def test_our_only_node_restores_a_go_leaders_snapshot_and_reports_the_missing_records(ours: ProcessCluster, go_node: StartGo) -> None:
    """First it is new and no other node can send it the state.

    Then it is paused while the Go servers compact what it needs.

    Another of our nodes, which joins later, gets the state from the first.

    """
    g1 = go_node("g1", [], trailing=1)
    g1.peer.ask("bootstrap")
    g1.peer.wait_for("role", lambda line: line["role"] == "Leader")
    g2 = go_node("g2", [g1.gossip], trailing=1)
    by_the_leader("voter", g1, node="g2", addr=g2.raft_addr)
    end = compact(g1, g2)

    n2 = ours["n2"]
    n2.config["seeds_csv"] = g1.gossip
    n2.start()
    eventually(lambda: any(row["ID"] == "n2" for row in g1.roster()), "the roster has n2", within=30)
    by_the_leader("voter", g1, g2, node="n2", addr=n2.raft_addr)
    eventually(lambda: bool(gaps(n2)), "n2 reports the gap", within=40)
    ((topic, first, last),) = gaps(n2)
    assert (topic, first) == ("", 1) and last >= end
    eventually(lambda: n2.status(local=True)["applied_index"] >= g1.state()["last"], "n2 has the entries after the snapshot", within=30)
    eventually(lambda: g1.roster() == g2.roster() == roster(n2), "the rosters agree", within=30)
    assert [publish_on(n2, f"first{n}") for n in range(3)] == [1, 2, 3]

    n2.signal(signal.SIGSTOP)
    end = compact(g1, g2)
    n2.signal(signal.SIGCONT)
    eventually(lambda: len(gaps(n2)) == 2, "n2 reports the second gap", within=40)
    topic, first, last = gaps(n2)[1]
    assert topic == "" and gaps(n2)[0][2] < first <= end <= last
    assert publish_on(n2, "more") == 4
    status = n2.status(local=True)
    assert status["dropped"]["replication: gaps"] == 2
    assert not [warning for warning in status["warnings"] if "has only the roster" in warning]
    assert reason_not_ready(n2) == ""
    eventually(lambda: [d.seq for d in n2.deliveries()["t"]] == [1, 2, 3, 4], "every record is delivered once", within=20)
    eventually(lambda: g1.roster() == g2.roster() == roster(n2), "the rosters agree", within=20)
    n2.kill()
    assert inspect(Path(n2.config["data_dir"])).damage == 0
    n2.start()  # the installed snapshot is complete on its disk
    assert publish_on(n2, "after the restart") == 5

    n1 = ours["n1"]
    n1.config |= {"bootstrap": False, "seeds_csv": g1.gossip}
    n1.start()
    eventually(
        lambda: any(row["id"] == "n1" for row in n2.status(local=True)["members"] if row["state"] == "alive"), "n2 sees n1", within=30
    )
    first_write(n2, deadline=40)
    assert n2.post_json("/join", id="n1", raftAddr=n1.raft_addr) == {"accepted": True}
    last = publish_on(n1, "from the newcomer")
    eventually(lambda: all(len(node.deliveries().get("t", ())) >= last for node in (n1, n2)), "both handlers have all records", within=30)
    check_same((n1, n2))
    assert not gaps(n1)


def test_our_node_restores_its_state_from_another_of_ours_if_a_go_leader_compacted_the_log(ours: ProcessCluster, go_node: StartGo) -> None:
    """n2 is down while g1 compact what it needs.

    It reports that it waits for n1, and then restores n1's state without a gap.
    """
    n1, n2 = ours.start().nodes
    g1 = go_node("g1", [ours.seed], trailing=1)
    join(ours, g1)
    wait_same(ours, g1)
    assert [publish_on(n1, f"a{n}") for n in range(5)] == [1, 2, 3, 4, 5]
    n2.kill()
    assert [publish_on(n1, f"b{n}") for n in range(5)] == [6, 7, 8, 9, 10]
    n1.ask("publish", topic="t", data="once", message_id="id", timeout=15)
    make_go_lead(ours, g1)
    end = compact(g1)
    eventually(lambda: n1.status(local=True)["applied_index"] >= end, "n1 has applied the entries of the snapshot", within=20)
    n1.kill()

    n2.start()
    eventually(g1.leads, "g1 leads with the vote of n2", within=40)

    def says_so() -> bool:
        return any("n1 is down" in warning for warning in n2.status(local=True)["warnings"])

    eventually(says_so, "n2 reports that it waits for n1", within=40)
    assert "waits for the state of another coterie node" in reason_not_ready(n2)
    assert n2.status(local=True)["dropped"]["raft: snapshots of hashicorp/raft put off"] >= 1
    assert n2.status(local=True)["applied_index"] < end

    n1.start()
    eventually(lambda: n2.status(local=True)["applied_index"] >= end, "n2 has the state of n1", within=60)
    eventually(lambda: reason_not_ready(n2) == "", "n2 is reason_not_ready", within=20)
    assert not gaps(n2)
    assert publish_on(n2, "c") == 12
    again = n2.ask("publish", wait=60, topic="t", data="once", message_id="id", timeout=50)
    assert again["seq"] == 11, "the state includes the message ids"
    ours.wait_settled()
    eventually(lambda: all(len(node.deliveries().get("t", ())) >= 12 for node in ours.nodes), "both handlers have all records", within=20)
    check_same(ours.nodes)
    wait_rosters(ours.nodes, [g1], {"n1", "n2", "g1"}, within=40)
