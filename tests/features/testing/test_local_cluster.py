"""`coterie.testing`: a cluster for users' own tests, and its pytest fixtures."""

from __future__ import annotations

import contextlib
import gc
import logging
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from pykka.messages import _ActorStop

from coterie import Cluster, HandlerActor, HandlerFailed, Leave, Unreachable
from coterie.testing import FREE_PORT, LocalCluster, in_memory
from coterie.transport.addresses import parse_address
from tests.support.waiting import eventually

ROOT = Path(__file__).parents[3]
TIMEOUT = 60.0


def node_threads() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if "/" in thread.name and not thread.name.startswith("coterie/")}


class Counter(HandlerActor):
    def __init__(self) -> None:
        super().__init__()
        self.seqs: list[int] = []

    def handle_write(self, op: str, request: bytes) -> bytes:
        return request[::-1]

    def handle_sync(self, topic: str, data: bytes, record: Any = None) -> None:
        if data == b"bad":
            raise ValueError("bad")
        self.seqs.append(record.seq)

    def on_message(self, message: Any) -> Any:
        return list(self.seqs)


class Plain:
    def __init__(self) -> None:
        self.received: list[tuple[str, bytes]] = []

    def handle_sync(self, topic: str, data: bytes) -> None:
        self.received.append((topic, data))


def test_a_node_joins_the_quorum_at_the_address_that_it_announces() -> None:
    with LocalCluster(2) as cluster:
        cluster.leader.leave("n2")
        assert cluster["n1"].join("n2").raft_addr == cluster["n2"].ref.addresses()["raft"]
        with pytest.raises(Unreachable, match="no live member 'n9' announces a Raft address"):
            cluster["n1"].join("n9")


def test_local_cluster_starts_healthy_and_leaves_no_threads_behind() -> None:
    before = node_threads()  # of earlier tests; they may end at any time
    began = time.monotonic()
    with LocalCluster() as cluster:
        took = time.monotonic() - began
        print(f"\nthree nodes formed in {took:.2f} s")
        assert took < 20.0  # a tenth of a second on a quiet machine
        assert cluster.leader.name == "n1"
        assert sorted(node.name for node in cluster.followers) == ["n2", "n3"]
        assert all(node.status().healthy and not node.status().warnings for node in cluster.nodes.values())
        assert cluster.publish("t", b"1").seq == 1
        cluster.wait_delivered("t", b"1")
        assert cluster.delivered("t") == {"n1": [b"1"], "n2": [b"1"], "n3": [b"1"]}
        assert cluster["n2"].delivered("nothing") == []
    deadline = time.monotonic() + TIMEOUT
    while node_threads() - before and time.monotonic() < deadline:
        time.sleep(0.05)
    assert not node_threads() - before


def test_each_node_of_a_local_cluster_has_its_own_handler() -> None:
    with LocalCluster(handler=Counter) as cluster:
        assert cluster["n3"].write("reverse", b"abc") == b"cba"
        cluster.publish("t", b"a")
        cluster.wait_delivered("t", b"a")
        assert [node.handler.ask("seqs") for node in cluster.nodes.values()] == [[1]] * 3
        cluster.publish("t", b"bad")
        cluster.wait_until(lambda: any("bad" in warning for warning in cluster.leader.status().warnings), TIMEOUT, "the warning")
        assert cluster.delivered("t") == {"n1": [b"a"], "n2": [b"a"], "n3": [b"a"]}, "a record whose handler raised is not delivered"
    with LocalCluster(1, handler=Plain) as alone:
        alone.publish("t", b"a")
        alone.wait_delivered("t", b"a")
        assert alone["n1"].handler.received == [("t", b"a")]
        with pytest.raises(HandlerFailed):
            alone["n1"].write("w", b"")


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.smoke
def test_killed_leaders_return_and_no_record_is_lost(tmp_path: Path, durable: bool) -> None:
    with LocalCluster(directory=tmp_path if durable else None) as cluster:
        sent: list[bytes] = []
        for number in range(3):
            sent.append(b"before %d" % number)
            cluster.publish("t", sent[-1])
            old = cluster.leader
            cluster.kill(old)
            assert old.name not in cluster.nodes
            sent.append(b"without %d" % number)
            cluster.publish("t", sent[-1])
            cluster.wait_delivered("t", *sent[-1:], timeout=TIMEOUT)
            back = cluster.restart(old.name)
            assert back is cluster[old.name]
            if durable:
                cluster.wait_until(lambda back=back: back.delivered("t") == sent[-1:], TIMEOUT, "only the missed records")
            else:
                cluster.wait_until(lambda back=back: back.delivered("t") == sent, TIMEOUT, "all records, because its disk is gone")
        assert cluster.leader.status().topics[0].seq == len(sent)


