"""Celery's workers on coterie: what works on Redis works, and the troubles of Redis are gone."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import signal
import subprocess
import sys
import time
import urllib.request
from types import SimpleNamespace
from unittest.mock import MagicMock

import celery
import pytest
from celery import group
from celery.app.task import Context
from celery.exceptions import ImproperlyConfigured, WorkerLostError
from click.testing import CliRunner
from kombu import Connection, Exchange, Queue
from kombu.exceptions import OperationalError

from coterie import Cluster, ClusterActor, Indeterminate, InvalidRequest, PayloadTooLarge, adapters, queues, stores
from coterie.celery import continuing, process
from coterie.cluster import connector_of
from coterie.entry_points import celery_command as command
from coterie.taskqueue.tasks.queues.receiver import Receiver
from coterie.testing import LocalActor, LocalCluster
from coterie.transport.secret import new_secret
from tests.support.celery.world import Shop
from tests.support.clients import entry_of
from tests.support.processes.services import ALONE, kill_node
from tests.support.waiting import TIMEOUT, eventually

_names = (f"shop{number}" for number in itertools.count())


@pytest.fixture
def new_shop(cluster, home):
    shops = []

    def create(**options):
        shops.append(Shop(cluster, home, next(_names), **options))
        return shops[-1]

    yield create
    for shop in shops:
        shop.close()


@pytest.fixture
def shop(new_shop):
    """An application without a worker."""
    return new_shop()


@pytest.fixture(scope="module")
def served(cluster, home):
    """An application with a worker that has Celery's default pool."""
    with contextlib.closing(Shop(cluster, home, "served", ttl=1)) as shop:
        shop.worker("-c", "2", "-E")
        shop.await_worker()
        yield shop


def received(connection, queue, count, **options):
    """Return the next messages of a queue, unacknowledged."""
    found = []
    with connection.Consumer([queue], on_message=found.append, **options):
        while len(found) < count:
            connection.drain_events(timeout=TIMEOUT)
    return found


def let_pass(cluster, seconds):
    """Wait on the leader's clock, which also ends leases."""
    cluster.map("clock").put("tick", 1, ttl=seconds)
    eventually(lambda: cluster.map("clock").get("tick") is None)


def arguments(messages):
    return [message.payload[0][0] for message in messages]


# -- a worker -----------------------------------------------------------------------------------------------------------------------


@pytest.mark.smoke
def test_each_task_runs_once(served):
    for number in range(12):
        served.tasks["note"].delay(f"plain{number}")
    eventually(lambda: served.counts() == {})
    eventually(lambda: sum(str(note).startswith("plain") for note in served.notes()) >= 12)
    assert sorted(note for note in served.notes() if str(note).startswith("plain")) == sorted(f"plain{number}" for number in range(12))


def test_a_retry_is_a_new_message_and_a_requeued_one_is_redelivered(served):
    served.tasks["again"].delay("twice")
    served.await_note(["twice", 1, True])
    assert [note[1:] for note in served.notes() if note[0] == "twice"] == [[0, False], [1, False], [1, True]]


def test_exchanges_route_by_the_bindings_of_another_process(served, caplog):
    with Connection("coterie:///served") as connection:  # it has declared nothing
        served.tasks["note"].apply_async(["unrouted"], exchange="events", routing_key="invoice.paid", connection=connection, declare=[])
        served.tasks["note"].apply_async(["routed"], exchange="events", routing_key="order.paid", connection=connection, declare=[])
        served.tasks["note"].apply_async(["to all"], queue="everybody", connection=connection)
    served.await_note("routed")
    served.await_note("to all")
    assert "unrouted" not in served.notes()
    assert "note is dropped, because no queue is bound to the exchange 'events' for the routing key 'invoice.paid'" in caplog.text


