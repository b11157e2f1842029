"""The five rules of registered classes, on a node in a process of its own."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
from dataclasses import dataclass, field

import pykka
import pytest

from coterie import (
    AlreadyApplied,
    AsyncCluster,
    AsyncClusterActor,
    Cluster,
    ClusterActor,
    DeadLetter,
    DeadlineExceeded,
    HandlerFailed,
    InvalidRequest,
    PayloadTooLarge,
    Publish,
    RegisterHandler,
)
from coterie.testing import LocalCluster
from tests.support.waiting import TIMEOUT, eventually


@dataclass
class Order:
    number: int


@dataclass
class Refund:
    number: int


@dataclass
class Cancellation:
    number: int


@dataclass
class Seen:
    items: list[str] = field(default_factory=list)


class Journal(ClusterActor[Seen]):
    """Notes each message, and calls the test's hooks. None only asks for the notes."""

    def __init__(self, received=None, started=None, stopped=None):
        super().__init__()
        self.hooks = received, started, stopped

    def on_start(self):
        if self.hooks[1]:
            self.hooks[1](self)

    def on_stop(self):
        if self.hooks[2]:
            self.hooks[2](self)

    def on_receive(self, message: Order | Refund | None) -> list[str]:
        if message is not None:
            self.state.items.append(f"{type(message).__name__} {message.number}")
            if self.hooks[0]:
                self.hooks[0](self, message)
        return self.state.items


@pytest.fixture
def host(cluster, config):
    """Return a function that registers a class, as another process would."""
    with contextlib.ExitStack() as stack:

        def register(name, cls=Journal, topics=None, grace=None, strict=True, unfit="wait", **kwargs):
            other = stack.enter_context(Cluster(config))
            assert other.ref.ask(RegisterHandler(cls, name=name, topics=topics, grace=grace, strict=strict, unfit=unfit, kwargs=kwargs))
            return other

        yield register


def notes(cluster, name):
    return cluster.actor_named(name, Journal).ask(None)


def letters(cluster, topic):
    return eventually(lambda: cluster.dead_letters(topic=topic).letters)


@pytest.mark.smoke
def test_the_next_instance_has_the_state_and_the_waiting_messages_in_order(cluster, host):
    first = host("order", topics="order.*")
    address = cluster.actor_named("order", Journal)
    assert address.ask(Order(0)) == ["Order 0"]
    first.stop()
    expected = ["Order 0"]
    for number in range(1, 30):
        cluster.publish("order.z", Order(number))
        address.tell(Refund(-number))
        cluster.publish("order.a", Refund(number))
        expected += [f"Order {number}", f"Refund {-number}", f"Refund {number}"]
    waiting = address.ask(None, block=False)
    host("order", topics="order.*")
    assert waiting.get() == expected


def test_only_the_instance_with_the_turn_starts_and_the_next_follows_on_stop(cluster, host):
    events = []
    hooks = {"started": lambda actor: events.append(actor.token), "stopped": lambda actor: events.append("stop")}
    first = host("turn", **hooks)
    notes(cluster, "turn")
    host("turn", **hooks)
    first.stop()
    notes(cluster, "turn")
    before, stop, after = events
    assert stop == "stop" and before < after


def test_a_hung_instance_is_left_after_its_grace_and_stores_nothing(cluster, host):
    entered, release, ended = threading.Event(), threading.Event(), threading.Event()

    def hang(actor, message):
        actor.state.items.append("late")
        entered.set()
        release.wait(TIMEOUT)

    first = host("grace", grace=0.1, received=hang, stopped=lambda actor: ended.set())
    reply = cluster.actor_named("grace", Journal).ask(Order(1), block=False)
    assert entered.wait(TIMEOUT)
    first.ref.ask(RegisterHandler(Journal, name="grace"))
    assert reply.get() == ["Order 1"]
    release.set()
    assert ended.wait(TIMEOUT)
    assert notes(cluster, "grace") == ["Order 1"]


def test_a_reply_does_not_wait_for_a_later_message_that_hangs(cluster, host):
    release = threading.Event()
    host("slow").stop()
    address = cluster.actor_named("slow", Journal)
    quick = address.ask(Order(1), block=False)
    address.tell(Refund(2))
    host("slow", received=lambda actor, message: isinstance(message, Refund) and release.wait(2 * TIMEOUT))
    assert quick.get() == ["Order 1"]
    release.set()


def test_an_actors_outputs_keep_their_order_and_precede_its_reply(cluster, host):
    def send(actor, message):
        for number in range(0, 30, 3):
            actor.node.tell(Publish("out.z", Order(number)))
            actor.node.actor_named("sink").tell(Order(number + 1))
            actor.node.tell(Publish("out.a", Order(number + 2)))

    host("sink", topics="out.*")
    host("source", received=send)
    cluster.actor_named("source").ask(Order(0))
    assert notes(cluster, "sink") == [f"Order {number}" for number in range(30)]


