"""Handlers follow pykka's documentation. A plain `ThreadingActor` is the control."""

import asyncio
import queue
import subprocess
import sys
import threading

import pykka
import pykka.debug
import pytest
from pykka.typing import ActorMemberMixin, proxy_method

from coterie import Cluster, HandlerActor, InvalidRequest, RegisterHandler
from coterie.testing import LocalCluster
from coterie.transport.addresses import parse_address
from coterie.transport.secret import new_secret
from tests.support.waiting import eventually

WAIT = 30
SECRET = new_secret()
FREE = dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), "127.0.0.1:0")
NAMES = (
    "log node ref reply_to may_block message_numbers concern in_own_thread flush wake_at when_done "
    "_thread _handle _burst _guarded _crashed _restarts _wake_time _on_crash _handle_internal"
)
with_control = pytest.mark.parametrize("base", [pykka.ThreadingActor, HandlerActor])
everywhere = pytest.mark.parametrize("place", ["thread", "process", "client"], scope="module")


class Orders(HandlerActor):
    def __init__(self):
        super().__init__()
        self.records = queue.SimpleQueue()

    def handle_sync(self, topic, data):
        self.records.put(data)


@pytest.fixture(scope="module")
def node():
    with LocalCluster(1, client_addr="127.0.0.1:0", secret=SECRET) as nodes:
        yield nodes["n1"]


def settings(place, node, directory):
    if place == "client":
        return {"hosts": [f"127.0.0.1:{parse_address(node.ref.addresses()['client']).port - 4}"], "secret": SECRET}
    return {"node_id": "own", "bootstrap": True, "data_dir": str(directory), "isolation": place, **FREE}


@pytest.fixture(scope="module")
def cluster(place, node, tmp_path_factory):
    with Cluster(**settings(place, node, tmp_path_factory.mktemp("node"))) as made:
        yield made


@pytest.fixture
def start():
    started = []

    def start(kind):
        started.append(kind.start())
        return started[-1]

    yield start
    for ref in started:
        ref.stop()


def register(cluster, ref, topic):
    cluster.ref.ask(RegisterHandler(ref, name=topic, topics=topic, each="process" if cluster.config.is_client else "node"))


def assert_gets_a_record(cluster, ref, topic):
    register(cluster, ref, topic)
    cluster.publish(topic, b"1")
    assert ref.proxy().records.get().get(timeout=WAIT) == b"1"


@everywhere
def test_on_receive_gets_only_the_messages_of_the_application(cluster, start):
    seen = []

    class Own(Orders):
        on_receive_forwards = False

        def on_receive(self, message):
            seen.append(message)
            return len(seen)

    ref = start(Own)
    assert_gets_a_record(cluster, ref, "own")
    pykka.ActorRegistry.broadcast("reload", Own)
    assert ref.ask(None) == 2
    assert seen == ["reload", None]


@pytest.mark.smoke
def test_an_override_that_calls_super_still_surrounds_the_records(node, start):
    lock = threading.Lock()

    class Locking(Orders):
        on_receive_forwards = True

        def on_receive(self, message):
            with lock:
                return super().on_receive(message)

        def on_message(self, message):
            return message * 2

        def handle_sync(self, topic, data):
            self.records.put(data if lock.locked() else b"without the lock")

    ref = start(Locking)
    assert_gets_a_record(node, ref, "locking")
    assert ref.ask(21) == 42


def test_records_arrive_if_an_override_does_not_forward_them(node, start):
    class Forgetful(Orders):
        on_receive_forwards = True

        def on_receive(self, message):
            return "mine"

    ref = start(Forgetful)
    assert_gets_a_record(node, ref, "forgetful")
    assert ref.ask({"op": 1}) == "mine"


def test_a_handler_that_overrides_on_receive_must_say_whether_it_forwards():
    class Unclear(Orders):
        def on_receive(self, message):
            return super().on_receive(message)

    class Heir(Unclear):
        pass

    for kind in (Unclear, Heir):
        with pytest.raises(InvalidRequest, match=f"{kind.__name__} overrides on_receive.*on_message.*on_receive_forwards"):
            kind.start()
        assert pykka.ActorRegistry.get_by_class(kind) == []


