"""Publishing on real processes.

Order, completeness, acknowledgements, idempotence and back-pressure.
"""

from __future__ import annotations

import base64
import collections
import contextlib
import http.client
import json
import re
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from coterie import Cluster, NoQuorum, Publish, PublishMany
from coterie.actors.replication.forwarding import MOST_BATCHES
from coterie.testing import LocalCluster
from tests.support.processes.checks import check_delivered_once, check_outcomes, check_same
from tests.support.processes.nodes import CommandFailed, Node, process_cluster
from tests.support.topic_names import TOPICS
from tests.support.waiting import eventually


@pytest.mark.long
def test_ten_thousand_records_of_three_publishers_have_the_same_order_on_every_node(tmp_path):
    with process_cluster(tmp_path) as cluster:
        began = time.monotonic()
        for node in cluster.nodes:
            node.load(topics=TOPICS, count=3334, size=[1, 256 << 10], empty=0.02, seed=node.name, timeout=60)
        done = [node.load_done(deadline=60) for node in cluster.nodes]
        cluster.wait_settled()
        print(f"\n10,002 records delivered on three nodes in {time.monotonic() - began:.1f} s: {done}")
        history = check_same(cluster.nodes)
        counts = check_outcomes(history, cluster.nodes, ["n1", "n2", "n3"])
        assert counts == {"acked": 10_002, "unknown": 0, "refused": 0}
        assert sum(map(len, history.values())) == 10_002
        for node in cluster.nodes:
            check_delivered_once(node)


def test_records_acknowledged_by_the_leader_alone_are_delivered_if_the_leader_survives(tmp_path):
    with process_cluster(tmp_path) as cluster:
        for node in cluster.nodes:
            node.load(topics=["a", "b"], count=500, acks="leader")
        assert [node.load_done()["acked"] for node in cluster.nodes] == [500, 500, 500]
        assert cluster.followers()[0].ask("publish", topic="a", data="x", acks="leader")["seq"] == 0
        cluster.wait_settled()
        assert check_outcomes(check_same(cluster.nodes), cluster.nodes, ["n1", "n2", "n3"], early=True)["acked"] == 1500


def test_a_publish_during_the_start_of_a_node_succeeds():
    """The management API is already open, but callers do not know the publisher yet."""
    with LocalCluster(1) as cluster:
        ref = cluster["n1"].ref
        ref.link.publisher = None
        assert ref.ask(Publish("t", b"1")).seq == 1
        assert ref.ask(PublishMany("t", [b"2", b"3"])).last_seq == 3


def test_a_first_node_that_was_not_told_to_form_a_cluster_says_so():
    address = "127.0.0.1:0"
    with Cluster(node_id="n1", in_memory=True, raft_addr=address, mem_bind=address, mgmt_addr=address) as cluster:
        for call in (cluster.publish, cluster.write):
            with pytest.raises(NoQuorum, match="this node is in no quorum: start the first node with bootstrap=True, or join this one"):
                call("orders", b"1", timeout=0.3)


@pytest.mark.long
def test_a_retry_with_the_same_message_id_is_published_once_although_the_leader_dies(tmp_path):
    with process_cluster(tmp_path) as cluster:
        for round_ in range(2):
            leader = cluster.leader()
            followers = cluster.others(leader)
            names = [node.load(f"{node.name}.{round_}", topics=["a", "b"], ids=True, pause=0.0005, timeout=5) for node in followers]
            time.sleep(0.7)  # of load
            leader.kill()
            eventually(lambda leader=leader: cluster.leader() is not leader, "another node leads", within=5)
            time.sleep(0.3)  # of load
            done = [node.load_done(name, stop=True) for node, name in zip(followers, names, strict=True)]
            print(f"\nround {round_}: {[(line['acked'], line['retried']) for line in done]}")
            leader.start()
            cluster.wait_all_alive()
        cluster.wait_settled()
        history = check_same(cluster.nodes)
        names = sorted(path.stem for path in tmp_path.glob("*.outcome"))
        counts = check_outcomes(history, cluster.nodes, names, ordered=False)
        assert counts["acked"] == sum(map(len, history.values()))
        assert counts["unknown"] == counts["refused"] == 0


