"""Browsers that follow something don't keep uvicorn from stopping."""

import contextlib
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from tests.support.ports import free_entry, free_port
from tests.support.processes.commands import Program
from tests.support.processes.nodes import node_of

TIMEOUT = 60.0
APP = """
import asyncio, contextlib, pathlib, threading
from concurrent.futures import ThreadPoolExecutor
from fastapi import FastAPI
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import StreamingResponse
from coterie import AsyncCluster, Cluster, ClusterActor, DeadlineExceeded, Rows, Unreachable
from coterie.sdk.calls import shutdown

shutdown.STREAM_GRACE = 0.2
cluster, blocking = AsyncCluster.from_env(), Cluster.from_env(worker=False)

@cluster.actor(name="brief", each="key", grace=0.2)
class Brief(ClusterActor[int]):
    lines = Rows[int, str]()

    def approve(self) -> None:
        self.node.wait_for("approval", bool, timeout=None)

class Patient(ClusterActor[int]):
    def add(self) -> None:
        self.state += 1

@contextlib.asynccontextmanager
async def lifespan(app):
    async with cluster:
        await cluster.register(Patient, name="patient", each="key", grace="1h")
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(10))
        with blocking, blocking.lock("taken"):
            app.state.background = asyncio.create_task(drain(cluster.map("settings").watch()))
            threading.Thread(target=in_own_thread, daemon=True).start()
            await in_task.aenqueue()
            await task_waits.wait()
            yield
            await cluster.store("results").put("end", 1)

ended, task_waits = [], asyncio.Event()

def in_own_thread():
    try:
        blocking.store("results").wait("end")
    except Exception:  # The cluster may stop first.
        ended.append("thread")

@cluster.task(name="in_task")
async def in_task():
    task_waits.set()
    try:
        await cluster.store("results").watch(["end"]).get()
    except Unreachable:
        ended.append("task")
        print("the task's stream has ended", flush=True)

def background_has_ended():
    return app.state.background.done() or bool(ended)

async def drain(stream):
    async for _ in stream:
        pass

app = FastAPI(lifespan=lifespan)

async def values(watch):
    while True:
        yield await watch.get()

STREAMS = {
    "state": lambda: cluster.actor_named("brief", Brief, key=1).watch(),
    "rows": lambda: cluster.actor_named("brief", Brief, key=1).rows(Brief.lines).follow(),
    "map": lambda: cluster.map("flags").watch(),
    "store": lambda: values(cluster.store("results").watch(["a"])),
    "broadcasts": lambda: cluster.listen("news"),
    "events": cluster.events,
}

@app.middleware("http")
async def in_another_task(request, call_next):
    return await call_next(request)

async def result():
    await (await cluster.task(name="never")(drain).using(delay="1h").aenqueue(None)).aresult()

async def lock():
    async with cluster.lock("taken"):
        pass

def consume():
    with blocking.consumer() as consumer:
        consumer.add("empty")
        consumer.get()

WAITS = {
    "ask": lambda: cluster.actor_named("brief", Brief, key=2).using(timeout="1h").ask(Brief.approve),
    "blocking-ask": lambda: asyncio.to_thread(blocking.actor_named("brief", Brief, key=3).using(timeout="1h").ask, Brief.approve),
    "consumer": lambda: run_in_threadpool(consume),
    "watch": lambda: drain(cluster.map("flags").watch()),
    "store": lambda: cluster.store("results").wait("a"),
    "result": result,
    "lock": lock,
    "blocking-store": lambda: asyncio.to_thread(blocking.store("results").wait, "a"),
    "blocking-events": lambda: asyncio.to_thread(lambda: list(blocking.events())),
    "blocking-lock": lambda: asyncio.to_thread(blocking.lock("taken").__enter__),
}

@app.get("/poll/{kind}")
async def long_poll(kind: str):
    print(f"poll of {kind} has begun", flush=True)
    try:
        await WAITS[kind]()
    except (DeadlineExceeded if kind.endswith("ask") else Unreachable) as error:
        return {"error": str(error), "background has ended": background_has_ended()}

@app.get("/thread")
def in_thread():
    def lines():
        yield "open\\n"
        try:
            for _ in blocking.actor_named("brief", Brief, key=1).watch():
                pass
        except Unreachable as error:
            yield f"{error}\\n"
    return StreamingResponse(lines())

@app.get("/plain")
async def outlasting_the_grace():
    print("plain has begun", flush=True)
    with contextlib.suppress(Unreachable):
        await drain(cluster.map("flags").watch())
    await cluster.map("flags").put("written", 1)
    return {"background has ended": background_has_ended()}

@app.get("/patient")
async def within_its_grace():
    async def lines():
        address = cluster.actor_named("patient", Patient, key=1)
        async for state in address.watch():
            yield f"{state}\\n"
            if state:
                return
            while not pathlib.Path("go").exists():
                await asyncio.sleep(0.01)
            await address.tell(Patient.add)
    return StreamingResponse(lines())

@app.get("/{kind}")
async def in_loop(kind: str):
    async def lines():
        yield "open\\n"
        try:
            async for _ in STREAMS[kind]():
                pass
        except Unreachable as error:
            yield f"{error}\\n"
    return StreamingResponse(lines())
"""


