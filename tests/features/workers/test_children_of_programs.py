"""Children import real programs: scripts, services under servers, and Django projects."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from coterie.testing import LocalCluster
from coterie.transport.secret import new_secret
from tests.support.clients import entry_of
from tests.support.ports import free_address
from tests.support.processes.child_functions import noted, runs
from tests.support.processes.nodes import node_of
from tests.support.processes.programs import PATIENCE, SETTINGS, output_of, printed_in, running
from tests.support.waiting import PATIENT, eventually

ROOT = str(Path(__file__).parents[3])

SCRIPT = """
import json, os, sys
from dataclasses import dataclass
from coterie import Cluster

cluster = Cluster(**json.loads(sys.argv[1]) or dict(SETTINGS), processes=1)
counts = cluster.map("counts", int)

@dataclass
class Order:
    number: int

@cluster.on("hits", each="process")
def hit(number: int):
    counts.put(f"handled in {os.getpid()}", number)

@cluster.task
def in_thread() -> int:
    return os.getpid()

cluster.start()

@cluster.task(process=True)
def inner(order: Order) -> Order:
    return Order(order.number + 1)

@cluster.task(process=True)
def outer(order: Order) -> list[int]:
    with cluster.lock("orders"):
        counts.put("orders", order.number)
    cluster.publish("hits", 1)
    return [os.getpid(), in_thread.enqueue().result(60), inner.enqueue(order).result(60).number]

@cluster.task(process=True, retries=0)
def die_with_lock() -> None:
    with cluster.lock("orders", ttl="1h" if not cluster.config.is_client else 1):
        os._exit(1)

if __name__ == "__main__":
    child, worker, number = outer.enqueue(Order(41)).result(60)
    assert child != worker == os.getpid() and number == 42 and counts.get("orders") == 41
    assert [key for key in counts.keys() if key.startswith("handled")] == [f"handled in {worker}"]
    try:
        die_with_lock.enqueue().result(60)
    except Exception as error:
        with cluster.lock("orders", wait=50):
            print("the lock is free after:", error)
    print("child", child)
"""


def check_script(directory: Path, config: dict[str, object]) -> None:
    output = output_of(directory, SCRIPT, json.dumps(config))
    assert output.count("the lock is free after:") == 1
    assert "Traceback" not in output
    assert not runs(output.rpartition("child ")[2].split()[0])


@pytest.mark.parametrize("stored", [False, True], ids=["in memory", "shared node"])
def test_a_child_of_a_script_uses_the_cluster_without_working(tmp_path: Path, stored: bool) -> None:
    free = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    check_script(tmp_path, {"node_id": "n1", "bootstrap": True, "data_dir": "data", **free} if stored else {})


@pytest.mark.long
def test_a_child_of_a_client_is_a_client(tmp_path: Path) -> None:
    with LocalCluster(1, client_addr="127.0.0.1:0", secret=(secret := new_secret()), **PATIENT) as nodes:
        check_script(tmp_path, {"hosts": entry_of(nodes["n1"]), "secret": secret})


OBSERVED = """
import asyncio, contextlib, contextvars, json, logging, os, sys
import sentry_sdk
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, SpanProcessor
from coterie import AsyncCluster, TaskFailed, current_run
from coterie.sentry import CoterieIntegration

cluster = AsyncCluster(SETTINGS, processes=1)
tenant = contextvars.ContextVar("tenant", default="nobody")

def say(*words):
    os.write(1, (" ".join(map(str, words)) + "\\n").encode())

class Spans(SpanProcessor):
    def on_end(self, span):
        say("span", span.name, span.context.trace_id)

class Transport(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) and "exception" in event:
            say("event", event["exception"]["values"][-1]["type"], event["release"], event["tags"].get("region"), event.get("logger"))

def observe():
    logging.basicConfig(level="INFO", stream=sys.stdout, format="log %(message)s")
    provider = TracerProvider()
    provider.add_span_processor(Spans())
    trace.set_tracer_provider(provider)
    scrub = lambda event, hint: event | {"logger": "scrubbed"}
    options = {"release": "v7", "before_send": scrub, "integrations": [CoterieIntegration()], "auto_enabling_integrations": False}
    sentry_sdk.init("http://key@127.0.0.1:1/1", transport=Transport, **options)
    sentry_sdk.set_tag("region", "eu")

if sys.argv[1] == "import":
    observe()

@cluster.before_enqueue
def stamp(headers):
    headers["tenant"] = tenant.get()

@cluster.around_task
@contextlib.contextmanager
def scope(run):
    tenant.set(run.headers["tenant"])
    yield

@cluster.task
def follow() -> str:
    return tenant.get()

@cluster.task(process=True, retries=0)
async def scan() -> None:
    with trace.get_tracer("shop").start_as_current_span("page"):
        logging.getLogger("shop").info("scanning for %s", await (await follow.aenqueue()).aresult(60))
    raise KeyError("page")

@cluster.task(process=True, retries=0)
def crash() -> None:
    os._exit(9)

