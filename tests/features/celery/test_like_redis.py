"""The backend's methods and the broker's client answer as they do on a real Redis."""

import inspect
import itertools
import json
import uuid
from datetime import timedelta

import pytest
from celery import Celery
from celery.app.task import Context

from coterie import InvalidRequest
from tests.support.waiting import eventually


@pytest.fixture
def apps(cluster, server):
    """One application on coterie, and one on Redis."""
    urls = f"coterie:///{uuid.uuid4().hex}", server.url
    both = [Celery(broker=url, backend=url, set_as_current=False, fixups=[]) for url in urls]
    yield both
    both[1].backend.result_consumer.stop()
    both[1].backend.result_consumer.cancel_for = lambda task_id: None  # a result may be collected after the server has ended
    for app in both:
        app.close()


def calls(app):
    """Yield the name of a method of the backend, and its arguments."""
    backend = app.backend
    done = app.AsyncResult("done")
    group = app.GroupResult("group", [done])
    error = ZeroDivisionError("of a task")
    for name in ("get_key_for_task", "get_key_for_group", "get_key_for_chord"):
        yield from ((name, "é"), (name, b"a", ".b"), (name, ""))
    yield from (("set", "text", "é"), ("set", b"bytes", b"\xff"), ("set", "number", 7), ("set", "empty", ""))
    yield from (("get", b"text"), ("get", "absent"), ("mget", []), ("mget", "text"))
    yield "mget", iter(["number", "absent", b"bytes", "number", "empty"])
    yield from (("delete", b"text"), ("delete", "text"), ("get", "text"), ("ensure", backend.get, ["number"]))
    yield from (("mark_as_started", "started"), ("mark_as_done", "done", [1]), ("mark_as_failure", "failed", error))
    yield from (("mark_as_retry", "again", error), ("mark_as_revoked", "revoked"), ("store_result", "done", 2, "STARTED"))
    for task in ("started", "done", "failed", "again", "revoked", "absent"):
        for name in ("get_state", "get_status", "get_result", "get_traceback", "get_children", "get_task_meta", "task_result_exists"):
            yield name, task
    yield from (("get_many", ["done"]), ("wait_for", "done"), ("wait_for_pending", done), ("iter_native", group))
    yield from (("save_group", "group", group), ("restore_group", "group"), ("get_group_meta", "group"), ("reload_group_result", "group"))
    yield from (("delete_group", "group"), ("restore_group", "group"), ("reload_task_result", "done"), ("is_cached", "done"))
    yield from (("add_pending_result", done), ("add_pending_results", [done]), ("remove_pending_result", done))
    yield from (("on_task_call", None, "done"), ("on_result_fulfilled", done), ("on_connection_error", 1, error, iter([2]), 0))
    yield from (("apply_chord", ("header", [done]), None), ("set_chord_size", "header", 2), ("add_to_chord", "header", done))
    yield "on_chord_part_return", Context(id="done", group="header", group_index=0), "SUCCESS", 1
    yield from (("cleanup",), ("process_cleanup",), ("ensure_chords_allowed",), ("exception_safe_to_retry", error))
    key = backend.get_key_for_task("done")
    yield from (("incr", "number"), ("incr", b"new"), ("incr", "new"), ("mget", ["number", "new"]))
    yield from (("expire", "absent", 60), ("expire", key, timedelta(days=99_999)), ("expire", key, "60"), ("get_result", "done"))
    yield from (("expire", "new", 0), ("expire", "new", -1), ("get", "new"))
    yield from (("set", key, "other"), ("get", key), ("forget", "done"), ("get_state", "done"))


def comparable(value):
    if isinstance(value, dict):
        return {key: type(each) if key == "date_done" else comparable(each) for key, each in value.items()}
    if isinstance(value, list | tuple) or inspect.isgenerator(value):
        return type(value), [comparable(each) for each in value]
    return repr(value)


def answer(backend, name, *arguments):
    try:
        return comparable(getattr(backend, name)(*arguments))
    except ValueError as error:
        return repr(error)


@pytest.mark.parametrize("options", [{}, {"global_keyprefix": "shop"}])
def test_the_methods_of_the_backend_return_the_same(apps, options):
    for app in apps:
        app.conf.result_backend_transport_options = options
    ours, theirs = (app.backend for app in apps)
    methods = {name for name, _ in inspect.getmembers(type(theirs), inspect.isfunction) if not name.startswith("_")}
    assert methods - set(dir(ours)) == set()
    for here, there in zip(*map(calls, apps), strict=True):
        if here[0] in methods:  # earlier versions of Celery lack some
            assert answer(ours, *here) == answer(theirs, *there), here
    with pytest.raises(AttributeError, match="no client of Redis; use its own get"):
        ours.client.keys()


def test_one_result_can_expire_before_the_others(apps):
    backend = apps[0].backend
    for task in ("brief", "usual"):
        backend.mark_as_done(task, 1)
    assert backend.expire(backend.get_key_for_task("brief"), timedelta(milliseconds=50))
    eventually(lambda: backend.get_state("brief") == "PENDING")
    assert backend.get_state("usual") == "SUCCESS"


def opened(raw):
    if raw is None:
        return None
    message = json.loads(raw.decode())
    uuid.UUID(message["properties"].pop("delivery_tag"))
    return message


def test_the_client_shows_the_same_messages_for_each_index(apps):
    for app in apps:
        for number, options in enumerate([{}, {"serializer": "pickle"}, {"compression": "zlib"}]):
            app.send_task("work", ["é" * 3000 * number], task_id=f"t{number}", reply_to="me", queue="mail", ignore_result=True, **options)
    with apps[0].connection() as here, apps[1].connection() as there:
        ours, theirs = here.default_channel.client, there.default_channel.client
        indexes = [*range(-4, 4), "1", 2**63 - 1]
        for name in ("mail", b"mail", "absent", "mail\x06\x163"):
            assert ours.llen(name) == theirs.llen(name)
            assert [opened(ours.lindex(name, each)) for each in indexes] == [opened(theirs.lindex(name, each)) for each in indexes]
        for ends in itertools.product(indexes, repeat=2):
            assert [*map(opened, ours.lrange("mail", *ends))] == [*map(opened, theirs.lrange("mail", *ends))], ends


def test_a_long_read_has_the_waiting_messages_of_all_priorities_by_age(cluster):
    queue = cluster.queue("scans")
    sent = [b"%4000d" % number for number in range(1000)]
    queue.put(b"taken", priority=9)
    with cluster.batch():
        for number, data in enumerate(sent):
            queue.put(data, priority=number % 3)
    with cluster.consumer() as consumer:
        assert consumer.fetch(queue).data == b"taken"
        for start, stop in [(None, None), (1, None), (300, 690), (310, -300), (500, 501), (-1, None), (600, 400)]:
            assert queue.peek(start, stop) == sent[start:stop]


def test_the_client_explains_what_it_refuses(apps, caplog):
    with apps[0].connection() as connection:
        client = connection.default_channel.client
        with pytest.raises(AttributeError, match="only llen, lindex and lrange, and no 'lrem'"):
            client.lrem("mail", 1, b"")
        assert "no 'lrem'" in caplog.text
        for index in (1.5, "last", None, 2**70):
            with pytest.raises(InvalidRequest, match="must be a whole number"):
                client.lindex("mail", index)
