"""The node ids that a gRPC method reads from its caller's certificate."""

from __future__ import annotations

import queue
from pathlib import Path

import attrs
import pytest

from coterie.actors.management.grpc_api import FORWARDED
from coterie.actors.management.subscriptions import ReplicationPorts, replication_service
from coterie.cli.tls import make_files
from coterie.proto.generated import cluster_pb2
from coterie.transport.certificate_ids import node_ids, node_uri
from coterie.transport.grpc_client import CallResult, ChannelPool
from coterie.transport.grpc_server import GrpcServer, Method
from coterie.transport.tls import Tls
from coterie.transport.tls_settings import TlsSettings
from tests.support.authority import CLIENT, Authority, Files, Pair

TIMEOUT = 10.0


def ids_seen_by_server(server: Tls | None, client: Tls | None) -> set[str]:
    """Return the node ids in a client's certificate, as a server sees them."""

    def who(request: bytes, call: object) -> bytes:
        return "\n".join(sorted(node_ids(call.certificate))).encode()  # type: ignore[attr-defined]

    running = GrpcServer("127.0.0.1:0", {"t.T": {"Who": Method("control", who)}}, "n1", tls=server)
    pool = ChannelPool("n2", tls=client)
    answers: queue.SimpleQueue[CallResult] = queue.SimpleQueue()
    try:
        pool.call(f"127.0.0.1:{running.port}", "/t.T/Who", b"", TIMEOUT, answers.put)
        answer = answers.get(timeout=2 * TIMEOUT)
        assert answer.body is not None, answer
        return set(filter(None, answer.body.decode().split("\n")))
    finally:
        pool.close()
        running.stop()


@pytest.fixture(scope="module")
def authority() -> Authority:
    return Authority()


@pytest.fixture(scope="module")
def server(authority: Authority, tmp_path_factory: pytest.TempPathFactory) -> Tls:
    return Tls(Files(tmp_path_factory.mktemp("server"), authority.pem, authority.issue("n1")).settings, watch=False)


def test_a_method_gets_the_node_ids_of_its_callers_certificate(authority: Authority, server: Tls, tmp_path: Path) -> None:
    def ids(name: str, pair: Pair) -> set[str]:
        return ids_seen_by_server(server, Tls(Files(tmp_path / name, authority.pem, pair).settings, role="client", watch=False))

    assert ids("node", authority.issue("n2", names=("n2", "localhost", "127.0.0.1"))) == {"n2"}
    assert ids("odd", authority.issue(names=("10.0.0.1",), uris=(node_uri("Knoten 1/ä"), "https://n1"))) == {"Knoten 1/ä"}
    assert ids("client with a name", authority.issue("n2", uses=(CLIENT,))) == set()
    # gRPC verifies DNS names when it dials. A node with only a URI for its DNS name could vote, but no node could call it.
    assert ids("a DNS name as a URI", authority.issue(names=(), uris=(node_uri("n2"),))) == set()
    assert ids("no names", authority.issue("n2", names=())) == set()


def test_a_subscriber_with_the_name_of_a_node_must_present_its_certificate(authority: Authority, server: Tls, tmp_path: Path) -> None:
    """Otherwise a wrong acknowledgement could make a Go node miss records."""
    tls = Tls(attrs.evolve(server.settings, node_id="n1"), watch=False)
    acks: list[tuple[str, bool]] = []
    ports = ReplicationPorts(pytest.fail, lambda name, topic, seq, told: acks.append((name, told)), {"go1", "n2"}.__contains__)
    running = GrpcServer("127.0.0.1:0", replication_service(ports, tls.refusal), "n1", tls=tls)
    issued = {"go1": authority.issue("go1"), "n2": authority.issue("n2"), "operator": authority.issue("operator", (), uses=(CLIENT,))}

    def ack(caller: str, name: str, *metadata: tuple[str, str]) -> str:
        answers: queue.SimpleQueue[CallResult] = queue.SimpleQueue()
        pool = ChannelPool(tls=Tls(Files(tmp_path / caller, authority.pem, issued[caller]).settings, role="client", watch=False))
        request = cluster_pb2.AckRequest(node_id=name, topic="t", seq=7).SerializeToString()
        try:
            pool.call(f"127.0.0.1:{running.port}", "/cluster.v1.Replication/Ack", request, TIMEOUT, answers.put, metadata)
            return answers.get(timeout=2 * TIMEOUT).code
        finally:
            pool.close()

    try:
        assert [ack("go1", "go1"), ack("operator", "dashboard"), ack("n2", "go1", FORWARDED)] == ["OK"] * 3
        assert acks == [("go1", False), ("dashboard", False), ("go1", True)]
        assert [ack("operator", "go1"), ack("n2", "go1"), ack("operator", "dashboard", FORWARDED)] == ["PERMISSION_DENIED"] * 3
        assert len(acks) == 3
    finally:
        running.stop()


def test_without_tls_a_caller_has_no_node_id() -> None:
    assert ids_seen_by_server(None, None) == set()


def test_tls_init_names_only_the_node_itself_in_its_certificate(tmp_path: Path) -> None:
    nodes = ["n1", "n2", "db.orders", "10.0.0.7"]
    made = make_files(tmp_path, nodes, ["lan.test"])
    tls = Tls(TlsSettings(str(made.ca), *map(str, made.nodes["n1"])), watch=False)

    def client(cert: Path, key: Path) -> Tls:
        return Tls(TlsSettings(str(made.ca), str(cert), str(key)), role="client", watch=False)

    for node in nodes:
        assert ids_seen_by_server(tls, client(*made.nodes[node])) & set(nodes) == {node}
    assert ids_seen_by_server(tls, client(*made.client)) == set()
