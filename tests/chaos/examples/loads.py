"""The users of the four programs. They repeat each request until its outcome is known, and record the replies."""

from __future__ import annotations

import contextlib
import itertools
import json
import queue
import random
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final, NamedTuple

from coterie import Cluster, Indeterminate, NoQuorum, Overloaded, Record
from examples.fleet.app import Device, Health
from examples.saga.app import Balance, Order, Payment
from examples.shop.app import Shelf
from tests.chaos.examples.books import ALL, CARD_LIMIT, EXPRESS, Books, Fault
from tests.chaos.examples.checks import Json, check_books, check_chat, check_fleet, check_saga, check_shop, check_steps
from tests.chaos.examples.flaky import read_runs
from tests.chaos.examples.hosts import PATIENCE, Hosts
from tests.support.event_source import EventSource
from tests.support.waiting import eventually
from tests.support.websocket import WebSocket

DAY: Final = 86_400.0  # seconds; a timer that never fires in the campaign


def insist[T](call: Callable[..., T], *args: object) -> T:
    """Repeat a call until its outcome is known."""

    def attempt() -> tuple[T] | None:
        with contextlib.suppress(Indeterminate, NoQuorum, Overloaded):
            return (call(*args),)
        return None

    return eventually(attempt, f"{call} answers", PATIENCE)[0]


def read_all[T](read: Callable[[str], T], keys: list[str]) -> dict[str, T]:
    with ThreadPoolExecutor(32) as pool:
        return dict(zip(keys, pool.map(lambda key: insist(read, key), keys), strict=True))


class Load:
    """Users in threads, each of which makes one visit after the other.

    Attributes:
        visits: The numbers of those that have ended.
    """

    users = 6

    def __init__(self, hosts: Hosts, client: Cluster, seed: int) -> None:
        self.hosts = hosts
        self.client = client
        self.seed = seed
        self.visits: list[int] = []
        self.stopping = threading.Event()
        self._numbers = itertools.count()
        self._pool = ThreadPoolExecutor(100)
        self._running: list[Future[None]] = []

    def start(self) -> None:
        for user in range(self.users):
            self.spawn(self._use, user)

    def spawn(self, work: Callable[[int], None], user: int) -> None:
        self._running.append(self._pool.submit(work, user))

    def _use(self, user: int) -> None:
        while not self.stopping.is_set():
            number = next(self._numbers)
            self.visit(user, number, random.Random(f"{self.seed}/{number}"))
            self.visits.append(number)

    def raise_errors(self) -> None:
        for future in self._running:
            if future.done():
                future.result()

    def begin_round(self, share: float) -> int:
        """Return the count of visits at which the round's fault begins.

        Args:
            share: The part of the campaign that is over after this round.
        """
        return len(self.visits) + 1

    def end_of_round(self) -> int:
        """Return the count of visits at which the round ends. Call it after the fault."""
        return len(self.visits) + 2 * self.users

    def stop(self) -> None:
        self.stopping.set()
        self._pool.shutdown()
        self.raise_errors()

    def visit(self, user: int, number: int, rng: random.Random) -> None:
        raise NotImplementedError

    def check(self) -> dict[str, int]:
        """Wait for the last timers, and apply the program's rules. Returns the figures."""
        raise NotImplementedError

    def records(self, topic: str) -> list[Json]:
        arrived: queue.SimpleQueue[tuple[int, bytes]] = queue.SimpleQueue()

        @self.client.on(topic, each="process", start="oldest", name=f"read-{topic}")
        def collect(data: bytes, record: Record) -> None:
            arrived.put((record.seq, data))

        end = insist(self.client.publish, topic, {}).seq
        found: dict[int, bytes] = {}  # by sequence number, since a function may get a record twice
        while end not in found:
            seq, data = arrived.get(timeout=PATIENCE)
            found[seq] = data
        return [value for data in found.values() if (value := json.loads(data))]


