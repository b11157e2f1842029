"""Finds out which asyncio tasks await which, from the callbacks of their futures.

Only the thread of their event loop may use it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from functools import partial
from types import FunctionType
from typing import Any


class _Collector(list[object]):
    """Equals nothing, and keeps each object with which it is compared."""

    __hash__ = None

    def __eq__(self, other: object) -> bool:
        self.append(other)
        return False

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __call__(self, task: object) -> None:
        """Exists only because a callback must be callable."""


def awaiting(tasks: list[asyncio.Task[Any]]) -> set[asyncio.Task[Any]]:
    """Return the tasks that are suspended until one of these tasks ends.

    A task that awaits a future is the owner of one of its callbacks. `gather`, `wait` and a task group put a future of their own between
    the two, which their callback refers to. A callback alone proves nothing, since nobody may await that future yet.
    """
    found = set()
    unvisited: list[asyncio.Future[Any]] = list(tasks)
    seen = set(unvisited)
    while unvisited:
        for callback in _callbacks_of(unvisited.pop()):
            # The callback that wakes a task is none of its public methods, such as `cancel`.
            owner = getattr(callback, "__self__", None)
            if isinstance(owner, asyncio.Task) and not hasattr(owner, getattr(callback, "__name__", "")):
                found.add(owner)
                continue
            futures = {each for each in _referred_to_by(callback) if isinstance(each, asyncio.Future)} - seen
            seen |= futures
            unvisited += [each for each in futures if not isinstance(each, asyncio.Task)]
    return found


def chain_of(task: asyncio.Task[Any]) -> set[asyncio.Task[Any]]:
    """Return a task, and all that await it, directly or through further tasks."""
    found = {task}
    latest = {task}
    while latest := awaiting(list(latest)) - found:
        found |= latest
    return found


def failed_gather_of(future: asyncio.Future[Any]) -> asyncio.Future[Any] | None:
    """Return a `gather` that has ended without this future, even an outer one."""
    for callback in _callbacks_of(future):
        if str(getattr(callback, "__qualname__", "")).startswith("gather."):
            for each in _referred_to_by(callback):
                is_gather = isinstance(each, asyncio.Future) and not isinstance(each, asyncio.Task)
                if is_gather and (failed := each if each.done() else failed_gather_of(each)) is not None:
                    return failed
    return None


def is_in_failed_block(task: asyncio.Task[Any], earlier_cancels: int) -> bool:
    """Return whether a task belongs to a task group whose own block has raised.

    Args:
        earlier_cancels: The `cancelling()` of its creator when the task was created. A cancellation that it has caught stays counted.
    """
    owners = (getattr(callback, "__self__", None) for callback in _callbacks_of(task))
    groups: list[Any] = [each for each in owners if isinstance(each, asyncio.TaskGroup)]
    # A group also aborts after the error of one of its tasks, and if its parent is cancelled, as by a timeout.
    return any(each._aborting and not each._errors and each._parent_task.cancelling() <= earlier_cancels for each in groups)


def _referred_to_by(callback: object) -> Iterator[Any]:
    """Yield what a callback of asyncio refers to. Other callbacks explain nothing."""
    if not str(getattr(getattr(callback, "func", callback), "__module__", "")).startswith("asyncio."):
        return
    if isinstance(callback, partial):
        yield from callback.args
    elif isinstance(group := getattr(callback, "__self__", None), asyncio.TaskGroup):
        yield from vars(group).values()
    elif isinstance(callback, FunctionType):
        for cell in callback.__closure__ or ():
            with contextlib.suppress(ValueError):  # The cell is empty.
                yield cell.cell_contents


def _callbacks_of(future: asyncio.Future[Any]) -> list[object]:
    # asyncio has no method that lists them. But `remove_done_callback` compares its argument with each, and removes only equal ones.
    collector = _Collector()
    future.remove_done_callback(collector)
    return collector
