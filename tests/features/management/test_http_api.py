"""The exact behaviour of the HTTP API, over real sockets, with a fake cluster."""

from __future__ import annotations

import base64
import json
import random
import resource
import socket
import threading
from collections.abc import Iterator
from typing import Any
from unittest.mock import ANY

import attrs
import httpx
import pykka
import pytest

from coterie.actors.errors import (
    AlreadyMember,
    HandlerFailed,
    Indeterminate,
    NoQuorum,
    NotLeader,
    Overloaded,
    PayloadTooLarge,
    UnknownMember,
)
from coterie.actors.messages import DeleteTopics, Join, Leave, Publish, Read, Requeue, SetRetention, Status, Write
from coterie.proto.record_batch import DIGEST_HEADER
from coterie.state.codec import decode
from coterie.state.commands import BreakLock
from coterie.state.messages import StateCommand
from coterie.transport.errors import BindError
from coterie.transport.http_server import HttpServer
from tests.support.management_world import STATUS, FakeCluster, node_app

PARENT = f"00-{'a' * 32}-{'b' * 16}-01"


class World:
    def __init__(self, cluster: FakeCluster, server: HttpServer, client: httpx.Client) -> None:
        self.cluster, self.server, self.client = cluster, server, client

    def post(self, path: str, body: Any) -> httpx.Response:
        return self.client.post(path, content=body if isinstance(body, (bytes, str)) else json.dumps(body))

    def answers(self) -> bool:
        return self.client.get("/healthz").text == "ok"


@pytest.fixture(scope="module")
def running() -> Iterator[World]:
    cluster = FakeCluster()
    server = HttpServer("127.0.0.1:0", node_app(cluster.service()), "n1")
    try:
        with httpx.Client(base_url=f"http://127.0.0.1:{server.port}", timeout=20, trust_env=False) as client:
            yield World(cluster, server, client)
    finally:
        server.close()


@pytest.fixture
def world(running: World) -> World:
    running.cluster.reset()
    return running


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


# -- the contract of go-cluster ------------------------------------------------------------------------------------------------------


def test_status_has_the_names_and_shapes_of_the_contract(world: World) -> None:
    answer = world.client.get("/status")
    assert (answer.status_code, answer.headers["content-type"]) == (200, "application/json")
    document = answer.json()
    assert {key: document[key] for key in ("Healthy", "Term", "LeaderID", "LeaderAddr", "Warnings")} == {
        "Healthy": True,
        "Term": 7,
        "LeaderID": "n1",
        "LeaderAddr": "10.0.0.1:17946",
        "Warnings": None,
    }
    first = document["Members"][0]
    assert {key: first[key] for key in ("ID", "Addr", "Meta")} == {"ID": "n1", "Addr": "10.0.0.1:7946", "Meta": {"mgmt": "10.0.0.1:17946"}}
    assert (first["State"], first["Suffrage"], first["RaftAddr"], first["MatchIndex"]) == ("alive", "voter", "10.0.0.1:9520", 41)
    assert document["AnsweredBy"] == "n1"
    assert document["Dropped"] == {"gossip: packets": 2}
    kept = {"Bytes": 720, "Retention": {"Records": 1000, "Bytes": 5000, "Age": 60.0}}
    assert document["Topics"] == [{"Topic": "orders", "Seq": 9, "Delivered": 8, "RetainedFrom": 1, "Acked": {"n1": 9, "n2": 7}, **kept}]
    assert list(document)[:6] == ["Healthy", "Term", "LeaderID", "LeaderAddr", "Members", "Warnings"]


def test_health_and_metrics_are_plain_text(world: World) -> None:
    for path in ("/healthz", "/livez", "/readyz"):
        answer = world.client.get(path)
        assert (answer.status_code, answer.text) == (200, "ok")
    answer = world.client.get("/metrics")
    assert (answer.text, answer.headers["content-type"]) == ("up 1\n", "text/plain; version=0.0.4; charset=utf-8")


