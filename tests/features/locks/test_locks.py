"""Locks: what an application sees, on three nodes, in threads and in asyncio tasks."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import attrs
import msgpack
import pytest

from coterie import AsyncCluster, Cluster, Config, InvalidRequest, LockLost, LockTimeout
from coterie.actors.runtime import LightFuture, run_in_thread
from coterie.locks import Lock, Locks
from coterie.state.commands import BreakLock
from coterie.state.messages import ProcessEnded, ProcessStarted, StateRead, WatchMap, WatchOwned, request
from coterie.testing import FREE_PORT, LocalCluster
from tests.support.waiting import PATIENT, eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")

HERE: dict[str, Any] = {"bootstrap": True, "raft_addr": FREE_PORT, "mem_bind": FREE_PORT, "mgmt_addr": FREE_PORT}
LONG = 60.0  # seconds; a lease that never ends during a test


@pytest.fixture(scope="module")
def three() -> Iterator[LocalCluster]:
    with LocalCluster(**PATIENT) as cluster:
        yield cluster


@pytest.fixture
def name(request: pytest.FixtureRequest, three: LocalCluster) -> Iterator[str]:
    """The name of a lock, which nobody holds at the end."""
    yield request.node.name
    eventually(lambda: not places(three["n1"], request.node.name), "the lock is free")


def places(node: Cluster, name: str) -> list[Any]:
    """Return who holds the lock and who waits for it."""
    found: list[Any] = msgpack.unpackb(node.ref.ask(StateRead("locks", msgpack.packb(())))).get(name, [])
    return found


@pytest.mark.smoke
def test_tokens_rise_and_only_one_process_holds_the_lock(three: LocalCluster, name: str) -> None:
    tokens = []
    for node in (three["n1"], three["n2"], three["n3"], three["n1"]):
        with node.lock(name, ttl=LONG) as held:
            tokens.append(held.token)
            held.check()
            assert not held.lost.is_set() and held.name == name
            for other in three.nodes.values():
                if other is not node:
                    with pytest.raises(LockTimeout, match=f"a process on '{node.name}' holds it"), other.lock(name, wait=0):
                        raise AssertionError("the body must never run")
    assert tokens == sorted(set(tokens))


def test_waiters_get_the_lock_in_their_order(three: LocalCluster, name: str) -> None:
    order: list[str] = []

    def wait(node: Cluster, who: str) -> None:
        with node.lock(name, ttl=LONG):
            order.append(who)

    threads = []
    with three["n1"].lock(name, ttl=LONG):
        for who in ("n2", "n1", "n3"):
            threads.append(threading.Thread(target=wait, args=(three[who], who)))
            threads[-1].start()
            eventually(lambda: len(places(three["n1"], name)) == len(threads) + 1)
    for thread in threads:
        thread.join()
    assert order == ["n2", "n1", "n3"]


def test_a_wait_that_ends_gives_up_its_place(three: LocalCluster, name: str) -> None:
    with three["n1"].lock(name, ttl=LONG):
        began = time.monotonic()
        with pytest.raises(LockTimeout, match=r"not free within 0\.3 s"), three["n2"].lock(name, wait=0.3):
            raise AssertionError("the body must never run")
        assert time.monotonic() - began >= 0.3
        eventually(lambda: len(places(three["n1"], name)) == 1)


def test_taking_a_lock_twice_in_one_thread_raises_at_once(three: LocalCluster, name: str) -> None:
    node = three["n1"]
    lock = node.lock(name, ttl=LONG)
    with lock:
        for again in (lock, node.lock(name, wait=600)):
            with pytest.raises(RuntimeError, match="this task holds the lock"), again:
                raise AssertionError("the body must never run")
        with node.lock(f"{name} 2"):
            pass
    with lock:
        pass


def test_one_lock_object_serves_many_threads(three: LocalCluster, name: str) -> None:
    lock, inside, most = three["n1"].lock(name, ttl=LONG), [0], [0]

    def work() -> None:
        for _ in range(3):
            with lock as held:
                inside[0] += 1
                most[0] = max(most[0], inside[0])
                assert held.token
                inside[0] -= 1

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert most == [1]


def test_a_generator_may_leave_the_block_in_another_thread(three: LocalCluster, name: str) -> None:
    """As the dependencies of some web frameworks do. The first thread can then take the lock again."""

    @contextlib.contextmanager
    def dependency() -> Iterator[int]:
        with three["n1"].lock(name, ttl=LONG) as held:
            yield held.token

    entered = dependency()
    first = entered.__enter__()
    thread = threading.Thread(target=entered.__exit__, args=(None, None, None))
    thread.start()
    thread.join()
    with three["n1"].lock(name, ttl=LONG) as held:
        assert held.token > first


def test_a_broken_lock_is_lost(three: LocalCluster, name: str) -> None:
    node, other = three["n1"], three["n2"]
    with pytest.raises(LockLost, match="an operator broke the lock"), node.lock(name, ttl=LONG) as held:
        other.ref.ask(request(BreakLock(name)))
        assert held.lost.wait(20)
        with pytest.raises(LockLost):
            held.check()
        with other.lock(name, wait=20) as next_one:
            assert next_one.token > held.token
    with pytest.raises(ValueError, match="other") as raised, node.lock(name, ttl=LONG) as held:
        other.ref.ask(request(BreakLock(name)))
        held.lost.wait(20)
        raise ValueError("other")
    assert "was lost" in raised.value.__notes__[0]


class LateAnswers:
    """The reference of a node whose answers to requests for a lock arrive when the test calls `arrive`."""

    def __init__(self, ref: Any) -> None:
        self._ref, self.process = ref, ref.process
        self.late: list[tuple[LightFuture, LightFuture]] = []
        self.lost: list[Any] = []  # the losses that the process has handled

    def ask(self, message: Any, **more: Any) -> Any:
        if isinstance(message, WatchOwned):
            self._keeper = message.ref
            message = attrs.evolve(message, ref=types.SimpleNamespace(ask=self._changed, is_alive=message.ref.is_alive))
        answer = self._ref.ask(message, **more)
        if getattr(message, "op", "") != "acquire":
            return answer
        self.late.append((answer, LightFuture()))
        return self.late[-1][1]

    def _changed(self, changes: Any, block: bool) -> LightFuture:
        if not self.lost:  # a list of all its locks would bring the first grant before the late answer does
            changes = attrs.evolve(changes, owned=())
        handled = self._keeper.ask(changes, block=False)
        handled.on_done(lambda: self.lost.extend(changes.lost))
        return handled

    def arrive(self) -> None:
        for answer, late in self.late:
            answer.pass_to(late)


def test_a_lock_that_is_lost_before_the_answer_to_its_request_arrives(three: LocalCluster, name: str) -> None:
    """The process must not rely on that answer, although its deadline has not passed."""
    node, other = LateAnswers(three["n1"].ref), three["n2"]
    locks = Locks(lambda: node, "n1")
    entered = run_in_thread("waiter", Lock(locks, name, 60, LONG).__enter__)
    eventually(lambda: places(other, name))
    other.ref.ask(request(BreakLock(name)))
    with other.lock(name, wait=20, ttl=LONG) as there:
        eventually(lambda: node.lost)
        node.arrive()
        eventually(lambda: len(places(other, name)) == 2)
        assert not entered.done
    eventually(lambda: node.arrive() or entered.done)
    assert entered.get().token > there.token
    locks.close()
    other.ref.ask(request(BreakLock(name)))  # the waiter's thread has ended inside the lock


class Blocked:
    """Watches a map. While it does not return from its first message, it blocks the node's copy of the shared state."""

    def __init__(self) -> None:
        self.go = threading.Event()

    def ask(self, message: Any, block: bool = False) -> LightFuture:
        assert self.go.wait(30)
        answer = LightFuture()
        answer.set(None)
        return answer

    def is_alive(self) -> bool:
        return not self.go.is_set()