@pytest.mark.parametrize("error", [ValueError, SystemExit])
def test_a_message_that_raises_has_no_effect_and_can_be_requeued(cluster, host, error):
    name, attempts, broken = error.__name__, [], [True]

    def fail(actor, message):
        actor.node.tell(Publish(f"{name}.out", message))
        if isinstance(message, Refund) and broken:
            attempts.append(actor.record.attempt)
            raise error("no refunds")

    host(f"{name} sink", topics=f"{name}.out")
    host(name, received=fail, strict=False)
    address = cluster.actor_named(name, Journal)
    with pytest.raises(HandlerFailed, match="no refunds"):
        address.ask(Refund(1))
    address.tell(Refund(2))
    assert address.ask(Order(3)) == notes(cluster, f"{name} sink") == ["Order 3"]
    assert attempts == [1, 1, 2, 3]
    (letter,) = letters(cluster, f"coterie.actor/{name}")
    assert (letter.data, letter.attempts, letter.handler, letter.headers) == (b'{"number":2}', 3, name, {})
    broken.clear()
    cluster.requeue(letter.letter)
    cluster.requeue(letter.letter)
    assert notes(cluster, name) == ["Order 3", "Refund 2"]


def test_an_unlisted_class_and_an_ambiguous_value_never_reach_the_actor(cluster, host):
    host("picky", topics="picky.*", unfit="letter")
    cluster.publish("picky.class", Cancellation(1))
    cluster.publish("picky.list", [Cancellation(1)])
    cluster.publish("picky.plain", {"number": 2})
    with pytest.raises(HandlerFailed, match="Cancellation"):
        cluster.actor_named("picky").ask(Cancellation(3))
    assert notes(cluster, "picky") == []
    assert "Cancellation" in letters(cluster, "picky.class")[0].reason
    assert "[Cancellation]" in letters(cluster, "picky.list")[0].reason
    assert "fits 2" in letters(cluster, "picky.plain")[0].reason


def test_tells_that_can_never_succeed_become_dead_letters(cluster, host):
    class Mourner(ClusterActor[list[str]]):
        def on_receive(self, message: DeadLetter | None) -> list[str]:
            self.state += [message.topic] if message else []
            return sorted(self.state)

    def send(actor, message):
        actor.node.actor_named("late").tell(message)
        actor.node.actor_named("large").tell(bytes(2 << 20))
        actor.node.actor_named("object").tell(object())
        for publish in Publish("coterie.state", 1), Publish("large", bytes(2 << 20)), Publish("object", object()):
            with pytest.raises((InvalidRequest, PayloadTooLarge)):
                actor.node.tell(publish)

    host("mourner", Mourner, topics="dead-letters")
    host("careless", received=send)
    assert cluster.actor_named("careless").ask(Order(1)) == ["Order 1"]
    (letter,) = letters(cluster, "coterie.actor/late")
    assert notes(cluster, "mourner") == ["coterie.actor/large", "coterie.actor/late", "coterie.actor/object"]
    with pytest.raises(InvalidRequest, match="nobody has registered"):
        cluster.requeue(letter.letter)
    with pytest.raises(InvalidRequest, match="only a part"):
        cluster.requeue(letters(cluster, "coterie.actor/large")[0].letter)
    host("late")
    cluster.requeue(letter.letter)
    assert notes(cluster, "late") == ["Order 1"]


def test_an_id_makes_a_repeat_safe(cluster, host):
    host("ids").stop()
    address = cluster.actor_named("ids", Journal)
    address.tell(Order(0), message_id="told")
    with pytest.raises(DeadlineExceeded):
        address.ask(Order(1), message_id="asked", timeout=1)
    host("ids")
    assert address.ask(Order(1), message_id="asked") == ["Order 0", "Order 1"]
    address.tell(Order(2))
    assert address.ask(Order(1), message_id="asked") == ["Order 0", "Order 1"]
    with pytest.raises(AlreadyApplied):
        address.ask(Order(0), message_id="told")
    assert notes(cluster, "ids") == ["Order 0", "Order 1", "Order 2"]


def test_the_effects_of_on_start_timers_and_threads_commit_but_not_those_of_on_stop(cluster, host):
    instances = queue.Queue()

    def start(actor):
        actor.state.items.append("start")
        instances.put(actor)

    def stop(actor):
        actor.state.items.append("stop")
        actor.node.actor_named("timer").tell(Order(9))

    first = host("timer", started=start, stopped=stop)
    actor = instances.get(timeout=TIMEOUT)
    actor.actor_ref.tell("has no number")
    actor.actor_ref.tell(Cancellation(1))
    actor.node.actor_named("timer").tell(Order(2))
    actor.actor_ref.ask(None, timeout=TIMEOUT)
    first.stop()
    assert not actor.actor_ref.is_alive()
    host("timer")
    assert notes(cluster, "timer") == ["start", "Cancellation 1", "Order 2"]


