"""The public interface equals its snapshot, and type checkers find the common mistakes of programs."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tools import generate_configuration, public_surface


def test_the_snapshot_has_the_public_interface() -> None:
    stored, present = set(public_surface.LIST.read_text().splitlines()), public_surface.surface()
    assert {line.split()[0] for line in stored} == {"python", "setting", "command", "variable", "route", "json", "grpc", "metric"}
    changes = {"removed": sorted(stored - present), "added": sorted(present - stored)}
    assert changes == {"removed": [], "added": []}, "run `make reference`, and give each removal an upgrade step in the changelog"


def test_type_checkers_know_every_setting() -> None:
    assert generate_configuration.KEYWORDS.read_text() == generate_configuration.keywords(), "run `make reference`"


PROGRAM = """
from pathlib import Path

from coterie import AsyncCluster, AsyncClusterActor, Cluster, Config, Publish, Published, Status, Subscribe
from coterie.testing import LocalActors, LocalCluster

cluster = Cluster(node_id="n1", data_dir=Path("x"), request_timeout="5s", on_leader_change=lambda leader: leader.term)
Cluster(node_id="n1", datadir="x")  # wrong
AsyncCluster(node_id="n1", datadir="x")  # wrong
LocalCluster(3, datadir="x")  # wrong
Config(node_id="n1", datadir="x")  # wrong

class Cart(AsyncClusterActor[int]): ...

LocalActors(cluster).register(Cart, name="cart")
LocalActors().register(int, name="cart")  # wrong
LocalActors().register(Cart, name="cart", strict=True)
LocalActors().deploy(Cart, name="cart", strict=False)
LocalActors().deploy(int, name="cart")  # wrong
LocalActors(AsyncCluster.from_env())
LocalActors("cluster")  # wrong

names = cluster.map("names", str)
names.get("k").upper()  # wrong
names.get("k", None).upper()  # wrong
names.get("k", "").upper()
names.view.get("k").upper()  # wrong
names.view.get("k", "").upper()
cluster.map("untyped").get("k").upper()  # wrong

number: int = cluster.ref.ask(Publish("t", b"")).seq
cluster.ref.ask(Status(), block=False).get().answered_by.upper()
cluster.ref.ask(Subscribe()).close()
cluster.ref.ask("status")  # wrong
cluster.ref.tell(Published("t", 1, 1))  # wrong
cluster.ref.ask(Publish("t", b"")).answered_by  # wrong
cluster.ref.ask(Status(), block=False).get().seq  # wrong


async def main(cluster: AsyncCluster) -> None:
    (await cluster.map("names", str).get("k")).upper()  # wrong
    (await cluster.map("names", str).get("k", "")).upper()
    cluster.ref.ask("status", block=False)  # wrong
"""
WRONG = {number for number, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")}


def check(tool: str, directory: Path, *flags: str, text: str = PROGRAM) -> str:
    (program := directory / "program.py").write_text(text)
    command = [sys.executable, "-m", tool, *flags, str(program)]
    return subprocess.run(command, cwd=public_surface.ROOT, capture_output=True, text=True, timeout=200, check=False).stdout


@pytest.mark.long
def test_mypy_finds_wrong_settings_keys_and_messages(tmp_path: Path) -> None:
    report = check("mypy", tmp_path, "--follow-imports=silent")
    assert set(map(int, re.findall(r"program\.py:(\d+): error", report))) == WRONG, report


@pytest.mark.long
def test_pyright_finds_wrong_settings_keys_and_messages(tmp_path: Path) -> None:
    if shutil.which("node") is None:
        pytest.skip("pyright needs Node.js")
    report = json.loads(check("pyright", tmp_path, "--outputjson", "--pythonpath", sys.executable))
    assert {found["range"]["start"]["line"] + 1 for found in report["generalDiagnostics"] if found["severity"] == "error"} == WRONG, report


ACTORS = """
from dataclasses import dataclass
from typing import assert_type

import pykka

from coterie import ClusterStatus, ClusterSupervisor, Config, Publish, Published, RegisterHandler, Status, SupervisorRef

