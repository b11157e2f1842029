"""The bookkeeping of one class delays no other answer of the node, such as a lease."""

import threading

import pytest

from coterie import AsyncClusterActor, ClusterActor
from coterie.durable.running import tenure
from coterie.durable.turns import turn
from coterie.sdk.holder import Holder
from coterie.state.commands import BreakLock
from coterie.state.messages import request
from coterie.state.positions import PREFIX
from tests.support.waiting import TIMEOUT, eventually


class Counter(AsyncClusterActor[int]):
    async def add(self) -> int:
        self.state += 1
        return self.state


class Stall:
    """Blocks a method, as a lack of processor time would."""

    def __init__(self, monkeypatch, method, cls=turn.Turn):
        def stalled(*args):
            self.has_begun.set()
            self._has_ended.wait()
            return original(*args)

        self.has_begun = threading.Event()
        self._has_ended = threading.Event()
        original = getattr(cls, method)
        monkeypatch.setattr(cls, method, stalled)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._has_ended.set()


def break_lock(cluster, monkeypatch, actor):
    """End the lock of a named actor, and wait until its process has noticed."""

    def lose(*args):
        original(*args)
        has_noticed.set()

    has_noticed = threading.Event()
    original = Holder.lose
    monkeypatch.setattr(Holder, "lose", lose)
    cluster.ref.ask(request(BreakLock(PREFIX + actor)))
    assert has_noticed.wait(TIMEOUT)


@pytest.mark.parametrize("key", [None, "k"])
def test_locks_work_while_a_class_cannot_take_its_answers(cluster, run, monkeypatch, key):
    name = f"busy-{key}"
    worker = run(Counter, name, each=key and "key")
    counter = cluster.actor_named(name, Counter, key=key)
    assert counter.ask(Counter.add) == 1
    with Stall(monkeypatch, "succeeded") as stall:
        counter.tell(Counter.add)
        assert stall.has_begun.wait(TIMEOUT)
        cluster.actor_operator(name).pause()  # the node answers the worker's read for orders
        with worker.lock(name, wait=5) as held:
            held.check()
    cluster.actor_operator(name).resume()
    assert counter.ask(Counter.add) == 3


def test_locks_work_while_a_worker_takes_a_backlog(cluster, run, monkeypatch):
    monkeypatch.setattr(tenure, "FEW_BYTES", 100)
    worker = run(Counter, "backlog", each="key")
    counters = [cluster.actor_named("backlog", Counter, key=f"{number:0200}") for number in range(10)]
    cluster.actor_operator("backlog").pause()
    for counter in counters:
        counter.tell(Counter.add)
    with Stall(monkeypatch, "_take_page") as stall:
        cluster.actor_operator("backlog").resume()
        assert stall.has_begun.wait(TIMEOUT)
        with worker.lock("backlog", wait=5) as held:
            held.check()
    eventually(lambda: [counter.state() for counter in counters] == [1] * 10)


def test_locks_work_while_a_busy_class_loses_its_own(cluster, run, monkeypatch):
    worker = run(Counter, "broken")
    counter = cluster.actor_named("broken", Counter)
    assert counter.ask(Counter.add) == 1
    with Stall(monkeypatch, "succeeded") as stall:
        counter.tell(Counter.add)
        assert stall.has_begun.wait(TIMEOUT)
        break_lock(cluster, monkeypatch, "broken")
        with worker.lock("broken", wait=5) as held:
            held.check()
    assert counter.ask(Counter.add) == 3


def test_no_step_begins_while_a_loss_waits_behind_a_backlog(cluster, run, monkeypatch):
    class Order(ClusterActor[bool]):
        def ship(self) -> None:
            self.node.step("charge", str)
            has_charged.set()
            is_lost.wait(TIMEOUT)
            try:
                self.node.step("ship", events.append, "shipped")
            finally:
                events.append("ended")
            self.state = True

    events = []
    has_charged = threading.Event()
    is_lost = threading.Event()
    run(Order, "order")
    order = cluster.actor_named("order", Order)
    order.tell(Order.ship)
    assert has_charged.wait(TIMEOUT)
    monkeypatch.setattr(tenure, "FEW_TURNS", 0)
    with Stall(monkeypatch, "_take_answers", tenure.Tenure):
        break_lock(cluster, monkeypatch, "order")
        is_lost.set()
        eventually(lambda: events)
    eventually(order.state)
    assert events == ["ended", "shipped", "ended"]
