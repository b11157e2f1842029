"""A node whose answers to its process the test controls."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import pytest

from coterie.actors.commands.sessions import StateSessions
from coterie.actors.errors import NoQuorum
from coterie.actors.runtime import LightFuture, clock, run_in_thread
from coterie.state.codec import decode
from coterie.state.commands import Command, SkipRevisions
from coterie.state.messages import ProcessStarted, StateCommand, StateRead
from coterie.state.state import SharedState
from tests.support.cores.state_cores import Driven


class Node:
    """The reference of a node that has a shared state of its own.

    refused: The commands that came while there was no quorum. late: (future, answer) of the requests in `slow`, which the test answers.
    """

    process = "p"

    def __init__(self) -> None:
        self.has_quorum, self.refused, self.applied = True, list[Command](), list[Command]()
        self.error: type[Exception] = NoQuorum  # of the commands in `refused`
        self.slow, self.late = set[str](), defaultdict[str, list[tuple[LightFuture, Any]]](list)
        self.requests = list[str]()
        self._driven = Driven(clock=clock.now)
        self._driven.ask(ProcessStarted(self.process))
        self._over = threading.Event()
        self._timers = run_in_thread("timers", self._run_timers)

    def _run_timers(self) -> None:
        while not self._over.wait(0.01):
            self._driven.settle()

    def ask(self, message: Any, block: bool = False) -> LightFuture:
        if not isinstance(message, (StateCommand, StateRead)):
            return self._driven.ask(message)
        self.requests.append(message.op)
        answer = LightFuture()
        if isinstance(message, StateCommand) and not self.has_quorum:
            self.refused.append(decode(message.op, message.data))
            answer.fail(self.error("no leader"))
            return answer
        result = self._driven.ask(message).get(timeout=0)
        if message.__class__ is StateCommand:
            self.applied.append(decode(message.op, message.data))
        if message.op in self.slow:
            self.late[message.op].append((answer, result))
        else:
            answer.set(result)
        return answer

    def apply(self, command: Command) -> None:
        self._driven.apply(command)

    def restore(self, backup: SharedState) -> None:
        """Replace the state, as `coterie restore` does."""
        with self._driven._lock:
            self._driven.core.restore(backup.index, backup, StateSessions())
            self.apply(SkipRevisions())

    def stop(self) -> None:
        self._over.set()
        self._timers.get(timeout=10)


@pytest.fixture
def node() -> Iterator[Node]:
    node = Node()
    yield node
    node.stop()
