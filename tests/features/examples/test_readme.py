"""The README's Python runs as written, and its statements are true."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pykka
import pytest

from coterie import (
    AsyncCluster,
    Cluster,
    ClusterSupervisor,
    Config,
    ConfigError,
    HandlerActor,
    InvalidRequest,
    Join,
    Publish,
    Published,
    RegisterHandler,
    Status,
    StorageError,
    Subscribe,
    Write,
    aio,
)
from tests.support.processes.scripts import forking_nodes
from tests.support.waiting import eventually

README = Path(__file__).parents[3] / "README.md"
WAIT = 10.0
BLOCKS = re.findall(r"^```python\n(.*?)^```", README.read_text(), re.M | re.S)
FREE = {"raft_addr": "127.0.0.1:0", "mem_bind": "127.0.0.1:0", "mgmt_addr": "127.0.0.1:0"}


def config(name: str = "n1", **more: Any) -> Config:
    return Config(**({"node_id": name, "in_memory": True, "bootstrap": True} | FREE | more))


@pytest.mark.parametrize("block", BLOCKS, ids=range(len(BLOCKS)))
def test_every_python_block_of_the_readme_runs_as_written(tmp_path: Path, block: str) -> None:
    ran = subprocess.run(
        [sys.executable, "-W", "error::ResourceWarning", "-c", block],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={"PATH": os.environ["PATH"], "HOME": str(tmp_path)},
    )
    assert ran.returncode == 0, ran.stderr
    assert re.fullmatch(r"coterie runs a single node for development in .*; status page: http://127.0.0.1:\d+/\n", ran.stderr)
    promised = re.findall(r"^ *print\(.*\)  # (.*)$", block, re.M)
    lines = ran.stdout.splitlines()
    assert lines == promised


def test_the_readme_has_python_blocks() -> None:
    assert BLOCKS


# -- Cluster ----------------------------------------------------------------------------------------------------------------------


class Recorder(HandlerActor):
    def __init__(self) -> None:
        super().__init__()
        self.received: list[bytes] = []

    def handle_sync(self, topic: str, data: bytes) -> None:
        self.received.append(data)

    def handle_write(self, op: str, request: bytes) -> bytes:
        if op == "slow":
            time.sleep(0.5)
        return request[::-1]

    def handle_read(self, op: str, request: bytes) -> bytes:
        return request

    def on_message(self, message: Any) -> Any:
        return list(self.received)


@pytest.fixture
def handler() -> Iterator[pykka.ActorRef[Recorder]]:
    ref = Recorder.start()
    yield ref
    ref.stop()


def test_cluster_has_a_method_for_each_message(handler: pykka.ActorRef[Recorder]) -> None:
    with Cluster(config(), handler=handler) as cluster:
        events = cluster.events()
        first, second = cluster.publish("t", b"a"), cluster.publish("t", b"a2")
        assert (first, second) == (Published("t", 1, first.index), Published("t", 2, second.index))
        assert first.index < second.index
        assert cluster.write("w", b"abc") == b"cba"
        assert cluster.read("r", b"abc") == b"abc"
        status = cluster.status()
        assert (status.healthy, status.leader_id, status.warnings) == (True, "n1", ())
        assert cluster.status(local=True).answered_by == "n1"
        eventually(lambda: handler.ask("received") == [b"a", b"a2"], "delivered", within=WAIT)
        ref = cluster.ref
    assert not ref.is_alive()
    assert events.closed
    with pytest.raises(pykka.ActorDeadError, match="stopped"):
        cluster.publish("t", b"late")


def test_several_nodes_can_run_in_one_process(tmp_path: Path) -> None:
    handlers = [Recorder.start() for _ in range(3)]
    nodes: list[Any] = []
    try:
        nodes.append(ClusterSupervisor.start(config("n1", data_dir=tmp_path / "n1", isolation="thread")))
        seed = nodes[0].addresses()["gossip"]
        more = {name: config(name, bootstrap=False, seeds_csv=seed, data_dir=tmp_path / name, isolation="thread") for name in ("n2", "n3")}
        nodes += map(ClusterSupervisor.start, more.values())
        for node, handler in zip(nodes, handlers, strict=True):
            node.ask(RegisterHandler(handler))
        for node, name in zip(nodes[1:], ("n2", "n3"), strict=True):
            nodes[0].ask(Join(name, node.addresses()["raft"]))
        for node in nodes:
            eventually(lambda node=node: node.ask(Status(local=True)).leader_id == "n1", "all follow n1", within=WAIT)
        futures = [node.ask(Publish("t", b"%d" % n), block=False) for n in range(20) for node in nodes]
        assert sorted(future.get(timeout=WAIT).seq for future in futures) == list(range(1, 61))
        assert nodes[2].ask(Write("w", b"abc")) == b"cba"
        for handler in handlers:
            eventually(lambda handler=handler: len(handler.ask("received")) == 60, "all delivered", within=WAIT)
        assert handlers[0].ask("received") == handlers[1].ask("received") == handlers[2].ask("received")
        names = {thread.name for thread in threading.enumerate()}
        assert {"n1/raft", "n2/raft", "n3/raft", "n1/supervisor"} <= names
    finally:
        for node in reversed(nodes):
            node.stop()
        for handler in handlers:
            handler.stop()
    eventually(
        lambda: not [t.name for t in threading.enumerate() if t.name.startswith(("n1/", "n2/", "n3/"))], "no thread is left", within=WAIT
    )


@pytest.mark.parametrize("handler", ["nonsense", 7])
def test_what_is_no_handler_is_refused(handler: Any) -> None:
    for kind in (Cluster, AsyncCluster):
        with pytest.raises(ConfigError, match="must be a handler actor"):
            kind(config(), handler=handler)


@pytest.mark.parametrize("isolation", ["thread", "process"])
@forking_nodes()
def test_a_node_whose_handler_has_stopped_is_stopped_again(tmp_path: Path, isolation: str) -> None:
    chosen = config(data_dir=tmp_path / "n1", isolation=isolation)
    handler = Recorder.start()
    handler.stop()
    with pytest.raises(InvalidRequest, match="running HandlerActor"):
        Cluster(chosen, handler=handler).start()

    async def start() -> None:
        async with AsyncCluster(chosen, handler=handler):
            raise AssertionError("it started")

    with pytest.raises(InvalidRequest, match="running HandlerActor"):
        asyncio.run(start())
    eventually(lambda: not [thread.name for thread in threading.enumerate() if thread.name.startswith("n1/")], "no thread is left")
    with Cluster(chosen, handler=Recorder) as cluster:
        assert cluster.write("w", b"abc") == b"cba"


class PlainService:
    """Not an actor: an object with some of the handler's methods."""

    def handle_write(self, op: str, request: bytes) -> bytes:
        return request[::-1]


