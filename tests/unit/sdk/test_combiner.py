"""The last thread that joins a request sends it."""

import queue
from concurrent.futures import ThreadPoolExecutor

import msgpack
import pytest

from coterie.actors.errors import NoQuorum
from coterie.actors.host_process.green import Bell
from coterie.actors.runtime import LightFuture
from coterie.sdk.link import batching
from coterie.state.codec import decode
from coterie.state.messages import AppliedBatch
from coterie.state.tasks.commands import Enqueue
from tests.support.waiting import eventually

FOR_EVER = 3600


class Node:
    """Keeps each request until the test answers it."""

    def __init__(self):
        self.requests = queue.SimpleQueue()

    def ask(self, message, block=True):
        answer = LightFuture()
        self.requests.put((message, block, answer))
        return answer.get() if block else answer

    def answer(self, error=None):
        """Answer each task of the next request with its id. Returns whether the sender has waited."""
        message, block, answer = self.requests.get(timeout=60)
        if error is not None:
            answer.fail(error)
        else:
            answer.set(AppliedBatch(1, [decode(*each).id.encode() for each in msgpack.unpackb(message.data)]))
        return block


def long_waits(monkeypatch, kind, method):
    """Return a list that gets each object on which a thread waits `FOR_EVER`."""
    original = getattr(kind, method)
    waits = []

    def wait(self, *given, **named):
        if FOR_EVER in (*given, *named.values()):
            waits.append(self)
        return original(self, *given, **named)

    monkeypatch.setattr(kind, method, wait)
    return waits


@pytest.fixture
def gathering(monkeypatch):
    """Yield a node, threads, a function that enqueues, and a task that waits for a second one."""
    monkeypatch.setattr(batching, "LINGER", FOR_EVER)
    monkeypatch.setattr(batching, "GATHER", FOR_EVER)
    # Until a thread has begun its wait, it may still decide to send the tasks itself.
    lingering = long_waits(monkeypatch, LightFuture, "get")
    gathers = long_waits(monkeypatch, Bell, "wait")
    node = Node()
    combiner = batching.Combiner(lambda: node)

    def enqueue(task_id):
        return combiner.apply(Enqueue(task_id, "mail", b""))

    with ThreadPoolExecutor(4) as pool:
        earlier = [pool.submit(enqueue, "a")]
        eventually(lambda: not node.requests.empty(), "the first task is sent")
        earlier += [pool.submit(enqueue, each) for each in "bc"]
        eventually(lambda: len(lingering) == 2, "two tasks wait")
        assert [node.answer(), node.answer()] == [True, False]
        assert [each.result(60) for each in earlier] == [b"a", b"b", b"c"]
        first = pool.submit(enqueue, "first")
        eventually(lambda: gathers, "the first thread waits for the other")
        yield node, pool, enqueue, first


def test_the_last_thread_reads_the_answer_for_all(gathering):
    node, pool, enqueue, first = gathering
    last = pool.submit(enqueue, "last")
    assert node.answer() is True
    assert (first.result(60), last.result(60)) == (b"first", b"last")


def test_all_threads_get_its_error(gathering):
    node, pool, enqueue, first = gathering
    last = pool.submit(enqueue, "last")
    error = NoQuorum("no leader")
    node.answer(error)
    assert (first.result(60), last.result(60)) == (error, error)


def test_the_main_thread_leaves_the_answer_to_another_since_a_signal_may_interrupt_it(gathering):
    node, pool, enqueue, first = gathering
    has_waited = pool.submit(node.answer)
    assert (enqueue("last"), first.result(60), has_waited.result(60)) == (b"last", b"first", False)
