"""gRPC between nodes over real sockets.

The management service, the services between nodes, and lost connections.
"""

from __future__ import annotations

import contextlib
import io
import json
import queue
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import attrs
import pytest

from coterie.actors.errors import (
    AlreadyMember,
    CoterieError,
    DeadlineExceeded,
    HandlerFailed,
    Indeterminate,
    InvalidRequest,
    NoQuorum,
    NotDelivered,
    NotLeader,
    Overloaded,
    PayloadTooLarge,
    UnknownMember,
    Unreachable,
)
from coterie.actors.management.client import NodeClient
from coterie.actors.management.failures import TOO_MANY_CALLS, from_answer
from coterie.actors.management.grpc_api import MANAGEMENT, management_services
from coterie.actors.management.messages import StateEnd, StateReach, WholeState
from coterie.actors.management.node_api import Batch, NodePorts
from coterie.actors.management.server import grpc_services
from coterie.actors.management.standard_services import NOT_SERVING, SERVING, HealthBoard
from coterie.actors.management.subscriptions import ReplicationPorts
from coterie.actors.messages import Join, Joined, Leave, Left, Publish, Published, Read, Status, Write
from coterie.actors.raft.messages import RaftSnapshot
from coterie.actors.replication.messages import HandlerTrouble
from coterie.actors.runtime import LightFuture
from coterie.proto.formats import NEWEST_FORMAT
from coterie.proto.generated import cluster_pb2
from coterie.transport.errors import BindError
from coterie.transport.grpc_client import CallResult, ChannelPool
from coterie.transport.grpc_server import HALF_CALLS, MAX_MESSAGE, WAITING, Call, GrpcServer, Method, StreamLimits
from tests.support.management_world import STATUS, FakeCluster
from tests.support.ports import free_address, free_port
from tests.support.waiting import eventually

TIMEOUT = 10.0


def resolved(value: Any) -> LightFuture:
    future = LightFuture()
    future.set(value)
    return future


class Replication:
    """Records what arrives at the ports of the replication service."""

    def __init__(self) -> None:
        self.forwarded: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self.closed: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self.acks: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self.sources: queue.SimpleQueue[Source] = queue.SimpleQueue()
        self.refuse_to_follow: CoterieError | None = None
        self.ports = NodePorts(
            forwarded=lambda *forward: self.forwarded.put(forward),
            session_closed=self.closed.put,
            acks=lambda *acks: self.acks.put(acks),
            follow=self.follow,
        )

    def follow(self, node_id: str, cursors: dict[str, int]) -> Source:
        if self.refuse_to_follow is not None:
            raise self.refuse_to_follow
        source = Source(node_id, cursors)
        self.sources.put(source)
        return source


class Source:
    horizon = 0

    def __init__(self, node_id: str, cursors: dict[str, int]) -> None:
        self.node_id, self.cursors = node_id, cursors
        self.batches: queue.SimpleQueue[list[Batch] | None] = queue.SimpleQueue()
        self.closed = threading.Event()

    def take(self, timeout: float) -> list[Batch] | None:
        try:
            return self.batches.get(timeout=timeout)
        except queue.Empty:
            return []

    def close(self) -> None:
        self.closed.set()
        self.batches.put(None)


class ServerAndClient:
    def __init__(self, **server: Any) -> None:
        self.cluster = FakeCluster()
        self.replication = Replication()
        self.board = HealthBoard()
        self.serve(self.replication.ports, **server)
        self.pool = ChannelPool("n2")
        self.client = NodeClient(self.pool, "n2")

    def serve(self, ports: NodePorts, **server: Any) -> None:
        services = grpc_services(self.cluster.service(), ports, ReplicationPorts(), self.board)
        self.server = GrpcServer("127.0.0.1:0", services, "n1", **server)
        self.address = f"127.0.0.1:{self.server.port}"

    def close(self) -> None:
        self.pool.close()
        self.server.stop()

    def ask(self, name: str, *arguments: Any, timeout: float = TIMEOUT) -> Any:
        return getattr(self.client, name)(self.address, *arguments, timeout).get(timeout=2 * TIMEOUT)

    def raw(self, method: str, body: bytes = b"", timeout: float = TIMEOUT) -> CallResult:
        answers: queue.SimpleQueue[CallResult] = queue.SimpleQueue()
        self.pool.call(self.address, method, body, timeout, answers.put)
        return answers.get(timeout=2 * TIMEOUT)


