"""Every HTTP endpoint and gRPC method, called with all kinds of credentials."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import grpc
import pytest
from google.protobuf.descriptor import ServiceDescriptor
from starlette.routing import Route

from coterie import Cluster, ClusterActor, Config, ConfigError, HandlerActor, Rows
from coterie.actors.event_bus import EventStream
from coterie.actors.management.access import Access, guarded_services
from coterie.actors.management.http_streams import EventFeed
from coterie.actors.management.node_api import NodePorts
from coterie.actors.management.server import grpc_services
from coterie.actors.management.standard_services import HealthBoard
from coterie.actors.management.subscriptions import ReplicationPorts
from coterie.actors.messages import DeadLettered, Subscribe
from coterie.proto.generated import client_pb2, cluster_pb2, node_pb2
from coterie.proto.grpc_standard import POOL
from coterie.transport.grpc_server import CLIENT_STREAMS, Method
from coterie.transport.http_server import HttpServer
from coterie.transport.tls import Tls
from coterie.transport.tokens import TokenFile, line_of, new_token
from tests.support.authority import CLIENT, Authority, Files
from tests.support.endpoints import ADMIN, GRPC, HTTP, NODE, OPERATE, PROBE, READ
from tests.support.management_world import FakeCluster, node_app
from tests.support.processes import commands
from tests.support.waiting import eventually

TIMEOUT = 20.0
ANYWHERE = {"raft_addr": "127.0.0.1:0", "mem_bind": "127.0.0.1:0", "mgmt_addr": "127.0.0.1:0"}
# caller: (certificate, token, highest role over HTTP, over gRPC) on a node with an auth_file. Nodes call each other over gRPC only.
CALLERS = {
    "no token": ("client", "", PROBE, PROBE),
    "an unknown token": ("client", "unknown", PROBE, PROBE),
    "read": ("client", "read", READ, READ),
    "operate": ("client", "operate", OPERATE, OPERATE),
    "admin": ("client", "admin", ADMIN, ADMIN),
    "a node's certificate": ("n1", "", PROBE, NODE),
    "a node's certificate and a token": ("n1", "read", READ, READ),
}
TOKENS = {role: new_token() for role in ("read", "operate", "admin", "unknown")}


class Failing(HandlerActor):
    def handle_read(self, op: str, request: bytes) -> bytes:
        raise ValueError("no such customer: Alice")

    def handle_sync(self, topic: str, data: bytes) -> None:
        if topic == "customers":
            raise ValueError("no such customer: Alice")

    def handle_write(self, op: str, request: bytes) -> bytes:
        return request


class Nodes:
    """Two clusters of one node each, one of them with an auth_file.

    `clients` has the TLS of each caller by the name of its certificate.
    """

    def __init__(self, directory: Path) -> None:
        authority = Authority()
        issued = {name: authority.issue(name, (name, "127.0.0.1", "localhost")) for name in ("n1", "n2", "n3")}
        issued["client"] = authority.issue("client", (), uses=(CLIENT,))
        issued["any use"] = authority.issue("operator", (), uses=())
        self.files = {name: Files(directory / name, authority.pem, pair) for name, pair in issued.items()}
        self.clients = {name: Tls(files.settings, name, "client", watch=False) for name, files in self.files.items()}
        self.auth_file = directory / "auth"
        self.write_roles("read", "operate", "admin")
        more: dict[str, Any] = {"bootstrap": True, "app_handlers": Failing, **ANYWHERE}
        self.guarded = Cluster(Config(node_id="n1", in_memory=True, auth_file=self.auth_file, **more, **self.files["n1"].config())).start()
        self.open = Cluster(Config(node_id="n2", in_memory=True, **more, **self.files["n2"].config())).start()

    def write_roles(self, *roles: str) -> None:
        lines = [f"{line_of(role, TOKENS[role])}  # of the tests" for role in roles]
        self.auth_file.write_text("\n".join(["# who may do what", "", *lines, ""]))

    def close(self) -> None:
        self.guarded.stop()
        self.open.stop()

    def http(self, node: Cluster, caller: str, token: str, request: str, body: str = "{") -> tuple[int, str]:
        """Return the status and the body; the body is empty for an endless response."""
        host, _, port = node.ref.addresses()["http"].rpartition(":")
        connection = http.client.HTTPSConnection(host, int(port), timeout=TIMEOUT, context=self.clients[caller].client())
        method, path = request.split()
        try:
            headers = {"Authorization": f"Bearer {token}"} if token else {}
            connection.request(method, path, body if method == "POST" else None, headers)
            answer = connection.getresponse()
            return answer.status, "" if path == "/events" and answer.status == 200 else answer.read().decode(errors="replace")
        finally:
            connection.close()

    def grpc(self, node: Cluster, caller: str, token: str, method: str, body: bytes = b"\xff") -> tuple[str, str]:
        """Return the status code and its details.

        The request is invalid, so that no method changes anything.
        """
        files = self.files[caller]
        credentials = grpc.ssl_channel_credentials(*(path.read_bytes() for path in (files.ca, files.key, files.cert)))
        metadata = [("authorization", f"Bearer {token}")] if token else []
        with grpc.secure_channel(node.ref.addresses()["grpc"], credentials) as channel:
            call = channel.stream_stream(f"/{method}")(iter([body]), timeout=TIMEOUT, metadata=metadata)
            try:
                for _ in call:
                    pass
            except grpc.RpcError:
                pass
            return call.code().name, call.details()


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    nodes = Nodes(tmp_path_factory.mktemp("access"))
    try:
        for node in (nodes.guarded, nodes.open):
            eventually(lambda node=node: node.status().leader_id, within=10)
        yield nodes
    finally:
        nodes.close()


# -- the matrix -------------------------------------------------------------------------------------------------------------------


def test_the_access_matrix_lists_every_http_endpoint() -> None:
    routes = [route for route in node_app(FakeCluster().service()).routes if isinstance(route, Route)]
    assert {f"{method} {route.path}" for route in routes for method in (route.methods or set()) - {"HEAD"}} == HTTP.keys()


def test_the_access_matrix_lists_every_grpc_method() -> None:
    """Compare it with the descriptors and with what a node serves."""
    files = (cluster_pb2, client_pb2, node_pb2)
    services: list[ServiceDescriptor] = [service for file in files for service in file.DESCRIPTOR.services_by_name.values()]
    services += [POOL.FindServiceByName(name) for name in {method.partition("/")[0] for method in GRPC if method.startswith("grpc.")}]
    assert {f"{service.full_name}/{method.name}" for service in services for method in service.methods} == GRPC.keys()
    served = grpc_services(FakeCluster().service(), NodePorts(), ReplicationPorts(), HealthBoard())
    assert {f"{service}/{method}" for service, methods in served.items() for method in methods} == GRPC.keys()


def test_the_server_refuses_a_method_without_a_role() -> None:
    with pytest.raises(TypeError, match=r"s\.S/New has no role"):
        guarded_services(Access(), {"s.S": {"New": Method("work", lambda body, call: body)}})


@pytest.mark.parametrize("caller", CALLERS)
def test_http_allows_each_caller_only_what_its_role_permits(nodes: Nodes, caller: str) -> None:
    certificate, token, highest, _ = CALLERS[caller]
    seen = {request: nodes.http(nodes.guarded, certificate, TOKENS.get(token, ""), request)[0] for request in HTTP}
    refused = 401 if highest == PROBE else 403
    assert {request: status for request, status in seen.items() if status in (401, 403)} == {
        request: refused for request, needed in HTTP.items() if needed > highest
    }


@pytest.mark.parametrize("caller", CALLERS)
def test_grpc_allows_each_caller_only_what_its_role_permits(nodes: Nodes, caller: str) -> None:
    certificate, token, _, highest = CALLERS[caller]
    seen = {method: nodes.grpc(nodes.guarded, certificate, TOKENS.get(token, ""), method)[0] for method in GRPC}
    refused = "UNAUTHENTICATED" if highest == PROBE else "PERMISSION_DENIED"
    assert {method: code for method, code in seen.items() if code in ("UNAUTHENTICATED", "PERMISSION_DENIED")} == {
        method: refused for method, needed in GRPC.items() if needed > highest
    }


@pytest.mark.parametrize("name", ["celery:revokes", "shop/celery-beat", "other&map=celery-beat"])
def test_http_hides_the_private_maps_of_celery_from_a_reader(nodes: Nodes, name: str) -> None:
    asked = ("read", "map"), ("read", "map-changes"), ("operate", "map")
    assert [nodes.http(nodes.guarded, "client", TOKENS[role], f"GET /{path}?map={name}")[0] for role, path in asked] == [403, 403, 200]


def test_without_auth_file_a_client_certificate_grants_all_roles_but_node(nodes: Nodes) -> None:
    assert {request for request in HTTP if nodes.http(nodes.open, "client", "", request)[0] in (401, 403)} == set()
    refused = {method for method in GRPC if nodes.grpc(nodes.open, "client", "", method)[0] in ("UNAUTHENTICATED", "PERMISSION_DENIED")}
    assert refused == {method for method, needed in GRPC.items() if needed == NODE}


def test_a_node_cannot_act_for_another_node(nodes: Nodes) -> None:
    claims = {
        "Acks": node_pb2.AckBatch(node_id="n2", announce=True),
        "Follow": node_pb2.FollowRequest(node_id="n2"),
        "State": node_pb2.StateRequest(node_id="n2", at_least=1 << 40),
        "KeepPositions": node_pb2.HandlerPositions(node_id="n2"),
        "Positions": node_pb2.PositionsRequest(node_id="n2"),
        "CallBack": node_pb2.CallBackRequest(node_id="n2"),
        "ReportWarnings": node_pb2.WarningReport(node_id="n2"),
    }
    for node in (nodes.guarded, nodes.open):
        for method, claim in claims.items():
            body = claim.SerializeToString()
            assert nodes.grpc(node, "n3", "", f"coterie.v1.Node/{method}", body)[0] == "PERMISSION_DENIED"


def test_with_auth_file_only_a_certificate_with_a_node_id_acts_as_a_node(nodes: Nodes) -> None:
    """An operator's certificate without node ids still needs a token."""
    config = Config(node_id="n1", in_memory=True, auth_file=nodes.auth_file, tls_verify_ids=False, **ANYWHERE, **nodes.files["n1"].config())
    with Cluster(config) as node:
        for method in ("cluster.v1.Management/Join", "coterie.v1.Node/ReadIndex"):
            assert nodes.grpc(node, "any use", "", method)[0] == "UNAUTHENTICATED"
            assert nodes.grpc(node, "n2", "", method)[0] != "UNAUTHENTICATED"


