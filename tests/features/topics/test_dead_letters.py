"""Dead letters on three real processes.

Only the failing nodes skip a record, and each writes one letter, even if nodes die.
"""

from __future__ import annotations

import base64
import itertools
import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.hostile.attacked_cluster import call
from tests.support.processes.checks import check_delivered_once
from tests.support.processes.nodes import Node, ProcessCluster, process_cluster
from tests.support.waiting import eventually

LETTERS = "dead-letters"


@pytest.fixture
def cluster(tmp_path: Any) -> Iterator[ProcessCluster]:
    with process_cluster(tmp_path, repl_retry=0.1, repl_attempts=4) as cluster:
        yield cluster


def seqs(node: Node, topic: str) -> list[int]:
    return [delivery.seq for delivery in node.deliveries().get(topic, [])]


def ask_http(node: Node, method: str, path: str, body: Any = None) -> dict[str, Any]:
    status, text = call(node.mgmt_addr, method, path, body)
    assert status == 200, text
    document: dict[str, Any] = json.loads(text)
    return document


def metric(node: Node, name: str) -> float:
    _, text = call(node.mgmt_addr, "GET", "/metrics")
    return sum(float(line.rpartition(" ")[2]) for line in text.decode().splitlines() if line.startswith(name + "{"))


def test_a_record_that_one_handler_rejects_becomes_a_dead_letter_and_blocks_no_node(cluster: ProcessCluster) -> None:
    leader = cluster.leader()
    bad, other = cluster.others(leader)
    bad.ask("poison", begins="poison")
    for data in ("one|", "poison|", "three|"):
        other.ask("publish", topic="t", data=data)
    eventually(lambda: ask_http(bad, "GET", "/status")["Failing"], "the failing node's status reports it", within=20)
    other.ask("publish", topic="u", data="others go on")
    for node in cluster.nodes:
        eventually(lambda node=node: seqs(node, "t") == ([1, 3] if node is bad else [1, 2, 3]), f"{node.name} continues", within=30)
        eventually(lambda node=node: seqs(node, "u") == [1], f"{node.name} has the other topic", within=20)
        letters = eventually(lambda node=node: ask_http(node, "GET", "/dead-letters?topic=t")["letters"], within=20)
        assert [(x["node"], x["topic"], x["seq"], x["attempts"]) for x in letters] == [(bad.name, "t", 2, 4)]
        assert letters[0]["reason"] == f"ValueError: {bad.name} cannot read 'poison'"
        assert base64.b64decode(letters[0]["data"]) == b"poison|"
        eventually(lambda node=node: len(node.ask("letters", handled=True)) == 1, "every node's handler has the letter", within=20)
        assert metric(node, "coterie_dead_letters_total") == (1 if node is bad else 0)
        eventually(
            lambda node=node: any(line.get("event") == "DeadLettered" for line in node.lines), f"{node.name} emits the event", within=20
        )
    # The leader shows another node's warning until that node's next report.
    eventually(lambda: not ask_http(leader, "GET", "/status")["Warnings"], "the failing node withdraws its warning", within=20)
    status = ask_http(leader, "GET", "/status")
    assert status["DeadLetters"] == {"t": 1} and status["Failing"] == [] and not status["Warnings"]

    bad.ask("poison", begins="")
    for _ in range(2):
        assert ask_http(bad, "POST", "/requeue", {"letter": 1})["seq"] == 4
    for node in cluster.nodes:
        eventually(lambda node=node: seqs(node, "t")[-1] == 4, f"{node.name} has the requeued record", within=20)
        check_delivered_once(node)
    status_code, text = call(bad.mgmt_addr, "POST", "/requeue", {"letter": 99})
    assert status_code == 400 and b"letter=99" in text


@pytest.mark.long
def test_each_failing_node_writes_each_dead_letter_once_although_the_leader_dies(cluster: ProcessCluster) -> None:
    leader = cluster.leader()
    others = cluster.others(leader)
    for node in cluster.nodes:
        node.poison = "poison"
        node.ask("poison", begins=node.poison)
    number = 12
    for n in range(number):
        leader.ask("publish", topic=f"t{n % 3}", data=f"{'poison' if n % 2 else 'fine'}:{n}|")
    eventually(lambda: others[0].ask("letters"), "the first letters are written", within=30)
    leader.kill()
    eventually(lambda: cluster.wait_leader(others) is not leader, "another leads", within=20)
    leader.start()
    cluster.wait_all_alive()
    others[1].ask("publish", topic="t0", data="after|")
    cluster.wait_settled(60)

    expected = {(node.name, f"poison:{n}|") for node in cluster.nodes for n in range(1, number, 2)}
    first = cluster.nodes[0]
    last = next(t["seq"] for t in first.status(local=True)["topics"] if t["topic"] == LETTERS)
    # nodes write to their buffer with a delay
    reference = eventually(lambda: (found := first.ask("letters")) and found[0][0] == last and found, within=20)
    assert len(reference) == len(expected), "a letter is missing, or was written twice"
    assert {(name, data) for _, name, _, _, _, data in reference} == expected
    for node in cluster.nodes:
        eventually(lambda node=node: node.ask("letters") == reference, f"{node.name} holds the same letters", within=20)
        for topic, group in itertools.groupby(sorted(reference, key=lambda x: x[2]), key=lambda x: x[2]):
            passed = {seq for _, name, _, seq, _, _ in group if name == node.name}
            had = set(seqs(node, topic))
            assert not had & passed, "a record is both handled and a dead letter"
            assert had | passed == set(range(1, max(had | passed) + 1)), "a record is neither handled nor a dead letter"


@pytest.mark.long
def test_delivery_waits_without_a_quorum_reports_it_and_resumes_afterwards(cluster: ProcessCluster) -> None:
    """Jepsen found subscribers of Bufstream that stop for ever after a fault.

    Here a handler fails, and then the quorum is lost.
    """
    leader = cluster.leader()
    others = cluster.others(leader)
    leader.ask("poison", begins="poison")
    leader.ask("stall", on=True)
    for data in ("poison|", "two|"):
        leader.ask("publish", topic="t", data=data)
    for node in others:
        node.kill()
    leader.ask("stall", on=False)
    row = eventually(
        lambda: [f for f in leader.status(local=True)["failing"] if "NoQuorum" in f["waiting"] or "Indeterminate" in f["waiting"]],
        within=60,
    )[0]
    assert (row["topic"], row["seq"], row["attempts"]) == ("t", 1, 4)
    assert seqs(leader, "t") == []
    for node in others:
        node.start()
    cluster.wait_all_alive()
    eventually(lambda: seqs(leader, "t") == [2], "the subscriber continues", within=15)
    assert [(name, seq) for _, name, _, seq, _, _ in eventually(lambda: leader.ask("letters"), within=20)] == [(leader.name, 1)]
