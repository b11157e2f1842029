"""Broadcasts between real nodes, processes and clients."""

import asyncio
import os
import re
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from coterie import AsyncCluster, BroadcastStatus, Cluster, InvalidRequest, PayloadTooLarge, Unreachable
from coterie.sdk.shared.listeners import Inbox
from coterie.testing import LocalCluster
from coterie.transport.secret import new_secret
from tests.support.clients import client_of
from tests.support.ports import free_entry
from tests.support.processes.nodes import node_of, pause_process
from tests.support.processes.relays import Roaming
from tests.support.processes.services import ALONE, Service, clusterctl, kill_node
from tests.support.waiting import eventually

SECRET = new_secret()
WAIT = 60
CALM = {"heartbeat_timeout": 10, "election_timeout": 10, "lease_timeout": 10}


@dataclass
class Typing:
    user: str


@pytest.fixture(scope="module")
def nodes():
    with LocalCluster(3, client_addr="127.0.0.1:0", secret=SECRET, **CALM) as cluster:
        yield cluster


def read(listener, count):
    return [listener.get(WAIT) for _ in range(count)]


@pytest.mark.smoke
def test_all_listeners_get_the_messages_of_a_sender_in_order(nodes):
    before = nodes["n1"].status().last_index
    nodes["n2"].broadcast("order", "too early")
    listeners = [nodes[name].listen("order") for name in ("n1", "n2", "n2", "n3")]
    sent = [None, 0, "", {"a": [1]}, *range(300)]
    for message in sent:
        nodes["n2"].broadcast("order", message)
    for listener in listeners:
        with listener:
            assert (read(listener, len(sent)), listener.missed) == (sent, 0)
    assert nodes["n1"].status().last_index == before


def test_a_message_right_after_listen_arrives(nodes):
    for number in range(100):
        with nodes["n3"].listen(f"new.{number}", bytes) as listener:
            nodes[f"n{1 + number % 2}"].broadcast(f"new.{number}", b"\xff")
            assert listener.get(WAIT) == b"\xff"


def test_a_message_of_another_type_is_skipped_and_counted(nodes, caplog):
    with nodes.listen("typed", Typing) as listener:
        nodes.broadcast("typed", {"name": "secret"})
        nodes.broadcast("typed", Typing("ada"))
        assert (next(listener), listener.missed) == (Typing("ada"), 1)
    assert "doesn't fit its type" in caplog.text
    assert "secret" not in caplog.text


def test_a_slow_listener_keeps_the_newest_messages_and_delays_nobody(nodes):
    node = nodes["n1"]
    with node.listen("slow", capacity=3) as slow, node.listen("slow", max_age=1e-6) as stale, node.listen("slow") as quick:
        for number in range(10):
            nodes["n2"].broadcast("slow", number)
        assert (read(quick, 10), quick.missed) == (list(range(10)), 0)
        assert (read(slow, 3), slow.missed) == ([7, 8, 9], 7)
        with pytest.raises(TimeoutError):
            stale.get(0)
        assert stale.missed == 10
    with node.listen("large", bytes) as listener:
        for _ in range(40):
            node.broadcast("large", bytes(1 << 20))
        assert listener.missed == 8


def test_many_listeners_get_all_in_order_and_hold_up_no_answer(nodes, monkeypatch):
    proceed, put = threading.Event(), Inbox.put
    monkeypatch.setattr(Inbox, "put", lambda *arguments: proceed.wait(WAIT) and put(*arguments))  # as slow as thousands of them
    with client_of(nodes, secret=SECRET) as client:
        listeners = [client.listen("crowd") for _ in range(20)]
        for number in range(50):
            client.broadcast("crowd", number)
        client.map("crowd").put("answered", True)
        proceed.set()
        assert all(read(listener, 50) == list(range(50)) for listener in listeners)


def test_a_listener_that_is_never_closed_ends_with_its_last_reference():
    with Cluster(**ALONE) as cluster:
        cluster.listen("forgotten")
        with cluster.listen("kept"):
            assert cluster.status().broadcasts[0].listeners == 1


