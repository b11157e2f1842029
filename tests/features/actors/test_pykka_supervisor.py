"""The supervisor is a pykka actor, and any pykka actor can get typed records."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pykka
import pytest

from coterie import (
    Cluster,
    ClusterSupervisor,
    Config,
    DeadLetters,
    HandlerActor,
    InvalidRequest,
    LeaderChanged,
    Publish,
    PublishMany,
    RegisterHandler,
    Status,
    StorageError,
    Subscribe,
    SupervisorRef,
)
from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.testing import LocalCluster
from tests.support.waiting import TIMEOUT, eventually

ANY = "127.0.0.1:0"
SECRET = "k3Jq8vXw1mZp7LrT5yBn0cHd9sGf2aEu6oWi4xQe"
RETRIES: dict[str, Any] = {"repl_retry": "10ms", "repl_attempts": 2}


@dataclass
class Order:
    number: int


class Billing(pykka.ThreadingActor):
    use_daemon_thread = True

    def __init__(self, seen: list[Any], last: int = 0) -> None:
        super().__init__()
        self.seen, self.last = seen, last

    def on_receive(self, message: Any) -> None:
        self.seen.append(message)
        if message == Order(-1):
            raise pykka.Timeout("the bank is slow")
        if message == Order(-2):
            raise pykka.ActorDeadError("the bank has stopped")
        if message == Order(self.last):
            self.stop()


class Watched(ClusterSupervisor):
    def __init__(self, config: Config, calls: queue.Queue[Any]) -> None:
        super().__init__(config)
        self.calls = calls

    def on_start(self) -> None:
        self.calls.put(self.actor_ref.ask(Publish("started", 1)).topic)

    def on_stop(self) -> None:
        self.calls.put(self.actor_ref.ask(Publish("stopped", 1)).topic)

    def on_failure(self, exception_type: Any, exception_value: Any, traceback: Any) -> None:
        self.calls.put(exception_type)

    def on_receive(self, message: Any) -> Any:
        return self.calls.put(message.leader_id) if isinstance(message, LeaderChanged) else super().on_receive(message)

    def run(self, function: Any) -> Any:
        return function()


def client_of(cluster: LocalCluster) -> Config:
    host, _, port = cluster.leader.ref.addresses()["client"].rpartition(":")
    return Config(hosts=f"{host}:{int(port) - 4}", secret=SECRET)


def single(**more: Any) -> Config:
    return Config(node_id="n1", in_memory=True, bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, **RETRIES, **more)


@pytest.fixture(scope="module", params=[pytest.param("thread", marks=pytest.mark.smoke), "process", "client"])
def config(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Config]:
    if request.param == "client":
        with LocalCluster(1, client_addr=ANY, secret=SECRET, **RETRIES) as cluster:
            yield client_of(cluster)
    else:
        yield single(data_dir=tmp_path_factory.mktemp("n1")) if request.param == "process" else single()


@pytest.fixture(scope="module")
def node(config: Config) -> Iterator[SupervisorRef]:
    ref = ClusterSupervisor.start(config=config)
    ref.ask(Publish("ready", b""))
    yield ref
    ref.stop()


@pytest.fixture(autouse=True)
def own_registry(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Keep `broadcast` and `stop_all` away from the actors of other tests."""
    monkeypatch.setattr(pykka.ActorRegistry, "_actor_refs", [])
    yield
    for ref in pykka.ActorRegistry.get_by_class(Billing):
        ref.stop()


@pytest.mark.usefixtures("node")
def test_a_subclass_lives_like_any_actor(config: Config) -> None:
    calls, free = queue.Queue[Any](), threading.Event()
    ref = Watched.start(config, calls)
    assert calls.get(timeout=TIMEOUT) == "started"
    assert isinstance(ref, SupervisorRef)
    assert pykka.ActorRegistry.get_by_class(ClusterSupervisor) == [ref]
    assert pykka.ActorRegistry.get_by_urn(ref.actor_urn) is ref

    busy = ref.proxy().run(lambda: free.wait(TIMEOUT))
    assert ref.ask(Status()).leader_id == "n1"  # requests don't pass the actor's thread
    free.set()
    assert busy.get() is True

    for _ in range(10):
        pykka.ActorRegistry.broadcast({"command": "reload"}, ClusterSupervisor)
    with pytest.raises(InvalidRequest, match="does not accept str; send a request"):
        ref.ask("status")
    ref.ask(Subscribe(ref))
    assert calls.get(timeout=TIMEOUT) == "n1"

    pykka.ActorRegistry.stop_all()
    assert list(calls.queue) == ["stopped"]
    assert (ref.is_alive(), ref.stop(), pykka.ActorRegistry.get_all()) == (False, False, [])
    for message in (Status(), RegisterHandler(Billing.start([]), topics="late")):
        with pytest.raises(pykka.ActorDeadError):
            ref.ask(message)


