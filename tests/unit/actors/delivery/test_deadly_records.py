"""Only a record that was alone in a dying process may become a dead letter."""

import time
from collections import deque
from unittest.mock import Mock

import pykka
import pytest

from coterie.actors.buffer.messages import NewBatch
from coterie.actors.delivery import consumer as consumer_module
from coterie.actors.delivery.ack_sender import Acks
from coterie.actors.delivery.consumer import Consumer, DeliveryContext
from coterie.actors.delivery.settings import DeliverySettings
from coterie.actors.delivery.topic_queue import TopicQueue
from coterie.actors.handler_messages import Delivered
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.futures import succeeded

POISON = b"poison"


class Process:
    """Works on the oldest batch that it has got, and dies of `POISON`."""

    def __init__(self):
        self.calls = deque()
        self.has_died = False

    def is_alive(self):
        return not self.has_died

    def ask(self, message, block):
        answer = LightFuture()
        if self.has_died:
            answer.fail(pykka.ActorDeadError())
        else:
            self.calls.append((message, answer))
        return answer

    def die(self):
        self.has_died = True
        while self.calls:
            self.calls.popleft()[1].fail(pykka.ActorDeadError())

    def work(self, handled):
        # The poison overtakes all other records, which is the worst case for them.
        if any(POISON in message.records for message, _ in self.calls):
            self.die()
        elif self.calls:
            message, answer = self.calls.popleft()
            handled.extend(message.records)
            answer.set(Delivered(len(message.records)))


class Node:
    """The consumers of two functions, with a clock that moves only in `wait`."""

    def __init__(self, monkeypatch, attempts=2, strict=()):
        self.now = 1000.0
        monkeypatch.setattr(consumer_module, "time", Mock(monotonic=lambda: self.now, time=time.time))
        self.handled, self.letters, self.stored, self.inbox = [], [], {}, deque()
        actor = Mock(node="n1", when_done=lambda future, then, at_once=False: future.on_done(lambda: self.inbox.append((then, future))))
        settings = DeliverySettings(attempts=attempts)
        context = DeliveryContext(actor, Mock(), Mock(), Mock(), self._write_letter, settings)
        self.consumers = {name: Consumer(context, name, Acks(), ReplicationMetrics()) for name in ("resize", "index")}
        for name in strict:
            self.consumers[name].keeps_order = True
        monkeypatch.setattr(TopicQueue, "refill", lambda topic, *_: topic.refilled(self.stored[topic.topic]))
        self.restart()

    def _write_letter(self, publish):
        self.letters.append(publish.data)
        return succeeded(Mock(seq=len(self.letters)))

    def restart(self):
        self._read_inbox()
        self.process = Process()
        for name in self.consumers:
            self.register(name, self.process)

    def register(self, name, process):
        stopped = Mock(is_set=lambda: process.has_died)
        self.consumers[name].set_handler(Mock(process=process, ask=process.ask, is_alive=process.is_alive, actor_stopped=stopped))

    def publish(self, name, topic, *records):
        self.stored[topic] = NewBatch(topic, 1, 1, 0.0, list(records), 1)
        self.consumers[name].arrived(self.stored[topic])

    def wait(self, seconds=0.0):
        self._read_inbox()
        self.now += seconds
        for consumer in self.consumers.values():
            consumer.on_wake(self.now)
            consumer.flush()
        self._read_inbox()

    def _read_inbox(self):
        while self.inbox:
            then, future = self.inbox.popleft()
            then(future)

    def step(self):
        """Let the short pauses end together, and let the process handle one batch."""
        if self.process.has_died:
            self.restart()
        self.wait(0.0 if self.process.calls else 2.0)
        self.process.work(self.handled)
        self.wait()

    def kill(self, times):
        for _ in range(times):
            self.wait(2.0)
            self.process.die()
            self.restart()

    def in_process(self):
        return [record for message, _ in self.process.calls for record in message.records]


@pytest.mark.parametrize("attempts", [1, 2, 10])
@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("function", ["resize", "index"])
def test_only_the_deadly_record_becomes_a_letter(monkeypatch, function, is_first, attempts):
    node = Node(monkeypatch, attempts)
    batches = [("resize", "a", b"before", POISON, b"after"), (function, "b", b"other"), (function, "c", b"third")]
    for batch in batches if is_first else reversed(batches):
        node.publish(*batch)
    for _ in range(40):
        node.step()
    assert node.letters == [POISON]
    assert sorted(node.handled) == [b"after", b"before", b"other", b"third"]


def test_a_strict_deadly_record_costs_another_function_no_record(monkeypatch):
    node = Node(monkeypatch, strict=["resize"])
    node.publish("resize", "a", POISON)
    node.publish("index", "b", b"other")
    for _ in range(20):
        node.step()
    assert (node.letters, node.handled) == ([], [b"other"])


def test_the_deadly_record_is_found_while_other_records_keep_coming(monkeypatch):
    node = Node(monkeypatch)
    node.publish("resize", "a", POISON)
    for number in range(40):
        node.publish("index", f"b{number}", b"%d" % number)
        node.step()
    for _ in range(80):
        node.step()
    assert node.letters == [POISON]
    assert sorted(map(int, node.handled)) == list(range(40))


def test_shared_deaths_use_up_no_attempts(monkeypatch):
    node = Node(monkeypatch)
    node.publish("resize", "a", b"first")
    node.publish("resize", "b", b"second")
    node.kill(2)
    node.wait(2.0)
    node.process.calls.popleft()[1].set(Delivered(0, ConnectionError("the database is down")))
    for _ in range(4):
        node.step()
    assert (node.letters, sorted(node.handled)) == ([], [b"first", b"second"])


def test_a_slow_suspect_delays_others_only_briefly_and_then_has_no_blame(monkeypatch):
    node = Node(monkeypatch, attempts=1)
    node.publish("resize", "a", b"slow")
    node.kill(2)
    node.wait(2.0)
    node.publish("index", "b", POISON)
    node.wait(1.0)
    assert node.in_process() == [b"slow"]
    node.wait(4.0)
    assert node.in_process() == [b"slow", POISON]
    for _ in range(20):
        node.step()
    assert (node.letters, node.handled) == ([POISON], [b"slow"])


def test_a_suspect_delays_no_other_process(monkeypatch):
    node = Node(monkeypatch)
    node.publish("resize", "a", b"slow")
    node.kill(2)
    node.wait(2.0)
    node.register("index", other := Process())
    node.publish("index", "b", b"other")
    node.wait()
    other.work(node.handled)
    assert (node.in_process(), node.handled) == ([b"slow"], [b"other"])


def test_a_death_before_the_record_was_sent_does_not_count(monkeypatch):
    node = Node(monkeypatch, attempts=1)
    node.publish("resize", "a", b"first")
    for _ in range(6):
        node.process.die()
        node.wait(2.0)
        node.restart()
    node.step()
    assert (node.letters, node.handled) == ([], [b"first"])
