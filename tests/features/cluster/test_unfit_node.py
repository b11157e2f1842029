"""One node of three has a full disk: it says so, and the others take its work."""

from __future__ import annotations

import contextlib
import json
import queue
import socket
from unittest import mock

import pytest

from coterie import ClusterActor, DiskFull, Indeterminate, Overloaded, Publish, RegisterHandler, cli
from coterie.actors.disk.disk_watch import Reserve, Room
from coterie.proto.raft_messages import FULL
from coterie.testing import LocalCluster
from tests.support.http import fetch
from tests.support.waiting import eventually

STARTED = queue.SimpleQueue()
RECEIVED = queue.SimpleQueue()


class Witness(ClusterActor[None]):
    def __init__(self, host: str) -> None:
        super().__init__()
        self.host = host

    def on_start(self) -> None:
        STARTED.put(self.host)

    def on_receive(self, message: int) -> None:
        RECEIVED.put((self.host, message))


@pytest.fixture
def cluster(tmp_path):
    with LocalCluster(directory=tmp_path) as cluster:
        yield cluster


def get(node, path):
    return fetch(f"http://{node.ref.addresses()['http']}{path}")


@contextlib.contextmanager
def full_disk(cluster, name):
    measure = Reserve._measure

    def measured(self, store, before):
        return Room(0, 16 << 20, FULL, 0) if name in store.path.parts else measure(self, store, before)

    def known():
        status = cluster["n2"].status()
        return status.leader_id not in ("", name) and status.warnings[:1] == (f"{name} can't serve: its disk is full; free space on it",)

    with mock.patch.object(Reserve, "_measure", measured):
        eventually(known, "the first warning names the node and the cause", within=30)
        eventually(lambda: any("stores no new entries" in text for text in cluster[name].status(local=True).warnings))
        yield cluster[name]
    eventually(lambda: 'coterie_unfit{cause="disk_full"} 0' in get(cluster[name], "/metrics")[1], within=30)


@pytest.mark.parametrize("name", ["n1", "n3"])
def test_a_full_node_refuses_new_work_with_the_cause_but_still_publishes(cluster, name):
    healthy = cluster["n2"]
    healthy.queue("q").put(b"before")
    with full_disk(cluster, name) as sick:
        assert get(sick, "/readyz")[0] == 503
        assert 'coterie_unfit{cause="disk_full"} 1' in get(sick, "/metrics")[1]
        assert healthy.status().may_fail == 0
        healthy.map("m").put("a", 1)
        for write in (lambda: sick.map("m").put("a", 2), lambda: sick.queue("q").put(b"x"), lambda: sick.store("s").put("a", 1)):
            with pytest.raises(DiskFull, match=f"the disk of {name} is full"):
                write()
        with pytest.raises(Overloaded, match=f"the disk of {name} is full"):
            sick.map("m").get("a", timeout=600)
        assert sick.ref.ask(Publish("t", b"x")).seq == 1
    assert sick.map("m").get("a", timeout=30) == 1
    assert sick.queue("q").length() == 1
    eventually(lambda: healthy.status().may_fail == 1, within=30)


def test_the_workers_of_a_full_node_get_no_tasks_until_it_has_space(cluster):
    healthy = cluster["n2"]

    def with_slots():
        return {each.name for each in healthy.status().tasks if each.slots}

    @cluster["n3"].task(name="double", ttl=600)
    def double(number: int) -> int:
        return 2 * number

    with cluster["n3"].consumer(ttl=600) as consumer:
        consumer.add("q")
        assert double.enqueue(1).result(timeout=30) == 2
        eventually(lambda: with_slots() == {"q", "double"})
        with full_disk(cluster, "n3"):
            eventually(lambda: not with_slots(), within=30)
            healthy.queue("q").put(b"x")
            assert healthy.queue("q").length("waiting") == 1
        assert consumer.get(timeout=30).data == b"x"
        assert double.enqueue(2).result(timeout=30) == 4


def test_the_turn_of_an_actor_leaves_a_full_node_although_the_cluster_is_idle(cluster):
    healthy = cluster["n2"]
    cluster["n3"].ref.ask(RegisterHandler(Witness, name="witness", topics="numbers", args=("n3",)))
    healthy.ref.actor_named("witness", Witness).ask(1, timeout=30)
    assert RECEIVED.get(timeout=30) == ("n3", 1)
    healthy.ref.ask(RegisterHandler(Witness, name="witness", topics="numbers", args=("n2",)))
    with full_disk(cluster, "n3"):
        assert [STARTED.get(timeout=30), STARTED.get(timeout=30)] == ["n3", "n2"]
        healthy.ref.ask(Publish("numbers", 2))
        assert RECEIVED.get(timeout=30) == ("n2", 2)


class Account(ClusterActor[int]):
    def pay(self, cents: int) -> None:
        self.state += cents


@pytest.mark.ci
def test_an_erasure_on_a_full_node_asks_for_a_repeat_and_the_command_avoids_that_node(cluster, capsys):
    addresses = ",".join(cluster[name].ref.addresses()["http"] for name in ("n3", "n2"))

    def run(*words):
        with pytest.raises(SystemExit, match="0"):
            cli.main([*words, "--addr", addresses, "--output", "json"])
        printed = capsys.readouterr()
        assert "is not ready" in printed.err
        return json.loads(printed.out)

    cluster["n2"].register(Account, name="account", each="key")
    cluster["n2"].actor_named("account", Account, key="ada").using(timeout=30).ask(Account.pay, 5)
    with full_disk(cluster, "n3") as sick:
        with pytest.raises(Indeterminate, match="the erasure may be incomplete, so repeat it") as raised:
            sick.actor_operator("account", timeout=2).delete(key="ada", erase=True)
        assert "takes effect" not in str(raised.value)
        assert run("actors", "delete", "account", "--key", "ada", "--erase")["deleted"]
        assert run("actors", "letters", "account")["letters"] == []
        run("map", "put", "prices", "tea", "3")
        assert cluster["n2"].map("prices", int).get("tea") == 3
        with pytest.raises(SystemExit):
            cli.main(["raft", "--addr", addresses])
        assert "instead" not in capsys.readouterr().err


@pytest.mark.ci
def test_a_command_with_several_requests_waits_once_for_a_silent_node(cluster, capsys):
    cluster["n2"].register(Account, name="account", each="key")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        addresses = f"127.0.0.1:{silent.getsockname()[1]},{cluster['n2'].ref.addresses()['http']}"
        with pytest.raises(SystemExit, match="0"):
            cli.main(["actors", "requeue", "account", "--addr", addresses])
    notes = capsys.readouterr().err
    assert notes.count("no answer within") == 1 and "--timeout" not in notes
