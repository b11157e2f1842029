"""A worker with orders that refund after a timeout, after giving up, or when cancelled. Version 0.9.0 can run this too.

The environment has its settings. With `COTERIE_DATA`, it runs only a node. The parent directory has `books`.
If that directory has `old_saga`, the worker runs that example of 0.9.0, and only the orders that 0.9.0 can run.
An earlier release needs the argument `finish` or `strict`, which names the option of the orders.
"""

import asyncio
import os
import signal
import sys
from pathlib import Path

import coterie
from coterie import AsyncClusterActor, Cluster, ClusterActor, DeadlineExceeded

PRICE = 500
STAGES = ("new-worker", "both-workers", "old-worker", "upgraded", "stored")  # Each stage has a warehouse.


def note_attempt(order: ClusterActor[str] | AsyncClusterActor[str]) -> None:
    """Record the version that runs an attempt."""
    with Path("..", "accounts", f"{order.key}.attempts").open("a") as file:
        print(coterie.__version__, file=file)


class Warehouse(ClusterActor[int]):
    def reserve(self) -> None:
        self.state += 1


class Order(ClusterActor[str]):
    def buy(self, warehouse: str) -> None:
        note_attempt(self)
        self.node.step("charge", books.charge, self.key, PRICE, idempotency_key=str(self.node.uuid("charge")))
        try:
            if warehouse:
                self.node.actor_named(warehouse, Warehouse).using(timeout=1).ask(Warehouse.reserve)
        except DeadlineExceeded:
            self.node.step("refund", books.refund, self.key, PRICE, idempotency_key=str(self.node.uuid("refund")))
            self.state = "refunded"
        else:
            self.node.step("ship", books.ship, self.key, "book")
            self.state = "shipped"


class AsyncOrder(AsyncClusterActor[str]):
    async def buy(self, warehouse: str) -> None:
        note_attempt(self)
        await self.node.step("charge", books.charge, self.key, PRICE, idempotency_key=str(self.node.uuid("charge")))
        try:
            if warehouse:
                async with asyncio.timeout(1):
                    await self.node.actor_named(warehouse, Warehouse).ask(Warehouse.reserve)
        except TimeoutError:
            await self.node.step("refund", books.refund, self.key, PRICE, idempotency_key=str(self.node.uuid("refund")))
            self.state = "refunded"
        else:
            await self.node.step("ship", books.ship, self.key, "book")
            self.state = "shipped"


class ImpatientOrder(ClusterActor[str]):
    """Its rows list what it has done. They commit with the message, so no attempt may leave one twice."""

    patience = 1.0  # seconds
    if hasattr(coterie, "Rows"):
        events = coterie.Rows[int, str]()

    def buy(self, warehouse: str) -> None:
        note_attempt(self)
        self.node.step("charge", books.charge, self.key, PRICE, idempotency_key=str(self.node.uuid("charge")))
        self.events.append("charged")
        try:
            if warehouse:
                self.node.actor_named(warehouse, Warehouse).using(give_up_after=self.patience).ask(Warehouse.reserve)
        except (coterie.GaveUp, coterie.CallCancelled) as error:
            self.events.append(type(error).__name__)
            self.node.step("refund", books.refund, self.key, PRICE, idempotency_key=str(self.node.uuid("refund")))
            self.state = "refunded"
        else:
            self.node.step("ship", books.ship, self.key, "book")
            self.state = "shipped"
        self.events.append(self.state)


class PatientOrder(ImpatientOrder):
    """Waits for its warehouse until somebody cancels it."""

    patience = 3600.0


CLASSES = {"plain": Order, "async": AsyncOrder}
WITH_ROWS = {"impatient": ImpatientOrder, "patient": PatientOrder}

if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with Cluster.from_env() as cluster:
        if "COTERIE_DATA" not in os.environ:
            sys.path.append("..")
            from books import Books

            books = Books(Path("..", "accounts"))
            rules = dict.fromkeys(sys.argv[1:], True)
            has_saga = Path("..", "old_saga").exists()
            if has_saga:
                from old_saga import app

                app.bank = books
                for cls in (app.Order, app.Payment, app.Shipment):
                    cluster.register(cls, name=cls.__name__.lower(), each="key", **rules)
            for name, cls in (CLASSES if has_saga else CLASSES | WITH_ROWS).items():
                cluster.register(cls, name=name, each="key", backoff=3600, **rules)  # so the test decides who runs a retry
            for stage in STAGES:
                cluster.register(Warehouse, name=stage, each="cluster")
        print("registered all", flush=True)
        signal.pause()
