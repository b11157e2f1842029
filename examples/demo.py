"""`make demo`: three hosts lose their leader, and actors keep their states and timers.

The demonstration starts examples/demo_host.py three times, and connects to them as a client. It checks each result before it prints it.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import random
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

from rich.console import Console

from coterie import Cluster, CoterieError, Publish, Status
from examples.demo_host import LAST_ORDER, Billing, Cart, GetLedger, Ledger, Order, report

TIMEOUT = 60.0  # seconds; starting three processes can take long on a busy machine
NAMES = ("n1", "n2", "n3")
PORTS_PER_NODE = 5
PRICE = 250  # cents for each order
CARTS = 30


console = Console(highlight=False, markup=False, width=80)


class Failed(Exception):
    """A step of the demonstration failed."""


def free_addresses(count: int) -> list[str]:
    """Return addresses that are each the first of a node's free ports.

    The ports are below the range that outgoing connections use, so no connection takes the port of a node that is down.
    """
    found: list[str] = []
    candidates = range(10_000, 20_000, PORTS_PER_NODE)
    for first in random.sample(candidates, len(candidates)):
        with contextlib.suppress(OSError):
            for port in range(first, first + PORTS_PER_NODE):
                with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
                    tcp.bind(("127.0.0.1", port))
                    udp.bind(("127.0.0.1", port))
            found.append(f"127.0.0.1:{first}")
        if len(found) == count:
            return found
    raise Failed("too few ports between 10000 and 20000 are free on this machine")


def wait_until[T](condition: Callable[[], T], what: str) -> T:
    """Wait until the condition is true, and return its value."""
    deadline = time.monotonic() + TIMEOUT
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise Failed(f"timed out after {TIMEOUT:.0f} s while waiting until {what}")
        time.sleep(0.02)
    return value


class Host:
    """A process that stands in for a machine, and the lines that it has printed."""

    def __init__(self, name: str, directory: Path, settings: dict[str, str]) -> None:
        self.name = name
        self.data = directory / name
        self.log = directory / f"{name}.log"
        # The user's own variables may describe another cluster.
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("COTERIE_")}
        self.environment = inherited | settings | {"COTERIE_ID": name, "COTERIE_DATA": str(self.data)}
        self.lines: list[str] = []
        self.start()

    def start(self) -> None:
        command = [sys.executable, "-m", "examples.demo_host"]
        root = Path(__file__).parents[1]
        with self.log.open("a") as log:
            self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True, cwd=root, env=self.environment)
        threading.Thread(target=self._read_output, daemon=True).start()

    def _read_output(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as output:
            for line in output:
                self.lines.append(line.strip())

    def printed(self, word: str) -> list[str]:
        """Return the rest of each line that begins with this word."""
        if self.process.poll() is not None:
            raise Failed(f"{self.name} exited with {self.process.returncode}")
        return [line.removeprefix(word).strip() for line in self.lines if line.startswith(word)]

    def make_leader(self) -> None:
        """Transfer the leadership to this host's node, as an operator does."""
        command = [sys.executable, "-m", "coterie", "transfer", self.name]
        ran = subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)
        if ran.returncode:
            raise Failed(f"{self.name} has not become the leader: {ran.stderr}")

    def kill(self) -> None:
        """Kill the process, and the node if it runs in a process of its own."""
        node = int((self.data / "LOCK").read_text())
        self.process.kill()
        if node != self.process.pid:
            os.kill(node, signal.SIGKILL)
        self.process.wait()


def stop_all(hosts: list[Host]) -> None:
    for host in hosts:
        host.process.terminate()
    for host in hosts:
        try:
            host.process.wait(20)
        except subprocess.TimeoutExpired:
            host.process.kill()


def print_step(text: str) -> None:
    console.print(f"\n{text}", style="bold cyan")


def print_result(text: str) -> None:
    console.print(f"   {text}")


def publish_orders(client: Cluster, first: int, last: int) -> None:
    for number in range(first, last + 1):
        # With an id, the client can safely repeat a publish if its node dies.
        client.ref.ask(Publish("orders.created", Order(number, PRICE), message_id=str(number)))


def check_orders(host: Host, last: int) -> None:
    """Check that the actor of a host got every order up to `last`, in order."""
    wait_until(lambda: str(last) in host.printed("ORDER"), f"{host.name} has order {last}")
    received = [int(number) for number in host.printed("ORDER")]
    if list(dict.fromkeys(received)) != list(range(1, last + 1)):
        raise Failed(f"{host.name} should have the orders 1 to {last}, but has {received}")
    print_result(f"Warehouse on {host.name} has orders 1 to {last}, in order.")
    if repeated := len(received) - last:
        print_result(f"It got {repeated} of them twice, because delivery is at least once.")


def find_billing(hosts: list[Host]) -> tuple[Host, int]:
    """Return the host of the latest `Billing`, and the orders in its first state."""
    starts = wait_until(lambda: [(host, line.split()) for host in hosts for line in host.printed("BILLING")], "Billing has started")
    by_token = {int(token): (host, int(orders)) for host, (token, orders) in starts}
    return by_token[max(by_token)]


def check_ledger(client: Cluster, hosts: list[Host], orders: int) -> None:
    """Ask `Billing`, wherever it runs, and check that it has counted each order once."""
    ledger = client.actor_named("billing", Billing).ask(GetLedger())
    if ledger != Ledger(orders, orders * PRICE):
        raise Failed(f"Billing should have {orders} orders of {PRICE} cents, but has {ledger}")
    host, inherited = find_billing(hosts)
    if inherited:
        print_result(f"Billing has moved to {host.name}, with the {inherited} orders in its state.")
    print_result(f"Billing on {host.name} answers: {ledger.orders} orders, {ledger.cents:,} cents.")