@pytest.mark.parametrize("options", [{"serializer": "pickle"}, {"serializer": "pickle", "compression": "zlib"}, {"queue": "everybody"}])
def test_large_and_binary_messages_arrive_whole(served, options):
    data = os.urandom(3 << 20) if "serializer" in options else "é" * (1 << 19)
    assert served.tasks["measure"].apply_async([data], **options).get(timeout=TIMEOUT, interval=0.01) == len(data)


def test_remote_control_adds_and_cancels_a_queue(served):
    served.tasks["note"].apply_async(["extra"], queue="extra")
    assert served.ask("add_consumer", queue="extra") == {"ok": "add consumer extra"}
    served.await_note("extra")
    served.ask("cancel_consumer", queue="extra")
    eventually(lambda: served.row("extra").workers == 0)
    served.tasks["note"].apply_async(["later"], queue="extra")
    assert served.counts("extra") == {"waiting": 1}


def test_a_monitor_gets_the_events_of_workers_and_tasks(served):
    types = set()

    def note(event):
        types.add(event["type"])
        if event["type"] == "worker-heartbeat":
            served.tasks["note"].delay("watched")
        receiver.should_stop = "task-succeeded" in types

    with served.app.connection() as connection:
        receiver = served.app.events.Receiver(connection, handlers={"*": note})
        receiver.capture(timeout=TIMEOUT)
    assert {"worker-heartbeat", "task-succeeded"} <= types


def test_a_long_task_keeps_its_message_beyond_the_ttl(served):
    served.tasks["hold"].delay("long")
    served.await_note(["long", False])
    let_pass(served.cluster, 2.5)
    (served.home / "long").touch()
    eventually(lambda: served.counts() == {})
    assert [note for note in served.notes() if note[0] == "long"] == [["long", False]]


def test_a_delayed_task_waits_in_the_cluster_until_shortly_before_its_time(served):
    served.tasks["note"].apply_async(["tomorrow"], queue="orders", countdown=86_400)
    soon = served.tasks["note"].apply_async(["soon"], queue="orders", countdown=9)
    eventually(lambda: "soon" in served.notes() or [each["request"]["id"] for each in served.ask("scheduled")] == [soon.id])
    assert served.counts("orders")["delayed"] == 1


def test_a_task_that_kills_ten_workers_fails_so_that_nobody_waits(served):
    result = served.tasks["measure"].apply_async(["poison"], queue="poison", link_error=served.tasks["errback"].s())
    subprocess.run([sys.executable, "-c", DYING], env=served.env, check=True, timeout=4 * TIMEOUT)
    assert served.counts("poison") == {"failed": 1}
    served.ask("add_consumer", queue="poison")
    with pytest.raises(WorkerLostError, match="the task was given up"):
        result.get(timeout=TIMEOUT, interval=0.01)
    served.await_note(["errback", result.id, "WorkerLostError"])


DYING = """
import json
import os
from coterie import Cluster

cluster = Cluster.from_env().start()
for _ in range(11):  # the first death leaves no proof that the message was delivered
    if not os.fork():
        consumer = cluster.consumer()
        consumer.add("celery:served/poison", failures=True)
        os._exit(consumer.get(timeout=30) is None)
    assert os.wait()[1] == 0
"""


# -- workers that end ---------------------------------------------------------------------------------------------------------------


def test_a_killed_workers_messages_return_and_a_revoke_outlasts_it(shop):
    first = shop.worker("-P", "threads", "-c", "1", "--prefetch-multiplier", "2")
    shop.tasks["hold"].delay("killed")
    shop.await_note(["killed", False])
    revoked = shop.tasks["measure"].delay("revoked")
    stamped = shop.tasks["measure"].s("stamped")
    stamped.stamp(order="7")
    stamped = stamped.delay()
    shop.tasks["note"].delay("last")
    assert shop.counts() == {"running": 2, "waiting": 2}
    first.kill()
    eventually(lambda: shop.counts() == {"waiting": 4})

    revoked.revoke()
    shop.app.control.revoke_by_stamped_headers({"order": ["7"]})
    (shop.home / "killed").touch()
    shop.worker("-P", "solo")
    eventually(lambda: shop.counts() == {})
    shop.await_note("last")
    assert sorted(shop.notes(), key=str) == [["killed", False], ["killed", True], "last"]
    assert (revoked.state, stamped.state) == ("REVOKED", "REVOKED")


