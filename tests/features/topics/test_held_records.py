"""A position holds its records, and a full one refuses only new work on its own topics."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest

from coterie import (
    Cluster,
    ClusterActor,
    CoterieError,
    DiskFull,
    HandlerActor,
    InvalidRequest,
    Overloaded,
    Publish,
    PublishMany,
    Record,
    RejectRecord,
    ReplicationGap,
)
from coterie.actors.buffer import writer
from coterie.actors.disk.disk_watch import Reserve, Room
from coterie.actors.messages.requests import Operate
from coterie.actors.sender import Attempt
from coterie.proto.raft_messages import LOW
from coterie.state.positions import HOLDS, move_request
from coterie.testing import LocalCluster
from tests.support.processes.commands import clusterctl
from tests.support.waiting import eventually

DATA = b"x" * 1000
Start = Callable[..., Cluster]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Return a node that retains one record of each topic, and whose positions may hold about 20 more."""
    monkeypatch.setattr(writer, "HANDLER_PATIENCE", 0.0)  # Each process seems to have ended long ago.
    monkeypatch.setattr(writer, "FIRST_PASS", 0.0)
    ports = {"raft_addr": "127.0.0.1:0", "mem_bind": "127.0.0.1:0", "mgmt_addr": "127.0.0.1:0"}
    usual = {"node_id": "n1", "data_dir": tmp_path, "bootstrap": True, "retain_records": 1, "position_budget": 20_000, **ports}
    return lambda isolation="thread", **settings: Cluster(isolation=isolation, **usual | settings)


def run_once(cluster: Cluster, topics: str, each: str = "cluster") -> None:
    """Let the function `billing` store its position, and end it."""
    with cluster:
        cluster.on(topics, each=each, name="billing")(lambda data: None)


def warned(cluster: Cluster, text: str) -> list[str]:
    return [warning for warning in cluster.status().warnings if text in warning]


def kept(cluster: Cluster, name: str) -> tuple[int, int]:
    """Return the first and the last record of a topic."""
    return next(((topic.retained_from, topic.seq) for topic in cluster.status(local=True).topics if topic.topic == name), (0, 0))


def await_trimming(cluster: Cluster) -> None:
    cluster.publish("other", DATA)
    last = cluster.publish("other", DATA).seq
    eventually(lambda: kept(cluster, "other") == (last, last))


def forget(cluster: Cluster, name: str) -> None:
    cluster.ref.ask(Operate("forget-position", json.dumps({"name": name}).encode()))


def fill(cluster: Cluster) -> int:
    last = cluster.publish_many("orders", [DATA] * 30).last_seq
    eventually(lambda: warned(cluster, "publishes on 'orders' are refused"))
    return last


@pytest.fixture
def abandoned(start: Start, forked_nodes: None) -> Iterator[Cluster]:
    run_once(start(), "orders")
    with start("process") as cluster:  # Accepted work must stay marked on its way to another process.
        yield cluster


@pytest.mark.smoke
def test_a_full_position_refuses_publishes_until_its_function_has_got_all_records(abandoned: Cluster) -> None:
    for _ in range(3):
        abandoned.publish("orders", DATA)
    eventually(lambda: warned(abandoned, "the position of 'billing' holds records beyond the retention, most in 'orders': 10 %"))
    last = fill(abandoned)
    for publish in (lambda: abandoned.publish("orders", DATA, message_id="new"), lambda: abandoned.publish_many("orders", [DATA])):
        with pytest.raises(Overloaded, match=r"wait for 'billing' have filled its position_budget.*coterie topics forget billing"):
            publish()
    answers = [abandoned.ref.ask(Publish("orders", DATA), block=False) for _ in range(200)]
    for answer in answers:
        with pytest.raises(Overloaded):
            answer.get()
    got = []

    @abandoned.on("orders", each="cluster", name="billing")
    def bill(data: bytes, record: Record) -> None:
        got.append(record.seq)

    eventually(lambda: got == list(range(1, last + 1)))
    eventually(lambda: not abandoned.status().warnings)
    assert abandoned.publish("orders", DATA).seq == last + 1
    with pytest.raises(InvalidRequest, match="a process has 'billing'"):
        forget(abandoned, "billing")


