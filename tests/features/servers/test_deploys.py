"""The node has stopped properly when its server or script exits, and outlives each replaced worker."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import urllib.request
from http.client import HTTPException

import pytest

from coterie.node.ipc.launch import lock_directory, unlock
from tests.support.ports import free_entry, free_port
from tests.support.processes.nodes import node_of
from tests.support.processes.programs import PATIENCE, output_of, printed_in, running
from tests.support.waiting import eventually

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="workers read /proc to learn why they end")
long = pytest.mark.long

FLASK = """
import os
from flask import Flask
from coterie import Cluster

app, cluster = Flask(__name__), Cluster.from_env(request_timeout=60)
app.add_url_rule("/", "use", lambda: str(cluster.publish("visits", 1) and os.getpid()))
app.add_url_rule("/idle", "idle", lambda: str(os.getpid()))
"""
FASTAPI = """
import contextlib, os
from fastapi import FastAPI
from coterie import AsyncCluster

cluster = AsyncCluster.from_env(request_timeout=60)

@contextlib.asynccontextmanager
async def lifespan(app):
    async with cluster:
        yield

app = FastAPI(lifespan=lifespan)

@app.get("/")
async def use():
    await cluster.publish("visits", 1)
    return os.getpid()
"""
DJANGO = """
import os
from django.conf import settings
from django.core.{0} import get_{0}_application
from django.http import HttpResponse
from django.urls import path

settings.configure(INSTALLED_APPS=["coterie.django"], ROOT_URLCONF="shop", ALLOWED_HOSTS=["*"], COTERIE={{"request_timeout": 60}})
app = get_{0}_application()
from coterie.django import cluster

urlpatterns = [path("", lambda request: HttpResponse(cluster.publish("visits", 1) and os.getpid()))]
"""
OLD_HOOKS = """
def post_worker_init(worker):
    from shop import cluster
    cluster.start()

def worker_exit(server, worker):
    from shop import cluster
    cluster.stop()
"""
SOURCES = {"flask": FLASK, "fastapi": FASTAPI, "wsgi": DJANGO.format("wsgi"), "asgi": DJANGO.format("asgi")}
UVICORN_WORKER = "-k uvicorn.workers.UvicornWorker"


def one_host():
    return {"COTERIE_HOSTS": free_entry(), "COTERIE_DATA": "data"}


def has_stopped_properly(directory):
    return not (directory / "data/node.sock").exists() and not (directory / "data/running").exists()


class Server:
    def __init__(self, directory, process, port):
        self.directory, self.process, self.port = directory, process, port

    def worker(self, path="/"):
        """Send a request, and return the id of the worker that answers."""

        def ask():
            with contextlib.suppress(OSError, HTTPException):
                direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
                return int(direct.open(f"http://127.0.0.1:{self.port}{path}", timeout=PATIENCE).read())

        return eventually(ask, "the server answers", within=PATIENCE)

    def node(self):
        return node_of(self.directory / "data")

    def stop(self, how="first"):
        assert (self.directory / "data/running").exists()
        if how == "all":
            os.kill(self.node(), signal.SIGTERM)
        (os.kill if how == "first" else os.killpg)(self.process.pid, signal.SIGTERM)
        self.process.wait(PATIENCE)
        assert has_stopped_properly(self.directory)


@contextlib.contextmanager
def serving(directory, source, command):
    (directory / "shop.py").write_text(SOURCES[source])
    (directory / "hooks.py").write_text(OLD_HOOKS)
    port, (program, *options) = free_port(), command.split()
    address = ("--bind", f"127.0.0.1:{port}") if program == "gunicorn" else ("--port", str(port))
    with running(directory, sys.executable, "-m", program, "shop:app", *address, *options, **one_host()) as process:
        yield Server(directory, process, port)
    assert "Traceback" not in printed_in(directory)


@pytest.mark.parametrize(
    ("source", "command", "how"),
    [
        ("asgi", "uvicorn", "first"),
        pytest.param("wsgi", "gunicorn --workers 2", "first", marks=long),
        pytest.param("wsgi", "gunicorn --workers 2", "all", marks=long),
        pytest.param("wsgi", "gunicorn --workers 2 --threads 2", "group", marks=long),
        pytest.param("wsgi", "gunicorn --workers 2 --preload", "first", marks=long),
        pytest.param("asgi", "uvicorn --workers 2", "first", marks=long),
        pytest.param("asgi", "uvicorn --workers 2", "all", marks=long),
        pytest.param("asgi", f"gunicorn --workers 2 {UVICORN_WORKER}", "first", marks=long),
        pytest.param("flask", "gunicorn --workers 3", "first", marks=long),
        pytest.param("flask", "gunicorn --workers 2 -k gevent", "first", marks=long),
        pytest.param("flask", "gunicorn --workers 2 --reuse-port", "first", marks=long),
        pytest.param("flask", "gunicorn --workers 2 --config hooks.py", "first", marks=long),
        pytest.param("fastapi", "uvicorn", "all", marks=long),
        pytest.param("fastapi", "uvicorn --workers 2", "first", marks=long),
    ],
)
def test_the_node_has_stopped_when_the_server_exits(tmp_path, source, command, how):
    """SIGTERM goes to the first process as in a container, to its group as from dumb-init, or to all as from systemd."""
    with serving(tmp_path, source, command) as server:
        server.worker()
        server.stop(how)


@pytest.mark.parametrize(
    ("source", "command"),
    [
        ("flask", "gunicorn --max-requests 1"),
        pytest.param("flask", "gunicorn --max-requests 1 --preload", marks=long),
        pytest.param("flask", "gunicorn --max-requests 1 --config hooks.py", marks=long),
        pytest.param("wsgi", "gunicorn --max-requests 1", marks=long),
        pytest.param("fastapi", f"gunicorn --max-requests 1 {UVICORN_WORKER}", marks=long),
        pytest.param("fastapi", "uvicorn --workers 2 --limit-max-requests 1", marks=long),
    ],
)
def test_a_recycled_worker_keeps_the_node(tmp_path, source, command):
    with serving(tmp_path, source, command) as server:
        workers = {server.worker()}
        node = server.node()
        eventually(lambda: workers.add(server.worker()) or len(workers) == 3, "two workers were replaced", within=PATIENCE)
        assert server.node() == node != 0


@pytest.mark.parametrize(
    ("source", "command", "signalled"),
    [
        ("flask", "gunicorn", "master"),
        pytest.param("flask", "gunicorn", "worker", marks=long),
        pytest.param("flask", "gunicorn --reuse-port", "master", marks=long),
        pytest.param("fastapi", f"gunicorn {UVICORN_WORKER}", "master", marks=long),
    ],
)
def test_a_reload_keeps_the_node_and_the_next_worker_stops_it(tmp_path, source, command, signalled):
    """With Flask, the next worker never uses the cluster."""
    with serving(tmp_path, source, command) as server:
        old, node = server.worker(), server.node()
        os.kill(*{"master": (server.process.pid, signal.SIGHUP), "worker": (old, signal.SIGTERM)}[signalled])
        eventually(lambda: not os.path.exists(f"/proc/{old}"), "the old worker has ended", within=PATIENCE)  # noqa: PTH110
        assert server.worker("/idle" if source == "flask" else "/") != old
        assert server.node() == node
        server.stop()


SCRIPT = """
import atexit
atexit.register(lambda: print("published", cluster.publish("visits", 2).seq))
from coterie import Cluster