def test_a_node_without_a_leader_is_alive_but_not_ready(world: World) -> None:
    world.cluster.answers[Status] = attrs.evolve(STATUS, leader_id="", healthy=False)
    assert world.client.get("/livez").status_code == 200
    answer = world.client.get("/readyz")
    assert (answer.status_code, answer.text) == (503, "no leader is known")


def test_http_requests_become_messages_and_replies_become_documents(world: World) -> None:
    asked = world.cluster.asked
    assert world.post("/join", {"id": "n2", "raftAddr": "127.0.0.1:9522"}).json() == {"accepted": True}
    assert asked.pop() == Join("n2", "127.0.0.1:9522")
    assert world.post("/leave", {"id": "n2"}).json() == {"accepted": True}
    assert asked.pop() == Leave("n2")
    assert world.post("/appwrite", {"op": "demo", "data": b64(b"abc")}).json() == {"data": b64(b"cba")}
    assert asked.pop() == Write("demo", b"abc")
    assert world.post("/read", {"op": "demo", "data": b64(b"abc")}).json() == {"data": b64(b"read abc")}
    assert asked.pop() == Read("demo", b"abc")
    assert world.post("/appsync", {"topic": "t", "data": b64(b"\x00\xff")}).json() == {}
    assert asked.pop() == Publish("t", b"\x00\xff")
    ours = {"topic": "t", "data": b64(b"x"), "messageId": "m", "headers": {"a": "1"}, "acks": "leader"}
    assert world.post("/publish", ours).json() == {"topic": "t", "seq": 1, "index": 1}
    assert asked.pop() == Publish("t", b"x", "leader", "m", {"a": "1", DIGEST_HEADER: ANY})
    assert world.post("/publish", {"topic": "t", "acks": "all"}).status_code == 200
    assert asked.pop() == Publish("t", b"", "all")


def test_names_may_have_another_case_and_data_may_be_missing_and_unknown_fields_are_ignored(world: World) -> None:
    assert world.post("/join", {"ID": "n2", "RaftAddr": "h:1", "more": [1]}).json() == {"accepted": True}
    assert world.cluster.asked.pop() == Join("n2", "h:1")
    assert world.post("/appwrite", {"op": "demo", "data": None}).json() == {"data": ""}
    assert world.cluster.asked.pop() == Write("demo", b"")


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/map-put", {"map": "flags", "key": "beta", "value": 1, "ifRevision": 0, "ttl": 60}),
        ("/map-delete", {"map": "flags", "key": "beta", "ifRevision": 7}),
        ("/break-lock", {"lock": "nightly", "token": 7}),
        ("/set-retention", {"pattern": "logs.*", "records": 10, "bytes": 20, "age": "30s"}),
        ("/delete-topics", {"topics": ["orders"]}),
        ("/requeue", {"letter": 7}),
    ],
)
def test_no_field_is_ignored_because_of_its_case(world: World, path: str, body: dict[str, Any]) -> None:
    """Without its condition, a request would overwrite a value. Without its limits, it would remove a rule."""

    def asked(document: dict[str, Any]) -> Any:
        world.post(path, document)
        message = world.cluster.asked.pop()
        command = decode(message.op, message.data) if isinstance(message, StateCommand) else message
        return command._replace(time=0) if isinstance(command, BreakLock) else command

    world.cluster.answers |= dict.fromkeys((StateCommand, SetRetention, DeleteTopics, Requeue), NoQuorum("no leader"))
    assert asked({name[0].upper() + name[1:]: value for name, value in body.items()}) == asked(body)


def test_the_trace_context_of_a_request_never_makes_its_record_too_large(world: World) -> None:
    def headers_of(**record: Any) -> dict[str, str] | None:
        body = json.dumps({"topic": "t", **record})
        assert world.client.post("/publish", content=body, headers={"traceparent": PARENT}).status_code == 200
        headers: dict[str, str] | None = world.cluster.asked.pop().headers
        return headers

    assert headers_of(data=b64(b"x")) == {"traceparent": PARENT}
    assert headers_of(data=b64(b"x" * (1 << 20))) is None
    most = {f"h{number}": "" for number in range(64)}
    assert headers_of(headers=most) == most
    own = {"traceparent": PARENT.replace("b", "c")}
    assert headers_of(headers=own) == own, "the context of the record itself stays"


