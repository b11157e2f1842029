"""Lack of room refuses new work, and never the steps of accepted work."""

import contextlib
import os
import signal
import subprocess
import sys

import pytest

from coterie import Overloaded
from tests.support.celery import orders
from tests.support.celery.world import ROOT, Orders, celery_cluster
from tests.support.processes.disks import missing_requirement
from tests.support.processes.nodes import node_of
from tests.support.waiting import TIMEOUT, eventually


@pytest.fixture
def cluster(tmp_path):
    with celery_cluster(tmp_path, backlog_size="1MiB") as cluster:
        yield cluster


def test_in_a_full_backlog_a_mailing_gets_a_tenth_more_and_all_workflows_finish(cluster, tmp_path):
    with contextlib.closing(Orders(cluster, tmp_path, "full")) as shop:
        mailing = shop.tasks["mailing"].delay()
        results = orders.order(shop.app, "gate")
        assert orders.fill(shop.app, 100_000) == 10
        orders.fill(shop.app, 0)
        shop.worker("-c", "2")
        assert 7 <= mailing.get(TIMEOUT) <= 10
        (tmp_path / "gate").touch()
        eventually(lambda: shop.done("gate") == sorted(orders.WAYS))
        assert [each.get(TIMEOUT) for each in results.values()] == list(results)
        assert orders.fill(shop.app, 0) == 0


def test_our_own_tasks_get_a_tenth_more_too(cluster):
    queue = cluster.queue("mail")

    @cluster.task
    def later(data: str) -> None: ...

    def fill(send):
        with contextlib.suppress(Overloaded):
            for sent in range(200):  # noqa: B007
                send()
        return sent

    @cluster.task
    def mailing() -> int:
        return fill(lambda: later.using(delay="1h").enqueue("x" * 10_000))

    result = mailing.using(delay="1h").enqueue()
    assert fill(lambda: queue.put(bytes(10_000))) == 100
    assert mailing() == 0, "a plain call is no accepted work"
    cluster.queue(mailing.name).hasten()
    assert result.result(TIMEOUT) == 10


@pytest.mark.long
@pytest.mark.parametrize(("pool", "line"), [("prefork", "its hard time limit begins again"), ("gevent", "a task waits until")])
def test_time_limits_spare_a_task_that_waits_to_send_its_next_step(cluster, tmp_path, pool, line):
    with contextlib.closing(Orders(cluster, tmp_path, "limits")) as shop:
        node = node_of(tmp_path / "node")
        result = (shop.tasks["pause"].s(node).set(soft_time_limit=3, time_limit=4) | shop.tasks["ship"].s("", "chain")).delay()
        shop.worker("-P", pool, "-c", "1")
        try:
            eventually(lambda: line in shop.log())
        finally:
            os.kill(node, signal.SIGCONT)
        assert result.get(TIMEOUT) == "chain"
        eventually(lambda: result.parent.state == "SUCCESS")
        assert shop.done("") == ["chain"]

        hanging = shop.tasks["charge"].apply_async(["closed", "chain"], time_limit=1)
        eventually(lambda: hanging.state == "FAILURE", "the limit still ends a function")


@pytest.mark.long
def test_the_chords_of_an_application_s_own_backend_finish_in_a_full_backlog(cluster, tmp_path):
    backend = f"tests.features.celery.own_backend:Backend+file://{tmp_path}"
    with contextlib.closing(Orders(cluster, tmp_path, "own", result_backend=backend)) as shop:
        results = orders.order(shop.app, "gate")
        orders.fill(shop.app, 100_000)
        (tmp_path / "gate").touch()
        shop.worker("-P", "solo")
        assert [each.get(TIMEOUT) for each in results.values()] == list(results)


@pytest.mark.long
@pytest.mark.timeout(180)
def test_the_first_worker_of_a_queue_drains_a_backlog_that_has_filled_the_disk(tmp_path):
    if missing := missing_requirement():
        pytest.skip(missing)
    subprocess.run(["unshare", "-m", sys.executable, "-m", "tests.features.celery.small_disk", tmp_path], cwd=ROOT, check=True)
