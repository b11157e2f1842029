"""Celery's result backend. The tests take the place of workers, and the broker is in memory."""

import itertools
import pickle
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from celery import VERSION, Celery, chord, group
from celery.app.task import Context
from celery.exceptions import ChordError, ImproperlyConfigured
from celery.exceptions import TimeoutError as ResultTimeout
from click.testing import CliRunner
from kombu.exceptions import EncodeError

from coterie import NoQuorum, stores
from coterie.celery import chords, process
from coterie.entry_points import celery_command as command
from coterie.testing import LocalCluster
from tests.support.waiting import TIMEOUT, eventually

_names = (f"results{number}" for number in itertools.count())


@pytest.fixture(scope="module", autouse=True)
def node():
    with LocalCluster(1) as local:
        process.use(local["n1"])
        yield local["n1"]
        process.use(None)


def create(settings=None, **options):
    """Return an application whose `sent` has the request of each message that it sends."""
    app = Celery(broker="memory://", backend=f"coterie:///{next(_names)}", set_as_current=False)
    app.conf.update(settings or {}, result_backend_transport_options=options)
    app.sent = []

    def send(producer, name, message, **_):
        args, _, embedded = message.body
        app.sent.append(Context({**message.headers, **embedded, "args": args}))

    def step(*args): ...

    app.amqp.send_task_message = send
    app.step = app.task(step, name="step", shared=False)
    return app


@pytest.fixture
def app():
    return create()


def finish(app, request, value):
    app.backend.mark_as_done(request.id, value, request)


def test_get_reports_each_state_and_a_success_stays(app):
    result, seen = app.step.delay(), []
    assert result.state == "PENDING"
    with pytest.raises(ResultTimeout):
        result.get(timeout=0.01)
    for done in range(3):
        app.backend.store_result(result.id, {"done": done}, "PROGRESS")
    assert (result.state, result.info) == ("PROGRESS", {"done": 2})
    finish(app, app.sent[0], "text")
    app.backend.mark_as_failure(result.id, ValueError("of a second run"))
    assert result.get(timeout=TIMEOUT, on_message=lambda meta: seen.append(meta["result"])) == "text"
    assert seen == [{"done": 0}, {"done": 1}, {"done": 2}, "text"]
    assert app.AsyncResult(result.id).get(timeout=0) == "text"
    result.forget()
    assert result.state == "PENDING"


def test_threads_wake_at_their_results_without_asking_again(app):
    results = [app.step.delay() for _ in range(8)]
    with ThreadPoolExecutor(8) as threads:
        waited = [threads.submit(each.get, timeout=10 * TIMEOUT, interval=10 * TIMEOUT, propagate=False) for each in results]
        for number, request in enumerate(app.sent[:7]):
            finish(app, request, number)
        assert [each.result(TIMEOUT) for each in waited[:7]] == list(range(7))
        app.backend.mark_as_failure(results[7].id, KeyError("missing"))
        assert repr(waited[7].result(TIMEOUT)) == "KeyError('missing')"


def test_a_group_is_saved_and_joined_in_its_order(app, monkeypatch):
    monkeypatch.setattr(stores, "KEYS_AT_ONCE", 8)
    sent = group(app.step.s() for _ in range(20))()
    sent.save()
    with ThreadPoolExecutor(1) as threads:
        joined = threads.submit(app.GroupResult.restore(sent.id, app=app).get, timeout=TIMEOUT)
        for request in reversed(app.sent):
            finish(app, request, request.group_index)
        assert joined.result() == list(range(20))


@pytest.mark.smoke
def test_a_chord_sends_its_callback_once_although_each_task_runs_twice(app):
    chord(app.step.s() for _ in range(6))(app.step.s())
    header = app.sent[::-1]
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda request: finish(app, request, request.group_index), [each for each in header for _ in range(2)]))
    finish(app, header[0], "late")
    assert [list(request.args) for request in app.sent[6:]] == [[[0, 1, 2, 3, 4, 5]]]


def test_a_chord_with_the_id_of_an_abandoned_one_gets_only_its_own_results(app):
    chord([app.step.s(), app.step.s()], app.step.s()).set(task_id="nightly").delay()
    finish(app, app.sent[0], "old")
    chord([app.step.s(), app.step.s()], app.step.s()).set(task_id="nightly").delay()
    finish(app, app.sent[2], "first")
    finish(app, app.sent[3], "second")
    assert [list(request.args) for request in app.sent[4:]] == [[["first", "second"]]]


def test_a_repeated_task_that_extends_a_finished_chord_does_not_open_it(app):
    chord([app.step.s()])(app.step.s())
    request = app.sent[0]
    finish(app, request, 1)
    app.backend.set_chord_size(request.group, 1)
    app.backend.add_to_chord(request.group, app.AsyncResult("added"))
    finish(app, request, 1)
    assert len(app.sent) == 2
    assert chords.open_chords(app.backend) == {}


