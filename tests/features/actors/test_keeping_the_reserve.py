"""Actors that make their own work leave the reserve of a full disk alone, while backlogs drain."""

import pytest

from coterie import ClusterActor, DiskFull, Rows
from coterie.state.durable import full_disks, reports
from coterie.testing import LocalCluster
from tests.support.disk_space import Disk
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci
RESERVE = 16 << 20
SPENT = RESERVE * 3 // 8  # These free bytes are less than half of the reserve.
TEXT = "x" * 8000
SEEN: list[str] = []


class Meter(ClusterActor[int]):
    readings = Rows[int, str]()

    def add(self, text: str) -> None:
        self.readings.append(text)

    def every(self, text: str) -> None:
        self.timers.set("tick", Meter.add, args=(text,), every=0.02)

    def again(self, text: str) -> None:
        self.add(text)
        self.timers.set("tick", Meter.again, args=(text,), after=0.02)

    def forward(self, text: str) -> None:
        self.node.actor_named("ledger", Ledger, key="all").ask(Ledger.add, text)

    def forward_for_ever(self, text: str) -> None:
        self.forward(TEXT)
        self.node.actor_named("meter", Meter, key="ada").tell(Meter.forward_for_ever, "")

    def poll(self, text: str) -> None:
        for number in range(10_000):
            self.node.step(f"fetch {number}", SEEN.append, "poll")
            self.node.sleep("rest", 0.01)

    def work(self, text: str) -> None:
        self.node.step("fetch", str.upper, text)
        self.node.sleep("rest", 0.01)
        self.forward(text)


class Ledger(ClusterActor[int]):
    entries = Rows[int, str]()

    def add(self, text: str) -> None:
        self.entries.append(text)


class Clock(ClusterActor[int]):
    def fail_once(self, name: str) -> None:
        SEEN.append(name)
        if SEEN.count(name) == 1:
            raise RuntimeError("the first attempt fails")
        self.state += 1


@pytest.fixture
def disk(monkeypatch):
    return Disk(monkeypatch)


@pytest.fixture
def node(disk, tmp_path):
    SEEN.clear()
    with LocalCluster(1, directory=tmp_path, request_timeout=TIMEOUT, disk_reserve=RESERVE, trailing_bytes=1 << 20) as cluster:
        node = cluster["n1"]
        node.register(Meter, name="meter", each="key", history="1h")
        node.register(Ledger, name="ledger", each="key")
        node.register(Clock, name="clock", each="key", backoff=0.5)
        yield node


def meter(node, key="ada"):
    return node.actor_named("meter", Meter, key=key)


def fill(node, disk):
    def is_refused():
        try:
            node.actor_named("ledger", Ledger, key="probe").tell(Ledger.add, "")
        except DiskFull as error:
            return error.reason == "reserve_spent"
        return False

    disk.free = SPENT
    eventually(is_refused)


def count(node):
    places = ("meter", "readings", "ada"), ("ledger", "entries", "all")
    return sum(node.actor_operator(name).rows(rows, key=key, limit=1)["count"] for name, rows, key in places)


def await_retry(node, disk):
    """Fill the disk. Returns the progress when that has begun, once a retry has ended half a second later."""
    operator = node.actor_operator("clock")
    clock = node.actor_named("clock", Clock, key="one")
    operator.pause()
    clock.tell(Clock.fail_once, "retry")
    fill(node, disk)
    before = count(node) + SEEN.count("poll")
    operator.resume()
    eventually(lambda: clock.state() == 1)
    return before


@pytest.mark.parametrize("method", [Meter.every, Meter.again])
def test_timers_wait_for_room_but_retries_do_not(node, disk, monkeypatch, method):
    monkeypatch.setattr(reports, "STALLED_AFTER", 1.0)
    meter(node).ask(method, TEXT)
    eventually(lambda: count(node) > 2)
    before = await_retry(node, disk)
    assert count(node) <= before + 1  # One tick may have been in the mailbox.
    eventually(lambda: any("timers wait until" in each for each in node.status().warnings))
    assert count(node) <= before + 1
    disk.free = 1 << 30
    eventually(lambda: count(node) > before + 3)


def test_timers_fire_while_half_of_the_reserve_is_left(node, disk):
    meter(node).ask(Meter.every, "x")
    disk.free = RESERVE * 3 // 4
    eventually(lambda: any("refused" in each for each in node.status().warnings))
    before = count(node)
    eventually(lambda: count(node) > before + 5)


def test_a_chain_of_tells_cannot_fill_the_reserve_with_its_asks(node, disk):
    meter(node).tell(Meter.forward_for_ever, "")
    eventually(lambda: count(node) > 2)
    before = await_retry(node, disk)
    assert count(node) <= before + 10  # The overdraft pays for eight rows.
    disk.free = 1 << 30
    eventually(lambda: count(node) > before + 20)


def test_a_loop_of_sleeps_waits_for_room(node, disk):
    meter(node).tell(Meter.poll, "")
    eventually(lambda: len(SEEN) > 20)
    before = await_retry(node, disk)
    assert SEEN.count("poll") <= before + 1
    disk.free = 1 << 30
    eventually(lambda: SEEN.count("poll") > before + 3)


def test_a_backlog_drains_behind_many_late_timers(node, disk, monkeypatch):
    monkeypatch.setattr(full_disks, "SEARCH_STEP", 8)
    for key in range(12):
        meter(node, key).tell(Meter.every, "x")
    eventually(lambda: all(node.actor_operator("meter").rows("readings", key=key, limit=1)["count"] for key in range(12)))
    node.actor_operator("meter").pause()
    for number in range(24):
        meter(node, f"order {number % 6}").tell(Meter.work, TEXT)
    fill(node, disk)
    node.actor_operator("meter").resume()
    eventually(lambda: count(node) == 24)
