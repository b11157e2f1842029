"""Broadcasts while a node of version 0.2.0 runs."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from coterie import Cluster, CoterieError, VersionMismatch
from coterie.testing import LocalCluster
from tests.support.processes.programs import running
from tests.support.releases import WITH_TASKS, checkout
from tests.support.waiting import eventually

pytestmark = pytest.mark.long
WAIT = 90


def refusal(cluster: Cluster) -> str:
    try:
        cluster.broadcast("probe", 1)
    except CoterieError as error:
        return f"{type(error).__name__}: {error}"
    return ""


def test_broadcasts_name_the_old_nodes_and_work_once_they_are_gone(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    old = checkout(WITH_TASKS, tmp_path_factory.mktemp("old"))
    ports = [argument for name in ("raft-addr", "mem-bind", "mgmt-addr", "grpc-addr") for argument in (f"--{name}", "127.0.0.1:0")]
    with LocalCluster(1) as nodes, nodes.listen("room") as earlier:
        new = nodes["n1"]
        command = ("-m", "coterie.cli", "run", "--id", "elder", "--data", "data", "--join", new.ref.addresses()["gossip"], *ports)
        with running(tmp_path, sys.executable, *command, PYTHONPATH=str(old)):
            expected = "VersionMismatch: some nodes run a version without broadcasts; upgrade elder"
            eventually(lambda: refusal(new) == expected, within=WAIT)
            with pytest.raises(VersionMismatch, match="upgrade elder"):
                new.listen("other")
            eventually((tmp_path / "data" / "node.sock").exists)
            with Cluster(data_dir=tmp_path / "data", worker=False) as guest:
                assert refusal(guest) == expected
                with pytest.raises(VersionMismatch, match="upgrade elder"):
                    guest.listen("other")
        eventually(lambda: not refusal(new), within=WAIT)
        new.broadcast("room", "upgraded")
        assert earlier.get(WAIT) == "upgraded"