class Shop(Load):
    ARTICLES: Final = ("book", "pen", "ink", "lamp")

    def __init__(self, hosts: Hosts, client: Cluster, seed: int) -> None:
        super().__init__(hosts, client, seed)
        self.deliveries: list[tuple[str, int]] = []
        self.receipts: list[Json] = []
        self.outbid: list[str] = []

    def _restock(self, article: str, count: int, request_id: str) -> None:
        assert self.hosts.request("shop", "POST", f"/stock/{article}?count={count}", request_id=request_id)[0] == 204
        self.deliveries.append((article, count))

    def _put(self, customer: str, article: str, count: int) -> bool:
        return self.hosts.request("shop", "PUT", f"/carts/{customer}/{article}?count={count}")[0] == 200

    def _check_out(self, customer: str) -> bool:
        status, order = self.hosts.request("shop", "POST", f"/carts/{customer}/checkout", request_id="checkout")
        if status == 200:
            self.receipts.append(order)
        return status == 200

    def _shelf(self, article: str) -> Shelf:
        return Shelf(**self.hosts.request("shop", "GET", f"/stock/{article}")[1])

    def visit(self, user: int, number: int, rng: random.Random) -> None:
        customer = f"customer-{number}"
        first, second = rng.sample(self.ARTICLES, 2)
        self._restock(first, 3, customer)
        has_first = self._put(customer, first, rng.randint(1, 3))
        if number % 4 == 0 and has_first:
            self._lose_second_article(customer, f"rarity-{number}")
            return
        self._put(customer, second, rng.randint(1, 3))
        time.sleep(rng.uniform(0, 1.5))  # a reservation lasts one second
        if rng.random() < 0.8:
            self._check_out(customer)

    def _lose_second_article(self, customer: str, rarity: str) -> None:
        self._restock(rarity, 1, customer)
        assert self._put(customer, rarity, 1)
        rival = f"rival-of-{customer}"
        eventually(lambda: self._put(rival, rarity, 1), f"the reservation of {rarity} expires", PATIENCE)
        assert self._check_out(rival)
        assert not self._check_out(customer), f"{rarity} is sold twice"
        self.outbid.append(customer)

    def check(self) -> dict[str, int]:
        delivered: dict[str, int] = defaultdict(int)
        for article, count in self.deliveries:
            delivered[article] += count
        for article in delivered:
            eventually(lambda article=article: not self._shelf(article).reserved, f"the reservations of {article} expire", PATIENCE)
        shelves = read_all(self._shelf, list(delivered))
        check_shop(delivered, self.receipts, shelves, self.records("orders"))
        assert self.receipts and self.outbid, "the load has lacked a sale or a failed checkout"
        return {
            "delivered": sum(delivered.values()),
            "sold": sum(shelf.sold for shelf in shelves.values()),
            "available": sum(shelf.available for shelf in shelves.values()),
            "orders": len(self.receipts),
            "checkouts that lost their second article": len(self.outbid),
        }


class Chat(Load):
    """Each user has a conversation, and follows its rows and its drafts on any host."""

    def __init__(self, hosts: Hosts, client: Cluster, seed: int) -> None:
        super().__init__(hosts, client, seed)
        self.asked: dict[str, list[str]] = {str(user): [] for user in range(self.users)}
        self.shown: dict[str, list[Json]] = {key: [] for key in self.asked}  # all that each reader has got
        self.sources = {key: EventSource(f"/chats/{key}/events") for key in self.asked}
        self.drafts: set[tuple[str, str, int]] = set()  # the key, the exchange and the token
        self.steps: set[tuple[str, str]] = set()  # the function and the subject

    def start(self) -> None:
        super().start()
        for user in range(self.users):
            self.spawn(self._follow, user)

    def _follow(self, user: int) -> None:
        key = str(user)
        while not self.stopping.wait(0.1):
            with contextlib.suppress(OSError), WebSocket(self.hosts.port_of("chat"), f"/chats/{key}", timeout=10) as socket:
                while not self.stopping.is_set():
                    self._receive(key, json.loads(socket.receive()))

    def _receive(self, key: str, update: dict[str, Any]) -> None:
        if update["exchange"]["answer"]:
            self.drafts.add((key, update["exchange"]["id"], update["token"]))

    def _sees_answer(self, key: str) -> bool:
        """Resume on any host. Returns False if that connection ends before the answer."""
        for kind, exchange in self.sources[key].read(self.hosts.port_of("chat"), PATIENCE):
            assert kind == "message", f"the reader of {key} has got a {kind}"
            self.shown[key].append(exchange)
            if self._is_answered(key, [exchange]):
                return True
        return False

    def visit(self, user: int, number: int, rng: random.Random) -> None:
        key = str(user)
        pays = number % 3 == 0
        question = f"Pay 5 to shop{number}" if pays else f"Is <b>{number}</b> prime?"
        self.steps.update([("plan", question), ("pay", f"shop{number}") if pays else ("search", question), ("generate", question)])
        assert self.hosts.request("chat", "POST", f"/chats/{key}", {"question": question}, request_id=str(number))[0] == 202
        self.asked[key].append(question)
        eventually(lambda: self._sees_answer(key), f"{key} sees its answer", PATIENCE)
        if pays:
            decision = {"exchange_id": self.shown[key][-1]["id"], "approved": True}
            for _ in range(2):  # a double click
                assert self.hosts.request("chat", "POST", f"/chats/{key}/decision", decision)[0] == 202
            self.asked[key].append(f"Approved. Paid 5 € to shop{number}.")
            eventually(lambda: self._sees_answer(key), f"{key} sees its payment", PATIENCE)

    def _is_answered(self, key: str, history: list[Json]) -> bool:
        return any(exchange["question"] == self.asked[key][-1] for exchange in history)

    def _history(self, key: str) -> list[Json]:
        return list(self.hosts.request("chat", "GET", f"/chats/{key}")[1])

    def check(self) -> dict[str, int]:
        eventually(lambda: all(self._is_answered(key, self._history(key)) for key in self.asked), "all answers end", PATIENCE)
        histories = read_all(self._history, list(self.asked))
        check_chat(self.asked, self.shown, histories)
        streamed = {(key, exchange) for key, exchange, _ in self.drafts}
        assert streamed, "no word has reached a WebSocket"
        return {
            "conversations": len(self.asked),
            "exchanges": sum(map(len, self.asked.values())),
            "answers that a reader saw begin again": len(self.drafts) - len(streamed),
            **check_steps(self.steps, read_runs(self.hosts.directory, "chat"), self.hosts.kills),
        }