@pytest.fixture
def rpc() -> Iterator[ServerAndClient]:
    rpc = ServerAndClient()
    yield rpc
    rpc.close()


# -- requests ---------------------------------------------------------------------------------------------------------------------


def test_requests_reach_the_cluster_and_return_typed_replies(rpc: ServerAndClient) -> None:
    assert rpc.ask("write", "demo", b"abc") == b"cba"
    assert rpc.ask("read", "demo", b"abc") == b"read abc"
    assert rpc.ask("publish", "a/b", b"\xff") == Published("a/b", 0, 0)
    assert rpc.ask("join", "n2", "10.0.0.2:9520") == Joined("n2", "10.0.0.2:9520")
    assert rpc.ask("leave", "n2") == Left("n2")
    assert rpc.ask("status") == STATUS
    kinds = [type(message) for message in rpc.cluster.asked]
    assert kinds[:2] == [Write, Read]
    assert kinds[3:] == [Join, Leave, Status]


def test_a_forwarded_request_is_marked_so_that_it_is_not_forwarded_again(rpc: ServerAndClient) -> None:
    rpc.ask("write", "demo", b"")
    assert len(rpc.cluster.passed_on) == 1
    NodeClient(rpc.pool, forwarded=False).write(rpc.address, "demo", b"", TIMEOUT).get(timeout=TIMEOUT)
    assert len(rpc.cluster.passed_on) == 1
    rpc.ask("status")
    assert rpc.cluster.asked[-1].local


