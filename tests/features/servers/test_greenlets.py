"""A service whose threads gevent or eventlet has replaced with greenlets."""

from __future__ import annotations

import re
import sys

import pytest

from tests.support.processes.greenlets import PATCH
from tests.support.processes.programs import PATIENCE, SETTINGS, output_of, running

PATCHED_LATE = """

from coterie import Cluster, ConfigError, DeadlineExceeded

cluster = Cluster(SETTINGS, data_dir="data")
counts, handled, turns = cluster.map("counts", int), [], []
cluster.on("hits", each="node", name="listener on hits")(lambda data: handled.append(int(data)))
patch()

def add():
    counts.view.get("n")
    with cluster.lock("counter"):
        number = counts.get("n", 0) + 1
        counts.put("n", number)
        cluster.publish("hits", number)

def take_turns():
    while True:
        turns.append(os.path.exists("data/node.sock"))
        time.sleep(0.001)

threading.Thread(target=take_turns, daemon=True).start()
together(add, 5)
wait_for(lambda: len(handled) == 5)
print(handled, counts.view["n"])
print("others ran during the start:", turns.count(False) > 20)

node = int(open("data/LOCK").read())
os.kill(node, signal.SIGSTOP)
os.waitid(os.P_PID, node, os.WSTOPPED)
try:
    cluster.publish("large", bytes(900_000), timeout=0.05)
except DeadlineExceeded:
    print("deadline")
os.kill(node, signal.SIGCONT)

try:
    Cluster(SETTINGS).start()
except ConfigError as error:
    assert f"because {sys.argv[1]} has replaced threads" in str(error) and "set a data_dir" in str(error), error
else:
    print("a node runs in a thread")
cluster.stop()
"""


@pytest.mark.parametrize("library", ["gevent", pytest.param("eventlet", marks=pytest.mark.long)])
def test_a_cluster_that_was_created_before_patching_serves_many_greenlets(tmp_path, library):
    # If any thread is older than the patching, gevent prints this error before each subprocess, even without coterie.
    of_gevent = r"(?s)\AException ignored in atfork callback <bound method _ForkHooks.*?_set_done\(\) takes no keyword arguments\n"
    assert (
        re.sub(of_gevent, "", output_of(tmp_path, PATCH + PATCHED_LATE, library))
        == "[1, 2, 3, 4, 5] 5\nothers ran during the start: True\ndeadline\n"
    )


ACTORS = """
from coterie import Cluster, ClusterActor

class Tally(ClusterActor[int]):
    def add(self, padding: str = "") -> int:
        self.state += 1
        return self.state

cluster, counts = Cluster(SETTINGS, data_dir="data"), []
patch()
cluster.start()
cluster.register(Tally, name="tally", each="key")
tally = cluster.actor_named("tally", Tally, key="ada")

def add():
    for _ in range(5):
        counts.append(tally.ask(Tally.add))
    counts.append(tally.submit(Tally.add, "x" * 500_000).get())

together(add, 20)
together(lambda: tally.tell(Tally.add), 20)
print(sorted(counts) == list(range(1, 121)), tally.ask(Tally.add))
cluster.stop()
"""


@pytest.mark.parametrize("library", ["gevent", pytest.param("eventlet", marks=pytest.mark.long)])
def test_many_greenlets_call_an_actor(tmp_path, library):
    assert output_of(tmp_path, PATCH + ACTORS, library) == "True 141\n"


TASKS = """
patch()
from coterie import Cluster

cluster, all_inside = Cluster(SETTINGS, data_dir="data"), threading.Barrier(10)
meet = cluster.task(name="meet", concurrency=10, retries=0)(lambda: all_inside.wait(30))
cluster.start()
for _ in range(2):  # with new greenlets, and then with idle ones
    with cluster.batch():
        tasks = [meet.enqueue() for _ in range(10)]
    print(sorted(task.result(30) for task in tasks) == list(range(10)))
cluster.stop()
"""


