"""A process that ends gives its functions their grace period, without a hook of the application."""

from __future__ import annotations

import contextlib
import signal
import sys
from pathlib import Path

import httpx
import pytest

from coterie import Cluster
from tests.support.ports import free_address
from tests.support.processes.nodes import node_of
from tests.support.processes.programs import PATIENCE, SETTINGS, printed_in, running
from tests.support.processes.services import kill_node
from tests.support.waiting import eventually

# The job learns of the stop, so the tasks begin to use pools only in their grace period.
SERVICE = f"""
import os, sys, threading, time
from pathlib import Path
from coterie import Cluster

cluster = Cluster({SETTINGS}, data_dir="data", linger=60)

def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.02)

@cluster.job(grace=60)
def lookout(run):
    Path("watching").touch()
    run.stopping.wait()
    Path("stopping").touch()

@cluster.task(retries=0, grace=60)
def upload() -> int:
    Path("uploading").touch()
    wait_for("stopping")
    from concurrent.futures import ThreadPoolExecutor
    with ThreadPoolExecutor(2) as pool:
        return sum(pool.map(int, "123"))

@cluster.task(retries=0, grace=60)
async def fetch() -> int:
    import asyncio
    Path("fetching").touch()
    while not Path("stopping").exists():
        await asyncio.sleep(0.02)
    return await asyncio.to_thread(int, "7")

def begin():
    upload.using(id="upload").enqueue()
    fetch.using(id="fetch").enqueue()

def work():
    begin()
    for name in ("watching", "uploading", "fetching"):
        wait_for(name)

def wsgi(environ, start_response):
    work()
    start_response("200 OK", [])
    return [b""]

async def asgi(scope, receive, send):
    begin()  # on the server's event loop, which the async task then uses
    await send({{"type": "http.response.start", "status": 200}})
    await send({{"type": "http.response.body"}})

def after_the_main_thread():
    threading.main_thread().join()
    work()

if __name__ == "__main__":
    if sys.argv[1] == "main":
        work()
    elif sys.argv[1] == "thread":
        cluster.start()
        threading.Thread(target=after_the_main_thread).start()
    else:
        import multiprocessing
        child = multiprocessing.get_context("fork").Process(target=work)
        child.start()
        child.join()
"""

LATE = f"""
import atexit, sys, threading
from coterie import Cluster

def enqueue():
    record.using(id="late").enqueue()

cluster = Cluster({SETTINGS}, data_dir="data", linger=60, worker=sys.argv[1] == "atexit")

@cluster.task
def record() -> None: ...

if sys.argv[1] == "atexit":
    atexit.register(enqueue)
else:
    threading.Thread(target=lambda: (threading.main_thread().join(), enqueue())).start()
"""

LINGERING = f"""
import threading, time
from concurrent.futures import ThreadPoolExecutor
from coterie import Cluster, current_run

cluster, began = Cluster({SETTINGS}, data_dir="data", linger=60), threading.Event()

def in_pool(run):
    began.set()
    run.lost.wait()
    threading.Event().wait(0.5)  # time for a wrong hand-over
    print("meanwhile:", cluster.task_result("export").status())

@cluster.task(retries=0, grace=0)
def export() -> None:
    ThreadPoolExecutor().submit(in_pool, current_run())
    threading.Event().wait()

export.using(id="export").enqueue()
began.wait()
"""


@contextlib.contextmanager
def observer(directory: Path):
    """Use the node that the program has left behind, or start one on its data."""
    addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    cluster = Cluster(node_id="n1", bootstrap=True, data_dir=str(directory / "data"), worker=False, request_timeout=30, **addresses).start()
    try:
        yield cluster
    finally:
        cluster.ref.stop(block=False)
        if node_of(directory / "data"):
            kill_node(directory / "data")


def assert_both_have_succeeded(directory: Path) -> None:
    with observer(directory) as cluster:
        assert [cluster.task_result(name).result(0) for name in ("upload", "fetch")] == [6, 7]
    assert "Traceback" not in printed_in(directory)


@pytest.mark.parametrize("where", ["main", "thread", pytest.param("child", marks=pytest.mark.long)])
def test_tasks_can_use_pools_in_the_grace_period_of_a_script(tmp_path, where):
    (tmp_path / "service.py").write_text(SERVICE)
    with running(tmp_path, sys.executable, "service.py", where) as process:
        assert process.wait(PATIENCE) == 0
        assert_both_have_succeeded(tmp_path)


GUNICORN = f"{sys.executable} -m gunicorn --graceful-timeout 60 --bind {{address}}"
UWSGI = f"{Path(sys.executable).with_name('uwsgi')} --master --lazy-apps --die-on-term --home {sys.prefix} --http-socket {{address}}"
SERVERS = {
    "uvicorn": f"{sys.executable} -m uvicorn service:asgi --lifespan off --port {{port}}",
    "gunicorn": f"{GUNICORN} service:wsgi",
    "gthread": f"{GUNICORN} service:wsgi --threads 4",
    "gevent": f"{GUNICORN} service:wsgi --worker-class gevent",
    "uvicorn workers": f"{sys.executable} -m uvicorn service:asgi --lifespan off --port {{port}} --workers 2",
    "uwsgi": f"{UWSGI} --module service:wsgi --enable-threads",
    "uwsgi threads": f"{UWSGI} --module service:wsgi --threads 2",
}


@pytest.mark.parametrize("server", [pytest.param(name, marks=() if name == "uvicorn" else pytest.mark.long) for name in SERVERS])
def test_tasks_can_use_pools_in_the_grace_period_of_a_server(tmp_path, server):
    address, home = free_address(), str(tmp_path)
    command = SERVERS[server].format(address=address, port=address.split(":")[1]).split()
    if not Path(command[0]).exists():
        pytest.skip("needs the extra uwsgi-tests")
    if server == "gevent":
        pytest.importorskip("gevent")
    (tmp_path / "service.py").write_text(SERVICE)

    def has_answered():
        with contextlib.suppress(httpx.ConnectError):
            return httpx.get(f"http://{address}/", timeout=PATIENCE, verify=False, trust_env=False).is_success

    with running(tmp_path, *command, HOME=home, XDG_RUNTIME_DIR=home) as process:
        eventually(has_answered, within=PATIENCE)
        eventually(lambda: all((tmp_path / name).exists() for name in ("watching", "uploading", "fetching")), within=PATIENCE)
        process.send_signal(signal.SIGTERM)
        process.wait(PATIENCE)
        assert_both_have_succeeded(tmp_path)


@pytest.mark.parametrize("where", ["atexit", pytest.param("thread", marks=pytest.mark.long)])
def test_the_first_enqueue_may_come_after_the_main_thread_has_ended(tmp_path, where):
    """An exit handler takes no tasks, since they would get no grace period."""
    (tmp_path / "late.py").write_text(LATE)
    with running(tmp_path, sys.executable, "late.py", where) as process:
        assert process.wait(PATIENCE) == 0
        with observer(tmp_path) as cluster:
            assert cluster.task_result("late").status() == "waiting"


@pytest.mark.long
def test_a_task_is_not_handed_over_while_python_waits_for_its_pool(tmp_path):
    (tmp_path / "lingering.py").write_text(LINGERING)
    with running(tmp_path, sys.executable, "lingering.py") as process:
        assert process.wait(PATIENCE) == 0
        with observer(tmp_path) as cluster:
            assert cluster.task_result("export").status() == "waiting"
    output = printed_in(tmp_path)
    assert "meanwhile: running" in output
    assert "the task export (export) is cut off" in output
