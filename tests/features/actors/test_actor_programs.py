"""Whole programs with a `ClusterActor`: restarts, backups, traces and signals."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from coterie import Cluster
from tests.support.ports import free_address
from tests.support.processes import spans
from tests.support.processes.commands import clusterctl
from tests.support.processes.scripts import ROOT, run_script
from tests.support.waiting import eventually

PROGRAM = """
import os, signal, sys, time
from coterie import ClusterActor, ClusterSupervisor, Config, Publish, RegisterHandler

class Sum(ClusterActor[list[int]]):
    def on_receive(self, message: int | None) -> list[int]:
        if message == -1:
            os._exit(9)
        if message is not None:
            self.state.append(message)
            if self.record.topic == "coterie.actor/first":
                self.node.actor_named("second").tell(message)
            if self.record.topic == "coterie.actor/second":
                self.node.tell(Publish("numbers", message))
        return self.state

    def on_stop(self):
        print("stopped", flush=True)

ANY = "127.0.0.1:0"
node = ClusterSupervisor.start(
    Config(node_id="n1", bootstrap=True, data_dir=sys.argv[1], raft_addr=sys.argv[2], mem_bind=ANY, mgmt_addr=ANY, request_timeout=30)
)
total = node.actor_named("sum", Sum)
"""
REGISTER = "node.ask(RegisterHandler(Sum, name='sum', topics='numbers'))\n"


def run(directory, address, lines):
    done = run_script(PROGRAM + lines + "\nnode.stop()", str(directory), address)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_a_backup_has_the_state_the_mailbox_and_the_positions(tmp_path):
    address = free_address()
    assert run(tmp_path / "a", address, REGISTER + "node.ask(Publish('numbers', 1)); print(total.ask(2))") == ["[1, 2]", "stopped"]
    run(tmp_path / "a", address, "total.tell(3); node.ask(Publish('numbers', 4)); total.tell(5)")
    backup = str(tmp_path / "backup")
    restore = ("restore", backup, str(tmp_path / "b"), "--id", "n1", "--raft-addr", address)
    for command in (("check", str(tmp_path / "a")), ("backup", str(tmp_path / "a"), backup), restore):
        done = clusterctl(*command)
        assert done.returncode == 0, done.stderr
    lines = "node.ask(Publish('numbers', 6))\n" + REGISTER + "print(total.ask(7))"
    assert run(tmp_path / "b", address, lines) == ["[1, 2, 3, 4, 5, 6, 7]", "stopped"]


PAYMENTS = """
class Payments(ClusterActor[list[int]]):
    def pay(self) -> int:
        self.state.append(self.record.seq)
        self.timers.set("receipt", Payments.pay, after="1h")
        return self.record.seq

node.ask(RegisterHandler(Payments, name="till"))
node.ask(RegisterHandler(Payments, name="card", each="key"))
for name, key in (("till", None), ("card", "ada"), ("card", "bob")):
    address = node.actor_named(name, Payments, key=key)
    print(name, address.ask(Payments.pay), len(address.state()))
"""


@pytest.mark.long
def test_a_backup_has_the_keys_and_no_record_repeats_after_a_restore_or_a_deletion(tmp_path):
    address = free_address()
    first, second, backup = (str(tmp_path / name) for name in ("first", "second", "backup"))
    records = []

    def pay(directory, *commands):
        """Return how many payments each actor has."""
        for command in commands:
            done = clusterctl(*command)
            assert done.returncode == 0, done.stderr
        answers = [line.split() for line in run(directory, address, PAYMENTS)]
        records.extend((name, seq) for name, seq, _ in answers)
        return [int(count) for *_, count in answers]

    assert pay(first) == [1, 1, 1]
    assert pay(first, ("check", first), ("backup", first, backup)) == [2, 2, 2]
    assert pay(second, ("restore", backup, second, "--id", "n1", "--raft-addr", address)) == [2, 2, 2]
    assert pay(second, *(("actors", "delete", name, "--data", second) for name in ("till", "card"))) == [1, 1, 1]
    assert len(set(records)) == 12, records


def test_without_strict_a_message_that_kills_its_process_becomes_a_dead_letter(tmp_path):
    address = free_address()
    addresses = {"raft_addr": address, "mem_bind": "127.0.0.1:0", "mgmt_addr": "127.0.0.1:0"}
    with Cluster(node_id="n1", bootstrap=True, data_dir=tmp_path, request_timeout=30, **addresses) as cluster:
        register = REGISTER.replace("name=", "strict=False, name=")
        run(tmp_path, address, register + "total.ask(1)")
        for number in (2, -1, 3):
            cluster.actor_named("sum").tell(number)
        runs = (run_script(PROGRAM + register + "print(total.ask(None)); node.stop()", str(tmp_path), address) for _ in range(9))
        assert next(done for done in runs if done.returncode != 9).stdout == "[1, 2, 3]\nstopped\n"
        (letter,) = eventually(lambda: cluster.dead_letters().letters)
        assert (letter.data, letter.attempts) == (b"-1", 5) and "the process ended" in letter.reason


def test_a_trace_follows_a_message_through_mailboxes_and_topics(tmp_path):
    lines = f"""
from tests.support.processes import spans
from coterie.actors.tracing import TRACING
os.environ[spans.VARIABLE] = {str(tmp_path)!r}
tracer = spans.trace_to_files("n1")
for name in ("first", "second"):
    node.ask(RegisterHandler(Sum, name=name))
