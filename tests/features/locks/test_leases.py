"""Locks and maps keep their promises through restarts, full disks and stuck topics."""

from __future__ import annotations

import json
import math
import os
import shutil
import signal
import threading
from unittest import mock

import pytest

from coterie import Cluster, DiskFull, Overloaded, Publish
from coterie.actors.disk.disk_watch import Reserve, Room
from coterie.actors.replication.publish_queue import Limits
from coterie.proto.raft_messages import LOW
from coterie.queues import continuing
from coterie.testing import LocalCluster
from tests.support.ports import free_address
from tests.support.processes.lock_workers import start
from tests.support.processes.nodes import pause_process
from tests.support.processes.services import ALONE, clusterctl, kill_node
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")


def test_a_holder_that_is_paused_while_its_node_restarts_keeps_its_lock(directory, services):
    holder, other = start(services, 2)
    holder("take(ttl=3600)")
    pause_process(holder.process.pid)
    kill_node(directory)
    other("numbers.put('the node is back', 1, timeout=60)")
    assert other("attempt(wait=6)") == "LockTimeout"
    os.kill(holder.process.pid, signal.SIGCONT)
    assert holder("(held.check(), entered.close())") == (None, None)
    assert other("attempt(wait=60) > 0")


def test_a_holder_that_is_absent_past_its_deadline_fails_its_check(directory, services):
    holder, other = start(services, 2)
    token = holder("take(ttl=1)")
    pause_process(holder.process.pid)
    kill_node(directory)
    assert other("take(wait=60, ttl=1)") > token, "the node now renews a lease with the same time to live"
    holder.post("outcome(held.check)")
    os.kill(holder.process.pid, signal.SIGCONT)
    assert holder.answer() == "LockLost"


def test_a_lock_is_free_at_once_after_its_whole_container_has_died(directory, services):
    (holder,) = start(services)
    token = holder("take(ttl=3600)")
    pause_process(holder.process.pid)  # so that it starts no other node, and the node can't notice its end
    kill_node(directory)
    holder.kill()
    (successor,) = start(services)
    assert successor("attempt(wait=60)") > token


def test_a_stuck_topic_delays_neither_maps_nor_locks(tmp_path):
    cluster, go = Cluster(**ALONE, data_dir=tmp_path, repl_window=16, slow_member_timeout=120, request_timeout=120), threading.Event()

    @cluster.on("logs", each="node", name="hang on logs")
    def hang(line: bytes) -> None:
        go.wait(120)

    with cluster:
        try:
            waiting = [cluster.ref.ask(Publish("logs", b"x"), block=False) for _ in range(Limits().waiting_records + 100)]
            with pytest.raises(Overloaded, match="the queue is full"):
                waiting[-1].get(timeout=60)
            assert cluster.map("flags").put("a", 1, timeout=30) > 0
            with cluster.lock("free", wait=30) as held:
                assert held.token > 0
        finally:
            go.set()


def test_below_the_disk_reserve_everything_that_frees_gets_in(tmp_path):
    with LocalCluster(directory=tmp_path) as cluster:
        node = cluster.followers[0]
        flags, lock = node.map("flags"), node.lock("l", ttl=600)
        flags.put("big", 1)
        held = lock.__enter__()

        def refused():
            try:
                flags.put("more", 1, ttl=1)
            except DiskFull:
                return True

        with mock.patch.object(Reserve, "_measure", return_value=Room(10 << 20, 16 << 20, LOW, 8 << 20)):
            eventually(refused)
            assert flags.delete("big")
            lock.__exit__(None, None, None)
            assert not held.lost.is_set()
            eventually(lambda: flags.keys() == [])
            assert refused()


def test_below_the_disk_reserve_a_new_worker_drains_the_backlog(tmp_path):
    with LocalCluster(nodes=1, directory=tmp_path) as cluster:
        node = cluster["n1"]
        queue = node.queue("q")
        queue.put(b"waiting")
        with mock.patch.object(Reserve, "_measure", return_value=Room(10 << 20, 16 << 20, LOW, 8 << 20)):
            eventually(lambda: any("are refused" in warning for warning in node.status().warnings))
            with pytest.raises(DiskFull, match=r"backlog.*stores"):
                queue.put(b"more")
            with node.consumer() as consumer:
                consumer.add("q")
                consumer.get(timeout=30).ack()
            assert queue.length() == 0


def test_accepted_work_may_use_half_of_the_disk_reserve(tmp_path):
    with LocalCluster(nodes=2, directory=tmp_path) as cluster:
        follower = next(cluster[name] for name in ("n1", "n2") if cluster[name].status().leader_id != name)
        queue = follower.queue("q")
        group = follower.store("s").group("g")
        group.expect(1)

        def refused():
            try:
                queue.put(b"")
            except DiskFull:
                return True

        with mock.patch.object(Reserve, "_measure", return_value=Room(9 << 20, 16 << 20, LOW, 8 << 20)) as measure:
            eventually(refused)
            with continuing():
                assert not refused() and group.add("only", 7)
                with group.claim() as parts:
                    assert parts == {"only": 7}
                measure.return_value = Room(7 << 20, 16 << 20, LOW, 4 << 20)
                eventually(refused)
            assert queue.purge() > 0


def test_a_view_that_never_had_a_quorum_is_infinitely_old(tmp_path):
    with LocalCluster(directory=tmp_path) as cluster:
        cluster["n1"].map("blocked").put("mallory", True)
        for name in ("n2", "n3"):
            cluster.kill(name)
        cluster.stop("n1")  # A killed node might not have stored any map yet, and its view would raise.
        view = cluster._start("n1").map("blocked").view  # `restart` would wait for a quorum
        assert (view.age, dict(view)) == (math.inf, {"mallory": True})
        cluster.restart("n2")
        eventually(lambda: view.age == 0)
        assert dict(view) == {"mallory": True}


def test_tokens_never_repeat_after_recover_and_restore(tmp_path):
    data, backup, peers = tmp_path / "data", str(tmp_path / "backup"), tmp_path / "peers.json"
    settings = {**ALONE, "raft_addr": free_address(), "data_dir": data}

    def token():
        with Cluster(**settings) as cluster, cluster.lock("l", wait=60) as held:
            return held.token

    with Cluster(**settings) as cluster:
        cluster.publish("t", b"the backup is older than the first lock")
    clusterctl("backup", str(data), backup)
    tokens = [token()]
    peers.write_text(json.dumps([{"id": "n1", "address": settings["raft_addr"]}]))
    clusterctl("recover", str(data), "--peers", str(peers))
    tokens.append(token())
    for _ in range(2):
        shutil.rmtree(data)
        clusterctl("restore", backup, str(data), "--id", "n1", "--raft-addr", settings["raft_addr"])
        tokens.append(token())
    assert tokens == sorted(set(tokens)) and tokens[-1] < 1 << 53
