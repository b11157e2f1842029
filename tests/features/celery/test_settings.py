"""Values that work on Redis work here. Others get a message with their cause."""

import uuid
from datetime import UTC, datetime, timedelta

import pytest
from celery import Celery
from celery.app.task import Context
from celery.exceptions import ImproperlyConfigured
from kombu import Queue

from tests.support.waiting import TIMEOUT, eventually


@pytest.fixture
def create(cluster):
    url = f"coterie:///{uuid.uuid4()}"
    return lambda **settings: Celery(set_as_current=False, **{"broker_url": url, "result_backend": url} | settings)


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"broker_url": "coterie:///shop "}, "the name 'shop ' in the URL"),
        ({"result_backend": "coterie:/// blog"}, "the name ' blog' in the URL"),
        ({"result_backend": "coterie://shop"}, "three slashes"),
        ({"result_backend": "coterie://:sesame@localhost:6379/1"}, "COTERIE_HOSTS"),
        ({"result_backend": "coterie://?password=sesame"}, "put options into result_backend_transport_options"),
        ({"result_backend_transport_options": {"BUDGET": "1GiB"}}, "did you mean 'budget'?"),
        ({"broker_transport_options": {"maxsize": 1}}, "did you mean 'max_size'?"),
        ({"broker_transport_options": {"budget": 1}}, "ignores 'budget' in broker_transport_options"),
        ({"task_queue_max_priority": 10, "task_default_queue": "first"}, "priority_order"),
        ({"task_queues": [Queue("second", max_priority=5)], "task_default_queue": "second"}, "priority_order"),
    ],
)
def test_a_doubtful_setting_gets_one_warning(settings, text, create, caplog):
    for _ in range(2):
        app = create(**settings)
        app.send_task("work")
    assert caplog.text.count(text) == 1
    assert "sesame" not in caplog.text + app.backend.as_uri()


@pytest.mark.parametrize(("order", "first"), [("redis", 1), (" AMQP", 5)])
def test_a_chosen_order_of_priorities_gets_no_warning(order, first, create, caplog):
    app = create(task_queue_max_priority=7, broker_transport_options={"priority_order": order, "ttl": "1e12"})
    for priority in (3, 1, 5):
        app.send_task("work", [priority], priority=str(priority))
    with app.connection() as connection:
        assert connection.default_channel.basic_get("celery", no_ack=True).decode()[0] == [first]
    assert "priority_order" not in caplog.text


@pytest.mark.parametrize("expires", ["3600", " 3600\n", b"3600", "0", "", False, None, 10**12, timedelta(days=36500)])
def test_results_are_stored_with_each_time_that_redis_takes(expires, create):
    app = create()
    app.conf.update(result_expires=expires, result_failure_expires=expires, result_chord_expires=expires)
    app.backend.mark_as_done("good", 42)
    app.backend.mark_as_failure("bad", ValueError())
    app.backend.set_chord_size("chord", 2)
    assert (app.AsyncResult("good").get(timeout=10**12), app.AsyncResult("bad").state) == (42, "FAILURE")


@pytest.mark.parametrize("name", ["result_expires", "result_failure_expires", "result_chord_expires"])
@pytest.mark.parametrize("value", ["soon", -1])
def test_a_wrong_time_is_refused_in_the_caller(name, value, create):
    with pytest.raises(ImproperlyConfigured, match=f"{name} is {value!r}"):
        create(**{name: value}).send_task("work")


def test_a_task_may_be_due_in_the_far_future(create, cluster):
    app = create(broker_url="coterie:///far")
    app.send_task("work", eta=datetime(9999, 12, 31, tzinfo=UTC))
    app.send_task("work", countdown=10**10, expires=10**11)
    assert cluster.queue("celery:far/celery").length("delayed") == 2


def test_ids_may_be_uuids(create):
    app = create()
    ids = [uuid.uuid4() for _ in range(3)]
    header = uuid.uuid4()
    callback = app.signature("collect")
    app.backend.apply_chord((header, [app.GroupResult(uuid.uuid4(), [app.AsyncResult(each) for each in ids[:2]])]), callback)
    app.backend.set_chord_size(header, 1)
    app.backend.add_to_chord(header, app.AsyncResult(ids[1]))
    for number in range(2):
        app.backend.mark_as_done(ids[number], number, Context(id=ids[number], group=header, group_index=number, chord=callback))
    with app.connection() as connection:
        assert connection.default_channel.basic_get("celery", no_ack=True).decode()[0] == [[[0, 1]]]
    result = app.send_task("work", task_id=ids[2])
    app.backend.mark_as_done(ids[2], 2)
    assert result.get(TIMEOUT) == 2
    assert app.GroupResult(header, [app.AsyncResult(each) for each in ids]).get(TIMEOUT) == [0, 1, 2]


@pytest.mark.parametrize(
    ("sender", "worker", "served"), [("coterie:///0", "coterie://", "celery:mail"), ("coterie:// ", "coterie:///0", "celery:0/scans")]
)
def test_the_status_warns_if_only_one_side_has_database_0(sender, worker, served, create, cluster):
    with cluster.consumer() as consumer:
        consumer.add(served)
        create(broker_url=sender).send_task("work", queue=served.removeprefix("celery:").removeprefix("0/"))
        text = f"they were sent to {sender.strip()} while the workers use {worker},"
        eventually(lambda: any(text in each for each in cluster.status().warnings), "the warning")
