"""A node checks its files by itself, and its status shows when it last did."""

from __future__ import annotations

import time

from coterie import Cluster, Config
from coterie.node.maintenance.check import inspect
from tests.support.http import fetch
from tests.support.processes.commands import clusterctl
from tests.support.waiting import eventually


def test_the_status_shows_the_last_check_also_after_a_restart(tmp_path):
    ports = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    settings = {"node_id": "n1", "data_dir": str(tmp_path / "data"), "bootstrap": True, **ports}
    began = time.time()
    with Cluster(Config(**settings, check_interval=0.2)) as node:
        first = eventually(lambda: node.status().last_checks.get("n1"), within=60)
        assert began < first < time.time()
        eventually(lambda: node.status().last_checks["n1"] > first, within=60)
    with Cluster(Config(**settings, check_interval=0)) as node:
        assert node.status().last_checks["n1"] >= first
        address = node.ref.addresses()["http"]
        assert "files last checked: n1 at" in clusterctl("status", "--addr", address, "--output", "table").stdout
        metric = 'coterie_storage_last_check_timestamp_seconds{store="buffer"} 1.'
        eventually(lambda: metric in fetch(f"http://{address}/metrics")[1])
    eventually(lambda: not (tmp_path / "data" / "running").exists())
    assert inspect(tmp_path / "data").findings == []