def test_each_kind_of_stream_ends_with_an_error_after_its_grace(tmp_path):
    (tmp_path / "app.py").write_text(APP)
    port = free_port()
    variables = f"COTERIE_HOSTS={free_entry()}", f"COTERIE_DATA={tmp_path / 'data'}"
    web = Program("env", *variables, sys.executable, "-m", "uvicorn", "app:app", "--port", str(port), cwd=tmp_path)
    try:
        web.wait_line("Uvicorn running on", TIMEOUT)
        with contextlib.ExitStack() as stack:
            client = stack.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=TIMEOUT))
            kinds = "state", "rows", "map", "store", "broadcasts", "events", "thread", "patient"
            *streams, patient = (stack.enter_context(client.stream("GET", kind)).iter_lines() for kind in kinds)
            assert [next(each) for each in (*streams, patient)] == ["open"] * len(streams) + ["0"]
            web.process.terminate()
            for each in streams:
                (last,) = each
                assert "web server is stopping" in last
            (tmp_path / "go").touch()
            assert list(patient) == ["1"]
        web.wait_line("Application shutdown complete", TIMEOUT)
        web.process.wait(TIMEOUT)
        assert "Traceback" not in web.text
        assert "the task's stream has ended" not in web.text
    finally:
        web.kill()
        if node := node_of(tmp_path / "data"):
            os.kill(node, signal.SIGKILL)


def test_a_plain_request_leaves_the_streams_of_the_lifespan_alone(tmp_path):
    (tmp_path / "app.py").write_text(APP)
    port = free_port()
    variables = f"COTERIE_HOSTS={free_entry()}", f"COTERIE_DATA={tmp_path / 'data'}"
    web = Program("env", *variables, sys.executable, "-m", "uvicorn", "app:app", "--port", str(port), cwd=tmp_path)
    try:
        web.wait_line("Uvicorn running on", TIMEOUT)
        with ThreadPoolExecutor() as pool:
            answer = pool.submit(httpx.get, f"http://127.0.0.1:{port}/plain", trust_env=False, timeout=TIMEOUT)
            web.wait_line("plain has begun", TIMEOUT)
            web.process.terminate()
            assert answer.result().json() == {"background has ended": False}
        web.process.wait(TIMEOUT)
    finally:
        web.kill()
        if node := node_of(tmp_path / "data"):
            os.kill(node, signal.SIGKILL)


def test_each_kind_of_long_poll_ends_behind_a_middleware(tmp_path):
    (tmp_path / "app.py").write_text(APP)
    port = free_port()
    variables = f"COTERIE_HOSTS={free_entry()}", f"COTERIE_DATA={tmp_path / 'data'}"
    web = Program("env", *variables, sys.executable, "-m", "uvicorn", "app:app", "--port", str(port), cwd=tmp_path)
    kinds = "watch", "store", "result", "lock", "blocking-store", "blocking-events", "blocking-lock", "ask", "blocking-ask", "consumer"
    try:
        web.wait_line("Uvicorn running on", TIMEOUT)
        with ThreadPoolExecutor(len(kinds)) as pool:
            answers = [pool.submit(httpx.get, f"http://127.0.0.1:{port}/poll/{kind}", trust_env=False, timeout=TIMEOUT) for kind in kinds]
            for kind in kinds:
                web.wait_line(f"poll of {kind} has begun", TIMEOUT)
            web.process.terminate()
            for answer in answers:
                assert "web server is stopping" in answer.result().json()["error"]
                assert answer.result().json()["background has ended"] is False
        web.process.wait(TIMEOUT)
    finally:
        web.kill()
        if node := node_of(tmp_path / "data"):
            os.kill(node, signal.SIGKILL)


SCRIPT = """
import asyncio, sys, uvicorn
import app as module
from app import app, blocking, cluster

async def first_use():
    blocking.store("results").get("a")
    await asyncio.to_thread(blocking.store("results").wait, "a")

async def channel():
    import django.conf
    django.conf.settings.configure()
    from coterie.django import ChannelLayer
    layer = ChannelLayer()
    await layer.receive(await layer.new_channel())

module.WAITS |= {"first-use": first_use, "channel": channel}

async def main():
    app.state.background = asyncio.Future()
    async with cluster:
        await uvicorn.Server(uvicorn.Config(app, port=int(sys.argv[1]), lifespan="off")).serve()

asyncio.run(main())
"""


def test_long_polls_end_in_a_server_without_a_lifespan(tmp_path):
    pytest.importorskip("channels")
    kinds = "store", "first-use", "channel"
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "script.py").write_text(SCRIPT)
    port = free_port()
    variables = f"COTERIE_HOSTS={free_entry()}", f"COTERIE_DATA={tmp_path / 'data'}"
    web = Program("env", *variables, sys.executable, "script.py", str(port), cwd=tmp_path)
    try:
        web.wait_line("Uvicorn running on", TIMEOUT)
        with ThreadPoolExecutor(len(kinds)) as pool:
            answers = [pool.submit(httpx.get, f"http://127.0.0.1:{port}/poll/{kind}", trust_env=False, timeout=TIMEOUT) for kind in kinds]
            for kind in kinds:
                web.wait_line(f"poll of {kind} has begun", TIMEOUT)
            web.process.terminate()
            for answer in answers:
                assert "web server is stopping" in answer.result().json()["error"]
        web.process.wait(TIMEOUT)
    finally:
        web.kill()
        if node := node_of(tmp_path / "data"):
            os.kill(node, signal.SIGKILL)