def test_the_next_worker_sends_the_callback_if_the_last_one_dies_first(app):
    chord([app.step.s()])(app.step.s())
    send, app.amqp.send_task_message = app.amqp.send_task_message, lambda *_, **__: sys.exit()
    with pytest.raises(SystemExit):
        finish(app, app.sent[0], 1)
    app.amqp.send_task_message = send
    finish(app, app.sent[0], 2)
    assert [list(request.args) for request in app.sent[1:]] == [[[1]]]


def test_a_callback_that_is_a_chord_keeps_its_parts_when_it_is_sent_again(monkeypatch):
    app = create({"result_expires": 0.2})
    second = chord([app.step.si(), app.step.si()], app.step.s())
    second.freeze()
    chord([app.step.s()], second).delay()
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(stores.Group, "close", lambda _: sys.exit())
        finish(app, app.sent[0], 0)
    finish(app, app.sent[1], 1)
    eventually(lambda: app.AsyncResult(app.sent[1].id).state == "PENDING")
    finish(app, app.sent[0], 0)
    del app.sent[3:]  # our broker ignores the repeated messages
    finish(app, app.sent[2], 2)
    assert [list(request.args) for request in app.sent[3:]] == [[[1, 2]]]


def test_an_outage_that_stops_both_the_callback_and_its_error_does_not_close_the_chord(app, monkeypatch):
    chord([app.step.s()])(app.step.s())

    def unavailable(*_, **__):
        raise NoQuorum("no leader")

    def last_failure(*_):
        monkeypatch.undo()
        unavailable()

    monkeypatch.setattr(app.amqp, "send_task_message", unavailable)
    monkeypatch.setattr(app.backend, "chord_error_from_stack", last_failure)
    app.backend.retry_policy["interval_start"] = 0
    finish(app, app.sent[0], 1)
    assert [list(request.args) for request in app.sent[1:]] == [[[1]]]


def test_a_failure_in_the_header_fails_the_callback(app):
    result = chord([app.step.s(), app.step.s()])(app.step.s())
    with ThreadPoolExecutor(1) as threads:
        waited = threads.submit(result.get, timeout=TIMEOUT)
        app.backend.mark_as_failure(app.sent[0].id, KeyError("missing"), request=app.sent[0])
        assert repr(waited.exception()) == "KeyError('missing')"
    finish(app, app.sent[1], 1)
    with pytest.raises(ChordError, match=f"Dependency {app.sent[0].id} raised KeyError"):
        result.get(timeout=TIMEOUT, follow_parents=False)
    assert len(app.sent) == 2


def test_a_header_from_a_generator_is_sent_while_it_is_read(app):
    def header():
        yield from (app.step.s() for _ in range(4))
        assert app.sent
        yield app.step.s()

    chord(header())(app.step.s())
    for request in app.sent[:5]:
        finish(app, request, request.group_index)
    assert list(app.sent[5].args) == [[0, 1, 2, 3, 4]]


def test_a_task_of_a_chord_costs_the_same_however_large_the_header_is(app, monkeypatch):
    decoded = []
    chord([app.step.s() for _ in range(30)])(app.step.s())
    monkeypatch.setattr(app.backend, "decode", lambda data, decode=app.backend.decode: decoded.append(data) or decode(data))
    monkeypatch.setattr(stores.Store, "get_many", None)
    for request in app.sent[:30]:
        finish(app, request, 1)
    assert list(app.sent[30].args) == [[1] * 30]
    assert len(decoded) == 30


@pytest.mark.skipif(VERSION[:2] < (5, 5), reason="Celery 5.4 does not finish this chord on Redis either")
def test_a_full_budget_drops_old_results_but_none_that_a_chord_needs(node):
    app = create(budget="8KiB")
    chord([app.step.s(), app.step.s() | group(app.step.s(), app.step.s())])(app.step.s())
    first, second = app.sent
    finish(app, first, "first")
    for number in range(40):
        app.backend.mark_as_done(f"other {number}", "x" * 100)
    assert app.AsyncResult(first.id).state == "PENDING"
    assert app.AsyncResult("other 39").result == "x" * 100
    eventually(lambda: any("has reached its budget of 8,192 bytes" in text for text in node.status().warnings))
    app.signature(second.chain[-1]).apply_async()
    for request in app.sent[2:4]:
        finish(app, request, f"inner {request.group_index}")
    assert list(app.sent[4].args) == [["first", ["inner 0", "inner 1"]]]


