"""A reader of the mirror gets the present value, or is sent to the node."""

import fcntl
import math
import mmap
import os
import random
import sys
import time
from types import SimpleNamespace

import pytest

from coterie.actors.raft.messages import Leadership, ReadPoint
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import clock
from coterie.actors.runtime.futures import succeeded
from coterie.mesh.cache import messages as wire
from coterie.mesh.cache.actor import AwaitHandover, CacheActor, GetCacheStatus
from coterie.mesh.cache.calls import Caller
from coterie.mesh.cache.mirror import LARGEST_VALUE, LONGEST_LEASE, RING, Mirror, MirrorReader
from coterie.mesh.cache.store import Store
from coterie.node.ipc.mirror_access import why_no_mirror
from coterie.sdk.shared.cache_client import CacheClient

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the mirror needs Linux")


@pytest.fixture
def mirror():
    mirror = Mirror()
    mirror.renew(0.0, lambda: math.inf)
    yield mirror
    mirror.close()


@pytest.fixture
def reader(mirror):
    return MirrorReader(*mirror.descriptors, 0)


def test_an_entry_counts_until_its_expiry_or_the_end_of_the_lease(mirror, reader):
    mirror.put("c", b"long", b"", math.inf)
    mirror.put("c", b"short", b"2", 0.01)
    assert reader.get("c", [b"long", b"short"], 0.0) == [b"", b"2"]
    assert reader.get("c", [b"long", b"short"], 0.01) is None
    assert reader.get("c", [b"long"], 0.01) == [b""]
    assert reader.get("c", [b"long"], LONGEST_LEASE) is None
    mirror.close()
    mirror.renew(0.0, lambda: math.inf)
    assert reader.get("c", [b"long"], 0.0) is None
    assert mirror.hits() == 3


