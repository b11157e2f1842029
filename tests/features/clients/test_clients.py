"""A client has no node, and uses the whole API over one connection."""

import asyncio
import queue
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie import AsyncCluster, Cluster, CoterieError, HandlerActor, TaskResult
from coterie.actors.errors import AccessDenied, Indeterminate, InvalidRequest, LockTimeout, Unreachable, VersionMismatch
from coterie.maps import Deleted, Put, Snapshot
from coterie.node.ipc.messages import Restart
from coterie.node.process import client_port
from coterie.testing import LocalCluster
from coterie.transport.addresses import parse_address
from coterie.transport.secret import new_secret
from tests.support.authority import Authority, Files
from tests.support.clients import SECRET, WAIT, client_of, entry_of
from tests.support.ports import free_entry
from tests.support.processes.relays import Roaming
from tests.support.waiting import eventually

NEVER = 600  # a time to live that no test outlasts


@pytest.fixture(scope="module")
def nodes():
    calm = {"heartbeat_timeout": 10, "election_timeout": 10, "lease_timeout": 10}  # an election makes publishes indeterminate
    with LocalCluster(3, client_addr="127.0.0.1:0", secret=SECRET, **calm) as cluster:
        yield cluster


@pytest.fixture
def roaming(nodes):
    made = Roaming(nodes, secret=SECRET)
    yield made
    made.close()


def is_free(nodes, name):
    try:
        with nodes["n3"].lock(name, wait=0):
            return True
    except LockTimeout:
        return False


@pytest.mark.smoke
def test_a_client_has_the_whole_api(nodes):
    client, seen = client_of(nodes), queue.Queue()

    @client.on("api", each="process")
    def here(data: bytes):
        seen.put(("process", data))

    @client.on("api", each="cluster", name="once on api")
    def once(data: bytes):
        seen.put(("cluster", data))

    @client.task
    def double(number: int) -> int:
        return 2 * number

    ran = threading.Event()

    @client.job(name="api")
    def job(run):
        ran.set()
        run.stopping.wait()

    with client:
        assert client.publish("api", b"1").seq == 1
        assert {seen.get(timeout=WAIT), seen.get(timeout=WAIT)} == {("process", b"1"), ("cluster", b"1")}
        flags = client.map("api")
        assert dict(flags.view) == {}
        flags.put("large", "x" * 500_000)
        assert len(flags.view["large"]) == len(nodes["n2"].map("api").get("large")) == 500_000
        with client.lock("api", ttl=NEVER):
            assert not is_free(nodes, "api")
        assert is_free(nodes, "api")
        assert double.enqueue(21).result(timeout=WAIT) == 42
        assert ran.wait(WAIT)
        assert client.status().leader_id in nodes.names


@pytest.mark.smoke
def test_an_async_client(nodes):
    async def main():
        client = client_of(nodes, AsyncCluster)

        @client.task
        async def triple(number: int) -> int:
            return 3 * number

        async with client, client.lock("async", ttl=NEVER):
            assert (await client.publish("async", b"1")).seq == 1
            await client.map("async").put("a", 1)
            assert (await client.map("async").view())["a"] == 1
            assert await (await triple.aenqueue(2)).aresult(timeout=WAIT) == 6

    asyncio.run(main())


def test_the_wait_for_a_result_outlasts_the_loss_of_all_nodes(nodes, monkeypatch):
    roaming, finish, failed_reads = Roaming(nodes, secret=SECRET, worker=False), threading.Event(), queue.Queue()
    pause_after = TaskResult._pause_after
    monkeypatch.setattr(TaskResult, "_pause_after", lambda *given: failed_reads.put(given[1]) or pause_after(*given))
    patient = nodes["n3"].task(name="patient")(lambda: finish.wait(WAIT))
    try:
        with ThreadPoolExecutor(1) as pool:
            task = roaming.client.task_result(patient.enqueue().id)
            assert task.status() in ("waiting", "running")
            waiting = pool.submit(task.result, WAIT * 2)
            roaming.allow("none")
            roaming.cut()
            assert isinstance(failed_reads.get(timeout=WAIT), CoterieError)
            finish.set()
            roaming.allow("n2")
            assert waiting.result(WAIT) is True
    finally:
        finish.set()
        roaming.close()


