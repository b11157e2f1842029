"""The pauses of a record that keeps its place, and when publishers stop waiting for it."""

import time
from unittest.mock import Mock

import pytest

from coterie.actors.buffer.messages import NewBatch
from coterie.actors.delivery.ack_sender import Acks
from coterie.actors.delivery.consumer import Consumer, DeliveryContext
from coterie.actors.delivery.settings import DeliverySettings
from coterie.actors.handler_messages import Delivered
from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.actors.runtime import LightFuture


@pytest.fixture
def consumer():
    """A strict consumer with one record, on which its handler always fails."""

    def ask(message, block):
        answer = LightFuture()
        answer.set(Delivered(0, ConnectionError("the database is down")))
        return answer

    actor = Mock(node="n1", when_done=lambda future, then, at_once: then(future))
    context = DeliveryContext(actor, Mock(), Mock(), Mock(), Mock(), DeliverySettings())
    consumer = Consumer(context, "book", Acks(), ReplicationMetrics())
    consumer.keeps_order = True
    consumer.set_handler(Mock(ask=ask))
    consumer.arrived(NewBatch("orders", 1, 1, 0.0, [b"1"], 1))
    return consumer


def fail_once(consumer):
    """End the pause, and return the earliest and the latest length of the next one."""
    consumer.end_pauses(None)
    began = time.monotonic()
    consumer.flush()
    return consumer.next_time() - time.monotonic(), consumer.next_time() - began


def test_the_pause_doubles_up_to_30_seconds(consumer):
    for seconds in (1.5, 3, 6, 12, 24, 30, 30):
        least, most = fail_once(consumer)
        assert least <= seconds <= most


def test_publishers_wait_for_a_record_until_its_third_failure(consumer):
    for stuck in ([], [], ["orders"], ["orders"]):
        fail_once(consumer)
        assert [trouble.topic for trouble in consumer.stuck()] == stuck
