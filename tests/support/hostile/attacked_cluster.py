"""A cluster of three processes that publishes slowly while a test attacks it.

After each attack, `unaffected` checks that all processes answer, that there was no election, and that publishing goes on.
At the end of a module, `finish` checks that no record was lost or delivered twice.
"""

from __future__ import annotations

import contextlib
import http.client
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support.processes.checks import check_delivered_once, check_outcomes, check_same
from tests.support.processes.nodes import Node, ProcessCluster, process_cluster
from tests.support.waiting import eventually

DEADLINE = 15.0
TOPIC = "calm"


class AttackedCluster:
    def __init__(self, cluster: ProcessCluster) -> None:
        self.cluster, self.nodes = cluster, cluster.nodes
        self.leader, self.follower = cluster["n1"], cluster["n2"]
        self.follower.load(TOPIC, topics=[TOPIC], in_flight=8, pause=0.15)
        for node in self.nodes:
            eventually(lambda node=node: delivered(node) > 0, "the load flows", within=DEADLINE)
        self.term = self.leader.status(local=True)["term"]

    @contextlib.contextmanager
    def unaffected(self) -> Iterator[None]:
        before = {node.name: delivered(node) for node in self.nodes}
        yield
        for node in self.nodes:
            assert node.running, f"{node.name} has ended: {stderr_tail(node)}"
            assert call(node.mgmt_addr, "GET", "/healthz") == (200, b"ok")
            status = node.status(local=True)
            assert (status["leader_id"], status["term"]) == ("n1", self.term), f"{node.name} has seen an election: {status}"
            eventually(lambda node=node: delivered(node) > before[node.name] + 3, f"{node.name} still delivers", within=DEADLINE)

    def finish(self) -> None:
        """Check the whole run.

        All publishes acknowledged, nothing lost or delivered twice, no traceback logged.
        """
        eventually(lambda: delivered(self.follower) > 20, "the load has lasted for a while")
        done = self.follower.load_done(TOPIC, stop=True)
        assert done["failed"] == {}, done
        self.cluster.wait_settled()
        history = check_same(self.nodes)
        assert check_outcomes({TOPIC: history[TOPIC]}, self.nodes, [TOPIC])["acked"] == done["number"] > 20
        for node in self.nodes:
            check_delivered_once(node)
            assert "Traceback" not in stderr_tail(node), stderr_tail(node)


def stderr_tail(node: Node) -> str:
    text = (node.directory / f"{node.name}.stderr").read_text()
    place = text.find("Traceback")
    return text[max(0, place - 500) : place + 3000] if place >= 0 else text[-3000:]


def delivered(node: Node) -> int:
    return next((topic["delivered"] for topic in node.status(local=True)["topics"] if topic["topic"] == TOPIC), 0)


@contextlib.contextmanager
def attacked_cluster(directory: Path, **settings: Any) -> Iterator[AttackedCluster]:
    with process_cluster(directory, **settings) as cluster:
        attacked = AttackedCluster(cluster)
        yield attacked
        attacked.finish()


def call(address: str, method: str, path: str, body: Any = None, timeout: float = 30.0) -> tuple[int, bytes]:
    host, _, port = address.rpartition(":")
    connection = http.client.HTTPConnection(host, int(port), timeout=timeout)
    try:
        payload = body if body is None or isinstance(body, (bytes, str)) else json.dumps(body)
        connection.request(method, path, payload)
        answer = connection.getresponse()
        return answer.status, answer.read()
    finally:
        connection.close()


def post(node: Node, path: str, body: Any) -> tuple[int, dict[str, Any]]:
    status, text = call(node.mgmt_addr, "POST", path, body)
    return status, json.loads(text)


def resident_bytes(node: Node) -> int:
    text = Path(f"/proc/{node.node_pid}/status").read_text()
    return next(int(line.split()[1]) << 10 for line in text.splitlines() if line.startswith("VmRSS"))


def counted(node: Node) -> dict[str, int]:
    """Return the node's counters of dropped, refused and unreadable messages."""
    dropped: dict[str, int] = node.status(local=True)["dropped"]
    return dropped
