"""A saga from order to payment to shipping. An order is refunded if it takes too long, is cancelled, or gets no approval.

`python -m examples.saga.app` places four orders. `coterie worker examples.saga.app:cluster` runs only the actors.
"""

import time
import uuid
from dataclasses import dataclass
from typing import Literal

from coterie import CallCancelled, Cluster, ClusterActor, GaveUp, Publish

from . import bank, courier, manager

cluster = Cluster.from_env()

Status = Literal["new", "declined", "shipped", "refunded"]
APPROVAL_LIMIT = 50_000  # A manager must approve each order above this many cents.


@dataclass
class Balance:
    charged: int = 0
    refunded: int = 0


@dataclass
class Progress:
    status: Status = "new"


# Both actors have the order's id as their key.
@cluster.actor(name="payment", each="key", max_backoff="10s", history="7d")
class Payment(ClusterActor[Balance]):
    """If the bank raises, the step runs again. Its idempotency key comes from the order, so the bank acts once."""

    def charge(self, cents: int) -> bool:
        """Return whether the bank has accepted the card."""
        is_paid = self.node.step("charge", bank.charge, self.key, cents, idempotency_key=f"charge {self.key}")
        if is_paid:
            self.state.charged = cents
        return is_paid

    def refund(self) -> None:
        """Pay back the charge, if there is one. A charge that is still being retried comes first in the mailbox."""
        if self.state.charged:
            self.node.step("refund", bank.refund, self.key, self.state.charged, idempotency_key=f"refund {self.key}")
            self.state.refunded = self.state.charged


@cluster.actor(name="order", each="key", max_backoff="10s", history="7d")
class Order(ClusterActor[Progress]):
    def place(self, article: str, cents: int, patience: float) -> Status:
        """Give the bank and the courier `patience` seconds each. A repeat gets the same answer."""
        if self.state.status == "new":
            self.state.status = self._buy(article, cents, patience)
            self.node.tell(Publish("outcomes", {self.key: self.state.status}))
        return self.state.status

    def _buy(self, article: str, cents: int, patience: float) -> Status:
        payment = self.node.actor_named("payment", Payment, key=self.key)
        try:
            if not payment.using(give_up_after=patience).ask(Payment.charge, cents):
                return "declined"
            if cents <= APPROVAL_LIMIT or self._is_approved(article, cents):
                self.node.using(give_up_after=patience).step("ship", courier.ship, self.key, article)
                return "shipped"
            self.node.refuse_cancel()  # No cancel may interrupt the refund.
        except GaveUp, CallCancelled:
            # Each later attempt gets here too, and no cancel interrupts the refund.
            # The courier's answer may have been lost, so only the courier knows whether the parcel has left.
            if not self.node.step("revoke", courier.revoke, self.key):
                return "shipped"
        payment.ask(Payment.refund)
        return "refunded"

    def _is_approved(self, article: str, cents: int) -> bool:
        """Wait up to three days for the manager. The order leaves its process meanwhile."""
        self.node.step("request approval", manager.request_approval, self.key, article, cents)
        return self.node.wait_for("approval", bool, timeout="3d") or False


def main() -> None:
    with cluster:
        book = cluster.actor_named("order", Order, key=uuid.uuid4()).using(timeout=60)
        print("the book is", book.ask(Order.place, "book", 1200, patience=3600.0))

        piano = cluster.actor_named("order", Order, key=uuid.uuid4()).using(timeout=60)
        print("the piano is", piano.ask(Order.place, "piano", 45_000, patience=1.0))

        key = uuid.uuid4()
        sofa = cluster.actor_named("order", Order, key=key).using(timeout=60)
        status = sofa.using(message_id="place").submit(Order.place, "sofa", 40_000, patience=3600.0)
        while not cluster.actor_named("payment", Payment, key=key).state().charged:
            time.sleep(0.1)  # an earlier cancel would leave nothing to refund
        sofa.cancel(message_id="place")
        print("the sofa is cancelled and", status.get())

        ring = cluster.actor_named("order", Order, key=uuid.uuid4()).using(message_id="place", timeout=60)
        status = ring.submit(Order.place, "ring", 90_000, patience=3600.0)
        while not ring.waiting_for():
            time.sleep(0.1)
        ring.signal("approval", True)
        print("the ring is approved and", status.get())


if __name__ == "__main__":
    main()
