"""Stores: what an application sees, on replicas and as a client."""

import asyncio
import json
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie import AsyncCluster, Cluster, InvalidRequest, StoreStatus, UndecodablePayload
from coterie.node import metrics_updater as metrics
from coterie.state import work_origin
from coterie.state.stores import entries, reports
from coterie.testing import FREE_PORT, LocalCluster
from tests.support.clients import SECRET, client_of
from tests.support.http import fetch
from tests.support.ports import free_address
from tests.support.processes.commands import clusterctl
from tests.support.processes.json_answers import answer
from tests.support.waiting import eventually

WAIT = 60
LARGEST = 16 << 20


@pytest.fixture(scope="module")
def nodes():
    with LocalCluster(3, client_addr="127.0.0.1:0", secret=SECRET, request_timeout=WAIT) as cluster:
        yield cluster


def test_values_are_read_and_awaited_on_other_nodes(nodes):
    here, there = nodes["n2"].store("totals", list[int]), nodes["n3"].store("totals", list[int])
    with pytest.raises(TimeoutError, match="'k0' had no value"):
        there.wait("k0", timeout=0.01)
    with ThreadPoolExecutor(8) as threads:
        waited = [threads.submit(there.wait, f"k{number % 4}", WAIT) for number in range(8)]
        for number in range(4):
            assert here.put(f"k{number}", [number], final=True)
        assert [each.result() for each in waited] == [[number % 4] for number in range(8)]
    assert not here.put("k0", [9])
    assert there.wait("k0", timeout=0) == [0]
    assert here.delete("k1") and not here.delete("k1")
    assert there.get_many(["k0", "k1", "k2"]) == {"k0": [0], "k2": [2]}
    with pytest.raises(InvalidRequest, match="for bytes"):
        here.put("k", b"")


def test_one_caller_gets_a_group_although_parts_are_repeated(nodes):
    groups = [node.store("pages", int).group("report") for node in nodes.nodes.values()]
    groups[0].expect(10)
    claimed = []

    def contribute(group):
        for number in range(10):
            if group.add(f"page {number}", number):
                with group.claim() as parts:
                    claimed.extend([parts] if parts is not None else [])

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(contribute, groups * 2))
    assert claimed == [{f"page {number}": number for number in range(10)}]


def test_the_next_caller_gets_a_group_whose_claim_has_failed(nodes):
    group = nodes.store("pages").group("interrupted")
    group.add("only", "text")
    assert group.expect(1)
    with pytest.raises(ZeroDivisionError), group.claim():
        raise ZeroDivisionError
    assert group.add("only", "again")
    with group.claim() as parts:
        assert parts == {"only": "text"}
    assert not group.add("only", "late")


def test_reads_skip_a_closed_group(nodes):
    store = nodes.store("closed", int)
    store.put("other", 1)
    store.group("report").close()
    assert store.get_many(["report", "other"]) == {"other": 1}
    assert store.watch(["report", "other"]).get(WAIT) == [("other", 1)]
    with pytest.raises(TimeoutError):
        store.wait("report", 0)
    assert nodes.store("closed", bytes).get("report") == b""
    with pytest.raises(UndecodablePayload):
        nodes.store("closed", list[int]).get("other")


def test_a_store_works_with_asyncio(nodes):
    async def use():
        async with client_of(nodes, AsyncCluster) as cluster:
            store = cluster.store("async", int, budget="30GiB")
            watch = store.watch()
            cancelled = asyncio.create_task(watch.get())
            waiting = asyncio.create_task(store.wait("a", WAIT))
            watch.add(["a"])
            with pytest.raises(TimeoutError, match="'a' had no value"):
                await store.wait("a", 0.01)
            cancelled.cancel()
            assert await store.put("a", 1, final=True) and not await store.put("a", 2)
            assert (await waiting, await watch.get(WAIT), await store.get("a")) == (1, [("a", 1)], 1)
            assert await store.delete("a") and not await store.delete("a")

            group = store.group("g")
            assert not await group.expect(2) and not await group.add("p", 1)
            assert [each[:3] for each in await store.open_groups()] == [("g", 1, 1)]
            assert await group.add("q", 2)
            for expected in ({"p": 1, "q": 2}, None):
                async with group.claim() as parts:
                    assert parts == expected
            assert await store.get_many(["a", "g"]) == {}

    asyncio.run(use())


