"""`coterie` with three node processes.

Its imports, output, and exit codes while nodes die.
"""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.processes.commands import CLUSTERCTL, Program, clusterctl
from tests.support.processes.nodes import ProcessCluster, process_cluster
from tests.support.waiting import eventually

WAIT = 30.0
# This script runs a command, and prints the modules that the command has imported as its last line.
# It leaves out modules without a file, such as the empty ones of `coterie.stored_paths`.
PRINT_IMPORTS = """
import atexit, sys
before = set(sys.modules)
atexit.register(lambda: print(*(name for name in sys.modules.keys() - before if "__file__" in vars(sys.modules[name]))))
from coterie.cli import main
main()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with process_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.mark.parametrize("command", ["status", "members"])
def test_a_request_imports_only_click_and_the_code_of_a_client(cluster: ProcessCluster, command: str) -> None:
    """Imports take most of a command's time, which `benchmarks.bursts --only commands` measures."""
    addr = cluster.nodes[1].mgmt_addr
    eventually(lambda: clusterctl("status", "--addr", addr).returncode == 0, "the cluster is healthy", within=WAIT)
    output = subprocess.check_output([sys.executable, "-c", PRINT_IMPORTS, command, "--addr", addr], text=True, timeout=WAIT)
    modules = output.splitlines()[-1].split()
    # Python's own list of its modules lacks some private ones.
    packages = {name.partition(".")[0] for name in modules if not name.startswith("_")}
    assert packages - sys.stdlib_module_names == {"click", "coterie"}
    assert not packages & {"asyncio", "multiprocessing"}
    ours = {name.split(".")[1] for name in modules if name.startswith("coterie.")}
    assert ours <= {"actors", "cli", "proto", "stored_paths", "transport"}
    assert {name.split(".")[2] for name in modules if name.startswith("coterie.actors.")} <= {"runtime"}


def test_every_command_works_on_a_healthy_cluster(cluster: ProcessCluster) -> None:
    addr = cluster.nodes[2].mgmt_addr
    published = clusterctl("publish", "orders", "42", "--addr", addr, "--message-id", "once")
    assert (published.returncode, json.loads(published.stdout)["seq"]) == (0, 1), published
    again = clusterctl("publish", "orders", "42", "--addr", addr, "--message-id", "once")
    assert json.loads(again.stdout) == json.loads(published.stdout), "published once"
    over_grpc = clusterctl("publish", "orders", "43", "--addr", grpc_addr(addr), "--mgmt-proto", "grpc")
    assert (over_grpc.returncode, json.loads(over_grpc.stdout)["seq"]) == (0, 2), over_grpc

    def delivered() -> bool:
        topics = json.loads(clusterctl("topics", "--addr", addr).stdout)["Topics"]
        return bool(topics) and (topics[0]["Topic"], topics[0]["Seq"], topics[0]["Lag"]) == ("orders", 2, {"n1": 0, "n2": 0, "n3": 0})

    eventually(delivered, "all nodes have handled both records", within=WAIT)
    assert clusterctl("probe", "ready", "--addr", addr).returncode == 0
    for node in cluster.nodes:  # each node joins again, through each node
        for asked in cluster.nodes:
            repeated = clusterctl("join", "--id", node.name, "--raft-addr", node.raft_addr, "--addr", asked.mgmt_addr)
            assert (repeated.returncode, json.loads(repeated.stdout)) == (0, {"accepted": True}), repeated
    watched = clusterctl("members", "--addr", addr, "--watch=50ms", "--count", "2")
    assert [len(json.loads(line)["Members"]) for line in watched.stdout.splitlines()] == [3, 3]


def grpc_addr(addr: str) -> str:
    host, _, port = addr.rpartition(":")
    return f"{host}:{int(port) + 1}"


def ask(command: str, addrs: str) -> tuple[int, dict[str, Any] | None]:
    ran = clusterctl(command, "--addr", addrs, "--timeout", "5s")
    return ran.returncode, json.loads(ran.stdout) if ran.stdout else None


@pytest.mark.long
def test_clusterctl_never_reports_a_healthy_cluster_after_the_leader_died(cluster: ProcessCluster) -> None:
    """Neither before the election, nor while gossip lists the dead leader as alive."""
    old = cluster.leader()
    left = cluster.others(old)
    old.kill()
    codes = []

    def failed() -> bool:
        for node in left:
            code, document = ask("status", node.mgmt_addr)
            codes.append((code, document))
        return any(row["ID"] == old.name and row["State"] == "failed" for row in (codes[-1][1] or {}).get("Members", ()))

    eventually(failed, "gossip reports it as failed", within=WAIT)
    assert [document for code, document in codes if code == 0] == []
    assert any((document or {}).get("LeaderID") in {node.name for node in left} for _, document in codes)
    old.start()
    for node in cluster.nodes:
        eventually(lambda node=node: ask("status", node.mgmt_addr)[0] == 0, f"{node.name} reports a healthy cluster again", within=WAIT)


@pytest.mark.long
def test_exit_codes_and_rows_show_each_node_that_dies(cluster: ProcessCluster) -> None:
    """This must be the module's last test: it kills the cluster."""
    leader = cluster.leader()
    one, other = cluster.others(leader)
    addrs = ",".join(node.mgmt_addr for node in (one, leader, other))
    names = [node.name for node in cluster.nodes]
    for command in ("status", "members", "topics"):
        assert ask(command, addrs)[0] == 0, command
    with contextlib.closing(_Listening(leader.mgmt_addr)) as events:
        one.kill()
        for command in ("status", "members", "topics"):
            eventually(lambda command=command: ask(command, addrs)[0] == 1, f"{command} reports a degraded cluster", within=WAIT)
        assert [row["ID"] for row in (ask("members", addrs)[1] or {})["Members"]] == names
        failed = events.program.wait_line(lambda line: '"MemberFailed"' in line, WAIT)
        assert json.loads(failed)["memberId"] == one.name
    other.kill()
    for command in ("status", "members", "topics"):
        eventually(lambda command=command: ask(command, addrs)[0] == 2, f"{command} reports the lost quorum", within=WAIT)
    document = ask("members", addrs)[1] or {}
    assert [row["ID"] for row in document["Members"]] == names
    assert document["Healthy"] is False
    leader.kill()
    ran = clusterctl("status", "--addr", addrs)
    assert (ran.returncode, ran.stdout) == (2, "")
    assert re.fullmatch(
        r"coterie: (?:[\d.:]+ cannot be reached: [^\n;]+; check that a node is running at this address(?:; )?){3}\n", ran.stderr
    ), ran.stderr


class _Listening:
    """`coterie events`, ready when it listens."""

    def __init__(self, addr: str) -> None:
        self.program = Program(CLUSTERCTL, "events", "--addr", addr, "--output", "json")
        self.program.wait_line("listening to", WAIT)

    def close(self) -> None:
        self.program.kill()
