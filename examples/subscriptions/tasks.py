"""An actor for each customer, which bills every month. coterie imports each app's `tasks`."""

from dataclasses import dataclass
from zoneinfo import ZoneInfo

from django.conf import settings

from coterie import ClusterActor
from coterie.django import cluster

from . import bank
from .models import Invoice


@dataclass
class Plan:
    cents: int = 0
    zone: str = "UTC"


@cluster.actor(name="subscription", each="key", history="7d")  # a bill outlasts outages of the database or bank
class Subscription(ClusterActor[Plan]):
    def activate(self, cents: int, zone: str) -> None:
        self.state = Plan(cents, zone)
        self.timers.set("bill", Subscription.bill, cron=settings.BILLING_CRON, tz=zone)

    def cancel(self) -> None:
        self.delete_key()  # with its timer

    def bill(self) -> None:
        cents = self.state.cents
        now = self.node.now()
        period = now.astimezone(ZoneInfo(self.state.zone)).strftime(settings.BILLING_PERIOD)
        # The bank charges once for each customer and period, even if a restored backup repeats this tick.
        receipt = self.node.step("charge", bank.charge, self.key, cents, idempotency_key=f"{self.key} {period}")
        # The database doesn't roll back with the actor, so a repeat must find this row.
        Invoice.objects.get_or_create(receipt=receipt, defaults={"customer_id": self.key, "cents": cents, "billed_at": now})
