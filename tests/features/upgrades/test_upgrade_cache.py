"""The cache while a node of version 0.2.0 follows, and while it leads."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from coterie import Cluster, CoterieError, VersionMismatch
from tests.support.calm_cluster import WAIT, calm
from tests.support.processes.commands import clusterctl
from tests.support.processes.programs import running
from tests.support.releases import WITH_TASKS, checkout
from tests.support.waiting import eventually

pytestmark = pytest.mark.long
REFUSAL = "VersionMismatch: some nodes run a version without the cache; upgrade elder"


def outcome(cluster: Cluster) -> object:
    try:
        return cluster.cache("c").get("a", timeout=WAIT)
    except CoterieError as error:
        return f"{type(error).__name__}: {error}"


def test_the_cache_names_the_old_nodes_and_begins_empty_after_them(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    old = checkout(WITH_TASKS, tmp_path_factory.mktemp("old"))
    ports = [argument for name in ("raft-addr", "mem-bind", "mgmt-addr", "grpc-addr") for argument in (f"--{name}", "127.0.0.1:0")]
    with calm(1) as nodes:
        new = nodes["n1"]
        new.cache("c").put("a", "old")
        command = ("-m", "coterie.cli", "run", "--id", "elder", "--data", "data", "--join", new.ref.addresses()["gossip"], *ports)
        with running(tmp_path, sys.executable, *command, PYTHONPATH=str(old)) as process:
            eventually(lambda: outcome(new) == REFUSAL, within=WAIT)
            eventually((tmp_path / "data" / "node.sock").exists)
            with Cluster(data_dir=tmp_path / "data", worker=False) as guest:
                assert outcome(guest) == REFUSAL
            new.join("elder", next(member.raft_addr for member in new.status().members if member.id == "elder"))
            new.transfer("elder")
            eventually(lambda: new.status().answered_by == "elder" and outcome(new) == REFUSAL, within=WAIT)
            with pytest.raises(VersionMismatch, match="upgrade elder"):
                new.cache("c").delete("a")
            where = ("--addr", new.ref.addresses()["http"])
            shown = clusterctl("cache", *where)
            assert (shown.returncode, shown.stderr.split()[-2:]) == (1, ["upgrade", "elder"])
            assert clusterctl("transfer", "n1", *where).returncode == 0
            new.leave("elder")
            process.terminate()
            process.wait(WAIT)
        eventually(lambda: outcome(new) != REFUSAL, within=WAIT)
        assert (outcome(new), new.cache("c").incr("a")) == (None, 1)