def test_a_watch_continues_on_another_node_without_a_gap_or_a_repeat(nodes, roaming):
    flags, there = roaming.client.map("moving"), nodes["n3"].map("moving")
    flags.put("a", 1)
    with flags.watch() as watch:
        assert isinstance(watch.get(WAIT), Snapshot)
        expected = [Put("a", 2, flags.put("a", 2))]
        roaming.cut()
        eventually(lambda: flags.view.age > 0)
        expected += [Put("b", 3, there.put("b", 3)), Put("b", 4, there.put("b", 4))]
        there.delete("a")
        roaming.move("n2")
        last = flags.put("c", 5)
        assert dict(flags.view) == {"b": 4, "c": 5}
        changes = [watch.get(WAIT) for _ in range(5)]
        assert changes == [*expected, Deleted("a", changes[3].revision), Put("c", 5, last)]
    eventually(lambda: flags.view.age == 0)


def test_a_lock_outlives_its_connection_and_is_free_after_a_stop(nodes, roaming):
    held = roaming.client.lock("moving", ttl=NEVER).__enter__()
    roaming.cut()
    assert not is_free(nodes, "moving")
    roaming.move("n2")
    held.check()
    assert not is_free(nodes, "moving")
    roaming.client.stop()
    assert held.lost.is_set()
    assert is_free(nodes, "moving")


def test_a_client_without_a_node_loses_its_lock_before_another_gets_it(nodes, roaming):
    held = roaming.client.lock("lost", ttl=1).__enter__()
    roaming.cut()
    with nodes["n2"].lock("lost", wait=WAIT, ttl=NEVER), pytest.raises(Exception, match="was lost"):
        held.check()
    roaming.move("n3")


def test_requests_under_way_take_effect_once_or_say_that_they_may_have(nodes, roaming):
    client, relay = roaming.client.start(), roaming.relays["n1"]
    relay.down.clear()
    with ThreadPoolExecutor(3) as pool:
        put = pool.submit(client.map("once").put, "a", 1, if_revision=0)
        named = pool.submit(client.publish, "once.named", b"", message_id="m")
        plain = pool.submit(client.publish, "once.plain", b"")
        eventually(lambda: nodes["n1"].delivered("once.named") and nodes["n1"].delivered("once.plain"))
        entry = eventually(lambda: nodes["n1"].map("once").entry("a"))
        roaming.move("n2")
        assert put.result(WAIT) == entry.revision
        assert named.result(WAIT).seq == 1
        with pytest.raises(Indeterminate, match=r"the connection to the node n. ended"):
            plain.result(WAIT)
    assert client.publish("once.plain", b"").seq == 2


@pytest.mark.parametrize("each", ["process", "cluster"])
def test_a_function_continues_on_another_node_with_the_next_record(nodes, roaming, each):
    topic, seen, go_on = f"moving.{each}", [], threading.Event()

    @roaming.client.on(topic, each=each, name=f"collect on {topic}")
    def collect(number: int):
        seen.append(number)
        go_on.wait(WAIT)

    roaming.client.publish(topic, 0)
    eventually(lambda: seen)
    roaming.cut()  # while the function has a record
    for number in range(1, 20):
        nodes["n3"].publish(topic, number)
    roaming.move("n2")
    roaming.client.publish(topic, 20)
    go_on.set()
    eventually(lambda: seen[-1] == 20, within=WAIT)
    assert seen == list(range(21))


def test_an_attempt_survives_a_move(nodes, roaming):
    began, go_on = queue.Queue(), threading.Event()

    @roaming.client.task(ttl=NEVER)
    def slow() -> str:
        began.put(1)
        go_on.wait(WAIT)
        return "done"

    result = slow.enqueue()
    began.get(timeout=WAIT)
    roaming.move("n2")
    go_on.set()
    assert result.result(timeout=WAIT) == "done"
    assert began.empty()


def test_a_client_leaves_a_silent_node_and_its_view_shows_its_age(nodes, roaming):
    flags = roaming.client.map("silent")
    assert dict(flags.view) == {}
    roaming.relays["n1"].silence()
    nodes["n3"].map("silent").put("a", 1)
    eventually(lambda: flags.view.age >= 1)
    assert dict(flags.view) == {}
    roaming.allow("n2")
    eventually(lambda: flags.view.get("a") == 1, within=WAIT)
    assert roaming.uses("n2")


def test_a_client_leaves_a_node_that_cannot_serve_it(nodes, roaming, monkeypatch):
    roaming.client.start()
    roaming.allow("n2")
    monkeypatch.setattr(nodes["n1"].ref.actor._components, "can_store", lambda: False)
    eventually(lambda: roaming.uses("n2"), within=WAIT)


