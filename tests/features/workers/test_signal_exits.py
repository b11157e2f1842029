"""An exit that a signal's handler raises ends the program, whatever runs on its event loop."""

import signal
import sys
from pathlib import Path

import pytest

from coterie import Cluster
from coterie.testing import FREE_PORT
from tests.support.processes.commands import Program
from tests.support.processes.nodes import node_of
from tests.support.processes.services import kill_node
from tests.support.waiting import TIMEOUT

pytestmark = pytest.mark.usefixtures("forked_nodes")

SCRIPT = """
import asyncio, signal, sys, time
from coterie import AsyncCluster, AsyncClusterActor

kind, number, seconds, settings = sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), eval(sys.argv[4])
name = "-".join(sys.argv[1:4])
cluster = AsyncCluster(**settings)

signals = [number] * (2 if number == signal.SIGINT else 1)  # At the first Ctrl-C, asyncio only cancels the main task.

async def compute():
    while signals:
        signal.raise_signal(signals.pop())
    time.sleep(seconds)
    await asyncio.Event().wait()

class Order(AsyncClusterActor[int]):
    async def method(self) -> None:
        await compute()

    async def step(self) -> None:
        await self.node.step("compute", compute)

async def main():
    async with cluster:
        if kind == "task":
            task = cluster.task(name=name, retries=0, concurrency=1)(compute)
        else:
            await cluster.register(Order, name=name, each="key")
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
        if kind == "task":
            await asyncio.gather(*(task.aenqueue() for _ in range(4)))
        else:
            await cluster.actor_named(name, Order, key=1).tell(getattr(Order, kind))
        await asyncio.Event().wait()

signal.signal(signal.SIGINT, signal.default_int_handler)
asyncio.run(main())
"""


@pytest.fixture(scope="module")
def settings(tmp_path_factory, forked_nodes):
    directory = tmp_path_factory.mktemp("exits") / "data"
    ports = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT)
    return {"node_id": "n1", "bootstrap": True, "data_dir": str(directory), "request_timeout": TIMEOUT, **ports}


@pytest.fixture(scope="module")
def cluster(settings):
    with Cluster(**settings) as cluster:
        yield cluster
    if node_of(directory := Path(settings["data_dir"])):
        kill_node(directory)


@pytest.mark.parametrize(
    ("kind", "number", "seconds"),
    [
        ("step", signal.SIGTERM, 0),
        ("step", signal.SIGTERM, 3600),
        ("method", signal.SIGINT, 3600),
        ("task", signal.SIGTERM, 3600),
    ],
)
def test_the_program_ends_and_no_message_fails(cluster, settings, tmp_path, kind, number, seconds):
    (tmp_path / "script.py").write_text(SCRIPT)
    arguments = kind, str(number.value), str(seconds)
    name = "-".join(arguments)
    script = Program(sys.executable, str(tmp_path / "script.py"), *arguments, repr(settings))
    try:
        assert script.process.wait(TIMEOUT) == (7 if number == signal.SIGTERM else -signal.SIGINT), script.text
    finally:
        script.kill()
    status = cluster.status()
    if kind == "task":
        assert [each.failed for each in status.tasks if each.name == name] == [0]
    else:
        assert [(each.waiting, each.failed_calls, each.last_error) for each in status.actors if each.name == name] == [(1, 0, "")]


TOPIC_SCRIPT = """
import asyncio, signal, sys
from coterie import AsyncCluster, Record

each, settings = sys.argv[1], eval(sys.argv[2])
cluster = AsyncCluster(**settings)
attempts = []

@cluster.on(f"exits.{each}", each=each, name=f"exits-{each}")
async def handle(data, record: Record):
    attempts.append(record.attempt)
    if len(attempts) == 1:
        signal.raise_signal(signal.SIGTERM)
        await asyncio.Event().wait()

async def main():
    await cluster.start()
    await cluster.publish(f"exits.{each}", b"1")
    await asyncio.Event().wait()

async def after_the_exit():
    while len(attempts) < 2:
        await asyncio.sleep(0.01)
    await cluster.stop()

signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
try:
    asyncio.run(main())
except SystemExit as error:
    asyncio.run(after_the_exit())
    print("exit", error.code, "attempts", attempts)
"""


@pytest.mark.parametrize("each", ["node", "cluster"])
def test_the_exit_costs_a_topic_function_no_attempt(cluster, settings, tmp_path, each):
    (tmp_path / "script.py").write_text(TOPIC_SCRIPT)
    script = Program(sys.executable, str(tmp_path / "script.py"), each, repr(settings))
    try:
        script.wait_line("attempts", TIMEOUT)
        assert "exit 7 attempts [1, 1]" in script.text
        assert script.process.wait(TIMEOUT) == 0, script.text
    finally:
        script.kill()
