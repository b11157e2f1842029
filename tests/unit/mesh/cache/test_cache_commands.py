"""Pipelines and scans through lost answers, handovers and restarts."""

from __future__ import annotations

import math
import random

import msgpack
import pytest

from coterie import Indeterminate, InvalidRequest, NoQuorum, VersionMismatch
from coterie.django.cache_keys import Pattern
from coterie.mesh.cache import messages as wire
from coterie.mesh.cache.calls import Caller
from coterie.mesh.cache.commands import Command
from coterie.mesh.cache.core import Keeper, View
from coterie.mesh.cache.hashes import MARK
from coterie.mesh.cache.store import SCAN_STEP
from coterie.proto.packing import pack
from tests.support.cores.cache_outage import NO_LEADER, Outage

COUNT = [Command("INCRBY", b"n", [b"1"]), Command("HINCRBYFLOAT", b"h", [b"f", b"0.5"])]


class Leaders:
    """One leader after the other. A handover advances only while a call waits."""

    def __init__(self) -> None:
        self.now, self.term, self.requests = 0.0, 0, []
        self.caller = Caller(1, lambda: self.now)
        self.keeper = None
        self.crash()

    def _elect(self, prepare) -> None:
        self.term += 1
        self.old, self.keeper = self.keeper, Keeper(8 << 20, self, random.Random(self.term))
        prepare()
        self.keeper.set_view(View(self.term, "new", leads=True), self.now)

    def stay(self) -> None:
        pass

    def crash(self) -> None:
        self._elect(lambda: None)

    def restart(self) -> None:
        self._elect(lambda: self.keeper.load(self.term - 1, self.old.save(self.now), 0.0, self.now))

    def transfer(self) -> None:
        self._elect(lambda: self.keeper.offered(self.term, self.now))

    def open(self, method, member, on_message, on_closed):
        self.on_message = on_message
        return self

    def send(self, message):
        self.requests.append(message)

    def close(self):
        self.requests.clear()

    def pass_part(self) -> None:
        if self.requests:
            self.on_message(self.old.give(self.requests.pop(), self.now), self.now)

    def call(self, steps, after_loss=None):
        """Return the result of a call. With `after_loss`, its first success is lost."""
        answers = [None]
        while True:
            try:
                step = steps.send(answers.pop())
            except StopIteration as end:
                return end.value
            if isinstance(step, float):
                self.now += step
                self.pass_part()
                answers.append(None)
                continue
            self.keeper.request(answers.append, isinstance(step, wire.CacheChange), step.data, self.now, self.term)
            if after_loss and msgpack.unpackb(answers[0])[0] == wire.DONE:
                answers = [Indeterminate("lost")]
                after_loss()
                after_loss = None

    def execute(self, *commands, after_loss=None):
        return self.call(self.caller.execute("c", commands, 5.0), after_loss)

    def fill(self) -> set[bytes]:
        keys = [b"%d" % number for number in range(5000)]
        self.execute(*(Command("SET", key, [b""]) for key in keys))
        return set(keys)

    def transfer_slowly(self) -> None:
        self.transfer()
        self.pass_part()
        self.now += 9


@pytest.mark.parametrize("event", ["stay", "transfer", "restart"])
def test_a_pipeline_whose_answer_is_lost_counts_once(event):
    leaders = Leaders()
    assert leaders.execute(*COUNT, Command("EXPIRE", b"h", ttl=100.0), after_loss=getattr(leaders, event)) == [1, 0.5, True]
    *replies, left = leaders.execute(*COUNT, Command("TTL", b"n"), Command("TTL", b"h"))
    assert replies == [2, 1.0, math.inf]
    assert 99.9 < left <= 100 - leaders.now  # a handover may shorten a ttl by its round trip


def test_a_pipeline_that_is_repeated_after_a_crash_brings_no_value_back():
    leaders = Leaders()
    leaders.execute(Command("SET", b"s", [b"old"]), Command("HSET", b"h", [b"f", b"old"]), after_loss=leaders.crash)
    assert leaders.execute(Command("GET", b"s"), Command("HGETALL", b"h")) == [None, {}]


def test_a_read_waits_for_its_key_during_a_handover():
    leaders = Leaders()
    leaders.execute(*COUNT)
    leaders.transfer()
    assert leaders.execute(Command("GET", b"n")) == [b"1"]


def test_deletions_overtake_a_slow_handover_for_good():
    leaders = Leaders()
    leaders.execute(*COUNT)
    leaders.fill()
    leaders.transfer_slowly()
    leaders.execute(Command("DEL", b"n"), Command("HDEL", b"h", [b"f"]), Command("GET", b"0"))
    assert leaders.requests
    while leaders.requests:
        leaders.pass_part()
    assert leaders.execute(Command("GET", b"n"), Command("HGETALL", b"h"), Command("GET", b"0")) == [None, {}, b""]


@pytest.mark.parametrize("event", ["stay", "transfer", "transfer_slowly", "restart"])
@pytest.mark.parametrize("deletes", [False, True])
def test_a_scan_finds_all_keys_in_small_steps_while_they_are_used(event, deletes):
    leaders = Leaders()
    keys = leaders.fill()
    found, cursor = leaders.call(leaders.caller.scan("c", b"", b"", 5.0))
    getattr(leaders, event)()
    while cursor:
        part, cursor = leaders.call(leaders.caller.scan("c", b"", cursor, 5.0))
        assert len(part) < 1.1 * SCAN_STEP
        leaders.execute(*(Command("DEL" if deletes else "GET", key) for key in part))
        found += part
    assert set(found) == keys
    assert (len(found) == len(keys)) is (event == "stay")  # another process has another order, so the scan begins again


