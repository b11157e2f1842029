"""Discovery with real processes.

A running node finds members that start late, move or return.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from coterie import Cluster
from tests.support.dns_server import dns_server
from tests.support.ports import free_address, free_port
from tests.support.processes.nodes import Node, ProcessCluster
from tests.support.waiting import eventually

DEADLINE = 60.0


def sees(node: Node, *names: str) -> None:
    """Wait until `node` sees exactly these members alive."""

    def look() -> bool:
        return {m["id"] for m in node.status(local=True)["members"] if m["state"] == "alive"} == {node.name, *names}

    eventually(look, f"{node.name} sees {names}", within=DEADLINE)


def gossip(node: Node) -> str:
    return str(node.config["mem_bind"])


@pytest.fixture
def nodes(tmp_path: Path) -> Any:
    """Return a factory of nodes; kill them at the end."""
    made: list[Node] = []

    def make(name: str, seeds: str = "", **config: Any) -> Node:
        made.append(Node(tmp_path, name, seeds, handler=False, **config))
        return made[-1]

    yield make
    for node in made:
        node.kill()


def test_the_status_shows_an_unreachable_seed_until_the_node_finds_it(nodes: Any) -> None:
    late = nodes("late", bootstrap=True)
    early = nodes("early", seeds=gossip(late)).start()
    eventually(lambda: "refused" in early.get("/status")["Seeds"].get(gossip(late), ""), "the status shows the attempt", within=DEADLINE)
    assert any("no seed answers" in warning for warning in early.get("/status")["Warnings"])
    late.start()
    sees(early, "late")
    eventually(lambda: early.get("/status")["Seeds"] == {gossip(late): "reached"}, "the status shows the seed as reached", within=DEADLINE)
    assert not any("discovery" in warning for warning in early.get("/status")["Warnings"] or ())


def test_the_node_follows_changes_of_the_seeds_file_and_reports_its_errors(nodes: Any, tmp_path: Path) -> None:
    path = tmp_path / "seeds"
    first, second = nodes("first").start(), nodes("second").start()
    node = nodes("node", discovery_kind="file", file_path=str(path), disc_refresh="200ms").start()
    eventually(
        lambda: any("cannot be read" in warning for warning in node.status(local=True)["warnings"]),
        "the status reports the missing file",
        within=DEADLINE,
    )
    path.write_text(f"{gossip(first)}  # the first\n")
    sees(node, "first")
    assert node.get("/status")["Seeds"] == {gossip(first): "reached"}
    path.write_text(f"{gossip(first)}\nnonsense\n{gossip(second)}\n")
    sees(node, "first", "second")
    eventually(
        lambda: any("line 2" in warning for warning in node.status(local=True)["warnings"]),
        "the status reports the invalid line",
        within=DEADLINE,
    )
    path.unlink()
    eventually(
        lambda: any("stay in use" in warning for warning in node.status(local=True)["warnings"]),
        "the status reports that the file is gone",
        within=DEADLINE,
    )
    assert set(node.get("/status")["Seeds"]) == {gossip(first), gossip(second)}


def test_a_node_that_members_on_other_machines_cannot_reach_says_so() -> None:
    seed, other_machine = free_address(), "192.0.2.1:7946"
    first = Cluster(
        node_id="n1",
        in_memory=True,
        bootstrap=True,
        mem_bind=seed,
        mem_adv=other_machine,
        raft_addr=free_address(),
        mgmt_addr=free_address(),
    )
    listens = {"mem_bind": free_address(), "raft_addr": free_address(), "mgmt_addr": free_address()}
    with first, Cluster(node_id="n2", in_memory=True, seeds_csv=seed, **listens) as second:

        def warned() -> bool:
            return any(f"can't reach n2 at mem_bind='{listens['mem_bind']}'" in warning for warning in second.status(local=True).warnings)

        eventually(warned, "the warning names the address", within=DEADLINE)
        own = [warning for warning in first.status(local=True).warnings if not warning.startswith("n2 reports: ")]
        assert not any("other machines can't reach" in warning for warning in own), "its members are on the same machine"


def test_the_node_follows_the_changing_addresses_of_a_dns_name(nodes: Any) -> None:
    port = free_port()
    with dns_server() as (dns, address):
        dns.set("nodes.test", "A", "127.0.0.1")
        node = nodes(
            "node",
            mem_bind=f"127.0.0.1:{port}",
            discovery_kind="dns",
            dns_names_csv="nodes.test",
            dns_port=port,
            dns_servers_csv=address,
            disc_refresh="200ms",
        ).start()
        eventually(lambda: node.get("/status")["Seeds"] == {f"127.0.0.1:{port}": "this node"}, "it finds itself", within=DEADLINE)
        nodes("other", mem_bind=f"127.0.0.2:{port}").start()
        dns.set("nodes.test", "A", "127.0.0.1", "127.0.0.2")
        sees(node, "other")
        dns.fail["nodes.test"] = "SERVFAIL"
        eventually(
            lambda: any("SERVFAIL" in warning for warning in node.status(local=True)["warnings"]),
            "the status reports the failure",
            within=DEADLINE,
        )
        assert set(node.get("/status")["Seeds"]) == {f"127.0.0.1:{port}", f"127.0.0.2:{port}"}
        dns.fail.clear()
        eventually(
            lambda: not any("SERVFAIL" in warning for warning in node.status(local=True)["warnings"]),
            "the status no longer reports the failure",
            within=DEADLINE,
        )


def test_the_node_finds_members_by_a_name_in_the_hosts_file(nodes: Any) -> None:
    first = nodes("first").start()
    port = int(gossip(first).rpartition(":")[2])
    sees(nodes("second", discovery_kind="dns", dns_names_csv="localhost", dns_port=port).start(), "first")


def test_the_node_queries_a_dns_name_again_only_after_its_time_to_live(nodes: Any) -> None:
    with dns_server() as (dns, address):
        first, second = nodes("first").start(), nodes("second").start()
        for number, node in enumerate((first, second), 1):
            dns.set(f"n{number}.test", "A", "127.0.0.1", ttl=3600)
            dns.set(f"_n{number}._udp.test", "SRV", f"0 0 {gossip(node).partition(':')[2]} n{number}.test.", ttl=3600 if number == 1 else 0)
        names = "_n1._udp.test,_n2._udp.test"
        node = nodes("node", discovery_kind="dns", dns_names_csv=names, dns_servers_csv=address, disc_refresh="100ms").start()
        sees(node, "first", "second")
        eventually(lambda: dns.asked["_n2._udp.test", "SRV"] >= 5, "the node repeats the query for a name with TTL 0", within=DEADLINE)
        assert (dns.asked["_n1._udp.test", "SRV"], dns.asked["n1.test", "A"], dns.asked["n2.test", "A"]) == (1, 1, 1)


@pytest.mark.long
def test_the_survivor_finds_all_other_members_after_they_return_at_new_addresses(tmp_path: Path) -> None:
    """The returning nodes have no seeds; only the survivor's discovery leads to them."""
    with dns_server() as (dns, address):

        def name(*found: Node) -> None:
            dns.set("_gossip._udp.test", "SRV", *(f"0 0 {gossip(node).partition(':')[2]} here.test." for node in found))

        dns.set("here.test", "A", "127.0.0.1")
        cluster = ProcessCluster(tmp_path)
        survivor, *lost = cluster.nodes
        survivor.config |= {
            "discovery_kind": "dns",
            "dns_names_csv": "_gossip._udp.test",
            "dns_servers_csv": address,
            "disc_refresh": "200ms",
        }
        name(survivor, *lost)
        try:
            cluster.start()
            process = survivor.process
            cluster.leader().ask("publish", topic="t", data="before")
            for node in lost:
                node.kill()
            dns.set("_gossip._udp.test", "SRV")  # the DNS service lists no ready node
            eventually(
                lambda: all(m["state"] == "failed" for m in survivor.status(local=True)["members"] if m["id"] != survivor.name),
                "the survivor reports both as failed",
                within=DEADLINE,
            )
            for node in lost:
                node.config |= {"mem_bind": free_address(), "seeds_csv": ""}
                (tmp_path / node.name / "members.json").unlink()
                node.start()
            name(survivor, *lost)
            sees(survivor, *(node.name for node in lost))
            for node in lost:
                sees(node, *(other.name for other in cluster.nodes if other is not node))
            cluster.wait_all_alive(DEADLINE)
            assert cluster.leader().ask("publish", topic="t", data="after")["seq"] == 2
            assert survivor.process is process and survivor.running
        finally:
            cluster.stop()
