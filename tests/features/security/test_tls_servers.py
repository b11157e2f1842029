"""TLS on the management servers and their clients.

Slow handshakes, shutdown, and certificates that change during calls.
"""

from __future__ import annotations

import contextlib
import queue
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie import Cluster, Config
from coterie.cli.client import Target, connect, parse_address
from coterie.transport.grpc_client import CallResult, ChannelPool
from coterie.transport.grpc_server import Call, GrpcServer, Method
from coterie.transport.http_server import HttpServer
from coterie.transport.tls import Tls
from coterie.transport.tls_tunnel import TlsTunnel
from tests.support.authority import HOUR, Authority, Files, now
from tests.support.management_world import FakeCluster, node_app
from tests.support.ports import free_address
from tests.support.waiting import eventually

TIMEOUT = 10.0


class Peer:
    def __init__(self, directory: Path, authority: Authority, name: str, **more: Any) -> None:
        self.files = Files(directory / name, authority.pem, authority.issue(name), **more)
        self.tls = Tls(self.files.settings, name, watch=False)

    def switch_to(self, authority: Authority) -> None:
        self.files.ca.write_bytes(authority.pem)
        authority.issue("new").write(self.files.cert, self.files.key)
        assert self.tls.reload()


@pytest.fixture(scope="module")
def authority() -> Authority:
    return Authority()


@pytest.fixture
def side(tmp_path: Path, authority: Authority) -> Callable[..., Peer]:
    return lambda name, **more: Peer(tmp_path, authority, name, **more)


# -- HTTP -------------------------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def https(tls: Tls | None, **more: Any) -> Iterator[HttpServer]:
    server = HttpServer("127.0.0.1:0", node_app(FakeCluster().service()), "n1", tls=tls, **more)
    try:
        yield server
    finally:
        server.close()


def get(server: HttpServer, tls: Tls) -> bytes:
    """Send one request and return the whole response, read by the standard library."""
    with tls.client().wrap_socket(socket.create_connection(("127.0.0.1", server.port), TIMEOUT), server_hostname="127.0.0.1") as sock:
        sock.sendall(b"GET /healthz HTTP/1.1\r\nHost: n1\r\nConnection: close\r\n\r\n")
        text = b""
        with contextlib.suppress(ssl.SSLEOFError):
            while data := sock.recv(4096):
                text += data
        return text


def test_a_slow_tls_handshake_is_ended_in_time_and_delays_no_other_client(side: Callable[..., Peer]) -> None:
    tls = side("n1").tls
    with https(tls, head_timeout=0.3) as server, contextlib.ExitStack() as stack:
        silent = [stack.enter_context(socket.create_connection(("127.0.0.1", server.port), TIMEOUT)) for _ in range(20)]
        silent[0].sendall(b"\x16\x03\x01")
        assert get(server, tls).startswith(b"HTTP/1.1 200")
        for sock in silent:
            assert sock.recv(100) == b""
        eventually(lambda: server.counters.snapshot().get("TLS: handshakes too slow") == 20, within=10)