def test_a_chord_that_exceeds_the_budget_fails_and_names_it():
    app = create(budget="8KiB")
    result = chord([app.step.s() for _ in range(4)])(app.step.s())
    for request in app.sent[:4]:
        finish(app, request, "x" * 3000)
    with pytest.raises(ChordError, match=r"raise the budget.*result_backend_transport_options"):
        result.get(timeout=TIMEOUT, follow_parents=False)


def test_abandoned_chords_get_a_warning_and_can_be_forgotten(node):
    def run(*arguments):
        return CliRunner().invoke(command.chords, arguments, obj=SimpleNamespace(app=app), catch_exceptions=False).output

    def warned():
        return any(f"groups of the store {app.backend.store().name!r} take" in text for text in node.status().warnings)

    app = create(budget="8KiB")
    header = chord([app.step.s() for _ in range(3)])(app.step.s()).parent
    for request in app.sent[:2]:
        finish(app, request, "x" * 2000)
    eventually(warned)
    assert run().startswith(f"{header.id!r}: 2 parts, 1 missing")
    assert "Invalid value for --forget-idle" in run("--forget-idle", "soon")
    assert run("--forget-idle", "1h") == ""
    assert run("--forget-idle", "0s") == f"{header.id!r}: forgotten\n"
    finish(app, app.sent[2], "late")
    assert (run(), len(app.sent)) == ("", 3)
    eventually(lambda: not warned())


def test_a_result_that_is_too_large_names_the_task_and_the_setting():
    app = create(max_size="2KiB")
    result = app.step.delay()
    with pytest.raises(EncodeError, match=rf"task step\[{result.id}\] has 3,\d+ bytes.*\['max_size'\] allows 2,048"):
        finish(app, app.sent[0], "x" * 3000)
    app.backend.mark_as_failure(result.id, ValueError("x" * 3000), request=app.sent[0])
    with pytest.raises(EncodeError, match="max_size"):
        result.get(timeout=TIMEOUT)


def test_results_expire_and_the_backend_survives_pickle():
    app = create({"result_expires": 0.2})
    began = time.monotonic()
    app.backend.mark_as_done("a", 1)
    copy = pickle.loads(pickle.dumps(app.backend))
    assert (copy.url, copy.expires) == (app.backend.url, 0.2)
    eventually(lambda: app.AsyncResult("a").state == "PENDING")
    assert time.monotonic() - began >= 0.2


@pytest.mark.parametrize(("options", "budget"), [({}, 512 << 20), ({"budget": "30GiB"}, 30 << 30)])
def test_the_budget_reaches_the_store(node, options, budget):
    backend = create(**options).backend
    backend.mark_as_done("id", 7)
    assert backend.get_result("id") == 7
    assert [each.budget for each in node.status().stores if each.name == backend.store().name] == [budget]


@pytest.mark.parametrize("options", [{"budget": "lots"}, {"budget": 1 << 50}, {"max_size": "17MiB"}])
def test_an_invalid_option_is_named(options):
    with pytest.raises(ImproperlyConfigured, match=next(iter(options))):
        _ = create(**options).backend


GREENLETS = """
from gevent import monkey
monkey.patch_all()
import gevent, gevent.event
from celery import Celery
from coterie.celery import process

with process.cluster():
    app = Celery(backend="coterie://")
    called = gevent.event.AsyncResult()
    app.AsyncResult("then").then(lambda result: called.set(result.result))
    waiting = [gevent.spawn(app.AsyncResult(f"t{number}").get) for number in range(20)]
    gevent.idle()
    for name in ["then", *(f"t{number}" for number in range(20))]:
        app.backend.mark_as_done(name, name)
    print(called.get(), sum(each.get() == f"t{number}" for number, each in enumerate(waiting)))
"""


def test_greenlets_wait_at_once_and_get_callbacks(tmp_path):
    ended = subprocess.run(
        [sys.executable, "-c", GREENLETS], cwd=tmp_path, capture_output=True, text=True, timeout=4 * TIMEOUT, check=False
    )
    assert ended.stdout == "then 20\n", ended.stderr


def test_the_default_budget_leaves_that_of_the_store(node):
    backend = create().backend
    name = backend.store().name
    node.store(name, bytes, budget="30GiB").put("first", b"")
    backend.mark_as_done("id", 7)
    assert [each.budget for each in node.status().stores if each.name == name] == [30 << 30]


def test_a_result_beyond_the_stored_budget_fails_its_task(node):
    backend = create().backend
    node.store(backend.store().name, bytes, budget="4KiB").put("first", b"")
    with pytest.raises(EncodeError, match="is 4096; raise the budget"):  # Celery stores a failure only for this error.
        backend.mark_as_done("id", "x" * 5000)
