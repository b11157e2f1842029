"""A node keeps its state in memory only if its user has chosen that."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from coterie import AsyncCluster, Cluster, ClusterSupervisor, Config, ConfigError
from tests.support.processes.commands import clusterctl
from tests.support.processes.services import ALONE, ALONE_ON_DISK, ANY

REMEDIES = r"data_dir='': .* set data_dir \(--data, COTERIE_DATA\) .* in_memory=True \(--in-memory"
FLAGS = ("--id", "n1", "--bootstrap", "--raft-addr", ANY, "--mem-bind", ANY, "--mgmt-addr", ANY)


async def start_async(**settings: object) -> None:
    async with AsyncCluster(**settings):
        pass


@pytest.mark.parametrize("more", [{}, {"data_dir": ""}, {"worker": False}, {"isolation": "thread"}], ids=str)
def test_a_node_without_a_directory_refuses_to_start(more: dict[str, object]) -> None:
    settings = ALONE_ON_DISK | more
    with pytest.raises(ConfigError, match=REMEDIES), Cluster(**settings):
        pass
    with pytest.raises(ConfigError, match=REMEDIES), Cluster.from_env(**settings):
        pass
    with pytest.raises(ConfigError, match=REMEDIES):
        asyncio.run(start_async(**settings))
    with pytest.raises(ConfigError, match=REMEDIES):
        ClusterSupervisor.start(Config(**settings)).stop()


@pytest.mark.parametrize("more", [(), ("--data", "")], ids=["no flag", "an empty flag"])
def test_the_command_refuses_too(more: tuple[str, ...]) -> None:
    ran = clusterctl("run", *FLAGS, *more)
    assert ran.returncode == 2
    assert "--data" in ran.stderr and "--in-memory" in ran.stderr


def test_a_variable_can_choose_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_IN_MEMORY", "true")
    with Cluster.from_env(**ALONE_ON_DISK, request_timeout=60) as cluster:
        cluster.map("balances").put("ada", 500)
        assert cluster.map("balances").get("ada") == 500


def test_a_directory_keeps_the_data_despite_in_memory(tmp_path: Path) -> None:
    settings = ALONE | {"data_dir": tmp_path, "isolation": "thread", "request_timeout": 60}
    with Cluster(**settings) as cluster:
        cluster.map("balances").put("ada", 500)
    with Cluster(**settings) as cluster:
        assert cluster.map("balances").get("ada") == 500
