"""Runs a function with `each="cluster"` while this process holds its lock.

All processes with the function queue for the lock. The holder announces its token in the function's map, and its node then delivers
(`delivery.cluster_wide`). The holder stores its position after each batch, before it begins the next one.
"""

from __future__ import annotations

import contextlib
import copy
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgpack
import pykka

from coterie.actors.errors import CoterieError, LockLost
from coterie.actors.handler import HandlerActor, Record
from coterie.actors.handler_messages import Deliver, Delivered, GetTurn
from coterie.actors.host_process import forks
from coterie.actors.messages import DeadLetter
from coterie.proto.packing import pack
from coterie.sdk.link import Link
from coterie.sdk.shared.keeper import Confirm, LeaveLock, Locks, Take, TaskLock
from coterie.state.codec import decode_result
from coterie.state.commands import Done
from coterie.state.messages import StateRead, outcomes_of
from coterie.state.positions import BEGUN, PREFIX, move_request
from coterie.topics.function import TopicFunction

TTL: Final = 10.0  # seconds after which another process takes over from a host that has died or is cut off
RETRY_PAUSE: Final = 0.2  # seconds before the next attempt after the cluster could not answer
POLL_PAUSE: Final = 0.02  # seconds between checks whether a new function has its first positions


class _TurnOver(BaseException):
    """Ends a batch before a record, because the lock is lost."""


class TurnHandler(HandlerActor):
    """The handler of a function with `each="cluster"` in one process."""

    takes_turns = True
    on_receive_forwards = True

    def __init__(self, function: TopicFunction, node: Link, locks: Locks) -> None:
        self._function = copy.copy(function)  # the nodes of a `LocalCluster` share the original
        self._function.began = self._began
        self.handler_name, self.handler_topics = function.handler_name, function.handler_topics
        self.handler_function = function.handler_function
        self.strict = function.strict
        self.each, self.start_at = function.each, function.start_at  # type: ignore[assignment]
        super().__init__()
        self._node, self._locks, self._name = node, locks, PREFIX + function.handler_name
        self._item: TaskLock | None = None  # the latest request for the lock
        self._delivering: TaskLock | None = None  # the one that the current batch belongs to
        self._stored: dict[str, int] = {}  # {topic: next record}, as this process has stored them
        self._cancel: Callable[[], object] | None = None  # cancels the current call of an `async` function
        self._ending = threading.Event()

    def on_start(self) -> None:
        forks.own_thread("turns", self._queue).start()

    def on_stop(self) -> None:
        self._ending.set()
        if (item := self._item) is not None:
            _leave(item)
            item.lost.set()

    def _finish_records(self, until: float | None = None) -> None:
        self._ending.set()  # a new request could outlive the node, and would block the other processes for a whole lease
        if (item := self._item) is not None and not item.token:
            _leave(item)
        super()._finish_records(until)

    # -- the lock, in a thread of its own ---------------------------------------------------------------------------------------

    def _queue(self) -> None:
        """Take the lock, and again after each loss."""
        while not self._ending.is_set() and self._node.is_alive():
            with contextlib.suppress(CoterieError, pykka.ActorDeadError):  # the node logs and shows why the cluster refuses
                self._hold()
            self._ending.wait(RETRY_PAUSE)

    def _hold(self) -> None:
        item = self._item = self._locks.request(self._name, None, TTL, object())
        item.awaits_repair = False  # so that an unfit node's grant is released
        try:
            if self._ending.is_set():  # `on_stop` has not seen this request
                return
            item.keeper.ask(Take(item), block=False).get()
            item.gone.on_done(self._lost)
            if self._store(item, {}):
                item.lost.wait()
        finally:
            _leave(item)

    def _lost(self) -> None:
        if (cancel := self._cancel) is not None:
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                cancel()

    def _store(self, item: TaskLock, positions: Mapping[str, int]) -> bool:
        """Store positions, however long that takes. Returns False if the lock is lost.

        Even after the end of the lease, the cluster accepts them until it has released the lock.
        """
        while True:
            answer = self._node.ask(move_request(self._name, item.token, positions), block=False)
            with contextlib.suppress(CoterieError, pykka.ActorDeadError):
                answer.get()
            (outcome,) = outcomes_of(answer, 1)
            if isinstance(outcome, bytes):
                return isinstance(decode_result(outcome), Done)
            if item.lost.wait(RETRY_PAUSE) or not self._node.is_alive():
                return False

    # -- records ----------------------------------------------------------------------------------------------------------------

    def on_receive(self, message: object) -> object:
        item = self._item
        if isinstance(message, GetTurn):
            return item.token if item is not None and not item.lost.is_set() else 0
        if not isinstance(message, Deliver):
            return super().on_receive(message)
        if item is None or item.token != message.token:
            raise LockLost(f"this process has lost the lock {self._name!r}")
        if item is not self._delivering:
            self._delivering, self._stored = item, {}
        if (known := self._stored.get(message.topic, 0) - message.first_seq) > 0:  # from a node that has restarted
            return Delivered(known)
        result: Delivered = super().on_receive(message)
        if result.count:
            if not self._store(item, {message.topic: message.first_seq + result.count}):
                item.lost.set()
                raise item.error()
            self._stored[message.topic] = message.first_seq + result.count
        if isinstance(result.error, _TurnOver) or item.lost.is_set():  # an error may be the cancellation, so it must not count
            item.lost.set()
            raise item.error()
        return result

    def handle_sync(self, topic: str, data: bytes, record: Record) -> None:  # type: ignore[override]
        self._call(self._function.handle_sync, topic, data, record)

    def handle_dead_letter(self, letter: DeadLetter, record: Record) -> None:  # type: ignore[override]
        self._call(self._function.handle_dead_letter, letter, record)

    def _call(self, method: Callable[..., None], *args: object) -> None:
        item = self._delivering
        assert item is not None
        if not item.valid and (item.lost.is_set() or not item.keeper.ask(Confirm(item), block=False).get()):
            raise _TurnOver
        try:
            method(*args)
        finally:
            self._cancel = None

    def _began(self, cancel: Callable[[], object]) -> None:
        self._cancel = cancel
        if self._delivering is not None and self._delivering.lost.is_set():
            self._lost()


def _leave(item: TaskLock) -> None:
    item.over = True
    item.keeper.send(LeaveLock(item))


def await_beginning(node: Link, names: Iterable[str], patience: float) -> None:
    """Wait up to `patience` seconds until these functions have positions.

    From then on, any host can continue there, even if this one never returns.
    """
    until = time.monotonic() + patience
    for name in names:
        while (left := until - time.monotonic()) > 0 and node.is_alive():
            with contextlib.suppress(CoterieError, pykka.ActorDeadError):
                if msgpack.unpackb(node.ask(StateRead("get", pack((PREFIX + name, BEGUN)), left, "local"))):
                    break
            time.sleep(POLL_PAUSE)