@dataclass
class Order:
    number: int

class Billing(pykka.ThreadingActor):
    def on_receive(self, message: Order) -> None: ...

node = ClusterSupervisor.start(Config.from_env())
node.ask(RegisterHandler(Billing.start(), name="billing", topics="orders.*", type=Order, each="cluster"))
assert_type(node.ask(Publish("orders.created", Order(42), acks="all")), Published)
print(node.ask(Status()).leader_id)

assert_type(node.ask(Status(), block=False).get(), ClusterStatus)
exported: SupervisorRef = node
plain: pykka.ActorRef[ClusterSupervisor] = node
"""


@pytest.mark.long
def test_a_program_with_actors_passes_strict_mypy(tmp_path: Path) -> None:
    report = check("mypy", tmp_path, "--strict", "--follow-imports=silent", text=ACTORS)
    assert report.startswith("Success"), report


@pytest.mark.long
def test_strict_mypy_accepts_the_first_program_and_rejects_a_message_of_another_class(tmp_path: Path) -> None:
    program = re.findall(r"```python\n(.*?)```", (public_surface.ROOT / "README.md").read_text(), re.S)[0]
    wrong = [
        'node.actor_named("billing", Billing).tell(Status())',
        'node.actor_named("billing", Billing).ask(Status())',
        'node.actor_named("billing", Billing).ask(Order(1)).upper()',
        'Billing().node.actor_named("billing", Billing).tell(Status())',
    ]
    report = check("mypy", tmp_path, "--strict", "--follow-imports=silent", text=program + "\n".join(wrong))
    assert {int(line) - program.count("\n") for line in re.findall(r"program\.py:(\d+): error", report)} == {1, 2, 3, 4}, report


@pytest.mark.long
def test_strict_mypy_accepts_the_cart_and_rejects_wrong_keys_and_timers(tmp_path: Path) -> None:
    program = re.findall(r"```python\n(.*?)```", (public_surface.ROOT / "docs/guide/keys.md").read_text(), re.S)[0]
    wrong = [
        'cluster.actor_named("cart", Cart, key=1.5)',
        'cluster.actor_named("cart", Cart, key="ada").ask(Cart.add, 7)',
        'Cart().timers.set("idle", Cart.abandon, at="noon")',
        "Cart().key + 1",
        'sum(cluster.actor_keys("cart"))',
    ]
    report = check("mypy", tmp_path, "--strict", "--follow-imports=silent", text=program + "\n".join(wrong))
    assert {int(line) - program.count("\n") for line in re.findall(r"program\.py:(\d+): error", report)} == {1, 2, 3, 4, 5}, report


METHODS = """
from collections import Counter
from typing import Any, Never, assert_type

from coterie import ActorAddress, AsyncActorAddress, AsyncCluster, AsyncClusterActor, Cluster, ClusterActor, HandlerFailed
from coterie.testing import LocalActor, LocalActors

cluster = Cluster.from_env()

class SoldOut(HandlerFailed): ...

@cluster.task
def pack(sku: str, count: int) -> None: ...

@cluster.actor(name="stock")
class Stock(AsyncClusterActor[Counter[str]]):
    async def on_start(self) -> None: ...

    async def restock(self, sku: str, count: int) -> None:
        self.state[sku] += count

    async def reserve(self, sku: str, count: int = 1) -> int:
        self.timers.set("refill", self.timers.call(Stock.restock, sku, count=count), after="1h")
        self.timers.set("refill", self.timers.call(Stock.restock, sku, "five"), after="1h")  # wrong
        self.timers.set("refill", self.timers.call(Stock.restock, sku), cron="0 9 * * *")  # wrong
        self.node.enqueue(pack, sku, count)
        self.node.enqueue(pack.using(delay=1), count, sku)  # wrong
        self.node.actor_named("stock", Stock).tell(Stock.restock, sku)  # wrong
        return self.state[sku]

    def size(self) -> int:
        return len(self.state)

    def number(self) -> int:
        print(self.record.sequence)  # wrong
        return self.record.seq

