"""Roles and limits of the port for clients. Whatever a client sends, it gets an error or loses its connection, and the node serves on."""

from __future__ import annotations

import contextlib
import json
import queue
import socket
import struct
import threading
from enum import Enum
from pathlib import Path
from typing import Any

import attrs
import msgpack
import pytest

from coterie import Cluster, ConfigError, __version__
from coterie.actors import messages
from coterie.actors.errors import AccessDenied, CoterieError, InvalidRequest, Overloaded, PayloadTooLarge, StorageError, VersionMismatch
from coterie.actors.handler_messages import CommandSupport, Deliver, Delivered
from coterie.actors.management.access import HIDDEN
from coterie.actors.runtime import LightFuture
from coterie.actors.tracing import Traced, from_text
from coterie.celery.live import Route, send
from coterie.maps import Map
from coterie.mesh.broadcasts import messages as live_messages
from coterie.mesh.cache import messages as cache_messages
from coterie.mesh.cache.commands import Command
from coterie.node.ipc import messages as own
from coterie.node.ipc.codec import encode
from coterie.node.ipc.remote_connection import PROTOCOL, RemoteConnection
from coterie.node.ipc.telemetry import Losses
from coterie.node.process import client_guard, client_port
from coterie.proto.packing import pack
from coterie.sdk.link.remote import search_pause
from coterie.sdk.shared.cache_client import CacheClient
from coterie.state import codec, commands
from coterie.state.messages import ClientsHeard, ProcessEnded, StateBatch, StateCommand, StateRead, WatchMap, WatchOwned, request
from coterie.testing import LocalCluster
from coterie.transport.addresses import parse_address
from coterie.transport.secret import new_secret
from coterie.transport.secret_tls import SecretTls
from coterie.transport.stream import dial
from coterie.transport.tls_stream import dial_tls
from coterie.transport.tokens import line_of, new_token
from tests.support.waiting import eventually

SECRET = new_secret()
TOKENS = {role: new_token() for role in ("read", "operate", "admin")}
WAIT = 60
NAME = "1-abc@test"
SPAN = from_text(f"00-{'1' * 32}-{'2' * 16}-01")


class Port:
    """One node with a secret and roles."""

    def __init__(self, cluster: LocalCluster, directory: Path) -> None:
        self.node, self.directory = cluster["n1"], directory
        self.address = parse_address(self.node.ref.addresses()["client"])
        self.stack = contextlib.ExitStack()

    def client(self, token: str) -> Cluster:
        file = self.directory / f"token-{token[-8:]}"
        file.write_text(token + "\n")
        return Cluster(hosts=f"127.0.0.1:{self.address.port - 4}", secret=SECRET, token_file=token and file, request_timeout=WAIT)

    def raw(self, role: str | None = "admin", respond=lambda message, reply: None) -> Raw:
        raw = Raw(self.address, respond)
        self.stack.callback(raw.connection.close)
        if role is not None:
            raw.ask(own.ClientHello(PROTOCOL, __version__, NAME, TOKENS[role]))
            raw.ask(own.Attach())
        return raw

    def dropped(self, reason: str) -> int:
        return sum(count for name, count in self.node.status(local=True).dropped.items() if name.endswith(f"clients: {reason}"))


class Raw:
    """A connection that sends anything."""

    def __init__(self, address, respond) -> None:
        sock = dial(address, WAIT)
        self.connection = RemoteConnection(sock, dial_tls(sock, SecretTls(SECRET), "", WAIT), "raw", respond, self._closed)
        self.connection.start()

    def _closed(self, _, unanswered) -> None:
        for _, answer in unanswered:
            answer.fail(ConnectionResetError())

    def post(self, message: Any) -> LightFuture:
        answer = LightFuture()
        self.connection.ask(message, answer)
        return answer

    def ask(self, message: Any) -> Any:
        return self.post(message).get(timeout=WAIT)


def write_auth(directory: Path, *more: str) -> None:
    (directory / "auth.new").write_text("\n".join([*(line_of(role, token) for role, token in TOKENS.items()), *more]))
    (directory / "auth.new").replace(directory / "auth")


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory):
    directory = tmp_path_factory.mktemp("client-guards")
    write_auth(directory)
    with LocalCluster(1, client_addr="127.0.0.1:0", secret=SECRET, auth_file=directory / "auth") as cluster:
        yield Port(cluster, directory)


