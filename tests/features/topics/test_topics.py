"""Functions for topics: typed records, dead letters, patterns and positions."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import attrs
import pydantic
import pytest

from coterie import AsyncCluster, Cluster, Config, DeadLetter, InvalidRequest, Publish, Record, RejectRecord
from coterie.node.ipc.messages import Restart
from coterie.sdk.link.asking import ask_node
from coterie.testing import LocalCluster, in_memory
from tests.support.ports import free_address
from tests.support.processes.nodes import node_of, pause_process
from tests.support.waiting import PATIENT, eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")

ANY = "127.0.0.1:0"


@dataclass
class Order:
    number: int
    customer: str = ""


@attrs.define
class Parcel:
    number: int


class Invoice(pydantic.BaseModel):
    number: int


@pytest.fixture(params=["thread", "process"])
def settings(request: pytest.FixtureRequest, tmp_path: Path) -> dict[str, Any]:
    fixed = {"node_id": "n1", "in_memory": True, "bootstrap": True, "raft_addr": ANY, "mem_bind": ANY, "mgmt_addr": ANY}
    return fixed | {"data_dir": str(tmp_path / "n1"), "isolation": request.param, "repl_retry": 0.05, "repl_attempts": 3}


@pytest.fixture(scope="module")
def nodes() -> Iterator[LocalCluster]:
    with LocalCluster(repl_retry=0.05, repl_attempts=2, **PATIENT) as cluster:
        yield cluster


@pytest.mark.smoke
def test_the_type_of_the_parameter_decodes_the_record(nodes: LocalCluster) -> None:
    got: list[Any] = []

    def receive(kind: Any) -> None:
        def function(value: Any) -> None:
            got.append(value)

        function.__annotations__["value"] = kind
        nodes["n1"].on("typed", each="node", name=str(kind))(function)

    for kind in (Order, Parcel, Invoice, dict, dict[str, int], bytes):
        receive(kind)
    nodes.publish("typed", {"number": 7, "new_field": 1})
    wanted: list[Any] = [Order(7), Parcel(7), Invoice(number=7), {"number": 7, "new_field": 1}, b'{"number":7,"new_field":1}']
    eventually(lambda: len(got) == 6)
    assert all(value in got for value in wanted)


def test_bytes_are_published_as_they_are_and_everything_else_as_json(nodes: LocalCluster) -> None:
    got: list[bytes] = []

    @nodes["n1"].on("raw", each="node", name="receive on raw")
    def receive(data) -> None:  # type: ignore[no-untyped-def]
        got.append(data)

    for value in (b"\x00\xff", bytearray(b"ab"), "text", None, Order(1), Parcel(2), Invoice(number=3)):
        nodes.publish("raw", value)
    nodes["n2"].publish_many("raw", [b"x", [1, 2]])
    rest = [b'{"number":1,"customer":""}', b'{"number":2}', b'{"number":3}', b"x", b"[1,2]"]
    eventually(lambda: got == [b"\x00\xff", b"ab", b'"text"', b"null", *rest])
    with pytest.raises(InvalidRequest, match="can't be encoded as JSON"):
        nodes.publish("raw", object())


def test_a_function_may_ask_for_the_record(nodes: LocalCluster) -> None:
    got: list[tuple[str, int, int]] = []

    @nodes["n1"].on("places.*", each="node", name="receive on places.*")
    def receive(number: int, record: Record) -> None:
        got.append((record.topic, record.seq, number))

    nodes.publish("places.a", 5)
    nodes.publish("elsewhere", 5)
    nodes.publish("places.b", 6)
    eventually(lambda: got == [("places.a", 1, 5), ("places.b", 1, 6)])


def test_parameters_may_have_any_order_and_kind(nodes: LocalCluster) -> None:
    got: dict[str, tuple[Any, ...]] = {}

    def by_name(order: Order, *, record: Record) -> None:
        got["by name"] = order.number, record.seq

    def after_a_default(order: Order, again: int = 3, record: Record | None = None) -> None:
        got["after a default"] = order.number, again, record is not None and record.seq

    def first(record, order: Order) -> None:  # type: ignore[no-untyped-def]
        got["first"] = order.number, record.seq

    def another_name(order: Order, meta: Record) -> None:
        got["another name"] = order.number, meta.seq

    def content(record: Order) -> None:
        got["content"] = (record.number,)

    for function in (by_name, after_a_default, first, another_name, content):
        nodes["n1"].on("parameters", each="node", name=function.__name__)(function)
    nodes.publish("parameters", Order(7))
    eventually(lambda: len(got) == 5)
    assert got == {"by name": (7, 1), "after a default": (7, 3, 1), "first": (7, 1), "another name": (7, 1), "content": (7,)}


@pytest.mark.parametrize("when", ["before the start", "after it"])
def test_a_type_may_be_defined_beside_the_function(when: str) -> None:
    @dataclass
    class Local:
        number: int

    cluster, got = Cluster(node_id="n1"), list[Any]()
    with in_memory(cluster):
        if when == "after it":
            cluster.start()

        @cluster.on("local", each="node", name="receive on local")
        def receive(value: Local) -> None:
            got.append(value)

        with cluster:
            cluster.publish("local", Local(1))
            eventually(lambda: got == [Local(1)])


@dataclass
class Delivery:
    address: Address  # defined later in this module


def test_the_fields_of_a_type_may_be_defined_after_the_function() -> None:
    cluster, got = Cluster(node_id="n1"), list[Any]()

    def receive(delivery: Delivery, *, record: Record) -> None:
        got.append((delivery.address.city, record.seq))

    address = globals().pop("Address")
    cluster.on("t", each="node", name="receive on t")(receive)
    globals()["Address"] = address
    with in_memory(cluster), cluster:
        cluster.publish("t", {"address": {"city": "Ulm"}})
        eventually(lambda: got == [("Ulm", 1)])


@dataclass
class Address:
    city: str


def test_an_undefined_type_stops_only_its_own_function(caplog: pytest.LogCaptureFixture) -> None:
    cluster = Cluster(node_id="n1")
    got: list[int] = []

    @cluster.on("t", each="node", name="receive on t")
    def receive(value: Missing) -> None: ...  # type: ignore[name-defined]  # noqa: F821

    @cluster.on("t", each="node", name="healthy on t")
    def healthy(value: int) -> None:
        got.append(value)

    with in_memory(cluster), cluster:
        cluster.publish("t", 1)
        (waiting,) = eventually(lambda: got and cluster.status().failing)
    assert got == [1]
    assert "receive, parameter 'value': name 'Missing' is not defined; define or import" in waiting.error
    eventually(lambda: any("'Missing' is not defined; define or import" in text for text in caplog.messages))


def test_an_undecodable_record_is_one_dead_letter_at_once_and_the_next_is_handled(nodes: LocalCluster) -> None:
    got: list[tuple[int, str]] = []

    @nodes.on("undecodable", each="node", name="receive on undecodable")
    def receive(order: Order, record: Record) -> None:
        got.append((order.number, record.topic))

    nodes.publish("undecodable", {"customer": "no number"})
    nodes.publish("undecodable", Order(2))
    eventually(lambda: len(got) == 3)  # one on each node
    (letter,) = eventually(lambda: nodes["n2"].dead_letters("undecodable").letters)
    assert (letter.seq, letter.attempts, letter.handler) == (1, 1, "receive on undecodable")
    assert "number" in letter.reason


@pytest.mark.parametrize("each", ["node", "process"])
def test_a_record_on_which_all_nodes_fail_is_one_dead_letter(nodes: LocalCluster, each: Any) -> None:
    failed: set[int] = set()
    done: list[int] = []

    @nodes.on(f"failing.{each}", each=each, name=each, strict=False)
    def receive(number: int) -> None:
        if number == 1:
            failed.add(threading.get_ident())
            raise KeyError("broken")
        done.append(number)

    nodes.publish(f"failing.{each}", 1)
    nodes.publish(f"failing.{each}", 2)
    eventually(lambda: len(done) == 3 and len(failed) == 3)
    (letter,) = eventually(lambda: nodes["n1"].dead_letters(f"failing.{each}").letters)
    assert letter.attempts == 2


def test_a_dead_letter_is_sent_again_only_to_the_function_that_failed(settings: dict[str, Any]) -> None:
    got: list[tuple[str, int]] = []

    def start(fixed: bool) -> Cluster:
        cluster = Cluster(**settings)

        @cluster.on("orders", each="node", name="book on orders", start="oldest")
        def book(order: Order) -> None:
            if not fixed:
                raise RejectRecord("this version can't book it")
            got.append(("book", order.number))

        @cluster.on("orders", each="node", name="count on orders", start="oldest")
        def count(order: Order) -> None:
            got.append(("count", order.number))

        return cluster

    with start(fixed=False) as cluster:
        cluster.publish("orders", Order(1))
        (letter,) = eventually(lambda: cluster.dead_letters().letters)
        eventually(lambda: got == [("count", 1)])
    with start(fixed=True) as cluster:  # after a deployment
        cluster.requeue(letter.letter)
        cluster.publish("orders", Order(2))
        eventually(lambda: sorted(got) == [("book", 1), ("book", 2), ("count", 1), ("count", 2)])


def test_a_dead_letter_of_a_function_for_each_process_is_sent_to_it_again(settings: dict[str, Any]) -> None:
    broken, got = [True], list[int]()
    with Cluster(**settings) as cluster:

        @cluster.on("orders", each="process")
        def book(number: int) -> None:
            if broken:
                raise RejectRecord("this version can't book it")
            got.append(number)

        cluster.publish("orders", 1)
        (letter,) = eventually(lambda: cluster.dead_letters().letters)
        assert letter.handler == "book on orders"
        broken.clear()
        cluster.requeue(letter.letter)
        eventually(lambda: got == [1])


def test_a_dead_letter_of_the_main_handler_is_not_sent_to_functions_again() -> None:
    got: list[str] = []

    class Main:
        broken = True

        def handle_sync(self, topic: str, data: bytes) -> None:
            if self.broken:
                raise RejectRecord("this version can't handle it")
            got.append("main")

    with LocalCluster(nodes=1, handler=Main) as cluster:

        @cluster.on("orders", each="node", name="book on orders")
        def book(data: bytes) -> None:
            got.append("book")

        cluster.publish("orders", b"1")
        (letter,) = eventually(lambda: cluster["n1"].dead_letters().letters)
        Main.broken = False
        cluster["n1"].requeue(letter.letter)
        cluster.publish("orders", b"2", acks="all")
        assert sorted(got) == ["book", "book", "main", "main"]


def test_functions_can_get_dead_letters(nodes: LocalCluster) -> None:
    letters: list[DeadLetter] = []

    @nodes["n1"].on("dead-letters", each="node", name="alert on dead-letters")
    def alert(letter: DeadLetter) -> None:
        letters.append(letter)

    @nodes["n1"].on("alarming", each="node", name="refuse on alarming")
    def refuse(data: bytes) -> None:
        raise RejectRecord("no")

    nodes.publish("alarming", b"x")
    eventually(lambda: [letter.topic for letter in letters if letter.topic == "alarming"] == ["alarming"])


def test_a_function_for_dead_letters_may_ask_for_the_record() -> None:
    got: list[tuple[DeadLetter, Record]] = []
    with LocalCluster(nodes=1) as cluster:

        @cluster.on("dead-letters", each="node", name="alert on dead-letters")
        def alert(letter: DeadLetter, record: Record) -> None:
            got.append((letter, record))

        @cluster.on("orders", each="node", name="refuse on orders")
        def refuse(data: bytes) -> None:
            raise RejectRecord("no")

        cluster.publish("orders", b"x")
        ((letter, record),) = eventually(lambda: got)
        assert (record.topic, record.seq, record.attempt) == ("dead-letters", letter.letter, 1)


def test_a_function_for_some_topics_does_not_slow_down_others(nodes: LocalCluster) -> None:
    free = threading.Event()

    @nodes.on("slow.*", each="node", name="receive on slow.*")
    def receive(data: bytes) -> None:
        free.wait()

    try:
        nodes.publish("slow.a", b"x")
        for _ in range(20):
            nodes.publish("fast", b"x", acks="all", timeout=20)
    finally:
        free.set()


def test_a_function_for_some_topics_slows_no_others_after_a_restart(tmp_path: Path) -> None:
    free = threading.Event()
    with LocalCluster(nodes=1, directory=tmp_path) as cluster:

        @cluster.on("slow.*", each="node", name="receive on slow.*")
        def receive(number: int) -> None:
            if number == 2:
                free.wait()

        try:
            cluster.publish("slow.a", 1, acks="all")
            cluster.stop("n1")
            cluster.restart("n1")
            cluster.publish("slow.a", 2)
            cluster.publish("fast", b"x", acks="all", timeout=20)
        finally:
            free.set()


@pytest.mark.alone
def test_many_slow_functions_delay_the_stop_of_a_node_no_longer_than_one() -> None:
    free, began = threading.Event(), list[bytes]()

    def receive(data: bytes) -> None:
        began.append(data)
        free.wait()

    with LocalCluster(nodes=1) as cluster:
        for number in range(8):
            cluster.on("t", each="node", name=f"slow {number}")(receive)
        cluster.publish("t", b"x")
        eventually(lambda: len(began) == 8)
        start = time.monotonic()
        cluster.stop("n1")
        free.set()
        assert time.monotonic() - start < 10  # one after the other, they would take 16 seconds


@pytest.mark.alone
def test_a_handler_with_records_of_many_topics_stops_after_the_present_one() -> None:
    began = threading.Event()

    class Slow:
        def handle_sync(self, topic: str, data: bytes) -> None:
            began.set()
            time.sleep(0.1)

    cluster = Cluster(node_id="n1", handler=Slow())
    with in_memory(cluster), cluster:
        published = [cluster.ref.ask(Publish(f"customer {number}", b"x"), block=False) for number in range(200)]
        for future in published:
            future.get(timeout=60)
        assert began.wait(60)
        start = time.monotonic()
        cluster.stop()
        assert time.monotonic() - start < 5  # with a pause for each topic, it would take 9 seconds


def test_a_function_keeps_no_records_of_other_topics() -> None:
    with LocalCluster(nodes=1, retain_records=10) as cluster:

        @cluster.on("orders", each="node", name="book on orders")
        def book(data: bytes) -> None: ...

        for _ in range(20):
            cluster.publish("logs", b"x")
        eventually(lambda: [each.retained_from for each in cluster["n1"].status().topics if each.topic == "logs"] == [11])


def test_a_function_may_change_its_topics_and_keep_its_name(nodes: LocalCluster) -> None:
    got: list[tuple[str, int]] = []

    def register(topics: str) -> None:
        @nodes["n1"].on(topics, each="node", name="billing")
        def book(number: int, record: Record) -> None:
            got.append((record.topic, number))

    register("bills.a")
    nodes.publish("bills.a", 1)
    eventually(lambda: got == [("bills.a", 1)])
    register("bills.*")
    nodes.publish("bills.b", 2)
    nodes.publish("bills.a", 3)
    eventually(lambda: sorted(got) == [("bills.a", 1), ("bills.a", 3), ("bills.b", 2)])
    nodes.publish("bills.a", 4, acks="all")


def test_a_function_gets_the_first_record_although_its_host_was_down(tmp_path: Path) -> None:
    with LocalCluster(directory=tmp_path) as cluster:
        got: list[int] = []

        @cluster.on("orders.*", each="node", name="book on orders.*")
        def book(number: int) -> None:
            if number:
                got.append(number)

        cluster.publish("orders.test", 0, acks="all")  # now the function has begun on every node
        cluster.stop("n3")
        cluster.publish("orders.new", 1)
        cluster.restart("n3")
        cluster.publish("orders.new", 2)
        eventually(lambda: sorted(got) == [1, 1, 1, 2, 2, 2])


def test_the_status_shows_how_far_the_functions_are(settings: dict[str, Any]) -> None:
    cluster, free = Cluster(**settings), threading.Event()
    cluster.on("orders", each="node", name="listener on orders")(lambda data: data == b"1" or free.wait(60))

    def delivered() -> int:
        return next(topic.delivered for topic in cluster.status().topics if topic.topic == "orders")

    with cluster:
        cluster.publish("orders", b"1", acks="all")
        cluster.publish("orders", b"2")
        try:
            eventually(lambda: delivered() == 1)
        finally:
            free.set()
        eventually(lambda: delivered() == 2)


def test_a_restarted_worker_gets_no_old_records_unless_it_asks_for_them(settings: dict[str, Any]) -> None:
    kept = 100_000
    with Cluster(**settings) as cluster:
        for _ in range(10):
            cluster.publish_many("news", [b"x"] * (kept // 10), timeout=60)
    got: dict[str, list[int]] = {"now": [], "oldest": []}
    cluster = Cluster(**settings)

    @cluster.on("news", each="process")
    def latest(data: bytes, record: Record) -> None:
        got["now"].append(record.seq)

    @cluster.on("news", each="process", start="oldest")
    def everything(data: bytes, record: Record) -> None:
        got["oldest"].append(record.seq)

    with cluster:
        cluster.publish("news", b"new")
        eventually(lambda: len(got["oldest"]) == kept + 1, within=60)
        assert got == {"now": [kept + 1], "oldest": list(range(1, kept + 2))}


def test_a_function_continues_where_it_stopped(settings: dict[str, Any]) -> None:
    got: list[int] = []

    def start() -> Cluster:
        cluster = Cluster(**settings)

        @cluster.on("orders", each="node", name="book on orders")
        def book(number: int) -> None:
            got.append(number)

        return cluster

    with start() as cluster:
        cluster.publish("orders", 1)
        eventually(lambda: got == [1])
    with Cluster(**settings) as cluster:
        cluster.publish("orders", 2)
    with start() as cluster:
        cluster.publish("orders", 3)
        eventually(lambda: got == [1, 2, 3])


def test_async_functions_run_on_the_event_loop_of_the_application(settings: dict[str, Any]) -> None:
    async def main() -> None:
        cluster, got = AsyncCluster(**settings), asyncio.Queue[Any]()

        @cluster.on("orders", each="node", name="book on orders")
        async def book(number: int) -> None:
            await got.put((number, asyncio.get_running_loop()))

        @cluster.job()
        async def watch() -> None:
            await got.put((0, asyncio.get_running_loop()))
            await asyncio.Event().wait()

        async with cluster:
            await cluster.publish("orders", 5)
            loop = asyncio.get_running_loop()
            assert {await got.get(), await got.get()} == {(0, loop), (5, loop)}

    asyncio.run(asyncio.wait_for(main(), 60))


def test_a_function_can_use_an_async_cluster_for_records_that_waited_for_the_start(settings: dict[str, Any]) -> None:
    async def main() -> None:
        cluster, attempts = AsyncCluster(**settings), asyncio.Queue[int]()
        async with AsyncCluster(**settings) as earlier:
            await earlier.publish("orders", 5)

        @cluster.on("orders", each="node", name="book on orders", start="oldest")
        async def book(number: int, record: Record) -> None:
            await cluster.status(local=True)
            await attempts.put(record.attempt)

        async with cluster:
            assert await attempts.get() == 1

    asyncio.run(asyncio.wait_for(main(), 60))


def test_a_function_can_use_a_cluster_while_it_starts_for_the_second_time(settings: dict[str, Any]) -> None:
    cluster, attempts = Cluster(**settings), list[int]()
    with cluster:
        cluster.publish("orders", 5)

    def book(number: int, record: Record) -> None:
        cluster.status(local=True)
        attempts.append(record.attempt)

    for number in range(20):  # the first ones get the record while the start registers the others
        cluster.on("orders", each="node", start="oldest", name=f"book {number}")(book)
    with cluster:
        eventually(lambda: len(attempts) == 20)
    assert set(attempts) == {1}


@pytest.mark.alone
def test_a_function_never_blocks_the_event_loop_when_it_is_registered_late(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.service.registration.REGISTER_PATIENCE", 60.0)  # A call that waits for the node takes this long.

    async def main() -> None:
        settings = {
            "node_id": "n1",
            "bootstrap": True,
            "raft_addr": ANY,
            "mem_bind": ANY,
            "mgmt_addr": ANY,
            "data_dir": str(tmp_path / "n1"),
        }
        cluster, got = AsyncCluster(**settings), asyncio.Queue[Any]()

        async def receive(data: bytes) -> None:
            await got.put(data)

        starting = asyncio.create_task(cluster.start())
        await asyncio.sleep(0)
        cluster.on("orders", each="node", name="while it starts")(receive)
        await starting
        node = eventually(lambda: node_of(tmp_path / "n1"))
        pause_process(node)
        try:
            began = time.monotonic()
            cluster.on("orders", each="node", name="later")(receive)
            assert time.monotonic() - began < 5
        finally:
            os.kill(node, signal.SIGCONT)
        await cluster.publish("orders", b"x")
        assert [await got.get(), await got.get()] == [b"x", b"x"]
        await cluster.stop()

    asyncio.run(asyncio.wait_for(main(), 60))


@pytest.mark.parametrize("closed", [True, False])
def test_async_functions_run_after_the_application_has_ended_its_event_loop(closed: bool) -> None:
    cluster, got = Cluster(node_id="n1"), list[bytes]()

    @cluster.on("t", each="node", name="receive on t")
    async def receive(data: bytes) -> None:
        got.append(data)

    async def main() -> None:
        cluster.start()

    with in_memory(cluster):
        loop = asyncio.new_event_loop()
        loop.run_until_complete(main())
        if closed:
            loop.close()
        with cluster:
            cluster.publish("t", b"x")
            eventually(lambda: got == [b"x"])
        loop.close()


@pytest.mark.parametrize("closed", [True, False])
def test_a_record_is_handled_again_if_the_event_loop_ends_during_the_call(closed: bool, caplog: pytest.LogCaptureFixture) -> None:
    gc.collect()  # asyncio may log about the garbage of earlier tests
    caplog.clear()
    cluster, loops = Cluster(node_id="n1", repl_retry=0.05), list[asyncio.AbstractEventLoop]()

    @cluster.on("t", each="node", name="receive on t")
    async def receive(data: bytes) -> None:
        loops.append(asyncio.get_running_loop())
        if len(loops) == 1:
            await asyncio.Event().wait()

    async def main() -> None:
        cluster.start().publish("t", b"x")
        while not loops:
            await asyncio.sleep(0.01)

    with in_memory(cluster):
        loop = asyncio.new_event_loop()
        loop.run_until_complete(main())
        if closed:
            loop.close()
        with cluster:
            eventually(lambda: len(loops) == 2)
        loop.close()
    gc.collect()
    assert "Task was destroyed" not in caplog.text


def test_async_functions_also_run_without_an_event_loop(nodes: LocalCluster) -> None:
    got: list[int] = []

    @nodes["n1"].on("async", each="node", name="receive on async")
    async def receive(number: int) -> None:
        await asyncio.sleep(0)
        got.append(number)

    nodes.publish("async", 1)
    eventually(lambda: got == [1])


def test_a_warning_says_that_a_method_replaces_that_of_another_object(caplog: pytest.LogCaptureFixture) -> None:
    class Shop:
        def book(self, data: bytes) -> None: ...

    cluster, shop = Cluster(node_id="n1"), Shop()
    cluster.on("orders", each="node", name="book on orders")(shop.book)
    cluster.on("orders", each="node", name="book on orders")(shop.book)
    assert not caplog.messages
    cluster.on("orders", each="node", name="second shop")(Shop().book)
    assert not caplog.messages
    cluster.on("orders", each="node", name="book on orders")(Shop().book)
    (message,) = caplog.messages
    assert "Shop.book replaces an earlier function with the same name" in message


def test_a_warning_names_two_functions_that_share_a_name_on_a_host(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def book(data: bytes) -> None: ...
    def ship(data: bytes) -> None: ...

    settings = {"node_id": "n1", "bootstrap": True, "data_dir": tmp_path, "raft_addr": ANY, "mem_bind": ANY, "mgmt_addr": ANY, **PATIENT}
    with Cluster(**settings) as first, Cluster(**settings) as second:  # the node takes them for two processes
        for cluster, function in ((first, book), (second, ship)):
            cluster.on("orders", each="node", name="same")(book)
            cluster.on("orders", each="node", name="shared")(function)
        eventually(lambda: "have the name 'shared'" in caplog.text)
    assert "book(data) and" in caplog.text and "ship(data), in different processes" in caplog.text
    assert "have the name 'same'" not in caplog.text


@pytest.mark.parametrize(
    ("options", "missing", "kept"),
    [
        ({}, "needs `each`", "each='node', name='book on orders.*'"),
        ({"name": "billing"}, "needs `each`", "each='node', name='billing'"),
        ({"each": "node"}, "needs a `name`", "each='node', name='book on orders.*'"),
        ({"each": "cluster", "name": ""}, "needs a `name`", "each='cluster', name='book on orders.*'"),
    ],
)
def test_a_function_says_where_it_runs_and_names_its_position(options: dict[str, Any], missing: str, kept: str) -> None:
    def book(data: bytes) -> None: ...

    cluster = Cluster(node_id="n1")
    with pytest.raises(InvalidRequest, match=missing) as refusal:
        cluster.on("orders.*", **options)(book)
    assert f"@cluster.on('orders.*', {kept})" in str(refusal.value)
    assert cluster.on("orders.*", each="process")(book) is book


def test_wrong_functions_are_refused() -> None:
    cluster = Cluster(node_id="n1")
    with pytest.raises(InvalidRequest, match="each='thread'"):
        cluster.on("t", each="thread")(print)  # type: ignore[arg-type]
    with pytest.raises(InvalidRequest, match="parameter 'other'"):
        cluster.on("t", each="node", name="listener on t")(lambda data, other: None)
    with pytest.raises(InvalidRequest, match="must not be a generator"):

        @cluster.on("t", each="node", name="produce on t")
        def produce(data: bytes) -> Iterator[None]:
            yield

    @cluster.on("t", each="node", name="receive on t")
    def receive(data: bytes) -> None: ...

    def another() -> None:
        @cluster.on("t", each="node", name="receive on t")
        def receive(data: bytes) -> None: ...

    with pytest.raises(InvalidRequest, match="pass name="):
        another()


def test_a_service_is_tested_with_its_own_cluster_object() -> None:
    cluster, got = Cluster(Config(node_id="n1", data_dir="/nowhere", seeds_csv="10.1.2.3:7946")), []

    @cluster.on("orders", each="node", name="book on orders")
    def book(order: Order) -> None:
        got.append(order)

    with in_memory(cluster), cluster:
        cluster.publish("orders", Order(1))
        eventually(lambda: got == [Order(1)])
    assert cluster.config.data_dir == "/nowhere"


@pytest.mark.parametrize("state", ["lost", "kept"])
@pytest.mark.parametrize("each", ["node", "process"])
def test_a_new_function_gets_no_old_records_while_its_host_catches_up(tmp_path: Path, state: str, each: Any) -> None:
    with LocalCluster(directory=tmp_path if state == "kept" else None) as cluster:
        cluster.publish("news", 0)
        cluster.kill("n3")
        for _ in range(10):
            cluster.publish_many("news", list(range(1000)))
        got: list[int] = []

        @cluster.on("news", each=each, name="read on news")
        def read(number: int) -> None:
            got.append(number)

        cluster.restart("n3")
        for number in (-1, -2):
            cluster.publish("news", number, acks="all")
        eventually(lambda: len(got) >= 6)
        assert sorted(got) == [-2, -2, -2, -1, -1, -1]


def test_a_function_for_each_process_gets_no_skipped_records_after_its_node_has_restarted(tmp_path: Path) -> None:
    got: list[str] = []
    with LocalCluster(directory=tmp_path) as others:
        addresses = others["n3"].ref.addresses()
        config = attrs.evolve(others["n3"].config, raft_addr=addresses["raft"], mem_bind=addresses["gossip"], app_handlers=None)
        cluster = Cluster(config, isolation="process")

        @cluster.on("news.*", each="process")
        def read(text: str) -> None:
            got.append(text)

        others.stop("n3")
        others.publish("news.sport", "old")
        others.kill("n2")
        others.kill("n1")
        with cluster:  # the function begins before its node can catch up
            others.restart("n1")
            cluster.publish("news.weather", "before the restart", acks="all")
            eventually(lambda: got == ["before the restart"])
            ask_node(tmp_path / "n3", Restart(), 60)
            cluster.publish("news.sport", "after it", message_id="after it", timeout=60)
            eventually(lambda: "after it" in got)
            assert got == ["before the restart", "after it"]


def test_a_decorator_without_parentheses_is_refused() -> None:
    cluster: Any = Cluster(node_id="n1")
    with pytest.raises(TypeError, match=r'use @cluster\.on\("topic", each=…, name=…\)'):
        cluster.on(print)
    with pytest.raises(TypeError, match=r'use @cluster\.job\(every="1h"\), or @cluster\.job\(\)'):
        cluster.job(print)


LEAVES = """
import sys, threading
from coterie import Cluster

cluster = Cluster(**eval(sys.argv[1]))
begun = threading.Event()

@cluster.on("orders", each="node", name="book on orders")
def book(number: int):
    begun.set()
    for _ in range(30):
        with cluster.lock("billing"):
            pass
    print("booked", number, flush=True)

with cluster:
    cluster.publish_many("orders", [1, 2, 3])
    begun.wait(60)
    raise SystemExit
"""


@pytest.mark.long
def test_a_function_can_use_the_cluster_until_it_ends_while_the_cluster_stops(settings: dict[str, Any]) -> None:
    """And nothing is logged. The rest of the records is kept for the next start."""
    settings |= {name: free_address() for name in ("raft_addr", "mem_bind", "mgmt_addr", "grpc_addr")}
    for _ in range(2):
        done = subprocess.run([sys.executable, "-c", LEAVES, repr(settings)], capture_output=True, text=True, timeout=100, check=False)
        assert (done.returncode, done.stderr) == (0, "") and done.stdout.startswith("booked"), done
