"""The processes of the campaign with keys: `work LABEL DIRECTORY ACCOUNTS`, or `read`.

Both take their settings from the environment. The previous release runs them too.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import queue
import random
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import coterie
from coterie import Cluster, CoterieError, DiskFull, Indeterminate, NoQuorum, Overloaded, Record, RegisterHandler
from tests.chaos.ledger.accounts import ACCOUNT, ENTRIES, FOLLOWED, TILL, Account, Order, Till, orders_for
from tests.chaos.ledger.checks import in_order
from tests.chaos.remote_checks import read_history

MACHINES: Final = ("n1", "n2", "n3", "c1")
SENDERS: Final = 50  # threads of a worker. Each waits for one order before it sends the next
ALLOWED: Final = "allowed"  # a file with the number of accounts that may have got orders
PACE: Final = (0.1, 0.7)  # seconds between two orders of a sender
TIMEOUTS: Final = (2.0, 60.0)  # one ends during a takeover, and the other continues through it
TEMPORARY: Final = (DiskFull, Indeterminate, NoQuorum, Overloaded)


class Worker:
    def __init__(self, label: str, directory: Path, accounts: int) -> None:
        self.label = label
        self.machine = label.partition(".")[0]
        self.directory = directory
        self.accounts = accounts
        self.history = os.open(directory / f"{label}.history", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self.cluster = Cluster.from_env()
        self.stopping = threading.Event()

    def note(self, kind: str, *values: Any) -> None:
        os.write(self.history, json.dumps([kind, self.label, *values]).encode() + b"\n")

    def send(self, sender: int, done: set[str]) -> None:
        """Send orders. Repeat one whose outcome is unknown, also if an earlier process began it."""
        for number in range(sender * len(MACHINES) + MACHINES.index(self.machine), self.accounts, SENDERS * len(MACHINES)):
            for order in orders_for(number, self.accounts):
                while order.id not in done:
                    if self.stopping.wait(random.uniform(*PACE)):
                        return
                    if number < int((self.directory / ALLOWED).read_text()) and self._try(order):
                        done.add(order.id)

    def _try(self, order: Order) -> bool:
        address = self.cluster.actor_named(ACCOUNT, Account, key=order.account).using(message_id=order.id, timeout=random.choice(TIMEOUTS))
        call = address.tell if order.method == "deposit" else address.ask
        try:
            reply = call(getattr(Account, order.method), order.id, order.argument)
        except TEMPORARY as error:
            self.note("repeated", order.id, type(error).__name__)
            return False
        self.note("sent", order.id, reply and asdict(reply))
        return True

    def count(self) -> None:
        till = self.cluster.actor_named(TILL, Till)
        number = 1
        while not self.stopping.wait(0.05):
            began = time.monotonic()
            with contextlib.suppress(*TEMPORARY):
                self.note(TILL, till.ask(self.label, message_id=f"{self.label}/{number}", timeout=60), began)
                number += 1

    def audit(self) -> None:
        while not self.stopping.wait(0.3):
            began = time.monotonic()
            with contextlib.suppress(*TEMPORARY):
                address = self.cluster.actor_named(ACCOUNT, Account, key=random.randrange(self.accounts))
                self.note(ACCOUNT, address.using(timeout=60).ask(Account.audit), began)

    def follow(self, account: str, cursor: str | None) -> None:
        """Note each row of an account, and None for a reset."""
        rows = self.cluster.actor_named(ACCOUNT, Account, key=account).rows(Account.changes)
        while not self.stopping.wait(0.3):
            with contextlib.suppress(*TEMPORARY):
                try:
                    for row in rows.follow(after=cursor):
                        cursor = row.cursor
                        self.note("followed", account, cursor, [row.id, *row.value])
                except coterie.RowsReset:
                    cursor = None
                    self.note("followed", account, None, None)

    def report(self) -> None:
        while not self.stopping.wait(0.5):
            began = time.monotonic()
            with contextlib.suppress(CoterieError):
                status = self.cluster.status()
                self.note("quorum", status.leader_id, status.may_fail, [member.id for member in status.members], began)

    def run(self) -> None:
        """Work until SIGTERM. The stop interrupts the calls that are under way."""
        signal.signal(signal.SIGTERM, lambda *_: self.stopping.set())
        self.note("imported", coterie.__file__)
        earlier = read_history(self.directory.glob(f"{self.machine}.*.history"))
        done = {row[1] for row in earlier["sent"]}
        cursors = {account: cursor for _, account, cursor, _ in in_order(earlier["followed"])}
        with self.cluster:
            self.cluster.ref.ask(RegisterHandler(Till, name=TILL))
            threads = [threading.Thread(target=self.count), threading.Thread(target=self.report)]
            self.cluster.register(Account, name=ACCOUNT, each="key")
            threads += [threading.Thread(target=self.send, args=(sender, done)) for sender in range(SENDERS)]
            threads.append(threading.Thread(target=self.audit))
            threads += [threading.Thread(target=self.follow, args=(account, cursors.get(account))) for account in FOLLOWED]
            for thread in threads:
                thread.start()
            self.stopping.wait()


def read(with_books: bool) -> None:
    """Print the entries that this host's node has, and the state and the rows of each stored key."""
    records: queue.SimpleQueue[tuple[Record, bytes]] = queue.SimpleQueue()
    found: dict[int, bytes] = {}  # by sequence number, since a function may get a record twice
    with Cluster.from_env() as cluster, ThreadPoolExecutor(32) as pool:

        @cluster.on(ENTRIES, each="process", start="oldest")
        def collect(data: bytes, record: Record) -> None:
            records.put((record, data))

        assert not (letters := cluster.dead_letters().letters), letters
        end = cluster.publish(ENTRIES, {}).seq  # this changes no account
        while end not in found:
            record, data = records.get(timeout=60)
            found[record.seq] = data
        keys = list(cluster.actor_keys(ACCOUNT)) if with_books else []
        accounts = [cluster.actor_named(ACCOUNT, Account, key=key) for key in keys]
        books = list(pool.map(lambda each: (asdict(each.state()), each.rows(Account.changes).items()), accounts))
    print(json.dumps([[value for data in found.values() if (value := json.loads(data))], dict(zip(keys, books, strict=True))]))


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    if sys.argv[1] == "work":
        Worker(sys.argv[2], Path(sys.argv[3]), int(sys.argv[4])).run()
    else:
        read("books" in sys.argv)