@pytest.mark.parametrize("read", [Command("GET", b"text"), Command("HGETALL", b"hash"), Command("HMGET", b"hash", [b"f"])])
def test_a_pipeline_that_reads_too_much_has_no_effect(read):
    leaders = Leaders()
    large = bytes(600_000)
    leaders.execute(*COUNT, Command("SET", b"text", [large]), Command("HSET", b"hash", [b"f", large]))
    everything = [read, Command("GET", b"n"), Command("TTL", b"n"), Command("HGETALL", b"h"), Command("GET", b"new")]
    before = leaders.execute(*everything), leaders.keeper.status().used
    changes = [
        *COUNT,
        Command("EXPIRE", b"n", ttl=9.0),
        Command("HSET", b"h", [b"g", b"f"]),
        Command("RENAME", b"h", [b"new"]),
        Command("HINCRBY", b"new", [b"i", b"1"]),
        Command("RENAME", b"new", [b"h"]),
        Command("MSETNX", b"other", [b"", b"new", b""]),
        Command("HDEL", b"h", [b"f", b"g"]),
        Command("SET", b"h", [b""]),
        Command("SET", b"new", [b""]),
    ]
    with pytest.raises(InvalidRequest, match="in a separate call"):
        leaders.execute(*changes, read, Command("DEL", read.key))
    assert (leaders.execute(*everything), leaders.keeper.status().used) == before


def test_a_pipeline_takes_a_hash_with_many_small_fields():
    leaders = Leaders()
    names = [b"%d" % number for number in range(20_000)]
    leaders.execute(Command("HSET", b"h", [word for name in names for word in (name, b"1")]))
    assert leaders.execute(Command("HGETALL", b"h"), Command("DEL", b"h")) == [dict.fromkeys(names, b"1"), True]


def test_a_hash_counts_towards_the_size_and_a_refused_field_changes_nothing():
    leaders = Leaders()
    large = bytes(5 << 20)
    added, refused = leaders.execute(Command("HSET", b"h", [b"a", large]), Command("HSET", b"h", [b"b", large]))
    assert (added, "split it" in refused) == (1, True)
    assert leaders.execute(Command("HGETALL", b"h")) == [{b"a": large}]
    assert leaders.keeper.status().used > len(large)
    assert leaders.call(leaders.caller.get("c", [b"h"])) == [None]
    assert (leaders.execute(Command("HDEL", b"h", [b"a", b"b"])), leaders.keeper.status().used) == ([1], 0)


@pytest.mark.parametrize(
    "bad", [1, [], [[], b"k"], ["LPUSH", b"k", []], ["HSET", b"k", [b"f"]], ["SET", b"k", [b""], math.nan], ["GET", 1, []]]
)
def test_a_pipeline_with_an_invalid_command_has_no_effect(bad):
    leaders = Leaders()
    with pytest.raises(InvalidRequest, match="pipeline"):
        leaders.call(leaders.caller.change(wire.Operation(wire.EXECUTE, "c", [], [pack([*COUNT, bad])]), 5.0))
    assert leaders.execute(*COUNT) == [1, 0.5]


def test_no_string_can_turn_into_a_hash():
    leaders = Leaders()
    assert "mark a hash" in leaders.execute(Command("SET", b"k", [MARK]))[0]
    assert "mark a hash" in leaders.execute(Command("SET", b"k", [MARK[:5]]), Command("APPEND", b"k", [MARK[5:]]))[1]
    with pytest.raises(InvalidRequest, match="mark a hash"):
        leaders.call(leaders.caller.change(wire.Operation(wire.PUT, "c", [b"k"], [MARK]), 5.0))


OFF = wire.refusal(wire.OLD_NODES, wire.too_old(["go"]))


@pytest.mark.parametrize(("answer", "error"), [(NO_LEADER, NoQuorum), (OFF, VersionMismatch)])
def test_scans_and_pipelines_raise_rather_than_miss(answer, error):
    outage = Outage(answer)
    outage.seconds(outage.caller.scan("c", b"", b"", 5.0), error)
    outage.seconds(outage.caller.execute("c", [Command("GET", b"n")], 5.0), error)
    outage.seconds(outage.caller.execute("c", COUNT, 5.0), error)


def test_only_reads_of_values_count_as_hits_and_misses():
    leaders = Leaders()
    impatient = Caller(2, lambda: 0.0, is_patient=lambda: False)
    leaders.call(impatient.await_leader(wire.Operation(wire.TOUCH, "c", []), 5.0))
    leaders.execute(*COUNT, Command("GET", b"n"), Command("HGETALL", b"h"), Command("GET", b"absent"))
    assert (leaders.keeper.status().hits, leaders.keeper.status().misses) == (2, 1)


def test_a_slow_handover_overwrites_no_further_key_of_a_command():
    leaders = Leaders()
    leaders.execute(*COUNT)
    leaders.fill()
    leaders.transfer_slowly()
    leaders.execute(Command("MSETNX", b"a", [b"new", b"n", b"new"]), Command("RENAME", b"a", [b"h"]))
    while leaders.requests:
        leaders.pass_part()
    assert leaders.execute(Command("GET", b"n"), Command("GET", b"h")) == [b"new", b"new"]


def test_a_pipeline_that_would_copy_too_much_has_no_effect():
    leaders = Leaders()
    with pytest.raises(InvalidRequest, match="join the parts"):
        leaders.execute(*[Command("APPEND", b"log", [bytes(1000)])] * 1000)
    assert leaders.execute(Command("GET", b"log")) == [None]


def test_a_pattern_with_many_stars_ends():
    assert not Pattern(b"*a" * 40 + b"*b").matches(b"a" * 1000)