class Echo(AsyncClusterActor[None]):
    async def on_receive(self, message: str) -> bytes:
        return message.encode()

class Old(ClusterActor[int]):
    def on_receive(self, message: int) -> str:
        return ""

stock = cluster.actor_named("stock", Stock)
stock.using(timeout=30, message_id="delivery-7").tell(Stock.restock, "book", 5)
assert_type(stock.ask(Stock.reserve, "book", count=2), int)
assert_type(stock.ask(Stock.size), int)
assert_type(stock.state()["book"], int)
assert_type(cluster.actor_named("echo", Echo).ask("text"), bytes)
assert_type(LocalActor(Stock).ask(Stock.reserve, "book"), int)
old: ActorAddress[int, str] = cluster.actor_named("old", Old)
assert_type(cluster.actor_named("old", Old).state(), int)
stock.tell(5)  # wrong
cluster.actor_named("old", Old).ask("text")  # wrong

def annotated(mine: ActorAddress[Stock], echo: ActorAddress[Echo], plain: ActorAddress[Old], full: ActorAddress[int, str, int]) -> None:
    assert_type(mine.using(timeout=1).ask(Stock.reserve, "book"), int)
    assert_type(mine.state(), Counter[str])
    assert_type(next(mine.watch()), Counter[str])
    assert_type(echo.ask("text"), bytes)
    assert_type(plain.ask(1), str)
    assert_type(full.state(), int)
    plain.tell(1)
    plain.tell("text")  # wrong
    full.ask("text")  # wrong
    mine.reserve("book")  # wrong

annotated(stock, cluster.actor_named("echo", Echo), cluster.actor_named("old", Old), cluster.actor_named("old", Old))
mixed_up: ActorAddress[Old] = stock  # wrong

def stock_in(other: AsyncCluster) -> AsyncActorAddress[Stock]:
    return other.actor_named("stock", Stock)

stock.ask(Stock.reserve, 5)  # wrong
stock.ask(Stock.reserve)  # wrong
stock.ask(Stock.reserve, "book").upper()  # wrong
stock.tell(Stock.restock, "book", "five")  # wrong

async def call(other: AsyncCluster) -> None:
    assert_type(await other.actor_named("stock", Stock).ask(Stock.reserve, "book"), int)
    assert_type(await other.actor_named("stock", Stock).state(), Counter[str])
    assert_type(await stock_in(other).state(), Counter[str])
    assert_type(await stock_in(other).ask(Stock.reserve, "book"), int)
    await other.actor_named("stock", Stock).ask(Twin.pay, 1)  # wrong
    await other.actor_named("stock", Stock).tell(Twin.pay, 1)  # wrong
    await stock_in(other).ask(Twin.pay, 1)  # wrong
    await stock_in(other).tell(Twin.pay, 1)  # wrong

class Twin(ClusterActor[Counter[str]]):
    def pay(self, cents: int) -> bool:
        assert_type(self.node.actor_named("stock", Stock).ask(Stock.reserve, "book"), int)
        self.node.actor_named("stock", Stock).ask(Twin.pay, 1)  # wrong
        self.node.actor_named("stock", Stock).tell(Twin.pay, 1)  # wrong
        return True

class Outlet(Stock):
    async def clear(self) -> None:
        assert_type(await self.node.actor_named("outlet", Outlet).ask(Stock.reserve, "book"), int)
        await self.node.actor_named("stock", Stock).ask(Outlet.clear)  # wrong

class Mixed(ClusterActor[int]):
    def on_receive(self, message: int) -> str:
        return ""

    def reset(self) -> bool:
        return True

