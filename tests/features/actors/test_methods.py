"""Calls of methods, their errors, their tasks, and reads of the state."""

import queue
import subprocess
import sys
import threading
import traceback
from collections import Counter
from dataclasses import dataclass, field
from decimal import Decimal
from uuid import uuid4

import attrs
import pytest

from coterie import Cluster, ClusterActor, DeadlineExceeded, HandlerFailed, InvalidRequest, Publish, RegisterHandler
from tests.support.actors import letters
from tests.support.waiting import TIMEOUT, eventually


class SoldOut(HandlerFailed):
    def __init__(self, sku, price):
        super().__init__(f"{sku} is sold out")
        self.details = {"sku": sku, "price": price, "shelves": (1, 2)}
        self.lock = threading.Lock()


@attrs.define
class Recalled(HandlerFailed):
    sku: str


@attrs.frozen
class Banned(Recalled):
    since: int = 1990


@dataclass(frozen=True)
class Unknown(HandlerFailed):
    sku: str


@dataclass(slots=True)
class Reserved(HandlerFailed):
    sku: str


@dataclass
class Line:
    sku: str
    count: int


class Stock(ClusterActor[Counter[str]]):
    def restock(self, sku: str, count: int = 1) -> None:
        self.state[sku] += count

    def reserve(self, line: Line, *, message: str = "", timeout: int = 0) -> tuple[Line, str, int]:
        self.state[line.sku] -= line.count
        if self.state[line.sku] < 0:
            raise SoldOut(line.sku, Decimal("9.90")) from KeyError("warehouse 7")
        return Line(line.sku, self.state[line.sku]), message, timeout

    def divide(self, by: int) -> float:
        return 1 / by

    def pass_on(self, name: str) -> None:
        self.node.actor_named(name, Stock).tell(Stock.restock, "book", count=7)

    def on_receive(self, message: str) -> int:
        return self.state[message]

    def _secret(self) -> None: ...

    async def odd(self) -> None: ...

    def odder(self):
        yield

    @staticmethod
    def oddest(count: int) -> None: ...


class Other(ClusterActor[None]):
    def restock(self, sku: str) -> None: ...

    def unknown(self) -> None: ...


@pytest.mark.smoke
def test_a_call_of_a_method_is_a_message(cluster, run):
    run(Stock, "calls")
    stock = cluster.actor_named("calls", Stock)
    for _ in range(2):
        stock.using(timeout=30, message_id="delivery-7").tell(Stock.restock, "book", 5)
    assert stock.ask(Stock.reserve, Line("book", 2), message="hi", timeout=4) == (Line("book", 3), "hi", 4)
    assert stock.submit(Stock.divide, 4).get() == 0.25
    assert stock.ask(message="book", timeout=30) == 3
    assert cluster.actor_named("calls").ask(Stock.reserve, Line("book", 1))[0] == Line("book", 2)
    assert stock.state() == Counter(book=2)
    assert cluster.actor_named("calls").state() == {"book": 2}


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        ((Stock._secret,), InvalidRequest, "private"),
        ((Stock.on_start,), InvalidRequest, "hook"),
        ((Stock.on_receive, "x"), InvalidRequest, "hook"),
        ((Stock.stop,), InvalidRequest, "pykka"),
        ((Stock.migrate_state, 1), InvalidRequest, "bound"),
        ((Stock.odd,), InvalidRequest, "AsyncClusterActor"),
        ((Stock.odder,), InvalidRequest, "yield"),
        ((Stock.oddest, 1), InvalidRequest, "takes `self`"),
        ((Other.restock, "x"), InvalidRequest, "no method of Stock"),
        ((Stock.restock,), TypeError, "sku"),
        ((Stock.restock, "book", "many"), InvalidRequest, "count"),
        (("book", 5), TypeError, "one message"),
    ],
)
def test_a_wrong_call_is_refused_before_it_is_sent(cluster, call, error, text):
    with pytest.raises(error, match=text):
        cluster.actor_named("nobody", Stock).tell(*call)


def test_an_option_among_the_arguments_names_its_remedy(cluster):
    with pytest.raises(TypeError, match=r"using\(timeout"):
        cluster.actor_named("nobody", Stock).tell(Stock.restock, "book", timeout=5)


