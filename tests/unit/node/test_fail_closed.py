"""A node whose disk fails refuses requests and still reports its status."""

from __future__ import annotations

import threading

import pytest

from coterie import ClusterSupervisor, Config, Publish, Status, StorageError, Write
from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.actors.errors import Indeterminate
from coterie.actors.runtime import Crash
from tests.support.cores.actors import actor_of
from tests.support.waiting import eventually

WAIT = 10.0
ANY = "127.0.0.1:0"


@pytest.fixture
def node(tmp_path):
    ref = ClusterSupervisor.start(
        Config(node_id="n1", bootstrap=True, data_dir=tmp_path, isolation="thread", raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY)
    )
    yield ref
    ref.stop()


def test_node_with_a_full_disk_refuses_requests_and_reports_the_reason(node, monkeypatch):
    assert node.ask(Publish("t", b"1")).seq == 1
    eventually(lambda: node.ask(Status()).roster, "the leader has written its own entry, which would otherwise fail first")
    write = LmdbEnvironment.write

    def full(environment, work):
        if not threading.current_thread().name.endswith("/raft"):  # the buffer stores the first record later
            return write(environment, work)
        raise StorageError("no space left on device")

    monkeypatch.setattr(LmdbEnvironment, "write", full)
    with pytest.raises(Indeterminate):
        node.ask(Publish("t", b"2"))
    assert isinstance(node.failure() or wait_until_failed(node), StorageError)
    for _ in range(2):
        for request in (Publish("t", b"3"), Write("op"), Write("op", b"", 0.5)):
            with pytest.raises(StorageError, match="no space left"):
                node.ask(request)
        node.tell(Write("told"))
        status = node.ask(Status())
        assert not status.healthy
        assert any("no longer serves requests" in warning for warning in status.warnings)
    supervisor = actor_of(node)
    assert "go_cluster_is_leader 0.0" in supervisor._components.metrics.text().decode()


def wait_until_failed(node):
    eventually(lambda: node.failure() is not None, "the supervisor knows of the failure", within=WAIT)
    return node.failure()


@pytest.mark.parametrize("concern", ["raft", "publisher", "delivery", "commands", "state", "buffer"])
def test_node_stops_voting_when_an_actor_that_cannot_resume_crashes(node, monkeypatch, concern):
    assert node.ask(Publish("t", b"1")).seq == 1
    actors = dict(actor_of(node)._components.actors())

    def crash():
        raise ZeroDivisionError("a bug")

    monkeypatch.setattr(actor_of(actors[concern]), "flush", crash)
    actors[concern].tell("a message that wakes the actor")
    assert f"no longer serves requests: {concern}: " in str(wait_until_failed(node))
    assert actors["raft"].actor_stopped.wait(WAIT)
    with pytest.raises(StorageError, match=concern):
        node.ask(Publish("t", b"2"))


def test_failed_node_does_not_spin(monkeypatch):
    """The quorum timer stays due after a failure.

    It must not wake the supervisor in a loop.
    """
    node = ClusterSupervisor.start(
        Config(node_id="n1", in_memory=True, bootstrap=True, auto_join=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY)
    )
    try:
        node.ask(Publish("t", b"1"))
        supervisor = actor_of(node)
        eventually(lambda: supervisor._quorum.next_time() is not None, "the quorum timer is set", within=WAIT)
        supervisor._crashed_elsewhere(Crash("raft", StorageError("no space left on device"), True))
        wait_until_failed(node)
        wakes, on_wake = [], supervisor.on_wake
        monkeypatch.setattr(supervisor, "on_wake", lambda now: wakes.append(now) or on_wake(now))
        eventually(lambda: wakes and wakes[-1] - wakes[0] > 1.0, "a second has passed", within=WAIT)
        assert len(wakes) < 50
    finally:
        node.stop()


def test_publish_gets_the_reason_even_before_the_publisher_has_stopped(node, monkeypatch):
    free = threading.Event()

    publisher = node.publisher
    actor = actor_of(publisher)
    monkeypatch.setitem(actor._handlers, str, lambda message: free.wait(WAIT))
    publisher.tell("a message that blocks the publisher")
    supervisor = actor_of(node)
    try:
        supervisor._crashed_elsewhere(Crash("raft", StorageError("no space left on device"), True))
        assert isinstance(wait_until_failed(node), StorageError)
        assert not publisher.actor_stopped.is_set()
        with pytest.raises(StorageError, match="no space left"):
            node.ask(Publish("t", b"1"), timeout=WAIT)
    finally:
        free.set()
