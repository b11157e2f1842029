"""Limits on connections, and on incomplete or unread data."""

from __future__ import annotations

import resource
import socket
import subprocess
import sys
import threading

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.proto.gossip_messages import Ack, Ping
from coterie.proto.gossip_stream import encode_stream
from coterie.proto.raft_codec import encode_request
from coterie.proto.raft_messages import COMMAND, AppendRequest, Header, LogEntry, PreVoteRequest, PreVoteResponse
from coterie.transport import connection_limit, http_server
from coterie.transport.connection_limit import LEAST, ConnectionLimit, allowed_connections
from coterie.transport.gossip import GossipTransport
from coterie.transport.http_server import HttpServer
from coterie.transport.raft_server import RaftServer
from tests.support.waiting import eventually

ME = Header("n9", "127.0.0.1:1")
WHOLE = encode_request(PreVoteRequest(ME, 0, 0, 0))


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


class Connection:
    def __init__(self):
        self.evicted = False

    def evict(self):
        self.evicted = True


# -- the rule ---------------------------------------------------------------------------------------------------------------------


def test_oldest_idle_connection_is_evicted_and_active_ones_stay():
    clock = Clock()
    limit, inside = ConnectionLimit(3, grace=1.0, clock=clock), [Connection() for _ in range(3)]
    for one in inside:
        assert limit.add(one) == (True, None)
    limit.prove(inside[0])
    assert limit.add(Connection()) == (False, None), "idle connections have a grace period"
    clock.now = 1.0
    one = Connection()
    assert limit.add(one) == (True, inside[1])
    assert [i.evicted for i in inside] == [False, True, False]
    limit.prove(one), limit.prove(inside[2])
    clock.now = 100.0
    assert limit.add(Connection()) == (False, None), "active connections must not be evicted"
    limit.remove(inside[1]), limit.remove(inside[0])
    assert len(limit) == 2 and limit.add(Connection()) == (True, None)


@given(st.lists(st.tuples(st.sampled_from(["enter", "spoke", "leave", "time"]), st.integers(0, 9)), max_size=80))
def test_limit_is_never_exceeded_and_active_connections_are_never_evicted(steps):
    clock = Clock()
    limit, connections, spoken, inside = ConnectionLimit(4, grace=1.0, clock=clock), [Connection() for _ in range(10)], set(), set()
    for what, number in steps:
        one = connections[number]
        if what == "enter" and one not in inside and not one.evicted:
            entered, evicted = limit.add(one)
            inside |= {one} if entered else set()
            inside -= {evicted}
            assert evicted not in spoken
        elif what == "spoke" and one in inside:
            limit.prove(one)
            spoken.add(one)
        elif what == "leave":
            limit.remove(one)
            inside.discard(one), spoken.discard(one)
        elif what == "time":
            clock.now += number / 4
        assert len(limit) == len(inside) <= 4
        assert not any(one.evicted for one in spoken)


def test_limit_leaves_file_descriptors_for_other_uses(monkeypatch):
    for soft, wanted, got in (
        (1024, 1024, 128),
        (100, 1024, LEAST),
        (1 << 20, 1024, 1024),
        (resource.RLIM_INFINITY, 1024, 1024),
        (1024, 2, 2),
    ):
        monkeypatch.setattr(connection_limit.resource, "getrlimit", lambda _, soft=soft: (soft, soft))
        assert allowed_connections(wanted) == got


def test_raise_file_limit_raises_the_soft_limit_of_descriptors():
    program = """
import resource
from coterie.transport.connection_limit import raise_file_limit
_, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
most = min(hard, 4096) if hard > 0 else 4096
resource.setrlimit(resource.RLIMIT_NOFILE, (256, most))
print(raise_file_limit(), resource.getrlimit(resource.RLIMIT_NOFILE)[0], most)
"""
    limits = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    assert limits[0] == limits[1] == limits[2]


# -- on each port -----------------------------------------------------------------------------------------------------------------


@pytest.fixture
def opened():
    sockets = []

    def dial(port):
        sock = socket.create_connection(("127.0.0.1", port), timeout=10)
        sockets.append(sock)
        return sock

    yield dial
    for sock in sockets:
        sock.close()


def ended(sock):
    try:
        return sock.recv(1) == b""
    except ConnectionError:
        return True


def test_idle_connections_cannot_block_the_raft_port(opened):
    server = RaftServer("127.0.0.1:0", lambda handle, request: handle.reply(PreVoteResponse(ME, 0, False)), name="n1", max_connections=4)
    try:
        known = opened(server.port)
        known.sendall(WHOLE)
        assert known.recv(1 << 16)
        strangers = [opened(server.port) for _ in range(3)]
        eventually(lambda: server.counters()["connections now"] == 4, "the port is full", within=10)

        def gets_in():
            peer = opened(server.port)
            try:
                peer.sendall(WHOLE)
                return bool(peer.recv(1 << 16))
            except ConnectionError:
                return False

        eventually(gets_in, "a peer can connect", within=10)
        assert ended(strangers[0]), "the oldest idle connection must be evicted"
        known.sendall(WHOLE)
        assert known.recv(1 << 16), "the active connection must stay"
        assert server.counters()["idle connections evicted"] >= 1
    finally:
        server.close()


