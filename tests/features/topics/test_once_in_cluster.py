"""Topic functions with `each="cluster"`, on nodes in this process."""

from __future__ import annotations

import asyncio
import threading

import pytest

from coterie import AsyncCluster, Cluster, HandlerActor, InvalidRequest, Record, RejectRecord, ReplicationGap
from coterie.state import maps
from coterie.state.codec import decode_result
from coterie.state.commands import BreakLock, Taken
from coterie.state.limits import SetLimits
from coterie.state.messages import request
from coterie.state.positions import move_request
from coterie.testing import FREE_PORT, LocalCluster
from coterie.topics import cluster_wide
from tests.support.waiting import PATIENT, eventually

PORTS = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT)


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(repl_retry=0.02, repl_attempts=3, **PATIENT) as cluster:
        yield cluster


def positions(cluster, name):
    return dict(cluster.map(f"coterie.on/{name}", int).items())


def test_each_record_of_a_pattern_is_handled_once_and_in_order(cluster):
    seen = []
    cluster.publish("orders.a", -1, acks="all")

    @cluster.on("orders.*", each="cluster", name="book on orders.*")
    def book(number: int, record: Record) -> None:
        seen.append((record.topic, number))

    for number in range(30):
        cluster[f"n{number % 3 + 1}"].publish(f"orders.{'ab'[number % 2]}", number, acks="all")
        assert len(seen) == number + 1
    assert seen == [(f"orders.{'ab'[number % 2]}", number) for number in range(30)]


def test_a_function_can_begin_with_the_oldest_record(cluster):
    seen = []
    cluster.publish_many("old", range(3000))
    cluster.on("old", each="cluster", start="oldest", name="old")(lambda data: seen.append(int(data)))
    cluster.publish("old", 3000, acks="all")
    assert seen == list(range(3001))


@pytest.mark.long
def test_a_node_that_gets_the_function_later_continues_where_the_cluster_is(cluster):
    seen, first = [], Cluster(node_id="w", in_memory=True, seeds_csv=cluster["n1"].ref.addresses()["gossip"], **PORTS)

    def handle(number: int) -> None:
        seen.append(number)

    first.on("late", each="cluster", name="handle on late")(handle)
    with first:
        eventually(lambda: "begun" in positions(cluster, "handle on late"), "the beginning is stored")
        cluster.publish("late", 0)
        eventually(lambda: seen, "a member outside the quorum handles the record")
    cluster.publish_many("late", [1, 2])  # no process has the function
    cluster.on("late", each="cluster", name="handle on late")(handle)
    cluster.publish("late", 3, acks="all")
    assert seen == [0, 1, 2, 3]


def test_failures_count_once_and_a_requeued_record_is_handled_once(cluster):
    calls, broken = [], {1, 2}

    @cluster.on("fragile", each="cluster", name="fragile", strict=False)
    def fragile(number: int) -> None:
        calls.append(number)
        if number in broken:
            raise ValueError("no") if number == 1 else RejectRecord("never")

    cluster.publish_many("fragile", [0, 1, 2], acks="all")
    assert calls == [0, 1, 1, 1, 2]
    eventually(lambda: len(cluster["n1"].dead_letters("fragile").letters) == 2, "both letters are stored")
    letters = cluster["n1"].dead_letters("fragile").letters
    assert [(letter.seq, letter.attempts, letter.handler) for letter in letters] == [(3, 1, "fragile"), (2, 3, "fragile")]
    assert positions(cluster, "fragile")["next:fragile"] == 4
    broken.clear()
    cluster["n1"].requeue(letters[1].letter)
    cluster.publish("fragile", 3, acks="all")
    assert calls[5:] == [1, 3]


def test_full_maps_neither_stop_nor_repeat_it(cluster, monkeypatch):
    seen = []
    no_room = property(lambda _: SetLimits(map_bytes=0), lambda *_: None)  # it hides the limits of each node
    monkeypatch.setattr(maps.MapTable, "limits", no_room, raising=False)
    with pytest.raises(Exception, match="limit for all maps"):
        cluster.map("other").put("a", 1)
    cluster.on("full.*", each="cluster", name="full")(lambda data: seen.append(int(data)))
    for number in range(12):
        cluster.publish(f"full.{number % 2}", number, acks="all")
    assert seen == list(range(12))