@pytest.mark.parametrize("kind", ["class", "reference", "object"])
def test_handlers_can_be_configured_as_class_or_reference_or_object(handler: pykka.ActorRef[Recorder], kind: str) -> None:
    given = {"class": Recorder, "reference": handler, "object": PlainService()}[kind]
    with Cluster(config(app_handlers=given)) as cluster:
        assert cluster.write("w", b"abc") == b"cba"
    assert handler.is_alive(), "the cluster does not stop a handler that the application started"


def test_callbacks_report_the_election() -> None:
    seen: list[Any] = []
    chosen = config(
        on_leader_change=seen.append,
        on_election_start=lambda: seen.append("start"),
        on_election_end=lambda info: seen.append(("end", info.id)),
    )
    with Cluster(chosen) as cluster:
        eventually(
            lambda: ("end", "n1") in seen and any(getattr(info, "id", "") == "n1" for info in seen),
            "the callbacks were called",
            within=WAIT,
        )
        mine = next(info for info in seen if getattr(info, "id", "") == "n1")
        assert (mine.addr, mine.term) == (cluster.ref.addresses()["mgmt"], cluster.status().term)


# -- pykka ------------------------------------------------------------------------------------------------------------------------


def test_the_supervisor_reference_is_a_pykka_reference(handler: pykka.ActorRef[Recorder]) -> None:
    cluster = ClusterSupervisor.start(config())
    try:
        assert isinstance(cluster, pykka.ActorRef)
        assert cluster.is_alive()
        cluster.ask(RegisterHandler(handler))
        future = cluster.ask(Publish("t", b"a"), block=False)
        assert isinstance(future, pykka.Future)
        assert future.get(timeout=WAIT).seq == 1
        assert cluster.ask(Publish("t", b"b"), timeout=WAIT).seq == 2
        assert cluster.tell(Publish("t", b"told")) is None
        eventually(lambda: handler.ask("received") == [b"a", b"b", b"told"], "records published with tell are delivered", within=WAIT)
        assert pykka.get_all([cluster.ask(Publish("t", b"c"), block=False) for _ in range(3)], timeout=WAIT)[2].seq == 6
        assert cluster.ask(Publish("t", b"d"), block=False).map(lambda published: published.seq * 10).get(timeout=WAIT) == 70
        with pytest.raises(pykka.Timeout):
            cluster.ask(Write("slow", b"x"), timeout=0.05)
        with pytest.raises(pykka.Timeout):
            cluster.ask(Write("slow", b"x"), block=False).get(timeout=0.05)
        with pytest.raises(ValueError, match="the supervisor does not accept str"):
            cluster.ask("nonsense")
        listener = Listener.start()
        assert cluster.ask(Subscribe(listener=listener)) is True
        listener.stop()
    finally:
        assert cluster.stop() is True
    assert not cluster.is_alive()
    for message in (Publish("t", b"x"), Status(), Write("w", b"")):
        with pytest.raises(pykka.ActorDeadError, match="stopped"):
            cluster.ask(message)
        with pytest.raises(pykka.ActorDeadError, match="stopped"):
            cluster.ask(message, block=False).get(timeout=WAIT)
        with pytest.raises(pykka.ActorDeadError, match="stopped"):
            cluster.tell(message)
    assert cluster.stop() is False


