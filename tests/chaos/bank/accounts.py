"""Three actors that pass each transfer around a circle, and keep a fee of it.

The fees are random, so an instance that handles a message again gets another result. Any effect of the earlier attempt then shows.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from coterie import AsyncClusterActor, ClusterActor, Publish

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


def enter(account: Gateway | Account, transfer: str, received: int, sent: int) -> Entry:
    book = account.state
    book.entries += 1
    book.balance += received - sent
    entry = Entry(account.name, book.entries, transfer, received, sent, book.balance, account.token)
    account.node.tell(Publish(ENTRIES, entry))
    return entry


class Gateway(AsyncClusterActor[Book]):
    """The first account. It has methods, which send from a thread and from a child task."""

    def __init__(self, name: str, note: Callable[..., None]) -> None:
        super().__init__()
        self.name = name
        self.note = note

    async def on_start(self) -> None:
        self.note("turn", self.name, self.token)

    async def on_receive(self, message: Audit) -> Book:
        return self.state

    async def transfer(self, transfer: str, cents: int) -> Entry:
        self.note("handled")
        rest = cents - random.randint(1, HIGHEST_FEE)
        await asyncio.to_thread(self.node.actor_named(SECOND, Account).tell, Transfer(transfer, rest))
        return enter(self, transfer, cents, rest)

    async def take_back(self, transfer: str, cents: int) -> None:
        self.note("handled")
        await asyncio.create_task(self._keep(transfer, cents))

    async def _keep(self, transfer: str, cents: int) -> None:
        enter(self, transfer, cents, 0)


class Account(ClusterActor[Book]):
    def __init__(self, name: str, note: Callable[..., None]) -> None:
        super().__init__()
        self.name = name
        self.note = note

    def on_start(self) -> None:
        self.note("turn", self.name, self.token)

    def on_receive(self, message: Transfer | Audit) -> Entry | Book:
        if isinstance(message, Audit):
            return self.state
        self.note("handled")
        rest = message.cents - random.randint(1, HIGHEST_FEE)
        if self.name == SECOND:
            self.node.tell(Publish(HOP, Transfer(message.id, rest)))
        else:
            self.node.actor_named(FIRST, Gateway).tell(Gateway.take_back, message.id, rest)
        return enter(self, message.id, message.cents, rest)


CLASSES: Final = {FIRST: Gateway, SECOND: Account, THIRD: Account}