@pytest.fixture
def port(served: Port, caplog, monkeypatch):
    """The node, which must be unharmed afterwards."""
    monkeypatch.setattr(client_port, "SILENCE", 10 * WAIT)  # a raw connection sends no heartbeats
    monkeypatch.setattr("coterie.node.process.client_input.SILENCE", 10 * WAIT)
    with served.stack:
        yield served
    assert served.node.ref.failure() is None
    served.node.map("unharmed").put("a", 1)
    assert served.node.publish("unharmed", b"").seq
    errors = [record.getMessage() for record in caplog.get_records("call") if record.levelname in ("ERROR", "CRITICAL")]
    assert [error for error in errors if "card 4111" not in error] == []  # one test has a failing job


def an_object(name: Any, /, **fields: Any) -> msgpack.ExtType:
    return msgpack.ExtType(1, encode((name, fields)))


def changed(message: Any, **fields: Any) -> msgpack.ExtType:
    """Return a message with fields that its class would refuse."""
    return an_object(type(message).__name__, **attrs.asdict(message, recurse=False) | fields)


# -- roles ------------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("token", "reason"), [("", "needs a token"), (new_token(), "not in the auth_file")], ids=["none", "unknown"])
def test_a_client_needs_a_valid_token(port: Port, token: str, reason: str) -> None:
    with pytest.raises(AccessDenied, match=f"{reason}.*COTERIE_TOKEN_FILE") as caught:
        port.client(token).start()
    assert not token or token not in str(caught.value)


def test_a_token_is_not_sent_without_verified_tls(port: Port) -> None:
    with pytest.raises(ConfigError, match="needs verified TLS"):
        Cluster(attrs.evolve(port.client(TOKENS["read"]).config, secret="")).start()


def test_nothing_works_before_a_valid_hello(port: Port) -> None:
    raw = port.raw(None)
    with pytest.raises(AccessDenied):
        raw.ask(own.ClientHello(PROTOCOL, __version__, NAME, "guess"))
    for message in (own.ClientHello(PROTOCOL, __version__, NAME, TOKENS["admin"]), messages.Status(), messages.Publish("t", b"")):
        with pytest.raises(InvalidRequest, match="ClientHello"):
            raw.ask(message)


def test_each_role_may_do_what_it_may_over_http(port: Port) -> None:
    with port.client(TOKENS["read"]) as reader, port.client(TOKENS["operate"]) as operator, port.client(TOKENS["admin"]) as admin:
        operator.map("roles").put("a", 1)
        assert (reader.map("roles").get("a"), reader.map("roles").view["a"], reader.status().leader_id) == (1, 1, "n1")
        with operator.lock("roles"):
            assert operator.publish("roles", b"1").seq == 1
        for refused in (lambda: reader.map("roles").put("a", 2), lambda: reader.lock("roles").__enter__(), reader.dead_letters):
            with pytest.raises(AccessDenied, match=r"the role read does not allow.*operate"):
                refused()
        for publish in [reader.ref.ask(messages.Publish("roles", b"2"), block=False) for _ in range(300)]:  # these go in runs
            with pytest.raises(AccessDenied):
                publish.get(timeout=WAIT)
        with pytest.raises(AccessDenied, match=r"the role operate does not allow.*admin"):
            operator.ref.ask(messages.DeleteTopics(("roles",)))
        assert (operator.map("roles").get("a"), operator.publish("roles", b"3").seq) == (1, 2)
        admin.ref.ask(messages.DeleteTopics(("roles",)))


def test_a_reader_compares_numbers_without_recording_them(port: Port) -> None:
    old = Enum("Status", "NEW PAID")
    port.node.map("numbered", old).put("1", old.PAID)
    with port.client(TOKENS["read"]) as reader:
        assert reader.map("numbered", Enum("Status", "NEW PAID HELD")).get("1").name == "PAID"
        with pytest.raises(InvalidRequest, match=r"Status\.PAID as 2"):
            reader.map("numbered", Enum("Status", "NEW HELD PAID")).get("1")