def test_callers_without_a_token_cannot_use_up_the_streams_of_subscribers(nodes: Nodes) -> None:
    """Health/Watch needs no token, and each watch holds a stream."""
    files = nodes.files["client"]
    credentials = grpc.ssl_channel_credentials(*(path.read_bytes() for path in (files.ca, files.key, files.cert)))
    with grpc.secure_channel(nodes.guarded.ref.addresses()["grpc"], credentials) as channel:
        watches = [channel.unary_stream("/grpc.health.v1.Health/Watch")(b"") for _ in range(CLIENT_STREAMS)]
        for watch in watches:  # wait until each watch is open or refused
            with contextlib.suppress(grpc.RpcError):
                next(watch)
        assert any(watch.is_active() for watch in watches)
        subscribe = channel.unary_stream("/cluster.v1.Replication/Subscribe")
        subscriber = subscribe(b"", metadata=[("authorization", f"Bearer {TOKENS['operate']}")], timeout=TIMEOUT)
        assert subscriber.initial_metadata() is not None
        assert subscriber.is_active()


# -- tokens -----------------------------------------------------------------------------------------------------------------------


def test_the_node_reloads_the_auth_file_and_ignores_a_truncated_one(nodes: Nodes) -> None:
    def status(role: str) -> int:
        return nodes.http(nodes.guarded, "client", TOKENS[role], "GET /status")[0]

    def warned() -> bool:
        return any("auth_file of n1" in warning for warning in nodes.guarded.status().warnings)

    try:
        nodes.write_roles("read", "admin")
        eventually(lambda: status("operate") == 401, within=10)
        assert status("read") == 200
        whole = nodes.auth_file.read_text()
        for broken in (whole[:-30], ""):
            nodes.auth_file.write_text(broken)
            eventually(warned, within=10)
            assert (status("read"), status("admin"), status("operate")) == (200, 200, 401)
            nodes.write_roles("read", "admin")
            eventually(lambda: not warned(), within=10)
        nodes.auth_file.unlink()
        eventually(warned, within=10)
        assert status("admin") == 200
    finally:
        nodes.write_roles("read", "operate", "admin")
        eventually(lambda: status("operate") == 200, within=10)


