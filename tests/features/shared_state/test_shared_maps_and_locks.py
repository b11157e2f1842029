"""Maps and locks of several processes that share a node, which may be killed, and of their children."""

from __future__ import annotations

import contextlib
import io
import os
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgpack
import pytest

from coterie import Config, LockTimeout, __version__
from coterie.actors.runtime import LightFuture
from coterie.locks import Lock, Locks
from coterie.maps import Map, Maps
from coterie.node import supervisor
from coterie.node.ipc.connection import Connection
from coterie.node.ipc.launch import connect
from coterie.node.ipc.messages import Hello, Restart
from coterie.node.maintenance import backup
from coterie.node.process.server import ServiceServer
from coterie.node.reference import ClusterRef
from coterie.proto.raft_messages import VOTER, Configuration, Server
from coterie.sdk.link.asking import ask_node
from coterie.sdk.link.reference import SharedRef
from coterie.state.commands import Acquire
from coterie.state.messages import ProcessStarted, StateRead, request
from tests.support.processes.lock_workers import SETUP, start
from tests.support.processes.nodes import node_of, pause_process
from tests.support.processes.services import Service, clusterctl_run, kill_node, running_node
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")


def test_a_lock_is_free_at_once_when_its_process_dies(services: Callable[..., Service]) -> None:
    first, second = start(services, 2)
    token = first("take(ttl=3600)")
    assert second("attempt(wait=0.1)") == "LockTimeout"
    second.post("attempt(wait=60)")
    first.kill()
    assert second.answer() > token


def test_a_paused_process_keeps_its_lock_because_the_node_renews_the_lease(services: Callable[..., Service]) -> None:
    first, second = start(services, 2)
    first("take(ttl=2)")
    pause_process(first.process.pid)
    assert second("attempt(wait=4)") == "LockTimeout"
    os.kill(first.process.pid, signal.SIGCONT)
    assert first("(held.check(), held.lost.is_set(), entered.close())") == (None, False, None)
    assert second("attempt(wait=60) > 0")


def test_a_lock_survives_a_crash_of_the_node(directory: Path, services: Callable[..., Service]) -> None:
    first, second = start(services, 2)
    first("take(ttl=60)")
    second("cluster.start() and 0")
    kill_node(directory)
    assert second("attempt(wait=3)") == "LockTimeout"
    assert first("(held.check(), entered.close())") == (None, None)
    assert second("attempt(wait=60) > 0")


def test_a_forked_child_holds_nothing(services: Callable[..., Service]) -> None:
    first, second = start(services, 2)
    first("take(ttl=60)")
    in_the_child = (
        "(held.lost.is_set(), outcome(held.check), outcome(entered.close), attempt(wait=0), numbers.put('a', 2), numbers.view['a'])"
    )
    lost, checked, left, again, _, value = first(f"numbers.put('a', 1) and numbers.view['a'] and in_child(lambda: {in_the_child})")
    assert (lost, checked, left, again, value) == (True, "LockLost", "LockLost", "LockTimeout", 2)
    assert first("(held.check(), held.lost.is_set())") == (None, False)
    assert second("attempt(wait=0)") == "LockTimeout"
    first("entered.close()")
    assert second("attempt(wait=60) > 0")


def test_views_and_watches_continue_after_a_crash_of_the_node(directory: Path, services: Callable[..., Service]) -> None:
    first, second = start(services, 2)
    assert first("[numbers.put(str(number), number) and len(numbers.view) for number in range(5)]") == [1, 2, 3, 4, 5]
    second("globals().update(watch=numbers.watch()) or next(watch) and len(numbers.view)")
    second.post("changes_until(watch, 'end')")
    for _ in range(2):
        kill_node(directory)
        assert second.process.poll() is None
        assert first("min(len(numbers.view) for _ in range(10_000))") >= 5, "the view never goes back"
        assert first("numbers.put('again', 7, timeout=60) and numbers.view['again']") == 7
    first("numbers.put('end', 8, timeout=60)")
    expected = {**{str(number): number for number in range(5)}, "again": 7, "end": 8}
    assert second.answer() == expected
    eventually(lambda: second("dict(numbers.view)") == expected)
    eventually(lambda: second("numbers.view.age") == 0)


def test_a_view_says_that_it_is_old_while_the_node_is_away(directory: Path, services: Callable[..., Service]) -> None:
    (worker,) = start(services)
    assert worker("numbers.put('a', 1) and numbers.view['a']") == 1
    eventually(lambda: worker("numbers.view.age") == 0)
    worker.post("next(age for _ in iter(int, 1) if (age := numbers.view.age))")
    kill_node(directory)
    assert worker.answer() > 0
    assert worker("numbers.view['a']") == 1
    eventually(lambda: worker("numbers.view.age") == 0)


