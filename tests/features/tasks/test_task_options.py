"""The options of one call: priority, expiry and timeout. Also progress, and a forced cancellation."""

from __future__ import annotations

import asyncio
import threading
from datetime import UTC, datetime

import pytest

from coterie import Cluster, InvalidRequest, TaskCancelled, TaskFailed, current_run
from coterie.testing import FREE_PORT
from tests.support.waiting import PATIENT, eventually

PORTS = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(node_id="n1", bootstrap=True, data_dir=tmp_path_factory.mktemp("n1"), **PORTS, **PATIENT) as cluster:
        yield cluster


def test_the_priority_of_a_call_overrides_that_of_its_function(cluster):
    calls, began, go = [], threading.Event(), threading.Event()

    @cluster.task(concurrency=1, priority=5)
    def ranked(name: str) -> None:
        began.set()
        go.wait(60)
        calls.append(name)

    ranked.enqueue("first")
    assert began.wait(60)
    with cluster.batch():
        last = ranked.using(priority=0).enqueue("low")
        ranked.enqueue("usual")
        ranked.using(priority=10).using(key="k").enqueue("high")
    go.set()
    last.result(60)
    assert calls == ["first", "high", "usual", "low"]


def test_a_task_that_expires_is_cancelled_with_that_reason(cluster):
    @cluster.task(expires="10ms")
    def perishable() -> str:
        return "ran"

    for late in (perishable.using(delay="1h"), perishable.using(expires=datetime(2020, 1, 1, tzinfo=UTC))):
        with pytest.raises(TaskCancelled, match="expired"):
            late.enqueue().result(60)
    assert perishable.using(expires="1h").enqueue().result(60) == "ran"


def test_a_call_has_its_own_timeout(cluster):
    @cluster.task(timeout="1h", retries=0)
    async def endless() -> None:
        await asyncio.Event().wait()

    with pytest.raises(TaskFailed, match=r"timeout=0\.2 s"):
        endless.using(timeout="200ms").enqueue().result(60)


def test_progress_and_a_forced_cancellation(cluster):
    @cluster.task
    def pages() -> None:
        current_run().report(done=3, total=10, text="page 3")
        current_run().stopping.wait(60)

    assert pages.using(delay="1h").enqueue().progress() is None
    task = pages.enqueue()
    progress = eventually(task.progress)
    assert (progress.done, progress.total, progress.text) == (3, 10, "page 3")
    assert asyncio.run(task.aprogress()) == progress
    assert not asyncio.run(task.acancel(force=True))
    with pytest.raises(TaskCancelled):
        task.result(60)


@pytest.mark.parametrize(
    ("option", "value", "remedy"),
    [
        ("priority", 101, "from -100 to 100"),
        ("priority", "high", "from -100 to 100"),
        ("timeout", 0, "above zero"),
        ("expires", -1, "expires=-1"),
        ("expires", datetime(2030, 1, 1), "time zone"),
    ],
)
def test_a_wrong_option_is_refused(option, value, remedy):
    with pytest.raises(InvalidRequest, match=remedy):
        Cluster(node_id="n1").task(len).using(**{option: value})