@pytest.fixture
def client_shop(cluster, home):
    """An application whose workers are clients."""
    secret = new_secret()
    with LocalCluster(1, client_addr="127.0.0.1:0", secret=secret) as local, contextlib.ExitStack() as stack:
        node = local["n1"]
        process.use(node)
        stack.callback(process.use, cluster)
        shop = stack.enter_context(contextlib.closing(Shop(node, home, next(_names), ttl=4)))
        del shop.env["COTERIE_DATA"]
        shop.env |= {"COTERIE_HOSTS": entry_of(node), "COTERIE_SECRET": secret}
        yield shop


@pytest.mark.impatient
def test_a_clients_message_stays_while_it_lives_and_returns_after_its_ttl(client_shop):
    shop = client_shop
    worker = shop.worker("-c", "1")
    shop.tasks["hold"].delay("client")
    shop.await_note(["client", False])
    let_pass(shop.cluster, 5)
    assert (shop.counts(), shop.notes()) == ({"running": 1}, [["client", False]])
    assert shop.ask("stats")["total"] == {"hold": 1}
    worker.kill()
    eventually(lambda: shop.counts() == {"waiting": 1})


@pytest.mark.impatient
@pytest.mark.parametrize(
    "pool", ["threads", pytest.param("prefork", marks=pytest.mark.long), pytest.param("gevent", marks=pytest.mark.long)]
)
def test_a_client_that_was_paused_drops_the_tasks_that_it_had_prefetched(client_shop, home, pool):
    shop, pause = client_shop, f"pause {pool}"
    worker = shop.worker("-P", pool, "-c", "1", "--without-gossip")
    shop.tasks["hold"].delay(pause)
    shop.await_note([pause, False])
    shop.tasks["note"].delay("prefetched")
    eventually(lambda: shop.log().count("] received") == 2)
    worker.send_signal(signal.SIGSTOP)
    eventually(lambda: shop.counts() == {"waiting": 2})
    (home / pause).touch()  # so a slot is free before the worker learns of its loss
    worker.send_signal(signal.SIGCONT)
    eventually(lambda: shop.counts() == {})
    shop.tasks["note"].delay("last")
    shop.await_note("last")
    assert sorted(shop.notes(), key=str) == [[pause, False], [pause, True], "last", "prefetched"]


def test_a_time_limit_of_gevent_does_not_fail_a_task_that_waits_for_its_lease(shop):
    shop.worker("-P", "gevent", "-c", "2", "--time-limit", "4", "--include", "tests.features.celery.silent_node")
    result = shop.tasks["measure"].delay("abc")
    assert result.get(timeout=TIMEOUT, interval=0.05) == 3
    assert "returns to its queue" in shop.log()


def test_without_prefetch_a_worker_holds_one_task_and_a_cold_shutdown_returns_it(shop):
    if not hasattr(shop.app.conf, "worker_disable_prefetch"):
        pytest.skip("this version of Celery has no --disable-prefetch")
    shop.tasks["note"].delay("first child")
    shop.tasks["hold"].delay("cold")
    shop.tasks["note"].delay("never")
    worker = shop.worker("-c", "1", "--disable-prefetch", "--max-tasks-per-child", "1")
    shop.await_note(["cold", False])
    eventually(lambda: shop.counts() == {"running": 1, "waiting": 1})
    worker.send_signal(signal.SIGQUIT)
    worker.wait(TIMEOUT)
    assert shop.counts() == {"waiting": 2}
    assert shop.notes() == ["first child", ["cold", False]]


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_warm_shutdown_finishes_its_task_and_hands_back_the_rest(shop, pool):
    if pool == "gevent" and celery.VERSION < (5, 5):
        pytest.skip("this version of Celery drops the late acknowledgements of greenlets at its end, with any broker")
    worker = shop.worker("-P", pool, "-c", "1", "--without-gossip")
    shop.tasks["hold"].delay(pool)
    shop.await_note([pool, False])
    shop.tasks["note"].apply_async(["reserved"], countdown=9)
    worker.terminate()
    eventually(lambda: shop.row().workers == 0)
    (shop.home / pool).touch()
    assert worker.wait(TIMEOUT) == 0
    assert [note for note in shop.notes() if note != "reserved"] == [[pool, False]]
    assert shop.counts().get("waiting", 0) + shop.notes().count("reserved") == 1
    assert "Traceback" not in shop.log()