def test_a_reader_counts_waiting_messages_but_can_t_see_them(port: Port) -> None:
    with port.client(TOKENS["read"]) as reader, port.client(TOKENS["operate"]) as operator:
        operator.queue("cards").put(b"secret")
        assert (reader.queue("cards").length(), operator.queue("cards").peek()) == (1, [b"secret"])
        further = StateRead("peek_more", pack(("cards", (0, 99, False, 0, 1))))
        for refused in (reader.queue("cards").peek, lambda: reader.ref.ask(further)):
            with pytest.raises(AccessDenied, match=r"the role read does not allow.*operate"):
                refused()
        operator.queue("cards").purge()


def test_an_operator_counts_in_a_store(port: Port) -> None:
    with port.client(TOKENS["operate"]) as operator:
        store = operator.store("visits", int)
        store.put("home", 41)
        assert (store.incr("home"), store.touch("home", "1h"), store.get("home")) == (42, True, 42)


def test_only_an_operator_lists_the_keys_and_locks_of_a_cache(port: Port) -> None:
    with port.client(TOKENS["read"]) as reader, port.client(TOKENS["operate"]) as operator:
        operator.cache("sessions").put("cookie", 1)
        allowed = CacheClient(lambda: operator.ref, lambda: 60.0)
        assert allowed.run(allowed.scan("sessions", b"", b"")) == ([b"cookie"], b"")
        refused = CacheClient(lambda: reader.ref, lambda: 60.0)
        with pytest.raises(AccessDenied, match="operate"):
            refused.run(refused.scan("sessions", b"", b""))
        with pytest.raises(AccessDenied, match="operate"):
            reader.ref.ask(StateRead("locks", pack(())))


def test_a_reader_can_t_change_the_cache(port: Port) -> None:
    with port.client(TOKENS["read"]) as reader, port.client(TOKENS["operate"]) as operator:
        operator.cache("roles").put("a", 1)
        cache = reader.cache("roles")
        for refused in (lambda: cache.put("a", 2), lambda: cache.incr("a"), lambda: cache.delete("a"), cache.clear):
            with pytest.raises(AccessDenied, match=r"the role read does not allow.*operate"):
                refused()
        disguised = operator.ref.ask(cache_messages.CacheRead(pack([cache_messages.Operation(cache_messages.CLEAR, "roles", [])])))
        assert msgpack.unpackb(disguised)[0] == cache_messages.INVALID
        for kind in (cache_messages.QUERY, cache_messages.EXECUTE):
            deletion = cache_messages.Operation(kind, "roles", [], [pack([["DEL", b"a", [], None]])])
            with pytest.raises(AccessDenied, match="operate"):
                reader.ref.ask(cache_messages.CacheRead(pack([deletion])))
            assert msgpack.unpackb(operator.ref.ask(cache_messages.CacheRead(pack([deletion]))))[0] == cache_messages.INVALID
        raw = CacheClient(lambda: reader.ref, lambda: 60.0)
        with pytest.raises(AccessDenied, match="operate"):
            raw.run(raw.execute("roles", [Command("GET", b"a"), Command("DEL", b"a")]))
        assert (cache.ttl("a"), cache.ttl("absent")) == (float("inf"), None)
        assert cache.get("a") == 1


def test_a_reader_may_listen_but_not_broadcast(port: Port) -> None:
    with port.client(TOKENS["read"]) as reader, port.client(TOKENS["operate"]) as operator, reader.listen("roles") as messages:
        with pytest.raises(AccessDenied, match=r"the role read does not allow.*operate"):
            reader.broadcast("roles", "refused")
        with pytest.raises(AccessDenied, match=r"the role read does not allow.*operate"):
            reader.ref.ask(live_messages.Listen(("coterie.channels asgi channel mail",), messages._inbox.hub))
        operator.broadcast("roles", "allowed")
        assert messages.get(60) == "allowed"


