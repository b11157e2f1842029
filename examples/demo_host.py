"""One host of `make demo`: a node, two actors that get orders, carts, and a task.

examples/demo.py starts this program three times, and reads the lines that it prints.
"""

from __future__ import annotations

import os
import signal
import threading
from dataclasses import dataclass, field

import pykka

from coterie import Cluster, ClusterActor, RegisterHandler, current_run
from examples.three_node_service import print_line

LAST_ORDER = 200

complete = threading.Event()  # set when this host has the last order


@dataclass
class Order:
    number: int
    cents: int


@dataclass
class GetLedger:
    """Asks `Billing` for its state."""


@dataclass
class Ledger:
    orders: int = 0
    cents: int = 0


class Billing(ClusterActor[Ledger]):
    """Runs on one host at a time. The cluster stores its state with each message."""

    def on_start(self) -> None:
        print_line(f"BILLING {self.token} {self.state.orders}")

    def on_receive(self, message: Order | GetLedger) -> Ledger:
        if isinstance(message, Order):
            self.state.orders += 1
            self.state.cents += message.cents
        return self.state


@dataclass
class Basket:
    articles: list[str] = field(default_factory=list)
    reminded_by: list[str] = field(default_factory=list)  # a host for each time that the timer has fired


class Cart(ClusterActor[Basket]):
    """One for each key, on any host. The cluster stores its timer with its state."""

    def add(self, article: str) -> str:
        """Add an article, and return the name of this host."""
        self.state.articles.append(article)
        self.timers.set("reminder", Cart.remind, after="8s")
        return os.environ["COTERIE_ID"]

    def remind(self) -> None:
        self.state.reminded_by.append(os.environ["COTERIE_ID"])


class Warehouse(pykka.ThreadingActor):
    """A plain pykka actor on each host, which knows nothing of the cluster."""

    def on_receive(self, message: Order) -> None:
        print_line(f"ORDER {message.number}")
        if message.number == LAST_ORDER:
            complete.set()


def report() -> int:
    """Wait until this host has all orders, and return the attempt's number."""
    run = current_run()
    print_line(f"STARTED {run.id}")
    complete.wait()
    print_line(f"FINISHED {run.id}")
    return run.attempt


def main() -> None:
    stopping = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopping.set())
    cluster = Cluster.from_env()
    cluster.task(concurrency=1, ttl="5s")(report)  # one at a time, so that three reports occupy all three hosts
    warehouse = Warehouse.start()
    try:
        with cluster:
            cluster.ref.ask(RegisterHandler(warehouse, name="warehouse", topics="orders.*", type=Order, start_at="oldest"))
            cluster.ref.ask(RegisterHandler(Billing, name="billing", topics="orders.*"))
            cluster.ref.ask(RegisterHandler(Cart, name="cart", each="key", history=3600))
            print_line("READY")
            while not stopping.wait(0.5):  # Python can miss a signal during an endless wait
                pass
            complete.set()  # an interrupted demonstration must not wait for its reports
    finally:
        warehouse.stop()


if __name__ == "__main__":
    main()