@pytest.mark.parametrize("library", ["gevent", pytest.param("eventlet", marks=pytest.mark.long)])
def test_tasks_that_arrive_together_get_a_greenlet_each(tmp_path, library):
    assert output_of(tmp_path, PATCH + TASKS, library) == "True\nTrue\n"


KILLED_WHILE_IDLE = """
patch()
import gevent
from coterie import Cluster

threading.excepthook = lambda ended: None
cluster, used = Cluster(SETTINGS, data_dir="data"), []
echo = cluster.task(name="echo")(lambda number: used.append(gevent.getcurrent()) or number)
cluster.start()
for number in range(3):
    print(echo.enqueue(number).result(10))
    used.pop().kill()  # like a `gevent.Timeout` that the task has not cancelled
cluster.stop()
"""


def test_tasks_still_run_after_the_idle_greenlet_of_an_earlier_one_was_killed(tmp_path):
    assert output_of(tmp_path, PATCH + KILLED_WHILE_IDLE, "gevent") == "0\n1\n2\n"


ENDED_WHILE_WAKING = """
patch()
import gevent
from coterie import Cluster

threading.excepthook = lambda ended: None
start, timeouts = threading.Thread.start, [gevent.Timeout()]

def start_until_timeout(thread):
    in_pool = thread.name == threading.current_thread().name
    start(thread)  # it waits, so a timeout that an earlier task has not cancelled may expire here
    if in_pool and timeouts:
        raise timeouts.pop()

cluster, all_inside = Cluster(SETTINGS, data_dir="data"), threading.Barrier(4)
meet = cluster.task(name="meet", concurrency=4, retries=0)(lambda: all_inside.wait(10))
first = cluster.task(name="first")(lambda: None)
cluster.start()
first.enqueue().result(10)  # leaves one idle greenlet, which then starts the others
threading.Thread.start = start_until_timeout
with cluster.batch():
    tasks = [meet.enqueue() for _ in range(4)]
print(sorted(task.result(12) for task in tasks), timeouts)
cluster.stop()
"""


def test_a_task_still_runs_if_its_greenlet_is_ended_while_it_starts_another(tmp_path):
    assert output_of(tmp_path, PATCH + ENDED_WHILE_WAKING, "gevent") == "[0, 1, 2, 3] []\n"


FORKED_WHILE_WAKING = """
patch()
import os, gevent
from coterie import Cluster
from coterie.sdk.calls.places import ThreadPool

cluster, arrives, start = Cluster(SETTINGS, data_dir="data"), threading.Event(), ThreadPool.start
parent, ran = os.getpid(), []
note = cluster.task(name="note", concurrency=4)(lambda: ran.append(os.getpid()))
cluster.start()
note.enqueue().result(10)  # leaves one idle greenlet
ThreadPool.start = lambda *arguments: (arrives.set(), start(*arguments))  # so the fork comes before that greenlet wakes

def enqueue():
    with cluster.batch():
        return [note.enqueue() for _ in range(3)]

enqueuing = gevent.spawn(enqueue)
arrives.wait()
if (child := os.fork()) == 0:
    for _ in range(20):
        gevent.sleep(0)  # each greenlet that is ready gets a turn
    os._exit(ran.count(os.getpid()))
print(os.waitpid(child, 0)[1], [task.result(10) for task in enqueuing.get()], ran == [parent] * 4)
cluster.stop()
"""


def test_a_forked_child_runs_none_of_the_tasks_that_have_just_reached_its_parent(tmp_path):
    assert output_of(tmp_path, PATCH + FORKED_WHILE_WAKING, "gevent") == "0 [None, None, None] True\n"