@pytest.mark.parametrize(
    "error",
    [
        NotLeader("n3", "10.0.0.3:17946"),
        NoQuorum("no leader within 10 s"),
        Indeterminate("unknown"),
        DeadlineExceeded("no answer; ü"),
        Overloaded("topic 't' is full"),
        PayloadTooLarge("above 1 MiB"),
        HandlerFailed("handle_write raised ValueError: no such order"),
        InvalidRequest("op='': no"),
        AlreadyMember("n2"),
        UnknownMember("n9"),
        Unreachable("10.0.0.3:9520"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_a_remote_error_is_raised_as_the_same_type_with_the_same_text(rpc: ServerAndClient, error: CoterieError) -> None:
    rpc.cluster.answers = dict.fromkeys(rpc.cluster.answers, error)
    for call in (("write", "op", b""), ("read", "op", b""), ("join", "n2", "h:1"), ("leave", "n2"), ("publish", "t", b""), ("status",)):
        with pytest.raises(type(error)) as raised:
            rpc.ask(*call)
        assert type(raised.value) is type(error)
        assert str(raised.value) == str(error)
    if isinstance(error, NotLeader):
        assert isinstance(raised.value, NotLeader)
        assert (raised.value.leader_id, raised.value.leader_addr) == ("n3", "10.0.0.3:17946")


def test_an_error_text_of_any_length_keeps_the_error_type(rpc: ServerAndClient) -> None:
    """gRPC limits metadata.

    Without truncation, a long text from a handler would look like an overloaded server that did nothing.
    """
    for text in ("x" * 100_000, "é" * 100_000):
        rpc.cluster.answers = dict.fromkeys(rpc.cluster.answers, HandlerFailed(text))
        for call in (("write", "op", b""), ("read", "op", b""), ("publish", "t", b""), ("status",)):
            with pytest.raises(HandlerFailed, match=text[:400]):
                rpc.ask(*call)


def test_not_delivered_names_at_most_16_missing_nodes(rpc: ServerAndClient) -> None:
    names = tuple(f"{n:03}" + "x" * 120 for n in range(100))
    rpc.cluster.answers[Publish] = NotDelivered("late", "t", 7, 7, 9, names)
    with pytest.raises(NotDelivered) as raised:
        rpc.ask("publish", "t", b"")
    assert (raised.value.last_seq, raised.value.missing) == (7, names[:16])


def test_a_response_above_the_size_limit_makes_a_write_indeterminate(rpc: ServerAndClient) -> None:
    rpc.cluster.answers[Write] = rpc.cluster.answers[Read] = lambda m: bytes(MAX_MESSAGE)
    for name in ("write", "read"):
        with pytest.raises(Indeterminate, match="carried out"):
            rpc.ask(name, "op", b"")
    lost = CallResult(None, "RESOURCE_EXHAUSTED", "Received message larger than max", {}, sent=True)
    assert type(from_answer(lost, "h:1", repeatable=False)) is Indeterminate
    assert type(from_answer(lost, "h:1", repeatable=True)) is Overloaded
    assert type(from_answer(lost._replace(text=TOO_MANY_CALLS), "h:1", repeatable=False)) is Overloaded


def test_the_response_body_alone_describes_the_error_for_clients_of_go_cluster(rpc: ServerAndClient) -> None:
    rpc.cluster.answers[Join] = NotLeader("n3", "10.0.0.3:17946")
    request = cluster_pb2.JoinRequest(id="n2", raft_addr="h:1").SerializeToString()
    answer = rpc.raw("/cluster.v1.Management/Join", request)
    assert answer.code == "OK"
    assert cluster_pb2.JoinResponse.FromString(answer.body or b"") == cluster_pb2.JoinResponse(leader="10.0.0.3:17946", error="not leader")
    rpc.cluster.answers[Write] = HandlerFailed("no")
    answer = rpc.raw("/cluster.v1.Management/AppWrite", cluster_pb2.AppWriteRequest(op="x").SerializeToString())
    assert cluster_pb2.AppWriteResponse.FromString(answer.body or b"").error == "no"


def test_get_status_returns_the_document_of_the_http_api(rpc: ServerAndClient) -> None:
    answer = rpc.raw("/cluster.v1.Management/GetStatus")
    assert json.loads(cluster_pb2.GetStatusResponse.FromString(answer.body or b"").data)["LeaderID"] == "n1"


def test_invalid_requests_are_refused_without_reaching_the_cluster(rpc: ServerAndClient) -> None:
    for method in ("Join", "Leave", "AppWrite", "AppSync"):
        answer = rpc.raw(f"/cluster.v1.Management/{method}", b"\xff\xff")
        assert b"InvalidRequest" in answer.trailing["coterie-failure-bin"]
    assert rpc.raw("/cluster.v1.Management/GetStatus", b"\xff").code == "INVALID_ARGUMENT"
    for call in (("join", "", "h:1"), ("join", "n2", "nowhere"), ("leave", ""), ("publish", "", b""), ("publish", "t" * 256, b"")):
        with pytest.raises(InvalidRequest):
            rpc.ask(*call)
    assert rpc.raw("/cluster.v1.Management/Nothing").code == "UNIMPLEMENTED"
    assert rpc.cluster.asked == []
    assert rpc.ask("write", "demo", b"ab") == b"ba"


# -- deadlines and lost connections -----------------------------------------------------------------------------------------------


def test_calls_to_an_address_where_nothing_listens_are_unreachable(rpc: ServerAndClient) -> None:
    nowhere = free_address()
    for future in (rpc.client.write(nowhere, "x", b"", 5), rpc.client.read(nowhere, "x", b"", 5), rpc.client.status(nowhere, 5)):
        with pytest.raises(Unreachable):
            future.get(timeout=TIMEOUT)


def test_a_write_without_a_response_in_time_is_indeterminate_and_the_server_gets_its_timeout(rpc: ServerAndClient) -> None:
    rpc.cluster.answers[Write] = rpc.cluster.answers[Read] = FakeCluster.PENDING
    rpc.client.write(rpc.address, "x", b"", 4.0)  # a short timeout may end before the server has read the request
    rpc.cluster.wait_asked(1)
    assert 0 < rpc.cluster.asked[0].timeout < 4.1  # gRPC rounds timeouts up on the wire
    with pytest.raises(Indeterminate):
        rpc.ask("write", "x", b"", timeout=0.3)
    with pytest.raises((Unreachable, DeadlineExceeded)):
        rpc.ask("read", "x", b"", timeout=0.3)


def test_a_write_is_indeterminate_when_the_connection_breaks_after_sending_it(rpc: ServerAndClient) -> None:
    rpc.cluster.answers[Write] = rpc.cluster.answers[Read] = FakeCluster.PENDING
    with Proxy(rpc.server.port) as proxy:
        write = rpc.client.write(proxy.address, "x", b"", TIMEOUT)
        read = rpc.client.read(proxy.address, "x", b"", TIMEOUT)
        rpc.cluster.wait_asked(2)
        proxy.cut()
        with pytest.raises(Indeterminate):
            write.get(timeout=TIMEOUT)
        with pytest.raises(Unreachable):
            read.get(timeout=TIMEOUT)


@pytest.mark.alone
def test_the_client_reconnects_within_seconds_when_a_peer_returns(rpc: ServerAndClient) -> None:
    port = free_port()
    address = f"127.0.0.1:{port}"
    with pytest.raises(Unreachable):
        rpc.client.status(address, 5).get(timeout=TIMEOUT)
    services = management_services(rpc.cluster.service())
    late = GrpcServer(address, services, "late")
    started = time.monotonic()
    try:

        def answered() -> bool:
            future = rpc.client.status(address, 5)
            try:
                return bool(future.get(timeout=TIMEOUT))
            except Unreachable:
                return False

        eventually(answered, within=10)
        assert time.monotonic() - started < 5
    finally:
        late.stop()


def test_closing_the_pool_fails_open_calls_at_once_and_refuses_new_ones(rpc: ServerAndClient) -> None:
    rpc.cluster.answers[Write] = FakeCluster.PENDING
    pending = rpc.client.write(rpc.address, "x", b"", TIMEOUT)
    rpc.cluster.wait_asked()
    rpc.pool.close()
    with pytest.raises(Indeterminate):
        pending.get(timeout=TIMEOUT)
    with pytest.raises(Unreachable):
        rpc.client.write(rpc.address, "x", b"", TIMEOUT).get(timeout=TIMEOUT)


# -- streams ----------------------------------------------------------------------------------------------------------------------


class StreamRecorder:
    """Collects the replies and the end of a client's stream."""

    def __init__(self) -> None:
        self.replies: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self.closed: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def on_reply(self, *reply: Any) -> None:
        self.replies.put(reply)


def open_link(rpc: ServerAndClient, recorder: StreamRecorder) -> Any:
    return rpc.client.open_link(rpc.address, recorder.on_reply, recorder.closed.put)


def test_a_forwarding_session_keeps_batches_in_order_and_returns_a_reply_for_each(rpc: ServerAndClient) -> None:
    recorder = StreamRecorder()
    link = open_link(rpc, recorder)
    for number in range(1, 101):
        assert link.send(number, b"batch %d" % number)
    got = [rpc.replication.forwarded.get(timeout=TIMEOUT) for _ in range(100)]
    assert [(forward_id, batch) for _, forward_id, batch, *_ in got] == [(n, b"batch %d" % n) for n in range(1, 101)]
    assert len({id(session) for session, *_ in got}) == 1
    reply: Callable[..., None] = got[0][3]
    reply(2, b"places", None)
    reply(1, None, NotLeader("n3", "h:3"))
    assert recorder.replies.get(timeout=TIMEOUT) == (2, b"places", None)
    forward_id, payload, error = recorder.replies.get(timeout=TIMEOUT)
    assert (forward_id, payload, type(error), error.leader_id) == (1, None, NotLeader, "n3")
    link.close()
    assert rpc.replication.closed.get(timeout=TIMEOUT) is got[0][0]
    assert not link.send(101, b"")
    assert recorder.closed.empty()


def test_both_sides_learn_when_a_forwarding_session_breaks(rpc: ServerAndClient) -> None:
    recorder = StreamRecorder()
    with Proxy(rpc.server.port) as proxy:
        link = rpc.client.open_link(proxy.address, recorder.on_reply, recorder.closed.put)
        link.send(1, b"x")
        session, _, _, reply, _ = rpc.replication.forwarded.get(timeout=TIMEOUT)
        proxy.cut()
        assert isinstance(recorder.closed.get(timeout=TIMEOUT), Unreachable)
        assert rpc.replication.closed.get(timeout=TIMEOUT) is session
        reply(1, b"late", None)  # the client is gone; this must not raise
        eventually(lambda: not link.send(2, b"y"), within=10)


def test_a_session_with_an_unreachable_node_is_closed(rpc: ServerAndClient) -> None:
    recorder = StreamRecorder()
    rpc.client.open_link(free_address(), recorder.on_reply, recorder.closed.put)
    assert isinstance(recorder.closed.get(timeout=TIMEOUT), Unreachable)


def test_acknowledgements_arrive_with_announcements_and_handler_errors(rpc: ServerAndClient) -> None:
    acks = rpc.client.open_acks(rpc.address, lambda error: None)
    assert acks.send({"a/b": 7, "ü": 2**40}.items(), announce=True)
    trouble = HandlerTrouble("a/b", 14, "ValueError", True)
    assert acks.send({"a/b": 8}.items(), troubles=[trouble])
    assert acks.send((), troubles=[])
    assert rpc.replication.acks.get(timeout=TIMEOUT) == ("n2", {"a/b": 7, "ü": 2**40}, True, NEWEST_FORMAT, None)
    assert rpc.replication.acks.get(timeout=TIMEOUT) == ("n2", {"a/b": 8}, False, 0, [trouble])
    assert rpc.replication.acks.get(timeout=TIMEOUT) == ("n2", {}, False, 0, [])
    acks.close()
    assert not acks.send({"a/b": 9}.items())


def test_a_closed_pool_opens_no_stream(rpc: ServerAndClient) -> None:
    rpc.pool.close()
    for open_one in (lambda: rpc.client.open_acks(rpc.address, print), lambda: rpc.client.open_link(rpc.address, print, print)):
        with pytest.raises(Unreachable):
            open_one()


def test_a_follower_receives_batches_until_it_closes_the_stream(rpc: ServerAndClient) -> None:
    got: queue.SimpleQueue[list[Batch]] = queue.SimpleQueue()
    stream = rpc.client.follow(rpc.address, {"t": 5, "u": 1}, lambda batches, horizon: got.put(batches), lambda error: None)
    source = rpc.replication.sources.get(timeout=TIMEOUT)
    assert (source.node_id, source.cursors) == ("n2", {"t": 5, "u": 1})
    first: list[Batch] = [("t", 5, 2, 17, b"\x92ab"), ("u", 1, 1, 18, b"x" * (2 << 20))]
    source.batches.put(first)
    source.batches.put([("t", 7, 1, 19, b"c")])
    assert got.get(timeout=TIMEOUT) == first
    assert got.get(timeout=TIMEOUT) == [("t", 7, 1, 19, b"c")]
    stream.close()
    assert source.closed.wait(TIMEOUT)


def test_a_refused_follower_gets_the_reason(rpc: ServerAndClient) -> None:
    recorder = StreamRecorder()
    rpc.replication.refuse_to_follow = NotLeader("n3", "h:3")
    rpc.client.follow(rpc.address, {}, lambda *_: None, recorder.closed.put)
    error = recorder.closed.get(timeout=TIMEOUT)
    assert (type(error), error.leader_id) == (NotLeader, "n3")


def test_the_handler_state_is_streamed_in_parts_but_not_if_it_is_older_than_requested(rpc: ServerAndClient) -> None:
    content = random.Random(5).randbytes(600 << 10)
    asked: list[bool] = []

    def whole() -> LightFuture:
        asked.append(True)
        return resolved(WholeState(RaftSnapshot(45, 4, io.BytesIO(content), len(content), False), 7, b"servers"))

    def state(at_least: int) -> tuple[list[Any], Exception | None]:
        parts: list[Any] = []
        recorder = StreamRecorder()
        rpc.client.state(rpc.address, at_least, parts.append, recorder.closed.put)
        return parts, recorder.closed.get(timeout=TIMEOUT)

    ports = attrs.evolve(rpc.replication.ports, reach=lambda: resolved(StateReach(40, False)), whole=whole)
    rpc.server.stop()
    rpc.serve(ports)
    assert state(41) == ([StateReach(40, False)], None) and not asked
    parts, error = state(40)
    assert (parts[:2], error) == ([StateReach(40, False), StateEnd(45, 4, 7, b"servers", len(content))], None)
    assert b"".join(parts[2:]) == content and len(parts) > 3


def test_a_node_without_replication_refuses_to_send_its_state(rpc: ServerAndClient) -> None:
    recorder = StreamRecorder()
    rpc.client.state(rpc.address, 1, print, recorder.closed.put)
    assert isinstance(recorder.closed.get(timeout=TIMEOUT), NotLeader)


def test_a_node_that_waits_for_its_handler_state_is_alive_but_not_serving() -> None:
    board = HealthBoard()
    board.serves([MANAGEMENT])
    board.topology(True, False)
    assert board.status(MANAGEMENT) == SERVING
    board.waits(True)
    assert (board.status(MANAGEMENT), board.status("")) == (NOT_SERVING, SERVING)
    board.waits(False)
    assert board.status(MANAGEMENT) == SERVING


def test_open_streams_never_block_calls_and_excess_streams_are_refused_at_once() -> None:
    rpc = ServerAndClient(stream_limits=StreamLimits(20), work_threads=2)
    try:
        streams = [rpc.client.follow(rpc.address, {}, lambda *_: None, lambda error: None) for _ in range(20)]
        sources = [rpc.replication.sources.get(timeout=TIMEOUT) for _ in streams]
        recorder = StreamRecorder()
        rpc.client.follow(rpc.address, {}, lambda *_: None, recorder.closed.put)
        assert isinstance(recorder.closed.get(timeout=TIMEOUT), Overloaded)
        assert rpc.ask("write", "demo", b"ab") == b"ba"
        for stream in streams:
            stream.close()
        assert all(source.closed.wait(TIMEOUT) for source in sources)
        eventually(
            lambda: rpc.client.follow(rpc.address, {}, lambda *_: None, lambda error: None) and not rpc.replication.sources.empty(),
            within=10,
        )
    finally:
        rpc.close()


def test_status_is_answered_while_writes_occupy_all_worker_threads() -> None:
    rpc = ServerAndClient(work_threads=2)
    try:
        rpc.cluster.answers[Write] = FakeCluster.PENDING
        waiting = [rpc.client.write(rpc.address, "slow", b"", TIMEOUT) for _ in range(10)]
        rpc.cluster.wait_asked(2)
        assert rpc.ask("status") == STATUS
        rpc.cluster.answers[Write] = b"resolved"
        for future in list(rpc.cluster.pending):
            future.set(b"resolved")
        assert [future.get(timeout=TIMEOUT) for future in waiting] == [b"resolved"] * 10
    finally:
        rpc.close()


def test_a_node_renews_its_lease_while_writes_occupy_all_worker_threads() -> None:
    rpc, slow = ServerAndClient(work_threads=2), threading.Event()
    try:
        rpc.cluster.answers[Write] = lambda message: str(slow.wait(60)).encode()
        threads = 2 + HALF_CALLS + WAITING
        for _ in range(threads + 10):
            rpc.client.write(rpc.address, "slow", b"", 10 * TIMEOUT)
        rpc.cluster.wait_asked(threads)
        with pytest.raises(NotLeader):  # the answer of this node, which has no state
            rpc.ask("renew_lease", ("p",), timeout=5)
    finally:
        slow.set()
        rpc.close()


# -- the server and the pool ------------------------------------------------------------------------------------------------------


@pytest.mark.alone
def test_the_server_stops_quickly_despite_open_streams_and_pending_calls() -> None:
    rpc = ServerAndClient()
    rpc.cluster.answers[Write] = FakeCluster.PENDING
    recorder = StreamRecorder()
    open_link(rpc, recorder)
    rpc.client.follow(rpc.address, {}, lambda *_: None, recorder.closed.put)
    write = rpc.client.write(rpc.address, "x", b"", 30)
    rpc.cluster.wait_asked()
    rpc.replication.sources.get(timeout=TIMEOUT)
    started = time.monotonic()
    rpc.server.stop()
    assert time.monotonic() - started < 2
    with pytest.raises(Indeterminate):
        write.get(timeout=TIMEOUT)
    assert isinstance(recorder.closed.get(timeout=TIMEOUT), CoterieError)
    eventually(lambda: not [thread for thread in threading.enumerate() if thread.name.startswith("n1/")], within=10)
    rpc.pool.close()


def test_grpc_serves_clients_despite_500_idle_connections_and_garbage(rpc: ServerAndClient) -> None:
    idle = [socket.create_connection(("127.0.0.1", rpc.server.port)) for _ in range(500)]
    try:
        noise = random.Random(11)
        for size in (1, 1000, 100_000):
            with socket.create_connection(("127.0.0.1", rpc.server.port)) as garbage:
                garbage.settimeout(10)
                try:
                    garbage.sendall(noise.randbytes(size))
                    garbage.shutdown(socket.SHUT_WR)
                    while garbage.recv(65536):
                        pass
                except OSError:
                    pass  # a reset is as good as a close
        assert rpc.ask("write", "demo", b"ab") == b"ba"
        fresh = ChannelPool("fresh")
        assert NodeClient(fresh).status(rpc.address, TIMEOUT).get(timeout=TIMEOUT) == STATUS
        fresh.close()
    finally:
        for connection in idle:
            connection.close()


def test_a_grpc_port_in_use_raises_bind_error_with_advice(rpc: ServerAndClient) -> None:
    with pytest.raises(BindError, match=f"grpc_addr '{rpc.address}' cannot be bound.*choose another port"):
        GrpcServer(rpc.address, {})
    with pytest.raises(BindError, match=r"grpc_addr '203\.0\.113\.9:0'"):
        GrpcServer("203.0.113.9:0", {})


def test_an_exception_in_a_method_is_returned_and_counted_and_the_server_continues(caplog: pytest.LogCaptureFixture) -> None:
    def broken(body: bytes, call: Call) -> bytes:
        raise ZeroDivisionError("a bug")

    server = GrpcServer(
        "127.0.0.1:0", {"test.Service": {"Broken": Method("work", broken), "Well": Method("work", lambda body, call: body)}}
    )
    pool = ChannelPool()
    answers: queue.SimpleQueue[CallResult] = queue.SimpleQueue()
    try:
        pool.call(f"127.0.0.1:{server.port}", "/test.Service/Broken", b"", TIMEOUT, answers.put)
        answer = answers.get(timeout=TIMEOUT)
        assert (answer.code, answer.text) == ("INTERNAL", "ZeroDivisionError: a bug")
        assert server.counters.snapshot() == {"methods failed": 1}
        pool.call(f"127.0.0.1:{server.port}", "/test.Service/Well", b"x" * (8 << 20), TIMEOUT, answers.put)
        assert len(answers.get(timeout=TIMEOUT).body or b"") == 8 << 20
    finally:
        pool.close()
        server.stop()


def test_channels_are_reused_and_evicted_when_idle_and_both_are_counted(rpc: ServerAndClient) -> None:
    class Observer:
        def __init__(self) -> None:
            self.events: list[str] = []
            self.now = 0

        def dialled(self) -> None:
            self.events.append("dialled")

        def reused(self) -> None:
            self.events.append("reused")

        def evicted(self) -> None:
            self.events.append("evicted")

        def active(self, channels: int) -> None:
            self.now = channels

    observer, clock = Observer(), [0.0]
    pool = ChannelPool(observer=observer, idle_after=60, clock=lambda: clock[0])
    client = NodeClient(pool)
    client.status(rpc.address, TIMEOUT).get(timeout=TIMEOUT)
    client.status(rpc.address, TIMEOUT).get(timeout=TIMEOUT)
    assert (observer.events, observer.now) == (["dialled", "reused"], 1)
    clock[0] = 59.0
    pool.evict_idle()
    assert observer.now == 1
    rpc.cluster.answers[Write] = FakeCluster.PENDING
    busy = client.write(rpc.address, "x", b"", TIMEOUT)
    rpc.cluster.wait_asked(3)
    clock[0] = 200.0
    pool.evict_idle()
    assert (observer.now, busy.done) == (1, False)
    rpc.cluster.pending[0].set(b"")
    busy.get(timeout=TIMEOUT)
    clock[0] = 300.0
    pool.evict_idle()
    assert (observer.events[-1], observer.now) == ("evicted", 0)
    client.status(rpc.address, TIMEOUT).get(timeout=TIMEOUT)
    assert (observer.events[-1], observer.now) == ("dialled", 1)
    pool.close()


def test_a_call_that_begins_while_idle_channels_are_closed_is_not_cancelled(rpc: ServerAndClient) -> None:
    first, second = rpc.address, rpc.address.replace("127.0.0.1", "localhost")
    calls: list[LightFuture] = []

    class Observer:
        def dialled(self) -> None: ...
        def reused(self) -> None: ...
        def active(self, channels: int) -> None: ...

        def evicted(self) -> None:
            if not calls:
                calls.append(client.write(second, "x", b"", TIMEOUT))

    clock = [0.0]
    pool = ChannelPool(observer=Observer(), idle_after=60, clock=lambda: clock[0])
    client = NodeClient(pool)
    for address in (first, second):
        client.status(address, TIMEOUT).get(timeout=TIMEOUT)
    rpc.cluster.answers[Write] = FakeCluster.PENDING
    clock[0] = 100.0
    pool.evict_idle()
    rpc.cluster.wait_asked(3)
    rpc.cluster.pending[0].set(b"written")
    assert calls[0].get(timeout=TIMEOUT) == b"written"
    pool.close()


class Proxy:
    """Forwards bytes to `port` until `cut` resets both sides."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._sockets: list[socket.socket] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._threads = [threading.Thread(target=self._accept)]

    def __enter__(self) -> Proxy:
        self._threads[0].start()
        return self

    def __exit__(self, *_: object) -> None:
        self.cut()
        for thread in self._threads:
            thread.join(TIMEOUT)
        for sock in self._sockets:
            sock.close()

    def cut(self) -> None:
        for sock in (self._listener, *self._sockets):
            with contextlib.suppress(OSError):  # already closed
                sock.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            server = socket.create_connection(("127.0.0.1", self._port))
            self._sockets += [client, server]
            for source, sink in ((client, server), (server, client)):
                thread = threading.Thread(target=self._pass, args=(source, sink))
                self._threads.append(thread)
                thread.start()

    @staticmethod
    def _pass(source: socket.socket, sink: socket.socket) -> None:
        try:
            while data := source.recv(65536):
                sink.sendall(data)
        except OSError:
            pass  # cut
