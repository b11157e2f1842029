"""Code that gives a recorded name another number is refused until an operator accepts it."""

import asyncio
import queue
import re
import shlex
from dataclasses import dataclass
from enum import Enum
from types import SimpleNamespace

import pytest

from coterie import AsyncCluster, AsyncClusterActor, Cluster, ClusterActor, HandlerFailed, InvalidRequest, NoQuorum, Publish, Rows
from coterie.testing import LocalCluster
from tests.support.processes.commands import clusterctl
from tests.support.waiting import TIMEOUT, eventually

OLD = "NEW PAID SHIPPED"
APPENDED = "NEW PAID SHIPPED HELD"
INSERTED = "NEW HELD PAID SHIPPED"
RECORDS = "coterie.numbers"


def code(members):
    """Return the classes of one deploy."""
    Status = Enum("Status", members)  # noqa: N806

    @dataclass
    class Parcel:
        status: Status = Status.NEW

    class Order(ClusterActor[Parcel]):
        log = Rows[int, Parcel]()

        def mark(self, status: Status) -> None:
            self.state.status = status
            self.log.append(self.state)

        def show(self) -> str:
            return self.state.status.name

    return SimpleNamespace(Status=Status, Parcel=Parcel, Order=Order, paid=Parcel(Status.PAID))


def refused():
    return pytest.raises(InvalidRequest, match=r"Status\.\w+ as \d, but this code has it as \d.*coterie numbers accept")


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(1, isolation="thread") as nodes:
        yield nodes["n1"]


def one_node(directory, kind=Cluster):
    return kind(node_id="a", data_dir=str(directory), bootstrap=True, isolation="thread")


def accept(cluster, error):
    """Run the command that an error names."""
    words = shlex.split(re.search(r"`coterie (numbers accept [^`]*)`", str(error))[1])
    done = clusterctl(*words, "--addr", cluster.ref.addresses()["http"])
    assert done.returncode == 0, done.stderr


def test_a_map_is_refused_until_an_operator_accepts_its_numbers(cluster):
    old, appended, new = code(OLD), code(APPENDED), code(INSERTED)
    cluster.map("my parcels", old.Parcel).put("1", old.paid)
    assert cluster.map("my parcels", appended.Parcel).get("1") == appended.paid
    parcels = cluster.map("my parcels", new.Parcel)
    for use in (lambda: parcels.get("1"), lambda: parcels.put("2", new.paid), parcels.items, parcels.watch, lambda: parcels.view["1"]):
        with refused() as refusal:
            use()
    assert parcels.keys() == ["1"]
    cluster.map("other parcels", new.Parcel).put("1", new.paid)

    accept(cluster, refusal.value)
    assert parcels.view["1"].status is new.Status.HELD
    with refused():
        cluster.map("my parcels", code("NEW PAID").Parcel).get("1")


def test_the_command_refuses_a_mistyped_name_or_code(cluster):
    where = "--addr", cluster.ref.addresses()["http"]
    assert "has recorded no numbers" in clusterctl("numbers", "accept", "map", "nothing", "0123abcd", *where).stderr
    assert "is no code" in clusterctl("numbers", "accept", "map", "nothing", "PAID", *where).stderr


def test_types_without_numbers_leave_no_record(cluster):
    words = Enum("Words", {"PAID": "paid"})
    cluster.map("plain", words).put("1", words.PAID)
    cluster.publish("plain", words.PAID)
    assert not [key for key in cluster.map(RECORDS).keys() if key.endswith(" plain")]  # noqa: SIM118 - a map is no dict


def test_a_store_is_refused(cluster):
    old, new = code(OLD), code(INSERTED)
    cluster.store("labels", old.Parcel).put("1", old.paid)
    labels = cluster.store("labels", new.Parcel)
    for use in (
        lambda: labels.get("1"),
        lambda: labels.wait("1"),
        lambda: labels.put("2", new.paid),
        lambda: labels.group("g").add("p", new.paid),
    ):
        with refused():
            use()
    assert cluster.store("labels", old.Parcel).get_many(["1", "2"]) == {"1": old.paid}


def test_a_publisher_is_refused_and_a_function_keeps_its_records_as_letters(cluster):
    old, new = code(OLD), code(INSERTED)
    cluster.publish("parcels", old.paid)
    with refused():
        cluster.publish("parcels", new.paid)
    with refused():
        cluster.publish_many("parcels", [new.paid])
    with refused():
        cluster.ref.ask(Publish("parcels", [new.paid]))
    got = queue.SimpleQueue()
    cluster.on("parcels", each="node", name="new", type=new.Parcel)(lambda parcel: got.put(parcel.status))
    assert cluster.publish("parcels", old.paid).seq == 2
    (waiting,) = eventually(lambda: [row for row in cluster.status().failing if row.topic == "parcels"])
    assert got.empty()

    accept(cluster, waiting.error)
    assert got.get(timeout=TIMEOUT) is new.Status.HELD
    assert not cluster.dead_letters("parcels").letters


