"""Reads the arguments of waiting tasks by their position, the oldest first.

A read begins at the nearer end of the queue, and has steps of limited size. The caller keeps the `Cursor` between them.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import msgspec

from coterie.state.tasks.arguments import MAX_INLINE
from coterie.state.tasks.base import ALL_ORDERS, TaskBase

STEP_BYTES: Final = 1 << 18  # a step ends with the task that exceeds this


class Cursor(NamedTuple):
    """The rest of a read. Orders, unlike positions, stay while other tasks leave."""

    low: int  # the orders in `range(low, high)` remain
    high: int
    backwards: bool
    skip: int
    take: int


class Page(NamedTuple):
    """The result of one step."""

    arguments: list[bytes]
    backwards: bool
    rest: Cursor | None  # None after the last step


def begin(table: TaskBase[Any], name: str, start: int | None, stop: int | None) -> Page:
    """Make the first step of reading the slice `[start:stop]`."""
    waiting = table.queues[name].counts["waiting"] if name in table.queues else 0
    wanted = range(waiting)[start:stop]
    newer = waiting - wanted.stop
    # A task that returns to the queue meanwhile must not displace the newest one from a read of all.
    take = table.order if len(wanted) == waiting else len(wanted)
    return _step(table, name, Cursor(0, table.order + 1, newer < wanted.start, min(newer, wanted.start), take))


def resume(table: TaskBase[Any], name: str, rest: object) -> Page:
    """Make a further step. Raises ValueError unless `rest` is a `Cursor`."""
    try:
        return _step(table, name, msgspec.convert(rest, Cursor))
    except msgspec.ValidationError as error:
        raise ValueError(error) from None


def _step(table: TaskBase[Any], name: str, cursor: Cursor) -> Page:
    low, high, backwards, skip, take = cursor
    queues = [table.queues[name]] if name in table.queues and take > 0 else []
    found = []
    room = STEP_BYTES
    for task in table.in_order(queues, "waiting", ALL_ORDERS[low:high], backwards):
        unread = len(task.arguments) if len(task.arguments) > MAX_INLINE else 0
        if skip > 0:
            skip -= 1
            room -= task.size - unread
        else:
            found.append(table.records[task.id].arguments if unread else task.arguments)
            take -= 1
            room -= task.size
        if room <= 0 or not take:
            rest = cursor._replace(high=task.order) if backwards else cursor._replace(low=task.order + 1)
            return Page(found, backwards, rest._replace(skip=skip, take=take) if take else None)
    return Page(found, backwards, None)
