"""Hostile clients on every port of the leader at once, under a write load.

`make stress` runs each kind alone, and longer.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest

from coterie import Cluster
from coterie.proto.forwarding import encode_forward
from coterie.proto.generated.node_pb2 import ForwardRequest
from coterie.proto.gossip_codec import encode_packet
from coterie.proto.gossip_messages import ALIVE, NodeState, PushPull
from tests.support.holds import LISTS, array, in_append, lists_in_lists
from tests.support.hostile.attacks import WHOLE
from tests.support.hostile.cluster_under_load import PORTS, Attacks, ClusterUnderLoad, cluster_under_load
from tests.support.waiting import eventually
from tests.support.wire.go_gossip import compressed_stream, encode_compressed

pytestmark = pytest.mark.alone

Ports = dict[str, tuple[str, int]]

IDLE = 1000  # on each of five ports

ALL_AT_ONCE: Attacks = [
    *(("idle", port, IDLE) for port in PORTS),
    *((kind, port, 10) for kind in ("slow-head", "slow-body", "slow-read") for port in PORTS),
    *((kind, port, 1) for kind in ("huge-body", "headers") for port in PORTS),
    ("datagrams", "gossip", 1000),
]


def by_call(method: str, request: bytes) -> Callable[[Ports], None]:
    def attack(ports: Ports) -> None:
        host, port = ports["grpc"]
        with grpc.insecure_channel(f"{host}:{port}") as channel, contextlib.suppress(grpc.RpcError):
            for _ in channel.stream_stream(method)(iter([request]), timeout=30):
                pass

    return attack


def by_stream(port: str, data: bytes) -> Callable[[Ports], None]:
    def attack(ports: Ports) -> None:
        with contextlib.suppress(ConnectionError), socket.create_connection(ports[port], timeout=30) as sock:
            sock.sendall(data)
            sock.shutdown(socket.SHUT_WR)
            while sock.recv(1 << 16):
                pass

    return attack


def by_client(frame: bytes) -> Callable[[Ports], None]:
    def attack(ports: Ports) -> None:
        with contextlib.suppress(ConnectionError), socket.create_connection(ports["client"], timeout=30) as sock:
            sock.sendall(WHOLE["client"])
            assert b"ClientWelcome" in sock.recv(1 << 16)
            sock.sendall(len(frame).to_bytes(4) + frame)
            while sock.recv(1 << 16):
                pass

    return attack


def by_datagrams(data: bytes, count: int) -> Callable[[Ports], None]:
    def attack(ports: Ports) -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            for _ in range(count):
                sock.sendto(data, ports["gossip"])

    return attack


POST = b"POST /publish HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%b"
CHUNKED = b"POST /publish HTTP/1.1\r\nHost: 127.0.0.1\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n%b0\r\n\r\n"


def single_inputs() -> dict[str, Callable[[Ports], None]]:
    """Return the inputs.

    They are large, so build them late: in memory, they would slow down other tests and their measurements.
    """
    strangers = PushPull(False, tuple(NodeState(f"x{n}", f"10.0.{n >> 8}.{n & 255}", 1, b"", 1, ALIVE) for n in range(60_000)))
    return {
        "lists in a JSON request over gRPC": by_call("/cluster.v1.Management/AppSync", b'{"data":' + LISTS + b"}"),
        "lists in a JSON request over HTTP": by_stream("http", POST % (1_200_000, b'{"data":' + LISTS[: 1_200_000 - 8])),
        "an HTTP body in chunks of a byte": by_stream("http", CHUNKED % (b"1\r\nx\r\n" * 500_000)),
        "an HTTP head of short lines": by_stream("http", b"GET /status HTTP/1.1\r\nHost: 127.0.0.1\r\n" + b"a:\r\n" * 500_000),
        "lists in a forwarded batch": by_call(
            "/coterie.v1.Node/Forward",
            ForwardRequest(id=1, batch=encode_forward(b"\x93\xa1t\x01" + lists_in_lists(130), False, 1, 1.0)).SerializeToString(),
        ),
        "lists in a Raft request": by_stream("raft", in_append(b"Entries", b"\x91" + array(50 << 20, b"\xc0"))),
        "lists in the request of a client": by_client(b"\x93\x00\x02" + array(30 << 20, b"\x90")),
        "many members in a gossip stream": by_stream("gossip", compressed_stream(strangers)),
        "gossip packets that expand": by_datagrams(encode_compressed(encode_packet([encode_packet([b"\x02\x80"] * 255)] * 80)), 50),
    }


@pytest.mark.long
def test_no_single_malicious_input_deposes_the_leader(tmp_path: Path) -> None:
    with cluster_under_load(tmp_path, in_flight=8, pause=0.01) as cluster:
        for name, attack in single_inputs().items():
            attack(cluster.ports)
            for node in cluster.cluster.nodes:
                status = node.status(local=True)
                assert (status["leader_id"], status["term"]) == (cluster.leader.name, cluster.term), f"{node.name} after {name}: {status}"


@pytest.mark.long
def test_the_leader_survives_5000_hostile_clients_and_keeps_half_of_its_write_rate(tmp_path: Path) -> None:
    # In the application's process, the growth depends on the number of its allocator's arenas.
    with cluster_under_load(tmp_path, isolation="process") as cluster:
        measurement = cluster.measure_attack(ALL_AT_ONCE, 5.0, lambda: honest_clients_connect(cluster))
        print(f"\n{measurement}")
        assert sum(did.get("connections", 0) for name, did in measurement.did.items() if name.startswith("idle")) >= len(PORTS) * IDLE


@pytest.mark.long
def test_grpc_serves_new_clients_despite_thousands_of_calls_without_a_request(tmp_path: Path) -> None:
    with cluster_under_load(tmp_path) as cluster:
        measurement = cluster.measure_attack(
            [("half-calls", "grpc", 10)], 5.0, lambda: eventually(lambda: answers_grpc(cluster), "gRPC answers a new client", within=30)
        )
        print(f"\n{measurement}")
        assert measurement.did["half-calls grpc"]["calls"] > 0


def honest_clients_connect(cluster: ClusterUnderLoad) -> None:
    """While hostile clients hold all ports, a member rejoins, and HTTP answers."""
    cluster.third.kill()
    cluster.third.start()
    cluster.cluster.wait_all_alive(30)
    eventually(lambda: delivered(cluster) > 0, "it catches up", within=30)
    eventually(lambda: answers_http(cluster), "HTTP answers a new client", within=30)
    host, port = cluster.ports["client"]
    with Cluster(hosts=f"{host}:{port - 4}", request_timeout=30) as client:
        assert client.status().leader_id == cluster.leader.name


def delivered(cluster: ClusterUnderLoad) -> int:
    return max((t["delivered"] for t in cluster.third.status(local=True)["topics"]), default=0)


def answers_http(cluster: ClusterUnderLoad) -> bool:
    with contextlib.suppress(OSError), socket.create_connection(cluster.ports["http"], timeout=5) as sock:
        sock.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")
        return sock.recv(100).startswith(b"HTTP/1.1 200")
    return False


def answers_grpc(cluster: ClusterUnderLoad) -> bool:
    """Make the health check of a probe, and a write."""
    host, port = cluster.ports["grpc"]
    with contextlib.suppress(grpc.RpcError), grpc.insecure_channel(f"{host}:{port}") as channel:
        channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=5)
        channel.unary_unary("/cluster.v1.Management/AppWrite")(b'{"op":"none"}', timeout=5)
        return True
    return False
