"""Queues of plain messages, on which the broker builds."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from coterie import InvalidRequest
from coterie.testing import LocalCluster
from tests.support.waiting import TIMEOUT, eventually


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(1) as local:
        yield local["n1"]


def test_one_prefetch_limit_covers_all_queues_and_can_change(cluster):
    first, second = cluster.queue("first"), cluster.queue("second")
    for queue in (first, second) * 3:
        queue.put(b"x")
    with cluster.consumer(prefetch=2) as consumer:
        consumer.add("first")
        consumer.add("second")
        held = [consumer.get(TIMEOUT) for _ in range(2)]
        assert first.length() + second.length() == 4
        consumer.prefetch = 3
        held.append(consumer.get(TIMEOUT))
        assert first.length() + second.length() == 3
        consumer.prefetch = 0
        for message in held:
            message.ack()
    assert first.length() + second.length() == 3
    assert first.length("running") + second.length("running") == 0


def test_only_messages_that_were_read_come_back_as_redelivered(cluster):
    queue = cluster.queue("returns")
    for data in (b"read", b"unread"):
        queue.put(data)
    with cluster.consumer(prefetch=2) as consumer:
        consumer.add("returns")
        assert consumer.get(TIMEOUT).data == b"read"
    assert list(consumer) == []
    with cluster.consumer(prefetch=2) as consumer:
        consumer.add("returns")
        assert {(message := consumer.get(TIMEOUT)).data: message.redelivered for _ in range(2)} == {b"read": True, b"unread": False}


def test_a_message_is_confirmed_only_while_its_consumer_holds_it(cluster):
    for _ in range(2):
        cluster.queue("confirmed").put(b"x")
    with cluster.consumer(prefetch=2) as consumer:
        consumer.add("confirmed")
        first, second = consumer.get(TIMEOUT), consumer.get(TIMEOUT)
        assert first.confirm(TIMEOUT)
        assert second.confirm(0), "the first answer covers later messages"
    assert not second.confirm(TIMEOUT)


def test_an_id_enqueues_once_even_after_the_acknowledgement(cluster):
    queue = cluster.queue("once")
    queue.put(b"x", id="order-7")
    with cluster.consumer() as consumer:
        consumer.add("once")
        consumer.get(TIMEOUT).ack()
    queue.put(b"x", id="order-7")
    assert queue.length() == 0


def test_two_consumers_of_one_process_share_a_queue_beside_its_tasks(cluster):
    double = cluster.task(name="double")(lambda number: 2 * number)
    queue = cluster.queue("shared")
    with cluster.consumer() as one, cluster.consumer() as other:
        one.add("shared")
        other.add("shared")
        for data in (b"a", b"b", b"c"):
            queue.put(data)
        assert {one.get(TIMEOUT).data, other.get(TIMEOUT).data} == {b"a", b"b"}
        assert double.enqueue(21).result(TIMEOUT) == 42
        assert (queue.length(), queue.length("running")) == (1, 2)


def test_a_consumer_without_a_limit_gets_a_whole_backlog(cluster):
    queue = cluster.queue("backlog")
    with cluster.batch():
        for number in range(2100):
            queue.put(b"%d" % number)
    with cluster.consumer(prefetch=None) as consumer:
        consumer.add("backlog")
        assert [int(consumer.get(TIMEOUT).data) for _ in range(2100)] == list(range(2100))
    assert queue.purge() == 2100


def test_a_rejected_message_is_kept_and_noticed(cluster):
    queue = cluster.queue("strict")
    queue.put(b"bad", run_after=datetime.now(UTC) + timedelta(days=1))
    assert (queue.length(), queue.hasten()) == (0, 1)
    with cluster.consumer() as consumer:
        consumer.add("strict", failures=True)
        consumer.get(TIMEOUT).reject("no use")
        notice = consumer.get(TIMEOUT)
        assert (notice.queue, notice.data, notice.failure) == ("strict", b"bad", "no use")
        notice.ack()
    eventually(lambda: queue.length("failed") == 1)


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda cluster: cluster.queue(""), "1 to 255 bytes"),
        (lambda cluster: cluster.queue("q").put("text"), "use bytes"),
        (lambda cluster: cluster.queue("q").put(b"", priority=101), "priority"),
        (lambda cluster: cluster.queue("q").put(b"", run_after=datetime(2030, 1, 1)), "with a time zone"),
        (lambda cluster: cluster.consumer(prefetch=-1), "prefetch=-1"),
        (lambda cluster: cluster.consumer(ttl="soon"), "ttl='soon'"),
    ],
)
def test_a_wrong_argument_is_refused(cluster, call, text):
    with pytest.raises(InvalidRequest, match=text):
        call(cluster)