def test_a_follower_answers_join_and_leave_with_the_address_of_the_leader(world: World) -> None:
    world.cluster.answers[Join] = world.cluster.answers[Leave] = NotLeader("n1", "10.0.0.1:17946")
    for path, body in (("/join", {"id": "n2", "raftAddr": "h:1"}), ("/leave", {"id": "n2"})):
        answer = world.post(path, body)
        assert answer.status_code == 200
        assert answer.json() == {"accepted": False, "leader": "10.0.0.1:17946", "error": "not leader"}
    assert world.cluster.joins == ["rejected"]


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (NoQuorum("no leader"), 503),
        (Indeterminate("unknown"), 504),
        (Overloaded("the window of t is full"), 429),
        (PayloadTooLarge("too large"), 413),
        (HandlerFailed("ValueError: no such order"), 500),
        (NotLeader("n1", "10.0.0.1:1"), 503),
        (pykka.ActorDeadError("stopped"), 503),
        (ZeroDivisionError("a bug"), 500),
    ],
)
def test_an_error_response_has_a_text_and_a_kind_and_a_status_code(world: World, error: Exception, status: int) -> None:
    world.cluster.answers[Write] = error
    answer = world.post("/appwrite", {"op": "demo", "data": ""})
    assert answer.status_code == status
    assert set(answer.json()) == {"error", "kind"}
    assert answer.json()["error"]


@pytest.mark.parametrize("error", [UnknownMember("n9 is in no quorum"), AlreadyMember("n2 is a voter at h:1")])
def test_an_impossible_membership_change_is_not_accepted(world: World, error: Exception) -> None:
    world.cluster.answers[Leave] = world.cluster.answers[Join] = error
    for answer in (world.post("/leave", {"id": "n9"}), world.post("/join", {"id": "n9", "raftAddr": "h:1"})):
        assert (answer.status_code, answer.json()) == (400, {"accepted": False, "error": str(error), "kind": type(error).__name__})


# -- bad input --------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("path", "method", "right"),
    [
        ("/status", "POST", "GET"),
        ("/healthz", "PUT", "GET"),
        ("/metrics", "DELETE", "GET"),
        ("/join", "GET", "POST"),
        ("/leave", "PUT", "POST"),
        ("/appwrite", "GET", "POST"),
        ("/appsync", "PATCH", "POST"),
        ("/read", "GET", "POST"),
    ],
)
def test_a_wrong_method_gets_405_with_the_allowed_method(world: World, path: str, method: str, right: str) -> None:
    answer = world.client.request(method, path)
    assert answer.status_code == 405
    assert right in answer.headers["allow"]
    assert answer.json() == {"error": f"{method} {path}: method not allowed"}


def test_an_unknown_path_gets_404(world: World) -> None:
    answer = world.client.get("/nothing")
    assert (answer.status_code, answer.json()) == (404, {"error": "GET /nothing: not found"})


@pytest.mark.parametrize(
    "body",
    [b"", b"{", b"null", b"[]", b'"x"', b"{'id':1}", b"\xff\xfe", b'{"id": NaN}', b"[" * 100_000, b'{"a":' * 100_000, b"1" * 10_000],
    ids=["empty", "cut", "null", "array", "string", "quotes", "no utf-8", "nan", "deep array", "deep object", "long number"],
)
@pytest.mark.parametrize("path", ["/join", "/leave", "/appwrite", "/appsync", "/publish", "/read"])
def test_malformed_json_is_refused_with_the_reason(world: World, path: str, body: bytes) -> None:
    answer = world.post(path, body)
    assert answer.status_code == 400
    assert answer.json()["error"].startswith("bad request: the body is")
    assert world.cluster.asked == []