def methods_of_others(mine: ActorAddress[Stock], full: ActorAddress[int, str, int], actors: LocalActors) -> None:
    stock.ask(Twin.pay, 1)  # wrong
    stock.tell(Twin.pay, 1)  # wrong
    stock.submit(Twin.pay, 1)  # wrong
    mine.ask(Twin.pay, 1)  # wrong
    mine.tell(Twin.pay, 1)  # wrong
    mine.submit(Twin.pay, 1)  # wrong
    actors.actor_named("stock", Stock).ask(Twin.pay, 1)  # wrong
    cluster.actor_named("mixed", Mixed).ask(Twin.pay, 1)  # wrong
    assert_type(mine.submit(Stock.reserve, "book").get(), int)
    assert_type(cluster.actor_named("mixed", Mixed).ask(Mixed.reset), bool)
    assert_type(cluster.actor_named("outlet", Outlet).ask(Stock.size), int)
    assert_type(full.ask(Mixed.reset), bool)
    methods_of_others(cluster.actor_named("outlet", Outlet), cluster.actor_named("mixed", Mixed), actors)

def without_a_class(bare: ActorAddress[Any], loose: ActorAddress[Any, Any, int], mute: ActorAddress[Never, object, int]) -> None:
    assert_type(cluster.actor_named("twin").ask(Twin.pay, 1), bool)
    assert_type(bare.ask(Twin.pay, 1), bool)
    assert_type(loose.ask(Twin.pay, 1), bool)
    assert_type(mute.ask(Twin.pay, 1), bool)
    assert_type(mute.state(), int)
    assert_type(loose.state(), int)
    assert_type(loose.ask(Stock.reserve, "book"), int)
    assert_type(cluster.actor_named("stock").ask(Stock.reserve, "book"), int)
"""
WRONG_CALLS = {number for number, line in enumerate(METHODS.split("\n"), 1) if line.endswith("# wrong")}


@pytest.mark.long
def test_strict_mypy_checks_the_calls_of_methods(tmp_path: Path) -> None:
    report = check("mypy", tmp_path, "--strict", "--follow-imports=silent", text=METHODS)
    assert set(map(int, re.findall(r"program\.py:(\d+): error", report))) == WRONG_CALLS, report


@pytest.mark.long
def test_pyright_checks_the_calls_of_methods(tmp_path: Path) -> None:
    if shutil.which("node") is None:
        pytest.skip("pyright needs Node.js")
    report = json.loads(check("pyright", tmp_path, "--outputjson", "--pythonpath", sys.executable, text=METHODS))
    errors = {found["range"]["start"]["line"] + 1 for found in report["generalDiagnostics"] if found["severity"] == "error"}
    assert errors == WRONG_CALLS, report


STEPS = """
from dataclasses import dataclass
from enum import Enum
from typing import assert_type

from coterie import AsyncClusterActor, Cluster, ClusterActor

cluster = Cluster.from_env()

class Status(Enum):
    NEW = "new"
    PAID = "paid"

@dataclass
class Charge:
    id: str

class Bank:
    async def charge(self, cents: int, *, idempotency_key: str) -> Charge:
        return Charge(idempotency_key)

bank = Bank()

def send_receipt(order: str, charge: str) -> bool:
    return True

@cluster.actor(name="order", each="key", strict=True)
class Order(AsyncClusterActor[Status]):
    async def place(self, cents: int) -> str:
        payment = self.node.uuid("payment")
        charge = await self.node.step("charge", bank.charge, cents, idempotency_key=str(payment))
        await self.node.step("mail", send_receipt, self.key, charge.id)
        self.state = Status.PAID
        return charge.id

class Async(AsyncClusterActor[int]):
    async def run(self) -> None:
        assert_type(await self.node.step("a", bank.charge, 1, idempotency_key="k"), Charge)
        assert_type(await self.node.step("b", send_receipt, "o", "c"), bool)
        assert_type(await self.node.step_as(list[int], "c", send_receipt, "o", "c"), list[int])
        await self.node.step("d", bank.charge, "1", idempotency_key="k")  # wrong
        await self.node.step("e", bank.charge, 1, idempotency_key=self.node.uuid("k"))  # wrong
        await self.node.step("f", bank.charge, 1)  # wrong
        await self.node.step("g", send_receipt, "o", 1)  # wrong
        await self.node.step_as(int, "h", send_receipt, "o", 1)  # wrong
        assert_type(await self.node.using(attempts=3).step("i", send_receipt, "o", "c"), bool)
        assert_type(self.node.patched("fraud check"), bool)
        await self.node.patched("fraud check")  # wrong

