"""A service under uWSGI and under gunicorn's gevent worker, started in each possible way."""

from __future__ import annotations

import contextlib
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from coterie import Cluster, UnknownTask
from tests.support.ports import free_address
from tests.support.processes.programs import PATIENCE, SETTINGS, printed_in, running
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

SERVICE = f"""
import os
if os.environ["START"] == "patched":
    from gevent import monkey
    monkey.patch_all()
import json
from coterie import Cluster

cluster = Cluster({SETTINGS}, data_dir="data")
counts, handled = cluster.map("counts", int), []

@cluster.on("hits", each="process", start="oldest")
def hit(number: int):
    handled.append(number)

@cluster.job(every="1s")
def tick(run):
    counts.put("ticked", 1)

if os.environ["START"] != "request":
    cluster.start()
    counts.view.get("n")

def application(environ, start_response):
    cluster.start()
    if environ["PATH_INFO"] == "/add":
        with cluster.lock("counter"):
            answer = counts.get("n", 0) + 1
            counts.put("n", answer)
            cluster.publish("hits", answer)
    else:
        answer = [counts.view.get("n"), counts.view.get("ticked"), handled]
    start_response("200 OK", [])
    return [json.dumps(answer).encode()]
"""

UWSGI = f"{Path(sys.executable).with_name('uwsgi')} --master --processes 3 --threads 2 --home {sys.prefix} --module service --http-socket"
GUNICORN = f"{sys.executable} -m gunicorn service:application --worker-class gevent --workers 2 --bind"


@pytest.mark.parametrize(
    ("server", "options", "start"),
    [
        (UWSGI, "", "import"),
        (UWSGI, "--py-call-uwsgi-fork-hooks", "import"),
        (UWSGI, "--lazy-apps", "import"),
        (GUNICORN, "", "import"),
        (GUNICORN, "--preload", "request"),
        (GUNICORN, "--preload", "import"),
        (GUNICORN, "--preload", "patched"),
    ],
    ids=lambda value: {UWSGI: "uwsgi", GUNICORN: "gevent"}.get(value, value),
)
def test_workers_share_locks_maps_topics_and_jobs(tmp_path, server, options, start):
    if not Path(server.split()[0]).exists():
        pytest.skip("needs the extra uwsgi-tests")
    (tmp_path / "service.py").write_text(SERVICE)
    address, home = free_address(), str(tmp_path)

    def get(path):
        return httpx.get(f"http://{address}{path}", timeout=PATIENCE, verify=False, trust_env=False).json()

    def serves():
        try:
            return get("/")
        except httpx.ConnectError:
            return False

    with running(tmp_path, *server.split(), address, *options.split(), START=start, HOME=home, XDG_RUNTIME_DIR=home):
        if start != "request":
            eventually(serves, within=PATIENCE)
        else:  # the first requests must arrive together
            eventually(lambda: "Listening at" in printed_in(tmp_path), within=PATIENCE)
        with ThreadPoolExecutor(12) as pool:
            numbers = list(range(1, 25))
            assert sorted(pool.map(get, ["/add"] * 24)) == numbers
            eventually(lambda: list(pool.map(get, ["/"] * 12)) == [[24, 1, numbers]] * 12, within=PATIENCE)
        output = printed_in(tmp_path)
    assert "Traceback" not in output
    assert "set lazy-apps or py-call-uwsgi-fork-hooks" not in output


PATCHED_MASTER = f"""
from gevent import monkey
monkey.patch_all()
import json, os
from coterie import Cluster

cluster = Cluster({SETTINGS}, data_dir="data", processes=1)

@cluster.task
def in_greenlet() -> int:
    return os.getpid()

@cluster.on("hits", each="node", name="hit on hits")
def hit(number: int):
    in_greenlet.using(id=f"hit-{{number}}").enqueue()

cluster.start()

@cluster.task(process=True)
def in_child() -> int:
    return os.getpid()

def application(environ, start_response):
    cluster.publish("hits", 1)
    tasks = [task.enqueue() for task in (in_greenlet, in_child) * 6]
    start_response("200 OK", [])
    return [json.dumps([task.result(30) for task in tasks]).encode()]
"""


def test_a_patched_master_leaves_all_work_to_its_workers(tmp_path):
    (tmp_path / "service.py").write_text(PATCHED_MASTER)
    address, home = free_address(), str(tmp_path)

    def get():
        with contextlib.suppress(httpx.ConnectError):
            return httpx.get(f"http://{address}/", timeout=PATIENCE, trust_env=False).json()

    def handled():
        with contextlib.suppress(UnknownTask):
            return script.task_result("hit-1").result(PATIENCE)

    with running(tmp_path, *GUNICORN.split(), address, "--preload", HOME=home, XDG_RUNTIME_DIR=home):
        assert len(eventually(get, within=PATIENCE)) == 12
        with Cluster(data_dir=tmp_path / "data", worker=False) as script:
            eventually(handled, within=PATIENCE)
        assert "Traceback" not in printed_in(tmp_path)