def test_an_unhandled_error_ends_the_supervisor(config: Config) -> None:
    calls = queue.Queue[Any]()
    ref = Watched.start(config, calls)
    ref.proxy().run.defer(lambda: 1 / 0)
    assert [calls.get(timeout=TIMEOUT) for _ in range(2)] == ["started", ZeroDivisionError]
    with pytest.raises(pykka.ActorDeadError):
        ref.ask(Status())


def test_a_parent_replaces_a_supervisor_that_has_failed(config: Config, tmp_path: Any) -> None:
    def fail(*_: object) -> None:
        raise StorageError("the disk is broken")

    in_thread = config.runs_in_thread and not config.is_client
    config = single(data_dir=tmp_path, isolation="thread") if in_thread else config
    calls = queue.Queue[Any]()
    ref = Watched.start(config, calls)
    assert calls.get(timeout=TIMEOUT) == "started"
    with pytest.MonkeyPatch.context() as patch:
        if in_thread:
            write = LmdbEnvironment.write
            patch.setattr(
                LmdbEnvironment, "write", lambda env, *more, **named: fail() if tmp_path in env.path.parents else write(env, *more, **named)
            )
            ref.tell(Publish("t", 1))
        else:  # any other node is replaced, so only a crash of the connection's actor is final
            patch.setattr(ref.link._node.actor, "flush", fail)
        assert calls.get(timeout=TIMEOUT) is StorageError
    assert not ref.is_alive()
    with Cluster(config) as replacement:
        assert replacement.publish("replaced", 1).seq == 1


@pytest.mark.parametrize("each", ["node", "process", "cluster"])
def test_an_actor_gets_typed_records_with_retries_and_dead_letters(node: SupervisorRef, config: Config, each: Any) -> None:
    seen, topic = list[Any](), f"orders.{each}"
    registration = RegisterHandler(Billing.start(seen), topic, topics=f"{topic}*", type=Order, each=each, strict=False)
    if config.is_client and each == "node":
        with pytest.raises(InvalidRequest, match="is a client"):
            node.ask(registration)
        return
    assert node.ask(registration) is True
    node.ask(Publish(topic, Order(1)))
    node.ask(PublishMany(topic, [Order(-1), Order(-2), "no order", {"number": 2}]))
    node.tell(Publish(topic, Order(3)))
    eventually(lambda: Order(3) in seen)
    assert [order.number for order in seen] == [1, -1, -1, -2, -2, 2, 3]
    eventually(lambda: [(letter.seq, letter.attempts) for letter in node.ask(DeadLetters(topic)).letters] == [(4, 1), (3, 2), (2, 2)])


def test_records_wait_while_no_actor_lives(node: SupervisorRef, config: Config) -> None:
    for each in ("cluster",) if config.is_client else ("cluster", "node"):
        seen, topic, orders = list[Any](), f"waiting.{each}", [Order(number) for number in range(1, 7)]
        first = Billing.start(seen, last=2)
        node.ask(RegisterHandler(first, topic, topics=topic, type=Order, each=each))
        node.ask(PublishMany(topic, orders[:4]))
        assert first.actor_stopped.wait(TIMEOUT)
        node.ask(PublishMany(topic, orders[4:]))
        node.ask(RegisterHandler(Billing.start(seen).proxy(), topic, topics=topic, type=Order, each=each))
        eventually(lambda seen=seen: Order(6) in seen)
        assert seen == orders
        assert node.ask(DeadLetters(topic)).letters == ()


def test_a_handler_actor_can_take_a_type_too(node: SupervisorRef) -> None:
    seen = queue.Queue[Any]()

    class Typed(HandlerActor):
        handler_topics = "typed"
        each = "process"

        def on_message(self, message: Any) -> None:
            seen.put(message)

    handler = Typed.start()
    node.ask(RegisterHandler(handler, type=Order))
    node.ask(Publish("typed", Order(1)))
    assert seen.get(timeout=TIMEOUT) == Order(1)
    handler.stop()


