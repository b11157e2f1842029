"""Changes that the tasks of an event loop make together travel in one request, but each has its own outcome."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from functools import partial, wraps
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags, use_span

from coterie import AsyncCluster, DiskFull, InvalidRequest, RevisionConflict
from coterie.actors.commands.sessions import PER_SESSION
from coterie.actors.replication import proposer
from coterie.actors.replication.chunks import ForwardedChunk
from coterie.actors.replication.forwarding import Reception
from coterie.actors.replication.publish_queue import PublishQueue
from coterie.actors.tracing import TRACING
from coterie.maps import AsyncMap
from coterie.state.messages import MAX_BATCH, StateBatch, StateCommand
from coterie.testing import FREE_PORT, LocalCluster
from tests.support.lost_answers import BOTH_ENDS, LOST
from tests.support.processes.nodes import node_of, pause_process

pytestmark = pytest.mark.usefixtures("forked_nodes")

PORTS: dict[str, Any] = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT)
BOTH_ISOLATIONS = pytest.mark.parametrize("isolation", ["thread", "process"])


def in_event_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    return wraps(test)(lambda **fixtures: asyncio.run(test(**fixtures)))


@pytest.fixture
def others() -> Iterator[LocalCluster]:
    with LocalCluster(1) as cluster:
        yield cluster


def alone(directory: Path, isolation: str = "thread") -> AsyncCluster:
    return AsyncCluster(node_id="n1", data_dir=directory, bootstrap=True, isolation=isolation, **PORTS)


def member_of(cluster: LocalCluster, directory: Path, isolation: str) -> AsyncCluster:
    seeds = cluster.leader.ref.addresses()["gossip"]
    return AsyncCluster(node_id="member", data_dir=directory, seeds_csv=seeds, isolation=isolation, request_timeout=60, **PORTS)


def create(numbers: AsyncMap[int], keys: int) -> list[Awaitable[int]]:
    """Return puts that raise RevisionConflict if they are applied twice."""
    return [numbers.put(str(key), key, if_revision=0) for key in range(keys)]


@contextlib.contextmanager
def commands_sent(cluster: AsyncCluster) -> Iterator[list[type]]:
    """Yield a list that has the types of the requests for changes after the block."""
    sent: list[type] = []
    with mock.patch.object(cluster.ref, "ask", wraps=cluster.ref.ask) as ask:
        yield sent
    sent += [type(call.args[0]) for call in ask.call_args_list if isinstance(call.args[0], StateCommand)]


def test_the_cluster_remembers_every_command_of_a_batch() -> None:
    assert MAX_BATCH <= PER_SESSION


@BOTH_ISOLATIONS
@in_event_loop
async def test_changes_keep_their_order_and_share_requests(tmp_path: Path, isolation: str) -> None:
    async with alone(tmp_path, isolation) as cluster:
        numbers = cluster.map("numbers", int)
        view = await numbers.view()
        with commands_sent(cluster) as sent:
            revisions = await asyncio.gather(*(numbers.put("key", value) for value in range(2 * MAX_BATCH + 1)))
        assert sent == [StateBatch, StateBatch, StateCommand]
        assert revisions == list(range(revisions[0], revisions[0] + len(revisions)))
        assert view["key"] == await numbers.get("key") == 2 * MAX_BATCH


@BOTH_ISOLATIONS
@in_event_loop
async def test_an_error_reaches_only_the_change_that_caused_it(tmp_path: Path, isolation: str) -> None:
    async with alone(tmp_path, isolation) as cluster:
        numbers = cluster.map("numbers", int)
        outcomes = await asyncio.gather(
            numbers.put("a", 1),
            numbers.put("a", 2, if_revision=0),
            numbers.put("", 3),
            numbers.put("b", 4, if_revision=1 << 70),
            numbers.put("b", 5),
            numbers.delete("b"),
            numbers.put("c", 6, timeout=-1),
            numbers.delete("c"),
            return_exceptions=True,
        )
        assert list(map(type, outcomes)) == [int, RevisionConflict, InvalidRequest, InvalidRequest, int, bool, InvalidRequest, bool]
        assert (outcomes[5], outcomes[7], await numbers.items()) == (True, False, [("a", 1)])


@in_event_loop
async def test_large_values_fit_although_they_are_put_together(tmp_path: Path) -> None:
    async with alone(tmp_path) as cluster:
        files = cluster.map("files", bytes)
        await asyncio.gather(*(files.put(str(key), bytes(size)) for key, size in enumerate([200_000, 1 << 20, 1 << 20, 1 << 20])))
        assert await files.keys() == ["0", "1", "2", "3"]


@in_event_loop
async def test_a_cancelled_change_leaves_the_others_alone(tmp_path: Path) -> None:
    async with alone(tmp_path) as cluster:
        numbers = cluster.map("numbers", int)
        first, *rest = map(asyncio.ensure_future, create(numbers, 3))
        await asyncio.sleep(0)  # each has joined the batch
        first.cancel()
        assert len(set(await asyncio.wait_for(asyncio.gather(*rest), 30))) == 2


@in_event_loop
async def test_changes_before_the_start_say_what_to_do(tmp_path: Path) -> None:
    outcomes = await asyncio.gather(*create(alone(tmp_path).map("numbers", int), 2), return_exceptions=True)
    assert all("has not been started" in str(outcome) for outcome in outcomes)


@in_event_loop
async def test_after_many_changes_the_next_requests_share_an_entry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with alone(tmp_path) as cluster:
        numbers = cluster.map("numbers", int)
        await numbers.put("first", 0)
        monkeypatch.setattr(proposer, "COMPANY_TIME_ALONE", 600.0)
        await asyncio.gather(*create(numbers, 16))
        with mock.patch.object(proposer, "encode_entry", wraps=proposer.encode_entry) as entries:
            await asyncio.gather(*(numbers.put(f"own request {n}", n, timeout=30 + n) for n in range(12)))
            monkeypatch.setattr(proposer, "COMPANY_TIME_ALONE", 0.01)
            assert entries.call_count == 1
        await asyncio.gather(*create(cluster.map("more", int), 16))
        await numbers.put("nobody follows", 0)


@in_event_loop
async def test_deletes_take_effect_in_their_time_when_their_batch_is_refused(tmp_path: Path) -> None:
    add, timeouts = PublishQueue.add_state, []

    def refuse_first(queue: PublishQueue, records: Any, timeout: float, forced: bool, reply: Any) -> None:
        timeouts.append(timeout)
        if len(timeouts) == 1:
            reply.fail(DiskFull("the disks are below their reserve"))
        else:
            add(queue, records, timeout, forced, reply)

    async with alone(tmp_path) as cluster:
        numbers = cluster.map("numbers", int)
        await asyncio.gather(*create(numbers, 3))
        with mock.patch.object(PublishQueue, "add_state", refuse_first):
            changes = numbers.put("new", 0, timeout=60), numbers.delete("0", timeout=60), numbers.delete("1", timeout=60)
            refused, *deleted = await asyncio.gather(*changes, return_exceptions=True)
        assert (type(refused), deleted) == (DiskFull, [True, True])
        assert len(timeouts) == 3 and max(timeouts[1:]) < timeouts[0]
        assert await numbers.keys() == ["2"]


@pytest.mark.parametrize("traced", [False, True])
@in_event_loop
async def test_a_node_that_knows_no_batches_gets_each_change_alone(
    tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, traced: bool
) -> None:
    monkeypatch.setattr(type(TRACING), "refresh", lambda _: None)
    monkeypatch.setattr(TRACING, "on", traced)
    async with alone(tmp_path, "process") as cluster:
        request.addfinalizer(partial(setattr, StateBatch, "__name__", StateBatch.__name__))
        StateBatch.__name__ = "OfALaterVersion"  # the name under which this process sends it
        numbers = cluster.map("numbers", int)
        with commands_sent(cluster) as sent, use_span(NonRecordingSpan(SpanContext(1, 1, False, TraceFlags(TraceFlags.SAMPLED)))):
            assert len(set(await asyncio.gather(*create(numbers, 10)))) == len(await numbers.keys()) == 10
        assert sent == [StateBatch] + [StateCommand] * 10


@BOTH_ENDS
@pytest.mark.parametrize("lost", ["request", "answer"])
@in_event_loop
async def test_each_change_takes_effect_once_after_a_loss(others: LocalCluster, tmp_path: Path, lost: str, end: signal.Signals) -> None:
    async with member_of(others, tmp_path, "process") as cluster:
        numbers = cluster.map("numbers", int)
        await numbers.put("first", 0)
        pid, paused, loop = node_of(tmp_path), asyncio.Event(), asyncio.get_running_loop()

        def lose_request(_: Reception, batch: Any, *more: Any) -> None:
            pause_process(pid)
            batch.reply(batch.forward_id, None, LOST)
            loop.call_soon_threadsafe(paused.set)

        def lose_answer(chunk: ForwardedChunk, place: Any) -> None:
            pause_process(pid)
            chunk.fail(LOST)
            loop.call_soon_threadsafe(paused.set)

        losses: dict[str, Any] = {"request": (Reception, "receive", lose_request), "answer": (ForwardedChunk, "answer", lose_answer)}
        try:
            with mock.patch.object(*losses[lost]):
                puts = asyncio.gather(*create(numbers, MAX_BATCH))
                await asyncio.wait_for(paused.wait(), 30)
        finally:
            os.kill(pid, end)
        revisions = await puts
    assert [others.leader.map("numbers").entry(str(key)).revision for key in range(MAX_BATCH)] == revisions


@in_event_loop
async def test_each_change_takes_effect_once_while_the_leader_dies(tmp_path: Path) -> None:
    with LocalCluster() as others:
        async with member_of(others, tmp_path, "thread") as cluster:
            numbers = cluster.map("numbers", int)
            await numbers.put("first", 0)
            puts = list(map(asyncio.ensure_future, create(numbers, 3000)))
            await puts[0]
            await asyncio.to_thread(others.kill, others.leader)
            assert len(set(await asyncio.gather(*puts))) == len(puts)
