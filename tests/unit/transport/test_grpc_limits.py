"""A stranger can't lock others out of the gRPC port."""

from __future__ import annotations

import contextlib
import queue
import socket
import struct
import threading
from collections.abc import Iterator

import grpc
import pytest

from coterie.transport.addresses import host_of
from coterie.transport.grpc_client import CallResult, ChannelPool
from coterie.transport.grpc_server import HALF_CALLS, Call, GrpcServer, Method, StreamLimits
from tests.support.hostile.attacks import GRPC_HELLO, frame, grpc_call
from tests.support.waiting import eventually

PATIENCE = 30.0


def forever(request: object, call: Call) -> Iterator[bytes]:
    yield b"open"
    over = threading.Event()
    call.on_end(over.set)
    over.wait()


SERVICES = {
    "test.Service": {
        "Control": Method("control", lambda body, call: body),
        "Work": Method("work", lambda body, call: body),
        "Watch": Method("server_stream", forever),
        "Forward": Method("bidi", forever, between_nodes=True),
    }
}


@contextlib.contextmanager
def server(limits: StreamLimits | None = None) -> Iterator[GrpcServer]:
    running = GrpcServer("127.0.0.1:0", SERVICES, "n1", stream_limits=limits)
    try:
        yield running
    finally:
        running.stop()


@contextlib.contextmanager
def half_calls(port: int, method: str, count: int) -> Iterator[None]:
    """Open one connection with `count` calls.

    Each has sent its headers and the start of a message.
    """
    with socket.create_connection(("127.0.0.1", port)) as sock:
        beginning = b"\x00" + struct.pack(">I", 1000) + b"x"
        sock.sendall(GRPC_HELLO)
        for number in range(1, 2 * count + 1, 2):
            sock.sendall(grpc_call(number, f"/test.Service/{method}".encode()) + frame(0, 0, number, beginning))
        yield


def ask(address: str, method: str) -> CallResult:
    pool = ChannelPool()
    answers: queue.SimpleQueue[CallResult] = queue.SimpleQueue()
    try:
        pool.call(address, f"/test.Service/{method}", b"question", PATIENCE, answers.put)
        return answers.get(timeout=2 * PATIENCE)
    finally:
        pool.close()


def test_unfinished_calls_on_one_connection_do_not_lock_out_others() -> None:
    """Unfinished calls must not occupy the threads, including those for health checks."""
    with server() as running, contextlib.ExitStack() as attack:
        address = f"127.0.0.1:{running.port}"
        for method in ("Control", "Work"):
            attack.enter_context(half_calls(running.port, method, 500))
        for method in ("Control", "Work"):
            # A call during the flood may be evicted, so it is retried.
            eventually(lambda method=method: ask(address, method).body == b"question", f"{method} is answered", within=PATIENCE)
        eventually(
            lambda: running.counters.snapshot().get("calls without a request evicted", 0) >= 2 * (500 - HALF_CALLS),
            "all calls have arrived",
            within=PATIENCE,
        )


def test_call_that_ends_without_a_request_gets_invalid_argument() -> None:
    with server() as running, grpc.insecure_channel(f"127.0.0.1:{running.port}") as channel:
        with pytest.raises(grpc.RpcError) as refused:
            channel.stream_unary("/test.Service/Work")(iter(()), timeout=PATIENCE)
        assert refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT


def test_guests_and_members_have_separate_limits() -> None:
    with server(StreamLimits(clients=4, nodes=4, per_host=2)) as running, grpc.insecure_channel(f"127.0.0.1:{running.port}") as channel:

        def open_stream(method: str) -> str:
            call = channel.stream_stream(f"/test.Service/{method}")(iter([b"request"]) if method == "Watch" else endless())
            try:
                assert next(call) == b"open"
            except grpc.RpcError:
                return str(call.details())
            calls.append(call)
            return ""

        calls: list[grpc.Call] = []
        done = threading.Event()

        def endless() -> Iterator[bytes]:
            done.wait()
            return
            yield b""

        assert [open_stream("Watch"), open_stream("Forward")] == ["", ""]  # gossip does not know the address yet, so both are guests
        assert "for one address" in open_stream("Forward")
        running._stream_limits.members = {"127.0.0.1": 1}
        assert open_stream("Forward") == ""
        assert "for one address" in open_stream("Watch")
        assert running.counters.snapshot() == {"streams refused": 2}
        for call in calls:
            call.cancel()
        done.set()


def test_each_member_has_its_own_limit_and_strangers_share_one_per_host() -> None:
    limits = StreamLimits(clients=8, nodes=64, per_host=4)
    limits.members = {"10.0.0.1": 1, "10.0.0.2": 2}
    given = {host: [limits.reserve(f"ipv4:{host}:{n}", True)[0] for n in range(100)] for host in ("10.0.0.1", "10.0.0.9", "10.0.0.2")}
    taken = {host: [leave for leave in leaves if leave is not None] for host, leaves in given.items()}
    assert {host: len(leaves) for host, leaves in taken.items()} == {"10.0.0.1": 16 + 4, "10.0.0.9": 4, "10.0.0.2": 32}
    assert limits.reserve("ipv4:10.0.0.7:1", False) == (None, "8 streams are open, which is the limit")
    for leaves in taken.values():
        for leave in leaves:
            leave()
    assert not limits._client_hosts and not limits._node_hosts


@pytest.mark.parametrize(
    ("peer", "host"),
    [
        ("ipv4:10.0.0.1:45678", "10.0.0.1"),
        ("ipv6:%5B::1%5D:45678", "::1"),
        ("ipv6:[fe80::1%25eth0]:1", "fe80::1"),
        ("ipv6:%5B::ffff:10.0.0.1%5D:9", "10.0.0.1"),
        ("10.0.0.1:7946", "10.0.0.1"),
        ("[0:0::1]:7946", "::1"),
        ("n1.lan:7946", "n1.lan"),
        ("unix:", "unix"),
        ("", ""),
    ],
)
def test_host_is_parsed_from_a_peer_address(peer: str, host: str) -> None:
    assert host_of(peer) == host