def test_n1_leads_even_after_an_election_during_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    join = Cluster.join

    def join_and_step_down(self: Cluster, name: str, *more: Any, **options: Any) -> Any:
        joined = join(self, name, *more, **options)
        self.transfer(name)
        return joined

    monkeypatch.setattr(Cluster, "join", join_and_step_down)
    with LocalCluster(2) as cluster:
        assert cluster.leader.name == "n1"


def test_stopping_the_leader_transfers_leadership_and_a_single_node_can_restart() -> None:
    with LocalCluster() as cluster:
        followers = cluster.followers
        cluster.stop(cluster.leader)
        assert cluster.leader in followers
        assert cluster.publish("t", b"1").seq == 1
    with LocalCluster(1) as alone:
        alone.kill("n1")
        alone.restart("n1")
        assert alone.publish("t", b"1").seq == 1


def test_restart_waits_until_the_node_votes_even_if_it_had_left_the_quorum(tmp_path: Path) -> None:
    with LocalCluster(2, directory=tmp_path / "two", leave_on_stop=True) as cluster:
        cluster.stop("n2")
        cluster.restart("n2")
        assert [member.suffrage for member in cluster.leader.status().members] == ["voter", "voter"]
    with LocalCluster(1, directory=tmp_path / "one") as alone:
        alone.stop("n1")
        assert alone.restart("n1").status().healthy


@pytest.mark.alone  # a node tries to leave for five seconds
def test_a_node_keeps_its_quorum_if_the_two_others_leave_it_at_the_same_moment() -> None:
    with LocalCluster(leave_on_stop=True) as cluster:
        assert cluster.leader.name == "n1"
        leaving = [threading.Thread(target=cluster.stop, args=(name,)) for name in ("n1", "n2")]
        for thread in leaving:
            thread.start()
        for thread in leaving:
            thread.join()
        assert cluster["n3"].publish("t", b"1").seq == 1


def test_a_request_that_arrives_just_behind_the_stop_does_not_wait_for_the_end_of_the_stop() -> None:
    """Otherwise, two nodes that ask each other to leave would both give up."""
    with LocalCluster() as cluster:
        node, answered = cluster.leader.ref.link, []  # where the requests of other nodes arrive
        stopped = node.ask(_ActorStop(), block=False)
        asked = node.ask(Leave("n2"), block=False)
        stopped.on_done(lambda: answered.append(asked.done))
        cluster.wait_until(lambda: answered, TIMEOUT, "the end of the stop")
        assert answered == [True]


def test_a_node_outside_the_quorum_does_not_try_to_leave_it(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "coterie")
    with LocalCluster(1) as cluster:
        fields = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT) | {"seeds_csv": cluster["n1"].ref.addresses()["gossip"]}
        member = Cluster(node_id="n2", data_dir=tmp_path, isolation="thread", leave_on_stop=True, **fields)
        with member:
            cluster.wait_until(lambda: cluster.leader.join("n2"), TIMEOUT, "n2 in the quorum")
        with member:
            cluster.wait_until(lambda: member.status(local=True).leader_id == "n1", TIMEOUT, "n2 knows the leader")
    assert "leaving the quorum" not in caplog.text


@pytest.mark.parametrize(
    "production",
    [
        {"discovery_kind": "dns", "dns_names_csv": "_gossip._tcp.orders.svc.cluster.local"},
        {"discovery_kind": "file", "file_path": "/etc/orders/*.seeds", "file_env": "SEEDS"},
        {"tls_enable": True, "tls_ca": "ca.pem", "tls_cert": "n1.pem", "tls_key": "n1-key.pem", "tls_server_name": "orders"},
    ],
)
def test_a_service_with_its_settings_for_production_can_be_tested_in_memory(production: dict[str, Any]) -> None:
    cluster = Cluster(node_id="n1", data_dir="/var/lib/orders", **production)
    before = cluster.config
    with in_memory(cluster):
        assert cluster.config.runs_in_thread
    assert cluster.config is before


@pytest.mark.skipif(sys.platform != "linux", reason="other systems cannot reserve the port of a node")
def test_the_system_gives_the_ports_of_a_stopped_node_to_no_other_process() -> None:
    with LocalCluster() as cluster:
        for stop, name in ((cluster.kill, "n2"), (cluster.stop, "n3")):
            addresses = cluster[name].ref.addresses()
            stop(name)
            for address in (addresses["raft"], addresses["gossip"]):
                host, _, port = address.rpartition(":")
                with socket.socket() as other, pytest.raises(OSError, match="in use"):
                    other.bind((host, int(port)))
            again = cluster.restart(name).ref.addresses()
            assert (again["raft"], again["gossip"]) == (addresses["raft"], addresses["gossip"])


