"""Kill leaders and change the quorum; at the end all logs are equal.

The logs are read from the disks of stopped nodes: ours from LMDB, those of Go nodes from raft-boltdb with `go/dump`.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.interop.go_node import GoNode
from tests.interop.mixed import Stored, join, make_go_lead, same_logs, stored_by_go, stored_by_ours, wait_rosters, who_leads
from tests.interop.support import PeerError
from tests.support.processes.checks import check_outcomes, check_same
from tests.support.processes.failover import first_write
from tests.support.processes.nodes import Node, ProcessCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.go, pytest.mark.long, pytest.mark.timeout(900)]

ROUNDS = 20
KEEP_ALL = 1_000_000  # entries; keeps the whole log for the comparison


class MixedCluster:
    """Two of our nodes, and the Go nodes g1, g2, …"""

    def __init__(self, programs: Path, directory: Path, stack: ExitStack) -> None:
        self.programs, self.directory, self.stack = programs, directory, stack
        self.ours = ProcessCluster(directory, 2, trailing_entries=KEEP_ALL)
        stack.callback(lambda: [node.kill() for node in self.ours.nodes])
        self.ours.start()
        self.go: list[GoNode] = []

    def add_go(self) -> GoNode:
        go = GoNode(self.programs / "roster", self.directory, f"g{len(self.go) + 1}", [self.ours.seed], trailing=KEEP_ALL)
        self.stack.callback(go.close)
        self.go.append(go.start())
        return go

    def leader(self) -> Node | GoNode:
        return who_leads(self.ours, *(go for go in self.go if go.peer.alive), within=30)

    def make_ours_lead(self) -> Node:
        """Publish, so that one of our nodes becomes the leader, and return it."""
        first_write(self.ours.others()[0], deadline=30)
        return self.ours.leader()

    def names(self) -> set[str]:
        return {node.name for node in (*self.ours.nodes, *self.go)}

    def servers(self, of: GoNode) -> set[str]:
        return {server["node"] for server in of.peer.ask("servers")["servers"]}

    def wait_one_end(self) -> None:
        """Wait until all nodes have stored and committed all entries of the leader."""

        def ends() -> set[tuple[int, int]]:
            statuses = (node.status(local=True) for node in self.ours.nodes)
            return {(s["last_index"], s["commit_index"]) for s in statuses} | {
                (s["last"], s["commit"]) for s in (go.state() for go in self.go)
            }

        eventually(lambda: len(found := ends()) == 1 and len(set(next(iter(found)))) == 1, "all logs end at the same entry", within=30)

    def kill_all(self) -> None:
        """Kill the followers first.

        Without a quorum, no new leader can add entries to its log.
        """
        leader = self.leader()
        everybody: list[Node | GoNode] = [*self.ours.nodes, *self.go]
        for node in sorted(everybody, key=lambda node: node is leader):
            node.kill()

    def logs(self) -> dict[str, list[Stored]]:
        return {node.name: stored_by_ours(node) for node in self.ours.nodes} | {go.name: stored_by_go(self.programs, go) for go in self.go}


@pytest.fixture
def mixed(programs: Path, tmp_path: Path) -> Iterator[MixedCluster]:
    with ExitStack() as stack:
        yield MixedCluster(programs, tmp_path, stack)


def go_leads(mixed: MixedCluster, go: GoNode) -> GoNode:
    """Make a Go server the leader. That doesn't last, because our nodes take over when their publishes wait."""
    mixed.make_ours_lead()
    make_go_lead(mixed.ours, go, timeout=40)
    return go


# -- leaders die ----------------------------------------------------------------------------------------------------------------------


