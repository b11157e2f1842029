"""A developer finds a failure in the log and in traces, and repairs it on a laptop."""

import sys
import threading

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from coterie import AsyncClusterActor, Cluster, ClusterActor, DeadlineExceeded, HandlerFailed, RejectRecord
from coterie.actors.tracing import TRACING
from coterie.durable.turns import wait_leaving
from coterie.transport.logs import backlog
from tests.support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.ci


def read_price() -> None:
    raise KeyError("field")


def read_address() -> None:
    raise KeyError("field")


READERS = {"price": read_price, "address": read_address}


class Order(ClusterActor[int]):
    def check(self, field: str) -> None:
        READERS[field]()

    def ship(self, field: str) -> None:
        self.node.step("read", READERS[field])

    def pay(self) -> None:
        self.node.step(f"charge {self.record.attempt}", int)
        assert self.record.attempt > 1

    def check_with(self, name: str, key: str) -> None:
        try:
            self.node.actor_named(name, Order, key=key).using(timeout=0.01).ask(Order.check, "price")
        except DeadlineExceeded as error:
            raise RejectRecord(str(error)) from None


class AsyncOrder(AsyncClusterActor[int]):
    async def ship(self, field: str) -> None:
        await self.node.step("read", READERS[field])


@pytest.fixture(scope="module")
def process(tmp_path_factory):
    """Return a function that makes a further user of one node for development."""
    settings = {"data_dir": tmp_path_factory.mktemp("debugging"), "request_timeout": TIMEOUT, "repl_retry": 0.01}
    with Cluster.from_env(**settings):
        yield lambda **more: Cluster.from_env(**settings, **more)


@pytest.fixture
def start(tmp_path):
    def start(cluster, key, cls=Order, **options):
        cluster.register(cls, name=tmp_path.name, each="key" if key else None, **options)
        return cluster.actor_named(tmp_path.name, cls, key=key)

    return start


def lines(caplog, words):
    backlog.drain(TIMEOUT)
    return [each for each in caplog.records if words in each.getMessage()]


@pytest.mark.parametrize("key", ["ada\nERROR forged", None])
def test_each_bug_of_a_method_has_one_traceback(process, start, caplog, key):
    with process() as cluster:
        order = start(cluster, key)
        for field in [*READERS] * 2:
            with pytest.raises(HandlerFailed):
                order.ask(Order.check, field)
    price, address = lines(caplog, "KeyError")
    assert "in read_price" in price.exc_text and "in read_address" in address.exc_text
    assert f"{order.name!r} failed on check(){f' of the key {key!r}' if key else ''} (seq " in address.getMessage()


@pytest.mark.parametrize("cls", [Order, AsyncOrder])
def test_each_bug_of_a_step_has_a_traceback(process, start, caplog, cls):
    with process() as cluster:
        name = start(cluster, "ada", cls, backoff="1h").name
        for field in READERS:
            cluster.actor_named(name, cls, key=field).tell(cls.ship, field)
            (line,) = eventually(lambda field=field: lines(caplog, f"ship() of the key {field!r}"))
            assert f"in read_{field}" in line.exc_text


def test_one_bug_on_many_keys_names_some_and_hides_no_other(process, start, caplog):
    with process() as cluster:
        name = start(cluster, "ada").name
        for key, field in enumerate(["price"] * 25 + ["address"]):
            with pytest.raises(HandlerFailed):
                cluster.actor_named(name, Order, key=key).ask(Order.check, field)
    found = lines(caplog, "KeyError")
    assert [bool(each.exc_text) for each in found] == [True, *[False] * 19, True]
    assert "further keys" in found[19].getMessage()


def test_a_changed_path_names_each_key(process, start, caplog):
    with process() as cluster:
        name = start(cluster, "ada").name
        for key in ("ada", "bob"):
            cluster.actor_named(name, Order, key=key).tell(Order.pay)
            eventually(lambda key=key: [each for each in lines(caplog, "has left the path") if f"the key {key!r}" in each.getMessage()])


def test_an_actor_that_asks_a_stuck_key_learns_the_remedy(process, start):
    with process() as cluster:
        ada = start(cluster, "ada", backoff="1h")
        ada.tell(Order.ship, "price")
        cluster.register(Order, name="asker")
        with pytest.raises(HandlerFailed, match="`coterie actors retry`"):
            cluster.actor_named("asker", Order).ask(Order.check_with, ada.name, "ada")


