"""The processes of the archive's campaign: `work LABEL DIRECTORY`, or `read COUNT...` in a restored cluster.

Both take their settings from the environment.
"""

from __future__ import annotations

import json
import logging
import queue
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from coterie import Cluster, ClusterActor, Record, Rows, UnknownTask
from tests.chaos.archive.checks import DELAY, ORIGINAL, RESTORED, kind_of
from tests.support.waiting import eventually

PATIENCE: Final = 120.0
HERE: Final = RESTORED if sys.argv[1:2] == ["read"] else ORIGINAL
END: Final = -1  # The reader publishes this number behind the restored records.


def this_cluster() -> str:
    return HERE


@dataclass
class Books:
    booked: list[int] = field(default_factory=list)
    reminded: list[tuple[int, str]] = field(default_factory=list)


class Ledger(ClusterActor[Books]):
    entries = Rows[int, int]()

    def book(self, number: int) -> None:
        self.state.booked.append(number)
        self.entries.append(number)
        self.timers.set(f"reminder-{number}", Ledger.remind, args=(number,), after=DELAY)

    def remind(self, number: int) -> None:
        self.state.reminded.append((number, HERE))

    def books(self) -> Books:
        return self.state


@dataclass
class Outcome:
    held_by: str = ""
    approved_by: str = ""


class Order(ClusterActor[Outcome]):
    def place(self) -> None:
        held_by = self.node.step("hold", this_cluster)
        self.state = Outcome(held_by, self.node.wait_for("approval", str, timeout=86_400.0))


class Shop:
    """The operations of the writers, and their traces in a cluster that has not started yet."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._task = cluster.task(name="report", concurrency=8)(this_cluster)

    def serve(self) -> None:
        self.cluster.register(Ledger, name="ledger", each="key")
        self.cluster.register(Order, name="order", each="key")

    def _ledger(self, writer: int) -> Any:
        return self.cluster.actor_named("ledger", Ledger, key=writer)

    def _order(self, writer: int, number: int) -> Any:
        return self.cluster.actor_named("order", Order, key=f"{writer}-{number}").using(message_id="place")

    def perform(self, writer: int, number: int) -> None:
        """Perform an operation, which is safe to repeat."""
        name = f"{writer}-{number}"
        match kind_of(number):
            case "book":
                self._ledger(writer).using(message_id=name).ask(Ledger.book, number)
            case "publish":
                self.cluster.publish(f"numbers.{writer}", number, message_id=name)
            case "run task":
                self._task.using(id=name).enqueue().result(timeout=PATIENCE)
            case "delay task":
                self._task.using(id=name, delay=DELAY).enqueue()
            case "order":
                order = self._order(writer, number)
                order.tell(Order.place)
                eventually(order.waiting_for, f"the order {name} waits", PATIENCE)
            case "approve":
                assert self._order(writer, number - 2).signal("approval", ORIGINAL) in ("stored", "too_late")

    def wait_due_work(self, writer: int, count: int) -> None:
        """Wait until a writer's timers have fired, and its delayed tasks have run."""
        ledger = self._ledger(writer)
        eventually(lambda: len((books := ledger.state()).reminded) == len(books.booked), "all timers fire", PATIENCE)
        for number in range(count):
            if kind_of(number) == "delay task":
                self.cluster.task_result(f"{writer}-{number}").result(timeout=PATIENCE)

    def read(self, writer: int, count: int) -> dict[int, str]:
        """Let a writer's unfinished work end, and return what `check_prefix` needs."""
        found = dict.fromkeys(self._read_records(writer), "") | self._read_ledger(writer)
        with ThreadPoolExecutor(8) as pool:
            for each in pool.map(partial(self._read_one, writer), range(count)):
                found |= each
        return found

    def _read_records(self, writer: int) -> list[int]:
        arrived: queue.SimpleQueue[tuple[int, int]] = queue.SimpleQueue()

        @self.cluster.on(f"numbers.{writer}", name=f"reader-{writer}", each="process", start="oldest")
        def collect(number: int, record: Record) -> None:
            arrived.put((record.seq, number))

        last = self.cluster.publish(f"numbers.{writer}", END).seq
        by_seq: dict[int, int] = {}  # A function may get a record twice.
        while last not in by_seq:
            by_seq.update([arrived.get(timeout=PATIENCE)])
        assert list(by_seq) == list(range(1, last + 1)), f"the records have the sequence numbers {list(by_seq)}"
        numbers = list(by_seq.values())[:-1]
        assert numbers == sorted(set(numbers)), f"the records are {numbers}"
        return numbers

    def _read_ledger(self, writer: int) -> dict[int, str]:
        ledger = self._ledger(writer)
        booked = ledger.ask(Ledger.books).booked  # This waits for a message that the restore has left in the mailbox.
        assert booked == sorted(set(booked)), f"the state is {booked}"
        rows = [number for _, number in ledger.rows(Ledger.entries).items()]
        assert rows == booked, f"the rows {rows} differ from the state {booked}"
        eventually(lambda: len(ledger.state().reminded) >= len(booked), "all timers fire", PATIENCE)
        reminded = ledger.ask(Ledger.books).reminded
        assert sorted(number for number, _ in reminded) == booked, f"the timers {reminded} differ from the state {booked}"
        return dict(reminded)

    def _read_one(self, writer: int, number: int) -> dict[int, str]:
        if kind_of(number) in ("run task", "delay task"):
            try:
                return {number: self.cluster.task_result(f"{writer}-{number}").result(timeout=PATIENCE)}
            except UnknownTask:
                return {}
        if kind_of(number) != "order":
            return {}
        order = self._order(writer, number)
        if order.signal("approval", RESTORED) == "unknown" and not order.state().held_by:
            return {}
        eventually(lambda: order.state().held_by, f"the order {writer}-{number} ends", PATIENCE)
        outcome = order.state()
        return {number: outcome.held_by} | ({number + 2: ""} if outcome.approved_by == ORIGINAL else {})


def work(label: str, directory: Path) -> None:
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    shop = Shop(Cluster.from_env())
    with shop.cluster:
        shop.serve()
        (directory / f"{label}.ready").touch()
        stopping.wait()


def read(counts: list[int]) -> None:
    shop = Shop(Cluster.from_env())
    with shop.cluster, ThreadPoolExecutor(len(counts)) as pool:
        shop.serve()
        print(json.dumps(list(pool.map(shop.read, range(len(counts)), counts))))


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    if sys.argv[1] == "work":
        work(sys.argv[2], Path(sys.argv[3]))
    else:
        read([int(count) for count in sys.argv[2:]])
