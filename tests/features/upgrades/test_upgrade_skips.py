"""A skip that names its message, while a node of version 0.8.0 runs."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest

from coterie import Cluster, ClusterActor, Config, VersionMismatch
from tests.support.ports import free_address
from tests.support.processes.commands import clusterctl
from tests.support.processes.programs import running
from tests.support.releases import checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(200)]
WAIT = 60
PORTS = dict.fromkeys(("mem_bind", "grpc_addr"), "127.0.0.1:0")
OLD_HOST = f"""
import signal, sys
from coterie import Cluster, Config

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
addresses = dict(zip(("seeds_csv", "raft_addr", "mgmt_addr"), sys.argv[1:]))
with Cluster(Config(node_id="elder", data_dir="data", auto_join=True, **addresses, **{PORTS})):
    signal.pause()
"""


class Account(ClusterActor[int]):
    def bill(self) -> None:
        self.node.step("charge", int, 100)
        raise ConnectionError("the mail server refuses")


def test_no_node_ignores_the_id_of_a_message(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    old = checkout("1fee51b4", tmp_path_factory.mktemp("old"))
    elder = free_address()
    addresses = {"raft_addr": free_address(), "mgmt_addr": free_address(), **PORTS}
    with Cluster(Config(node_id="n1", bootstrap=True, data_dir=tmp_path / "n1", auto_join=True, request_timeout=WAIT, **addresses)) as node:
        program = (sys.executable, "-c", OLD_HOST, node.ref.addresses()["gossip"], free_address(), elder)
        with running(tmp_path, *program, PYTHONPATH=str(old)) as process:
            assert clusterctl("probe", "ready", "--wait", f"{WAIT}s", "--addr", elder).returncode == 0
            node.register(Account, name="account", each="key", retries=10, backoff=600)
            operator = node.actor_operator("account")
            node.actor_named("account", Account, key="ada").tell(Account.bill)
            eventually(lambda: operator.show(key="ada").get("finishedSteps") == ["charge"], within=WAIT)
            message = operator.show(key="ada")["messages"][0]["id"]
            with pytest.raises(VersionMismatch, match="elder"):
                operator.skip(key="ada", message=message)
            refused = clusterctl("actors", "skip", "account", "--key", "ada", "--message", message, "--addr", elder)
            assert (refused.returncode, "older than 0.9.0" in refused.stderr) == (1, True)
            assert operator.skip(key="ada") == {"skipped": "letter", "method": "bill", "finishedSteps": None}
            process.send_signal(signal.SIGTERM)
            assert process.wait(WAIT) == 0