def test_role_read_does_not_see_the_texts_of_handler_exceptions(nodes: Nodes) -> None:
    """They can quote the application's data."""
    body = json.dumps({"op": "customer", "data": ""})
    assert "Alice" in nodes.http(nodes.guarded, "client", TOKENS["operate"], "POST /read", body)[1]
    status, text = nodes.http(nodes.guarded, "client", TOKENS["read"], "POST /read", body)
    assert (status, json.loads(text)["kind"], "Alice" in text) == (500, "HandlerFailed", False)
    nodes.guarded.publish("customers", b"1")
    nodes.guarded.job(every="1s", name="customers", ttl=60)(lambda: {}["Alice"])
    eventually(lambda: nodes.guarded.status().failing and any(job.last_outcome == "failed" for job in nodes.guarded.status().jobs))
    assert "Alice" in nodes.http(nodes.guarded, "client", TOKENS["operate"], "GET /status")[1]
    text = nodes.http(nodes.guarded, "client", TOKENS["read"], "GET /status")[1]
    assert ("Failing" in text, "customers" in text, "Alice" in text) == (True, True, False)
    request = cluster_pb2.GetStatusRequest().SerializeToString()
    assert nodes.grpc(nodes.guarded, "client", TOKENS["read"], "cluster.v1.Management/GetStatus", request)[0] == "OK"


