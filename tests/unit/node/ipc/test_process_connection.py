"""The connection between a node and a process of its service."""

from __future__ import annotations

import contextlib
import queue
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any

import attrs
import pykka
import pytest

from coterie import DeadLetters, Indeterminate, NoQuorum, PayloadTooLarge, Publish, Read, Status, TransferLeadership
from coterie.actors.errors import CoterieError, VersionMismatch
from coterie.actors.runtime import LATER, LightFuture
from coterie.mesh.cache.messages import CacheChange, CacheRead
from coterie.node.ipc import codec
from coterie.node.ipc import connection as module
from coterie.node.ipc.codec import encode
from coterie.node.ipc.connection import HEAD, Connection, DirectConnection
from coterie.proto.formats import FORMAT_15
from coterie.state import messages as state
from coterie.state.durable.commands import BEGIN_FORMAT, FireTimers


@pytest.fixture
def connect() -> Iterator[Callable[..., tuple[Connection, socket.socket]]]:
    """A function that starts a connection on one end of a new socket, and returns it with the other end."""
    opened: list[Connection] = []

    def start(
        respond: Callable[..., Any] = lambda message, reply: True, end: socket.socket | None = None
    ) -> tuple[Connection, socket.socket]:
        ours, other = (end, end) if end is not None else socket.socketpair()
        opened.append(Connection(ours, "test", respond, lambda connection, unanswered: None))
        opened[-1].start()
        return opened[-1], other

    yield start
    for connection in opened:
        connection.close()
        connection.wait_closed()


def ask(connection: Connection, message: Any) -> Any:
    answer = LightFuture()
    connection.ask(message, answer)
    return answer.get(timeout=60)


def test_messages_above_the_limit_are_refused_and_the_connection_continues(
    connect: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "MAX_ITEM", 1000)
    client, other = connect()
    connect(lambda message, reply: bytes(len(message.data) * 2), other)
    with pytest.raises(PayloadTooLarge, match=r"Read has 2.* bytes, and the limit is 1000"):
        ask(client, Read("get", bytes(2000)))
    with pytest.raises(CoterieError, match=r"the answer can't be sent to another process: it has 1.* bytes"):
        ask(client, Read("get", bytes(800)))
    assert ask(client, Read("get", b"1")) == bytes(2)


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (state.StateRead("rows", b""), NoQuorum),
        (state.StateCommand("put", b""), NoQuorum),
        (state.StateCommand("put", b"", again=True), Indeterminate),  # an earlier node may have carried it out
        (Publish("orders", b"1"), NoQuorum),
        (Status(local=True), NoQuorum),
        (DeadLetters(), NoQuorum),
        (TransferLeadership(), NoQuorum),
    ],
)
@pytest.mark.parametrize("is_direct", [False, True])
def test_a_node_whose_actor_has_failed_does_not_look_like_a_stopped_cluster_object(connect, message, expected, is_direct):
    def respond(message, reply):
        reply.fail(pykka.ActorDeadError("StateActor stopped before handling the message"))
        return LATER

    answer = LightFuture()
    if is_direct:
        with contextlib.closing(DirectConnection(connect(respond)[1], lambda *_: None)) as direct:
            assert direct.ask(message, answer, 60.0)
    else:
        client, other = connect()
        connect(respond, other)
        client.ask(message, answer)
    with pytest.raises(expected, match="the node is stopping"):
        answer.get(timeout=60)


def test_requests_of_the_cache_arrive_whole_in_their_short_form(connect: Callable[..., Any]) -> None:
    _, other = connect(lambda message, reply: type(message).__name__.encode() + message.data)
    direct, read, change = DirectConnection(other, lambda *_: None), LightFuture(), LightFuture()
    assert direct.ask(CacheRead(b" a"), read, 60.0) and direct.ask(CacheChange(bytes(5000)), change, 60.0)
    assert (read.get(timeout=0), change.get(timeout=0)) == (b"CacheRead a", b"CacheChange" + bytes(5000))
    direct.close()


@pytest.mark.parametrize("is_local", [False, True])
def test_requests_of_the_shared_state_arrive_the_same_in_both_forms(connect: Callable[..., Any], is_local: bool) -> None:
    received: list[Any] = []

    def respond(message: Any, reply: LightFuture) -> Any:
        received.append(message)
        return state.AppliedBatch(7, [b"result", PayloadTooLarge("too large")], b"replies")

    client, other = connect()
    client.local = is_local
    connect(respond, other)
    for kind in (*state.STATE_COMMANDS, state.StateRead):
        # Each field has a value of its own, so that the test notices a field that the short form lacks or misplaces.
        message = kind(**{field.name: number for number, field in enumerate(attrs.fields(kind), 1)})
        applied = ask(client, message)
        assert (type(received[-1]), attrs.asdict(received[-1])) == (kind, attrs.asdict(message))
        assert (applied.index, applied.outcomes[0], applied.replies) == (7, b"result", b"replies")
        assert isinstance(applied.outcomes[1], PayloadTooLarge)


def test_a_node_refuses_the_short_form_of_a_later_batch_and_continues(connect: Callable[..., Any], monkeypatch: pytest.MonkeyPatch) -> None:
    client, other = socket.socketpair()
    connect(end=other)
    later = type("BatchOfFormat99", (state.LargeBatch,), {"__slots__": ()})
    monkeypatch.setattr(module, "STATE_COMMANDS", (*state.STATE_COMMANDS, later))
    direct, refused, answered = DirectConnection(client, lambda *_: None), LightFuture(), LightFuture()
    assert direct.ask(later("batch"), refused, 60.0) and direct.ask(state.StateBatch("batch"), answered, 60.0)
    assert isinstance(refused.error, VersionMismatch) and answered.get(timeout=0)
    direct.close()