def test_a_task_waits_for_a_process_with_its_numbers(cluster, caplog):
    def deploy(members):
        status = code(members).Status

        def name_of(given: status) -> str:
            return given.name

        return cluster.task(name="name_of")(name_of), status

    old, old_status = deploy(OLD)
    assert old.enqueue(old_status.PAID).result(TIMEOUT) == "PAID"
    new, new_status = deploy(INSERTED)
    with refused():
        new.enqueue(new_status.PAID)
    waiting = old.enqueue(old_status.SHIPPED)
    eventually(lambda: "is handed back" in caplog.text and "numbers accept task name_of" in caplog.text)
    deploy(APPENDED)
    assert waiting.result(TIMEOUT) == "SHIPPED"


def test_callers_of_an_actor_are_refused_only_where_they_use_the_numbers(cluster):
    old, new = code(OLD), code(INSERTED)
    cluster.register(old.Order, name="order", each="key")
    cluster.actor_named("order", old.Order, key="7").ask(old.Order.mark, old.Status.PAID)
    order = cluster.actor_named("order", new.Order, key="7")
    uses = (
        lambda: order.tell(new.Order.mark, new.Status.PAID),
        lambda: order.submit(new.Order.mark, new.Status.PAID),
        lambda: order.tell(new.paid),
        lambda: order.signal("parcel", new.paid, message_id="1"),
        order.state,
        order.watch().get,
        order.rows(new.Order.log).items,
        order.rows(new.Order.log).follow().get,
        lambda: cluster.register(new.Order, name="order", each="key"),
    )
    assert order.ask(new.Order.show) == "PAID"
    for use in uses:
        with refused():
            use()


def test_a_decorated_class_keeps_its_messages_until_an_operator_accepts(cluster, caplog):
    old, new = code(OLD), code(INSERTED)
    cluster.register(old.Order, name="decorated", each="key")
    cluster.actor_named("decorated", old.Order, key="7").ask(old.Order.mark, old.Status.PAID)
    cluster.actor(name="decorated", each="key")(new.Order)
    eventually(lambda: "numbers accept actor decorated" in caplog.text)
    shown = cluster.actor_named("decorated", new.Order, key="7").using(timeout=TIMEOUT).submit(new.Order.show)
    accept(cluster, caplog.text)
    assert shown.get() == "HELD"


def checkout(members, base):
    """Return a class whose numbers show only inside its method."""
    status = code(members).Status

    def charge() -> status:
        return status.PAID

    class Checkout(ClusterActor[None]):
        def run(self, has_step: bool) -> str:
            try:
                paid = self.node.step("charge", charge) if has_step else status.PAID
                return f"{paid.name} {self.node.wait_for('parcel', status, timeout=None).name}"
            except Exception:  # noqa: BLE001
                return "refunded"

    class AsyncCheckout(AsyncClusterActor[None]):
        async def run(self, has_step: bool) -> str:
            try:
                paid = await self.node.step("charge", charge) if has_step else status.PAID
                return f"{paid.name} {(await self.node.wait_for('parcel', status, timeout=None)).name}"
            except Exception:  # noqa: BLE001
                return "refunded"

    return Checkout if base is ClusterActor else AsyncCheckout, status


@pytest.mark.parametrize("has_step", [True, False])
@pytest.mark.parametrize("base", [ClusterActor, AsyncClusterActor])
def test_a_call_waits_for_code_that_reads_its_step_and_its_signal(tmp_path, caplog, base, has_step):
    old, status = checkout(OLD, base)
    with one_node(tmp_path) as first:
        first.register(old, name="checkout", each="key", grace=0.1)
        address = first.actor_named("checkout", old, key="7").using(message_id="1")
        address.submit(old.run, has_step)
        eventually(address.waiting_for)
    with one_node(tmp_path) as second:
        address = second.actor_named("checkout", old, key="7").using(message_id="1", timeout=TIMEOUT)
        address.signal("parcel", status.SHIPPED)
        second.register(checkout(INSERTED, base)[0], name="checkout", each="key", backoff=0.05)
        eventually(lambda: "numbers accept actor checkout" in caplog.text)
        second.register(checkout(APPENDED, base)[0], name="checkout", each="key")
        assert address.ask(old.run, has_step) == "PAID SHIPPED"


class NotShipped(HandlerFailed):
    pass


