"""An outage costs a sender one wait, and never keeps a worker from stopping."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import kombu.pools
import pytest
from celery import chord, group
from kombu.exceptions import OperationalError

from coterie import Cluster, DiskFull, Indeterminate, NoQuorum, Overloaded, Unreachable, maps, queues, stores
from coterie.celery import outages, process
from tests.support.celery.world import Orders, paused
from tests.support.processes.services import ALONE
from tests.support.waiting import TIMEOUT, eventually

AT_ONCE = "calls fail at once until it is back"


@pytest.fixture
def shop(cluster, home, request):
    """An application whose process has not reached the node yet, and waits briefly."""
    sender = Cluster(**ALONE, data_dir=home / "node", request_timeout=1, worker=False)
    process.use(sender)
    with contextlib.closing(Orders(cluster, home, "".join(filter(str.isalpha, request.node.name))[-30:])) as shop:
        yield shop
    kombu.pools.reset()
    process.use(cluster)
    sender.stop()


def test_after_one_wait_calls_fail_at_once_and_a_configured_policy_outlasts_the_outage(shop):
    step = shop.tasks["ship"].s(None, "", "")
    result = step.delay()
    with paused(shop) as resume:
        with pytest.raises(OperationalError, match="may still take effect") as first:
            step.apply_async(queue="unsure")
        assert AT_ONCE not in str(first.value), "it was not repeated"
        control = shop.app.control
        for call in step.delay, group(step, step).delay, lambda: shop.app.send_task("other"), lambda: control.revoke("id"), control.ping:
            with pytest.raises((OperationalError, NoQuorum), match=AT_ONCE):
                call()
        with pytest.raises(OperationalError, match=AT_ONCE):
            chord([step, step], step).delay()
        for call in result.ready, result.forget, control.purge:
            with pytest.raises(NoQuorum, match=AT_ONCE):
                call()

        errors = []

        def failed(error, _):
            errors.append(error)
            if len(errors) == 5:
                resume()

        step.apply_async(retry_policy={"max_retries": None, "interval_max": 0.01, "errback": failed})
    step.delay()
    assert result.state == "PENDING"
    assert shop.counts() == {"waiting": 3}


def test_the_threads_of_a_process_that_starts_in_an_outage_share_one_wait(shop, caplog):
    caplog.set_level("INFO", "coterie.celery")
    step = shop.tasks["ship"].s(None, "", "")
    with paused(shop), ThreadPoolExecutor(3) as threads:
        errors = [each.exception(TIMEOUT) for each in [threads.submit(step.delay) for _ in range(3)]]
    assert all(isinstance(error, OperationalError) for error in errors)
    assert sorted(AT_ONCE in str(error) for error in errors) == [False, True, True]
    eventually(lambda: "calls go to the cluster again" in caplog.text)
    step.delay()
    assert shop.counts() == {"waiting": 1}


def test_an_event_does_not_wait_for_the_node(shop):
    with shop.app.events.default_dispatcher() as dispatcher:
        dispatcher.send("worker-online")
        with paused(shop):
            dispatcher.send("worker-heartbeat")  # a wait would end with an error


@pytest.mark.parametrize("refusal", [DiskFull, Overloaded])
def test_without_room_a_sender_gets_its_retries_and_pauses_and_then_the_cause(shop, monkeypatch, refusal):
    steps = []

    def refuse(*_, **__):
        steps.append("put")
        raise refusal("no room")

    monkeypatch.setattr(queues.Queue, "put", refuse)
    monkeypatch.setattr(outages, "time", SimpleNamespace(sleep=steps.append, monotonic=outages.time.monotonic))
    with pytest.raises(OperationalError, match="no room"):
        shop.app.send_task("any", retry_policy={"max_retries": 3, "interval_start": 2, "interval_step": 3, "interval_max": 6})
    assert steps == ["put", 2, "put", 5, "put", 6, "put", 0]


@pytest.mark.parametrize(("policy", "retries"), [({}, 2), ({"max_retries": 5}, 5)])
def test_a_full_disk_refuses_a_chord_soon_unless_a_policy_is_configured(shop, monkeypatch, policy, retries):
    def refuse(*_, **__):
        raise DiskFull("no room")

    pauses = []
    shop.app.backend.retry_policy.update(policy)
    monkeypatch.setattr("coterie.celery.worker.runs_here", lambda: False)  # an earlier test may have imported a worker
    monkeypatch.setattr(stores.Group, "expect", refuse)
    monkeypatch.setattr(shop.app.backend, "on_connection_error", lambda *given: pauses.append(given) or 0)
    step = shop.tasks["ship"].s(None, "", "")
    with pytest.raises(OperationalError, match="no room"):
        chord([step, step], step).delay()
    assert len(pauses) == retries


def test_a_revoke_is_sent_although_the_disk_is_full(shop, monkeypatch, caplog):
    def refuse(*_):
        monkeypatch.undo()
        raise DiskFull("no room")

    monkeypatch.setattr(maps.Map, "put", refuse)
    shop.app.control.revoke("id")
    assert "won't know of this revoke: no room" in caplog.text


@pytest.mark.parametrize(
    "pool", ["prefork", *(pytest.param(each, marks=pytest.mark.long) for each in ("solo", "threads", "gevent", "eventlet"))]
)
def test_an_idle_worker_stops_while_its_node_hangs(shop, pool):
    shop.env["COTERIE_REQUEST_TIMEOUT"] = "1h"
    worker = shop.worker("-P", pool, "-c", "1")
    eventually(lambda: "ready." in shop.log())
    with paused(shop):
        worker.terminate()
        assert worker.wait(TIMEOUT) == 0
    assert "has not confirmed the last acknowledgements" not in shop.log()


@pytest.mark.long
def test_a_worker_stops_while_it_waits_for_its_first_connection(shop):
    shop.env["COTERIE_REQUEST_TIMEOUT"] = "1h"
    with paused(shop):
        worker = shop.worker("-P", "solo", "-l", "debug")
        eventually(lambda: "Starting Connection" in shop.log())
        worker.terminate()
        assert worker.wait(TIMEOUT) == 0


@pytest.mark.long
def test_a_first_send_shares_the_cache_s_attempt_to_reach_the_node(shop, tmp_path):
    (tmp_path / "reserved").touch()
    sender = Cluster(**ALONE, data_dir=tmp_path, request_timeout=2, worker=False)
    process.use(sender)
    with contextlib.ExitStack() as stack:
        stack.callback(sender.stop)
        with pytest.raises(Unreachable):
            sender.cache("pages").put("home", 1)
        with pytest.raises(OperationalError, match=AT_ONCE):
            shop.app.send_task("other", ignore_result=True)


@pytest.mark.parametrize("first", ["read", pytest.param("change", marks=pytest.mark.long), "send"])
def test_the_cache_and_celery_share_one_wait(shop, first):
    cache = process.cluster().cache("pages")
    step = shop.tasks["ship"].s(None, "", "")
    calls = {
        "read": lambda: cache.get("home", timeout=1),
        "change": lambda: cache.put("unsure", 1),
        "send": lambda: step.apply_async(queue="unsure"),
    }
    cache.put("home", "old", timeout=TIMEOUT)
    with paused(shop):
        with contextlib.suppress(Indeterminate, OperationalError):
            calls[first]()
        with pytest.raises(NoQuorum, match="changes fail at once"):
            cache.put("home", "new")
        with pytest.raises(OperationalError, match=AT_ONCE):
            step.delay()
    assert cache.incr(shop.name, timeout=TIMEOUT) == 1
    step.delay()
    assert cache.get("home") == "old"
    assert shop.counts() == {"waiting": 1}