def fill_window(cluster):
    """Block a follower's handler, and publish as many records as the window of 64 allows.

    Returns:
        The leader, the blocked follower, and the other one.
    """
    leader = cluster.leader()
    slow, other = cluster.others(leader)
    other.ask("publish", topic="t", data="first")
    cluster.wait_settled()
    eventually(lambda: leader.get("/status")["Topics"][0]["Acked"] == {"n1": 1, "n2": 1, "n3": 1}, "the leader has all acknowledgements")
    slow.ask("stall", on=True)
    leader.load("filling", topics=["t"], count=64, timeout=30)
    assert leader.load_done("filling")["acked"] == 64
    return leader, slow, other


@pytest.mark.alone
def test_a_blocked_handler_stops_publishers_at_the_window_until_it_continues(tmp_path):
    with process_cluster(tmp_path, repl_window=64, slow_member_timeout="1h") as cluster:
        leader, slow, other = fill_window(cluster)
        leader.load(topics=["t"], count=300, in_flight=300, timeout=4)
        # The leader's refusal has a quarter of the remaining time to arrive. Further batches would leave the follower only shortly before
        # their deadline, and could end as Indeterminate.
        other.load(topics=["t"], count=MOST_BATCHES, timeout=4)
        for node, count in ((leader, 300), (other, MOST_BATCHES)):
            line = node.load_done()
            assert line["failed"] == {"Overloaded": count}
            assert f"slowest member, {slow.name}" in line["reasons"]["Overloaded"]
            assert line["worst"] < 4 + 1.5, "the deadline was kept"
        leader.ask("publish", topic="another", data="goes on")
        slow.ask("stall", on=False)
        leader.ask("publish", topic="t", data="again", timeout=10)
        cluster.wait_settled()
        counts = check_outcomes(check_same(cluster.nodes), cluster.nodes, ["filling", leader.name, other.name])
        assert (counts["acked"], counts["refused"]) == (64, 300 + MOST_BATCHES)


@pytest.mark.alone
def test_the_window_opens_when_the_blocked_member_dies(tmp_path):
    with process_cluster(tmp_path, repl_window=64, slow_member_timeout="1h") as cluster:
        leader, slow, other = fill_window(cluster)
        with pytest.raises(CommandFailed, match=f"Overloaded.*{slow.name}"):
            leader.ask("publish", topic="t", data="x", timeout=0.5)
        slow.kill()
        other.ask("publish", topic="t", data="again", timeout=3)  # Gossip alone would notice the death only after five seconds.
        slow.start()
        cluster.wait_all_alive()
        cluster.wait_settled()
        check_same(cluster.nodes)


@pytest.mark.long
def test_a_failing_handler_does_not_stop_a_topic(tmp_path):
    """Its node delivers all records from its buffer later, in order.

    Meanwhile, every node reports the failing handler.
    """
    with process_cluster(tmp_path, repl_window=64, slow_member_timeout=2.0, repl_retry=0.2, repl_attempts=0) as cluster:
        leader = cluster.leader()
        failing, other = cluster.others(leader)
        other.ask("publish", topic="orders", data="first")
        cluster.wait_settled()
        failing.ask("poison", begins="bad")
        leader.ask("publish", topic="orders", data="bad")
        for node in cluster.nodes:
            node.load(topics=["orders"], count=400, in_flight=50, timeout=20)
        done = [node.load_done() for node in cluster.nodes]
        assert [line["acked"] for line in done] == [400] * 3, done
        warning = re.compile(rf"orders: {failing.name} is 1,201 records behind; its handler raised ValueError \d+ times")
        for node in cluster.nodes:
            eventually(
                lambda node=node: any(map(warning.fullmatch, node.status()["warnings"])),
                f"{node.name} reports why {failing.name} is behind",
                within=10,
            )
        with pytest.raises(CommandFailed, match=f"NotDelivered.*{failing.name}"):
            leader.ask("publish", topic="orders", data="for all", acks="all", timeout=0.5)

        leader.kill()  # the next leader must not wait for the failing member again
        eventually(lambda: cluster.leader() is not leader, "another node leads", within=5)
        other.load("later", topics=["orders"], count=400, in_flight=50, timeout=20)
        assert other.load_done("later")["acked"] == 400
        leader.start()
        cluster.wait_all_alive()

        failing.poison = "bad"
        failing.kill()
        failing.start()
        cluster.wait_all_alive()
        other.load("again", topics=["orders"], count=400, in_flight=50, timeout=20)
        assert other.load_done("again")["acked"] == 400
        behind = re.compile(rf"orders: {failing.name} is 2,00\d records behind; its handler raised ValueError \d+ times")
        eventually(
            lambda: any(map(behind.fullmatch, other.status()["warnings"])),
            "the warning includes records from before the restart",
            within=10,
        )

        failing.ask("poison", begins="")
        cluster.wait_settled()
        check_same(cluster.nodes)
        assert not [text for text in leader.status()["warnings"] if "records behind" in text]