def test_a_paused_node_does_not_hand_over_a_lock_that_it_has_lost_again(three: LocalCluster, name: str) -> None:
    """When it continues, it learns at once that it got the lock, and that its lease has ended since."""
    holder, node, other = three["n1"], three["n2"], three["n3"]
    entered, tokens, blocked = threading.Event(), list[int](), Blocked()

    def wait() -> None:
        with node.lock(name, ttl=2.0) as held:
            tokens.append(held.token)
            entered.set()

    thread = threading.Thread(target=wait)
    with holder.lock(name, ttl=LONG):
        thread.start()
        eventually(lambda: len(places(holder, name)) == 2)
        node.ref.ask(WatchMap("blocked", blocked))
        holder.map("other").put("a", 1)  # the node's copy works on this, and gets all that follows together
    try:
        with other.lock(name, wait=20, ttl=LONG) as held:
            last = held.token
            eventually(lambda: node.status(local=True).applied_index >= last)
            blocked.go.set()
            assert not entered.wait(1.0)
        assert entered.wait(20) and tokens[0] > last
    finally:
        blocked.go.set()
        thread.join(20)


def test_a_process_that_its_node_takes_for_ended_learns_that_its_locks_are_lost(three: LocalCluster, name: str) -> None:
    node = three["n1"]
    with pytest.raises(LockLost), node.lock(name, ttl=LONG) as held:
        node.ref.ask(ProcessEnded(node.ref.process))
        assert held.lost.wait(20)
        node.ref.ask(ProcessStarted(node.ref.process))


