"""The cache on real nodes. The simulator's world `cache` has the races."""

from __future__ import annotations

import asyncio
import json
import stat
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import pairwise

import pytest

from coterie import AccessDenied, AsyncCluster, Cluster, Indeterminate, InvalidRequest, NoQuorum, PayloadTooLarge, Unreachable
from coterie.actors.config.hosts import parse_hosts
from coterie.mesh.cache import calls as cache_calls
from coterie.node.departure import Departure
from coterie.testing import LocalCluster
from coterie.transport.secret import new_secret
from tests.support.calm_cluster import WAIT, calm
from tests.support.ports import free_entry
from tests.support.processes.commands import clusterctl
from tests.support.waiting import eventually

SECRET = new_secret()
MIB = 1 << 20


@dataclass
class Price:
    cents: int


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """On a slow machine, reads would miss and handovers break off, as they may."""
    monkeypatch.setattr(cache_calls, "READ_TIMEOUT", WAIT)
    monkeypatch.setattr(cache_calls, "READ_OUTAGE", WAIT)
    monkeypatch.setattr("coterie.mesh.cache.core.SILENCE", WAIT)
    monkeypatch.setattr("coterie.mesh.cache.core.LONGEST_WAIT", WAIT)
    monkeypatch.setattr("coterie.mesh.cache.core.STALL", WAIT)


@pytest.fixture(scope="module")
def nodes():
    with calm(3, secret=SECRET, client_addr="127.0.0.1:0") as cluster:
        yield cluster


def client_of(node: Cluster, kind=Cluster):
    port = int(node.ref.addresses()["client"].rpartition(":")[2])
    return kind(hosts=f"127.0.0.1:{port - 4}", secret=SECRET, request_timeout=WAIT)


@pytest.mark.smoke
def test_all_nodes_and_clients_share_the_values(nodes):
    with client_of(nodes["n3"]) as client:
        here, there = nodes["n2"].cache("prices", Price), client.cache("prices", Price)
        assert (here.get("7"), here.get("7", "none")) == (None, "none")
        here.put("7", Price(5), ttl="5m")
        assert (there.get("7"), nodes["n1"].cache("prices").get("7"), nodes.cache("others").get("7")) == (Price(5), {"cents": 5}, None)
        assert (there.add("7", Price(6)), there.add("8", Price(8))) == (False, True)
        assert here.get_many(["7", "8", "9"]) == {"7": Price(5), "8": Price(8)}
        assert (there.touch("7", ttl=None), there.touch("9", ttl=1)) == (True, False)
        assert (there.delete("7"), there.delete("7"), here.get("7")) == (True, False, None)
        nodes.cache("others").put("8", None)
        there.clear()
        assert (here.get("8"), nodes.cache("others").get("8", "absent")) == (None, None)


def test_many_keys_and_large_values_take_several_requests(nodes):
    cache = nodes["n2"].cache("many", bytes)
    items = {f"small {number}": b"%d" % number for number in range(2500)} | {
        f"large {number}": bytes([number]) * 2 * MIB for number in range(4)
    }
    cache.put_many(items)
    assert cache.get_many(["absent", *items]) == items
    assert (cache.delete_many([*items, "absent"]), cache.get_many(items), cache.get_many([])) == (len(items), {}, {})


@pytest.mark.long
def test_the_largest_values_pass_clients_and_handovers(nodes):
    items = {str(number): bytes([number]) * 16 * MIB for number in range(5)}  # more than the backlog of a stream
    leader, follower = nodes.leader, nodes.followers[0]
    with client_of(follower) as client, ThreadPoolExecutor(len(items)) as pool:
        cache = follower.cache("largest", bytes)
        list(pool.map(cache.put, items, items.values()))
        intact = list(pool.map(lambda key: cache.get(key) == items[key], items))
        assert intact == [True] * len(items)  # pytest would take minutes to show a difference of the values
        client.cache("largest", bytes).put("0", items["0"])
        leader.transfer(follower.name)
        follower.transfer(leader.name)
        found = client.cache("largest", bytes).get_many(items)
        assert [key for key in items if found.get(key) != items[key]] == []
        cache.clear()


def test_a_value_that_is_too_large_removes_the_old_one(nodes):
    cache = nodes["n2"].cache("large", bytes)
    cache.put("a", b"old")
    with pytest.raises(PayloadTooLarge, match="key 'a': the value has 16,777,217 bytes"):
        cache.put_many({"a": bytes(16 * MIB + 1), "b": b"new"})
    assert cache.get_many(["a", "b"]) == {"b": b"new"}


def test_each_increment_gets_its_own_count(nodes):
    caches = [node.cache("counts", int) for node in nodes.nodes.values()] * 2
    with ThreadPoolExecutor(len(caches)) as pool:
        counts = pool.map(lambda cache: [cache.incr("a", ttl="1h") for _ in range(50)], caches)
    assert sorted(count for each in counts for count in each) == list(range(1, 301))
    assert (caches[0].incr("a", -301), caches[1].get("a")) == (-1, -1)