def test_a_holder_that_has_lost_the_lock_is_cancelled_and_fenced(cluster):
    calls, cancelled = [], threading.Event()

    @cluster.on("fenced", each="cluster", name="fenced")
    async def fenced(number: int) -> None:
        calls.append(number)
        if len(calls) == 1:
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.set()

    cluster.publish_many("fenced", [0, 1, 2])
    eventually(lambda: calls, "the first call")
    token = positions(cluster, "fenced")["token"]
    cluster["n1"].ref.ask(request(BreakLock("coterie.on/fenced")))
    assert cancelled.wait(30)
    cluster.publish("fenced", 3, acks="all")
    assert calls == [0, 0, 1, 2, 3]
    (late,) = cluster["n1"].ref.ask(move_request("coterie.on/fenced", token, {"fenced": 99})).outcomes
    assert isinstance(decode_result(late), Taken)
    assert positions(cluster, "fenced")["next:fenced"] == 5


def test_it_shares_its_process_with_the_locks_of_the_application(cluster):
    held = []

    @cluster.on("locking", each="cluster", name="locking on locking")
    def locking(data: bytes) -> None:
        with cluster.lock("inner") as inner:
            held.append(inner.token)

    with cluster["n1"].lock("outer") as outer:
        cluster.publish_many("locking", [b"a", b"b"], acks="all")
        outer.check()
    assert len(held) == 2


def test_a_redefined_function_takes_over(cluster):
    seen = []
    for version in range(3):
        cluster.on("cells", each="cluster", name="cell")(lambda data, *, version=version: seen.append(version))
        cluster.publish("cells", b"", acks="all")
    assert seen == [0, 1, 2]


@pytest.mark.long
def test_hosts_that_stop_die_and_return_repeat_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(cluster_wide, "TTL", 3.0)
    seen = []
    with LocalCluster(directory=tmp_path) as cluster:
        cluster.on("t", each="cluster", name="t")(lambda data: seen.append(int(data)))
        for number, (name, end) in enumerate([("n1", cluster.kill), ("n2", cluster.stop)]):
            cluster.publish("t", 2 * number, acks="all", timeout=30)
            end(name)
            cluster.publish("t", 2 * number + 1, timeout=30)
            cluster.wait_until(lambda number=number: len(seen) > 2 * number + 1)
            cluster.restart(name)
            cluster.wait_healthy()
        cluster.publish("t", 4, acks="all", timeout=30)
    assert seen == [0, 1, 2, 3, 4]


def test_records_beyond_the_retention_are_reported():
    seen, settings = [], {"node_id": "n1", "in_memory": True, "bootstrap": True, "retain_records": 2, **PORTS}
    with Cluster(**settings) as alone:
        name = "coterie.on/gap"
        alone.ref.ask(move_request(name, 0, {}))  # as by a host that has never returned
        for number in range(10):
            alone.publish("gap", number)
        first = eventually(lambda: (topic := next(t for t in alone.status().topics if t.topic == "gap")).retained_from > 1 and topic, "")
        with alone.events(replay=False) as events:
            alone.on("gap", each="cluster", name="gap")(lambda data: seen.append(int(data)))
            gap = next(event for event in events if isinstance(event, ReplicationGap))
        alone.publish("gap", 10, acks="all")
    assert (gap.topic, gap.first_missing) == ("gap", 1) and gap.last_missing >= first.retained_from - 1
    assert seen == list(range(gap.last_missing, 11))


def test_an_async_cluster_runs_it_on_its_loop_unless_it_is_no_worker():
    async def main(worker):
        cluster, loops = AsyncCluster(node_id="n1", in_memory=True, bootstrap=True, worker=worker, **PORTS), []

        @cluster.on("a", each="cluster", name="handle on a")
        async def handle(number: int) -> None:
            loops.append(asyncio.get_running_loop())

        async with cluster:
            await cluster.publish("a", 1, acks="all")
        return loops == [asyncio.get_running_loop()] * worker

    assert asyncio.run(main(True)) and asyncio.run(main(False))


def test_handler_actors_and_long_names_are_refused(cluster):
    handler = HandlerActor.start()
    try:
        with pytest.raises(InvalidRequest, match=r"only a function with @cluster\.on"):
            cluster["n1"].register(handler, name="actor", each="cluster")
    finally:
        handler.stop()
    with pytest.raises(InvalidRequest, match="shorter name"):
        cluster.on("x", each="cluster", name="x" * 255)(lambda data: None)