def test_mistakes_get_a_remedy(node: SupervisorRef) -> None:
    class Deaf(Billing):
        on_receive = pykka.Actor.on_receive

    class Awaiting(Billing):
        async def on_receive(self, message: Any) -> None: ...

    actor, stopped = Billing.start([]), Billing.start([])
    stopped.stop()
    for message, text in (
        (RegisterHandler(actor, type=Order), "topics=None"),
        (RegisterHandler(actor, topics="t", each="host"), "each='host': use"),
        (RegisterHandler(actor, topics="t", each="cluster"), "needs a `name`.* name='Billing on t' keeps its position"),
        (RegisterHandler(actor, topics="t", start_at="then"), "start_at='then': use"),
        (RegisterHandler(actor, topics="t", name=5.5), "name=5.5: use"),
        (RegisterHandler(actor, topics="t", type=Order(1)), "pass a type"),
        (RegisterHandler(actor, topics="t", type="Order"), "pass a type"),
        (RegisterHandler(HandlerActor, topics="t", type=Order), "not a running actor"),
        (RegisterHandler(actor, topics="t", grace="soon"), "grace='soon': give a duration"),
        (RegisterHandler(actor, topics="t", args=[1]), "constructor of a class"),
        (RegisterHandler(Billing, "billing", args="text"), "args is a str"),
        (RegisterHandler(Billing, "billing", kwargs=[1]), "kwargs is a list"),
        (RegisterHandler(stopped, topics="t"), "not a running actor"),
        (RegisterHandler(Deaf.start([]), topics="t"), "define on_receive"),
        (RegisterHandler(Awaiting.start([]), topics="t"), "define on_receive"),
        (Publish("t", object()), "can't be encoded as JSON"),
        (PublishMany("t", {"number": 1}), "give a list of records"),
    ):
        node.tell(message)
        answer = node.ask(message, block=False)
        with pytest.raises(InvalidRequest, match=text):
            answer.get(timeout=TIMEOUT)


@pytest.mark.parametrize("stop", ["the actor", "all"])
def test_another_node_continues_after_a_stop_without_a_repeat(stop: str) -> None:
    seen, orders = list[Any](), [Order(number) for number in range(1, 61)]

    class Slow(Billing):
        def on_receive(self, message: Any) -> None:
            super().on_receive(message)
            time.sleep(0.01)  # the work

    with LocalCluster(1, client_addr=ANY, secret=SECRET) as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setattr(pykka.ActorRegistry, "_actor_refs", [])
        client, first = ClusterSupervisor.start(client_of(cluster)), Slow.start(seen)
        client.ask(RegisterHandler(first, "billing", "cluster", topics="orders", type=Order))
        client.ask(PublishMany("orders", orders))
        eventually(lambda: seen)
        first.stop() if stop == "the actor" else pykka.ActorRegistry.stop_all()
        second = Slow.start(seen)
        cluster.leader.ref.ask(RegisterHandler(second, "billing", "cluster", topics="orders", type=Order))
        eventually(lambda: orders[-1] in seen)
        second.stop()
        client.stop()
    assert seen == orders


@pytest.mark.parametrize("stops", [False, True])
def test_a_replacement_continues_after_the_current_record(node: SupervisorRef, config: Config, stops: bool) -> None:
    class Retiring(Billing):
        def on_receive(self, message: Any) -> None:
            if message == Order(2):
                node.ask(self.successor)
            super().on_receive(message)

    for each in ("process",) if config.is_client else ("process", "node"):
        before, after, topic = list[Any](), list[Any](), f"replaced.{each}.{stops}"
        first = Retiring.start(before, last=2 if stops else 0)
        first.proxy().successor = RegisterHandler(Billing.start(after), topic, each, topics=topic, type=dict)
        node.ask(RegisterHandler(first, topic, each, topics=topic, type=Order))
        node.ask(PublishMany(topic, [Order(1), Order(2), Order(3)]))
        eventually(lambda before=before: Order(2) in before)
        node.ask(Publish(topic, Order(4)))
        eventually(lambda after=after: {"number": 4} in after)
        assert (before, after) == ([Order(1), Order(2)], [{"number": 3}, {"number": 4}])


def test_an_actor_and_the_proxy_of_a_handler_replace_each_other(node: SupervisorRef) -> None:
    seen = list[Any]()

    class Raw(HandlerActor):
        def handle_sync(self, topic: str, data: bytes) -> None:
            seen.append(topic)

    actor, handler = Billing.start(seen), Raw.start()
    for count, ref in enumerate((actor, handler.proxy(), actor), 1):
        node.ask(RegisterHandler(ref, "mixed", "process", topics="mixed"))
        node.ask(Publish("mixed", count, acks="all"))
        eventually(lambda count=count: len(seen) >= count)
    handler.stop()
    assert seen == [b"1", "mixed", b"3"]


def test_a_stopping_supervisor_answers_the_actor_that_it_waits_for(config: Config) -> None:
    answers = queue.Queue[Any]()
    ref = Watched.start(config, queue.Queue())
    parent = ref.proxy()

    class Asking(Billing):
        def on_receive(self, message: Any) -> None:
            answers.put(ref.stop(block=False))
            answers.put(parent.run(lambda: 42))
            parent.run(int).get()

    ref.ask(RegisterHandler(Asking.start([]), "asking", topics="asking", each="cluster"))
    ref.tell(Publish("asking", 1))
    assert [answers.get(timeout=TIMEOUT).get(timeout=TIMEOUT) for _ in range(2)] == [True, 42]
