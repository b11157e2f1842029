"""Keys and a named actor that pass money through asks, tells and timers.

A payer asks the mint for the money. It asks an account to take half, and a timer tells the account about the other half.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any, Final
from zoneinfo import ZoneInfo

from coterie import AsyncClusterActor, Cluster, ClusterActor, __version__
from tests.chaos.actor_clients import Sender
from tests.chaos.clients import TIMEOUT

ACCOUNTS: Final = 8
CLEARING: Final = 0.2  # seconds for which an account lets its payer wait, so that a stop finds open asks
HOLD: Final = 2.0  # seconds until a timer is due
OPENED: Final = datetime(2021, 7, 1, tzinfo=ZoneInfo("Europe/Lisbon"))


@dataclass
class Payment:
    payer: str
    cents: int
    at: datetime  # each version must keep the zone that the other has encoded


@dataclass
class Purse:
    cents: dict[str, int] = field(default_factory=dict)  # by payer
    last: Payment | None = None
    zones: set[str] = field(default_factory=set)
    versions: set[str] = field(default_factory=set)  # of the processes that have changed it

    def add(self, payment: Payment) -> None:
        self.cents[payment.payer] = self.cents.get(payment.payer, 0) + payment.cents
        self.zones |= {str(each.at.tzinfo) for each in (payment, self.last) if each is not None}
        self.versions.add(__version__)
        self.last = payment


class Mint(ClusterActor[Purse]):
    def issue(self, payment: Payment) -> None:
        self.state.add(payment)
        self.node.actor_named("register", Register, key=payment.payer).ask(payment.cents)


class Register(ClusterActor[Purse]):
    def on_receive(self, message: int) -> None:
        self.state.add(Payment(self.key, message, OPENED))


class Account(AsyncClusterActor[Purse]):
    async def deposit(self, payment: Payment, pause: float = 0.0) -> Payment:
        await asyncio.sleep(pause)
        self.state.add(payment)
        return payment


class Payer(ClusterActor[int]):
    def pay(self, cents: int) -> int:
        self.node.actor_named("mint", Mint).ask(Mint.issue, Payment(self.key, 2 * cents, OPENED))
        account = self.node.actor_named("account", Account, key=cents % ACCOUNTS)
        paid = account.ask(Account.deposit, Payment(self.key, cents, OPENED), pause=CLEARING)
        self.timers.set(f"hold {cents}", Payer.release, args=(paid,), after=HOLD)
        self.state += 1
        return self.state

    def release(self, payment: Payment) -> None:
        self.node.actor_named("account", Account, key=payment.cents % ACCOUNTS).tell(Account.deposit, payment)

    def count(self) -> int:
        return self.state


class PayingClient(Sender):
    """Registers the actors, and has a payer of its own. Its step n moves 2n cents."""

    suffix = "payments"

    def __init__(self, cluster: Cluster, folder: Path, worker: str) -> None:
        super().__init__(folder, worker)
        cluster.register(Register, name="register", each="key")
        cluster.register(Account, name="account", each="key")
        cluster.register(Mint, name="mint")
        cluster.register(Payer, name="payer", each="key")
        self._cluster = cluster

    def step(self, number: int) -> object:
        payer = self._cluster.actor_named("payer", Payer, key=self.name)
        return payer.using(timeout=TIMEOUT, message_id=str(number)).ask(Payer.pay, number)

    def money(self, payers: list[str]) -> dict[str, Any]:
        """Return the steps of each payer, and its cents in each class."""
        named = self._cluster.actor_named
        steps = {payer: named("payer", Payer, key=payer).using(timeout=25).ask(Payer.count) for payer in payers}
        classes = {
            "mint": [named("mint", Mint).state()],
            "register": [named("register", Register, key=payer).state() for payer in payers],
            "account": [named("account", Account, key=key).state() for key in range(ACCOUNTS)],
        }
        return {"steps": steps} | {name: _totals(purses, payers) for name, purses in classes.items()}


def _totals(purses: list[Purse], payers: list[str]) -> dict[str, Any]:
    return {
        "cents": {payer: sum(purse.cents.get(payer, 0) for purse in purses) for payer in payers},
        "zones": sorted({zone for purse in purses for zone in purse.zones}),
        "versions": sorted({version for purse in purses for version in purse.versions}),
    }
