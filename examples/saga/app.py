"""A saga from order to payment to shipping. An order that isn't shipped in time is refunded.

`python -m examples.saga.app` places two orders. `coterie worker examples.saga.app:cluster` runs only the actors.
"""

import queue
import uuid
from dataclasses import dataclass
from typing import Literal

from coterie import Cluster, ClusterActor, Publish

from . import bank

cluster = Cluster.from_env()


@dataclass
class Balance:
    charged: int = 0
    refunded: int = 0


@dataclass
class Parcel:
    status: Literal["unknown", "waiting", "dispatched", "cancelled"] = "unknown"


@dataclass
class Progress:
    status: Literal["new", "declined", "paid", "shipped", "refunded"] = "new"
    cents: int = 0


# All three actors have the order's id as their key.
@cluster.actor(name="payment", each="key", finish=True)
class Payment(ClusterActor[Balance]):
    """If the bank raises, the message runs again. Its idempotency key comes from the order, so the bank acts once."""

    def charge(self, cents: int) -> bool:
        """Return whether the bank has accepted the card."""
        is_paid = self.node.step("charge", bank.charge, self.key, cents, idempotency_key=f"charge {self.key}")
        if is_paid:
            self.state.charged += cents
        return is_paid

    def refund(self, cents: int) -> None:
        self.node.step("refund", bank.refund, self.key, cents, idempotency_key=f"refund {self.key}")
        self.state.refunded += cents


@cluster.actor(name="shipment", each="key", finish=True)
class Shipment(ClusterActor[Parcel]):
    """It handles one message at a time, so it decides whether the warehouse or the timeout comes first."""

    def prepare(self) -> None:
        self.state.status = "waiting"

    def dispatch(self) -> bool:
        """Return whether the warehouse may send the parcel."""
        if self.state.status == "waiting":
            self.state.status = "dispatched"
            self.node.actor_named("order", Order, key=self.key).tell(Order.mark_shipped)
        return self.state.status == "dispatched"

    def cancel(self) -> bool:
        """Return whether the parcel stays in the warehouse."""
        if self.state.status == "waiting":
            self.state.status = "cancelled"
        return self.state.status == "cancelled"


@cluster.actor(name="order", each="key", finish=True)
class Order(ClusterActor[Progress]):
    def place(self, cents: int, ship_within: float) -> bool:
        """Return whether the order was accepted. A repeat gets the same answer."""
        if self.state.status != "new":
            return self.state.status != "declined"
        # This comes before the ask, so a wrong time fails at once, and blocks no order.
        self.timers.set("deadline", Order.time_out, after=ship_within)
        # If this host dies after the charge, the next one runs the call again, and the ask charges nothing more.
        if not self.node.actor_named("payment", Payment, key=self.key).ask(Payment.charge, cents):
            self.timers.cancel("deadline")
            self.state.status = "declined"
            return False
        self.state = Progress("paid", cents)
        self.node.actor_named("shipment", Shipment, key=self.key).tell(Shipment.prepare)
        return True

    def mark_shipped(self) -> None:
        self.timers.cancel("deadline")
        self._end("shipped")

    def time_out(self) -> None:
        # If the parcel has just left, `mark_shipped` is already in the mailbox.
        if self.node.actor_named("shipment", Shipment, key=self.key).ask(Shipment.cancel):
            self.node.actor_named("payment", Payment, key=self.key).ask(Payment.refund, self.state.cents)
            self._end("refunded")

    def _end(self, status: Literal["shipped", "refunded"]) -> None:
        self.state.status = status
        self.node.tell(Publish("outcomes", {self.key: status}))


def main() -> None:
    outcomes: queue.SimpleQueue[dict[str, str]] = queue.SimpleQueue()

    @cluster.on("outcomes", each="process")
    def collect(outcome: dict[str, str]) -> None:
        outcomes.put(outcome)

    book = uuid.uuid4()
    piano = uuid.uuid4()
    with cluster:
        cluster.actor_named("order", Order, key=book).ask(Order.place, 1200, ship_within=3600)
        cluster.actor_named("shipment", Shipment, key=book).ask(Shipment.dispatch)
        print("the book is", outcomes.get()[str(book)])
        cluster.actor_named("order", Order, key=piano).ask(Order.place, 90_000, ship_within=1)
        print("the piano is", outcomes.get()[str(piano)])


if __name__ == "__main__":
    main()
