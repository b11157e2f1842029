"""Garbage, wrong protocols and idle connections on every port of live nodes.

The gossip and Raft ports also get the messages of the golden files that crash Go nodes.
"""

from __future__ import annotations

import contextlib
import random
import socket
import struct
from collections.abc import Callable, Iterator

import pytest

from coterie.proto.raft_codec import encode_request
from coterie.proto.raft_messages import COMMAND, AppendRequest, Header, LogEntry, PreVoteRequest, Request, TimeoutNowRequest, VoteRequest
from tests.support.hostile.attacked_cluster import AttackedCluster, attacked_cluster, call, counted, resident_bytes
from tests.support.processes.nodes import Node
from tests.support.waiting import eventually
from tests.support.wire.vectors import MEMBERLIST, RAFT

pytestmark = pytest.mark.alone

IDLE = 300
TLS_HELLO = bytes.fromhex("16030100a5010000a10303") + bytes(range(32)) + b"\x00" * 130
HTTP_REQUEST = b"GET /status HTTP/1.1\r\nHost: x\r\n\r\n"
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


@pytest.fixture(scope="module")
def attacked(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AttackedCluster]:
    # Without `insecure_network`, a node reads nothing from a caller that has already closed its socket.
    with attacked_cluster(tmp_path_factory.mktemp("ports"), insecure_network=True) as cluster:
        yield cluster


@pytest.fixture
def cluster(attacked: AttackedCluster) -> Iterator[AttackedCluster]:
    with attacked.unaffected():
        yield attacked


# -- ports ------------------------------------------------------------------------------------------------------------------------


def address(node: Node, port: str) -> tuple[str, int]:
    text = {"raft": node.raft_addr, "gossip": str(node.config["mem_bind"]), "http": node.mgmt_addr}.get(port)
    if text is None:
        text = next(m["meta"]["grpc"] for m in node.status(local=True)["members"] if m["id"] == node.name)
    host, _, number = text.rpartition(":")
    return host, int(number)


def send(to: tuple[str, int], data: bytes, read: bool = True) -> bytes:
    """Send data on a new TCP connection.

    Return the response until the peer closes or pauses.
    """
    said = bytearray()
    with socket.create_connection(to, timeout=10) as sock, contextlib.suppress(OSError):  # the node may close at any point
        sock.sendall(data)
        sock.shutdown(socket.SHUT_WR)
        sock.settimeout(2)
        while read and len(said) < 1 << 20 and (more := sock.recv(65536)):
            said += more
    return bytes(said)


def send_datagrams(to: tuple[str, int], datagrams: list[bytes]) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for datagram in datagrams:
            sock.sendto(datagram, to)


@contextlib.contextmanager
def counts(node: Node, *reasons: str) -> Iterator[None]:
    """Check that the block increases each of these counters in the node's status."""

    def now() -> dict[str, int]:
        kept = counted(node)
        return {reason: sum(count for name, count in kept.items() if reason in name) for reason in reasons}

    before = now()
    yield
    eventually(
        lambda: all(now()[reason] > before[reason] for reason in reasons), f"{node.name} counts {reasons}: {counted(node)}", within=10
    )


def garbage(seed: int, most: int = 4096) -> bytes:
    rng = random.Random(seed)
    return rng.randbytes(rng.randint(1, most))


NODES = pytest.mark.parametrize("name", ["n1", "n2"], ids=["leader", "follower"])


# -- gossip -----------------------------------------------------------------------------------------------------------------------


def vectors_of(vectors: dict[str, object], transport: str, *beginnings: str) -> list[bytes]:
    return [v.raw for v in vectors.values() if v.transport == transport and v.name.startswith(beginnings)]  # type: ignore[attr-defined]


@NODES
def test_gossip_counts_and_drops_invalid_datagrams(cluster: AttackedCluster, name: str) -> None:
    node = cluster.cluster[name]
    vectors = vectors_of(MEMBERLIST, "udp", "unusual_")
    assert len(vectors) > 20
    cut = [raw[:length] for raw in vectors for length in range(0, len(raw), 3)]
    with counts(node, "gossip: packets dropped", "gossip: packet parts dropped"):
        send_datagrams(
            address(node, "gossip"), [*vectors, *cut, *(garbage(seed, 1400) for seed in range(300)), b"", TLS_HELLO, HTTP_REQUEST]
        )
    send_datagrams(address(node, "gossip"), [bytes([kind]) + b"\xdf\xff\xff\xff\xff" for kind in range(16)])
    send_datagrams(address(node, "gossip"), [b"\x07" + bytes([255]) + b"\xff\xff" * 255, b"\x00" * 65000])


