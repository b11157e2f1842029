"""Locks that only one process of the whole cluster holds at a time.

An actor in this process, the `Keeper`, acquires and releases the locks, and learns from the node when one is lost.
The node renews the lease for all its processes. A lock belongs to the `held` object, not to a thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
import threading
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import Any, Final

import pykka

from coterie.actors.errors import (
    InvalidRequest,
    LockLost,
)
from coterie.actors.host_process import forks
from coterie.actors.runtime import LightFuture, Ref
from coterie.actors.runtime.arguments import plain, warn_once
from coterie.actors.runtime.durations import LONGEST, seconds
from coterie.actors.runtime.futures import succeeded
from coterie.sdk.calls import shutdown
from coterie.sdk.futures import resolved
from coterie.sdk.holder import LostFlag
from coterie.sdk.shared.keeper import Confirm, LeaveLock, Locks, Take, TaskLock, taken_here
from coterie.state.checks import check
from coterie.state.commands import Acquire

__all__ = ["AsyncHeld", "AsyncLock", "Held", "Lock", "Locks"]

CONFIRM_PATIENCE: Final = 5.0  # seconds; the keeper itself waits a second for the node


class _Held:
    """The base class of `Held` and `AsyncHeld`."""

    def __init__(self, item: TaskLock) -> None:
        self._item, self._lost = item, LostFlag(item, partial(_confirm, item.keeper))

    @property
    def name(self) -> str:
        """The name of the lock."""
        return self._item.name

    @property
    def token(self) -> int:
        """The fencing token, which rises with every grant of the lock.

        Pass it to the resource, which must refuse a lower token than it has seen.
        """
        return self._item.token

    @property
    def lost(self) -> threading.Event:
        """An event that is set when this process may have lost the lock.

        It is set before another process can get the lock. After a long pause of this process, reading it asks the node, like `check`.
        """
        forks.notice()
        return self._lost

    def on_loss(self, call: Callable[[], object]) -> None:
        """Call `call()` when the lock is lost.

        Another thread calls it, so it must not block.
        """
        if inspect.iscoroutinefunction(call):
            warn_once(f"on_loss never awaits {getattr(call, '__qualname__', call)}; pass a function without `async`")
        self._item.gone.on_done(call)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r}, token={self.token}{', lost' if self._item.lost.is_set() else ''})"


class Held(_Held):
    """A lock that this process holds."""

    def check(self) -> None:
        """Raise LockLost if this process may have lost the lock.

        Costs no I/O, unless this process was paused for a long time.
        """
        forks.notice()
        if self._lost.verify():
            raise self._item.error()


class AsyncHeld(_Held):
    """A lock that this process holds. Losing it cancels the `async with` block."""

    def __init__(self, item: TaskLock, canceller: _Canceller) -> None:
        super().__init__(item)
        self._canceller = canceller

    async def check(self) -> None:
        """Raise LockLost if this process may have lost the lock. See `Held.check`."""
        forks.notice()
        item = self._item
        if self._lost.seen or (not item.valid and (item.lost.is_set() or not await resolved(item.keeper.ask(Confirm(item), block=False)))):
            self._lost.seen = True
            raise item.error()


def _confirm(keeper: Ref[Any], item: Any) -> bool:
    with contextlib.suppress(pykka.Timeout, pykka.ActorDeadError):  # a callback of `on_loss` would wait for its own thread
        return bool(keeper.ask(Confirm(item), timeout=CONFIRM_PATIENCE))
    return False


class _Lock[H: _Held]:
    """The base class of `Lock` and `AsyncLock`. Several tasks may share one object."""

    def __init__(self, locks: Locks, name: str, wait: Any, ttl: Any) -> None:
        try:
            self._wait = None if wait is None or wait is True or wait == math.inf else min(seconds(0 if wait is False else wait), LONGEST)
            self._ttl = seconds(ttl)
        except ValueError as error:
            raise InvalidRequest(f"lock {name!r}: wait={wait!r}, ttl={ttl!r}: {error}") from None
        name = plain(name)
        check(Acquire(name, "node", "process", 1, self._ttl))
        self.name = name
        self._locks = locks
        self._inside: list[H] = []

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"

    def _abandon(self, item: TaskLock) -> None:
        for held in tuple(self._inside):
            if held._item is item:
                self._inside.remove(held)
        _leave(item)

    def _ending(self) -> H:
        """Return the `held` object of the block that is ending.

        A generator may leave the block in a different task than it entered it. If the context doesn't identify the block, choose a lost
        lock, because only one of them can still be held.
        """
        here = taken_here.get()
        found = next((held for held in self._inside if held._item in here), None)
        return found or min(self._inside, key=lambda held: not held._item.lost.is_set())


class Lock(_Lock[Held]):
    """A lock as a context manager. Create it with `cluster.lock(name)`.

    ```python
    with cluster.lock("billing", wait=5) as held:
        charge(fence=held.token)
    ```
    """

    def __enter__(self) -> Held:
        """Wait for the lock.

        Raises:
            LockTimeout: The lock was not free in time.
            RuntimeError: This thread already holds the lock.
        """
        item = self._locks.request(self.name, self._wait, self._ttl, threading.get_ident())
        try:
            if shutdown.may_hold_server():
                shutdown.until_server_stops(item.keeper.ask(Take(item), block=False)).get()
            else:
                item.keeper.ask(Take(item))
            held = Held(item)
            self._inside.append(held)
        except BaseException:
            self._abandon(item)
            raise
        return held

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        """Release the lock. Raises LockLost if it was lost during the block."""
        held = None
        try:
            held = self._ending()
            self._inside.remove(held)
            left = _leave(held._item)
        except BaseException:  # from a signal handler. The keeper would renew the lock forever
            self._abandon((held or self._ending())._item)
            raise
        item = held._item
        if item.lost.is_set() or not left.get() or held._lost.seen:
            _raise_lost(item, error)


def _leave(item: TaskLock) -> LightFuture[bool]:
    """Begin to release a lock. The keeper completes that by itself."""
    item.over = True
    return succeeded(False) if item.keeper.started_before_fork else item.keeper.ask(LeaveLock(item), block=False)


def _raise_lost(item: TaskLock, error: BaseException | None) -> None:
    """Raise LockLost, unless the block has raised another error, which gets a note."""
    if error is None:
        raise item.error()
    if not isinstance(error, LockLost):
        error.add_note(str(item.error()))


class AsyncLock(_Lock[AsyncHeld]):
    """A lock for asyncio: `async with cluster.lock(name) as held`.

    If the lock is lost, the block is cancelled and raises LockLost.
    """

    async def __aenter__(self) -> AsyncHeld:
        """Wait for the lock.

        Raises:
            LockTimeout: The lock was not free in time.
            RuntimeError: This task already holds the lock.
        """
        task = asyncio.current_task()
        assert task is not None
        item = self._locks.request(self.name, self._wait, self._ttl, task)
        try:
            await resolved(shutdown.until_server_stops(item.keeper.ask(Take(item), block=False)))
        except BaseException:
            item.over = True
            item.keeper.send(LeaveLock(item))
            raise
        held = AsyncHeld(item, _Canceller(item, task))
        self._inside.append(held)
        return held

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        """Release the lock, even if this task is cancelled meanwhile.

        Raises LockLost if the lock was lost during the block.
        """
        held = self._ending()
        self._inside.remove(held)
        item, left = held._item, _leave(held._item)
        only_ours = await held._canceller.end(error)
        if not item.lost.is_set() and await resolved(left) and not held._lost.seen:
            return
        if only_ours and isinstance(error, asyncio.CancelledError):
            raise item.error() from error
        _raise_lost(item, error)


class _Canceller:
    """Cancels the task when the lock is lost, like `asyncio.timeout` at its deadline."""

    def __init__(self, item: TaskLock, task: asyncio.Task[Any]) -> None:
        self._task, self._before = task, task.cancelling()
        self._inside, self._cancelled = True, False
        loop = asyncio.get_running_loop()

        def from_any_thread() -> None:
            if not loop.is_closed():
                loop.call_soon_threadsafe(self._cancel)

        item.gone.on_done(from_any_thread)

    def _cancel(self) -> None:
        if self._inside:
            self._cancelled = True
            self._task.cancel()

    async def end(self, error: BaseException | None) -> bool:
        """Return whether only the loss of the lock has cancelled the task."""
        self._inside = False
        if not self._cancelled:
            return False
        only_ours = self._task.uncancel() <= self._before
        if not isinstance(error, asyncio.CancelledError):
            try:
                # `uncancel` withdraws a pending cancellation only if the task counts no other. It must not hit the next `await`.
                await asyncio.sleep(0)
            except asyncio.CancelledError:
                if not only_ours:
                    raise
        return only_ours