@pytest.mark.parametrize(
    ("path", "body", "field"),
    [
        ("/join", {"id": 7, "raftAddr": "h:1"}, "id"),
        ("/join", {"id": "", "raftAddr": "h:1"}, "id"),
        ("/join", {"raftAddr": "h:1"}, "id"),
        ("/join", {"id": "n" * 129, "raftAddr": "h:1"}, "id"),
        ("/join", {"id": "a\nb", "raftAddr": "h:1"}, "id"),
        ("/join", {"id": "n2", "raftAddr": ["h:1"]}, "raftAddr"),
        ("/join", {"id": "n2", "raftAddr": "nowhere"}, "raftAddr"),
        ("/join", {"id": "n2", "raftAddr": "h:99999"}, "raftAddr"),
        ("/join", {"id": "n2", "raftAddr": ":9522"}, "raftAddr"),
        ("/join", {"id": "n2", "raftAddr": "0.0.0.0:9522"}, "raftAddr"),
        ("/join", {"id": "n2", "raftAddr": "h:0"}, "raftAddr"),
        ("/leave", {"id": {}}, "id"),
        ("/leave", {}, "id"),
        ("/appwrite", {"op": 1, "data": ""}, "op"),
        ("/appwrite", {"op": "x" * 1025, "data": ""}, "op"),
        ("/appwrite", {"op": "x", "data": 5}, "data"),
        ("/appwrite", {"op": "x", "data": "no base64!"}, "data"),
        ("/appwrite", {"op": "x", "data": "YQ"}, "data"),
        ("/appsync", {"topic": "", "data": ""}, "topic"),
        ("/appsync", {"topic": "t" * 1024, "data": ""}, "topic"),
        ("/appsync", {"topic": "ü" * 128, "data": ""}, "topic"),
        ("/appsync", {"topic": True, "data": ""}, "topic"),
        ("/publish", {"topic": "", "data": ""}, "topic"),
        ("/publish", {"topic": "t", "headers": ["a"]}, "headers"),
        ("/publish", {"topic": "t", "headers": {"a": 1}}, "headers"),
        ("/publish", {"topic": "t", "messageId": 7}, "messageId"),
        ("/publish", {"topic": "t", "acks": "none"}, "acks"),
        ("/appsync", {"topic": "\ud800", "data": ""}, "topic"),
        ("/read", {"op": None, "data": "===="}, "data"),
    ],
)
def test_an_invalid_value_is_refused_with_the_name_of_its_field(world: World, path: str, body: dict[str, Any], field: str) -> None:
    answer = world.post(path, body)
    assert answer.status_code == 400
    assert answer.json()["error"].startswith(field)
    assert answer.json()["kind"] == "InvalidRequest"
    assert world.cluster.asked == []
    if path in ("/join", "/leave"):
        assert answer.json()["accepted"] is False


@pytest.mark.parametrize("topic", ["a/b", "a_b", "t" * 255, "темы/ü 🦉", "..", "\x00"])
def test_topic_names_reach_the_cluster_unchanged(world: World, topic: str) -> None:
    assert world.post("/appsync", {"topic": topic, "data": ""}).json() == {}
    assert world.cluster.asked.pop().topic == topic


def test_a_64_megabyte_body_is_refused_without_being_stored(world: World) -> None:
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    chunk = b"x" * (1 << 20)

    def chunks() -> Iterator[bytes]:
        for _ in range(64):
            yield chunk

    declared = world.client.post("/appwrite", content=chunks(), headers={"content-length": str(64 << 20)})
    streamed = world.client.post("/appwrite", content=chunks())
    for answer in (declared, streamed):
        assert (answer.status_code, answer.json()["kind"]) == (413, "PayloadTooLarge")
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 24 << 10  # KiB
    assert world.cluster.asked == []
    assert world.answers()


def test_a_payload_at_the_limit_is_accepted(world: World) -> None:
    data = b"\xfb" * (1 << 20)
    assert world.post("/appsync", {"topic": "t", "data": b64(data)}).status_code == 200
    assert world.cluster.asked.pop().data == data