class Plain(ClusterActor[int]):
    def run(self) -> None:
        assert_type(self.node.step("a", send_receipt, "o", charge="c"), bool)
        assert_type(self.node.step_as(int, "b", send_receipt, "o", "c"), int)
        self.node.step("c", send_receipt, "o", 1)  # wrong
        self.node.step("d", send_receipt, "o")  # wrong
        self.node.step("e", send_receipt("o", "c"))  # wrong
        self.node.step_as(int, "f", send_receipt, "o", 1)  # wrong
        assert_type(self.node.using(attempts=3, give_up_after="1h").step("g", send_receipt, "o", "c"), bool)
        assert_type(self.node.patched("fraud check", retired=True), bool)
        self.node.using(attempts="3")  # wrong
        self.node.patched("fraud check", True)  # wrong

cluster.actor(name="plain", strict="yes")  # wrong
"""
WRONG_STEPS = {number for number, line in enumerate(STEPS.splitlines(), 1) if line.endswith("# wrong")}


@pytest.mark.long
def test_strict_mypy_checks_the_arguments_of_steps(tmp_path: Path) -> None:
    report = check("mypy", tmp_path, "--strict", "--follow-imports=silent", text=STEPS)
    assert set(map(int, re.findall(r"program\.py:(\d+): error", report))) == WRONG_STEPS, report


@pytest.mark.long
def test_pyright_checks_the_arguments_of_steps(tmp_path: Path) -> None:
    if shutil.which("node") is None:
        pytest.skip("pyright needs Node.js")
    report = json.loads(check("pyright", tmp_path, "--outputjson", "--pythonpath", sys.executable, text=STEPS))
    errors = {found["range"]["start"]["line"] + 1 for found in report["generalDiagnostics"] if found["severity"] == "error"}
    assert errors == WRONG_STEPS, report


WAITS = """
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Literal, assert_type

from coterie import AsyncCluster, AsyncClusterActor, CallWait, CancelOutcome, Cluster, ClusterActor, SignalOutcome
from coterie.testing import LocalActor, LocalActors

@dataclass
class Decision:
    approved: bool

class Plain(ClusterActor[int]):
    def run(self, limit: float | None) -> None:
        assert_type(self.node.sleep("a", timedelta(days=1)), None)
        assert_type(self.node.wait_for("b", bool, timeout="3d"), bool | None)
        assert_type(self.node.wait_for("c", Decision, timeout=None), Decision)
        assert_type(self.node.wait_for("d", list[Decision], timeout=limit), list[Decision] | None)
        self.node.wait_for("e", Decision | int, timeout=None)
        self.node.wait_for("f", Literal["yes", "no"], timeout="3d")
        print(self.node.wait_for("g", Decision, timeout="3d").approved)  # wrong
        self.node.wait_for("h", bool)  # wrong
        self.node.sleep("1h")  # wrong
        assert_type(self.node.actor_named("plain", Plain, key=1).signal("b", True, message_id="run"), SignalOutcome)
        assert_type(self.node.actor_named("plain", Plain, key=1).cancel(message_id="run"), CancelOutcome)

class Async(AsyncClusterActor[int]):
    async def run(self) -> None:
        assert_type(await self.node.sleep("a", "1h"), None)
        assert_type(await self.node.wait_for("b", bool, timeout="3d"), bool | None)
        assert_type(await self.node.wait_for("c", Decision, timeout=None), Decision)
        self.node.sleep("d", "1h")  # wrong
        assert_type(await self.node.actor_named("plain", Plain, key=1).signal("b", True, message_id="run"), SignalOutcome)

