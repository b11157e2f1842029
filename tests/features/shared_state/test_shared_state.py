"""Maps, locks and jobs on real nodes: all nodes have the same state, whatever happens to them."""

from __future__ import annotations

import io
import shutil
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import attrs
import msgpack
import pytest

from coterie import Config, InvalidRequest, Status, StorageError
from coterie.actors.buffer.lmdb_buffer import LAYOUT, LmdbBuffer
from coterie.actors.replication.publisher import Publisher
from coterie.node.maintenance import backup, recover
from coterie.proto.command import STATE_TOPIC
from coterie.proto.raft_messages import VOTER, Configuration, Server
from coterie.state.codec import decode_result
from coterie.state.commands import Acquire, Command, Done, Granted, PutKey, Result, Taken
from coterie.state.messages import StateRead, request
from coterie.testing import FREE_PORT, LocalCluster, LocalNode
from tests.support.waiting import PATIENT


def apply(node: Any, command: Command, **more: Any) -> Result:
    return decode_result(node.ref.ask(request(command, **more)).result)


def read(node: Any, op: str, *values: Any, **more: Any) -> Any:
    return msgpack.unpackb(node.ref.ask(StateRead(op, msgpack.packb(values), **more)))


def seconds_left(node: Any, granted: Granted, ttl: float = 1.0) -> Any:
    """Return how long the node's process can rely on the lock "l", or None if the node can't say."""
    return read(node, "held", "lock", "l", node.ref.process, 1, granted.token, ttl, consistency="local")


def put_many(node: Any, count: int, keys: int = 50) -> dict[str, bytes]:
    """Write `count` values to a few keys, each in a log entry of its own. Returns the last ones."""
    for number in range(count):
        assert isinstance(apply(node, PutKey("numbers", f"{number % keys:03}", b"%d" % number)), Done)
    return {f"{number % keys:03}": b"%d" % number for number in range(count)}


def numbers(node: Any, **more: Any) -> dict[str, bytes]:
    return {key: value for key, (value, *_) in read(node, "items", "numbers", "", **more)}


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(**PATIENT) as running:
        yield running


def test_a_value_written_on_one_node_is_read_on_the_others(cluster: LocalCluster) -> None:
    for name in cluster.names:
        done = apply(cluster[name], PutKey("flags", name, name.encode()))
        assert isinstance(done, Done)
        for other in cluster.nodes.values():
            assert read(other, "get", "flags", name) == [name.encode(), done.revision, None]


def test_values_and_maps_may_be_large(cluster: LocalCluster) -> None:
    value = bytes(1 << 20)
    for number in range(8):
        assert isinstance(apply(cluster.followers[0], PutKey("large", f"{number}", value)), Done)
    assert [entry[0] for _, entry in read(cluster.followers[1], "items", "large")] == 8 * [value]


def test_the_topic_is_reserved_and_the_handler_gets_nothing_from_it(cluster: LocalCluster) -> None:
    apply(cluster["n1"], PutKey("flags", "a", b"x"))
    with pytest.raises(InvalidRequest, match="reserved"):
        cluster.publish(STATE_TOPIC, b"x")
    cluster.publish("t", b"x")
    cluster.wait_delivered("t", b"x")
    assert set(cluster.delivered(STATE_TOPIC)["n1"]) == set()


def test_a_crashed_node_catches_up_from_a_snapshot(tmp_path: Path) -> None:
    """While it is down, the others remove the commands that it lacks from their logs and buffers."""
    short: dict[str, Any] = {"trailing_entries": 20, "command_snapshot_every": 50, "retain_records": 10}
    with LocalCluster(directory=tmp_path, **short) as cluster:
        put_many(cluster["n1"], 10)
        cluster.kill("n3")
        expected = put_many(cluster["n1"], 300)
        cluster.wait_until(lambda: cluster.leader.ref.ask(Status(local=True)).applied_index > 300)
        node = cluster.restart("n3")
        assert numbers(node) == expected
        cluster.kill("n1")
        assert isinstance(apply(node, PutKey("numbers", "new", b"x")), Done)
        for name in tuple(cluster.nodes):  # all at once, so that only the disks keep the state
            cluster.kill(name)
        for name in cluster.names:
            cluster._start(name)
        cluster.wait_healthy()
        assert numbers(cluster["n1"]) == {**expected, "new": b"x"}


