"""Orders that wait for an approval, and the rules that their books must meet."""

from __future__ import annotations

import json
import os
import time
from collections import Counter, defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from coterie import AsyncClusterActor, CallCancelled, ClusterActor
from tests.support.lines import complete_lines

EFFECTS: Final = "effects"
COOLING: Final = 15.0  # An approved order sleeps for so many seconds.
# What happens to an order, and how it must end. The number of the order chooses among them.
FATES: Final = {
    "approved early": "captured",
    "approved twice": "captured",
    "approved after a wrong value": "captured",
    "rejected": "rejected",
    "approved too late": "expired",
    "cancelled": "cancelled",
    "asked by a buyer": "captured",
}


def fate_of(number: int) -> str:
    return list(FATES)[number % len(FATES)]


def class_of(number: int) -> type:
    return AsyncOrder if number % 2 else Order


@dataclass
class Book:
    ends: int = 0
    outcome: str = ""
    waited: float = 0.0  # The seconds from the arrival of the message to the end of its last wait.


def record(directory: str, *effect: object) -> None:
    """Add a line to the file that stands for the outside world."""
    descriptor = os.open(Path(directory) / EFFECTS, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    try:
        os.write(descriptor, (json.dumps([*effect, time.time()]) + "\n").encode())
    finally:
        os.close(descriptor)


def outcome_of(approved: bool | None) -> str:
    return "expired" if approved is None else "captured" if approved else "rejected"


class Order(ClusterActor[Book]):
    def place(self, directory: str, timeout: float) -> str:
        began = self.node.now()
        try:
            self.node.step("hold", record, directory, self.key, "held")
            outcome = outcome_of(self.node.wait_for("approval", bool, timeout=timeout))
            if outcome == "captured":
                self.node.sleep("cooling off", COOLING)
            self.node.refuse_cancel()
        except CallCancelled:
            outcome = "cancelled"
        self.node.step(outcome, record, directory, self.key, outcome)
        self.state = Book(self.state.ends + 1, outcome, (self.node.now() - began).total_seconds())
        return outcome


class AsyncOrder(AsyncClusterActor[Book]):
    async def place(self, directory: str, timeout: float) -> str:
        began = self.node.now()
        try:
            await self.node.step("hold", record, directory, self.key, "held")
            outcome = outcome_of(await self.node.wait_for("approval", bool, timeout=timeout))
            if outcome == "captured":
                await self.node.sleep("cooling off", COOLING)
            await self.node.refuse_cancel()
        except CallCancelled:
            outcome = "cancelled"
        await self.node.step(outcome, record, directory, self.key, outcome)
        self.state = Book(self.state.ends + 1, outcome, (self.node.now() - began).total_seconds())
        return outcome


class Buyer(ClusterActor[Book]):
    def place(self, directory: str, timeout: float) -> None:
        cls = class_of(int(self.key))
        order = self.node.actor_named(cls.__name__, cls, key=self.key).using(message_id="place")
        self.state = Book(self.state.ends + 1, order.ask(cls.place, directory, timeout))


def check(directory: Path, orders: dict[int, Book], buyers: dict[int, Book], timeout: float) -> Counter[str]:
    """Check that each order has ended once and rightly. Returns the figures."""
    times: defaultdict[int, defaultdict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for key, effect, at in map(json.loads, complete_lines(directory / EFFECTS)):
        times[int(key)][effect].append(at)
    figures: Counter[str] = Counter()
    for number, book in orders.items():
        fate = fate_of(number)
        effects = times[number]
        place = f"the order {number}, which was {fate}"
        assert (book.ends, book.outcome) == (1, FATES[fate]), f"{place}, has {book}"
        assert effects.keys() - {"decided"} == {"held", book.outcome}, f"{place}, has the effects {dict(effects)}"
        if book.outcome == "captured":
            assert min(effects["captured"]) >= min(effects["decided"]) + COOLING - 0.01, f"{place}, has not cooled off: {dict(effects)}"
        if book.outcome == "expired":
            assert book.waited >= timeout, f"{place}, has expired too soon: {book}"
        if fate == "asked by a buyer":
            assert buyers[number] == Book(1, "captured"), f"the buyer of {place}, has {buyers[number]}"
        figures[book.outcome] += 1
        figures["repeated steps"] += len(effects["held"]) + len(effects[book.outcome]) - 2
    return figures