def test_a_reader_sees_none_of_celery_s_broadcasts_and_private_maps(port: Port) -> None:
    exchanges = "celeryev", "shop/celery.pidbox", "reply.celery.pidbox"
    with port.client(TOKENS["read"]) as reader, port.client(TOKENS["operate"]) as operator:
        for name in (name for exchange in exchanges for name in Route(f"celery:{exchange}", "key", "reply" not in exchange).names):
            operator.listen(name).close()
            with pytest.raises(AccessDenied, match=r"does not allow listening.*operate"):
                reader.listen(name)
        for name in ("celery:revokes", "celery:shop/revokes", "celery-beat", "shop/celery-beat/nightly"):
            operator.map(name).put("a", 1)
            assert operator.map(name).get("a") == 1
            for read in (Map.keys, Map.items, lambda private: private.get("a"), lambda private: next(private.watch())):
                with pytest.raises(AccessDenied, match=r"does not allow reading the map.*operate"):
                    read(reader.map(name))
        with pytest.raises(AccessDenied):
            reader.ref.ask(StateRead("items", pack({"celery-beat": 0})))
        assert [reader.map(name).get("a") for name in ("celery:bindings", "revokes", "celery-beats")] == [None] * 3


def test_under_a_digest_a_reader_gets_the_application_s_messages_but_not_celery_s(port: Port) -> None:
    route = Route("celery:" + "long" * 60, "key", True)
    with port.client(TOKENS["read"]) as reader, port.client(TOKENS["operate"]) as operator:
        public = reader.listen(route.name, bytes)
        private = operator.listen(route.name, bytes)
        send(operator, route, b"arguments")
        send(operator, route, b"in several parts" * 100_000)
        operator.broadcast(route.name, b"news")
        assert private.get(WAIT).endswith(b"arguments")
        assert public.get(WAIT) == b"news"


def test_a_reader_sees_neither_shown_values_nor_labels(port: Port) -> None:
    labels = {name * 200: "ü" * 100 for name in "abcdefgh"}
    line = json.dumps({"key": "b1", "shown": {"value": 7}, "labels": labels})
    with port.client(TOKENS["read"]) as reader, port.client(TOKENS["operate"]) as operator:
        operator.actor_operator("showing").import_keys([line])
        for read, expected in (
            (lambda client: client.actor_named("showing", key="b1").shown(int), 7),
            (lambda client: next(client.actor_named("showing", key="b1").watch_shown(int)), 7),
            (lambda client: list(client.actor_keys("showing", labels=labels)), ["b1"]),
        ):
            assert read(operator) == expected
            with pytest.raises(AccessDenied):
                read(reader)


def test_a_reader_sees_no_error_texts(port: Port) -> None:
    operator = port.client(TOKENS["operate"])

    @operator.job(name="failing", every=1)
    def failing(run) -> None:
        raise ValueError("card 4111")

    with operator, port.client(TOKENS["read"]) as reader:
        eventually(lambda: "card 4111" in repr(operator.status().jobs))
        seen = repr(eventually(lambda: HIDDEN in repr((status := reader.status()).jobs) and status))
        assert "card 4111" not in seen
    raw = port.raw("read")
    for message in (StateRead("jobs", pack([0])), StateRead("task", pack(["t"])), own.OpenWatch(1, WatchOwned(NAME, None, "task"))):
        for sent in (message, Traced(message, SPAN)):
            with pytest.raises((AccessDenied, InvalidRequest)):
                raw.ask(sent)


def test_a_revoked_token_ends_its_connection(port: Port) -> None:
    token, staying = new_token(), port.raw("read")
    write_auth(port.directory, line_of("operate", token))

    def greeted() -> Raw | None:
        raw = port.raw(None)
        with contextlib.suppress(AccessDenied):
            return raw.ask(own.ClientHello(PROTOCOL, __version__, NAME, token)) and raw
        return None

    revoked = eventually(greeted)
    write_auth(port.directory)
    eventually(lambda: revoked.connection.closed)
    assert staying.ask(messages.Status()).leader_id == "n1"


# -- what no client may do ----------------------------------------------------------------------------------------------------------


def test_not_even_an_admin_can_stop_the_node_or_send_its_internal_messages(port: Port) -> None:
    raw = port.raw()
    settings = own.Hello("0", 1, {"node_id": "n1", "max_payload": 1}, 0)
    internal = (own.Restart(), own.Detach(), own.Leaving(), settings, ProcessEnded(port.node.ref.process), ClientsHeard({}), "stop", None)
    for message in (*internal, messages.Subscribe(None), messages.RegisterHandler(None), Traced(own.Attach(), SPAN)):
        for sent in (message, Traced(message, SPAN)):
            with pytest.raises(InvalidRequest, match="a client can't send"):
                raw.ask(sent)
    with pytest.raises(VersionMismatch, match="does not know Popen"):
        raw.ask(an_object("Popen", args="true"))