def test_a_view_says_that_it_is_old_while_the_node_hangs(directory: Path, services: Callable[..., Service]) -> None:
    (worker,) = start(services)
    assert worker("numbers.put('a', 1) and numbers.view['a']") == 1
    eventually(lambda: worker("numbers.view.age") == 0)
    node = running_node(directory)
    pause_process(node)
    try:
        eventually(lambda: worker("numbers.view.age") > 1)
    finally:
        os.kill(node, signal.SIGCONT)
    eventually(lambda: worker("numbers.view.age") == 0)


@pytest.mark.long
@pytest.mark.timeout(240)
def test_a_watch_that_is_cut_off_past_compaction_gets_the_map_again(tmp_path: Path) -> None:
    """Meanwhile the other nodes remove the commands that its node lacks."""
    short = {"trailing_entries": 5, "command_snapshot_every": 10, "retain_records": 5}
    with contextlib.ExitStack() as stack:
        workers = {}
        for name in ("n1", "n2", "n3"):
            seeds = workers["n1"]("cluster.ref.addresses()['gossip']") if workers else ""
            workers[name] = Service(tmp_path / name, node_id=name, bootstrap=not workers, seeds_csv=seeds, **short)
            stack.callback(lambda name=name: node_of(tmp_path / name) and kill_node(tmp_path / name))
            stack.callback(workers[name].kill)
            workers[name](f"exec({SETUP!r}, globals())")
        writer, reader = workers["n1"], workers["n3"]
        for name in ("n2", "n3"):
            raft = workers[name]("cluster.ref.addresses()['raft']")
            eventually(lambda name=name, raft=raft: writer(f"type(outcome(cluster.join, '{name}', '{raft}')).__name__") == "Joined")
        writer("numbers.put('before', 1) and numbers.put('changed', 1)")
        eventually(lambda: reader("len(numbers.view)") == 2)
        reader("globals().update(watch=numbers.watch()) or type(next(watch)).__name__")
        frozen = running_node(tmp_path / "n3")
        pause_process(frozen)
        try:
            # n3 reads the buffers of its connection when it continues, so the entries must not fit into them.
            # The puts lie between the fillers, because the leader may make its snapshot for n3 before the last write.
            for first in range(0, 600, 10):
                writer("cluster.publish('filler', bytes(500_000), timeout=60).seq")
                writer(f"[numbers.put(str(number % 9), number, timeout=60) for number in range({first}, {first + 10})]")
                if first == 300:  # past those buffers, and before the snapshot
                    writer("numbers.delete('before')")
            reader.post("changes_until(watch, 'end')")
        finally:
            os.kill(frozen, signal.SIGCONT)
        writer("numbers.put('changed', 2, timeout=60) and numbers.put('end', 3, timeout=60)")
        seen = {key: value for key, value in reader.answer().items() if value is not None}
        assert reader("snapshots") >= 1
        assert seen == dict(writer("numbers.items()"))


SHARED_STATE = """
import msgpack, msgspec
from coterie.actors.runtime import Actor
from coterie.state.codec import decode_result
from coterie.state.commands import *
from coterie.state.messages import *

class Watcher(Actor):
    seen = []

    def on_receive(self, message):
        self.seen.append(message)

def apply(command):
    return msgspec.structs.astuple(decode_result(cluster.ref.ask(request(command, timeout=60.0)).result))

def content():
    # Returns the map, from the last snapshot and the changes after it.
    values = {}
    for message in Watcher.seen:
        if isinstance(message, MapChanges):
            values = {} if message.snapshot else values
            for key, value, revision, _ in message.changes:
                values.pop(key, None) if value is None else values.update({key: (value, revision)})
    return values

watcher = Watcher.start()
cluster.start()
cluster.ref.ask(WatchMap("flags", watcher))
cluster.ref.ask(WatchOwned(cluster.ref.process, watcher))
"""


def test_processes_watch_the_shared_state_also_after_the_node_has_crashed(directory: Path, services: Callable[..., Service]) -> None:
    first, second = services(), services()
    for service in (first, second):
        service(f"exec({SHARED_STATE!r}, globals())")
    changes = "[(m.snapshot, m.changes) for m in Watcher.seen if isinstance(m, MapChanges) and (m.snapshot or m.changes)]"
    eventually(lambda: first(changes) == second(changes) == [(True, ())])
    (revision,) = first("apply(PutKey('flags', 'a', b'1'))")
    eventually(lambda: second(changes)[1:] == [(False, (("a", b"1", revision, False),))])
    kill_node(directory)
    eventually(lambda: [snapshot for snapshot, _ in second(changes)[2:]][:1] == [True], "the next node sends the whole map")
    eventually(lambda: second("content()") == {"a": (b"1", revision)}, "the node has everything again, which may take it a moment")
    live = "[m.live for m in Watcher.seen if isinstance(m, MapChanges)]"
    assert False in second(live), "the process has learned that its node was away"
    eventually(lambda: second(live)[-1])
    (deleted,) = first("apply(Delete('flags', 'a'))")
    assert deleted > revision
    eventually(lambda: second(changes)[-1] == (False, (("a", None, deleted, False),)))
    assert second("content()") == {}


