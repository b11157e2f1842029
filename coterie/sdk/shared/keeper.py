"""The actor that takes, watches and releases the locks of this process."""

from __future__ import annotations

import itertools
import threading
import time
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Final, NamedTuple

from coterie.actors.host_process.forks import ProcessLock, reset_after_fork
from coterie.actors.runtime import LATER, Actor, LightFuture, Ref, clock
from coterie.sdk.actor_call import CURRENT_CALL
from coterie.sdk.holder import HolderPorts
from coterie.sdk.link import Link, first_call
from coterie.sdk.shared.lock_requests import LockItem, LockRequests
from coterie.state.messages import OwnedChanges, WatchOwned


class TaskLock(LockItem):
    """A request for a lock, with its keeper and the thread or task that asked."""

    keeper: Ref[KeeperMessage]
    task: object


class Take(NamedTuple):
    """Get a lock. Returns None. Raises LockTimeout."""

    item: LockItem


class LeaveLock(NamedTuple):
    """Release a lock, or leave its queue. Returns whether it was held until now."""

    item: LockItem


class Confirm(NamedTuple):
    """Ask the node whether a lock is still held. Returns a bool."""

    item: LockItem


KeeperMessage = Take | LeaveLock | Confirm | OwnedChanges


class Keeper(Actor[KeeperMessage]):
    """Runs the `LockRequests` of this process."""

    concern = "locks"

    def __init__(self, node: Link, node_id: str, process: str) -> None:
        super().__init__()
        self._node, self._process = node, process
        ports = HolderPorts(clock.now, lambda message: node.ask(message, block=False), partial(self.when_done, at_once=True))
        self._requests = LockRequests(node_id, process, ports, time.time)

    def on_start(self) -> None:
        self._node.ask(WatchOwned(self._process, self.ref, "lock"), block=False)

    def on_restart(self) -> None:
        """Continue with the same requests."""

    def on_stop(self) -> None:
        self._requests.stop()

    def on_receive(self, message: KeeperMessage) -> object:
        if isinstance(message, OwnedChanges):
            self._requests.changed(message)
            return None
        reply = self.reply_to or LightFuture()
        if isinstance(message, Take):
            self._requests.take(message.item, reply)
        elif isinstance(message, LeaveLock):
            self._requests.leave(message.item, reply)
        else:
            self._requests.holder.confirm(message.item, reply)
        return LATER

    def on_wake(self, now: float) -> None:
        self._requests.wake()

    def flush(self) -> None:
        self._requests.flush()
        self.wake_at(clock.for_timer(self._requests.wake_at))


class Locks:
    """The locks of a `Cluster`."""

    def __init__(self, node: Callable[[], Link], node_id: str) -> None:
        self._node, self._node_id, self._process = node, node_id, ""
        self._keeper: Ref[KeeperMessage] | None = None
        self._starting = ProcessLock()

    def open(self) -> Ref[KeeperMessage]:
        """Return the keeper of this process, and start it if necessary."""
        with self._starting():
            keeper = self._keeper
            if keeper is None or keeper.started_before_fork or not keeper.is_alive():
                node = self._node()
                self._process = node.process  # Reading `process` raises ActorDeadError if the node has stopped.
                with _sharing():
                    keeper = _keepers.get((id(node), self._process))
                    if keeper is None or not keeper.is_alive():
                        keeper = _keepers[id(node), self._process] = Keeper.start(node, self._node_id or node.node, self._process)
                self._keeper = keeper
            return keeper

    def request(self, name: str, wait: float | None, ttl: float, task: object) -> TaskLock:
        """Create the request for a lock.

        Raises:
            RuntimeError: The task already holds the lock, and would wait for itself.
        """
        # The connection opens here, because inside `open` the threads would wait one after the other.
        first_call.within_wait(wait, self._node)
        keeper = self.open()
        item = TaskLock(name, self._process, next(_numbers), wait, ttl, clock.now)
        item.keeper, item.task = keeper, task
        taken = tuple(other for other in taken_here.get() if not other.over and not other.lost.is_set())
        if any((other.keeper, other.name, other.task) == (keeper, name, task) for other in taken):
            raise RuntimeError(f"this task holds the lock {name!r} already, and would wait for itself; pass `held` on instead")
        try:
            taken_here.set((*taken, item))
            _items.add(item)
            if (call := CURRENT_CALL.get()) is not None:
                call.note_lock(item)
        except BaseException:  # A signal handler may raise here.
            item.over = True
            raise
        return item

    def close(self) -> None:
        keeper, self._keeper = self._keeper, None
        if keeper is not None and not keeper.started_before_fork:
            keeper.stop()


# The key is the `id` of the node's reference and the process.
# Keepers are shared, because a second keeper would release the first one's locks as unknown.
_keepers: Final[weakref.WeakValueDictionary[tuple[int, str], Ref[KeeperMessage]]] = weakref.WeakValueDictionary()
_sharing: Final = ProcessLock()
_numbers: Final = itertools.count(1)
# This variable serves only to detect a task that would wait for itself, and an actor's wait under a lock.
taken_here: Final[ContextVar[tuple[TaskLock, ...]]] = ContextVar("coterie_locks", default=())
_items: Final[weakref.WeakSet[TaskLock]] = weakref.WeakSet()


def _after_fork() -> None:
    """Mark all locks as lost in the child, because they belong to its parent."""
    for item in _items:
        item.why, item.lost = "this process was forked, and its parent holds the lock", threading.Event()
        item.is_calm = False
        item.lost.set()


reset_after_fork(_after_fork)