@everywhere
def test_on_failure_can_replace_a_handler_after_its_last_restart(cluster, start):
    calls = []
    failures = queue.SimpleQueue()
    successor = start(Orders)

    class Failing(Orders):
        def on_start(self):
            calls.append("start")

        def on_stop(self):
            calls.append("stop")

        def on_message(self, message):
            raise ValueError(message)

        def on_failure(self, kind, error, traceback):
            cluster.publish("failing", b"meanwhile")
            register(cluster, successor, "failing")
            cluster.publish("failing", b"later")
            failures.put((kind, error.args, traceback is not None, self.actor_ref.is_alive()))

    ref = start(Failing)
    assert_gets_a_record(cluster, ref, "failing")
    for number in range(1, 7):
        ref.tell(number)
    assert failures.get(timeout=WAIT) == (ValueError, (6,), True, False)
    assert calls == ["start", "stop"] * 6
    records = successor.proxy().records.get()
    earlier = list(iter(lambda: records.get(timeout=WAIT), b"later"))
    if not cluster.config.is_client:  # a handler for each process begins anew
        assert earlier == [b"meanwhile"]


def test_on_failure_runs_if_on_start_fails_and_its_own_error_is_logged(start, caplog):
    class Failing(HandlerActor):
        def on_start(self):
            raise ValueError("no database")

        def on_failure(self, kind, error, traceback):
            raise RuntimeError(f"got {error}")

    ref = start(Failing)
    eventually(lambda: "RuntimeError: got no database" in caplog.text)
    assert pykka.ActorRegistry.get_by_urn(ref.actor_urn) is None


@pytest.mark.parametrize("way", ["before", "after", "class", "property"])
def test_a_handler_names_its_attributes_freely(node, start, way):
    own = {name: [name] for name in NAMES.split()}

    class Named(Orders):
        def __init__(self):
            for name in own if way == "before" else ():
                setattr(self, name, own[name])
            super().__init__()
            for name in own if way == "after" else ():
                setattr(self, name, own[name])

        def attributes(self):
            return {name: getattr(self, name) for name in own}

    for name in own if way in ("class", "property") else ():
        setattr(Named, name, own[name] if way == "class" else property(lambda _, name=name: own[name]))
    ref = start(Named)
    ref.tell("unexpected")
    ref.proxy().attributes.defer("this argument causes a restart")
    assert_gets_a_record(node, ref, way)
    assert ref.proxy().attributes().get() == {name: [name] for name in own}


def test_inherited_attributes_stay_usable(start, caplog):
    class Heir(HandlerActor):
        def on_message(self, message):
            self.log.warning("got %s", message)
            self.reply_to.set((self.ref, self.node, self.in_own_thread))

    ref = start(Heir)
    assert ref.ask("this") == (ref, "", True)
    eventually(lambda: "got this" in caplog.messages)


@pytest.mark.parametrize(("choice", "called", "warnings"), [(None, True, 1), (True, True, 0), (False, False, 0)])
def test_a_handler_chooses_the_meaning_of_flush(start, caplog, choice, called, warnings):
    class Collector(HandlerActor):
        flush_after_batch = choice
        flushed = False

        def flush(self):
            self.flushed = True

        def on_message(self, message):
            self.log.warning(message)
            return self.flushed

    for ref in (start(Collector), start(Collector)):
        ref.ask("first")
        assert ref.ask("second") is called
    eventually(lambda: caplog.messages.count("second") == 2)
    assert sum("flush_after_batch" in message for message in caplog.messages) == warnings


@with_control
def test_proxies_and_futures(base, start):
    class Player:
        def play(self):
            return [1, 2, 3]

    class Own(base):
        volume = 1
        player = pykka.traversable(Player())

        def __init__(self):
            super().__init__()
            self._later = self.actor_ref.proxy()

        def log(self, divisor):
            self.volume /= divisor

        def flush(self, divisor):
            self._later.log.defer(divisor)

    class Typed(ActorMemberMixin, pykka.ActorProxy[Own]):
        flush = proxy_method(Own.flush)

    async def awaited():
        return await proxy.volume

    proxy = start(Own).proxy()
    proxy.volume = 8
    proxy.flush(2).get()
    assert asyncio.run(awaited()) == 4
    assert Typed(actor_ref=proxy.actor_ref) == proxy
    assert proxy.player.play().filter(lambda n: n > 1).reduce(int.__add__).map(str).join(proxy.volume).get() == ["5", 4]
    with pytest.raises(ZeroDivisionError):
        proxy.log(0).get()
    assert pykka.get_all([proxy.volume, proxy.player.play()]) == [4, [1, 2, 3]]


@with_control
@pytest.mark.parametrize("daemon", [True, False])
def test_life_cycle_registry_and_debugging(base, daemon, start, caplog):
    threads = queue.SimpleQueue()

    class Lively(base):
        on_receive_forwards = False
        use_daemon_thread = daemon

        def on_start(self):
            threads.put(threading.current_thread())

        on_stop = on_start

        def on_receive(self, message):
            pykka.debug.log_thread_tracebacks()
            self.stop()

    caplog.set_level("DEBUG", "pykka")
    ref = start(Lively)
    registry = pykka.ActorRegistry
    assert registry.get_by_class(Lively) == registry.get_by_class_name("Lively") == [registry.get_by_urn(ref.actor_urn)] == [ref]
    ref.tell("stop")
    thread = threads.get(timeout=WAIT)
    assert threads.get(timeout=WAIT) is thread
    assert thread.daemon is daemon
    assert {f"{verb} {ref}" for verb in ("Registered", "Starting", "Unregistered", "Stopped")} <= set(caplog.messages)
    assert "in on_receive" in caplog.text
    assert ref.stop() is False
    with pytest.raises(pykka.ActorDeadError):
        ref.ask("late")