async def main():
    async with cluster:
        tenant.set("acme")
        with trace.get_tracer("shop").start_as_current_span("request"):
            for task in (scan, crash):
                with contextlib.suppress(TaskFailed):
                    await (await task.aenqueue()).aresult(60)

if __name__ == "__main__":
    if sys.argv[1] == "main":
        observe()
    asyncio.run(main())
"""


@pytest.mark.parametrize("set_up_in", [pytest.param("import", marks=pytest.mark.long), "main"])
def test_hooks_logs_traces_and_sentry_work_in_a_child(tmp_path: Path, set_up_in: str) -> None:
    lines = output_of(tmp_path, OBSERVED, set_up_in).splitlines()
    assert lines.count("log scanning for acme") == 1
    assert sorted(line for line in lines if line.startswith("event ")) == [
        f"event {error} v7 eu scrubbed" for error in ("ChildCrashed", "KeyError")
    ]
    (request,), (page,) = ([line.split()[-1] for line in lines if line.startswith(f"span {name} ")] for name in ("request", "page"))
    assert page == request


STUCK = """
import os, sys, time
from coterie import Cluster
from tests.support.processes.child_functions import note, spin

if __name__ == "__main__":
    cluster = Cluster(SETTINGS, data_dir="data", processes=1).start()
    cluster.task(process=True, grace=0.1, timeout=5 if sys.argv[1] == "freeze" else None)(spin).enqueue("notes")
    while not os.path.exists("notes"):
        time.sleep(0.01)
    if sys.argv[1] != "exit":
        time.sleep(600)
"""


@pytest.mark.parametrize("end", ["kill", *(pytest.param(end, marks=pytest.mark.long) for end in ("exit", "freeze"))])
def test_a_stuck_child_and_its_subprocesses_end_with_the_worker(tmp_path: Path, end: str) -> None:
    (tmp_path / "program.py").write_text(STUCK.replace("SETTINGS", SETTINGS))
    with running(tmp_path, sys.executable, "program.py", end, PYTHONPATH=ROOT) as worker:
        pids = eventually(lambda: noted(tmp_path / "notes"), within=PATIENCE)
        if end == "kill":
            assert all(map(runs, pids))
            os.killpg(worker.pid, signal.SIGKILL)
        if end == "freeze":
            worker.send_signal(signal.SIGSTOP)
        else:
            worker.wait(PATIENCE)
        eventually(lambda: not any(map(runs, pids)))


HEAD = f"from coterie import Cluster\ncluster = Cluster({SETTINGS})\n"
TASK = "@cluster.task(process=True)\ndef scan(): ...\ncluster.start()\n"


@pytest.mark.parametrize(
    ("source", "error"),
    [
        (HEAD + TASK, "the child would run all of program.py again"),
        (HEAD + 'if __name__ == "__main__":\n' + "".join(f"    {line}\n" for line in TASK.splitlines()), "it is defined under `if"),
        (None, "the main program has no file"),
    ],
    ids=["no guard", "under the guard", "no file"],
)
def test_a_script_that_no_child_can_import_is_refused(tmp_path: Path, source: str | None, error: str) -> None:
    (tmp_path / "program.py").write_text(source or "")
    arguments = ["program.py"] if source else ["-c", HEAD + TASK]
    done = subprocess.run([sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert done.returncode == 1
    assert "InvalidRequest: a child process can't import the task" in done.stderr
    assert error in done.stderr


BROKEN = """
import os
from coterie import Cluster, current_run

cluster = Cluster(SETTINGS, processes=1)
if __name__ != "__main__" and not os.path.exists("repaired"):
    raise OSError("no model file")

@cluster.task(process=True, retries=0)
def scan() -> int:
    return current_run().attempt

if __name__ == "__main__":
    print("attempt", scan.enqueue().result(60))
"""


@pytest.mark.long
def test_tasks_wait_at_no_cost_while_no_child_can_start(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(BROKEN.replace("SETTINGS", SETTINGS))
    with running(tmp_path, sys.executable, "program.py") as worker:
        eventually(lambda: "OSError: no model file; trying again in 1 s" in printed_in(tmp_path), within=PATIENCE)
        (tmp_path / "repaired").touch()
        assert worker.wait(PATIENCE) == 0
    output = printed_in(tmp_path)
    assert "attempt 1" in output
    assert output.count('raise OSError("no model file")') == 1


SERVICE = f"""
import os
if os.environ["START"] == "patched":
    from gevent import monkey
    monkey.patch_all()
import asyncio, json, time
from coterie import Cluster, TaskFailed, current_run

cluster = Cluster({SETTINGS}, data_dir="data", processes=1)

@cluster.task(process=True, retries=0, timeout=3, grace=0.1)
def scan(stuck: bool) -> int:
    while stuck:
        pass
    cluster.map("pages").put("last", 1)
    return os.getpid()

if os.environ["START"] == "import":
    cluster.start()

def answer():
    cluster.start()
    try:
        scan.enqueue(True).result(60)
    except TaskFailed as error:
        return json.dumps([str(error), scan.enqueue(False).result(60), os.getpid()]).encode()

