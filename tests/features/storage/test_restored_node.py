"""A restored node never serves beside another cluster, and processes outlive a restore."""

import contextlib
import json
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from coterie import Cluster, ClusterActor, ConfigError
from coterie.actors.errors import BindFailed
from coterie.node import restored
from coterie.proto.gossip_messages import PushPull
from coterie.transport.gossip import GossipTransport
from tests.support.clients import SECRET, WAIT
from tests.support.ports import free_address, free_entry
from tests.support.processes.commands import clusterctl
from tests.support.waiting import eventually


def done(*arguments) -> subprocess.CompletedProcess[str]:
    result = clusterctl(*map(str, arguments))
    assert result.returncode == 0, result.stderr
    return result


def node(directory: Path, name="n1", **settings) -> Cluster:
    """Return a node that is set up by hand, and runs in a thread."""
    addresses = {each: free_address() for each in ("raft_addr", "mem_bind", "mgmt_addr", "grpc_addr")}
    return Cluster(node_id=name, data_dir=directory, **{"isolation": "thread", "request_timeout": WAIT} | addresses | settings)


def restore(source, directory: Path, name="n1") -> Path:
    done("restore", source, directory, "--id", name, "--raft-addr", "127.0.0.1:1")
    return directory


def price(cluster: Cluster) -> int:
    return cluster.map("prices").get("book")


def assert_undisturbed(cluster: Cluster) -> None:
    status = cluster.status()
    assert [member.id for member in status.members] == ["n1"]
    assert [text for text in status.warnings if "Python interpreter" not in text] == []  # A busy test may hold the interpreter.


@pytest.fixture(scope="module")
def backup(tmp_path_factory) -> Path:
    home = tmp_path_factory.mktemp("backup")
    with node(home / "data", bootstrap=True) as cluster:
        cluster.map("prices").put("book", 10)
    done("backup", home / "data", home / "backup")
    return home / "backup"


@pytest.fixture
def patient(monkeypatch):
    """Let a node ask until its hosts answer, however busy the machine is."""
    monkeypatch.setattr(restored, "PATIENCE", WAIT)
    monkeypatch.setattr(restored, "FIRST_ANSWERS", WAIT)


@pytest.mark.smoke
def test_a_restored_node_refuses_beside_a_cluster_until_its_mark_is_deleted(backup, tmp_path, patient):
    gossip = free_address()
    copy = restore(backup, tmp_path / "copy")  # It even has the id of the running node.
    with node(tmp_path / "production", bootstrap=True, mem_bind=gossip) as production:
        production.map("prices").put("book", 12)
        with pytest.raises(ConfigError, match=f"n1 at {gossip} has another cluster"):
            node(copy, seeds_csv=gossip).start()
        assert_undisturbed(production)
    with pytest.raises(ConfigError, match=f"has another cluster.*empty this directory.*delete {copy}/restored"):
        node(copy).start()
    (copy / "restored").unlink()
    with node(copy) as cluster:
        assert price(cluster) == 10


def test_of_two_restored_nodes_that_start_together_at_most_one_opens(backup, tmp_path, patient, monkeypatch):
    monkeypatch.setattr(restored, "FIRST_ANSWERS", 0.0)
    gossip = [free_address(), free_address()]
    nodes = [node(restore(backup, tmp_path / address), mem_bind=address, seeds_csv=",".join(gossip)) for address in gossip]
    with ThreadPoolExecutor() as pool:
        starts = [pool.submit(each.start) for each in nodes]
        try:
            eventually(lambda: any(start.done() for start in starts), "an answer", within=WAIT)
            first = next(start for start in starts if start.done())
            assert isinstance(first.exception(), ConfigError) and "was restored too" in str(first.exception())
        finally:
            monkeypatch.setattr(restored, "PATIENCE", 0.0)
    for each in nodes:
        each.stop()


def test_an_empty_node_consents_and_founds_no_cluster_meanwhile(backup, tmp_path, patient, monkeypatch):
    monkeypatch.setattr(restored, "FIRST_ANSWERS", 0.0)
    gossip, silent = free_address(), free_address()
    copy = node(restore(backup, tmp_path / "copy"), seeds_csv=f"{gossip},{silent}")
    with node(tmp_path / "n2", "n2", mem_bind=gossip, bootstrap_expect=2) as empty, ThreadPoolExecutor() as pool:
        start = pool.submit(copy.start)
        try:
            eventually(lambda: any("n1 has a log" in warning for warning in empty.status(local=True).warnings), within=WAIT)
            assert not start.done()
        finally:
            monkeypatch.setattr(restored, "PATIENCE", 0.0)
        start.result()
        try:
            assert price(copy) == 10
        finally:
            copy.stop()


def test_a_slow_cluster_never_meets_the_node_that_asks_it(backup, tmp_path, patient, monkeypatch):
    slow, other, may_answer = free_address(), free_address(), threading.Event()
    members_at = restored._Hosts._members_at

    def delayed(hosts, address):
        if address == slow:
            may_answer.wait(WAIT)
        return members_at(hosts, address)

    monkeypatch.setattr(restored, "FIRST_ANSWERS", 0.0)
    monkeypatch.setattr(restored._Hosts, "_members_at", delayed)
    copy = node(restore(backup, tmp_path / "copy"), seeds_csv=f"{slow},{other}")  # It has the id of the running node.
    with (
        node(tmp_path / "production", bootstrap=True, mem_bind=slow) as production,
        node(tmp_path / "n2", "n2", mem_bind=other, bootstrap_expect=2) as empty,
        ThreadPoolExecutor() as pool,
    ):
        production.map("prices").put("book", 12)
        start = pool.submit(copy.start)
        try:
            eventually(lambda: any("n1 has a log" in warning for warning in empty.status(local=True).warnings), within=WAIT)
        finally:
            may_answer.set()
        with pytest.raises(ConfigError, match="has another cluster"):
            start.result()
        assert_undisturbed(production)
    assert not (tmp_path / "copy" / "members.json").exists()  # With its own hosts, the copy would still find those members.


