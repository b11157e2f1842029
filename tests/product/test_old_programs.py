"""Programs for earlier versions keep working, or say why they don't."""

from __future__ import annotations

import asyncio
import pkgutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from coterie import AsyncCluster, Cluster, Config, HandlerActor, InvalidRequest, UnknownMember, deprecated
from coterie.testing import FREE_PORT

pytestmark = pytest.mark.usefixtures("forked_nodes")
WAIT = 60


def config(**more: Any) -> Config:
    return Config(node_id="n1", bootstrap=True, raft_addr=FREE_PORT, mem_bind=FREE_PORT, mgmt_addr=FREE_PORT, request_timeout=WAIT, **more)


class Orders(HandlerActor):
    def __init__(self, **own: Any) -> None:
        super().__init__()
        self.seen: list[bytes] = []
        vars(self).update(own)

    def handle_sync(self, topic: str, data: bytes) -> None:
        self.seen.append(data)

    def handle_write(self, op: str, request: bytes) -> bytes:
        return b",".join(self.seen)


@pytest.mark.parametrize(("old", "new"), deprecated.NAMES.items())
def test_an_old_import_works_and_names_its_successor(old: str, new: str) -> None:
    module, _, name = old.rpartition(".")
    names: dict[str, Any] = {}
    with pytest.warns(DeprecationWarning, match=f"{old} is deprecated; use {new}") as caught:
        exec(compile(f"from {module} import {name}", "program.py", "exec"), names)
    assert names[name] is pkgutil.resolve_name(new)
    assert "program.py" in {warning.filename for warning in caught}


def test_other_names_stay_unknown() -> None:
    for statement in ("import coterie.cli_table", "from coterie.cli_tables import shows"):
        with pytest.raises(ImportError):
            exec(statement)


def test_transfer_has_its_old_name() -> None:
    async def transfer() -> None:
        async with AsyncCluster(config()) as cluster:
            await cluster.publish("t", b"")
            await cluster.transfer_leadership(member_id="n9")

    with pytest.warns(DeprecationWarning, match="use transfer"), pytest.raises(UnknownMember, match="n9"):
        asyncio.run(transfer())
    with Cluster(config()) as cluster:
        cluster.publish("t", b"")
        with pytest.warns(DeprecationWarning, match="use transfer"), pytest.raises(UnknownMember, match="n9"):
            cluster.transfer_leadership("n9")


def test_a_handler_keeps_attributes_whose_names_coterie_uses(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    own = {"start_at": 1.5, "each": "day", "handler_name": None, "handler_topics": ["a"], "_turn": 0, "_started": 0, "_unfinished": [1]}
    handler = Orders.start(**own)
    try:
        with Cluster(config(data_dir=tmp_path), handler) as cluster:
            cluster.publish("t", b"1", acks="all")
            assert cluster.write("seen") == b"1"
            assert {name: getattr(handler.actor, name) for name in own} == own
            assert "ignored the handler's attribute each='day'; if it is meant for coterie, use 'node' or 'process'" in caplog.messages
            with pytest.raises(InvalidRequest, match="each='day'"):
                cluster.register(handler, name="second")
            handler.actor.handler_name, handler.actor.handler_topics = "billing", "*"
            cluster.register(handler, each="node", start_at="now")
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
from coterie.actors.service import reminders

warned = threading.Event()
handler = logging.Handler(logging.WARNING)
handler.emit = lambda record: (os.write(1, f"{{role}}: {{record.getMessage()}}\\n".encode()), warned.set())
logging.getLogger().addHandler(handler)
role, ANY = "parent", "127.0.0.1:0"
settings = dict(node_id="n1", bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY)
{}
"""
FORKS = """
cluster = Cluster(handler=HandlerActor, **settings)
reminders.PATIENCE = 0.01
if not os.fork():
    role = "worker"
    warned.wait(60)
    os._exit(0)
os.wait()
"""


@pytest.mark.parametrize(
    ("program", "warned"),
    [
        ("reminders.PATIENCE = 0.01; Cluster(handler=HandlerActor, **settings); warned.wait(60); role = 'too late'", ["parent"]),
        ("cluster = AsyncCluster(**settings); cluster.on('a')(lambda data: None); cluster.job(every=1)(lambda: None)", ["parent"]),
        ("Cluster(**settings)", []),
        ("Cluster(handler=HandlerActor, **settings); cluster = Cluster(handler=HandlerActor, **settings).start()", []),
        ("exec('Cluster(handler=HandlerActor, **settings)', globals() | {'__name__': 'imported_by_a_tool'})", []),
        ("Cluster(handler=HandlerActor, **settings); multiprocessing.get_context('spawn').Process().start()", []),
        (FORKS, ["worker"]),
    ],
    ids=["keeps running", "ends", "has no work", "replaced", "imported", "spawns", "forks"],
)
def test_a_cluster_with_work_that_nobody_starts_warns_once(program: str, warned: list[str]) -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM.format(program)], capture_output=True, text=True, timeout=120, check=True)
    assert [line.partition(":")[0] for line in done.stdout.splitlines() if "has not started it" in line] == warned