async def outside(cluster: Cluster, other: AsyncCluster, actors: LocalActors, alone: LocalActor[Any]) -> None:
    order = cluster.actor_named("plain", Plain, key=1)
    assert_type(order.signal("c", Decision(True), message_id="run"), SignalOutcome)
    assert_type(order.waiting_for()[0].until, datetime | None)
    order.signal("b", message_id="run")  # wrong
    assert_type(await other.actor_named("plain", Plain, key=1).signal("b", True, message_id="run"), SignalOutcome)
    assert_type(actors.actor_named("plain", Plain, key=1).signal("b", True, message_id="run"), SignalOutcome)
    assert_type(alone.signal("b", True), SignalOutcome)
    assert_type(alone.waiting_for(), list[CallWait])
"""
WRONG_WAITS = {number for number, line in enumerate(WAITS.splitlines(), 1) if line.endswith("# wrong")}


@pytest.mark.long
def test_strict_mypy_infers_the_types_of_signals(tmp_path: Path) -> None:
    report = check("mypy", tmp_path, "--strict", "--follow-imports=silent", text=WAITS)
    assert set(map(int, re.findall(r"program\.py:(\d+): error", report))) == WRONG_WAITS, report


@pytest.mark.long
def test_pyright_infers_the_types_of_signals(tmp_path: Path) -> None:
    if shutil.which("node") is None:
        pytest.skip("pyright needs Node.js")
    report = json.loads(check("pyright", tmp_path, "--outputjson", "--pythonpath", sys.executable, text=WAITS))
    errors = {found["range"]["start"]["line"] + 1 for found in report["generalDiagnostics"] if found["severity"] == "error"}
    assert errors == WRONG_WAITS, report


ROWS = """
from typing import assert_type

from coterie import AsyncCluster, AsyncClusterActor, Cluster, ClusterActor, Rows
from coterie.testing import LocalActor

class Account(ClusterActor[int]):
    entries = Rows[int, float]()
    booked = Rows[str, int]()

    def book(self) -> None:
        assert_type(self.entries.append(1.5), int)
        assert_type(self.booked.get("a"), int | None)
        assert_type(self.entries.items(after=1, limit=2), list[tuple[int, float]])
        self.booked.append(1)  # wrong
        self.booked.put(1, 1)  # wrong
        self.entries.append("a")  # wrong

class Chat(AsyncClusterActor[str]):
    lines = Rows[int, str]()

    async def say(self) -> str | None:
        assert_type(await self.lines.get(self.lines.append("a")), str | None)
        return self.lines.get(1)  # wrong

def read(cluster: Cluster) -> None:
    ada = cluster.actor_named("account", Account, key="ada")
    assert_type(ada.rows(Account.booked).items(), list[tuple[str, int]])
    assert_type(next(ada.rows(Account.entries).follow()).value, float)
    assert_type(next(ada.watch()), int)
    assert_type(LocalActor(Account, key="a", rows={Account.entries: {1: 1.5}}).rows(Account.entries).get(1), float | None)
    ada.rows(Account.booked).get(1)  # wrong

async def aread(cluster: AsyncCluster) -> None:
    chat = cluster.actor_named("chat", Chat, key="a")
    assert_type(await chat.rows(Chat.lines).get(1), str | None)
    assert_type(await anext(chat.watch()), str)
    async for row in chat.rows(Chat.lines).follow(after=1):
        assert_type(row.value, str)
"""
WRONG_ROWS = {number for number, line in enumerate(ROWS.splitlines(), 1) if line.endswith("# wrong")}


@pytest.mark.long
def test_strict_mypy_infers_the_types_of_rows(tmp_path: Path) -> None:
    report = check("mypy", tmp_path, "--strict", "--follow-imports=silent", text=ROWS)
    assert set(map(int, re.findall(r"program\.py:(\d+): error", report))) == WRONG_ROWS, report


@pytest.mark.long
def test_pyright_infers_the_types_of_rows(tmp_path: Path) -> None:
    if shutil.which("node") is None:
        pytest.skip("pyright needs Node.js")
    report = json.loads(check("pyright", tmp_path, "--outputjson", "--pythonpath", sys.executable, text=ROWS))
    errors = {found["range"]["start"]["line"] + 1 for found in report["generalDiagnostics"] if found["severity"] == "error"}
    assert errors == WRONG_ROWS, report
