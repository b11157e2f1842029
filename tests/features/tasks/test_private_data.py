"""The data of tasks stays away from the role read, later backups and other local users."""

from __future__ import annotations

import contextlib
import os
import re
import socket
import subprocess
import sys
from functools import partial

import grpc
import httpx
import pytest
from click.testing import CliRunner

from coterie import Cluster, current_run
from coterie.actors.management.access import Access
from coterie.actors.management.service import ClusterService
from coterie.cli import commands
from coterie.state import actor as state_actor
from coterie.testing import LocalCluster
from coterie.transport.addresses import parse_address
from coterie.transport.http_server import HttpServer
from coterie.transport.tokens import TokenFile, line_of
from tests.support.http import fetch
from tests.support.management_world import node_app
from tests.support.processes.services import ALONE
from tests.support.waiting import PATIENT, eventually

NOBODY = 65534


def ctl(*arguments):
    result = CliRunner().invoke(commands, list(map(str, arguments)))
    assert result.exit_code == 0, result.output


def use_and_delete(cluster):
    reset = cluster.task(name="reset", keep=0)(lambda password: None)
    kept = reset.using(id="kept", delay="1h").enqueue("STILL-NEEDED")
    reset.using(id="deleted", delay="1h").enqueue("GONE-DELETED")
    reset.enqueue("GONE-SUCCEEDED")
    cluster.map("m").put("k", "GONE-KEY")
    cluster.map("m").delete("k")
    eventually(lambda: cluster.status().tasks[0].succeeded == 1)
    ctl("tasks", "delete", "deleted", "--addr", cluster.ref.addresses()["http"])
    return kept


def test_a_backup_lacks_what_was_deleted_and_restores_the_rest(tmp_path, forked_nodes):
    with Cluster(data_dir=tmp_path / "a", **ALONE) as cluster:
        use_and_delete(cluster)
        ctl("backup", tmp_path / "backup", "--addr", cluster.ref.addresses()["http"])
    content = (tmp_path / "backup").read_bytes()
    assert b"STILL-NEEDED" in content and b"GONE-" not in content
    ctl("restore", tmp_path / "backup", tmp_path / "b", "--id", "n1", "--raft-addr", "127.0.0.1:1")
    with Cluster(data_dir=tmp_path / "b", **ALONE) as cluster:
        assert cluster.task_result("kept").status() == "delayed"
        cluster.map("m").put("k", "new")
        assert cluster.map("m").get("k") == "new"


def test_a_backup_of_a_stopped_node_lacks_what_was_deleted_long_before(tmp_path, monkeypatch):
    monkeypatch.setattr(state_actor, "SNAPSHOT_AGE", 0.05)
    with Cluster(data_dir=tmp_path / "a", isolation="thread", **ALONE) as cluster:
        use_and_delete(cluster)
        state = cluster.ref.state.actor
        eventually(lambda: state._snapshots.index == state.core.progress.applied, "the time for a snapshot has passed")
    ctl("backup", tmp_path / "a", tmp_path / "backup")
    content = (tmp_path / "backup").read_bytes()
    assert b"STILL-NEEDED" in content and b"GONE-" not in content


def test_no_route_of_the_role_read_shows_the_data_of_a_task_or_a_key(tmp_path):
    (tmp_path / "auth").write_text(line_of("read", "reader") + "\n" + line_of("operate", "operator"))
    with LocalCluster(1, **PATIENT) as cluster:
        node = cluster["n1"]
        node.before_enqueue(lambda headers: headers.update(tenant="SECRET-header"))

        @node.task(retries=0)
        def charge(card: str, ending: str) -> str:
            current_run().report(1, 2, "SECRET-progress")
            if ending == "failed":
                raise ValueError("SECRET-error")
            current_run().stopping.wait(300 if ending == "running" else 0)
            return "SECRET-result"

        tasks = {ending: charge.using(id=ending).enqueue("SECRET-argument", ending) for ending in ("failed", "running", "succeeded")}
        eventually(lambda: all(task.status() == ending for ending, task in tasks.items()) and tasks["running"].progress())
        ask = partial(node.ref.ask, block=False)
        app = node_app(ClusterService(ask, ask, metrics=node.ref.metrics.text), access=Access(TokenFile(str(tmp_path / "auth"))))
        node.cache("sessions").put("SECRET-key", "SECRET-value")
        node.store("results").put("SECRET-stored", "SECRET-value")
        with (
            contextlib.closing(HttpServer("127.0.0.1:0", app)) as server,
            node.lock("cache/sessions/:1:SECRET-lock"),
            node.listen("SECRET-group"),
        ):

            def seen(token):
                paths = [
                    "status",
                    "metrics",
                    "events?follow=false",
                    "raft",
                    "maps",
                    "locks",
                    "tasks",
                    *(f"task?id={each}" for each in tasks),
                ]
                with httpx.Client(headers={"authorization": f"Bearer {token}"}, timeout=60, trust_env=False) as client:
                    texts = [client.get(f"http://127.0.0.1:{server.port}/{path}").raise_for_status().text for path in paths]
                return set(re.findall(r"SECRET-(\w+)", " ".join(texts)))

            assert seen("operator") == {"argument", "result", "error", "header", "progress", "lock"}
            assert seen("reader") == set()
        tasks["running"].cancel()


def connect_as(user, address):
    """Return a connection whose socket belongs to `user`."""
    os.seteuid(user)
    try:
        sock = socket.socket()
    finally:
        os.seteuid(0)
    sock.settimeout(30)
    sock.connect(parse_address(address))
    return sock


GRPC_STATUS = """
import grpc, os, sys
channel = grpc.insecure_channel(sys.argv[1], [("grpc.enable_http_proxy", 0)])
os.setuid(int(sys.argv[2]))
print(channel.unary_unary("/cluster.v1.Management/GetStatus").future(b"", timeout=30).code())
"""


@pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="only root can call as another user")
def test_the_node_for_development_serves_only_its_user(tmp_path, monkeypatch, forked_nodes):
    monkeypatch.chdir(tmp_path)
    with Cluster.from_env(request_timeout=60) as cluster:
        addresses = cluster.ref.addresses()
        for path, allowed in (("/backup", False), ("/task?id=a", False), ("/status", False), ("/readyz", True)):
            with connect_as(NOBODY, addresses["http"]) as sock:
                sock.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())
                assert (b" 403 " not in sock.recv(100)) is allowed, path
        assert fetch(f"http://{addresses['http']}/status")[0] == 200
        for user, code in ((NOBODY, grpc.StatusCode.PERMISSION_DENIED), (0, grpc.StatusCode.OK)):
            output = subprocess.check_output([sys.executable, "-c", GRPC_STATUS, addresses["grpc"], str(user)], text=True)
            assert output.strip() == str(code)
        with connect_as(NOBODY, addresses["raft"]) as sock:
            assert sock.recv(1) == b""
        eventually(lambda: cluster.status().dropped.get("raft: server: calls of other users") == 1)
