"""The store of the cache against a plain model, and its calls in virtual time."""

from __future__ import annotations

import math
import random
from collections import deque

import msgpack
import pytest

from coterie import DeadlineExceeded, Indeterminate, NoQuorum
from coterie.actors.runtime.outage import PROBE_TIMEOUT
from coterie.mesh.cache import messages as wire
from coterie.mesh.cache.calls import READ_OUTAGE, READ_TIMEOUT, Caller
from coterie.mesh.cache.core import HANDOVER, PARTS_AHEAD, REQUESTS, CacheCore, Keeper, View
from coterie.mesh.cache.store import ENTRY_BYTES, PREFIX, SPACE_BYTES, Store
from coterie.transport.stream import BACKLOG_BYTES
from tests.support.cores.cache_outage import NO_LEADER, Outage


def size_of(model: dict) -> int:
    return sum(PREFIX + len(key) + len(value) + ENTRY_BYTES for (_, key), value in model.items()) + SPACE_BYTES * len(
        {name for name, _ in model}
    )


@pytest.mark.parametrize("seed", range(4))
def test_the_least_recently_used_key_of_all_caches_goes_first(seed):
    rng, store, model = random.Random(seed), Store(12_000), {}
    for _ in range(2000):
        name, key, draw = rng.choice("abcd"), b"%d" % rng.randrange(8), rng.random()
        value = model.pop((name, key), None)
        if draw < 0.5:
            model[name, key] = bytes(rng.randrange(1000))
            store.put(name, key, model[name, key], rng.choice((math.inf, 50.0, 1e6)), 0.0)
            while size_of(model) > store.size:
                del model[next(iter(model))]
        elif draw < 0.85:
            assert (store.get(name, key, 0.0) or [None])[0] == value
            model |= {} if value is None else {(name, key): value}
        elif draw < 0.95:
            assert store.delete(name, key, 0.0) is (value is not None)
        else:
            store.clear(name)
            model = {each: value for each, value in model.items() if each[0] != name}
        assert size_of(model) <= store.bytes <= store.size
    assert not store.reclaim(0.0, 100)
    assert store.bytes == size_of(model)


def test_expired_keys_are_freed_unread_and_before_a_live_one():
    store = Store(SPACE_BYTES + 100 * (ENTRY_BYTES + PREFIX + 2))
    store.put("c", b"xx", b"", math.inf, 0.0)
    for number in range(99):
        store.put("c", b"%02d" % number, b"", 600.0, 0.0)
    assert (store.get("c", b"00", 599.9) is not None, store.get("c", b"00", 600.0)) == (True, None)
    assert store.reclaim(640.0, 10)
    for number in range(50):
        store.put("c", b"%02d" % number, b"", math.inf, 640.0)
    assert not store.reclaim(640.0, 100)
    assert (len(store.spaces["c"].entries), store.evictions, store.get("c", b"xx", 640.0) is not None) == (51, 0, True)


def test_a_handover_begins_with_the_latest_keys_of_each_cache_and_keeps_the_order():
    old, new = Store(1 << 20), Store(2 * SPACE_BYTES + 3 * (ENTRY_BYTES + PREFIX + 1))
    for name, key in ("a1", "b1", "a2", "a3", "b2"):
        old.put(name, key.encode(), b"", math.inf, 0.0)
    taken = [old.take() for _ in range(5)]
    assert [name + key.decode() for name, key, _ in taken] == ["a3", "b2", "a2", "b1", "a1"]
    for name, key, (value, expiry, _, used) in taken:
        new.put(name, key, value, expiry, 0.0, used)
    assert [(name, key) for name, key, _ in taken if new.get(name, key, 0.0)] == [("a", b"3"), ("b", b"2"), ("a", b"2")]


