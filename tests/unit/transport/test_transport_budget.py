"""Addresses that use too much processor time are slowed down or refused.

Others are not affected.
"""

from __future__ import annotations

import asyncio
import time

import grpc
import pytest

from coterie.proto.gossip_messages import Ack, Ping
from coterie.proto.gossip_security import Security
from coterie.proto.raft_codec import encode_request
from coterie.proto.raft_messages import AppendRequest, Header, LogEntry
from coterie.transport.budget import MEASURED, SAVED, SHARE, Budget, Meter, metered
from coterie.transport.gossip import GossipTransport
from coterie.transport.grpc_server import GrpcServer, Method
from coterie.transport.http_server import HttpServer
from coterie.transport.limits import Complaints, Counters
from coterie.transport.raft_server import RaftServer
from tests.support.waiting import eventually
from tests.support.wire.sockets import Recorder, connected, read_to_end


class Setup:
    def __init__(self, **options):
        self.now = 100.0
        self.counters = Counters()
        self.budget = Budget(Complaints("n1/raft", self.counters), clock=lambda: self.now, **options)


def work(seconds):
    until = time.thread_time() + seconds
    while time.thread_time() < until:
        pass


def test_address_may_use_its_saved_time_and_then_its_share():
    setup = Setup()
    setup.budget.spend("10.0.0.1", SAVED)
    assert setup.budget.owed("10.0.0.1") == 0
    setup.budget.spend("10.0.0.1", 1.0)
    assert setup.budget.owed("10.0.0.1") == pytest.approx(1.0 / SHARE)
    assert setup.budget.owed("10.0.0.2") == 0
    assert setup.counters.snapshot() == {"above its processor time": 1}
    setup.now += 1.0 / SHARE
    assert setup.budget.owed("10.0.0.1") == 0


@pytest.mark.parametrize(("options", "host"), [({}, "127.0.0.1"), ({}, "::1"), ({"unlimited": True}, "10.0.0.1")])
def test_this_machine_and_holders_of_a_certificate_are_not_limited(options, host):
    setup = Setup(**options)
    setup.budget.spend(host, 1000)
    assert setup.budget.owed(host) == 0


def test_thread_is_charged_for_its_work():
    setup = Setup()
    meter = Meter(setup.budget, "10.0.0.1")
    work(0.05)
    meter.settle()
    setup.budget.spend("10.0.0.1", SAVED)
    assert setup.budget.owed("10.0.0.1") >= 0.05 / SHARE


def test_coroutine_is_charged_for_its_steps_but_not_for_waiting():
    setup = Setup()

    async def answer():
        work(0.02)
        await asyncio.sleep(0.1)
        work(0.02)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await asyncio.sleep(10)
        return "done"

    assert asyncio.run(metered(answer(), setup.budget, "10.0.0.1")) == "done"
    setup.budget.spend("10.0.0.1", SAVED)
    assert 0.04 <= setup.budget.owed("10.0.0.1") * SHARE < 0.09


def test_memory_for_many_addresses_is_released():
    setup = Setup()
    for number in range(10_000):
        setup.budget.spend(f"10.1.{number >> 8}.{number & 255}", 0.001)
        setup.now += 0.01
    assert len(setup.budget) <= 4096


# -- the servers. Here this machine is limited, and has already used too much time ------------------------------------------------

HERE = "127.0.0.1"


def exhausted(server, seconds=SAVED + 30):
    """Return the counters that record the refusals."""
    counters = Counters()
    server.budget = Budget(Complaints("n1", counters), local=True)
    server.budget.spend(HERE, seconds)
    return counters


@pytest.fixture
def gossip():
    heard = Recorder()
    transport = GossipTransport(
        f"{HERE}:0",
        "",
        None,
        lambda messages, errors, source: heard(messages),
        lambda message, source: Ack(message.seq_no),
        lambda *_: None,
    )
    yield transport, heard
    transport.close()