@pytest.mark.long
def test_a_lock_passes_on_when_its_process_dies_but_not_when_the_node_does(directory: Path, services: Callable[..., Service]) -> None:
    first, second = services(), services()
    for service in (first, second):
        service(f"exec({SHARED_STATE!r}, globals())")
    acquire = "apply(Acquire('l', 'n1', cluster.ref.process, 1, 600.0))"
    held, attempt = first(acquire)
    assert attempt == 1
    assert second(acquire) == ()
    kill_node(directory)
    assert first(acquire) == (held, 1), "it still has the lock, with the same token"
    got = "[owned for m in Watcher.seen if isinstance(m, OwnedChanges) for owned in m.owned if owned[3]]"
    ask_node(directory, Restart(), timeout=60)
    assert first(acquire) == (held, 1), "a planned restart takes nothing away either"
    assert second(got) == []
    first.kill()
    ((kind, name, number, token),) = eventually(lambda: second(got))
    assert (kind, name, number) == ("lock", "l", 1) and token > held


@pytest.fixture
def served(directory: Path) -> Iterator[ClusterRef]:
    """A shared node in this process."""
    free = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    config = Config(node_id="n1", bootstrap=True, data_dir=str(directory), **free)
    node = supervisor.Supervisor.start(config)
    server = ServiceServer.start(config, node)
    yield node
    server.stop()
    node.stop()