def test_the_connection_limit_includes_connections_in_a_tls_handshake(side: Callable[..., Peer], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.transport.http_server.MAX_CONNECTIONS", 3)
    tls = side("n1").tls
    with https(tls) as server, contextlib.ExitStack() as stack:
        for _ in range(3):
            stack.enter_context(socket.create_connection(("127.0.0.1", server.port), TIMEOUT))
        with contextlib.suppress(ConnectionError):
            assert stack.enter_context(socket.create_connection(("127.0.0.1", server.port), TIMEOUT)).recv(1) == b""
        eventually(lambda: server.counters.snapshot().get("connections refused") == 1, within=10)


@pytest.mark.alone
def test_the_http_server_stops_at_once_despite_pending_tls_handshakes(side: Callable[..., Peer]) -> None:
    with https(side("n1").tls) as server, socket.create_connection(("127.0.0.1", server.port), TIMEOUT) as sock:
        eventually(lambda: server._server.server_state.connections, within=10)
        began = time.monotonic()
        server.close()
        assert time.monotonic() - began < 5
        with contextlib.suppress(ConnectionError):
            assert sock.recv(1) == b""


def test_tls_on_a_plain_http_port_is_refused_and_counted_and_explained(side: Callable[..., Peer], caplog: pytest.LogCaptureFixture) -> None:
    with https(None) as server:
        with pytest.raises(OSError):
            get(server, side("n1").tls)
        eventually(lambda: server.counters.snapshot().get("TLS at a plain port") == 1, within=10)
    assert "set tls_enable on this node" in caplog.text


def test_the_next_tls_handshake_uses_the_new_certificates(side: Callable[..., Peer]) -> None:
    server_side, client_side, other = side("n1"), side("client"), Authority("other")
    with https(server_side.tls) as server:
        assert get(server, client_side.tls).startswith(b"HTTP/1.1 200")
        server_side.switch_to(other)
        with pytest.raises(ssl.SSLCertVerificationError):
            get(server, client_side.tls)
        client_side.switch_to(other)
        assert get(server, client_side.tls).startswith(b"HTTP/1.1 200")


# -- gRPC -------------------------------------------------------------------------------------------------------------------------


class GrpcPair:
    """A server and a client.

    Its methods wait for `go`, echo at once, or echo a stream.
    """

    def __init__(self, tls: Tls, client: Tls) -> None:
        self.go, self.arrived = threading.Event(), threading.Semaphore(0)

        def wait(request: bytes, call: Call) -> bytes:
            self.arrived.release()
            assert self.go.wait(TIMEOUT)
            return request

        services = {
            "t.T": {
                "Wait": Method("work", wait),
                "Echo": Method("control", lambda request, call: request),
                "Stream": Method("bidi", lambda requests, call: iter(requests)),
            }
        }
        self.server = GrpcServer("127.0.0.1:0", services, "n1", tls=tls)
        self.address = f"127.0.0.1:{self.server.port}"
        self.pool = ChannelPool("n2", tls=client)

    def ask(self, method: str, request: bytes) -> queue.SimpleQueue[CallResult]:
        answers: queue.SimpleQueue[CallResult] = queue.SimpleQueue()
        self.pool.call(self.address, f"/t.T/{method}", request, TIMEOUT, answers.put)
        return answers

    def echo(self, request: bytes) -> CallResult:
        return self.ask("Echo", request).get(timeout=2 * TIMEOUT)

    def close(self) -> None:
        self.go.set()
        self.pool.close()
        self.server.stop()


def test_open_calls_and_streams_survive_a_certificate_change_and_new_ones_use_it(side: Callable[..., Peer]) -> None:
    server_side, client_side, other = side("n1"), side("n2"), Authority("other")
    rpc = GrpcPair(server_side.tls, client_side.tls)
    try:
        received: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        closed: queue.SimpleQueue[CallResult] = queue.SimpleQueue()
        stream = rpc.pool.stream(rpc.address, "/t.T/Stream", received.put, closed.put)
        assert stream is not None
        stream.send(b"one")
        assert received.get(timeout=TIMEOUT) == b"one"
        waiting = rpc.ask("Wait", b"begun before")
        assert rpc.arrived.acquire(timeout=TIMEOUT)
        server_side.switch_to(other)
        answer = rpc.echo(b"the connection stays open")  # the client has not read its new files yet
        assert answer.body == b"the connection stays open"
        client_side.switch_to(other)
        assert rpc.echo(b"on a new channel").body == b"on a new channel"
        assert len(rpc.pool._retired) == 1
        stream.send(b"two")
        assert received.get(timeout=TIMEOUT) == b"two"
        rpc.go.set()
        assert waiting.get(timeout=TIMEOUT).body == b"begun before"
        stream.finish()
        assert closed.get(timeout=TIMEOUT).code == "OK"
        eventually(lambda: not rpc.pool._retired, within=10)
    finally:
        rpc.close()


def test_tls_server_name_replaces_the_address_in_the_verification(tmp_path: Path, authority: Authority, side: Callable[..., Peer]) -> None:
    files = Files(tmp_path / "server", authority.pem, authority.issue(names=("cluster.test",)))
    rpc = GrpcPair(Tls(files.settings, "n1", watch=False), side("named", server_name="cluster.test").tls)
    try:
        assert rpc.echo(b"x").body == b"x"
        rpc.pool.close()
        rpc.pool = ChannelPool("n2", tls=side("unnamed").tls)
        answer = rpc.echo(b"x")
        assert (answer.code, answer.sent) == ("UNAVAILABLE", False)
    finally:
        rpc.close()


def test_skipping_verification_uses_a_local_tunnel_that_closes_with_its_channel(side: Callable[..., Peer]) -> None:
    rpc = GrpcPair(
        side("n1").tls, Tls(Files(side("x").files.ca.parent / "f", Authority("x").pem, None, skip_verify=True).settings, "", "client")
    )
    try:
        assert (rpc.echo(b"x").code, rpc.echo(b"x").sent) == ("UNAVAILABLE", False)  # the client has no certificate
    finally:
        rpc.close()
    rpc = GrpcPair(side("n3").tls, side("skips", skip_verify=True).tls)
    try:
        for size in (1, 100_000, 8 << 20):
            assert rpc.echo(bytes(size)).body == bytes(size)
        (entry,) = rpc.pool._channels.values()
        assert entry.tunnel is not None
        path = Path(entry.tunnel.target.removeprefix("unix:"))
        assert path.exists()
        assert path.parent.stat().st_mode & 0o077 == 0
        rpc.server.stop()
        answer = rpc.echo(b"x")
        assert answer.code == "UNAVAILABLE"
    finally:
        rpc.close()
    assert not path.parent.exists()
    eventually(lambda: not [t for t in threading.enumerate() if t.name.startswith("n2/grpc-client-tunnel")], within=10)


def test_an_invalid_address_fails_the_call_without_an_exception(side: Callable[..., Peer]) -> None:
    """Addresses come from gossip; an invalid one must not crash the calling actor."""
    pool = ChannelPool("n1", tls=side("n1", skip_verify=True).tls)
    answers: queue.SimpleQueue[CallResult] = queue.SimpleQueue()
    try:
        pool.call("no address", "/a.B/C", b"", 1.0, answers.put)
        answer = answers.get(timeout=TIMEOUT)
        assert (answer.code, answer.sent) == ("UNAVAILABLE", False)
        assert pool.stream("no address", "/a.B/C", lambda message: None, answers.put) is None
    finally:
        pool.close()


def test_a_tunnel_to_an_unreachable_address_keeps_no_connections(side: Callable[..., Peer]) -> None:
    tunnel = TlsTunnel(free_address(), side("n1", skip_verify=True).tls, "n1")
    try:
        for _ in range(3):
            with socket.socket(socket.AF_UNIX) as client:
                client.settimeout(10.0)
                client.connect(tunnel.target.removeprefix("unix:"))
                assert client.recv(1) == b""
        eventually(lambda: not tunnel._open, within=10)
    finally:
        tunnel.close()


# -- expiry -----------------------------------------------------------------------------------------------------------------------


def test_an_expiring_certificate_appears_in_the_status_and_the_metrics(tmp_path: Path, authority: Authority) -> None:
    pair = authority.issue("n1", begins=-90 * HOUR, ends=9 * HOUR)
    files = Files(tmp_path / "n1", authority.pem, pair)
    addresses = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
    with Cluster(Config(node_id="n1", in_memory=True, bootstrap=True, **addresses, **files.config())) as cluster:
        warnings = cluster.status().warnings
        assert [text for text in warnings if text.startswith(f"TLS of n1: the certificate in {files.cert} expires at ")]
        client = Tls(files.settings, "", "client", watch=False)
        http = Target((parse_address(cluster.ref.addresses()["http"]),), 10, grpc=False, tls=client)
        connection = connect(http, http.addrs[0])
        wanted = pytest.approx((now() + 9 * HOUR).timestamp(), abs=120)
        seen: list[float] = []

        def shown() -> bool:
            connection.request("GET", "/metrics")
            text = connection.getresponse().read().decode()
            name = 'coterie_tls_certificate_expiry_timestamp_seconds{certificate="node"}'
            seen[:] = [float(line.rpartition(" ")[2]) for line in text.splitlines() if line.startswith(name)]
            return bool(seen)

        eventually(shown, within=10)
        assert seen == [wanted]
        connection.close()
