"""Nodes with damaged files repair themselves, but only when that is safe."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie import Cluster, CoterieError, HandlerActor, Indeterminate, StorageError
from coterie.actors.buffer.writer import BufferWriter
from coterie.actors.disk.lmdb_format import seal
from coterie.node.maintenance.stores import note_damage
from coterie.state.tables import Table
from tests.support.cores.stored import change, rows
from tests.support.ports import free_address
from tests.support.processes.commands import CLI, ForkedNode
from tests.support.processes.services import ALONE, flip_stored
from tests.support.waiting import eventually

BODY = b"a waiting message"


def fill(cluster: Cluster) -> None:
    cluster.queue("mail").put(b"the first one stays in memory")
    cluster.queue("mail").put(BODY)
    for _ in range(98):  # a start reads the last rows
        cluster.queue("mail").put(b"later")
    for number in range(150):  # so that the log drops its first entries
        cluster.map("flags").put("count", number)


def warns(cluster: Cluster, words: str) -> bool:
    with contextlib.suppress(CoterieError):  # the node restarts
        return any(words in text for text in cluster.status(local=True).warnings)
    return False


def meet_damage(cluster: Cluster, directory: Path) -> None:
    flip_stored(directory, BODY)
    with pytest.raises(StorageError, match="damaged"):
        cluster.queue("mail").peek(0, 2)


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[dict[str, Cluster]]:
    """Three voters, each with the message in its file."""
    gossip = {name: free_address() for name in "abc"}

    def node(name: str) -> Cluster:
        addresses = {each: free_address() for each in ("raft_addr", "mgmt_addr", "grpc_addr")}
        forming = {"seeds_csv": ",".join(gossip.values()), "bootstrap_expect": 3, "auto_join": True, "retain_topics": "orders: records=10"}
        return Cluster(node_id=name, data_dir=tmp_path / name, mem_bind=gossip[name], trailing_entries=32, **addresses, **forming)

    with contextlib.ExitStack() as stack:
        clusters = {name: stack.enter_context(node(name)) for name in gossip}
        eventually(lambda: clusters["a"].status().may_fail == 1, within=60)
        fill(clusters["a"])
        for cluster in clusters.values():
            assert cluster.queue("mail").length() == 100
            cluster.stop()
            assert cluster.start().queue("mail").length() == 100
        yield clusters


@pytest.mark.long
def test_a_leader_whose_query_meets_damage_hands_over_and_gets_a_good_copy(nodes: dict[str, Cluster], tmp_path: Path) -> None:
    name = nodes["a"].status().leader_id
    earlier = tmp_path / name / "buffer.damaged-20200101T000000.000000"
    earlier.mkdir()
    meet_damage(nodes[name], tmp_path / name)
    eventually(lambda: warns(nodes[name], "has replaced damaged files") and not earlier.exists(), within=90)
    assert repr(BODY) in repr(nodes[name].queue("mail").peek(0, 2))
    assert nodes[name].status().leader_id != name
    assert len(list(tmp_path.glob("*/buffer.damaged-*"))) == 1


@pytest.mark.long
@pytest.mark.parametrize("behind", [0, 1])
def test_a_damaged_leader_that_must_stay_hands_over_to_the_voter_that_has_caught_up(
    nodes: dict[str, Cluster], tmp_path: Path, behind: int
) -> None:
    leader = nodes["a"].status().leader_id
    followers = sorted(nodes.keys() - {leader})
    late = nodes[followers.pop(behind)]
    late.stop()
    for number in range(300):  # so that it needs a snapshot
        nodes[leader].map("flags").put("count", number)
    flip_stored(tmp_path / leader, BODY)
    late.start()
    eventually(lambda: late.status(local=True).leader_id == followers[0], within=40)
    assert late.map("flags").get("count") == 299
    assert repr(BODY) in repr(late.queue("mail").peek(0, 2))


@pytest.mark.long
def test_two_damaged_voters_of_three_keep_their_files_and_the_quorum(nodes: dict[str, Cluster], tmp_path: Path) -> None:
    nodes["c"].stop()
    for name in "ab":
        meet_damage(nodes[name], tmp_path / name)
    nodes["c"].start()
    eventually(lambda: nodes["c"].status().leader_id == "c", within=60)
    nodes["a"].stop()
    nodes["a"].start().map("flags").put("count", 0)
    eventually(lambda: all(warns(nodes[name], "no healthy quorum") for name in "ab"))
    assert not warns(nodes["a"], "--alone")
    assert not list(tmp_path.glob("*/*.damaged-*"))


@pytest.mark.long
def test_a_damaged_voter_stays_while_another_one_catches_up(
    nodes: dict[str, Cluster], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    arrived, may_install = threading.Event(), threading.Event()
    restore = BufferWriter._restore

    def slowly(*arguments):
        arrived.set()
        may_install.wait(120)
        return restore(*arguments)

    monkeypatch.setattr(BufferWriter, "_restore", slowly)
    nodes["c"].stop()
    for number in range(300):  # so that it needs a snapshot
        nodes["a"].map("flags").put("count", number)
    name = "b" if nodes["a"].status().leader_id == "a" else "a"
    with Cluster(nodes["c"].config.replace(isolation="thread")):
        try:
            assert arrived.wait(60)
            meet_damage(nodes[name], tmp_path / name)
            eventually(lambda: warns(nodes[name], "c is still catching up"))
            nodes[name].stop()
            nodes[name].start().map("flags").put("count", 0)
            assert not list(tmp_path.glob("*/*.damaged-*"))
        finally:
            may_install.set()
        eventually(lambda: warns(nodes[name], "has replaced damaged files"), within=90)


def test_a_service_continues_when_coterie_run_has_repaired_its_node(directory: Path) -> None:
    seen = []
    with Cluster(**ALONE, data_dir=directory) as cluster:
        fill(cluster)
    addresses = [word for name in ("raft-addr", "mgmt-addr", "grpc-addr", "mem-bind") for word in (f"--{name}", "127.0.0.1:0")]
    node = ForkedNode(CLI, "run", "--id", "n1", "--bootstrap", "--data", str(directory), *addresses)
    try:
        node.wait_line("is running")
        service = Cluster(**ALONE, data_dir=directory)

        @service.on("orders", each="node", name="book on orders")
        def book(order: int) -> None:
            seen.append(order)

        with service:
            flip_stored(directory, BODY)
            with contextlib.suppress(Indeterminate):  # the node stops at this command, and applies it after the repair
                service.queue("mail").purge()
            eventually(lambda: warns(service, "has replaced damaged files"))
            service.publish("orders", 7)
            eventually(lambda: seen == [7])
            assert service.queue("mail").length() == 0
    finally:
        node.kill()


def test_a_sole_voter_serves_what_is_intact_until_a_command_needs_the_damaged_row(directory: Path) -> None:
    settings = ALONE | {"data_dir": directory, "trailing_entries": 32}
    with Cluster(**settings) as cluster:
        fill(cluster)
    with Cluster(**settings) as cluster:
        meet_damage(cluster, directory)
        eventually(lambda: warns(cluster, "coterie recover --alone"))
        assert cluster.map("flags").get("count") == 149
    with Cluster(**settings, isolation="thread") as cluster, pytest.raises(CoterieError, match="damaged"):
        cluster.queue("mail").purge()
    with pytest.raises(StorageError, match="coterie recover --alone"):
        Cluster(**settings).start()
    assert not list(directory.glob("*.damaged-*"))


def test_a_rule_that_raises_stops_the_node_only_if_its_files_are_damaged(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = ALONE | {"data_dir": directory, "isolation": "thread"}
    with Cluster(**settings) as cluster:
        cluster.queue("mail").put(BODY)
    with Cluster(**settings) as cluster:
        assert cluster.queue("mail").length() == 1
        monkeypatch.setattr(Table, "add", lambda *_: 1 / 0)
        with pytest.raises(CoterieError, match="ZeroDivisionError"):
            cluster.queue("other").put(b"1")
        eventually(lambda: warns(cluster, "a check found no damage"))
        assert cluster.queue("mail").length() == 1
        flip_stored(directory, BODY)
        monkeypatch.setattr(Table, "add", lambda *_: [].pop())
        with pytest.raises(CoterieError, match="damaged"):
            cluster.queue("other").put(b"2")
        eventually(lambda: warns(cluster, "this node has failed"))


def test_a_damaged_record_holds_up_only_its_topic_and_arrives_after_the_repair(directory: Path) -> None:
    seen = []

    class Notes(HandlerActor):
        def handle_sync(self, topic: str, data: bytes) -> None:
            seen.append(data)

    settings = ALONE | {"data_dir": directory, "isolation": "thread"}
    with Cluster(**settings) as cluster:
        for data in (BODY, b"second"):
            cluster.publish("orders", data)
    with Cluster(**settings) as cluster:
        flip_stored(directory, BODY)
        cluster.register(handler := Notes.start())
        eventually(lambda: warns(cluster, "is damaged"))
        cluster.publish("orders", b"third")
        cluster.publish("other", b"intact")
        eventually(lambda: seen == [b"intact"])
    with Cluster(**settings, handler=handler):
        eventually(lambda: seen == [b"intact", BODY, b"second", b"third"])
    handler.stop()


@pytest.mark.long
def test_a_repair_waits_for_a_handler_whose_records_the_others_have_dropped(nodes: dict[str, Cluster], tmp_path: Path) -> None:
    seen = []
    works = threading.Event()

    class Late(HandlerActor):
        def handle_sync(self, topic: str, data: bytes) -> None:
            if not works.is_set():
                raise ConnectionError
            seen.append(int(data))

        handle_write = handle_sync

    node = nodes["c"]
    node.register(handler := Late.start())
    try:
        for number in range(100):
            nodes["a"].publish("orders", b"%d" % number)
        meet_damage(node, tmp_path / "c")
        eventually(lambda: warns(node, "still needs records of 'orders'"))
        works.set()
        eventually(lambda: warns(node, "has replaced damaged files") and 99 in seen, within=90)
        assert set(seen) == set(range(100))
    finally:
        handler.stop()


@pytest.mark.long
def test_wrong_references_from_a_bug_raise_an_alert_and_cause_no_stop_or_repair(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = ALONE | {"data_dir": directory, "isolation": "thread"}
    with Cluster(**settings) as cluster:
        fill(cluster)
    key, _ = next(row for row in rows(directory, "buffer", "rows 0") if row[0].startswith(b"i"))
    change(directory, "buffer", "rows 0", key, seal(key, b"t-missing"))
    note_damage(directory, directory / "buffer", stopped=True)
    with Cluster(**settings, check_interval=1) as cluster:
        eventually(lambda: warns(cluster, "a check found no damage"))
        monkeypatch.setattr(Table, "add", lambda *_: 1 / 0)
        with pytest.raises(CoterieError, match="ZeroDivisionError"):
            cluster.queue("other").put(b"1")
        assert cluster.queue("mail").length() == 100
        assert not warns(cluster, "is damaged")
    assert not list(directory.glob("*.damaged-*"))
