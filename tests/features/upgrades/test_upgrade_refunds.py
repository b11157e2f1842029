"""Orders that a release has left half done end paid and shipped, or refunded and not shipped, through a rolling upgrade."""

from __future__ import annotations

import contextlib
import importlib
import shutil
from collections import Counter
from pathlib import Path
from types import ModuleType

import pytest

from coterie import Cluster
from tests.chaos.examples import books
from tests.chaos.examples.checks import check_books
from tests.features.upgrades import refunding
from tests.features.upgrades.hosts import HOSTS, WAIT, Hosts, worker
from tests.features.upgrades.refunding import CLASSES, PRICE, STAGES, STRICT, WITH_ROWS, ImpatientOrder, Warehouse
from tests.support.processes.nodes import Node
from tests.support.releases import COMMITS, PREVIOUS, checkout
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
FAULTS = (("charge", "lost"), ("ship", "lost"), ("refund", "lost"), ("refund", "down"))


class Shop:
    """Each stage has an order for each class and fault."""

    def __init__(self, home: Path, client: Cluster, classes: dict[str, type]) -> None:
        self.books = books.Books(home / "accounts")
        self.home = home
        self.client = client
        self.classes = classes
        self.statuses: dict[str, str] = {}

    def orders(self, stage: str) -> list[tuple[str, str, str, str]]:
        return [(name, f"{stage}-{name}-{action}-{fault}", action, fault) for name in self.classes for action, fault in FAULTS]

    def order(self, name: str, key: str):
        return self.client.actor_named(name, self.classes[name], key=key)

    def begin(self, stage: str) -> None:
        self.client.actor_operator(stage).pause()
        for name, key, action, fault in self.orders(stage):
            self.books.fail(key, action, fault)
            self.order(name, key).using(message_id="buy").tell(self.classes[name].buy, stage if action == "refund" else "")
        for name, key, action, _ in self.orders(stage):
            if (name, action) == ("patient", "refund"):
                self.cancel(name, key)
            self.wait_stuck(name, key)

    def cancel(self, name: str, key: str) -> None:
        operator = self.client.actor_operator(name)
        eventually(lambda: operator.show(key=key).get("waitsFor"), f"{key} waits for its warehouse", within=WAIT)
        self.order(name, key).cancel(message_id="buy")

    def wait_stuck(self, name: str, key: str, reason: str = books.FAILURE) -> None:
        operator = self.client.actor_operator(name)
        eventually(lambda: reason in (operator.show(key=key).get("reason") or ""), f"{key} is stuck", within=WAIT)

    def answer_late(self, stage: str) -> None:
        """Let the asks succeed whose failures have caused the refunds."""
        self.client.actor_operator(stage).resume()
        eventually(lambda: self.client.actor_named(stage, Warehouse).state() == 2 * len(self.classes), within=WAIT)

    def retry(self, stage: str) -> None:
        for name, key, action, _ in self.orders(stage):
            self.books.mend(key, action)
            self.client.actor_operator(name).retry(key=key)

    def wait_ended(self, stage: str, *actions: str) -> None:
        for name, key, action, _ in self.orders(stage):
            if action in actions:
                self.statuses[key] = eventually(self.order(name, key).state, f"{key} ends", within=WAIT)
                assert self.statuses[key] == ("refunded" if action == "refund" else "shipped"), f"{key}: {self.books.account(key)}"

    def finish(self, stage: str) -> None:
        self.retry(stage)
        self.wait_ended(stage, "charge", "ship", "refund")

    def rules_of(self, stage: str) -> set[str]:
        """Return what `note_attempt` has recorded for the orders of a stage."""
        return {each for _, key, _, _ in self.orders(stage) for each in (self.home / "accounts" / f"{key}.attempts").read_text().split()}

    def check(self) -> None:
        accounts = {key: self.books.account(key) for key in self.statuses}
        check_books(dict.fromkeys(accounts, PRICE), self.statuses, accounts)
        assert {each.charged for each in accounts.values()} == {PRICE}
        assert {self.books.count(key, "charge") for key in accounts if "charge" not in key} == {1}, "a finished step has run again"
        print(dict(Counter(self.statuses.values())), "in", sum(len(self.books.requests(key)) for key in accounts), "requests")


class ShopWithSaga(Shop):
    """In each stage, the saga of 0.9.0 also has one order amid its charge, and one amid its refund."""

    def __init__(self, home: Path, client: Cluster, saga: ModuleType) -> None:
        super().__init__(home, client, CLASSES)
        self.saga = saga

    def begin(self, stage: str) -> None:
        super().begin(stage)
        for action, ship_within in (("charge", 3600.0), ("refund", 0.1)):
            key = f"{stage}-saga-{action}"
            self.books.fail(key, action, "lost")
            self.client.actor_named("order", self.saga.Order, key=key).tell(self.saga.Order.place, PRICE, ship_within)
            self.wait_stuck("payment", key)

    def finish(self, stage: str) -> None:
        super().finish(stage)
        self.finish_saga(stage)

    def finish_saga(self, stage: str) -> None:
        def has(key: str, status: str) -> bool:
            self.client.actor_operator("payment").retry(key=key)  # the pauses have grown long
            return self.client.actor_named("order", self.saga.Order, key=key).state().status == status

        for action, before, after in (("charge", "paid", "shipped"), ("refund", "refunded", "refunded")):
            key = f"{stage}-saga-{action}"
            self.books.mend(key, action)
            eventually(lambda key=key, before=before: has(key, before), f"{key} is {before}", within=WAIT)
            if self.client.actor_named("shipment", self.saga.Shipment, key=key).ask(self.saga.Shipment.dispatch):
                self.books.ship(key, "book")
            eventually(lambda key=key, after=after: has(key, after), f"{key} is {after}", within=WAIT)
            self.statuses[key] = after


