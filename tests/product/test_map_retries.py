"""A `put` whose answer is lost takes effect at most once, however many changes follow before its node tries again."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from coterie import Cluster, Indeterminate
from coterie.actors.replication.forwarding import Reception
from coterie.actors.replication.publish_queue import ForwardedChunk
from coterie.actors.replication.sessions import STATE_ROWS
from coterie.actors.state.commands import PutKey
from coterie.actors.state.messages import request
from coterie.testing import FREE_PORT, LocalCluster, LocalNode
from tests.product.nodes import node_of, pause_process

pytestmark = pytest.mark.usefixtures("forked_nodes")

LOST = Indeterminate("the connection ended before the answer")
BOTH_ENDS = pytest.mark.parametrize("end", [signal.SIGCONT, signal.SIGKILL], ids=["the node continues", "the node restarts"])


@pytest.fixture
def leader() -> Iterator[LocalNode]:
    with LocalCluster(1, repl_window=4 * STATE_ROWS) as cluster:  # so that no change waits for a paused member
        yield cluster.leader


@pytest.fixture
def member(leader: LocalNode, tmp_path: Path) -> Iterator[Cluster]:
    """A member whose node has its own process, so that a test can pause and kill it."""
    ports: dict[str, Any] = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT)
    seed = leader.ref.addresses()["gossip"]
    with Cluster(node_id="n2", data_dir=tmp_path, seeds_csv=seed, request_timeout=60, **ports) as cluster:
        cluster.map("flags").put("key", "first")
        yield cluster


def change_other_keys(leader: LocalNode, count: int) -> None:
    for answer in [leader.ref.ask(request(PutKey("other", "key", b"1"), timeout=60), block=False) for _ in range(count)]:
        answer.get(timeout=60)


@BOTH_ENDS
@pytest.mark.parametrize("between", [10, STATE_ROWS + 10])
def test_a_put_whose_answer_was_lost_never_overwrites_a_later_one(
    leader: LocalNode, member: Cluster, tmp_path: Path, between: int, end: signal.Signals
) -> None:
    pid, committed = node_of(tmp_path), threading.Event()

    def lose_answer(chunk: ForwardedChunk, place: Any) -> None:
        pause_process(pid)
        chunk.fail(LOST)
        committed.set()

    with ThreadPoolExecutor() as pool:
        try:
            with mock.patch.object(ForwardedChunk, "answer", lose_answer):
                put = pool.submit(member.map("flags").put, "key", "older")
                assert committed.wait(30)
            older = leader.map("flags").entry("key")
            assert older.value == "older"
            leader.map("flags").put("key", "newer")
            change_other_keys(leader, between)
        finally:
            os.kill(pid, end)

    member.map("flags").put("last", 1)  # follows any retry
    assert leader.map("flags").get("key") == "newer"
    if between < STATE_ROWS or type(put.exception()) is not Indeterminate:
        assert put.result() == older.revision


@BOTH_ENDS
def test_a_put_that_was_lost_is_sent_again_in_a_cluster_with_a_long_history(
    leader: LocalNode, member: Cluster, tmp_path: Path, end: signal.Signals
) -> None:
    pid, lost = node_of(tmp_path), threading.Event()
    change_other_keys(leader, STATE_ROWS + 10)
    before = member.map("flags").put("key", "older")

    def lose_request(_: Reception, batch: Any, *more: Any) -> None:
        pause_process(pid)
        batch.reply(batch.forward_id, None, LOST)
        lost.set()

    with ThreadPoolExecutor() as pool:
        try:
            with mock.patch.object(Reception, "receive", lose_request):
                put = pool.submit(member.map("flags").put, "key", "newer")
                assert lost.wait(30)
        finally:
            os.kill(pid, end)

    assert put.result() > before
    assert leader.map("flags").get("key") == "newer"