def test_a_worker_continues_through_an_election_and_a_restart_of_its_node(cluster, home):
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(Cluster(**ALONE, data_dir=home / "n1"))
        for name in ("n2", "n3"):
            seed = first.ref.addresses()["gossip"]
            other = stack.enter_context(Cluster(**ALONE | {"node_id": name, "bootstrap": False}, seeds_csv=seed))
            first.join(name, other.ref.addresses()["raft"])
        process.use(other)
        stack.callback(process.use, cluster)
        shop = stack.enter_context(contextlib.closing(Shop(first, home, "three")))
        shop.worker("-P", "threads", "-c", "2")
        shop.tasks["hold"].delay("through")
        shop.await_note(["through", False])
        term = first.status().term
        kill_node(home / "n1")  # it leads, and its processes start the next one
        for number in range(10):
            shop.tasks["note"].delay(number)
        eventually(lambda: set(range(10)) <= {note for note in shop.notes() if isinstance(note, int)})
        (home / "through").touch()
        eventually(lambda: shop.counts() == {})
        assert other.status().term > term
        assert sorted(shop.notes(), key=str) == [*range(10), ["through", False]]
        shop.await_worker()


# -- publishing ---------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("options", "order"), [({}, [0, 1, 5, 9]), ({"priority_order": "amqp"}, [9, 5, 1, 0])])
def test_priorities_have_the_order_of_redis_or_of_amqp(new_shop, options, order):
    shop = new_shop(**options)
    for priority in (5, 0, 9, 1):
        shop.tasks["note"].apply_async([priority], priority=priority)
    with shop.app.connection() as connection:
        assert [connection.default_channel.basic_get("celery", no_ack=True).payload[0][0] for _ in order] == order
        assert connection.default_channel.basic_get("celery") is None


def test_a_requeued_message_does_not_hold_up_its_queue(shop):
    for number in range(3):
        shop.tasks["note"].delay(number)
    found = []
    with shop.app.connection() as connection, connection.Consumer([Queue("celery")], on_message=found.append, prefetch_count=1):
        for _ in range(4):
            connection.drain_events(timeout=TIMEOUT)
            found[-1].requeue()
    assert arguments(found) == [0, 1, 2, 0]


def test_a_queue_tells_its_length_and_can_be_purged(shop):
    for number in range(3):
        shop.tasks["note"].delay(number)
    with shop.app.connection() as connection:
        assert connection.channel().client.llen("celery") == 3
        assert connection.default_channel.queue_declare("celery", passive=True).message_count == 3
        assert shop.app.control.purge() == 3
        assert connection.channel().client.llen("celery") == 0


def test_a_batch_sends_calls_and_groups_at_its_end(shop, cluster):
    with shop.app.connection() as connection:
        with cluster.batch():
            shop.tasks["note"].delay(0)
            group(shop.tasks["note"].s(number) for number in (1, 2)).delay()
            assert connection.default_channel.client.llen("celery") == 0
        assert arguments(received(connection, Queue("celery"), 3)) == [0, 1, 2]


