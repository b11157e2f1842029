"""The supervisor: refused requests, and stopping in time."""

from __future__ import annotations

import math
import sys
import threading
import time

import httpx
import pykka
import pytest

from coterie import (
    Apply,
    ClusterSupervisor,
    Config,
    ElectionStart,
    HandlerActor,
    HandlerFailed,
    Leave,
    Publish,
    Read,
    RegisterHandler,
    Status,
    Subscribe,
    Write,
)
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.errors import InvalidRequest
from coterie.actors.event_bus import Emit
from coterie.actors.membership.messages import Member, MembershipEvent, MembershipView
from coterie.actors.raft.messages import GetRaftView, RaftView
from coterie.actors.runtime import MAX_RESTARTS
from coterie.node.messages import MembershipChanged, Started
from tests.support.cores.actors import actor_of
from tests.support.waiting import eventually

ANY = "127.0.0.1:0"


class Plain(pykka.ThreadingActor):
    """An actor that is no HandlerActor.

    Its replies are futures of pykka, which have no callbacks.
    """


def config(**more):
    return Config(node_id="n1", in_memory=True, bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, **more)


@pytest.fixture(scope="module")
def node():
    ref = ClusterSupervisor.start(config(repl_retry=0.2, repl_attempts=5))
    yield ref
    ref.stop()


def test_plain_pykka_actor_is_refused_as_a_handler():
    node, plain = ClusterSupervisor.start(config()), Plain.start()
    try:
        with pytest.raises(InvalidRequest, match="HandlerActor"):
            node.ask(RegisterHandler(plain))
        assert node.ask(Publish("t", b"1")).seq == 1
    finally:
        plain.stop()
        node.stop()


@pytest.mark.parametrize("timeout", [0, -1, math.nan, math.inf, 1e300, "soon", True])
def test_invalid_timeout_is_refused_in_every_request(node, timeout):
    for message in (
        Publish("t", b"1", timeout=timeout),
        Write("w", timeout=timeout),
        Read("r", timeout=timeout),
        Leave("n9", timeout=timeout),
    ):
        with pytest.raises(InvalidRequest, match="timeout="):
            node.ask(message)
    assert node.ask(Publish("t", b"1", timeout=5)).seq < node.ask(Publish("t", b"1", timeout="5s")).seq


def test_invalid_requests_without_a_reply_do_not_end_the_node(node):
    for _ in range(MAX_RESTARTS + 2):
        node.tell(Leave(""))
        node.tell("no request")
        node.tell(Read("count", b"", timeout=-1, consistency="local"))
    assert node.ask(Status()).answered_by == "n1"
    with pytest.raises(InvalidRequest, match="handler"):  # from the actor for such reads, which runs
        node.ask(Read("count", b"", consistency="local"))


def test_metrics_count_a_crash_of_the_supervisor(node):
    view = actor_of(node)._observed.membership
    node.tell(MembershipChanged(view, MembershipEvent("unknown", Member("n2", "127.0.0.1:1", {}))))
    node.ask(Status())
    assert 'coterie_actor_restarts_total{concern="supervisor"}' in httpx.get(f"http://{node.addresses()['http']}/metrics").text


@pytest.mark.alone
def test_blocked_application_delays_stopping_for_less_than_ten_seconds():
    over, inside = threading.Event(), threading.Semaphore(0)

    def stuck(*_):
        inside.release()
        over.wait(60)

    class Stuck(HandlerActor):
        def handle_sync(self, topic, data):
            stuck()

    before = set(threading.enumerate())
    node = ClusterSupervisor.start(config(app_handlers=Stuck, on_leader_change=stuck))
    threads = set(threading.enumerate()) - before
    try:
        node.ask(Publish("t", b"1"))
        assert inside.acquire(timeout=10)
        assert inside.acquire(timeout=10)
        began = time.monotonic()
        node.stop()
        assert time.monotonic() - began < 10.0
    finally:
        over.set()
        for thread in threads:
            if thread.name.endswith(("handler", "callbacks")):
                thread.join(10)


