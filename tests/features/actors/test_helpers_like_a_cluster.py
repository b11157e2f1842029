"""The same programs give the same results in a cluster and in the test helpers."""

import contextlib
from contextvars import Context, ContextVar

import pytest

from coterie import AsyncClusterActor, ClusterActor, HandlerFailed, IdConflict, InvalidRequest, Publish
from coterie.testing import LocalActor, LocalActors, LocalCluster

USER = ContextVar("user", default="nobody")


class Methods:
    def log_in(self, name: str) -> str:
        before = USER.get()
        USER.set(name)
        return before

    def numbers(self) -> tuple[int, int]:
        self.timers.set("later", "ring", after="1h")
        return self.record.seq, self.token

    def on_receive(self, message: str) -> None:
        self.state.append(self.record.seq)

    def seen(self) -> list[int]:
        return self.state

    def send_outside(self) -> None:
        Context().run(self.node.tell, Publish("news", 1))


class Plain(Methods, ClusterActor[list[int]]):
    def reuse(self, name: str) -> None:
        self.node.actor_named(name, Plain).using(message_id="one").ask(Plain.seen)


class Async(Methods, AsyncClusterActor[list[int]]):
    pass


@pytest.fixture(scope="module")
def node():
    with LocalCluster(1) as cluster:
        yield cluster.leader


@pytest.fixture(params=["cluster", "LocalActors"])
def actors(request):
    with LocalActors() if request.param == "LocalActors" else contextlib.nullcontext(request.getfixturevalue("node")) as actors:
        yield actors


@pytest.fixture(params=["cluster", "LocalActors", "LocalActor"])
def start(request):
    def start(cls, key=None):
        if request.param == "LocalActor":
            return stack.enter_context(LocalActor(cls, key=key))
        actors = request.getfixturevalue("node") if request.param == "cluster" else stack.enter_context(LocalActors())
        actors.register(cls, name=request.node.name, each="key" if key else "cluster")
        return actors.actor_named(request.node.name, cls, key=key)

    with contextlib.ExitStack() as stack:
        yield start


@pytest.mark.parametrize("cls", [Plain, Async])
@pytest.mark.parametrize(("key", "kept"), [(None, "ada"), ("k", "nobody")])
def test_only_a_named_actor_keeps_its_context_variables(start, cls, key, kept):
    actor = start(cls, key)
    assert [actor.ask(cls.log_in, "ada"), actor.ask(cls.log_in, "bob"), USER.get()] == ["nobody", kept, "nobody"]


def test_a_named_actor_counts_its_messages_and_keeps_its_token(start):
    actor = start(Plain)
    seq, token = actor.ask(Plain.numbers)
    assert (seq, actor.ask(Plain.numbers)) == (1, (2, token))


def test_the_token_of_a_key_grows(start):
    actor = start(Plain, "k")
    assert actor.ask(Plain.numbers)[1] < actor.ask(Plain.numbers)[1]


def test_a_key_sends_only_inside_a_call(start):
    with pytest.raises((HandlerFailed, InvalidRequest), match="only inside a call"):
        start(Plain, "k").ask(Plain.send_outside)


def test_a_key_sets_no_timer_in_on_start(start):
    class Early(Plain):
        def on_start(self):
            self.timers.set("early", "ring", after=1)

    with pytest.raises((HandlerFailed, InvalidRequest), match="timers in on_start"):
        start(Early, "k").ask(Early.seen)


def test_each_topic_counts_its_own_records(actors):
    actors.register(Plain, name="reader", topics="read.*")
    for topic in ("read.a", "read.b", "read.a"):
        actors.publish(topic, "text")
    assert actors.actor_named("reader", Plain).ask(Plain.seen) == [1, 1, 2]


def test_a_message_id_serves_one_method(actors):
    actors.register(Plain, name="callee")
    actors.register(Plain, name="caller")
    callee = actors.actor_named("callee", Plain).using(message_id="one")
    callee.ask(Plain.numbers)
    with pytest.raises(IdConflict, match="its own message_id"):
        actors.actor_named("caller", Plain).ask(Plain.reuse, "callee")
    with pytest.raises(IdConflict, match="its own message_id"):
        callee.ask(Plain.seen)
