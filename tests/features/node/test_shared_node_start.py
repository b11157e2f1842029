"""Processes start a shared node or find the one of `coterie run`, and the node refuses strangers."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import httpx
import pytest

from coterie import (
    Cluster,
    ClusterSupervisor,
    Config,
    ConfigError,
    Status,
    StorageError,
    Unreachable,
)
from coterie.node.process.server import ServiceServer
from coterie.sdk.link.asking import ask_node
from tests.support.processes.nodes import node_of
from tests.support.processes.services import ANY, Service, clusterctl, clusterctl_run, running_node
from tests.support.waiting import eventually


def test_a_node_starts_although_python_prints_something_first(directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text("print('welcome')\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with Cluster(node_id="n1", bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=directory) as cluster:
        assert cluster.publish("t", b"x").seq == 1


def test_the_process_list_shows_the_name_of_a_node(directory: Path, services: Callable[..., Service]) -> None:
    services()("cluster.start() and 0")
    command = Path(f"/proc/{running_node(directory)}/cmdline").read_text()
    assert "'coterie node n1'" in command[:200]


def test_other_settings_are_accepted_but_not_another_node_id(directory: Path, services: Callable[..., Service]) -> None:
    services()("cluster.start() and 0")
    with (
        pytest.raises(ConfigError, match="node_id='n2': node 'n1' serves this data_dir"),
        Cluster(Config(node_id="n2", data_dir=str(directory))),
    ):
        pass
    assert services(max_payload=1000)("cluster.publish('t', b'1').seq") == 1


def test_a_data_directory_may_have_a_path_that_is_too_long_for_a_socket(services: Callable[..., Service], tmp_path: Path) -> None:
    worker = services(data_dir=str(tmp_path / ("long" * 50)))
    assert worker("cluster.publish('t', b'1').seq") == 1
    worker("cluster.stop()")


def test_a_node_that_cannot_start_gives_the_reason(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(Config(node_id="n1", data_dir=str(directory)))
    monkeypatch.setattr(sys, "executable", "/bin/false")
    with pytest.raises(StorageError, match="the node's process ended during its start"):
        cluster.start()
    monkeypatch.setattr(sys, "executable", "/no/python")
    with pytest.raises(StorageError, match="'/no/python' can't start a process for the node: No such file or directory"):
        cluster.start()
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.raises(ConfigError, match="a frozen application can't start another process"):
        cluster.start()


IMPOSTOR = """
import os, socket, sys
sock = socket.socket(socket.AF_UNIX)
sock.bind(sys.argv[1])
os.setuid(65534)
sock.listen()
print("listens", flush=True)
print(len(sock.accept()[0].recv(100)), flush=True)
"""


@pytest.mark.skipif(os.getuid() != 0, reason="only root can act as another user")
def test_a_process_of_another_user_gets_no_settings(directory: Path) -> None:
    directory.mkdir()
    command = [sys.executable, "-c", IMPOSTOR, str(directory / "node.sock")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as impostor:
        assert impostor.stdout is not None and impostor.stdout.readline() == "listens\n"
        with pytest.raises(StorageError, match="a process of another user serves this directory"):
            Cluster(Config(node_id="n1", data_dir=str(directory))).start()
        assert impostor.stdout.readline() == "0\n"
    (directory / "node.sock").unlink()


def test_garbage_on_the_socket_only_ends_that_connection(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("cluster.start() and 0")
    for garbage in (
        b"GET / HTTP/1.1\r\n\r\n",
        b"\xc6\xff\xff\xff\xff",
        b"\0\0\0\x06\x93\x00\x01\xc7\x00\x01",
        b"\0\0\0\x04\x93\x09\x01\x02",
    ):
        with socket.socket(socket.AF_UNIX) as sock:
            sock.connect(str(directory / "node.sock"))
            sock.sendall(garbage)
            sock.settimeout(60)
            with contextlib.suppress(ConnectionResetError):
                assert sock.recv(100) == b""
    address = worker("cluster.ref.addresses()['http']")

    def counted() -> bool:
        return 'coterie_refused_connections_total{reason="garbage"} 4.0' in httpx.get(f"http://{address}/metrics", timeout=60).text

    eventually(counted)
    assert worker("cluster.publish('t', b'1').seq") == 1


def test_a_node_accepts_processes_again_after_the_system_has_refused_a_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example because a container has reached its `pids.max`."""
    config = Config(node_id="n1", data_dir=str(tmp_path / "n1"), raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, isolation="thread")
    node = ClusterSupervisor.start(config)
    server, start = ServiceServer.start(config, node, linger=600.0), threading.Thread.start
    refused = {"n1/process-1-writer", "n1/process-2"}

    def limited(thread: threading.Thread) -> None:
        if thread.name in refused:
            refused.remove(thread.name)
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", limited)
    try:
        for _ in range(2):
            with pytest.raises(Unreachable, match="has ended"):
                ask_node(tmp_path / "n1", Status(), timeout=60)
        assert ask_node(tmp_path / "n1", Status(), timeout=60).answered_by == "n1"
        eventually(lambda: "n1/process-2-writer" not in {thread.name for thread in threading.enumerate()})
    finally:
        server.stop()
        node.stop()


def test_clusterctl_finds_the_node_by_its_directory_and_restarts_it(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("cluster.start() and 0")
    node = running_node(directory)
    assert '"n1"' in clusterctl("status", "--data", str(directory), "--output", "json")
    clusterctl("restart", "--data", str(directory))
    assert worker("cluster.publish('t', b'x', message_id='a', timeout=60).seq") == 1
    assert node_of(directory) not in (0, node)


def test_a_node_of_clusterctl_run_is_shared_and_stays(directory: Path, services: Callable[..., Service]) -> None:
    with clusterctl_run(directory) as node:
        worker = services()
        assert worker("cluster.write('who')") == str(worker.process.pid).encode()
        worker("cluster.stop()")
        assert node_of(directory) == node


def test_clusterctl_run_replaces_the_node_of_a_service(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    assert worker("cluster.publish('t', b'1').seq") == 1
    with clusterctl_run(directory) as node:
        assert worker("cluster.publish('t', b'2', message_id='a', timeout=60).seq") == 2
        assert node_of(directory) == node


@pytest.mark.long
def test_a_forked_child_waits_for_the_next_node_of_clusterctl_run(directory: Path, services: Callable[..., Service]) -> None:
    parent = services()
    with clusterctl_run(directory):
        parent("cluster.start() and 0")
    parent.post("in_child(lambda: cluster.publish('t', b'1', timeout=60).seq)")
    time.sleep(0.5)  # the child must not start a node itself
    with clusterctl_run(directory) as node:
        assert parent.answer() == 1
        assert node_of(directory) == node
