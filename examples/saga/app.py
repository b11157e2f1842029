"""A saga from order to payment to shipping. An order is refunded if it takes too long, is cancelled, or gets no approval.

`python -m examples.saga.app` places four orders. `coterie worker examples.saga.app:cluster` runs only the actors.
"""

import time
import uuid
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal

from coterie import CallCancelled, Cluster, ClusterActor, GaveUp, Publish

from . import bank, courier, manager

cluster = Cluster.from_env()

Status = Literal["new", "charging", "awaiting approval", "shipping", "declined", "shipped", "refunded"]
APPROVAL_LIMIT = 50_000  # A manager must approve each order above this many cents.


@dataclass
class Balance:
    charged: int = 0
    refunded: int = 0


@dataclass
class Progress:
    status: Status = "new"


@dataclass
class Extension:
    """The manager needs this many further days."""

    days: int


@cluster.task(limit=10, rate="50/s", timeout="30s")
def charge_card(order: str, cents: int) -> bool:
    """All orders share the bank's limits, in whichever process they run."""
    return bank.charge(order, cents, idempotency_key=f"charge {order}")


# Both actors have the order's id as their key.
@cluster.actor(name="payment", each="key", max_backoff="10s", history="7d")
class Payment(ClusterActor[Balance]):
    """If the bank raises, the step runs again. Its idempotency key comes from the order, so the bank acts once."""

    def charge(self, cents: int) -> bool:
        """Return whether the bank has accepted the card."""
        is_paid = self.node.step("charge", charge_card, self.key, cents)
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
            self._show(self.state.status, article)
            self.node.tell(Publish("outcomes", {self.key: self.state.status}))
        return self.state.status

    def _buy(self, article: str, cents: int, patience: float) -> Status:
        payment = self.node.actor_named("payment", Payment, key=self.key)
        try:
            self._show("charging", article)
            if not payment.using(give_up_after=patience).ask(Payment.charge, cents):
                return "declined"
            if cents <= APPROVAL_LIMIT or self._is_approved(article, cents):
                self._show("shipping", article)
                self.node.using(give_up_after=patience, attempt_timeout="30s").step("ship", courier.ship, self.key, article)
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
        """Wait three days for the manager, who may extend that time. The order leaves its process meanwhile."""
        self._show("awaiting approval", article)
        try:
            self.node.using(attempts=3).step("request approval", manager.request_approval, self.key, article, cents)
        except GaveUp:
            self.node.allow_cancel()  # This is no undo, since the manager also finds the order by its label.
        deadline = self.node.now() + timedelta(days=3)
        while isinstance(answer := self.node.wait_for("approval", bool | Extension, timeout=deadline), Extension):
            deadline += timedelta(days=answer.days)
        return answer or False

    def _show(self, status: Status, article: str) -> None:
        """The state commits only at the end, but pages and searches see this at once."""
        self.node.show(Progress(status), labels={"status": status, "article": article})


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
        with ring.watch_shown(Progress) as views:
            next(view for view in views if view == Progress("awaiting approval"))
        print("rings that await approval:", cluster.count_actor_keys("order", labels={"status": "awaiting approval", "article": "ring"}))
        ring.signal("approval", Extension(days=2), id="extension")
        ring.signal("approval", True, id="decision")
        print("the ring is approved and", status.get())


if __name__ == "__main__":
    main()