def test_a_wait_may_be_longer_than_any_timer(three: LocalCluster, name: str) -> None:
    tokens: list[int] = []

    def wait() -> None:
        with three["n2"].lock(name, wait=1e10, ttl=LONG) as held:
            tokens.append(held.token)

    with three["n1"].lock(name, ttl=LONG) as first:
        thread = threading.Thread(target=wait, daemon=True)
        thread.start()
        eventually(lambda: len(places(three["n1"], name)) == 2)
    thread.join(20)
    assert tokens > [first.token]


@pytest.mark.parametrize("arguments", [{"wait": "soon"}, {"ttl": 0}, {"ttl": -1}, {"wait": -1}])
def test_a_wrong_argument_is_named(three: LocalCluster, arguments: Any) -> None:
    with pytest.raises(InvalidRequest, match="|".join(arguments)):
        three["n1"].lock("l", **arguments)
    with pytest.raises(InvalidRequest, match="lock must have 1 to 255 bytes"):
        three["n1"].lock("")


def test_a_stopped_cluster_loses_its_locks_and_others_get_them_at_once() -> None:
    with LocalCluster() as cluster:
        first, second = cluster.followers
        with pytest.raises(LockLost, match="the cluster was stopped"), first.lock("l", ttl=LONG) as held:
            cluster.stop(first)
            assert held.lost.is_set()
            with second.lock("l", wait=20) as there:
                assert there.token > held.token


@pytest.mark.alone
def test_a_holder_without_a_quorum_learns_of_the_loss_before_its_lease_ends() -> None:
    with LocalCluster() as cluster:
        first, second = cluster.followers
        ttl = 4.0
        with pytest.raises(LockLost, match="no contact with the leader"), first.lock("l", ttl=ttl) as held:
            time.sleep(ttl)  # the node renews the lease
            held.check()
            began = time.monotonic()
            cluster.kill(second)
            cluster.kill(cluster.leader)
            assert held.lost.wait(20)
            assert time.monotonic() - began < ttl + 2.0  # a busy machine may be late


def test_a_lock_whose_release_found_no_quorum_is_free_once_there_is_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.sdk.shared.lock_requests.RELEASE_TIMEOUT", 0.2)
    with LocalCluster(directory=tmp_path) as cluster:
        holder, others = cluster.followers[0], [cluster.followers[1].name, cluster.leader.name]
        with holder.lock("l", ttl=600):
            for other in others:
                cluster.kill(other)
        for other in others:
            cluster.restart(other)
        with cluster[others[0]].lock("l", wait=20):
            pass


# -- asyncio ----------------------------------------------------------------------------------------------------------------------