class Listener(pykka.ThreadingActor):
    """A plain pykka actor of the application."""


def test_stopping_a_cluster_does_not_stop_other_actors_of_the_application(handler: pykka.ActorRef[Recorder]) -> None:
    other = Listener.start()
    with Cluster(config(), handler=handler):
        pass
    assert other.is_alive()
    other.stop()


def test_using_the_reference_after_a_fork_raises_an_error_with_advice() -> None:
    script = """
import os, sys
from coterie import ClusterSupervisor, Config, Publish
node = ClusterSupervisor.start(Config(node_id="n1", in_memory=True, bootstrap=True, raft_addr="127.0.0.1:0", mem_bind="127.0.0.1:0", mgmt_addr="127.0.0.1:0"))
pid = os.fork()
if pid == 0:
    try:
        node.ask(Publish("t", b"x"))
    except RuntimeError as error:
        os._exit(7 if "after the fork" in str(error) else 8)
    os._exit(9)
code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
node.ask(Publish("t", b"x"))
node.stop()
sys.exit(code)
"""
    ran = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=False)
    assert ran.returncode == 7, ran.stderr


# -- asyncio ----------------------------------------------------------------------------------------------------------------------


class Heartbeat:
    """A task that only sleeps.

    `worst` is the longest delay that the event loop caused.
    """

    def __init__(self) -> None:
        self.worst = 0.0

    async def __aenter__(self) -> Heartbeat:
        self.task = asyncio.create_task(self.beat())
        return self

    async def __aexit__(self, *_: object) -> None:
        self.task.cancel()

    async def beat(self) -> None:
        while True:
            before = time.monotonic()
            await asyncio.sleep(0.005)
            self.worst = max(self.worst, time.monotonic() - before - 0.005)


def test_publishing_and_stopping_do_not_block_the_event_loop(handler: pykka.ActorRef[Recorder], tmp_path: Path) -> None:
    async def run() -> float:
        async with Heartbeat() as heart:
            async with AsyncCluster(config(data_dir=tmp_path / "n1"), handler=handler) as cluster:
                for _ in range(5):
                    answers = await asyncio.gather(*(cluster.publish("t", b"x") for _ in range(50)))
                    assert len({answer.seq for answer in answers}) == 50
                slow = asyncio.create_task(cluster.write("slow", b"abc"))
                assert (await cluster.status()).leader_id == "n1"
                assert await slow == b"cba"
            return heart.worst

    # A blocking stop or slow write would take longer. The margin is for a busy machine.
    assert asyncio.run(run()) < 0.4


def test_one_node_serves_event_loops_in_two_threads(handler: pykka.ActorRef[Recorder]) -> None:
    async def publish(cluster: AsyncCluster, name: str, seqs: list[int]) -> None:
        seqs += [(await cluster.publish("t", f"{name}{n}".encode())).seq for n in range(50)]

    async def main() -> None:
        async with AsyncCluster(config(), handler=handler) as cluster:
            seqs: tuple[list[int], list[int]] = ([], [])
            other = threading.Thread(target=lambda: asyncio.run(publish(cluster, "b", seqs[1])))
            other.start()
            await publish(cluster, "a", seqs[0])
            await asyncio.to_thread(other.join, WAIT)
            assert sorted(seqs[0] + seqs[1]) == list(range(1, 101))
            assert seqs[0] == sorted(seqs[0])
            assert seqs[1] == sorted(seqs[1])

    asyncio.run(main())