def test_a_later_increment_keeps_the_expiry(nodes):
    cache = nodes["n2"].cache("logins", int)
    cache.put("a", 1000, ttl=0.2)
    eventually(lambda: cache.incr("a", ttl=0.2) == 1)
    eventually(lambda: cache.incr("a", ttl=0.2) == 1)  # the ttl of the first increment


def test_bad_input_is_refused(nodes):
    cache = nodes["n2"].cache("bad")
    cache.put_many({"text": "1", "most": 2**63 - 1})
    for call, text in [
        (lambda: nodes.cache(""), "name of a cache"),
        (lambda: cache.get(7), "must be a string, got int"),
        (lambda: cache.put("k" * 1025, 1), "give 1 to 1024 bytes"),
        (lambda: cache.get("\ud800"), "not valid Unicode"),
        (lambda: cache.get_many("key"), "give a list of keys"),
        (lambda: cache.put("a", 1, ttl=0), "ttl=0"),
        (lambda: cache.put("a", 1, ttl="soon"), "ttl='soon'"),
        (lambda: cache.put("a", b""), "got bytes"),
        (lambda: cache.put("a", object()), "key 'a'"),
        (lambda: cache.incr("a", 1.5), "must be a whole number, got float"),
        (lambda: cache.incr("a", 2**63), "between .* got 9223372036854775808;"),
        (lambda: cache.incr("a", 1 << 20_000), "got a number of 20,001 bits"),
        (lambda: cache.incr("text"), "key 'text': its value is not a whole number"),
        (lambda: cache.incr("most"), "more than 64 bits"),
        (lambda: nodes.cache("bad", Price).incr("a"), "another type than int"),
    ]:
        with pytest.raises(InvalidRequest, match=text):
            call()
    assert cache.get_many(["a", "text", "most"]) == {"text": "1", "most": 2**63 - 1}
    assert nodes.cache("bad", Price).get("text") is None


def test_asyncio_has_the_same_calls(nodes):
    async def main() -> None:
        async with client_of(nodes["n2"], AsyncCluster) as client:
            cache = client.cache("async", int)
            assert sorted(await asyncio.gather(*(cache.incr("n") for _ in range(200)))) == list(range(1, 201))
            await cache.put("a", 1)
            await cache.put_many({"b": 2, "c": 3}, ttl=WAIT)
            assert (await cache.add("a", 2), await cache.touch("a", ttl=WAIT), await cache.get("a")) == (False, True, 1)
            assert (await cache.delete("a"), await cache.delete_many(["a", "b"]), await cache.get_many(["a", "b", "c"])) == (
                True,
                1,
                {"c": 3},
            )
            await cache.clear()
            assert await cache.get("c", 0) == 0

    asyncio.run(main())


def test_a_member_outside_the_quorum_uses_the_cache():
    with calm(1) as cluster:
        here = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
        with Cluster(
            node_id="outside",
            in_memory=True,
            discovery_kind="static",
            seeds_csv=cluster["n1"].ref.addresses()["gossip"],
            request_timeout=WAIT,
            **here,
        ) as member:
            assert (member.cache("c").incr("a"), cluster.cache("c").incr("a"), member.cache("c").get("a")) == (1, 2, 2)
            assert [row.suffrage for row in cluster["n1"].status().members] == ["voter", "none"]


def test_a_rolling_restart_keeps_values_and_counts_each_increment(tmp_path):
    with calm(3, directory=tmp_path) as cluster:
        items = {str(number): number for number in range(5000)}
        cluster.cache("kept").put_many(items, ttl="1h")
        counts: list[int] = []
        for _ in range(2):
            leader, logins = cluster.leader.name, cluster.followers[0].cache("logins", int)
            with ThreadPoolExecutor(1) as pool:
                stopped = pool.submit(cluster.stop, leader)
                while not stopped.done():
                    counts.append(logins.incr("a"))
                counts.append(logins.incr("a"))
            cluster.restart(leader)
        assert counts == list(range(1, len(counts) + 1))
        assert cluster.cache("kept").get_many(items) == items
    assert not list(tmp_path.glob("*/saved-cache"))


def test_transfers_in_a_row_keep_the_cache(nodes, monkeypatch):
    monkeypatch.setattr("coterie.mesh.cache.core.STEP", 1)  # so that a handover takes longer than a transfer
    items = {str(number): number for number in range(500)}
    nodes.cache("moved").put_many(items)
    first = nodes.leader.name
    second, third = (node.name for node in nodes.followers)
    for giver, taker in pairwise((first, second, third, second, first)):
        nodes[giver].transfer(taker)
    assert nodes.cache("moved").get_many(items) == items


