"""A worker with orders that refund after a timeout, and with the saga of 0.9.0. Version 0.9.0 can run this too.

The environment has its settings. With `COTERIE_DATA`, it runs only a node. The parent directory has `books` and `old_saga`.
"""

import asyncio
import os
import signal
import sys
from pathlib import Path

from coterie import AsyncClusterActor, Cluster, ClusterActor, DeadlineExceeded

PRICE = 500
STAGES = ("new-worker", "both-workers", "old-worker", "upgraded", "stored")  # each has a warehouse


class Warehouse(ClusterActor[int]):
    def reserve(self) -> None:
        self.state += 1


class Order(ClusterActor[str]):
    def buy(self, warehouse: str) -> None:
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


CLASSES = {"plain": Order, "async": AsyncOrder}

if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with Cluster.from_env() as cluster:
        if "COTERIE_DATA" not in os.environ:
            sys.path.append("..")
            from books import Books
            from old_saga import app

            app.bank = books = Books(Path("..", "accounts"))
            for cls in (app.Order, app.Payment, app.Shipment):
                cluster.register(cls, name=cls.__name__.lower(), each="key", finish=True)
            for name, cls in CLASSES.items():
                cluster.register(cls, name=name, each="key", finish=True, backoff=3600)  # so the test decides who runs a retry
            for stage in STAGES:
                cluster.register(Warehouse, name=stage, each="cluster")
        print("registered all", flush=True)
        signal.pause()
