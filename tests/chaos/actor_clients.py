"""Two actors under load, which count each message and notice gaps and repeats.

`Tally` counts the steps of each sender. The workers are senders, and so is each topic of the publishers, through `Relay`.
"""

from __future__ import annotations

import abc
import itertools
import os
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from coterie import Cluster, ClusterActor, DeadlineExceeded, Indeterminate, __version__
from tests.chaos.clients import REFUSED, TIMEOUT

PAUSE: Final = 0.1  # seconds between two steps of a worker


@dataclass
class Step:
    sender: str
    number: int  # from 1


@dataclass
class GetBooks:
    pass


@dataclass
class Books:
    counts: dict[str, int] = field(default_factory=dict)
    misplaced: list[Step] = field(default_factory=list)
    versions: list[str] = field(default_factory=list)  # of the processes that have had the turn


class Tally(ClusterActor[Books]):
    def on_receive(self, message: Step | GetBooks) -> int | Books:
        if isinstance(message, GetBooks):
            return self.state
        self.state.versions = sorted({*self.state.versions, __version__})
        count = self.state.counts[message.sender] = self.state.counts.get(message.sender, 0) + 1
        if message.number != count:
            self.state.misplaced.append(message)
        return count


class Relay(ClusterActor[None]):
    def on_receive(self, message: bytes) -> None:
        self.node.actor_named("tally", Tally).tell(Step(self.record.topic, self.record.seq))


class Sender(threading.Thread, abc.ABC):
    """Makes numbered steps, and writes a line with each reply or unexpected error to a file of its own."""

    suffix: str  # of that file

    def __init__(self, folder: Path, worker: str) -> None:
        super().__init__(name=f"{worker}.{time.monotonic_ns()}", daemon=True)
        self.stopping = threading.Event()
        self._file = os.open(folder / f"{self.name}.{self.suffix}", os.O_WRONLY | os.O_CREAT, 0o600)

    def run(self) -> None:
        for number in itertools.count(1):
            if (reply := self._ask(number)) is None:
                return
            os.write(self._file, f"{reply!r}\n".encode())

    def _ask(self, number: int) -> object:
        while not self.stopping.wait(PAUSE):
            try:
                return self.step(number)
            except (*REFUSED, Indeterminate, DeadlineExceeded):
                continue  # the id makes a repeat safe
            except Exception as error:  # noqa: BLE001 - the check reports it
                return error
        return None

    @abc.abstractmethod
    def step(self, number: int) -> object:
        """Ask an actor, with a message id."""

    def stop(self) -> None:
        self.stopping.set()
        self.join()


class ActorClient(Sender):
    """Registers both actors, and asks the tally."""

    suffix = "steps"

    def __init__(self, cluster: Cluster, folder: Path, worker: str) -> None:
        super().__init__(folder, worker)
        cluster.register(Tally, name="tally")
        cluster.register(Relay, name="relay", topics="list/*", start_at="oldest")
        self.tally = cluster.actor_named("tally", Tally)

    def step(self, number: int) -> object:
        return self.tally.ask(Step(self.name, number), timeout=TIMEOUT, message_id=f"{self.name}.{number}")

    def books(self) -> Books:
        return self.tally.ask(GetBooks(), timeout=25)
