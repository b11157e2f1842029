"""A command whose answer is lost takes effect at most once, however many follow before its node tries again.

Each test runs on both channels: with a `put` to a map, and with `apply` on the application's handler.
"""

from __future__ import annotations

import os
import signal
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from coterie import AlreadyApplied, Apply, Cluster, HandlerActor, Indeterminate
from coterie.actors.commands.sessions import STATE_ROWS, Sessions
from coterie.actors.replication.chunks import ForwardedChunk
from coterie.actors.replication.forwarding import Reception
from coterie.node.ipc import launch
from coterie.state.commands import PutKey
from coterie.state.messages import request
from coterie.testing import FREE_PORT, LocalCluster, LocalNode
from tests.support.lost_answers import BOTH_ENDS, LOST
from tests.support.processes.nodes import node_of, pause_process

pytestmark = pytest.mark.usefixtures("forked_nodes")

FEW_ROWS = 1024  # instead of 65,536 commands for the handler; the map has its real limit


class Keys(HandlerActor):
    def __init__(self) -> None:
        super().__init__()
        self.values: dict[str, bytes] = {}

    def handle_apply(self, index: int, op: str, data: bytes) -> None:
        self.values[op] = data

    def handle_read(self, op: str, request: bytes) -> bytes:
        return self.values[op]


class MapChannel:
    rows = STATE_ROWS

    @staticmethod
    def put(node: Any, key: str, value: str) -> int:
        return node.map("flags").put(key, value)

    @staticmethod
    def get(node: Any, key: str) -> str:
        return node.map("flags").get(key)

    @staticmethod
    def other() -> Any:
        return request(PutKey("other", "key", b"1"), timeout=60)


class HandlerChannel:
    rows = FEW_ROWS

    @staticmethod
    def put(node: Any, key: str, value: str) -> int:
        return node.apply(key, value.encode(), session=uuid.uuid4(), number=1).index

    @staticmethod
    def get(node: Any, key: str) -> str:
        return node.read(key, consistency="linearizable").decode()

    @staticmethod
    def other() -> Any:
        return Apply("other", b"1", uuid.uuid4(), 1, timeout=100)


@pytest.fixture(params=[MapChannel, HandlerChannel])
def channel(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.fixture(autouse=True)
def _few_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the limit in this process and in that of the member's node. All nodes must have the same."""
    monkeypatch.setattr(Sessions, "max_rows", FEW_ROWS)
    monkeypatch.setattr(launch, "_MAIN", f"from {Sessions.__module__} import Sessions; Sessions.max_rows = {FEW_ROWS}; {launch._MAIN}")


@pytest.fixture
def leader() -> Iterator[LocalNode]:
    with LocalCluster(1, handler=Keys, repl_window=4 * STATE_ROWS) as cluster:  # so that no change waits for a paused member
        yield cluster.leader


@pytest.fixture
def member(channel: Any, leader: LocalNode, tmp_path: Path) -> Iterator[Cluster]:
    """A member whose node has its own process, so that a test can pause and kill it."""
    ports: dict[str, Any] = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT)
    seed = leader.ref.addresses()["gossip"]
    with Cluster(handler=Keys, node_id="n2", data_dir=tmp_path, seeds_csv=seed, request_timeout=60, **ports) as cluster:
        channel.put(cluster, "key", "first")
        yield cluster


def change_other_keys(channel: Any, leader: LocalNode, count: int) -> None:
    for done in range(0, count, 4096):
        for answer in [leader.ref.ask(channel.other(), block=False) for _ in range(min(4096, count - done))]:
            answer.get(timeout=100)


@BOTH_ENDS
@pytest.mark.parametrize("forgotten", [False, True], ids=["session remembered", "session forgotten"])
def test_a_put_whose_answer_was_lost_never_overwrites_a_later_one(
    channel: Any, leader: LocalNode, member: Cluster, tmp_path: Path, forgotten: bool, end: signal.Signals
) -> None:
    pid, committed = node_of(tmp_path), threading.Event()

    def lose_answer(chunk: ForwardedChunk, place: Any) -> None:
        pause_process(pid)
        chunk.fail(LOST)
        committed.set()

    with ThreadPoolExecutor() as pool:
        try:
            with mock.patch.object(ForwardedChunk, "answer", lose_answer):
                put = pool.submit(channel.put, member, "key", "older")
                assert committed.wait(30)
            assert channel.get(leader, "key") == "older"
            older = channel.put(leader, "key", "newer") - 1
            change_other_keys(channel, leader, 10 + channel.rows * forgotten)
        finally:
            os.kill(pid, end)

    channel.put(member, "last", "1")  # follows any retry
    assert channel.get(leader, "key") == "newer"
    if not forgotten or type(put.exception()) is not Indeterminate:
        assert put.result() == older


@BOTH_ENDS
def test_a_put_that_was_lost_is_sent_again_in_a_cluster_with_a_long_history(
    channel: Any, leader: LocalNode, member: Cluster, tmp_path: Path, end: signal.Signals
) -> None:
    pid, lost = node_of(tmp_path), threading.Event()
    change_other_keys(channel, leader, channel.rows + 10)
    before = channel.put(member, "key", "older")

    def lose_request(_: Reception, batch: Any, *more: Any) -> None:
        pause_process(pid)
        batch.reply(batch.forward_id, None, LOST)
        lost.set()

    with ThreadPoolExecutor() as pool:
        try:
            with mock.patch.object(Reception, "receive", lose_request):
                put = pool.submit(channel.put, member, "key", "newer")
                assert lost.wait(30)
        finally:
            os.kill(pid, end)

    assert put.result() > before
    assert channel.get(leader, "key") == "newer"


@pytest.mark.parametrize("channel", [HandlerChannel])
def test_a_node_that_restarts_under_a_living_handler_applies_no_retry_again(channel: Any, member: Cluster, tmp_path: Path) -> None:
    """The results were only in the node's memory. This is how a retry gets AlreadyApplied."""
    member.apply("key", b"older", session="mine", number=1)
    channel.put(member, "key", "newer")
    os.kill(node_of(tmp_path), signal.SIGKILL)
    channel.put(member, "last", "1")
    with pytest.raises(AlreadyApplied):
        member.ref.ask(Apply("key", b"older", "mine", 1, again=True))
    assert channel.get(member, "key") == "newer"
