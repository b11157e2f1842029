"""Accounts as keys, a named actor beside them, and the orders that senders give.

The amounts are random, so an instance that handles a message again gets another result. The previous release runs this too.
"""

from __future__ import annotations

import random
import time
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from coterie import ClusterActor, Publish, Rows

ACCOUNT: Final = "account"
TILL: Final = "till"
ENTRIES: Final = "ledger.entries"
FOLLOWED: Final = tuple(map(str, range(12)))  # accounts. They include the hot ones, and some that are closed


@dataclass
class Book:
    entries: int = 0
    free: int = 0
    holds: dict[str, int] = field(default_factory=dict)

    @property
    def total(self) -> int:
        return self.free + sum(self.holds.values())


@dataclass
class Entry:
    """One call of an account, and the state after it."""

    account: str
    kind: str
    order: str
    change: int  # of its total
    book: Book
    token: int
    time: float
    ended: list[str] = field(default_factory=list)  # holds


class Account(ClusterActor[Book]):
    changes = Rows[int, tuple[str, str, int]]()  # the order, the kind and the change of each entry

    def deposit(self, order: str, cents: int) -> Entry:
        self.state.free += cents
        return self._enter("deposit", order, cents)

    def transfer(self, order: str, receiver: str) -> Entry:
        cents = self._take()
        self._pay(order, receiver, cents)
        return self._enter("transfer", order, -cents)

    def credit(self, order: str, cents: int) -> None:
        self.state.free += cents
        self._enter("credit", order, cents)

    def hold(self, order: str, seconds: float) -> Entry:
        self.state.holds[order] = self._take()
        self.timers.set(order, Account.expire, args=(order,), after=seconds)
        return self._enter("hold", order, 0)

    def cancel(self, order: str, hold: str) -> Entry:
        self.timers.cancel(hold)
        ended = [hold] if hold in self.state.holds else []
        self.state.free += self.state.holds.pop(hold, 0)
        return self._enter("cancel", order, 0, *ended)

    def expire(self, hold: str) -> None:
        """Note the end of a hold even if it is gone, so that a wrong timer shows."""
        self.state.free += self.state.holds.pop(hold, 0)
        self._enter("expire", hold, 0, hold)

    def close(self, order: str, heir: str) -> Entry:
        book = self.state
        cents = book.total
        self._pay(order, heir, cents)
        self.state = Book(book.entries)
        entry = self._enter("close", order, -cents, *book.holds)
        self.delete_key()
        return entry

    def audit(self) -> int:
        """Return the cents by which its rows differ from its balance."""
        return sum(cents for _, (_, _, cents) in self.changes.items()) - self.state.total

    def _take(self) -> int:
        cents = random.randint(0, self.state.free)
        self.state.free -= cents
        return cents

    def _pay(self, order: str, receiver: str, cents: int) -> None:
        self.node.actor_named(ACCOUNT, Account, key=receiver).tell(Account.credit, order, cents)

    def _enter(self, kind: str, order: str, change: int, *ended: str) -> Entry:
        self.state.entries += 1
        self.changes.append((order, kind, change))
        entry = Entry(self.key, kind, order, change, self.state, self.token, time.time(), list(ended))
        self.node.tell(Publish(ENTRIES, entry))
        return entry


class Till(ClusterActor[dict[str, int]]):
    """Counts the messages of each process."""

    def on_receive(self, message: str) -> int:
        self.state[message] = self.state.get(message, 0) + 1
        return self.state[message]


class Order(NamedTuple):
    id: str
    account: str
    method: str
    argument: object


def orders_for(number: int, accounts: int) -> list[Order]:
    """Return the orders for one account. Each process gets the same ones."""
    rng = random.Random(number)
    other = str(rng.randrange(accounts if rng.random() < 0.8 else 5))  # a few accounts are hot
    hold = "hold", rng.choice((0.3, 0.6, 3.0, 10.0))  # the short ones are due when the next order arrives
    plans = ([("transfer", other)], [hold], [hold, ("cancel", f"{number}/1")], [hold, ("close", other)], [("close", other)])
    steps = [("deposit", rng.randint(10_000, 99_999)), *rng.choices(plans, (40, 25, 20, 8, 7))[0]]
    return [Order(f"{number}/{place}", str(number), *step) for place, step in enumerate(steps)]