def test_locks_and_expiring_keys_survive_a_change_of_the_leader() -> None:
    with LocalCluster() as cluster:
        leader, (first, second) = cluster.leader, cluster.followers
        granted = apply(first, Acquire("l", first.name, first.ref.process, 1, ttl=2.0))
        assert isinstance(granted, Granted)
        apply(first, PutKey("flags", "short", b"x", ttl=1.5))
        apply(first, PutKey("flags", "long", b"x", ttl=600.0))
        cluster.kill(leader)
        wanted = Acquire("l", second.name, second.ref.process, 1, ttl=1.0, wait=False)
        assert isinstance(apply(second, wanted), Taken)
        # The new leader has answered. Without renewals, it would end the lease within two seconds from now.
        began, left = time.monotonic(), None
        while time.monotonic() < began + 3.0 or left is None or left <= 0:
            assert isinstance(apply(second, wanted), Taken)
            left = seconds_left(first, granted, ttl=2.0)
            assert time.monotonic() < began + 30.0, "the node renews its lease at the new leader"
            time.sleep(0.1)  # between two attempts
        for node in (first, second):
            cluster.wait_until(lambda node=node: [key for key, _ in read(node, "items", "flags")] == ["long"])


def test_commands_take_effect_exactly_once_while_the_leader_dies() -> None:
    with LocalCluster() as cluster:
        leader, node = cluster.leader, cluster.followers[0]
        apply(node, PutKey("once", "first", b""))
        results = []
        killer = threading.Thread(target=cluster.kill, args=(leader,))
        for number in range(600):
            if number == 300:
                killer.start()
            command = request(PutKey("once", f"{number}", b"x", if_revision=0), timeout=60.0)  # applied again, it would be a Conflict
            results.append(node.ref.ask(command, block=False))
        assert {type(decode_result(result.get(timeout=60).result)) for result in results} == {Done}
        killer.join()  # it reserves the ports of the node, which `close` releases


def test_a_lock_is_free_after_its_node_has_died() -> None:
    with LocalCluster() as cluster:
        first, second = cluster.followers
        granted = apply(first, Acquire("l", first.name, first.ref.process, 1, ttl=1.0))
        assert isinstance(granted, Granted)
        wanted = Acquire("l", second.name, second.ref.process, 1, ttl=1.0, wait=False)
        assert isinstance(apply(second, wanted), Taken)
        cluster.kill(first)
        cluster.wait_until(lambda: isinstance(apply(second, wanted), Granted), what="the lock")


def test_a_node_that_stops_releases_its_locks_at_once() -> None:
    with LocalCluster() as cluster:
        first, second = cluster.followers
        assert isinstance(apply(first, Acquire("l", first.name, first.ref.process, 1, ttl=600.0)), Granted)
        cluster.stop(first)
        assert isinstance(apply(second, Acquire("l", second.name, second.ref.process, 1, ttl=600.0, wait=False)), Granted)


def test_a_member_outside_the_quorum_has_the_state_and_can_change_it() -> None:
    """It joins after the first commands are removed, so it needs a snapshot."""
    with LocalCluster(1, command_snapshot_every=40, retain_records=50) as cluster:
        expected = put_many(cluster["n1"], 200)
        seed = cluster["n1"].ref.addresses()["gossip"]
        guest = LocalNode(
            Config(node_id="guest", in_memory=True, raft_addr=FREE_PORT, mem_bind=FREE_PORT, mgmt_addr=FREE_PORT, seeds_csv=seed), None
        )
        try:
            cluster.wait_until(lambda: numbers(guest) == expected, what="the state on the guest")
            assert isinstance(apply(guest, PutKey("numbers", "from the guest", b"x")), Done)
            granted = apply(guest, Acquire("l", "guest", guest.ref.process, 1, ttl=1.0))
            assert isinstance(granted, Granted)
            assert numbers(cluster["n1"]) == {**expected, "from the guest": b"x"}
            cluster.wait_until(lambda: seconds_left(guest, granted) not in (None, False), what="a renewal")
        finally:
            guest.stop()