class Patient(ClusterActor[int]):
    doses = Rows[str, int]()

    def look(self) -> None:
        self.doses.items()


def test_role_read_sees_no_row_and_no_id(nodes: Nodes) -> None:
    """The error about an unreadable row quotes its id."""
    node = nodes.guarded
    lines = [
        '{"key":"ada","state":0,"rows":{"doses":{"ids":"str","count":1}}}',
        '{"key":"ada","of":"doses","id":"insulin","value":"insulin daily"}',
    ]
    node.actor_operator("patient").import_keys(lines)
    node.register(Patient, name="patient", each="key")
    node.actor_named("patient", Patient, key="ada").tell(Patient.look)

    def shows(role: str, route: str) -> bool:
        query = "actor=patient&key=ada" + ("&rows=doses" if route == "GET /actor-rows" else "")
        return "insulin" in nodes.http(node, "client", TOKENS[role], f"{route}?{query}")[1]

    eventually(lambda: shows("operate", "GET /status"))
    assert shows("operate", "GET /actor-key") and shows("operate", "GET /actor-rows")
    assert [route for route in HTTP if route.startswith("GET") and route != "GET /events" and shows("read", route)] == []


def test_only_role_operate_sees_the_reason_in_a_dead_letter_event(tmp_path: Path) -> None:
    path, cluster, streams = tmp_path / "auth", FakeCluster(), []
    path.write_text("\n".join(line_of(role, TOKENS[role]) for role in ("read", "operate")))

    def subscribe(message: Subscribe) -> EventStream:
        streams.append(EventStream(message.capacity, lambda: None))
        return streams[-1]

    cluster.answers[Subscribe] = subscribe
    feed = EventFeed(cluster.service())
    server = HttpServer("127.0.0.1:0", node_app(cluster.service(), feed, access=Access(TokenFile(str(path)))), "n1")
    reasons = {}
    try:
        for role in ("read", "operate"):
            connection = http.client.HTTPConnection("127.0.0.1", server.port, timeout=TIMEOUT)
            connection.request("GET", "/events", headers={"Authorization": f"Bearer {TOKENS[role]}"})
            lines = connection.getresponse()
            lines.readline()  # the first heartbeat: the stream is open
            streams[-1].offer(DeadLettered(1.0, 1, "customers", 7, "n1", "ValueError: no such customer: Alice", 3))
            reasons[role] = json.loads(lines.readline())["reason"]
            lines.close()
            connection.close()
    finally:
        feed.close()
        server.close()
    assert ("Alice" in reasons["read"], "Alice" in reasons["operate"]) == (False, True)


