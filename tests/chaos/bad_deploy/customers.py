"""Customers who pay into vaults, the messages that they get, and how they must end."""

from __future__ import annotations

import os
import random
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from coterie import AsyncClusterActor

STRICT: Final = "strict"
LENIENT: Final = "lenient"  # This class has `strict=False`.
CLASSES: Final = (STRICT, LENIENT)
VAULT: Final = "vault"
IS_BAD: Final = "BAD_DEPLOY"  # a variable of the environment
PHASES: Final = ("before", "during", "after")
FEE: Final = "fee"  # the order of a timer


class DeployedBugError(Exception):
    """The bad version has run."""


def fails_at_once(key: str) -> bool:
    """Return whether the bad version fails before its ask. Other keys fail after it."""
    return key[-1] in "01234"


@dataclass
class Book:
    entries: list[tuple[str, int]] = field(default_factory=list)  # an order, and its receipt or 0


class Vault(AsyncClusterActor[Book]):
    """Has the same key as its customer."""

    async def take(self, order: str) -> int:
        receipt = random.randint(1, 1 << 40)  # so that the reply of another run shows
        self.state.entries.append((order, receipt))
        return receipt


class Customer(AsyncClusterActor[Book]):
    async def pay(self, order: str) -> None:
        is_bad = bool(os.environ.get(IS_BAD))
        if is_bad and fails_at_once(self.key):
            raise DeployedBugError
        receipt = await self.node.actor_named(VAULT, Vault, key=self.key).ask(Vault.take, order)
        self.state.entries.append((order, receipt))
        if is_bad:
            raise DeployedBugError

    async def subscribe(self, order: str) -> None:
        self.timers.set(FEE, Customer.pay, args=(FEE,), after=1)
        await self.note(order)

    async def note(self, order: str) -> None:
        self.state.entries.append((order, 0))


def methods_for(number: int, phase: str) -> list[str]:
    """Return the messages for a customer. Every fourth timer is due in the outage."""
    subscribes = phase == ("before" if number % 4 else "during")
    return ["subscribe"] * subscribes + {"before": [], "during": ["pay", "note"], "after": ["pay"]}[phase]


def check(name: str, count: int, books: Mapping[str, Book], vaults: Mapping[str, Book]) -> int:
    """Check the keys of a class. Returns how many have run their messages out of order."""
    assert len(books) == count, f"{name} has {len(books)} keys instead of {count}"
    reordered = 0
    for number in range(count):
        key = f"{name}-{number}"
        sent = [f"{method} {phase}" for phase in PHASES for method in methods_for(number, phase)]
        booked = [order for order, _ in books[key].entries]
        assert sorted(booked) == sorted([*sent, FEE]), f"{key} has booked {booked}, but has got {sent} and a timer"
        paid = [entry for entry in books[key].entries if entry[1]]
        taken = vaults[key].entries
        assert sorted(paid) == sorted(taken), f"{key} has paid {paid}, but its vault has taken {taken}"
        booked.remove(FEE)  # even without failures, a timer has no fixed place
        is_in_order = booked == sent and paid == taken
        assert is_in_order or (name == LENIENT and fails_at_once(key)), f"{key} is out of order: {books[key]}, and its vault has {taken}"
        reordered += not is_in_order
    return reordered
