"""Consistent reads on real nodes.

Every node returns what was acknowledged before, even after a pause.
"""

from __future__ import annotations

import base64
import contextlib
import json
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie import HandlerActor, InvalidRequest, Read
from coterie.testing import LocalCluster
from tests.support.http import fetch
from tests.support.processes.nodes import ProcessCluster
from tests.support.waiting import PATIENT

CONSISTENT = ("linearizable", "lease")


class Register(HandlerActor):
    """One value, changed by commands."""

    def __init__(self) -> None:
        self.value = b""
        super().__init__()

    def handle_apply(self, index: int, op: str, data: bytes) -> bytes:
        self.value = data
        return b"%d" % index

    def handle_read(self, op: str, request: bytes) -> bytes:
        return self.value


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(handler=Register, **PATIENT) as running:
        yield running


def test_every_node_reads_each_command_that_was_acknowledged_before(cluster):
    for number in range(60):
        value = b"%d" % number
        cluster[cluster.names[number % 3]].apply("set", value)
        for name in cluster.names:
            for consistency in CONSISTENT:
                assert cluster[name].read("get", consistency=consistency) == value, (number, name, consistency)


def test_concurrent_linearizable_reads_share_rounds(cluster):
    def counters(node):
        return node.ref.actor._components.replication.read_counters()

    for node in cluster.nodes.values():
        before = counters(node)
        futures = [node.ref.ask(Read("get", consistency="linearizable"), block=False) for _ in range(2000)]
        assert len({future.get(timeout=30) for future in futures}) == 1
        after = counters(node)
        assert after["linearizable"] - before["linearizable"] == 2000
        assert 1 <= after["by round"] - before["by round"] <= after["questions"] - before["questions"] < 1000


def test_a_single_node_reads_each_command_without_a_question_for_each_read():
    with LocalCluster(1, handler=Register, **PATIENT) as single:
        node = single.leader
        for value in (b"first", b"second"):
            node.apply("set", value)
            assert {node.read("get", consistency="linearizable") for _ in range(50)} == {value}
        assert node.ref.actor._components.replication.read_counters()["questions"] < 50  # the node writes a few entries of its own


def test_local_reads_need_no_other_node_and_every_interface_accepts_a_consistency(cluster):
    cluster.apply("set", b"all")
    for name in cluster.names:
        cluster[name].read("get", consistency="linearizable")
        assert cluster[name].read("get", consistency="local") == b"all"

    with pytest.raises(InvalidRequest, match="consistency='strict': give 'linearizable'"):
        cluster["n2"].read("get", consistency="strict")
    at = cluster["n3"].ref.addresses()["http"]

    def post(query: str, **body: str) -> tuple[int, dict[str, str]]:
        status, text = fetch(f"http://{at}/read{query}", json.dumps({"op": "get", "data": "", **body}).encode(), 20)
        return status, json.loads(text)

    expected = (200, {"data": base64.b64encode(b"all").decode()})
    assert post("?consistency=linearizable") == post("", consistency="lease") == post("", consistency="local") == expected
    status, refused = post("?consistency=strong")
    assert (status, refused["kind"]) == (400, "InvalidRequest")
    assert "give linearizable, lease or local" in refused["error"]


@contextlib.contextmanager
def processes(directory: Path, **leader_config: float) -> Iterator[ProcessCluster]:
    """Start three processes with a register.

    The first one leads and has additional settings.
    """
    cluster = ProcessCluster(directory)
    cluster.nodes[0].config.update(leader_config)
    for node in cluster.nodes:
        node.program = "tests.features.handlers.reads_worker"
    try:
        yield cluster.start()
    finally:
        for node in cluster.nodes:
            node.kill()


@pytest.mark.long
def test_a_leader_that_was_paused_during_an_election_never_returns_old_values(tmp_path: Path):
    """The leader continues with a full inbox, before any timer has fired."""
    with processes(tmp_path) as cluster:
        for number in range(3):
            old = cluster.leader()
            others = cluster.others(old)
            old.ask("apply", data=f"old {number}")
            assert old.ask("read", op="get", data="", consistency="lease") == f"old {number}"
            old.signal(signal.SIGSTOP)
            cluster.wait_leader(others, 30)
            others[0].ask("apply", data=f"new {number}", wait=40)
            asked = [
                old.post("read", op="get", data="", timeout=20, consistency=consistency) for consistency in CONSISTENT for _ in range(50)
            ]
            old.signal(signal.SIGCONT)
            for one in asked:
                line = old.wait_line(lambda line, one=one: line.get("reply") == one, 40)
                assert line.get("value") == f"new {number}", line
            cluster.wait_settled()


@pytest.mark.long
def test_a_linearizable_read_does_not_depend_on_clocks(tmp_path: Path):
    """This leader's lease lasts a minute.

    It continues with due reads before it processes the messages of the new leader.
    """
    with processes(tmp_path, heartbeat_timeout=60.0, election_timeout=60.0, lease_timeout=60.0) as cluster:
        old, others = cluster.nodes[0], cluster.nodes[1:]
        for number in range(6):  # the scheduler decides whether it handles the reads or the new leader's messages first
            assert cluster.leader() is old
            old.ask("apply", data=f"old {number}")
            assert old.ask("read", op="get", data="", consistency="linearizable") == f"old {number}"
            asked = [old.post("read_after", seconds=1.0, consistency="linearizable") for _ in range(50)]
            old.ask("raft")  # a round trip: the reads have arrived
            old.signal(signal.SIGSTOP)
            new = cluster.wait_leader(others, 30)
            others[0].ask("apply", data=f"new {number}", wait=40)
            old.signal(signal.SIGCONT)
            for one in asked:
                line = old.wait_line(lambda line, one=one: line.get("reply") == one, 40)
                assert line.get("value") == f"new {number}", line
            new.ask("transfer", id=old.name)
