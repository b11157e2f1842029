"""The probes and the status report an actor or thread that has ended.

The list is the table in docs/internals/architecture.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import gc
import json
import re
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pykka
import pytest

from coterie import Cluster, Config, HandlerActor, Status
from tests.support.processes.commands import clusterctl
from tests.support.waiting import eventually

PAGE = (Path(__file__).parents[3] / "docs/internals/architecture.md").read_text()
WAIT = 20.0


def threads() -> dict[str, str]:
    """Return what happens when a thread ends, by its name in the table."""
    table = PAGE.partition("| if one ends unexpectedly |\n")[2].partition("\n\n")[0]
    rows = [line.strip("| ").split(" | ") for line in table.splitlines()[1:]]
    return {name: row[3] for row in rows for name in re.findall(r"`([^`]+)`", row[0])}


EVENT_LOOPS = ("http", "grpc-json")
ENDS_THE_NODE = sorted(name for name, then in threads().items() if then == "the node fails")
# A node takes seconds to notice the end of a thread. So `make test` tries one of each kind, and `make release` the others.
SAMPLE = ("supervisor", "raft", "events", "gossip-udp", "http")


class Sink(HandlerActor):
    def handle_sync(self, topic: str, data: bytes) -> None:
        return


class Node:
    """The node n1, which leads n2, with all features that start threads."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path) -> None:
        made = clusterctl("tls", "init", "--dir", str(directory / "tls"), "--nodes", "n1,n2", "--output", "json")
        files = json.loads(made.stdout)

        def cluster(name: str, **more: Any) -> Cluster:
            pair = files["nodes"][name]
            tls = {"tls_enable": True, "tls_ca": files["ca"], "tls_cert": pair["cert"], "tls_key": pair["key"]}
            free = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
            return stack.enter_context(Cluster(Config(node_id=name, data_dir=directory / name, isolation="thread", **tls, **free, **more)))

        self.cluster = cluster("n1", bootstrap=True, app_handlers=Sink, on_leader_change=lambda info: None)
        other = cluster("n2", seeds_csv=self.cluster.ref.addresses()["gossip"])
        self.cluster.join("n2", other.ref.addresses()["raft"])
        self.addresses = self.cluster.ref.addresses()
        self._components = self.cluster.ref.actor._components
        self._ask_go_node()
        context = ssl.create_default_context(cafile=files["ca"])
        context.load_cert_chain(files["client"]["cert"], files["client"]["key"])
        self._http = stack.enter_context(httpx.Client(verify=context, trust_env=False, timeout=2.0))

    def livez(self) -> tuple[int, str]:
        try:
            answer = self._http.get(f"https://{self.addresses['http']}/livez")
        except httpx.HTTPError as error:
            return 0, repr(error)
        return answer.status_code, answer.text

    def thread(self, name: str) -> threading.Thread | None:
        return next((thread for thread in threading.enumerate() if thread.name == f"n1/{name}"), None)

    def end(self, thread: threading.Thread) -> None:
        """Stop an actor without its node's knowledge, or end a thread.

        A thread gets a SystemExit and some work, because it does not notice while it waits. An event loop gets it in a callback,
        because uvicorn catches it in a request.
        """
        if thread.name.endswith(EVENT_LOOPS):
            (loop,) = (one for one in gc.get_objects() if isinstance(one, asyncio.BaseEventLoop) and one._thread_id == thread.ident)
            loop.call_soon_threadsafe(sys.exit)
            return
        for actor in gc.get_objects():
            if pykka.Actor in type(actor).__mro__ and getattr(actor, "_thread", None) is thread:
                actor.actor_ref.stop(block=False)
                return
        assert thread.ident is not None
        assert ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident), ctypes.py_object(SystemExit)) == 1
        self._ask_go_node()
        for address in (self.addresses["raft"], self.addresses["gossip"]):
            host, _, port = address.rpartition(":")
            socket.create_connection((host, int(port)), 2.0).close()
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                sock.sendto(b"?", (host, int(port)))

    def _ask_go_node(self) -> None:
        self._components.interop.write("127.0.0.1:1", "ask", b"", 0.1)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with contextlib.ExitStack() as stack:
        yield Node(stack, tmp_path)


def test_architecture_docs_list_every_thread_of_a_node(node: Node) -> None:
    node.cluster.publish("orders", b"x")
    assert node.livez() == (200, "ok")
    running = {thread.name.partition("/")[2] for thread in threading.enumerate() if thread.name.startswith("n1/")}
    known = threads().keys()
    assert {name for name in running if not any(name.startswith(one) for one in known) and not name.endswith("-writer")} == set()
    assert {name for name in ENDS_THE_NODE if name not in running} == set(), (
        "the node of these tests runs all of them, so that the next test can end each"
    )


@pytest.mark.parametrize("name", [name if name in SAMPLE else pytest.param(name, marks=pytest.mark.long) for name in ENDS_THE_NODE])
def test_the_probes_and_the_status_report_a_thread_that_has_ended(tmp_path: Path, name: str) -> None:
    """Event loops run in their own process.

    They would leave connections open, and so fail later tests.
    """
    if name in EVENT_LOOPS:
        subprocess.run([sys.executable, "-m", __name__, str(tmp_path), name], check=True, timeout=90)
    else:
        check_ended_thread(tmp_path, name)


def check_ended_thread(directory: Path, name: str) -> None:
    with contextlib.ExitStack() as stack:
        node = Node(stack, directory)
        thread = node.thread(name)
        assert thread is not None and node.livez() == (200, "ok")
        node.end(thread)
        thread.join(WAIT)
        eventually(lambda: node.livez()[0] != 200, "the probe fails", within=WAIT)
        if name == "supervisor":
            return  # no actor is left that could answer
        # without these two, no server answers
        assert name in ("http", "management") or (name in node.livez()[1] and node.livez()[0] == 503)
        eventually(
            lambda: any(name in text for text in node.cluster.ref.ask(Status(local=True)).warnings), "the status names it", within=WAIT
        )
        assert node.cluster.ref.failure() is not None, "`coterie run` ends"


if __name__ == "__main__":
    check_ended_thread(Path(sys.argv[1]), sys.argv[2])