def test_an_unknown_method_fails_and_its_letter_can_be_requeued(cluster, run):
    host = run(Other, "deploy", unfit="letter")
    with pytest.raises(HandlerFailed, match="no method 'divide'"):
        cluster.actor_named("deploy").ask(Stock.divide, 1)
    cluster.actor_named("deploy").tell(Stock.pass_on, "receiver")
    (letter,) = letters(cluster, "deploy")
    host.stop()
    subprocess.run([sys.executable, "-m", "coterie", "actors", "delete", "deploy", "--data", cluster.config.data_dir], check=True)
    run(Stock, "deploy").register(Stock, name="receiver")
    cluster.requeue(letter.letter)
    eventually(lambda: cluster.actor_named("receiver", Stock).state() == Counter(book=7))


def test_an_error_of_the_application_arrives_as_itself_and_raises_no_alert(cluster, run, caplog):
    run(Stock, "errors")
    stock = cluster.actor_named("errors", Stock)
    with pytest.raises(SoldOut, match="pen is sold out") as raised:
        stock.ask(Stock.reserve, Line("pen", 1))
    assert raised.value.details == {"sku": "pen", "price": Decimal("9.90"), "shelves": (1, 2)}
    assert not hasattr(raised.value, "lock")
    shown = "".join(traceback.format_exception(raised.value))
    assert "in reserve" in shown
    assert "warehouse 7" in shown
    assert stock.state() == Counter()
    assert [each.last_error for each in cluster.status().actors if each.name == "errors"] == [""]
    assert "pen" not in caplog.text

    with pytest.raises(HandlerFailed, match="ZeroDivisionError") as raised:
        stock.ask(Stock.divide, 0)
    assert type(raised.value) is HandlerFailed
    assert "1 / by" in str(raised.value.__cause__)


def test_a_task_commits_with_its_message(config, cluster, caplog):
    app = Cluster(config)
    charged = queue.SimpleQueue()

    @app.task
    def charge(order: int) -> int:
        charged.put(order)
        return order

    @app.actor(name="orders", strict=False, backoff="10ms")
    class Orders(ClusterActor[int]):
        def place(self, order: int, fails: bool = False) -> str:
            task = self.node.enqueue(charge.using(key="one"), order)
            if fails:
                raise ValueError(f"attempt {self.record.attempt}")
            return task.id

        def bypass(self, index: int, task_id: str | None = None) -> None:
            sends(task_id)[index][1]()

        def in_step(self, index: int) -> None:
            self.node.step("send", lambda: sends(None)[index][1]() and None)

        def request(self) -> None:
            self.node.ask(Publish("orders", 0))

    def sends(given_id):
        return [
            ("enqueue", lambda: charge.using(id=given_id).enqueue(0)),
            ("actor_named", lambda: app.actor_named("orders", Orders).using(message_id=given_id).tell(Orders.place, 0)),
            ("tell", lambda: app.ref.tell(Publish("orders", 0, message_id=given_id))),
            ("tell", lambda: app.publish("orders", 0, message_id=given_id)),
        ]

    with app:
        orders = app.actor_named("orders", Orders)
        orders.tell(Orders.place, 1, fails=True)
        assert charge.get_result(orders.ask(Orders.place, 2)).result(TIMEOUT) == 2
        assert (charged.get(), charged.empty()) == (2, True)
        assert letters(cluster, "orders")[0].reason == "ValueError: attempt 3"
        for index, (remedy, _) in enumerate(sends(None)):
            with pytest.raises(HandlerFailed, match=f"InvalidRequest: .*Orders uses .*; use self.node.{remedy}"):
                orders.ask(Orders.bypass, index)
            orders.ask(Orders.bypass, index, f"send {index}")
            orders.ask(Orders.in_step, index)
        orders.ask(Orders.request)


def test_a_task_that_the_cluster_refuses_becomes_a_dead_letter(config, cluster):
    with Cluster(config) as app:
        first, second = (app.task(name=name)(lambda: None) for name in ("first", "second"))

        @app.actor(name="clash")
        class Clash(ClusterActor[None]):
            def run(self) -> None:
                self.node.enqueue(second.using(id="same"))

        first.using(id="same").enqueue()
        app.actor_named("clash", Clash).ask(Clash.run)
        (letter,) = eventually(lambda: cluster.dead_letters(topic="coterie.task/second").letters)
        assert "belongs to a task of 'first'" in letter.reason


def test_the_state_is_read_while_a_message_runs_and_while_no_instance_does(cluster, run):
    began, may_end = threading.Event(), threading.Event()

    class Slow(ClusterActor[int]):
        def add(self, waits: bool) -> None:
            self.state += 1
            if waits:
                began.set()
                may_end.wait(TIMEOUT)

    class Later(ClusterActor[list[int]]):
        @classmethod
        def migrate_state(cls, stored):
            return [stored]

    host = run(Slow, "slow")
    slow = cluster.actor_named("slow", Slow)
    slow.ask(Slow.add, False)
    slow.tell(Slow.add, True)
    assert began.wait(TIMEOUT)
    assert slow.state() == 1
    may_end.set()
    host.stop()
    assert (slow.state(), cluster.actor_named("slow", Later).state()) == (2, [2])
    with pytest.raises(InvalidRequest, match="nobody has registered"):
        cluster.actor_named("nobody", Slow).state()