@pytest.mark.parametrize("each", ["node", "cluster"])
def test_each_bug_of_a_topic_function_has_a_traceback(process, caplog, each):
    bugs = [read_address, read_price, read_price]
    with process() as cluster:

        @cluster.on(f"orders-{each}", name=each, each=each)
        def handle(data: bytes) -> None:
            if bugs:
                bugs.pop()()

        cluster.publish(f"orders-{each}", b"1")
        eventually(lambda: "in read_address" in caplog.text)
    assert caplog.text.count("in read_price") == 1


@pytest.fixture
def spans(monkeypatch):
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    with monkeypatch.context() as patch:
        patch.setattr(trace, "get_tracer_provider", lambda: provider)
        TRACING.refresh()
        yield lambda name: eventually(lambda: [each for each in exporter.get_finished_spans() if each.name == name])
    TRACING.refresh()


@pytest.mark.parametrize(("cls", "settings"), [(Order, {}), (AsyncOrder, {"trace_keys": True})])
def test_a_span_has_the_method_and_the_exception(process, start, spans, monkeypatch, cls, settings):
    monkeypatch.setattr(wait_leaving, "STAY", 0.0)  # The span ends with the attempt.
    with process(**settings) as cluster:
        order = start(cluster, "ada", cls, backoff="1h")
        order.tell(cls.ship, "price")
        (call,) = spans(f"actor {order.name}")
    assert [call.attributes.get(f"coterie.{name}") for name in ("method", "attempt", "key")] == ["ship", 1, "ada" if settings else None]
    for span in (call, *spans("step read")):
        assert span.attributes["error.type"] == "KeyError"
        assert "in read_price" in span.events[0].attributes["exception.stacktrace"]


@pytest.mark.parametrize("key", ["ada", None])
def test_a_reload_ends_the_pause_of_a_repaired_message(process, start, monkeypatch, key):
    with process() as cluster:
        order = start(cluster, key, backoff="1h")
        order.tell(Order.ship, "price")
        eventually(
            lambda: any(
                each.name == order.name and (each.stuck_keys or each.condition == "retrying") for each in cluster.status().actors or ()
            )
        )
    monkeypatch.setitem(READERS, "price", lambda: None)
    with process() as cluster:
        assert start(cluster, key, backoff="1h").ask(Order.ship, "price") is None


def test_a_reload_repeats_no_step_that_waits_for_an_operator(process, start, monkeypatch):
    mails = []
    monkeypatch.setitem(READERS, "mail", lambda: mails.append(1) or object())
    with process() as cluster:
        ada = start(cluster, "ada", backoff="1h")
        ada.tell(Order.ship, "mail")
        cluster.actor_named(ada.name, Order, key="bob").tell(Order.ship, "price")
        show = cluster.actor_operator(ada.name).show
        eventually(lambda: show(key="ada").get("needsRetry") and show(key="bob").get("retryAt"))
    monkeypatch.setitem(READERS, "price", lambda: None)
    with process() as cluster:
        start(cluster, "bob", backoff="1h").ask(Order.ship, "price")
    assert mails == [1]


@pytest.mark.parametrize("key", ["ada", None])
def test_a_stop_names_the_step_that_it_waits_for(process, start, monkeypatch, caplog, key):
    began = threading.Event()

    def slow() -> None:
        began.set()
        eventually(lambda: lines(caplog, "waits up to"))

    monkeypatch.setitem(READERS, "slow", slow)
    with process() as cluster:
        start(cluster, key, grace=45).tell(Order.ship, "slow")
        assert began.wait(TIMEOUT)
    (line,) = lines(caplog, "waits up to")
    assert f"grace=45 s for the step 'read' in ship(){f' of the key {key!r}' if key else ''};" in line.getMessage()


@pytest.mark.parametrize("kind", ["key", "actor", "task", "job", "function"])
def test_a_shell_warns_when_another_process_has_its_work(process, monkeypatch, caplog, kind):
    def offer(cluster):
        name = f"shared-{kind}"
        if kind == "task":
            cluster.task(name=name)(read_price)
        elif kind == "job":
            cluster.job(every="1h", name=name)(read_price)
        elif kind == "function":
            cluster.on("shared", name=name, each="cluster")(lambda data: None)
        else:
            cluster.register(Order, name=name, each="key" if kind == "key" else None)

    with process() as shell, process() as service:
        with monkeypatch.context() as patch:
            patch.setattr(sys, "ps1", ">>> ", raising=False)
            offer(shell)
            shell.register(Order, name="alone")
        offer(service)
        (line,) = eventually(lambda: lines(caplog, "COTERIE_WORKER=false"))
    assert f"'shared-{kind}'" in line.getMessage() and "alone" not in line.getMessage()