def test_a_command_that_would_harm_the_shared_state_never_reaches_the_log(port: Port) -> None:
    raw = port.raw()
    with port.node.lock("mine", ttl=600) as lock:
        for (op, data), error in [
            (("of_a_later_version", pack([1])), VersionMismatch),
            (("put", pack([2, "m", "k", b"1"])), VersionMismatch),
            (("put", b"\xc1"), InvalidRequest),
            (codec.encode(commands.SkipRevisions()), AccessDenied),
            (codec.encode(commands.EndProcess("n1", port.node.ref.process, 1)), AccessDenied),
        ]:
            for message in (StateCommand(op, data), StateBatch("batch", pack([(op, data)]), session="s", number=1)):
                with pytest.raises(error):
                    raw.ask(message)
        assert port.node.map("m").put("k", 1) < lock.token + 1000 and not lock.lost.is_set()


def test_a_client_can_t_choose_who_the_log_blames(port: Port) -> None:
    guard = client_guard.Guard("10.0.0.9:5", None, set(), print)
    guard.admit(own.ClientHello(PROTOCOL, __version__, NAME), LightFuture())
    assert guard.admit(messages.Leave("n2", by="the boss"), LightFuture())[0].by == "the client at 10.0.0.9:5"


HANDLER = messages.RegisterHandler(None, "h", "process", "now", "fuzzed")
VALID = [
    *(messages.PublishMany("fuzzed", [b""]), messages.Apply("op", b""), messages.Write("op"), messages.Read("op", consistency="stale")),
    *(messages.Status(), messages.DeadLetters(), messages.Requeue(1), messages.Leave("n9"), messages.TransferLeadership("n9")),
    *(messages.DeleteTopics(("none",)), messages.SetRetention(messages.Retention("none")), messages.Publish("fuzzed", b"")),
    *(request(commands.PutKey("m", "k", b"1")), StateBatch("batch", pack([codec.encode(commands.Delete("m", "k"))]), "s", 1)),
    *(StateRead("get", pack(["m", "k"])), own.CloseWatch(1), Losses(), own.OpenWatch(1, WatchMap("m", None))),
    own.OfferHandler(1, HANDLER, CommandSupport()),
    messages.requests.Operate("retry-actor", b'{"actor":"none"}'),
    *(cache_messages.CacheRead(pack([[0, "c", [b"k"]]])), cache_messages.CacheChange(b"")),
    *(live_messages.Broadcast("b", b"1", "s", 1), live_messages.SendToOne("b", b"1", 1, 1.0), live_messages.DiscardKept("b")),
    *(live_messages.Listen(("b",)), live_messages.StopListening("b"), live_messages.LiveDropped(1)),
]
ODD = (None, -1, 2**64 - 1, float("nan"), "x", b"\x91", ((),), {"a": {}}, True)


@pytest.mark.parametrize("ticket", ["text", 1, bytes(17)])
def test_a_command_with_an_invalid_ticket_to_await_is_refused(port: Port, ticket: object) -> None:
    with pytest.raises(InvalidRequest, match=r"awaits=.* is not valid"):
        port.raw().ask(changed(request(commands.PutKey("awaiting", "k", b"1")), awaits=ticket))
    assert port.node.map("awaiting").get("k") is None


def test_no_value_in_any_field_harms_the_node(port: Port) -> None:
    def variants(message: Any):
        for field in attrs.fields(type(message)):
            inner = getattr(message, field.name)
            for value in (*ODD, *(variants(inner) if attrs.has(type(inner)) else ())):
                yield changed(message, **{field.name: value})

    raw, outcomes = port.raw(), set()
    for number, message in enumerate(variant for valid in VALID for variant in variants(valid)):
        try:
            raw.ask(own.CloseWatch(1))
            raw.ask(Traced(message, SPAN) if number % 7 == 0 else message)
            outcomes.add("answered")
        except ConnectionResetError:  # the class itself has refused the value
            raw = port.raw()
        except CoterieError:
            outcomes.add("refused")
    assert outcomes == {"answered", "refused"}