def run(story: Any) -> None:
    async def started() -> None:
        async with AsyncCluster(Config(node_id="n1", in_memory=True, isolation="thread", **HERE)) as cluster:
            async with cluster.lock("warm up"):
                pass
            await story(cluster)

    asyncio.run(started())


async def free(cluster: AsyncCluster, name: str) -> None:
    """Wait until nobody holds the lock or waits for it."""
    async with asyncio.timeout(20):
        while name in msgpack.unpackb(await cluster._ask(StateRead("locks", msgpack.packb(())))):
            await asyncio.sleep(0.01)


def test_tasks_exclude_each_other_and_a_task_never_waits_for_itself() -> None:
    async def story(cluster: AsyncCluster) -> None:
        lock, inside = cluster.lock("l", ttl=LONG), 0

        async def work() -> int:
            nonlocal inside
            async with lock as held:
                assert inside == 0
                inside += 1
                await held.check()
                await asyncio.sleep(0.001)
                inside -= 1
                return held.token

        tokens = await asyncio.gather(*(work() for _ in range(8)))
        assert len(set(tokens)) == 8
        async with lock:
            with pytest.raises(RuntimeError, match="this task holds the lock"):
                async with cluster.lock("l"):
                    pass
            with pytest.raises(LockTimeout):
                await asyncio.create_task(cluster.lock("l", wait=0).__aenter__())
        await free(cluster, "l")

    run(story)


def test_an_async_block_is_cancelled_when_the_lock_is_lost() -> None:
    async def story(cluster: AsyncCluster) -> None:
        async def lose() -> None:
            await cluster._ask(request(BreakLock("l")))

        with pytest.raises(LockLost):
            async with cluster.lock("l", ttl=LONG):
                await lose()
                await asyncio.sleep(LONG)
        task = asyncio.current_task()
        assert task is not None and task.cancelling() == 0
        await asyncio.sleep(0)  # no cancellation is left over
        with pytest.raises(LockLost):
            async with cluster.lock("l", ttl=LONG) as held:
                await lose()
                held.lost.wait(20)  # blocks the loop, so that the cancellation can't arrive before the end
        await asyncio.sleep(0)

        async def cancelled_by_others() -> None:
            async with cluster.lock("l", ttl=LONG):
                await asyncio.sleep(LONG)

        other = asyncio.create_task(cancelled_by_others())
        await asyncio.sleep(0.2)
        other.cancel()
        with pytest.raises(asyncio.CancelledError):
            await other
        await free(cluster, "l")

    run(story)


def test_acquire_and_release_cancelled_at_every_await_leave_nothing_locked() -> None:
    async def story(cluster: AsyncCluster) -> None:
        async def use() -> None:
            async with cluster.lock("l", ttl=LONG):
                await asyncio.sleep(0)

        steps = 0
        while True:  # cancel it at its first `await`, then at the second one, and so on
            task = asyncio.create_task(use())
            for _ in range(steps):
                await _next_step(task)
            if task.done():
                break
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
            await free(cluster, "l")
            steps += 1
        assert steps >= 3, "waiting for the lock, in the block, and releasing"

    run(story)


async def _next_step(task: asyncio.Task[None]) -> None:
    """Wait until the task has left its present `await`."""
    coroutine: Any = task.get_coro()

    def place() -> tuple[int, ...]:
        found, at = [], coroutine
        while at is not None and getattr(at, "cr_frame", None) is not None:
            found.append(at.cr_frame.f_lasti)
            at = at.cr_await
        return tuple(found)

    before = place()
    while not task.done() and place() == before:
        await asyncio.sleep(0)


@pytest.mark.parametrize("isolation", ["thread", "process"])
def test_a_block_that_ends_at_once_has_not_lost_its_lock(tmp_path: Path, isolation: str) -> None:
    """The watch may report the lock before the answer to the request for it arrives."""
    free = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    with Cluster(Config(node_id="n1", bootstrap=True, data_dir=str(tmp_path / "n1"), isolation=isolation, **free)) as cluster:
        for _ in range(300):
            with cluster.lock("a"):
                pass