# -- concurrency and hostile peers ------------------------------------------------------------------------------------------------


def test_status_is_answered_while_a_hundred_writes_are_pending(world: World) -> None:
    world.cluster.answers[Write] = FakeCluster.PENDING
    done = []
    # One client for all: a hundred clients would create a hundred TLS contexts, and the first writes would time out meanwhile.
    client = httpx.Client(timeout=20, trust_env=False, limits=httpx.Limits(max_connections=None))

    def write() -> None:
        done.append(client.post(f"{world.client.base_url}/appwrite", content='{"op":"slow"}').status_code)

    writers = [threading.Thread(target=write) for _ in range(100)]
    for writer in writers:
        writer.start()
    world.cluster.wait_asked(100)
    assert world.answers()
    assert world.client.get("/status").status_code == 200
    for future in world.cluster.pending:
        future.set(b"")
    for writer in writers:
        writer.join(20)
    client.close()
    assert done == [200] * 100


def test_a_request_that_the_cluster_does_not_answer_fails_at_its_deadline() -> None:
    cluster = FakeCluster()
    cluster.answers[Write] = FakeCluster.PENDING
    server = HttpServer("127.0.0.1:0", node_app(cluster.service(timeout=0.05)), "n1")
    try:
        answer = httpx.post(f"http://127.0.0.1:{server.port}/appwrite", content='{"op":"x"}', timeout=10, trust_env=False)
        assert (answer.status_code, answer.json()["kind"]) == (504, "DeadlineExceeded")
    finally:
        server.close()


def test_http_serves_clients_despite_500_idle_connections_and_garbage(world: World) -> None:
    idle = [socket.create_connection(("127.0.0.1", world.server.port)) for _ in range(500)]
    try:
        noise = random.Random(7)
        for size in (1, 100, 10_000, 200_000):
            with socket.create_connection(("127.0.0.1", world.server.port)) as garbage:
                garbage.settimeout(10)
                try:
                    garbage.sendall(noise.randbytes(size))
                    garbage.shutdown(socket.SHUT_WR)
                    while garbage.recv(65536):
                        pass
                except OSError:
                    pass  # a reset is as good as a close
        assert world.answers()
        assert world.server.counters.snapshot()["garbage"] >= 1
    finally:
        for connection in idle:
            connection.close()


def test_a_connection_that_sends_its_request_too_slowly_is_closed(caplog: pytest.LogCaptureFixture) -> None:
    server = HttpServer("127.0.0.1:0", node_app(FakeCluster().service()), "n1", head_timeout=0.2)
    try:
        for start, logged in ((b"", 0), (b"GET /status HTTP/1.1\r\nx", 1)):  # browsers open spare connections, which need no warning
            with socket.create_connection(("127.0.0.1", server.port)) as slow:
                slow.settimeout(10)
                slow.sendall(start)
                assert slow.recv(1) == b""
            assert sum("too slow" in record.getMessage() for record in caplog.records) == logged
        assert server.counters.snapshot()["too slow"] == 2
    finally:
        server.close()


def test_stopping_the_server_does_not_wait_for_open_connections() -> None:
    server = HttpServer("127.0.0.1:0", node_app(FakeCluster().service()), "leaving")
    with socket.create_connection(("127.0.0.1", server.port)):
        assert httpx.get(f"http://127.0.0.1:{server.port}/healthz", trust_env=False).text == "ok"
        server.close()
        assert not [thread for thread in threading.enumerate() if thread.name == "leaving/http"]
    with pytest.raises(httpx.ConnectError):
        httpx.get(f"http://127.0.0.1:{server.port}/healthz", trust_env=False)


def test_an_http_port_in_use_raises_bind_error_with_advice(world: World) -> None:
    with pytest.raises(BindError, match=f"http_addr '127.0.0.1:{world.server.port}' cannot be bound.*choose another port"):
        HttpServer(f"127.0.0.1:{world.server.port}", node_app(FakeCluster().service()))