class Fleet(Load):
    """Each device promises its second report within `PERIOD`. Every tenth one stays silent, and the others then promise a day."""

    PERIOD: Final = 20.0
    users = 48

    def __init__(self, hosts: Hosts, client: Cluster, seed: int, devices: int) -> None:
        super().__init__(hosts, client, seed)
        self.devices = devices
        self.allowed = 0
        self.silent: set[str] = set()
        self.late: set[str] = set()  # on a very slow machine, the second report may really miss its time

    def begin_round(self, share: float) -> int:
        before = self.allowed
        self.allowed = round(self.devices * share)
        return before + (self.allowed - before) // 4

    def end_of_round(self) -> int:
        return self.allowed

    def _report(self, number: int, battery: int, next_within: float) -> None:
        device = self.client.actor_named("device", Device, key=number).using(message_id=str(battery), timeout=60)
        insist(device.tell, Device.report, battery, next_within)

    def visit(self, user: int, number: int, rng: random.Random) -> None:
        while number >= self.allowed:
            if self.stopping.wait(0.2):
                return
        began = time.monotonic()
        self._report(number, 90, self.PERIOD)
        if number % 10 == 0:
            self.silent.add(str(number))
            return
        self._report(number, 80, DAY)
        if time.monotonic() - began >= self.PERIOD:
            self.late.add(str(number))

    def _health(self, key: str) -> Health:
        return self.client.actor_named("device", Device, key=key).state()

    def check(self) -> dict[str, int]:
        waiting = [str(number) for number in range(self.devices)]

        def have_settled() -> bool:
            states = read_all(self._health, waiting)
            waiting[:] = [key for key, health in states.items() if health != (Health(90, True) if key in self.silent else Health(80))]
            return not waiting

        eventually(have_settled, "all reports are handled, and all silent devices are known", PATIENCE, longest_pause=2.0)
        # Any timer that a second report has failed to replace is due before this one.
        self._report(self.devices, 90, self.PERIOD)
        eventually(lambda: insist(self._health, str(self.devices)).silent, "the last timer fires", PATIENCE)
        alarms = [alarm for alarm in self.records("alarms") if alarm["device"] != str(self.devices)]
        check_fleet(self.silent, self.late, alarms)
        return {"devices": self.devices, "silent": len(self.silent), "alarms": len(alarms), "reports that may be late": len(self.late)}


class Plan(NamedTuple):
    """The faults of one order. That of the courier lasts until the order is revoked."""

    statuses: set[str]  # in which it may end
    bank: Fault | None = None
    courier: Fault | None = None
    article: str = "book"
    patience: float = DAY
    cancels: bool = False