def test_a_backup_contains_the_state(tmp_path: Path) -> None:
    with LocalCluster(1, directory=tmp_path, command_snapshot_every=40, retain_records=10) as cluster:
        expected = put_many(cluster["n1"], 130)
    copy = io.BytesIO()
    backup.take(tmp_path / "n1", None, copy, lambda *_: None)
    copy.seek(0)
    servers = Configuration((Server("m1", "127.0.0.1:1", VOTER),))
    backup.restore(backup.verify(copy), tmp_path / "m1", None, "m1", servers)
    restored = LocalNode(
        Config(
            node_id="m1", data_dir=str(tmp_path / "m1"), raft_addr=FREE_PORT, mem_bind=FREE_PORT, mgmt_addr=FREE_PORT, isolation="thread"
        ),
        None,
    )
    try:
        assert numbers(restored, timeout=30) == expected
    finally:
        restored.stop()


@pytest.mark.parametrize("how", ["restore", "recover"])
def test_revisions_and_tokens_rise_after_a_restore(tmp_path: Path, how: str) -> None:
    """The old cluster has used some that the new one doesn't know."""
    here: dict[str, Any] = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT) | {"isolation": "thread"}
    with LocalCluster(1, directory=tmp_path) as cluster:
        known = cluster["n1"].map("flags").put("known", 1)
    copy = io.BytesIO()
    backup.take(tmp_path / "n1", None, copy, lambda *_: None)
    copy.seek(0)
    shutil.copytree(tmp_path / "n1", tmp_path / "old", ignore=shutil.ignore_patterns("*.sock"))
    with LocalCluster(1, directory=tmp_path) as cluster:
        for _ in range(5):
            with cluster["n1"].lock("l") as held:
                last = held.token
    servers = Configuration((Server("n1", "127.0.0.1:1", VOTER),))
    if how == "restore":
        backup.restore(backup.verify(copy), tmp_path / "new", None, "n1", servers)
    else:
        (tmp_path / "old").rename(tmp_path / "new")
        recover.recover(tmp_path / "new", None, servers, tmp_path / "copy", lambda *_: None)
    for _ in range(2):  # also after a restart
        new = LocalNode(Config(node_id="n1", data_dir=str(tmp_path / "new"), **here), None)
        try:
            flags = new.map("flags")
            entry = flags.entry("known", timeout=30)
            assert entry is not None and (entry.value, entry.revision) == (1, known)
            for _ in range(2):
                with new.lock("l", wait=20) as held:
                    assert held.token > last
                    last = held.token
                    held.check()
            last = flags.put("new", 1)
            assert last > held.token and flags.view["new"] == 1
            flags.delete("new", if_revision=last)
        finally:
            new.stop()


def test_a_directory_of_an_earlier_version_opens_and_refuses_that_version_after_the_first_use(tmp_path: Path) -> None:
    earlier = mock.patch.object(LmdbBuffer, "layout", attrs.evolve(LAYOUT, optional=(), newest=3))
    with earlier, LocalCluster(1, directory=tmp_path) as cluster:
        cluster.publish("t", b"1")
    with LocalCluster(1, directory=tmp_path) as cluster:
        assert cluster.publish("t", b"2").seq == 2
    with earlier, LocalCluster(1, directory=tmp_path) as cluster:
        assert cluster.publish("t", b"3").seq == 3
    with LocalCluster(1, directory=tmp_path) as cluster:
        assert isinstance(apply(cluster["n1"], PutKey("flags", "a", b"x")), Done)
    with earlier, pytest.raises(StorageError, match="Run the newer version"):
        LocalCluster(1, directory=tmp_path)


def test_a_node_whose_actors_start_slowly_continues_after_a_crash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The state applies its stored commands, and the buffer stores that position, before the publisher exists."""
    start = Publisher.start

    def late(*arguments: Any, **more: Any) -> Any:
        time.sleep(0.5)
        return start(*arguments, **more)

    with LocalCluster(1, directory=tmp_path) as cluster:
        cluster.map("flags").put("a", 1)
        cluster.stop("n1")
        monkeypatch.setattr(Publisher, "start", late)
        cluster.restart("n1")
        assert cluster.map("flags").get("a") == 1
        assert not [warning for warning in cluster["n1"].status().warnings if "crashed" in warning]