def fill_carts(client: Cluster) -> dict[str, str]:
    """Put an article into each cart, and return the host that has run each key."""
    keys = [f"customer-{number}" for number in range(CARTS)]
    replies = {key: client.actor_named("cart", Cart, key=key).submit(Cart.add, f"book for {key}") for key in keys}
    hosts = {key: reply.get() for key, reply in replies.items()}
    for name in NAMES:
        print_result(f"{name} has run {list(hosts.values()).count(name)} of them.")
    return hosts


def check_carts(client: Cluster, filled_by: dict[str, str], dead: Host) -> None:
    """Check that each cart has kept its article, and that its timer has fired once."""
    moved = 0
    for key, host in filled_by.items():
        cart = client.actor_named("cart", Cart, key=key)
        wait_until(lambda: cart.state().reminded_by, f"the timer of {key} has fired")  # noqa: B023 - called at once
        basket = cart.state()
        if basket.articles != [f"book for {key}"] or len(basket.reminded_by) != 1:
            raise Failed(f"the cart of {key} should have one article and one reminder, but has {basket}")
        moved += host == dead.name and basket.reminded_by != [dead.name]
    print_result(f"All {CARTS} carts have their article, and each timer has fired once.")
    print_result(f"{moved} timers that {dead.name} had set have fired on other hosts.")


def run(client: Cluster, hosts: list[Host]) -> None:
    def leader(other_than: str = "") -> str:
        return wait_until(lambda: {client.ref.ask(Status(local=True)).leader_id} - {"", other_than}, "a leader is elected").pop()

    print_step("1. Start three hosts. Each runs the actor Warehouse, and one runs Billing.")
    wait_until(lambda: all(host.printed("READY") for host in hosts), "all hosts are ready")
    task = client.task(report)
    wait_until(lambda: client.status().may_fail == 1, "all three nodes vote")
    print_result("They form a cluster, in which one host may fail.")

    half = LAST_ORDER // 2
    print_step(f"2. Publish {half} orders.")
    publish_orders(client, 1, half)
    for host in hosts:
        check_orders(host, half)
    check_ledger(client, hosts, half)

    print_step(f"3. Enqueue three tasks, which run until order {LAST_ORDER} arrives.")
    reports = {name: task.using(id=name).enqueue() for name in ("report-a", "report-b", "report-c")}
    wait_until(lambda: all(host.printed("STARTED") for host in hosts), "each host runs a task")
    for host in hosts:
        print_result(f"{host.name} runs {host.printed('STARTED')[-1]}.")

    dead, _ = find_billing(hosts)
    dead.make_leader()  # the worst case: one failure takes both the actor and the leader
    wait_until(lambda: leader() == dead.name, f"{dead.name} leads")
    survivors = [host for host in hosts if host is not dead]
    interrupted = dead.printed("STARTED")[-1]
    print_step(f"4. Fill {CARTS} carts. Each is a key of the actor Cart, and sets a timer.")
    filled_by = fill_carts(client)

    print_step(f"5. Kill the leader, {dead.name}, which runs Billing. Publish {half} more orders.")
    killed_at = time.monotonic()
    dead.kill()
    successor = leader(other_than=dead.name)
    print_result(f"{successor} is the new leader, {time.monotonic() - killed_at:.1f} s after the kill.")
    publish_orders(client, half + 1, LAST_ORDER)
    for host in survivors:
        check_orders(host, LAST_ORDER)
    check_ledger(client, survivors, LAST_ORDER)

    print_step("6. Wait for the timers of the carts.")
    check_carts(client, filled_by, dead)

    def finishers() -> list[str]:
        return [host.name for host in survivors if interrupted in host.printed("FINISHED")]

    print_step(f"7. Wait for {interrupted}, which was running on {dead.name}.")
    attempts = {name: each.result(timeout=TIMEOUT) for name, each in reports.items()}
    wait_until(finishers, f"another host has finished {interrupted}")
    print_result(f"{finishers()[0]} has finished it, in attempt {attempts[interrupted]}.")

    print_step(f"8. Restart {dead.name}, which catches up.")
    dead.start()
    check_orders(dead, LAST_ORDER)


def main() -> int:
    parser = argparse.ArgumentParser(description="Run a cluster of three processes, and kill its leader.")
    parser.add_argument("--isolation", default="thread", choices=("thread", "process"), help="where the nodes run")
    isolation = parser.parse_args().isolation
    hosts: list[Host] = []
    with tempfile.TemporaryDirectory(prefix="coterie-demo-", ignore_cleanup_errors=True) as temporary:
        directory = Path(temporary)
        logging.basicConfig(filename=directory / "client.log")  # the client warns when its node dies
        try:
            addresses = ",".join(free_addresses(len(NAMES)))
            secret = secrets.token_urlsafe(32)
            settings = {"COTERIE_HOSTS": addresses, "COTERIE_SECRET": secret, "COTERIE_ISOLATION": isolation}
            hosts.extend(Host(name, directory, settings) for name in NAMES)
            client = Cluster(hosts=addresses, secret=secret, worker=False, request_timeout=TIMEOUT)
            try:
                run(client, hosts)
            finally:
                client.stop()
        except (Failed, CoterieError) as error:
            console.print(f"The demonstration failed: {error}", style="bold red")
            for log in sorted(directory.glob("*.log")):
                console.print(f"--- {log.stem}\n{log.read_text()[-2000:]}")
            return 1
        finally:
            stop_all(hosts)
    print_step("No order, state, timer or task was lost. See examples/demo_host.py for the code.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