@pytest.mark.parametrize(
    "answer",
    [
        Delivered(5),
        Delivered(-1),
        Delivered(1, ValueError()),
        changed(Delivered(0), error="x"),
        changed(Delivered(0), count="x"),
        "x",
        StorageError("x"),
    ],
    ids=range(7),
)
def test_a_wrong_answer_of_a_handler_skips_no_record(port: Port, answer: Any, request: pytest.FixtureRequest) -> None:
    topic, calls = f"answers{request.node.callspec.id}", queue.Queue()

    def respond(call: Any, reply: LightFuture) -> Any:
        if isinstance(call, own.CallHandler) and isinstance(call.message, Deliver):
            calls.put(call.message.first_seq)
            if isinstance(answer, Exception):
                raise answer
            return answer
        return None

    raw = port.raw(respond=respond)
    raw.ask(own.OfferHandler(1, attrs.evolve(HANDLER, name=topic, topics=topic, start_at="oldest"), CommandSupport()))
    port.node.publish(topic, b"1")
    assert calls.get(timeout=WAIT) == 1
    eventually(lambda: any((one.topic, one.seq) == (topic, 1) for one in port.node.status(local=True).failing))


def nested(depth: int) -> bytes:
    value: Any = None
    for _ in range(depth):
        value = an_object("Traced", message=value, context=None)
    return encode([0, 1, value])


GARBAGE = {
    "no msgpack": lambda: b"\xc1",
    "half a message": lambda: encode([0, 1, "text"])[:-1],
    "an unknown kind": lambda: encode([99, 1, None]),
    "a number that is none": lambda: encode([0, {}, None]),
    "a failure without an error": lambda: encode([2, 1, "x"]),
    "a run of other things": lambda: encode([5, [1], "t", [7]]),
    "a file": lambda: encode([0, 1, msgpack.ExtType(4, encode(("missing", 0, 0)))]),
    "objects in objects": lambda: nested(2000),
    "lists in lists": lambda: b"\x91" * 100_000 + b"\xc0",
    "lists that announce much": lambda: b"\xdd\x00\x01\xff\xff" * 1000,
    "millions of maps": lambda: b"\x93\x00\x01\xdc\x00\x40" + (b"\xdc\xff\xff" + b"\x80" * 0xFFFF) * 64,
}


@pytest.mark.parametrize("name", GARBAGE)
def test_garbage_ends_only_its_connection(port: Port, name: str) -> None:
    raw, other, before = port.raw(), port.raw(), port.dropped("garbage")
    raw.connection.send_encoded(GARBAGE[name]())
    eventually(lambda: raw.connection.closed)
    assert port.dropped("garbage") == before + 1
    assert other.ask(messages.Status()).leader_id == "n1"


@pytest.mark.parametrize(("role", "length"), [(None, 5000), ("admin", (32 << 20) + 1)])
def test_a_frame_above_the_limit_is_refused_before_it_arrives(port: Port, role: str | None, length: int) -> None:
    raw = port.raw(role)
    raw.connection._sock.sendall(raw.connection.session.seal(struct.pack(">I", length)))
    eventually(lambda: raw.connection.closed)


def test_a_request_above_the_limit_is_refused_and_the_client_goes_on(port: Port) -> None:
    with port.client(TOKENS["operate"]) as client:
        for size in ((1 << 20) + 1, 33 << 20):
            with pytest.raises(PayloadTooLarge):
                client.publish("large", bytes(size))
        assert client.publish_many("large", [b""] * 65_536).count == 65_536


def test_plain_bytes_at_the_port_are_counted(port: Port) -> None:
    with socket.create_connection(port.address, WAIT) as sock:
        sock.sendall(b"GET / HTTP/1.1\r\n\r\n")
        eventually(lambda: port.dropped("plain connections refused"))


