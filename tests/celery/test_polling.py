"""`basic_get` returns None only if the queue has no message for it, however slow the process is."""

from __future__ import annotations

import contextlib
import threading
import time

import kombu.pools
import pytest
from kombu import Connection

from coterie import InvalidRequest
from coterie.actors.service.queues import receiver
from coterie.actors.state import messages
from coterie.actors.state.task_commands import ChangeTasks
from coterie.celery import process
from coterie.testing import LocalCluster

LAG = 0.3  # seconds


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(1) as local:
        process.use(local["n1"])
        yield local["n1"]
        process.use(None)
        kombu.pools.reset()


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


def test_a_paused_queue_gives_nothing(cluster):
    queue = cluster.queue("paused")
    queue.put(b"x")
    with cluster.consumer() as consumer:
        cluster.ref.ask(messages.request(ChangeTasks("pause", name="paused")))
        assert consumer.fetch(queue) is None
        cluster.ref.ask(messages.request(ChangeTasks("resume", name="paused")))
        assert consumer.fetch(queue).data == b"x"


def test_a_consumer_either_polls_or_subscribes(cluster):
    with cluster.consumer() as consumer:
        consumer.add("subscribed")
        with pytest.raises(InvalidRequest, match="use another consumer"):
            consumer.fetch(cluster.queue("other"))
