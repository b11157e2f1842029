"""A process with no other call under way asks through a node of another release."""

from __future__ import annotations

import contextlib
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from coterie import Cluster, __version__
from tests.features.upgrades import with_rows
from tests.features.upgrades.hosts import HOSTS, WAIT, Hosts
from tests.features.upgrades.with_rows import Counter
from tests.support.processes.commands import ROOT
from tests.support.processes.programs import ON_DISK, PATIENCE, output_of, printed_in, running
from tests.support.releases import COMMITS, PREVIOUS, checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.integration]

PROGRAM = f"""
import signal
import coterie
from coterie import Cluster, ClusterActor, HandlerFailed

cluster = Cluster({ON_DISK}, data_dir=DATA)
cluster.start()
"""
HOST = """
print(coterie.__version__, flush=True)
signal.pause()
"""
GUEST = """
class Notes(ClusterActor[list[str]]):
    def add(self, word: str) -> str:
        self.state.append(word)
        return " ".join(self.state)

    def refuse(self) -> None:
        raise HandlerFailed("sold out")

cluster.register(Notes, name="notes", each="key")
ada = cluster.actor_named("notes", Notes, key="ada")
ada.tell(Notes.add, "a")
print(coterie.__version__, ada.ask(Notes.add, "b"), end=" ")
try:
    ada.ask(Notes.refuse)
except HandlerFailed:
    print("HandlerFailed", end=" ")
print(ada.ask(Notes.add, "c"))
cluster.stop()
"""


@pytest.mark.parametrize(("node", "process"), [(PREVIOUS, __version__), (__version__, PREVIOUS)])
def test_a_process_uses_the_node_of_another_release(tmp_path: Path, node: str, process: str) -> None:
    libraries = {PREVIOUS: str(checkout(COMMITS[PREVIOUS], tmp_path / "old")), __version__: str(ROOT)}
    program = PROGRAM.replace("DATA", repr(str(tmp_path / "data")))
    (guest := tmp_path / "guest").mkdir()
    with running(tmp_path, sys.executable, "-c", program + HOST, PYTHONPATH=libraries[node]):
        eventually(lambda: node in (tmp_path / "stdout").read_text(), within=PATIENCE)
        output_of(guest, program + GUEST, PYTHONPATH=libraries[process])
    assert (guest / "stdout").read_text() == f"{process} a b HandlerFailed a b c\n"
    assert f"runs version {node}, and this process {process}" in printed_in(guest)


@pytest.mark.timeout(600)
def test_each_ask_counts_once_while_the_nodes_go_back_to_the_previous_release(tmp_path: Path) -> None:
    old = checkout(COMMITS[PREVIOUS], tmp_path / "old")
    is_done = threading.Event()
    counts: list[int] = []

    def ask() -> None:
        while not is_done.wait(0.01):  # this paces the load
            counts.append(counter.ask(Counter.add))

    def wait_asks() -> None:
        goal = len(counts) + 10
        eventually(lambda: len(counts) >= goal or asker.done(), within=WAIT)

    with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack, with_rows)
        for host in HOSTS:
            hosts.launch(host, old if host == "a" else ROOT, "counter")
        for host in HOSTS:
            hosts.wait_ready(host)
        client = stack.enter_context(Cluster(hosts=hosts.entries, secret=hosts.secret, request_timeout=WAIT))
        eventually(lambda: client.status().may_fail == 1, within=WAIT)
        counter = client.actor_named("counter", Counter, key="ada").using(timeout=WAIT)
        asker = pool.submit(ask)
        try:
            # The old host stops first, so that the client uses a new node at least then.
            for host in HOSTS:
                hosts.stop(host)
                wait_asks()
                hosts.launch(host, old, "counter")
                hosts.wait_ready(host)
                wait_asks()
        finally:
            is_done.set()
            asker.result()
        assert counts == list(range(1, counter.state() + 1))