PLANS: Final = {
    "plain": Plan({"shipped"}),
    "declined": Plan({"declined"}),
    "patient": Plan({"shipped"}, bank="down"),
    "bank-down": Plan({"shipped", "refunded"}, bank="down", patience=2.0),
    "charge-lost": Plan({"shipped", "refunded"}, bank="lost", patience=2.0),
    "courier-down": Plan({"refunded"}, courier="down", patience=3.0),
    "ship-lost": Plan({"refunded"}, courier="lost", patience=3.0),
    "express-lost": Plan({"shipped", "refunded"}, courier="lost", article=EXPRESS, patience=3.0),
    "cancel-racing": Plan({"shipped", "refunded"}, cancels=True),
    "cancel-charge": Plan({"refunded"}, bank="lost", courier="down", cancels=True),
    "cancel-ship": Plan({"refunded"}, courier="lost", cancels=True),
    "cancel-express": Plan({"shipped", "refunded"}, courier="lost", article=EXPRESS, cancels=True),
    "cancel-refund": Plan({"refunded"}, courier="down", patience=0.3, cancels=True),
}


class Saga(Load):
    """The orders follow `PLANS` in turn. All refunds fail while a host is killed or deployed, so each such fault hits half-done ones."""

    def __init__(self, hosts: Hosts, client: Cluster, seed: int) -> None:
        super().__init__(hosts, client, seed)
        self.books = Books(hosts.directory / "books")
        self.placed: dict[str, int] = {}
        self.allowed: dict[str, set[str]] = {}
        self.cancels: dict[str, str] = {}  # their answers
        self._refund_faults = itertools.cycle(("lost", "down"))

    def begin_round(self, share: float) -> int:
        self.books.fail(ALL, "refund", next(self._refund_faults))
        return len(self.visits) + 2 * len(PLANS)

    def end_of_round(self) -> int:
        self.books.mend(ALL, "refund")
        return len(self.visits) + 2 * len(PLANS)

    def visit(self, user: int, number: int, rng: random.Random) -> None:
        name, plan = list(PLANS.items())[number % len(PLANS)]
        key = f"{number}-{name}"
        self.placed[key] = rng.randint(1, 10_000) + (CARD_LIMIT if name == "declined" else 0)
        self.allowed[key] = plan.statuses
        if plan.bank:
            self.books.fail(key, "charge", plan.bank, seconds=rng.uniform(0, 5))
        if plan.courier:
            self.books.fail(key, "ship", plan.courier)
        order = self.client.actor_named("order", Order, key=key).using(message_id="place")
        insist(order.tell, Order.place, plan.article, self.placed[key], plan.patience)
        if plan.cancels:
            time.sleep(rng.choice((0, 0.05, 1.5)) * rng.random())
            self.cancels[key] = insist(order.cancel)
            assert self.cancels[key] != "unknown", f"cancel has not found the order {key}"
            if self.cancels[key] == "removed":
                self.allowed[key] = {"new"}
        time.sleep(rng.uniform(0.5, 1.0))

    def check(self) -> dict[str, int]:
        def have_ended() -> bool:
            return [each.waiting for each in insist(self.client.status).actors if each.name in ("order", "payment")] == [0, 0]

        eventually(have_ended, "all orders end", PATIENCE)
        keys = list(self.placed)
        statuses = read_all(lambda key: self.client.actor_named("order", Order, key=key).state().status, keys)
        accounts = {key: self.books.account(key) for key in keys}
        check_books(self.placed, statuses, accounts)
        check_saga(self.allowed, statuses, self.records("outcomes"))
        balances = read_all(lambda key: self.client.actor_named("payment", Payment, key=key).state(), keys)
        assert balances == {key: Balance(each.charged, each.refunded) for key, each in accounts.items()}, "the bank has other balances"

        runs = read_runs(self.hosts.directory, "saga")
        revoked = {key for key in keys if self.books.count(key, "revoke")}
        abandoned = {("ship", run.subject) for run in runs if run.function == "ship" and run.subject in revoked}
        steps = {(each.action, key) for key in keys for each in self.books.requests(key)} | abandoned
        return {
            "orders": len(keys),
            "paid and shipped": sum(each.is_shipped for each in accounts.values()),
            "refunded": sum(each.refunded > 0 for each in accounts.values()),
            "never charged": sum(each.charged == 0 for each in accounts.values()),
            "given up": sum(self.cancels.get(key) != "requested" for key in revoked),
            "revoked too late": sum(accounts[key].is_shipped for key in revoked),
            **Counter(f"cancel {answer}" for answer in self.cancels.values()),
            **check_steps(steps, runs, self.hosts.kills, abandoned),
        }