@pytest.mark.skipif(sys.platform != "linux", reason="other systems cannot reserve the port of a node")
@pytest.mark.parametrize("how", ["kill", "stop"])
def test_the_ports_of_a_node_are_reserved_also_while_it_stops(how, tmp_path) -> None:
    def free() -> list[str]:
        found = []
        for port in ("raft", "gossip"):
            with socket.socket() as other, contextlib.suppress(OSError):
                other.bind(parse_address(addresses[port]))
                found.append(port)
        return found

    class Watcher(HandlerActor):
        def on_stop(self) -> None:  # The node has closed its ports by now.
            seen.append(free())

    seen = []
    with LocalCluster(1, handler=Watcher, directory=tmp_path) as cluster:
        addresses = cluster["n1"].ref.addresses()
        getattr(cluster, how)("n1")
        assert seen == [[]]
        assert cluster.restart("n1").ref.addresses()["raft"] == addresses["raft"]


@pytest.mark.parametrize("isolation", ["process", "auto"])
def test_nodes_in_processes_of_their_own_are_refused(isolation, tmp_path) -> None:
    with pytest.raises(ValueError, match=rf"run in threads.*remove isolation='{isolation}'"):
        LocalCluster(1, directory=tmp_path, isolation=isolation).stop("n1")


def test_local_cluster_errors_name_the_invalid_value_or_the_missing_event() -> None:
    with pytest.raises(ValueError, match="nodes must be at least 1, got 0"):
        LocalCluster(0)
    with LocalCluster(1, request_timeout="200ms") as cluster:
        with pytest.raises(ValueError, match="n1"):
            cluster.restart("n1")
        with pytest.raises(KeyError):
            cluster.kill("n9")
        with pytest.raises(TimeoutError, match=r"not within 0.1 s: pigs that fly"):
            cluster.wait_until(lambda: False, 0.1, "pigs that fly")
        with pytest.raises(TimeoutError, match=r"delivered everywhere on 't'"):
            cluster.wait_delivered("t", b"never", timeout=0.1)


def test_the_pytest_fixtures_work_in_a_separate_project(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["coterie.pytest_plugin"]\n')
    (tmp_path / "test_mine.py").write_text((ROOT / "examples/test_with_cluster.py").read_text().replace("pytest_plugins =", "_ ="))
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider", str(tmp_path)],
        capture_output=True,
        text=True,
        timeout=110,
        cwd=tmp_path,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "2 passed" in ran.stdout


def test_a_program_ends_although_it_has_not_stopped_its_nodes() -> None:
    script = (
        "from coterie.testing import LocalCluster; cluster = LocalCluster(2); cluster.publish('t', b'x', acks='all'); raise SystemExit(3)"
    )
    ran = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=100, check=False)
    assert ran.returncode == 3, ran.stderr


def test_a_cluster_closes_although_one_of_its_nodes_was_stopped_directly() -> None:
    with LocalCluster(2) as cluster:
        nodes = [*cluster.nodes.values()]
        cluster["n2"].stop()
    assert not any(node.ref.is_alive() for node in nodes)


def test_a_cluster_without_running_nodes_says_so() -> None:
    with LocalCluster(1) as cluster:
        cluster.kill("n1")
        for request in (lambda: cluster.publish("t", b"x"), lambda: cluster.map("m"), lambda: cluster.lock("l")):
            with pytest.raises(RuntimeError, match="no node of this cluster is running"):
                request()


def test_app_handlers_are_refused_instead_of_ignored() -> None:
    with pytest.raises(TypeError, match="handler="):
        LocalCluster(1, app_handlers=Plain())


def test_a_node_that_a_request_has_started_in_memory_ends_with_the_block() -> None:
    cluster = Cluster(node_id="n1", data_dir="/nowhere")
    for _ in range(2):
        with in_memory(cluster):
            cluster.start()
            assert cluster.publish("t", b"x").seq == 1
        assert not cluster.ref.is_alive()


def test_a_cluster_object_that_uses_its_real_node_is_not_tested() -> None:
    settings: Any = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    with (
        Cluster(node_id="n1", in_memory=True, bootstrap=True, **settings) as cluster,
        pytest.raises(RuntimeError, match="n1 is running already; stop it"),
        in_memory(cluster),
    ):
        pass


def test_a_cluster_with_async_functions_leaves_no_event_loop_behind() -> None:
    threads: list[threading.Thread] = []

    def use_cluster() -> None:
        with LocalCluster(1) as cluster:

            @cluster.on("t", each="node", name="receive on t")
            async def receive(data: bytes) -> None:
                threads.append(threading.current_thread())

            cluster.publish("t", b"x", acks="all")

    use_cluster()
    eventually(lambda: gc.collect() >= 0 and not threads[0].is_alive())
