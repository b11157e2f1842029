"""Nodes, workers and clients of the last unsupported release get a refusal that names their version and the remedy."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie import Cluster, CoterieError, InvalidRequest, VersionMismatch, __version__
from coterie.transport.secret import new_secret
from tests.features.upgrades import with_rows
from tests.features.upgrades.hosts import HOSTS, WAIT, Hosts
from tests.support.calm_cluster import calm
from tests.support.ports import free_entry
from tests.support.processes.commands import clusterctl
from tests.support.processes.nodes import Node
from tests.support.processes.programs import printed_in, running
from tests.support.releases import COMMITS, checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.integration, pytest.mark.timeout(400)]
OLD = "0.10.0"
REFUSAL = (
    f"runs coterie {OLD}, but {__version__} works only beside 0.11.0 or later; "
    "upgrade all nodes, workers and clients to 0.11.0 first, or stop them all and then upgrade"
)
WRITER = """
import coterie

with coterie.Cluster.from_env() as cluster:
    visits = cluster.map("visits", int)
    visits.put("count", visits.get("count", 0) + 1)
    print("count", visits.get("count"))
"""


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return checkout(COMMITS[OLD], tmp_path_factory.mktemp("old"))


def write(folder: Path, source: Path, **settings: str) -> tuple[int, str]:
    """Run `WRITER` in a version, and return its exit code and its output."""
    folder.mkdir(exist_ok=True)
    with running(folder, sys.executable, "-c", WRITER, PYTHONPATH=str(source), **settings) as process:
        return process.wait(WAIT), printed_in(folder)


@contextlib.contextmanager
def lone_node(home: Path, source: Path) -> Iterator[dict[str, dict[str, str]]]:
    """Run a node, and yield the settings of a worker and of a client."""
    client = {"COTERIE_HOSTS": free_entry(), "COTERIE_SECRET": new_secret()}
    worker = client | {"COTERIE_DATA": str(home / "data"), "COTERIE_ID": "n1", "COTERIE_BOOTSTRAP_EXPECT": "1"}
    with running(home, sys.executable, "-m", "coterie", "run", PYTHONPATH=str(source), **worker):
        assert clusterctl("probe", "ready", "--wait", f"{WAIT}s", "--data", str(home / "data")).returncode == 0
        yield {"worker": worker, "client": client}


def test_a_node_refuses_an_old_worker_and_an_old_client(tmp_path: Path, old: Path) -> None:
    with lone_node(tmp_path, Node.source) as settings:
        for role, named in (("worker", "the process "), ("client", "this client ")):
            code, output = write(tmp_path / role, old, **settings[role])
            last = output.strip().splitlines()[-1]
            assert code == 1 and "VersionMismatch" in last and named in last and REFUSAL in last, output
        assert REFUSAL in printed_in(tmp_path), "the node logs the refusal of the worker"
        assert "count 1" in write(tmp_path / "new", Node.source, **settings["worker"])[1]


def test_a_worker_a_client_and_the_command_refuse_an_old_node(tmp_path: Path, old: Path) -> None:
    with lone_node(tmp_path, old) as settings:
        for role in ("worker", "client"):
            code, output = write(tmp_path / role, Node.source, **settings[role])
            last = output.strip().splitlines()[-1]
            assert code == 1 and "VersionMismatch" in last and f"the node n1 {REFUSAL}" in last, output
        refused = clusterctl("actors", "skip", "cart", "--yes", "--data", str(tmp_path / "data"))
        assert refused.returncode == 1 and f"nothing was changed: the node n1 {REFUSAL}" in " ".join(refused.stderr.split())
        assert "count 1" in write(tmp_path / "old", old, **settings["worker"])[1]


def test_an_old_member_is_named_joins_no_quorum_and_keeps_the_cache_off(tmp_path: Path, old: Path) -> None:
    def cached() -> object:
        try:
            return new.cache("c").get("a", timeout=WAIT)
        except CoterieError as error:
            return error

    ports = [argument for name in ("raft-addr", "mem-bind", "mgmt-addr", "grpc-addr") for argument in (f"--{name}", "127.0.0.1:0")]
    with calm(1) as nodes:
        new = nodes["n1"]
        new.map("flags", int).put("a", 1)
        new.cache("c").put("a", "stale")
        command = ("-m", "coterie", "run", "--id", "elder", "--data", "data", "--join", new.ref.addresses()["gossip"], *ports)
        with running(tmp_path, sys.executable, *command, PYTHONPATH=str(old)) as process:
            eventually(lambda: f"the node elder {REFUSAL}" in new.status().warnings, within=WAIT)
            assert "old_version" in [record.code for record in new.status().warning_records]
            with pytest.raises(InvalidRequest, match=REFUSAL):
                new.join("elder", next(member.raft_addr for member in new.status().members if member.id == "elder"))
            eventually(lambda: isinstance(cached(), VersionMismatch), within=WAIT)
            shown = clusterctl("cache", "--addr", new.ref.addresses()["http"])
            assert (shown.returncode, shown.stderr.split()[-2:]) == (1, ["upgrade", "elder"])
            new.map("flags", int).put("a", 2)
            process.terminate()
            process.wait(WAIT)
        eventually(lambda: not any(REFUSAL in warning for warning in new.status().warnings), within=WAIT)
        eventually(lambda: cached() is None, "the cache begins empty", within=WAIT)


def test_a_node_that_skips_a_release_changes_nothing_until_all_are_upgraded(tmp_path: Path, old: Path) -> None:
    """The old nodes continue under either leader, and the status at each node names them."""

    def command(host: str, *words: str) -> subprocess.CompletedProcess[str]:
        return clusterctl(*words, "--data", str(tmp_path / host / "data"))

    def local(host: str) -> dict[str, str]:
        return {"COTERIE_HOSTS": hosts.entries, "COTERIE_SECRET": hosts.secret, "COTERIE_ID": host, "COTERIE_DATA": f"../{host}/data"}

    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack, with_rows)
        for host in HOSTS:
            hosts.launch(host, old)
        for host in HOSTS:
            hosts.wait_ready(host)
        assert command("a", "status", "--wait", f"{WAIT}s").returncode == 0
        assert "count 1" in write(tmp_path / "first", old, **local("b"))[1]
        hosts.deploy("a")
        for count, leader in enumerate(("b", "a"), 2):
            eventually(lambda leader=leader: command("a", "transfer", leader).returncode == 0, f"{leader} leads", within=WAIT)
            for host in ("a", "c"):
                eventually(lambda host=host: f"the node b {REFUSAL}. Too old as well: c" in command(host, "status").stdout, within=WAIT)
            refused = command("a", "map", "put", "visits", "count", "99", "--timeout", "10s")
            assert refused.returncode != 0 and "0.11.0" in refused.stderr, refused.stderr
            assert f"count {count}" in write(tmp_path / f"under-{leader}", old, **local("c"))[1]
        for host in HOSTS:
            hosts.stop(host)
        for host in HOSTS:
            hosts.launch(host, Node.source)
        for host in HOSTS:
            hosts.wait_ready(host)
        with Cluster(hosts=hosts.entries, secret=hosts.secret, request_timeout=WAIT) as client:
            assert client.map("visits", int).get("count") == 3
            eventually(lambda: not client.status().warnings, within=WAIT)