def test_a_direct_connection_decodes_nothing_after_garbage() -> None:
    ours, other = socket.socketpair()
    with other:
        garbage = b"\x92\x81\xa1k\xc1"
        other.sendall(2 * (HEAD.pack(len(garbage)) + garbage))
        direct, answer = DirectConnection(ours, lambda *_: None), LightFuture()
        assert direct.ask(Status(), answer, 60.0)
        assert direct.closed and not answer.done
        assert not direct.ask(Status(), answer, 60.0)


def test_one_thread_at_a_time_uses_a_direct_connection() -> None:
    ours, other = socket.socketpair()
    received: queue.SimpleQueue[LightFuture] = queue.SimpleQueue()

    def respond(message: Any, reply: LightFuture) -> Any:
        received.put(reply)
        return LATER

    node = Connection(other, "test", respond, lambda connection, unanswered: None)
    node.start()
    lost: list[Any] = []
    direct = DirectConnection(ours, lambda connection, unanswered: lost.extend(unanswered))
    first, second, late, large = (LightFuture() for _ in range(4))
    thread = threading.Thread(target=direct.ask, args=(Status(), first, 60.0))
    thread.start()
    reply = received.get(timeout=60)
    assert not direct.ask(Status(), second, 60.0)
    assert direct.unanswered()[0][1] is first
    reply.set(bytes(1 << 20))  # does not fit into the socket at once
    thread.join()
    assert len(first.get(timeout=0)) == 1 << 20
    assert direct.ask(Status(), late, 0.01) and not late.done
    received.get(timeout=60).set("too late")
    assert not direct.ask(Read("get", bytes(1 << 20)), large, 60.0)
    thread = threading.Thread(target=direct.ask, args=(Status(), second, 60.0))
    thread.start()
    received.get(timeout=60).set("in time")
    thread.join()
    assert second.get(timeout=0) == "in time" and not late.done

    thread = threading.Thread(target=direct.ask, args=(Status(), large, 60.0))
    thread.start()
    received.get(timeout=60)
    node.close()
    thread.join()
    assert [answer for _, answer in lost] == [large]
    assert direct.closed and not direct.ask(Status(), large, 60.0)
    node.wait_closed()


def test_a_request_of_a_newer_version_gets_an_error(connect: Callable[..., Any]) -> None:
    _, other = connect()
    for number, request in enumerate((encode([0, 1, Status()]).replace(b"Status", b"Future"), encode([0, 2, Status()]))):
        other.sendall(HEAD.pack(len(request)) + request)
        answer = other.recv(10_000)
        assert (VersionMismatch.__name__.encode() in answer) == (number == 0)
    other.close()


class Interrupted(socket.socket):
    """A signal handler raises an error while this socket sends for the first time."""

    interrupted = False

    def send(self, *arguments: Any) -> int:
        if not self.interrupted:
            self.interrupted = True
            raise KeyboardInterrupt
        return super().send(*arguments)


def test_a_connection_continues_after_a_signal_has_interrupted_a_request(connect: Callable[..., Any]) -> None:
    ours, other = socket.socketpair()
    connect(lambda message, reply: "answer", other)
    client, _ = connect(end=Interrupted(fileno=ours.detach()))
    for interrupted in (True, False):
        answer = LightFuture()
        with pytest.raises(KeyboardInterrupt) if interrupted else contextlib.nullcontext():
            client.ask(Status(), answer, at_once=True)
        assert answer.get(timeout=60) == "answer"


def test_a_request_after_the_end_is_reported_after_the_earlier_ones() -> None:
    ours, other = socket.socketpair()
    reporting, asked, reported = threading.Event(), threading.Event(), list[str]()

    def closed(connection: Connection, unanswered: Any) -> None:
        if not reporting.is_set():
            reporting.set()
            asked.wait(60)
        reported.extend(message.op for message, _ in unanswered)

    connection = Connection(ours, "test", lambda message, reply: None, closed)
    connection.start()
    connection.ask(Read("first"), LightFuture())
    other.close()
    assert reporting.wait(60)
    connection.ask(Read("second"), LightFuture())
    asked.set()
    connection.wait_closed(60)
    connection.ask(Read("third"), LightFuture())
    assert reported == ["first", "second", "third"]


@pytest.mark.parametrize("is_direct", [False, True])
def test_an_older_node_is_blamed_for_the_features_that_it_lacks(
    connect: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, is_direct: bool
) -> None:
    message = state.request(BEGIN_FORMAT[FORMAT_15]())
    monkeypatch.delitem(codec._CLASSES, type(message).__name__)
    monkeypatch.delitem(module._COMMANDS, type(message).__name__)
    _, other = connect()
    answer = LightFuture()
    if is_direct:
        direct = DirectConnection(other, lambda *_: None)
        assert direct.ask(message, answer, 60.0)
        direct.close()
    else:
        connect(end=other)[0].ask(message, answer)
    with pytest.raises(VersionMismatch, match=r"^the node runs a version of coterie without one set of rules.*to 0\.12\.0 or later$"):
        answer.get(timeout=60)


def test_an_error_does_not_name_the_class_of_a_batch(connect: Callable[..., Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_ITEM", 10)
    client, other = connect()
    connect(end=other)
    with pytest.raises(PayloadTooLarge, match=r"^change of the shared state has \d+ bytes"):
        ask(client, state.request(FireTimers()))