class Exits(HandlerActor):
    """Calls sys.exit on request, and stores the records that it got."""

    strict = False

    def __init__(self):
        super().__init__()
        self.received = []

    def handle_sync(self, topic, data):
        if data == b"exit":
            sys.exit(3)
        self.received.append(data)

    def handle_apply(self, index, op, data):
        return sys.exit(3) if op == "exit" else b"done"

    def handle_write(self, op, request):
        return sys.exit(3) if op == "exit" else b"written"


def test_handler_that_calls_sys_exit_fails_that_request_and_blocks_no_others(node):
    handler = Exits.start()
    node.ask(RegisterHandler(handler))
    for message in (Write("exit"), Apply("exit")):
        with pytest.raises(HandlerFailed, match="SystemExit"):
            node.ask(message)
    assert node.ask(Write("w")) == b"written"
    assert node.ask(Apply("a")).result == b"done"
    for data in (b"exit", b"behind it"):
        node.ask(Publish("exits", data))
    eventually(
        lambda: any("exits" in text and "SystemExit" in text for text in node.ask(Status()).warnings),
        "the status shows the error",
        within=10,
    )
    eventually(lambda: b"behind it" in actor_of(handler).received, "the next record is delivered", within=10)
    handler.stop()
    with pytest.raises(HandlerFailed, match="handler actor of 'n1' is dead"):
        node.ask(Write("w"))


def test_view_from_the_start_does_not_replace_newer_ones(node):
    actor = actor_of(node)
    eventually(lambda: node.ask(Status()).leader_id == "n1", "it is the leader", within=10)
    seen, topology = node.ask(Subscribe(replay=False)), actor._observed.topology
    node.tell(Started(RaftView(), MembershipView((Member("n9", "n9:1", {}),))))
    assert node.ask(Status()).leader_id == "n1"
    assert actor._observed.topology == topology
    assert seen.get(0) is None
    seen.close()


def test_status_shows_events_missed_by_slow_listeners(node):
    with node.ask(Subscribe(capacity=1)) as slow:
        bus = actor_of(node)._components.events
        for _ in range(4):
            bus.tell(Emit(ElectionStart(0.0, 1)))
        assert node.ask(Status()).dropped["events: missed by slow listeners"] == 3
        assert slow.missed == 3


def test_election_during_the_start_is_reported_once():
    """Raft's events during the start are older than its final answer."""
    led = []
    node = ClusterSupervisor.start(config(on_leader_change=led.append))
    try:
        assert node.ask(Publish("t", b"1")).seq == 1
        assert node.ask(Status()).leader_id == "n1"
        assert "go_cluster_leader_changes_total 1.0" in httpx.get(f"http://{node.addresses()['http']}/metrics").text
    finally:
        node.stop()
    assert [info.id for info in led][:1] == ["n1"]


def test_member_that_joins_or_changes_is_dialled_at_once(node, monkeypatch):
    supervisor, seen = actor_of(node), []
    links = actor_of(supervisor._components.raft)._links
    monkeypatch.setattr(links, "seen", seen.append)
    for kind in ("failed", "join", "update", "leave"):
        back = Member(f"n-{kind}", "127.0.0.1:1", {})
        node.tell(MembershipChanged(supervisor._observed.membership, MembershipEvent(kind, back)))
    eventually(lambda: len(seen) >= 2, "Raft knows of both live members", within=10)
    supervisor._components.raft.ask(GetRaftView())
    assert seen == ["n-join", "n-update"]


def test_start_reads_the_message_ids_of_the_buffer_only_twice(tmp_path, monkeypatch):
    read, read_all_of = [], LmdbBuffer._read_all_of
    monkeypatch.setattr(LmdbBuffer, "_read_all_of", lambda buffer, transaction: read.append(1) or read_all_of(buffer, transaction))
    ClusterSupervisor.start(config(data_dir=tmp_path, isolation="thread")).stop()
    read.clear()
    ClusterSupervisor.start(config(data_dir=tmp_path, isolation="thread")).stop()
    assert len(read) == 2