def test_accepted_work_and_repeats_pass_a_full_position(abandoned: Cluster) -> None:
    first = abandoned.publish("orders", DATA, message_id="first")
    last = fill(abandoned)
    assert abandoned.publish("orders", DATA, message_id="first") == first

    for _ in range(200):
        abandoned.ref.tell(Publish("orders", DATA))
    abandoned.ref.tell(Publish("orders", {"a value": 1}))
    abandoned.ref.tell(PublishMany("orders", [DATA]))
    eventually(lambda: kept(abandoned, "orders") == (1, last + 202))

    @abandoned.task(name="resend")
    def resend() -> int:
        return abandoned.publish("orders", DATA).seq

    assert resend.enqueue().result(30) == last + 203

    @abandoned.on("carts", each="node", name="check out")
    def check_out(data: bytes) -> None:
        abandoned.publish_many("orders", [DATA])

    abandoned.publish("carts", b"")
    eventually(lambda: kept(abandoned, "orders") == (1, last + 204))

    class Shop(ClusterActor[int]):
        def on_receive(self, message: int) -> int:
            self.node.step("publish", publish_directly)
            self.node.tell(Publish("orders", DATA))
            return message

    def publish_directly() -> None:
        abandoned.publish("orders", DATA)

    abandoned.register(Shop, name="shop")
    assert abandoned.actor_named("shop").ask(1) == 1
    eventually(lambda: kept(abandoned, "orders") == (1, last + 206))


def test_a_forgotten_function_on_500_topics_stops_nothing_else(start: Start) -> None:
    run_once(start(), "orders.*")
    with start(position_budget=1_000_000) as cluster:
        for _ in range(2):
            for answer in [cluster.ref.ask(Publish(f"orders.{each}", DATA), block=False) for each in range(500)]:
                answer.get()
        cluster.publish_many("orders.7", [DATA] * 600)
        (warning,) = eventually(lambda: warned(cluster, "refused"))
        assert warning.startswith("publishes on 'orders.7' are refused: the records that wait for 'billing'")
        with pytest.raises(Overloaded, match="billing"):
            cluster.publish("orders.7", DATA)
        assert cluster.publish("orders.8", DATA).seq == 3
        assert cluster.publish("orders.new", DATA).seq == 1
        await_trimming(cluster)

        class Counter(ClusterActor[int]):
            def on_receive(self, number: int) -> int:
                return number + 1

        @cluster.task(name="double")
        def double(number: int) -> int:
            return 2 * number

        cluster.register(Counter, name="counter")
        assert (cluster.actor_named("counter").ask(1), double.enqueue(2).result(30)) == (2, 4)
        assert {topic.retained_from for topic in cluster.status().topics if topic.topic.startswith("orders.")} == {1}

        done = clusterctl("topics", "forget", "billing", "--addr", cluster.ref.addresses()["http"])
        assert done.returncode == 0, done.stderr
        eventually(lambda: not cluster.status().warnings)
        eventually(lambda: kept(cluster, "orders.9") == (2, 2))
        assert cluster.publish("orders.7", DATA).seq == 603
        with pytest.raises(InvalidRequest, match="no position 'billing' holds records"):
            forget(cluster, "billing")


def test_a_class_holds_only_the_topics_of_its_latest_version(start: Start) -> None:
    class Ledger(ClusterActor[int]):
        def on_receive(self, data: bytes) -> None: ...

    def deploy(topics: str | None) -> None:
        with start() as cluster:
            cluster.register(Ledger, name="ledger", topics=topics)
            eventually(lambda: [(each.condition, each.topics or None) for each in cluster.status().actors] == [("running", topics)])

    deploy("orders")
    with start() as cluster:
        fill(cluster)
    deploy(None)
    with start() as cluster:
        assert cluster.publish("orders", DATA).seq == 31
        eventually(lambda: kept(cluster, "orders") == (31, 31))


def test_a_position_of_the_previous_release_holds_nothing(start: Start) -> None:
    with start() as cluster:
        cluster.ref.ask(move_request("coterie.on/old", 0, {"orders": 1}))  # A process of 0.11.0 stores only this.
        for seq in range(1, 41):
            assert cluster.publish("orders", DATA).seq == seq
        eventually(lambda: kept(cluster, "orders") == (40, 40))
        assert cluster.status().warnings == ()


def test_a_function_of_a_node_holds_within_its_budget_and_then_gets_a_gap(start: Start) -> None:
    run_once(start(), "orders", each="node")
    with start() as cluster:
        for _ in range(10):
            cluster.publish("orders", DATA)
        await_trimming(cluster)
        assert kept(cluster, "orders") == (1, 10)
        eventually(lambda: warned(cluster, "the position of 'billing' on n1 holds records"))
        for _ in range(30):
            cluster.publish("orders", DATA)
        eventually(lambda: kept(cluster, "orders") == (21, 40))
        got = []
        with cluster.events(replay=False) as events:
            cluster.on("orders", each="node", name="billing")(lambda data: got.append(len(data)))
            gap = next(event for event in events if isinstance(event, ReplicationGap))
        assert (gap.first_missing, gap.last_missing) == (1, 20)
        eventually(lambda: got == [len(DATA)] * 20)


class Main(HandlerActor):
    def handle_sync(self, topic: str, data: bytes) -> None: ...