def test_a_publish_whose_answer_is_lost_is_retried_and_enqueues_once(shop, monkeypatch):
    put, losses = queues.Queue.put, [Indeterminate("the answer is lost")] * 2

    def lossy(*args, **kwargs):
        put(*args, **kwargs)
        if losses:
            raise losses.pop()

    monkeypatch.setattr(queues.Queue, "put", lossy)
    shop.tasks["note"].delay("once")
    assert not losses
    assert shop.counts() == {"waiting": 1}
    losses.append(Indeterminate("the answer is lost"))
    with pytest.raises(OperationalError, match="the answer is lost"):
        shop.tasks["note"].apply_async(["unsure"], retry=False)


def test_a_broadcast_step_whose_answer_is_lost_arrives_once(shop, monkeypatch):
    broadcast = Cluster.broadcast
    losses = [Indeterminate("the answer is lost")] * 2

    def lossy(*args, **kwargs):
        broadcast(*args, **kwargs)
        if losses:
            raise losses.pop()

    exchange = Exchange("steps", "fanout")
    bodies = []
    with (
        shop.app.connection() as connection,
        connection.Consumer([Queue("mine", exchange)], callbacks=[lambda body, _: bodies.append(body)]),
    ):
        monkeypatch.setattr(Cluster, "broadcast", lossy)
        monkeypatch.setattr(continuing, "_occasion", lambda: continuing._Occasion.OUTCOME)
        monkeypatch.setattr(continuing, "_has_worker", lambda: True)
        monkeypatch.setattr(continuing, "_must_stop", lambda _: False)
        for body in ("first", "last"):
            connection.Producer().publish(body, exchange=exchange)
        while "last" not in bodies:
            connection.drain_events(timeout=30)
    assert (bodies, losses) == (["first", "last"], [])


def test_a_message_beyond_the_limit_names_its_task_and_the_setting(new_shop):
    shop = new_shop(max_size="1MiB")
    with pytest.raises(PayloadTooLarge, match=r"the task note has \d+ bytes, and broker_transport_options\['max_size'\] allows 1048576"):
        shop.tasks["note"].delay("x" * (1 << 20))


def test_a_rejected_message_stays_for_the_operator(shop):
    shop.tasks["note"].delay("unwanted")
    with shop.app.connection() as connection:
        received(connection, Queue("celery"), 1)[0].reject()
    assert shop.counts() == {"failed": 1}


def test_a_deleted_queue_loses_its_bindings_and_messages(shop):
    queue = Queue("mails", Exchange("post"), "mail")
    with shop.app.connection() as connection:
        connection.Producer().publish("hello", exchange="post", routing_key="mail", declare=[queue])
        assert queue(connection).delete() == 1
        assert connection.default_channel.list_bindings() == []


def test_waiting_and_delayed_messages_move_to_another_broker_and_back(shop):
    def move(source, destination):
        ran = CliRunner().invoke(command.move, [source, destination], obj=SimpleNamespace(app=shop.app), catch_exceptions=False)
        return ran.exit_code, ran.output

    here, elsewhere = f"coterie:///{shop.name}", "memory://"
    shop.tasks["note"].apply_async(["tomorrow"], countdown=86_400)
    shop.tasks["note"].apply_async(["late"], priority=5, compression="zlib")
    shop.tasks["note"].delay("soon")
    assert move(here, here)[0] == 2
    assert move(here, elsewhere) == (0, "celery: 3 moved\norders: 0 moved\n")
    assert shop.counts() == {}
    assert move(elsewhere, here) == (0, "celery: 3 moved\norders: 0 moved\n")
    assert shop.counts() == {"waiting": 2, "delayed": 1}
    with shop.app.connection() as connection:
        assert arguments(received(connection, Queue("celery"), 2, prefetch_count=1, no_ack=True)) == ["soon", "late"]


