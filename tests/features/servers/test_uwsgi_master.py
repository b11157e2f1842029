"""uWSGI's master forks without threads, even if the application has used the cluster."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from pathlib import Path

import httpx
import pytest

from tests.support.ports import free_address
from tests.support.processes.nodes import node_of
from tests.support.processes.programs import PATIENCE, SETTINGS, printed_in, running
from tests.support.waiting import eventually

UWSGI = Path(sys.executable).with_name("uwsgi")
pytestmark = [pytest.mark.long, pytest.mark.skipif(not UWSGI.exists(), reason="needs the extra uwsgi-tests")]

PLAIN = f"""
import threading
from coterie import Cluster
cluster = Cluster({SETTINGS}, data_dir="data")
cache, seen = cluster.cache("cache", int), []
handled = {{1: threading.Event(), 2: threading.Event()}}  # acks="all" doesn't wait for each="process"

@cluster.on("numbers", each="process", start="oldest")
async def remember(number: int):
    seen.append(number)
    handled[number].set()

@cluster.on("numbers", each="cluster", start="oldest", name="once on numbers")
def once(number: int): ...

cache.put("warm", 1)
cluster.publish("numbers", 1, acks="all")
assert handled[1].wait(30)

def check():
    cluster.publish("numbers", 2, acks="all")
    assert handled[2].wait(30)
    assert (seen.count(1), seen[-1]) == (1, 2), seen
"""
DJANGO = f"""
import celery, django
from django.conf import settings
settings.configure(
    INSTALLED_APPS=["coterie.django"], COTERIE=dict({SETTINGS}, data_dir="data"), CACHES=dict(default=dict(BACKEND="coterie.django.Cache"))
)
django.setup()
from django.core.cache import cache
from coterie.django import cluster
app = celery.Celery(broker="coterie://", backend="coterie://")

@app.task
def mail(): ...

cache.set("warm", 1)
check = mail.delay
check()
"""
APPLICATION = """
import coterie, json, logging, os, uwsgi
logging.basicConfig(level="INFO")

@cluster.task
def in_worker() -> bool:
    return uwsgi.worker_id() > 0

@cluster.actor(name="place")
class Place(coterie.ClusterActor[None]):
    def on_start(self) -> None:
        open(f"actor-in-{uwsgi.worker_id() > 0}", "w").close()

    def in_worker(self) -> bool:
        return uwsgi.worker_id() > 0

flags = cluster.map("flags", int)
with cluster.lock("start"):
    flags.put("pid", 0)
view, task = flags.view, in_worker.enqueue()
assert view["pid"] == 0

def application(environ, start_response):
    check()
    assert cluster.actor_named("place", Place).ask(Place.in_worker)
    with cluster.lock("start"):
        flags.put("pid", os.getpid())
    start_response("200 OK", [])
    return [json.dumps([view["pid"], cache.get("warm"), task.result(30)]).encode()]
"""


@contextlib.contextmanager
def serving(directory, source, options):
    (directory / "service.py").write_text(source + APPLICATION)
    address, home = free_address(), str(directory)

    def get():
        with contextlib.suppress(httpx.ConnectError):
            return httpx.get(f"http://{address}", timeout=PATIENCE, trust_env=False).json()

    command = f"{UWSGI} --need-app --die-on-term --home {sys.prefix} --http-socket {address} {options}"
    with running(directory, *command.split(), HOME=home, XDG_RUNTIME_DIR=home) as server:
        yield server, lambda: eventually(get, within=PATIENCE)


@pytest.mark.parametrize(
    ("source", "options"), [(PLAIN, "--wsgi-file service.py --mule"), (DJANGO, "--module service")], ids=["plain", "django"]
)
def test_the_master_has_one_thread_and_its_workers_take_over(tmp_path, source, options):
    with serving(tmp_path, source, f"--master {options}") as (master, get):
        worker, *values = get()
        assert values == [1, True]
        assert [each.name for each in Path(f"/proc/{master.pid}/task").iterdir()] == [str(master.pid)]
        node = node_of(tmp_path / "data")
        os.kill(worker, signal.SIGKILL)
        eventually(lambda: not Path(f"/proc/{worker}").exists(), within=PATIENCE)
        assert get()[1:] == [1, True]
        assert node_of(tmp_path / "data") == node
        master.terminate()
        master.wait(PATIENCE)
        eventually(lambda: not node_of(tmp_path / "data"), within=PATIENCE)  # the master runs no exit handlers
        output = printed_in(tmp_path)
        assert "Traceback" not in output
        assert "lazy-apps" not in output
        assert not (tmp_path / "actor-in-False").exists()


def test_without_a_master_the_first_worker_continues(tmp_path):
    only_first = "import os, uwsgi\nuwsgi.post_fork_hook = lambda: uwsgi.worker_id() == 1 or os._exit(0)\n"
    with serving(tmp_path, only_first + PLAIN, "--processes 2 --module service") as (first, get):
        assert get() == [first.pid, 1, True]
        assert "lazy-apps" not in printed_in(tmp_path)


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("import sys\nsys.settrace(lambda *_: None)\n" + PLAIN, "a debugger or a coverage tool"),
        (PLAIN + "from coterie import HandlerActor\nclass Own(HandlerActor): ...\ncluster.register(Own.start())", "threads of the cluster"),
    ],
    ids=["tracer", "actor"],
)
def test_the_log_names_the_remedy_if_threads_remain(tmp_path, source, cause):
    with serving(tmp_path, source, "--master --module service"):
        eventually(lambda: "set lazy-apps" in printed_in(tmp_path), within=PATIENCE)
        assert cause in printed_in(tmp_path)