def test_the_empty_answer_of_a_starting_host_is_no_consent(backup, tmp_path, patient, monkeypatch):
    gossip, answers = free_address(), [PushPull(False, ())]
    push_pull = GossipTransport.push_pull
    monkeypatch.setattr(GossipTransport, "push_pull", lambda *arguments: answers.pop() if answers else push_pull(*arguments))
    copy = node(restore(backup, tmp_path / "copy"), seeds_csv=gossip)
    with node(tmp_path / "production", bootstrap=True, mem_bind=gossip) as production:
        production.map("prices").put("book", 12)
        with pytest.raises(ConfigError, match="has another cluster"):
            copy.start().stop()


def test_a_seed_outside_the_quorum_leads_to_its_cluster(backup, tmp_path, patient):
    voter, outsider = free_address(), free_address()
    copy = node(restore(backup, tmp_path / "copy", "n3"), "n3", seeds_csv=outsider)
    with node(tmp_path / "n1", bootstrap=True, mem_bind=voter), node(tmp_path / "n2", "n2", mem_bind=outsider, seeds_csv=voter) as seed:
        eventually(lambda: seed.status(local=True).leader_id == "n1", "the seed knows the leader", within=WAIT)
        with pytest.raises(ConfigError, match=f"n1 at {voter} has another cluster"):
            copy.start().stop()


def test_nodes_that_have_served_and_nodes_of_peers_do_not_ask(backup, tmp_path, patient):
    gossip, raft = free_address(), free_address()
    served = restore(backup, tmp_path / "served", "n2")
    with node(served, "n2") as cluster:
        assert price(cluster) == 10
    (tmp_path / "peers").write_text(json.dumps([{"id": "n3", "address": raft}, {"id": "n4", "address": "127.0.0.1:1", "non_voter": True}]))
    done("restore", backup, tmp_path / "peer", "--id", "n3", "--peers", tmp_path / "peers")
    with node(tmp_path / "production", bootstrap=True, mem_bind=gossip) as production:
        production.map("prices").put("book", 12)
        with node(served, "n2", seeds_csv=gossip) as old, node(tmp_path / "peer", "n3", raft_addr=raft, seeds_csv=gossip) as peer:
            assert (price(old), price(peer)) == (10, 10)


def test_a_lineage_that_began_after_the_restore_refuses_a_node(tmp_path, patient):
    (archive := tmp_path / "archive").mkdir()
    settings = {"archive": f"file://{archive}", "archive_interval": 0.05}

    def await_bases(count):
        eventually(lambda: len({path.parts[-3] for path in archive.glob("*/bases/0*")}) == count, "a base", within=WAIT)

    with node(tmp_path / "lost", bootstrap=True, **settings) as cluster:
        cluster.map("prices").put("book", 10)
        await_bases(1)
    first, second, third = (restore(settings["archive"], tmp_path / name) for name in "abc")
    with node(first, **settings) as cluster:
        assert price(cluster) == 10
        await_bases(2)
    with pytest.raises(ConfigError, match="another cluster has since begun the lineage"):
        node(second, **settings).start()
    assert len(list(archive.iterdir())) == 2
    with node(third, archive=f"file://{tmp_path}/unmounted") as cluster:
        assert price(cluster) == 10


def test_a_start_that_fails_before_it_serves_keeps_the_mark(backup, tmp_path, patient):
    gossip, raft = free_address(), free_address()
    copy = restore(backup, tmp_path / "copy")
    with node(tmp_path / "production", bootstrap=True, mem_bind=gossip, raft_addr=raft) as production:
        production.map("prices").put("book", 12)
        with pytest.raises(BindFailed):
            node(copy, raft_addr=raft).start()
        with pytest.raises(ConfigError, match="has another cluster"):
            node(copy, seeds_csv=gossip).start()


class Tally(ClusterActor[int]):
    def add(self, amount: int) -> int:
        self.state += amount
        return self.state


def test_the_actors_of_a_client_continue_from_the_backup(tmp_path, forked_nodes):
    settings = {"hosts": free_entry(), "secret": SECRET, "request_timeout": WAIT}
    old = Cluster(data_dir=tmp_path / "old", bootstrap_expect=1, **settings)
    client = Cluster(**settings)
    client.actor(name="named")(Tally)
    client.actor(name="keys", each="key")(Tally)
    with contextlib.ExitStack() as stack:
        stack.enter_context(old)
        stack.enter_context(client)
        tallies = [client.actor_named("named", Tally), client.actor_named("keys", Tally, key="ada")]
        assert [each.ask(Tally.add, 1) for each in tallies] == [1, 1]
        done("backup", "--data", tmp_path / "old", tmp_path / "backup")
        assert [each.ask(Tally.add, 100) for each in tallies] == [101, 101]
        done("restore", tmp_path / "backup", tmp_path / "new")
        old.stop()
        stack.enter_context(Cluster(data_dir=tmp_path / "new", bootstrap_expect=1, **settings))
        stack.callback(client.stop)
        assert [each.ask(Tally.add, 1) for each in tallies] == [2, 2]