def test_no_old_value_returns_while_slots_collide_and_the_ring_wraps(mirror, reader, monkeypatch):
    monkeypatch.setattr("coterie.mesh.cache.mirror.SLOTS", 13)
    store = Store(1 << 19)
    store.mirror = mirror
    rng = random.Random(1)
    copied = 0
    while copied < 3 * RING:
        cache, key = rng.choice("ab"), b"%d" % rng.randrange(10)
        if rng.random() < 0.01:
            store.clear(cache)
        elif rng.random() < 0.3:
            store.put(cache, key, rng.randbytes(8) * rng.randrange(LARGEST_VALUE // 8), math.inf, 0.0)
        entry = store.get(cache, key, 0.0)
        if (found := reader.get(cache, [key], 0.0)) is not None:
            assert found == [entry[0]]
        elif entry is not None:
            mirror.put(cache, key, entry[0], entry[1])
            copied += len(entry[0])
    assert mirror.hits() > 100
    assert store.evictions


def test_bytes_that_arrive_in_any_order_give_no_mixed_or_void_value(mirror, tmp_path):
    def image():
        return os.pread(mirror.descriptors[0], 1_100_000, 0)

    mirror.put("c", b"k", b"of an earlier term", math.inf)
    mirror.revoke()
    before = image()
    mirror.clear()
    mirror.put("c", b"k", b"present", math.inf)
    mirror.renew(0.0, lambda: math.inf)
    after = image()
    changed = [at for at, (old, new) in enumerate(zip(before, after, strict=True)) if old != new]
    with (tmp_path / "memory").open("w+b") as file:
        file.truncate(os.fstat(mirror.descriptors[0]).st_size)
        reader = MirrorReader(file.fileno(), mirror.descriptors[1], 0)
        memory = mmap.mmap(file.fileno(), len(before))
    for seed in range(100):
        memory[:] = before
        for at in random.Random(seed).sample(changed, len(changed)):
            assert reader.get("c", [b"k"], 0.0) is None
            memory[at] = after[at]
        assert reader.get("c", [b"k"], 0.0) == [b"present"]


def test_a_reader_can_neither_change_entries_nor_shrink_the_memory(mirror):
    entries, usage = mirror.descriptors
    for attempt in (lambda: os.write(entries, b"x"), lambda: mmap.mmap(entries, 1), lambda: os.ftruncate(usage, 0)):
        with pytest.raises(PermissionError):
            attempt()


def test_an_entry_with_hits_only_in_the_mirror_is_not_evicted(mirror, reader):
    store = Store(10_000)
    store.mirror = mirror
    store.put("c", b"hot", b"1", math.inf, 0.0)
    mirror.put("c", b"hot", b"1", math.inf)
    for number in range(200):
        store.put("c", b"%d" % number, b"", math.inf, 0.0)
        assert reader.get("c", [b"hot"], 0.0) == [b"1"]
    assert store.evictions > 100


def test_a_read_overtakes_no_open_or_interrupted_change_of_its_caller():
    now = 0.0
    caller = Caller(1, lambda: now, mirrored=lambda cache, keys: [b"old"])

    def asks_node():
        return next(caller.get("c", [b"k"]), None) is not None

    assert not asks_node()
    change = caller.change(wire.Operation(wire.DELETE, "c", [b"k"]), 10.0)
    next(change)
    assert asks_node()
    change.close()
    assert asks_node()
    now = 10.0
    assert not asks_node()


@pytest.mark.parametrize("event", ["offer", "handover", "detach", "stop"])
def test_the_lease_ends_as_soon_as_another_node_may_serve(mirror, reader, event):
    leadership = Leadership(1, time.monotonic() + 1000)
    raft = SimpleNamespace(ask=lambda *_, **__: succeeded(ReadPoint(1, True, leadership)))
    node = CacheActor.start("n1", 1 << 20, SimpleNamespace(serve=lambda *_: None), raft)
    try:
        node.actor.use_mirror(mirror)
        node.tell(Topology(term=1, leader_id="n1", leads=True))
        link = SimpleNamespace(ask=node.ask, restarts_until=lambda: 0.0, outage=None, reconnect=lambda: None)
        client = CacheClient(lambda: link, lambda: 60.0)
        began = clock.now()
        client.run(client.put("c", {b"k": b"1"}, None))
        client.run(client.get("c", [b"k"], 60.0))
        assert reader.get("c", [b"k"], began) == [b"1"]
        if event == "offer":
            leadership.set_until(0.0)
        elif event == "handover":
            node.tell(AwaitHandover(transferred=True))
            node.ask(GetCacheStatus())
        elif event == "detach":
            node.actor.detach()
        else:
            node.stop()
        assert reader.get("c", [b"k"], began) is None
    finally:
        node.stop()


REMOVALS = {
    "put": lambda store: store.put("c", b"k", b"new", math.inf, 0.0),
    "put of an expired value": lambda store: store.put("c", b"k", b"new", 0.0, 0.0),
    "put of too large a value": lambda store: store.put("c", b"k", bytes(store.size), math.inf, 0.0),
    "delete": lambda store: store.delete("c", b"k", 0.0),
    "clear": lambda store: store.clear("c"),
    "clear_all": Store.clear_all,
    "handover": Store.take,
    "eviction": lambda store: [store.put("other", b"%d" % number, bytes(1000), math.inf, 0.0) for number in range(200)],
}


@pytest.mark.parametrize("removal", REMOVALS)
def test_a_value_that_leaves_the_store_leaves_the_mirror(mirror, reader, removal):
    store = Store(1 << 16)
    store.mirror = mirror
    store.put("c", b"k", b"stale", math.inf, 0.0)
    mirror.put("c", b"k", b"stale", math.inf)
    assert reader.get("c", [b"k"], 0.0) == [b"stale"]
    REMOVALS[removal](store)
    assert reader.get("c", [b"k"], 0.0) is None
    mirror.renew(0.0, lambda: math.inf)
    assert reader.get("c", [b"k"], 0.0) is None


def test_a_python_without_memfd_create_has_a_sealed_mirror(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.delattr(fcntl, "F_ADD_SEALS", raising=False)
    mirror = Mirror()
    mirror.renew(0.0, lambda: math.inf)
    mirror.put("c", b"key", b"value", math.inf)
    assert MirrorReader(*mirror.descriptors, 0).get("c", [b"key"], 0.0) == [b"value"]
    assert not any(map(os.get_inheritable, mirror.descriptors))
    with pytest.raises(PermissionError):
        os.pwrite(mirror.descriptors[0], b"x", 0)
    mirror.close()


def test_a_system_that_ignores_the_seal_has_no_mirror(monkeypatch):
    monkeypatch.setattr(fcntl, "fcntl", lambda *_: 0)
    assert "doesn't enforce the seal" in why_no_mirror()
