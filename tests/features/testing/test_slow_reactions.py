"""The helpers wait for a call that works outside its steps while a wait is open."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import itertools
import math
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from typing import Any

import pytest

from coterie import AsyncClusterActor, CallCancelled, Cluster, ClusterActor
from coterie.durable.testing import staying
from coterie.durable.testing.pacer import LONGEST_WORK
from coterie.testing import LocalCluster, advance, fire_timers, in_memory, wait_for_actors
from tests.support.waiting import eventually

pytestmark = pytest.mark.ci

PATIENCE = 60
reacting = threading.Event()
may_go_on = threading.Event()


def react() -> None:
    reacting.set()
    assert may_go_on.wait(PATIENCE)


class Plain(ClusterActor[list[str]]):
    def run(self, blocks: bool) -> None:
        with contextlib.suppress(CallCancelled):
            self.node.wait_for("approval", bool, timeout="1h")
        react()
        self.state.append(self.node.step("end", str, "ended"))

    def fan_out(self) -> None:
        both = threading.Barrier(2)
        with ThreadPoolExecutor() as pool:
            for name in ("left", "right"):
                pool.submit(contextvars.copy_context().run, self.node.step, name, both.wait, PATIENCE)
        self.node.sleep("rest", "1h")
        self.state.append("ended")


class Racing(AsyncClusterActor[list[str]]):
    async def run(self, blocks: bool) -> None:
        approval = asyncio.ensure_future(self.node.wait_for("approval", bool, timeout="1h"))
        rest = asyncio.ensure_future(self.node.sleep("rest", "300d"))
        with contextlib.suppress(CallCancelled):
            await approval
        react() if blocks else await asyncio.to_thread(react)
        rest.cancel()
        self.state.append(await self.node.step("end", str, "ended"))

    async def wait_for_both(self) -> None:
        await asyncio.gather(self.node.wait_for("approval", bool, timeout="1d"), self.node.sleep("rest", "1h"))
        self.state.append("ended")

    async def beat(self) -> None:
        heartbeat = asyncio.ensure_future(asyncio.Event().wait())
        await self.node.wait_for("approval", bool, timeout="1d")
        heartbeat.cancel()
        self.state.append("ended")

    async def show_beats(self) -> None:
        async def show() -> None:
            for count in itertools.count():
                self.node.show(count)
                await asyncio.sleep(0.01)

        heartbeat = asyncio.ensure_future(show())
        await self.node.wait_for("approval", bool, timeout="1d")
        heartbeat.cancel()
        self.state.append("ended")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    reacting.clear()
    may_go_on.clear()
    service = Cluster(node_id="shop")
    for cls in (Plain, Racing):
        service.actor(name=f"{cls.__name__}-keys", each="key")(cls)
        service.actor(name=f"{cls.__name__}-named")(cls)
    with in_memory(service):
        yield service
        may_go_on.set()


def started(cluster: Any, cls: type[Any], key: str | None, method: Callable[..., object], *args: object) -> Any:
    actor = cluster.actor_named(f"{cls.__name__}-{'keys' if key else 'named'}", cls, key=key).using(message_id="order")
    actor.tell(method, *args)
    wait_for_actors(cluster)
    return actor


EITHER = pytest.mark.parametrize("key", ["ada", None], ids=["key", "named"])


@EITHER
@pytest.mark.parametrize("cause", ["cancel", "signal", "timeout"])
@pytest.mark.parametrize(("cls", "blocks"), [(Plain, True), (Racing, True), (Racing, False)], ids=["plain", "blocked loop", "thread"])
def test_the_helpers_wait_for_a_slow_reaction(cluster, monkeypatch, cls, blocks, cause, key) -> None:
    # A task that awaits a thread looks like a heartbeat, so the helpers wait for it only for a limited time.
    monkeypatch.setattr(staying, "LONGEST_WORK", PATIENCE)
    actor = started(cluster, cls, key, cls.run, blocks)
    if cause == "cancel":
        assert actor.cancel() == "requested"
    elif cause == "signal":
        actor.signal("approval", True)
    with ThreadPoolExecutor() as pool:
        helper = pool.submit(partial(advance, duration="1h") if cause == "timeout" else wait_for_actors, cluster, timeout=PATIENCE)
        assert reacting.wait(PATIENCE)
        has_returned_early = bool(wait([helper], timeout=1.2 if cls is Racing else 0.2).done)
        may_go_on.set()
        helper.result()
    assert not has_returned_early
    assert actor.state() == ["ended"]


def test_a_coroutine_that_blocks_its_loop_is_no_heartbeat(cluster) -> None:
    actor = started(cluster, Racing, None, Racing.run, True)
    actor.signal("approval", True)
    assert reacting.wait(PATIENCE)
    with pytest.raises(TimeoutError):
        fire_timers(cluster, timeout=LONGEST_WORK + 0.5)


@EITHER
def test_a_call_that_ignores_an_outcome_only_waits(cluster, key) -> None:
    actor = started(cluster, Racing, key, Racing.wait_for_both)
    advance(cluster, "1h")
    assert not actor.state()
    actor.signal("approval", True)
    wait_for_actors(cluster)
    assert actor.state() == ["ended"]


@EITHER
@pytest.mark.parametrize("method", [Racing.beat, Racing.show_beats], ids=["silent", "showing"])
def test_a_task_that_never_ends_does_not_hang_the_test(cluster, method, key) -> None:
    actor = started(cluster, Racing, key, method)
    actor.signal("approval", True)
    wait_for_actors(cluster)
    assert actor.state() == ["ended"]


def test_a_helper_may_have_no_timeout(cluster) -> None:
    actor = started(cluster, Racing, None, Racing.wait_for_both)
    wait_for_actors(cluster, timeout=math.inf)
    assert len(actor.waiting_for()) == 2


def test_threads_that_have_ended_delay_no_helper(cluster, monkeypatch) -> None:
    monkeypatch.setattr(staying, "LONGEST_WORK", math.inf)
    actor = started(cluster, Plain, None, Plain.fan_out)
    advance(cluster, "1h")
    assert actor.state() == ["ended"]


def test_a_call_that_waits_in_a_process_out_of_sight_does_not_hang_the_test() -> None:
    with LocalCluster(2) as nodes:
        nodes["n2"].actor(name="Racing-named")(Racing)
        wait_for_actors(nodes)
        actor = started(nodes["n1"], Racing, None, Racing.wait_for_both)
        eventually(lambda: len(actor.waiting_for()) == 2)  # On a slow machine, the helper may return between the two beginnings.