@NODES
def test_gossip_counts_and_drops_invalid_streams_without_allocating_announced_lengths(cluster: AttackedCluster, name: str) -> None:
    node = cluster.cluster[name]
    vectors = vectors_of(MEMBERLIST, "tcp", "unusual_")
    assert len(vectors) > 8
    with counts(node, "gossip: streams dropped"):
        for data in (*vectors, *(garbage(seed) for seed in range(40)), TLS_HELLO, HTTP_REQUEST, HTTP2_PREFACE):
            send(address(node, "gossip"), data, read=False)
    huge = [
        b"\x06" + b"\x83\xa5Nodes\xce\xff\xff\xff\xff\xacUserStateLen\x00\xa4Join\xc2",  # a push/pull with four billion nodes
        b"\x06" + b"\x83\xa5Nodes\x00\xacUserStateLen\xce\x7f\xff\xff\xff\xa4Join\xc2",
        b"\x08" + b"\x81\xaaUserMsgLen\xce\x7f\xff\xff\xff",
        b"\x0a\xff\xff\xff\xff" + b"x" * 1000,
    ]
    before = resident_bytes(node)
    for data in huge:
        send(address(node, "gossip"), data, read=False)
    assert resident_bytes(node) - before < 24 << 20


# -- Raft -------------------------------------------------------------------------------------------------------------------------


@NODES
def test_raft_port_counts_and_closes_garbage_connections(cluster: AttackedCluster, name: str) -> None:
    node = cluster.cluster[name]
    vectors = vectors_of(RAFT, "tcp", "CRASH_")
    assert len(vectors) == 4
    with counts(node, "garbage"):
        for data in (*vectors, *(garbage(seed) for seed in range(40)), TLS_HELLO, HTTP_REQUEST, HTTP2_PREFACE):
            send(address(node, "raft"), data, read=False)


@NODES
def test_raft_port_counts_truncated_messages_and_garbage_after_valid_ones(cluster: AttackedCluster, name: str) -> None:
    node, to = cluster.cluster[name], address(cluster.cluster[name], "raft")
    whole = next(v.raw for v in RAFT.values() if v.name == "tolerance_heartbeat_term0")
    with counts(node, "cut off"):
        for length in range(1, len(whole), 7):
            send(to, whole[:length], read=False)
    with counts(node, "garbage"):
        for seed in range(20):
            head = whole[: random.Random(seed).randint(2, len(whole) - 1)]
            send(to, head + garbage(seed), read=False)
            send(to, whole + b"\x09" + garbage(seed), read=False)


@NODES
def test_raft_port_does_not_allocate_announced_lengths(cluster: AttackedCluster, name: str) -> None:
    node, to = cluster.cluster[name], address(cluster.cluster[name], "raft")
    before = resident_bytes(node)
    for claim in (
        b"\x00\xdf\xff\xff\xff\xff",
        b"\x00\xdb\xff\xff\xff\xff",
        b"\x00\x81\xa7Entries\xdd\xff\xff\xff\xff",
        b"\x00\x81\xa4Term\xc6\xff\xff\xff\xff",
    ):
        send(to, claim, read=False)
        send(to, claim + b"\x81" * (1 << 20), read=False)
    assert resident_bytes(node) - before < 48 << 20


@NODES
def test_raft_requests_from_an_unknown_server_change_neither_term_nor_leader(cluster: AttackedCluster, name: str) -> None:
    """Well-formed requests from a server outside the configuration.

    They cause no vote, no new term and no new leader.
    """
    node = cluster.cluster[name]
    stranger = Header("stranger", "127.0.0.1:1")
    asked: list[Request] = [TimeoutNowRequest(stranger)]
    for term in (0, 1, cluster.term, cluster.term + 1, cluster.term + 1000, (1 << 64) - 1):
        asked.append(PreVoteRequest(stranger, term, 1 << 40, term))
        asked += [VoteRequest(stranger, term, 1 << 40, term, transfer) for transfer in (False, True)]
        asked += [
            AppendRequest(stranger, term, 0, 0, 0, None),
            AppendRequest(stranger, term, 1, 1, 1 << 40, (LogEntry(2, term, COMMAND, b"forged"),)),
        ]
    with counts(node, "raft: timeout_now_ignored", "raft: append_requests_of_strangers"):
        for request in asked:
            send(address(node, "raft"), encode_request(request), read=False)