def test_gossip_ignores_an_address_above_its_budget(gossip):
    transport, heard = gossip
    counters = exhausted(transport)
    assert transport.send(HERE, transport.port, [Ping(1, "n1")])
    assert not transport.stream_ping(HERE, transport.port, Ping(2, "n1"), 5.0)
    eventually(lambda: counters.snapshot()["above its processor time"] == 2, "both are refused and counted", within=10)
    transport.budget = Budget(Complaints("n1", counters))
    assert transport.send(HERE, transport.port, [Ping(3, "n1")])
    assert heard.wait(1) == [(Ping(3, "n1"),)]
    assert transport.stream_ping(HERE, transport.port, Ping(4, "n1"), 5.0)


def test_replayed_encrypted_packets_do_not_use_up_the_budget_of_a_member():
    """A replayed packet decrypts, and may have the member's address.

    Otherwise an attacker could silence the member.
    """
    heard = Recorder()
    security = Security(b"", (bytes(32),))
    transport = GossipTransport(
        f"{HERE}:0", "", security, lambda messages, errors, source: heard(messages), lambda *_: None, lambda *_: None
    )
    try:
        counters = exhausted(transport)
        assert transport.send(HERE, transport.port, [Ping(1, "n1")])
        assert heard.wait(1) == [(Ping(1, "n1"),)]
        assert counters.snapshot() == {}
    finally:
        transport.close()


@pytest.fixture
def calls():
    """Return (server, caller).

    `caller("Ask", b"…")` sends a request like a probe does. "Work" needs a worker thread.
    """
    methods = {name: Method(kind, lambda body, call: body[:8]) for name, kind in (("Ask", "control"), ("Work", "work"))}
    server = GrpcServer(f"{HERE}:0", {"test.Echo": methods}, "n1")
    with grpc.insecure_channel(f"{HERE}:{server.port}") as channel:
        yield server, lambda method, body=b"a": channel.unary_unary(f"/test.Echo/{method}")(body, timeout=10)
    server.stop()


def test_grpc_delays_calls_of_an_address_above_its_budget(calls):
    """Many clients can share an address behind a proxy or a Kubernetes service."""
    server, call = calls
    call("Work")  # opens the channel
    exhausted(server, SAVED + 0.2)
    began = time.monotonic()
    assert call("Work") == b"a"
    assert time.monotonic() - began >= 0.3


def test_grpc_refuses_calls_far_above_the_budget_but_answers_probes(calls):
    server, call = calls
    exhausted(server)
    assert call("Ask") == b"a"
    for method, body in (("Work", b"a"), ("Ask", bytes(100_000))):
        with pytest.raises(grpc.RpcError) as refused:
            call(method, body)
        assert refused.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED


def test_raft_reads_more_slowly_from_an_address_above_its_budget():
    heard = Recorder()
    server = RaftServer(f"{HERE}:0", lambda handle, request: heard(request))
    counters = exhausted(server, SAVED + 0.2)
    request = encode_request(
        AppendRequest(Header("n2", f"{HERE}:1"), 1, 0, 0, 0, (LogEntry(1, 1, 0, bytes(MEASURED), b"", b"\x01" + bytes(14)),))
    )
    try:
        with connected(server.port) as sock:
            sock.sendall(request * 2)
            assert len(heard.wait(2)) == 2
        assert counters.snapshot()["above its processor time"] >= 1
    finally:
        server.close()


@pytest.mark.parametrize("bind", [f"{HERE}:0", "[::]:0"])
def test_http_delays_posts_of_an_address_above_its_budget(bind):
    """A dual-stack socket shows an IPv4 address as `::ffff:127.0.0.1`."""

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
        await send({"type": "http.response.body", "body": b""})

    server = HttpServer(bind, app, "n1")
    counters = exhausted(server, SAVED + 0.2)
    try:
        with connected(server.port) as sock:
            began = time.monotonic()
            sock.sendall(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            assert read_to_end(sock).startswith(b"HTTP/1.1 200")
            assert time.monotonic() - began >= 0.3
        assert counters.snapshot() == {"above its processor time": 1}
    finally:
        server.close()