def test_the_main_handler_holds_until_it_is_forgotten(start: Start) -> None:
    with start() as cluster:
        cluster.register(handler := Main.start())
        with pytest.raises(InvalidRequest, match="a process on 'n1' has"):
            forget(cluster, "")
    handler.stop()
    with start() as cluster:
        for _ in range(5):
            cluster.publish("orders", DATA)
        eventually(lambda: warned(cluster, "the position of the main handler on n1 holds records"))
        assert kept(cluster, "orders") == (1, 5)
        forget(cluster, "")
        eventually(lambda: kept(cluster, "orders") == (5, 5))
    with start() as cluster:
        cluster.publish("orders", DATA)
        eventually(lambda: kept(cluster, "orders") == (6, 6))


def test_a_full_disk_keeps_the_records_until_their_position_is_forgotten(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    run_once(start(), "orders")
    with start() as cluster:
        for _ in range(5):
            cluster.publish("orders", DATA)
        monkeypatch.setattr(Reserve, "lacks_room", lambda self, name: True)
        await_trimming(cluster)
        cluster.publish("orders", DATA)
        await_trimming(cluster)
        assert kept(cluster, "orders") == (1, 6)
        forget(cluster, "billing")
        eventually(lambda: kept(cluster, "orders") == (6, 6))


@pytest.mark.long
def test_a_server_that_was_away_gets_all_records(tmp_path: Path) -> None:
    got = []

    def audit(number: int) -> None:
        got.append(number)

    with LocalCluster(3, directory=tmp_path, retain_records=5, trailing_entries=1) as cluster:
        cluster["n3"].on("orders", each="node", name="audit")(audit)
        cluster["n1"].publish("orders", 0, acks="all")
        cluster.stop("n3")
        eventually(lambda: "n3" not in [member.id for member in cluster["n1"].status().members if member.state == "alive"])
        for number in range(1, 500):
            cluster["n1"].publish("orders", number)
        cluster.restart("n3")
        cluster["n3"].on("orders", each="node", name="audit")(audit)
        eventually(lambda: 499 in got)
        assert got == list(range(500))
        eventually(lambda: kept(cluster["n1"], "orders") == (496, 500))


def test_a_position_can_be_forgotten_while_its_function_runs_with_another_each(start: Start) -> None:
    run_once(start(), "orders")
    with start() as cluster:
        cluster.on("orders", each="node", name="billing")(lambda data: None)
        last = fill(cluster)
        forget(cluster, "billing")
        eventually(lambda: not cluster.status().warnings)
        assert cluster.publish("orders", DATA).seq == last + 1
        with pytest.raises(InvalidRequest, match="a process on 'n1' has 'billing'"):
            forget(cluster, "billing")


@pytest.mark.parametrize("way", ["publish", "publish_many", "tell"])
def test_a_function_that_publishes_drains_its_records_on_a_full_disk(start: Start, way: str) -> None:
    is_full = threading.Event()
    run_once(start(), "orders")
    with start() as cluster:

        def bill(data: bytes) -> None:
            assert is_full.wait(60)
            if way == "tell":
                cluster.ref.tell(Publish("invoices", data))
            else:
                getattr(cluster, way)("invoices", data if way == "publish" else [data])

        cluster.on("orders", each="cluster", name="billing")(bill)
        for _ in range(3):
            cluster.publish("orders", DATA)
        with mock.patch.object(Reserve, "_measure", return_value=Room(10 << 20, 16 << 20, LOW, 8 << 20)):
            eventually(lambda: warned(cluster, "publishes and commands are refused"))
            is_full.set()
            eventually(lambda: kept(cluster, "orders") == (3, 3) and kept(cluster, "invoices")[1] == 3)
            with pytest.raises(DiskFull):
                cluster.publish("invoices", DATA)


class Books(ClusterActor[None]):
    def book(self) -> None: ...


def test_a_function_drains_its_records_on_a_full_disk_whatever_it_sends(start: Start) -> None:
    is_full = threading.Event()
    run_once(start(), "orders.*")
    with start() as cluster:

        @cluster.task(queue="nobody")
        def mail() -> None: ...

        cluster.register(Books, name="ledger")
        ledger = cluster.actor_named("ledger")
        prices, files = cluster.map("prices"), cluster.store("files", bytes)

        def in_batch() -> None:
            with cluster.batch():
                mail.enqueue()

        def with_lock() -> None:
            with cluster.lock("printer", wait=0):
                pass

        def reject() -> None:
            raise RejectRecord("no such customer")

        sends: dict[str, Callable[[], object]] = {
            "enqueue": mail.enqueue,
            "aenqueue": lambda: asyncio.run(mail.aenqueue()),
            "batch": in_batch,
            "tell": lambda: ledger.tell(Books.book),
            "ask": lambda: ledger.ask(Books.book),
            "map": lambda: prices.put("book", 1),
            "store": lambda: files.put("invoice", b"1"),
            "lock": with_lock,
        }
        ledger.ask(Books.book)

        @cluster.on("orders.*", each="cluster", name="billing")
        def bill(way: bytes) -> None:
            assert is_full.wait(60)
            if way == b"skip":
                raise ConnectionError("the database is down")
            sends.get(way.decode(), reject)()

        topics = [f"orders.{way}" for way in (*sends, "letter", "skip")]
        for topic in topics * 2:
            cluster.publish(topic, topic.removeprefix("orders.").encode())
        with mock.patch.object(Reserve, "_measure", return_value=Room(10 << 20, 16 << 20, LOW, 8 << 20)):
            eventually(lambda: warned(cluster, "publishes and commands are refused"))
            is_full.set()
            eventually(lambda: warned(cluster, "fails on 'orders.skip' seq 1"))
            cluster.ref.ask(Operate("skip-record", json.dumps({"name": "billing", "topic": "orders.skip", "seq": 1}).encode()))
            eventually(lambda: all(kept(cluster, topic) == (2, 2) for topic in topics))
            for send in sends.values():  # New work is still refused.
                with pytest.raises(CoterieError, match="less free space than their reserve"):
                    send()


def test_a_function_that_begins_on_a_full_disk_holds_its_records(start: Start) -> None:
    may_run = threading.Event()
    with start() as cluster:
        cluster.map("prices").put("book", 1)
        with mock.patch.object(Reserve, "_measure", return_value=Room(10 << 20, 16 << 20, LOW, 8 << 20)):
            eventually(lambda: warned(cluster, "publishes and commands are refused"))
            cluster.on("orders", each="cluster", name="billing")(lambda data: may_run.wait(60))
            try:
                eventually(lambda: cluster.map("coterie.on/billing").get(HOLDS))
                with Attempt(lambda: "task 1"):
                    cluster.publish_many("orders", [DATA] * 3)
                    await_trimming(cluster)
                assert kept(cluster, "orders") == (1, 3)
            finally:
                may_run.set()


@pytest.mark.long
def test_accepted_work_publishes_on_full_disks_from_each_node(tmp_path: Path) -> None:
    with (
        LocalCluster(3, directory=tmp_path) as cluster,
        mock.patch.object(Reserve, "_measure", return_value=Room(10 << 20, 16 << 20, LOW, 8 << 20)),
    ):
        eventually(lambda: warned(cluster["n1"], "publishes and commands are refused"))
        with Attempt(lambda: "task 1"):
            assert [cluster[name].publish("invoices", DATA).seq for name in ("n1", "n2", "n3")] == [1, 2, 3]


def test_the_publishes_of_accepted_work_use_only_half_of_the_reserve(start: Start) -> None:
    with start() as cluster, mock.patch.object(Reserve, "_measure", return_value=Room(7 << 20, 16 << 20, LOW, 2 << 20)):
        eventually(lambda: warned(cluster, "publishes and commands are refused"))
        with Attempt(lambda: "task 1"), pytest.raises(DiskFull):
            cluster.publish("invoices", DATA)


def test_records_beyond_the_limit_of_all_topics_count_towards_the_budget(start: Start) -> None:
    run_once(start(), "orders")
    with start(retain_records=1000, retain_total_bytes=5000) as cluster:
        fill(cluster)


def test_a_function_that_moves_to_the_cluster_leaves_no_position_on_its_node(start: Start) -> None:
    run_once(start(), "orders", each="node")
    with start() as cluster:
        cluster.on("orders", each="cluster", name="billing")(lambda data: None)
        with pytest.raises(InvalidRequest, match="a process has 'billing'"):
            forget(cluster, "billing")


def test_a_full_position_tells_asks_from_tells_that_travel_together(abandoned: Cluster) -> None:
    last = fill(abandoned)
    answers = []
    for _ in range(500):
        abandoned.ref.tell(Publish("orders", b"told"))
        answers.append(abandoned.ref.ask(Publish("orders", b"asked"), block=False))
    for answer in answers:
        with pytest.raises(Overloaded):
            answer.get()
    eventually(lambda: kept(abandoned, "orders") == (1, last + 500))


def test_a_position_of_a_node_holds_nothing_on_a_full_disk(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    run_once(start(), "orders", each="node")
    with start() as cluster:
        for _ in range(5):
            cluster.publish("orders", DATA)
        await_trimming(cluster)
        assert kept(cluster, "orders") == (1, 5)
        monkeypatch.setattr(Reserve, "lacks_room", lambda self, name: True)
        eventually(lambda: kept(cluster, "orders") == (5, 5))
