"""A worker loads large keys only while it has room, and defers or returns the others."""

import math

import pytest

from coterie.actors.runtime import LightFuture
from coterie.durable.turns.commits import BATCH_TIME
from coterie.durable.turns.key_memory import LOADED_PER_CALL, MIN_LOADED, READ_PAUSE, RETURN_AFTER, SMALL_TURN, KeyMemory, Use
from coterie.durable.turns.surroundings import Surroundings
from coterie.sdk.holder import HolderPorts
from coterie.state.durable.awaited_keys import Demand
from coterie.state.messages import DeliveryRules
from coterie.state.tables import pack

HALF = MIN_LOADED // 2


class Turn:
    def __init__(self, key, size, message_bytes=100, has_ask=False, first_method="buy()", has_further_messages=False):
        self.key = key
        self.loaded_bytes = size
        self.message_bytes = message_bytes
        self.has_ask = has_ask
        self.first_method = first_method
        self.has_further_messages = has_further_messages

    def trim(self):
        self.has_further_messages = False
        self.loaded_bytes -= self.message_bytes


class Worker:
    """`loaded` and `returned` have the keys in the order of those events."""

    def __init__(self, concurrency=1):
        self.now = 100.0
        self.lacks_space = False
        self.loaded = self.returned = ""
        self.reads = []
        self.turns = {}
        ports = HolderPorts(lambda: self.now, self._ask, lambda future, then: future.on_done(lambda: then(future)))
        self.memory = KeyMemory(Surroundings("a", "n1", DeliveryRules(), ports), "lock", concurrency, self)

    def _ask(self, read):
        self.reads.append(LightFuture())
        return self.reads[-1]

    def load(self, turn):
        self.loaded += turn.key
        self.memory.count(turn, Use.ACTIVE)

    def defer(self, turn):
        self.memory.count(turn, Use.DEFERRED)

    def refuse(self, turn):
        self.returned += turn.key
        self.memory.count(turn, None)

    def has_waiting_call(self, method):
        return method == "buy()"

    def grant(self, keys, size=MIN_LOADED, **fields):
        for key in keys:
            self.turns[key] = Turn(key, size, **fields)
            self.memory.admit(self.turns[key])

    def use(self, key, use):
        self.memory.count(self.turns[key], use)
        self.memory.flush(self.now)

    def pass_time(self, seconds):
        self.now += seconds
        self.memory.flush(self.now)

    def learn(self, awaited="", **lines):
        self.pass_time(READ_PAUSE)
        self.reads.pop().set(pack(Demand(list(awaited), **lines)))


@pytest.fixture
def worker():
    return Worker()


@pytest.mark.parametrize(("concurrency", "loaded"), [(1, "ab"), (2 * MIN_LOADED // LOADED_PER_CALL, "abcd")])
def test_large_keys_load_up_to_the_limit_and_small_ones_always(concurrency, loaded):
    worker = Worker(concurrency)
    worker.grant("abcde", HALF)
    worker.grant("s", SMALL_TURN)
    assert (worker.loaded, worker.returned) == (loaded + "s", "")


def test_deferred_keys_may_hold_half_as_many_bytes_of_messages(worker):
    assert worker.memory.further_grants == HALF
    worker.grant("ab", message_bytes=HALF // 2)
    assert worker.memory.further_grants == 5  # The average of the sizes has reached 15/64 of theirs.
    worker.grant("cd", message_bytes=HALF // 2)
    assert (worker.loaded, worker.returned, worker.memory.further_grants) == ("a", "d", 0)


def test_a_deferred_key_goes_back_to_the_cluster_after_a_while(worker):
    worker.grant("ab")
    worker.pass_time(1)
    worker.grant("c")
    assert (worker.returned, worker.memory.wake_at) == ("", 100 + RETURN_AFTER)
    worker.pass_time(RETURN_AFTER - 1)
    assert (worker.returned, worker.memory.wake_at) == ("b", 101 + RETURN_AFTER)
    worker.pass_time(1)
    assert (worker.returned, worker.memory.wake_at) == ("bc", math.inf)


def test_keys_with_asks_alternate_with_the_earliest_ones_and_no_new_key_passes_them(worker):
    worker.grant("abc")
    worker.grant("XY", has_ask=True)
    worker.memory.count(worker.turns["a"], None)
    worker.grant("d")
    for _ in range(5):
        worker.use(worker.loaded[-1], None)
    assert worker.loaded == "abXcYd"


@pytest.mark.parametrize(("lacks_space", "loaded"), [(False, "a"), (True, "ab")])
def test_a_key_that_is_being_stored_makes_room_only_on_a_full_disk(worker, lacks_space, loaded):
    worker.lacks_space = lacks_space
    worker.grant("ab")
    worker.use("a", Use.STORING)
    assert worker.loaded == loaded


def test_waiting_calls_make_room_only_for_other_methods_and_for_their_callees(worker):
    worker.grant("a")
    worker.use("a", Use.WAITING)
    worker.grant("bcd")
    worker.grant("p", first_method="pay()")
    worker.learn("cd")
    assert (worker.memory.is_full_of_waiting, worker.loaded, worker.returned) == (True, "apc", "b")
    worker.use("p", None)
    worker.use("c", None)
    assert worker.loaded == "apcd"


@pytest.mark.parametrize(
    ("lines", "returned"), [({}, ""), ({"has_awaited_in_line": True}, "eX"), ({"has_asked_in_line": True}, "de")], ids=str
)
def test_the_latest_deferred_keys_make_way_for_a_more_urgent_one_in_line(worker, lines, returned):
    worker.grant("abcde")
    worker.grant("X", has_ask=True)
    worker.learn(**lines)
    assert worker.returned == returned


def test_the_earliest_deferred_key_never_makes_way(worker):
    worker.grant("abc")
    worker.learn(has_asked_in_line=True)
    assert worker.returned == "c"


def test_a_failed_read_is_repeated_after_a_pause(worker):
    worker.grant("ab")
    worker.pass_time(0)
    worker.pass_time(1)
    (read,) = worker.reads
    read.fail(OSError())
    assert worker.memory.wake_at == worker.now + READ_PAUSE


def test_the_messages_behind_a_slow_call_are_dropped_to_make_room(worker):
    worker.grant("a", message_bytes=HALF, has_further_messages=True)
    worker.grant("b", has_further_messages=True)
    worker.pass_time(0)
    assert (worker.loaded, worker.memory.wake_at) == ("a", 100 + BATCH_TIME)
    worker.pass_time(BATCH_TIME)
    assert (worker.loaded, worker.turns["b"].has_further_messages) == ("ab", True)