def test_nodes_with_an_auth_file_authenticate_each_other_by_certificate(nodes: Nodes) -> None:
    """A follower asks the leader for the status, and forwards requests to it."""
    gossip = nodes.guarded.ref.addresses()["gossip"]
    config = Config(node_id="n3", in_memory=True, auth_file=nodes.auth_file, seeds_csv=gossip, **ANYWHERE, **nodes.files["n3"].config())
    with Cluster(config) as n3:
        addresses = n3.ref.addresses()
        eventually(lambda: any(member.id == "n3" for member in nodes.guarded.status().members), within=10)
        body = json.dumps({"id": "n3", "raftAddr": addresses["raft"]})
        assert nodes.http(nodes.guarded, "client", TOKENS["operate"], "POST /join", body)[0] == 403
        assert nodes.http(nodes.guarded, "client", TOKENS["admin"], "POST /join", body) == (200, '{"accepted":true}\n')
        eventually(lambda: n3.status().leader_id == "n1", within=10)
        assert n3.status().answered_by == "n1"
        assert n3.publish("orders", b"42").seq == 1
        assert n3.write("echo", b"42") == b"42"
        assert nodes.http(nodes.guarded, "client", TOKENS["admin"], "POST /leave", '{"id":"n3"}')[0] == 200


# -- the command line -------------------------------------------------------------------------------------------------------------


def clusterctl(*words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    with mock.patch.dict(os.environ, variables):
        return commands.clusterctl(*words)


def test_clusterctl_creates_and_uses_a_token_and_sends_it_only_over_verified_tls(nodes: Nodes, tmp_path: Path) -> None:
    path = tmp_path / "monitoring.token"
    made = clusterctl("token", "read", str(path))
    assert made.returncode == 0, made.stderr
    assert path.stat().st_mode & 0o777 == 0o600
    assert clusterctl("token", "read", str(path)).returncode == 2  # it overwrites no file
    before = nodes.auth_file.read_text()
    nodes.auth_file.write_text(before + made.stdout)
    files, http_addr, grpc_addr = nodes.files["client"], nodes.guarded.ref.addresses()["http"], nodes.guarded.ref.addresses()["grpc"]
    tls = {
        "COTERIE_TLS_ENABLE": "1",
        "COTERIE_TLS_CERT": str(files.cert),
        "COTERIE_TLS_KEY": str(files.key),
        "COTERIE_TLS_CA": str(files.ca),
    }
    try:
        token = path.read_text().strip()
        eventually(lambda: nodes.http(nodes.guarded, "client", token, "GET /status")[0] == 200, within=10)
        for addr, more in ((http_addr, {}), (grpc_addr, {"COTERIE_MGMT_PROTO": "grpc"})):
            refused = clusterctl("members", "--addr", addr, **tls, **more)
            assert (refused.returncode, "token" in refused.stderr) == (1, True), refused.stderr
            assert '"LeaderID": "n1"' in clusterctl("members", "--addr", addr, **tls, **more, COTERIE_TOKEN_FILE=str(path)).stdout
            refused = clusterctl("publish", "t", "x", "--addr", addr, "--token-file", str(path), **tls, **more)
            assert (refused.returncode, "operate" in refused.stderr) == (1, True), refused.stderr
        for unverified in ({}, {**tls, "COTERIE_TLS_SKIP_VERIFY": "1"}):
            refused = clusterctl("members", "--addr", "192.0.2.1:17946", "--token-file", str(path), **unverified)
            assert (refused.returncode, "the token is not sent to 192.0.2.1:17946" in refused.stderr) == (2, True), refused.stderr
    finally:
        nodes.auth_file.write_text(before)


# -- configuration ----------------------------------------------------------------------------------------------------------------


def test_auth_file_needs_tls_with_a_ca(nodes: Nodes) -> None:
    without_ca = {**nodes.files["n1"].config(), "tls_ca": ""}
    for tls in ({}, without_ca):
        with pytest.raises(ConfigError, match=r"auth_file=.*needs TLS with a CA"):
            Config(node_id="n1", auth_file="auth", **tls)


def test_a_node_refuses_to_start_with_an_unusable_auth_file(nodes: Nodes, tmp_path: Path) -> None:
    path = tmp_path / "auth"
    config = Config(node_id="n1", in_memory=True, auth_file=path, **ANYWHERE, **nodes.files["n1"].config())
    refusals: dict[str | None, str] = {None: "cannot be read", "": "contains no token", "read sha256:1": "invalid line 1"}
    for text, reason in refusals.items():
        if text is not None:
            path.write_text(text)
        with pytest.raises(ConfigError, match=reason):
            Cluster(config).start()
    path.write_text(line_of("read", "x"))
    path.chmod(0o666)
    with pytest.raises(ConfigError, match="run `chmod o-w"):
        Cluster(config).start()
