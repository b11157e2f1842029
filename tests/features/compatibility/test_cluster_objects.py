"""A cluster object can be subclassed, warns if nobody starts it, and reports its start whole."""

from __future__ import annotations

import queue
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from coterie import Cluster, Config, HandlerActor, InvalidRequest
from coterie.testing import FREE_PORT
from tests.support.processes.scripts import run_script

pytestmark = pytest.mark.usefixtures("forked_nodes")
WAIT = 60


def config(**more: Any) -> Config:
    return Config(
        node_id="n1",
        in_memory=True,
        bootstrap=True,
        raft_addr=FREE_PORT,
        mem_bind=FREE_PORT,
        mgmt_addr=FREE_PORT,
        request_timeout=WAIT,
        **more,
    )


class Orders(HandlerActor):
    def __init__(self, **own: Any) -> None:
        super().__init__()
        self.seen: list[bytes] = []
        vars(self).update(own)

    def handle_sync(self, topic: str, data: bytes) -> None:
        self.seen.append(data)

    def handle_write(self, op: str, request: bytes) -> bytes:
        return b",".join(self.seen)


@pytest.mark.parametrize(("name", "value"), [("start_at", 1.5), ("each", "day"), ("handler_name", None), ("handler_topics", ["a"])])
def test_a_handler_with_an_invalid_attribute_is_refused(name: str, value: object) -> None:
    handler = Orders.start(**{name: value})
    try:
        with Cluster(config()) as cluster, pytest.raises(InvalidRequest, match=re.escape(f"{name}={value!r}: use")):
            cluster.register(handler)
    finally:
        handler.stop()