FORKED_DURING_A_TASK = """
patch()
from coterie import Cluster

cluster, began, may_end = Cluster(SETTINGS, data_dir="data"), threading.Event(), threading.Event()
counts, handled, (wait, signal_child) = cluster.map("counts", int), [], os.pipe()
cluster.on("hits", each="process")(lambda data: handled.append(int(data)))

@cluster.task(name="slow")
def slow():
    try:
        began.set()
        may_end.wait()
    finally:
        counts.put("ended", 1)

cluster.start()
cluster.publish("hits", 1)
wait_for(lambda: handled)
task = slow.enqueue()
began.wait()
if (child := os.fork()) == 0:
    os.read(wait, 1)  # no greenlet runs meanwhile
    time.sleep(0)  # the task's greenlet ends first
    print(counts.get("ended"), flush=True)
    cluster.publish("hits", 3)
    wait_for(lambda: 3 in handled)
    print(handled, flush=True)
    os._exit(0)
cluster.publish("hits", 2)
wait_for(lambda: 2 in handled)
os.write(signal_child, b"x")
os.waitpid(child, 0)
may_end.set()
task.result(10)
cluster.stop()
"""


def test_a_forked_child_misses_no_record_if_a_task_of_its_parent_uses_the_cluster_as_it_ends(tmp_path):
    assert output_of(tmp_path, PATCH + FORKED_DURING_A_TASK, "gevent") == "None\n[1, 2, 3]\n"


COROUTINES = """
patch()
import asyncio
from django.utils.asyncio import async_unsafe
from coterie import AsyncClusterActor, Cluster

query = async_unsafe(lambda: "rows")
entered, resume = threading.Event(), threading.Event()

class Blocks(AsyncClusterActor[int]):
    async def run(self) -> str:
        entered.set()
        resume.wait()
        return await asyncio.to_thread(query)

with Cluster(SETTINGS, data_dir="data") as cluster:
    cluster.register(Blocks, name="blocks")
    reply = cluster.actor_named("blocks", Blocks).submit(Blocks.run)
    entered.wait()
    try:
        print(query())
    finally:
        resume.set()
    print(reply.get(), query(), asyncio.run(asyncio.sleep(0.001, "own loop")))
"""


@pytest.mark.parametrize("library", ["gevent", pytest.param("eventlet", marks=pytest.mark.long)])
def test_other_greenlets_do_not_see_the_event_loop(tmp_path, library):
    assert output_of(tmp_path, PATCH + COROUTINES, library) == "rows\nrows rows own loop\n"


SHORT_LOOPS = """
patch()
import asyncio, greenlet
from coterie import Cluster, ClusterActor
from coterie.testing import LocalActor, eager

if sys.argv[2] == "django":
    import asgiref.sync, django.db
    django.conf.settings.configure()
cluster = Cluster(SETTINGS, data_dir="data")

@cluster.task(name="sees_loop")
async def sees_loop() -> bool:
    return await asyncio.to_thread(lambda: time.sleep(0.001) or asyncio._get_running_loop() is not None)

class Steps(ClusterActor[int]):
    def run(self) -> bool:
        return self.node.step("look", sees_loop)

with eager(cluster):
    seen = [sees_loop.enqueue().result()]  # in the main greenlet, which is the parent of the hub
    together(lambda: seen.append(sees_loop.enqueue().result()), 3)
print(seen, LocalActor(Steps).ask(Steps.run), greenlet.gettrace())
"""


@pytest.mark.parametrize("framework", ["none", "django"])
@pytest.mark.parametrize("library", ["gevent", pytest.param("eventlet", marks=pytest.mark.long)])
def test_an_async_task_that_runs_in_place_hides_its_event_loop(tmp_path, library, framework):
    assert output_of(tmp_path, PATCH + SHORT_LOOPS, library, framework) == "[False, False, False, False] False None\n"


