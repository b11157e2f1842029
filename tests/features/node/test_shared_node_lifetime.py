"""A shared node survives each process of a service, restarts after a crash, and ends with the last process."""

from __future__ import annotations

import os
import resource
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from coterie import (
    ClusterSupervisor,
    Config,
    Status,
    __version__,
)
from coterie.actors.runtime import LightFuture
from coterie.node.ipc.connection import Connection
from coterie.node.ipc.launch import connect, node_settings
from coterie.node.ipc.messages import Detach, Hello
from coterie.node.process.server import ServiceServer
from tests.support.processes.nodes import node_of
from tests.support.processes.services import ANY, Service, handled, kill_node, running_node
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")


def test_the_node_starts_again_after_a_crash(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    assert worker("cluster.publish('t', b'1').seq") == 1
    before = kill_node(directory)
    assert worker("cluster.publish('t', b'2', message_id='a', timeout=60).seq") == 2
    assert worker("cluster.write('who')") == str(worker.process.pid).encode()
    assert node_of(directory) not in (0, before)
    eventually(lambda: [seq for _, _, seq, _ in handled(directory)][-1] == "2")


def test_the_last_stop_ends_the_node_and_waits_for_that(directory: Path, services: Callable[..., Service]) -> None:
    first, second = services(), services()
    first("cluster.start() and 0")
    second("cluster.start() and 0")
    node = running_node(directory)
    first("cluster.stop()")
    assert second("cluster.publish('t', b'1').seq") == 1
    second("cluster.stop()")
    eventually(lambda: not Path(f"/proc/{node}").exists())  # the process that started it has to collect its exit code
    assert first("cluster.publish('t', b'2')").startswith("ActorDeadError")
    assert first("cluster.start().publish('t', b'2').seq") == 2


def test_a_node_stays_during_a_reload(directory: Path, services: Callable[..., Service]) -> None:
    first = services(linger=600.0)
    first("cluster.start() and 0")
    node = running_node(directory)
    first.kill()
    second = services(linger=600.0)
    second("cluster.start() and 0")
    assert node_of(directory) == node


def test_a_node_ends_after_all_its_processes_were_killed(directory: Path, services: Callable[..., Service]) -> None:
    workers = [services(linger=1.0) for _ in range(2)]
    for worker in workers:
        worker("cluster.start() and 0")
    for worker in workers:
        worker.kill()
    eventually(lambda: node_of(directory) == 0)


def test_a_node_with_a_short_linger_still_waits_for_its_first_process(directory: Path, services: Callable[..., Service]) -> None:
    worker = services(linger=0.001)
    assert worker("cluster.publish('t', b'1').seq") == 1
    worker.kill()
    eventually(lambda: node_of(directory) == 0)


def test_the_next_start_works_after_everything_was_killed(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("cluster.publish('t', b'1').seq")
    kill_node(directory)
    worker.kill()
    assert services()("cluster.publish('t', b'2', timeout=60).seq") == 2


def test_a_failed_node_is_replaced(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("exec(TELEMETRY, globals()) or cluster.start() and 0")
    node = running_node(directory)
    resource.prlimit(node, resource.RLIMIT_FSIZE, (0, 0))  # each write to its disk fails
    worker("outcome(cluster.publish, 't', b'1')")
    eventually(lambda: node_of(directory) not in (0, node))
    assert worker("cluster.publish('t', b'2', timeout=60).topic") == "t"
    assert worker("any('this node has failed' in record.getMessage() for record in records)")
    assert worker("cluster.status().notices") == ("the node n1 has restarted because its process had failed; its log has the reason",)


def test_the_node_starts_again_after_the_application_has_changed_its_working_directory(
    directory: Path, services: Callable[..., Service]
) -> None:
    worker = services(data_dir=os.path.relpath(directory))
    assert worker("cluster.publish('t', b'1').seq") == 1
    worker("os.chdir('/')")
    kill_node(directory)
    assert worker("cluster.publish('t', b'2', message_id='a', timeout=60).seq") == 2


def test_processes_that_stop_together_wait_for_the_end_of_the_node(directory: Path, services: Callable[..., Service]) -> None:
    first, second = services(pause=1.5), services()
    first("cluster.start() and 0")
    second("cluster.publish('t', b'1').seq")
    first.post("cluster.stop()")  # its handler is busy
    second("time.sleep(0.3)")
    second("cluster.stop()")
    first.answer()
    assert not (directory / "node.sock").exists()


def test_a_process_can_stop_while_another_one_starts(services: Callable[..., Service]) -> None:
    first, second, third = services(pause=1.0), services(), services()
    first("cluster.start() and 0")
    second("cluster.publish('t', b'1').seq")
    third("time.time() and 0")  # it has imported everything
    first.post("cluster.stop()")  # its handler is busy
    second("time.sleep(0.2)")
    third("cluster.start() and 0")
    first.answer()


def test_a_process_can_leave_a_node_that_stops_already(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    config = Config(node_id="n1", data_dir=str(tmp_path / "n1"), raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, isolation="thread")
    node, left = ClusterSupervisor.start(config), LightFuture()
    server = ServiceServer.start(config, node, linger=60.0, end=lambda: None)
    sock = connect(tmp_path / "n1")
    assert sock is not None
    connection = Connection(sock, "test", lambda message, reply: None, lambda connection, unanswered: None)
    connection.start()
    try:
        welcome = LightFuture()
        connection.ask(Hello(__version__, os.getpid(), node_settings(config), 30, "p"), welcome)
        welcome.get(timeout=60)
        node.stop()
        connection.ask(Detach(), left)
        assert left.get(timeout=60) is True
    finally:
        connection.close()
        server.stop()
        node.stop()
    assert "failed" not in caplog.text


class HoldsStatus:
    """The reference of a node that does not take a `Status` until `free` is set."""

    def __init__(self, node: Any) -> None:
        self.node, self.free = node, threading.Event()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.node, name)

    def ask(self, message: Any, **options: Any) -> Any:
        if isinstance(message, Status):
            self.free.wait()
        return self.node.ask(message, **options)


def test_the_last_stop_ends_the_node_although_another_process_is_just_closing_its_connection(tmp_path: Path) -> None:
    config = Config(node_id="n1", data_dir=str(tmp_path / "n1"), raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, isolation="thread")
    node, ended = HoldsStatus(ClusterSupervisor.start(config)), threading.Event()
    server = ServiceServer.start(config, node, linger=600.0, end=ended.set)
    connections = []
    try:
        for name in ("first", "second"):
            sock, welcome = connect(tmp_path / "n1"), LightFuture()
            assert sock is not None
            connections.append(Connection(sock, "test", lambda message, reply: None, lambda connection, unanswered: None))
            connections[-1].start()
            connections[-1].ask(Hello(__version__, os.getpid(), node_settings(config), 30, name), welcome)
            welcome.get(timeout=60)
        first, second = connections
        first.ask(Detach(), LightFuture())
        first.tell(Status())  # its thread in the node notices the end of the connection later
        first.wait_closed(60)
        assert not ended.is_set()
        second.ask(Detach(), LightFuture())
        assert ended.wait(60)
    finally:
        node.free.set()
        for connection in connections:
            connection.close()
        server.stop()
        node.stop()


def test_the_node_restarts_with_the_new_settings_when_the_last_old_process_ends(directory: Path, services: Callable[..., Service]) -> None:
    old = services()
    assert old("cluster.publish('t', bytes(5000)).seq") == 1
    node = running_node(directory)
    new = services(max_payload=1000)
    assert new("cluster.publish('t', bytes(5000)).seq") == 2
    old("cluster.stop()")
    eventually(lambda: node_of(directory) not in (0, node))
    assert new("outcome(cluster.publish, 't', bytes(5000))") == "PayloadTooLarge"
    assert new("cluster.publish('t', b'x').seq") == 3
