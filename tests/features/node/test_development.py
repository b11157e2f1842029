"""`from_env` without variables: one node in the project's folder."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from http.client import HTTPException
from pathlib import Path

import pytest

from coterie import Cluster, StorageError, cli
from tests.support.ports import free_port
from tests.support.processes.commands import Program
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Return a function that creates a project's folder, and makes it the current one."""

    def enter(name="shop") -> Path:
        (tmp_path / name).mkdir(parents=True, exist_ok=True)
        monkeypatch.chdir(tmp_path / name)
        return tmp_path / name

    yield enter
    for directory in tmp_path.glob("*/.coterie"):
        if node := node_of(directory):
            os.kill(node, signal.SIGKILL)


def command(capsys, *arguments):
    with pytest.raises(SystemExit) as ended:
        cli.main(arguments)
    return ended.value.code, *capsys.readouterr()


def test_two_projects_have_their_own_nodes_and_the_command_finds_each(project, forked_nodes, capsys, caplog):
    folder = project("shop")
    with Cluster.from_env(request_timeout=60) as shop:
        project("blog")
        with Cluster.from_env(request_timeout=60) as blog:
            for name, cluster in (("shop", shop), ("blog", blog)):
                cluster.map("flags").put("name", name)
            for name in ("shop", "blog"):
                project(f"{name}/src/deep")
                code, out, _ = command(capsys, "map", "get", "flags", "name", "--timeout", "60")
                assert (code, json.loads(out)["value"]) == (0, name)
        page = f"http://{shop.ref.addresses()['http']}/"
        (line,) = [record for record in caplog.records if str(folder) in record.getMessage() and record.levelname == "WARNING"]
        assert line.getMessage().endswith(f"status page: {page}")
        assert b"<html" in DIRECT.open(page, timeout=60).read()
    assert (folder / ".coterie/.gitignore").read_text() == "*\n"
    code, _, error = command(capsys, "status")
    assert code == 2 and "blog/.coterie is not running" in error
    assert command(capsys, "check", str(folder / ".coterie"))[0] == 0


def test_the_node_keeps_its_data_and_those_of_its_ports_that_are_free(project, forked_nodes):
    directory = project() / ".coterie"
    with Cluster.from_env(request_timeout=60) as cluster:
        cluster.map("flags").put("a", 1)
        first = cluster.ref.addresses()
    ports = json.loads((directory / "ports.json").read_text())
    assert {name: f"127.0.0.1:{port}" for name, port in ports.items()} == first
    # Other tests may take a port that the system chose, so continue with reserved ones.
    ports = {name: free_port() for name in ("raft", "gossip", "mgmt", "grpc")}
    (directory / "ports.json").write_text(json.dumps(ports))
    with socket.create_server(("127.0.0.1", ports["raft"])), cluster:
        kept = {name for name, port in ports.items() if cluster.ref.addresses()[name] == f"127.0.0.1:{port}"}
        assert kept == {"gossip", "mgmt", "grpc"}
        assert cluster.map("flags").get("a") == 1


# The node would end at once after each stop, and 10 ms after each kill.
CLUSTER = "from coterie import {0}\ncluster = {0}.from_env(linger=0.01, request_timeout=60)\nVERSION = 'first'\n"
UVICORN = """
import contextlib
from fastapi import FastAPI

@contextlib.asynccontextmanager
async def lifespan(app):
    async with cluster:
        yield

app = FastAPI(lifespan=lifespan)

@app.get("/")
async def index():
    return [VERSION, (await cluster.publish("visits", 1)).seq]
"""
FLASK = """
from flask import Flask
app = Flask(__name__)

@app.get("/")
def index():
    return [VERSION, cluster.publish("visits", 1).seq]
"""
DJANGO = """
from django.http import JsonResponse
from django.urls import path
SECRET_KEY, DEBUG, ROOT_URLCONF = "test", True, "shop"
urlpatterns = [path("", lambda request: JsonResponse([VERSION, cluster.publish("visits", 1).seq], safe=False))]
"""
SERVERS = {
    "uvicorn": (CLUSTER.format("AsyncCluster") + UVICORN, "uvicorn shop:app --reload --port {}"),
    "flask": (CLUSTER.format("Cluster") + FLASK, "flask --app shop run --reload --port {}"),
    "gunicorn": (CLUSTER.format("Cluster") + FLASK, "gunicorn shop:app --reload --bind 127.0.0.1:{}"),
    "django": (CLUSTER.format("Cluster") + DJANGO, "django runserver --settings shop {}"),
}