with tracer.start_as_current_span("request"):
    node.actor_named("first").ask(1)
node.actor_named("second").ask(None)
total.ask(None)
TRACING.finished.drain(30)
"""
    run(tmp_path / "a", free_address(), REGISTER + lines)
    (span,) = spans.read(tmp_path, "app")
    for name in ("first", "second", "sum"):
        (span,) = [each for each in spans.read(tmp_path) if (each["name"], each["parent"]) == (f"actor {name}", span["id"])]


def test_a_trace_has_a_span_for_each_step(tmp_path):
    lines = f"""
import asyncio
from tests.support.processes import spans
from coterie import AsyncClusterActor
from coterie.actors.tracing import TRACING

def request(name: str) -> None:
    tracer.start_span(name).end()

class Mailer(AsyncClusterActor[None]):
    async def send(self) -> None:
        await asyncio.gather(*(self.node.step(name, request, name) for name in ("mail", "text")))

class Order(ClusterActor[None]):
    def place(self) -> None:
        self.node.step("charge", request, "charge")
        self.node.actor_named("mailer", Mailer).ask(Mailer.send)

os.environ[spans.VARIABLE] = {str(tmp_path)!r}
tracer = spans.trace_to_files("n1")
node.ask(RegisterHandler(Mailer, name="mailer"))
node.ask(RegisterHandler(Order, name="order", each="key"))
with tracer.start_as_current_span("request"):
    node.actor_named("order", Order, key="a").ask(Order.place)
TRACING.finished.drain(30)
"""
    run(tmp_path / "a", free_address(), lines)
    found = {each["name"]: each for each in spans.read(tmp_path, "")}
    for name, actor in (("charge", "order"), ("mail", "mailer"), ("text", "mailer")):
        step = found[f"step {name}"]
        assert (found[name]["parent"], step["parent"]) == (step["id"], found[f"actor {actor}"]["id"])


def test_a_backup_has_the_outcomes_of_a_dead_letter(tmp_path):
    order = """
from coterie import Cluster, RejectRecord
from tests.support.waiting import eventually

class Order(ClusterActor[str]):
    def place(self) -> None:
        self.state = self.node.step("charge", str, sys.argv[1])
        if sys.argv[1].endswith("a"):
            raise RejectRecord("not yet")

node.ask(RegisterHandler(Order, name="order", each="key"))
order = node.actor_named("order", Order, key="k")
with Cluster(data_dir=sys.argv[1], worker=False) as cluster:
    """
    address = free_address()
    first, backup, second = (str(tmp_path / name) for name in ("a", "backup", "b"))
    run(first, address, order + "order.tell(Order.place); eventually(lambda: cluster.dead_letters().letters)")
    restore = ("restore", backup, second, "--id", "n1", "--raft-addr", address)
    for command in (("check", first), ("backup", first, backup), restore, ("check", second)):
        done = clusterctl(*command)
        assert done.returncode == 0, done.stderr
    requeue = "cluster.requeue(cluster.dead_letters().letters[0].letter); print(eventually(order.state))"
    assert run(second, address, order + requeue) == [first]


def test_a_trace_follows_a_chain_of_asks(tmp_path):
    lines = f"""
from tests.support.processes import spans
from coterie import AsyncClusterActor
from coterie.actors.tracing import TRACING

class Price(AsyncClusterActor[None]):
    async def look_up(self) -> int:
        return sum(await self.node.actor_named("sum").ask(7))

class Stock(ClusterActor[None]):
    def take(self) -> int:
        return self.node.actor_named("price", Price).ask(Price.look_up)

class Cart(ClusterActor[None]):
    def pay(self) -> int:
        return self.node.actor_named("stock", Stock, key="pen").ask(Stock.take)

os.environ[spans.VARIABLE] = {str(tmp_path)!r}
tracer = spans.trace_to_files("n1")
node.ask(RegisterHandler(Price, name="price"))
node.ask(RegisterHandler(Stock, name="stock", each="key"))
node.ask(RegisterHandler(Cart, name="cart"))
with tracer.start_as_current_span("request"):
    assert node.actor_named("cart", Cart).ask(Cart.pay) == 7
TRACING.finished.drain(30)
"""
    run(tmp_path / "a", free_address(), REGISTER + lines)
    (span,) = spans.read(tmp_path, "app")
    for name in ("cart", "stock", "price", "sum"):
        (span,) = [each for each in spans.read(tmp_path) if (each["name"], each["parent"]) == (f"actor {name}", span["id"])]


@pytest.mark.parametrize("end", ["", "while True: time.sleep(0.1)"])
def test_the_program_ends_by_itself_or_at_the_first_ctrl_c(tmp_path, end):
    source = PROGRAM + REGISTER + "signal.signal(signal.SIGINT, signal.default_int_handler); print(total.ask(1), flush=True)\n" + end
    command = [sys.executable, "-c", source, str(tmp_path / "a"), free_address()]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, start_new_session=True) as program:
        assert program.stdout.readline() == "[1]\n"
        if end:
            os.killpg(program.pid, signal.SIGINT)
        assert program.stdout.readline() == "stopped\n"
        assert program.wait(30) == (-signal.SIGINT if end else 0)
