"""Killed, paused and stopped leaders, and lost quorums, under load."""

from __future__ import annotations

import signal
import time

import pytest

from tests.support.processes.checks import check_delivered_once, check_outcomes, check_same
from tests.support.processes.failover import MAX_SECONDS, first_write, kill_leader_under_load, pause, wait_leader_elsewhere
from tests.support.processes.nodes import CommandFailed, process_cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.alone

TOPICS = ["a", "b", "c"]


def leaderships(node):
    """Return (term, leader) of each LeaderChanged event with a leader."""
    return [(line["term"], line["leader_id"]) for line in node.lines if line.get("event") == "LeaderChanged" and line["leader_id"]]


def highest_term(cluster):
    return max(node.status(local=True)["term"] for node in cluster.others())


@pytest.mark.long
def test_killing_five_leaders_under_load_loses_no_acknowledged_record(tmp_path):
    with process_cluster(tmp_path) as cluster:
        times, publishers = [], []
        for round_ in range(5):
            took, names = kill_leader_under_load(cluster, round_, TOPICS)
            times.append(took)
            publishers += names
        print(f"\nseconds to the next write: {[round(t, 2) for t in times]}")
        cluster.wait_settled()
        history = check_same(cluster.nodes)
        counts = check_outcomes(history, cluster.nodes, publishers)
        print(counts)
        assert max(times) < MAX_SECONDS
        assert counts["acked"] > 1000
        for node in cluster.nodes:
            terms = [term for term, _ in leaderships(node)]
            assert terms == sorted(terms), f"{node.name} saw leaderships out of order: {leaderships(node)}"


@pytest.mark.long
def test_a_leader_paused_for_five_seconds_is_replaced_and_then_follows(tmp_path):
    with process_cluster(tmp_path) as cluster:
        old = cluster.leader()
        others = cluster.others(old)
        for node in cluster.nodes:
            node.load(topics=TOPICS, pause=0.001, timeout=4)
        time.sleep(0.5)  # of load
        old.signal(signal.SIGSTOP)
        took = first_write(others[0])
        time.sleep(5 - took)  # the rest of the pause
        old.signal(signal.SIGCONT)
        new = cluster.wait_leader(others)
        term = new.status(local=True)["term"]
        eventually(lambda: old.status(local=True)["leader_id"] == new.name, "the old leader follows the new one", within=5)
        time.sleep(1)  # of load
        done = [node.load_done(stop=True) for node in cluster.nodes]
        print(f"\nnext write after {took:.2f} s; {done}")
        assert took < MAX_SECONDS
        assert new.status(local=True)["term"] == term, "its return caused no election"
        cluster.wait_settled()
        check_outcomes(check_same(cluster.nodes), cluster.nodes, [node.name for node in cluster.nodes])
        for node in cluster.nodes:
            check_delivered_once(node)


def test_a_short_pause_causes_no_election(tmp_path):
    """These nodes are patient. tests/unit/actors/raft/test_raft_election.py checks the default timeouts with a virtual clock."""
    with process_cluster(tmp_path) as cluster:
        leader, term = cluster.leader(), highest_term(cluster)
        for node in cluster.nodes:
            node.load(topics=TOPICS, pause=0.002)
        for node in cluster.nodes:
            pause(node, 0.3)
            time.sleep(0.3)  # of load
        for node in cluster.nodes:
            assert not node.load_done(stop=True)["failed"]
        assert (cluster.leader(), highest_term(cluster)) == (leader, term)
        assert all(node.count("ElectionStart", begin=0) == 0 for node in cluster.nodes if node is not leader)


def test_writes_fail_without_a_quorum_and_succeed_when_it_returns(tmp_path):
    with process_cluster(tmp_path) as cluster:
        leader = cluster.leader()
        survivor, other = cluster.others(leader)
        survivor.load("before", topics=TOPICS, count=200)
        survivor.load_done("before")
        other.kill()
        leader.kill()
        survivor.load("without", topics=TOPICS, count=50, timeout=2)
        line = survivor.load_done("without")
        assert line["acked"] == 0
        assert set(line["failed"]) <= {"NoQuorum", "Indeterminate"}
        assert line["worst"] < 3.5, "the deadline was kept"
        with pytest.raises(CommandFailed, match="NoQuorum"):
            survivor.ask("write", op="x", data="y", timeout=1)
        assert not survivor.get("/status")["Healthy"]
        other.start()
        print(f"\nnext write {first_write(survivor):.2f} s after a node has returned")
        assert survivor.get("/status")["Healthy"]
        leader.start()
        cluster.wait_all_alive()
        cluster.wait_settled()
        check_outcomes(check_same(cluster.nodes), cluster.nodes, ["before", "without"])


@pytest.mark.long
def test_all_nodes_restart_after_a_simultaneous_kill_with_every_acknowledged_record(tmp_path):
    with process_cluster(tmp_path) as cluster:
        for node in cluster.nodes:
            node.load(topics=TOPICS, count=3000, in_flight=32)
        lines = [node.load_done() for node in cluster.nodes]
        for node in cluster.nodes:
            node.signal(signal.SIGKILL)
        for node in cluster.nodes:
            node.kill()
            node.config |= {"seeds_csv": "", "bootstrap": False}
        for node in cluster.nodes:
            node.start()
        cluster.wait_all_alive()
        before = cluster.leader().ask("publish", topic="a", data="after")["seq"]
        cluster.wait_settled()
        history = check_same(cluster.nodes)
        assert len(history["a"]) == before
        assert (
            check_outcomes(history, cluster.nodes, [n.name for n in cluster.nodes])["acked"] == sum(line["acked"] for line in lines) == 9000
        )


def test_a_stopping_leader_transfers_its_leadership(tmp_path):
    with process_cluster(tmp_path) as cluster:
        leader = cluster.leader()
        others = cluster.others(leader)
        for node in others:
            node.load(topics=TOPICS, pause=0.001, timeout=5)
        time.sleep(0.3)  # of load
        leader.post("stop")
        new = wait_leader_elsewhere(cluster, leader)
        first_write(others[0])
        leader.process.wait(20)
        lines = [node.load_done(stop=True) for node in others]
        log = tmp_path / f"{new.name}.stderr"
        eventually(lambda: f"{leader.name} handed leadership over to {new.name}" in log.read_text())
        assert not any(line["failed"].get("NoQuorum") for line in lines)
        assert max(line["worst"] for line in lines) < MAX_SECONDS, "no publish waits for an election timeout or for its deadline"
        cluster.wait_settled()
        check_outcomes(check_same(others), others, [node.name for node in others])