def test_a_handler_keeps_its_private_attributes_and_warns_of_methods_that_never_run(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    own = {"_turn": 0, "_started": 0, "_unfinished": [1]}
    handler = Orders.start(**own)
    try:
        with Cluster(config(data_dir=tmp_path), handler) as cluster:
            cluster.publish("t", b"1", acks="all")
            assert cluster.write("seen") == b"1"
            assert {name: getattr(handler.actor, name) for name in own} == own
            handler.actor.handler_name = "billing"
            cluster.register(handler)
            assert any("handle_write of the handler 'billing' never runs" in message for message in caplog.messages)
    finally:
        handler.stop()


class WithOwnState(Cluster):
    def __init__(self, config: Config, handler: Any) -> None:
        self.config = {"mine": 1}
        super().__init__(config, handler)
        self._locks, self._maps, self._starting = {}, {}, False

    def start(self) -> None:
        """Start a server of the application."""


class WithProperty(Cluster):
    config = property(lambda self: {"mine": 1})


class WithArgument(Cluster):
    def __init__(self, config: Config, handler: Any) -> None:
        super().__init__(config, handler)
        self.config = config


@pytest.mark.parametrize("kind", [WithOwnState, WithProperty, WithArgument])
def test_a_subclass_of_cluster_keeps_its_attributes(kind: type[Cluster]) -> None:
    given = config()
    with kind(given, Orders) as cluster:
        cluster.publish("t", b"1", acks="all")
        assert cluster.write("seen") == b"1"
        assert cluster.config == (given if kind is WithArgument else {"mine": 1})


PROGRAM = """
import logging, multiprocessing, os, sys, threading
from coterie import AsyncCluster, Cluster, HandlerActor
from coterie.service import unstarted

warned = threading.Event()
handler = logging.Handler(logging.WARNING)
handler.emit = lambda record: (os.write(1, f"{{role if os.getpid() == PARENT else 'worker'}}: {{record.getMessage()}}\\n".encode()), warned.set())
logging.getLogger().addHandler(handler)
role, PARENT, ANY = "parent", os.getpid(), "127.0.0.1:0"
settings = dict(node_id="n1", in_memory=True, bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY)
{}
"""
FORKS = """
cluster = Cluster(handler=HandlerActor, **settings)
unstarted.PATIENCE = 0.01
if not os.fork():
    warned.wait(60)
    os._exit(0)
os.wait()
"""


@pytest.mark.parametrize(
    ("program", "warned"),
    [
        ("unstarted.PATIENCE = 0.01; Cluster(handler=HandlerActor, **settings); warned.wait(60); role = 'too late'", ["parent"]),
        (
            "cluster = AsyncCluster(**settings); cluster.on('a', each='node', name='a')(lambda data: None); cluster.job(every=1)(lambda: None)",
            ["parent"],
        ),
        ("Cluster(**settings)", []),
        ("Cluster(handler=HandlerActor, **settings); cluster = Cluster(handler=HandlerActor, **settings).start()", []),
        ("exec('Cluster(handler=HandlerActor, **settings)', globals() | {'__name__': 'imported_by_a_tool'})", []),
        ("Cluster(handler=HandlerActor, **settings); multiprocessing.get_context('spawn').Process().start()", []),
        (FORKS, ["worker"]),
        ("Cluster(**settings).task(name='a')(lambda: None)", ["parent"]),
        ("Cluster(worker=False, **settings).task(name='a')(lambda: None)", []),
        ("from coterie.testing import LocalActors; LocalActors(Cluster(handler=HandlerActor, **settings))", []),
    ],
    ids=["keeps running", "ends", "has no work", "replaced", "imported", "spawns", "forks", "has tasks", "only enqueues", "is tested"],
)
def test_a_cluster_with_work_that_nobody_starts_warns_once(program: str, warned: list[str]) -> None:
    done = run_script(PROGRAM.format(program), node=True)
    assert done.returncode == 0, done.stderr
    assert [line.partition(":")[0] for line in done.stdout.splitlines() if "has not started it" in line] == warned


def test_a_second_cluster_object_warns_about_the_functions_of_the_first(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def cell() -> Cluster:
        cluster = Cluster(config(data_dir=tmp_path))
        cluster.on("orders", each="node", name="book")(lambda data: None)
        cluster.on("orders", name="cache", each="process")(lambda data: None)
        cluster.job(every="1h", name="report")(lambda: None)
        return cluster

    def warnings() -> list[str]:
        return [message for message in caplog.messages if "another cluster object" in message]

    with cell():
        assert warnings() == []
        with cell():
            handler, job = warnings()
            assert "the handler 'book'" in handler and "the job report" in job
    caplog.clear()
    with cell():
        assert warnings() == []


def test_callbacks_get_the_first_election_of_a_node_in_its_own_process(tmp_path: Path) -> None:
    def calls(**more: Any) -> list[str]:
        seen: queue.SimpleQueue[str] = queue.SimpleQueue()
        callbacks = {
            "on_election_start": lambda: seen.put("start"),
            "on_election_end": lambda leader: seen.put(f"end {leader.id}"),
            "on_leader_change": lambda leader: seen.put(f"leader {leader.id}"),
        }
        with Cluster(config(**callbacks, **more)):
            first = [seen.get(timeout=WAIT) for _ in range(3)]
        assert seen.empty()
        return first

    expected = calls()
    assert sorted(expected) == ["end n1", "leader n1", "start"]
    assert calls(data_dir=tmp_path) == expected


TRACED = """
import queue, sys
from opentelemetry import trace
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from coterie import Cluster, HandlerActor

ended, ANY = queue.SimpleQueue(), "127.0.0.1:0"
processor, provider = SpanProcessor(), TracerProvider()
processor.on_end = ended.put
provider.add_span_processor(processor)
trace.set_tracer_provider(provider)
with Cluster(handler=HandlerActor, node_id="n1", bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=sys.argv[1]) as cluster:
    with trace.get_tracer("shop").start_as_current_span("mine") as mine:
        cluster.publish("t", b"1", acks="all", timeout=60)
    missing = {"publish", "propose", "commit", "apply", "deliver"}
    while missing:
        print(missing)
        if (span := ended.get(timeout=30)).context.trace_id == mine.context.trace_id:
            missing.discard(span.name.split()[0])
print("complete")
"""


def test_the_first_publish_has_all_its_spans(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", TRACED, str(tmp_path)], capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout.splitlines()[-1:] == ["complete"], done.stdout + done.stderr