@pytest.mark.parametrize("gives_up", [False, True])
@pytest.mark.parametrize("send", ["tell", "ask", "signal", "publish"])
def test_a_refused_send_fails_its_call_although_the_method_catches_it(cluster, send, gives_up):
    old, new = code(OLD), code(INSERTED)
    cluster.register(old.Order, name="callee", each="key")
    cluster.publish("relayed", old.paid)

    class Relay(ClusterActor[None]):
        def run(self) -> None:
            callee = self.node.actor_named("callee", new.Order, key="7")
            with refused():
                if send == "publish":
                    self.node.tell(Publish("relayed", new.paid))
                elif send == "signal":
                    callee.signal("parcel", new.paid, message_id="1")
                else:
                    getattr(callee, send)(new.Order.mark, new.Status.PAID)
            if gives_up:
                raise NotShipped

    cluster.register(Relay, name=f"relay-{send}-{gives_up}")
    with pytest.raises(HandlerFailed, match="coterie numbers accept"):
        cluster.actor_named(f"relay-{send}-{gives_up}", Relay).ask(Relay.run)


def test_a_record_waits_for_an_actor_with_the_numbers_of_its_topic(cluster, caplog):
    old, new = code(OLD), code(INSERTED)
    got = queue.SimpleQueue()

    class Courier(AsyncClusterActor[None]):
        async def on_receive(self, message: new.Parcel) -> None:
            got.put(message.status)

    cluster.register(Courier, name="courier", topics="couriers.*", backoff=0.05)
    cluster.publish("couriers.north", old.paid)
    eventually(lambda: "numbers accept topic couriers.north" in caplog.text or not got.empty())
    assert got.empty()
    accept(cluster, caplog.text)
    assert got.get(timeout=TIMEOUT) is new.Status.HELD


def test_a_first_check_keeps_the_order_of_concurrent_sends(tmp_path):
    old = code(OLD)
    ran = queue.SimpleQueue()

    def numbered(status: old.Status) -> None:
        ran.put("first")

    async def send():
        async with one_node(tmp_path, AsyncCluster) as node:
            published = await asyncio.gather(
                node.publish("parcels", old.paid), node.publish_many("parcels", [1]), node.publish("parcels", 2)
            )
            await node.register(old.Order, name="order", each="key")
            order = node.actor_named("order", old.Order, key="7")
            _, shown = await asyncio.gather(order.tell(old.Order.mark, old.Status.PAID), order.ask(old.Order.show))
            first = node.task(name="first")(numbered).using(key="7")
            second = node.task(name="second")(lambda: ran.put("second")).using(key="7")
            await asyncio.gather(first.aenqueue(old.Status.PAID), second.aenqueue())
            return published[0].seq, shown, await asyncio.to_thread(ran.get, timeout=TIMEOUT)

    assert asyncio.run(send()) == (1, "PAID", "first")


def test_the_records_of_many_topics_leave_room_for_maps_and_actors(tmp_path):
    currency = Enum("Currency", [f"C{number:0200}" for number in range(2000)])
    with one_node(tmp_path) as node:
        for customer in range(14):
            node.publish(f"customer.{customer}", currency(1))
        assert 0 < sum(len(record) for _, record in node.map(RECORDS, bytes).items()) <= 8 * 2**20

        class Wallet(ClusterActor[None]):
            def pay(self, given: currency) -> None: ...

        node.register(Wallet, name="wallet")
        assert node.map(RECORDS).get("actor wallet")


def test_a_restart_keeps_the_record_and_coroutines_are_refused(tmp_path):
    old, new = code(OLD), code(INSERTED)
    with one_node(tmp_path) as first:
        first.map("parcels", old.Parcel).put("1", old.paid)
        first.store("parcels", old.Parcel).put("1", old.paid)
        first.publish("parcels", old.paid)
        first.register(old.Order, name="order", each="key")

    async def second_deploy():
        second = one_node(tmp_path, AsyncCluster)
        second.on("parcels", each="node", name="new", type=new.Parcel, start="oldest")(lambda parcel: None)
        async with second:
            parcels, labels = second.map("parcels", new.Parcel), second.store("parcels", new.Parcel)
            order = second.actor_named("order", new.Order, key="7")
            calls = parcels.view(), parcels.get("1"), parcels.put("1", new.paid), labels.get("1"), labels.wait("1")
            for call in (*calls, second.publish("parcels", new.paid), order.tell(new.Order.mark, new.Status.PAID), order.state()):
                with refused():
                    await call
            await asyncio.to_thread(eventually, lambda: asyncio.run(second.status()).failing)

    asyncio.run(second_deploy())


def test_without_a_quorum_the_nodes_own_record_decides():
    old, new = code(OLD), code(INSERTED)
    with LocalCluster(2, isolation="thread") as nodes:
        nodes["n1"].map("parcels", old.Parcel).put("1", old.paid)
        follower = nodes["n2"]
        assert follower.map("parcels").get("1") == {"status": 2}
        nodes.kill("n1")
        assert follower.map("parcels", old.Parcel).view["1"] == old.paid
        with refused():
            follower.map("parcels", new.Parcel).view["1"]
        with pytest.raises(NoQuorum):
            follower.publish("parcels", old.paid, timeout=0.3)
