"""The event stream over HTTP and in `coterie events`.

One line per event, a limit on listeners, and a clean end when the node stops.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from coterie import Cluster, Config
from coterie.actors.event_bus import EventStream
from coterie.actors.management import http_streams
from coterie.actors.management.http_streams import EventFeed, event_document
from coterie.actors.messages import ElectionStart, LeaderChanged, MemberJoin, ReplicationGap, Subscribe
from coterie.state.messages import MapChanges, StopWatch, WatchMap
from coterie.transport.http_server import HttpServer
from tests.support.management_world import FakeCluster, node_app
from tests.support.processes.commands import Program
from tests.support.waiting import eventually

FREE = {"raft_addr": "127.0.0.1:0", "mem_bind": "127.0.0.1:0", "mgmt_addr": "127.0.0.1:0"}
CTL = (sys.executable, "-m", "coterie.cli")


class Server:
    """A management server whose events come from the test."""

    def __init__(self) -> None:
        self.cluster = FakeCluster()
        self.streams: list[EventStream] = []
        self.cluster.answers[Subscribe] = self._subscribe
        self.cluster_service = service = self.cluster.service()
        self.feed = EventFeed(service, heartbeat=0.2)
        self.server = HttpServer("127.0.0.1:0", node_app(service, self.feed), "n1")
        self.addr = f"127.0.0.1:{self.server.port}"

    def _subscribe(self, message: Subscribe) -> EventStream:
        stream = EventStream(message.capacity, lambda: self.streams.remove(stream))
        self.streams.append(stream)
        return stream

    def emit(self, event: Any) -> None:
        for stream in list(self.streams):
            stream.offer(event)


@pytest.fixture
def server() -> Iterator[Server]:
    server = Server()
    yield server
    server.feed.close()
    server.server.close()


class Listener:
    def __init__(self, server: Server) -> None:
        self.connection = http.client.HTTPConnection("127.0.0.1", server.server.port, timeout=20)
        self.connection.request("GET", "/events")
        self.answer = self.connection.getresponse()

    def line(self) -> dict[str, Any] | None:
        """Return the next line, or None at the end."""
        text = self.answer.readline()
        document: dict[str, Any] | None = json.loads(text) if text else None
        return document

    def event(self) -> dict[str, Any]:
        """Return the next event that is no heartbeat."""
        while (line := self.line()) is not None:
            if line["event"] != "heartbeat":
                return line
        raise AssertionError("the stream has ended")

    def close(self) -> None:
        self.answer.close()
        self.connection.close()


@pytest.fixture
def listen(server: Server) -> Iterator[Callable[[], Listener]]:
    with contextlib.ExitStack() as stack:

        def listen() -> Listener:
            listener = Listener(server)
            stack.callback(listener.close)
            return listener

        yield listen


@pytest.fixture
def listener(listen: Callable[[], Listener]) -> Listener:
    return listen()


# -- the endpoint -----------------------------------------------------------------------------------------------------------------


def test_events_arrive_as_lines_in_order(server: Server, listener: Listener) -> None:
    assert (listener.answer.status, listener.answer.headers["content-type"]) == (200, "application/x-ndjson")
    first = listener.line()
    assert first is not None and (first["event"], first["node"], first["missed"]) == ("heartbeat", "n1", 0)
    server.emit(LeaderChanged(1.5, 3, "n2", "h:1"))
    server.emit(MemberJoin(2.5, 3, "n3", "h:2"))
    assert listener.event() == {"event": "LeaderChanged", "time": 1.5, "term": 3, "leaderId": "n2", "leaderAddr": "h:1"}
    assert listener.event() == {"event": "MemberJoin", "time": 2.5, "term": 3, "memberId": "n3", "addr": "h:2"}
    assert event_document(ReplicationGap(1.0, 2, "t", 3, 4))["firstMissing"] == 3


def test_a_head_request_ends_and_leaves_no_listener(server: Server) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", server.server.port, timeout=20)
    with contextlib.closing(connection):
        for _ in range(2):  # the second one needs the end of the first answer
            connection.request("HEAD", "/events")
            answer = connection.getresponse()
            assert (answer.status, answer.read()) == (200, b"")
        eventually(lambda: not server.streams)


def test_without_following_the_answer_ends_after_the_latest_events(server: Server) -> None:
    def subscribe(message: Subscribe) -> EventStream:
        assert (message.past, message.replay) == (True, False)
        stream = server._subscribe(message)
        stream.offer(ElectionStart(1.0, 4))
        stream.offer(LeaderChanged(2.0, 4, "n2", "h:1"))
        return stream

    server.cluster.answers[Subscribe] = subscribe
    connection = http.client.HTTPConnection("127.0.0.1", server.server.port, timeout=20)
    connection.request("GET", "/events?follow=false")
    lines = connection.getresponse().read().splitlines()
    connection.close()
    assert [json.loads(line)["event"] for line in lines] == ["ElectionStart", "LeaderChanged"]
    assert not server.streams


def test_an_idle_stream_sends_heartbeats(listener: Listener) -> None:
    assert [(listener.line() or {}).get("event") for _ in range(3)] == ["heartbeat"] * 3


def test_a_large_map_does_not_delay_other_requests(server: Server) -> None:
    def get(path: str) -> bytes:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", server.server.port, timeout=5)) as connection:
            connection.request("GET", path)
            return connection.getresponse().read()

    class Changes(tuple[Any, ...]):
        def __iter__(self) -> Iterator[Any]:
            answers.append(get("/livez"))  # while the server converts the map
            return super().__iter__()

    answers: list[bytes] = []
    changes = MapChanges("flags", Changes([("beta", b"true", 3, False)]), 3, snapshot=True)
    server.cluster.answers |= {WatchMap: lambda message: bool(message.ref.ask(changes)), StopWatch: True}
    connection = http.client.HTTPConnection("127.0.0.1", server.server.port, timeout=20)
    connection.request("GET", "/map-changes?map=flags")
    answer = connection.getresponse()
    lines = iter(lambda: json.loads(answer.readline()), None)
    snapshot = next(line for line in lines if line["event"] != "heartbeat")
    assert (answers, snapshot["items"]) == ([b"ok"], [{"key": "beta", "value": True, "revision": 3}])
    answer.close()
    connection.close()


def test_a_slow_listener_gets_the_number_of_missed_events(server: Server, listener: Listener) -> None:
    listener.line()
    stream = server.streams[0]
    state = (LeaderChanged(1.0, 4, "n2", "h:1", current=True),)
    with stream._changed:  # keep the feed from reading until all events are in the stream
        for _ in range(http_streams.CAPACITY + 7):
            stream.offer(ElectionStart(1.0, 4), state)
    for _ in range(http_streams.CAPACITY):
        assert listener.event()["event"] == "ElectionStart"
    missed, current = listener.event(), listener.event()
    assert (missed["event"], missed["count"]) == ("EventsMissed", 7)
    assert (current["event"], current["leaderId"], current["current"]) == ("LeaderChanged", "n2", True)


def test_a_closed_connection_ends_its_subscription(server: Server) -> None:
    for _ in range(3):
        listener = Listener(server)
        listener.line()
        assert len(server.streams) == 1
        listener.close()
        eventually(lambda: not server.streams, within=10)


def test_a_listener_that_never_reads_does_not_delay_others(server: Server, listener: Listener) -> None:
    with socket.create_connection(("127.0.0.1", server.server.port)) as silent:
        silent.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        silent.sendall(b"GET /events HTTP/1.1\r\nHost: h\r\n\r\n")
        eventually(lambda: len(server.streams) == 2, within=10)
        for number in range(40):
            for _ in range(100):
                server.streams[1].offer(MemberJoin(1.0, number, "n" * 100, "h:1"))
            server.streams[0].offer(ElectionStart(1.0, number))
            assert listener.event()["term"] == number
    eventually(lambda: len(server.streams) == 1, within=10)


def test_the_number_of_listeners_is_limited(server: Server, listen: Callable[[], Listener], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_streams, "MAX_LISTENERS", 2)
    listeners = [listen() for _ in range(2)]
    assert [listener.line() is not None for listener in listeners] == [True, True]
    third = listen()
    assert third.answer.status == 429
    assert json.loads(third.answer.read())["kind"] == "Overloaded"
    listeners[0].close()
    eventually(lambda: len(server.streams) == 1, within=10)
    assert listen().answer.status == 200


def test_a_subscription_that_opens_after_the_timeout_is_closed(server: Server) -> None:
    """The client has its error by then, so no one else would close the stream."""
    server.cluster.answers[Subscribe] = FakeCluster.PENDING
    server.cluster_service.timeout = 0.1
    late = Listener(server)
    assert late.answer.status == 504
    late.close()
    server.cluster.pending[0].set(server._subscribe(Subscribe()))
    assert not server.streams


def test_closing_the_feed_ends_all_streams_after_their_pending_events(
    server: Server, listen: Callable[[], Listener], listener: Listener
) -> None:
    listener.line()
    server.emit(ElectionStart(1.0, 9))
    server.feed.close()
    assert listener.event()["term"] == 9, "the stream delivers pending events first"
    while listener.line() is not None:
        pass
    eventually(lambda: not server.streams, within=10)
    late = listen()
    assert (late.answer.status, json.loads(late.answer.read())["kind"]) == (503, "Unreachable")


# -- the command ------------------------------------------------------------------------------------------------------------------


def events(server: Server, *arguments: str) -> Program:
    program = Program(*CTL, "events", "--addr", server.addr, *arguments)
    eventually(lambda: program.lines or program.process.poll() is not None, "it listens", within=20)
    return program


def test_the_events_command_stops_after_count_events(server: Server) -> None:
    program = events(server, "--count", "2")
    server.emit(ElectionStart(1.0, 4))
    server.emit(LeaderChanged(2.0, 4, "n2", "h:1"))
    assert program.process.wait(20) == 0
    program.kill()
    assert program.lines[0] == f"coterie: listening to {server.addr}; press Ctrl-C to stop"
    assert [json.loads(line)["event"] for line in program.lines[1:]] == ["ElectionStart", "LeaderChanged"]


def test_the_events_command_prints_readable_lines_on_a_terminal(server: Server) -> None:
    program = events(server, "--count", "1", "--output", "table")
    server.emit(LeaderChanged(2.0, 4, "n2", "h:1"))
    assert program.process.wait(20) == 0
    program.kill()
    assert program.text.endswith("LeaderChanged  term 4  leaderId n2  leaderAddr h:1")


def test_the_events_command_stops_after_its_duration_and_on_ctrl_c(server: Server) -> None:
    ran = subprocess.run([*CTL, "events", "--addr", server.addr, "--for", "300ms"], capture_output=True, text=True, timeout=60, check=False)
    assert (ran.returncode, ran.stdout) == (0, "")
    program = events(server)
    server.emit(ElectionStart(1.0, 4))
    program.wait_line("ElectionStart")
    assert program.stop(signal.SIGINT) == 0
    assert "Traceback" not in program.text


def test_the_events_command_reports_that_the_node_is_stopping() -> None:
    with Cluster(Config(node_id="n1", in_memory=True, bootstrap=True, **FREE)) as node:
        addr = node.ref.addresses()["mgmt"]
        program = Program(*CTL, "events", "--addr", addr)
        actor = node.ref.actor
        eventually(lambda: actor._components.events._actor_weakref()._streams, within=10)
    assert program.process.wait(20) == 2
    program.kill()
    assert program.lines[-1] == f"coterie: {addr} ended the connection: the node is stopping"