def test_closing_ends_a_loop_in_another_thread(nodes):
    listener, seen = nodes.listen("closing"), []
    reader = threading.Thread(target=seen.extend, args=(listener,))
    reader.start()
    nodes.broadcast("closing", 1)
    eventually(lambda: seen == [1])
    listener.close()
    reader.join(WAIT)
    assert not reader.is_alive()
    with pytest.raises(InvalidRequest, match="is closed"):
        listener.get()


@pytest.mark.parametrize("name", ["", 7, b"room", "x" * 256, "room.*", "coterie.state", "a\nb", "\ud800"])
def test_bad_names_are_refused(nodes, name):
    with pytest.raises(InvalidRequest, match="name="):
        nodes.broadcast(name, 1)
    with pytest.raises(InvalidRequest, match="name="):
        nodes.listen(name)


def test_bad_values_and_limits_are_refused(nodes):
    with pytest.raises(PayloadTooLarge, match="1048576"):
        nodes.broadcast("bad", bytes((1 << 20) + 1))
    with pytest.raises(InvalidRequest, match="JSON"):
        nodes.broadcast("bad", object())
    for option in ({"capacity": 0}, {"capacity": 1.5}, {"max_age": "soon"}):
        with pytest.raises(InvalidRequest, match=next(iter(option))):
            nodes.listen("bad", **option)


def test_an_async_client_listens_and_a_cancelled_read_loses_nothing(nodes):
    async def main():
        async with client_of(nodes, AsyncCluster, secret=SECRET) as client:
            async with client.listen("async", Typing) as messages:
                with pytest.raises(TimeoutError):
                    await messages.get(0.001)
                await asyncio.gather(*(client.broadcast("async", Typing(str(number))) for number in range(50)))
                assert [(await anext(messages)).user for _ in range(50)] == [str(number) for number in range(50)]
            assert [message async for message in messages] == []
            open_at_the_end = await client.listen("async")
        assert [message async for message in open_at_the_end] == []

    asyncio.run(main())


def test_a_listener_follows_its_client_and_learns_of_the_gap(nodes):
    roaming = Roaming(nodes, secret=SECRET)
    try:
        with roaming.client.listen("moves") as listener:
            for gaps, name in enumerate(("n2", "n3"), 1):
                roaming.move(name)
                eventually(lambda gaps=gaps: listener.missed == 2 * gaps)  # its start and its end
                nodes["n1"].broadcast("moves", name)
                roaming.client.broadcast("moves", "own")
                assert sorted(read(listener, 2)) == [name, "own"]
    finally:
        roaming.close()


def test_a_listener_learns_of_a_gap_while_its_client_has_no_node():
    with LocalCluster(1, client_addr="127.0.0.1:0", secret=SECRET) as cluster, client_of(cluster, secret=SECRET) as client:
        listener = client.listen("room")
        cluster.kill("n1")
        eventually(lambda: listener.missed == 1, within=WAIT)
        assert not listener.closed


def test_any_node_shows_the_listeners_and_drops_of_all_nodes():
    with LocalCluster(3, **CALM) as cluster, cluster["n2"].listen("room", capacity=1):
        for number in range(3):
            cluster["n3"].broadcast("room", number)
        expected = (BroadcastStatus("n2", listeners=1, delivered=3, dropped=2), BroadcastStatus("n3", sent=3))
        eventually(lambda: cluster["n3"].status().broadcasts == expected, within=WAIT)
        address = cluster["n2"].ref.addresses()["http"]
        assert re.search(r"n2\s+1\s+0\s+3\s+2", clusterctl("cache", "--addr", address, "--output", "table"))
        wanted = {"coterie_broadcast_listeners 1.0", 'coterie_broadcast_dropped_total{reason="listener"} 2.0'}
        eventually(lambda: wanted <= set(httpx.get(f"http://{address}/metrics", trust_env=False).text.splitlines()), within=WAIT)


