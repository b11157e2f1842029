"""A new function gets every record after `start()`, and costs the node no thread."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import attrs
import pytest

from coterie import Cluster, ClusterActor
from coterie.testing import LocalCluster
from tests.support.ports import free_address
from tests.support.processes.nodes import node_of
from tests.support.processes.services import ALONE
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")


@pytest.mark.parametrize("trouble", ["the node crashes", "the leader's clock is slow"])
def test_a_function_gets_what_was_published_before_its_node_found_the_cluster(tmp_path: Path, monkeypatch, trouble: str) -> None:
    addresses = {"raft_addr": free_address(), "mem_bind": free_address()}
    first = ALONE | addresses | {"data_dir": str(tmp_path / "n1"), "isolation": "thread"}
    gossip = free_address()
    host = Cluster(**ALONE | {"node_id": "n2", "bootstrap": False, "mem_bind": gossip, "data_dir": str(tmp_path / "n2")})
    got: dict[str, list[str]] = {"node": [], "process": []}
    for each, texts in got.items():
        host.on("news", each=each, name=each)(lambda data, texts=texts: texts.append(data.decode()))
    wall = time.time
    skew = 30 if trouble == "the leader's clock is slow" else 0

    monkeypatch.setattr(time, "time", lambda: wall() - skew)
    with Cluster(**first) as leader:
        leader.publish("news", b"old")
    monkeypatch.setattr(time, "time", wall)
    with host:  # it has no seeds, so it finds no leader yet
        monkeypatch.setattr(time, "time", lambda: wall() - skew)  # the host's node has a process of its own
        with Cluster(**first) as leader:
            leader.publish("news", b"after start")
        if trouble == "the node crashes":
            crashed = node_of(tmp_path / "n2")
            os.kill(crashed, signal.SIGKILL)
            eventually(lambda: node_of(tmp_path / "n2") not in (0, crashed))
        with Cluster(**first, seeds_csv=gossip):
            host.publish("news", b"last", message_id="last", timeout=60)
            eventually(lambda: all("last" in texts for texts in got.values()))
    assert got == {"node": ["after start", "last"], "process": ["after start", "last"]}


@pytest.fixture
def late_followers(monkeypatch):
    """Followers learn of a commit only with the next entry or heartbeat."""
    monkeypatch.setattr("coterie.actors.raft.leader._lacks_commit", lambda node, progress: False)


def records_of_new_function(cluster, topic, each, hosts=1):
    """Publish before and after a function is added, and return what it gets."""
    got = []
    cluster.publish(topic, b"old")
    cluster.on(topic, each=each, name=f"listener on {topic}")(lambda data: got.append(data))  # noqa: PLW0108 - `append` has no signature
    cluster.publish(topic, b"new")
    eventually(lambda: got.count(b"new") == hosts)
    return got


@pytest.mark.usefixtures("late_followers")
@pytest.mark.parametrize("each", ["node", "process", "cluster"])
def test_a_new_function_on_a_follower_skips_what_its_process_has_published(tmp_path, each):
    with LocalCluster(directory=tmp_path) as others:
        addresses = others["n3"].ref.addresses()
        config = attrs.evolve(others["n3"].config, raft_addr=addresses["raft"], mem_bind=addresses["gossip"], app_handlers=None)
        others.stop("n3")
        with Cluster(config, isolation="auto") as host:
            for topic in ("a", "b", "c"):
                assert records_of_new_function(host, topic, each) == [b"new"]


@pytest.mark.usefixtures("late_followers")
@pytest.mark.parametrize(("each", "hosts"), [("node", 3), ("process", 3), ("cluster", 1)])
def test_a_new_function_of_a_local_cluster_gets_no_earlier_record_on_any_node(each, hosts):
    with LocalCluster() as cluster:
        cluster.leader.transfer("n2")  # so that the function begins on a follower
        cluster.wait_healthy()
        for topic in ("a", "b", "c"):
            assert records_of_new_function(cluster, topic, each, hosts) == [b"new"] * hosts


@pytest.mark.usefixtures("late_followers")
def test_a_new_actor_of_a_local_cluster_gets_no_earlier_record():
    got = []
    with LocalCluster() as cluster:
        cluster.leader.transfer("n2")
        cluster.wait_healthy()
        cluster["n2"].publish("news", "old")

        @cluster.actor(name="reader", topics="news")
        class Reader(ClusterActor[None]):
            def on_receive(self, message: str) -> None:
                got.append(message)

        cluster.publish("news", "new")
        eventually(lambda: "new" in got)
        assert got == ["new"]


FORKS = """
import os, queue, sys, threading
from coterie import Cluster

ANY = "127.0.0.1:0"
cluster = Cluster(node_id="n1", bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=sys.argv[1])
parent, got, forked = os.getpid(), queue.SimpleQueue(), threading.Event()

@cluster.on("invalidate", each="process")
def drop_from_cache(key: str):
    got.put(key)
    if key == "unhandled" and os.getpid() == parent:
        forked.wait()

with cluster:
    for key in ("handled", "unhandled"):
        cluster.publish("invalidate", key)
        assert got.get(timeout=30) == key
    if (worker := os.fork()) == 0:
        cluster.start()
        cluster.publish("invalidate", "later")
        print(list(iter(lambda: got.get(timeout=30), "later")), flush=True)
        os._exit(0)
    forked.set()
    os.waitpid(worker, 0)
"""


def test_a_function_in_a_forked_child_gets_what_its_parent_had_not_handled(tmp_path: Path) -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKS, str(tmp_path / "n1")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.stdout == "['unhandled']\n", done.stdout + done.stderr


@pytest.mark.skipif(sys.platform != "linux", reason="counts threads in /proc")
def test_functions_need_no_threads_in_the_node(tmp_path: Path) -> None:
    got: list[tuple[int, bytes]] = []
    with Cluster(**ALONE, data_dir=str(tmp_path)) as cluster:
        cluster.publish("other", b"")
        threads = Path(f"/proc/{node_of(tmp_path)}/task")
        before = len(list(threads.iterdir()))
        for n in range(40):
            cluster.on(f"t{n}.*", name=f"f{n}", each="node" if n % 2 else "process")(lambda data, n=n: got.append((n, data)))
            cluster.publish(f"t{n}.x", b"%d" % n)
        eventually(lambda: len(got) == 40)
        assert sorted(got) == [(n, b"%d" % n) for n in range(40)]
        assert len(list(threads.iterdir())) < before + 20  # gRPC's pools may grow


FREEZES_LATE = """
from coterie.testing import LocalCluster

with LocalCluster() as cluster:
    import freezegun

    with freezegun.freeze_time("2020-01-01"):
        for topic in "abcde":
            cluster.publish(topic, b"old")
            cluster.on(topic, each="node", name=f"listener on {topic}")(lambda data: None)
print("done")
"""


def test_a_local_cluster_takes_functions_if_freezegun_is_imported_after_its_start():
    done = subprocess.run([sys.executable, "-c", FREEZES_LATE], capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout == "done\n", done.stderr