def test_an_operator_sees_the_largest_stores(monkeypatch):
    monkeypatch.setattr(reports, "MOST_STORES", 1)
    monkeypatch.setattr(metrics, "REFRESH", 0)
    with LocalCluster(2, isolation="thread") as nodes:
        address = nodes["n2"].ref.addresses()["http"]

        def printed(command, output="table"):
            return clusterctl(command, "--addr", address, "--output", output).stdout

        assert printed("stores") == "no stores\n"
        store = nodes.store("exports", bytes, budget=2500)
        for key in "abc":
            store.put(key, bytes(871))
        store.group("g").add("p", b"12")
        for name in ("small", "tiny"):
            nodes.store(name, budget="30GiB").put("k", 1)

        assert nodes["n2"].status().stores == (
            StoreStatus("exports", 2, 2000, 2500, 1, 1, 260),
            StoreStatus("(other stores)", 2, 260, 60 << 30),
        )
        assert "stores: exports has 2000 bytes of 2500 bytes" in printed("status")
        assert "exports 2 2000 bytes 2500 bytes 1 1 (260 bytes)" in " ".join(printed("stores").split())
        assert json.loads(printed("stores", "json"))["Stores"][0]["GroupsUsed"] == 260
        values = {"keys": 2, "bytes": 2000, "budget_bytes": 2500, "dropped_total": 1, "groups": 1, "groups_bytes": 260}
        series = {f'coterie_store_{name}{{store="exports"}} {value}.0' for name, value in values.items()}
        series.add('coterie_store_keys{store="(other stores)"} 2.0')
        eventually(lambda: series <= set(fetch(f"http://{address}/metrics")[1].splitlines()))


def test_the_largest_value_goes_from_a_client_and_from_a_follower_to_all_nodes(nodes):
    value = os.urandom(LARGEST)
    with client_of(nodes) as client:
        store = client.store("large", bytes)
        store.put("a", value)
        nodes["n3"].store("large", bytes).put("b", value)
        assert store.get_many(["a", "b"]) == {"a": value, "b": value}
        group = store.group("g")
        group.expect(2)
        group.add("p", value[: 2 << 20])
        assert group.add("q", b"")
        with group.claim() as parts:
            assert parts == {"p": value[: 2 << 20], "q": b""}
    assert nodes["n2"].store("large", bytes).get("a") == value


def test_a_caller_waits_through_an_election():
    with LocalCluster(3, request_timeout=WAIT) as nodes, ThreadPoolExecutor(1) as threads:
        nodes["n1"].store("s").put("first", 1)
        watch = nodes["n2"].store("s").watch(["first", "second"])
        assert watch.get(WAIT) == [("first", 1)]
        waited = threads.submit(watch.get, WAIT)
        nodes.kill("n1")
        nodes.leader.store("s").put("second", 2)
        assert waited.result() == [("second", 2)]


def test_values_and_open_groups_are_in_snapshots_and_backups(tmp_path):
    value = os.urandom(LARGEST)
    here = {"node_id": "n1", "bootstrap": True, "raft_addr": free_address(), "mem_bind": FREE_PORT, "mgmt_addr": FREE_PORT}
    with Cluster(data_dir=str(tmp_path / "old"), isolation="thread", request_timeout=WAIT, **here) as cluster:
        store = cluster.store("s", bytes)
        store.put("large", value, final=True)
        store.group("g").add("p", b"1")
        answer("backup", "--addr", cluster.ref.addresses()["mgmt"], str(tmp_path / "backup"))
        store.put("late", b"")
    answer("restore", str(tmp_path / "backup"), str(tmp_path / "new"), "--id", "n1", "--raft-addr", here["raft_addr"])
    with Cluster(data_dir=str(tmp_path / "new"), isolation="thread", request_timeout=WAIT, **here) as cluster:
        store = cluster.store("s", bytes)
        assert not store.put("large", b"")
        assert store.get_many(["large", "late"]) == {"large": value}
        assert store.group("g").expect(1)


def test_a_watch_times_out_if_a_signal_handler_outlasts_its_timeout(nodes):
    watch = nodes["n1"].store("interrupted").watch([])
    rescued = threading.Event()
    rescue = threading.Timer(WAIT, lambda: (rescued.set(), watch.add([])))
    sender = threading.Timer(0.05, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1))
    before = signal.signal(signal.SIGUSR1, lambda *_: time.sleep(0.3))
    try:
        rescue.start()
        sender.start()
        assert watch.get(timeout=0.3) == []
    finally:
        rescue.cancel()
        sender.join()
        signal.signal(signal.SIGUSR1, before)
    assert not rescued.is_set()


def test_a_caller_without_a_budget_leaves_that_of_the_store(nodes):
    node = nodes["n2"]
    node.store("large", budget="3GiB").put("a", 1)
    for name in ("large", "unbudgeted"):
        node.store(name).put("b", 2)
    budgets = {store.name: store.budget for store in node.status().stores}
    assert (budgets["large"], budgets["unbudgeted"]) == (3 << 30, 1 << 30)


def test_a_full_store_without_a_budget_takes_only_the_puts_of_accepted_work(tmp_path, monkeypatch):
    monkeypatch.setattr(entries, "UNBUDGETED_BYTES", 1000)
    with LocalCluster(1, directory=tmp_path, request_timeout=WAIT) as cluster:
        node = cluster["n1"]
        store = node.store("exports", bytes)

        @node.task
        def export(key):
            return store.put(key, bytes(600))

        store.put("first", bytes(600))
        with pytest.raises(InvalidRequest, match="refuses values beyond 1,000"):
            store.put("outside", bytes(600))
        assert export.enqueue("of_task").result(WAIT)
        monkeypatch.setattr(work_origin, "IN_TASK", [lambda: True])  # Celery's adapter reports its running tasks like this.
        assert store.put("of_celery", bytes(600))
        assert set(store.get_many(["first", "outside", "of_task", "of_celery"])) == {"first", "of_task", "of_celery"}
