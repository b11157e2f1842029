"""Groups and batches share commits, and keep the promises of `delay`."""

import contextlib
import json

import kombu
import pytest
from celery import chord, group
from kombu.exceptions import OperationalError

from coterie import DiskFull, queues
from tests.support.celery import orders
from tests.support.celery.world import Orders, celery_cluster, paused
from tests.support.waiting import eventually


@pytest.fixture(scope="module")
def cluster(home):
    with celery_cluster(home, backlog_size="1MiB") as cluster:
        yield cluster


@pytest.fixture
def shop(cluster, home):
    with contextlib.closing(Orders(cluster, home, "groups")) as shop:
        shop.queue = cluster.queue("celery:groups/celery")
        shop.step = lambda number: shop.tasks["ship"].s(number, "", "")
        yield shop
        shop.queue.purge()
    kombu.pools.reset()


def stored(shop):
    """Take the messages that wait now, and return their first arguments."""
    count = shop.queue.length()
    with shop.cluster.consumer(prefetch=None) as consumer:
        consumer.add(shop.queue.name)
        messages = [consumer.get(30) for _ in range(count)]
        for each in messages:
            each.ack()
    return [json.loads(each.data.partition(b"\n")[2])[0][0] for each in messages]


@pytest.mark.parametrize("canvas", [lambda steps, _: group(steps), chord])
def test_tasks_wait_neither_for_commits_nor_for_their_generator_and_all_are_stored_in_order(shop, canvas):
    def steps():
        yield from map(shop.step, range(20))
        eventually(lambda: shop.queue.length() >= 10)  # Celery looks a few tasks ahead
        with paused(shop):
            yield from map(shop.step, range(20, 300))

    canvas(steps(), shop.step("last")).delay()
    assert stored(shop) == list(range(300))


def test_a_full_backlog_raises_and_a_retry_stores_each_task_once(shop):
    mail = shop.cluster.queue("celery:groups/mail")
    assert orders.fill(shop.app, 100_000) == 10
    for options in ({"retry": False}, {"retry_policy": {"max_retries": 1}}):
        with pytest.raises(OperationalError, match="backlog_size"):
            group(shop.step(0), shop.step("x" * 100_000)).apply_async(**options)
        assert stored(shop) == [0]
    group(map(shop.step, range(100, 200))).apply_async(retry_policy={"errback": lambda *_: mail.purge()})
    assert (stored(shop), mail.length()) == (list(range(100, 200)), 0)


def test_the_group_of_accepted_work_may_use_the_reserve_of_the_disk(shop, monkeypatch):
    ask = type(shop.cluster.ref).ask

    def with_full_disk(node, message, *more, **options):
        if not getattr(message, "continues", True):
            raise DiskFull("only the reserve is left")
        return ask(node, message, *more, **options)

    shop.step(0).delay()
    with monkeypatch.context() as patch:
        patch.setattr(type(shop.cluster.ref), "ask", with_full_disk)
        with queues.continuing():
            group(map(shop.step, range(1, 50))).apply_async(retry=False)
        with pytest.raises(OperationalError, match="reserve"):
            group(map(shop.step, range(50, 60))).apply_async(retry=False)
    assert stored(shop) == list(range(50))


def test_an_error_keeps_the_tasks_before_it_unless_a_batch_holds_them(shop):
    def send():
        group([*map(shop.step, range(30)), shop.step(object())]).delay()

    with pytest.raises(kombu.exceptions.EncodeError), shop.cluster.batch():
        send()
    assert stored(shop) == []
    with pytest.raises(kombu.exceptions.EncodeError):
        send()
    assert stored(shop) == list(range(30))


@pytest.mark.skipif(not hasattr(kombu.Producer, "batch"), reason="needs kombu 5.7")
def test_a_batch_of_a_producer_flushes_at_its_size_and_its_end_and_discards_after_an_error(shop):
    with shop.app.producer_or_acquire() as producer:
        assert producer.supports_batch_publish
        with producer.batch(max_size=3):
            for number in range(5):
                shop.step(number).apply_async(producer=producer)
            assert stored(shop) == [0, 1, 2]
        with pytest.raises(KeyError), producer.batch():
            shop.step(5).apply_async(producer=producer)
            raise KeyError
        with pytest.raises(kombu.exceptions.BatchPublishError, match="backlog_size"), producer.batch():
            shop.step("x" * 2_000_000).apply_async(producer=producer)
    assert stored(shop) == [3, 4]
