"""The messages that wait for a consumer, which it shares with the receiver."""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from coterie.actors.errors import CoterieError
from coterie.state.tasks.commands import CONSUMER, TaskRecord

_numbers: Final = itertools.count(1)


class Held:
    """A task of this process, until the cluster knows the end of its attempt.

    Attributes:
        inbox: The consumer that has it. None while the receiver checks it or an earlier one, and once it is detached or settled.
        checking: Whether the cluster must still confirm it, before a consumer may get it.
        settled: Whether its ending is decided, or the cluster has taken it away.
    """

    __slots__ = ("checking", "inbox", "settled", "task", "token")

    def __init__(self, task: TaskRecord, token: int) -> None:
        self.task = task
        self.token = token
        self.inbox: Inbox | None = None
        self.checking = False
        self.settled = False


class Demand(NamedTuple):
    """The settings that a consumer has asked for.

    Attributes:
        names: {name of tasks: its hooks, see `Work.hooks`}
        prefetch: How many tasks it holds at most, of all names together. None: no limit.
    """

    names: dict[str, tuple[str, ...]]
    prefetch: int | None
    ttl: float


class Inbox:
    """One consumer. Any thread may take a task; all else belongs to the receiver.

    Args:
        on_ready: Called after tasks have arrived, or after the end.

    Attributes:
        held: Its unsettled tasks, whether it has read them or not.
        lost: How many of its tasks the cluster has taken away.
        error: Why no further task will come.
        lease: (token, time): the cluster takes no task with this or a later token away before that time.
    """

    def __init__(self, demand: Demand, on_ready: Callable[[], object]) -> None:
        self.demand = demand
        self.pool = f"{CONSUMER}{next(_numbers)}"
        self.held: dict[Held, None] = {}
        self.lost = 0
        self.error: CoterieError | None = None
        self.lease = 0, -math.inf
        self._on_ready = on_ready
        self._interruption: CoterieError | None = None  # the next `take` raises it once
        self._unread: deque[Held] = deque()
        self._changed = threading.Condition(threading.Lock())

    def add(self, held: Held) -> None:
        """Add a task. `announce` must follow."""
        held.inbox = self
        self.held[held] = None
        with self._changed:
            self._unread.append(held)

    def announce(self) -> None:
        with self._changed:
            self._changed.notify_all()
        self._on_ready()

    def end(self, error: CoterieError) -> None:
        self.error = self.error or error
        self.announce()

    def _interrupt(self, error: CoterieError) -> None:
        with self._changed:
            self._interruption = error
            self._changed.notify_all()

    def take(self, timeout: float | None) -> Held | None:
        """Return the next task, or None after `timeout` seconds. Raises `error`."""
        until = None if timeout is None else time.monotonic() + timeout
        with self._changed:
            while self.error is None:
                if (interruption := self._interruption) is not None:
                    self._interruption = None
                    raise interruption
                while self._unread:
                    if not (held := self._unread.popleft()).settled:
                        return held
                left = None if until is None else until - time.monotonic()
                if left is not None and left <= 0:
                    return None
                self._changed.wait(left)
        raise self.error.with_traceback(None)

    def take_of(self, name: str) -> Held | None:
        """Return the next task of one name, without waiting."""
        with self._changed:
            held = next((each for each in self._unread if each.task.name == name and not each.settled), None)
            if held is not None:
                self._unread.remove(held)
        return held

    def recall(self) -> list[Held]:
        """Remove and return the unread tasks that the consumer no longer wants."""
        with self._changed:
            unwanted = [held for held in self._unread if held.task.name not in self.demand.names]
            if unwanted:
                self._unread = deque(held for held in self._unread if held.task.name in self.demand.names)
        return unwanted
