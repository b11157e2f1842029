"""Actors and functions with `each="cluster"` skip no record that a node could keep."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import msgpack
import pytest

from coterie import Cluster, ClusterActor, Publish
from coterie.actors.management.client import NodeClient
from coterie.proto.packing import pack
from coterie.state.messages import StateRead
from tests.support.ports import free_address
from tests.support.processes.services import flip_stored
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")
ORDERS = [f"order number {number:03}" for number in range(40)]
LOCK = "coterie.on/ledger"


class Hosts:
    """Up to three voters, and an actor or a function that notes where it books."""

    def __init__(self, directory: Path, stack: ExitStack, kind: str) -> None:
        self.directory = directory
        self.nodes: dict[str, Cluster] = {}
        self.booked: list[tuple[str, str]] = []
        self.may_book = threading.Event()
        self._stack = stack
        self._kind = kind
        self._addresses = {name: (free_address(), free_address()) for name in "abc"}

    def start(self, name: str, **settings: object) -> Cluster:
        gossip, raft = self._addresses[name]
        node = Cluster(
            node_id=name,
            data_dir=self.directory / name,
            mem_bind=gossip,
            raft_addr=raft,
            mgmt_addr="127.0.0.1:0",
            seeds_csv=self._addresses["a"][0],
            bootstrap=name == "a",
            **{"retain_records": 5} | settings,
        )
        self.nodes[name] = self._stack.enter_context(node)
        if name != "a":
            self.nodes["a"].join(name, raft)
        return node

    def serve(self, name: str, start: str = "now") -> None:
        def book(order: str) -> None:
            assert self.may_book.wait(60)
            self.booked.append((order, name))

        class Ledger(ClusterActor[int]):
            def on_receive(self, order: str) -> None:
                book(order)

        waiting = self.places()
        if self._kind == "actor":
            self.nodes[name].register(Ledger, name="ledger", topics="orders.*", start_at=start)
        else:
            self.nodes[name].on("orders.*", each="cluster", name="ledger", start=start)(book)
        eventually(lambda: self.places() > waiting)

    def places(self) -> int:
        """Return how many requests hold the turn or wait for it."""
        return len(msgpack.unpackb(self.nodes["a"].ref.ask(StateRead("locks", pack(())))).get(LOCK, ()))

    def publish(self, orders: list[str] = ORDERS) -> None:
        for order in orders:
            self.nodes["a"].publish("orders.new", order)

    def oldest(self, name: str, last: int = len(ORDERS)) -> int:
        """Return the first record that a node keeps, once it has stored `last`."""
        node = self.nodes[name]
        eventually(lambda: any(each.topic == "orders.new" and each.seq == last for each in node.status(local=True).topics))
        return next(each.retained_from for each in node.status(local=True).topics if each.topic == "orders.new")

    def await_orders(self) -> list[tuple[str, str]]:
        self.may_book.set()
        eventually(lambda: self.booked and self.booked[-1][0] == ORDERS[-1])
        return self.booked


@pytest.fixture(params=["actor", "function"])
def hosts(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Hosts]:
    with ExitStack() as stack:
        hosts = Hosts(tmp_path, stack, request.param)
        yield hosts
        hosts.may_book.set()


def await_trimming(hosts: Hosts, name: str) -> None:
    """Wait until a node has applied its retention to a later topic."""
    for number in range(10):
        hosts.nodes["a"].publish("other", number)
    end = next(each.seq for each in hosts.nodes["a"].status().topics if each.topic == "other")
    eventually(lambda: any(each.topic == "other" and each.retained_from > end - 6 for each in hosts.nodes[name].status(local=True).topics))


def test_a_node_without_the_code_keeps_the_backlog_until_it_is_handled(hosts: Hosts) -> None:
    hosts.start("a")
    hosts.start("b")
    hosts.serve("a")
    hosts.publish()
    await_trimming(hosts, "b")
    assert hosts.oldest("b") == 1
    assert hosts.await_orders() == [(order, "a") for order in ORDERS]
    eventually(lambda: hosts.oldest("b") == len(ORDERS) - 4)


@pytest.mark.long
@pytest.mark.parametrize("trailing_entries", [1, 10_000], ids=["snapshot", "log"])
def test_a_replaced_node_keeps_the_backlog_also_after_a_restart(hosts: Hosts, trailing_entries: int) -> None:
    for name in "abc":
        hosts.start(name, trailing_entries=trailing_entries)
    hosts.serve("a")
    hosts.publish(ORDERS[:20])
    for number in range(300):
        hosts.nodes["a"].publish("other", number)
    hosts.nodes["c"].stop()
    hosts.nodes["a"].leave("c")
    shutil.rmtree(hosts.directory / "c")
    hosts.start("c")
    await_trimming(hosts, "c")
    assert hosts.oldest("c", 20) == 1
    hosts.nodes["c"].stop()
    hosts.publish(ORDERS[20:])
    hosts.nodes["c"].start()
    await_trimming(hosts, "c")
    assert hosts.oldest("c") == 1


def compete(hosts: Hosts, *names: str) -> list[tuple[str, str]]:
    """Give the turn to the first of these hosts, while the others wait for it."""
    with hosts.nodes[names[0]].lock(LOCK):
        for name in names:
            hosts.serve(name, "oldest")
    return hosts.await_orders()


def test_the_turn_leaves_a_node_that_lacks_records(hosts: Hosts) -> None:
    hosts.start("a")
    hosts.start("b", retain_records=1000)
    hosts.publish()
    eventually(lambda: hosts.oldest("a") > 1)
    assert compete(hosts, "a", "b") == [(order, "b") for order in ORDERS]


@pytest.mark.long
def test_the_turn_ends_at_the_node_that_lacks_the_fewest_records(hosts: Hosts) -> None:
    for name, records in zip("abc", (5, 10, 20), strict=True):
        hosts.start(name, retain_records=records)
    hosts.publish()
    eventually(lambda: [hosts.oldest(name) for name in "abc"] == [36, 31, 21])
    assert compete(hosts, "a", "b", "c") == [(order, "c") for order in ORDERS[20:]]


@pytest.mark.long
def test_the_turn_stays_if_no_node_is_better(hosts: Hosts) -> None:
    hosts.start("a")
    hosts.start("b")
    hosts.publish()
    eventually(lambda: hosts.oldest("a") == hosts.oldest("b") == 36)
    assert compete(hosts, "a", "b") == [(order, "a") for order in ORDERS[35:]]


@pytest.mark.long
def test_the_turn_leaves_a_damaged_record_on_a_node_that_must_keep_its_files(hosts: Hosts) -> None:
    hosts.start("a", retain_records=1000)
    hosts.start("b", retain_records=1000)  # of two voters, neither may leave for a repair
    hosts.publish()
    hosts.nodes["b"].stop()  # so that its file has all records
    hosts.nodes["b"].start().map("flags").put("ready", True)
    assert hosts.oldest("b") == 1
    flip_stored(hosts.directory / "b", ORDERS[10].encode())
    assert compete(hosts, "b", "a") == [(order, "b" if order < ORDERS[10] else "a") for order in ORDERS]


def publish_to_many_topics(hosts: Hosts, **settings: object) -> list[str]:
    """Start two hosts that keep only the second order of each customer, and return those."""
    nodes = [hosts.start(name, retain_records=1, **settings) for name in "ab"]
    customers = range(200)
    for kind in ("first", "second"):
        for answer in [nodes[0].ref.ask(Publish(f"orders.{each}", f"{kind} of {each}"), block=False) for each in customers]:
            answer.get()
    eventually(lambda: all(sum(each.retained_from == 2 for each in node.status(local=True).topics) >= 200 for node in nodes))
    return sorted(f"second of {each}" for each in customers)


def book_all(hosts: Hosts, orders: list[str]) -> None:
    hosts.may_book.set()
    hosts.serve("a", "oldest")
    eventually(lambda: len(hosts.booked) >= len(orders))
    assert sorted(order for order, _ in hosts.booked) == orders


def test_gaps_in_many_topics_stop_no_node(hosts: Hosts) -> None:
    book_all(hosts, publish_to_many_topics(hosts))
    statuses = [node.status(local=True) for node in hosts.nodes.values()]
    assert [(status.healthy, status.warnings) for status in statuses] == [(True, ())] * 2


@pytest.mark.long
def test_gaps_in_many_topics_are_compared_together(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each comparison may wait 20 s for a better host."""
    questions = []
    ask = NodeClient.shortfall
    monkeypatch.setattr(NodeClient, "shortfall", lambda *arguments: questions.append(arguments) or ask(*arguments))
    book_all(hosts, publish_to_many_topics(hosts, isolation="thread"))
    assert 0 < len(questions) < 20
