"""A chord's callback runs once and with the right results, although its sender dies or its id is used again."""

from __future__ import annotations

import contextlib
import itertools
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import celery
import pytest
from celery import _state, chain, chord, group, signals
from celery.app.trace import trace_task
from celery.worker.request import Request

from coterie import NoQuorum, stores
from coterie.celery import chords
from coterie.celery.backend import Backend
from coterie.celery.channel import Channel
from tests.support.celery.world import Shop
from tests.support.waiting import TIMEOUT, eventually

_names = (f"shop{number}" for number in itertools.count())


class Solo:
    """An application whose messages the test runs itself, as a worker with `task_acks_late` would."""

    def __init__(self, monkeypatch, rpc=False):
        url = f"coterie:///{next(_names)}"
        self.app = celery.Celery(broker=url, backend="rpc://" if rpc else url, set_as_current=False)
        monkeypatch.setattr(_state, "default_app", self.app)  # as in a worker, or nested signatures would use Celery's default broker
        monkeypatch.setattr(_state._tls, "current_app", self.app)
        self.calls = []

        @self.app.task(name="step", shared=False)
        def step(value, tag):
            self.calls.append(tag)
            return value

        self.step = step.s

    def run_next(self):
        """Run a message, and return whether there was one. It returns to the queue if the task exits."""
        with self.app.connection() as connection:
            if (message := connection.default_channel.basic_get("celery")) is None:
                return False
            args, kwargs, embedded = message.payload
            request = message.headers | embedded | {"delivery_info": message.delivery_info}
            with contextlib.suppress(SystemExit):
                trace_task(self.app.tasks["step"], request["id"], args, kwargs, request, app=self.app)
                message.ack()
            return True

    def run_all(self):
        while self.run_next():
            pass


@contextlib.contextmanager
def after_sending(tag, action):
    """Call `action` once, when the step with this tag is published."""
    actions = [action]

    def published(body, **_):
        if body[0][-1] == tag and actions:
            actions.pop()()

    signals.after_task_publish.connect(published, weak=False)  # after a weak receiver has died, Celery 5.4 may overlook later ones
    try:
        yield
    finally:
        signals.after_task_publish.disconnect(published)
    assert not actions


CALLBACKS = {
    "chain of a chord": lambda s: chain(chord([s("a"), s("b")], s("c")), s("d")),
    "group with a chord": lambda s: group(chord([s("a"), s("b")], s("c")), s("d")),
    "chord with a chord": lambda s: chord([chord([s("a"), s("b")], s("c"))], s("d")),
}


@pytest.mark.parametrize("rpc", [False, True])
@pytest.mark.parametrize("last_sent", "ab")
@pytest.mark.parametrize("callback", CALLBACKS)
def test_each_step_of_a_callback_runs_once_if_its_sender_dies_halfway(cluster, monkeypatch, callback, last_sent, rpc):
    solo = Solo(monkeypatch, rpc)
    chord([solo.step(1, "header")], CALLBACKS[callback](solo.step)).delay()
    with after_sending(last_sent, sys.exit):
        solo.run_all()
    assert sorted(solo.calls) == ["a", "b", "c", "d", "header", "header"]
    assert not chords.open_chords(solo.app.backend)


@pytest.mark.parametrize("callback", CALLBACKS)
def test_each_step_of_a_callback_runs_once_if_an_outage_interrupts_its_sender(cluster, monkeypatch, callback):
    def publish_until_b(channel, message, **options):
        if message["headers"]["argsrepr"].endswith("'b')") and not reported:
            raise NoQuorum("the cluster is away")
        publish(channel, message, **options)

    def report(*_):
        reported.append(True)
        raise NoQuorum("the cluster is still away")

    solo, publish, reported = Solo(monkeypatch), Channel.basic_publish, []
    solo.app.conf.task_publish_retry = False
    chord([solo.step(1, "header")], CALLBACKS[callback](solo.step)).delay()
    monkeypatch.setattr(Channel, "basic_publish", publish_until_b)
    monkeypatch.setattr(Backend, "chord_error_from_stack", report)
    solo.run_all()
    assert reported == [True]
    assert sorted(solo.calls) == ["a", "b", "c", "d", "header"]
    assert not chords.open_chords(solo.app.backend)


def test_the_slow_sender_of_a_callback_does_not_close_the_next_chord_with_its_id(cluster, monkeypatch):
    solo = Solo(monkeypatch)
    claim, sent, begun = stores.Group.claim, threading.Event(), threading.Event()
    chord([solo.step(1, "header")], solo.step("first")).set(task_id="report").delay()
    with ThreadPoolExecutor() as threads, after_sending("first", lambda: (sent.set(), begun.wait(TIMEOUT))):
        sender = threads.submit(solo.run_next)
        assert sent.wait(TIMEOUT)
        solo.run_all()
        assert solo.calls == ["header", "first"]
        monkeypatch.setattr(stores.Group, "claim", lambda self: begun.set() or claim(self))  # the new chord may wait for the sender
        chord([solo.step(2, "header")], solo.step("second")).set(task_id="report").delay()
        begun.set()
        sender.result(TIMEOUT)
    solo.run_all()
    assert solo.calls == ["header", "first", "header", "second"]


@pytest.mark.parametrize(
    ("canvas", "expected"),
    [
        (lambda s, number: s(number, "a") | s("b") | s("c"), [1, 2]),
        (lambda s, number: chord([s(number, "a")], s("b")), [[1], [2]]),
        (lambda s, number: chord([s(number, "a")], s("b") | s("c")), [[1], [2]]),
        (lambda s, number: chain(s(number, "a"), chord([s("b"), s("c")], s("d"))), [[1, 1], [2, 2]]),
        (lambda s, number: chain(group(s(number, "a"), s(number, "b")), s("c"), s("d")), [[1, 1], [2, 2]]),
    ],
)
def test_rpc_gives_a_reused_id_the_new_result_of_its_last_step(cluster, monkeypatch, canvas, expected):
    solo = Solo(monkeypatch, rpc=True)
    for number, value in enumerate(expected, 1):
        result = canvas(solo.step, number).apply_async(task_id="report")
        assert result.state == "PENDING"
        solo.run_all()
        assert result.get(timeout=TIMEOUT) == value


DYING_CHILD = """
import os
from celery import signals

@signals.before_task_publish.connect
def die_once(**_):
    if not os.path.exists("died"):
        open("died", "w").close()
        os._exit(1)
"""


def test_the_worker_sends_a_callback_if_its_child_dies_after_it_has_stored_its_success(cluster, tmp_path):
    (tmp_path / "dying.py").write_text(DYING_CHILD)
    with contextlib.closing(Shop(cluster, tmp_path, "prefork")) as shop:
        shop.app.conf.result_backend = shop.env["CELERY_RESULT_BACKEND"] = "coterie:///prefork"
        shop.env["PYTHONPATH"] += f":{tmp_path}"
        shop.worker("-c", "1", "-I", "dying")
        chord([shop.tasks["measure"].s("four")], shop.tasks["note"].s()).delay()
        shop.await_note([4])
        assert (tmp_path / "died").exists()
        eventually(lambda: not chords.open_chords(shop.app.backend))


def test_the_request_of_a_chords_task_is_freed_without_the_collector(cluster, monkeypatch):
    solo = Solo(monkeypatch)
    chord([solo.step(1, "header")], solo.step("callback")).delay()
    with solo.app.connection() as connection:
        request = Request(connection.default_channel.basic_get("celery", no_ack=True), app=solo.app)
    signals.task_received.send(sender=None, request=request)
    freed = weakref.ref(request)
    del request
    assert freed() is None
