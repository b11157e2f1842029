"""The keys that a worker takes ahead, in simulated time and with a node that always has more."""

import heapq
import itertools

import msgpack
import pytest

from coterie.actors.messages import Applied
from coterie.actors.runtime import LightFuture
from coterie.durable.turns.key_worker import KeyWorker, Terms
from coterie.durable.turns.reserve import SAMPLES, SMALL_COMMAND, Reserve
from coterie.durable.turns.surroundings import Surroundings
from coterie.sdk.holder import HolderPorts
from coterie.state.codec import decode, encode_result
from coterie.state.commands import Done
from coterie.state.durable.messages import Message
from coterie.state.durable.replies import GrantedKey, GrantPage
from coterie.state.messages import DeliveryRules, StateRead
from coterie.state.tables import pack

CONCURRENCY = 16


class Site:
    """A worker whose calls take `call` seconds, and whose commands take `commit(keys)`.

    Attributes:
        offers: The slots of each command.
        begun: The numbers of the grants whose calls have begun.
        asks: The numbers of the grants that have an ask.
    """

    def __init__(self, call, commit, concurrency=CONCURRENCY):
        self.call, self.commit = call, commit
        self.offers, self.begun, self.asks = [], [], ()
        self.time = 0.0
        self.granted = self._held = 0
        self._events, self._order, self._unread, self._read = [], itertools.count(), [], None
        ports = HolderPorts(lambda: self.time, self._ask, lambda future, then: future.on_done(lambda: then(future)))
        around = Surroundings("a", "n1", DeliveryRules(), ports)
        self._worker = KeyWorker(around, Terms("lock", 5, concurrency), lambda key, version: False, lambda turn: None)

    def _after(self, seconds, function, *args):
        heapq.heappush(self._events, (self.time + seconds, next(self._order), function, args))

    def _ask(self, message):
        future = LightFuture()
        if isinstance(message, StateRead):
            self._read = future
        else:
            command = decode(*msgpack.unpackb(message.data)[0])
            self._after(self.commit(len(command.commits)), self._apply, command, future)
        return future

    def _apply(self, command, future):
        self.offers.append(command.slots)
        self._held -= len(command.commits)
        while self._held < command.slots:
            self._held += 1
            self.granted += 1
            message = Message(9, 0, "", 1, 0.0, b"1", asks=self.granted in self.asks)
            self._unread.append(GrantedKey(str(self.granted), self.granted, 6, 0, 0, None, [message]))
        future.set(Applied(7, encode_result(Done(7))))

    def run(self, seconds):
        """Let time pass, and return the calls that have begun in each second of it."""
        worker, until, before = self._worker, self.time + seconds, len(self.begun)
        while self.time < until:
            worker.flush()
            if self._unread:
                page, self._unread = GrantPage(self._unread, self.offers[-1]), []
                self._read.set(pack(page))
            while worker.has_work:
                turn = worker.take()
                self.begun.append(turn.grant)
                self._after(self.call, worker.done, turn)
            if self._events and self._events[0][0] <= worker.wake_at:
                self.time, _, function, args = heapq.heappop(self._events)
                function(*args)
            else:
                self.time = max(self.time, worker.wake_at)
        return (len(self.begun) - before) / seconds


@pytest.mark.parametrize("commit", [0.03, 0.12, 0.4])
def test_slow_commits_soon_cost_no_throughput(commit):
    site = Site(0.02, lambda keys: commit)
    site.run(10 * commit)
    assert site.run(3) > 0.9 * CONCURRENCY / 0.02


@pytest.mark.parametrize("commit", [0.001, 0.12])
def test_a_worker_with_slow_calls_takes_few_keys_ahead(commit):
    site = Site(2.0, lambda keys: commit)
    site.run(20)
    assert max(site.offers) <= CONCURRENCY + 3


def test_a_stall_of_the_disk_does_not_increase_the_reserve():
    stalls = []
    site = Site(0.05, lambda keys: stalls.pop() if stalls else 0.002)
    site.run(2)
    usual = max(site.offers)
    stalls.append(3.0)
    site.run(5)
    assert max(site.offers) == usual


def test_commits_that_are_slow_because_of_their_size_do_not_increase_the_reserve():
    site = Site(0.001, lambda keys: 0.001 + keys / 1000)
    site.run(15)
    assert max(site.offers) <= CONCURRENCY + 512  # so an ask waits for about half a second of commits


def test_a_slow_node_gets_short_commands_and_stays_busy():
    seconds = []
    site = Site(0.001, lambda keys: seconds.append(0.01 + keys / 200) or seconds[-1], concurrency=1000)
    assert site.run(20) > 150
    assert max(seconds) < 1.5


@pytest.mark.parametrize("commit", [1.4, 1.9])
def test_very_slow_disks_get_large_commands(commit):
    site = Site(0.001, lambda keys: commit, concurrency=500)
    site.run(8 * commit)
    assert site.run(2 * commit) > 250 / commit


@pytest.mark.parametrize(("at_first", "later"), [(0.01, 1.9), (3.0, 3.0)])
def test_a_node_with_a_queue_of_other_commands_gets_small_ones(at_first, later):
    site = Site(0.001, lambda keys: later if site.offers else at_first, concurrency=500)
    site.run(60)
    assert max(site.offers[-5:]) <= 64


def test_long_calls_reach_their_concurrency_on_a_slow_node():
    site = Site(600.0, lambda keys: 2.0, concurrency=300)
    site.run(60)
    assert len(site.begun) == 300


def test_asks_alternate_with_the_other_keys_that_a_worker_has_taken():
    site = Site(0.02, lambda keys: 0.12)
    site.run(2)
    waiting = site.granted - len(site.begun)
    site.asks = range(site.granted + 1, site.granted + 5)
    site.run(1)
    places = [site.begun.index(number) for number in site.asks]
    assert waiting and site.begun[places[0] + 1] < site.asks[0]
    assert places == list(range(places[0], places[0] + 8, 2))


@pytest.mark.parametrize(("seconds", "size"), [(0.125, 8), (0.25, 4), (2, 1)])
def test_the_reserve_grows_only_by_the_share_of_a_commit_that_does_not_depend_on_its_size(seconds, size):
    reserve = Reserve(lambda: 0.0)
    for _ in range(SAMPLES):
        reserve.committed(0.125, 1)
    reserve.committed(seconds, SMALL_COMMAND + 1)
    reserve.turn_ended()
    assert reserve.size() == size
