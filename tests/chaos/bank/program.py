"""The processes of the campaign with actors: `work LABEL DIRECTORY`, or `read`.

Both take their settings from the environment. A worker offers all accounts, sends transfers, and appends what it sees to its history.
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
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import coterie
from coterie import Cluster, CoterieError, Indeterminate, NoQuorum, Overloaded, Record
from tests.chaos.bank.accounts import ACCOUNTS, CLASSES, ENTRIES, FIRST, HOP, THIRD, Audit, Gateway
from tests.chaos.remote_checks import read_history

SENDERS: Final = 50  # threads of a worker. Each waits for one transfer before it sends the next
ALLOWED: Final = "allowed"  # a file with the number of transfers that each sender may have sent
PACE: Final = (0.1, 0.7)  # seconds between two transfers of a sender
TIMEOUTS: Final = (2.0, 60.0)  # one ends during a takeover, and the other continues through it
TEMPORARY: Final = (Indeterminate, NoQuorum, Overloaded)


class Worker:
    def __init__(self, label: str, directory: Path) -> None:
        self.label = label
        self.machine = label.partition(".")[0]
        self.directory = directory
        self.history = os.open(directory / f"{label}.history", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self.cluster = Cluster.from_env()
        self.stopping = threading.Event()

    def note(self, kind: str, *values: Any) -> None:
        os.write(self.history, json.dumps([kind, self.label, *values]).encode() + b"\n")

    def send(self, sender: str, done: set[str]) -> None:
        """Send transfers. Repeat one whose outcome is unknown, also if an earlier process began it."""
        first = self.cluster.actor_named(FIRST, Gateway)
        number = sum(each.startswith(f"{sender}/") for each in done)
        while not self.stopping.wait(random.uniform(*PACE)):
            if number >= int((self.directory / ALLOWED).read_text()):
                continue
            name = f"{sender}/{number}"
            cents = random.Random(name).randint(10_000, 99_999)
            address = first.using(message_id=name, timeout=random.choice(TIMEOUTS))
            call = address.ask if number % 3 else address.tell
            try:
                reply = call(Gateway.transfer, name, cents)
            except TEMPORARY as error:
                self.note("repeated", name, repr(error))
            else:
                self.note("sent", name, cents, asdict(reply) if number % 3 else None)
                number += 1

    def audit(self, account: str) -> None:
        address = self.cluster.actor_named(account, CLASSES[account])
        while not self.stopping.wait(0.3):
            began = time.monotonic()
            with contextlib.suppress(*TEMPORARY):
                self.note(f"audit {account}", asdict(address.ask(Audit(), timeout=60)), began, time.monotonic())

    def report(self) -> None:
        while not self.stopping.wait(0.3):
            with contextlib.suppress(CoterieError):
                status = self.cluster.status(local=True)
                self.note("node", status.answered_by, status.leader_id)

    def run(self) -> None:
        """Work until SIGTERM. The stop interrupts the calls that are under way."""
        signal.signal(signal.SIGTERM, lambda *_: self.stopping.set())
        self.note("imported", coterie.__file__)
        done = {row[1] for row in read_history(self.directory.glob(f"{self.machine}.*.history"))["sent"]}
        with self.cluster:
            for name in random.sample(ACCOUNTS, len(ACCOUNTS)):  # so that the turns go to different processes
                self.cluster.register(CLASSES[name], name=name, topics=HOP if name == THIRD else None, args=(name, self.note))
            threads = [threading.Thread(target=self.send, args=(f"{self.machine}-{number}", done)) for number in range(SENDERS)]
            threads += [threading.Thread(target=self.audit, args=(name,)) for name in ACCOUNTS]
            threads.append(threading.Thread(target=self.report))
            for thread in threads:
                thread.start()
            self.stopping.wait()


def read() -> None:
    """Print all values that this host's node has in the two topics."""
    records: queue.SimpleQueue[tuple[Record, bytes]] = queue.SimpleQueue()
    found: dict[str, dict[int, bytes]] = {HOP: {}, ENTRIES: {}}  # by sequence number, since a function may get a record twice
    with Cluster.from_env() as cluster:

        @cluster.on("bank.*", each="process", start="oldest")
        def collect(data: bytes, record: Record) -> None:
            records.put((record, data))

        assert not (letters := cluster.dead_letters().letters), letters
        ends = {HOP: cluster.publish(HOP, Audit()).seq, ENTRIES: cluster.publish(ENTRIES, Audit()).seq}  # these change no account
        while any(end not in found[topic] for topic, end in ends.items()):
            record, data = records.get(timeout=60)
            found[record.topic][record.seq] = data
    print(json.dumps({topic: [value for data in each.values() if (value := json.loads(data))] for topic, each in found.items()}))


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    if sys.argv[1] == "work":
        Worker(sys.argv[2], Path(sys.argv[3])).run()
    else:
        read()
