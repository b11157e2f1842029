"""Clients in a worker's process, and the history that they write.

Each client has one open operation. It appends a line before the operation and one after it, each with one unbuffered write, so that a killed process
leaves its open operations in the file. Times are from CLOCK_MONOTONIC, which all processes of a machine share.
A line is ["b", operation, time, client, kind, object, arguments] or ["e", operation, time, outcome, result].
Outcomes: ok; no (certainly not carried out); unknown.
"""

from __future__ import annotations

import itertools
import json
import os
import random
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import pykka

from coterie import CoterieError, Indeterminate, NoQuorum, NotLeader, Overloaded, Publish
from tests.support.lines import complete_lines

LISTS: Final = ("list/a", "list/b", "list/c")
REFUSED: Final = (NoQuorum, NotLeader, Overloaded)  # certainly not carried out
TIMEOUT: Final = 4.0  # seconds until an operation fails with a named outcome


class History:
    def __init__(self, path: str) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def begin(self, operation: str, client: str, kind: str, target: str, arguments: Any) -> None:
        self._write("b", operation, time.monotonic_ns(), client, kind, target, arguments)

    def end(self, operation: str, outcome: str, result: Any) -> None:
        self._write("e", operation, time.monotonic_ns(), outcome, result)

    def _write(self, *line: Any) -> None:
        os.write(self._file, (json.dumps(line) + "\n").encode())


class Client(threading.Thread):
    """Repeats operations until it is stopped.

    Its name contains the time, so that later clients of the node have other names.
    """

    kind = ""

    def __init__(self, cluster: Any, history: History, node: str, number: int, pause: float) -> None:
        super().__init__(name=f"{node}.{self.kind}{number}.{time.monotonic_ns() // 1_000_000}", daemon=True)
        self.cluster, self.history, self.pause = cluster, history, pause
        self.random = random.Random(self.name)
        self.stopping = threading.Event()
        self.numbers = itertools.count()
        self.unexpected: list[str] = []  # errors without a named outcome

    def run(self) -> None:
        while not self.stopping.wait(self.pause * self.random.uniform(0.5, 1.5)):
            self.once(f"{self.name}.{next(self.numbers)}")

    def once(self, operation: str) -> None:
        raise NotImplementedError

    def ask(self, message: Any) -> tuple[str, Any]:
        """Send the request; return (outcome, result), or the reason instead of a result."""
        return self.attempt(lambda: self.cluster.ask(message))

    def attempt(self, call: Callable[[], Any]) -> tuple[str, Any]:
        """Like `ask`, for any call."""
        try:
            return "ok", call()
        except REFUSED as error:
            return "no", f"{type(error).__name__}: {error}"
        except Indeterminate as error:
            return "unknown", str(error)
        except pykka.ActorDeadError:  # the node is being stopped
            return "unknown", "stopped"
        except Exception as error:  # noqa: BLE001 - any other error is unexpected and is reported
            if isinstance(error, AssertionError):
                traceback.print_exc()  # the checks read the output, also that of a process that was killed since
            self.unexpected.append(f"{self.name}: {error!r}")
            return "unknown", repr(error)


class Publisher(Client):
    """Appends to lists: a record's seq in its topic is its position in the list."""

    kind = "p"

    def once(self, operation: str) -> None:
        topic = self.random.choice(LISTS)
        self.history.begin(operation, self.name, "append", topic, None)
        outcome, result = self.ask(Publish(topic, self.data(operation), timeout=TIMEOUT))
        self.history.end(operation, outcome, [result.seq, result.index] if outcome == "ok" else result)

    def data(self, operation: str) -> bytes:
        # A later process repeats an open append under its id, so the size depends only on the operation.
        return operation.encode() + b"|" + b"." * int(10 ** random.Random(operation).uniform(0, 3.5))


class Retrier(Publisher):
    """Appends with a message id until acknowledged.

    After a restart it continues with the open appends of the earlier process.
    """

    kind = "r"

    def __init__(self, cluster: Any, history: History, node: str, number: int, pause: float, left: list[tuple[str, str]]) -> None:
        super().__init__(cluster, history, node, number, pause)
        self.left = left

    def run(self) -> None:
        for operation, topic in self.left:
            self.until_acknowledged(operation, topic)
        super().run()

    def once(self, operation: str) -> None:
        topic = self.random.choice(LISTS)
        self.history.begin(operation, self.name, "append", topic, "id")
        self.until_acknowledged(operation, topic)

    def until_acknowledged(self, operation: str, topic: str) -> None:
        data = self.data(operation)
        while True:
            outcome, result = self.ask(Publish(topic, data, message_id=operation, timeout=TIMEOUT))
            if outcome == "ok":
                self.history.end(operation, "ok", [result.seq, result.index])
                return
            if self.stopping.wait(0.05):
                self.history.end(operation, "unknown", result)
                return


class Flood(threading.Thread):
    """Keeps `in_flight` publishes open, and counts the results."""

    def __init__(self, cluster: Any, in_flight: int, size: int) -> None:
        super().__init__(daemon=True)
        self.cluster, self.data = cluster, b"." * size
        self.slots = threading.Semaphore(in_flight)
        self.in_flight = in_flight
        self.stopping = threading.Event()
        self.acked = 0
        self.failed: Counter[str] = Counter()

    def run(self) -> None:
        while not self.stopping.is_set():
            self.slots.acquire()
            future = self.cluster.ask(Publish("flood", self.data), block=False)
            future.on_done(partial(self.done, future))
        for _ in range(self.in_flight):
            self.slots.acquire()

    def done(self, future: Any) -> None:
        self.slots.release()
        try:
            future.get(timeout=0)
            self.acked += 1
        except CoterieError as error:
            self.failed[type(error).__name__] += 1


def left_open(path: str) -> list[tuple[str, str]]:
    """Return (operation, topic) of the appends that earlier processes left open."""
    begun: dict[str, str] = {}
    for line in whole_lines(Path(path)):
        if line[0] == "e":
            begun.pop(line[1], None)
        elif line[6] == "id":
            begun[line[1]] = line[5]
    return list(begun.items())


def whole_lines(path: Path) -> list[Any]:
    """Return the entries of a history."""
    return [json.loads(line) for line in complete_lines(path)]