class Gated:
    """A handler that blocks until `gate` is set."""

    def __init__(self) -> None:
        self.gate = threading.Event()
        self.gate.set()

    def handle_sync(self, topic: str, data: bytes) -> None:
        self.gate.wait(60)

    def handle_apply(self, index: int, op: str, data: bytes) -> bytes:
        self.gate.wait(60)
        return data


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_hanging_handler_stops_neither_commands_nor_large_publishes(role):
    with LocalCluster(handler=Gated, repl_window=16, slow_member_timeout=1.0) as cluster:
        hanging, healthy = (cluster.leader, cluster.followers[0]) if role == "leader" else cluster.followers
        hanging.handler.gate.clear()
        for n in range(40):
            assert healthy.apply("op", b"%d" % n, timeout=30).result == b"%d" % n
        for _ in range(3):
            healthy.publish_many("t", [b"x"] * 100, timeout=30)
        behind = {f"{what} records behind; its handler is slow, does not return, or is catching up" for what in (
            f"commands: {hanging.name} is 40", f"t: {hanging.name} is 300")}  # fmt: skip
        for node in cluster.nodes.values():
            cluster.wait_until(lambda node=node: behind <= set(node.status().warnings), what=lambda node=node: str(node.status().warnings))
        hanging.handler.gate.set()
        cluster.wait_until(lambda: len(hanging.delivered("t")) == 300, what="the handler has received all records")
        cluster.wait_until(lambda: not healthy.status().warnings, what=lambda: str(healthy.status().warnings))


@pytest.mark.long
def test_a_paused_follower_stops_publishers_for_one_lease_at_most(tmp_path):
    with process_cluster(tmp_path, repl_window=64) as cluster:
        leader = cluster.leader()
        paused, other = cluster.others(leader)
        other.ask("publish", topic="t", data="first")
        cluster.wait_settled()
        paused.signal(signal.SIGSTOP)
        other.load(topics=["t"], count=2000, in_flight=300, timeout=30)
        line = other.load_done()
        print(f"\nwith a paused follower: {line}")
        assert line["acked"] == 2000
        assert line["worst"] < 2, "Raft notices it after a lease of half a second, gossip after five"
        paused.signal(signal.SIGCONT)
        cluster.wait_all_alive()
        cluster.wait_settled()
        check_outcomes(check_same(cluster.nodes), cluster.nodes, [other.name])


@pytest.mark.long
def test_large_publishes_without_a_quorum_use_bounded_memory(tmp_path):
    """Clients send 400 MiB at once.

    The node keeps 256 MiB of it and refuses the rest, and its process stays below 512 MiB.
    """
    node = Node(tmp_path, "n1", "", request_timeout=10).start()
    try:
        body = json.dumps({"topic": "orders", "data": base64.b64encode(bytes(1 << 20)).decode()}).encode()

        def publish(_: int) -> int:
            connection = http.client.HTTPConnection(node.mgmt_addr, timeout=120)
            with contextlib.closing(connection):
                connection.request("POST", "/publish", body)
                return connection.getresponse().status

        with ThreadPoolExecutor(400) as clients:
            answers = collections.Counter(clients.map(publish, range(400)))
        assert set(answers) == {429, 503}, "refused at once, or without a quorum at the deadline"
        peak = re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{node.process.pid}/status").read_text())
        assert int(peak[1]) < 512 << 10
    finally:
        node.kill()