def test_a_node_that_becomes_the_leader_while_it_stops_passes_the_cache_on(monkeypatch):
    with calm(3) as cluster:
        cluster.cache("c").put("session", "kim")
        leader, heir, leave = cluster.leader, cluster.followers[0].name, Departure.leave_gracefully

        def leave_as_heir(departure, *arguments):
            leader.transfer(heir)
            leave(departure, *arguments)

        monkeypatch.setattr(Departure, "leave_gracefully", leave_as_heir)
        cluster.stop(heir)
        assert cluster.cache("c").get("session") == "kim"


def test_only_a_clean_stop_of_the_only_voter_keeps_the_cache(tmp_path):
    file = tmp_path / "n1" / "saved-cache"
    with LocalCluster(1, directory=tmp_path, request_timeout=WAIT) as cluster:
        cluster.cache("c").put_many({"session": "kim", "logins": 5}, ttl="1h")
        cluster.stop("n1")
        content = file.read_bytes()
        assert stat.S_IMODE(file.stat().st_mode) == 0o600
        assert "saved-cache" not in clusterctl("check", str(tmp_path / "n1")).stdout
        cluster.restart("n1")
        assert not file.exists()
        assert (cluster.cache("c").incr("logins"), cluster.cache("c").delete("session")) == (6, True)
        cluster.kill("n1")
        assert not file.exists()
        file.write_bytes(content)
        cluster.restart("n1")
        assert (cluster.cache("c").incr("logins"), cluster.cache("c").get("session"), file.exists()) == (1, None, False)


def test_a_crash_empties_the_cache_and_without_a_quorum_reads_miss(monkeypatch):
    with LocalCluster(3, request_timeout=WAIT) as cluster:
        cluster.cache("c").put("a", "old")
        cluster.kill(cluster.leader)
        cache = cluster.cache("c")
        assert (cache.incr("n"), cache.get("a")) == (1, None)
        cluster.kill(list(cluster.nodes)[-1])
        monkeypatch.setattr(cache_calls, "READ_OUTAGE", 0.1)
        eventually(lambda: cache.get("n") is None)
        for change in (lambda: cache.delete("n", timeout=0.2), lambda: cache.put("n", "x" * 16 * MIB, timeout=0.2)):
            with pytest.raises((NoQuorum, Indeterminate), match="cache 'c'"):  # PayloadTooLarge would say that the key is gone
                change()


def test_an_operator_sees_the_cache_and_removes_keys():
    with calm(2, cache_size="2MiB") as cluster:
        cache, where = cluster.cache("pages", bytes), ("--addr", cluster["n2"].ref.addresses()["http"])
        for key in "abc":
            cache.put(key, bytes(800_000))
            cache.get("a")
        for call in (cache.put, cache.add):  # neither evicts anything
            with pytest.raises(PayloadTooLarge, match="cache_size is only 2,097,152 bytes"):
                call("b", bytes(2 * MIB))
        assert set(cache.get_many(["a", "b", "c"])) == {"a", "c"}
        shown = json.loads(clusterctl("cache", *where).stdout)
        assert [shown[name] for name in ("Keys", "Limit", "Hits", "Misses", "Evictions")] == [2, 2 * MIB, 5, 1, 1]
        assert "pages  2     1.5 MiB" in clusterctl("cache", "--output", "table", *where).stdout
        assert [clusterctl("cache", "delete", "pages", "a", *where).returncode for _ in range(2)] == [0, 1]
        assert set(cache.get_many(["a", "c"])) == {"c"}
        assert clusterctl("cache", "clear", "pages", *where).returncode == 0
        assert (cache.get("c"), cluster["n2"].status().cache.keys) == (None, 0)


def test_a_client_that_can_t_start_misses_until_a_node_answers(caplog):
    entry = free_entry()
    client = Cluster(hosts=entry, secret=SECRET, request_timeout=0.2)
    cache = client.cache("c")
    assert (cache.get("a", "miss"), cache.get_many(["a", "b"], timeout=0.01)) == ("miss", {})
    with pytest.raises(Unreachable):
        cache.put("a", 1)
    eventually(lambda: "reads of the cache miss" in caplog.text)
    with calm(1, secret=SECRET, client_addr=f"127.0.0.1:{parse_hosts(entry)[0].ports.client}") as cluster:
        cluster.cache("c").put("a", 2)
        with pytest.raises(AccessDenied):
            Cluster(hosts=entry, secret=new_secret(), request_timeout=WAIT).cache("c").get("a")
        late = Cluster(hosts=entry, secret=SECRET, request_timeout=WAIT)
        try:
            assert late.cache("c").get("a") == 2
            eventually(lambda: cache.get("a") == 2)
        finally:
            late.stop()
            client.stop()