def start(home: Path, stack: contextlib.ExitStack, old: Path) -> tuple[Hosts, Cluster]:
    """Start three nodes of a release, and a client of this version."""
    shutil.copy(books.__file__, home)
    hosts = Hosts(home, stack, refunding)
    for host in HOSTS:
        hosts.launch(host, old)
    for host in HOSTS:
        hosts.wait_ready(host)
    client = stack.enter_context(Cluster(hosts=hosts.entries, secret=hosts.secret, request_timeout=WAIT))
    eventually(lambda: client.status().may_fail == 1, within=WAIT)
    return hosts, client


@pytest.mark.integration
def test_steps_rows_and_refunds_of_the_previous_release_take_effect_once(tmp_path: Path) -> None:
    """The upgrade adds `strict=True`, and each message keeps the rules under which it began.

    Each refund gets a late answer, which no version may take. An old worker finishes what a new one has begun with `finish=True`, but
    never runs a strict message.
    """
    old = checkout(COMMITS[PREVIOUS], tmp_path / "old")
    with contextlib.ExitStack() as stack:
        hosts, client = start(tmp_path, stack, old)
        shop = Shop(tmp_path, client, CLASSES | WITH_ROWS)
        with worker(hosts, "old-1", old):
            for stage in STAGES[:-1]:
                shop.begin(stage)
                shop.answer_late(stage)
            hosts.deploy("a")
        with worker(hosts, "new-1", Node.source, "strict"):
            shop.finish("new-worker")
            # A new message can't become strict yet. It begins nothing, so an old worker may still run it.
            shop.order("plain", "early").tell(CLASSES["plain"].buy, "")
            shop.wait_stuck("plain", "early", "needs version 0.11.0 on all nodes")
            assert not shop.books.requests("early")
            with worker(hosts, "old-2", old):
                hosts.deploy("b")
                shop.finish("both-workers")
        with worker(hosts, "old-3", old):
            hosts.deploy("c")
            shop.finish("old-worker")
        with worker(hosts, "new-2", Node.source, "strict"):
            shop.finish("upgraded")
            shop.statuses["early"] = eventually(shop.order("plain", "early").state, "the early order ends", within=WAIT)
            shop.begin(STRICT)
            shop.answer_late(STRICT)
        with worker(hosts, "new-3", Node.source):
            shop.begin("stored")
            shop.answer_late("stored")
        with worker(hosts, "old-4", old):
            # The strict orders are due first, so the old worker must pass them by to finish the others.
            shop.retry(STRICT)
            shop.finish("stored")
            assert not any(shop.order(name, key).state() for name, key, _, _ in shop.orders(STRICT))
            with worker(hosts, "new-4", Node.source, "strict"):
                shop.wait_ended(STRICT, "charge", "ship", "refund")

        for name, key, action, _ in (order for stage in (*STAGES, STRICT) for order in shop.orders(stage) if order[0] in WITH_ROWS):
            failure = "GaveUp" if name == "impatient" else "CallCancelled"
            events = ["charged", failure, "refunded"] if action == "refund" else ["charged", "shipped"]
            assert shop.order(name, key).rows(ImpatientOrder.events).items() == list(enumerate(events, 1)), key
        assert not client.dead_letters().letters

    assert shop.rules_of(STRICT) == {"strict"}
    assert shop.rules_of("new-worker") == shop.rules_of("upgraded") == shop.rules_of("stored") == {"earlier", "finish"}
    assert "strict" not in shop.rules_of("both-workers")
    assert shop.statuses["early"] == "shipped"
    assert len(shop.statuses) == (len(STAGES) + 1) * len(shop.classes) * len(FAULTS) + 1
    shop.check()


def test_half_done_orders_keep_exact_books_through_a_rolling_upgrade(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old = checkout(COMMITS["0.9.0"], tmp_path / "old")
    shutil.copytree(old / "examples" / "saga", tmp_path / "old_saga")
    monkeypatch.syspath_prepend(tmp_path)
    with contextlib.ExitStack() as stack:
        hosts, client = start(tmp_path, stack, old)
        shop = ShopWithSaga(tmp_path, client, importlib.import_module("old_saga.app"))

        with worker(hosts, "old-1", old):
            for stage in STAGES[:-1]:
                shop.begin(stage)
            # A worker of 0.9.0 would take a late answer, and ship. So only the stages without one get such answers.
            shop.answer_late("new-worker")
            shop.answer_late("upgraded")
            hosts.deploy("a")
        with worker(hosts, "new-1", Node.source):
            shop.finish("new-worker")
        with worker(hosts, "old-2", old):
            with worker(hosts, "new-2", Node.source):
                hosts.deploy("b")
                shop.finish("both-workers")
            hosts.deploy("c")
            shop.finish("old-worker")
        with worker(hosts, "new-3", Node.source):
            shop.finish("upgraded")
            shop.begin("stored")
            shop.answer_late("stored")

        # The refunds now have stored failures, which only a new worker can read.
        with worker(hosts, "old-3", old):
            shop.retry("stored")
            shop.wait_ended("stored", "charge", "ship")
            shop.finish_saga("stored")
            for name, key, action, _ in shop.orders("stored"):
                if action == "refund":
                    shop.wait_stuck(name, key, "stored failures that version 0.9.0 can't read")
            with worker(hosts, "new-4", Node.source):
                shop.wait_ended("stored", "refund")
        assert not client.dead_letters().letters

    assert len(shop.statuses) == len(STAGES) * (len(CLASSES) * len(FAULTS) + 2)
    shop.check()
