"""All receivers take the same options, and an actor begins after its predecessor's end."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pykka
import pytest

from coterie import Cluster, ClusterSupervisor, Config, HandlerActor, Publish, RegisterHandler
from tests.support.waiting import TIMEOUT

ANY = "127.0.0.1:0"


class Saver(pykka.ThreadingActor):
    use_daemon_thread = True

    def __init__(self, seen: queue.Queue[Any], save: Callable[[], object] = int) -> None:
        super().__init__()
        self.seen = seen
        self.save = save

    def on_receive(self, message: Any) -> None:
        self.seen.put(message)

    def on_stop(self) -> None:
        self.save()


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Config:
    folder: Path = tmp_path_factory.mktemp("n1")
    return Config(node_id="n1", bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=folder)


@pytest.fixture(scope="module")
def cluster(config: Config) -> Iterator[Cluster]:
    with Cluster(config) as started:
        started.publish("ready", 1)
        yield started


@pytest.fixture(autouse=True)
def own_registry(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Keep `stop_all` away from the actors of other tests."""
    monkeypatch.setattr(pykka.ActorRegistry, "_actor_refs", [])
    yield
    pykka.ActorRegistry.stop_all()


@pytest.mark.parametrize("each", ["cluster", "node"])
@pytest.mark.parametrize("stop", ["actor", "all", "all-without-waiting", "all-with-older-actor"])
def test_the_next_actor_begins_after_on_stop(cluster: Cluster, config: Config, each: Any, stop: str) -> None:
    name = f"{each}.{stop}"
    before, after = queue.Queue[Any](), queue.Queue[Any]()

    def save() -> None:
        cluster.register(Saver.start(after), name=name, topics=name, type=int, each=each)
        cluster.publish(name, 2)
        try:
            before.put(after.get(timeout=0.7))
        except queue.Empty:
            before.put("saved alone")

    older = Saver.start(before, save) if stop == "all-with-older-actor" else None
    node = ClusterSupervisor.start(config)
    first = older or Saver.start(before, save)
    node.ask(RegisterHandler(first, name, each, topics=name, type=int))
    cluster.publish(name, 1)
    assert before.get(timeout=TIMEOUT) == 1
    first.stop() if stop == "actor" else pykka.ActorRegistry.stop_all(block=stop != "all-without-waiting")
    assert before.get(timeout=TIMEOUT) == "saved alone"
    assert after.get(timeout=TIMEOUT) == 2


@pytest.mark.parametrize("order", [("billing", "mail"), ("mail", "billing", "mail")])
def test_stop_all_moves_only_registered_actors_before_the_supervisor(cluster: Cluster, config: Config, order: tuple[str, ...]) -> None:
    stopped = []

    def start(name: str) -> pykka.ActorRef[Saver]:
        return Saver.start(queue.Queue(), lambda: stopped.append((name, node.is_alive())))

    actors = {name: start(name) for name in ("log", "billing", "database", "mail", "files")}
    node = ClusterSupervisor.start(config)
    start("web")
    for name in order:
        node.ask(RegisterHandler(actors[name], name, topics="unused"))
    pykka.ActorRegistry.stop_all()
    assert stopped == [("web", True), ("mail", True), ("billing", True), ("files", False), ("database", False), ("log", False)]


def test_a_hung_on_stop_keeps_the_turn_only_for_its_grace(cluster: Cluster) -> None:
    seen, released = queue.Queue[Any](), threading.Event()
    first = Saver.start(seen, released.wait)
    cluster.register(first, name="hung", topics="hung", type=int, each="cluster", grace="100ms")
    cluster.publish("hung", 1)
    assert seen.get(timeout=TIMEOUT) == 1
    first.stop(block=False)
    cluster.register(Saver.start(seen), name="hung", topics="hung", type=int, each="cluster")
    cluster.publish("hung", 2)
    assert seen.get(timeout=TIMEOUT) == 2
    released.set()


def test_on_stop_may_stop_the_supervisor(cluster: Cluster, config: Config) -> None:
    seen = queue.Queue[Any]()
    node = ClusterSupervisor.start(config)
    actor = Saver.start(seen, node.stop)
    node.ask(RegisterHandler(actor, name="last", topics="last", each="cluster", grace="1h"))
    cluster.publish("last", 1)
    assert seen.get(timeout=TIMEOUT) == b"1"
    assert actor.stop(timeout=TIMEOUT)
    assert not node.is_alive()


def test_all_receivers_can_begin_with_the_oldest_record(cluster: Cluster) -> None:
    seen = queue.Queue[Any]()
    topic = "kept"
    options: dict[str, Any] = {"topics": topic, "start_at": "oldest", "each": "process"}

    class Raw(HandlerActor):
        def handle_sync(self, topic: str, data: bytes) -> None:
            seen.put(data)

    cluster.publish(topic, 7)
    cluster.on(topic, name=f"function {topic}", type=int, start="oldest", each="process")(lambda number: seen.put(-number))
    assert seen.get(timeout=TIMEOUT) == -7
    cluster.ref.ask(RegisterHandler(Saver.start(seen), name=f"actor {topic}", type=int, **options))
    assert seen.get(timeout=TIMEOUT) == 7
    cluster.register(Raw.start(), name=f"handler {topic}", **options)
    assert seen.get(timeout=TIMEOUT) == b"7"


def test_an_option_has_one_name(cluster: Cluster) -> None:
    for option in ("topics", "start_at"):
        with pytest.raises(TypeError, match=option):
            cluster.on("a", **{option: "now"})
    for option in ("topic", "start"):
        with pytest.raises(TypeError, match=option):
            cluster.register(Saver, **{option: "now"})


def test_classes_and_running_actors_of_one_name_replace_each_other(cluster: Cluster, config: Config) -> None:
    saved = queue.Queue[int]()
    node = ClusterSupervisor.start(config)
    options: dict[str, Any] = {"name": "changing", "topics": "changing", "type": int, "each": "cluster"}
    for number, is_class in enumerate((False, True, True, False, True)):
        seen = queue.Queue[Any]()

        def save(number: int = number) -> None:
            node.ask(Publish("saved", number))
            saved.put(number)

        if is_class:
            node.ask(RegisterHandler(Saver, args=[seen], kwargs={"save": save}, **options))
        else:
            node.ask(RegisterHandler(Saver.start(seen), **options))
        cluster.publish("changing", number)
        assert seen.get(timeout=TIMEOUT) == number
    node.stop()
    assert list(saved.queue) == [1, 2, 4]


@pytest.mark.parametrize("each", ["node", "process", "cluster"])
@pytest.mark.parametrize("send", ["ask", "tell"])
def test_a_publish_does_not_overtake_a_registration_that_was_told(cluster, config, each, send):
    node = ClusterSupervisor.start(config)
    for number in range(10):
        topic = f"told.{each}.{send}.{number}"
        seen = queue.Queue()
        node.tell(RegisterHandler(Saver.start(seen), topic, each, topics=topic))
        getattr(node, send)(Publish(topic, b"first"))
        assert seen.get(timeout=TIMEOUT) == b"first"