cluster = Cluster.from_env(request_timeout=60)
cluster.publish("visits", 1)
raise SystemExit(3)
"""


def test_a_script_stops_its_node_after_all_exit_handlers(tmp_path):
    with running(tmp_path, sys.executable, "-c", SCRIPT, **one_host()) as process:
        assert process.wait(PATIENCE) == 3
        assert has_stopped_properly(tmp_path)
    founding, *others = printed_in(tmp_path).splitlines()
    assert (founding.partition(" in ")[0], others) == ("this node founds a new, empty cluster", ["published 2"])


RESTARTING = """
import os, time
from pathlib import Path
from coterie import Cluster
from coterie.node.ipc.launch import lock_directory, unlock
from coterie.node.ipc.messages import Restart
from coterie.sdk.link.local import ask_node

Cluster.from_env(request_timeout=60).cache("sessions").put("ada", 1)
ask_node(Path("data"), Restart(), 60)
while not os.path.exists("data/node.sock"):
    try:
        unlock(lock_directory(Path("data"), 0))
    except BlockingIOError:  # the next node is starting
        break
    time.sleep(0.01)
"""


@long
def test_a_script_that_ends_while_its_node_starts_stops_that_node(tmp_path):
    with running(tmp_path, sys.executable, "-c", RESTARTING, **one_host()) as process:
        assert process.wait(PATIENCE) == 0
        unlock(lock_directory(tmp_path / "data", 0))  # raises while a node starts
        assert has_stopped_properly(tmp_path)
        assert (tmp_path / "data/saved-cache").exists()


BUILD = """
import sys
from django.conf import settings
from django.contrib.staticfiles.storage import StaticFilesStorage
from django.core.cache import cache
from django.core.management import execute_from_command_line

class Storage(StaticFilesStorage):
    def post_process(self, *args, **kwargs):
        cache.set("manifest", 7)
        print("cached", cache.get("manifest"))
        return ()

settings.configure(
    INSTALLED_APPS=["django.contrib.staticfiles", "coterie.django"], STATIC_ROOT="static", STATIC_URL="/s/", COTERIE={"request_timeout": 60},
    CACHES={"default": {"BACKEND": "coterie.django.Cache"}}, STORAGES={"staticfiles": {"BACKEND": "__main__.Storage"}},
)
execute_from_command_line(sys.argv)
"""


def test_collectstatic_leaves_no_node_in_an_image(tmp_path):
    assert "cached 7" in output_of(tmp_path, BUILD, "collectstatic", "--noinput")
    assert not (tmp_path / ".coterie").exists()