def test_a_call_that_never_continues_does_not_make_the_leader_keep_later_results():
    outage, delete = Outage(None), wire.Operation(wire.DELETE, "c", [b"k"])
    stuck = outage.caller.change(delete, 5.0)
    next(stuck)
    outage.now += 6
    _, fence = wire.decode_request(next(outage.caller.change(delete, 5.0)).data, changes=True)
    assert fence.floor == fence.number == 2


def test_an_interrupted_change_can_t_follow_a_later_one_of_its_process():
    keeper, caller, answers = Keeper(1 << 20, None, random.Random(0)), Caller(1, lambda: 0.0), []
    keeper.set_view(View(1, "n1", leads=True), 0.0)

    def answer(request) -> bytes:
        keeper.request(answers.append, isinstance(request, wire.CacheChange), request.data, 0.0, lease=1)
        return answers.pop()

    def finish(steps):
        with pytest.raises(StopIteration) as end:
            steps.send(answer(next(steps)))
        return end.value.value

    slow, old, new = (caller.change(wire.Operation(wire.PUT, "c", [b"k"], [value]), 5.0) for value in (b"", b"old", b"new"))
    slow.send(answer(next(slow)))  # it learns the epoch, and stays open
    late = next(old)
    old.close()
    finish(new)
    answer(late)
    assert finish(caller.get("c", [b"k"])) == [b"new"]


class Pair:
    """A leader with large values, and the stream of a follower to it."""

    def __init__(self, count: int) -> None:
        self.leader, self.follower = (CacheCore(name, 1 << 30, self, random.Random(0)) for name in "ab")
        self.leader.set_view(View(1, "a", leads=True), 0.0)
        self.follower.set_view(View(1, "a"), 0.0)
        self.requests, self.value = deque(), bytes(wire.MAX_VALUE)
        for number in range(count):
            self.leader.keeper.store.put("c", b"%d" % number, self.value, math.inf, 0.0)

    def open(self, method, member, on_message, on_closed):
        self.on_message = on_message
        return self

    def send(self, message):
        self.requests.append(message)

    def run(self):
        """Let each side read as late as possible."""
        while self.requests:
            assert sum(map(len, self.requests)) < BACKLOG_BYTES
            answers = []
            while self.requests:
                self.leader.serve(REQUESTS, self.requests.popleft(), answers.append, 0.0, lease=1)
            assert sum(map(len, answers)) < BACKLOG_BYTES
            for answer in answers:
                self.on_message(answer, 0.0)


def test_large_reads_and_changes_fit_into_the_backlog_of_their_stream():
    pair, caller, found, refused = Pair(1), Caller(1, lambda: 0.0), [], []
    read = next(caller.get("c", [b"absent", b"0"])).data
    change = next(caller.change(wire.Operation(wire.PUT, "c", [b"k"], [pair.value]), 5.0)).data
    for _ in range(5):
        pair.follower.request(lambda answer: found.append(msgpack.unpackb(answer)[1] == [None, pair.value]), False, read, 0.0, 0)
        pair.follower.request(lambda answer: refused.append(msgpack.unpackb(answer)[0]), True, change, 0.0, 0)
    pair.run()
    assert (found, refused) == ([True] * 5, [wire.STALE] * 5)
    assert (pair.leader.keeper.hits, pair.leader.keeper.misses) == (5, 5)


def test_the_parts_of_a_handover_fit_into_the_backlog_of_their_stream():
    pair, parts = Pair(PARTS_AHEAD), []
    for _ in range(2 * PARTS_AHEAD):
        pair.leader.serve(HANDOVER, (1).to_bytes(8), parts.append, 0.0, lease=0)
        assert sum(map(len, parts[-PARTS_AHEAD:])) < BACKLOG_BYTES
    assert sum(len(msgpack.unpackb(part)[2]) for part in parts) == PARTS_AHEAD


