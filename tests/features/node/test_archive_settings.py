"""A service learns why its node founds a cluster or waits, and never sees the archive's key."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from coterie import Cluster, NoQuorum
from coterie.cli.run import configuration
from coterie.testing import LocalCluster, in_memory
from tests.support.http import fetch
from tests.support.ports import free_entry
from tests.support.processes.commands import clusterctl
from tests.support.processes.nodes import node_of
from tests.support.waiting import TIMEOUT, eventually

KEY = "sesame-" * 5
FOUNDS = "founds a new, empty cluster"
# This service configures no logging. It ends when its node's process has logged the marker, and so all that came before.
SERVICE = f"""
import logging, threading
from coterie import Cluster, ClusterActor

class Counter(ClusterActor[int]):
    def add(self) -> None: ...

marked = threading.Event()
logging.getLogger("coterie.n1.audit").addFilter(lambda record: marked.set())
with Cluster.from_env(node_id="n1", request_timeout={TIMEOUT}) as cluster:
    cluster.register(Counter, name="counter")
    cluster.actor_operator("counter").pause()
    assert marked.wait({TIMEOUT})
"""


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    (tmp_path / "archive").mkdir()
    return tmp_path / "archive"


@pytest.fixture
def one_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Set the variables of one host, and return its data directory."""
    monkeypatch.setenv("COTERIE_HOSTS", free_entry())
    monkeypatch.setenv("COTERIE_DATA", str(tmp_path / "data"))
    return tmp_path / "data"


def log_of_service(directory: Path) -> str:
    ran = subprocess.run([sys.executable, "-c", SERVICE], cwd=directory, capture_output=True, text=True, timeout=4 * TIMEOUT, check=False)
    assert ran.returncode == 0, ran.stderr
    return ran.stderr


def test_only_the_first_start_without_an_archive_logs_a_founding(one_host: Path, tmp_path: Path) -> None:
    assert log_of_service(tmp_path).count(FOUNDS) == 1
    assert FOUNDS not in log_of_service(tmp_path)


def test_a_founding_with_an_archive_is_quiet(one_host: Path, archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_ARCHIVE", archive.as_uri())
    assert FOUNDS not in log_of_service(tmp_path)


def test_a_founding_for_development_is_quiet(tmp_path: Path) -> None:
    assert FOUNDS not in log_of_service(tmp_path)


def test_a_node_with_bootstrap_logs_its_founding_below_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "coterie")
    with LocalCluster(1, directory=tmp_path):
        assert eventually(lambda: [record.levelname for record in caplog.records if FOUNDS in record.getMessage()]) == ["INFO"]


def test_a_service_learns_why_its_node_waits(one_host: Path, archive: Path, caplog: pytest.LogCaptureFixture) -> None:
    (archive / "20260101T000000Z-00000000-000000").mkdir()
    command = f"coterie restore {archive.as_uri()} {one_host}"
    with Cluster.from_env(archive=archive.as_uri()) as cluster:
        eventually(lambda: command in caplog.text, "the service's log names the command")
        warnings = cluster.status().warnings
        assert [text for text in warnings if command in text]
        probed = clusterctl("probe", "ready")
        assert probed.returncode == 1
        assert command in probed.stdout + probed.stderr
        with pytest.raises(NoQuorum, match=re.escape(command)):
            cluster.publish("orders", b"1", timeout=1)
    assert caplog.text.count(command) == 1


def test_the_key_appears_nowhere(one_host: Path, archive: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG", "coterie")
    monkeypatch.setenv("COTERIE_ARCHIVE", archive.as_uri())
    monkeypatch.setenv("COTERIE_ARCHIVE_KEY", KEY)
    with Cluster.from_env() as cluster:
        eventually(lambda: (shown := cluster.status().archive) and shown.base_at)
        monkeypatch.setenv("COTERIE_ARCHIVE_KEY", KEY + "other")
        with Cluster.from_env():
            eventually(lambda: "runs with another configuration than this process: archive_key" in caplog.text)
        process = Path(f"/proc/{node_of(one_host)}")
        address = cluster.ref.addresses()["http"]
        shown = [
            caplog.text,
            repr(cluster.config),
            clusterctl("status").stdout,
            fetch(f"http://{address}/metrics")[1],
            *(os.fsdecode(path.read_bytes()) for path in (process / "cmdline", process / "environ", one_host / "node.log")),
        ]
    monkeypatch.setenv("COTERIE_ARCHIVE_KEY", "sesame")
    refused = clusterctl("run")
    assert "COTERIE_ARCHIVE_KEY" in refused.stderr
    assert not [text for text in (*shown, refused.stderr) if "sesame" in text]


def test_the_command_has_flags_for_all_but_the_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_ARCHIVE_KEY", KEY)
    config = configuration({"id": "n1", "data": tmp_path, "archive": "file:///mnt/a", "archive_interval": "5s", "archive_keep": "1d"})
    assert (config.archive, config.archive_key, config.archive_interval, config.archive_keep) == ("file:///mnt/a", KEY, 5, 86400)
    flags = {word for word in clusterctl("run", "--help").stdout.split() if word.startswith("--archive")}
    assert flags == {"--archive", "--archive-interval", "--archive-keep"}


def test_the_helpers_for_tests_ignore_the_archive(one_host: Path, archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_ARCHIVE", archive.as_uri())
    cluster = Cluster.from_env()
    with in_memory(cluster), cluster, LocalCluster(1, directory=tmp_path / "local") as local:
        for node in (cluster, local.leader):
            node.publish("orders", b"1")
            assert node.status().archive is None
    assert list(archive.iterdir()) == []
