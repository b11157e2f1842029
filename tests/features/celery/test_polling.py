"""`basic_get` returns None only if the queue has no message for it, however slow the process is."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import kombu.simple
import pytest
from kombu import Connection

from coterie import InvalidRequest
from coterie.state import messages
from coterie.state.tasks.commands import ChangeTasks
from coterie.taskqueue.tasks.queues import receiver
from tests.support.waiting import TIMEOUT

LAG = 0.3  # seconds


@pytest.fixture(params=["late deliveries", "late endings"])
def channel(request, cluster, monkeypatch):
    """A channel in a process that falls behind."""
    deliver, settle = receiver._Watcher.ask_for, receiver.Receiver._settle
    if request.param == "late deliveries":
        monkeypatch.setattr(receiver._Watcher, "ask_for", lambda *args: threading.Timer(LAG, deliver, args).start())
    else:
        monkeypatch.setattr(receiver.Receiver, "_settle", lambda *args: (time.sleep(LAG), settle(*args)))
    with Connection("coterie://") as connection, contextlib.closing(connection.channel()) as channel:
        channel.queue_purge("polled")
        yield channel


def publish(channel, *payloads):
    for payload in payloads:
        kombu.Producer(channel).publish(payload, routing_key="polled")


def poll(channel, **options):
    message = channel.basic_get("polled", **options)
    return message and message.payload


def test_polling_gets_every_message_in_its_order(channel):
    publish(channel, "a", "b", "c")
    assert [poll(channel, no_ack=True) for _ in range(4)] == ["a", "b", "c", None]


def test_polling_finds_a_message_that_it_has_just_handed_back(channel):
    publish(channel, "a")
    channel.basic_get("polled").requeue()
    assert poll(channel) == "a"
    channel.basic_recover(requeue=True)
    assert poll(channel) == "a"
    assert poll(channel) is None
    channel.basic_recover(requeue=True)


def test_a_held_message_of_another_queue_keeps_the_order(channel):
    kombu.Producer(channel).publish("x", routing_key="other")
    held = channel.basic_get("other")
    publish(channel, "a", "b", "c")
    assert [poll(channel, no_ack=True) for _ in range(4)] == ["a", "b", "c", None]
    held.ack()


def test_two_channels_hold_messages_of_one_queue(channel):
    publish(channel, "a", "b", "c")
    assert poll(channel) == "a"
    with Connection("coterie://") as other:
        assert [poll(other.default_channel) for _ in range(3)] == ["b", "c", None]
    channel.basic_recover(requeue=True)


def test_polling_finds_what_a_consumer_of_its_channel_has_prefetched(channel):
    publish(channel, "a", "b", "c")
    queue, beside = kombu.simple.SimpleQueue(channel, "polled"), kombu.simple.SimpleQueue(channel, "beside")
    beside.put("x")
    beside.get(timeout=TIMEOUT).ack()
    messages = [queue.get(timeout=TIMEOUT)]
    beside.put("y")
    messages += [queue.get_nowait() for _ in range(2)]
    assert [message.payload for message in messages] == ["a", "b", "c"]
    assert poll(channel) is None
    for message in (*messages, beside.get_nowait()):
        message.ack()


def test_polling_finds_what_a_cancelled_consumer_hands_back(channel):
    publish(channel, "a", "b")
    with kombu.simple.SimpleQueue(channel, "polled") as queue:
        queue.get(timeout=TIMEOUT).ack()
    assert [poll(channel, no_ack=True) for _ in range(2)] == ["b", None]


def test_polling_passes_a_message_that_is_not_of_celery(channel):
    channel.stored_queue("polled").put(b"junk")
    publish(channel, "a")
    assert poll(channel, no_ack=True) == "a"


def test_a_consumer_gets_messages_while_an_earlier_one_still_holds_some(cluster):
    for data in (b"a", b"b"):
        cluster.queue("handed").put(data)
    with cluster.consumer(prefetch=1) as earlier, cluster.consumer(prefetch=1) as later:
        earlier.add("handed")
        assert earlier.get(TIMEOUT).data == b"a"
        earlier.remove("handed")
        later.add("handed")
        assert later.get(TIMEOUT).data == b"b"


@pytest.mark.parametrize("shared", [True, False])
def test_threads_poll_side_by_side(cluster, shared):
    """They share either the consumer or the queue, and hold all their messages."""
    queues = [cluster.queue(f"thread{number}" if shared else "threads") for number in range(3)]
    for queue in queues * 10:
        queue.put(queue.name.encode())
    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as threads:
        consumers = [stack.enter_context(cluster.consumer()) for _ in queues]
        fetchers = [consumers[0] if shared else consumer for consumer in consumers]
        found = threads.map(lambda consumer, queue: [consumer.fetch(queue).data.decode() for _ in range(10)], fetchers, queues)
        assert list(found) == [[queue.name] * 10 for queue in queues]


CHILD = """
import multiprocessing, time
from coterie import Cluster
from coterie.taskqueue.tasks.queues.receiver import Receiver

def take():
    settle = Receiver._settle
    Receiver._settle = lambda *args: (time.sleep(0.3), settle(*args))
    cluster = Cluster.from_env().start()
    cluster.consumer().fetch(cluster.queue("child")).ack()

child = multiprocessing.get_context("fork").Process(target=take)
child.start()
child.join()
assert child.exitcode == 0
"""


def test_a_child_of_multiprocessing_sends_its_last_acknowledgement(cluster):
    cluster.queue("child").put(b"x")
    env = os.environ | {"COTERIE_DATA": str(cluster.config.data_dir), "COTERIE_WORKER": "false"}
    subprocess.run([sys.executable, "-c", CHILD], env=env, check=True, timeout=TIMEOUT)
    assert cluster.queue("child").length("waiting", "running") == 0


def test_a_paused_queue_gives_nothing(cluster):
    queue = cluster.queue("paused")
    queue.put(b"x")
    with cluster.consumer() as consumer:
        cluster.ref.ask(messages.request(ChangeTasks("pause", name="paused")))
        assert consumer.fetch(queue) is None
        cluster.ref.ask(messages.request(ChangeTasks("resume", name="paused")))
        assert consumer.fetch(queue).data == b"x"


def test_a_wrong_call_is_refused(cluster):
    with cluster.consumer() as consumer:
        with pytest.raises(InvalidRequest, match=r"give the result of cluster\.queue"):
            consumer.fetch("empty")
        consumer.add("subscribed")
        with pytest.raises(InvalidRequest, match="use another consumer"):
            consumer.fetch(cluster.queue("empty"))
        consumer.remove("subscribed")
    with pytest.raises(InvalidRequest, match="the consumer is closed"):
        consumer.fetch(cluster.queue("empty"))