class SlowHandover:
    """A new leader that gets one entry of the old one with each `step`."""

    def __init__(self, entries) -> None:
        self.now, self.requests = 0.0, deque()
        self.caller = Caller(1, lambda: self.now)
        self.old, self.new = (Keeper(1 << 30, self, random.Random(0)) for _ in range(2))
        self.old.set_view(View(1, "a", leads=True), 0.0)
        for name, key in entries:
            self.old.store.put(name, key, bytes(wire.SMALL_VALUE), math.inf, 0.0)
        self.new.set_view(View(1, "a"), 0.0)
        self.new.offered(2, 0.0)
        self.new.set_view(View(2, "b", leads=True), 0.0)

    def open(self, method, member, on_message, on_closed):
        self.on_message = on_message
        return self

    def send(self, message):
        self.requests.append(message)

    def close(self):
        self.requests.clear()

    def step(self, seconds):
        self.now += seconds
        self.old.tick(self.now)
        self.new.tick(self.now)
        if self.requests:
            self.on_message(self.old.give(self.requests.popleft(), self.now), self.now)

    def call(self, steps):
        """Return the result of a call, which must not wait."""
        answers = [None]
        with pytest.raises(StopIteration) as end:
            while True:
                request = steps.send(answers.pop())
                self.new.request(answers.append, isinstance(request, wire.CacheChange), request.data, self.now, lease=2)
        return end.value.value


@pytest.mark.parametrize("pause", [2.0, 10.0])
def test_a_slow_handover_loses_nothing(pause):
    keys = [b"%d" % number for number in range(12)]
    handover = SlowHandover(("c", key) for key in keys)
    handover.step(0.0)
    for _ in keys:
        handover.step(pause)
    assert None not in handover.call(handover.caller.get("c", keys))


def test_changes_overtake_a_slow_handover_and_no_old_value_returns():
    keys = [b"kept", b"replaced", b"deleted", *(b"%d" % number for number in range(5))]
    handover = SlowHandover((name, key) for name in ("c", "cleared") for key in keys)
    for _ in range(5):
        handover.step(2.0)
    handover.call(handover.caller.change(wire.Operation(wire.PUT, "c", [b"replaced"], [b"new"]), 5.0))
    handover.call(handover.caller.change(wire.Operation(wire.DELETE, "c", [b"deleted"]), 5.0))
    handover.call(handover.caller.change(wire.Operation(wire.CLEAR, "cleared", []), 5.0))
    while handover.requests:
        handover.step(2.0)
    kept, replaced, deleted = handover.call(handover.caller.get("c", keys[:3]))
    assert (len(kept), replaced, deleted) == (wire.SMALL_VALUE, b"new", None)
    assert not any(handover.call(handover.caller.get("cleared", keys)))


def test_only_the_first_calls_of_an_outage_wait():
    outage = Outage(NO_LEADER)
    assert (outage.get(), outage.get()) == (pytest.approx(READ_OUTAGE, abs=0.1), 0)
    assert (outage.delete(NoQuorum), outage.delete(NoQuorum)) == (pytest.approx(5 - READ_OUTAGE, abs=0.2), 0)
    outage.now += 60
    assert outage.get() == pytest.approx(READ_OUTAGE, abs=0.1)


def test_reads_wait_only_briefly_for_a_node_that_hangs():
    outage = Outage(DeadlineExceeded("no answer"))
    assert (outage.get(), outage.get()) == (READ_TIMEOUT, PROBE_TIMEOUT)


def test_reads_find_a_node_again_that_answers_slower_than_a_probe():
    outage = Outage(DeadlineExceeded("no answer"))
    waits = [outage.get() for _ in range(200)]
    assert (waits.count(READ_TIMEOUT), waits.count(PROBE_TIMEOUT)) == (2, 198)


def test_a_change_that_may_be_under_way_raises_only_after_its_deadline():
    outage = Outage(Indeterminate("the connection ended"))
    assert [outage.delete(Indeterminate) for _ in range(2)] == pytest.approx([5, 5])