@pytest.mark.parametrize(("cluster_id", "expected"), [("", [1, 2]), ("other", [1, 1, 2])])
def test_a_function_begins_again_only_in_another_cluster(nodes, roaming, monkeypatch, cluster_id, expected):
    """A node that has just joined doesn't know the id of its cluster yet."""
    topic, seen, welcome, ids = f"history.{cluster_id}", [], client_port.ClientWelcome, {"n1": "first", "n2": cluster_id}

    def with_id(*fields):
        made = welcome(*fields)
        made.history = f"{ids[made.node]}/0/0"
        return made

    monkeypatch.setattr(client_port, "ClientWelcome", with_id)

    @roaming.client.on(topic, each="process")
    def collect(number: int):
        seen.append(number)

    roaming.client.publish(topic, 1)
    eventually(lambda: seen)
    roaming.move("n2")
    roaming.client.publish(topic, 2)
    eventually(lambda: seen[-1] == 2)
    assert seen == expected


SCRIPT = """
import os, sys
from coterie import Cluster
cluster = Cluster(hosts=sys.argv[1], secret=os.environ["SECRET"], request_timeout=60)
held = cluster.lock("script", ttl=600).__enter__()
if not os.fork():
    with cluster.lock("script.child", ttl=600):
        cluster.map("script").put("child", cluster.ref.process)
    sys.exit()
assert os.wait()[1] == 0
assert cluster.map("script").get("child") != cluster.ref.process
print(sorted({"lmdb", "grpc"} & sys.modules.keys()), flush=True)
input()
"""


def test_a_script_forks_and_frees_its_lock_when_it_exits(nodes, tmp_path, monkeypatch):
    monkeypatch.setenv("SECRET", SECRET)
    command = [sys.executable, "-W", "ignore", "-c", SCRIPT, entry_of(nodes["n2"])]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=tmp_path) as script:
        assert script.stdout.readline() == "[]\n"
        assert not is_free(nodes, "script")  # the exit of its child has freed nothing
        script.communicate("\n", WAIT)
    assert script.returncode == 0
    assert is_free(nodes, "script")
    assert not list(tmp_path.iterdir())


def test_what_needs_a_node_is_refused(nodes):
    client = client_of(nodes)
    client.on("refused", each="node", name="listener on refused")(lambda data: None)
    with pytest.raises(InvalidRequest, match=r'each="node", but this process is a client.*each="cluster"'):
        client.start()
    with pytest.raises(InvalidRequest, match="the main handler"):
        client_of(nodes, handler=HandlerActor).start()
    with client_of(nodes) as client, pytest.raises(InvalidRequest, match="a client can't send Restart"):
        client.ref.ask(Restart())


def test_a_client_that_gets_nowhere_says_why(nodes, monkeypatch):
    entry = free_entry()
    with pytest.raises(Unreachable, match=rf"hosts='{entry}' \(127.0.0.1:\d+: Connection refused\)"):
        Cluster(hosts=entry, secret=SECRET, request_timeout=0.1).start()
    with pytest.raises(AccessDenied, match="another secret"):
        client_of(nodes, secret=new_secret()).start()
    with pytest.raises(Unreachable, match="if it uses TLS"):
        client_of(nodes, secret="", request_timeout=0.1).start()
    monkeypatch.setattr(client_port, "PROTOCOL", 2)
    with pytest.raises(VersionMismatch, match="speaks protocol 2, and the client 1"):
        client_of(nodes).start()


def test_garbage_on_the_port_ends_only_its_connection(nodes):
    with socket.create_connection(parse_address(nodes["n1"].ref.addresses()["client"]), WAIT) as sock:
        sock.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert sock.recv(100) == b""
    with client_of(nodes, hosts=entry_of(nodes["n1"])) as client:
        assert client.publish("garbage", b"").seq == 1


@pytest.mark.parametrize("secured", [False, True])
def test_a_client_works_without_a_secret(tmp_path, secured):
    node, client = {}, {}
    if secured:
        authority = Authority()
        node = Files(tmp_path / "node", authority.pem, authority.issue("n1", ("n1", "localhost", "127.0.0.1"))).config()
        client = Files(tmp_path / "client", authority.pem, authority.issue("app")).config()
    with LocalCluster(1, client_addr="127.0.0.1:0", **node) as one, Cluster(hosts=entry_of(one["n1"]), **client) as remote:
        remote.map("plain").put("a", 1, timeout=WAIT)
        assert one.map("plain").get("a") == 1