def application(environ, start_response):
    start_response("200 OK", [])
    return [answer()]

async def asgi(scope, receive, send):
    await send({{"type": "http.response.start", "status": 200}})
    await send({{"type": "http.response.body", "body": await asyncio.to_thread(answer)}})
"""

UWSGI = f"{Path(sys.executable).with_name('uwsgi')} --master --die-on-term --processes 2 --threads 2 --home {sys.prefix} --http-socket {{}}"
GUNICORN = f"{sys.executable} -m gunicorn service:application --workers 2 --timeout 120 --bind {{}}"
SERVERS = {
    "gunicorn": (GUNICORN, "import"),
    "gunicorn --preload": (GUNICORN + " --preload", "import"),
    "gevent": (GUNICORN + " -k gevent", "import"),
    "gevent --preload": (GUNICORN + " -k gevent --preload", "request"),
    "gevent, patched early": (GUNICORN + " -k gevent --preload", "patched"),
    "uvicorn": (f"{sys.executable} -m uvicorn service:asgi --lifespan off --workers 2 --host 127.0.0.1 --port {{port}}", "import"),
    "uwsgi --lazy-apps": (UWSGI + " --lazy-apps --module service", "import"),
    "uwsgi --wsgi-file": (UWSGI + " --wsgi-file service.py", "request"),
}


@pytest.mark.long
@pytest.mark.parametrize("name", SERVERS)
def test_children_work_under_a_server(tmp_path: Path, name: str) -> None:
    (server, start), address, home = SERVERS[name], free_address(), str(tmp_path)
    if not Path(server.split()[0]).exists():
        pytest.skip("needs the extra uwsgi-tests")
    (tmp_path / "service.py").write_text(SERVICE)

    def get() -> object:
        try:
            return httpx.get(f"http://{address}/", timeout=2 * PATIENCE, trust_env=False).json()
        except httpx.ConnectError:
            return None

    command = server.format(address, port=address.rpartition(":")[2]).split()
    with running(tmp_path, *command, START=start, HOME=home, XDG_RUNTIME_DIR=home) as process:
        error, child, worker = eventually(get, within=PATIENCE)
        assert "longer than timeout=3 s" in error
        assert child not in (worker, process.pid, node_of(tmp_path / "data"))
        process.terminate()
        process.wait(PATIENCE)
        eventually(lambda: not runs(child))
        assert "Traceback" not in printed_in(tmp_path)


PROJECT = {
    "settings.py": f"""
SECRET_KEY, USE_TZ = "test", True
INSTALLED_APPS = ["django.contrib.contenttypes", "coterie.django", "scans"]
DATABASES = {{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}}}
TASKS = {{"default": {{"BACKEND": "coterie.django.TaskBackend", "QUEUES": ["default", "ocr"], "OPTIONS": {{"PROCESS": ["ocr"]}}}}}}
COTERIE = dict({SETTINGS}, data_dir="data")
""",
    "scans/__init__.py": "",
    "scans/tasks.py": """
import os
from django.contrib.contenttypes.models import ContentType
from coterie.django import cluster
try:
    from django.tasks import task
except ImportError:
    from django_tasks import task

@task
def worker():
    return os.getpid()

@task(queue_name="ocr")
def scan(exits):
    return os._exit(3) if exits else [os.getpid(), ContentType.objects.count()]

@cluster.task(process=True)
def own() -> int:
    return os.getpid()
""",
    "scans/tests.py": """
import os
from django.test import TestCase
from scans.tasks import own

class Own(TestCase):
    def test_it_runs_in_a_thread(self):
        assert own.enqueue().result(60) == os.getpid()
""",
    "client.py": """
import django, json
django.setup()
from coterie.django import cluster
from coterie.testing import wait_for_tasks
from scans.tasks import own, scan, worker

results = [worker.enqueue(), scan.enqueue(False), scan.enqueue(True)]
other = own.enqueue().result(60)
wait_for_tasks(cluster, 60)
for each in results:
    each.refresh()
print(json.dumps([results[0].return_value, *results[1].return_value, results[2].errors[-1].traceback, other]))
""",
}


@pytest.mark.long
def test_children_run_the_tasks_of_a_django_project(tmp_path: Path) -> None:
    for name, source in PROJECT.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(source)

    def python(*arguments: str) -> str:
        environment = os.environ | {"DJANGO_SETTINGS_MODULE": "settings"}
        return subprocess.check_output([sys.executable, *arguments], cwd=tmp_path, env=environment, text=True, timeout=2 * PATIENCE)

    python("-m", "django", "test", "scans")
    python("-m", "django", "migrate")
    command = ("-m", "django", "coterie_worker", "--settings", "settings", "--processes", "1", "--max-tasks", "1")
    with running(tmp_path, sys.executable, *command) as process:
        worker, child, rows, error, other = json.loads(python("client.py"))
        assert worker == process.pid
        assert len({worker, child, other}) == 3
        assert rows == 1
        assert "ended with exit code 3" in error
        process.terminate()
        assert process.wait(PATIENCE) == 0