def test_killing_twenty_leaders_of_both_kinds_leaves_identical_logs(mixed: MixedCluster) -> None:
    """The first half runs with one Go server of three, the second with two of four.

    Every third leader is made to be a Go server.
    """
    cluster = mixed.ours
    join(cluster.leader(), mixed.add_go())
    wait_rosters(cluster.nodes, mixed.go, mixed.names())
    died: list[str] = []
    publishers: list[str] = []
    for round_ in range(ROUNDS):
        if round_ == ROUNDS // 2:
            join(mixed.make_ours_lead(), mixed.add_go())
            wait_rosters(cluster.nodes, mixed.go, mixed.names())
        loads = {
            node.name: node.load(f"{node.name}.{round_}", topics=["a", "b/c"], seed=round_, pause=0.05, timeout=5, size=[10, 4096])
            for node in cluster.nodes
        }
        time.sleep(0.3)  # of load
        leader = go_leads(mixed, mixed.go[round_ % len(mixed.go)]) if round_ % 3 == 1 else mixed.leader()
        leader.kill()
        died.append(leader.name)
        survivors = cluster.others()
        took = first_write(survivors[round_ % len(survivors)], deadline=30)
        print(f"round {round_ + 1} of {ROUNDS}: {leader.name} died, next write after {took:.2f} s", flush=True)
        leader.start()
        time.sleep(0.3)  # of load, while the old leader catches up
        for node in survivors:
            node.load_done(loads[node.name], stop=True)
            publishers.append(loads[node.name])
        cluster.wait_all_alive(30)
    kinds = Counter("Go" if name.startswith("g") else "ours" for name in died)
    assert min(kinds.values()) >= 5, f"died: {died}"

    cluster.wait_settled(60)
    counts = check_outcomes(check_same(cluster.nodes), cluster.nodes, publishers)
    rows = wait_rosters(cluster.nodes, mixed.go, mixed.names())
    addresses = {go.name: go.gossip for go in mixed.go} | {node.name: node.config["mem_bind"] for node in cluster.nodes}
    assert {row["ID"]: row["Addr"] for row in rows} == addresses
    mixed.wait_one_end()
    assert all(go.peer.ask("roster")["skipped"] > 0 for go in mixed.go)  # they received our publishes, and skipped them
    mixed.kill_all()
    entries = same_logs(mixed.logs())
    print(f"died: {dict(kinds)}; outcomes: {counts}; {entries} entries are the same on {sorted(mixed.names())}")
    assert entries > counts["acked"] / 64 > 5  # a batch can have many records


# -- quorum changes and transfers ---------------------------------------------------------------------------------------------------------


def test_quorum_changes_and_transfers_by_both_kinds_of_leaders_leave_identical_logs(mixed: MixedCluster) -> None:
    cluster = mixed.ours
    n1, n2 = cluster.nodes
    g1, g2 = mixed.add_go(), mixed.add_go()

    # Our leader adds both, removes one, and adds it again.
    for go in (g1, g2):
        join(cluster.leader(), go)
    wait_rosters(cluster.nodes, mixed.go, mixed.names())
    cluster.leader().ask("leave", id="g2")
    eventually(lambda: mixed.servers(g1) == {"n1", "n2", "g1"}, "g2 is removed", within=15)
    join(cluster.leader(), g2)
    wait_rosters(cluster.nodes, mixed.go, mixed.names())

    # The Go leader removes one of our servers and adds it again, first as a nonvoter, then as a voter.
    make_go_lead(cluster, g1)
    g1.peer.ask("remove", node="n2")
    eventually(lambda: mixed.servers(g1) == {"n1", "g1", "g2"}, "n2 is removed", within=15)
    g1.peer.ask("nonvoter", node="n2", addr=n2.raft_addr)
    eventually(lambda: suffrage(n1, "n2") == "learner", "n1 has n2 as a learner", within=15)
    g1.peer.ask("voter", node="n2", addr=n2.raft_addr)
    eventually(lambda: suffrage(n1, "n2") == "voter", "n1 has n2 as a voter", within=15)
    assert g1.leads(), "the Go leader made all changes"

    # Transfer the leadership from Go to ours, to ours, to the other Go server, and to ours.
    transfer_to(g1, n2)
    n2.ask("transfer", id="n1")
    eventually(lambda: n1.status(local=True)["role"] == "leader", "n1 leads", within=15)
    make_go_lead(cluster, g2)
    transfer_to(g2, n1)
    for number, node in enumerate(cluster.nodes, start=1):
        assert node.ask("publish", topic="t", data=str(number), timeout=15)["seq"] == number

    cluster.wait_settled()
    check_same(cluster.nodes)
    wait_rosters(cluster.nodes, mixed.go, mixed.names())
    mixed.wait_one_end()
    mixed.kill_all()
    logs = mixed.logs()
    same_logs(logs)
    terms = {entry.term for entry in logs["g1"]}
    print(f"{len(logs['g1'])} entries in {len(terms)} terms are the same on {sorted(mixed.names())}")


def suffrage(node: Node, of: str) -> str:
    return next((m["suffrage"] for m in node.status(local=True)["members"] if m["id"] == of), "none")


def transfer_to(go: GoNode, to: Node) -> None:
    """Transfer with hashicorp/raft's LeadershipTransferToServer.

    It refuses while the target is behind, so retry.
    """

    def transferred() -> bool:
        try:
            go.peer.ask("transfer", node=to.name, addr=to.raft_addr, within=20)
        except PeerError:
            return to.status(local=True)["role"] == "leader"
        return True

    eventually(transferred, f"{go.name} transfers its leadership to {to.name}", within=30)
    eventually(lambda: to.status(local=True)["role"] == "leader", f"{to.name} leads", within=15)
    assert not go.leads()