def test_an_instance_that_stops_itself_passes_the_turn_on(cluster, host):
    host("quits", received=lambda actor, message: actor.stop())
    notes(cluster, "quits")
    host("quits", started=lambda actor: actor.state.items.append("second"))
    cluster.actor_named("quits").tell(Order(1))
    assert notes(cluster, "quits") == ["Order 1", "second"]


class Narrow(ClusterActor[Order]):
    def on_receive(self, message: None) -> str:
        return "narrow"


class Plain(pykka.ThreadingActor):
    def on_receive(self, message: Order | None) -> Refund | None:
        return message and Refund(message.number)


@pytest.mark.parametrize("cls", [Narrow, Plain])
def test_a_class_that_cannot_read_the_state_leaves_it_alone(cluster, host, cls, caplog):
    address = cluster.actor_named(cls.__name__, Journal)
    first = host(cls.__name__)
    address.ask(Order(1))
    first.stop()
    waiting = address.ask(None, block=False)
    host(cls.__name__, cls)
    eventually(lambda: "can't start" in caplog.text)
    host(cls.__name__)
    assert waiting.get() == ["Order 1"]


def test_a_class_continues_after_a_function_which_then_gets_no_records(cluster, config, host):
    got = []

    def function():
        old = Cluster(config)
        old.on("heir", name="heir", each="cluster")(lambda data: got.append(data))  # noqa: PLW0108
        return old

    with function():
        cluster.publish("heir", Order(1), acks="all")
    cluster.publish("heir", Order(2))
    first = host("heir", topics="heir")
    assert notes(cluster, "heir") == ["Order 2"]
    with function():
        first.stop()
        cluster.publish("heir", Order(3))
        host("heir", topics="heir")
        assert notes(cluster, "heir") == ["Order 2", "Order 3"]
    assert got == [b'{"number":1}']


def test_a_plain_class_answers_coroutines(config, host):
    async def ask():
        async with AsyncCluster(config) as other:
            await other.actor_named("plain").tell(None)
            return await other.actor_named("plain", Plain).ask(Order(1)), await other.actor_named("plain").ask(Order(2))

    host("plain", Plain)
    assert asyncio.run(ask()) == (Refund(1), {"number": 2})


def test_a_plain_class_replies_only_when_a_quorum_has_its_publishes(cluster, host):
    class Splitter(pykka.ThreadingActor):
        def on_receive(self, message: int) -> None:
            for number in range(message):
                cluster.ref.tell(Publish("split", Order(number)))

    host("split sink", topics="split")
    host("split", Splitter)
    cluster.actor_named("split").ask(1500)
    assert notes(cluster, "split sink") == [f"Order {number}" for number in range(1500)]


class Exporter(ClusterActor[int]):
    def __init__(self, ref):
        super().__init__()
        self.ref = ref

    def export(self, size: int) -> None:
        self.state += size
        self.ref.tell(Publish("exports", bytes(size), message_id=f"export {size}"))


class AsyncExporter(Exporter, AsyncClusterActor[int]):
    pass


@pytest.mark.parametrize("cls", [Exporter, AsyncExporter])
def test_a_call_fails_with_a_publish_that_can_never_succeed(cluster, host, cls):
    host(cls.__name__, cls, ref=cluster.ref)
    exporter = cluster.actor_named(cls.__name__, cls)
    exporter.ask(cls.export, 5)
    with pytest.raises(HandlerFailed, match="PayloadTooLarge"):
        exporter.ask(cls.export, 20 << 20)
    assert exporter.state() == 5
    exporter.ask(cls.export, 1)
    assert exporter.state() == 6


def test_bad_requests_name_their_cause(cluster):
    for options, text in [
        ({}, "needs a name"),
        ({"name": "x", "each": "node"}, "one instance"),
        ({"name": "x", "topics": ["a"]}, "one topic"),
        ({"name": "x", "kwargs": {"colour": 1}}, "colour"),
    ]:
        with pytest.raises(InvalidRequest, match=text):
            cluster.ref.ask(RegisterHandler(Journal, **options))
    with pytest.raises(InvalidRequest, match="nobody has registered"):
        cluster.actor_named("x").tell(1)
    with pytest.raises(PayloadTooLarge):
        cluster.actor_named("x").tell(bytes(2 << 20))
    with pytest.raises(InvalidRequest, match="RegisterHandler"):
        Journal.start()


def test_asks_continue_when_the_leader_with_the_turn_stops():
    with LocalCluster(nodes=3) as three:
        for name in three.names:
            three[name].ref.ask(RegisterHandler(Journal, name="moving", topics="moving"))
            notes(three[name], "moving")
        address = three["n3"].actor_named("moving", Journal)
        replies = [address.ask(Order(number), block=False, timeout=TIMEOUT) for number in range(200)]
        three.stop("n1")
        assert [len(reply.get()) for reply in replies] == list(range(1, 201))
        assert address.ask(None, timeout=TIMEOUT) == [f"Order {number}" for number in range(200)]
