"""Gives a cluster data of each kind, and compares what a node answers with it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from coterie import Cluster, ClusterActor, CoterieError, RegisterHandler, Rows, UndecodablePayload
from tests.chaos.filling import BUDGET, MESSAGE_BYTES, RESULT_BYTES, add_messages, add_results, content, drain, key_of

RESULTS = range(6000)
DRAINED = 1000
MESSAGES = range(DRAINED, 5000)
KEYS = range(200)
CART_BYTES = 1000
LEDGERS = [f"ledger-{number:02}" for number in range(20)]
ENTRIES = range(1, 101)
ENTRY = "an entry of "


class Total(ClusterActor[int]):
    def on_receive(self, message: int) -> int:
        self.state += message
        return self.state


class Cart(ClusterActor[bytes]):
    def put(self, goods: bytes) -> None:
        self.state = goods
        self.timers.set("idle", Cart.put, args=(b"",), after="720h")


def entry(key: str, number: int) -> str:
    return f"{ENTRY}{key}: {number}".ljust(100)


class Ledger(ClusterActor[int]):
    entries = Rows[int, str]()
    booked = Rows[str, int]()

    def book(self, key: str) -> None:
        self.entries.clear()
        for number in ENTRIES:
            self.entries.put(number, entry(key, number))
            self.booked.put(f"request {number}", number)


def fill(cluster: Cluster) -> None:
    cluster.register(Ledger, name="ledger", each="key")
    for key in 2 * LEDGERS:  # first, so that the log drops these commands
        cluster.actor_named("ledger", Ledger, key=key).ask(Ledger.book, key)
    cluster.ref.ask(RegisterHandler(Total, name="total"))
    cluster.register(Cart, name="cart", each="key")
    add_messages(cluster, range(DRAINED))
    drain(cluster, DRAINED)
    add_results(cluster, RESULTS)
    add_messages(cluster, MESSAGES)
    for number in KEYS:
        cluster.map("settings").put(str(number), number)
        cluster.publish("events", content(number, 2000))
        cluster.actor_named("total", Total).ask(number)
        cluster.actor_named("cart", Cart, key=number).ask(Cart.put, content(number, CART_BYTES))


@dataclass
class Answers:
    """How the answers of a node differ from what `fill` has stored."""

    missing: list[str] = field(default_factory=list)
    changed: list[str] = field(default_factory=list)
    refused: list[str] = field(default_factory=list)
    stopped: list[str] = field(default_factory=list)  # the ledgers that say that they have lost rows

    def compare_ledger(self, cluster: Cluster, key: str) -> None:
        """An absent row counts as a wrong answer, even after a recovery."""
        ledger = cluster.actor_named("ledger", Ledger, key=key)
        booked = {f"request {number}": number for number in ENTRIES}
        try:
            if (
                ledger.rows(Ledger.entries).items() != [(number, entry(key, number)) for number in ENTRIES]
                or any(ledger.rows(Ledger.booked).get(f"request {number}") != number for number in ENTRIES[::11])
                or dict(ledger.rows(Ledger.booked).items(reverse=True)) != booked
            ):
                self.changed.append(f"rows of {key}")
        except UndecodablePayload as error:
            assert "damage on a disk" in str(error), error
            self.stopped.append(key)
        except CoterieError as error:
            self.refused.append(f"rows of {key}: {error}")

    def compare(self, what: str, read: Callable[[], dict], expected: dict) -> None:
        try:
            found = read()
        except CoterieError as error:
            self.refused.append(f"{what}: {error}")
            return
        self.missing += [f"{what} {key}" for key in expected if key not in found]
        self.changed += [f"{what} {key}" for key, value in found.items() if value != expected.get(key)]


def read_all(cluster: Cluster) -> Answers:
    def messages() -> dict:
        return {int.from_bytes(data[:4]): data for data in cluster.queue("backlog").peek()}

    def total() -> dict:
        cluster.ref.ask(RegisterHandler(Total, name="total"))
        return {"total": cluster.actor_named("total", Total).ask(0, timeout=30)}

    def carts() -> dict:
        found = {}
        for key in cluster.actor_keys("cart"):
            try:
                found[int(key)] = cluster.actor_named("cart", Cart, key=key).state()
            except UndecodablePayload as error:  # such a cart counts as missing
                assert "damage on a disk" in str(error), error
        return found

    def settings() -> dict:
        return {key: value for key in KEYS if (value := cluster.map("settings").get(str(key))) is not None}

    answers = Answers()
    results = {key_of(number): content(number, RESULT_BYTES) for number in RESULTS}
    with cluster:
        for key in LEDGERS:
            if not answers.refused:  # each refusal may take a timeout
                answers.compare_ledger(cluster, key)
        answers.compare("result", lambda: cluster.store("results", bytes, budget=BUDGET).get_many(results), results)
        answers.compare("message", messages, {number: content(number, MESSAGE_BYTES) for number in MESSAGES})
        answers.compare("key", settings, {key: key for key in KEYS})
        answers.compare("cart", carts, {key: content(key, CART_BYTES) for key in KEYS})
        if not answers.refused:
            answers.compare("actor", total, {"total": sum(KEYS)})
    return answers