def test_watches_functions_open_requests_and_labels_of_a_client_are_limited(port: Port, monkeypatch) -> None:
    for limit in ("MAX_WATCHES", "MAX_HANDLERS", "MAX_OPEN"):
        monkeypatch.setattr(client_guard, limit, 2)
    raw = port.raw()
    for make in (
        lambda number: own.OpenWatch(number, WatchMap("m", None)),
        lambda number: own.OfferHandler(number, attrs.evolve(HANDLER, name=f"h{number}"), CommandSupport()),
    ):
        assert raw.ask(make(1)) and raw.ask(make(2))
        with pytest.raises(Overloaded, match="which is the limit"):
            raw.ask(make(3))
    assert raw.ask(own.CloseWatch(1)) and raw.ask(own.OpenWatch(3, WatchMap("m", None)))
    guard = client_guard.Guard("10.0.0.9:5", None, set(), lambda *_: None)
    guard.admit(own.ClientHello(PROTOCOL, __version__, NAME), LightFuture())
    replies = [guard.admit(messages.Read("op"), LightFuture())[1] for _ in range(2)]
    with pytest.raises(Overloaded, match="2 requests of this client are open"):
        guard.admit(messages.Read("op"), LightFuture())
    replies[0].set(b"")
    assert guard.admit(messages.Read("op"), LightFuture())
    assert len(guard.admit(Losses({f"r{number}": 1 for number in range(1000)}), LightFuture())[0].publishes) == client_guard.MAX_REASONS + 1


def test_a_client_that_does_not_read_is_disconnected(port: Port, monkeypatch) -> None:
    monkeypatch.setattr(client_port, "MAX_UNSENT", 1 << 20)
    port.node.map("big").put("k", "x" * 500_000)
    context = SecretTls(SECRET).client()
    with context.wrap_socket(socket.create_connection(port.address, WAIT), server_hostname="localhost") as sock:
        hello = encode([0, 1, own.ClientHello(PROTOCOL, __version__, NAME, TOKENS["read"])])
        sock.sendall(struct.pack(">I", len(hello)) + hello)
        assert b"ClientWelcome" in sock.recv(4096)
        reads = b"".join(encode([0, number, StateRead("get", pack(["big", "k"]))]) for number in range(2, 100))
        sock.sendall(struct.pack(">I", len(reads)) + reads)
        eventually(lambda: port.dropped("clients that don't read"))


def test_a_client_searches_quickly_during_a_failover_and_seldom_during_an_outage() -> None:
    assert max(search_pause(2.5) for _ in range(100)) <= 0.375
    assert all(1 <= search_pause(3600) <= 3 for _ in range(100))


@pytest.mark.parametrize("sent", [b"", b"\x00", b"\x00\x00\x00\x09abc"], ids=["nothing", "a byte", "half a frame"])
def test_connections_without_a_whole_frame_get_no_thread(sent: bytes, monkeypatch) -> None:
    """Starting threads for a flood of connections would make real clients time out."""
    monkeypatch.setattr(client_port, "MAX_SILENT", 10)
    monkeypatch.setattr(client_port, "SILENCE", 10 * WAIT)
    with LocalCluster(1, client_addr="127.0.0.1:0") as cluster, contextlib.ExitStack() as stack:
        address, before = parse_address(cluster["n1"].ref.addresses()["client"]), set(threading.enumerate())
        oldest = stack.enter_context(socket.create_connection(address, WAIT))
        oldest.sendall(sent)
        for _ in range(30):
            stack.enter_context(dial(address, WAIT)).sendall(sent)
        with Cluster(hosts=f"127.0.0.1:{address.port - 4}", request_timeout=WAIT) as client:
            assert client.publish("through", b"").seq == 1
            threads = [thread.name for thread in set(threading.enumerate()) - before if thread.name.startswith("n1/client-")]
            assert sorted(threads) == ["n1/client-1", "n1/client-1-writer"]
        with contextlib.suppress(ConnectionResetError):
            assert oldest.recv(1) == b"", "the oldest one was evicted"


def test_a_hello_that_arrives_in_pieces_is_welcomed(monkeypatch) -> None:
    monkeypatch.setattr(client_port, "SILENCE", 10 * WAIT)
    hello = encode([0, 1, own.ClientHello(PROTOCOL, __version__, NAME)])
    with LocalCluster(1, client_addr="127.0.0.1:0") as cluster:
        address = parse_address(cluster["n1"].ref.addresses()["client"])
        with socket.create_connection(address, WAIT) as slow, socket.create_connection(address, WAIT) as empty:
            slow.sendall(struct.pack(">I", len(hello)) + hello[:5])
            empty.sendall(bytes(4))
            eventually(lambda: any(name.endswith("clients: garbage") for name in cluster["n1"].status(local=True).dropped))
            slow.sendall(hello[5:])
            assert b"ClientWelcome" in slow.recv(4096)
