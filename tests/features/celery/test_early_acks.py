"""A task without `acks_late` is neither lost nor repeated if its worker's node is sick."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import kombu.pools
import pytest

from coterie import Cluster
from coterie.celery import process
from tests.support.celery.world import ROOT, Shop, celery_cluster
from tests.support.processes.disks import missing_requirement
from tests.support.processes.nodes import node_of, pause_process
from tests.support.processes.services import ALONE
from tests.support.waiting import TIMEOUT, eventually

WAITS = "a task waits until the cluster takes"
BACKLOG = list(range(8))


def pools(*others):
    return pytest.mark.parametrize("pool", ["prefork", *(pytest.param(each, marks=pytest.mark.long) for each in others)])


def numbers(shop):
    return sorted(note for note in shop.notes() if isinstance(note, int))


@contextlib.contextmanager
def frozen_with_backlog(shop, pool, task="note", size="--concurrency=1", **options):
    """Start a worker, and freeze its node just before a prefetched task has its turn."""
    shop.env["COTERIE_REQUEST_TIMEOUT"] = "2"
    shop.tasks["note"].delay("first")
    shop.tasks["hold"].delay("gate")
    for number in BACKLOG:
        shop.tasks[task].apply_async([number], **options)
    worker = shop.worker("-P", pool, size, "--without-gossip")
    shop.await_note(["gate", False])
    node = node_of(Path(shop.cluster.config.data_dir))
    pause_process(node)
    try:
        (shop.home / "gate").touch()
        yield worker
    finally:
        os.kill(node, signal.SIGCONT)


@pytest.fixture
def shop(tmp_path):
    with celery_cluster(tmp_path) as cluster, contextlib.closing(Shop(cluster, tmp_path, "alone", ttl=300)) as shop:
        yield shop


@pools("threads", "solo", "gevent")
def test_prefetched_tasks_run_once_if_another_host_takes_them_over(tmp_path, pool):
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(Cluster(**ALONE, data_dir=tmp_path / "n1"))
        for name in ("n2", "n3"):
            settings = ALONE | {"node_id": name, "bootstrap": False, "seeds_csv": first.ref.addresses()["gossip"]}
            last = stack.enter_context(Cluster(**settings, data_dir=tmp_path / name))
            first.join(name, last.ref.addresses()["raft"])
        process.use(first)
        stack.callback(kombu.pools.reset)
        stack.callback(process.use, None)
        healthy, sick = (stack.enter_context(contextlib.closing(Shop(each, tmp_path, "three", ttl=4))) for each in (first, last))
        with frozen_with_backlog(sick, pool) as worker:
            other = healthy.worker("-P", "solo", "--without-gossip")
            eventually(lambda: healthy.counts() == {})
            other.terminate()
            assert other.wait(TIMEOUT) == 0
        healthy.tasks["note"].delay("last")
        sick.await_note("last")
        worker.terminate()
        assert worker.wait(TIMEOUT) == 0
        assert numbers(sick) == BACKLOG


@pytest.mark.long
@pytest.mark.parametrize(("pool", "kill"), [("prefork", os.kill), ("prefork", os.killpg), ("threads", os.kill), ("solo", os.kill)])
def test_a_worker_that_stops_in_an_outage_runs_the_task_whose_acknowledgement_is_under_way(shop, pool, kill):
    with frozen_with_backlog(shop, pool) as worker:
        eventually(lambda: WAITS in shop.log())
        assert numbers(shop) == []
        kill(worker.pid, signal.SIGTERM)
        shop.await_note(0)
        assert worker.wait(TIMEOUT) == 0
    assert "may run twice" in shop.log()
    shop.worker("-P", "solo", "--without-gossip")
    eventually(lambda: sorted(set(numbers(shop))) == BACKLOG)
    assert numbers(shop)[-len(BACKLOG) :] == BACKLOG


@pytest.mark.long
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_worker_that_stops_in_an_outage_begins_a_task_without_the_state_started(shop, pool):
    shop.env["SHOP_BACKEND"] = "coterie://"
    with frozen_with_backlog(shop, pool, "tracked") as worker:
        eventually(lambda: WAITS in shop.log())
        worker.terminate()
        shop.await_note(0)
    assert worker.wait(TIMEOUT) == 0


@pytest.mark.long
@pytest.mark.parametrize("kill", [os.kill, os.killpg])
def test_a_worker_that_stops_in_an_outage_begins_a_task_that_waits_for_the_state_started(shop, kill):
    node = node_of(Path(shop.cluster.config.data_dir))
    shop.env |= {"SHOP_BACKEND": "coterie://", "COTERIE_REQUEST_TIMEOUT": "2"}
    shop.tasks["tracked"].apply_async([0], headers={"freezes": node})
    worker = shop.worker("-c", "1", "--without-gossip")
    try:
        eventually(lambda: WAITS in shop.log())
        assert numbers(shop) == []
        kill(worker.pid, signal.SIGTERM)
        shop.await_note(0)
    finally:
        os.kill(node, signal.SIGCONT)
    assert worker.wait(TIMEOUT) == 0


@pytest.mark.long
def test_the_wait_for_the_state_started_does_not_use_up_the_hard_limit(shop):
    node = node_of(Path(shop.cluster.config.data_dir))
    shop.env |= {"SHOP_BACKEND": "coterie://", "COTERIE_REQUEST_TIMEOUT": "2"}
    shop.tasks["tracked"].apply_async([0, 3], headers={"freezes": node}, time_limit=5)
    shop.worker("-c", "1", "--without-gossip")
    try:
        eventually(lambda: "limit begins again" in shop.log())
        time.sleep(3)  # the outage leaves less of that limit than the task needs
    finally:
        os.kill(node, signal.SIGCONT)
    eventually(lambda: numbers(shop) or "Hard time limit" in shop.log())
    assert numbers(shop) == [0]


@pytest.mark.long
def test_a_spawned_child_learns_that_its_worker_stops(shop):
    shop.env["SHOP_START_METHOD"] = "spawn"
    with frozen_with_backlog(shop, "prefork") as worker:
        eventually(lambda: WAITS in shop.log())
        worker.terminate()
        shop.await_note(0)


@pytest.mark.long
@pytest.mark.parametrize("size", ["--concurrency=1", "--autoscale=1,0"])
def test_a_task_that_begins_because_its_worker_stops_has_its_whole_limits(shop, size):
    with frozen_with_backlog(shop, "prefork", "doze", size, soft_time_limit=2.5, time_limit=4) as worker:
        eventually(lambda: "limit begins again" in shop.log())
        worker.terminate()
        (seconds,) = eventually(lambda: [note for note in shop.notes() if isinstance(note, float)])
    assert seconds > 2


@pytest.mark.long
def test_a_worker_that_stops_in_an_outage_runs_a_task_whose_limit_is_text(shop):
    with frozen_with_backlog(shop, "prefork", time_limit="300") as worker:
        eventually(lambda: WAITS in shop.log())
        worker.terminate()
        shop.await_note(0)
        assert worker.wait(TIMEOUT) == 0
    assert "TypeError" not in shop.log()


@pools("threads")
def test_a_warm_shutdown_keeps_a_task_whose_acknowledgement_is_under_way(shop, pool):
    with frozen_with_backlog(shop, pool) as worker:
        eventually(lambda: WAITS in shop.log())
        assert numbers(shop) == []
        worker.terminate()
        eventually(lambda: "Warm shutdown" in shop.log())
    assert worker.wait(TIMEOUT) == 0
    assert numbers(shop)[0] == 0
    assert len(numbers(shop)) + shop.counts().get("waiting", 0) == len(BACKLOG)


@pools("gevent")
def test_the_wait_does_not_use_up_a_time_limit(shop, pool):
    with frozen_with_backlog(shop, pool, soft_time_limit=1, time_limit=2):
        eventually(lambda: ("limit begins again" if pool == "prefork" else WAITS) in shop.log())
    eventually(lambda: numbers(shop) == BACKLOG)
    assert "enqueued again" in shop.log()


@pools("threads", "gevent")
def test_a_time_limit_may_be_text(shop, pool):
    shop.tasks["note"].apply_async([0], time_limit="300")
    shop.tasks["note"].apply_async([1], soft_time_limit="200", time_limit=300)
    shop.worker("-P", pool, "-c", "1", "--without-gossip")
    eventually(lambda: numbers(shop) == [0, 1])


def test_short_limits_end_the_tasks_of_new_children(shop):
    for _ in range(2):
        shop.tasks["doze"].apply_async(soft_time_limit=0.9)
    shop.tasks["doze"].apply_async(time_limit=0.5)
    shop.worker("-c", "1", "--max-tasks-per-child", "1", "--without-gossip")
    eventually(lambda: "Hard time limit" in shop.log())
    eventually(lambda: len([note for note in shop.notes() if isinstance(note, float)]) == 2)


def test_a_limit_that_is_shorter_than_a_commit_enqueues_a_task_only_once_more(shop):
    shop.tasks["note"].apply_async([0], time_limit=0.0001)
    shop.worker("-P", "threads", "--without-gossip")  # this pool doesn't enforce the limit
    shop.await_note(0)
    assert shop.log().count("enqueued again") == 1


@pytest.mark.long
@pytest.mark.timeout(180)
def test_a_worker_on_a_full_disk_ends_its_task_and_leaves_the_others(tmp_path):
    if missing := missing_requirement():
        pytest.skip(missing)
    subprocess.run(["unshare", "-m", sys.executable, "-m", "tests.features.celery.full_host", tmp_path], cwd=ROOT, check=True)