def test_a_decorated_class_runs_only_in_workers_and_its_messages_wait_for_one(config, cluster):
    web, worker = Cluster(config.replace(worker=False)), Cluster(config)
    for each in (web, worker):
        each.actor(name="decorated")(Stock)
    with web:
        stock = web.actor_named("decorated", Stock)
        assert stock.state() == Counter()
        stock.tell(Stock.restock, "book")
        assert [(each.processes, each.waiting) for each in web.status().actors if each.name == "decorated"] == [(0, 1)]
        with worker:
            assert stock.ask("book") == 1


def test_callers_learn_why_an_actor_cannot_start(cluster, run):
    class Broken(ClusterActor[int]):
        def on_start(self):
            raise ConnectionError("no database")

    run(Broken, "broken")
    eventually(lambda: any(each.name == "broken" and each.last_error for each in cluster.status().actors))
    with pytest.raises(DeadlineExceeded, match="can't start on n1: ConnectionError: no database"):
        cluster.actor_named("broken").ask(1, timeout=2)


@pytest.mark.parametrize("name", [7, uuid4(), "caf\u00e9\u00a0\n\x1b\u200d"])
def test_names_are_any_text_a_number_or_a_uuid(cluster, run, name):
    run(Stock, name)
    cluster.actor_named(name, Stock).tell(Stock.restock, "book")
    assert cluster.actor_named(str(name), Stock).ask("book") == 1


@pytest.mark.parametrize(
    ("options", "text"), [({"strict": "yes"}, "strict"), ({"backoff": "soon"}, "backoff"), ({"timeout": 1}, "AsyncClusterActor")]
)
def test_wrong_options_are_refused(cluster, options, text):
    with pytest.raises(InvalidRequest, match=text):
        cluster.register(Stock, name="refused", **options)


def test_a_standby_needs_no_thread_for_each_name(cluster, run):
    first, standby = run(Stock, "many-0"), run(Stock, "many-0")
    for number in range(1, 20):
        first.register(Stock, name=f"many-{number}", topics="many.*" if number % 2 else None)
        cluster.actor_named(f"many-{number}").ask("book")
    before = set(threading.enumerate())
    for number in range(1, 20):
        standby.register(Stock, name=f"many-{number}", topics="many.*" if number % 2 else None)
    assert len(set(threading.enumerate()) - before) < 5
    first.stop()
    assert [cluster.actor_named(f"many-{number}").ask("book") for number in range(20)] == [0] * 20


@pytest.mark.parametrize("error", [Recalled, Banned, Unknown, Reserved])
def test_an_error_of_any_kind_of_class_keeps_its_fields(cluster, run, error):
    class Refusing(ClusterActor[None]):
        def order(self, sku: str) -> None:
            raise error(sku)

    run(Refusing, error.__name__)
    with pytest.raises(error) as raised:
        cluster.actor_named(error.__name__, Refusing).ask(Refusing.order, "pen")
    assert raised.value.sku == "pen"
    assert "in order" in str(raised.value.__cause__)


def test_decorated_classes_can_tell_each_other_at_their_first_start(config):
    class Early(ClusterActor[None]):
        def on_start(self) -> None:
            self.node.actor_named("defined-last", Stock).tell(Stock.restock, "book")

        def ping(self) -> None: ...

    app = Cluster(config)
    app.actor(name="defined-first")(Early)
    for number in range(50):
        app.actor(name=f"defined-between-{number}")(Other)
    app.actor(name="defined-last", topics="deliveries")(Stock)
    with app:
        app.actor_named("defined-first", Early).ask(Early.ping)
        assert app.actor_named("defined-last", Stock).ask("book") == 1


def test_a_stored_state_continues_although_a_default_raises(cluster):
    settings = {"region": "north"}

    @dataclass
    class Place:
        region: str = field(default_factory=lambda: settings["region"])

    class Depot(ClusterActor[Place]):
        def region(self) -> str:
            return self.state.region

    depot = cluster.actor_named("depot-with-default", Depot)
    for _ in range(2):
        assert cluster.ref.ask(RegisterHandler(Depot, name="depot-with-default"), timeout=TIMEOUT)
        assert depot.ask(Depot.region) == "north"
        settings.clear()