LIKE_ASGIREF = """
patch()
import asyncio, contextlib, contextvars, django.db, greenlet
from asgiref.local import Local
from asgiref.sync import sync_to_async
from coterie import Cluster
from coterie.testing import eager

django.conf.settings.configure()
cluster, seen, local, tenant = Cluster(SETTINGS, data_dir="data"), [], Local(), contextvars.ContextVar("tenant")

@cluster.around_task
@contextlib.contextmanager
def scope(run):
    local.language = "de"
    yield
    seen.append(tenant.get())

async def leftover():
    try:
        await asyncio.Event().wait()
    finally:
        seen.append(await sync_to_async(greenlet.getcurrent)() is main)

@cluster.task(name="work")
async def work() -> None:
    seen.append(local.language)
    tenant.set("acme")
    asyncio.create_task(leftover())
    await asyncio.sleep(0)

def look():
    while not over.is_set():
        others.add(asyncio._get_running_loop())
        time.sleep(0)

main, others, over = greenlet.getcurrent(), set(), threading.Event()
threading.Thread(target=look).start()
with eager(cluster):
    work.enqueue().result()
over.set()
print(seen, others)
"""


@pytest.mark.parametrize("library", ["gevent", pytest.param("eventlet", marks=pytest.mark.long)])
def test_a_hidden_event_loop_shares_variables_and_queries_with_its_caller(tmp_path, library):
    assert output_of(tmp_path, PATCH + LIKE_ASGIREF, library) == "['de', True, 'acme'] {None}\n"


ALONE_ON_ITS_LOOP = """
patch()
import asyncio, asgiref.sync, django.db
from coterie import Cluster
from coterie.testing import eager

def as_in_asgiref_3_8(function, *, thread_sensitive=True, executor=None):
    return asgiref.sync.SyncToAsync(function, thread_sensitive, executor)

if sys.argv[2] == "old":
    asgiref.sync.sync_to_async = as_in_asgiref_3_8
django.conf.settings.configure()
cluster = Cluster(SETTINGS, data_dir="data")

@cluster.task(name="others", retries=0)
async def others() -> int:
    return len(asyncio.all_tasks() - {asyncio.current_task()})  # A function may cancel these tasks, or wait for them.

with eager(cluster):
    print(others.enqueue().result())
"""


@pytest.mark.parametrize("asgiref", ["installed", "old"])
def test_a_hidden_event_loop_has_only_the_task_of_its_function(tmp_path, asgiref):
    assert output_of(tmp_path, PATCH + ALONE_ON_ITS_LOOP, "gevent", asgiref) == "0\n"


ASYNC_WORKER = """
patch()
import asyncio
from coterie import AsyncCluster

cluster = AsyncCluster(SETTINGS, data_dir="data")

@cluster.task(name="sees_loop")
async def sees_loop() -> bool:
    return await asyncio.to_thread(lambda: time.sleep(0.001) or asyncio._get_running_loop() is not None)

@cluster.job()
async def ask(run):
    print(await (await sees_loop.aenqueue()).aresult(), flush=True)
    os.kill(os.getpid(), signal.SIGTERM)
    await asyncio.to_thread(run.stopping.wait)
"""


def output_of_worker(directory, source, library):
    (directory / "app.py").write_text((PATCH + source).replace("sys.argv[1]", repr(library)).replace("SETTINGS", SETTINGS))
    with running(directory, sys.executable, "-m", "coterie.cli", "worker", "app:cluster") as worker:
        assert worker.wait(PATIENCE) == 0
    return (directory / "stdout").read_text()


@pytest.mark.parametrize("library", ["gevent", pytest.param("eventlet", marks=pytest.mark.long)])
def test_the_command_worker_hides_the_event_loop_of_an_async_cluster(tmp_path, library):
    assert output_of_worker(tmp_path, ASYNC_WORKER, library) == "False\n"


FORKING_WORKER = """
import multiprocessing
from coterie import Cluster

cluster = Cluster(SETTINGS, data_dir="data")

@cluster.job()
def fork(run):
    multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,), daemon=True).start()
    os.kill(os.getpid(), signal.SIGTERM)
    run.stopping.wait()
    print("stopped")
"""


@pytest.mark.parametrize("library", ["none", "gevent"])
def test_a_forked_child_does_not_keep_the_command_worker_from_stopping(tmp_path, library):
    patching = "" if library == "none" else "patch()"
    assert output_of_worker(tmp_path, patching + FORKING_WORKER, library) == "stopped\n"