# -- every TCP port ---------------------------------------------------------------------------------------------------------------


@NODES
def test_http_port_counts_and_closes_garbage_connections(cluster: AttackedCluster, name: str) -> None:
    node = cluster.cluster[name]
    heartbeat = next(v.raw for v in RAFT.values() if v.name == "tolerance_heartbeat")
    with counts(node, "management: http: garbage"):
        for data in (
            heartbeat,
            TLS_HELLO,
            HTTP2_PREFACE,
            *(garbage(seed) for seed in range(40)),
            b"GET /status HTTP/9.9\r\n\r\n",
            b"POST /join HTTP/1.1\r\nHost: x\r\nContent-Length: -5\r\n\r\n{}",
            b"POST /join HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
            b"GET / HTTP/1.1\r\nX: " + b"x" * (256 << 10),
            b"GET /status HTTP/1.1\r\nHost: x\r\n" + b"".join(b"H%d: x\r\n" % n for n in range(10_000)) + b"\r\n",
        ):
            send(address(node, "http"), data)
    assert b"405" in send(address(node, "http"), b"CONNECT /status HTTP/1.1\r\nHost: x\r\n\r\n" + b"\x00" * 100)[:20]


@NODES
def test_grpc_port_survives_garbage_connections(cluster: AttackedCluster, name: str) -> None:
    node = cluster.cluster[name]
    heartbeat = next(v.raw for v in RAFT.values() if v.name == "tolerance_heartbeat")
    frame = struct.pack(">I", 0x00FFFFFF)[1:] + b"\x00\x00" + struct.pack(">I", 1)
    for data in (
        heartbeat,
        TLS_HELLO,
        HTTP_REQUEST,
        HTTP2_PREFACE,
        HTTP2_PREFACE + frame,
        *(HTTP2_PREFACE + garbage(s) for s in range(20)),
        *map(garbage, range(20)),
    ):
        send(address(node, "grpc"), data, read=False)


@pytest.mark.parametrize("port", ["raft", "gossip", "http", "grpc"])
def test_a_port_serves_clients_despite_300_idle_connections(cluster: AttackedCluster, port: str) -> None:
    node = cluster.leader
    with contextlib.ExitStack() as stack:
        for _ in range(IDLE):
            stack.enter_context(socket.create_connection(address(node, port), timeout=10))
        still_serves(node, cluster)
        with cluster.unaffected():
            pass
    still_serves(node, cluster)


def still_serves(node: Node, cluster: AttackedCluster) -> None:
    assert call(node.mgmt_addr, "GET", "/readyz") == (200, b"ok")
    assert cluster.follower.ask("publish", topic="while idle", data="d")["seq"] > 0
    assert cluster.follower.ask("write", op="w", data="d") == "n1:w:d"


def trickle(sock: socket.socket, data: bytes) -> None:
    for byte in data:
        sock.send(bytes([byte]))


def test_slow_connections_on_each_port_do_not_block_other_clients(cluster: AttackedCluster) -> None:
    node = cluster.leader
    heads: dict[str, bytes] = {"raft": b"\x00\xdf", "gossip": b"\x06\x83", "http": b"POST /join HTTP/1.1\r\n", "grpc": HTTP2_PREFACE[:10]}
    with contextlib.ExitStack() as stack:
        for port, head in heads.items():
            for _ in range(20):
                trickle(stack.enter_context(socket.create_connection(address(node, port), timeout=10)), head)
        still_serves(node, cluster)


SWAPS: list[tuple[str, Callable[[], bytes]]] = [
    ("raft", lambda: HTTP_REQUEST),
    ("raft", lambda: next(v.raw for v in MEMBERLIST.values() if v.transport == "tcp")),
    ("gossip", lambda: HTTP_REQUEST),
    ("http", lambda: next(v.raw for v in RAFT.values() if v.name == "tolerance_heartbeat")),
]


@pytest.mark.parametrize(("port", "protocol"), SWAPS)
def test_a_connection_with_the_protocol_of_another_port_is_counted_and_closed(
    cluster: AttackedCluster, port: str, protocol: Callable[[], bytes]
) -> None:
    node = cluster.follower
    reason = {"raft": "garbage", "gossip": "gossip: streams dropped", "http": "management: http: garbage"}[port]
    with counts(node, reason):
        send(address(node, port), protocol())