def test_a_move_waits_for_the_messages_that_are_on_their_way_to_it(shop, monkeypatch):
    monkeypatch.setattr("coterie.celery.moving.SILENCE", 0)
    changed = Receiver._changed

    def late(receiver, changes):
        time.sleep(0.2 if changes.tasks else 0)  # the fault: a busy process
        changed(receiver, changes)

    monkeypatch.setattr(Receiver, "_changed", late)
    for text in ("a", "b"):
        shop.tasks["note"].delay(text)
    brokers = [f"coterie:///{shop.name}", f"coterie:///{shop.name}-new"]
    ran = CliRunner().invoke(command.move, brokers, obj=SimpleNamespace(app=shop.app), catch_exceptions=False)
    assert ran.output == "celery: 2 moved\norders: 0 moved\n"
    assert shop.counts() == {}
    with shop.app.connection(brokers[1]) as connection:
        assert arguments(received(connection, Queue("celery"), 2, no_ack=True)) == ["a", "b"]


def test_a_move_of_a_paused_queue_ends_and_names_the_remedy(shop, cluster):
    shop.tasks["note"].delay("kept")
    cluster.queue(f"celery:{shop.name}/celery")._change("pause")
    move = shop.command("coterie", "move", f"coterie:///{shop.name}", f"coterie:///{shop.name}-new")
    ran = subprocess.run(move, cwd=shop.home, env=shop.env, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert ran.returncode == 1
    assert "1 in 'celery'" in ran.stderr
    assert "coterie tasks resume" in ran.stderr
    assert shop.counts() == {"waiting": 1}


def test_the_operator_sees_each_queue_and_the_function_of_a_message(shop, cluster):
    shop.tasks["note"].apply_async(["visible"], kwargsrepr="hidden")
    name, http = f"celery:{shop.name}/celery", cluster.ref.addresses()["http"]

    def get(path):
        with urllib.request.urlopen(f"http://{http}{path}", timeout=TIMEOUT) as answer:
            return answer.read().decode()

    (task,) = json.loads(get(f"/tasks?queue={name}"))["tasks"]
    assert (task["name"], task["function"]) == (name, "note")
    assert [each["value"] for each in json.loads(get(f"/task?id={task['id']}"))["arguments"]] == ["['visible']", "hidden"]
    eventually(lambda: f'coterie_queue_backlog{{queue="{name}"}} 1.0' in get("/metrics"))
    assert not [row.name for row in cluster.status().tasks if not row.name.startswith("celery:")]


def test_results_for_rpc_take_no_room_from_tasks(shop, cluster):
    app = celery.Celery(broker=f"coterie:///{shop.name}", backend="rpc://", set_as_current=False)
    app.backend.mark_as_done("unread", 42, Context(id="unread", reply_to="caller"))
    assert not [row.name for row in cluster.status().tasks if f"{shop.name}/" in row.name]
    assert app.AsyncResult("unread").get(timeout=TIMEOUT) == 42
    assert celery.Celery(broker="memory://", backend="rpc://", set_as_current=False).backend.as_uri() == "rpc://"


def test_an_actor_sends_a_task_only_inside_a_step(shop, cluster):
    class Order(ClusterActor[None]):
        def careless(self, way: str) -> None:
            shop.app.send_task("measure") if way == "task" else cluster.queue("payouts").put(b"500")

        def careful(self) -> None:
            self.node.step("send", lambda: shop.app.send_task("measure").id)

    with LocalActor(Order) as order:
        for way in "task", "put":
            with pytest.raises(InvalidRequest, match="again whenever its message runs again"):
                order.ask(Order.careless, way)
        order.ask(Order.careful)
    assert (shop.counts(), cluster.queue("payouts").length()) == ({"waiting": 1}, 0)


def test_rpc_gives_a_reused_id_its_new_result(shop):
    app = celery.Celery(broker=f"coterie:///{shop.name}", backend="rpc://", set_as_current=False)
    for value in ("first", "second"):
        result = app.send_task("measure", task_id="report-7")
        assert result.state == "PENDING"
        app.backend.mark_as_done("report-7", value)
        assert result.get(timeout=TIMEOUT) == value


def test_a_callback_is_enqueued_once_if_its_sender_dies_before_it_closes_the_chord(shop, monkeypatch):
    app = celery.Celery(broker=f"coterie:///{shop.name}", backend=f"coterie:///{shop.name}", set_as_current=False)
    request = Context(id="last", group="header", group_index=0, chord=app.signature("note", task_id="callback"))
    for run in (1, 2):  # the same chord can be sent again
        app.backend.apply_chord(("header", []), request.chord)
        app.backend.set_chord_size("header", 1)
        with monkeypatch.context() as patch, pytest.raises(SystemExit):
            patch.setattr(stores.Group, "close", lambda _: sys.exit())
            app.backend.mark_as_done("last", 1, request)
        app.backend.mark_as_done("last", 1, request)
        assert shop.counts() == {"waiting": run}


def test_rpc_keeps_the_result_of_a_callback_that_is_sent_again(shop, monkeypatch):
    app = celery.Celery(broker=f"coterie:///{shop.name}", backend="rpc://", set_as_current=False)
    request = Context(id="last", group="header", group_index=0, chord=app.signature("note", task_id="callback"))
    app.backend.apply_chord(("header", []), request.chord)
    app.backend.set_chord_size("header", 1)
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(stores.Group, "close", lambda _: sys.exit())
        app.backend.mark_as_done("last", 1, request)
    app.backend.mark_as_done("callback", "total")
    app.backend.mark_as_done("last", 1, request)
    assert app.AsyncResult("callback").result == "total"


def test_polling_finds_a_reply_that_an_idle_consumer_has_got(shop):
    """A subclass of Celery's RPCBackend keeps its consumer after `get`, and polls for `state`."""
    with shop.app.connection() as idle, shop.app.connection() as polling, idle.Consumer([Queue("replies")], no_ack=True):
        polling.Producer().publish("done", routing_key="replies")
        assert eventually(lambda: polling.default_channel.basic_get("replies", no_ack=True)).payload == "done"


def test_a_connection_breaks_when_its_messages_have_returned(monkeypatch):
    """Celery can then cancel the tasks that still run."""
    cluster = MagicMock()
    connector_of(cluster).write.side_effect = lambda function, _: function()
    consumer = cluster.consumer.return_value
    consumer.lost = 0
    monkeypatch.setitem(adapters._clusters, "given", cluster)
    with Connection("coterie://") as connection:
        name = cluster.queue.return_value.name = "celery:celery"
        consumer.get.side_effect = [MagicMock(queue=name, failure=None, data=b'[null,null,"","celery",{},{}]\n'), None]
        found = []
        connection.default_channel.basic_consume("celery", False, found.append, "tag")
        connection.drain_events(timeout=0)
        assert len(found) == 1
        consumer.lost = 1
        with pytest.raises(connection.connection_errors, match="its messages have returned"):
            connection.drain_events(timeout=0)


def test_a_forked_process_does_not_take_the_signal_that_wakes_its_parent():
    subprocess.run([sys.executable, "-c", FORKING], check=True, timeout=4 * TIMEOUT)


FORKING = """
import os, select
from coterie.celery.transport import Bell

bell = Bell()
bell.open()
bell.ring()
if not os.fork():
    bell.wait(0)
    os._exit(0)
os.wait()
assert select.select([bell.open()], [], [], 0)[0]
"""


def test_options_of_redis_get_a_notice(caplog, cluster):
    with Connection("coterie://", transport_options={"visibility_timeout": 3600}) as connection:
        connection.connect()
    assert "coterie ignores 'visibility_timeout' in broker_transport_options" in caplog.text


@pytest.mark.parametrize(
    ("url", "options", "text"),
    [
        ("coterie://redis:6379/0", {}, "COTERIE_HOSTS selects the cluster"),
        ("coterie://", {"max_size": "17MiB"}, "at most '16MiB'"),
        ("coterie://", {"max_size": "large"}, "max_size='large'"),
        ("coterie://", {"priority_order": "high"}, "give 'redis'"),
        ("coterie://", {"ttl": 0}, "at least one second"),
    ],
)
def test_a_wrong_setting_is_refused_with_its_remedy(url, options, text):
    with pytest.raises(ImproperlyConfigured, match=text):
        Connection(url, transport_options=options).connect()
