"""The client that places the orders of `refunding`. Version 0.9.0 can run this too.

As a program, it begins the orders of one stage. The environment has its settings, and the parent directory has the books.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path
from types import ModuleType

from coterie import Cluster
from tests.chaos.examples import books
from tests.features.upgrades.refunding import CLASSES, PRICE, WITH_ROWS, Warehouse
from tests.support.waiting import eventually

WAIT = 60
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

    def versions_of(self, stage: str) -> set[str]:
        """Return what `note_attempt` has recorded for the orders of a stage."""
        return {each for _, key, _, _ in self.orders(stage) for each in (self.home / "accounts" / f"{key}.attempts").read_text().split()}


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


def shop_of(home: Path, client: Cluster) -> Shop:
    """Return the shop for the classes that a worker of `refunding` runs in this folder."""
    if (home / "old_saga").exists():
        return ShopWithSaga(home, client, importlib.import_module("old_saga.app"))
    return Shop(home, client, CLASSES | WITH_ROWS)


if __name__ == "__main__":
    sys.path.append("..")
    with Cluster.from_env(request_timeout=WAIT) as client:
        shop = shop_of(Path(".."), client)
        shop.begin(sys.argv[1])
        shop.answer_late(sys.argv[1])
