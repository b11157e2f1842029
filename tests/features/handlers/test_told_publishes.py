"""What a handler publishes with `tell` arrives once and in order."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pykka
import pytest

from coterie import Apply, Cluster, HandlerActor, Publish, PublishMany, RegisterHandler
from coterie.testing import LocalCluster
from tests.support.processes.services import ANY, kill_node
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")


def single(directory: Path, **more: Any) -> Cluster:
    return Cluster(node_id="n1", bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=directory, **more)


def attach(cluster: Cluster, kind: str, work: Callable[[bytes], None]) -> pykka.ActorRef[Any] | None:
    class Plain(pykka.ThreadingActor):
        def on_receive(self, message: bytes) -> None:
            work(message)

    class Handler(HandlerActor):
        def handle_sync(self, topic: str, data: bytes) -> None:
            work(data)

        def on_message(self, message: bytes) -> None:
            work(message)

    async def coroutine(data: bytes) -> None:
        work(data)

    if kind in ("function", "async", "turn"):
        cluster.on(kind, each="cluster" if kind == "turn" else "node", name=kind)(coroutine if kind == "async" else work)
        return None
    actor = (Plain if kind == "actor" else Handler).start()
    cluster.ref.ask(RegisterHandler(actor, name=kind, topics=kind, type=bytes if kind == "typed" else None))
    return actor


@pytest.mark.parametrize("kind", ["function", "async", "turn", "actor", "handler", "typed"])
def test_tells_outlast_a_full_window(directory: Path, kind: str) -> None:
    seen, proceed = list[int](), threading.Event()

    def split(data: bytes) -> None:
        for number in range(20):
            cluster.ref.tell(Publish("parts", number, timeout=0.01))
        cluster.ref.tell(PublishMany("parts", [20, 21], acks="all", timeout=0.01))

    with single(directory, repl_window=4, slow_member_timeout=600) as cluster:

        @cluster.on("parts", each="node", name="collect on parts")
        def collect(number: int) -> None:
            proceed.wait(60)
            seen.append(number)

        actor = attach(cluster, kind, split)
        try:
            cluster.publish(kind, b"", acks="all", timeout=60)
            assert {topic.topic: topic.seq for topic in cluster.status().topics}["parts"] == 22
        finally:
            proceed.set()
            if actor is not None:
                actor.stop()
        eventually(lambda: len(seen) >= 22)
    assert seen == list(range(22))


def test_a_cycle_on_a_follower_moves_through_full_windows() -> None:
    leaves: list[int] = []
    with LocalCluster(2, repl_window=4, slow_member_timeout=600) as cluster:
        (node,) = cluster.followers

        @node.on("tree", each="node", name="grow on tree")
        def grow(depth: int) -> None:
            if depth == 2:
                leaves.append(depth)
                return
            for _ in range(8):
                node.ref.tell(Publish("tree", depth + 1))

        node.publish("tree", 0)
        eventually(lambda: len(leaves) == 64)


@pytest.mark.parametrize("leads", [True, False])
def test_tells_wait_for_a_quorum(tmp_path: Path, leads: bool) -> None:
    began, proceed, calls = threading.Event(), threading.Event(), list[bytes]()
    expected = [b"%d" % number for number in range(50)]
    with LocalCluster(2, directory=tmp_path) as cluster:
        node, other = (cluster.leader, *cluster.followers)[:: 1 if leads else -1]

        @node.on("in", each="node", name="relay on in")
        def relay(data: bytes) -> None:
            began.set()
            proceed.wait(60)
            for part in expected:
                node.ref.tell(Publish("out", part, timeout=0.01))
            calls.append(data)

        node.publish("in", b"x")
        assert began.wait(60)
        cluster.kill(other)
        proceed.set()
        eventually(lambda: calls and not node.status(local=True).leader_id)
        cluster.restart(other.name)
        node.publish("out", b"end", acks="all", timeout=60)
        assert node.delivered("out") == [*expected, b"end"]
        assert calls == [b"x"]


def test_tells_continue_on_the_next_node(directory: Path) -> None:
    seen: dict[int, None] = {}
    killed: list[int] = []
    with single(directory) as cluster:

        @cluster.on("in", each="cluster", name="relay on in")
        def relay(data: bytes) -> None:
            if killed:
                return
            for number in range(0, 300, 3):
                cluster.ref.tell(Publish("out", number))
                cluster.ref.tell(PublishMany("out", [number + 1, number + 2]))
                if number == 150:
                    killed.append(kill_node(directory))

        @cluster.on("out", each="node", name="collect on out")
        def collect(number: int) -> None:
            seen[number] = None

        cluster.publish("in", b"", message_id="first", timeout=60)
        eventually(lambda: len(seen) == 300)
        assert list(seen) == list(range(300))
        assert cluster.publish("out", 0).seq == 301


@pytest.mark.parametrize("isolation", ["process", "thread"])
def test_a_refusal_fails_its_record_and_shows_in_the_status(directory: Path, isolation: str) -> None:
    refused = {
        b"large": Publish("out", bytes(1025)),
        b"many": PublishMany("out", [b"", bytes(1025)]),
        b"value": Publish("out", object()),
        b"topic": Publish("", b""),
    }
    records, calls = [b"first", b"large", b"many", b"between", b"value", b"topic", b"last"], list[bytes]()
    with single(directory, max_payload=1024, isolation=isolation, repl_attempts=1) as cluster:

        @cluster.on("in", each="node", name="relay on in", strict=False)
        def relay(data: bytes) -> None:
            calls.append(data)
            cluster.ref.tell(refused.get(data, Publish("out", bytes(1024))))

        cluster.publish_many("in", records, acks="all", timeout=60)
        assert calls == records
        assert cluster.publish("out", b"").seq == 4
        eventually(lambda: len(cluster.dead_letters().letters) == 4)
        assert {letter.data: letter.reason.partition(":")[0] for letter in cluster.dead_letters().letters} == {
            b"large": "PayloadTooLarge",
            b"many": "PayloadTooLarge",
            b"value": "InvalidRequest",
            b"topic": "InvalidRequest",
        }
        cluster.ref.tell(Publish("", b""))
        cluster.ref.tell(Apply(""))
        warning = "6 of the messages sent with tell on n1 failed (InvalidRequest, PayloadTooLarge)"
        eventually(lambda: any(text.startswith(warning) for text in cluster.status().warnings))


def test_a_record_keeps_its_place_until_its_publish_succeeds(directory: Path) -> None:
    with single(directory, max_payload=1024, repl_retry=0.01) as cluster:
        for kind in ("function", "async", "turn", "actor", "handler"):
            calls = list[bytes]()

            def relay(data: bytes, calls: list[bytes] = calls) -> None:
                calls.append(data)
                cluster.ref.tell(Publish("out", bytes(1025 if data == b"b" and calls.count(data) < 3 else 1)))

            actor = attach(cluster, kind, relay)
            try:
                cluster.publish_many(kind, [b"a", b"b", b"c"], acks="all", timeout=60)
            finally:
                if actor is not None:
                    actor.stop()
            assert calls == [b"a", b"b", b"b", b"b", b"c"], kind
        assert cluster.publish("out", b"").seq == 16
        assert not cluster.dead_letters().letters