CHILD_GREENLETS = """
patch()
import asyncio
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.util import await_only
from coterie import AsyncClusterActor, Cluster

def sees_loop():
    return asyncio._get_running_loop() is not None

def query(session):
    seen = [sees_loop()]
    await_only(asyncio.sleep(0.001))
    seen.append(sees_loop())
    if sys.argv[1] == "gevent":  # eventlet takes a greenlet that blocks away from its parent
        together(lambda: others.append(sees_loop()), 1)
    return [*seen, sees_loop()]

class Queries(AsyncClusterActor[int]):
    async def run(self) -> list[bool]:
        return [*await AsyncSession().run_sync(query), sees_loop()]

others = []
with Cluster(SETTINGS, data_dir="data") as cluster:
    cluster.register(Queries, name="queries")
    print(cluster.actor_named("queries", Queries).ask(Queries.run), any(others), sees_loop())
"""


@pytest.mark.parametrize("library", ["gevent", pytest.param("eventlet", marks=pytest.mark.long)])
def test_the_greenlets_of_sqlalchemy_see_the_event_loop(tmp_path, library):
    assert output_of(tmp_path, PATCH + CHILD_GREENLETS, library) == "[True, True, True, True] False False\n"


FORKED = """
patch()
from coterie import Cluster

cluster, parent, runs_in, handled = Cluster(SETTINGS, data_dir="data"), os.getpid(), [], []
cluster.on("hits", each="process")(lambda data: handled.append(data))

@cluster.job()
def always(run):
    while not run.stopping.wait(0.001):
        runs_in.append(os.getpid())

def watch_for_children():
    while True:
        if os.getpid() != parent:
            open("woke in a child", "w").close()
        time.sleep(0)

cluster.start()
wait_for(lambda: runs_in)
threading.Thread(target=watch_for_children, daemon=True).start()
subprocess.run(["true"], check=True)
print("a subprocess ran greenlets:", os.path.exists("woke in a child"), flush=True)

if (child := os.fork()) == 0:
    for number in range(20):
        cluster.publish("hits", b"%d" % number)
    wait_for(lambda: len(handled) >= 20)
    print("the child ran the job:", runs_in.count(os.getpid()) > 1, len(handled), flush=True)
    cluster.stop()
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
wait_for(lambda: len(handled) >= 20)
print(cluster.publish("hits", b"last").seq)
cluster.stop()
"""


def test_the_greenlets_of_a_cluster_end_in_a_forked_child(tmp_path):
    assert output_of(tmp_path, PATCH + FORKED, "gevent") == "a subprocess ran greenlets: False\nthe child ran the job: False 20\n21\n"


RUNNING = """
from coterie.actors.runtime import run_in_thread

end = threading.Event()
run_in_thread("before", end.wait)
patch()
for _ in range(2):
    run_in_thread("after", lambda: None).get(timeout=30)
"""


def test_patching_while_threads_of_a_cluster_run_logs_the_remedy_once(tmp_path):
    assert output_of(tmp_path, PATCH + RUNNING, "gevent").count("start the cluster after patching") == 1


EXIT_IN_A_TASK = """
patch()
from coterie import Cluster

cluster, steps = Cluster(SETTINGS, data_dir="data"), []

@cluster.task(name="compute", retries=0)
def compute():
    signal.raise_signal(signal.SIGTERM)
    steps.append("finished")

signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
with cluster:
    try:
        compute.enqueue().result(60)
        threading.Event().wait()
    except SystemExit as error:
        print(error.code, steps)
"""


@pytest.mark.parametrize("library", ["gevent", pytest.param("eventlet", marks=pytest.mark.long)])
def test_the_exit_of_a_signals_handler_ends_the_program_and_not_a_task(tmp_path, library):
    assert output_of(tmp_path, PATCH + EXIT_IN_A_TASK, library) == "7 ['finished']\n"