def test_cancelling_an_awaited_publish_is_safe(handler: pykka.ActorRef[Recorder]) -> None:
    async def main() -> None:
        async with AsyncCluster(config(), handler=handler) as cluster:
            tasks = [asyncio.create_task(cluster.publish("t", b"%d" % n)) for n in range(40)]
            await asyncio.sleep(0)
            for task in tasks[::2]:
                task.cancel()
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
            assert all(isinstance(outcome, asyncio.CancelledError) for outcome in outcomes[::2])
            assert [outcome.seq for outcome in outcomes[1::2]] == sorted(outcome.seq for outcome in outcomes[1::2])
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(cluster.write("slow", b""), 0.05)
            assert (await cluster.publish("t", b"end")).seq <= 41
            assert (await cluster.write("w", b"abc")) == b"cba"

    asyncio.run(main())
    assert handler.ask("received")[-1] == b"end"


def test_an_event_loop_that_ends_before_the_response_does_no_harm(handler: pykka.ActorRef[Recorder]) -> None:
    with Cluster(config(), handler=handler) as cluster:
        shared = AsyncCluster(config())
        shared._ref = cluster.ref

        async def impatient() -> None:
            task = asyncio.create_task(shared.write("slow", b"x"))
            await asyncio.sleep(0.01)
            task.cancel()

        asyncio.run(impatient())
        assert cluster.write("w", b"abc") == b"cba"
        assert cluster.status().warnings == ()


def test_closing_async_events_ends_a_waiting_reader() -> None:
    async def main() -> None:
        async with AsyncCluster(config(bootstrap=True)) as cluster:
            events = await cluster.events()
            reader = asyncio.create_task(anext(events, None))
            await asyncio.sleep(0)
            events.close()
            await asyncio.wait_for(reader, WAIT)
            assert events.missed == 0

    asyncio.run(main())


def test_a_cancelled_start_leaves_no_node_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    began, go_on, nodes = threading.Event(), threading.Event(), []

    class Slow:
        @staticmethod
        def start(chosen: Config) -> Any:
            began.set()
            assert go_on.wait(WAIT)
            nodes.append(ClusterSupervisor.start(chosen))
            return nodes[0]

    monkeypatch.setattr(aio, "ClusterSupervisor", Slow)

    async def main() -> None:
        starting = asyncio.create_task(AsyncCluster(config()).start())
        assert await asyncio.to_thread(began.wait, WAIT)
        starting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await starting

    asyncio.run(main())
    go_on.set()
    eventually(lambda: bool(nodes) and not nodes[0].is_alive(), "the abandoned node is stopped", within=WAIT)


def test_an_error_after_a_cancelled_start_is_logged(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    began, go_on = threading.Event(), threading.Event()

    class Failing:
        @staticmethod
        def start(_: Config) -> Any:
            began.set()
            assert go_on.wait(WAIT)
            raise StorageError("the disk is gone")

    monkeypatch.setattr(aio, "ClusterSupervisor", Failing)

    async def main() -> None:
        starting = asyncio.create_task(AsyncCluster(config()).start())
        assert await asyncio.to_thread(began.wait, WAIT)
        starting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await starting

    asyncio.run(main())
    go_on.set()
    eventually(lambda: any("failed to start" in record.getMessage() for record in caplog.records), "the failure is in the log", within=WAIT)


def test_an_async_cluster_stops_while_the_application_uses_all_threads_of_asyncio() -> None:
    ended = threading.Event()

    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        try:
            async with AsyncCluster(config()):
                consumer = asyncio.create_task(asyncio.to_thread(ended.wait))
                await asyncio.sleep(0)
        finally:
            ended.set()
        await consumer

    asyncio.run(asyncio.wait_for(main(), WAIT))


def test_starting_a_running_async_cluster_raises_an_error() -> None:
    async def main() -> None:
        async with AsyncCluster(config()) as cluster:
            with pytest.raises(RuntimeError, match="already running"):
                await cluster.start()
        async with cluster:
            assert (await cluster.publish("t", b"1")).seq == 1

    asyncio.run(main())


def test_using_an_async_cluster_before_its_start_raises_an_error_with_advice() -> None:
    async def main() -> None:
        with pytest.raises(RuntimeError, match="async with AsyncCluster"):
            await AsyncCluster(config()).publish("t", b"")

    asyncio.run(main())