REGISTRY = """
import ast, logging, queue, sys, threading, pykka, coterie

logging.basicConfig(level="ERROR")
cluster = coterie.Cluster(**ast.literal_eval(sys.argv[1]))
records = queue.SimpleQueue()

@cluster.on("orders", each="cluster", name="bill on orders")
def bill(order: int):
    records.put(order)

@cluster.task
def double(number: int) -> int:
    return 2 * number

cluster.start()
for number in range(2):
    for message in ({"command": "reload"}, "stop", None, (1, 2)) * 3:
        pykka.ActorRegistry.broadcast(message)
    with cluster.lock("stock"):
        cluster.map("stock", int).put("pears", number)
    cluster.publish("orders", number)
    print(records.get(timeout=30), double.enqueue(number).result(30), cluster.map("stock", int).get("pears"))
node = cluster.ref
pykka.ActorRegistry.stop_all(timeout=30)
print(node.is_alive(), pykka.ActorRegistry.get_all())
for thread in threading.enumerate():
    if thread.name.endswith(("/raft", "/publisher", "/buffer", "/events", "runner", "handler")):
        thread.join()
"""


@everywhere
def test_broadcasts_do_no_harm_and_stop_all_stops_the_node(place, node, tmp_path):
    command = [sys.executable, "-c", REGISTRY, repr(settings(place, node, tmp_path))]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=2 * WAIT, check=False)
    assert (ended.stderr, ended.stdout, ended.returncode) == ("", "0 0 0\n1 2 1\nFalse []\n", 0)


FORK = """
import os, pykka, coterie
coterie.HandlerActor.start()
if os.fork():
    os.wait()
pykka.ActorRegistry.broadcast("reload")
print(pykka.ActorRegistry.stop_all(timeout=30))
"""


def test_the_registry_of_a_forked_child_has_no_handlers_of_its_parent():
    assert subprocess.check_output([sys.executable, "-c", FORK], text=True, timeout=2 * WAIT) == "[]\n[True]\n"


def test_local_cluster_takes_and_stops_a_started_handler():
    with LocalCluster(1, handler=Orders.start) as nodes:
        ref = nodes["n1"].handler
        nodes.publish("orders", b"1")
        nodes.wait_delivered("orders", b"1")
        assert ref.proxy().records.get().get_nowait() == b"1"
    assert not ref.is_alive()


@pytest.mark.parametrize(("kind", "reason"), [(pykka.ThreadingActor, "not a running HandlerActor"), (Orders, "another node")])
def test_local_cluster_refuses_an_actor_whose_records_it_cannot_report(start, kind, reason):
    ref = start(kind)
    with pytest.raises(InvalidRequest, match=reason):
        LocalCluster(2, handler=lambda: ref)


def test_an_override_need_not_return_the_answer_of_super(node, start):
    class Silent(Orders):
        on_receive_forwards = True

        def on_receive(self, message):
            super().on_receive(message)

    ref = start(Silent)
    assert_gets_a_record(node, ref, "silent")
    node.publish("silent", b"2")
    assert ref.proxy().records.get().get(timeout=WAIT) == b"2"


def test_a_handler_that_calls_its_own_on_receive_sees_only_its_messages(node, start):
    seen = []

    class Collecting(Orders):
        on_receive_forwards = False

        def on_receive(self, message):
            seen.append(message)

        def handle_sync(self, topic, data):
            self.on_receive(data)
            super().handle_sync(topic, data)

    assert_gets_a_record(node, start(Collecting), "collecting")
    assert seen == [b"1"]


@pytest.mark.parametrize("forwards", [True, False])
def test_on_receive_surrounds_records_only_if_its_class_says_so(node, start, forwards):
    class Own(Orders):
        on_receive_forwards = forwards
        inside = False

        def on_receive(self, message):
            self.inside = True
            try:
                return super().on_receive(message)
            finally:
                self.inside = False

        def handle_sync(self, topic, data):
            self.records.put(self.inside)

    ref = start(Own)
    register(node, ref, f"says-{forwards}")
    node.publish(f"says-{forwards}", b"1")
    assert ref.proxy().records.get().get(timeout=WAIT) is forwards