def test_broadcasts_need_no_quorum_and_reach_a_restarted_node(tmp_path):
    with LocalCluster(4, directory=tmp_path) as cluster:
        listener = cluster["n4"].listen("room")
        cluster["n3"].broadcast("room", "first")
        assert listener.get(WAIT) == "first"
        cluster.stop("n4")
        assert list(listener) == []
        listener = cluster.restart("n4").listen("room")
        cluster["n3"].broadcast("room", "again")
        assert listener.get(WAIT) == "again"
        cluster.kill("n1")
        cluster.kill("n2")
        cluster["n3"].broadcast("room", "without a quorum")
        assert listener.get(WAIT) == "without a quorum"


def test_a_listener_whose_node_ends_raises():
    with Cluster(**ALONE) as cluster:
        listener = cluster.listen("room")
        cluster.broadcast("room", "last")
        cluster.ref.stop()
        assert next(listener) == "last"
        with pytest.raises(Unreachable, match="has stopped"):
            next(listener)


@pytest.mark.usefixtures("forked_nodes")
def test_a_listener_survives_its_node_and_a_fork_refuses_it(services, directory):
    one, other = services(request_timeout=WAIT), services(request_timeout=WAIT)
    assert one("(room := cluster.listen('room')).missed") == 0
    other("cluster.broadcast('room', 1)")
    assert one("room.get(60)") == 1
    kill_node(directory)
    eventually(lambda: one("room.missed") == 2, within=WAIT)
    assert one("in_child(lambda: (outcome(room.get), room.close(), cluster.broadcast('room', 2)))") == ("InvalidRequest", None, None)
    assert one("room.get(60)") == 2


@pytest.mark.usefixtures("forked_nodes")
def test_a_paused_process_delays_no_sender_and_learns_what_it_has_missed(services):
    paused, sender = services(request_timeout=WAIT), services(request_timeout=WAIT)
    paused("(room := cluster.listen('room', bytes, max_age='1h')).missed")
    pause_process(paused.process.pid)
    assert sender("len([cluster.broadcast('room', bytes(1 << 20)) for _ in range(50)])") == 50
    os.kill(paused.process.pid, signal.SIGCONT)
    eventually(lambda: paused("room.missed") == 18, within=WAIT)
    assert paused("len([room.get(60) for _ in range(32)])") == 32


def peak_mebibytes(pid):
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) >> 10


@pytest.mark.long
def test_listeners_that_never_read_cost_little_memory_and_no_election(tmp_path):
    settings = {"hosts": [free_entry() for _ in range(3)], "secret": SECRET, "request_timeout": WAIT}
    with ExitStack() as stack, ThreadPoolExecutor(3) as pool:
        replicas = list(pool.map(lambda name: Cluster(data_dir=tmp_path / name, **settings).start(), "abc"))
        for replica in replicas:
            stack.callback(replica.stop)
        eventually(lambda: all(replica.status(local=True).may_fail == 1 for replica in replicas), within=WAIT)
        idle = [replica.listen("flood", bytes, max_age="1h") for replica in replicas]
        paused = Service(tmp_path / "b", node_id="", bootstrap=False, worker=False)
        stack.callback(paused.kill)
        assert paused("(room := cluster.listen('flood', bytes)).missed") == 0
        pause_process(paused.process.pid)
        pids, term = [node_of(tmp_path / name) for name in "abc"], replicas[0].status().term
        before = list(map(peak_mebibytes, pids))
        for size, count in ((100, 4000), (256 << 10, 2000)):
            for _ in range(count):
                replicas[0].broadcast("flood", bytes(size))
        eventually(lambda: all(listener.missed == 6000 - 128 for listener in idle), within=WAIT)
        grown = [peak_mebibytes(pid) - was for pid, was in zip(pids, before, strict=True)]
        print(f"the nodes have grown by {grown} MiB")
        assert max(grown) < 150
        assert {replica.status(local=True).term for replica in replicas} == {term}