def test_a_node_knows_a_process_before_it_accepts_it(directory: Path, served: ClusterRef, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, it would take the first lock away, as from a process that has ended."""
    inform = supervisor._REQUESTS[ProcessStarted]
    busy: Any = lambda *arguments: threading.Timer(0.5, inform, arguments).start()  # noqa: E731
    monkeypatch.setitem(supervisor._REQUESTS, ProcessStarted, busy)
    process = SharedRef(Config(node_id="n1", data_dir=str(directory)), guest=True)
    locks = Locks(lambda: process, "n1")
    with Lock(locks, "l", 20, 60) as held:
        assert not held.lost.wait(1.0)
        assert msgpack.unpackb(served.ask(StateRead("locks", msgpack.packb(()))))["l"]
    locks.close()
    process.stop()


def test_a_process_keeps_its_locks_if_its_old_connection_ends_after_it_has_connected_again(directory: Path, served: ClusterRef) -> None:
    def greet() -> Connection:
        sock, welcome = connect(directory), LightFuture()
        assert sock is not None
        connection = Connection(sock, "p", lambda message, reply: None, lambda *_: None)
        connection.start()
        connection.ask(Hello(__version__, os.getpid(), {"node_id": "n1"}, 30, "p"), welcome)
        welcome.get(timeout=20)
        return connection

    old, new = greet(), greet()
    served.ask(request(Acquire("l", "n1", "p", 1, 60.0)))
    locks = Locks(lambda: served, "n1")
    for connection, wait, free in ((old, 1.0, False), (new, 20.0, True)):
        connection.close()
        with contextlib.suppress(LockTimeout), Lock(locks, "l", wait, 60):
            assert free
            free = False
        assert not free
    locks.close()


@pytest.mark.long
def test_a_process_that_outlives_a_restore_learns_what_it_has_lost(directory: Path) -> None:
    """The restored cluster counts its commands from an earlier one on, and doesn't know the locks since then."""
    with clusterctl_run(directory):
        process = SharedRef(Config(node_id="n1", data_dir=str(directory), request_timeout=60.0), guest=True)
        locks, flags = Locks(lambda: process, "n1"), Maps(lambda: process, Map).get("flags", None)
        flags.put("a", 0)
    with contextlib.ExitStack() as stack:
        stack.callback(process.stop)
        stack.callback(locks.close)
        eventually(lambda: not (directory / "node.sock").exists())
        copy = io.BytesIO()
        backup.take(directory, None, copy, lambda *_: None)
        with clusterctl_run(directory):
            for number in range(1, 30):
                flags.put("a", number)
            assert flags.view["a"] == 29
            held = Lock(locks, "l", 60, 600).__enter__()
        eventually(lambda: not (directory / "node.sock").exists())
        shutil.rmtree(directory)
        copy.seek(0)
        backup.restore(backup.verify(copy), directory, None, "n1", Configuration((Server("n1", "127.0.0.1:1", VOTER),)))
        with clusterctl_run(directory), Lock(locks, "other", 60, 600) as other:
            assert held.lost.wait(20)
            assert other.token > held.token
            eventually(lambda: flags.view["a"] == 0)


@pytest.mark.long
def test_no_live_process_loses_its_lock_while_the_leader_is_frozen(tmp_path: Path) -> None:
    ttl, directories = 4.0, {name: tmp_path / name for name in ("n1", "n2", "n3")}
    with contextlib.ExitStack() as stack:
        workers: dict[str, Service] = {}
        seeds = ""
        for name, place in directories.items():
            worker = workers[name] = Service(place, node_id=name, bootstrap=not seeds, seeds_csv=seeds)
            stack.callback(kill_node, place)
            stack.callback(worker.kill)
            worker(f"exec({SHARED_STATE!r}, globals())")
            seeds = seeds or worker("cluster.ref.addresses()['gossip']")
            if name != "n1":
                raft = worker("cluster.ref.addresses()['raft']")
                eventually(
                    lambda name=name, raft=raft: workers["n1"](f"type(outcome(cluster.join, {name!r}, {raft!r})).__name__ == 'Joined'"),
                    within=30,
                )
        for name in ("n1", "n2"):
            assert len(workers[name](f"apply(Acquire('of {name}', {name!r}, cluster.ref.process, 1, {ttl}))")) == 2
        time.sleep(ttl / 2)  # the leases are renewed
        leader = running_node(directories["n1"])
        pause_process(leader)
        until = time.monotonic() + 3 * ttl
        while time.monotonic() < until:
            assert workers["n3"](f"apply(Acquire('of n2', 'n3', cluster.ref.process, 1, {ttl}, False))") == ("n2",)
        os.kill(leader, signal.SIGCONT)
        until = time.monotonic() + 2 * ttl
        while time.monotonic() < until:
            assert workers["n3"](f"apply(Acquire('of n2', 'n3', cluster.ref.process, 1, {ttl}, False))") == ("n2",)
        lost = "[lost for m in Watcher.seen if isinstance(m, OwnedChanges) for lost in m.lost]"
        assert workers["n2"](lost) == []
        assert workers["n1"](lost) == [("lock", "of n1", 1)], "its own lease ended while it was frozen, and it knows that"


@pytest.mark.long
def test_only_the_holder_on_a_frozen_leader_loses_its_lock(tmp_path: Path) -> None:
    ttl = 10  # the default, which leaves a busy machine time for the election
    with contextlib.ExitStack() as stack:
        workers: dict[str, Service] = {}
        for name in ("n1", "n2", "n3"):
            seeds = workers["n1"]("cluster.ref.addresses()['gossip']") if workers else ""
            workers[name] = Service(tmp_path / name, node_id=name, bootstrap=not workers, seeds_csv=seeds, auto_join=True)
            stack.callback(lambda name=name: node_of(tmp_path / name) and kill_node(tmp_path / name))
            stack.callback(workers[name].kill)
            workers[name](f"exec({SETUP!r}, globals()) or cluster.start() and 0")
        for worker in workers.values():
            eventually(lambda worker=worker: worker("[m.suffrage for m in cluster.status().members]") == ["voter"] * 3, within=90)
        tokens = {name: worker(f"take({name!r}, ttl={ttl})") for name, worker in workers.items()}
        leader = eventually(lambda: name if (name := workers["n1"]("cluster.status().leader_id")) in workers else None)
        cut_off = workers.pop(leader)
        (first_name, first), (_, second) = workers.items()
        node = running_node(tmp_path / leader)
        assert cut_off("held.check()") is None
        pause_process(node)
        try:
            second.post(f"attempt({first_name!r}, wait={3 * ttl})")
            assert first(f"attempt({leader!r}, wait=90)") > tokens[leader]
            assert cut_off("(outcome(held.check), held.lost.wait(30))") == ("LockLost", True), "it knows that without its node"
            assert second.answer() == "LockTimeout"
        finally:
            os.kill(node, signal.SIGCONT)
        assert cut_off("outcome(entered.close)") == "LockLost"
        assert cut_off(f"attempt({leader!r}, wait=90)") > tokens[leader], "the old leader is back"
        assert second(f"attempt({first_name!r}, wait={ttl})") == "LockTimeout"
        for worker in (first, second):
            assert worker("(held.check(), held.lost.is_set(), entered.close())") == (None, False, None)
        assert second(f"attempt({first_name!r}, wait=90)") > tokens[first_name]