@pytest.mark.parametrize("name", ["uvicorn", *(pytest.param(name, marks=pytest.mark.long) for name in ("flask", "gunicorn", "django"))])
def test_a_reload_keeps_the_node_and_the_end_of_the_server_ends_it(project, name, monkeypatch):
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    folder, port, (source, arguments) = project(), free_port(), SERVERS[name]
    (folder / "shop.py").write_text(source)

    def visit():
        try:
            return json.load(DIRECT.open(f"http://127.0.0.1:{port}/", timeout=60))
        except OSError, HTTPException:  # a reload may cut an answer off
            return ["", 0]

    def reloaded():
        if visit()[0] == "second":
            return True
        if (folder / "shop.py").stat().st_mtime < time.time() - 5 or "first" in (
            folder / "shop.py"
        ).read_text():  # the watcher may start late
            (folder / "new").write_text(source.replace("first", "second"))
            (folder / "new").replace(folder / "shop.py")
        return False

    # In a session of its own, so that the test can press Ctrl+C for all of its processes.
    start = "import os, sys; os.setsid(); os.execv(sys.executable, [sys.executable, '-m', *sys.argv[1:]])"
    server = Program(sys.executable, "-c", start, *arguments.format(port).split(), cwd=folder)
    try:
        eventually(lambda: visit()[0] == "first", "the server answers", within=120)
        assert "status page: http://127.0.0.1:" in server.wait_line("for development", 60)
        node = node_of(folder / ".coterie")
        eventually(reloaded, "the server has reloaded", within=120)
        assert node_of(folder / ".coterie") == node != 0
        os.killpg(server.process.pid, signal.SIGINT)
        server.process.wait(60)
        eventually(lambda: not node_of(folder / ".coterie"), "the node has ended")
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(server.process.pid, signal.SIGKILL)
        server.kill()


APP = """
import os
import re
import shutil
from coterie import Cluster

cluster = Cluster.from_env(request_timeout=60, linger=0.01)

@cluster.task
def where() -> int:
    return os.getpid()

def owner(given: Cluster = cluster) -> str:
    return given.map("flags").get("owner")

in_child = cluster.task(process=True)(owner)
"""
ITS_TESTS = """
import multiprocessing, os, unittest
from shop import cluster, in_child, owner, where

class Tests(unittest.TestCase):
    def test_alone(self):
        with cluster:
            assert cluster.map("flags").items() == []
            assert {task.result(60) for task in [where.enqueue() for _ in range(12)]} == {os.getpid()}
            cluster.map("flags").put("owner", "test")
        with cluster:
            assert owner() == in_child.enqueue().result(60) == "test"
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                assert pool.apply(owner, [cluster]) == "test"
"""


@pytest.mark.parametrize("runner", [("pytest", "-p", "no:django"), pytest.param(("unittest",), marks=pytest.mark.long)], ids=lambda r: r[0])
def test_the_tests_of_a_project_stay_away_from_its_running_node(project, forked_nodes, runner):
    folder = project()
    (folder / "shop.py").write_text(APP)
    (folder / "test_shop.py").write_text(ITS_TESTS)
    with Cluster.from_env(request_timeout=60) as server:
        server.task(name="where")(lambda: 0)
        server.map("flags").put("owner", "server")
        tests = subprocess.run([sys.executable, "-m", *runner], capture_output=True, text=True, timeout=120, check=False)
        assert tests.returncode == 0, tests.stdout + tests.stderr
        assert server.map("flags").get("owner") == "server"


def test_a_backup_restored_for_development_opens_as_the_error_advises(project, forked_nodes, capsys):
    backup = str(project("shop") / "shop.backup")
    with Cluster.from_env(request_timeout=60) as cluster:
        cluster.map("flags").put("a", 1)
        assert command(capsys, "backup", backup, "--timeout", "60")[0] == 0
    project("copy")
    assert command(capsys, "restore", backup, ".coterie")[0] == 0
    with pytest.raises(StorageError) as refused:
        Cluster.from_env().start()
    advised = re.search(r"restore it with `(.*)`", str(refused.value))
    assert advised, refused.value
    shutil.rmtree(".coterie")
    assert command(capsys, "restore", backup, ".coterie", *advised[1].split())[0] == 0
    with Cluster.from_env(request_timeout=60) as cluster:
        assert cluster.map("flags").get("a") == 1
