"""`bootstrap` left on.

A node that lost its disk returns to its cluster and does not form a second one.
"""

from __future__ import annotations

import contextlib
import re
import shutil
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie import Cluster, Config, StorageError
from coterie.actors.quorum.topology import META_CLUSTER, NO_CLUSTER, SOME_CLUSTER
from coterie.proto.raft_codec import encode_request
from coterie.proto.raft_messages import AppendRequest, Header, Notes, Seen
from coterie.testing import LocalCluster
from coterie.transport.addresses import parse_address
from tests.support.ports import free_address, free_port
from tests.support.processes.nodes import process_cluster
from tests.support.waiting import eventually

LOOPBACK: dict[str, Any] = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")

Start = Callable[..., Cluster]


@pytest.fixture
def start() -> Iterator[Start]:
    """Return a function that starts a node with these gossip ports as seeds."""
    with contextlib.ExitStack() as stack:

        def node(name: str, port: int, *seeds: int, **config: Any) -> Cluster:
            csv = ",".join(f"127.0.0.1:{seed}" for seed in seeds)
            addresses = LOOPBACK | {"mem_bind": f"127.0.0.1:{port}"}
            return stack.enter_context(Cluster(Config(node_id=name, in_memory=True, seeds_csv=csv, **addresses | config)))

        yield node


