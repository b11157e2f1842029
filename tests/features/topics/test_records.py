"""`coterie subscribe` and GET /records: what is in a topic, from any node, also without a quorum."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Iterator

import pytest

from coterie.testing import LocalCluster
from tests.support.processes.commands import CLUSTERCTL, Program, clusterctl
from tests.support.waiting import PATIENT


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(**PATIENT) as cluster:
        cluster.publish("orders.created", b"1")
        cluster.publish("orders.created", b"\xff\x1b[31m", headers={"source": "shop"})
        cluster.publish("orders.shipped", '{"order": "€"}'.encode())
        cluster.wait_delivered("orders.shipped", '{"order": "€"}'.encode())
        yield cluster


def address(cluster: LocalCluster, name: str = "n2") -> str:
    return str(cluster[name].ref.addresses()["http"])


def test_subscribe_shows_the_stored_records_and_then_the_new_ones(cluster: LocalCluster) -> None:
    program = Program(CLUSTERCTL, "subscribe", "orders.created", "--from", "1", "--addr", address(cluster))
    program.wait_line('"seq": 2')
    cluster.publish("orders.created", b"3")
    program.wait_line('"seq": 3')
    assert program.stop(signal.SIGINT) == 0
    assert "press Ctrl-C to stop" in program.lines[0]
    first, second, third = (json.loads(line) for line in program.lines[1:4])
    assert (first["topic"], first["seq"], first["data"], first["text"]) == ("orders.created", 1, "MQ==", "1")
    assert (second["headers"], "text" in second) == ({"source": "shop"}, False)
    assert third["text"] == "3" and third["time"] >= first["time"] > 1e9


def test_subscribe_shows_people_one_line_for_each_record(cluster: LocalCluster) -> None:
    ran = clusterctl("subscribe", "orders.c*", "--from", "1", "--count", "2", "--output", "table", "--addr", address(cluster))
    assert ran.returncode == 0
    lines = [line.partition("  ")[2] for line in ran.stdout.splitlines()]
    assert lines == ["orders.created 1  1", "orders.created 2  \ufffd·[31m  source='shop'"]


def test_subscribe_ends_when_the_reader_of_its_output_has_gone(cluster: LocalCluster) -> None:
    """Even if no further record arrives."""
    command = f"{CLUSTERCTL} subscribe orders.shipped --from 1 --addr {address(cluster)} | head -n 1"
    ran = subprocess.run(["bash", "-c", command], capture_output=True, text=True, timeout=60, check=True)
    assert json.loads(ran.stdout)["seq"] == 1
    assert ran.stderr.count("\n") == 1, "only the note that it listens"


def test_subscribe_explains_a_wrong_request(cluster: LocalCluster) -> None:
    ran = clusterctl("subscribe", "x" * 300, "--addr", address(cluster))
    assert (ran.returncode, "give 1 to 255 bytes" in ran.stderr) == (2, True)


def test_subscribe_works_without_a_quorum(cluster: LocalCluster) -> None:
    for name in ("n1", "n3"):
        cluster.kill(name)
    ran = clusterctl("subscribe", "orders.shipped", "--from", "-1", "--count", "1", "--addr", address(cluster))
    assert (ran.returncode, json.loads(ran.stdout)["seq"]) == (0, 1)