def test_new_connections_share_a_limit_for_incomplete_messages(opened):
    server = RaftServer(
        "127.0.0.1:0", lambda handle, request: handle.reply(PreVoteResponse(ME, 0, False)), name="n1", max_half_bytes=1 << 20
    )
    half = encode_request(AppendRequest(ME, 1, 0, 0, 0, (LogEntry(1, 1, COMMAND, bytes(1 << 21)),)))[:200_000]
    try:
        first, second, known = opened(server.port), opened(server.port), opened(server.port)
        first.sendall(half)
        eventually(lambda: server.counters()["half bytes now"] == len(half), "the first message is held", within=10)
        second.sendall(half)
        assert ended(second), "two new connections must not exceed the shared limit"
        known.sendall(WHOLE)
        assert known.recv(1 << 16)
        known.sendall(half)
        eventually(lambda: server.counters()["half bytes now"] == 2 * len(half), "an active connection may hold more", within=10)
        first.close(), known.close()
        eventually(lambda: server.counters()["half bytes now"] == 0, "the memory is released", within=10)
    finally:
        server.close()


def test_idle_connections_cannot_block_the_gossip_port(opened):
    transport = GossipTransport(
        "127.0.0.1:0", "", None, lambda *_: None, lambda message, _: Ack(message.seq_no), lambda *_: None, name="n1", max_streams=3
    )
    ping = encode_stream(Ping(7, "n1"))
    try:
        strangers = [opened(transport.port) for _ in range(3)]
        eventually(lambda: transport.counters()["streams now"] == 3, "the port is full", within=10)

        def gets_in():
            peer = opened(transport.port)
            try:
                peer.sendall(ping)
                return bool(peer.recv(1 << 16))
            except ConnectionError:
                return False

        eventually(gets_in, "a peer can connect", within=10)
        assert ended(strangers[0])
        assert transport.counters()["idle streams evicted"] >= 1
    finally:
        transport.close()


async def app(scope, receive, send):
    """Respond to /large with 24 MB, and to others at once without reading the body."""
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b"x" * (24 << 20 if scope["path"] == "/large" else 2)})


def test_idle_connections_cannot_block_the_http_port(opened, monkeypatch):
    monkeypatch.setattr(http_server, "MAX_CONNECTIONS", 3)
    server = HttpServer("127.0.0.1:0", app, "n1")
    try:
        known = opened(server.port)
        known.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        assert known.recv(1 << 16)
        strangers = [opened(server.port) for _ in range(2)]

        def gets_in():
            peer = opened(server.port)
            try:
                peer.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
                return peer.recv(1 << 16).startswith(b"HTTP/1.1 200")
            except ConnectionError:
                return False

        eventually(gets_in, "a client can connect", within=10)
        assert ended(strangers[0])
        known.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        assert known.recv(1 << 16), "the active connection must stay"
        assert server.counters.snapshot()["idle connections evicted"] >= 1
    finally:
        server.close()


def test_client_that_does_not_read_is_disconnected_and_unread_data_limited(opened, monkeypatch):
    monkeypatch.setattr(http_server, "UNREAD_TIMEOUT", 0.3)
    server = HttpServer("127.0.0.1:0", app, "n1")
    try:
        opened(server.port).sendall(b"GET /large HTTP/1.1\r\nHost: x\r\n\r\n")
        eventually(lambda: server.counters.snapshot().get("answers unread") == 1, "the connection is closed after the timeout", within=10)
        monkeypatch.setattr(http_server, "UNREAD_TIMEOUT", 30.0)  # on a busy machine, this client may pause
        reader = opened(server.port)
        reader.sendall(b"GET /large HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        size = 0
        while more := reader.recv(1 << 20):
            size += len(more)
        assert size > 24 << 20, "a client that reads must get everything"
        monkeypatch.setattr(http_server, "UNREAD_TIMEOUT", 60.0)
        monkeypatch.setattr(http_server, "UNREAD_BYTES", 26 << 20)
        for _ in range(2):
            opened(server.port).sendall(b"GET /large HTTP/1.1\r\nHost: x\r\n\r\n")
        eventually(lambda: server.counters.snapshot()["answers unread"] == 2, "two large responses exceed the limit", within=10)
    finally:
        server.close()


def test_client_that_reads_gets_its_answer_while_another_does_not_read(opened, monkeypatch):
    monkeypatch.setattr(http_server, "UNREAD_TIMEOUT", 60.0)
    monkeypatch.setattr(http_server, "UNREAD_BYTES", 26 << 20)
    server = HttpServer("127.0.0.1:0", app, "n1")
    try:
        idle, reader = opened(server.port), opened(server.port)
        idle.sendall(b"GET /large HTTP/1.1\r\nHost: x\r\n\r\n")
        assert idle.recv(1)
        reader.sendall(b"GET /large HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        eventually(lambda: server.counters.snapshot().get("answers unread") == 1, "the first client is disconnected", within=10)
        size = 0
        while more := reader.recv(1 << 20):
            size += len(more)
        assert size > 24 << 20
    finally:
        server.close()


def test_body_that_continues_after_the_response_is_cut_off(opened, monkeypatch):
    monkeypatch.setattr(http_server, "LINGER", 0.3)
    server = HttpServer("127.0.0.1:0", app, "n1")
    stop = threading.Event()
    try:
        sock = opened(server.port)
        sock.sendall(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 100000000\r\n\r\n")
        assert sock.recv(1 << 16).startswith(b"HTTP/1.1 200")

        def broken():
            try:
                sock.sendall(b"x" * 1000)
            except OSError:
                return True
            return False

        eventually(broken, "the connection is closed in the middle of the body", within=10)
        assert server.counters.snapshot()["bodies without an end"] == 1
    finally:
        stop.set()
        server.close()
