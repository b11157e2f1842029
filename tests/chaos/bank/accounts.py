"""Three actors that pass each transfer around a circle, and keep a fee of it.

The fees are random, so an instance that handles a message again gets another result. Any effect of the earlier attempt then shows.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from coterie import ClusterActor, Publish

FIRST: Final = "first"
SECOND: Final = "second"
THIRD: Final = "third"
ACCOUNTS: Final = (FIRST, SECOND, THIRD)
HOP: Final = "bank.transfers"  # the topic from the second account to the third
ENTRIES: Final = "bank.entries"
HIGHEST_FEE: Final = 999


@dataclass
class Transfer:
    id: str
    cents: int


@dataclass
class Returned:
    """The rest of a transfer. It has the same fields, so only its class tells it from a new one."""

    id: str
    cents: int


@dataclass
class Audit:
    """Asks for the state."""


@dataclass
class Book:
    entries: int = 0
    balance: int = 0


@dataclass
class Entry:
    """One change of an account, and the state after it."""

    account: str
    number: int
    transfer: str
    received: int
    sent: int
    balance: int
    token: int


class Account(ClusterActor[Book]):
    def __init__(self, name: str, note: Callable[..., None]) -> None:
        super().__init__()
        self.name = name
        self.note = note

    def on_start(self) -> None:
        self.note("turn", self.name, self.token)

    def on_receive(self, message: Transfer | Returned | Audit) -> Entry | Book:
        if isinstance(message, Audit):
            return self.state
        self.note("handled")
        if isinstance(message, Returned):
            return self.enter(message.id, message.cents, 0)
        rest = message.cents - random.randint(1, HIGHEST_FEE)
        if self.name == FIRST:
            self.node.actor_named(SECOND, Account).tell(Transfer(message.id, rest))
        elif self.name == SECOND:
            self.node.tell(Publish(HOP, Transfer(message.id, rest)))
        else:
            self.node.actor_named(FIRST, Account).tell(Returned(message.id, rest))
        return self.enter(message.id, message.cents, rest)

    def enter(self, transfer: str, received: int, sent: int) -> Entry:
        self.state.entries += 1
        self.state.balance += received - sent
        entry = Entry(self.name, self.state.entries, transfer, received, sent, self.state.balance, self.token)
        self.node.tell(Publish(ENTRIES, entry))
        return entry
