"""The bookkeeping of one class delays no other answer of the node, such as a lease."""

import threading

import pytest

from coterie import AsyncClusterActor
from coterie.actors.service.actors.turns.turn import Turn
from coterie.actors.state.commands import BreakLock
from coterie.actors.state.messages import request
from coterie.actors.state.positions import PREFIX
from tests.support.waiting import TIMEOUT, eventually


class Counter(AsyncClusterActor[int]):
    async def add(self) -> int:
        self.state += 1
        return self.state


class Stall:
    """Blocks a method of turns, as a lack of processor time would."""

    def __init__(self, monkeypatch, method):
        def stalled(*args):
            self.has_begun.set()
            self._has_ended.wait()
            return original(*args)

        self.has_begun = threading.Event()
        self._has_ended = threading.Event()
        original = getattr(Turn, method)
        monkeypatch.setattr(Turn, method, stalled)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._has_ended.set()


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
    worker = run(Counter, "backlog", each="key")
    counters = [cluster.actor_named("backlog", Counter, key=f"{number:0200}") for number in range(100)]
    cluster.actor_operator("backlog").pause()
    for counter in counters:
        counter.tell(Counter.add)
    with Stall(monkeypatch, "_take_page") as stall:
        cluster.actor_operator("backlog").resume()
        assert stall.has_begun.wait(TIMEOUT)
        with worker.lock("backlog", wait=5) as held:
            held.check()
    eventually(lambda: [counter.state() for counter in counters] == [1] * 100)


def test_locks_work_while_a_busy_class_loses_its_own(cluster, run, monkeypatch):
    worker = run(Counter, "broken")
    counter = cluster.actor_named("broken", Counter)
    assert counter.ask(Counter.add) == 1
    with Stall(monkeypatch, "succeeded") as stall:
        counter.tell(Counter.add)
        assert stall.has_begun.wait(TIMEOUT)
        cluster.ref.ask(request(BreakLock(PREFIX + "broken")))
        with worker.lock("broken", wait=5) as held:
            held.check()
    assert counter.ask(Counter.add) == 3