@pytest.fixture
def local(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster(directory=tmp_path) as cluster:
        for node in cluster.nodes.values():
            eventually(lambda node=node: knows_its_cluster(node), f"{node.name} has learned the id of its cluster", within=30)
        yield cluster


def knows_its_cluster(node: Cluster) -> bool:
    """Return whether other nodes can tell this node's cluster from another one."""
    ids = {member.id: member.meta.get(META_CLUSTER) for member in node.status(local=True).members}
    return ids[node.name] not in (NO_CLUSTER, SOME_CLUSTER, None)


def replace_disk(cluster: LocalCluster, name: str, directory: Path) -> dict[str, Any]:
    """Kill the node and delete its directory; return its configuration without seeds."""
    where = cluster[name].ref.addresses()
    cluster.kill(name)
    shutil.rmtree(directory / name)
    return {
        "node_id": name,
        "raft_addr": where["raft"],
        "mem_bind": where["gossip"],
        "mgmt_addr": "127.0.0.1:0",
        "data_dir": directory / name,
        "isolation": "thread",
    }


def gossip(cluster: LocalCluster, *names: str) -> str:
    return ",".join(cluster[name].ref.addresses()["gossip"] for name in names)


def warned(node: Cluster, text: str) -> bool:
    return any(text in warning for warning in node.status(local=True).warnings)


def leads(node: Cluster) -> bool:
    return node.status(local=True).role == "leader"


def failure_after_start(**config: Any) -> str:
    """Start a node that must fail soon, and return the reason."""
    try:
        with Cluster(Config(**config)) as node:
            eventually(lambda: node.ref.failure() is not None, "the node has stopped serving", within=30)
            node.publish("t", b"")
    except StorageError as error:
        return str(error)
    raise AssertionError("the node accepts publishes")


def servers(node: Cluster) -> list[str]:
    return [member.id for member in node.status(local=True).members if member.suffrage != "none"]


def test_a_first_node_with_an_empty_disk_returns_to_the_cluster_of_its_seeds(local: LocalCluster, tmp_path: Path) -> None:
    assert local.publish("t", b"1").seq == 1
    config = replace_disk(local, "n1", tmp_path)
    assert local.publish("t", b"2").seq == 2
    with Cluster(Config(bootstrap=True, seeds_csv=gossip(local, "n2", "n3"), **config)) as first:
        eventually(lambda: first.status(local=True).leader_id == local.leader.name, "n1 follows the leader of its cluster", within=30)
        assert first.publish("t", b"3").seq == 3


def test_a_first_node_forms_a_cluster_only_after_every_seed_has_answered(start: Start) -> None:
    one, two, three = free_port(), free_port(), free_port()
    first = start("n1", one, two, three, bootstrap=True)
    start("n2", two, one)
    eventually(lambda: first.status(local=True).seeds.get(f"127.0.0.1:{two}") == "reached", "n2 has answered", within=30)
    eventually(lambda: warned(first, f"a seed does not answer (127.0.0.1:{three}"), "n1 reports that it waits for n3", within=30)
    assert not servers(first)
    start("n3", three, one)
    eventually(lambda: leads(first), "n1 leads", within=30)
    assert not warned(first, "bootstrap:")


@pytest.mark.long
def test_a_first_node_does_not_bootstrap_when_a_seed_knows_only_dead_members_of_its_cluster(
    local: LocalCluster, tmp_path: Path, start: Start
) -> None:
    port = free_port()
    witness = start("n4", port, *(int(address.rpartition(":")[2]) for address in gossip(local, "n1", "n2", "n3").split(",")))
    eventually(lambda: len(witness.status(local=True).members) == 4, "n4 knows the cluster", within=30)
    config = replace_disk(local, "n1", tmp_path)
    local.kill("n2")
    local.kill("n3")
    eventually(
        lambda: [m.id for m in witness.status(local=True).members if m.state == "alive"] == ["n4"], "n4 is the only live member", within=30
    )
    with Cluster(Config(bootstrap=True, seeds_csv=f"127.0.0.1:{port}", **config)) as first:
        eventually(lambda: warned(first, "has a log, or does not report"), "n1 waits for the others", within=30)
        assert not servers(first)


def test_a_first_node_whose_only_seed_is_itself_bootstraps_at_once(start: Start) -> None:
    port = free_port()
    first = start("n1", port, port, bootstrap=True)
    eventually(lambda: leads(first), "n1 leads", within=30)


def test_only_one_of_two_nodes_with_bootstrap_forms_a_cluster(start: Start) -> None:
    ports = free_port(), free_port()
    first, second = (start(name, port, *ports, bootstrap=True) for name, port in zip(("n1", "n2"), ports, strict=True))
    eventually(lambda: leads(first), "n1 leads", within=30)
    eventually(lambda: warned(second, "bootstrap: n1 has a log"), "n2 reports why it forms none", within=30)
    assert not servers(second)


# -- without seeds: a second cluster until the node learns of the first one ---------------------------------------------------------------


def test_a_node_gives_up_its_second_cluster_for_the_one_where_it_is_a_voter(local: LocalCluster, tmp_path: Path) -> None:
    assert local.publish("t", b"1").seq == 1
    config = replace_disk(local, "n1", tmp_path)
    assert "a voter in" in failure_after_start(bootstrap=True, **config)
    with Cluster(Config(bootstrap=True, **config)) as first:
        eventually(lambda: first.status(local=True).leader_id == local.leader.name, "n1 follows the leader of its cluster", within=30)
        assert first.publish("t", b"2").seq == 2


def test_a_second_cluster_ends_at_the_first_message_from_the_other_clusters_leader(tmp_path: Path, start: Start) -> None:
    """The message can arrive before gossip knows about the other cluster."""
    port = free_port()
    with Cluster(Config(node_id="n1", bootstrap=True, data_dir=str(tmp_path), isolation="thread", **LOOPBACK)) as first:
        eventually(lambda: leads(first), "n1 leads", within=30)
    first = start("n1", port, bootstrap=True, data_dir=tmp_path, isolation="thread")
    eventually(lambda: leads(first), "n1 leads again", within=30)
    notes = Notes(seen=(Seen("n1", 7, 9), Seen("n3", 7, 9)))
    with socket.create_connection(parse_address(first.ref.addresses()["raft"])) as leader:
        leader.sendall(encode_request(AppendRequest(Header("n3", "127.0.0.1:3"), 7, 9, 7, 9, (), notes)))
        eventually(lambda: first.ref.failure() is not None, "n1 has stopped", within=30)
    with pytest.raises(StorageError, match=r"is also a voter in the cluster of n3.* Restart this node"):
        first.publish("t", b"")
    first.stop()
    first = start("n1", port, bootstrap=True, data_dir=tmp_path, isolation="thread")
    assert not servers(first), "n1 waits for the other voters"
    assert list(tmp_path.glob("*second-cluster*"))


def test_a_node_without_a_data_directory_that_formed_a_second_cluster_is_advised_to_use_seeds(local: LocalCluster, tmp_path: Path) -> None:
    """After a restart, it would form a second cluster again."""
    config = replace_disk(local, "n1", tmp_path) | {"data_dir": "", "in_memory": True}
    assert "Start this node with the other nodes as seeds" in failure_after_start(bootstrap=True, **config)
    with Cluster(Config(bootstrap=True, seeds_csv=gossip(local, "n2", "n3"), **config)) as first:
        eventually(lambda: first.status(local=True).leader_id == local.leader.name, "n1 follows the leader of its cluster", within=30)


def test_a_node_gives_up_its_second_cluster_even_if_the_first_has_no_quorum(local: LocalCluster, tmp_path: Path) -> None:
    config = replace_disk(local, "n1", tmp_path)
    local.kill("n3")
    assert re.search("a voter in .*n2", failure_after_start(bootstrap=True, **config)), "only n2 is left to report the first cluster"


def test_nodes_of_both_clusters_report_the_second_cluster(local: LocalCluster, tmp_path: Path) -> None:
    config = replace_disk(local, "n1", tmp_path) | {
        "raft_addr": "127.0.0.1:0"
    }  # with another Raft address, it does not give up its cluster
    with Cluster(Config(bootstrap=True, **config)) as first:
        eventually(lambda: warned(local["n2"], "n1 is a server of this cluster"), "n2 reports two clusters", within=30)
        eventually(lambda: not first.status(local=True).healthy, "n1 is not healthy", within=30)
        assert not local["n2"].status(local=True).healthy


def test_a_second_cluster_with_records_is_kept_for_the_operator(local: LocalCluster, tmp_path: Path) -> None:
    seeds = gossip(local, "n2", "n3")
    config = replace_disk(local, "n1", tmp_path)
    first = Cluster(Config(bootstrap=True, **config | {"mem_bind": free_address(), "raft_addr": "127.0.0.1:0"})).start()
    first.publish("t", b"only here")
    first.stop()
    assert "a voter in" in failure_after_start(bootstrap=True, seeds_csv=seeds, **config)
    with pytest.raises(StorageError, match="contains records that were published"):
        Cluster(Config(bootstrap=True, seeds_csv=seeds, **config)).start()


@pytest.mark.long
def test_processes_with_bootstrap_left_on_stay_one_cluster_after_a_lost_disk(tmp_path: Path) -> None:
    with process_cluster(tmp_path) as cluster:
        first, second, third = cluster.nodes
        first.config["seeds_csv"] = f"{second.config['mem_bind']},{third.config['mem_bind']}"
        assert first.config["bootstrap"] is True
        assert second.ask("publish", topic="t", data="1")["seq"] == 1
        first.kill()
        shutil.rmtree(str(first.config["data_dir"]))
        assert second.ask("publish", topic="t", data="2", message_id="2")["seq"] == 2  # n2 may not know yet that the leader has gone
        first.start()
        assert first.ask("publish", topic="t", data="3")["seq"] == 3
        cluster.wait_settled()
